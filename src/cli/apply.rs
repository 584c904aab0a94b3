//! The `netpipe apply -f topology.yaml` command, which makes the host match a file.
//!
//! A run can succeed in part. The report therefore has one result for each change, and is printed
//! in full before `require_all_applied` decides whether the command has failed.

use clap::Args;
use serde_json::{Value, json};

use super::topology_file::{TopologyApplyArgs, respell_for_file};
use super::{RunCommand, attach, plan};
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_plugins::docker::mirrored_network;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::NetworkName;
use netpipe_topology::apply::{
    self, ApplyReport, ChangeAction, ChangeResult, ResourceChange, ResourceKind,
};
use netpipe_topology::hooks::{self, HostObjectRequest};

/// Create or update the networks, links and attachments that a topology file describes
///
/// The file lists networks, bridges, tunnels and attachments. Each key is an option of the command
/// for that object, with the same syntax. netpipe reports all errors in the file before changing
/// anything, and changes only what differs from the file. Objects, addresses, gateways and routes
/// that were removed from the file are kept, unless you pass --prune.
///
/// Each target gets all of its attachments or none: if one attachment fails, netpipe rolls back the
/// target's other attachments and continues with the next target. A signal rolls back the current
/// target and stops the command; run the same command again to continue.
///
/// A `name` in the file marks the objects that belong to the topology. --prune removes only those
/// objects. An object that differs from the file is replaced only if it belongs to the topology, or
/// if you pass --replace. An attachment with an `ifname` is changed in place; a changed attachment
/// without an `ifname` is treated as a new attachment, unless --prune can keep its interface.
#[derive(Debug, Args)]
#[command(after_long_help = "\
File:
  version: 1
  name: shop
  networks:
    lab: {subnet: 10.1.0.0/24, gateway: 10.1.0.1, bridge: br0}
  bridges:
    br0: {address: 10.1.0.1/24}
  tunnels:
    gre1: {kind: gretap, remote: 192.0.2.2, key: 7, bridge: br0}
  attachments:
    web:
      - {link: \"net:lab\", address: auto, ifname: eth1, default-route: true}
    db:
      - link: br0
        address: [10.1.0.20/24, fd00::20/64]
        shape: {rate: 10mbit, delay: 20ms}

Examples:
  netpipe apply -f topology.yaml
  netpipe apply -f topology.yaml --prune --wait
  netpipe export | netpipe apply -f -")]
pub struct ApplyTopologyCommand {
    #[command(flatten)]
    file: TopologyApplyArgs,
    /// Print the changes, as `netpipe plan` does, without applying them
    #[arg(long)]
    dry_run: bool,
}

impl RunCommand for ApplyTopologyCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let topology = self.file.load_topology(ctx, out)?;
        let options = self.file.to_apply_options();
        if self.dry_run {
            return plan::print_plan(&apply::plan(ctx, &topology, &options)?, out).map(drop);
        }

        let progress_bar = out.progress_bar(topology.attachment_count(), "attaching");
        let report = apply::apply(ctx, &topology, &options, &|completed, total| {
            progress_bar.set_length(total as u64);
            progress_bar.set_position(completed as u64);
        });
        progress_bar.finish_and_clear();
        let report = report?;

        // A netpipe network can have a Docker network that mirrors it, and that mirror has to
        // follow the changes that were just made.
        mirrored_network::sync_changed_networks(ctx, &list_changed_networks(&report));
        print_apply_report(&report, out);
        attach::warn_if_restart_loses_links(ctx, list_attachment_records_in_report(&report));
        renewer_process::warn_if_leases_will_expire(
            ctx,
            list_attachment_records_in_report(&report),
        );

        // A Compose project may have created a bridge or tunnel that this file requests too. That
        // object must now survive the cleanup that follows the project's end.
        let requested_objects = HostObjectRequest::list_objects_of_file(topology.topology());
        hooks::exempt_objects_from_hook_cleanup(ctx, &requested_objects)?;

        require_all_applied(&report)
    }
}

fn list_changed_networks(report: &ApplyReport) -> Vec<NetworkName> {
    let mut names = Vec::new();
    for (change, result) in &report.changes {
        if change.kind == ResourceKind::Network
            && matches!(result, ChangeResult::Done)
            && let Ok(name) = change.name.parse()
        {
            names.push(name);
        }
    }
    names
}

fn list_attachment_records_in_report(report: &ApplyReport) -> Vec<&AttachmentRecord> {
    let mut records = Vec::new();
    for (_, result) in &report.changes {
        if let ChangeResult::Attached(outcome) = result {
            records.push(&outcome.record);
        }
    }
    records
}

fn is_applied(result: &ChangeResult) -> bool {
    matches!(result, ChangeResult::Done | ChangeResult::Attached(_))
}

fn count_applied(report: &ApplyReport, action: ChangeAction) -> usize {
    report
        .changes
        .iter()
        .filter(|(change, result)| change.action == action && is_applied(result))
        .count()
}

fn print_apply_report(report: &ApplyReport, out: &ConsolePrinter) {
    let views: Vec<_> = report.changes.iter().map(change_to_json).collect();
    let added = count_applied(report, ChangeAction::Add);
    let changed = count_applied(report, ChangeAction::Change);
    let removed = count_applied(report, ChangeAction::Remove);

    out.print_json(&json!({
        "added": added, "changed": changed, "removed": removed,
        "unchanged": report.unchanged, "changes": views,
    }));

    for (change, result) in &report.changes {
        let label = match (result, change.action) {
            (ChangeResult::Attached(outcome), _) => {
                attach::print_outcome(outcome, out);
                continue;
            }
            (ChangeResult::Done, ChangeAction::Add) => "created".into(),
            (ChangeResult::Done, ChangeAction::Change) => "changed".into(),
            (ChangeResult::Done, ChangeAction::Remove) => "removed".into(),
            (ChangeResult::Failed(_), _) => out.colourize(StatusColour::Bad, "failed"),
            (ChangeResult::RolledBack, _) => {
                out.colourize(StatusColour::Warn, result.status_text())
            }
            (ChangeResult::NotStarted, _) => out.colourize(StatusColour::Warn, "not started"),
        };
        out.print_line(&format!("{label}: {}", describe_changed_object(change)));
        if let ChangeResult::Failed(error) = result {
            out.print_error(&respell_for_file(error));
        }
    }

    out.print_line(&format!(
        "{added} added, {changed} changed, {removed} removed, {} unchanged",
        report.unchanged
    ));
}

fn describe_changed_object(change: &ResourceChange) -> String {
    // A section of the file is named by the plural of the kind, such as `bridges`.
    let kind = change.kind.section_name().trim_end_matches('s');
    let text = format!("{kind} {} {}", change.name, change.what);
    text.trim_end().to_owned()
}

fn change_to_json((change, result): &(ResourceChange, ChangeResult)) -> Value {
    let mut view = json!(change);
    view["result"] = result.status_text().into();
    match result {
        ChangeResult::Failed(error) => view["error"] = respell_for_file(error).to_string().into(),
        ChangeResult::Attached(outcome) => {
            view["attachment"] = json!(attach::AttachOutcomeView::from(&**outcome));
        }
        _ => {}
    }
    view
}

fn require_all_applied(report: &ApplyReport) -> Result<()> {
    let total = report.changes.len();
    let applied = report.count_matching(is_applied);

    // After a signal, the later changes were never planned, so the report does not count them.
    if let Some(signal) = report.signal {
        return Err(Error::interrupted(signal).with_hint(format!(
            "{applied} of the changes were applied and remain in effect; run the same command \
             again to continue"
        )));
    }
    match total - applied {
        0 => Ok(()),
        failed => Err(Error::failed(format!("{failed} of {total} changes were not applied"))
            .with_hint(
                "the other changes remain in effect; fix the problem reported for each failed one, \
                 and then repeat the command",
            )),
    }
}
