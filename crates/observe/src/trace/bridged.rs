//! Traces the path within one segment: host ends, their bridge, its VLANs and its packet filters.

use std::net::IpAddr;

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::host_topology::{TracedBridgePort, TracedL2Segment};
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_spec::BridgeOrPortFlag;
use netpipe_sys::firewall::{self, FlowProtocol, SimulatedFlow};
use netpipe_sys::link::{BR_STATE_DISABLED, BR_STATE_FORWARDING, Link};

pub(super) fn build_ping_flow_to_host(
    link: &Link,
    source: IpAddr,
    destination: IpAddr,
) -> SimulatedFlow {
    let what = format!("traffic from `{}` to this host", link.name);
    SimulatedFlow::new_to_host(what, &link.name, source, destination, FlowProtocol::Ping)
}

fn stp_state_name(state: u8) -> &'static str {
    match state {
        BR_STATE_DISABLED => "disabled",
        1 => "listening",
        2 => "learning",
        BR_STATE_FORWARDING => "forwarding",
        _ => "blocking",
    }
}

impl PathWalker<'_> {
    /// Follows the path from the container's interface over its bridge to the owner of the next
    /// hop.
    pub(super) fn walk_across_bridge(
        &mut self,
        egress: &EgressRoute,
        next: IpAddr,
    ) -> Result<Option<Blockage>> {
        let near = match self.walk_into_bridge(egress) {
            Ok(Some(near)) => near,
            Err(stop) => return Ok(Some(stop)),
            Ok(None) => {
                self.add_parent_nic_hop(&egress.link, next);
                return Ok(None);
            }
        };
        let bridge = &near.bridge;
        if next != self.address {
            return Ok(None);
        }
        let stop = match self.to {
            None => self.walk_through_tunnels(&near)?,
            Some(to) => self.check_destination_bridge_port(&egress.link, &near, to),
        };
        if stop.is_some() {
            return Ok(stop);
        }
        let source = egress.source.unwrap_or(next);
        if self.to.is_some_and(|to| to.is_host) {
            return self.check_host_firewall(build_ping_flow_to_host(bridge, source, next));
        }
        // Open vSwitch shows netfilter nothing that stays in a bridge.
        if near.is_ovs {
            return Ok(None);
        }
        match check_bridge_forward_rule(self, bridge)? {
            None => {
                self.check_host_firewall(SimulatedFlow::new_bridged(&bridge.name, source, next))
            }
            stop => Ok(stop),
        }
    }

    /// Follows the path from the container's interface into its bridge, if it has one.
    pub(super) fn walk_into_bridge(
        &mut self,
        egress: &EgressRoute,
    ) -> std::result::Result<Option<TracedBridgePort>, Blockage> {
        let Some(near) = self.wiring.find_bridge_port(&egress.link).transpose()? else {
            return Ok(None);
        };
        self.check_port_forwards(&near).map_or(Ok(()), Err)?;
        let told = near
            .segment
            .vlans
            .as_ref()
            .map(|vlans| format!(", VLAN {vlans}"));
        let port = format!("port {}{}", near.end.name, told.unwrap_or_default());
        self.add_hop(&self.ctx.host, &near.bridge.name, port);
        Ok(Some(near))
    }

    /// A macvlan or similar link has no host end: its next hop is the parent NIC.
    fn add_parent_nic_hop(&mut self, inner: &Link, next: IpAddr) {
        let wiring = self.wiring;
        let Some(parent) = wiring.find_parent_nic(inner) else {
            return;
        };
        let kind = inner.kind.as_deref().unwrap_or_default();
        self.add_hop(&self.ctx.host, &parent.name, format!("{kind} on it"));
        if wiring.host.link_by_address(next) == Some(parent) {
            self.if_unanswered = Some(self.missing_host_shim_blockage(self.from, inner, parent));
        }
    }

    pub(super) fn missing_host_shim_blockage(
        &self,
        end: &TraceEndpointNetns,
        inner: &Link,
        parent: &Link,
    ) -> Blockage {
        let name = &end.name;
        let kind = inner.kind.as_deref().unwrap_or_default();
        let why = format!(
            "`{name}` has a {kind} on `{}`, and the kernel passes nothing between that and the host",
            parent.name
        );
        let hint = format!("repeat the `attach` command of `{name}` with --host-shim --exact");
        Blockage::new(&self.ctx.host, why, hint)
    }

    pub(super) fn check_port_forwards(&self, port: &TracedBridgePort) -> Option<Blockage> {
        let own = &self.ctx.host;
        let end = &port.end;
        let bridge = &port.bridge;
        // Open vSwitch forwards whatever the state of its own interface is.
        let mut needed = [end].into_iter().chain((!port.is_ovs).then_some(bridge));
        if let Some(link) = needed.find(|link| !link.up) {
            let hint = format!("ip link set {} up", link.name);
            return Some(Blockage::new(own, format!("`{}` is down", link.name), hint));
        }
        let state = end
            .port_state
            .filter(|state| *state != BR_STATE_FORWARDING)?;
        let why = format!(
            "port `{}` of `{}` is {}, not forwarding",
            end.name,
            bridge.name,
            stp_state_name(state)
        );
        let hint = if bridge.stp {
            "wait for the spanning tree: up to 30 seconds".to_owned()
        } else {
            format!(
                "bridge link set dev {} state {BR_STATE_FORWARDING}",
                end.name
            )
        };
        Some(Blockage::new(own, why, hint))
    }

    fn check_destination_bridge_port(
        &self,
        own: &Link,
        near: &TracedBridgePort,
        to: &TraceEndpointNetns,
    ) -> Option<Blockage> {
        let inner = match to.require_usable_link(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Some(stop),
        };
        let far = match self
            .wiring
            .find_bridge_port(inner)
            .filter(|_| !to.is_host)?
        {
            Ok(far) => far,
            Err(stop) => return Some(stop),
        };
        self.check_same_segment(&near.segment, to, inner, &far.segment)
            .or_else(|| self.check_port_forwards(&far))
            .or_else(|| self.check_duplicate_mac(to, inner, own))
            .or_else(|| self.check_port_isolation(&near.end, &far.end))
    }

    /// Detects ends on different bridges or in different VLANs, which may well be meant.
    fn check_same_segment(
        &self,
        ours: &TracedL2Segment,
        to: &TraceEndpointNetns,
        inner: &Link,
        theirs: &TracedL2Segment,
    ) -> Option<Blockage> {
        if ours.can_reach(theirs) {
            return None;
        }
        let from = &self.from.name;
        let name = &to.name;
        let link = &ours.link;
        let vlans = |one: &TracedL2Segment| {
            one.vlans
                .as_ref()
                .map_or("none".into(), ToString::to_string)
        };
        let why = if *link == theirs.link {
            format!(
                "`{from}` and `{name}` are in different VLANs: {}, and {}",
                vlans(ours),
                vlans(theirs)
            )
        } else {
            format!("`{from}` is on `{link}` and `{name}` on `{}`", theirs.link)
        };
        let held = to
            .global_addresses()
            .filter(|held| held.link == inner.index);
        let held: Vec<_> = held.map(|held| held.ip.to_string()).collect();
        let vlan = ours.pvid().map(|id| format!(" --vlan {id}"));
        let hint = format!(
            "if they are meant to meet, move one, adding its other options: netpipe attach {name} {link} {}{} --ifname {} --exact",
            held.join(" "),
            vlan.unwrap_or_default(),
            inner.name
        );
        Some(Blockage::new(&self.ctx.host, why, hint))
    }

    /// Detects a duplicate MAC: a bridge forwards to the port where it last saw the address.
    fn check_duplicate_mac(
        &self,
        to: &TraceEndpointNetns,
        inner: &Link,
        own: &Link,
    ) -> Option<Blockage> {
        let is_same = inner.mac.is_some() && inner.mac == own.mac;
        is_same.then(|| {
            let why = format!("`{}` and `{}` have the same MAC", self.from.name, to.name);
            let hint = format!(
                "repeat the `attach` command of `{}` with another --mac and --exact",
                to.name
            );
            Blockage::new(&self.ctx.host, why, hint)
        })
    }

    fn check_port_isolation(&self, near: &Link, far: &Link) -> Option<Blockage> {
        let is_isolated = |port: &Link| port.flags.contains(&BridgeOrPortFlag::Isolated);
        (is_isolated(near) && is_isolated(far)).then(|| {
            let why = format!(
                "the ports `{}` and `{}` are both isolated",
                near.name, far.name
            );
            let hint = format!("bridge link set dev {} isolated off", far.name);
            Blockage::new(&self.ctx.host, why, hint).without_drift_repair_hint()
        })
    }
}

/// Docker enables br_netfilter, which passes bridged frames to FORWARD, and sets its policy to
/// drop.
fn check_bridge_forward_rule(walk: &PathWalker<'_>, bridge: &Link) -> Result<Option<Blockage>> {
    let missing = firewall::missing_bridge_accept_rules(&bridge.name, bridge.nf_call)?;
    let is_v4 = walk.address.is_ipv4();
    let mut missing = missing
        .iter()
        .filter(|rule| (rule.family == firewall::IpFamily::V4) == is_v4);
    Ok(missing.next().map(|_| {
        let why = format!(
            "br_netfilter shows frames on `{}` to the FORWARD chain, whose policy drops them",
            bridge.name
        );
        let program = if is_v4 { "iptables" } else { "ip6tables" };
        let name = &bridge.name;
        let hint = format!("{program} -A FORWARD -i {name} -o {name} -j ACCEPT; netpipe adds that rule unless --no-firewall is given");
        Blockage {
            is_certain: true,
            ..Blockage::new(&walk.ctx.host, why, hint)
        }
    }))
}
