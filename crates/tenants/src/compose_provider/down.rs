//! Handles `docker compose down` for a service whose provider is netpipe.
//!
//! Such a service has declared a bridge, a network or a tunnel (its *objects*), and its record has
//! a *claim* on each of them. The claim also says whether the object was created for the service.
//! Going down means giving up the claims, and removing what nobody else needs.
//!
//! Suppose that the bridge `br0` was created for the service. What happens depends on who else is
//! there:
//!
//! - Nobody: the bridge is removed, and the claim is dropped.
//! - Another service uses `br0` too: the bridge stays, and that *heir* counts as its creator from
//!   now on.
//! - No other user is left, but a container is still attached: the bridge cannot be removed yet.
//!   The claim and the record stay, so that a later detach or `netpipe gc` can try again.
//! - The user has meanwhile replaced `br0` by a bridge of their own: the service no longer counts
//!   as the creator.
//!
//! Start at `delete_unused_objects_and_record`. The calls to `fault_injection` mark the points at
//! which tests can make the command fail.

use ipnetwork::IpNetwork;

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

/// Whether a service's record keeps its entry (claim) for a bridge, network or tunnel after the
/// attempt to release that object.
#[derive(PartialEq, Eq)]
enum ClaimFate {
    /// The object is removed, or is no longer this service's concern.
    Dropped,
    /// The object must be removed but is still in use, so the claim stays for a later attempt.
    Kept,
}

impl ComposeDownOutcome {
    /// Records the result of releasing one object, which says whether the object was removed. A
    /// conflict error means that the object is still in use.
    fn record_removal_result(
        &mut self,
        description: String,
        result: Result<bool>,
    ) -> Result<ClaimFate> {
        match result {
            Ok(was_removed) => {
                if was_removed {
                    self.removed.push(description);
                }
                fault_injection::inject_if_due("a removal")?;
                Ok(ClaimFate::Dropped)
            }
            Err(error) if error.kind() == ErrorKind::Conflict => {
                self.still_in_use.push(error.to_string());
                Ok(ClaimFate::Kept)
            }
            Err(error) => Err(error),
        }
    }
}

/// Removes the unused objects that were created for a service, and then the service's record,
/// unless an object is still in use. The caller must hold `lock_all_claims_on_host`.
pub(super) fn delete_unused_objects_and_record(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<ComposeDownOutcome> {
    let (remaining, outcome) = release_claims_and_delete_unused(ctx, record)?;
    // With nothing left in use, the service is gone. Otherwise its record keeps the remaining
    // claims.
    if outcome.still_in_use.is_empty() {
        ctx.registry()?.delete_record(record)?;
        fault_injection::inject_if_due("the commit")?;
    } else if remaining != *record {
        ctx.registry()?.update_record(record, &remaining)?;
    }

    Ok(outcome)
}

/// Releases the objects for which `is_dropped` is true, because the user has removed them from the
/// service's options.
///
/// Returns the record without those objects, and a description of each removed object. Fails with a
/// conflict if an object that should be removed is still in use.
pub(super) fn delete_objects_no_longer_declared(
    ctx: &Context,
    record: &ComposeServiceRecord,
    is_dropped: impl Fn(&NetworkBridgeOrTunnelName) -> bool,
) -> Result<(ComposeServiceRecord, Vec<String>)> {
    // Split the claims between two copies of the record, and release those of one copy.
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

/// Gives up a service's bridge, network, tunnel and reserved addresses, and deletes those that were
/// created for it and that nothing else uses. Returns the record with only the objects that are
/// still in use, and so must be deleted later.
fn release_claims_and_delete_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<(ComposeServiceRecord, ComposeDownOutcome)> {
    let mut outcome = ComposeDownOutcome::default();
    let other_services = super::list_other_active_services_on_host(ctx, record)?;
    // First make another service the creator of each shared object, so that a crash cannot leave
    // the object without a creator to remove it.
    transfer_ownership_to_other_services(ctx, record, &other_services)?;

    let mut remaining = record.clone();
    release_reserved_addresses(ctx, record, &mut outcome)?;

    // Remove the tunnel before the bridge, because the tunnel may be a port of the bridge.
    if let Some(claim) = &record.tunnel
        && release_tunnel_and_delete_if_unused(ctx, record, claim, &other_services, &mut outcome)?
            == ClaimFate::Dropped
    {
        remaining.tunnel = None;
    }
    if let Some(claim) = &record.network
        && release_network_and_delete_if_unused(ctx, record, claim, &other_services, &mut outcome)?
            == ClaimFate::Dropped
    {
        remaining.network = None;
    }
    if let Some(claim) = &record.bridge
        && release_bridge_and_delete_if_unused(ctx, record, claim, &other_services, &mut outcome)?
            == ClaimFate::Dropped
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
    other_services: &[ComposeServiceRecord],
) -> Result<()> {
    let bridge_heir = find_heir(record, other_services, claimed_bridge_name);
    let network_heir = find_heir(record, other_services, claimed_network_name);
    let tunnel_heir = find_heir(record, other_services, claimed_tunnel_name);

    // A service that inherits several objects gets them in one write.
    for other in other_services {
        let mut updated = other.clone();
        if bridge_heir == Some(other) {
            inherit_bridge(&mut updated, record);
        }
        if network_heir == Some(other) {
            inherit_network(&mut updated, record);
        }
        if tunnel_heir == Some(other) {
            inherit_tunnel(&mut updated, record);
        }

        if updated != *other {
            ctx.registry()?.update_record(other, &updated)?;
            fault_injection::inject_if_due("a hand-over")?;
        }
    }
    Ok(())
}

/// Makes `heir` the creator of the bridge, if it was created for `leaving`.
fn inherit_bridge(heir: &mut ComposeServiceRecord, leaving: &ComposeServiceRecord) {
    if let Some(claim) = &leaving.bridge
        && claim.created
        && let Some(heir_claim) = &mut heir.bridge
    {
        heir_claim.created = true;
        heir_claim.index = claim.index;
        // An interface index identifies the bridge only together with the boot ID.
        heir.boot_id.clone_from(&leaving.boot_id);
    }
}

/// Makes `heir` the creator of the network, if it was created for `leaving`.
fn inherit_network(heir: &mut ComposeServiceRecord, leaving: &ComposeServiceRecord) {
    if let Some(claim) = &leaving.network
        && claim.created
        && let Some(heir_claim) = &mut heir.network
    {
        heir_claim.created = true;
    }
}

/// Makes `heir` the creator of the tunnel, if it was created for `leaving`.
fn inherit_tunnel(heir: &mut ComposeServiceRecord, leaving: &ComposeServiceRecord) {
    if let Some(claim) = &leaving.tunnel
        && claim.created
        && let Some(heir_claim) = &mut heir.tunnel
    {
        heir_claim.created = true;
        heir_claim.encap.clone_from(&claim.encap);
    }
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

/// Returns the first of `others` that claims the same object as `record`. `claim_name` selects the
/// kind of object.
fn find_heir<'r>(
    record: &ComposeServiceRecord,
    others: &'r [ComposeServiceRecord],
    claim_name: ClaimNameGetter,
) -> Option<&'r ComposeServiceRecord> {
    let name = claim_name(record)?;
    others.iter().find(|other| claim_name(other) == Some(name))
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
        // The reservation is gone in any case. An attachment that uses the address keeps the
        // address.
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

/// Releases a service's tunnel, and deletes the tunnel if nothing else uses it.
fn release_tunnel_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &TunnelClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<ClaimFate> {
    let name = &claim.name;
    // The tunnel stays if another service uses it. If this service created the tunnel, one of the
    // other services has already been made its creator.
    if is_claimed_by_others(others, claimed_tunnel_name, name.as_str()) {
        return Ok(ClaimFate::Dropped);
    }

    // If the tunnel's encapsulation differs from the one in the service's claim, someone has
    // replaced the tunnel. The service then no longer counts as its creator. During an edit of the
    // service's options, the edit itself may have caused the difference.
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
        // The last argument says whether the service counts as the object's creator.
        claim.created && !is_replaced,
    );
    outcome.record_removal_result(object.to_string(), removal)
}

/// Releases a service's network, and unregisters the network if nothing else uses it.
fn release_network_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &NetworkClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<ClaimFate> {
    let name = &claim.name;
    if is_claimed_by_others(others, claimed_network_name, name.as_str()) {
        return Ok(ClaimFate::Dropped);
    }

    // If the network's spec differs from the one in the service's claim, someone has replaced the
    // network, and the service no longer counts as its creator. The spec may also differ because
    // the service's options are being edited, or because an engine's network has added its gateway
    // and excluded addresses. Neither is a replacement.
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
/// other services use, removes only the addresses that they do not need.
fn release_bridge_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    others: &[ComposeServiceRecord],
    outcome: &mut ComposeDownOutcome,
) -> Result<ClaimFate> {
    let name = &claim.name;
    let is_user = |other: &&ComposeServiceRecord| claimed_bridge_name(other) == Some(name.as_str());
    let other_services: Vec<_> = others.iter().filter(is_user).collect();
    let object = NetworkBridgeOrTunnelName::Bridge(name.clone());
    let usage = ObjectUsageReader::new(ctx).read_usage(&object)?;

    // Hold the bridge's lock, so that no repair recreates a missing bridge between this lookup and
    // the deletion of its record.
    let lock = ctx.lock_bridge(name)?;
    let existing = super::find_claimed_bridge(ctx, claim)?;
    // If the bridge is already gone, as after a reboot, and nobody else needs it, only its record
    // is left to delete.
    if existing.is_none() && usage.is_removed_when_released_by(&record.into(), claim.created) {
        return bridge_record::delete(ctx, name).map(|_| ClaimFate::Dropped);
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
        return Ok(ClaimFate::Dropped);
    }

    release_bridge_as_last_service(ctx, record, claim, existing.as_ref(), outcome)
}

/// Releases a bridge that no other service uses, which deletes it if no other user remains.
fn release_bridge_as_last_service(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    existing: Option<&super::ObservedBridge>,
    outcome: &mut ComposeDownOutcome,
) -> Result<ClaimFate> {
    let name = &claim.name;
    // An existing bridge may be a replacement for the one that the service created, so check it.
    // For a missing bridge, rely on the claim.
    let is_creator = match existing {
        Some(existing) => is_bridge_created_by_service(ctx, record, claim, existing)?,
        None => claim.created,
    };

    // `up` flags its bridge as permanent, which keeps the bridge when its last port goes. The flag
    // is missing if `up` was killed early, or if an attachment created the bridge. Finish creating
    // the bridge as `up` would before releasing it.
    let lacks_permanent_mark = existing.is_some_and(|existing| !existing.is_permanent);
    if is_creator && !claim.ovs && lacks_permanent_mark {
        let config = DesiredBridgeConfig {
            compose: true,
            ..DesiredBridgeConfig::with_defaults(name)
        };
        bridge::add(ctx, &config)?;
    }

    let object = NetworkBridgeOrTunnelName::Bridge(name.clone());
    let removal = release_and_delete_if_last_user(ctx, &object, &record.into(), is_creator);
    outcome.record_removal_result(format!("bridge {name}"), removal)
}

/// Removes from a shared bridge the addresses that only this service requested.
fn remove_unshared_bridge_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    other_services: &[&ComposeServiceRecord],
    existing: &super::ObservedBridge,
) -> Result<()> {
    // Leave the addresses of a bridge that no service created: the bridge had them before.
    let mut claims = other_services
        .iter()
        .copied()
        .chain([record])
        .filter_map(|service| service.bridge.as_ref());
    if !claims.any(|claim| claim.created) {
        return Ok(());
    }

    // An address goes if this service has asked for it, and none of the other services has.
    let is_unshared = |ip: &IpNetwork| {
        requests_bridge_address(record, *ip)
            && !other_services
                .iter()
                .any(|user| requests_bridge_address(user, *ip))
    };
    let mut to_remove = list_recorded_and_actual_addresses(ctx, claim, existing)?;
    to_remove.retain(is_unshared);
    bridge::addresses::remove_from_record_and_bridge(ctx, &claim.name, &to_remove)
}

/// Returns whether a service's options, which are stored as `option=value`, give its bridge `ip`.
fn requests_bridge_address(service: &ComposeServiceRecord, ip: IpNetwork) -> bool {
    service
        .raw_options
        .contains(&format!("bridge-address={ip}"))
}

/// Returns the addresses that only the bridge's record has, followed by those on the bridge.
fn list_recorded_and_actual_addresses(
    ctx: &Context,
    claim: &BridgeClaim,
    existing: &super::ObservedBridge,
) -> Result<Vec<IpNetwork>> {
    let config = bridge_record::find(ctx, &claim.name)?.and_then(|bridge| bridge.config);
    let recorded = config.map(|config| config.addresses).unwrap_or_default();
    let only_recorded = recorded
        .iter()
        .filter(|ip| !existing.addresses.contains(ip));
    Ok(only_recorded.chain(&existing.addresses).copied().collect())
}

/// Sets `leaving` in the service's stored record, which says that the service has been taken down.
/// Returns the updated record.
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
