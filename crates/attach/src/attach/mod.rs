//! Attaches a target to a link: resolve → reserve → plan → exec → commit.

pub mod addresses;
pub mod batch;
pub mod compare;
pub mod draft;
mod dry_run;
mod exact;
mod extend;
mod gateway;
pub mod group;
mod host_snapshot;
pub mod host_target;
mod link_checks;
pub mod managed_network;
pub mod neighbour_mtu;
pub mod omitted_options;
pub mod open;
pub mod pipework;
mod previous_container_links;
mod request;
mod surplus_warnings;
#[cfg(test)]
mod tests;

pub use dry_run::{dry_run_attach, dry_run_with_given_networks};
pub use exact::{attach_dropping_omitted_settings, dry_run_exact_attach};
pub use request::{build_request, resolve_link_arg_as_network};

use std::time::Duration;

use ipnetwork::IpNetwork;

use crate::change::transaction::{self, PendingRecordAndNewIps};
use crate::change::{recover, remove, repair};
use crate::inspect::self_managed::has_container_moved_default_route;
use crate::link::veth;
use crate::services::{backend, service_labels};
use crate::{access, dhcp};
use compare::{AttachRequestDiff, already_attached_error, find_matching_attachment};
use extend::plan_address_additions;
use group::{OpenTargetWithRequests, ReplacedRecord};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_context::{Context, RequestOrigin};
use netpipe_host::address::neighbour_probe;
use netpipe_host::bridge::repair as bridge_repair;
use netpipe_host::firewall_check;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::{AddressConflict, MAX_CAS_ATTEMPTS};
use netpipe_spec::AttachRequest;
use netpipe_tenants::{ConvergeScope, services};
use open::open_target_for_requests;
use previous_container_links::run_with_inherited_links_removed;

/// The number of retries to restore a replaced attachment while the store is unreachable.
const MAX_RESTORE_RETRIES: u32 = 5;

const ACCESS_LABEL_HINT: &str = "give the container the label netpipe.in or netpipe.out, or change the network's \
                        default: netpipe network add NAME --in LIST";

const SERVICE_LABEL_HINT: &str = "give the container the label netpipe.service";

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttachChangeKind {
    Attached,
    Extended,
    Repaired,
    Replaced,
    /// Only its traffic shaping has changed.
    Reshaped,
    /// Only its access lists or its services have changed.
    Updated,
    Unchanged,
}

impl AttachChangeKind {
    /// Whether the link may have been created or recreated.
    pub fn is_new_link(self) -> bool {
        matches!(self, Self::Attached | Self::Repaired | Self::Replaced)
    }
}

#[derive(Debug)]
pub struct AttachOutcome {
    pub change: AttachChangeKind,
    pub record: AttachmentRecord,
    /// The replaced attachment's addresses that this one does not have.
    pub freed: Vec<IpNetwork>,
    pub warnings: Vec<String>,
    /// The previous record, if the link has stayed and only its settings were replaced.
    pub changed_in_place: Option<Box<AttachmentRecord>>,
}

impl AttachOutcome {
    pub fn new(change: AttachChangeKind, record: AttachmentRecord) -> Self {
        Self {
            change,
            record,
            freed: Vec::new(),
            warnings: Vec::new(),
            changed_in_place: None,
        }
    }

    /// Whether the previous link's lease holder may still be running, about to exit. A repair has
    /// already waited for it.
    pub fn may_have_stale_renewer(&self) -> bool {
        let is_held = self.change == AttachChangeKind::Repaired && self.record.leasing.held;
        self.change.is_new_link() && !is_held && self.changed_in_place.is_none()
    }
}

/// Attaches a target to a link, atomically and idempotently.
pub fn attach_target(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    let plugged = attach_or_update(ctx, request, wait, None);
    update_dns_and_restart_renewer(ctx, request, plugged)
}

/// Attaches an engine's container whose record of an earlier run was just removed, with its leases.
pub fn attach_with_previous_leases(
    ctx: &Context,
    request: &AttachRequest,
    earlier: Option<&AttachmentRecord>,
) -> Result<AttachOutcome> {
    update_dns_and_restart_renewer(ctx, request, attach_or_update(ctx, request, None, earlier))
}

/// Restarts the background lease holder of the new attachment, or of the restored one.
fn update_dns_and_restart_renewer(
    ctx: &Context,
    request: &AttachRequest,
    plugged: Result<AttachOutcome>,
) -> Result<AttachOutcome> {
    if plugged.is_err() && request.replace {
        dhcp::renewer_process::restart_after_failed_replace(ctx, request);
    }
    let mut outcome = plugged?;
    crate::change::resolv_conf::add_netpipe_nameserver(ctx, &mut outcome.record);
    // `status` reports the same, so an engine that fails now costs only this warning.
    let bypasses = access::bypass::find_bypass_warnings(ctx, &outcome.record);
    outcome.warnings.extend(bypasses.unwrap_or_default());
    if outcome.record.is_host_target() {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_host_inbound_ports(&outcome.record)
        });
    }
    let is_new = matches!(
        outcome.change,
        AttachChangeKind::Repaired | AttachChangeKind::Replaced
    ) && outcome.changed_in_place.is_none();
    if outcome.record.leasing.held
        && let Err(error) =
            dhcp::renewer_process::restart_if_needed(ctx, &outcome.record.owner, is_new)
    {
        let why = format!("no process renews its leases: {error}");
        outcome.warnings.push(why);
    }
    Ok(outcome)
}

fn attach_or_update(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
    earlier: Option<&AttachmentRecord>,
) -> Result<AttachOutcome> {
    with_locked_recovered_target(ctx, request, wait, |mut site, request, records| {
        site.earlier = earlier.cloned().map(Box::new);
        let mut outcome = create_update_or_replace(ctx, site, request, records)?;
        if matches!(ctx.origin, RequestOrigin::Typed(_)) {
            let warning = surplus_warnings::omitted_settings_kept_warning(
                ctx,
                request,
                &outcome.record,
                records,
            );
            outcome.warnings.extend(warning);
        }
        Ok(outcome)
    })
}

fn create_update_or_replace(
    ctx: &Context,
    mut open_target: OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Result<AttachOutcome> {
    let Some((record, difference)) = find_matching_attachment(request, records) else {
        return create_attachment(ctx, &mut open_target, request, records, None);
    };
    if !difference.is_satisfied() {
        let allowed = ctx.origin.reject_engine_managed_link(record);
        allowed.map_err(|error| match difference.lists {
            Some(_) => error.replace_hints(ACCESS_LABEL_HINT),
            None if difference.services.is_some() => error.replace_hints(SERVICE_LABEL_HINT),
            None => error,
        })?;
    }
    if difference.conflicts.is_empty() {
        return update_and_repair_in_place(
            ctx,
            &mut open_target,
            request,
            record,
            records,
            difference,
        );
    }
    remove::free_nic_if_gone_target_holds_it(ctx, &mut open_target, request)?;
    if !request.replace {
        return Err(already_attached_error(record, &difference));
    }
    replace_attachment(
        ctx,
        open_target,
        &build_replacement_request(request, record),
        record,
    )
}

/// The request that replaces an attachment, pinned to its interface.
fn build_replacement_request(request: &AttachRequest, record: &AttachmentRecord) -> AttachRequest {
    let mut request = compare::with_previous_access_lists(
        compare::with_previous_shape_and_security(request, record),
        record,
    );
    request.config.services = compare::compute_desired_services(&request, record);
    request.ifname = Some(record.owner.ifname.clone());
    request
}

/// Recreates the attachment that the request refers to, even if the request is only a subset of it.
pub fn recreate_attachment(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    let made = with_locked_recovered_target(ctx, request, wait, |mut site, request, records| {
        let Some((record, _)) = find_matching_attachment(request, records) else {
            return create_attachment(ctx, &mut site, request, records, None);
        };
        remove::free_nic_if_gone_target_holds_it(ctx, &mut site, request)?;
        replace_attachment(ctx, site, request, record)
    });
    update_dns_and_restart_renewer(ctx, request, made)
}

/// Locks, recovers and opens a request's target, and runs `work` with its records.
fn with_locked_recovered_target<T>(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
    work: impl FnOnce(OpenTarget<'_>, &AttachRequest, &[AttachmentRecord]) -> Result<T>,
) -> Result<T> {
    let target = if ctx.origin.leaves_link_on_host() {
        "the container".to_owned()
    } else {
        format!("`{}`", request.target)
    };
    with_error_context(
        &format!("cannot attach {target} to `{}`", request.format_link_arg()),
        || {
            // The repairs below come before the target is opened.
            ctx.require_supported_kernel()?;
            let (place, far, _locks) = veth::resolve_and_lock_targets(ctx, request, wait)?;
            let request = &veth::with_canonical_peer_name(request, far.as_ref());
            let records = recover::recover_pending_records(ctx, &place)?;
            let link = &request.link.name;
            let revived = bridge_repair::recreate_if_missing(ctx, link)?;
            netpipe_tenants::converge(ctx, ConvergeScope::ForRequest(request))?;
            recover::reclaim_abandoned_published_ports(ctx, &place.target, request)?;
            let done = run_with_inherited_links_removed(ctx, &place, request, records, |records| {
                work(
                    open_target_for_requests(ctx, &place, far, &[request], records)?,
                    request,
                    records,
                )
            });
            done.map_err(|error| {
                add_was_repaired_hint(error, revived, &format!("the bridge `{link}`"))
            })
        },
    )
}

/// Tells of a repair that came before a failure. It stays, as `check --repair` would make it too.
fn add_was_repaired_hint(error: Error, did: bool, what: &str) -> Error {
    if did {
        error.with_hint(format!(
            "{what} differed from its record, and has been repaired"
        ))
    } else {
        error
    }
}

/// Retries while other processes take the addresses that `auto` chose.
fn retry_on_address_conflict<T>(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    mut attempt: impl FnMut(&mut OpenTarget<'_>) -> Result<Result<T, AddressConflict>>,
) -> Result<T> {
    // No link is locked between attempts: freeing an address may need the same lock, and probes are
    // slow.
    while open_target.lost < MAX_CAS_ATTEMPTS {
        match attempt(open_target) {
            Ok(Ok(outcome)) => return Ok(outcome),
            Ok(Err(taken)) => free_conflicting_ip_or_fail(ctx, request, taken)?,
            Err(_) if neighbour_probe::send_queued_address_probes(ctx)? => continue,
            Err(_)
                if recover::reclaim_abandoned_addresses(
                    ctx,
                    &std::mem::take(&mut open_target.full),
                )? =>
            {
                continue;
            }
            Err(error) => return Err(error),
        }
        open_target.lost += 1;
    }
    Err(Error::failed("other processes keep taking the chosen addresses").with_hint("try again"))
}

/// Creates a new attachment, possibly in place of a removed one.
fn create_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
    replaced: Option<ReplacedRecord<'_>>,
) -> Result<AttachOutcome> {
    retry_on_address_conflict(ctx, open_target, request, |site| {
        let new = OpenTargetWithRequests {
            site,
            requests: &[request],
            records,
            replaced,
        };
        transaction::extract_only_attachment_result(group::create_attachments(
            ctx,
            vec![new],
            true,
        )?)
    })
}

/// Succeeds if a taken address is worth a retry: `auto` chose it, or a crashed netpipe on this host
/// had left it behind.
fn free_conflicting_ip_or_fail(
    ctx: &Context,
    request: &AttachRequest,
    conflict: AddressConflict,
) -> Result<()> {
    let given = request
        .static_ips_of_both_ends()
        .any(|ip| ip == conflict.ip);
    if !given || recover::try_free_abandoned_address(ctx, &conflict)? {
        return Ok(());
    }
    if conflict.held.holder.is_some()
        || conflict.held.service_name().is_some()
        || (conflict.held.is_engine_reservation() && ctx.origin.engine_network().is_none())
    {
        return Err(conflict.into());
    }
    match (&conflict.held.owner, request.reserved) {
        // The reservation changed concurrently.
        (None, true) => Ok(()),
        (None, false) => Err(Error::from(conflict).with_hint(
            "to use the reserved address, pass --reserved, or `reserved: true` in a topology",
        )),
        (Some(_), _) => Err(conflict.into()),
    }
}

/// Updates `named`, `unprobed` and `own_port_security` from a repeated request. Returns the record if it changed.
fn write_request_flags_to_store(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    let mut told = record.clone();
    if request.ifname.is_some() && !record.is_in_netns(ctx.boot_id()?, open_target.inside.cookie) {
        told.named = Some(true);
    }
    if request.is_from_pipework && told.pipework_for.is_some() {
        told.pipework_for = Some(open_target.place.container.clone().unwrap_or_default());
    }
    told.leasing.unprobed |= request.no_probe;
    if let Some(inherited) = &mut told.inherited {
        inherited.own_port_security |= request.port_security;
    }
    if told == *record {
        return Ok(None);
    }
    ctx.registry()?.update_attachment(record, &told)?;
    Ok(Some(told))
}

/// Changes an attachment that does not conflict with the request. Its access lists and services come first, so that
/// a link which is repaired or extended never has the earlier ones.
fn update_and_repair_in_place(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    mut difference: AttachRequestDiff,
) -> Result<AttachOutcome> {
    if !difference.changes_lists_or_services() {
        return repair_and_add_addresses(ctx, open_target, request, record, records, &difference);
    }
    let lists = difference.lists.take();
    let services = difference.services.take();
    let network = record.network.as_ref();
    let names = services.as_deref().unwrap_or_default();
    services::allocate::check_named_network_allows_backends(ctx, names, network)?;
    let new = services::allocate::find_missing_services(ctx, network, names)?;
    let mut updated = record.clone();
    let update = || {
        if let Some(lists) = lists {
            updated = access::set_access_lists_and_names(ctx, record, lists, |_| {})?;
        }
        if let Some(services) = &services {
            updated =
                service_labels::set_services_and_reply_routes(ctx, open_target, record, services)?;
        }
        let current = |one: &AttachmentRecord| {
            if one.owner == updated.owner {
                updated.clone()
            } else {
                one.clone()
            }
        };
        let records = Vec::from_iter(records.iter().map(current));
        repair_and_add_addresses(ctx, open_target, request, &updated, &records, &difference)
    };
    match update() {
        Ok(outcome) if outcome.change == AttachChangeKind::Unchanged => Ok(AttachOutcome {
            change: AttachChangeKind::Updated,
            ..outcome
        }),
        Ok(outcome) => Ok(outcome),
        Err(mut error) => {
            ctx.interrupt.clear_received_signal();
            if updated.backend != record.backend
                && let Err(why) = backend::roll_back_services_and_health(ctx, record)
            {
                error = error.with_hint(format!("the new services stay: {why}"));
            }
            if let Err(why) =
                access::set_access_lists_and_names(ctx, record, record.own_access_lists(), |_| {})
            {
                error = error.with_hint(format!("the new access lists stay: {why}"));
            }
            new.remove_if_unused(ctx);
            Err(error)
        }
    }
}

/// Repairs an existing attachment that does not conflict with the request, and adds what is
/// missing.
fn repair_and_add_addresses(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    difference: &AttachRequestDiff,
) -> Result<AttachOutcome> {
    let told = write_request_flags_to_store(ctx, open_target, request, record)?;
    let record = told.as_ref().unwrap_or(record);
    let repaired = repair::repair_attachment(
        ctx,
        open_target,
        record,
        records,
        repair::NetAdminRepairMode::Skip,
    )?;
    let record = repaired.as_ref().unwrap_or(record);
    if difference.is_satisfied() {
        let change = match repaired {
            Some(_) => AttachChangeKind::Repaired,
            None => AttachChangeKind::Unchanged,
        };
        return Ok(AttachOutcome::new(change, record.clone()));
    }
    retry_on_address_conflict(ctx, open_target, request, |site| {
        let extension = plan_address_additions(ctx, site, request, record, difference)?;
        ctx.probes.fail_and_schedule_if_pending()?;
        let reservation = PendingRecordAndNewIps {
            pending: &extension.pending,
            known: Some(record),
            fresh: extension.pending.adding.iter().map(|ip| ip.ip()).collect(),
        };
        let done = transaction::reserve_apply_and_commit_one(
            ctx,
            site,
            &extension.steps,
            reservation,
            None,
        )?;
        Ok(done.map(|record| AttachOutcome {
            warnings: extension.warnings,
            ..AttachOutcome::new(AttachChangeKind::Extended, record)
        }))
    })
    .map_err(|error| {
        add_was_repaired_hint(
            error,
            repaired.is_some(),
            &format!("`{}`", record.owner.ifname),
        )
    })
}

/// Takes the old attachment down and creates the new one; restores the old one on failure. One of
/// them is always recorded, and the old addresses stay reserved until the new one is complete.
fn replace_attachment(
    ctx: &Context,
    open_target: OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<AttachOutcome> {
    access::validate_access_lists(ctx, &request.access_lists(), request.network.as_ref()).map_err(
        |error| {
            if record.own_access_lists().is_empty() {
                return error;
            }
            error.with_hint("to drop the access lists, omit them and pass --exact")
        },
    )?;
    services::allocate::check_named_network_allows_backends(
        ctx,
        &request.services,
        request.network.as_ref(),
    )
    .map_err(|error| {
        if request.services == record.service_names() {
            error.with_hint("a replacement keeps the services; to leave them, pass --no-service")
        } else {
            error
        }
    })?;
    let keeps_own_default = has_container_moved_default_route(ctx, &open_target, record)?;
    let place = open_target.place;
    let far = open_target.far.map(|far| far.place);
    // The old attachment's far end may be in a third target.
    let _locks = ctx.lock_target_and_peer(record)?;
    let given_up = dhcp::find_leases_to_release(record, request);
    // Release the leases while the link can still send.
    let broken = remove::release_dhcp_leases_best_effort(
        ctx,
        TargetPresence::Here(place),
        record,
        &given_up,
    )
    .pop();
    let room = match broken {
        Some((_, error)) => Err(error),
        None => remove::tear_down_for_replacement(ctx, place, record),
    };
    let replaced = room.and_then(|leaving| {
        let mut others = ctx.registry()?.attachments_of_target(&place.target)?;
        others.retain(|other| other.owner != record.owner);
        let mut again = open_target_for_requests(ctx, place, far, &[request], &others)?;
        again.inside.is_self_managed = keeps_own_default;
        let replaced = ReplacedRecord {
            before: record,
            leaving: &leaving,
        };
        create_attachment(ctx, &mut again, request, &others, Some(replaced))
    });
    match replaced {
        Ok(outcome) => {
            crate::change::resolv_conf::remove_netpipe_dns_if_unreachable(ctx, record);
            let has = |ip: &&IpNetwork| {
                let mut held = outcome.record.all_addresses();
                held.any(|held| held.ip() == ip.ip())
            };
            let freed = record.all_addresses().filter(|ip| !has(ip));
            Ok(AttachOutcome {
                change: AttachChangeKind::Replaced,
                freed: freed.copied().collect(),
                ..outcome
            })
        }
        Err(error) => Err(match restore_with_retries(ctx, place, record) {
            Ok(()) => error.with_hint("the previous attachment has been restored"),
            Err(why) => error.with_hint(format!(
                "the previous attachment could not be restored ({why}); repair it: \
                 netpipe check {} --repair",
                place.target
            )),
        }),
    }
}

/// Restores the old attachment, retrying while the store is unreachable.
fn restore_with_retries(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    ctx.interrupt.clear_received_signal();
    let mut back = restore_torn_down_attachment(ctx, resolved_target, record);
    for _ in 0..MAX_RESTORE_RETRIES {
        let away = matches!(&back, Err(why) if why.kind() == ErrorKind::Unreachable);
        if !away || ctx.interrupt.sleep_for(Duration::from_secs(1)).is_err() {
            break;
        }
        back = restore_torn_down_attachment(ctx, resolved_target, record);
    }
    back
}

/// Restores an attachment, however much of it has been taken down.
pub fn restore_torn_down_attachment(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(now) = registry.attachment(&record.owner)? else {
        return Err(Error::failed("its record no longer exists"));
    };
    let mut site = OpenTarget::open_for_record(ctx, resolved_target, &now)?;
    let records = registry.attachments_of_target(&resolved_target.target)?;
    match repair::repair_attachment(
        ctx,
        &mut site,
        &now,
        &records,
        repair::NetAdminRepairMode::Restore,
    )? {
        None if now.is_unfinished() => registry.activate_attachment(&now).map(drop),
        _ => Ok(()),
    }
}
