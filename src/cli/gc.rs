//! The `netpipe gc` command, which cleans up after crashed commands and removed containers.
//!
//! Errors of single items are collected and reported at the end.

use clap::Args;
use serde_json::json;

use super::RunCommand;
use netpipe_attach::name_claims::release::{UnusedNameClaimReason, find_unused_names};
use netpipe_attach::{detach, name_claims};
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_exec::dry_run;
use netpipe_plugins::docker::address_owner;
use netpipe_reconcile::PruneReport;
use netpipe_topology::hooks::{self, SyncReport};
use netpipe_topology::provider;

/// Clean up after crashed commands and removed containers
///
/// Rolls back unfinished commands, and releases the links and addresses of containers and
/// namespaces that no longer exist. Stopped containers keep their links and addresses. A link that
/// a container uses is kept even if it has no record; `netpipe check --repair` records such a link.
/// Services that have no backend on any host are removed, and their addresses are freed.
#[derive(Debug, Args)]
pub struct GcCommand {
    /// Print what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Remove ports and tunnels that have no record, even if running containers use them
    #[arg(long)]
    force: bool,
}

impl RunCommand for GcCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        if self.dry_run {
            // From here on, this process only describes its changes instead of making them.
            dry_run::enable();
        }

        let mut outcome = PruneReport::default();
        if let Err(error) = self.collect_garbage(ctx, out, &mut outcome) {
            // Finished removals are not undone, so the user must learn of them.
            if self.dry_run || outcome.actions.is_empty() {
                return Err(error);
            }
            print_done_actions(&outcome.actions, &outcome.errors, out);
            return Err(error.with_hint("the listed changes stay; repeat the command for the rest"));
        }

        if self.dry_run {
            print_planned_actions(&outcome.actions, &outcome.errors, out);
        } else {
            print_done_actions(&outcome.actions, &outcome.errors, out);
        }
        if outcome.actions.is_empty() && outcome.errors.is_empty() {
            out.print_line("nothing to collect");
        }

        if outcome.errors.is_empty() {
            Ok(())
        } else {
            Err(detach::first_error_with_rest_as_hints(outcome.errors))
        }
    }
}

impl GcCommand {
    fn collect_garbage(
        &self,
        ctx: &Context,
        out: &ConsolePrinter,
        report: &mut PruneReport,
    ) -> Result<()> {
        // The total is not known yet: the progress callback sets it.
        let progress_bar = out.progress_bar(usize::MAX, "collecting");
        // The first callback frees the addresses of removed Docker containers.
        let pruned = netpipe_reconcile::prune_objects_and_remove_orphans(
            ctx,
            self.force,
            address_owner::gc_removed_container_addresses,
            |position, total| {
                progress_bar.set_length(total as u64);
                progress_bar.set_position(position as u64);
            },
            report,
        );
        progress_bar.finish_and_clear();
        pruned?;
        if let Err(error) = release_names_of_removed_containers(ctx, report) {
            report.errors.push(error);
        }
        match provider::roll_back_interrupted_service_edits(ctx) {
            Ok(services) => report.actions.extend(
                services
                    .iter()
                    .map(|name| format!("compose {name}: rolled back, its edit did not finish")),
            ),
            Err(error) => report.errors.push(error),
        }

        if self.dry_run {
            return Ok(());
        }

        // Undo the hooks of removed Compose projects, and then adapt NAT to the links and routes
        // that remain.
        let mut hook_report = SyncReport::default();
        let cleaned_up = hooks::clean_up_removed_projects(ctx, &mut hook_report);
        report.actions.extend(hook_report.changes);
        report.errors.extend(hook_report.errors);
        cleaned_up?;
        netpipe_tenants::sync_nat_with_host_routing(ctx);
        Ok(())
    }
}

fn release_names_of_removed_containers(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    for unused in find_unused_names(ctx, &name_claims::list_default_engine_sockets(ctx))? {
        if unused.reason == UnusedNameClaimReason::Removed {
            unused.release(ctx)?;
            let name = netpipe_spec::escape_and_truncate(&unused.name);
            let action = format!("released the name {name} in {}", unused.network);
            report.actions.push(action);
        }
    }
    Ok(())
}

fn print_planned_actions(actions: &[String], errors: &[Error], out: &ConsolePrinter) {
    let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
    out.print_json(&json!({ "done": [], "errors": errors, "would": actions }));
    for action in actions {
        out.print_line(&format!("would be done: {action}"));
    }
}

fn print_done_actions(actions: &[String], errors: &[Error], out: &ConsolePrinter) {
    let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
    out.print_json(&json!({ "done": actions, "errors": errors }));
    for action in actions {
        out.print_line(action);
    }
}
