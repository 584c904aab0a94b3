//! Traces the part of the path that this host routes between its interfaces.

use std::net::IpAddr;

use super::bridged::{host_end, to_host};
use super::end::{End, Leaving};
use super::{Spot, Stop, Walk};
use crate::error::Result;
use crate::ops::context::links;
use crate::ops::host::direct_route;
use crate::sys::firewall::{Flow, Scope};
use crate::sys::link::Link;
use crate::sys::{forwarding, sysctl, way};

impl Walk<'_> {
    /// Follows the path from the container to its gateway, and onward if the gateway is this host.
    pub(super) fn routed(&mut self, leaving: &Leaving, gateway: IpAddr) -> Result<Option<Stop>> {
        if let Some(stop) = self.bridged(leaving, gateway)? {
            return Ok(Some(stop));
        }
        let host = End::find(self.ctx, &Spot::Host)?;
        let Some(entry) = host.link_with(gateway).cloned() else {
            self.passes("gateway", "", gateway.to_string());
            return Ok(None);
        };
        let own = self.ctx.host.clone();
        let is_own = host.link_with(self.address).is_some();
        if !is_own && let Some(key) = forwarding::missing(gateway.is_ipv6(), &entry.name) {
            let why = "this host does not forward packets";
            return Ok(Some(Stop::new(own, why, format!("sysctl -w {key}=1"))));
        }
        let on = match host.leave(self.address, self.to) {
            Ok(on) => on,
            Err(stop) => return Ok(Some(self.in_other_subnet()?.unwrap_or(stop))),
        };
        // The kernel routes the host's own addresses over `lo`; show the link that has the address.
        let exit = &host.link_with(self.address).unwrap_or(&on.link).name;
        let detail = match *exit == entry.name {
            true => self.address.to_string(),
            false => format!("routed from {} to {exit}", entry.name),
        };
        self.passes(&own, exit, detail);
        let Some(source) = leaving.source else {
            return self.last_port(&on);
        };
        if let Some(stop) = self.reversed(source, &entry)?.or(self.last_port(&on)?) {
            return Ok(Some(stop));
        }
        match is_own {
            true => self.filter(to_host(&entry, source, self.address)),
            false => self.filter(self.forwarded((&entry.name, source), exit)),
        }
    }

    /// The flow of routed packets. Those of a direct route are allowed by its subnet.
    fn forwarded(&self, from: (&str, IpAddr), exit: &str) -> Flow {
        let mut flow = Flow::routed(from, (exit, self.address));
        let mut routes = direct_route::readable(self.ctx).into_iter().flatten();
        if let Some(route) = routes.find(|route| route.subnet.contains(self.address)) {
            flow.scope = Scope {
                destination: Some(route.subnet),
                ..Scope::default()
            };
        }
        flow
    }

    /// Detects two containers that share a bridge but are in different subnets.
    fn in_other_subnet(&self) -> Result<Option<Stop>> {
        let links = links::list(&mut self.ctx.host_netlink()?)?;
        let bridge = |link: &Link| host_end(link, &links)?.master;
        let found = || {
            let to = self.to?;
            let theirs = to.addresses().find(|held| held.ip.ip() == self.address)?;
            let there = bridge(to.link_with(self.address)?)?;
            let mut own = self.from.inside.links.iter();
            let own = own.find(|link| bridge(link) == Some(there))?;
            let is_alike = |ip: IpAddr| ip.is_ipv4() == self.address.is_ipv4();
            let mut ours = self.from.addresses();
            let ours = ours.find(|held| held.link == own.index && is_alike(held.ip.ip()))?;
            Some(self.from.other_subnet(ours, theirs))
        };
        Ok(found())
    }

    /// Strict `rp_filter` drops packets that arrive on another interface than the replies would
    /// use.
    fn reversed(&self, source: IpAddr, entry: &Link) -> Result<Option<Stop>> {
        let name = &entry.name;
        let key = |name: &str| format!("net/ipv4/conf/{name}/rp_filter");
        let settings = [name.as_str(), "all"].into_iter().map(key);
        let settings = settings.filter_map(|key| sysctl::get(&key)?.parse::<u8>().ok());
        // The kernel uses the larger value; 2 is loose mode.
        let is_strict = settings.max() == Some(1);
        if !is_strict || !source.is_ipv4() {
            return Ok(None);
        }
        let back = way::get(&mut self.ctx.host_netlink()?, source, None);
        Ok(back.is_ok_and(|back| back.link != entry.index).then(|| {
            let why = format!(
                "rp_filter drops packets of {source} that come by `{name}`: the way back is another"
            );
            let hint = format!("sysctl -w net.ipv4.conf.{name}.rp_filter=2, and the same of `all`");
            Stop::new(&self.ctx.host, why, hint)
        }))
    }

    /// Follows a path that starts on this host.
    pub(super) fn starts_here(&mut self, leaving: &Leaving) -> Result<Option<Stop>> {
        self.last_port(leaving)
    }

    /// Follows the path from the host's interface into the container.
    fn last_port(&mut self, leaving: &Leaving) -> Result<Option<Stop>> {
        let Some(to) = self.to.filter(|to| !to.is_host) else {
            return Ok(None);
        };
        let links = links::list(&mut self.ctx.host_netlink()?)?;
        let inner = match to.interface(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Ok(Some(stop)),
        };
        if let Some(stop) = to.link_stop(inner) {
            return Ok(Some(stop));
        }
        let Some(port) = host_end(inner, &links) else {
            return Ok(None);
        };
        // The host may have its address on a VLAN of the bridge.
        let on = [Some(leaving.link.index), leaving.link.peer];
        let is_there =
            port.master.is_some() && on.contains(&port.master) || on[0] == Some(port.index);
        if is_there {
            return Ok(None);
        }
        let theirs = links.iter().find(|link| Some(link.index) == port.master);
        let theirs = theirs.map_or("no bridge", |link| &link.name);
        let why = format!(
            "packets to {} leave by `{}`, and `{}` is on `{theirs}`",
            self.address, leaving.link.name, to.name
        );
        let hint = "ip route show: two interfaces have the same subnet, or a route is wrong";
        Ok(Some(Stop::new(&self.ctx.host, why, hint)))
    }
}
