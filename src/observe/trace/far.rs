//! Resolves a trace's destination, and follows tunnels to other hosts.

use std::net::IpAddr;

use super::end::{End, owner};
use super::{Spot, Stop, Walk};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::dns::Names;
use crate::ops::firewall::Survey;
use crate::registry::record::{AttachmentRecord, Owner};
use crate::registry::tunnel::TunnelRecord;
use crate::spec::{PortVlans, Target};
use crate::sys::link::Link;
use crate::sys::reach::echoes;

pub(super) struct Destination {
    pub name: String,
    pub address: IpAddr,
    /// The namespace, if it is on this host.
    pub end: Option<End>,
    /// The host, if it is another one.
    pub host: Option<String>,
}

pub(super) fn destination(ctx: &Context, to: &Spot, from: &End) -> Result<Destination> {
    match to {
        Spot::Address(ip) => {
            let owner = owner(ctx, *ip)?;
            let is_here = |owner: &Owner| owner.host == ctx.host;
            let end = match owner.as_ref().filter(|owner| is_here(owner)) {
                Some(owner) => End::of_target(ctx, &owner.target).ok(),
                None => {
                    Some(End::find(ctx, &Spot::Host)?).filter(|host| host.link_with(*ip).is_some())
                }
            };
            Ok(Destination {
                name: end
                    .as_ref()
                    .map_or_else(|| ip.to_string(), |end| end.name.clone()),
                address: *ip,
                end,
                host: owner
                    .filter(|owner| !is_here(owner))
                    .map(|owner| owner.host),
            })
        }
        Spot::Host => of_end(ctx, End::find(ctx, to)?, from),
        Spot::Target(target) => match End::of_target(ctx, target) {
            Ok(end) => of_end(ctx, end, from),
            Err(error) if error.kind() == Kind::NotFound => match elsewhere(ctx, target)? {
                Some(found) => Ok(found),
                // Try it as a DNS name, such as `db.lab`.
                None => match address_of(ctx, target)? {
                    Some(ip) => destination(ctx, &Spot::Address(ip), from),
                    None => Err(error),
                },
            },
            Err(error) => Err(error),
        },
    }
}

fn address_of(ctx: &Context, target: &Target) -> Result<Option<IpAddr>> {
    let names = Names::read(ctx)?;
    let found = names.find(&target.to_string(), None).unwrap_or_default();
    Ok(found.first().map(|named| named.address))
}

/// Picks the address of `end` that `from` reaches most directly. Addresses from netpipe come first:
/// a container may also be on an engine's network, which rarely is the broken one.
fn of_end(ctx: &Context, end: End, from: &End) -> Result<Destination> {
    let near = |ip: &IpAddr| from.addresses().any(|held| held.ip.contains(*ip));
    let mut all: Vec<IpAddr> = Vec::new();
    if !end.is_host {
        // Use the record, since the kernel may have lost the address.
        let records = ctx.registry()?.of_target(&end.name.parse()?)?;
        let meant = records.iter().flat_map(AttachmentRecord::own_addresses);
        all.extend(meant.map(|held| held.ip()));
    }
    all.extend(end.addresses().map(|held| held.ip.ip()));
    let found = all.iter().copied().find(near).or(all.first().copied());
    let address = found.ok_or_else(|| {
        let hint = format!("netpipe attach {} BRIDGE ADDRESS", end.name);
        Error::failed(format!("`{}` has no address", end.name)).hint(hint)
    })?;
    Ok(Destination {
        name: end.name.clone(),
        address,
        end: Some(end),
        host: None,
    })
}

/// A target of that name on another host that shares the store.
fn elsewhere(ctx: &Context, target: &Target) -> Result<Option<Destination>> {
    let all = ctx.registry()?.everything()?.attachments.records;
    let mut there = all
        .iter()
        .filter(|record| record.owner.target == *target && record.owner.host != ctx.host);
    Ok(there.find_map(|record| {
        Some(Destination {
            name: target.to_string(),
            address: record.own_addresses().first()?.ip(),
            end: None,
            host: Some(record.owner.host.clone()),
        })
    }))
}

const TUNNELS: [&str; 5] = ["vxlan", "geneve", "gretap", "ip6gretap", "gre"];

impl Walk<'_> {
    /// Follows the path from a bridge to another host, within the VLANs of the ingress port.
    pub(super) fn beyond(
        &mut self,
        bridge: &Link,
        links: &[Link],
        vlans: Option<&PortVlans>,
    ) -> Result<Option<Stop>> {
        let Some(far) = self.far.clone() else {
            return self.tunnels_of(bridge);
        };
        let own = self.ctx.host.clone();
        let on = links
            .iter()
            .filter(|link| link.master == Some(bridge.index));
        let is_tunnel = |link: &&Link| TUNNELS.contains(&link.kind.as_deref().unwrap_or_default());
        let tunnels: Vec<&Link> = on.clone().filter(is_tunnel).collect();
        if tunnels.is_empty() {
            let leads_out = on.clone().any(|link| !link.peer_elsewhere);
            return Ok((!leads_out).then(|| nowhere(&own, bridge, &far)));
        }
        let is_here = |one: &&TunnelRecord| {
            let is_port = tunnels.iter().any(|link| link.name == one.name.as_str());
            let fits = vlans.is_none_or(|vlans| one.vlan.is_none() || one.vlan == vlans.pvid);
            one.host == own && is_port && fits
        };
        let all = self.ctx.registry()?.everything()?.tunnels;
        let ours: Vec<&TunnelRecord> = all.iter().filter(is_here).collect();
        let theirs: Vec<&TunnelRecord> = all.iter().filter(|one| one.host == far).collect();
        let Some((ours, theirs)) = between(&ours, &theirs) else {
            return Ok(None);
        };
        let remote = theirs.and_then(|one| one.encap.local);
        let remote = remote.or(ours.encap.remote).or(ours.peers.first().copied());
        let detail = remote.map_or_else(String::new, |ip| format!("tunnel to {ip}"));
        self.passes(&own, ours.name.as_str(), detail);
        let other_key = theirs.and_then(|theirs| disagreement(&own, ours, theirs));
        let mut survey = Survey::new(self.ctx)?;
        survey.tunnel(ours.name.as_str(), &ours.encap, remote.as_slice())?;
        let stop = other_key.or_else(|| self.stop_at(survey.found));
        Ok(stop.or_else(|| unreachable(&own, ours, remote)))
    }

    /// What the firewall does to the bridge's tunnels, if no record says which of them is meant.
    fn tunnels_of(&self, bridge: &Link) -> Result<Option<Stop>> {
        let mut survey = Survey::new(self.ctx)?;
        let tunnels = self.ctx.registry().and_then(|registry| registry.tunnels());
        for one in tunnels.into_iter().flatten() {
            if one
                .bridge
                .as_ref()
                .is_some_and(|name| name.as_str() == bridge.name)
            {
                survey.tunnel(one.name.as_str(), &one.encap, &one.peers)?;
            }
        }
        Ok(self.stop_at(survey.found))
    }
}

fn nowhere(own: &str, bridge: &Link, far: &str) -> Stop {
    let name = &bridge.name;
    let why = format!("`{name}` has no tunnel and no network interface that leads to host `{far}`");
    let hint = format!("netpipe tunnel add vxlan NAME --bridge {name} --vni N --remote {far}");
    Stop::new(own, why, hint)
}

/// Both ends of the tunnel between two hosts. Among those whose addresses match, ends with the same
/// key win. If the other host has none, returns the first local tunnel.
fn between<'t>(
    ours: &[&'t TunnelRecord],
    theirs: &[&'t TunnelRecord],
) -> Option<(&'t TunnelRecord, Option<&'t TunnelRecord>)> {
    let leads = |from: &TunnelRecord, to: &TunnelRecord| {
        let is_group = |ip: &IpAddr| ip.is_multicast() && to.encap.remote == Some(*ip);
        let is_peer = |ip| from.encap.remote == Some(ip) || from.peers.contains(&ip);
        // A tunnel without a local address accepts any address of its host.
        to.encap.local.is_none_or(is_peer) || from.encap.remote.as_ref().is_some_and(is_group)
    };
    let pairs = ours
        .iter()
        .flat_map(|one| theirs.iter().map(move |other| (*one, *other)));
    // Two hosts that are connected through a hub have no tunnel to each other.
    let best = pairs
        .filter(|(one, other)| one.encap.kind == other.encap.kind)
        .filter(|(one, other)| leads(one, other) || leads(other, one))
        .min_by_key(|(one, other)| {
            // A host with many tunnels uses one address for all of them.
            let apart = u8::from(!leads(one, other)) + u8::from(!leads(other, one));
            (apart, one.encap.id != other.encap.id)
        });
    let alone = || ours.first().map(|one| (*one, None));
    best.map(|(one, other)| (one, Some(other))).or_else(alone)
}

/// Detects different keys, with which two ends drop each other's packets.
fn disagreement(own: &str, ours: &TunnelRecord, theirs: &TunnelRecord) -> Option<Stop> {
    if theirs.encap.id == ours.encap.id {
        return None;
    }
    let id = |one: &TunnelRecord| {
        one.encap
            .id
            .map_or_else(|| "no key".into(), |id| id.to_string())
    };
    let why = format!(
        "tunnel `{}` has key {}, and `{}` of host `{}` has {}",
        ours.name,
        id(ours),
        theirs.name,
        theirs.host,
        id(theirs)
    );
    let hint = format!(
        "make one of them anew with the same key: netpipe tunnel show {}",
        ours.name
    );
    Some(Stop::new(own, why, hint))
}

fn unreachable(own: &str, ours: &TunnelRecord, remote: Option<IpAddr>) -> Option<Stop> {
    let remote = remote.filter(|ip| !ip.is_multicast())?;
    if echoes(remote, 8) {
        return None;
    }
    let why = format!(
        "the other end of tunnel `{}`, {remote}, does not answer",
        ours.name
    );
    let hint = format!("ping {remote}; a firewall may keep packets from it");
    Some(Stop::new(own, why, hint).proven("3 packets to it were not answered"))
}

#[cfg(test)]
mod tests {
    use super::{TunnelRecord, between};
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
        let to_h2 = tunnel("h1", "vx2", 7, "192.0.2.1", "192.0.2.2");
        let to_h3 = tunnel("h1", "vx3", 7, "192.0.2.1", "192.0.2.3");
        let h3 = tunnel("h3", "vx1", 7, "192.0.2.3", "192.0.2.1");
        let other = tunnel("h3", "vx9", 9, "192.0.2.3", "192.0.2.9");
        let (ours, theirs) = between(&[&to_h2, &to_h3], &[&other, &h3]).unwrap();
        assert_eq!((ours, theirs), (&to_h3, Some(&h3)));
        // Without a remote end, the local one is still returned.
        assert_eq!(between(&[&to_h2], &[]), Some((&to_h2, None)));
        let to_hub = tunnel("h3", "vx2", 9, "192.0.2.3", "192.0.2.2");
        assert_eq!(between(&[&to_h2], &[&to_hub]), Some((&to_h2, None)));
    }
}
