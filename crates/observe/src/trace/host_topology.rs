//! What `netpipe trace` knows about this host: its links, netpipe's records, and how containers are
//! plugged in.
//!
//! `inner` is an interface inside a container. Where it leads is read from the kernel, because a
//! trace is to find where reality differs from what was intended. The records mainly supply names
//! and hints.

use std::cell::OnceCell;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use super::Blockage;
use super::endpoint::TraceEndpointNetns;
use crate::access::tenant_attachments::TenantAttachmentIndex;
use crate::managed_network::ObservedManagedNetworks;
use crate::service::AllServicesStatus;
use crate::tunnels::TunnelTopologySnapshot;
use netpipe_base::{Result, ShellCommand, command};
use netpipe_context::{Context, links};
use netpipe_plan::router::names::{is_host_member_ifname, parse_router_owner_mark};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortVlans, VlanId, escape_and_truncate};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::bridge_vlan;
use netpipe_sys::link::Link;
use netpipe_sys::ovsdb::{self, OvsdbClient};

/// How long to wait for a container that has just started. The container's record gets the
/// container's name only when the agent receives Docker's event, which may be after `docker run -d`
/// has returned.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(5);
const CONTAINER_START_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct HostTopology<'a> {
    pub ctx: &'a Context,
    pub host: TraceEndpointNetns,
    pub records: Vec<AttachmentRecord>,
    pub managed_networks: ObservedManagedNetworks,
    /// The containers of all tenants, on all hosts.
    pub tenant_attachments: TenantAttachmentIndex,
    pub services: AllServicesStatus,
    /// The Open vSwitch bridges, read lazily. Open vSwitch may hang, so it is queried only once,
    /// and only if a traced link may be one of its ports.
    ovs_bridges: OnceCell<Result<Vec<ovsdb::OvsBridgeRow>>>,
    /// The tunnels and their bridges, read on first use.
    tunnels: OnceCell<TunnelTopologySnapshot>,
}

/// The host's end of a container's interface, in its bridge.
#[derive(Clone)]
pub(super) struct TracedBridgePort {
    pub host_end: Link,
    /// The bridge's link. For Open vSwitch, this is the bridge's internal interface.
    pub bridge: Link,
    pub segment: TracedL2Segment,
    pub is_ovs: bool,
}

/// A layer 2 segment: a bridge or NIC of the host, with the VLANs that the traced port has there,
/// if any.
#[derive(Clone)]
pub(super) struct TracedL2Segment {
    pub link: String,
    pub vlans: Option<PortVlans>,
    /// Whether the port is an Open vSwitch trunk that passes untagged frames outside any VLAN, as
    /// a port without VLAN settings does. `vlans` cannot express that, and is `None`.
    pub is_ovs_trunk: bool,
}

impl TracedL2Segment {
    /// Returns whether untagged frames from this port reach `other`. Untagged frames enter the VLAN
    /// that is this port's PVID, and that VLAN must be untagged on the other port.
    pub fn can_reach(&self, other: &Self) -> bool {
        let is_same_vlan = match (&self.vlans, &other.vlans) {
            (Some(source), Some(destination)) => {
                source.pvid.is_some_and(|id| destination.untagged.contains(id))
            }
            // Two ports without VLANs reach each other, but a port with VLANs and one without do
            // not.
            (source, destination) => source.is_none() && destination.is_none(),
        };
        self.link == other.link && is_same_vlan
    }

    /// Returns the VLAN to which the port assigns untagged frames, if it has one.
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
    /// Reads this host's links and records, after waiting briefly for containers that are still
    /// starting. Records that cannot be read are left empty.
    pub fn read(ctx: &'a Context) -> Result<Self> {
        let retry_timer = ctx
            .interrupt
            .new_interruptible_retry_timer(CONTAINER_START_TIMEOUT, CONTAINER_START_POLL_INTERVAL);
        let records = loop {
            let listing = ctx.registry().and_then(|registry| registry.attachments());
            // Continue without records if the store is unreachable: the kernel alone still allows a
            // trace.
            let records = listing.map_or_default(|listing| listing.records);
            // Wait while a link has yet to be moved into its container, which the engine does when
            // the container starts.
            let is_any_starting = records.iter().any(AttachmentRecord::awaits_engine_move);
            if !is_any_starting || !retry_timer.sleep_before_retry()? {
                break records;
            }
        };

        Ok(Self {
            ctx,
            host: TraceEndpointNetns::open_host_netns_as_endpoint(ctx)?,
            records,
            managed_networks: ObservedManagedNetworks::read(ctx).unwrap_or_default(),
            tenant_attachments: TenantAttachmentIndex::read(ctx).unwrap_or_default(),
            services: AllServicesStatus::read(ctx).unwrap_or_default(),
            ovs_bridges: OnceCell::new(),
            tunnels: OnceCell::new(),
        })
    }

    pub fn tunnels(&self) -> &TunnelTopologySnapshot {
        let read = || TunnelTopologySnapshot::read(self.ctx).unwrap_or_default();
        self.tunnels.get_or_init(read)
    }

    pub fn host_links(&self) -> impl Iterator<Item = &Link> + Clone {
        self.host.netns_state.links.iter()
    }

    pub fn attachments_of<'s>(
        &'s self,
        endpoint: &'s TraceEndpointNetns,
    ) -> impl Iterator<Item = &'s AttachmentRecord> {
        // Also match by namespace, because an endpoint may be named by its ID or share another
        // container's namespace.
        let is_in_endpoint_netns = |record: &AttachmentRecord| {
            let boot = self.ctx.boot_id();
            // The cookie is the kernel's number for a namespace. It is valid for one boot, so the
            // boot's id is compared too.
            let cookie = endpoint.netns_state.cookie;
            boot.is_ok_and(|boot| record.is_in_netns(boot, cookie))
        };
        self.records.iter().filter(move |record| {
            // The host has exactly the attachments that are recorded for the host, even if a
            // container shares its namespace.
            if endpoint.is_host {
                record.is_host_target()
            } else if record.is_host_target() {
                false
            } else {
                record.owner.target.to_string() == endpoint.name || is_in_endpoint_netns(record)
            }
        })
    }

    /// Returns whether `link` of `endpoint` is on a Linux bridge that leads only to namespaces of this
    /// host, through ports that delay no frame.
    pub fn is_segment_local_and_unshaped(
        &self,
        endpoint: &TraceEndpointNetns,
        link: &Link,
    ) -> bool {
        let bridge_name = match self.attachment_of_link(endpoint, link) {
            Some(record) => record.link.as_str(),
            None if endpoint.is_host => &link.name,
            None => return false,
        };
        let is_bridge = |link: &&Link| link.name == bridge_name && link.is_bridge();
        let Some(bridge) = self.host_links().find(is_bridge) else {
            return false;
        };

        let is_direct = |port: &Link| {
            port.kind.as_deref() == Some("veth") && links::has_owner_mark(port) && !port.has_qdisc
        };
        let is_shaped = |record: &AttachmentRecord| {
            record.link.as_str() == bridge_name && record.shape.is_some()
        };
        let mut ports = self.host_links().filter(|port| port.master == Some(bridge.index));
        ports.all(is_direct) && !self.records.iter().any(is_shaped)
    }

    /// Returns the host's side of the veth pair `inner`, or `None` if `inner` is no veth or its
    /// peer is not on the host.
    pub fn find_host_veth_end(&self, inner: &Link) -> Option<&Link> {
        let is_veth = |link: &Link| link.kind.as_deref() == Some("veth");
        // Exclude links to routers, including the host's own links into tenants' networks. Their
        // peer index refers to the router's namespace, and could match by accident.
        let is_router_link = |link: &Link| {
            link.alias.as_deref().and_then(parse_router_owner_mark).is_some()
                || is_host_member_ifname(&link.name)
        };

        if !is_veth(inner) {
            return None;
        }
        // An interface index is unique only within one namespace, so both links must name each
        // other as their peer.
        self.host_links().find(|link| {
            !is_router_link(link)
                && is_veth(link)
                && Some(link.index) == inner.peer
                && link.peer == Some(inner.index)
        })
    }

    /// Returns the parent NIC of a macvlan or similar link, which has no host end.
    pub fn find_parent_nic(&self, inner: &Link) -> Option<&Link> {
        // For a stacked link, `peer` is the index of the link underneath, which is in another
        // namespace.
        let is_stacked = inner.peer_in_other_netns && inner.kind.as_deref() != Some("veth");
        if !is_stacked {
            return None;
        }
        self.host_links().find(|link| Some(link.index) == inner.peer)
    }

    /// Returns the bridge port of a container's interface, or a blockage if the interface's host
    /// end is in no bridge or its port cannot be read. Returns `None` if the interface has no end
    /// on the host.
    pub fn find_bridge_port(&self, inner: &Link) -> Option<Result<TracedBridgePort, Blockage>> {
        let host_end = self.find_host_veth_end(inner)?;
        let is_master_bridge =
            |link: &&Link| Some(link.index) == host_end.master && link.is_bridge();
        Some(match self.host_links().find(is_master_bridge) {
            Some(bridge) => self.read_linux_bridge_port(host_end, bridge),
            None => self.read_ovs_port(host_end, inner),
        })
    }

    /// Describes a port of a Linux bridge. Its VLANs are read if the bridge filters by VLAN, and a
    /// failure to read them is a blockage.
    fn read_linux_bridge_port(
        &self,
        host_end: &Link,
        bridge: &Link,
    ) -> Result<TracedBridgePort, Blockage> {
        let read_vlans = || {
            bridge_vlan::get_port_vlans(&mut self.ctx.open_host_netlink().ok()?, host_end.index)
                .ok()
        };
        let mut vlans = None;
        if bridge.vlan_filtering {
            vlans = read_vlans();
            if vlans.is_none() {
                let reason = format!("the VLANs of `{}` cannot be read", host_end.name);
                let hint = command!("bridge vlan show dev", host_end.name).to_string();
                return Err(Blockage::new(&self.ctx.host, reason, hint));
            }
        }

        let link = bridge.name.clone();
        Ok(TracedBridgePort {
            host_end: host_end.clone(),
            bridge: bridge.clone(),
            segment: TracedL2Segment { link, vlans, is_ovs_trunk: false },
            is_ovs: false,
        })
    }

    /// Reads the Open vSwitch port of a host end that is in no Linux bridge.
    fn read_ovs_port(&self, host_end: &Link, inner: &Link) -> Result<TracedBridgePort, Blockage> {
        let name = &host_end.name;
        let record = self.find_record_by_host_ifname(name);
        let may_be_ovs_port = match record {
            Some(record) => record.kind == LinkKind::Ovs,
            None => self.ctx.has_ovs(),
        };

        if may_be_ovs_port {
            for bridge in self.read_ovs_bridges(name, record)? {
                if let Some(port) = bridge.ports_except_local().find(|port| port.name == *name) {
                    return self.build_ovs_bridge_port(host_end, bridge, port);
                }
            }
        }

        let reason =
            format!("`{name}`, the host's end of `{}`, is not a port of a bridge", inner.name);
        let hint = match record {
            Some(record) => command!("netpipe check", record.owner.target, "--repair").to_string(),
            None => "netpipe did not create it; connect the container again".to_owned(),
        };
        Err(Blockage::new(&self.ctx.host, reason, hint))
    }

    pub fn find_record_by_host_ifname(&self, name: &str) -> Option<&AttachmentRecord> {
        self.records
            .iter()
            .find(|record| record.host_ifname.iter().any(|ifname| ifname.as_str() == name))
    }

    /// Describes an Open vSwitch port like that of a Linux bridge, unless the port has an error.
    fn build_ovs_bridge_port(
        &self,
        host_end: &Link,
        bridge: &ovsdb::OvsBridgeRow,
        port: &ovsdb::OvsPortRow,
    ) -> Result<TracedBridgePort, Blockage> {
        if let Some(interface) = port.first_interface()
            && let Some(error) = &interface.error
        {
            let name = &host_end.name;
            let reason =
                format!("Open vSwitch cannot use `{name}`: {}", escape_and_truncate(error));
            return Err(Blockage::new(&self.ctx.host, reason, "ovs-vsctl show"));
        }

        // The kernel may have no link for the bridge. A link with only the name then stands in for
        // it.
        let bridge_link = match self.host_links().find(|link| link.name == bridge.name) {
            Some(link) => link.clone(),
            None => Link { name: bridge.name.clone(), ..Link::default() },
        };
        let vlans = port.to_linux_bridge_vlans();
        Ok(TracedBridgePort {
            host_end: host_end.clone(),
            bridge: bridge_link,
            segment: TracedL2Segment {
                link: bridge.name.clone(),
                is_ovs_trunk: vlans.is_none(),
                vlans,
            },
            is_ovs: true,
        })
    }

    /// Returns the Open vSwitch bridges, querying the database on first use. The first call chooses
    /// the database: the one in `record` if it names one, or else the default. Later calls get the
    /// same bridges, whatever their `record`. `port_name` is the port being looked for, and appears
    /// only in the error.
    fn read_ovs_bridges(
        &self,
        port_name: &str,
        record: Option<&AttachmentRecord>,
    ) -> Result<&Vec<ovsdb::OvsBridgeRow>, Blockage> {
        let ctx = self.ctx;
        let bridges = self.ovs_bridges.get_or_init(|| {
            let database = record.and_then(|record| record.ovs_db.clone());
            let database = database.unwrap_or_else(|| ctx.ovsdb_address());
            ovsdb::list_bridges(&mut OvsdbClient::connect(&database, &ctx.interrupt)?)
        });
        bridges.as_ref().map_err(|error| {
            let reason = format!("cannot find `{port_name}` in Open vSwitch: {error}");
            Blockage::new(&ctx.host, reason, "start it, or pass its database with --ovs-db")
        })
    }

    /// Returns the bridge or NIC of this host that a container's interface is plugged into.
    pub fn find_segment(&self, inner: &Link) -> Option<TracedL2Segment> {
        match self.find_parent_nic(inner) {
            Some(parent) => Some(TracedL2Segment {
                link: parent.name.clone(),
                vlans: None,
                is_ovs_trunk: false,
            }),
            None => {
                let port = self.find_bridge_port(inner)?;
                port.ok().map(|port| port.segment)
            }
        }
    }

    /// Guesses the gateway for one of an endpoint's addresses: the gateway that the host itself
    /// uses on that bridge, or else the host's own address there.
    pub fn guess_gateway(
        &self,
        endpoint: &TraceEndpointNetns,
        address: &InterfaceAddress,
    ) -> Option<IpAddr> {
        let inner = endpoint.link_by_address(address.ip.ip())?;
        let segment_link_name = self.find_segment(inner)?.link;
        let link_index = self.host_links().find(|link| link.name == segment_link_name)?.index;

        let host_state = &self.host.netns_state;
        let routes = host_state.routes.iter().filter(|route| route.link == link_index);
        // The host's own addresses are no candidates for a macvlan, which cannot reach its parent
        // NIC.
        let host_addresses = host_state
            .addresses_on_link(link_index)
            .filter(|_| self.find_parent_nic(inner).is_none());
        let mut candidates = routes
            .filter_map(|route| route.gateway)
            .chain(host_addresses.map(|host_address| host_address.ip.ip()));
        candidates.find(|ip| address.ip.contains(*ip))
    }

    /// Returns a command that attaches `target` to the same network or link as `beside`, or a
    /// command with placeholders if that link is unknown.
    pub fn format_attach_command_hint(
        &self,
        target: &str,
        beside: Option<&TraceEndpointNetns>,
    ) -> String {
        let record = beside.and_then(|endpoint| self.attachments_of(endpoint).next());
        // A veth pair between two containers has no link or network that a third could join.
        let Some(record) = record.filter(|record| record.peer.is_none()) else {
            return command!("netpipe attach", target, "LINK ADDRESS").to_string();
        };

        let networks = self.ctx.registry().and_then(|registry| registry.networks());
        for (name, _) in networks.unwrap_or_default() {
            if record.network.as_ref() == Some(&name) {
                return command!("netpipe attach", target, format!("net:{name}"), "auto")
                    .to_string();
            }
        }

        // The attachment is in no registered network, so name its link and subnet instead.
        let address = record
            .static_and_leased_addresses()
            .first()
            .map_or_else(|| command!("none"), format_address_placeholder_hint);
        command!("netpipe attach", target, record.link)
            .option("--vlan", record.vlan.as_ref())
            .append(&address)
            .into()
    }
}

/// Returns the end of a suggested command: the placeholder `ADDRESS` with the subnet's prefix
/// length, and a shell comment that tells the user to choose a free address.
pub(super) fn format_address_placeholder_hint(subnet: &ipnetwork::IpNetwork) -> ShellCommand {
    let network = subnet.network();
    let length = subnet.prefix();
    command!(format!("ADDRESS/{length}"), "# a free one of", format!("{network}/{length}"))
}
