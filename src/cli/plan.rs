//! `netpipe plan`

use clap::Args;
use serde_json::{Value, json};

use super::Run;
use super::topology::FileOptions;
use netpipe_base::{Error, Result};
use netpipe_console::output::{Output, Tone};
use netpipe_context::{Context, Purpose};
use netpipe_topology::apply::{self, Action, Change};

/// The exit status with --exit-code if there are changes.
pub const DIFFERS: u8 = 5;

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
pub struct Plan {
    #[command(flatten)]
    file: FileOptions,
    /// Exit with status 5 if there are changes
    #[arg(long)]
    exit_code: bool,
}

impl Run for Plan {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let topology = self.file.read(ctx, out)?;
        let plan = apply::plan(ctx, &topology, &self.file.options())?;
        let differs = show(&plan, out)?;
        if differs && self.exit_code {
            out.exit_with(DIFFERS);
        }
        Ok(())
    }
}

fn print(change: &Change, commands: &Result<Vec<String>>, out: &Output) {
    let tone = match change.action {
        Action::Add => Tone::Good,
        Action::Change => Tone::Warn,
        Action::Remove => Tone::Bad,
    };
    let sign = out.toned(tone, &change.action.sign().to_string());
    let text = format!("  {sign} {} {}", change.name, change.what);
    out.line(text.trim_end());
    for reason in &change.reasons {
        out.line(&format!("      # {reason}"));
    }
    match commands {
        Ok(commands) => {
            let lines = commands.iter().flat_map(|command| command.lines());
            lines.for_each(|line| out.line(&format!("      {line}")));
        }
        Err(error) => out.error(error),
    }
}

pub fn show(plan: &apply::Plan, out: &Output) -> Result<bool> {
    let views: Vec<_> = plan.changes.iter().map(view).collect();
    let [add, change, remove] = [Action::Add, Action::Change, Action::Remove].map(|action| {
        let of = plan.changes.iter().filter(|(one, _)| one.action == action);
        of.count()
    });
    out.json(&json!({
        "add": add, "change": change, "remove": remove,
        "unchanged": plan.unchanged, "changes": views, "kept": plan.kept,
    }));
    let mut section = None;
    for (change, commands) in &plan.changes {
        let head = (change.sort, change.action == Action::Remove);
        if section != Some(head) {
            out.line(change.sort.section());
            section = Some(head);
        }
        print(change, commands, out);
    }
    if !plan.kept.is_empty() {
        out.line("not in the file, and kept without --prune");
        let kept = plan.kept.iter();
        kept.for_each(|what| out.line(&format!("  {what}")));
    }
    out.line(&format!(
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

fn view((change, commands): &(Change, Result<Vec<String>>)) -> Value {
    let mut view = json!(change);
    view["commands"] = json!(commands.as_deref().unwrap_or_default());
    if let Err(error) = commands {
        view["error"] = error.to_string().into();
    }
    view
}
