//! The part of `netpipe trace` that follows packets across a bridge.
//!
//! `inner` is the interface inside the container, whose veth peer is the host end. Each `check_`
//! function looks for one cause, and returns a blockage, or `None` if the packets pass.

use std::net::IpAddr;

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::host_topology::{TracedBridgePort, TracedL2Segment};
use super::{Blockage, PathWalker};
use netpipe_base::{Result, command};
use netpipe_spec::BridgeOrPortFlag;
use netpipe_sys::firewall::{self, FlowProtocol, SimulatedFlow};
use netpipe_sys::link::{BR_STATE_DISABLED, BR_STATE_FORWARDING, Link};

impl PathWalker<'_> {
    /// Follows the path from the container's interface over its bridge. If `next_hop` is a gateway
    /// rather than the destination, stops at the bridge.
    pub(super) fn walk_across_bridge(
        &mut self,
        egress: &EgressRoute,
        next_hop: IpAddr,
    ) -> Result<Option<Blockage>> {
        let source_port = match self.walk_into_bridge(egress) {
            Ok(Some(source_port)) => source_port,
            Err(blockage) => return Ok(Some(blockage)),
            // The interface has no veth end on the host, as with a macvlan, so there is no bridge
            // port to check.
            Ok(None) => {
                self.add_parent_nic_hop(&egress.link, next_hop);
                return Ok(None);
            }
        };

        // The next hop is a gateway, and the caller follows the path from there.
        if next_hop != self.address {
            return Ok(None);
        }

        // A destination that is not on this host can only be behind the fabric, or one of the
        // bridge's tunnels or other ports.
        let blockage = match self.to {
            None => match self.source_attachment_in_fabric_segment(egress) {
                Some(attachment) => self.walk_from_vlan_into_fabric(attachment)?,
                None => self.walk_through_tunnels(&source_port)?,
            },
            Some(to) => self.check_destination_bridge_port(&egress.link, &source_port, to),
        };
        if blockage.is_some() {
            return Ok(blockage);
        }
        // The firewall comes last, because it matters only if the bridge would deliver the packets.
        // If the source address is unknown, the next hop's address is used in its place.
        self.check_bridge_packet_filters(&source_port, egress.source.unwrap_or(next_hop))
    }

    fn check_bridge_packet_filters(
        &mut self,
        source_port: &TracedBridgePort,
        source: IpAddr,
    ) -> Result<Option<Blockage>> {
        let bridge = &source_port.bridge;
        let destination = self.address;
        // A packet for the host's own address is not forwarded by the bridge, so just the rules for
        // incoming traffic apply.
        if self.to.is_some_and(|to| to.is_host) {
            return self.find_host_firewall_ping_blockage(build_simulated_ping_to_host(
                bridge,
                source,
                destination,
            ));
        }
        // Traffic that stays inside an Open vSwitch bridge never passes netfilter.
        if source_port.is_ovs {
            return Ok(None);
        }

        if let Some(blockage) = find_missing_bridge_accept_rule(self, bridge)? {
            return Ok(Some(blockage));
        }
        self.find_host_firewall_ping_blockage(SimulatedFlow::new_bridged(
            &bridge.name,
            source,
            destination,
        ))
    }

    /// Follows the path from the container's interface into its bridge. Returns the bridge port,
    /// `None` if the interface has no veth end on the host, or the blockage on the way as an error.
    pub(super) fn walk_into_bridge(
        &mut self,
        egress: &EgressRoute,
    ) -> std::result::Result<Option<TracedBridgePort>, Blockage> {
        let Some(source_port) = self.topology.find_bridge_port(&egress.link).transpose()? else {
            return Ok(None);
        };
        if let Some(blockage) = self.check_port_forwards(&source_port) {
            return Err(blockage);
        }

        let vlan_text = source_port.segment.vlans.as_ref().map(|vlans| format!(", VLAN {vlans}"));
        let port_text =
            format!("port {}{}", source_port.host_end.name, vlan_text.unwrap_or_default());
        self.add_hop(&self.ctx.host, &source_port.bridge.name, port_text);
        Ok(Some(source_port))
    }

    /// Adds the parent NIC as the next hop of a macvlan or similar link, which has no host end.
    fn add_parent_nic_hop(&mut self, inner: &Link, next_hop: IpAddr) {
        let topology = self.topology;
        let Some(parent) = topology.find_parent_nic(inner) else {
            return;
        };
        let kind = inner.kind.as_deref().unwrap_or_default();
        self.add_hop(&self.ctx.host, &parent.name, format!("{kind} on it"));
        // The next hop is the host's own address on the parent NIC, which a macvlan cannot reach
        // directly. That explanation is saved in case no reply arrives.
        if topology.host.link_by_address(next_hop) == Some(parent) {
            self.if_unanswered =
                Some(self.host_cannot_reach_macvlan_blockage(self.from, inner, parent));
        }
    }

    /// Returns the blockage between the host and the macvlan or ipvlan `inner`, whose parent NIC is
    /// `parent`.
    pub(super) fn host_cannot_reach_macvlan_blockage(
        &self,
        end: &TraceEndpointNetns,
        inner: &Link,
        parent: &Link,
    ) -> Blockage {
        let name = &end.name;
        let kind = inner.kind.as_deref().unwrap_or_default();
        let reason = format!(
            "`{name}` has a {kind} on `{}`, and the kernel passes nothing between that and the \
             host",
            parent.name
        );
        let hint = format!("repeat the `attach` command of `{name}` with --host-shim --exact");
        Blockage::new(&self.ctx.host, reason, hint)
    }

    pub(super) fn check_port_forwards(&self, port: &TracedBridgePort) -> Option<Blockage> {
        let host = &self.ctx.host;
        let host_end = &port.host_end;
        let bridge = &port.bridge;
        // Open vSwitch forwards even if the bridge's own interface is down.
        let mut required_links = vec![host_end];
        if !port.is_ovs {
            required_links.push(bridge);
        }
        if let Some(link) = required_links.iter().find(|link| !link.up) {
            let hint = command!("ip link set", link.name, "up").to_string();
            return Some(Blockage::new(host, format!("`{}` is down", link.name), hint));
        }

        let state = host_end.port_state.filter(|state| *state != BR_STATE_FORWARDING)?;
        let reason = format!(
            "port `{}` of `{}` is {}, not forwarding",
            host_end.name,
            bridge.name,
            stp_state_name(state)
        );

        // With the spanning tree protocol, a port takes a while to start forwarding. Without it,
        // the state can be set directly.
        let hint = if bridge.stp {
            "wait for the spanning tree: up to 30 seconds".to_owned()
        } else {
            command!("bridge link set dev", host_end.name, "state", BR_STATE_FORWARDING).to_string()
        };
        Some(Blockage::new(host, reason, hint))
    }

    fn check_destination_bridge_port(
        &self,
        source_link: &Link,
        source_port: &TracedBridgePort,
        to: &TraceEndpointNetns,
    ) -> Option<Blockage> {
        let destination_link = match to.require_usable_link(self.address) {
            Ok(destination_link) => destination_link,
            Err(blockage) => return Some(blockage),
        };
        // If the destination's interface has no veth end on the host, the remaining checks do not
        // apply.
        let port_lookup = self.topology.find_bridge_port(destination_link)?;
        // The host is reached through the bridge itself, not through a port.
        if to.is_host {
            return None;
        }
        let destination_port = match port_lookup {
            Ok(destination_port) => destination_port,
            Err(blockage) => return Some(blockage),
        };

        self.find_bridge_or_vlan_mismatch(
            &source_port.segment,
            to,
            destination_link,
            &destination_port.segment,
        )
        .or_else(|| self.check_port_forwards(&destination_port))
        .or_else(|| self.check_duplicate_mac(to, destination_link, source_link))
        .or_else(|| self.check_port_isolation(&source_port.host_end, &destination_port.host_end))
    }

    /// Returns a blockage if the source and the destination are on different bridges or in
    /// different VLANs. The user may have separated them on purpose.
    fn find_bridge_or_vlan_mismatch(
        &self,
        source_segment: &TracedL2Segment,
        to: &TraceEndpointNetns,
        destination_link: &Link,
        destination_segment: &TracedL2Segment,
    ) -> Option<Blockage> {
        if source_segment.can_reach(destination_segment) {
            return None;
        }

        let source_name = &self.from.name;
        let destination_name = &to.name;
        let source_bridge = &source_segment.link;
        let format_vlans = |segment: &TracedL2Segment| match &segment.vlans {
            Some(vlans) => vlans.to_string(),
            None if segment.is_ovs_trunk => "untagged on a trunk".into(),
            None => "none".into(),
        };
        let reason = if *source_bridge == destination_segment.link {
            format!(
                "`{source_name}` and `{destination_name}` are in different VLANs: {}, and {}",
                format_vlans(source_segment),
                format_vlans(destination_segment)
            )
        } else {
            format!(
                "`{source_name}` is on `{source_bridge}` and `{destination_name}` on `{}`",
                destination_segment.link
            )
        };

        // The hint is a command that attaches the destination to the source's bridge and VLAN, with
        // the addresses that it has now.
        let addresses: Vec<_> = to
            .global_addresses()
            .filter(|address| address.link == destination_link.index)
            .map(|address| address.ip.to_string())
            .collect();
        let attach = command!("netpipe attach", destination_name, source_bridge, ..addresses)
            .option("--vlan", source_segment.pvid())
            .words(command!("--ifname", destination_link.name, "--exact"));
        let hint =
            format!("if they should communicate, move one, adding its other options: {attach}");
        Some(Blockage::new(&self.ctx.host, reason, hint))
    }

    /// Detects endpoints with the same MAC address. A bridge forwards frames only to the port where
    /// it last saw the address.
    fn check_duplicate_mac(
        &self,
        to: &TraceEndpointNetns,
        destination_link: &Link,
        source_link: &Link,
    ) -> Option<Blockage> {
        let is_same_mac = destination_link.mac.is_some() && destination_link.mac == source_link.mac;
        is_same_mac.then(|| {
            let reason = format!("`{}` and `{}` have the same MAC", self.from.name, to.name);
            let hint = format!(
                "repeat the `attach` command of `{}` with another --mac and --exact",
                to.name
            );
            Blockage::new(&self.ctx.host, reason, hint)
        })
    }

    /// Returns a blockage if both ports have the bridge's `isolated` flag. An isolated port can
    /// still reach ports without the flag.
    fn check_port_isolation(
        &self,
        source_port: &Link,
        destination_port: &Link,
    ) -> Option<Blockage> {
        let is_isolated = |port: &Link| port.flags.contains(&BridgeOrPortFlag::Isolated);
        (is_isolated(source_port) && is_isolated(destination_port)).then(|| {
            let reason = format!(
                "the ports `{}` and `{}` are both isolated",
                source_port.name, destination_port.name
            );
            let hint =
                command!("bridge link set dev", destination_port.name, "isolated off").to_string();
            Blockage::new(&self.ctx.host, reason, hint).with_hint_marked_final()
        })
    }
}

/// Describes a ping that arrives at the host itself through `link`, for the simulation of the
/// host's firewall.
pub(super) fn build_simulated_ping_to_host(
    link: &Link,
    source: IpAddr,
    destination: IpAddr,
) -> SimulatedFlow {
    let description = format!("traffic from `{}` to this host", link.name);
    SimulatedFlow::new_to_host(description, &link.name, source, destination, FlowProtocol::Ping)
}

// The port states in linux/if_bridge.h that `netpipe_sys` does not name.
const BR_STATE_LISTENING: u8 = 1;
const BR_STATE_LEARNING: u8 = 2;

fn stp_state_name(state: u8) -> &'static str {
    match state {
        BR_STATE_DISABLED => "disabled",
        BR_STATE_LISTENING => "listening",
        BR_STATE_LEARNING => "learning",
        BR_STATE_FORWARDING => "forwarding",
        _ => "blocking",
    }
}

/// Detects a missing accept rule for a bridge. Docker enables br_netfilter, which passes bridged
/// frames to the FORWARD chain, and sets that chain's policy to drop.
fn find_missing_bridge_accept_rule(
    walker: &PathWalker<'_>,
    bridge: &Link,
) -> Result<Option<Blockage>> {
    let missing_rules = firewall::missing_bridge_accept_rules(&bridge.name, bridge.nf_call)?;
    let is_v4 = walker.address.is_ipv4();
    let is_missing =
        missing_rules.iter().any(|rule| (rule.family == firewall::IpFamily::V4) == is_v4);
    if !is_missing {
        return Ok(None);
    }

    let reason = format!(
        "br_netfilter passes frames on `{}` to the FORWARD chain, whose policy drops them",
        bridge.name
    );
    let program = if is_v4 { "iptables" } else { "ip6tables" };
    let name = &bridge.name;
    let rule = command!(program, "-A FORWARD -i", name, "-o", name, "-j ACCEPT");
    let hint = format!("{rule}; netpipe adds that rule unless --no-firewall is given");
    Ok(Some(Blockage {
        // Prefer this explanation to one that is derived from a rule's drop counter. Docker's
        // own bridges have accept rules of another form.
        is_certain: !super::drop_counters::is_named_like_docker_bridge(name),
        ..Blockage::new(&walker.ctx.host, reason, hint)
    }))
}
