//! This host's side of a trace: which bridge, VLAN or NIC a container's interface is plugged into.

use std::cell::OnceCell;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use super::Blockage;
use super::endpoint::TraceEndpointNetns;
use crate::access::tenant_attachments::TenantAttachmentIndex;
use crate::managed_network::TenantAndNatNetworkList;
use crate::service::AllServicesStatus;
use crate::tunnels::TunnelAndBridgeSnapshot;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names::{is_host_member_ifname, parse_router_owner_mark};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortVlans, VlanId, escape_and_truncate};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::bridge_vlan;
use netpipe_sys::link::Link;
use netpipe_sys::ovsdb::{self, OvsdbClient};

/// How long a container that has just started is waited for. Its record names it only once the agent has heard from
/// Docker, which may be after `docker run -d` has returned.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct HostTopology<'a> {
    pub ctx: &'a Context,
    pub host: TraceEndpointNetns,
    /// The attachments of this host.
    pub records: Vec<AttachmentRecord>,
    pub served: TenantAndNatNetworkList,
    /// The containers of all tenants, on all hosts.
    pub members: TenantAttachmentIndex,
    pub services: AllServicesStatus,
    /// The bridges of Open vSwitch. It may hang, so it is asked once, and only about its own ports.
    switch: OnceCell<Result<Vec<ovsdb::OvsBridgeRow>>>,
    tunnels: OnceCell<TunnelAndBridgeSnapshot>,
}

/// The host's end of a container's interface, in its bridge.
#[derive(Clone)]
pub(super) struct TracedBridgePort {
    pub end: Link,
    /// Of Open vSwitch, the bridge's own interface.
    pub bridge: Link,
    pub segment: TracedL2Segment,
    pub is_ovs: bool,
}

/// A bridge or NIC of the host, and a port's VLANs there if it has any.
#[derive(Clone)]
pub(super) struct TracedL2Segment {
    pub link: String,
    pub vlans: Option<PortVlans>,
}

impl TracedL2Segment {
    /// Untagged frames enter the source port's PVID, which must be untagged on the destination port.
    pub fn can_reach(&self, other: &Self) -> bool {
        let is_same_vlan = match (&self.vlans, &other.vlans) {
            (Some(ours), Some(theirs)) => ours.pvid.is_some_and(|id| theirs.untagged.contains(id)),
            (ours, theirs) => ours.is_none() && theirs.is_none(),
        };
        self.link == other.link && is_same_vlan
    }

    pub fn pvid(&self) -> Option<VlanId> {
        self.vlans.as_ref()?.pvid
    }
}

impl fmt::Display for TracedL2Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.link)?;
        self.pvid().map_or(Ok(()), |id| write!(f, " in VLAN {id}"))
    }
}

impl<'a> HostTopology<'a> {
    pub fn read(ctx: &'a Context) -> Result<Self> {
        let deadline = ctx
            .interrupt
            .retry_timer(CONTAINER_START_TIMEOUT, CONTAINER_START_TIMEOUT / 50);
        let records = loop {
            let found = ctx.registry().and_then(|registry| registry.attachments());
            // The kernel can be asked without the store.
            let records = found.map(|found| found.records).unwrap_or_default();
            if !records.iter().any(AttachmentRecord::awaits_engine_move)
                || !deadline.sleep_before_retry()?
            {
                break records;
            }
        };
        Ok(Self {
            ctx,
            host: TraceEndpointNetns::open_host(ctx)?,
            records,
            served: TenantAndNatNetworkList::read(ctx).unwrap_or_default(),
            members: TenantAttachmentIndex::read(ctx).unwrap_or_default(),
            services: AllServicesStatus::read(ctx).unwrap_or_default(),
            switch: OnceCell::new(),
            tunnels: OnceCell::new(),
        })
    }

    pub fn tunnels(&self) -> &TunnelAndBridgeSnapshot {
        let read = || TunnelAndBridgeSnapshot::read(self.ctx).unwrap_or_default();
        self.tunnels.get_or_init(read)
    }

    pub fn host_links(&self) -> impl Iterator<Item = &Link> + Clone {
        self.host.inside.links.iter()
    }

    pub fn attachments_of<'s>(
        &'s self,
        end: &'s TraceEndpointNetns,
    ) -> impl Iterator<Item = &'s AttachmentRecord> {
        // An end may be named by its id, or share the namespace of another container.
        let is_in = |record: &AttachmentRecord| {
            let boot = self.ctx.boot_id();
            let cookie = end.inside.cookie;
            boot.is_ok_and(|boot| record.is_in_netns(boot, cookie))
        };
        let all = self.records.iter();
        all.filter(move |record| {
            if end.is_host || record.is_host_target() {
                end.is_host && record.is_host_target()
            } else {
                record.owner.target.to_string() == end.name || is_in(record)
            }
        })
    }

    pub fn find_host_veth_end(&self, inner: &Link) -> Option<&Link> {
        let is_veth = |link: &Link| link.kind.as_deref() == Some("veth");
        // An index says nothing of the namespace: a router's links have their own.
        let is_routers = |link: &Link| {
            link.alias
                .as_deref()
                .and_then(parse_router_owner_mark)
                .is_some()
                || is_host_member_ifname(&link.name)
        };
        let mut all = self
            .host_links()
            .filter(|one| is_veth(inner) && !is_routers(one));
        all.find(|one| {
            is_veth(one) && Some(one.index) == inner.peer && one.peer == Some(inner.index)
        })
    }

    /// The NIC of a macvlan or similar link, which has no host end.
    pub fn find_parent_nic(&self, inner: &Link) -> Option<&Link> {
        let is_stacked = inner.peer_elsewhere && inner.kind.as_deref() != Some("veth");
        self.host_links()
            .find(|link| is_stacked && Some(link.index) == inner.peer)
    }

    /// The port of a container's interface, or why it is none. None if it has no end on the host.
    pub fn find_bridge_port(&self, inner: &Link) -> Option<Result<TracedBridgePort, Blockage>> {
        let end = self.find_host_veth_end(inner)?;
        let is_its = |link: &&Link| Some(link.index) == end.master && link.is_bridge();
        Some(match self.host_links().find(is_its) {
            Some(bridge) => self.read_linux_bridge_port(end, bridge),
            None => self.read_ovs_port(end, inner),
        })
    }

    fn read_linux_bridge_port(
        &self,
        end: &Link,
        bridge: &Link,
    ) -> Result<TracedBridgePort, Blockage> {
        let read =
            || bridge_vlan::get_port_vlans(&mut self.ctx.open_host_netlink().ok()?, end.index).ok();
        let vlans = match bridge.vlan_filtering.then(read) {
            Some(None) => {
                let why = format!("the VLANs of `{}` cannot be read", end.name);
                let hint = format!("bridge vlan show dev {}", end.name);
                return Err(Blockage::new(&self.ctx.host, why, hint));
            }
            vlans => vlans.flatten(),
        };
        let link = bridge.name.clone();
        Ok(TracedBridgePort {
            end: end.clone(),
            bridge: bridge.clone(),
            segment: TracedL2Segment { link, vlans },
            is_ovs: false,
        })
    }

    fn read_ovs_port(&self, end: &Link, inner: &Link) -> Result<TracedBridgePort, Blockage> {
        let ctx = self.ctx;
        let name = &end.name;
        let mut records = self.records.iter();
        let record = records.find(|one| one.host_ifname.iter().any(|own| own.as_str() == name));
        let loose = || {
            let why = format!(
                "`{name}`, the host's end of `{}`, is in no bridge",
                inner.name
            );
            let hint = record.map_or_else(
                || "netpipe did not create it; connect the container again".to_owned(),
                |record| format!("netpipe check {} --repair", record.owner.target),
            );
            Blockage::new(&ctx.host, why, hint)
        };
        if !record.map_or_else(|| ctx.has_ovs(), |record| record.kind == LinkKind::Ovs) {
            return Err(loose());
        }
        let bridges = self.switch.get_or_init(|| {
            let database = record.and_then(|record| record.ovs_db.clone());
            let database = database.unwrap_or_else(|| ctx.ovsdb_address());
            ovsdb::list_bridges(&mut OvsdbClient::connect(&database, &ctx.interrupt)?)
        });
        let bridges = bridges.as_ref().map_err(|error| {
            let why = format!("Open vSwitch does not tell where `{name}` is: {error}");
            Blockage::new(
                &ctx.host,
                why,
                "start it, or pass its database with --ovs-db",
            )
        })?;
        let found = bridges.iter().find_map(|bridge| {
            Some((
                bridge,
                bridge
                    .ports_except_local()
                    .find(|port| port.name == *name)?,
            ))
        });
        let (bridge, port) = found.ok_or_else(loose)?;
        if let Some(error) = port.first_interface().and_then(|one| one.error.as_ref()) {
            let why = format!(
                "Open vSwitch cannot use `{name}`: {}",
                escape_and_truncate(error)
            );
            return Err(Blockage::new(&ctx.host, why, "ovs-vsctl show"));
        }
        let link = bridge.name.clone();
        let own = self.host_links().find(|own| own.name == link).cloned();
        Ok(TracedBridgePort {
            end: end.clone(),
            bridge: Link {
                name: link.clone(),
                ..own.unwrap_or_default()
            },
            segment: TracedL2Segment {
                link,
                vlans: port.to_linux_bridge_vlans(),
            },
            is_ovs: true,
        })
    }

    /// Where a container's interface is plugged in, if that is on this host.
    pub fn find_segment(&self, inner: &Link) -> Option<TracedL2Segment> {
        match self.find_parent_nic(inner) {
            Some(parent) => Some(TracedL2Segment {
                link: parent.name.clone(),
                vlans: None,
            }),
            None => Some(self.find_bridge_port(inner)?.ok()?.segment),
        }
    }

    /// The router for one of an end's addresses, if this host knows one: its own address on that
    /// bridge, or the gateway that it uses there itself.
    pub fn guess_gateway(
        &self,
        end: &TraceEndpointNetns,
        held: &InterfaceAddress,
    ) -> Option<IpAddr> {
        let inner = end.link_by_address(held.ip.ip())?;
        let name = self.find_segment(inner)?.link;
        let link = self.host_links().find(|link| link.name == name)?.index;
        let inside = &self.host.inside;
        let routes = inside.routes.iter().filter(|route| route.link == link);
        // A macvlan does not reach its own NIC.
        let own = inside
            .addresses_on_link(link)
            .filter(|_| self.find_parent_nic(inner).is_none());
        let mut all = routes
            .filter_map(|route| route.gateway)
            .chain(own.map(|own| own.ip.ip()));
        all.find(|ip| held.ip.contains(*ip))
    }

    /// The command that attaches a target to the link that `beside` has.
    pub fn attach_command_hint(&self, target: &str, beside: Option<&TraceEndpointNetns>) -> String {
        let record = beside.and_then(|end| self.attachments_of(end).next());
        let Some(record) = record.filter(|record| record.peer.is_none()) else {
            return format!("netpipe attach {target} LINK ADDRESS");
        };
        let networks = self.ctx.registry().and_then(|registry| registry.networks());
        let mut networks = networks.unwrap_or_default().into_iter();
        match networks.find(|(name, _)| record.network.as_ref() == Some(name)) {
            Some((name, _)) => format!("netpipe attach {target} net:{name} auto"),
            None => {
                let vlan = record.vlan.as_ref().map(|vlan| format!(" --vlan {vlan}"));
                let link = &record.link;
                let vlan = vlan.unwrap_or_default();
                let free = record
                    .static_and_leased_addresses()
                    .first()
                    .map(free_address_placeholder);
                format!(
                    "netpipe attach {target} {link}{vlan} {}",
                    free.as_deref().unwrap_or("none")
                )
            }
        }
    }
}

/// The end of a command that takes an address which only the user can choose.
pub(super) fn free_address_placeholder(subnet: &ipnetwork::IpNetwork) -> String {
    let network = subnet.network();
    let length = subnet.prefix();
    format!("ADDRESS/{length} # a free one of {network}/{length}")
}
