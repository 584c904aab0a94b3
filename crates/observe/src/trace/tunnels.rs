//! Follows a path from a bridge through its tunnels to another host.

use super::end::Leaving;
use super::filtered::stop_at;
use super::walls::has;
use super::wiring::Port;
use super::{Stop, Walk};
use crate::tunnels::compare::{
    TunnelFault, advise_other_end, describe_network, is_like, report_no_end, report_no_peer,
};
use crate::tunnels::probe::{Crossing, carrier};
use crate::tunnels::site::{DEFAULT, TunnelEnd, vlan_of};
use crate::tunnels::{check_loop, check_stp};
use netpipe_base::Result;
use netpipe_host::bridge::loops::LiveBridge;
use netpipe_host::firewall::Survey;
use netpipe_host::tunnel;
use netpipe_spec::{BridgeFlag, IfName, LinkKind, VlanId};

impl Walk<'_> {
    /// Follows the path from a bridge to another host, within the VLAN of the ingress port.
    pub(super) fn beyond(&mut self, near: &Port) -> Result<Option<Stop>> {
        let (ctx, seen) = (self.ctx, self.wiring.tunnels());
        let vlan = near.segment.pvid().map_or(DEFAULT, VlanId::get);
        let mut all = seen.crossings(ctx);
        let bridge = near.bridge.name.parse::<IfName>().ok();
        all.retain(|it| bridge.is_some() && it.ours.record.bridge == bridge);
        let is_far = |end: &TunnelEnd| self.far.is_some_and(|it| it.owner.host == end.record.host);
        let is_direct = |it: &Crossing<'_>| seen.site.ends_at(it.remote).any(is_far);
        // Without a tunnel to the destination's host, any may lead to a hub.
        let rank = |it: &Crossing<'_>| (it.ours.carries(vlan), is_direct(it));
        let best = all.iter().map(rank).max();
        all.retain(|it| Some(rank(it)) == best);
        let drift = all.iter().find_map(|it| {
            let name = &it.ours.record.name;
            let record = ctx.registry().ok()?.tunnel(name).ok()??;
            let line = tunnel::drift(ctx, &record).ok()?.into_iter().next()?;
            let why = format!("tunnel `{name}` differs from its record: {line}");
            Some(Stop::broken(&ctx.host, why))
        });
        let leaves = self.far.is_some() || !all.is_empty();
        let stop = drift.or_else(|| self.check_uplinks(near, all.first()).filter(|_| leaves));
        let (Some(first), None, Some((true, _))) = (all.first(), &stop, best) else {
            return Ok(stop);
        };
        let reached = seen.site.flood(first.ours.at(vlan));
        if !self.far.is_some_and(|far| reached.contains(&vlan_of(far))) {
            let compare = |it: &Crossing<'_>| seen.site.compare(it.ours, it.remote);
            let mut faults = Vec::from_iter(all.iter().flat_map(compare));
            faults.retain(|it| it.vlan.is_none_or(|id| id == vlan));
            // A risk explains only why a known destination is not reached.
            faults.retain(|it| !it.is_risk || self.far.is_some());
            let theirs = self
                .far_end()
                .filter(|it| !is_direct(first) && it.address().is_some());
            faults.extend(theirs.map(|it| report_no_peer(first.ours, it)));
            if let Some(fault) = faults.into_iter().min_by_key(|it| it.is_risk) {
                return Ok(Some(self.stop_of(fault)));
            }
        }
        if self.far.is_some() {
            let what = format!("tunnel to {}", first.remote);
            self.passes(&ctx.host, first.ours.record.name.as_str(), what);
        }
        let stop = all
            .iter()
            .find_map(|it| self.check_firewall(it).transpose());
        // A tunnel that was made by hand is not in the store, nor one that release 0.4.0 made in Open vSwitch.
        let lone = self
            .far
            .filter(|far| far.kind == LinkKind::Bridge && self.far_end().is_none());
        let guess = lone.map(|far| report_no_end(first.ours, &far.owner.host, Some(&far.link)));
        self.if_unanswered =
            Some(self.stop_of(guess.unwrap_or_else(|| self.explain_silence(first))));
        self.crossings
            .extend(all.into_iter().filter(|_| lone.is_none()));
        stop.transpose()
    }

    fn stop_of(&self, fault: TunnelFault) -> Stop {
        Stop {
            is_certain: true,
            ..Stop::new(&self.ctx.host, fault.what, fault.hint).apart()
        }
    }

    /// The tunnel of the destination's bridge, preferably one with its VLAN.
    fn far_end(&self) -> Option<&TunnelEnd> {
        let (there, all) = (vlan_of(self.far?), self.wiring.tunnels().site.ends.iter());
        let all = all.filter(|it| [there, (there.0, None, there.2)].contains(&it.at(there.2)));
        all.max_by_key(|it| (it.record.bridge.is_some(), it.carries(there.2)))
    }

    fn explain_silence(&self, way: &Crossing<'_>) -> TunnelFault {
        let record = &way.ours.record;
        let what = format!(
            "nobody answers for {}, here or behind tunnel `{}`",
            self.address, record.name
        );
        let hint = format!(
            "see whether it runs, and whether its host has this one as a peer with the same key and VLANs, and lets {} \
             in; there: netpipe tunnel list; netpipe status",
            carrier(&record.encap)
        );
        TunnelFault::new(what, hint)
    }

    /// Detects a loop through the source's bridge, which makes every other probe a matter of luck.
    pub(super) fn find_loop(&self, leaving: &Leaving) -> Option<Stop> {
        let near = self.wiring.port(&leaving.link).and_then(Result::ok);
        let bridge = near.as_ref().map(|it| &it.bridge);
        let bridge = bridge.or(self.from.is_host.then_some(&leaving.link))?;
        let live = LiveBridge::read(self.ctx, &bridge.name)?;
        check_loop(&live, &self.ctx.interrupt).map(|it| self.stop_of(it))
    }

    /// Probes the tunnels on the path, after all packets were lost.
    pub(super) fn find_dead_tunnel(&self) -> Option<Stop> {
        Some(self.stop_of(self.crossings.iter().find_map(Crossing::probe_delivery)?))
    }

    /// The same after only large packets were lost.
    pub(super) fn find_narrow_tunnel(&self) -> Option<Stop> {
        let fault = |it: &Crossing<'_>| {
            it.probe_mtu()
                .or_else(|| it.site.check_mtus(it.ours, it.theirs?))
        };
        Some(self.stop_of(self.crossings.iter().find_map(fault)?))
    }

    /// Detects a destination on another host that is in another network than the source, with the same subnet.
    pub(super) fn check_separation(&self, name: &str) -> Option<Stop> {
        let far = self.far.filter(|it| !self.is_any && it.tenant.is_none())?;
        let (ip, from) = (self.address, &self.from.name);
        let leaving = self.from.leave(ip, None, self.wiring).ok();
        let leaving = leaving.filter(|it| it.gateway.is_none())?;
        let own = self.wiring.record_on(self.from, &leaving.link)?;
        let site = &self.wiring.tunnels().site;
        let reached = site.flood(vlan_of(own));
        // The tunnels lead to the source's own network on that host, or to another holder of the address.
        let mut met = reached.iter().flat_map(|it| site.attached_to(*it));
        let has_own =
            met.any(|it| has(it, ip) || it.owner.host == far.owner.host && is_like(own, it));
        let is_apart = has_own
            && !is_like(own, far)
            && !reached.contains(&vlan_of(far))
            && site.attachments.contains(far);
        let (own, far) = (describe_network(own), describe_network(far));
        let why = format!("`{from}` and `{name}` are in separate networks: {own}, and {far}");
        let hint = "nothing is broken; if they are meant to meet, attach both to one more network";
        is_apart.then(|| Stop::new(from, why, hint).apart())
    }

    /// What this host's firewall does to a tunnel's own packets.
    fn check_firewall(&self, way: &Crossing<'_>) -> Result<Option<Stop>> {
        let (mut survey, mut encap) = (Survey::new(self.ctx)?, way.ours.record.encap.clone());
        encap.remote = Some(way.remote);
        survey.tunnel(way.ours.record.name.as_str(), &encap, &[])?;
        Ok(survey.found.into_iter().next().map(|found| {
            let stop = stop_at(&self.ctx.host, found);
            Stop {
                why: format!("{} is blocked: {}", carrier(&encap), stop.why),
                is_certain: true,
                ..stop
            }
        }))
    }

    /// Detects a bridge that passes the source's frames to no uplink. `likely` is the tunnel that should take them.
    fn check_uplinks(&self, near: &Port, likely: Option<&Crossing<'_>>) -> Option<Stop> {
        let (name, vlan) = (&near.bridge.name, near.segment.pvid());
        let live = LiveBridge::read(self.ctx, name)?;
        let (from, end) = (&self.from.name, &near.end.name);
        let likely_port = likely.and_then(|it| Some(it.port?.1));
        let Some(uplink) = likely_port.or_else(|| live.uplinks().next()) else {
            return self.explain_no_uplink(&name.parse().ok()?);
        };
        let port = likely.map_or(uplink.name.as_str(), |it| it.ours.record.name.as_str());
        let (what, hint) = if !live.uplinks().any(|it| it.carries(vlan)) {
            let own = uplink.vlans.as_ref()?;
            let lost =
                vlan.map_or_else(|| "frames without a VLAN".into(), |id| format!("VLAN {id}"));
            let hint = match vlan.filter(|id| id.get() != DEFAULT) {
                Some(id) => format!("at both ends: netpipe vlan add {name} {port} {id}"),
                None => format!("repeat the `attach` command of `{from}` with --vlan and --exact"),
            };
            let what =
                format!("no tunnel or uplink of `{name}` carries {lost}: `{port}` has {own}");
            (what, hint)
        } else if live.ways_of(vlan).next().is_none() {
            let blocked = vlan.and_then(|id| check_stp(&live, id.get()));
            let port = Port {
                end: uplink.link.clone()?,
                ..near.clone()
            };
            return blocked
                .map(|it| self.stop_of(it))
                .or_else(|| self.port_stop(&port));
        } else if near.end.flags.contains(&BridgeFlag::Isolated)
            && live.ways_of(vlan).all(|it| it.is_isolated)
        {
            let what = format!("the ports `{end}` and `{port}` are both isolated");
            let hint = format!("connect `{from}` again, without port isolation");
            (what, hint)
        } else {
            return None;
        };
        Some(self.stop_of(TunnelFault::new(what, hint)))
    }

    /// Explains a bridge from which nothing leads out.
    fn explain_no_uplink(&self, name: &IfName) -> Option<Stop> {
        let host = &self.far?.owner.host;
        let why =
            format!("`{name}` has no tunnel and no network interface that leads to host `{host}`");
        let hint = match self.far_end() {
            Some(theirs) => advise_other_end(theirs, Some(name)),
            None => format!(
                "on both hosts, each with the other's address: \
                 netpipe tunnel add vxlan vx1 --vni 1 --bridge {name} --remote ADDRESS"
            ),
        };
        Some(Stop::new(&self.ctx.host, why, hint))
    }
}
