//! The output of `--exact`, which `attach`, `bridge add`, `network add` and `tunnel add` share.

use serde_json::{Value, json};

use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_context::Context;
use netpipe_topology::apply::{Action, ExactObject, ExactResult};

/// Prints the differences as comments, so that the output is still a shell script.
pub fn print_preview(ctx: &Context, object: &ExactObject, out: &Output) -> Result<()> {
    let preview = object.preview(ctx)?;
    if !preview.differences.is_empty() {
        out.line("# would correct these differences:");
    }
    for difference in &preview.differences {
        out.line(&format!("#   {difference}"));
    }
    out.commands(Ok(preview.commands))
}

/// Prints the result for a bridge or a tunnel. `view` has the object's JSON fields.
pub fn print_result(result: &ExactResult, mut view: Value, object: &str, out: &Output) {
    let word = match result.action {
        Some(Action::Add) => "created",
        Some(_) => "changed",
        None => "there already",
    };
    view["made"] = json!(result.action == Some(Action::Add));
    view["changes"] = json!(result.differences);

    out.both(&view, &format!("{word}: {object}"));
    print_differences(&result.differences, out);
}

pub fn print_differences(differences: &[String], out: &Output) {
    if !differences.is_empty() {
        out.line("  these differences are now corrected:");
    }
    for difference in differences {
        out.line(&format!("    {difference}"));
    }
}
