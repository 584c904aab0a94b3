//! `netpipe check`

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::Run;
use super::view::AttachmentView;
use netpipe_attach::{access, check};
use netpipe_base::{Error, Result};
use netpipe_console::output::{Output, Tone};
use netpipe_context::{Context, Origin, Purpose};
use netpipe_observe::health::Health;
use netpipe_reconcile::{Compared, Kind, Remedy, Scope};
use netpipe_spec::TargetArg;
use netpipe_tenants::exit::faults;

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
pub struct Check {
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

impl Run for Check {
    fn purpose(&self) -> Purpose {
        match (self.repair, self.host) {
            (false, _) => Purpose::Read,
            (true, false) => Purpose::RESTORE,
            // A boot waits for the host's repair, when the network or the members may not be up yet.
            (true, true) => Purpose::restore_within(netpipe_context::records::BOOT_TIMEOUT),
        }
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let here = |arg| ctx.target_here(&ctx.meant(arg)?);
        let target = self.target.as_ref().map(here).transpose()?;
        let scope = match &target {
            Some(target) => Scope::Target(target),
            None if self.host => Scope::Host,
            None => Scope::All,
        };
        let bar = std::cell::OnceCell::new();
        let progress = |nth, total| {
            let bar = bar.get_or_init(|| out.progress(total, "checking"));
            bar.set_position(nth as u64);
        };
        let checking = ctx.for_origin(Origin::Check);
        let look = || netpipe_reconcile::check(&checking, scope, self.repair, progress);
        // Containers get time to start or stop, unless another look would hide a repair.
        let is_repaired = |one: &Compared| matches!(one.repair, Some(Ok(())));
        let waits =
            |all: &[_]| all.iter().any(Compared::is_passing) && !all.iter().any(is_repaired);
        let mut found = look();
        let deadline = (ctx.interrupt).deadline(Duration::from_secs(3), Duration::from_millis(200));
        while found.as_deref().is_ok_and(waits) && deadline.wait()? {
            found = look();
        }
        bar.get().inspect(|bar| bar.finish_and_clear());
        let mut found = found?;
        // What was not asked about is shown only if it differs.
        found.retain(|one| match (one.kind, scope) {
            (Kind::Devices, _) | (Kind::Bridge | Kind::Nat | Kind::Router, Scope::Target(_)) => {
                one.diff.remedy.is_some()
            }
            (Kind::Records, _) => one.diff.remedy.is_some(),
            _ => true,
        });
        found.sort_by_key(|one| match one.kind {
            Kind::Attachment => 0,
            Kind::Port | Kind::Route => 2,
            _ => 1,
        });
        let rows: Vec<Value> = found.iter().map(|one| self.json(ctx, one)).collect();
        out.json(&rows);
        found.iter().for_each(|one| print(one, out));
        self.warn_of_self_managed(ctx, &found, out);
        if !self.host {
            let unknown = access::unknown_clients(ctx, target.as_ref());
            unknown.iter().flatten().for_each(|one| out.warn(&one.text));
        }
        if matches!(scope, Scope::All) {
            // This host's links can all be in order while a firewall is closed or another host is down.
            Health::warnings(ctx).iter().for_each(|text| out.warn(text));
        }
        if target.is_none() {
            let reports = faults::reports(ctx, None).unwrap_or_default();
            let faults = reports.iter().flat_map(|report| &report.faults);
            faults.for_each(|fault| out.warn(&fault.line()));
        }
        let hooks = if self.repair && matches!(scope, Scope::All) {
            apply_hooks(ctx, out)
        } else {
            Ok(())
        };
        self.verdict(&found).and(hooks)
    }
}

/// Does the agent's work for the containers that have started since their project's hooks ran.
fn apply_hooks(ctx: &Context, out: &Output) -> Result<()> {
    let report = netpipe_topology::hooks::sync_projects(ctx)?;
    for change in &report.changes {
        out.line(change);
    }
    if report.errors.is_empty() {
        Ok(())
    } else {
        Err(netpipe_context::undo::collected(report.errors))
    }
}

fn is_unreadable(one: &Compared) -> bool {
    one.diff.remedy == Some(Remedy::Unreadable)
}

fn print(one: &Compared, out: &Output) {
    let (tone, word) = match (&one.repair, one.diff.lines.is_empty()) {
        _ if is_unreadable(one) && one.kind == Kind::Attachment => (Tone::Bad, "unreadable"),
        (Some(Ok(())), _) => (Tone::Warn, "repaired"),
        (Some(Err(_)), _) => (Tone::Bad, "not repaired"),
        (None, true) => (Tone::Good, "ok"),
        (None, false) => (Tone::Bad, "drift"),
    };
    let label = one.object.label();
    out.line(&format!("{label}: {}", out.toned(tone, word)));
    for line in &one.diff.lines {
        out.line(&format!("  {line}"));
    }
    if let Some(Err(error)) = &one.repair
        && !one.diff.lines.contains(&error.to_string())
    {
        out.line(&format!("  {error}"));
    }
}

/// The kinds of things that were compared, in words.
fn looked_at(found: &[Compared]) -> String {
    let has = |kinds: &[Kind]| found.iter().any(|one| kinds.contains(&one.kind));
    let kinds = [
        (true, "attachments"),
        (has(&[Kind::Bridge]), "bridges"),
        (has(&[Kind::Tunnel, Kind::SwitchTunnel]), "tunnels"),
        (has(&[Kind::Port, Kind::Route]), "ports"),
        (has(&[Kind::Port, Kind::Route]), "routes"),
        (has(&[Kind::Nat, Kind::Router]), "gateways"),
        (has(&[Kind::Devices]), "files"),
    ];
    let kinds = kinds.into_iter().filter(|(is_there, _)| *is_there);
    let mut words: Vec<&str> = kinds.map(|(_, word)| word).collect();
    let last = words.pop().unwrap_or_default();
    match words.is_empty() {
        true => last.to_owned(),
        false => format!("{} and {last}", words.join(", ")),
    }
}

impl Check {
    fn warn_of_self_managed(&self, ctx: &Context, found: &[Compared], out: &Output) {
        let is_due =
            |one: &&Compared| one.diff.remedy == Some(Remedy::Repair) && !one.diff.restarted;
        let records = found
            .iter()
            .filter(is_due)
            .filter_map(|one| one.object.attachment());
        let records = records.filter(|record| check::has_net_admin(ctx, record));
        for target in BTreeSet::from_iter(records.map(|record| record.owner.target.to_string())) {
            let advice = if self.repair {
                "if the repair has undone its VPN or its routes, restart it"
            } else {
                "--repair would undo that, even a VPN's default route, and --host leaves it alone"
            };
            out.warn(&format!(
                "`{target}` has NET_ADMIN, and may have changed its network itself; {advice}"
            ));
        }
    }

    fn json(&self, ctx: &Context, one: &Compared) -> Value {
        let fields = match one.object.attachment() {
            Some(record) => json!(AttachmentView::from(record)),
            None => one.object.fields(),
        };
        let mut row = json!({ "host": ctx.host });
        for (name, value) in fields.as_object().into_iter().flatten() {
            row[name] = value.clone();
        }
        let refused = (self.repair && is_unreadable(one)).then_some(false);
        row["drift"] = json!(one.diff.lines);
        row["repaired"] = json!(one.repair.as_ref().map(Result::is_ok).or(refused));
        row
    }

    fn verdict(&self, found: &[Compared]) -> Result<()> {
        let is_wrong =
            |one: &&Compared| !one.diff.lines.is_empty() && !matches!(one.repair, Some(Ok(())));
        let wrong = || found.iter().filter(is_wrong);
        let (count, total, what) = (wrong().count(), found.len(), looked_at(found));
        if count == 0 {
            return Ok(());
        }
        let mut error = Error::failed(format!("{count} of {total} {what} differ from the records"));
        let remedies: BTreeSet<_> = wrong().filter_map(|one| one.diff.remedy.as_ref()).collect();
        if remedies.contains(&Remedy::Repair) {
            error = error.hint(match self.repair {
                true if wrong().any(|one| one.kind == Kind::Attachment) => {
                    "fix the problem reported for each item, or remove the attachment with \
                     `netpipe detach`"
                }
                true => "fix the problem reported for each item; the agent then repairs it",
                false => "`netpipe check --repair` restores them",
            });
        }
        let stopped = remedies.iter().filter_map(|remedy| match remedy {
            Remedy::Start(name) => name.as_deref(),
            _ => None,
        });
        let stopped = stopped.collect::<Vec<_>>().join(" ");
        let start = (!stopped.is_empty()).then_some(Remedy::Start(Some(stopped)));
        let others = remedies
            .into_iter()
            .filter(|it| !matches!(it, Remedy::Repair | Remedy::Start(Some(_))));
        let hints = start.iter().chain(others).filter_map(Remedy::hint);
        Err(hints.fold(error, Error::hint))
    }
}
