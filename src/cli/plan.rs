//! `netpipe plan`

use clap::Args;
use serde_json::{Value, json};

use super::RunCommand;
use super::topology_file::TopologyApplyArgs;
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_topology::apply::{self, ChangeAction, ResourceChange};

/// The exit status with --exit-code if there are changes.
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
        let differs = print_plan(&plan, out)?;
        if differs && self.exit_code {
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
    let tone = match change.action {
        ChangeAction::Add => StatusColour::Good,
        ChangeAction::Change => StatusColour::Warn,
        ChangeAction::Remove => StatusColour::Bad,
    };
    let sign = out.colourize(tone, &change.action.diff_symbol().to_string());
    let text = format!("  {sign} {} {}", change.name, change.what);
    out.print_line(text.trim_end());
    for reason in &change.reasons {
        out.print_line(&format!("      # {reason}"));
    }
    match commands {
        Ok(commands) => {
            let lines = commands.iter().flat_map(|command| command.lines());
            lines.for_each(|line| out.print_line(&format!("      {line}")));
        }
        Err(error) => out.print_error(error),
    }
}

pub fn print_plan(plan: &apply::ApplyPlan, out: &ConsolePrinter) -> Result<bool> {
    let views: Vec<_> = plan.changes.iter().map(change_to_json).collect();
    let [add, change, remove] = [
        ChangeAction::Add,
        ChangeAction::Change,
        ChangeAction::Remove,
    ]
    .map(|action| {
        let of = plan.changes.iter().filter(|(one, _)| one.action == action);
        of.count()
    });
    out.print_json(&json!({
        "add": add, "change": change, "remove": remove,
        "unchanged": plan.unchanged, "changes": views, "kept": plan.kept,
    }));
    let mut section = None;
    for (change, commands) in &plan.changes {
        let head = (change.sort, change.action == ChangeAction::Remove);
        if section != Some(head) {
            out.print_line(change.sort.section_name());
            section = Some(head);
        }
        print_planned_change(change, commands, out);
    }
    if !plan.kept.is_empty() {
        out.print_line("not in the file, and kept without --prune");
        let kept = plan.kept.iter();
        kept.for_each(|what| out.print_line(&format!("  {what}")));
    }
    out.print_line(&format!(
        "{add} to add, {change} to change, {remove} to remove, {} unchanged",
        plan.unchanged
    ));
    let changes = plan.changes.iter();
    let broken = changes.filter(|(_, told)| told.is_err()).count();
    match broken {
        0 => Ok(!plan.changes.is_empty()),
        _ => Err(Error::failed(format!(
            "{broken} of {} changes are not possible",
            plan.changes.len()
        ))),
    }
}

fn change_to_json((change, commands): &(ResourceChange, Result<Vec<String>>)) -> Value {
    let mut view = json!(change);
    view["commands"] = json!(commands.as_deref().unwrap_or_default());
    if let Err(error) = commands {
        view["error"] = error.to_string().into();
    }
    view
}
