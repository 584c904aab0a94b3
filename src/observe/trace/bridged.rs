//! Traces the path within one segment: host ends, their bridge, its VLANs and its packet filters.

use std::net::IpAddr;

use super::end::{End, Leaving};
use super::{Stop, Walk};
use crate::error::{Context as _, Result};
use crate::ops::context::links;
use crate::spec::PortVlans;
use crate::sys::firewall::{Flow, Service};
use crate::sys::link::{DISABLED, FORWARDING, Link};
use crate::sys::netlink::NetlinkSocket;
use crate::sys::{bridge_vlan, firewall};

/// The host's end of a container's interface.
pub(super) fn host_end<'l>(inner: &Link, host: &'l [Link]) -> Option<&'l Link> {
    let is_pair = |one: &&Link| {
        one.kind.as_deref() == Some("veth")
            && Some(one.index) == inner.peer
            && one.peer == Some(inner.index)
    };
    let is_veth = inner.kind.as_deref() == Some("veth");
    host.iter().find(is_pair).filter(|_| is_veth)
}

pub(super) fn to_host(link: &Link, source: IpAddr, destination: IpAddr) -> Flow {
    let what = format!("traffic from `{}` to this host", link.name);
    Flow::to_host(what, &link.name, (source, destination), Service::Ping)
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
        let mut host = self.ctx.host_netlink()?;
        let links = links::list(&mut host)?;
        let Some(near) = host_end(&leaving.link, &links) else {
            self.on_nic(&leaving.link, &links);
            return Ok(None);
        };
        let own = self.ctx.host.clone();
        let mut all = links.iter();
        let Some(bridge) = all.find(|link| Some(link.index) == near.master) else {
            return Ok(Some(self.unplugged(near, &leaving.link)));
        };
        if let Some(stop) = self.port_stop(near, bridge) {
            return Ok(Some(stop));
        }
        let vlans = self.vlans(&mut host, near, bridge)?;
        let told = vlans.as_ref().map(|vlans| format!(", VLAN {vlans}"));
        let port = format!("port {}{}", near.name, told.unwrap_or_default());
        self.passes(&own, &bridge.name, port);
        if next != self.address {
            return Ok(None);
        }
        let stop = match self.to {
            None => self.beyond(bridge, &links, vlans.as_ref())?,
            Some(to) => self.last_part(&mut host, (near, vlans.as_ref()), to, bridge, &links)?,
        };
        if stop.is_some() {
            return Ok(stop);
        }
        let source = leaving.source.unwrap_or(next);
        if self.to.is_some_and(|to| to.is_host) {
            return self.filter(to_host(bridge, source, next));
        }
        match lacks_rule(self, bridge)? {
            None => self.filter(Flow::bridged(&bridge.name, source, next)),
            stop => Ok(stop),
        }
    }

    fn unplugged(&self, near: &Link, inner: &Link) -> Stop {
        let (near, inner) = (&near.name, &inner.name);
        let why = format!("`{near}`, the host's end of `{inner}`, is in no bridge");
        let hint = format!("netpipe check {} --repair", self.from.name);
        Stop::new(&self.ctx.host, why, hint)
    }

    /// A macvlan or similar link has no host end: its next hop is the parent NIC.
    fn on_nic(&mut self, inner: &Link, links: &[Link]) {
        if inner.kind.as_deref() == Some("veth") {
            return; // the peer is in another target
        }
        let parent = links.iter().find(|link| Some(link.index) == inner.peer);
        if let Some(parent) = parent {
            let kind = inner.kind.as_deref().unwrap_or_default();
            self.passes(
                &self.ctx.host.clone(),
                &parent.name,
                format!("{kind} on it"),
            );
        }
    }

    fn port_stop(&self, port: &Link, bridge: &Link) -> Option<Stop> {
        let own = &self.ctx.host;
        for link in [port, bridge] {
            if !link.up {
                let hint = format!("ip link set {} up", link.name);
                return Some(Stop::new(own, format!("`{}` is down", link.name), hint));
            }
        }
        let state = port.port_state.filter(|state| *state != FORWARDING)?;
        let why = format!(
            "port `{}` of `{}` is {}, not forwarding",
            port.name,
            bridge.name,
            port_state(state)
        );
        let hint = match bridge.stp {
            true => "wait for the spanning tree: up to 30 seconds".to_owned(),
            false => format!("bridge link set dev {} state {FORWARDING}", port.name),
        };
        Some(Stop::new(own, why, hint))
    }

    /// A port's VLANs, if the bridge has VLAN filtering.
    fn vlans(
        &self,
        host: &mut NetlinkSocket,
        port: &Link,
        bridge: &Link,
    ) -> Result<Option<PortVlans>> {
        if !bridge.vlan_filtering {
            return Ok(None);
        }
        let vlans = bridge_vlan::get(host, port.index);
        vlans
            .map(Some)
            .or_failed(|| format!("cannot read the VLANs of `{}`", port.name))
    }

    fn last_part(
        &mut self,
        host: &mut NetlinkSocket,
        (near, vlans): (&Link, Option<&PortVlans>),
        to: &End,
        bridge: &Link,
        links: &[Link],
    ) -> Result<Option<Stop>> {
        let inner = match to.interface(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Ok(Some(stop)),
        };
        if let Some(stop) = to.link_stop(inner) {
            return Ok(Some(stop));
        }
        let Some(far) = host_end(inner, links) else {
            return Ok(None);
        };
        let stop = self
            .apart(to, far, bridge, links)
            .or_else(|| self.port_stop(far, bridge))
            .or_else(|| self.same_mac(to, inner, near));
        if stop.is_some() {
            return Ok(stop);
        }
        let theirs = self.vlans(host, far, bridge)?;
        let both = vlans.zip(theirs.as_ref());
        Ok(both.and_then(|(ours, theirs)| self.other_vlan(to, bridge, ours, theirs)))
    }

    fn apart(&self, to: &End, far: &Link, bridge: &Link, links: &[Link]) -> Option<Stop> {
        if far.master == Some(bridge.index) {
            return None;
        }
        let (from, name) = (&self.from.name, &to.name);
        let theirs = links.iter().find(|link| Some(link.index) == far.master);
        let theirs = theirs.map_or("no bridge", |link| &link.name);
        let why = format!(
            "`{from}` is on `{}` and `{name}` on `{theirs}`",
            bridge.name
        );
        let hint = format!("netpipe attach {name} {} ADDRESS", bridge.name);
        Some(Stop::new(&self.ctx.host, why, hint))
    }

    /// Detects a duplicate MAC: a bridge forwards to the port where it last saw the address.
    fn same_mac(&self, to: &End, inner: &Link, near: &Link) -> Option<Stop> {
        let mut own = self.from.inside.links.iter();
        let own = own.find(|link| Some(link.index) == near.peer)?;
        let is_same = inner.mac.is_some() && inner.mac == own.mac;
        is_same.then(|| {
            let why = format!("`{}` and `{}` have the same MAC", self.from.name, to.name);
            let hint = format!("ip link set {} address ANOTHER, in one of them", inner.name);
            Stop::new(&self.ctx.host, why, hint)
        })
    }

    /// Untagged frames enter the source port's PVID, which must be untagged on the destination
    /// port.
    fn other_vlan(
        &self,
        to: &End,
        bridge: &Link,
        ours: &PortVlans,
        theirs: &PortVlans,
    ) -> Option<Stop> {
        let is_same = ours.pvid.is_some_and(|pvid| theirs.untagged.contains(pvid));
        (!is_same).then(|| {
            let (from, name) = (&self.from.name, &to.name);
            let why = format!("`{from}` and `{name}` are in different VLANs: {ours}, and {theirs}");
            let hint = format!(
                "netpipe vlan list {}; give both the same --vlan",
                bridge.name
            );
            Stop::new(&self.ctx.host, why, hint)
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
        Stop::new(&walk.ctx.host, why, hint)
    }))
}
