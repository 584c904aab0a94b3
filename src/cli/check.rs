//! The `netpipe check` command, which compares the host with netpipe's records and can repair the
//! differences.
//!
//! In an outcome, `diff.lines` describes the drift. `diff.remedy` is set if anything needs doing,
//! which for the record of an unfinished command is the case even without lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::output_view::AttachmentView;
use super::{RunCommand, needs_root};
use netpipe_attach::access;
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, RequestOrigin, StoreAccessMode};
use netpipe_observe::health::HealthReport;
use netpipe_reconcile::{DriftRemedy, ObjectKind, ObjectReconcileOutcome, ReconcileScope};
use netpipe_spec::TargetArg;
use netpipe_tenants::exit::diagnose;
use netpipe_topology::hooks::{self, SyncReport};

/// Check that the host's networks match netpipe's records, and optionally repair them
///
/// The exit status is 1 if anything differs or a record is unreadable. --repair restores missing
/// links, even after a restart gave the container a new network namespace. --repair also records
/// links that have netpipe's mark but no record. An address with two owners is reported but not
/// repaired.
///
/// A container with NET_ADMIN, such as a VPN client, manages its own interfaces and routes. Only the
/// host's side of its links is checked and repaired, unless you pass --inside.
///
/// An access list that refers to a name or network that the tenant does not have causes only a
/// warning. So does a tenant's exit that this host cannot use.
///
/// Without TARGET and --host, `check` also warns about each other problem that `netpipe status`
/// shows, such as an unreachable host. These warnings do not change the exit status.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe check
  netpipe check web --repair
  netpipe check --host --repair")]
pub struct CheckDriftCommand {
    /// Check only the attachments of this target
    target: Option<TargetArg>,
    /// Check only the host's bridges, ports, tunnels and direct routes, and the host's own
    /// attachments to networks
    #[arg(long, conflicts_with = "target")]
    host: bool,
    /// Restore everything that differs from the records
    #[arg(long)]
    repair: bool,
    /// Include the inside of containers with NET_ADMIN; --repair then undoes their own changes, even
    /// a VPN's default route
    #[arg(long, conflicts_with = "host")]
    inside: bool,
}

impl RunCommand for CheckDriftCommand {
    fn store_access(&self) -> StoreAccessMode {
        if !self.repair {
            return StoreAccessMode::Read;
        }

        // A repair should work even while the store, the database of records, is unreachable. Both
        // of the following modes then use this host's local copy of the records.
        if self.host {
            // Use a timeout: the boot waits for `check --host --repair`, and the network or the
            // store's members may not be up yet.
            StoreAccessMode::restore_access_mode_with_timeout(
                netpipe_context::records::STORE_TIMEOUT_AT_BOOT,
            )
        } else {
            StoreAccessMode::RESTORE
        }
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let target = match &self.target {
            Some(arg) => Some(ctx.resolve_single_local_target(&ctx.resolve_target_arg(arg)?)?),
            None => None,
        };
        let scope = match &target {
            Some(target) => ReconcileScope::Target(target),
            None if self.host => ReconcileScope::Host,
            None => ReconcileScope::All,
        };

        let mut outcomes = Vec::new();
        let result = self.check_until_containers_settle(ctx, scope, out, &mut outcomes);
        outcomes.retain(|outcome| should_list_object_in_check_output(outcome, scope));
        outcomes.sort_by_key(|outcome| display_rank(outcome.kind));

        if let Err(error) = result {
            // Finished repairs are not undone, so the user must learn of them.
            outcomes.retain(is_repaired);
            if outcomes.is_empty() {
                return Err(error);
            }
            self.print_outcomes(ctx, &outcomes, out);
            return Err(error.with_hint("the listed repairs stay; repeat the command for the rest"));
        }

        // What an ordinary user may not read is not drift.
        let mut lines = outcomes.iter().flat_map(|outcome| &outcome.diff.lines);
        if let Some(line) =
            lines.find(|line| needs_root::is_permission_error_of_non_root_user(line))
        {
            return Err(Error::failed(line));
        }

        self.print_outcomes(ctx, &outcomes, out);
        self.warn_of_other_problems(ctx, scope, out);

        // The boot runs this before the network manager has finished, and the agent does the rest.
        if self.host && self.repair && is_all_drift_waiting_for_host_link_or_ip(&outcomes) {
            out.set_exit_status(1);
            return Ok(());
        }

        // A repair of everything also covers Compose containers that started after their project's
        // netpipe commands had run.
        let hooks_result = if self.repair && matches!(scope, ReconcileScope::All) {
            rerun_recorded_compose_hooks(ctx, out)
        } else {
            Ok(())
        };
        // If drift remains and the Compose hooks have failed too, return the error about the drift.
        self.require_no_drift(&outcomes).and(hooks_result)
    }
}

const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
const SETTLE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl CheckDriftCommand {
    /// Checks or repairs `scope`. While a container is starting or stopping and nothing has been
    /// repaired, retries for at most `SETTLE_TIMEOUT`.
    fn check_until_containers_settle(
        &self,
        ctx: &Context,
        scope: ReconcileScope<'_>,
        out: &ConsolePrinter,
        outcomes: &mut Vec<ObjectReconcileOutcome>,
    ) -> Result<()> {
        // The progress bar is created at the first callback, when the total is known.
        let progress_bar = std::cell::OnceCell::new();
        let progress = |position, total| {
            let progress_bar = progress_bar.get_or_init(|| out.progress_bar(total, "checking"));
            progress_bar.set_position(position as u64);
        };
        let check_ctx = if self.inside {
            ctx.clone_with_request_origin(RequestOrigin::CheckInside)
        } else {
            ctx.clone()
        };
        let run_check = |outcomes: &mut _| {
            netpipe_reconcile::check_or_repair_scope(
                &check_ctx,
                scope,
                self.repair,
                progress,
                outcomes,
            )
        };

        let mut result = run_check(outcomes);
        let retry_timer =
            ctx.interrupt.new_interruptible_retry_timer(SETTLE_TIMEOUT, SETTLE_RETRY_INTERVAL);
        while result.is_ok() && should_retry(outcomes) && retry_timer.sleep_before_retry()? {
            result = run_check(outcomes);
        }

        if let Some(progress_bar) = progress_bar.get() {
            progress_bar.finish_and_clear();
        }
        result
    }

    fn print_outcomes(
        &self,
        ctx: &Context,
        outcomes: &[ObjectReconcileOutcome],
        out: &ConsolePrinter,
    ) {
        let rows: Vec<Value> =
            outcomes.iter().map(|outcome| self.object_drift_to_json(ctx, outcome)).collect();
        out.print_json(&rows);
        for outcome in outcomes {
            print_object_drift(outcome, out);
        }
    }

    /// Warns of problems that are not differences from the records, and that do not change the exit
    /// status.
    fn warn_of_other_problems(
        &self,
        ctx: &Context,
        scope: ReconcileScope<'_>,
        out: &ConsolePrinter,
    ) {
        let target = match scope {
            ReconcileScope::Target(target) => Some(target),
            _ => None,
        };

        // An access list such as `--in '5432 from api'` may name a client that its tenant does not
        // have.
        if !self.host {
            let warnings = access::find_unknown_access_list_name_warnings(ctx, target);
            for warning in warnings.iter().flatten() {
                out.print_warning(&warning.text);
            }
        }

        // Warn of the other problems that `netpipe status` shows, such as a closed firewall or
        // another host that is down.
        if matches!(scope, ReconcileScope::All) {
            let messages = HealthReport::collect_problem_messages(ctx);
            // After a signal, the messages only say which checks it has stopped.
            if ctx.interrupt.fail_if_interrupted().is_err() {
                return;
            }
            for message in messages {
                out.print_warning(&message);
            }
        }

        if target.is_none() {
            // `None` selects all tenants. Errors are ignored, because these are only warnings.
            let reports = diagnose::diagnose_exits_on_this_host(ctx, None).unwrap_or_default();
            for fault in reports.iter().flat_map(|report| &report.faults) {
                out.print_warning(&fault.format_warning());
            }
        }
    }

    /// Returns one object's row of the `--json` output. Its `repaired` field is null if no repair
    /// was attempted.
    fn object_drift_to_json(&self, ctx: &Context, outcome: &ObjectReconcileOutcome) -> Value {
        let fields = match outcome.object.attachment_record() {
            Some(record) => json!(AttachmentView::from(record)),
            None => outcome.object.json_id_fields(),
        };
        let mut row = json!({ "host": ctx.host });
        for (name, value) in fields.as_object().into_iter().flatten() {
            row[name] = value.clone();
        }

        let repaired = match &outcome.repair {
            Some(result) => Some(result.is_ok()),
            // An unreadable record cannot be repaired, so `--repair` reports a failure for it
            // although nothing was attempted.
            None if self.repair && is_record_unreadable(outcome) => Some(false),
            None => None,
        };
        row["drift"] = json!(outcome.diff.lines);
        row["repaired"] = json!(repaired);
        row
    }

    fn require_no_drift(&self, outcomes: &[ObjectReconcileOutcome]) -> Result<()> {
        let drifted: Vec<_> =
            outcomes.iter().filter(|outcome| has_unrepaired_drift(outcome)).collect();
        if drifted.is_empty() {
            return Ok(());
        }

        let count = drifted.len();
        let total = outcomes.len();
        let kinds = format_checked_object_kinds(outcomes);
        let mut error =
            Error::failed(format!("{count} of {total} {kinds} differ from the records"));

        let remedies: BTreeSet<_> =
            drifted.iter().filter_map(|outcome| outcome.diff.remedy.as_ref()).collect();
        if remedies.contains(&DriftRemedy::Repair) {
            error = error.with_hint(self.repair_hint(&drifted));
        }
        for hint in hints_for_remedies_except_repair(&remedies) {
            error = error.with_hint(hint);
        }
        Err(error)
    }

    fn repair_hint(&self, drifted: &[&ObjectReconcileOutcome]) -> &'static str {
        if !self.repair && self.inside {
            return "the same command with --repair restores them";
        }
        if !self.repair {
            return "`netpipe check --repair` restores them";
        }

        // The repair was attempted, and has failed.
        if drifted.iter().any(|outcome| outcome.kind == ObjectKind::Attachment) {
            "fix the problem reported for each item, or remove the attachment with \
             `netpipe detach TARGET IFNAME`"
        } else {
            "fix the problem reported for each item; the agent then repairs it"
        }
    }
}

fn has_unrepaired_drift(outcome: &ObjectReconcileOutcome) -> bool {
    !outcome.diff.lines.is_empty() && !is_repaired(outcome)
}

/// Returns whether drift remains, and all of it waits for a link or an address of the host.
fn is_all_drift_waiting_for_host_link_or_ip(outcomes: &[ObjectReconcileOutcome]) -> bool {
    let mut drifted = outcomes.iter().filter(|outcome| has_unrepaired_drift(outcome)).peekable();
    drifted.peek().is_some()
        && drifted.all(|outcome| {
            outcome.diff.awaits_address || matches!(outcome.diff.remedy, Some(DriftRemedy::Wait(_)))
        })
}

/// Returns the hints for all remedies but `Repair`. The first hint is a single `docker start`
/// command for all stopped containers, if there are any.
fn hints_for_remedies_except_repair(remedies: &BTreeSet<&DriftRemedy>) -> Vec<String> {
    let mut stopped_containers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut other_hints = Vec::new();
    for remedy in remedies {
        match remedy {
            DriftRemedy::Repair => {}
            DriftRemedy::Start(program, Some(name)) => {
                stopped_containers.entry(*program).or_default().push(name.as_str());
            }
            _ => other_hints.extend(remedy.hint()),
        }
    }

    let mut hints = Vec::new();
    for (program, names) in stopped_containers {
        hints.extend(DriftRemedy::Start(program, Some(names.join(" "))).hint());
    }
    hints.extend(other_hints);
    hints
}

fn is_repaired(outcome: &ObjectReconcileOutcome) -> bool {
    matches!(outcome.repair, Some(Ok(())))
}

/// Returns whether to repeat the check because a container is starting or stopping.
///
/// The check is never repeated after a successful repair, because the second check would not report
/// that repair.
fn should_retry(outcomes: &[ObjectReconcileOutcome]) -> bool {
    let is_unsettled = outcomes.iter().any(ObjectReconcileOutcome::is_docker_starting_or_stopping);
    is_unsettled && !outcomes.iter().any(is_repaired)
}

/// Returns whether to list an object. Any object is listed if it needs a remedy. Otherwise:
///
/// - The container engines' files (`Devices`) and the records themselves: not listed.
/// - Bridges, NAT and tenants' routers: listed, unless the user has asked about one target.
/// - Everything else in the scope, such as attachments and tunnels: listed.
fn should_list_object_in_check_output(
    outcome: &ObjectReconcileOutcome,
    scope: ReconcileScope<'_>,
) -> bool {
    let is_requested = match outcome.kind {
        ObjectKind::Devices | ObjectKind::Records => false,
        ObjectKind::Bridge | ObjectKind::Nat | ObjectKind::Router => {
            !matches!(scope, ReconcileScope::Target(_))
        }
        _ => true,
    };
    is_requested || outcome.diff.remedy.is_some()
}

fn display_rank(kind: ObjectKind) -> u8 {
    match kind {
        ObjectKind::Attachment => 0,
        ObjectKind::Port | ObjectKind::Route => 2,
        _ => 1,
    }
}

/// Applies the recorded Compose hooks to containers that started after their project's hooks ran,
/// as the agent would.
fn rerun_recorded_compose_hooks(ctx: &Context, out: &ConsolePrinter) -> Result<()> {
    let mut report = SyncReport::default();
    let applied = hooks::apply_hooks_of_all_compose_projects(ctx, &mut report);
    for change in &report.changes {
        out.print_line(change);
    }
    applied?;

    if report.errors.is_empty() {
        Ok(())
    } else {
        Err(netpipe_context::undo::first_error_with_rest_as_hints(report.errors))
    }
}

fn is_record_unreadable(outcome: &ObjectReconcileOutcome) -> bool {
    outcome.diff.remedy == Some(DriftRemedy::Unreadable)
}

fn status_colour_and_word(outcome: &ObjectReconcileOutcome) -> (StatusColour, &'static str) {
    if is_record_unreadable(outcome) && outcome.kind == ObjectKind::Attachment {
        return (StatusColour::Bad, "unreadable");
    }

    match &outcome.repair {
        Some(Ok(())) => (StatusColour::Warn, "repaired"),
        Some(Err(_)) => (StatusColour::Bad, "not repaired"),
        None if outcome.diff.lines.is_empty() => (StatusColour::Good, "ok"),
        None => (StatusColour::Bad, "drift"),
    }
}

fn print_object_drift(outcome: &ObjectReconcileOutcome, out: &ConsolePrinter) {
    let (colour, status) = status_colour_and_word(outcome);

    let label = outcome.object.label();
    out.print_line(&format!("{label}: {}", out.colourize(colour, status)));
    for line in &outcome.diff.lines {
        out.print_line(&format!("  {line}"));
    }
    if let Some(Err(error)) = &outcome.repair {
        if !outcome.diff.lines.contains(&error.to_string()) {
            out.print_line(&format!("  {error}"));
        }
        for hint in error.hints() {
            out.print_line(&format!("  hint: {hint}"));
        }
    }
}

/// Returns the kinds of checked objects as an English list, such as "attachments, bridges and
/// tunnels".
fn format_checked_object_kinds(outcomes: &[ObjectReconcileOutcome]) -> String {
    let has_any =
        |kinds: &[ObjectKind]| outcomes.iter().any(|outcome| kinds.contains(&outcome.kind));

    let mut labels = vec!["attachments"];
    if has_any(&[ObjectKind::Bridge]) {
        labels.push("bridges");
    }
    if has_any(&[ObjectKind::Tunnel, ObjectKind::SwitchTunnel]) {
        labels.push("tunnels");
    }
    if has_any(&[ObjectKind::Port, ObjectKind::Route]) {
        labels.extend(["ports", "routes"]);
    }
    if has_any(&[ObjectKind::Nat, ObjectKind::Router]) {
        labels.push("gateways");
    }
    // `Devices` stands for the CDI spec file and the files of Podman's networks.
    if has_any(&[ObjectKind::Devices]) {
        labels.push("files");
    }

    let last = labels.pop().unwrap_or_default();
    if labels.is_empty() { last.to_owned() } else { format!("{} and {last}", labels.join(", ")) }
}
