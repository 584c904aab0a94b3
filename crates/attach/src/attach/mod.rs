//! The work behind `netpipe attach`, which gives a container a new network interface.
//!
//! Under the target's lock, `change_attachment` selects the attachment that the request refers to,
//! lets `decision` choose an action, and carries it out. A failure on the way is undone.

pub mod addresses;
pub mod batch;
pub mod compare;
pub mod decision;
#[cfg(test)]
mod decision_tests;
pub mod draft;
mod dry_run;
mod extend;
mod facts;
mod gateway;
pub mod group;
mod guards;
mod host_snapshot;
pub mod host_target;
mod in_place;
mod link_checks;
pub mod managed_network;
pub mod named_options;
pub mod omitted_options;
pub mod open;
pub mod pipework;
mod previous_container_links;
mod record_fields;
mod replace;
mod request;
mod select;
mod shared_probes;
mod surplus_warnings;
#[cfg(test)]
pub(crate) mod tests;
mod update;

pub use decision::ChangeMode;
pub use dry_run::{AttachDryRun, DryRunHost, dry_run_attach, dry_run_change};
pub use replace::restore_torn_down_attachment;
pub use request::{build_request, resolve_link_arg_as_network};
pub use shared_probes::SharedProbes;

use std::time::Duration;

use ipnetwork::IpNetwork;

use crate::access::labels;
use crate::change::update::is_link_in_target;
use crate::change::{recover, remove, transaction};
use crate::dhcp;
use crate::link::veth;
use crate::services::backend;
use compare::diff_request_against_record;
use decision::{AttachAction, AttachDecision, AttachmentFacts, decide_change};
use group::{AttachBatchMode, OpenTargetWithRequests, ReplacedRecord};
use host_snapshot::HostLinksAndNetworks;
use netpipe_base::{Error, Result};
use netpipe_context::locks::HostLinksByName;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_host::address::neighbour_probe;
use netpipe_host::bridge::repair as bridge_repair;
use netpipe_host::firewall_check;
use netpipe_registry::ReservationOutcome;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::{AddressConflict, MAX_CAS_ATTEMPTS};
use netpipe_spec::AttachRequest;
use netpipe_spec::guard::GuardSetter;
use netpipe_tenants::ConvergeScope;
use open::{TargetAndPeer, open_target_for_change};
use previous_container_links::run_with_inherited_links_removed;
use replace::replace_attachment;
use select::select_attachment;

const ACCESS_LABEL_HINT: &str = "give the container the label netpipe.in or netpipe.out, or change the network's default: \
     netpipe network add NAME --in LIST";

const SERVICE_LABEL_HINT: &str = "give the container the label netpipe.service";

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttachChangeKind {
    Attached,
    /// Addresses or DHCP leases were added to the existing link.
    Extended,
    /// The kernel state differed from the record, and was restored.
    Repaired,
    /// The link was recreated with other settings, or its settings were replaced in place.
    Replaced,
    /// The attachment's traffic shaping changed, and possibly its access lists.
    Reshaped,
    /// The attachment's access lists or services changed, or a command has changed other settings in
    /// place.
    Updated,
    Unchanged,
}

impl AttachChangeKind {
    /// Returns whether the link may have been created or recreated.
    pub fn is_new_link(self) -> bool {
        matches!(self, Self::Attached | Self::Repaired | Self::Replaced)
    }
}

#[derive(Debug)]
pub struct AttachOutcome {
    pub change: AttachChangeKind,
    pub record: AttachmentRecord,
    /// The addresses that the replaced attachment had and the new attachment does not have.
    pub freed: Vec<IpNetwork>,
    pub warnings: Vec<String>,
    /// The corrected differences that a command prints.
    pub differences: Vec<String>,
    /// The previous record, if the existing link was kept and only its settings were replaced.
    pub changed_in_place: Option<Box<AttachmentRecord>>,
}

impl AttachOutcome {
    pub fn new(change: AttachChangeKind, record: AttachmentRecord) -> Self {
        Self {
            change,
            record,
            freed: Vec::new(),
            warnings: Vec::new(),
            differences: Vec::new(),
            changed_in_place: None,
        }
    }

    /// Returns whether the previous link's DHCP renewer may still be running, about to exit. A
    /// repair has already waited for that renewer to exit.
    pub fn may_have_stale_renewer(&self) -> bool {
        let renewer_was_awaited =
            self.change == AttachChangeKind::Repaired && self.record.leasing.keep_renewed;
        self.change.is_new_link() && !renewer_was_awaited && self.changed_in_place.is_none()
    }
}

/// Attaches a target to a link, atomically and idempotently. `wait` is how long to wait for the
/// target to appear.
pub fn attach_target(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    let mode = ChangeMode::for_plain_request(ctx, request);
    change_attachment(ctx, request, mode, wait)
}

/// Creates the attachment, or changes the existing one as far as `mode` allows.
pub fn change_attachment(
    ctx: &Context,
    request: &AttachRequest,
    mode: ChangeMode,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    let previous_run = None;
    lock_target_and_attach(ctx, request, mode, wait, previous_run)
}

/// Attaches an engine's container and reuses the DHCP leases of `previous_run`, the just-removed
/// record of the container's previous run.
pub fn attach_with_previous_leases(
    ctx: &Context,
    request: &AttachRequest,
    previous_run: Option<&AttachmentRecord>,
) -> Result<AttachOutcome> {
    let mode = ChangeMode::for_plain_request(ctx, request);
    let wait = None;
    lock_target_and_attach(ctx, request, mode, wait, previous_run)
}

fn update_dns_and_restart_renewer(ctx: &Context, mut outcome: AttachOutcome) -> AttachOutcome {
    crate::change::network_dns::set_up_nameservers(ctx, &mut outcome.record);

    // If the host itself has joined a network, its own firewall may block the inbound ports.
    if outcome.record.is_host_target() {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_host_inbound_ports(&outcome.record)
        });
    }

    let link_was_recreated =
        matches!(outcome.change, AttachChangeKind::Repaired | AttachChangeKind::Replaced)
            && outcome.changed_in_place.is_none();
    if outcome.record.leasing.keep_renewed
        && let Err(error) =
            dhcp::renewer_process::restart_if_needed(ctx, &outcome.record.owner, link_was_recreated)
    {
        let warning = format!("no process renews its leases: {error}");
        outcome.warnings.push(warning);
    }

    outcome
}

/// `previous_run` is the record whose DHCP leases a new attachment may reuse.
fn lock_target_and_attach(
    ctx: &Context,
    request: &AttachRequest,
    mode: ChangeMode,
    wait: Option<Duration>,
    previous_run: Option<&AttachmentRecord>,
) -> Result<AttachOutcome> {
    let mut replacement = None;
    let result = with_locked_recovered_target(ctx, request, wait, |targets, request, records| {
        let record = select_attachment(request, records, mode)?;
        let mut open_target = open_target_for_change(ctx, targets, request, record, records)?;
        let Some(record) = record else {
            open_target.previous_record = previous_run.cloned().map(Box::new);
            let mut outcome = create_attachment(ctx, &mut open_target, request, records, None)?;
            surplus_warnings::warn_of_old_interface(ctx, request, &mut outcome, records);
            return Ok(outcome);
        };

        let host_snapshot = match mode {
            ChangeMode::Extend => HostLinksAndNetworks::default(),
            _ => HostLinksAndNetworks::read(ctx, HostLinksByName::new())?,
        };
        let facts = read_facts(ctx, &open_target, request, record, &host_snapshot, mode)?;
        let decision = decide_unless_engine_manages(ctx, request, record, &facts, mode)?;
        if matches!(decision.action, AttachAction::ChangeInPlace | AttachAction::Recreate) {
            replacement = Some(decision.desired.clone());
        }

        let mut outcome = carry_out(ctx, open_target, request, record, records, decision, mode)?;
        if mode == ChangeMode::Exact && !ctx.origin.is_from_engine() {
            backend::remove_services_left_by_backends(ctx, [(record, &outcome.record)]);
        } else {
            surplus_warnings::warn_of_kept_addresses(ctx, request, record, &mut outcome);
        }
        Ok(outcome)
    });

    // The restored link needs its renewer again.
    if let (Err(_), Some(replacement)) = (&result, &replacement) {
        dhcp::renewer_process::restart_after_failed_replace(ctx, replacement);
    }
    Ok(update_dns_and_restart_renewer(ctx, result?))
}

fn read_facts<'n>(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    host_snapshot: &'n HostLinksAndNetworks,
    mode: ChangeMode,
) -> Result<AttachmentFacts<'n>> {
    // An extension depends on none of the facts, and an engine may be waiting for it.
    if mode == ChangeMode::Extend {
        return Ok(AttachmentFacts {
            requester: ctx.origin.guard_setter(),
            ..AttachmentFacts::default()
        });
    }

    let mut facts = AttachmentFacts::read(ctx, request, record, &host_snapshot.networks);
    facts.is_link_missing = !is_link_in_target(ctx, open_target, record)?;
    let lists = labels::read_access_lists(ctx, open_target.resolved_target)?;
    facts.label_lists = record.applicable_lists(lists, facts.find_network(record));
    Ok(facts)
}

/// Decides the change, and refuses it if only the link's engine may make it.
fn decide_unless_engine_manages(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachmentFacts<'_>,
    mode: ChangeMode,
) -> Result<AttachDecision> {
    let decision = decide_change(request, record, facts, mode);
    let changes_nothing = matches!(&decision, Ok(decision) if decision.difference.is_satisfied());
    if (mode == ChangeMode::Exact || !changes_nothing)
        && let Err(error) = ctx.origin.reject_engine_managed_link(record)
    {
        let difference = diff_request_against_record(request, record);
        return Err(if mode == ChangeMode::Exact {
            error.with_hint("to add another interface, pass -i with a new name")
        } else if request.names_access_lists() {
            error.replace_hints(ACCESS_LABEL_HINT)
        } else if difference.services.is_some() {
            error.replace_hints(SERVICE_LABEL_HINT)
        } else {
            error.with_hint(
                "then connect it again with the new setting, such as `network connect --alias \
                 NAME` or `--ip IP`",
            )
        });
    }
    decision
}

/// `records` are all attachments of the target, including `record`.
fn carry_out(
    ctx: &Context,
    mut open_target: OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    decision: AttachDecision,
    mode: ChangeMode,
) -> Result<AttachOutcome> {
    let differences = decision.list_printed_reasons(mode);
    let is_command = ctx.origin.guard_setter() == GuardSetter::Command;
    let change = match (decision.replaces_settings(), is_command) {
        (true, false) => AttachChangeKind::Replaced,
        (false, _) if !decision.difference.addresses.is_empty() => AttachChangeKind::Extended,
        _ => AttachChangeKind::Updated,
    };
    // A file, or a hook that replaces another, takes the attachment over with its settings.
    let takes_over = change == AttachChangeKind::Replaced && mode != ChangeMode::Set;
    let AttachDecision { action, mut desired, difference, .. } = decision;

    if !matches!(action, AttachAction::ChangeInPlace | AttachAction::Recreate) {
        let mut request = request.clone();
        request.guard_setters = desired.guard_setters;
        let outcome = update::repair_and_extend(
            ctx,
            &mut open_target,
            &request,
            record,
            records,
            difference,
        )?;
        return Ok(AttachOutcome { differences, ..outcome });
    }

    let topology = if takes_over {
        ctx.origin.topology_name().cloned()
    } else {
        desired.at_start.clone_from(&record.at_start);
        record.topology.clone()
    };
    let mut outcome = None;
    if action == AttachAction::ChangeInPlace {
        let input = in_place::InPlaceChange {
            request: &desired,
            before: record,
            records,
            topology: topology.as_ref(),
        };
        outcome = in_place::try_change_in_place(ctx, &mut open_target, input, change)?;
    }
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            // The attempt may have repaired the link, and so have changed its record.
            let stored = ctx.registry()?.attachment(&record.owner)?;
            let origin = topology.map_or_else(|| ctx.origin.clone(), RequestOrigin::Topology);
            remove::free_nic_if_gone_target_holds_it(ctx, &mut open_target, &desired)?;
            let old_record = stored.as_ref().unwrap_or(record);
            replace_attachment(&ctx.for_origin(origin), open_target, &desired, old_record)?
        }
    };

    if record.at_start.is_some() && is_command {
        ctx.warn(
            "the container's device or label defines this interface, and applies again at its \
             next start"
                .to_owned(),
        );
    }
    Ok(AttachOutcome { differences, ..outcome })
}

/// Locks the request's target, gets it and the host into a known state, and then runs `work` with
/// the target, the other target of a veth pair, and the target's records.
///
/// That means recovering the records that a crash has left unfinished, and repairing what the
/// request needs on the host. An error gets the prefix "cannot attach ...". If `work` fails with
/// probes to send, they are sent without the lock, and it runs again.
fn with_locked_recovered_target<T>(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
    mut work: impl FnMut(TargetAndPeer<'_>, &AttachRequest, &[AttachmentRecord]) -> Result<T>,
) -> Result<T> {
    // Docker's driver protocol does not name the container, so there is no name that the user would
    // recognise.
    let target = if ctx.origin.leaves_link_on_host() {
        "the container".to_owned()
    } else {
        format!("`{}`", request.target)
    };
    let error_prefix = format!("cannot attach {target} to `{}`", request.format_link_arg());
    let link = &request.link.name;
    let mut bridge_was_recreated = false;
    let mut attempt = || {
        // Check the kernel now, because the repairs below run before the target is opened.
        ctx.require_supported_kernel()?;
        // For a veth pair between two targets, `peer` is locked too.
        let (resolved_target, peer, _locks) = veth::resolve_and_lock_targets(ctx, request, wait)?;
        let request = &veth::with_canonical_peer_name(request, peer.as_ref());
        let records = recover::recover_pending_records(ctx, &resolved_target)?;

        bridge_was_recreated |= bridge_repair::recreate_if_missing(ctx, &request.link.name)?;
        netpipe_tenants::converge(ctx, ConvergeScope::ForRequest(request))?;
        recover::reclaim_abandoned_published_ports(ctx, &resolved_target.target, request)?;

        let run = |records: &[AttachmentRecord]| work((&resolved_target, peer), request, records);
        let result = run_with_inherited_links_removed(ctx, &resolved_target, request, records, run);
        result.map_err(|error| {
            add_was_repaired_hint(error, bridge_was_recreated, &format!("the bridge `{link}`"))
        })
    };

    let attempt_until_probed = || loop {
        let result = attempt();
        if result.is_ok() || !neighbour_probe::send_queued_address_probes(ctx)? {
            return result;
        }
    };
    with_error_context(&error_prefix, || {
        neighbour_probe::ahead::with_address_locks(ctx, attempt_until_probed)
    })
}

/// A repair is not rolled back after a failure, because `check --repair` would make it too.
fn add_was_repaired_hint(error: Error, was_repaired: bool, object: &str) -> Error {
    if was_repaired {
        error.with_hint(format!("{object} differed from its record, and has been repaired"))
    } else {
        error
    }
}

/// When the probes that an attempt has queued are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeTiming {
    UnderTargetLock,
    /// Targets share lock files, so a wait under the lock could hold up another target's probe.
    AfterUnlocking,
}

/// Runs `attempt` until it has reserved its addresses, and retries it in three cases:
///
/// - A chosen address was taken. Such retries are limited to `MAX_CAS_ATTEMPTS`.
/// - The attempt queued address probes. They are sent first, unless `timing` leaves that to the caller.
/// - The pool was full, and abandoned addresses could be freed.
fn retry_on_address_conflict<T>(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    timing: ProbeTiming,
    mut attempt: impl FnMut(&mut OpenTarget<'_>) -> Result<ReservationOutcome<T>>,
) -> Result<T> {
    // No link lock is held between attempts: freeing an address may need that lock, and address
    // probes are slow.
    while open_target.auto_address_retries < MAX_CAS_ATTEMPTS {
        match attempt(open_target) {
            Ok(ReservationOutcome::Reserved(outcome)) => return Ok(outcome),
            Ok(ReservationOutcome::AddressInUse(conflict)) => {
                fail_unless_conflict_is_retryable(ctx, request, *conflict)?;
            }
            Err(error) => {
                let has_probes = !ctx.probes.scheduled.borrow().is_empty();
                if has_probes && timing == ProbeTiming::AfterUnlocking {
                    return Err(error);
                }
                // The attempt may have failed only because it needs the result of an address probe.
                // Send the queued probes, and retry if there were any.
                if neighbour_probe::send_queued_address_probes(ctx)? {
                    continue;
                }

                // A full pool may contain addresses that a crashed process left behind. Free those,
                // and retry.
                let exhausted_networks = std::mem::take(&mut open_target.exhausted_networks);
                if recover::reclaim_abandoned_addresses(ctx, &exhausted_networks)? {
                    continue;
                }
                return Err(error);
            }
        }
        open_target.auto_address_retries += 1;
    }

    Err(Error::failed("other processes keep taking the chosen addresses").with_hint("try again"))
}

/// Creates a new attachment. `replaced` is the removed attachment that it replaces, if any.
fn create_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
    replaced: Option<ReplacedRecord<'_>>,
) -> Result<AttachOutcome> {
    // A replacement and `pipework` may have removed links, which a failure would restore.
    let timing = if replaced.is_some() || request.is_from_pipework {
        ProbeTiming::UnderTargetLock
    } else {
        ProbeTiming::AfterUnlocking
    };
    retry_on_address_conflict(ctx, open_target, request, timing, |open_target| {
        let target =
            OpenTargetWithRequests { open_target, requests: &[request], records, replaced };
        let outcome = group::create_attachments(ctx, vec![target], AttachBatchMode::Unbatched)?;
        transaction::extract_only_attachment_result(outcome)
    })
}

/// Fails with the address conflict, unless another attempt may succeed.
///
/// That is the case if `auto` chose the address, or if a crashed netpipe process on this host had
/// left the address allocated and it could be freed. With `--reserved`, a concurrent change to the
/// address's reservation is retried too.
fn fail_unless_conflict_is_retryable(
    ctx: &Context,
    request: &AttachRequest,
    conflict: AddressConflict,
) -> Result<()> {
    let is_static = request.static_ips_of_both_ends().any(|ip| ip == conflict.ip);
    // If netpipe chose the address, the next attempt chooses another. An address that the user
    // asked for is worth another attempt if a crash had left it behind and it is free now.
    if !is_static || recover::try_free_abandoned_address(ctx, &conflict)? {
        return Ok(());
    }

    // Fail if the address belongs to the host, a service or another attachment. An engine's
    // reservation counts as taken too, unless the request comes from an engine.
    let existing = &conflict.existing;
    let belongs_to_host_or_service =
        existing.host_link.is_some() || existing.service_name().is_some();
    let is_reserved_for_engine =
        existing.is_engine_reservation() && ctx.origin.engine_network().is_none();
    if belongs_to_host_or_service || is_reserved_for_engine || existing.owner.is_some() {
        return Err(conflict.into());
    }

    // The address has no owner, so it is a reservation.
    if request.reserved {
        // The request may use the reservation, so the conflict came from a concurrent change.
        return Ok(());
    }
    Err(Error::from(conflict).with_hint(
        "to use the reserved address, pass --reserved, or `reserved: true` in a topology",
    ))
}
