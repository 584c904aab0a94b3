//! Follows a path from a bridge through its tunnels to another host.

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
        near: &TracedBridgePort,
    ) -> Result<Option<Blockage>> {
        let ctx = self.ctx;
        let seen = self.wiring.tunnels();
        let vlan = near.segment.pvid().map_or(DEFAULT_VLAN, VlanId::get);
        let mut all = seen.local_tunnels_per_remote(ctx);
        let bridge = near.bridge.name.parse::<IfName>().ok();
        all.retain(|it| bridge.is_some() && it.ours.record.bridge == bridge);
        let is_far = |end: &TunnelEnd| self.far.is_some_and(|it| it.owner.host == end.record.host);
        let is_direct = |it: &TunnelProber<'_>| seen.site.ends_at_address(it.remote).any(is_far);
        // Without a tunnel to the destination's host, any may lead to a hub.
        let rank = |it: &TunnelProber<'_>| (it.ours.carries_vlan(vlan), is_direct(it));
        let best = all.iter().map(rank).max();
        all.retain(|it| Some(rank(it)) == best);
        let drift = all.iter().find_map(|it| {
            let name = &it.ours.record.name;
            let record = ctx.registry().ok()?.tunnel(name).ok()??;
            let line = tunnel::find_drift(ctx, &record).ok()?.into_iter().next()?;
            let why = format!("tunnel `{name}` differs from its record: {line}");
            Some(Blockage::with_repair_hint(&ctx.host, why))
        });
        let leaves = self.far.is_some() || !all.is_empty();
        let stop = drift.or_else(|| {
            self.check_bridge_uplinks(near, all.first())
                .filter(|_| leaves)
        });
        let (Some(first), None, Some((true, _))) = (all.first(), &stop, best) else {
            return Ok(stop);
        };
        let reached = seen
            .site
            .simulate_broadcast(first.ours.host_bridge_vlan(vlan));
        if !self
            .far
            .is_some_and(|far| reached.contains(&attachment_host_bridge_vlan(far)))
        {
            let compare =
                |it: &TunnelProber<'_>| seen.site.find_config_mismatches(it.ours, it.remote);
            let mut faults = Vec::from_iter(all.iter().flat_map(compare));
            faults.retain(|it| it.vlan.is_none_or(|id| id == vlan));
            // A risk explains only why a known destination is not reached.
            faults.retain(|it| !it.is_risk || self.far.is_some());
            let theirs = self
                .destination_tunnel_end()
                .filter(|it| !is_direct(first) && it.local_address().is_some());
            faults.extend(theirs.map(|it| missing_peer_fault(first.ours, it)));
            if let Some(fault) = faults.into_iter().min_by_key(|it| it.is_risk) {
                return Ok(Some(self.tunnel_fault_to_blockage(fault)));
            }
        }
        if self.far.is_some() {
            let what = format!("tunnel to {}", first.remote);
            self.add_hop(&ctx.host, first.ours.record.name.as_str(), what);
        }
        let stop = all
            .iter()
            .find_map(|it| self.check_underlay_firewall(it).transpose());
        // A tunnel that was made by hand is not in the store, nor one that release 0.4.0 made in Open vSwitch.
        let lone = self
            .far
            .filter(|far| far.kind == LinkKind::Bridge && self.destination_tunnel_end().is_none());
        let guess =
            lone.map(|far| missing_remote_end_fault(first.ours, &far.owner.host, Some(&far.link)));
        self.if_unanswered = Some(
            self.tunnel_fault_to_blockage(guess.unwrap_or_else(|| self.no_answer_fault(first))),
        );
        self.crossings
            .extend(all.into_iter().filter(|_| lone.is_none()));
        stop.transpose()
    }

    fn tunnel_fault_to_blockage(&self, fault: TunnelFault) -> Blockage {
        Blockage {
            is_certain: true,
            ..Blockage::new(&self.ctx.host, fault.what, fault.hint).without_drift_repair_hint()
        }
    }

    /// The tunnel of the destination's bridge, preferably one with its VLAN.
    fn destination_tunnel_end(&self) -> Option<&TunnelEnd> {
        let there = attachment_host_bridge_vlan(self.far?);
        let all = self.wiring.tunnels().site.ends.iter();
        let all = all
            .filter(|it| [there, (there.0, None, there.2)].contains(&it.host_bridge_vlan(there.2)));
        all.max_by_key(|it| (it.record.bridge.is_some(), it.carries_vlan(there.2)))
    }

    fn no_answer_fault(&self, way: &TunnelProber<'_>) -> TunnelFault {
        let record = &way.ours.record;
        let what = format!(
            "nobody answers for {}, here or behind tunnel `{}`",
            self.address, record.name
        );
        let hint = format!(
            "see whether it runs, and whether its host has this one as a peer with the same key and VLANs, and lets {} \
             in; there: netpipe tunnel list; netpipe status",
            describe_outer_protocol(&record.encap)
        );
        TunnelFault::new(what, hint)
    }

    /// Detects a loop through the source's bridge, which makes every other probe a matter of luck.
    pub(super) fn probe_for_bridge_loop(&self, egress: &EgressRoute) -> Option<Blockage> {
        let near = self
            .wiring
            .find_bridge_port(&egress.link)
            .and_then(Result::ok);
        let bridge = near.as_ref().map(|it| &it.bridge);
        let bridge = bridge.or(self.from.is_host.then_some(&egress.link))?;
        let live = LiveBridge::read(self.ctx, &bridge.name)?;
        probe_for_loop(&live, &self.ctx.interrupt).map(|it| self.tunnel_fault_to_blockage(it))
    }

    /// Probes the tunnels on the path, after all packets were lost.
    pub(super) fn find_dead_tunnel(&self) -> Option<Blockage> {
        Some(
            self.tunnel_fault_to_blockage(
                self.crossings
                    .iter()
                    .find_map(TunnelProber::probe_delivery)?,
            ),
        )
    }

    /// The same after only large packets were lost.
    pub(super) fn find_tunnel_mtu_fault(&self) -> Option<Blockage> {
        let fault = |it: &TunnelProber<'_>| {
            it.probe_mtu()
                .or_else(|| it.site.check_mtu_mismatch(it.ours, it.theirs?))
        };
        Some(self.tunnel_fault_to_blockage(self.crossings.iter().find_map(fault)?))
    }

    /// Detects a destination on another host that is in another network than the source, with the same subnet.
    pub(super) fn check_separate_networks(&self, name: &str) -> Option<Blockage> {
        let far = self.far.filter(|it| !self.is_any && it.tenant.is_none())?;
        let ip = self.address;
        let from = &self.from.name;
        let leaving = self.from.look_up_route(ip, None, self.wiring).ok();
        let leaving = leaving.filter(|it| it.gateway.is_none())?;
        let own = self.wiring.attachment_of_link(self.from, &leaving.link)?;
        let site = &self.wiring.tunnels().site;
        let reached = site.simulate_broadcast(attachment_host_bridge_vlan(own));
        // The tunnels lead to the source's own network on that host, or to another holder of the address.
        let mut met = reached.iter().flat_map(|it| site.attachments_in_vlan(*it));
        let has_own = met.any(|it| {
            attachment_has_address(it, ip)
                || it.owner.host == far.owner.host && attachments_likely_share_network(own, it)
        });
        let is_apart = has_own
            && !attachments_likely_share_network(own, far)
            && !reached.contains(&attachment_host_bridge_vlan(far))
            && site.attachments.contains(far);
        let own = format_network_bridge_and_vlan(own);
        let far = format_network_bridge_and_vlan(far);
        let why = format!("`{from}` and `{name}` are in separate networks: {own}, and {far}");
        let hint = "nothing is broken; if they are meant to meet, attach both to one more network";
        is_apart.then(|| Blockage::new(from, why, hint).without_drift_repair_hint())
    }

    /// What this host's firewall does to a tunnel's own packets.
    fn check_underlay_firewall(&self, way: &TunnelProber<'_>) -> Result<Option<Blockage>> {
        let mut survey = FirewallBlockerCollector::new(self.ctx)?;
        let mut encap = way.ours.record.encap.clone();
        encap.remote = Some(way.remote);
        survey.check_tunnel(way.ours.record.name.as_str(), &encap, &[])?;
        Ok(survey.found.into_iter().next().map(|found| {
            let stop = firewall_blocker_to_blockage(&self.ctx.host, found);
            Blockage {
                why: format!(
                    "{} is blocked: {}",
                    describe_outer_protocol(&encap),
                    stop.why
                ),
                is_certain: true,
                ..stop
            }
        }))
    }

    /// Detects a bridge that passes the source's frames to no uplink. `likely` is the tunnel that should take them.
    fn check_bridge_uplinks(
        &self,
        near: &TracedBridgePort,
        likely: Option<&TunnelProber<'_>>,
    ) -> Option<Blockage> {
        let name = &near.bridge.name;
        let vlan = near.segment.pvid();
        let live = LiveBridge::read(self.ctx, name)?;
        let from = &self.from.name;
        let end = &near.end.name;
        let likely_port = likely.and_then(|it| Some(it.port?.1));
        let Some(uplink) = likely_port.or_else(|| live.uplinks().next()) else {
            return self.explain_no_uplink(&name.parse().ok()?);
        };
        let port = likely.map_or(uplink.name.as_str(), |it| it.ours.record.name.as_str());
        let (what, hint) = if !live.uplinks().any(|it| it.carries_vlan(vlan)) {
            let own = uplink.vlans.as_ref()?;
            let lost =
                vlan.map_or_else(|| "frames without a VLAN".into(), |id| format!("VLAN {id}"));
            let hint = match vlan.filter(|id| id.get() != DEFAULT_VLAN) {
                Some(id) => format!("at both ends: netpipe vlan add {name} {port} {id}"),
                None => format!("repeat the `attach` command of `{from}` with --vlan and --exact"),
            };
            let what =
                format!("no tunnel or uplink of `{name}` carries {lost}: `{port}` has {own}");
            (what, hint)
        } else if live.uplinks_forwarding_vlan(vlan).next().is_none() {
            let blocked = vlan.and_then(|id| find_vlan_cut_off_by_stp(&live, id.get()));
            let port = TracedBridgePort {
                end: uplink.link.clone()?,
                ..near.clone()
            };
            return blocked
                .map(|it| self.tunnel_fault_to_blockage(it))
                .or_else(|| self.check_port_forwards(&port));
        } else if near.end.flags.contains(&BridgeOrPortFlag::Isolated)
            && live.uplinks_forwarding_vlan(vlan).all(|it| it.is_isolated)
        {
            let what = format!("the ports `{end}` and `{port}` are both isolated");
            let hint = format!("connect `{from}` again, without port isolation");
            (what, hint)
        } else {
            return None;
        };
        Some(self.tunnel_fault_to_blockage(TunnelFault::new(what, hint)))
    }

    /// Explains a bridge from which nothing leads out.
    fn explain_no_uplink(&self, name: &IfName) -> Option<Blockage> {
        let host = &self.far?.owner.host;
        let why =
            format!("`{name}` has no tunnel and no network interface that leads to host `{host}`");
        let hint = match self.destination_tunnel_end() {
            Some(theirs) => format_add_remote_end_command(theirs, Some(name)),
            None => format!(
                "on both hosts, each with the other's address: \
                 netpipe tunnel add vxlan vx1 --vni 1 --bridge {name} --remote ADDRESS"
            ),
        };
        Some(Blockage::new(&self.ctx.host, why, hint))
    }
}
