//! Lets a Compose file declare host networking, which comes and goes with the project.
//!
//! A Compose service can name netpipe as its *provider*. Compose then starts no container for it,
//! but runs netpipe with the service's options. At `docker compose up`,
//! `ensure_service_network_objects` creates the declared bridge, network and tunnel (the
//! *objects*), and reserves addresses. At `docker compose down`, `remove_service_network_objects`
//! removes them.
//!
//! Suppose that the projects `shop` and `blog` both declare the bridge `br0`, and `shop` comes up
//! first. Each service's record has a *claim* on `br0`, and the claim of `shop` says that the
//! bridge was created for it. When `shop` goes down, that role passes to `blog`, whose `down` then
//! removes the bridge. If containers are still attached at that point, the record stays, marked as
//! `leaving`, until the last detach or `netpipe gc` finishes the job. For users other than this
//! host's services, see `object_claims`.
//!
//! A command can be killed at any point, so the next one may find the service's record in any of
//! these states:
//!
//! - *Up*: the service has come up completely.
//! - *Pending*: its `up` has not completed.
//! - *Leaving*: its `down` has begun, or had to leave an object that is in use.
//! - In an *edit*, which is an `up` that changes the service's options. The record's `edit` holds
//!   the new options until that ends.
//!
//! A pending or leaving record is called *unfinished*.
//!
//! One lock per host, the claims lock, covers every change that this module makes, so services that
//! Compose starts in parallel see each other's complete records.

mod address_selection;
mod down;
mod edit;
mod up;

pub use down::ComposeDownOutcome;
pub use edit::{OptionParserAndNetworkUpdater, has_changed_options};
pub use up::ComposeUpOutcome;

use crate::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, lock_all_claims_on_host,
};
use netpipe_base::{Error, Result};
use netpipe_context::messages::with_error_context;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{linux_bridge, ovs_bridge};
use netpipe_host::ovs_port_owner;
use netpipe_registry::compose::{BridgeClaim, ComposeServiceRecord, NetworkAndIp};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::keys;
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, RecordState};
use netpipe_spec::{ComposeName, DeclaredNetworkResources, IfName};

/// Creates the objects that a service declares and that are still missing, and applies changed
/// options.
///
/// # Errors
/// Returns a conflict if an object belongs to someone else, or if attachments cannot follow the
/// changed options. A failed change is rolled back.
pub fn ensure_service_network_objects(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    with_error_context(&format!("cannot bring up `{project}/{service}`"), || {
        let _lock = lock_all_claims_on_host(ctx)?;
        let existing = match find_service_or_reject_other_netns(ctx, project, service)? {
            Some(record) => clean_up_interrupted_command(ctx, updater, record, declared)?,
            None => None,
        };
        // If the service exists with other options, change its objects to match the new ones.
        if let Some(existing) = &existing
            && has_changed_options(existing, declared)
        {
            return edit::apply_changed_options_or_roll_back(ctx, updater, existing, declared);
        }

        // Resolve alternative link names only for a new service: a running service keeps the names
        // with which it came up.
        let declared = match &existing {
            Some(_) => declared.clone(),
            None => resolve_link_altnames(ctx, declared.clone())?,
        };
        up::create_missing_network_objects(ctx, existing.as_ref(), project, service, &declared)
    })
}

/// Cleans up after an interrupted `up` or `down` of a Compose service. Returns the service's record
/// if it still exists.
///
/// Does nothing if that command had the same options as `declared`.
fn clean_up_interrupted_command(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    record: ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<Option<ComposeServiceRecord>> {
    let latest_options = record.edit.as_ref().unwrap_or(&record.raw_options);
    // If the user asks for the same options again, this `up` simply completes whatever is missing.
    if *latest_options == declared.raw_options {
        return Ok(Some(record));
    }

    // The options differ. If the service's `up` or `down` did not complete, take it down first.
    // Then undo any interrupted change of options in what remains.
    let remaining = if record.is_unfinished() {
        take_down_unfinished_service(ctx, &record)?
    } else {
        Some(record)
    };
    let Some(record) = remaining else {
        return Ok(None);
    };
    edit::restore_options_after_killed_edit(ctx, updater, record).map(Some)
}

/// Removes what a service has left whose `up` or `down` did not complete. Returns its record if an
/// object is still in use.
fn take_down_unfinished_service(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Option<ComposeServiceRecord>> {
    // Once the record is marked as leaving, signals no longer cancel the removal.
    let uninterruptible = ctx.to_uninterruptible();
    let leaving = down::mark_service_record_for_removal(ctx, record)?;
    down::delete_unused_objects_and_record(&uninterruptible, &leaving)?;
    find_service_record(ctx, &record.project, &record.service)
}

/// Restores the options that a service had before a killed command began to change them. Returns
/// whether there was an interrupted change.
pub fn undo_interrupted_edit(
    ctx: &Context,
    updater: &dyn OptionParserAndNetworkUpdater,
    listed_record: &ComposeServiceRecord,
) -> Result<bool> {
    let _lock = lock_all_claims_on_host(ctx)?;
    let record =
        find_service_or_reject_other_netns(ctx, &listed_record.project, &listed_record.service)?;
    // Under the lock, the change of options may turn out to have ended. Also skip a service whose
    // `up` or `down` did not complete, because it has no working state to return to.
    let Some(record) = record.filter(|record| record.edit.is_some() && !record.is_unfinished())
    else {
        return Ok(false);
    };

    edit::restore_options_after_killed_edit(ctx, updater, record)?;
    crate::sync_nat_with_host_routing(ctx);
    Ok(true)
}

/// Returns `declared` with each bridge's alternative name replaced by the bridge's canonical name.
fn resolve_link_altnames(
    ctx: &Context,
    mut declared: DeclaredNetworkResources,
) -> Result<DeclaredNetworkResources> {
    if let Some(bridge) = &mut declared.bridge {
        bridge.link.name = ctx.canonical_link_name(&bridge.link.name)?;
    }

    if let Some((_, spec)) = &mut declared.network
        && let Some(name) = &mut spec.bridge
    {
        *name = ctx.canonical_link_name(name)?;
    }
    if let Some(spec) = &mut declared.tunnel
        && let Some(name) = &mut spec.bridge
    {
        *name = ctx.canonical_link_name(name)?;
    }
    Ok(declared)
}

/// Releases a service's objects, and removes those of which it is the last user. An object that is
/// in use stays until it is free.
///
/// # Errors
/// Fails if an object cannot be removed. Repeating the command continues with that object.
pub fn remove_service_network_objects(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<ComposeDownOutcome> {
    with_error_context(&format!("cannot take down `{project}/{service}`"), || {
        let _lock = lock_all_claims_on_host(ctx)?;
        let Some(record) = find_service_or_reject_other_netns(ctx, project, service)? else {
            return Ok(ComposeDownOutcome::default());
        };

        // This is the last point at which a signal cancels the command.
        ctx.interrupt.fail_if_interrupted()?;
        let leaving = down::mark_service_record_for_removal(ctx, &record)?;
        down::delete_unused_objects_and_record(&ctx.to_uninterruptible(), &leaving)
    })
}

pub fn find_service_record(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Option<ComposeServiceRecord>> {
    let key = keys::compose_service_key(&ctx.host, project, service);
    ctx.registry()?.get_record(&key)
}

/// Returns the addresses that are reserved for a service.
pub fn list_reserved_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<NetworkAndIp>> {
    let Some(claim) = &record.network else {
        return Ok(Vec::new());
    };
    let reservations = ctx.registry()?.compose_reservations(record, &claim.name)?;
    Ok(reservations
        .iter()
        .map(|(ip, _)| NetworkAndIp::new(&claim.name, *ip))
        .collect())
}

/// Returns the objects that [`remove_service_network_objects()`] would try to remove.
pub fn list_objects_down_would_remove(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<NetworkBridgeOrTunnelName>> {
    let mut usage_reader = ObjectUsageReader::new(ctx);
    let mut objects = Vec::new();
    for (object, is_creator) in object_claims::network_objects_of_compose_service(record) {
        let usage = usage_reader.read_usage(&object)?;
        if usage.is_removed_when_released_by(&record.into(), is_creator) {
            objects.push(object);
        }
    }
    Ok(objects)
}

/// Returns the records of all Compose services on this host, and warns about each unreadable
/// record.
pub fn list_services_of_all_projects(ctx: &Context) -> Result<Vec<ComposeServiceRecord>> {
    let mut records = Vec::new();
    for record in ctx.registry()?.list_compose_records()? {
        match record {
            Ok(record) => records.push(record),
            Err(error) => ctx.warn(error.to_string()),
        }
    }
    Ok(records)
}

/// Removes the objects that stopped Compose services left behind because the objects were in use.
/// Runs after a detach.
pub fn delete_all_stopped_service_leftovers(ctx: &Context) -> Result<()> {
    let records = ctx.registry()?.list_compose_records()?;
    // `flatten` skips the unreadable records.
    for record in records.into_iter().flatten() {
        if record.leaving {
            delete_stopped_service_leftovers(&ctx.to_uninterruptible(), &record)?;
        }
    }
    Ok(())
}

/// Removes the unused objects that a stopped service or a killed command has left behind.
///
/// Returns true only if this call has removed the service's record, because none of its objects is
/// still in use. `listed_record` was read without the lock, so the record is read again.
pub fn delete_stopped_service_leftovers(
    ctx: &Context,
    listed_record: &ComposeServiceRecord,
) -> Result<bool> {
    let _lock = lock_all_claims_on_host(ctx)?;
    let Some(record) = ctx
        .registry()?
        .get_record::<ComposeServiceRecord>(&listed_record.key())?
    else {
        return Ok(false);
    };
    // Leave the service alone if it has come up since it was listed, or if its objects are in
    // another network namespace of this host.
    if !record.is_unfinished() || ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? {
        return Ok(false);
    }

    let leaving_record = down::mark_service_record_for_removal(ctx, &record)?;
    let outcome =
        down::delete_unused_objects_and_record(&ctx.to_uninterruptible(), &leaving_record)?;
    Ok(outcome.still_in_use.is_empty())
}

/// Returns a service's record. Fails if the service is up in another network namespace of this
/// host, which the record identifies by its boot ID and the namespace's cookie.
fn find_service_or_reject_other_netns(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Option<ComposeServiceRecord>> {
    match find_service_record(ctx, project, service)? {
        Some(record) if ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? => Err(
            Error::conflict("it is up in another network namespace of this host")
                .with_hint("take it down from there: `docker compose down`"),
        ),
        record => Ok(record),
    }
}

/// The interface index of a bridge whose index is not known. The kernel's indexes start at 1.
const UNKNOWN_INDEX: u32 = 0;

/// The current state of a Linux or Open vSwitch bridge on the host.
#[derive(Debug)]
pub(super) struct ObservedBridge {
    /// The bridge's interface index, or `UNKNOWN_INDEX`.
    pub index: u32,
    /// Whether netpipe created the bridge.
    pub is_created_by_netpipe: bool,
    /// Whether the bridge is marked as permanent. A bridge that netpipe created without this mark
    /// is removed with its last port.
    pub is_permanent: bool,
    pub addresses: Vec<ipnetwork::IpNetwork>,
    pub ports: Vec<String>,
}

/// Looks up the bridge that `claim` names. Returns `None` if it does not exist.
pub(super) fn find_claimed_bridge(
    ctx: &Context,
    claim: &BridgeClaim,
) -> Result<Option<ObservedBridge>> {
    if claim.ovs {
        let existing = ovs_bridge::find(ctx, &claim.name)?;
        return Ok(existing.map(|existing| ObservedBridge {
            // ovs-vswitchd recreates the link at each start, so the index identifies nothing.
            index: UNKNOWN_INDEX,
            is_created_by_netpipe: ovs_port_owner::is_netpipe_bridge(&existing.bridge),
            is_permanent: existing.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK),
            addresses: existing
                .addresses
                .iter()
                .map(|address| address.ip)
                .collect(),
            ports: existing
                .bridge
                .ports_except_local()
                .map(|port| port.name.clone())
                .collect(),
        }));
    }

    let existing = linux_bridge::find(ctx, &claim.name)?;
    Ok(existing.map(|existing| ObservedBridge {
        index: existing.link.index,
        is_created_by_netpipe: linux_bridge::is_created_by_netpipe(&existing.link)
            // A bridge that a killed command has created but not yet given netpipe's link alias
            // counts as netpipe's too.
            || linux_bridge::is_half_created(ctx, &existing.link, &claim.name),
        is_permanent: existing.link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK),
        addresses: existing
            .addresses
            .iter()
            .map(|address| address.ip)
            .collect(),
        ports: existing
            .ports
            .iter()
            .map(|port| port.name.clone())
            .collect(),
    }))
}

pub(super) fn is_ifname_used_on_host(ctx: &Context, name: &IfName) -> Result<bool> {
    Ok(links::find(&mut ctx.open_host_netlink()?, name)?.is_some())
}

/// Returns whether the existing bridge is the very one that was created for this service.
///
/// The user may have deleted that bridge and created another with the same name. The label by which
/// netpipe recognises its bridges does not name the service, so the interface index and the boot ID
/// decide.
pub(super) fn is_bridge_created_by_service(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    bridge: &ObservedBridge,
) -> Result<bool> {
    if !claim.created || !bridge.is_created_by_netpipe {
        return Ok(false);
    }
    if claim.ovs {
        // Skip the boot ID check: Open vSwitch's database survives a reboot.
        return Ok(true);
    }

    // An `up` that was killed, whether it was the first or changed the options, may have created
    // the bridge without recording its index.
    let is_up_unfinished = record.state == RecordState::Pending || record.edit.is_some();
    let is_index_unrecorded = claim.index == UNKNOWN_INDEX && is_up_unfinished;
    // An interface index identifies a bridge just within one boot, so both have to match.
    Ok(record.boot_id == ctx.boot_id()? && (is_index_unrecorded || claim.index == bridge.index))
}

/// Returns this host's Compose services that are not going down, other than the service in
/// `record`. Skips unreadable records.
pub(super) fn list_other_active_services_on_host(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<ComposeServiceRecord>> {
    Ok(ctx
        .registry()?
        .list_compose_records()?
        .into_iter()
        .flatten()
        .filter(|other| !other.leaving && other.qualified_name() != record.qualified_name())
        .collect())
}
