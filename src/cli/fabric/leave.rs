//! The `netpipe fabric leave` command, and its request for confirmation.

use std::time::Duration;

use serde_json::json;

use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::{self, DrainWaitOptions};

/// Runs `fabric leave`. `timeout_secs` limits the wait for the connections to this host's service
/// backends.
pub(super) fn leave_fabric(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    force: bool,
    timeout_secs: Option<u64>,
) -> Result<()> {
    let wait_options = DrainWaitOptions {
        timeout: timeout_secs.map_or(drain::DEFAULT_DRAIN_TIMEOUT, Duration::from_secs),
        progress: &ConsolePrinter::print_notice,
    };
    let (was_member, warnings) =
        netpipe_fabric::leave(global, force, wait_options, &Interrupt::install_handlers()?)?;

    for warning in &warnings {
        out.print_warning(warning);
    }
    let line =
        if was_member { "left: the fabric" } else { "unchanged: this host is not in a fabric" };
    out.print_json_or_line(&json!({ "left": was_member }), line);
    Ok(())
}

pub(super) fn prompt_before_leaving_fabric(global: &GlobalOptions) -> Result<()> {
    // Ignore errors here: the leave operation itself will report them.
    let count = netpipe_fabric::count_containers_using_fabric(global).unwrap_or(0);
    let question = format!(
        "Containers on this host ({count}) will no longer reach the other hosts. Leave the fabric?"
    );
    if count == 0 || ConsolePrinter::prompt_yes_no(&question) {
        return Ok(());
    }
    Err(Error::failed("this host stays in the fabric")
        .with_hint("pass --yes to leave without confirmation"))
}
