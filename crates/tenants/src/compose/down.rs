//! Removes the objects of a Compose service.

use super::is_its_own;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_exec::fault;
use netpipe_host::bridge::{self, NewBridge, owner};
use netpipe_host::{setup, tunnel as tunnels};
use netpipe_registry::compose::{BridgeClaim, ComposeRecord, NetworkClaim, TunnelClaim};
use netpipe_registry::record::Owner;

#[derive(Debug, Default)]
pub struct Down {
    pub removed: Vec<String>,
    /// Objects that are still in use and will be removed later, one line each.
    pub stays: Vec<String>,
    /// Addresses that were handed over to the attachments that use them, one line each.
    pub left: Vec<String>,
}

impl Down {
    /// Records the result of one removal. A conflict means that the object is still in use.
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

/// Removes the unused objects that were created for a record, and then the record unless an object
/// stays. The caller holds the lock.
pub(super) fn down(ctx: &Context, record: &ComposeRecord) -> Result<Down> {
    let mut outcome = Down::default();
    let others = super::others(ctx, record)?;
    hand_on(ctx, record, &others)?;
    let mut left = record.clone();
    addresses(ctx, record, &mut outcome)?;
    // Remove a port before its bridge.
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
        && remove_bridge(ctx, record, claim, &others, &mut outcome)?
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

/// Transfers the objects created for this record to other services that use them.
fn hand_on(ctx: &Context, record: &ComposeRecord, others: &[ComposeRecord]) -> Result<()> {
    for other in others {
        let mut heir = other.clone();
        if let (Some(mine), Some(its)) = (&record.bridge, &mut heir.bridge)
            && mine.made
            && mine.name == its.name
            && is_first(others, other, bridge_of)
        {
            (its.made, its.index) = (true, mine.index);
            // The index identifies the bridge only together with the boot id.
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

/// The name of a record's bridge, network or tunnel.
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

/// Whether a record is the first of those that share its bridge, network or tunnel.
fn is_first(all: &[ComposeRecord], one: &ComposeRecord, of: Claimed) -> bool {
    all.iter().find(|other| of(other) == of(one)) == Some(one)
}

fn is_used(others: &[ComposeRecord], of: Claimed, name: &str) -> bool {
    others.iter().any(|other| of(other) == Some(name))
}

/// Frees a record's reserved addresses. One that is in use passes to its attachment and is freed
/// with it.
fn addresses(ctx: &Context, record: &ComposeRecord, outcome: &mut Down) -> Result<()> {
    let Some(claim) = &record.network else {
        return Ok(());
    };
    let registry = ctx.registry()?;
    for (ip, _) in registry.reservations_for(record, &claim.name)? {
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

/// Removes a tunnel. Returns whether the claim can be dropped.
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
        // The tunnel was replaced by another of the same name.
        return Ok(true);
    }
    outcome.note(format!("tunnel {name}"), tunnels::del(ctx, name))
}

/// Unregisters a network. Returns whether the claim can be dropped.
fn remove_network(
    ctx: &Context,
    claim: &NetworkClaim,
    others: &[ComposeRecord],
    outcome: &mut Down,
) -> Result<bool> {
    let name = &claim.name;
    if is_used(others, network_of, name.as_str()) {
        return Ok(true);
    }
    let gone = match ctx.records.current()? {
        Some(registry) => registry.leave_network(claim),
        None => Err(Error::conflict(format!(
            "another host may use network `{name}`, and the store does not answer"
        ))),
    };
    if matches!(gone, Ok(true)) {
        setup::refresh(ctx);
    }
    outcome.note(format!("network {name}"), gone)
}

/// Removes a bridge, or only the addresses that no other service wants. Returns whether the claim
/// can be dropped.
fn remove_bridge(
    ctx: &Context,
    record: &ComposeRecord,
    claim: &BridgeClaim,
    others: &[ComposeRecord],
    outcome: &mut Down,
) -> Result<bool> {
    let name = &claim.name;
    let is_user = |one: &&ComposeRecord| bridge_of(one) == Some(name.as_str());
    let users: Vec<_> = others.iter().filter(is_user).collect();
    // No repair may make a missing bridge between the look and the end of its record.
    let lock = ctx.lock_bridge(name)?;
    let Some(found) = super::bridge(ctx, claim)? else {
        if claim.made && users.is_empty() {
            // Keep a repair from recreating it.
            owner::forget(ctx, name)?;
        }
        return Ok(true);
    };
    drop(lock);
    if !users.is_empty() {
        return remove_addresses(ctx, record, claim, &users, &found).map(|()| true);
    }
    if !is_its_own(ctx, record, claim, &found)? {
        return Ok(true);
    }
    if !claim.ovs && !found.stays {
        // `up` was killed before marking the bridge, or an attachment created it. Finish it as `up`
        // would.
        let wanted = NewBridge {
            compose: true,
            ..NewBridge::plain(name)
        };
        bridge::add(ctx, &wanted)?;
    }
    let gone = bridge::del(ctx, name, claim.ovs);
    outcome.note(format!("bridge {name}"), gone)
}

/// Removes from a shared bridge the addresses that only this service wants.
fn remove_addresses(
    ctx: &Context,
    record: &ComposeRecord,
    claim: &BridgeClaim,
    users: &[&ComposeRecord],
    found: &super::Bridge,
) -> Result<()> {
    // A bridge that no service created had its addresses before.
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
    let recorded = owner::of(ctx, &claim.name)?.and_then(|bridge| bridge.made);
    let mut leaving = recorded.map(|made| made.addresses).unwrap_or_default();
    leaving.retain(|ip| !found.addresses.contains(ip));
    leaving.extend(&found.addresses);
    leaving.retain(only_mine);
    bridge::addresses::remove(ctx, &claim.name, &leaving)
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
