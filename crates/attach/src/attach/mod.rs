//! The work behind `netpipe attach`, which gives a container a new network interface.
//!
//! A request only goes down: `locked_target` locks and recovers the target, `select` finds the
//! attachment that is meant, and `create` or `existing` does the work. A failure on the way is undone.

mod address_retry;
pub mod addresses;
pub mod batch;
pub mod compare;
mod create;
pub mod decision;
#[cfg(test)]
mod decision_tests;
pub mod draft;
mod dry_run;
mod existing;
mod extend;
mod facts;
mod gateway;
pub mod group;
mod guards;
mod host_snapshot;
pub mod host_target;
mod in_place;
mod link_checks;
mod locked_target;
pub mod managed_network;
pub mod named_options;
pub mod omitted_options;
pub mod open;
mod outcome;
pub mod pipework;
mod previous_container_links;
mod record_fields;
mod replace;
mod request;
mod select;
mod shared_probes;
mod surplus_warnings;
mod target_plan;
#[cfg(test)]
pub(crate) mod tests;
mod update;

pub use create::MAX_TXN_OPS;
pub use decision::AttachmentChangeMode;
pub use dry_run::{AttachDryRun, DryRunHost, dry_run_attach, dry_run_change};
pub use outcome::{AttachChangeKind, AttachOutcome};
pub use replace::restore_torn_down_attachment;
pub use request::{build_request, resolve_link_arg_as_network};
pub use shared_probes::SharedAddressProbeGuard;
pub use target_plan::add_planned_link_to_snapshot;

use std::time::Duration;

use crate::dhcp;
use create::create_attachment;
use existing::change_existing_attachment;
use locked_target::{LockedTarget, add_was_repaired_hint, lock_and_recover_target};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::neighbour_probe;
use netpipe_host::firewall_check;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::AttachRequest;
use open::{AttachTargetPair, open_target_for_change};
use previous_container_links::RemovedPreviousContainerLinks;
use select::select_attachment;

/// Attaches a target to a link, atomically and idempotently. `wait` is how long to wait for the
/// target to appear.
pub fn attach_target(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    let mode = AttachmentChangeMode::for_request_without_exact_flag(ctx, request);
    change_attachment(ctx, request, mode, wait)
}

/// Creates the attachment, or changes the existing one as far as `mode` allows.
pub fn change_attachment(
    ctx: &Context,
    request: &AttachRequest,
    mode: AttachmentChangeMode,
    wait: Option<Duration>,
) -> Result<AttachOutcome> {
    AttachOperation::new(ctx, mode).run(request, wait)
}

/// Attaches an engine's container and reuses the DHCP leases of `previous_run`, the just-removed
/// record of the container's previous run.
pub fn attach_with_previous_leases(
    ctx: &Context,
    request: &AttachRequest,
    previous_run: Option<&AttachmentRecord>,
) -> Result<AttachOutcome> {
    let mode = AttachmentChangeMode::for_request_without_exact_flag(ctx, request);
    let wait = None;
    AttachOperation { previous_run, ..AttachOperation::new(ctx, mode) }.run(request, wait)
}

/// One request on its way, with what its attempts pass on to each other.
struct AttachOperation<'a> {
    ctx: &'a Context,
    mode: AttachmentChangeMode,
    /// The record whose DHCP leases a new attachment may reuse.
    previous_run: Option<&'a AttachmentRecord>,
    bridge_was_recreated: bool,
    /// The request for a new link, if an attempt may have removed the old one.
    replacement: Option<AttachRequest>,
}

impl<'a> AttachOperation<'a> {
    fn new(ctx: &'a Context, mode: AttachmentChangeMode) -> Self {
        Self { ctx, mode, previous_run: None, bridge_was_recreated: false, replacement: None }
    }

    fn run(mut self, request: &AttachRequest, wait: Option<Duration>) -> Result<AttachOutcome> {
        let ctx = self.ctx;
        match self.attach_retrying_after_address_probes(request, wait) {
            Ok(outcome) => Ok(update_dns_and_restart_renewer(ctx, outcome)),
            Err(error) => {
                // The restored link needs its renewer again.
                if let Some(replacement) = &self.replacement {
                    dhcp::renewer_process::restart_renewer_after_failed_replace(ctx, replacement);
                }
                Err(prefix_error_with_attach_request(ctx, request, error))
            }
        }
    }

    /// An attempt that lacks the answers to address probes fails. They are then sent without the
    /// target's lock, and the attempt is repeated.
    fn attach_retrying_after_address_probes(
        &mut self,
        request: &AttachRequest,
        wait: Option<Duration>,
    ) -> Result<AttachOutcome> {
        let _address_locks = neighbour_probe::ahead::AddressLockScope::begin(self.ctx);
        loop {
            let result = self.lock_target_and_attempt_attach(request, wait);
            if result.is_ok() || !neighbour_probe::send_queued_address_probes(self.ctx)? {
                return result;
            }
        }
    }

    fn lock_target_and_attempt_attach(
        &mut self,
        request: &AttachRequest,
        wait: Option<Duration>,
    ) -> Result<AttachOutcome> {
        let ctx = self.ctx;
        let LockedTarget {
            locks: _locks,
            resolved_target,
            peer,
            request,
            records,
            bridge_was_recreated,
        } = lock_and_recover_target(ctx, request, wait)?;
        self.bridge_was_recreated |= bridge_was_recreated;

        let mut inherited_links = RemovedPreviousContainerLinks::default();
        let result =
            inherited_links.remove(ctx, &resolved_target, &request, records).and_then(|records| {
                self.create_or_change_attachment((&resolved_target, peer), &request, &records)
            });
        result.map_err(|error| {
            let error = inherited_links.restore(ctx, &resolved_target, error);
            let bridge = format!("the bridge `{}`", request.link.name);
            add_was_repaired_hint(error, self.bridge_was_recreated, &bridge)
        })
    }

    fn create_or_change_attachment(
        &mut self,
        targets: AttachTargetPair<'_>,
        request: &AttachRequest,
        records: &[AttachmentRecord],
    ) -> Result<AttachOutcome> {
        let Self { ctx, mode, .. } = *self;
        let record = select_attachment(request, records, mode)?;
        let mut open_target = open_target_for_change(ctx, targets, request, record, records)?;
        if let Some(record) = record {
            return change_existing_attachment(
                ctx,
                open_target,
                request,
                record,
                records,
                mode,
                &mut self.replacement,
            );
        }

        open_target.previous_record = self.previous_run.cloned().map(Box::new);
        let mut outcome = create_attachment(ctx, &mut open_target, request, records, None)?;
        surplus_warnings::warn_if_second_interface_on_same_link(
            ctx,
            request,
            &mut outcome,
            records,
        );
        Ok(outcome)
    }
}

fn prefix_error_with_attach_request(ctx: &Context, request: &AttachRequest, error: Error) -> Error {
    // Docker's driver protocol does not name the container, so there is no name that the user would
    // recognise.
    let target = if ctx.origin.is_link_left_on_host_for_engine() {
        "the container".to_owned()
    } else {
        format!("`{}`", request.target)
    };
    error.with_prefix(&format!("cannot attach {target} to `{}`", request.format_link_arg()))
}

fn update_dns_and_restart_renewer(ctx: &Context, mut outcome: AttachOutcome) -> AttachOutcome {
    crate::change::network_dns::set_up_nameservers(ctx, &mut outcome.record);

    // If the host itself has joined a network, its own firewall may block the inbound ports.
    if outcome.record.is_host_target() {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.collect_rules_blocking_host_inbound_ports(&outcome.record)
        });
    }

    let link_was_recreated =
        matches!(outcome.change, AttachChangeKind::Repaired | AttachChangeKind::Replaced)
            && outcome.changed_in_place.is_none();
    if outcome.record.leasing.keep_renewed
        && let Err(error) = dhcp::renewer_process::restart_renewer_if_missing(
            ctx,
            &outcome.record.owner,
            link_was_recreated,
        )
    {
        let warning = format!("no process renews its leases: {error}");
        outcome.warnings.push(warning);
    }

    outcome
}
