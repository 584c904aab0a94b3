//! Removes the objects of a Compose service. An object is a bridge, a network or a tunnel, and a
//! claim is the entry in a service's record which says that the service uses the object.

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
    /// A description of each object and reserved address that was removed.
    pub removed: Vec<String>,
    /// A message for each object that is still in use and will be removed later.
    pub still_in_use: Vec<String>,
    /// A message for each reserved address that was handed over to the attachment that uses it.
    pub handed_over: Vec<String>,
}

impl ComposeDownOutcome {
    /// Records the result of removing one object, and returns whether its claim can be dropped. A
    /// conflict error means that the object is still in use.
    fn record_removal_result(&mut self, description: String, result: Result<bool>) -> Result<bool> {
        match result {
            Ok(was_removed) => {
                if was_removed {
                    self.removed.push(description);
                }
                fault_injection::inject_if_due("a removal")?;
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.still_in_use.push(error.to_string());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Removes the unused objects that were created for a service, and then the service's record,
/// unless an object is still in use. The caller must hold the claims lock.
pub(super) fn delete_unused_objects_and_record(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<ComposeDownOutcome> {
    let (remaining, outcome) = release_claims_and_delete_unused(ctx, record)?;
    if outcome.still_in_use.is_empty() {
        ctx.registry()?.delete_record(record)?;
        fault_injection::inject_if_due("the commit")?;
    } else if remaining != *record {
        ctx.registry()?.update_record(record, &remaining)?;
    }

    Ok(outcome)
}

/// Releases the objects for which `is_dropped` is true. Returns the record without those objects,
/// and a description of each removed object. Fails with a conflict if an object that should be
/// removed is still in use.
pub(super) fn delete_objects_no_longer_declared(
    ctx: &Context,
    record: &ComposeServiceRecord,
    is_dropped: impl Fn(&NetworkBridgeOrTunnelName) -> bool,
) -> Result<(ComposeServiceRecord, Vec<String>)> {
    let mut kept = record.clone();
    let dropped = ComposeServiceRecord {
        bridge: kept
            .bridge
            .take_if(|claim| is_dropped(&NetworkBridgeOrTunnelName::Bridge(claim.name.clone()))),
        network: kept
            .network
            .take_if(|claim| is_dropped(&NetworkBridgeOrTunnelName::Network(claim.name.clone()))),
        tunnel: kept
            .tunnel
            .take_if(|claim| is_dropped(&NetworkBridgeOrTunnelName::Tunnel(claim.name.clone()))),
        ..record.clone()
    };

    let (_, outcome) = release_claims_and_delete_unused(ctx, &dropped)?;
    if let Some(reason) = outcome.still_in_use.first() {
        return Err(Error::conflict(format!(
            "objects of its previous options are still in use: {reason}"
        ))
        .with_hint("see `netpipe list` and `netpipe ip list`; remove what uses them"));
    }

    if kept != *record {
        ctx.registry()?.update_record(record, &kept)?;
    }
    Ok((kept, outcome.removed))
}

/// Releases all of a service's claims and reserved addresses, and deletes the objects that nothing
/// else uses. Returns the record with only the claims of objects that could not be deleted yet,
/// because they are in use.
fn release_claims_and_delete_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<(ComposeServiceRecord, ComposeDownOutcome)> {
    let mut outcome = ComposeDownOutcome::default();
    let others = super::list_other_active_services_on_host(ctx, record)?;
    transfer_ownership_to_other_services(ctx, record, &others)?;

    let mut remaining = record.clone();
    release_reserved_addresses(ctx, record, &mut outcome)?;

    // Remove the tunnel before the bridge, because the tunnel may be a port of the bridge.
    if let Some(claim) = &record.tunnel
        && release_tunnel_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        remaining.tunnel = None;
    }
    if let Some(claim) = &record.network
        && release_network_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        remaining.network = None;
    }
    if let Some(claim) = &record.bridge
        && release_bridge_and_delete_if_unused(ctx, record, claim, &others, &mut outcome)?
    {
        remaining.bridge = None;
    }

    Ok((remaining, outcome))
}

/// Transfers each object that was created for this service to the first other service that uses the
/// object.
fn transfer_ownership_to_other_services(
    ctx: &Context,
    record: &ComposeServiceRecord,
    others: &[ComposeServiceRecord],
) -> Result<()> {
    for other in others {
        let mut updated = other.clone();
        if let (Some(claim), Some(other_claim)) = (&record.bridge, &mut updated.bridge)
            && claim.created
            && claim.name == other_claim.name
            && is_first_in_list_sharing_object(others, other, claimed_bridge_name)
        {
            other_claim.created = true;
            other_claim.index = claim.index;
            // An interface index identifies the bridge only together with the boot ID.
            updated.boot_id.clone_from(&record.boot_id);
        }

        if let (Some(claim), Some(other_claim)) = (&record.network, &mut updated.network)
            && claim.created
            && claim.name == other_claim.name
            && is_first_in_list_sharing_object(others, other, claimed_network_name)
        {
            other_claim.created = true;
        }

        if let (Some(claim), Some(other_claim)) = (&record.tunnel, &mut updated.tunnel)
            && claim.created
            && claim.name == other_claim.name
            && is_first_in_list_sharing_object(others, other, claimed_tunnel_name)
        {
            other_claim.created = true;
            other_claim.encap.clone_from(&claim.encap);
        }

        if updated != *other {
            ctx.registry()?.update_record(other, &updated)?;
            fault_injection::inject_if_due("a hand-over")?;
        }
    }
    Ok(())
}

/// A function that returns the name of a record's claimed bridge, network or tunnel.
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

/// Returns whether `record` is the first of `records` to claim the object that `claim_name`
/// selects.
fn is_first_in_list_sharing_object(
    records: &[ComposeServiceRecord],
    record: &ComposeServiceRecord,
    claim_name: ClaimNameGetter,
) -> bool {
    records
        .iter()
        .find(|other| claim_name(other) == claim_name(record))
        == Some(record)
}

fn is_claimed_by_others(
    others: &[ComposeServiceRecord],
    claim_name: ClaimNameGetter,
    name: &str,
) -> bool {
    others.iter().any(|other| claim_name(other) == Some(name))
}

/// Frees a service's reserved addresses. An address that is in use is handed over to its
/// attachment, and is freed with that attachment.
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
        let description = format!("address {ip} of {}", claim.name);
        let freed = registry.free_compose_reservation(record, &claim.name, ip)?;
        let was_reserved = freed.is_some();
        if let Some(AttachmentId { target, ifname, .. }) = freed.and_then(|address| address.owner) {
            let message = format!("{description}, to `{ifname}` of `{target}`");
            outcome.handed_over.push(message);
        } else if was_reserved {
            outcome.removed.push(description);
        }
        fault_injection::inject_if_due("a removal")?;
    }
    Ok(())
}

/// Releases a service's tunnel, and deletes the tunnel if nothing else uses it. Returns whether the
/// claim can be dropped.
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

    // If the tunnel's encapsulation differs from the one in the service's claim, someone has
    // replaced the tunnel. The service then no longer counts as its creator.
    let tunnel = ctx.registry()?.tunnel(name)?;
    let is_replaced = record.edit.is_none()
        && tunnel
            .zip(claim.encap.as_ref())
            .is_some_and(|(tunnel, encap)| tunnel.encap != *encap);

    let object = NetworkBridgeOrTunnelName::Tunnel(name.clone());
    let removal = release_and_delete_if_last_user(
        ctx,
        &object,
        &record.into(),
        claim.created && !is_replaced,
    );
    outcome.record_removal_result(object.to_string(), removal)
}

/// Releases a service's network, and unregisters the network if nothing else uses it. Returns
/// whether the claim can be dropped.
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

    // If the network's spec differs from the one in the service's claim, someone has replaced the
    // network, and the service no longer counts as its creator. The spec may also differ because a
    // Docker address pool has added its gateway and exclusions, which is no replacement.
    let network = ctx.registry()?.network_record(name)?;
    let is_replaced = record.edit.is_none()
        && network.is_some_and(|network| {
            network.spec != claim.spec && network.engine_exclusions.is_empty()
        });

    let object = NetworkBridgeOrTunnelName::Network(name.clone());
    let removal = release_and_delete_if_last_user(
        ctx,
        &object,
        &record.into(),
        claim.created && !is_replaced,
    );
    outcome.record_removal_result(object.to_string(), removal)
}

/// Releases a service's bridge, and deletes the bridge if nothing else uses it. From a bridge that
/// other services use, removes only the addresses that they do not need. Returns whether the claim
/// can be dropped.
fn release_bridge_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<bool> {
    let name = &claim.name;
    let is_user = |other: &&ComposeServiceRecord| claimed_bridge_name(other) == Some(name.as_str());
    let other_services: Vec<_> = others.iter().filter(is_user).collect();
    let object = NetworkBridgeOrTunnelName::Bridge(name.clone());
    let usage = ObjectUsageReader::new(ctx).read_usage(&object)?;

    // Hold the bridge's lock, so that no repair recreates a missing bridge between this lookup and
    // the deletion of its record.
    let lock = ctx.lock_bridge(name)?;
    let existing = super::find_claimed_bridge(ctx, claim)?;
    if existing.is_none() && usage.is_removed_when_released_by(&record.into(), claim.created) {
        return bridge_record::delete(ctx, name).map(|_| true);
    }
    drop(lock);

    // If other services use the bridge, keep it.
    if !other_services.is_empty() {
        // Remove addresses only if all other users are services: only services record which
        // addresses they need.
        if let Some(existing) = existing
            && usage.users_besides(&record.into()).len() == other_services.len()
        {
            remove_unshared_bridge_addresses(ctx, record, claim, &other_services, &existing)?;
        }
        return Ok(true);
    }

    // Otherwise release the bridge, which deletes it if no other user remains.
    let is_creator = match &existing {
        Some(existing) => is_bridge_created_by_service(ctx, record, claim, existing)?,
        None => claim.created,
    };
    if is_creator && !claim.ovs && existing.is_some_and(|existing| !existing.is_permanent) {
        // The bridge is not marked as permanent: `up` was killed before marking it, or an
        // attachment created it. Finish creating the bridge as `up` would.
        let config = DesiredBridgeConfig {
            compose: true,
            ..DesiredBridgeConfig::with_defaults(name)
        };
        bridge::add(ctx, &config)?;
    }

    let removal = release_and_delete_if_last_user(ctx, &object, &record.into(), is_creator);
    outcome.record_removal_result(format!("bridge {name}"), removal)
}

/// Removes from a shared bridge the addresses that only this service requested.
fn remove_unshared_bridge_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    users: &[&ComposeServiceRecord],
    existing: &super::ObservedBridge,
) -> Result<()> {
    // Leave the addresses of a bridge that no service created: the bridge had them before.
    let mut claims = users
        .iter()
        .copied()
        .chain([record])
        .filter_map(|service| service.bridge.as_ref());
    if !claims.any(|claim| claim.created) {
        return Ok(());
    }

    let requests_address = |service: &ComposeServiceRecord, ip: &ipnetwork::IpNetwork| {
        service
            .raw_options
            .contains(&format!("bridge-address={ip}"))
    };
    let is_unshared = |ip: &ipnetwork::IpNetwork| {
        requests_address(record, ip) && !users.iter().any(|user| requests_address(user, ip))
    };

    // Collect the addresses to remove, both from the bridge's record and from the bridge itself.
    // Keep those that other services need.
    let recorded = bridge_record::find(ctx, &claim.name)?.and_then(|bridge| bridge.config);
    let mut to_remove = recorded.map(|config| config.addresses).unwrap_or_default();
    to_remove.retain(|ip| !existing.addresses.contains(ip));
    to_remove.extend(&existing.addresses);
    to_remove.retain(is_unshared);
    bridge::addresses::remove_from_record_and_bridge(ctx, &claim.name, &to_remove)
}

/// Marks the service's record as `leaving` in the store, and returns the marked record.
pub(super) fn mark_service_record_for_removal(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<ComposeServiceRecord> {
    if record.leaving {
        return Ok(record.clone());
    }

    let mut marked = record.clone();
    marked.leaving = true;
    ctx.registry()?.update_record(record, &marked)?;
    fault_injection::inject_if_due("the mark of the removal")?;
    Ok(marked)
}
