//! Traces the path within one segment: host ends, their bridge, its VLANs and its packet filters.

use std::net::IpAddr;

use super::end::{End, Leaving};
use super::wiring::{Port, Segment};
use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_spec::BridgeFlag;
use netpipe_sys::firewall::{self, Flow, Service};
use netpipe_sys::link::{DISABLED, FORWARDING, Link};

pub(super) fn to_host(link: &Link, source: IpAddr, destination: IpAddr) -> Flow {
    let what = format!("traffic from `{}` to this host", link.name);
    Flow::to_host(what, &link.name, source, destination, Service::Ping)
}

fn port_state(state: u8) -> &'static str {
    match state {
        DISABLED => "disabled",
        1 => "listening",
        2 => "learning",
        FORWARDING => "forwarding",
        _ => "blocking",
    }
}

impl Walk<'_> {
    /// Follows the path from the container's interface over its bridge to the owner of the next
    /// hop.
    pub(super) fn bridged(&mut self, leaving: &Leaving, next: IpAddr) -> Result<Option<Stop>> {
        let near = match self.onto_bridge(leaving) {
            Ok(Some(near)) => near,
            Err(stop) => return Ok(Some(stop)),
            Ok(None) => {
                self.on_nic(&leaving.link, next);
                return Ok(None);
            }
        };
        let bridge = &near.bridge;
        if next != self.address {
            return Ok(None);
        }
        let stop = match self.to {
            None => self.beyond(&near)?,
            Some(to) => self.last_part(&leaving.link, &near, to),
        };
        if stop.is_some() {
            return Ok(stop);
        }
        let source = leaving.source.unwrap_or(next);
        if self.to.is_some_and(|to| to.is_host) {
            return self.filter(to_host(bridge, source, next));
        }
        // Open vSwitch shows netfilter nothing that stays in a bridge.
        if near.is_ovs {
            return Ok(None);
        }
        match lacks_rule(self, bridge)? {
            None => self.filter(Flow::bridged(&bridge.name, source, next)),
            stop => Ok(stop),
        }
    }

    /// Follows the path from the container's interface into its bridge, if it has one.
    pub(super) fn onto_bridge(
        &mut self,
        leaving: &Leaving,
    ) -> std::result::Result<Option<Port>, Stop> {
        let Some(near) = self.wiring.port(&leaving.link).transpose()? else {
            return Ok(None);
        };
        self.port_stop(&near).map_or(Ok(()), Err)?;
        let told = near
            .segment
            .vlans
            .as_ref()
            .map(|vlans| format!(", VLAN {vlans}"));
        let port = format!("port {}{}", near.end.name, told.unwrap_or_default());
        self.passes(&self.ctx.host, &near.bridge.name, port);
        Ok(Some(near))
    }

    /// A macvlan or similar link has no host end: its next hop is the parent NIC.
    fn on_nic(&mut self, inner: &Link, next: IpAddr) {
        let wiring = self.wiring;
        let Some(parent) = wiring.parent(inner) else {
            return;
        };
        let kind = inner.kind.as_deref().unwrap_or_default();
        self.passes(&self.ctx.host, &parent.name, format!("{kind} on it"));
        if wiring.host.link_with(next) == Some(parent) {
            self.if_unanswered = Some(self.without_shim(self.from, inner, parent));
        }
    }

    pub(super) fn without_shim(&self, end: &End, inner: &Link, parent: &Link) -> Stop {
        let (name, kind) = (&end.name, inner.kind.as_deref().unwrap_or_default());
        let why = format!(
            "`{name}` has a {kind} on `{}`, and the kernel passes nothing between that and the host",
            parent.name
        );
        let hint = format!("repeat the `attach` command of `{name}` with --host-shim --exact");
        Stop::new(&self.ctx.host, why, hint)
    }

    pub(super) fn port_stop(&self, port: &Port) -> Option<Stop> {
        let (own, end, bridge) = (&self.ctx.host, &port.end, &port.bridge);
        // Open vSwitch forwards whatever the state of its own interface is.
        let mut needed = [end].into_iter().chain((!port.is_ovs).then_some(bridge));
        if let Some(link) = needed.find(|link| !link.up) {
            let hint = format!("ip link set {} up", link.name);
            return Some(Stop::new(own, format!("`{}` is down", link.name), hint));
        }
        let state = end.port_state.filter(|state| *state != FORWARDING)?;
        let why = format!(
            "port `{}` of `{}` is {}, not forwarding",
            end.name,
            bridge.name,
            port_state(state)
        );
        let hint = match bridge.stp {
            true => "wait for the spanning tree: up to 30 seconds".to_owned(),
            false => format!("bridge link set dev {} state {FORWARDING}", end.name),
        };
        Some(Stop::new(own, why, hint))
    }

    fn last_part(&self, own: &Link, near: &Port, to: &End) -> Option<Stop> {
        let inner = match to.interface(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Some(stop),
        };
        let far = match self.wiring.port(inner).filter(|_| !to.is_host)? {
            Ok(far) => far,
            Err(stop) => return Some(stop),
        };
        self.apart(&near.segment, to, inner, &far.segment)
            .or_else(|| self.port_stop(&far))
            .or_else(|| self.same_mac(to, inner, own))
            .or_else(|| self.isolated(&near.end, &far.end))
    }

    /// Detects ends on different bridges or in different VLANs, which may well be meant.
    fn apart(&self, ours: &Segment, to: &End, inner: &Link, theirs: &Segment) -> Option<Stop> {
        if ours.reaches(theirs) {
            return None;
        }
        let (from, name, link) = (&self.from.name, &to.name, &ours.link);
        let vlans = |one: &Segment| {
            one.vlans
                .as_ref()
                .map_or("none".into(), ToString::to_string)
        };
        let why = match *link == theirs.link {
            true => format!(
                "`{from}` and `{name}` are in different VLANs: {}, and {}",
                vlans(ours),
                vlans(theirs)
            ),
            false => format!("`{from}` is on `{link}` and `{name}` on `{}`", theirs.link),
        };
        let held = to.addresses().filter(|held| held.link == inner.index);
        let held: Vec<_> = held.map(|held| held.ip.to_string()).collect();
        let vlan = ours.pvid().map(|id| format!(" --vlan {id}"));
        let hint = format!(
            "if they are meant to meet, move one, adding its other options: netpipe attach {name} {link} {}{} --ifname {} --exact",
            held.join(" "),
            vlan.unwrap_or_default(),
            inner.name
        );
        Some(Stop::new(&self.ctx.host, why, hint))
    }

    /// Detects a duplicate MAC: a bridge forwards to the port where it last saw the address.
    fn same_mac(&self, to: &End, inner: &Link, own: &Link) -> Option<Stop> {
        let is_same = inner.mac.is_some() && inner.mac == own.mac;
        is_same.then(|| {
            let why = format!("`{}` and `{}` have the same MAC", self.from.name, to.name);
            let hint = format!(
                "repeat the `attach` command of `{}` with another --mac and --exact",
                to.name
            );
            Stop::new(&self.ctx.host, why, hint)
        })
    }

    fn isolated(&self, near: &Link, far: &Link) -> Option<Stop> {
        let is_isolated = |port: &Link| port.flags.contains(&BridgeFlag::Isolated);
        (is_isolated(near) && is_isolated(far)).then(|| {
            let why = format!(
                "the ports `{}` and `{}` are both isolated",
                near.name, far.name
            );
            let hint = format!("bridge link set dev {} isolated off", far.name);
            Stop::new(&self.ctx.host, why, hint).apart()
        })
    }
}

/// Docker enables br_netfilter, which passes bridged frames to FORWARD, and sets its policy to
/// drop.
fn lacks_rule(walk: &Walk<'_>, bridge: &Link) -> Result<Option<Stop>> {
    let missing = firewall::needed(&bridge.name, bridge.nf_call)?;
    let is_v4 = walk.address.is_ipv4();
    let mut missing = missing
        .iter()
        .filter(|rule| (rule.family == firewall::Family::V4) == is_v4);
    Ok(missing.next().map(|_| {
        let why = format!(
            "br_netfilter shows frames on `{}` to the FORWARD chain, whose policy drops them",
            bridge.name
        );
        let program = if is_v4 { "iptables" } else { "ip6tables" };
        let name = &bridge.name;
        let hint = format!("{program} -A FORWARD -i {name} -o {name} -j ACCEPT; netpipe adds that rule unless --no-firewall is given");
        Stop {
            is_certain: true,
            ..Stop::new(&walk.ctx.host, why, hint)
        }
    }))
}
