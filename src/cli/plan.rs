//! The `netpipe plan` command, which shows the changes that `netpipe apply` would make.
//!
//! A change that cannot be made is printed with its error, and makes the command fail after the
//! whole plan has been shown.

use clap::Args;
use serde_json::{Value, json};

use super::RunCommand;
use super::topology_file::{TopologyApplyArgs, respell_for_file};
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_topology::apply::{self, ChangeAction, ResourceChange};

pub const EXIT_CODE_HAS_CHANGES: u8 = 5;

/// Show the changes that `apply` would make
///
/// A sign marks each change: + for a new object, ~ for a changed object, and - for an object that
/// --prune removes. The equivalent iproute2, ovs-vsctl or iptables commands follow. Networks exist
/// only as records, so the plan shows a netpipe command for them. Without --prune, the plan also
/// lists the objects that are no longer in the file but that `apply` keeps.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe plan -f topology.yaml
  netpipe plan -f topology.yaml --prune --exit-code || echo differs")]
pub struct PlanTopologyCommand {
    #[command(flatten)]
    file: TopologyApplyArgs,
    /// Exit with status 5 if there are changes
    #[arg(long)]
    exit_code: bool,
}

impl RunCommand for PlanTopologyCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let topology = self.file.load_topology(ctx, out)?;
        let plan = apply::plan(ctx, &topology, &self.file.to_apply_options())?;
        let has_changes = print_plan(&plan, out)?;
        if has_changes && self.exit_code {
            out.set_exit_status(EXIT_CODE_HAS_CHANGES);
        }
        Ok(())
    }
}

fn print_planned_change(
    change: &ResourceChange,
    commands: &Result<Vec<String>>,
    out: &ConsolePrinter,
) {
    let colour = match change.action {
        ChangeAction::Add => StatusColour::Good,
        ChangeAction::Change => StatusColour::Warn,
        ChangeAction::Remove => StatusColour::Bad,
    };
    let sign = out.colourize(colour, &change.action.diff_symbol().to_string());
    let text = format!("  {sign} {} {}", change.name, change.what);
    out.print_line(text.trim_end());

    for reason in &change.reasons {
        out.print_line(&format!("      # {reason}"));
    }
    match commands {
        Ok(commands) => {
            for line in commands.iter().flat_map(|command| command.lines()) {
                out.print_line(&format!("      {line}"));
            }
        }
        Err(error) => out.print_error(&respell_for_file(error)),
    }
}

fn count_changes(plan: &apply::ApplyPlan, action: ChangeAction) -> usize {
    plan.changes.iter().filter(|(change, _)| change.action == action).count()
}

/// Prints a plan, and returns whether it has any changes. Fails if a change is impossible.
pub fn print_plan(plan: &apply::ApplyPlan, out: &ConsolePrinter) -> Result<bool> {
    let views: Vec<_> = plan.changes.iter().map(change_to_json).collect();
    let add_count = count_changes(plan, ChangeAction::Add);
    let change_count = count_changes(plan, ChangeAction::Change);
    let remove_count = count_changes(plan, ChangeAction::Remove);
    out.print_json(&json!({
        "add": add_count, "change": change_count, "remove": remove_count,
        "unchanged": plan.unchanged, "changes": views, "kept": plan.prunable,
    }));

    let mut section = None;
    for (change, commands) in &plan.changes {
        let change_section = (change.kind, change.action == ChangeAction::Remove);
        if section != Some(change_section) {
            out.print_line(change.kind.section_name());
            section = Some(change_section);
        }
        print_planned_change(change, commands, out);
    }

    if !plan.prunable.is_empty() {
        out.print_line("not in the file, and kept without --prune");
        for object in &plan.prunable {
            out.print_line(&format!("  {object}"));
        }
    }
    out.print_line(&format!(
        "{add_count} to add, {change_count} to change, {remove_count} to remove, {} unchanged",
        plan.unchanged
    ));

    let impossible_count = plan.changes.iter().filter(|(_, commands)| commands.is_err()).count();
    match impossible_count {
        0 => Ok(!plan.changes.is_empty()),
        _ => Err(Error::failed(format!(
            "{impossible_count} of {} changes are not possible",
            plan.changes.len()
        ))),
    }
}

fn change_to_json((change, commands): &(ResourceChange, Result<Vec<String>>)) -> Value {
    let mut view = json!(change);
    view["commands"] = json!(commands.as_deref().unwrap_or_default());
    if let Err(error) = commands {
        view["error"] = respell_for_file(error).to_string().into();
    }
    view
}
