//! Traces the part of the path that this host routes between its interfaces.

use std::net::IpAddr;

use super::bridged::to_host;
use super::end::Leaving;
use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_host::direct_route;
use netpipe_host::firewall::reversed;
use netpipe_sys::firewall::{Flow, Hook, Scope};
use netpipe_sys::link::Link;
use netpipe_sys::{conntrack, forwarding, neighbour, reach, sysctl, way};

impl Walk<'_> {
    /// Follows the path from the container to its gateway, and onward if the gateway is this host.
    pub(super) fn routed(&mut self, leaving: &Leaving, gateway: IpAddr) -> Result<Option<Stop>> {
        if let Some(stop) = self.bridged(leaving, gateway)? {
            return Ok(Some(stop));
        }
        let host = &self.wiring.host;
        let record = self.wiring.record_on(self.from, &leaving.link);
        let network = record.and_then(|record| self.wiring.network_of(record));
        let has_nat = network.is_some_and(|it| it.spec.nat && it.spec.gateways.contains(&gateway));
        let Some(entry) = host.link_with(gateway).cloned() else {
            if has_nat {
                let why = format!("the gateway {gateway} is missing on its bridge");
                return Ok(Some(Stop::broken(&self.ctx.host, why)));
            }
            self.passes("gateway", "", gateway.to_string());
            return Ok(None);
        };
        let own = self.ctx.host.clone();
        let is_own = host.link_with(self.address).is_some();
        if !is_own && let Some(key) = forwarding::missing(gateway.is_ipv6(), &entry.name) {
            let why = "this host does not forward packets";
            return Ok(Some(Stop::new(own, why, format!("sysctl -w {key}=1"))));
        }
        let on = match host.leave(self.address, self.to, self.wiring) {
            Ok(on) => on,
            Err(stop) => return Ok(Some(self.in_other_subnet().unwrap_or(stop))),
        };
        // The kernel routes the host's own addresses over `lo`; show the link that has the address.
        let exit = &host
            .link_with(self.address)
            .unwrap_or(&on.link)
            .name
            .clone();
        let detail = match *exit == entry.name {
            true => self.address.to_string(),
            false if has_nat && self.to.is_none() => {
                format!("routed from {} to {exit}{}", entry.name, on.nat())
            }
            false => format!("routed from {} to {exit}", entry.name),
        };
        self.passes(&own, exit, detail);
        let Some(source) = leaving.source else {
            return Ok(self.last_port(&on));
        };
        if let Some(stop) = self.reversed(source, &entry)?.or(self.last_port(&on)) {
            return Ok(Some(stop));
        }
        self.exit = self.to.is_none().then_some(on);
        match is_own {
            true => self.filter(to_host(&entry, source, self.address)),
            false => self.filter(self.forwarded(&entry.name, source, exit)),
        }
    }

    /// The flow of routed packets. Those of a direct route are allowed by its subnet.
    fn forwarded(&self, entry: &str, source: IpAddr, exit: &str) -> Flow {
        let mut flow = Flow::routed(entry, source, exit, self.address);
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
    fn in_other_subnet(&self) -> Option<Stop> {
        let bridge = |link: &Link| Some(self.wiring.segment(link)?.link);
        let to = self.to?;
        let theirs = to.address(self.address)?;
        let there = bridge(to.link_with(self.address)?)?;
        let mut own = self.from.inside.links.iter();
        let own = own.find(|link| bridge(link).as_ref() == Some(&there))?;
        let is_alike = |ip: IpAddr| ip.is_ipv4() == self.address.is_ipv4();
        let mut ours = self.from.addresses();
        let ours = ours.find(|held| held.link == own.index && is_alike(held.ip.ip()))?;
        Some(self.from.other_subnet(ours, theirs, self.wiring))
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
                "rp_filter drops packets of {source} that come by `{name}`: the return route uses \
                 another interface"
            );
            let hint = format!("sysctl -w net.ipv4.conf.{name}.rp_filter=2, and the same of `all`");
            Stop::new(&self.ctx.host, why, hint)
        }))
    }

    /// Follows a path that starts on this host.
    pub(super) fn starts_here(&mut self, leaving: &Leaving) -> Result<Option<Stop>> {
        let stop = self.last_port(leaving);
        let Some(source) = leaving.source.filter(|_| stop.is_none()) else {
            return Ok(stop);
        };
        let what = format!("traffic from this host to `{}`", leaving.link.name);
        let mut flow = reversed(
            to_host(&leaving.link, self.address, source),
            what,
            Hook::Output,
        );
        flow.scope.destination = Some(self.address.into());
        self.filter(flow)
    }

    /// Follows the path from the host's interface into the container.
    pub(super) fn last_port(&mut self, leaving: &Leaving) -> Option<Stop> {
        let (to, wiring) = (self.to.filter(|to| !to.is_host)?, self.wiring);
        let inner = match to.interface(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Some(stop),
        };
        let exit = &leaving.link;
        if leaving.gateway.is_none()
            && wiring
                .parent(inner)
                .is_some_and(|it| it.index == exit.index)
        {
            self.if_unanswered = Some(self.without_shim(to, inner, exit));
        }
        if wiring.host_end(inner)?.index == exit.index {
            return None;
        }
        let port = match wiring.port(inner)? {
            Ok(port) => port,
            Err(stop) => return Some(stop),
        };
        // The host may have its address on a VLAN of the bridge.
        if [Some(exit.index), exit.peer].contains(&Some(port.bridge.index)) {
            return self.port_stop(&port);
        }
        let why = format!(
            "packets to {} leave by `{}`, and `{}` is on `{}`",
            self.address, exit.name, to.name, port.bridge.name
        );
        let hint = to.host_joins(self.address, wiring).unwrap_or_else(|| {
            "ip route show: two interfaces have the same subnet, or a route is wrong".to_owned()
        });
        Some(Stop::new(&self.ctx.host, why, hint))
    }

    /// `leaving` is the container's way, and `exit` the host's.
    pub(super) fn onward(&self, leaving: &Leaving, exit: &Leaving) -> Result<Option<Stop>> {
        let (own, to, link) = (&self.ctx.host, self.address, &exit.link);
        if reach::echoes(to, 8) {
            return Ok(self.without_way_back(leaving, exit));
        }
        let next = exit.gateway.unwrap_or(to);
        let by = link
            .mac
            .map(|mac| neighbour::AskingLink::new(link.index, mac));
        let ask = |by| neighbour::probe(by, &[next], &self.ctx.interrupt);
        let answers = by.map(ask).transpose()?;
        let why = match answers.is_some_and(|answers| answers.from.is_empty()) {
            true => format!("nobody on `{}` answers for {next}", link.name),
            false => format!(
                "packets leave by `{}`, and {to} does not answer this host either",
                link.name
            ),
        };
        Ok(Some(
            Stop::new(own, why, format!("netpipe trace host {to}")).apart(),
        ))
    }

    /// Detects a source address that the other side cannot answer to.
    fn without_way_back(&self, leaving: &Leaving, exit: &Leaving) -> Option<Stop> {
        let (to, source, link) = (self.address, leaving.source?, &exit.link.name);
        if conntrack::is_translated(source, to, reach::echo_id()).ok()? {
            return None;
        }
        let record = self.wiring.record_on(self.from, &leaving.link);
        if record.is_some_and(|record| self.wiring.network_of(record).is_some()) {
            // netpipe has its own rules for these, which the caller compares with the records.
            return None;
        }
        let held = self.from.address(source)?.ip;
        let subnet = format!("{}/{}", held.network(), held.prefix());
        let why = format!(
            "{to} answers this host, but not {source}: nothing masquerades {subnet} on `{link}`, and \
             the other side may have no route back"
        );
        let (via, program) = (
            exit.source?,
            if to.is_ipv4() {
                "iptables"
            } else {
                "ip6tables"
            },
        );
        let hint = match self.far {
            Some(far) => format!(
                "on `{}`: netpipe direct-route add {subnet} via {via}",
                far.owner.host
            ),
            None => format!(
                "{program} -t nat -A POSTROUTING -s {subnet} -o {link} -j MASQUERADE # or on {}: \
                 ip route add {subnet} via {via}",
                exit.gateway.unwrap_or(to)
            ),
        };
        Some(Stop::new(&self.ctx.host, why, hint).apart())
    }
}
