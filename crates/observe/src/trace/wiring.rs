//! This host's side of a trace: which bridge, VLAN or NIC a container's interface is plugged into.

use std::cell::OnceCell;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use super::Stop;
use super::end::End;
use crate::access::members::Members;
use crate::served::Served;
use crate::service::Services;
use crate::tunnels::SeenTunnels;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::names::{is_member, of_mark};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortVlans, VlanId, shown};
use netpipe_sys::addr::Address;
use netpipe_sys::bridge_vlan;
use netpipe_sys::link::Link;
use netpipe_sys::ovsdb::{self, Client};

/// How long a container that has just started is waited for. Its record names it only once the agent has heard from
/// Docker, which may be after `docker run -d` has returned.
const STARTING: Duration = Duration::from_secs(5);

pub(super) struct Wiring<'a> {
    pub ctx: &'a Context,
    pub host: End,
    /// The attachments of this host.
    pub records: Vec<AttachmentRecord>,
    pub served: Served,
    /// The containers of all tenants, on all hosts.
    pub members: Members,
    pub services: Services,
    /// The bridges of Open vSwitch. It may hang, so it is asked once, and only about its own ports.
    switch: OnceCell<Result<Vec<ovsdb::Bridge>>>,
    tunnels: OnceCell<SeenTunnels>,
}

/// The host's end of a container's interface, in its bridge.
#[derive(Clone)]
pub(super) struct Port {
    pub end: Link,
    /// Of Open vSwitch, the bridge's own interface.
    pub bridge: Link,
    pub segment: Segment,
    pub is_ovs: bool,
}

/// A bridge or NIC of the host, and a port's VLANs there if it has any.
#[derive(Clone)]
pub(super) struct Segment {
    pub link: String,
    pub vlans: Option<PortVlans>,
}

impl Segment {
    /// Untagged frames enter the source port's PVID, which must be untagged on the destination port.
    pub fn reaches(&self, other: &Self) -> bool {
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

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.link)?;
        self.pvid().map_or(Ok(()), |id| write!(f, " in VLAN {id}"))
    }
}

impl<'a> Wiring<'a> {
    pub fn read(ctx: &'a Context) -> Result<Self> {
        let deadline = ctx.interrupt.deadline(STARTING, STARTING / 50);
        let records = loop {
            let found = ctx.registry().and_then(|registry| registry.attachments());
            // The kernel can be asked without the store.
            let records = found.map(|found| found.records).unwrap_or_default();
            if !records.iter().any(AttachmentRecord::awaits_engine) || !deadline.wait()? {
                break records;
            }
        };
        Ok(Self {
            ctx,
            host: End::host(ctx)?,
            records,
            served: Served::read(ctx).unwrap_or_default(),
            members: Members::read(ctx).unwrap_or_default(),
            services: Services::read(ctx).unwrap_or_default(),
            switch: OnceCell::new(),
            tunnels: OnceCell::new(),
        })
    }

    pub fn tunnels(&self) -> &SeenTunnels {
        let read = || SeenTunnels::read(self.ctx).unwrap_or_default();
        self.tunnels.get_or_init(read)
    }

    pub fn links(&self) -> impl Iterator<Item = &Link> + Clone {
        self.host.inside.links.iter()
    }

    pub fn records_of<'s>(&'s self, end: &'s End) -> impl Iterator<Item = &'s AttachmentRecord> {
        // An end may be named by its id, or share the namespace of another container.
        let is_in = |record: &AttachmentRecord| {
            let (boot, cookie) = (self.ctx.boot_id(), end.inside.cookie);
            boot.is_ok_and(|boot| record.is_of(boot, cookie))
        };
        let all = self.records.iter();
        all.filter(move |record| match end.is_host || record.is_host() {
            true => end.is_host && record.is_host(),
            false => record.owner.target.to_string() == end.name || is_in(record),
        })
    }

    pub fn host_end(&self, inner: &Link) -> Option<&Link> {
        let is_veth = |link: &Link| link.kind.as_deref() == Some("veth");
        // An index says nothing of the namespace: a router's links have their own.
        let is_routers = |link: &Link| {
            link.alias.as_deref().and_then(of_mark).is_some() || is_member(&link.name)
        };
        let mut all = self
            .links()
            .filter(|one| is_veth(inner) && !is_routers(one));
        all.find(|one| {
            is_veth(one) && Some(one.index) == inner.peer && one.peer == Some(inner.index)
        })
    }

    /// The NIC of a macvlan or similar link, which has no host end.
    pub fn parent(&self, inner: &Link) -> Option<&Link> {
        let is_stacked = inner.peer_elsewhere && inner.kind.as_deref() != Some("veth");
        self.links()
            .find(|link| is_stacked && Some(link.index) == inner.peer)
    }

    /// The port of a container's interface, or why it is none. None if it has no end on the host.
    pub fn port(&self, inner: &Link) -> Option<Result<Port, Stop>> {
        let end = self.host_end(inner)?;
        let is_its = |link: &&Link| Some(link.index) == end.master && link.is_bridge();
        Some(match self.links().find(is_its) {
            Some(bridge) => self.of_kernel(end, bridge),
            None => self.of_switch(end, inner),
        })
    }

    fn of_kernel(&self, end: &Link, bridge: &Link) -> Result<Port, Stop> {
        let read = || bridge_vlan::get(&mut self.ctx.host_netlink().ok()?, end.index).ok();
        let vlans = match bridge.vlan_filtering.then(read) {
            Some(None) => {
                let why = format!("the VLANs of `{}` cannot be read", end.name);
                let hint = format!("bridge vlan show dev {}", end.name);
                return Err(Stop::new(&self.ctx.host, why, hint));
            }
            vlans => vlans.flatten(),
        };
        let link = bridge.name.clone();
        Ok(Port {
            end: end.clone(),
            bridge: bridge.clone(),
            segment: Segment { link, vlans },
            is_ovs: false,
        })
    }

    fn of_switch(&self, end: &Link, inner: &Link) -> Result<Port, Stop> {
        let (ctx, name) = (self.ctx, &end.name);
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
            Stop::new(&ctx.host, why, hint)
        };
        if !record.map_or_else(|| ctx.has_switch(), |record| record.kind == LinkKind::Ovs) {
            return Err(loose());
        }
        let bridges = self.switch.get_or_init(|| {
            let database = record.and_then(|record| record.ovs_db.clone());
            let database = database.unwrap_or_else(|| ctx.ovs_db());
            ovsdb::bridges(&mut Client::connect(&database, &ctx.interrupt)?)
        });
        let bridges = bridges.as_ref().map_err(|error| {
            let why = format!("Open vSwitch does not tell where `{name}` is: {error}");
            Stop::new(
                &ctx.host,
                why,
                "start it, or pass its database with --ovs-db",
            )
        })?;
        let found = bridges
            .iter()
            .find_map(|bridge| Some((bridge, bridge.others().find(|port| port.name == *name)?)));
        let (bridge, port) = found.ok_or_else(loose)?;
        if let Some(error) = port.interface().and_then(|one| one.error.as_ref()) {
            let why = format!("Open vSwitch cannot use `{name}`: {}", shown(error));
            return Err(Stop::new(&ctx.host, why, "ovs-vsctl show"));
        }
        let link = bridge.name.clone();
        let own = self.links().find(|own| own.name == link).cloned();
        Ok(Port {
            end: end.clone(),
            bridge: Link {
                name: link.clone(),
                ..own.unwrap_or_default()
            },
            segment: Segment {
                link,
                vlans: port.vlans(),
            },
            is_ovs: true,
        })
    }

    /// Where a container's interface is plugged in, if that is on this host.
    pub fn segment(&self, inner: &Link) -> Option<Segment> {
        match self.parent(inner) {
            Some(parent) => Some(Segment {
                link: parent.name.clone(),
                vlans: None,
            }),
            None => Some(self.port(inner)?.ok()?.segment),
        }
    }

    /// The router for one of an end's addresses, if this host knows one: its own address on that
    /// bridge, or the gateway that it uses there itself.
    pub fn router(&self, end: &End, held: &Address) -> Option<IpAddr> {
        let inner = end.link_with(held.ip.ip())?;
        let name = self.segment(inner)?.link;
        let link = self.links().find(|link| link.name == name)?.index;
        let inside = &self.host.inside;
        let routes = inside.routes.iter().filter(|route| route.link == link);
        // A macvlan does not reach its own NIC.
        let own = inside
            .addresses_of(link)
            .filter(|_| self.parent(inner).is_none());
        let mut all = routes
            .filter_map(|route| route.gateway)
            .chain(own.map(|own| own.ip.ip()));
        all.find(|ip| held.ip.contains(*ip))
    }

    /// The command that attaches a target to the link that `beside` has.
    pub fn attach_command(&self, target: &str, beside: Option<&End>) -> String {
        let record = beside.and_then(|end| self.records_of(end).next());
        let Some(record) = record.filter(|record| record.peer.is_none()) else {
            return format!("netpipe attach {target} LINK ADDRESS");
        };
        let networks = self.ctx.registry().and_then(|registry| registry.networks());
        let mut networks = networks.unwrap_or_default().into_iter();
        match networks.find(|(name, _)| record.network.as_ref() == Some(name)) {
            Some((name, _)) => format!("netpipe attach {target} net:{name} auto"),
            None => {
                let vlan = record.vlan.as_ref().map(|vlan| format!(" --vlan {vlan}"));
                let (link, vlan) = (&record.link, vlan.unwrap_or_default());
                let free = record.own_addresses().first().map(free_one);
                format!(
                    "netpipe attach {target} {link}{vlan} {}",
                    free.as_deref().unwrap_or("none")
                )
            }
        }
    }
}

/// The end of a command that takes an address which only the user can choose.
pub(super) fn free_one(subnet: &ipnetwork::IpNetwork) -> String {
    let (network, length) = (subnet.network(), subnet.prefix());
    format!("ADDRESS/{length} # a free one of {network}/{length}")
}
