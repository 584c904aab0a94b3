//! Prints the differences that `attach`, `bridge add`, `network add` and `tunnel add` correct in an
//! existing object.

use serde_json::{Value, json};

use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::Context;
use netpipe_topology::apply::{ChangeAction, ExactApplyOutcome, ExactObjectRequest};

pub fn print_dry_run(
    ctx: &Context,
    exact_request: &ExactObjectRequest,
    out: &ConsolePrinter,
) -> Result<()> {
    let dry_run = exact_request.dry_run(ctx)?;
    print_planned_change(&dry_run.differences, dry_run.commands, out)
}

/// Prints the differences as comments, so that the output remains a shell script.
pub fn print_planned_change(
    differences: &[String],
    commands: Vec<String>,
    out: &ConsolePrinter,
) -> Result<()> {
    if !differences.is_empty() {
        out.print_line("# would correct these differences:");
    }
    for difference in differences {
        out.print_line(&format!("#   {difference}"));
    }
    out.print_dry_run_commands(Ok(commands))
}

/// Prints whether a command created, changed or kept a bridge or a tunnel, and which differences it
/// corrected. `view` holds the object's fields for the `--json` output.
pub fn print_bridge_or_tunnel_outcome(
    result: &ExactApplyOutcome,
    mut view: Value,
    description: &str,
    out: &ConsolePrinter,
) {
    let verb = match result.action {
        Some(ChangeAction::Add) => "created",
        Some(_) => "changed",
        None => "there already",
    };
    view["made"] = json!(result.action == Some(ChangeAction::Add));
    view["changes"] = json!(result.differences);

    out.print_json_or_line(&view, &format!("{verb}: {description}"));
    print_corrected_differences(&result.differences, out);
}

/// A difference describes the old state in the present tense, so each line is marked as past.
pub fn print_corrected_differences(differences: &[String], out: &ConsolePrinter) {
    for difference in differences {
        out.print_line(&format!("  before: {difference}"));
    }
}
