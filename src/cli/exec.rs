//! The `netpipe exec` command, which runs a program in a target's network namespace.

use std::ffi::OsString;

use clap::Args;

use super::RunCommand;
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::Context;
use netpipe_context::targets::netns_exec;
use netpipe_spec::Target;

/// Run a program of this host in a container's network namespace
///
/// The program sees the container's interfaces, also in /sys, and the host's files. For netns:NAME,
/// the files of /etc/netns/NAME replace those of /etc, as with `ip netns exec`. The exit status is
/// the program's, 127 if the program is missing, or 126 if it cannot run.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe exec web -- tcpdump -ni np0
  netpipe exec netns:blue -- ip -br address")]
pub struct ExecCommand {
    /// The container's name or ID, or another network namespace: pid:N, netns:NAME, cgroup:NAME or
    /// a path
    target: Target,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl RunCommand for ExecCommand {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        exec_in_target_netns(ctx, out, &self.target, &self.command)
    }
}

/// Replaces this process with `command`, run in the target's network namespace. Returns only on
/// failure.
fn exec_in_target_netns(
    ctx: &Context,
    out: &ConsolePrinter,
    target: &Target,
    command: &[OsString],
) -> Result<()> {
    let warnings = netns_exec::enter_target_netns(ctx, &ctx.resolve_compose_service(target)?)?;
    for warning in &warnings {
        out.print_warning(warning);
    }
    Err(netns_exec::exec_program(command))
}
