//! Reads and checks the prerequisites of a route to another host's containers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Request;
use super::forwarding::Forwarding;
use crate::lifecycle;
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_registry::record::VERSION;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::{self, Address};
use netpipe_sys::firewall::{self, Subnet};
use netpipe_sys::forwarding::global_key;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;
use netpipe_sys::verbatim::{self, VerbatimRoute};

const MAIN: u32 = 254;

pub struct Facts {
    links: Vec<Link>,
    addresses: Vec<Address>,
    routes: Vec<(u32, VerbatimRoute)>,
    bridges: Vec<IfName>,
}

impl Facts {
    pub fn read(ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Self> {
        let cannot = || "cannot look up links, addresses and routes".to_owned();
        let bridges = ctx
            .registry()?
            .singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
        let bridges = bridges.into_iter().flatten().filter(|it| it.made.is_some());
        Ok(Self {
            bridges: bridges.map(|bridge| bridge.name).collect(),
            addresses: addr::list(netlink).or_failed(cannot)?,
            routes: verbatim::routes(netlink).or_failed(cannot)?,
            // Read links last, so that every route's link is known even if it has just appeared.
            links: link::list(netlink).or_failed(cannot)?,
        })
    }

    fn name(&self, index: u32) -> &str {
        let link = self.links.iter().find(|link| link.index == index);
        link.map_or("?", |link| link.name.as_str())
    }

    pub fn forwarding(&self, subnet: IpNetwork) -> Forwarding<'_> {
        Forwarding {
            ipv6: subnet.is_ipv6(),
            links: &self.links,
            addresses: &self.addresses,
            bridges: &self.bridges,
            get: &sysctl::get,
        }
    }

    /// The interface of a recorded route. It may have become a bridge port since the record was made.
    pub fn dev_of(&self, record: &DirectRouteRecord) -> Result<IfName> {
        match self.leaves_by(record).into_iter().next() {
            Some(dev) => Ok(dev),
            None if record.pinned => Ok(record.dev.clone()),
            None => self.uplink(record.via, None),
        }
    }

    /// The outgoing interfaces of the kernel routes that equal the recorded one.
    pub fn leaves_by(&self, record: &DirectRouteRecord) -> Vec<IfName> {
        let wanted = record.route();
        let all = self.routes.iter();
        let same = all.filter(|(_, route)| route.is_same(&wanted));
        let names = same.filter_map(|(index, _)| self.name(*index).parse().ok());
        names
            .filter(|name| !record.pinned || *name == record.dev)
            .collect()
    }

    /// The interface on whose subnet a next hop is.
    pub fn uplink(&self, via: IpAddr, dev: Option<&IfName>) -> Result<IfName> {
        self.refuse_unusable(via, dev)?;
        let is_asked =
            |address: &&Address| dev.is_none_or(|dev| self.name(address.link) == dev.as_str());
        let near = self.addresses.iter().filter(is_asked);
        let near: Vec<_> = near
            .filter(|address| address.ip.contains(via) && address.ip.prefix() > 0)
            .map(|address| (address, self.links.iter().find(|l| l.index == address.link)))
            .collect();
        let is_up = |link: &Link| link.up && link.carrier;
        if let Some((address, _)) = near.iter().find(|(_, link)| link.is_some_and(is_up)) {
            refuse_edge(address.ip, via)?;
            return self.name(address.link).parse();
        }
        if let Some((address, link)) = near.first() {
            link.map_or(Ok(()), refuse_down)?;
            let name = self.name(address.link);
            let why = format!("`{via}` is in the subnet of `{name}`, which has no carrier");
            return Err(Error::conflict(why).hint("check its cable or its ports"));
        }
        Err(Error::conflict(match dev {
            Some(dev) => format!("`{via}` is in no subnet of `{dev}`"),
            None => format!("`{via}` is in no subnet of this host's links"),
        })
        .hint("a direct route needs both hosts on one LAN; across routers use a tunnel"))
    }

    fn refuse_unusable(&self, via: IpAddr, dev: Option<&IfName>) -> Result<()> {
        if self.addresses.iter().any(|address| address.ip.ip() == via) {
            return Err(
                Error::conflict(format!("`{via}` is this host's own address"))
                    .hint("specify the address of the other host"),
            );
        }
        let Some(name) = dev else {
            return match via {
                IpAddr::V6(v6) if v6.is_unicast_link_local() => Err(Error::usage(format!(
                    "`{via}` is a link-local address, which is ambiguous"
                ))
                .hint("specify the link with --dev")),
                _ => Ok(()),
            };
        };
        let link = self.links.iter().find(|link| link.name == name.as_str());
        refuse_down(link.ok_or_else(|| {
            Error::not_found(format!("there is no link `{name}` on this host"))
                .hint("see `ip link`")
        })?)
    }

    /// Refuses a route that overlaps with another. Returns whether the same route already exists.
    pub fn refuse_overlap(&self, record: &DirectRouteRecord) -> Result<bool> {
        let wanted = record.route();
        let subnet = record.subnet;
        let overlaps = |route: &VerbatimRoute| {
            let other = route.destination;
            let same_family = other.is_ipv4() == subnet.is_ipv4();
            let within = other.contains(subnet.network()) || subnet.contains(other.network());
            route.table == MAIN
                && route.is_unicast()
                && !route.is_default()
                && same_family
                && within
        };
        let others = self.routes.iter().filter(|(_, route)| overlaps(route));
        let mut there = false;
        for (index, other) in others {
            let name = self.name(*index);
            if other.is_same(&wanted) && (!record.pinned || name == record.dev.as_str()) {
                there = true;
                continue;
            }
            return Err(Error::conflict(format!(
                "it overlaps with the route `{other} dev {name}`"
            ))
            .hint("remove that one, or specify a subnet that no route leads to"));
        }
        Ok(there)
    }
}

fn refuse_down(link: &Link) -> Result<()> {
    match link.up {
        true => Ok(()),
        false => Err(Error::conflict(format!("`{}` is down", link.name))
            .hint(format!("set it up: ip link set {} up", link.name))),
    }
}

/// A subnet's network and broadcast addresses belong to no host (RFC 1122 section 3.2.1.3).
fn refuse_edge(subnet: IpNetwork, via: IpAddr) -> Result<()> {
    let IpNetwork::V4(v4) = subnet else {
        return Ok(());
    };
    let edges: [IpAddr; 2] = [v4.network().into(), v4.broadcast().into()];
    match v4.prefix() < 31 && edges.contains(&via) {
        true => Err(Error::usage(format!(
            "`{via}` is not a host address in {}/{}",
            v4.network(),
            v4.prefix()
        ))
        .hint("specify the address of the other host")),
        false => Ok(()),
    }
}

pub fn record(ctx: &Context, request: &Request, facts: &Facts) -> Result<DirectRouteRecord> {
    let dev = facts.uplink(request.via, request.dev.as_ref())?;
    let subnet = Subnet::new(request.subnet)?;
    let rules = match request.firewall {
        true => firewall::needed_for_route(subnet)?,
        false => Vec::new(),
    };
    let saved = saved(ctx, request.subnet, &dev, facts)?;
    let mut record = DirectRouteRecord {
        version: VERSION,
        host: ctx.host.clone(),
        subnet: request.subnet,
        via: request.via,
        dev,
        pinned: request.dev.is_some(),
        metric: request.metric,
        lifecycle: lifecycle::begun(ctx)?,
        adopted: false,
        settings: Vec::new(),
        saved,
        firewall: request.firewall,
        rules,
    };
    record.adopted = facts.refuse_overlap(&record)?;
    Ok(record)
}

/// The sysctls from before the family's first route, which the last one restores.
fn saved(ctx: &Context, subnet: IpNetwork, dev: &IfName, facts: &Facts) -> Result<Vec<Sysctl>> {
    let key = global_key(subnet.is_ipv6());
    if sysctl::get(key).is_none() {
        return Err(Error::failed(format!("the kernel has no setting `{key}`"))
            .hint("see whether IPv6 is disabled: cat /proc/cmdline"));
    }
    let boot = ctx.boot_id()?;
    let mut earlier = super::records(ctx)?;
    earlier.retain(|other| {
        other.subnet.is_ipv4() == subnet.is_ipv4() && other.lifecycle.boot_id == boot
    });
    let forwarding = facts.forwarding(subnet);
    if earlier.is_empty() {
        return Ok(forwarding.saved());
    }
    let earlier = earlier.into_iter().flat_map(|other| other.saved);
    Ok(forwarding.saved_after(earlier.collect(), dev.as_str()))
}
