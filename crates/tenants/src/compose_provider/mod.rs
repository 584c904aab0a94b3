//! netpipe as a Compose provider: `up` creates a bridge, a network, a tunnel and reserved
//! addresses, and `down` removes them.
//!
//! Services may share a bridge, a network or a tunnel. Each service's record lists the objects that
//! it uses (its claims), and which of them were created for it. A service that goes down transfers
//! those to another user; the last one removes them. If an object is still in use then, usually by
//! attachments, the record stays as `leaving` until the last detach or `gc` removes both.
//!
//! Objects may have other users than this host's services: see [`crate::object_claims`].
//!
//! One lock per host covers all of this, so services that Compose starts in parallel see each
//! other's complete records.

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
use netpipe_host::bridge::{linux_bridge, ovs_bridge, ovs_port_owner};
use netpipe_registry::compose::{BridgeClaim, ComposeServiceRecord, NetworkAndIp};
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::keys;
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, RecordState};
use netpipe_spec::{ComposeName, DeclaredNetworkResources, IfName};

/// Creates the objects that a service requests, or those that are missing, and applies edited options.
///
/// # Errors
/// A conflict if an object belongs to someone else, or if attachments cannot follow an edit.
/// After any other error nothing is changed.
pub fn ensure_service_network_objects(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    project: &ComposeName,
    service: &ComposeName,
    wanted: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    with_error_context(&format!("cannot bring up `{project}/{service}`"), || {
        let _lock = lock_all_claims_on_host(ctx)?;
        let known = match find_service_or_reject_other_netns(ctx, project, service)? {
            Some(record) => undo_unfinished_operation(ctx, support, record, wanted)?,
            None => None,
        };
        if let Some(known) = known
            .as_ref()
            .filter(|known| has_changed_options(known, wanted))
        {
            return edit::apply_changed_options_or_roll_back(ctx, support, known, wanted);
        }

        // A running service keeps the link names with which it came up.
        let wanted = match &known {
            Some(_) => wanted.clone(),
            None => resolve_link_altnames(ctx, wanted.clone())?,
        };
        up::create_missing_network_objects(ctx, known.as_ref(), project, service, &wanted)
    })
}

/// Removes or undoes what `down` or a killed `up` with other options has left. Returns the record if it remains.
fn undo_unfinished_operation(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    record: ComposeServiceRecord,
    wanted: &DeclaredNetworkResources,
) -> Result<Option<ComposeServiceRecord>> {
    if *record.edit.as_ref().unwrap_or(&record.asked) == wanted.asked {
        return Ok(Some(record));
    }

    let mut remaining = Some(record.clone());
    if record.is_unfinished() {
        down::delete_unused_objects_and_record(
            &ctx.to_uninterruptible(),
            &down::mark_service_record_for_removal(ctx, &record)?,
        )?;
        remaining = find_service_record(ctx, &record.project, &record.service)?;
    }
    remaining
        .map(|record| edit::restore_options_after_killed_edit(ctx, support, record))
        .transpose()
}

/// Returns a service to the options that it had before a killed edit. Returns whether there was such an edit.
pub fn undo_interrupted_edit(
    ctx: &Context,
    support: &dyn OptionParserAndNetworkUpdater,
    seen: &ComposeServiceRecord,
) -> Result<bool> {
    let _lock = lock_all_claims_on_host(ctx)?;
    let record = find_service_or_reject_other_netns(ctx, &seen.project, &seen.service)?;
    let Some(record) = record.filter(|record| record.edit.is_some() && !record.is_unfinished())
    else {
        return Ok(false);
    };
    edit::restore_options_after_killed_edit(ctx, support, record)?;
    crate::sync_nat_with_host_routing(ctx);
    Ok(true)
}

/// A service's request with alternative link names replaced by the recorded ones.
fn resolve_link_altnames(
    ctx: &Context,
    mut wanted: DeclaredNetworkResources,
) -> Result<DeclaredNetworkResources> {
    if let Some(bridge) = &mut wanted.bridge {
        bridge.link.name = ctx.canonical_link_name(&bridge.link.name)?;
    }
    let network = wanted.network.iter_mut();
    let named = network.filter_map(|(_, spec)| spec.bridge.as_mut());
    let tunnel = wanted.tunnel.iter_mut();
    for name in named.chain(tunnel.filter_map(|spec| spec.bridge.as_mut())) {
        *name = ctx.canonical_link_name(name)?;
    }
    Ok(wanted)
}

/// Removes the objects created for a service. Objects in use stay until they are free.
///
/// # Errors
/// A part could not be removed. The same command continues from there.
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
        // The last point at which a signal cancels the command.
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

/// The addresses reserved for a service.
pub fn list_reserved_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<NetworkAndIp>> {
    let Some(claim) = &record.network else {
        return Ok(Vec::new());
    };
    let all = ctx.registry()?.compose_reservations(record, &claim.name)?;
    let key = |(ip, _): &(std::net::IpAddr, _)| NetworkAndIp::new(&claim.name, *ip);
    Ok(all.iter().map(key).collect())
}

/// The objects that [`remove_service_network_objects()`] would remove.
pub fn list_objects_down_would_remove(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<NetworkBridgeOrTunnelName>> {
    let mut query = ObjectUsageReader::new(ctx);
    let mut objects = Vec::new();
    for (object, made) in object_claims::network_objects_of_compose_service(record) {
        if query
            .read_usage(&object)?
            .is_removed_when_released_by(&record.into(), made)
        {
            objects.push(object);
        }
    }
    Ok(objects)
}

/// The services of projects on this host, with a warning for each unreadable record.
pub fn list_services_of_all_projects(ctx: &Context) -> Result<Vec<ComposeServiceRecord>> {
    let mut all = Vec::new();
    for record in ctx.registry()?.list_compose_records()? {
        match record {
            Ok(record) => all.push(record),
            Err(error) => ctx.warn(error.to_string()),
        }
    }
    Ok(all)
}

/// Removes objects that stopped services left because they were in use. Called after a detach.
pub fn delete_all_stopped_service_leftovers(ctx: &Context) -> Result<()> {
    for record in ctx
        .registry()?
        .list_compose_records()?
        .into_iter()
        .flatten()
    {
        if record.leaving {
            delete_stopped_service_leftovers(&ctx.to_uninterruptible(), &record)?;
        }
    }
    Ok(())
}

/// Removes what a service that is down, or a command that was killed, has left and nothing uses.
/// Returns whether all of it is gone now.
pub fn delete_stopped_service_leftovers(
    ctx: &Context,
    seen: &ComposeServiceRecord,
) -> Result<bool> {
    let _lock = lock_all_claims_on_host(ctx)?;
    let Some(record) = ctx
        .registry()?
        .get_record::<ComposeServiceRecord>(&seen.key())?
    else {
        return Ok(false);
    };
    if !record.is_unfinished() || ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? {
        return Ok(false);
    }
    let left = down::mark_service_record_for_removal(ctx, &record)?;
    Ok(
        down::delete_unused_objects_and_record(&ctx.to_uninterruptible(), &left)?
            .stays
            .is_empty(),
    )
}

/// A service's record; an error if it belongs to another network namespace of this host.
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
        known => Ok(known),
    }
}

#[derive(Debug)]
pub(super) struct ObservedBridge {
    /// The interface index; zero if it is unknown.
    pub index: u32,
    pub ours: bool,
    /// Whether it is permanent; other bridges are removed with their last port.
    pub stays: bool,
    pub addresses: Vec<ipnetwork::IpNetwork>,
    pub ports: Vec<String>,
}

pub(super) fn find_claimed_bridge(
    ctx: &Context,
    claim: &BridgeClaim,
) -> Result<Option<ObservedBridge>> {
    if claim.ovs {
        let found = ovs_bridge::find(ctx, &claim.name)?;
        return Ok(found.map(|found| ObservedBridge {
            // ovs-vswitchd recreates the link at each start, so the index identifies nothing.
            index: 0,
            ours: ovs_port_owner::is_netpipe_bridge(&found.bridge),
            stays: found.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK),
            addresses: found.addresses.iter().map(|one| one.ip).collect(),
            ports: found
                .bridge
                .ports_except_local()
                .map(|one| one.name.clone())
                .collect(),
        }));
    }
    let found = linux_bridge::find(ctx, &claim.name)?;
    Ok(found.map(|found| ObservedBridge {
        index: found.link.index,
        ours: linux_bridge::is_created_by_netpipe(&found.link)
            || linux_bridge::is_half_created(ctx, &found.link, &claim.name),
        stays: found.link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK),
        addresses: found.addresses.iter().map(|one| one.ip).collect(),
        ports: found.ports.iter().map(|one| one.name.clone()).collect(),
    }))
}

pub(super) fn is_ifname_used_on_host(ctx: &Context, name: &IfName) -> Result<bool> {
    Ok(links::find(&mut ctx.open_host_netlink()?, name)?.is_some())
}

/// Whether the existing bridge is the one created for this record. A bridge's mark names no
/// service, so the interface index and the boot id decide.
pub(super) fn is_bridge_created_by_service(
    ctx: &Context,
    record: &ComposeServiceRecord,
    claim: &BridgeClaim,
    found: &ObservedBridge,
) -> Result<bool> {
    if !claim.made || !found.ours {
        return Ok(false);
    }
    if claim.ovs {
        // Open vSwitch's database survives a reboot.
        return Ok(true);
    }
    let unknown =
        claim.index == 0 && (record.state == RecordState::Pending || record.edit.is_some());
    Ok(record.boot_id == ctx.boot_id()? && (unknown || claim.index == found.index))
}

/// The other services of this host that are up.
pub(super) fn list_other_active_services_on_host(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<ComposeServiceRecord>> {
    let all = ctx
        .registry()?
        .list_compose_records()?
        .into_iter()
        .flatten();
    let other = |one: &ComposeServiceRecord| {
        !one.leaving && one.qualified_name() != record.qualified_name()
    };
    Ok(all.filter(other).collect())
}
