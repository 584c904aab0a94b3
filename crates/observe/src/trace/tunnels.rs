//! The part of `netpipe trace` that follows packets from a bridge through its tunnels to another
//! host.
//!
//! This host cannot look into another's kernel, but it can compare the records of a tunnel's two
//! ends. A destination without a record may be behind any tunnel, or on the bridge itself, so fewer
//! findings then count as faults.

use super::endpoint::EgressRoute;
use super::firewall_check::firewall_blocker_to_blockage;
use super::host_topology::TracedBridgePort;
use super::isolation::attachment_has_address;
use super::{Blockage, PathWalker, describe_missing_reply};
use crate::tunnels::compare::{
    TunnelFault, attachments_likely_share_network, format_add_remote_end_command,
    format_network_bridge_and_vlan, missing_peer_fault, missing_remote_end_fault,
};
use crate::tunnels::probe::{TunnelProber, describe_outer_protocol};
use crate::tunnels::topology::{
    DEFAULT_VLAN, TunnelEnd, TunnelTopology, attachment_host_bridge_vlan,
};
use crate::tunnels::{find_vlan_cut_off_by_stp, probe_for_loop};
use netpipe_base::{Result, command};
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_host::loop_detection::{BridgeForwardingSnapshot, BridgePortForwardingSnapshot};
use netpipe_host::tunnel;
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{BridgeOrPortFlag, IfName, LinkKind, VlanId};

/// Keeps only the `probers` that satisfy `is_preferred`, or all of them if none does.
fn keep_preferred_probers_or_all(
    probers: &mut Vec<TunnelProber<'_>>,
    is_preferred: impl Fn(&TunnelProber<'_>) -> bool,
) {
    if probers.iter().any(&is_preferred) {
        probers.retain(&is_preferred);
    }
}

impl<'a> PathWalker<'a> {
    /// Follows the path from a bridge to another host, within the VLAN of the ingress port.
    pub(super) fn walk_through_tunnels(
        &mut self,
        source_port: &TracedBridgePort,
    ) -> Result<Option<Blockage>> {
        // The port puts the source's untagged frames into its PVID.
        let vlan = source_port.segment.pvid().map_or(DEFAULT_VLAN, VlanId::get);
        let probers = self.select_likely_tunnels(source_port, vlan);
        if let Some(blockage) = probers.iter().find_map(|prober| self.check_tunnel_drift(prober)) {
            return Ok(Some(blockage));
        }

        // A missing uplink is no fault if the destination has no record on another host and the
        // bridge has no tunnel: the destination may then be on the bridge itself.
        let uplink_blockage = self.check_bridge_uplinks(source_port, probers.first());
        let leaves_host = self.remote_attachment.is_some() || !probers.is_empty();
        if leaves_host && uplink_blockage.is_some() {
            return Ok(uplink_blockage);
        }

        let Some(&first_prober) = probers.first() else {
            return Ok(None);
        };
        // No tunnel carries the VLAN, so the frames can only leave through a NIC, which the walk
        // cannot follow.
        if !first_prober.local_end.carries_vlan(vlan) {
            return Ok(None);
        }
        if let Some(fault) = self.find_worst_tunnel_config_mismatch(&first_prober, &probers, vlan) {
            return Ok(Some(self.tunnel_fault_to_blockage(fault)));
        }

        // Show the tunnel as a hop only if the destination is known to be on another host.
        if self.remote_attachment.is_some() {
            let detail = format!("tunnel to {}", first_prober.remote);
            self.add_hop(&self.ctx.host, first_prober.local_end.record.name.as_str(), detail);
        }
        let firewall_result = self.check_underlay_firewalls(&probers);
        self.save_fallback_diagnosis_and_tunnels(&first_prober, probers);
        firewall_result
    }

    fn tunnel_topology(&self) -> &'a TunnelTopology {
        &self.topology.tunnels().topology
    }

    /// Returns the probers of the bridge's tunnels that the path most likely takes.
    fn select_likely_tunnels(
        &self,
        source_port: &TracedBridgePort,
        vlan: u16,
    ) -> Vec<TunnelProber<'a>> {
        let mut probers = self.topology.tunnels().build_prober_per_tunnel_remote(self.ctx);
        let Ok(bridge) = source_port.bridge.name.parse::<IfName>() else {
            return Vec::new();
        };
        probers.retain(|prober| prober.local_end.record.bridge.as_ref() == Some(&bridge));

        // Prefer the tunnels that carry the VLAN, and among those the ones that end on the
        // destination's host. If none ends there, any other tunnel may lead there through an
        // intermediate host.
        keep_preferred_probers_or_all(&mut probers, |prober| prober.local_end.carries_vlan(vlan));
        keep_preferred_probers_or_all(&mut probers, |prober| {
            self.leads_to_destination_host(prober)
        });
        probers
    }

    /// Returns whether the destination's host has a recorded tunnel end at the prober's remote
    /// address.
    fn leads_to_destination_host(&self, prober: &TunnelProber<'_>) -> bool {
        let Some(remote) = self.remote_attachment else {
            return false;
        };
        self.tunnel_topology()
            .ends_at_address(prober.remote)
            .any(|end| end.record.host == remote.owner.host)
    }

    /// Returns the most severe mismatch between the tunnels' records, unless a broadcast that is simulated
    /// on those records reaches the destination.
    fn find_worst_tunnel_config_mismatch(
        &self,
        first_prober: &TunnelProber<'_>,
        probers: &[TunnelProber<'_>],
        vlan: u16,
    ) -> Option<TunnelFault> {
        let topology = self.tunnel_topology();
        let reached = topology.simulate_broadcast(first_prober.local_end.host_bridge_vlan(vlan));
        if let Some(remote) = self.remote_attachment
            && reached.contains(&attachment_host_bridge_vlan(remote))
        {
            return None;
        }

        let mut faults = Vec::new();
        for prober in probers {
            faults.extend(topology.find_config_mismatches(prober.local_end, prober.remote));
        }
        // A fault that is limited to another VLAN does not affect this path.
        faults.retain(|fault| fault.vlan.is_none_or(|id| id == vlan));
        // Drop the faults that are only warnings, unless the destination's attachment is known.
        // Only then is it clear that the destination should have been reached.
        faults.retain(|fault| !fault.is_risk || self.remote_attachment.is_some());

        // The destination's host has a tunnel on the right bridge, but this host's tunnel does not
        // send to it.
        if let Some(remote_end) = self.destination_tunnel_end()
            && !self.leads_to_destination_host(first_prober)
            && remote_end.local_address().is_some()
        {
            faults.push(missing_peer_fault(first_prober.local_end, remote_end));
        }
        // `false` sorts first, so a real fault wins over a mere risk.
        faults.into_iter().min_by_key(|fault| fault.is_risk)
    }

    fn check_underlay_firewalls(&self, probers: &[TunnelProber<'_>]) -> Result<Option<Blockage>> {
        for prober in probers {
            if let Some(blockage) = self.check_underlay_firewall(prober)? {
                return Ok(Some(blockage));
            }
        }
        Ok(None)
    }

    /// Saves the explanation to report if the probes get no reply, and the tunnels to probe in that case.
    fn save_fallback_diagnosis_and_tunnels(
        &mut self,
        first_prober: &TunnelProber<'_>,
        probers: Vec<TunnelProber<'a>>,
    ) {
        // A remote tunnel end without a record is not reported at once, because it may still exist:
        // ends created by hand have no record.
        let fault = if let Some(remote) = self.remote_attachment
            && remote.kind == LinkKind::Bridge
            && self.destination_tunnel_end().is_none()
        {
            let (local_end, host) = (first_prober.local_end, &remote.owner.host);
            self.find_end_on_other_bridge_fault(local_end)
                .unwrap_or_else(|| missing_remote_end_fault(local_end, host, Some(&remote.link)))
        } else {
            self.tunnel_probers.extend(probers);
            self.no_answer_fault(first_prober)
        };
        self.if_unanswered = Some(self.tunnel_fault_to_blockage(fault));
    }

    fn check_tunnel_drift(&self, prober: &TunnelProber<'_>) -> Option<Blockage> {
        let ctx = self.ctx;
        let name = &prober.local_end.record.name;
        // A record that is missing or cannot be read yields no blockage.
        let record = ctx.registry().ok()?.tunnel(name).ok()??;
        let first_difference = tunnel::find_drift(ctx, &record).ok()?.into_iter().next()?;
        let reason = format!("tunnel `{name}` differs from its record: {first_difference}");
        Some(Blockage::new_with_host_repair_hint(&ctx.host, reason))
    }

    /// Converts a fault into a blockage that keeps the fault's hint, and that takes precedence over
    /// an explanation from a firewall's drop counters.
    fn tunnel_fault_to_blockage(&self, fault: TunnelFault) -> Blockage {
        Blockage {
            is_certain: true,
            ..Blockage::new(&self.ctx.host, fault.detail, fault.hint).with_hint_marked_final()
        }
    }

    /// Returns the tunnel end on the destination's bridge, preferring an end that carries the
    /// destination's VLAN.
    fn destination_tunnel_end(&self) -> Option<&TunnelEnd> {
        let (host, bridge, vlan) = attachment_host_bridge_vlan(self.remote_attachment?);
        // An end without a recorded bridge may have been added to the destination's bridge by hand.
        let may_be_on_bridge = |end: &&TunnelEnd| {
            let (end_host, end_bridge, _) = end.host_bridge_vlan(vlan);
            end_host == host && (end_bridge == bridge || end_bridge.is_none())
        };
        self.tunnel_topology()
            .ends
            .iter()
            .filter(may_be_on_bridge)
            .max_by_key(|end| (end.record.bridge.is_some(), end.carries_vlan(vlan)))
    }

    /// Returns a fault if the tunnel's other end is on another bridge of the destination's host. A
    /// second tunnel with that key could not be added there.
    fn find_end_on_other_bridge_fault(&self, local_end: &TunnelEnd) -> Option<TunnelFault> {
        let remote = self.remote_attachment?;
        let host = &remote.owner.host;
        let mut ends = self.tunnel_topology().ends.iter();
        let end = ends.find(|end| end.record.host == *host && local_end.pairs_with(end))?;
        let bridge = end.record.bridge.as_ref()?;

        let AttachmentId { target, ifname, .. } = &remote.owner;
        let name = &local_end.record.name;
        let detail = format!(
            "tunnel `{name}` leads to `{bridge}` on host `{host}`, and `{target}` is on `{}`",
            remote.link
        );
        let addresses = Vec::from_iter(remote.addresses.iter().map(ToString::to_string));
        let attach = command!("netpipe attach", target, bridge, ..addresses)
            .words(command!("--ifname", ifname, "--exact"));
        Some(TunnelFault::new(detail, format!("on `{host}`: {attach}")))
    }

    fn no_answer_fault(&self, prober: &TunnelProber<'_>) -> TunnelFault {
        let record = &prober.local_end.record;
        let detail = format!(
            "{}, here or behind tunnel `{}`",
            describe_missing_reply(self.address),
            record.name
        );
        let hint = format!(
            "check that it is running, that its host has this one as a peer with the same key \
             and VLANs, and that it allows inbound {}; there: netpipe tunnel list; netpipe \
             status",
            describe_outer_protocol(&record.encap)
        );
        TunnelFault::new(detail, hint)
    }

    /// Detects a loop through the source's bridge, which would make all other probes unreliable.
    pub(super) fn probe_for_bridge_loop(&self, egress: &EgressRoute) -> Option<Blockage> {
        let source_port = self.topology.find_bridge_port(&egress.link).and_then(Result::ok);
        let bridge = source_port.as_ref().map(|port| &port.bridge);
        // If the source is the host itself, its outgoing link may be the bridge.
        let bridge = bridge.or(self.from.is_host.then_some(&egress.link))?;
        let mut live_bridge = BridgeForwardingSnapshot::read(self.ctx, &bridge.name)?;
        live_bridge.tag_fabric_router_ports_in_snapshot(self.ctx).ok()?;
        probe_for_loop(&live_bridge, &self.ctx.interrupt)
            .map(|fault| self.tunnel_fault_to_blockage(fault))
    }

    /// Probes the tunnels on the path, after all packets were lost.
    pub(super) fn find_dead_tunnel(&self) -> Option<Blockage> {
        let fault = self.tunnel_probers.iter().find_map(TunnelProber::probe_delivery)?;
        Some(self.tunnel_fault_to_blockage(fault))
    }

    /// Probes the MTU of the tunnels on the path, after only large packets were lost.
    pub(super) fn find_tunnel_mtu_fault(&self) -> Option<Blockage> {
        let find_fault = |prober: &TunnelProber<'_>| {
            prober.probe_mtu().or_else(|| {
                prober.topology.check_mtu_mismatch(prober.local_end, prober.remote_end?)
            })
        };
        Some(self.tunnel_fault_to_blockage(self.tunnel_probers.iter().find_map(find_fault)?))
    }

    /// Detects a destination on another host that is in a different network than the source,
    /// although both networks have the same subnet.
    pub(super) fn diagnose_two_networks_with_same_subnet(
        &self,
        destination_name: &str,
    ) -> Option<Blockage> {
        let remote = self
            .remote_attachment
            .filter(|record| !self.is_address_only && record.tenant.is_none())?;
        let ip = self.address;
        let from = &self.from.name;
        let egress = self.from.look_up_route(ip, None, self.topology).ok();
        let egress = egress.filter(|egress| egress.gateway.is_none())?;
        let source = self.topology.attachment_of_link(self.from, &egress.link)?;

        let tunnel_topology = self.tunnel_topology();
        let reached_segments =
            tunnel_topology.simulate_broadcast(attachment_host_bridge_vlan(source));
        let may_be_connected = attachments_likely_share_network(source, remote)
            || reached_segments.contains(&attachment_host_bridge_vlan(remote));
        // Report nothing if the source and the destination may be connected. Also report nothing if
        // the simulation does not cover the destination, because it is not on a bridge or is a
        // trunk.
        if may_be_connected || !tunnel_topology.attachments.contains(remote) {
            return None;
        }

        // The separation is intended only if the tunnels lead somewhere else: to another container
        // that has the same address, or to the source's own network on the destination's host.
        let mut reachable_attachments = reached_segments
            .iter()
            .flat_map(|segment| tunnel_topology.attachments_in_vlan(*segment));
        let leads_elsewhere = reachable_attachments.any(|record| {
            let is_own_network_there = record.owner.host == remote.owner.host
                && attachments_likely_share_network(source, record);
            attachment_has_address(record, ip) || is_own_network_there
        });
        if !leads_elsewhere {
            return None;
        }

        let source_network = format_network_bridge_and_vlan(source);
        let remote_network = format_network_bridge_and_vlan(remote);
        let reason = format!(
            "`{from}` and `{destination_name}` are in separate networks: {source_network}, and {remote_network}"
        );
        let hint = "this is by design; if they should communicate, attach both to one more network";
        Some(Blockage::new(from, reason, hint).with_hint_marked_final())
    }

    fn check_underlay_firewall(&self, prober: &TunnelProber<'_>) -> Result<Option<Blockage>> {
        let mut collector = FirewallBlockerCollector::new(self.ctx)?;
        // Check the tunnel as if the prober's remote were its only one, with no further peers.
        let mut encap = prober.local_end.record.encap.clone();
        encap.remote = Some(prober.remote);
        collector.check_tunnel(prober.local_end.record.name.as_str(), &encap, &[])?;

        Ok(collector.blockers.into_iter().next().map(|blocker| {
            let blockage = firewall_blocker_to_blockage(&self.ctx.host, blocker);
            Blockage {
                why: format!("{} is blocked: {}", describe_outer_protocol(&encap), blockage.why),
                is_certain: true,
                ..blockage
            }
        }))
    }

    /// Detects a bridge that forwards the source's frames to no uplink. `likely_tunnel` is the
    /// tunnel that should carry the frames, if any.
    fn check_bridge_uplinks(
        &self,
        source_port: &TracedBridgePort,
        likely_tunnel: Option<&TunnelProber<'_>>,
    ) -> Option<Blockage> {
        let bridge_name = &source_port.bridge.name;
        let vlan = source_port.segment.pvid();
        let live_bridge = BridgeForwardingSnapshot::read(self.ctx, bridge_name)?;

        // Pick the uplink to name in an explanation: the likely tunnel's port, or else the first.
        let likely_port = likely_tunnel.and_then(|prober| prober.port).map(|(_bridge, port)| port);
        let Some(uplink) = likely_port.or_else(|| live_bridge.uplinks().next()) else {
            return self.explain_no_uplink(&bridge_name.parse().ok()?);
        };
        let uplink_name = match likely_tunnel {
            Some(prober) => prober.local_end.record.name.as_str(),
            None => uplink.name.as_str(),
        };

        if !live_bridge.uplinks().any(|uplink| uplink.carries_vlan(vlan)) {
            return self.explain_vlan_not_carried(source_port, uplink, uplink_name);
        }
        if live_bridge.uplinks_forwarding_vlan(vlan).next().is_none() {
            return self.explain_uplink_not_forwarding(source_port, &live_bridge, uplink);
        }

        // A bridge forwards nothing between two isolated ports, so an isolated source needs an
        // uplink that is not isolated.
        let is_source_isolated = source_port.host_end.flags.contains(&BridgeOrPortFlag::Isolated);
        let are_uplinks_isolated =
            live_bridge.uplinks_forwarding_vlan(vlan).all(|uplink| uplink.is_isolated);
        if !is_source_isolated || !are_uplinks_isolated {
            return None;
        }
        let source_name = &source_port.host_end.name;
        let from = &self.from.name;
        let detail = format!("the ports `{source_name}` and `{uplink_name}` are both isolated");
        let hint = format!("connect `{from}` again, without port isolation");
        Some(self.tunnel_fault_to_blockage(TunnelFault::new(detail, hint)))
    }

    fn explain_vlan_not_carried(
        &self,
        source_port: &TracedBridgePort,
        uplink: &BridgePortForwardingSnapshot,
        uplink_name: &str,
    ) -> Option<Blockage> {
        let name = &source_port.bridge.name;
        let vlan = source_port.segment.pvid();
        let from = &self.from.name;
        let uplink_vlans = uplink.vlans.as_ref()?;

        let lost_traffic =
            vlan.map_or_else(|| "frames without a VLAN".into(), |id| format!("VLAN {id}"));
        let detail = format!(
            "no tunnel or uplink of `{name}` carries {lost_traffic}: `{uplink_name}` has {uplink_vlans}"
        );
        let hint = match vlan.filter(|id| id.get() != DEFAULT_VLAN) {
            Some(id) => {
                format!("at both ends: {}", command!("netpipe vlan add", name, uplink_name, id))
            }
            None => format!("repeat the `attach` command of `{from}` with --vlan and --exact"),
        };
        Some(self.tunnel_fault_to_blockage(TunnelFault::new(detail, hint)))
    }

    /// Explains that no uplink forwards the source's VLAN: by the spanning tree, or by the state of `uplink`.
    fn explain_uplink_not_forwarding(
        &self,
        source_port: &TracedBridgePort,
        live_bridge: &BridgeForwardingSnapshot,
        uplink: &BridgePortForwardingSnapshot,
    ) -> Option<Blockage> {
        let uplink_link = uplink.link.clone()?;
        if let Some(vlan) = source_port.segment.pvid()
            && let Some(fault) = find_vlan_cut_off_by_stp(live_bridge, vlan.get())
        {
            return Some(self.tunnel_fault_to_blockage(fault));
        }

        // Check the uplink like a container's port of the same bridge.
        let uplink_port = TracedBridgePort { host_end: uplink_link, ..source_port.clone() };
        self.check_port_forwards(&uplink_port)
    }

    fn explain_no_uplink(&self, name: &IfName) -> Option<Blockage> {
        let host = &self.remote_attachment?.owner.host;
        let reason =
            format!("`{name}` has no tunnel and no network interface that leads to host `{host}`");
        let hint = match self.destination_tunnel_end() {
            Some(remote_end) => format_add_remote_end_command(remote_end, Some(name)),
            None => format!(
                "on both hosts, each with the other's address: {}",
                command!("netpipe tunnel add vxlan vx1 --vni 1 --bridge", name, "--remote ADDRESS")
            ),
        };
        Some(Blockage::new(&self.ctx.host, reason, hint))
    }
}
