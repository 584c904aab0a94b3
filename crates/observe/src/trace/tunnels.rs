//! Follows a path from a bridge through its tunnels to another host.

use std::net::IpAddr;

use super::filtered::stop_at;
use super::wiring::Port;
use super::{Stop, Walk};
use netpipe_base::Result;
use netpipe_host::firewall::Survey;
use netpipe_host::tunnel::{self, ovs_tunnel};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Encap, TunnelKind, VlanId};
use netpipe_sys::fdb;
use netpipe_sys::reach::echoes;

impl Walk<'_> {
    /// Follows the path from a bridge to another host, within the VLANs of the ingress port.
    pub(super) fn beyond(&mut self, near: &Port) -> Result<Option<Stop>> {
        let fits = |vlan: Option<VlanId>| {
            near.segment.vlans.is_none() || vlan.is_none() || vlan == near.segment.pvid()
        };
        if near.is_ovs {
            let mut ours = ovs_tunnel::list(self.ctx).unwrap_or_default();
            ours.retain(|one| one.bridge == near.bridge.name && fits(one.vlan));
            let ours = ours.iter().map(|one| (&*one.name, &one.encap, &[][..]));
            return self.through_any(ours.collect());
        }
        let mut ours = self.tunnels_of(near);
        ours.retain(|one| fits(one.vlan));
        let Some(far) = self.far else {
            let ours = ours.iter();
            let ours = ours.map(|one| (one.name.as_str(), &one.encap, &one.peers[..]));
            return self.through_any(ours.collect());
        };
        let all = self.ctx.registry()?.everything()?.tunnels;
        let mut theirs: Vec<_> = all
            .iter()
            .filter(|one| one.host == far.owner.host)
            .collect();
        let has_none = theirs.is_empty();
        theirs.retain(|one| serves(one, far));
        let Some((ours, theirs_of_it)) = between(&ours, &theirs) else {
            return Ok(self.nowhere(near, far, theirs.first().copied()));
        };
        let drift = tunnel::drift(self.ctx, ours).unwrap_or_default();
        let stop = match (drift.first(), theirs_of_it) {
            (Some(line), _) => {
                let why = format!("tunnel `{}` differs from its record: {line}", ours.name);
                Some(Stop::new(&ours.host, why, "netpipe check --repair"))
            }
            (None, Some(theirs)) if !leads(ours, theirs) && !has_hub(ours, &all) => {
                Some(lacks_peer(ours, theirs))
            }
            (None, _) => None,
        };
        if stop.is_some() {
            return Ok(stop);
        }
        let theirs = theirs_of_it.filter(|theirs| leads(ours, theirs));
        let stop = self.through(ours, theirs)?;
        // A tunnel that was made by hand, or one of Open vSwitch, is not in the store.
        if has_none && far.kind == netpipe_spec::LinkKind::Bridge {
            let (host, command) = (&far.owner.host, counterpart(ours, far.link.as_str()));
            let why = format!("the store has no tunnel of host `{host}`");
            let hint = format!("on `{host}`: {command}");
            self.if_unanswered = Some(Stop::new(host, why, hint));
        }
        Ok(stop)
    }

    /// The recorded tunnels of a bridge, with the peers that were added by hand.
    fn tunnels_of(&self, near: &Port) -> Vec<TunnelRecord> {
        let all = self.ctx.registry().and_then(|registry| registry.tunnels());
        let mut all = all.unwrap_or_default();
        all.retain_mut(|one| {
            let link = self.wiring.host.link_named(one.name.as_str());
            if let Some(link) = link.filter(|_| one.encap.kind == TunnelKind::Vxlan)
                && let Ok(mut netlink) = self.ctx.host_netlink()
            {
                let mut found = fdb::list(&mut netlink, link.index).unwrap_or_default();
                found.retain(|ip| !one.peers.contains(ip) && one.encap.remote != Some(*ip));
                one.peers.extend(found);
            }
            one.bridge
                .iter()
                .any(|name| name.as_str() == near.bridge.name)
                || link.is_some_and(|link| link.master == Some(near.bridge.index))
        });
        all
    }

    /// Follows a tunnel whose other end, if it is known, is among its peers.
    fn through(
        &mut self,
        ours: &TunnelRecord,
        theirs: Option<&TunnelRecord>,
    ) -> Result<Option<Stop>> {
        let (own, name) = (&ours.host, ours.name.as_str());
        let remote = theirs.and_then(|one| one.encap.local);
        let remote = remote.or(ours.encap.remote).or(ours.peers.first().copied());
        let detail = remote.map_or_else(String::new, |ip| format!("tunnel to {ip}"));
        self.passes(own, name, detail);
        let stop = theirs.and_then(|theirs| disagreement(ours, theirs));
        let peer = remote.filter(|ip| ours.encap.remote != Some(*ip));
        let stop = stop.or(self.blocked((name, &ours.encap, peer.as_slice()))?);
        let Some(remote) = remote.filter(|ip| stop.is_none() && !ip.is_multicast()) else {
            return Ok(stop);
        };
        let carrier = carrier(&ours.encap);
        if !echoes(remote, 8) {
            let why = format!("the other end of tunnel `{name}`, {remote}, does not answer");
            let hint = format!("see whether it runs, and lets {carrier} in: ping {remote}");
            return Ok(Some(Stop::new(own, why, hint)));
        }
        let why = format!(
            "{remote} answers, but nothing comes back through tunnel `{name}`: {carrier} may be \
             blocked there or on the way"
        );
        let hint = format!("on {remote}: netpipe doctor; netpipe check");
        self.if_unanswered = Some(Stop::new(own, why, hint));
        Ok(None)
    }

    /// Looks at all of a bridge's tunnels, if no record says which of them is meant.
    fn through_any(&mut self, ours: Vec<(&str, &Encap, &[IpAddr])>) -> Result<Option<Stop>> {
        if let Some((name, encap, _)) = ours.first() {
            let why = format!(
                "nobody answers for {}, here or behind tunnel `{name}`",
                self.address
            );
            let hint = format!(
                "see whether the other host has this one as a peer with the same key, and lets {} \
                 in; there: netpipe tunnel list; netpipe doctor",
                carrier(encap)
            );
            self.if_unanswered = Some(Stop::new(&self.ctx.host, why, hint));
        }
        let mut stops = ours.into_iter().map(|one| self.blocked(one));
        stops.find_map(Result::transpose).transpose()
    }

    /// What this host's firewall does to a tunnel's own packets.
    fn blocked(&self, (name, encap, peers): (&str, &Encap, &[IpAddr])) -> Result<Option<Stop>> {
        let mut survey = Survey::new(self.ctx)?;
        survey.tunnel(name, encap, peers)?;
        Ok(survey.found.into_iter().next().map(|found| {
            let stop = stop_at(&self.ctx.host, found);
            Stop {
                why: format!("{} is blocked: {}", carrier(encap), stop.why),
                is_certain: true,
                ..stop
            }
        }))
    }

    /// Detects a bridge from which nothing leads out.
    fn nowhere(
        &self,
        near: &Port,
        far: &AttachmentRecord,
        theirs: Option<&TunnelRecord>,
    ) -> Option<Stop> {
        let mut ports = self.wiring.links();
        if ports.any(|link| link.master == Some(near.bridge.index) && !link.peer_elsewhere) {
            return None;
        }
        let (name, host) = (&near.bridge.name, &far.owner.host);
        let why =
            format!("`{name}` has no tunnel and no network interface that leads to host `{host}`");
        let hint = theirs.map_or_else(
            || {
                format!(
                    "on both hosts, each with the other's address: \
                     netpipe tunnel add vxlan vx1 --vni 1 --bridge {name} --remote ADDRESS"
                )
            },
            |theirs| counterpart(theirs, name),
        );
        Some(Stop::new(&self.ctx.host, why, hint))
    }
}

/// What a firewall sees of a tunnel.
fn carrier(encap: &Encap) -> String {
    let udp = |port| format!("UDP port {port}");
    encap
        .port
        .map_or_else(|| "GRE (IP protocol 47)".to_owned(), udp)
}

/// The command that makes the other end of a tunnel.
fn counterpart(one: &TunnelRecord, bridge: &str) -> String {
    let Encap { kind, id, port, .. } = one.encap;
    let key = if kind.is_gre() { "--key" } else { "--vni" };
    let end = match (
        one.encap.remote.filter(IpAddr::is_multicast),
        one.encap.local,
    ) {
        (Some(group), _) => format!("--group {group} --dev INTERFACE"),
        (None, Some(local)) => format!("--remote {local}"),
        (None, None) => "--remote ADDRESS".to_owned(),
    };
    let port = port.filter(|port| kind.usual_port() != Some(*port));
    let words = [
        Some(format!("netpipe tunnel add {kind} {} {end}", one.name)),
        id.map(|id| format!("{key} {id}")),
        port.map(|port| format!("--port {port}")),
        Some(format!("--bridge {bridge}")),
        one.vlan.map(|vlan| format!("--vlan {vlan}")),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Whether a tunnel may carry the frames of an attachment of its host.
fn serves(one: &TunnelRecord, far: &AttachmentRecord) -> bool {
    let vlan = far.access_vlan();
    one.bridge.as_ref().is_none_or(|bridge| *bridge == far.link)
        && (one.vlan.is_none() || vlan.is_none() || one.vlan == vlan)
}

/// Whether the broadcasts of a tunnel go to the other one.
fn leads(from: &TunnelRecord, to: &TunnelRecord) -> bool {
    let is_group = |ip: IpAddr| ip.is_multicast() && to.encap.remote == Some(ip);
    let is_peer = |ip| from.encap.remote == Some(ip) || from.peers.contains(&ip);
    // A tunnel without a local address accepts any address of its host.
    to.encap.local.is_none_or(is_peer) || from.encap.remote.is_some_and(is_group)
}

/// Whether a tunnel leads to a host that passes frames on. That takes two tunnels in one bridge,
/// since a bridge sends nothing back by the port that it came from.
fn has_hub(ours: &TunnelRecord, all: &[TunnelRecord]) -> bool {
    let has_second = |one: &TunnelRecord| {
        let is_beside =
            |other: &TunnelRecord| (&other.host, &other.bridge) == (&one.host, &one.bridge);
        all.iter()
            .any(|other| is_beside(other) && other.name != one.name)
    };
    let mut others = all.iter().filter(|one| one.host != ours.host);
    others.any(|one| leads(ours, one) && has_second(one))
}

/// The tunnel of this host and that of the other one that belong together best: by their addresses,
/// then by their keys. If the other host has none, the first local one.
fn between<'t>(
    ours: &'t [TunnelRecord],
    theirs: &[&'t TunnelRecord],
) -> Option<(&'t TunnelRecord, Option<&'t TunnelRecord>)> {
    let pairs = ours
        .iter()
        .flat_map(|one| theirs.iter().map(move |other| (one, *other)));
    let best = pairs.min_by_key(|(one, other)| {
        // A host with many tunnels uses one address for all of them.
        let apart = u8::from(!leads(one, other)) + u8::from(!leads(other, one));
        (apart, disagreement(one, other).is_some())
    });
    let alone = || ours.first().map(|one| (one, None));
    best.map(|(one, other)| (one, Some(other))).or_else(alone)
}

fn lacks_peer(from: &TunnelRecord, to: &TunnelRecord) -> Stop {
    let (name, host) = (&from.name, &from.host);
    let address = to.encap.local.map(|ip| ip.to_string()).unwrap_or_default();
    let why = format!(
        "tunnel `{name}` does not have host `{}`, {address}, as a peer",
        to.host
    );
    let is_same = (from.encap.kind, from.encap.id) == (to.encap.kind, to.encap.id);
    let command = match from.encap.kind {
        TunnelKind::Vxlan if is_same => format!("netpipe tunnel peer add {name} {address}"),
        _ => {
            let bridge = from.bridge.as_ref().map_or("BRIDGE", |name| name.as_str());
            format!("{} # or with another name", counterpart(to, bridge))
        }
    };
    Stop::new(host, why, format!("on `{host}`: {command}")).apart()
}

/// Detects settings with which two ends drop each other's packets.
fn disagreement(ours: &TunnelRecord, theirs: &TunnelRecord) -> Option<Stop> {
    let settings = |one: &TunnelRecord| {
        let Encap { kind, id, port, .. } = one.encap.as_kept();
        let text = |value: Option<u32>| value.map_or_else(|| "none".into(), |it| it.to_string());
        [kind.to_string(), text(id), text(port.map(u32::from))]
    };
    let all = settings(ours).into_iter().zip(settings(theirs));
    let mut all = ["kind", "key", "UDP port"].into_iter().zip(all);
    let Some((what, (own, other))) = all.find(|(_, (own, other))| own != other) else {
        return (!leads(theirs, ours)).then(|| lacks_peer(theirs, ours));
    };
    let (name, bridge) = (&ours.name, ours.bridge.as_ref());
    let why = format!(
        "tunnel `{name}` has {what} {own}, and `{}` of host `{}` has {other}",
        theirs.name, theirs.host
    );
    let anew = counterpart(theirs, bridge.map_or("BRIDGE", |name| name.as_str()));
    let hint = format!("use the same settings at both ends: netpipe tunnel del {name} && {anew}");
    Some(Stop::new(&ours.host, why, hint).apart())
}

#[cfg(test)]
mod tests {
    use super::{TunnelRecord, between, has_hub};
    use serde_json::json;

    fn tunnel(host: &str, name: &str, id: u32, local: &str, remote: &str) -> TunnelRecord {
        let record = json!({
            "version": 1, "host": host, "name": name, "state": "active", "boot_id": "b",
            "store": "00112233", "kind": "vxlan", "local": local,
            "remote": remote, "id": id, "ttl": 0, "tos": 0, "mtu": 1450,
        });
        serde_json::from_value(record).unwrap()
    }

    #[test]
    fn the_tunnel_of_a_hub_is_that_to_the_other_host() {
        let hub = [
            tunnel("h1", "vx2", 7, "192.0.2.1", "192.0.2.2"),
            tunnel("h1", "vx3", 7, "192.0.2.1", "192.0.2.3"),
        ];
        let h3 = tunnel("h3", "vx1", 7, "192.0.2.3", "192.0.2.1");
        let other = tunnel("h3", "vx9", 9, "192.0.2.3", "192.0.2.9");
        assert_eq!(between(&hub, &[&other, &h3]), Some((&hub[1], Some(&h3))));
        // Without a remote end, the local one is still returned.
        assert_eq!(between(&hub, &[]), Some((&hub[0], None)));
        assert!(has_hub(&h3, &hub) && !has_hub(&h3, &hub[1..]));
    }
}
