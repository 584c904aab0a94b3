//! Removes the objects of a Compose service.

use super::is_bridge_created_by_service;
use crate::object_claims::{
    NetworkBridgeOrTunnelName, ObjectUsageReader, release_and_delete_if_last_user,
};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::bridge::{self, DesiredBridgeConfig, bridge_record};
use netpipe_registry::compose::{BridgeClaim, ComposeServiceRecord, NetworkClaim, TunnelClaim};
use netpipe_registry::record::AttachmentId;

#[derive(Debug, Default)]
pub struct ComposeDownOutcome {
    pub removed: Vec<String>,
    /// Objects that are still in use and will be removed later, one line each.
    pub stays: Vec<String>,
    /// Addresses that were handed over to the attachments that use them, one line each.
    pub left: Vec<String>,
}

impl ComposeDownOutcome {
    /// Records the result of one removal. A conflict means that the object is still in use.
    fn record_removal_result(&mut self, what: String, outcome: Result<bool>) -> Result<bool> {
        match outcome {
            Ok(gone) => {
                if gone {
                    self.removed.push(what);
                }
                fault_injection::inject_if_due("a removal")?;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.stays.push(error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Removes the unused objects that were created for a record, and then the record unless an object
/// stays. The caller holds the lock.
pub(super) fn delete_unused_objects_and_record(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<ComposeDownOutcome> {
    let (left, outcome) = release_claims_and_delete_unused(ctx, record)?;
    if outcome.stays.is_empty() {
        ctx.registry()?.delete_record(record)?;
        fault_injection::inject_if_due("the commit")?;
    } else if left != *record {
        ctx.registry()?.update_record(record, &left)?;
    }
    Ok(outcome)
}

/// Releases the objects that an edit `drops`. Returns the record without them, and what was removed.
pub(super) fn delete_objects_no_longer_declared(
    ctx: &Context,
    record: &ComposeServiceRecord,
    drops: impl Fn(&NetworkBridgeOrTunnelName) -> bool,
) -> Result<(ComposeServiceRecord, Vec<String>)> {
    let mut kept = record.clone();
    let dropped = ComposeServiceRecord {
        bridge: kept
            .bridge
            .take_if(|claim| drops(&NetworkBridgeOrTunnelName::Bridge(claim.name.clone()))),
        network: kept
            .network
            .take_if(|claim| drops(&NetworkBridgeOrTunnelName::Network(claim.name.clone()))),
        tunnel: kept
            .tunnel
            .take_if(|claim| drops(&NetworkBridgeOrTunnelName::Tunnel(claim.name.clone()))),
        ..record.clone()
    };

    let (_, outcome) = release_claims_and_delete_unused(ctx, &dropped)?;
    if let Some(stays) = outcome.stays.first() {
        return Err(Error::conflict(format!(
            "objects of its previous options are still in use: {stays}"
        ))
        .with_hint("see `netpipe list` and `netpipe ip list`; remove what uses them"));
    }
    if kept != *record {
        ctx.registry()?.update_record(record, &kept)?;
    }
    Ok((kept, outcome.removed))
}

/// Returns the record with only the claims of objects that are still in use.
fn release_claims_and_delete_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<(ComposeServiceRecord, ComposeDownOutcome)> {
    let mut outcome = ComposeDownOutcome::default();
    let others = super::list_other_active_services_on_host(ctx, record)?;
    transfer_ownership_to_other_services(ctx, record, &others)?;
    let mut left = record.clone();
    release_reserved_addresses(ctx, record, &mut outcome)?;
    // Remove a port before its bridge.
    if let Some(claim) = &record.tunnel
        && release_tunnel_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        left.tunnel = None;
    }
    if let Some(claim) = &record.network
        && release_network_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        left.network = None;
    }
    if let Some(claim) = &record.bridge
        && release_bridge_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        left.bridge = None;
    }
    Ok((left, outcome))
}

/// Transfers the objects created for this record to other services that use them.
fn transfer_ownership_to_other_services(
    ctx: &Context,
    record: &ComposeServiceRecord,
    others: &[ComposeServiceRecord],
) -> Result<()> {
    for other in others {
        let mut heir = other.clone();
        if let (Some(mine), Some(its)) = (&record.bridge, &mut heir.bridge)
            && mine.made
            && mine.name == its.name
            && is_first_in_list_sharing_object(others, other, claimed_bridge_name)
        {
            (its.made, its.index) = (true, mine.index);
            // The index identifies the bridge only together with the boot id.
            heir.boot_id.clone_from(&record.boot_id);
        }
        if let (Some(mine), Some(its)) = (&record.network, &mut heir.network)
            && mine.made
            && mine.name == its.name
            && is_first_in_list_sharing_object(others, other, claimed_network_name)
        {
            its.made = true;
        }
        if let (Some(mine), Some(its)) = (&record.tunnel, &mut heir.tunnel)
            && mine.made
            && mine.name == its.name
            && is_first_in_list_sharing_object(others, other, claimed_tunnel_name)
        {
            its.made = true;
            its.encap.clone_from(&mine.encap);
        }
        if heir != *other {
            ctx.registry()?.update_record(other, &heir)?;
            fault_injection::inject_if_due("a hand-over")?;
        }
    }
    Ok(())
}

/// The name of a record's bridge, network or tunnel.
type ClaimNameGetter = fn(&ComposeServiceRecord) -> Option<&str>;

fn claimed_bridge_name(record: &ComposeServiceRecord) -> Option<&str> {
    record.bridge.as_ref().map(|claim| claim.name.as_str())
}

fn claimed_network_name(record: &ComposeServiceRecord) -> Option<&str> {
    record.network.as_ref().map(|claim| claim.name.as_str())
}

fn claimed_tunnel_name(record: &ComposeServiceRecord) -> Option<&str> {
    record.tunnel.as_ref().map(|claim| claim.name.as_str())
}

/// Whether a record is the first of those that share its bridge, network or tunnel.
fn is_first_in_list_sharing_object(
    all: &[ComposeServiceRecord],
    one: &ComposeServiceRecord,
    of: ClaimNameGetter,
) -> bool {
    all.iter().find(|other| of(other) == of(one)) == Some(one)
}

fn is_claimed_by_others(others: &[ComposeServiceRecord], of: ClaimNameGetter, name: &str) -> bool {
    others.iter().any(|other| of(other) == Some(name))
}

/// Frees a record's reserved addresses. One that is in use passes to its attachment and is freed
/// with it.
fn release_reserved_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    outcome: &mut ComposeDownOutcome,
) -> Result<()> {
    let Some(claim) = &record.network else {
        return Ok(());
    };
    let registry = ctx.registry()?;
    for (ip, _) in registry.compose_reservations(record, &claim.name)? {
        let what = format!("address {ip} of {}", claim.name);
        let freed = registry.free_compose_reservation(record, &claim.name, ip)?;
        match freed.map(|held| held.owner) {
            Some(Some(owner)) => {
                let AttachmentId { target, ifname, .. } = owner;
                let left = format!("{what}, to `{ifname}` of `{target}`");
                outcome.left.push(left);
                fault_injection::inject_if_due("a removal")?;
            }
            freed => drop(outcome.record_removal_result(what, Ok(freed.is_some()))?),
        }
    }
    Ok(())
}

/// Removes a tunnel. Returns whether the claim can be dropped.
fn release_tunnel_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &TunnelClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<bool> {
    let name = &claim.name;
    if is_claimed_by_others(others, claimed_tunnel_name, name.as_str()) {
        return Ok(true);
    }
    let known = ctx.registry()?.tunnel(name)?;
    let is_replaced = record.edit.is_none()
        && known
            .zip(claim.encap.as_ref())
            .is_some_and(|(known, encap)| known.encap != *encap);

    let object = NetworkBridgeOrTunnelName::Tunnel(name.clone());
    let gone =
        release_and_delete_if_last_user(ctx, &object, &record.into(), claim.made && !is_replaced);
    outcome.record_removal_result(object.to_string(), gone)
}

/// Unregisters a network. Returns whether the claim can be dropped.
fn release_network_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &NetworkClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<bool> {
    let name = &claim.name;
    if is_claimed_by_others(others, claimed_network_name, name.as_str()) {
        return Ok(true);
    }
    // A Docker pool adds its gateway and exclusions to a network.
    let known = ctx.registry()?.network_record(name)?;
    let is_replaced = record.edit.is_none()
        && known.is_some_and(|known| known.spec != claim.spec && known.kept_off.is_empty());

    let object = NetworkBridgeOrTunnelName::Network(name.clone());
    let gone =
        release_and_delete_if_last_user(ctx, &object, &record.into(), claim.made && !is_replaced);
    outcome.record_removal_result(object.to_string(), gone)
}

/// Removes a bridge, or only the addresses that no other service wants. Returns whether the claim
/// can be dropped.
fn release_bridge_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<bool> {
    let name = &claim.name;
    let is_user = |one: &&ComposeServiceRecord| claimed_bridge_name(one) == Some(name.as_str());
    let users: Vec<_> = others.iter().filter(is_user).collect();
    let object = NetworkBridgeOrTunnelName::Bridge(name.clone());
    let usage = ObjectUsageReader::new(ctx).read_usage(&object)?;

    // No repair may make a missing bridge between the look and the end of its record.
    let lock = ctx.lock_bridge(name)?;
    let found = super::find_claimed_bridge(ctx, claim)?;
    if found.is_none() && usage.is_removed_when_released_by(&record.into(), claim.made) {
        return bridge_record::delete(ctx, name).map(|_| true);
    }
    drop(lock);

    if !users.is_empty() {
        // Only services record which addresses they need.
        if let Some(found) =
            found.filter(|_| usage.users_besides(&record.into()).len() == users.len())
        {
            remove_unshared_bridge_addresses(ctx, record, claim, &users, &found)?;
        }
        return Ok(true);
    }

    let is_creator = match &found {
        Some(found) => is_bridge_created_by_service(ctx, record, claim, found)?,
        None => claim.made,
    };
    if is_creator && !claim.ovs && found.is_some_and(|found| !found.stays) {
        // `up` was killed before marking the bridge, or an attachment created it. Finish it as `up`
        // would.
        let wanted = DesiredBridgeConfig {
            compose: true,
            ..DesiredBridgeConfig::with_defaults(name)
        };
        bridge::add(ctx, &wanted)?;
    }
    let gone = release_and_delete_if_last_user(ctx, &object, &record.into(), is_creator);
    outcome.record_removal_result(format!("bridge {name}"), gone)
}

/// Removes from a shared bridge the addresses that only this service wants.
fn remove_unshared_bridge_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    users: &[&ComposeServiceRecord],
    found: &super::ObservedBridge,
) -> Result<()> {
    // A bridge that no service created had its addresses before.
    let all = users.iter().copied().chain([record]);
    let mut claims = all.filter_map(|one| one.bridge.as_ref());
    if !claims.any(|claim| claim.made) {
        return Ok(());
    }
    let wants = |one: &ComposeServiceRecord, ip: &ipnetwork::IpNetwork| {
        one.asked.contains(&format!("bridge-address={ip}"))
    };
    let only_mine =
        |ip: &ipnetwork::IpNetwork| wants(record, ip) && !users.iter().any(|user| wants(user, ip));
    let recorded = bridge_record::find(ctx, &claim.name)?.and_then(|bridge| bridge.made);
    let mut leaving = recorded.map(|made| made.addresses).unwrap_or_default();
    leaving.retain(|ip| !found.addresses.contains(ip));
    leaving.extend(&found.addresses);
    leaving.retain(only_mine);
    bridge::addresses::remove_from_record_and_bridge(ctx, &claim.name, &leaving)
}

pub(super) fn mark_service_record_for_removal(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<ComposeServiceRecord> {
    if record.leaving {
        return Ok(record.clone());
    }
    let mut after = record.clone();
    after.leaving = true;
    ctx.registry()?.update_record(record, &after)?;
    fault_injection::inject_if_due("the mark of the removal")?;
    Ok(after)
}
