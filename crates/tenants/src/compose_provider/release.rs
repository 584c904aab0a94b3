//! Ends a service's use of its objects and reserved addresses. `object_claims` decides which objects go.
//!
//! An object that must go, but is in use, stays in the service's record until a detach or `gc` tries again.

use super::claims::{self, find_claimed_bridge};
use crate::object_claims::{
    ObjectUsageReader, ObjectUser, SharedObjectName, release_and_delete_if_last_user,
};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::bridge::{self, bridge_record};
use netpipe_registry::compose::{ComposeServiceRecord, NetworkClaim};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::guard::{Guard, GuardSetter};
use netpipe_spec::{IfName, NetworkName};

#[derive(Debug, Default)]
pub struct ComposeReleaseOutcome {
    /// A description of each object and reserved address that was removed.
    pub removed: Vec<String>,
    /// A message for each object that is still in use and will be removed later.
    pub still_in_use: Vec<String>,
    /// A message for each reserved address that was handed over to the attachment that uses it.
    pub handed_over: Vec<String>,
}

/// Releases everything that a service has, and deletes its record unless an object is still in use. No
/// signal interrupts this.
pub fn release_all_resources_of_service(
    ctx: &Context,
    mut record: ComposeServiceRecord,
) -> Result<ComposeReleaseOutcome> {
    let ctx = &ctx.to_uninterruptible();
    if !record.leaving {
        record.leaving = true;
        super::save_service_record(ctx, &record)?;
        fault_injection::inject_if_due("the mark of the removal")?;
    }

    let mut remaining = record.clone();
    let outcome = release_selected_service_resources(ctx, &mut remaining, |_| true)?;
    if outcome.still_in_use.is_empty() {
        ctx.registry()?.delete_record(&record)?;
        fault_injection::inject_if_due("the commit")?;
    } else {
        super::save_service_record(ctx, &remaining)?;
    }
    Ok(outcome)
}

/// Releases the objects for which `is_dropped` holds, and takes them out of `record`, except those that
/// are still in use. The caller saves the record.
pub fn release_selected_service_resources(
    ctx: &Context,
    record: &mut ComposeServiceRecord,
    is_dropped: impl Fn(&SharedObjectName) -> bool,
) -> Result<ComposeReleaseOutcome> {
    let mut objects = claims::list_claims_in_removal_order(ctx, record)?;
    objects.retain(|(object, _)| is_dropped(object));

    let mut outcome = ComposeReleaseOutcome::default();
    for (object, _) in &objects {
        if let SharedObjectName::Network(name) = object {
            release_reserved_addresses(ctx, record, name, &mut outcome)?;
        }
    }

    for (object, is_creator) in objects {
        match release_claim_and_delete_if_unused(ctx, record, &object, is_creator) {
            Ok(true) => outcome.removed.push(object.to_string()),
            Ok(false) => {}
            Err(error) if error.kind() == ErrorKind::Conflict => {
                outcome.still_in_use.push(error.to_string());
                continue;
            }
            Err(error) => return Err(error),
        }
        fault_injection::inject_if_due("a removal")?;
        match object {
            SharedObjectName::Bridge(_) => record.bridge = None,
            SharedObjectName::Network(_) => record.network = None,
            SharedObjectName::Tunnel(_) => record.tunnel = None,
        }
    }
    Ok(outcome)
}

/// Lists the objects that go when the service releases them, in that order.
pub fn list_resources_deleted_on_release(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<SharedObjectName>> {
    let mut usage_reader = ObjectUsageReader::new(ctx);
    let mut objects = Vec::new();
    for (object, is_creator) in claims::list_claims_in_removal_order(ctx, record)? {
        let usage = usage_reader.read_usage(&object)?;
        if usage.is_removed_when_released_by(&record.into(), is_creator) {
            objects.push(object);
        }
    }
    Ok(objects)
}

/// Returns whether the release has removed the object, and a conflict if the object is still in use.
fn release_claim_and_delete_if_unused(
    ctx: &Context,
    record: &ComposeServiceRecord,
    object: &SharedObjectName,
    is_creator: bool,
) -> Result<bool> {
    let user = ObjectUser::from(record);
    let read_usage = || ObjectUsageReader::new(ctx).read_usage(object);
    match object {
        SharedObjectName::Tunnel(name) => {
            // An edit replaces a tunnel, and a failed `up` removes its new one, whoever is on the bridge.
            let was_up = record.tunnel.iter().any(|claim| claim.encap.is_some());
            if record.leaving
                && was_up
                && read_usage()?.is_removed_when_released_by(&user, is_creator)
            {
                refuse_tunnel_removal_if_bridge_used(ctx, name)?;
            }
        }
        SharedObjectName::Bridge(_) => {
            // Only services record which addresses they need.
            let others = read_usage()?.users_besides(&user);
            let is_service = |other: &ObjectUser| matches!(other, ObjectUser::Provider { .. });
            if !others.is_empty() && others.iter().all(is_service) {
                remove_unshared_bridge_addresses(ctx, record, &others)?;
            }
        }
        SharedObjectName::Network(_) => {
            if let Some(reason) = explain_if_others_restricted_network(ctx, record)?
                && read_usage()?.is_removed_when_released_by(&user, is_creator)
            {
                return Err(Error::conflict(reason));
            }
        }
    }
    release_and_delete_if_last_user(ctx, object, &user, is_creator)
}

/// Says why the service's network must stay, if somebody else has guarded it. The next `up` would create
/// it again without the guard.
pub fn explain_if_others_restricted_network(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Option<String>> {
    let Some(NetworkClaim { name, spec, .. }) = &record.network else {
        return Ok(None);
    };
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(None);
    };

    let is_of_others = |guard: &Guard| match network.guard_setters.get(*guard) {
        _ if *guard == Guard::Exit || network.spec.is_guard_an_allow_any_access_list(*guard) => {
            false
        }
        Some(setter) => *setter != GuardSetter::ComposeProvider,
        None => !spec.has_same_value_for_guard_option(*guard, &network.spec),
    };
    let mut guard = network
        .spec
        .list_security_guards_that_are_set()
        .find(is_of_others)
        .map(|guard| guard.to_string());

    // A provider sets neither an exit nor a limit, and both go with the tenant's last network.
    let has_limit = network.rate.is_some() || network.max_connections.is_some();
    if guard.is_none() && (has_limit || network.spec.exit.is_some()) {
        let mut others = registry.networks()?;
        others.retain(|(other, spec)| other != name && spec.tenant == network.spec.tenant);
        let kind = if has_limit { "limit" } else { "exit" };
        guard = others.is_empty().then(|| format!("its tenant's {kind}"));
    }

    Ok(guard.map(|guard| {
        format!(
            "network `{name}`, because somebody else has set {guard}; to remove it now: {}",
            command!("netpipe network del", name)
        )
    }))
}

fn refuse_tunnel_removal_if_bridge_used(ctx: &Context, name: &IfName) -> Result<()> {
    let bridge = ctx.registry()?.tunnel(name)?.and_then(|tunnel| tunnel.bridge);
    match bridge {
        Some(bridge) if ctx.is_link_used_by_any_attachment(&bridge)? => {
            Err(Error::conflict(format!(
                "tunnel `{name}`, because attachments use its bridge `{bridge}`; to remove it now: {}",
                command!("netpipe tunnel del", name)
            )))
        }
        _ => Ok(()),
    }
}

/// Frees a service's reserved addresses. One that an attachment uses is freed with that attachment.
fn release_reserved_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    network: &NetworkName,
    outcome: &mut ComposeReleaseOutcome,
) -> Result<()> {
    let registry = ctx.registry()?;
    for (ip, _) in registry.list_compose_reserved_addresses(record, network)? {
        let Some(freed) = registry.free_compose_reservation(record, network, ip)? else {
            continue;
        };

        let description = format!("address {ip} of {network}");
        match freed.owner {
            Some(AttachmentId { target, ifname, .. }) => {
                let message = format!("{description}, to `{ifname}` of `{target}`");
                outcome.handed_over.push(message);
            }
            None => outcome.removed.push(description),
        }
        fault_injection::inject_if_due("a removal")?;
    }
    Ok(())
}

/// Removes from the service's bridge the addresses that it has requested, and none of `other_users` has.
fn remove_unshared_bridge_addresses(
    ctx: &Context,
    record: &ComposeServiceRecord,
    other_users: &[ObjectUser],
) -> Result<()> {
    let Some(claim) = &record.bridge else {
        return Ok(());
    };
    let Some(observed) = find_claimed_bridge(ctx, claim)? else {
        return Ok(());
    };
    if !claims::is_bridge_deleted_with_last_service(ctx, claim)? {
        return Ok(());
    }

    let services = ctx.registry()?.list_compose_records()?;
    let mut others = Vec::from_iter(services.into_iter().flatten());
    others.retain(|other| other_users.contains(&other.into()));

    let config = bridge_record::find(ctx, &claim.name)?.and_then(|bridge| bridge.config);
    let mut addresses = observed.addresses;
    addresses.extend(config.into_iter().flat_map(|config| config.addresses));
    addresses.sort();
    addresses.dedup();
    addresses.retain(|ip| {
        let option = format!("bridge-address={ip}");
        record.has_recorded_or_pending_option(&option)
            && !others.iter().any(|other| other.has_recorded_or_pending_option(&option))
    });
    bridge::addresses::remove_from_record_and_bridge(ctx, &claim.name, &addresses)
}
