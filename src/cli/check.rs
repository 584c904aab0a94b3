//! `netpipe check`

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::RunCommand;
use super::output_view::AttachmentView;
use netpipe_attach::{access, check};
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, RequestOrigin, StoreAccessMode};
use netpipe_observe::health::HealthReport;
use netpipe_reconcile::{DriftRemedy, ObjectKind, ObjectReconcileOutcome, ReconcileScope};
use netpipe_spec::TargetArg;
use netpipe_tenants::exit::diagnose;

/// Check that the host's networks match netpipe's records, and optionally repair them
///
/// The exit status is 1 if anything differs or a record is unreadable. --repair restores missing
/// links, even after a restart gave the container a new network namespace. --repair also records
/// links that have netpipe's mark but no record. An address with two owners is reported but not
/// repaired.
///
/// `check` also compares the inside of a container with NET_ADMIN, which `status` and the agent
/// leave alone. --repair then undoes that container's own changes, such as a VPN's default route.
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
}

impl RunCommand for CheckDriftCommand {
    fn store_access(&self) -> StoreAccessMode {
        match (self.repair, self.host) {
            (false, _) => StoreAccessMode::Read,
            (true, false) => StoreAccessMode::RESTORE,
            // A boot waits for the host's repair, when the network or the members may not be up yet.
            (true, true) => StoreAccessMode::restore_with_timeout(
                netpipe_context::records::STORE_TIMEOUT_AT_BOOT,
            ),
        }
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let here = |arg| ctx.resolve_single_local_target(&ctx.resolve_target_arg(arg)?);
        let target = self.target.as_ref().map(here).transpose()?;
        let scope = match &target {
            Some(target) => ReconcileScope::Target(target),
            None if self.host => ReconcileScope::Host,
            None => ReconcileScope::All,
        };
        let bar = std::cell::OnceCell::new();
        let progress = |nth, total| {
            let bar = bar.get_or_init(|| out.progress_bar(total, "checking"));
            bar.set_position(nth as u64);
        };
        let checking = ctx.for_origin(RequestOrigin::Check);
        let look =
            || netpipe_reconcile::check_or_repair_scope(&checking, scope, self.repair, progress);
        // Containers get time to start or stop, unless another look would hide a repair.
        let is_repaired = |one: &ObjectReconcileOutcome| matches!(one.repair, Some(Ok(())));
        let waits = |all: &[_]| {
            all.iter()
                .any(ObjectReconcileOutcome::is_docker_starting_or_stopping)
                && !all.iter().any(is_repaired)
        };
        let mut found = look();
        let deadline =
            (ctx.interrupt).retry_timer(Duration::from_secs(3), Duration::from_millis(200));
        while found.as_deref().is_ok_and(waits) && deadline.sleep_before_retry()? {
            found = look();
        }
        bar.get().inspect(|bar| bar.finish_and_clear());
        let mut found = found?;
        // What was not asked about is shown only if it differs.
        found.retain(|one| match (one.kind, scope) {
            (ObjectKind::Devices, _)
            | (
                ObjectKind::Bridge | ObjectKind::Nat | ObjectKind::Router,
                ReconcileScope::Target(_),
            ) => one.diff.remedy.is_some(),
            (ObjectKind::Records, _) => one.diff.remedy.is_some(),
            _ => true,
        });
        found.sort_by_key(|one| match one.kind {
            ObjectKind::Attachment => 0,
            ObjectKind::Port | ObjectKind::Route => 2,
            _ => 1,
        });
        let rows: Vec<Value> = found
            .iter()
            .map(|one| self.object_drift_to_json(ctx, one))
            .collect();
        out.print_json(&rows);
        found.iter().for_each(|one| print_object_drift(one, out));
        self.warn_of_net_admin_targets(ctx, &found, out);
        if !self.host {
            let unknown = access::unknown_client_warnings(ctx, target.as_ref());
            unknown
                .iter()
                .flatten()
                .for_each(|one| out.print_warning(&one.text));
        }
        if matches!(scope, ReconcileScope::All) {
            // This host's links can all be in order while a firewall is closed or another host is down.
            HealthReport::collect_problem_messages(ctx)
                .iter()
                .for_each(|text| out.print_warning(text));
        }
        if target.is_none() {
            let reports = diagnose::diagnose_exits_on_this_host(ctx, None).unwrap_or_default();
            let faults = reports.iter().flat_map(|report| &report.faults);
            faults.for_each(|fault| out.print_warning(&fault.format_warning()));
        }
        let hooks = if self.repair && matches!(scope, ReconcileScope::All) {
            rerun_recorded_compose_hooks(ctx, out)
        } else {
            Ok(())
        };
        self.require_no_drift(&found).and(hooks)
    }
}

/// Does the agent's work for the containers that have started since their project's hooks ran.
fn rerun_recorded_compose_hooks(ctx: &Context, out: &ConsolePrinter) -> Result<()> {
    let report = netpipe_topology::hooks::apply_hooks_of_all_compose_projects(ctx)?;
    for change in &report.changes {
        out.print_line(change);
    }
    if report.errors.is_empty() {
        Ok(())
    } else {
        Err(netpipe_context::undo::first_error_with_rest_as_hints(
            report.errors,
        ))
    }
}

fn is_record_unreadable(one: &ObjectReconcileOutcome) -> bool {
    one.diff.remedy == Some(DriftRemedy::Unreadable)
}

fn print_object_drift(one: &ObjectReconcileOutcome, out: &ConsolePrinter) {
    let (tone, word) = match (&one.repair, one.diff.lines.is_empty()) {
        _ if is_record_unreadable(one) && one.kind == ObjectKind::Attachment => {
            (StatusColour::Bad, "unreadable")
        }
        (Some(Ok(())), _) => (StatusColour::Warn, "repaired"),
        (Some(Err(_)), _) => (StatusColour::Bad, "not repaired"),
        (None, true) => (StatusColour::Good, "ok"),
        (None, false) => (StatusColour::Bad, "drift"),
    };
    let label = one.object.label();
    out.print_line(&format!("{label}: {}", out.colourize(tone, word)));
    for line in &one.diff.lines {
        out.print_line(&format!("  {line}"));
    }
    if let Some(Err(error)) = &one.repair
        && !one.diff.lines.contains(&error.to_string())
    {
        out.print_line(&format!("  {error}"));
    }
}

/// The kinds of things that were compared, in words.
fn format_checked_object_kinds(found: &[ObjectReconcileOutcome]) -> String {
    let has = |kinds: &[ObjectKind]| found.iter().any(|one| kinds.contains(&one.kind));
    let kinds = [
        (true, "attachments"),
        (has(&[ObjectKind::Bridge]), "bridges"),
        (
            has(&[ObjectKind::Tunnel, ObjectKind::SwitchTunnel]),
            "tunnels",
        ),
        (has(&[ObjectKind::Port, ObjectKind::Route]), "ports"),
        (has(&[ObjectKind::Port, ObjectKind::Route]), "routes"),
        (has(&[ObjectKind::Nat, ObjectKind::Router]), "gateways"),
        (has(&[ObjectKind::Devices]), "files"),
    ];
    let kinds = kinds.into_iter().filter(|(is_there, _)| *is_there);
    let mut words: Vec<&str> = kinds.map(|(_, word)| word).collect();
    let last = words.pop().unwrap_or_default();
    if words.is_empty() {
        last.to_owned()
    } else {
        format!("{} and {last}", words.join(", "))
    }
}

impl CheckDriftCommand {
    fn warn_of_net_admin_targets(
        &self,
        ctx: &Context,
        found: &[ObjectReconcileOutcome],
        out: &ConsolePrinter,
    ) {
        let is_due = |one: &&ObjectReconcileOutcome| {
            one.diff.remedy == Some(DriftRemedy::Repair) && !one.diff.restarted
        };
        let records = found
            .iter()
            .filter(is_due)
            .filter_map(|one| one.object.attachment_record());
        let records = records.filter(|record| check::has_net_admin(ctx, record));
        for target in BTreeSet::from_iter(records.map(|record| record.owner.target.to_string())) {
            let advice = if self.repair {
                "if the repair has undone its VPN or its routes, restart it"
            } else {
                "--repair would undo that, even a VPN's default route, and --host leaves it alone"
            };
            out.print_warning(&format!(
                "`{target}` has NET_ADMIN, and may have changed its network itself; {advice}"
            ));
        }
    }

    fn object_drift_to_json(&self, ctx: &Context, one: &ObjectReconcileOutcome) -> Value {
        let fields = match one.object.attachment_record() {
            Some(record) => json!(AttachmentView::from(record)),
            None => one.object.json_id_fields(),
        };
        let mut row = json!({ "host": ctx.host });
        for (name, value) in fields.as_object().into_iter().flatten() {
            row[name] = value.clone();
        }
        let refused = (self.repair && is_record_unreadable(one)).then_some(false);
        row["drift"] = json!(one.diff.lines);
        row["repaired"] = json!(one.repair.as_ref().map(Result::is_ok).or(refused));
        row
    }

    fn require_no_drift(&self, found: &[ObjectReconcileOutcome]) -> Result<()> {
        let is_wrong = |one: &&ObjectReconcileOutcome| {
            !one.diff.lines.is_empty() && !matches!(one.repair, Some(Ok(())))
        };
        let wrong = || found.iter().filter(is_wrong);
        let count = wrong().count();
        let total = found.len();
        let what = format_checked_object_kinds(found);
        if count == 0 {
            return Ok(());
        }
        let mut error = Error::failed(format!("{count} of {total} {what} differ from the records"));
        let remedies: BTreeSet<_> = wrong().filter_map(|one| one.diff.remedy.as_ref()).collect();
        if remedies.contains(&DriftRemedy::Repair) {
            error = error.with_hint(match self.repair {
                true if wrong().any(|one| one.kind == ObjectKind::Attachment) => {
                    "fix the problem reported for each item, or remove the attachment with \
                     `netpipe detach`"
                }
                true => "fix the problem reported for each item; the agent then repairs it",
                false => "`netpipe check --repair` restores them",
            });
        }
        let stopped = remedies.iter().filter_map(|remedy| match remedy {
            DriftRemedy::Start(name) => name.as_deref(),
            _ => None,
        });
        let stopped = stopped.collect::<Vec<_>>().join(" ");
        let start = (!stopped.is_empty()).then_some(DriftRemedy::Start(Some(stopped)));
        let others = remedies
            .into_iter()
            .filter(|it| !matches!(it, DriftRemedy::Repair | DriftRemedy::Start(Some(_))));
        let hints = start.iter().chain(others).filter_map(DriftRemedy::hint);
        Err(hints.fold(error, Error::with_hint))
    }
}
