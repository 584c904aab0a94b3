//! The route that an end has to an address, or why it has none.

use std::net::IpAddr;

use super::Stop;
use super::end::{End, Leaving};
use super::wiring::{Wiring, free_one};
use netpipe_sys::addr::Address;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::way;

impl End {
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
        let link = self.link_at(way.link);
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
        let held = self.address(ip)?;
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
            let hint = match wiring.record_on(self, link) {
                Some(record) => format!(
                    "netpipe attach {name} {} ADDRESS --ifname {}",
                    record.plug(),
                    link.name
                ),
                None => wiring.attach_command(name, other),
            };
            return Stop::new(name, why, hint);
        };
        let meets = other.and_then(|other| other.address(to));
        if let Some(near) = self.addresses().find(|held| held.ip.contains(to)) {
            let subnet = format!("{}/{}", near.ip.network(), near.ip.prefix());
            let why = format!("its route to its own subnet {subnet} is missing");
            let dev = self.inside.name_of(near.link).unwrap_or("INTERFACE");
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
        self.link_at(held.link).filter(|link| !link.up)
    }

    pub fn other_subnet(&self, ours: &Address, theirs: &Address, wiring: &Wiring<'_>) -> Stop {
        let (own, far, name) = (ours.ip, theirs.ip, &self.name);
        let why = format!("{own} and {far} are in different subnets, and no route connects them");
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
