//! Follows a path from a bridge through its tunnels to another host.
//!
//! A bridge's uplink is a port that leads off the host: a tunnel or a NIC. A prober tests one
//! tunnel towards one of its remote addresses.

use super::endpoint::EgressRoute;
use super::firewall_check::firewall_blocker_to_blockage;
use super::host_topology::TracedBridgePort;
use super::isolation::attachment_has_address;
use super::{Blockage, PathWalker};
use crate::tunnels::compare::{
    TunnelFault, attachments_likely_share_network, format_add_remote_end_command,
    format_network_bridge_and_vlan, missing_peer_fault, missing_remote_end_fault,
};
use crate::tunnels::probe::{TunnelProber, describe_outer_protocol};
use crate::tunnels::topology::{DEFAULT_VLAN, TunnelEnd, attachment_host_bridge_vlan};
use crate::tunnels::{find_vlan_cut_off_by_stp, probe_for_loop};
use netpipe_base::Result;
use netpipe_host::bridge::loop_detection::LiveBridge;
use netpipe_host::firewall_check::FirewallBlockerCollector;
use netpipe_host::tunnel;
use netpipe_spec::{BridgeOrPortFlag, IfName, LinkKind, VlanId};

impl PathWalker<'_> {
    /// Follows the path from a bridge to another host, within the VLAN of the ingress port.
    pub(super) fn walk_through_tunnels(
        &mut self,
        source_port: &TracedBridgePort,
    ) -> Result<Option<Blockage>> {
        let ctx = self.ctx;
        let snapshot = self.topology.tunnels();
        let vlan = source_port.segment.pvid().map_or(DEFAULT_VLAN, VlanId::get);
        let mut probers = snapshot.local_tunnels_per_remote(ctx);
        let bridge = source_port.bridge.name.parse::<IfName>().ok();
        probers.retain(|prober| bridge.is_some() && prober.local_end.record.bridge == bridge);

        let is_on_destination_host = |end: &TunnelEnd| {
            self.remote_attachment
                .is_some_and(|remote| remote.owner.host == end.record.host)
        };
        let is_direct = |prober: &TunnelProber<'_>| {
            snapshot
                .topology
                .ends_at_address(prober.remote)
                .any(is_on_destination_host)
        };
        // Prefer tunnels that carry the VLAN and end at the destination's host. If there is no
        // direct tunnel, any other tunnel may lead there through an intermediate host.
        let rank =
            |prober: &TunnelProber<'_>| (prober.local_end.carries_vlan(vlan), is_direct(prober));
        let best = probers.iter().map(rank).max();
        probers.retain(|prober| Some(rank(prober)) == best);

        // Check that the tunnels match their records, and that the bridge forwards the VLAN to an
        // uplink.
        let drift = probers
            .iter()
            .find_map(|prober| self.check_tunnel_drift(prober));
        if drift.is_some() {
            return Ok(drift);
        }

        let uplink_blockage = self.check_bridge_uplinks(source_port, probers.first());
        let leaves_host = self.remote_attachment.is_some() || !probers.is_empty();
        if leaves_host && uplink_blockage.is_some() {
            return Ok(uplink_blockage);
        }

        let Some(first_prober) = probers.first() else {
            return Ok(None);
        };
        if !first_prober.local_end.carries_vlan(vlan) {
            return Ok(None);
        }

        // Simulate a broadcast on the recorded topology. If it does not reach the destination, look
        // for a mismatch between the tunnels' records.
        let reached = snapshot
            .topology
            .simulate_broadcast(first_prober.local_end.host_bridge_vlan(vlan));
        let reaches_destination = self
            .remote_attachment
            .is_some_and(|remote| reached.contains(&attachment_host_bridge_vlan(remote)));
        if !reaches_destination {
            let compare = |prober: &TunnelProber<'_>| {
                snapshot
                    .topology
                    .find_config_mismatches(prober.local_end, prober.remote)
            };
            let mut faults = Vec::from_iter(probers.iter().flat_map(compare));
            faults.retain(|fault| fault.vlan.is_none_or(|id| id == vlan));
            // Drop the faults that are only warnings, unless the destination's attachment is known.
            // Only then is it clear that the destination should have been reached.
            faults.retain(|fault| !fault.is_risk || self.remote_attachment.is_some());
            let remote_end = self
                .destination_tunnel_end()
                .filter(|end| !is_direct(first_prober) && end.local_address().is_some());
            if let Some(end) = remote_end {
                faults.push(missing_peer_fault(first_prober.local_end, end));
            }
            if let Some(fault) = faults.into_iter().min_by_key(|fault| fault.is_risk) {
                return Ok(Some(self.tunnel_fault_to_blockage(fault)));
            }
        }

        if self.remote_attachment.is_some() {
            let detail = format!("tunnel to {}", first_prober.remote);
            self.add_hop(
                &ctx.host,
                first_prober.local_end.record.name.as_str(),
                detail,
            );
        }
        let blockage = probers
            .iter()
            .find_map(|prober| self.check_underlay_firewall(prober).transpose());

        // Prepare the explanation to report if the probes get no reply. A remote tunnel end without
        // a record is not reported at once, because it may still exist: ends created by hand, or by
        // netpipe 0.4.0 in Open vSwitch, have no record.
        let unpaired_destination = self.remote_attachment.filter(|remote| {
            remote.kind == LinkKind::Bridge && self.destination_tunnel_end().is_none()
        });
        let likely_fault = unpaired_destination.map(|remote| {
            missing_remote_end_fault(
                first_prober.local_end,
                &remote.owner.host,
                Some(&remote.link),
            )
        });
        self.if_unanswered = Some(self.tunnel_fault_to_blockage(
            likely_fault.unwrap_or_else(|| self.no_answer_fault(first_prober)),
        ));
        if unpaired_destination.is_none() {
            self.tunnel_probers.extend(probers);
        }
        blockage.transpose()
    }

    /// Detects a tunnel that differs from its record.
    fn check_tunnel_drift(&self, prober: &TunnelProber<'_>) -> Option<Blockage> {
        let ctx = self.ctx;
        let name = &prober.local_end.record.name;
        let record = ctx.registry().ok()?.tunnel(name).ok()??;
        let line = tunnel::find_drift(ctx, &record).ok()?.into_iter().next()?;
        let reason = format!("tunnel `{name}` differs from its record: {line}");
        Some(Blockage::with_repair_hint(&ctx.host, reason))
    }

    fn tunnel_fault_to_blockage(&self, fault: TunnelFault) -> Blockage {
        Blockage {
            is_certain: true,
            ..Blockage::new(&self.ctx.host, fault.detail, fault.hint).without_drift_repair_hint()
        }
    }

    /// Returns the tunnel end on the destination's bridge, preferring an end that carries the
    /// destination's VLAN.
    fn destination_tunnel_end(&self) -> Option<&TunnelEnd> {
        let (host, bridge, vlan) = attachment_host_bridge_vlan(self.remote_attachment?);
        self.topology
            .tunnels()
            .topology
            .ends
            .iter()
            .filter(|end| {
                [(host, bridge, vlan), (host, None, vlan)].contains(&end.host_bridge_vlan(vlan))
            })
            .max_by_key(|end| (end.record.bridge.is_some(), end.carries_vlan(vlan)))
    }

    fn no_answer_fault(&self, prober: &TunnelProber<'_>) -> TunnelFault {
        let record = &prober.local_end.record;
        let detail = format!(
            "no ARP or NDP reply from {}, here or behind tunnel `{}`",
            self.address, record.name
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
        let source_port = self
            .topology
            .find_bridge_port(&egress.link)
            .and_then(Result::ok);
        let bridge = source_port.as_ref().map(|port| &port.bridge);
        let bridge = bridge.or(self.from.is_host.then_some(&egress.link))?;
        let live_bridge = LiveBridge::read(self.ctx, &bridge.name)?;
        probe_for_loop(&live_bridge, &self.ctx.interrupt)
            .map(|fault| self.tunnel_fault_to_blockage(fault))
    }

    /// Probes the tunnels on the path, after all packets were lost.
    pub(super) fn find_dead_tunnel(&self) -> Option<Blockage> {
        let fault = self
            .tunnel_probers
            .iter()
            .find_map(TunnelProber::probe_delivery)?;
        Some(self.tunnel_fault_to_blockage(fault))
    }

    /// Probes the MTU of the tunnels on the path, after only large packets were lost.
    pub(super) fn find_tunnel_mtu_fault(&self) -> Option<Blockage> {
        let find_fault = |prober: &TunnelProber<'_>| {
            prober.probe_mtu().or_else(|| {
                prober
                    .topology
                    .check_mtu_mismatch(prober.local_end, prober.remote_end?)
            })
        };
        Some(self.tunnel_fault_to_blockage(self.tunnel_probers.iter().find_map(find_fault)?))
    }

    /// Detects a destination on another host that is in a different network than the source,
    /// although both networks have the same subnet.
    pub(super) fn check_separate_networks(&self, name: &str) -> Option<Blockage> {
        let remote = self
            .remote_attachment
            .filter(|record| !self.is_address_only && record.tenant.is_none())?;
        let ip = self.address;
        let from = &self.from.name;
        let egress = self.from.look_up_route(ip, None, self.topology).ok();
        let egress = egress.filter(|egress| egress.gateway.is_none())?;
        let source = self.topology.attachment_of_link(self.from, &egress.link)?;

        let tunnel_topology = &self.topology.tunnels().topology;
        let reached = tunnel_topology.simulate_broadcast(attachment_host_bridge_vlan(source));
        // Check whether the tunnels lead somewhere other than the destination: to the source's own
        // network on the destination's host, or to another container that has the same address.
        let mut reachable = reached
            .iter()
            .flat_map(|segment| tunnel_topology.attachments_in_vlan(*segment));
        let reaches_other_network = reachable.any(|record| {
            attachment_has_address(record, ip)
                || record.owner.host == remote.owner.host
                    && attachments_likely_share_network(source, record)
        });
        let is_separate = reaches_other_network
            && !attachments_likely_share_network(source, remote)
            && !reached.contains(&attachment_host_bridge_vlan(remote))
            && tunnel_topology.attachments.contains(remote);

        let source_network = format_network_bridge_and_vlan(source);
        let remote_network = format_network_bridge_and_vlan(remote);
        let reason = format!(
            "`{from}` and `{name}` are in separate networks: {source_network}, and {remote_network}"
        );
        let hint = "this is by design; if they should communicate, attach both to one more network";
        is_separate.then(|| Blockage::new(from, reason, hint).without_drift_repair_hint())
    }

    /// Checks whether this host's firewall blocks a tunnel's outer packets.
    fn check_underlay_firewall(&self, prober: &TunnelProber<'_>) -> Result<Option<Blockage>> {
        let mut collector = FirewallBlockerCollector::new(self.ctx)?;
        let mut encap = prober.local_end.record.encap.clone();
        encap.remote = Some(prober.remote);
        collector.check_tunnel(prober.local_end.record.name.as_str(), &encap, &[])?;

        Ok(collector.blockers.into_iter().next().map(|blocker| {
            let blockage = firewall_blocker_to_blockage(&self.ctx.host, blocker);
            Blockage {
                why: format!(
                    "{} is blocked: {}",
                    describe_outer_protocol(&encap),
                    blockage.why
                ),
                is_certain: true,
                ..blockage
            }
        }))
    }

    /// Detects a bridge that forwards the source's frames to no uplink. `likely` is the tunnel that
    /// should carry the frames, if any.
    fn check_bridge_uplinks(
        &self,
        source_port: &TracedBridgePort,
        likely: Option<&TunnelProber<'_>>,
    ) -> Option<Blockage> {
        let name = &source_port.bridge.name;
        let vlan = source_port.segment.pvid();
        let live_bridge = LiveBridge::read(self.ctx, name)?;
        let from = &self.from.name;
        let end = &source_port.host_end.name;

        let likely_port = likely.and_then(|prober| Some(prober.port?.1));
        let Some(uplink) = likely_port.or_else(|| live_bridge.uplinks().next()) else {
            return self.explain_no_uplink(&name.parse().ok()?);
        };

        let port = likely.map_or(uplink.name.as_str(), |prober| {
            prober.local_end.record.name.as_str()
        });
        // Frames are lost if no uplink carries the VLAN, if none is forwarding, or if all are
        // isolated from the port.
        let (detail, hint) = if !live_bridge
            .uplinks()
            .any(|uplink| uplink.carries_vlan(vlan))
        {
            let uplink_vlans = uplink.vlans.as_ref()?;
            let lost_traffic =
                vlan.map_or_else(|| "frames without a VLAN".into(), |id| format!("VLAN {id}"));
            let hint = match vlan.filter(|id| id.get() != DEFAULT_VLAN) {
                Some(id) => format!("at both ends: netpipe vlan add {name} {port} {id}"),
                None => format!("repeat the `attach` command of `{from}` with --vlan and --exact"),
            };
            let detail = format!(
                "no tunnel or uplink of `{name}` carries {lost_traffic}: `{port}` has \
                 {uplink_vlans}"
            );
            (detail, hint)
        } else if live_bridge.uplinks_forwarding_vlan(vlan).next().is_none() {
            let blocked = vlan.and_then(|id| find_vlan_cut_off_by_stp(&live_bridge, id.get()));
            let port = TracedBridgePort {
                host_end: uplink.link.clone()?,
                ..source_port.clone()
            };
            return blocked
                .map(|fault| self.tunnel_fault_to_blockage(fault))
                .or_else(|| self.check_port_forwards(&port));
        } else if source_port
            .host_end
            .flags
            .contains(&BridgeOrPortFlag::Isolated)
            && live_bridge
                .uplinks_forwarding_vlan(vlan)
                .all(|uplink| uplink.is_isolated)
        {
            let detail = format!("the ports `{end}` and `{port}` are both isolated");
            let hint = format!("connect `{from}` again, without port isolation");
            (detail, hint)
        } else {
            return None;
        };
        Some(self.tunnel_fault_to_blockage(TunnelFault::new(detail, hint)))
    }

    /// Explains a bridge that has neither a tunnel nor a NIC as a port.
    fn explain_no_uplink(&self, name: &IfName) -> Option<Blockage> {
        let host = &self.remote_attachment?.owner.host;
        let reason =
            format!("`{name}` has no tunnel and no network interface that leads to host `{host}`");
        let hint = match self.destination_tunnel_end() {
            Some(remote_end) => format_add_remote_end_command(remote_end, Some(name)),
            None => format!(
                "on both hosts, each with the other's address: \
                 netpipe tunnel add vxlan vx1 --vni 1 --bridge {name} --remote ADDRESS"
            ),
        };
        Some(Blockage::new(&self.ctx.host, reason, hint))
    }
}
