//! Removing what was made for a service.

use super::is_its_own;
use crate::error::{Error, Kind, Result};
use crate::exec::fault;
use crate::ops::Context;
use crate::ops::context::undo::run_or_undo;
use crate::ops::host::bridge::{self, NewBridge, owner};
use crate::ops::host::tunnel as tunnels;
use crate::ops::ipam::network;
use crate::plan::{Side, Step};
use crate::registry::compose::{BridgeClaim, ComposeRecord, NetworkClaim, TunnelClaim};
use crate::registry::record::Owner;
use crate::spec::IfName;

#[derive(Debug, Default)]
pub struct Down {
    pub removed: Vec<String>,
    /// Objects in use, which are removed later, a line each.
    pub stays: Vec<String>,
    /// The addresses that were left to the attachments that use them, a line each.
    pub left: Vec<String>,
}

impl Down {
    /// Notes what became of one thing. A conflict is somebody else who uses it.
    fn note(&mut self, what: String, outcome: Result<bool>) -> Result<bool> {
        match outcome {
            Ok(gone) => {
                if gone {
                    self.removed.push(what);
                }
                fault::point("a removal")?;
                Ok(true)
            }
            Err(error) if error.kind() == Kind::Conflict => {
                self.stays.push(error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Removes all that was made for a record and is not in use, and then the record, unless
/// something stays. The caller holds the lock.
pub(super) fn down(ctx: &Context, record: &ComposeRecord) -> Result<Down> {
    let mut outcome = Down::default();
    let others = super::others(ctx, record)?;
    hand_on(ctx, record, &others)?;
    let mut left = record.clone();
    addresses(ctx, record, &mut outcome)?;
    // A port before its bridge.
    if let Some(claim) = &record.tunnel
        && remove_tunnel(ctx, claim, &others, &mut outcome)?
    {
        left.tunnel = None;
    }
    if let Some(claim) = &record.network
        && remove_network(ctx, claim, &others, &mut outcome)?
    {
        left.network = None;
    }
    if let Some(claim) = &record.bridge
        && remove_bridge(ctx, (record, claim), &others, &mut outcome)?
    {
        left.bridge = None;
    }
    if outcome.stays.is_empty() {
        ctx.registry()?.forget(record)?;
        fault::point("the commit")?;
    } else if left != *record {
        ctx.registry()?.swap(record, &left)?;
    }
    Ok(outcome)
}

/// Hands the objects created for this record to other services that use them.
fn hand_on(ctx: &Context, record: &ComposeRecord, others: &[ComposeRecord]) -> Result<()> {
    for other in others {
        let mut heir = other.clone();
        if let (Some(mine), Some(its)) = (&record.bridge, &mut heir.bridge)
            && mine.made
            && mine.name == its.name
            && is_first(others, other, bridge_of)
        {
            (its.made, its.index) = (true, mine.index);
            // Both need the same proof.
            heir.boot_id.clone_from(&record.boot_id);
        }
        if let (Some(mine), Some(its)) = (&record.network, &mut heir.network)
            && mine.made
            && mine.name == its.name
            && is_first(others, other, network_of)
        {
            its.made = true;
        }
        if let (Some(mine), Some(its)) = (&record.tunnel, &mut heir.tunnel)
            && mine.made
            && mine.name == its.name
            && is_first(others, other, tunnel_of)
        {
            its.made = true;
            its.encap.clone_from(&mine.encap);
        }
        if heir != *other {
            ctx.registry()?.swap(other, &heir)?;
            fault::point("a hand-over")?;
        }
    }
    Ok(())
}

/// The name of what a record claims of one sort.
type Claimed = fn(&ComposeRecord) -> Option<&str>;

fn bridge_of(record: &ComposeRecord) -> Option<&str> {
    record.bridge.as_ref().map(|claim| claim.name.as_str())
}

fn network_of(record: &ComposeRecord) -> Option<&str> {
    record.network.as_ref().map(|claim| claim.name.as_str())
}

fn tunnel_of(record: &ComposeRecord) -> Option<&str> {
    record.tunnel.as_ref().map(|claim| claim.name.as_str())
}

/// Whether a record is the first of those that have the same bridge, network or tunnel.
fn is_first(all: &[ComposeRecord], one: &ComposeRecord, of: Claimed) -> bool {
    all.iter().find(|other| of(other) == of(one)) == Some(one)
}

fn is_used(others: &[ComposeRecord], of: Claimed, name: &str) -> bool {
    others.iter().any(|other| of(other) == Some(name))
}

/// Frees the addresses that are set aside for a record. One that is in use goes with its
/// attachment, which knows no service.
fn addresses(ctx: &Context, record: &ComposeRecord, outcome: &mut Down) -> Result<()> {
    let Some(claim) = &record.network else {
        return Ok(());
    };
    let registry = ctx.registry()?;
    for (ip, _) in registry.add_reservation_for(record, &claim.name)? {
        let what = format!("address {ip} of {}", claim.name);
        let freed = registry.free_for(record, &claim.name, ip)?;
        match freed.map(|held| held.owner) {
            Some(Some(owner)) => {
                let Owner { target, ifname, .. } = owner;
                let left = format!("{what}, to `{ifname}` of `{target}`");
                outcome.left.push(left);
                fault::point("a removal")?;
            }
            freed => drop(outcome.note(what, Ok(freed.is_some()))?),
        }
    }
    Ok(())
}

/// Removes a tunnel; whether the record is done with it.
fn remove_tunnel(
    ctx: &Context,
    claim: &TunnelClaim,
    others: &[ComposeRecord],
    outcome: &mut Down,
) -> Result<bool> {
    let name = &claim.name;
    if !claim.made || is_used(others, tunnel_of, name.as_str()) {
        return Ok(true);
    }
    let known = ctx.registry()?.tunnel(name)?;
    if let (Some(known), Some(encap)) = (known, &claim.encap)
        && known.encap != *encap
    {
        // Somebody removed it and made another of that name.
        return Ok(true);
    }
    outcome.note(format!("tunnel {name}"), tunnels::del(ctx, name))
}

/// Forgets a network; whether the record is done with it.
fn remove_network(
    ctx: &Context,
    claim: &NetworkClaim,
    others: &[ComposeRecord],
    outcome: &mut Down,
) -> Result<bool> {
    let name = &claim.name;
    let is_its = network::find(ctx, name)?.is_some_and(|spec| spec == claim.spec);
    if !claim.made || is_used(others, network_of, name.as_str()) || !is_its {
        return Ok(true);
    }
    outcome.note(format!("network {name}"), network::del(ctx, name))
}

/// Removes a bridge, or the addresses that it has for this record alone; whether the record is
/// done with it.
fn remove_bridge(
    ctx: &Context,
    (record, claim): (&ComposeRecord, &BridgeClaim),
    others: &[ComposeRecord],
    outcome: &mut Down,
) -> Result<bool> {
    let name = &claim.name;
    let is_user = |one: &&ComposeRecord| bridge_of(one) == Some(name.as_str());
    let users: Vec<_> = others.iter().filter(is_user).collect();
    let Some(found) = super::bridge(ctx, claim)? else {
        if claim.made && users.is_empty() {
            // Nobody is to make it again.
            owner::forget(ctx, name)?;
        }
        return Ok(true);
    };
    if !users.is_empty() {
        return remove_addresses(ctx, (record, claim), &users, &found).map(|()| true);
    }
    if !is_its_own(ctx, record, claim, &found)? {
        return Ok(true);
    }
    if !claim.ovs && !found.stays {
        // Killed before it had its mark, or what an attachment had made: as `up` would have it.
        bridge::add(ctx, &plain(name))?;
    }
    let gone = bridge::del(ctx, name, claim.ovs);
    outcome.note(format!("bridge {name}"), gone)
}

/// A bridge of which nothing is asked but that it is there.
fn plain(name: &IfName) -> NewBridge {
    NewBridge {
        name: name.clone(),
        addresses: Vec::new(),
        mtu: None,
        mac: None,
        stp: false,
        vlans: None,
        ports: Vec::new(),
        ovs: false,
        datapath: None,
        compose: true,
    }
}

/// Takes from a bridge that stays for other services the addresses that only this one wants.
fn remove_addresses(
    ctx: &Context,
    (record, claim): (&ComposeRecord, &BridgeClaim),
    users: &[&ComposeRecord],
    found: &super::Bridge,
) -> Result<()> {
    // A bridge of somebody else's has them from him.
    let all = users.iter().copied().chain([record]);
    let mut claims = all.filter_map(|one| one.bridge.as_ref());
    if !claims.any(|claim| claim.made) {
        return Ok(());
    }
    let wants = |one: &ComposeRecord, ip: &ipnetwork::IpNetwork| {
        one.asked.contains(&format!("bridge-address={ip}"))
    };
    let only_mine =
        |ip: &ipnetwork::IpNetwork| wants(record, ip) && !users.iter().any(|user| wants(user, ip));
    let steps: Vec<_> = found
        .addresses
        .iter()
        .copied()
        .filter(only_mine)
        .map(|ip| Step::DelAddress {
            side: Side::Host,
            dev: claim.name.clone(),
            ip,
        })
        .collect();
    let _lock = ctx.lock_bridge(&claim.name)?;
    let done = run_or_undo(ctx, &mut ctx.host_netlink()?, &steps);
    let doing = format!("cannot remove addresses from bridge `{}`", claim.name);
    done.map_err(|error: Error| error.while_doing(&doing))?;
    owner::change(ctx, &claim.name, |made| {
        made.addresses.retain(|ip| !only_mine(ip));
    })
}

pub(super) fn leaving(ctx: &Context, record: &ComposeRecord) -> Result<ComposeRecord> {
    if record.leaving {
        return Ok(record.clone());
    }
    let mut after = record.clone();
    after.leaving = true;
    ctx.registry()?.swap(record, &after)?;
    fault::point("the mark of the removal")?;
    Ok(after)
}
