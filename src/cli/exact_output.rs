//! The output of `--exact`, which `attach`, `bridge add`, `network add` and `tunnel add` share.
//!
//! These commands normally add to what exists. With `--exact`, they change the object to match the
//! command, and remove the settings that the command omits. If `br0` has 10.0.0.1/24, then `netpipe
//! bridge add br0 --address 10.0.0.2/24 --exact` takes the old address away. The user may not
//! expect that, so the output lists each difference that was corrected.

use serde_json::{Value, json};

use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::Context;
use netpipe_topology::apply::{ChangeAction, ExactApplyOutcome, ExactObjectRequest};

/// Prints a dry run of `--exact`. The differences are printed as comments, so that the output
/// remains a shell script.
pub fn print_dry_run(
    ctx: &Context,
    exact_request: &ExactObjectRequest,
    out: &ConsolePrinter,
) -> Result<()> {
    let dry_run = exact_request.dry_run(ctx)?;
    if !dry_run.differences.is_empty() {
        out.print_line("# would correct these differences:");
    }
    for difference in &dry_run.differences {
        out.print_line(&format!("#   {difference}"));
    }
    out.print_dry_run_commands(Ok(dry_run.commands))
}

/// Prints whether `--exact` created, changed or kept a bridge or a tunnel, and which differences it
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

pub fn print_corrected_differences(differences: &[String], out: &ConsolePrinter) {
    if !differences.is_empty() {
        out.print_line("  these differences are now corrected:");
    }
    for difference in differences {
        out.print_line(&format!("    {difference}"));
    }
}
