//! One end of a trace: a namespace of this host with its links and addresses, and its route to the other end.

use std::net::IpAddr;

use super::Stop;
use super::wiring::{Wiring, free_one};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::router::lookup::open_router;
use crate::registry::record::AttachmentRecord;
use crate::resolve::Inside;
use crate::router::names;
use crate::spec::Target;
use crate::sys::addr::Address;
use crate::sys::link::Link;
use crate::sys::netlink::NetlinkSocket;
use crate::sys::netns::Netns;
use crate::sys::way;

pub(super) struct End {
    pub name: String,
    pub netns: Netns,
    pub inside: Inside,
    pub is_host: bool,
    /// The words before a command that is to run in it.
    enter: String,
}

/// The outgoing interface, source address and gateway.
pub(super) struct Leaving {
    pub link: Link,
    pub source: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
}

impl End {
    pub fn host(ctx: &Context) -> Result<Self> {
        Self::of(ctx.host.clone(), Netns::here()?, true)
    }

    pub fn of_target(ctx: &Context, target: &Target) -> Result<Self> {
        let place = ctx.place(target, None)?;
        let is_host = place.netns.is_here()?;
        Self::of(target.to_string(), place.netns, is_host)
    }

    /// The router of an attachment's tenant, if it is there.
    pub fn router(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        let (Some(tenant), Some(store)) = (&record.tenant, record.store) else {
            return Ok(None);
        };
        let Some(netns) = open_router(ctx, tenant)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            enter: format!("ip netns exec {}", names::netns(tenant, store)),
            ..Self::of(format!("router of {tenant}"), netns, false)?
        }))
    }

    fn of(name: String, netns: Netns, is_host: bool) -> Result<Self> {
        let (inside, _) = Inside::read(&netns, |_| Vec::new())?;
        Ok(Self {
            enter: format!("netpipe exec {name} --"),
            name,
            netns,
            inside,
            is_host,
        })
    }

    /// The command line that runs `command` in this namespace.
    pub fn within(&self, command: &str) -> String {
        match self.is_host {
            true => command.to_owned(),
            false => format!("{} {command}", self.enter),
        }
    }

    /// Its addresses, without loopback and link-scope ones.
    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        let is_loopback = |index| {
            self.inside
                .links
                .iter()
                .any(|link| link.index == index && link.is_loopback())
        };
        let all = self.inside.addresses.iter();
        all.filter(move |held| !held.link_scope && !is_loopback(held.link))
    }

    pub fn link_with(&self, ip: IpAddr) -> Option<&Link> {
        let held = self
            .inside
            .addresses
            .iter()
            .find(|held| held.ip.ip() == ip)?;
        self.inside
            .links
            .iter()
            .find(|link| link.index == held.link)
    }

    pub fn link_named(&self, name: &str) -> Option<&Link> {
        self.inside.links.iter().find(|link| link.name == name)
    }

    pub fn own_links(&self) -> impl Iterator<Item = &Link> {
        // Skip the fallback devices that the kernel creates in each namespace.
        let is_real = |link: &&Link| {
            !link.is_loopback() && (link.up || link.peer.is_some() || link.kind.is_none())
        };
        self.inside.links.iter().filter(is_real)
    }

    pub fn down(&self, link: &Link) -> Stop {
        let hint = match self.is_host {
            true => format!("ip link set {} up", link.name),
            false => format!("netpipe check {} --repair", self.name),
        };
        Stop::new(&self.name, format!("`{}` is down", link.name), hint)
    }

    /// The interface that has the address; a stop if the address is gone.
    pub fn interface(&self, ip: IpAddr) -> Result<&Link, Stop> {
        self.link_with(ip).ok_or_else(|| {
            let hint = format!("netpipe check {} --repair", self.name);
            Stop::new(
                &self.name,
                format!("it does not have the address {ip}"),
                hint,
            )
        })
    }

    /// The reason why an interface cannot send or receive, if any.
    pub fn link_stop(&self, link: &Link) -> Option<Stop> {
        if !link.up {
            return Some(self.down(link));
        }
        if !link.carrier {
            let why = format!("`{}` has no carrier: its other end is down", link.name);
            let hint = format!("netpipe check {} --repair", self.name);
            return Some(Stop::new(&self.name, why, hint));
        }
        let mut held = self.inside.addresses_of(link.index);
        held.any(|held| held.duplicate).then(|| {
            let why = format!("the address of `{}` is another machine's too", link.name);
            Stop::new(
                &self.name,
                why,
                format!("give {} another address", self.name),
            )
        })
    }

    /// The outgoing interface for an address, or the reason why there is none.
    ///
    /// The kernel does the lookup, so policy rules, multipath routes and VRFs are honoured.
    pub fn leave(
        &self,
        to: IpAddr,
        other: Option<&Self>,
        wiring: &Wiring<'_>,
    ) -> Result<Leaving, Stop> {
        let ask = || way::get(&mut NetlinkSocket::open()?, to, None);
        let way = self.netns.run(ask).ok().and_then(Result::ok);
        let way = way.ok_or_else(|| self.no_route(to, other, wiring))?;
        let mut links = self.inside.links.iter();
        let link = links.find(|link| link.index == way.link);
        let link = link.ok_or_else(|| self.no_route(to, other, wiring))?;
        let own = self.inside.addresses_of(link.index);
        let mut own = own.filter(|held| held.ip.is_ipv4() == to.is_ipv4() && !held.link_scope);
        Ok(Leaving {
            source: way.source.or_else(|| own.next().map(|held| held.ip.ip())),
            gateway: way.gateway,
            link: link.clone(),
        })
    }

    /// The hint for a host that is not in the subnet of this container's address.
    pub fn host_joins(&self, ip: IpAddr, wiring: &Wiring<'_>) -> Option<String> {
        let held = self.addresses().find(|held| held.ip.ip() == ip)?;
        let port = wiring.port(self.link_with(ip)?)?.ok()?;
        let mut own = wiring.host.inside.addresses_of(port.bridge.index);
        let (bridge, free) = (&port.bridge.name, free_one(&held.ip));
        let is_missing = !own.any(|own| own.ip.contains(ip));
        is_missing.then(|| format!("netpipe bridge add {bridge} --address {free}"))
    }

    fn no_route(&self, to: IpAddr, other: Option<&Self>, wiring: &Wiring<'_>) -> Stop {
        let name = &self.name;
        if self.is_host {
            let hint = other.and_then(|other| other.host_joins(to, wiring));
            let hint = hint.unwrap_or_else(|| format!("ip route add {to} via ROUTER"));
            return Stop::new(name, format!("this host has no route to {to}"), hint);
        }
        let Some(link) = self.own_links().next() else {
            let hint = wiring.attach_command(name, other);
            return Stop::new(name, "it has no network interface", hint);
        };
        if let Some(link) = self.down_towards(to).or(Some(link).filter(|link| !link.up)) {
            return self.down(link);
        }
        let mut own = self.addresses();
        let Some(held) = own.find(|held| held.ip.is_ipv4() == to.is_ipv4()) else {
            let why = format!("`{}` has no address of the family of {to}", link.name);
            let mut records = wiring.records_of(self);
            let record = records.find(|record| record.owner.ifname.as_str() == link.name);
            let hint = match record {
                Some(record) => format!(
                    "netpipe attach {name} {} ADDRESS --ifname {}",
                    record.plug(),
                    link.name
                ),
                None => wiring.attach_command(name, other),
            };
            return Stop::new(name, why, hint);
        };
        let meets = other.and_then(|other| other.addresses().find(|held| held.ip.ip() == to));
        if let Some(near) = self.addresses().find(|held| held.ip.contains(to)) {
            let subnet = format!("{}/{}", near.ip.network(), near.ip.prefix());
            let why = format!("its route to its own subnet {subnet} is missing");
            let links = &self.inside.links;
            let dev = links.iter().find(|link| link.index == near.link);
            let dev = dev.map_or("INTERFACE", |link| &link.name);
            let hint = self.within(&format!("ip route add {subnet} dev {dev}"));
            return Stop::new(name, why, hint).apart();
        }
        if let Some(theirs) = meets {
            return self.other_subnet(held, theirs, wiring);
        }
        let hint = self.route_command("default", held, wiring);
        Stop::new(name, format!("it has no route to {to}"), hint)
    }

    /// The interface in that subnet, if it is down: the kernel has then removed its routes.
    fn down_towards(&self, to: IpAddr) -> Option<&Link> {
        let held = self.addresses().find(|held| held.ip.contains(to))?;
        let mut links = self.inside.links.iter();
        links.find(|link| link.index == held.link && !link.up)
    }

    pub fn other_subnet(&self, ours: &Address, theirs: &Address, wiring: &Wiring<'_>) -> Stop {
        let (own, far, name) = (ours.ip, theirs.ip, &self.name);
        let why = format!("{own} and {far} are in different subnets, and no route leads over");
        let subnet = format!("{}/{}", far.network(), far.prefix());
        let route = self.route_command(&subnet, ours, wiring);
        let hint = format!("give both addresses of one subnet, or add a route: {route}");
        Stop::new(name, why, hint)
    }

    fn route_command(&self, destination: &str, held: &Address, wiring: &Wiring<'_>) -> String {
        let router = wiring.router(self, held);
        let router = router.map_or_else(|| "ROUTER".to_owned(), |ip| ip.to_string());
        format!("netpipe route {} add {destination} via {router}", self.name)
    }
}
