//! The `netpipe route`, `netpipe rule` and `netpipe tc` commands, which run iproute2 in a
//! container's network namespace.
//!
//! Many container images have no `ip` program, so the host's is run.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{self, ExitStatus};

use clap::Args;

use super::RunCommand;
use netpipe_attach::iproute;
use netpipe_base::{Result, command};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::run_and_print_warnings;
use netpipe_context::targets::netns_exec;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_lookup::ResolvedTarget;
use netpipe_spec::Target;

/// A shell reports a program that a signal has ended as this plus the signal's number.
const SIGNAL_STATUS_BASE: i32 = 128;

/// Runs `command` in the target. Ends this process with the program's status if that is not 0.
pub(super) fn run_iproute_command(
    ctx: &Context,
    out: &ConsolePrinter,
    target: &ResolvedTarget,
    command: &[OsString],
) -> Result<()> {
    if !iproute::may_change_settings(command) {
        for warning in netns_exec::enter_resolved_netns(target)? {
            out.print_warning(&warning);
        }
        return Err(netns_exec::exec_program(command));
    }

    let mut status = ExitStatus::default();
    run_and_print_warnings(ctx.clone(), out, |ctx| {
        status = iproute::run_ip_or_tc_and_record_edits(ctx, target, command)?;
        Ok(())
    })?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => process::exit(code),
        None => process::exit(SIGNAL_STATUS_BASE + status.signal().unwrap_or_default()),
    }
}

/// Returns a warning if a successful `command` has made a change that no record keeps.
fn describe_temporary_change(command: &[OsString]) -> Option<String> {
    const LOST: &str = "is lost when the container restarts";
    const ADDING_VERBS: [&str; 4] = ["add", "append", "prepend", "replace"];
    const TC_VERBS: [&str; 4] = ["add", "change", "delete", "replace"];
    // iproute2 accepts any prefix of a verb.
    let is_one_of = |verbs: [&str; 4], word: &str| verbs.iter().any(|verb| verb.starts_with(word));

    let words = command.iter().filter_map(|word| word.to_str());
    match Vec::from_iter(words.filter(|word| !word.starts_with('-')))[..] {
        ["ip", "route", verb, ref route @ ..] if is_one_of(ADDING_VERBS, verb) => Some(format!(
            "an added route {LOST}; for one that lasts, repeat its `netpipe attach` command and add \
             `{}`",
            format_route_option(route)
        )),
        ["ip", "rule", verb, ..] if "add".starts_with(verb) => Some(format!(
            "an added rule {LOST}; for a rule by source address that lasts, repeat its `netpipe \
             attach` command and add `--route SUBNET,via=GATEWAY,table=N`"
        )),
        ["tc", _, verb, ..] if is_one_of(TC_VERBS, verb) => Some(format!(
            "this change {LOST}; for a rate, a delay or packet loss that lasts, undo it and use \
             `netpipe shape`"
        )),
        _ => None,
    }
}

/// Returns the option of `attach` for a route, with placeholders unless it can say the same.
fn format_route_option(route: &[&str]) -> String {
    match route {
        ["default", "via", gateway] | ["default", "via", gateway, "dev", _] => {
            command!("--gateway", gateway).into()
        }
        [subnet, "via", gateway] | [subnet, "via", gateway, "dev", _] if subnet.contains('/') => {
            command!("--route", format!("{subnet},via={gateway}")).into()
        }
        _ => "--route SUBNET,via=GATEWAY".into(),
    }
}

macro_rules! define_passthrough_command {
    ($name:ident, $command_prefix:literal, $about:literal, $examples:literal) => {
        #[doc = $about]
        ///
        /// The host's program runs in the container's network namespace, as with `netpipe exec`.
        /// netpipe exits with the program's status. No repair reverts what the program deletes or
        /// changes, but what it adds is lost when the container restarts.
        #[derive(Debug, Args)]
        #[command(after_long_help = $examples)]
        pub struct $name {
            /// The container's name or ID, or another network namespace: pid:N, netns:NAME,
            /// cgroup:NAME or a path
            target: Target,
            /// The arguments of the program
            #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
            #[arg(value_name = "ARGUMENT")]
            arguments: Vec<OsString>,
        }

        impl RunCommand for $name {
            const STORE_ACCESS: StoreAccessMode = StoreAccessMode::RESTORE;

            fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
                let mut command: Vec<OsString> =
                    $command_prefix.split(' ').map(Into::into).collect();
                command.extend(self.arguments);
                let target = ctx.resolve_compose_service(&self.target)?;
                let target = netns_exec::resolve_exec_target(ctx, &target)?;
                run_iproute_command(ctx, out, &target, &command)?;
                if let Some(warning) = describe_temporary_change(&command) {
                    out.print_warning(&warning);
                }
                Ok(())
            }
        }
    };
}

define_passthrough_command!(
    IpRouteCommand,
    "ip route",
    "Run `ip route` in a container's network namespace",
    "\
Examples:
  netpipe route web show
  netpipe route web add 10.9.0.0/24 via 10.0.0.1"
);
define_passthrough_command!(
    IpRuleCommand,
    "ip rule",
    "Run `ip rule` in a container's network namespace",
    "\
Examples:
  netpipe rule web show
  netpipe rule web add from 10.0.0.5 table 77"
);
define_passthrough_command!(
    TcCommand,
    "tc",
    "Run `tc` in a container's network namespace",
    "\
Examples:
  netpipe tc web qdisc show dev np0
  netpipe tc web qdisc add dev np0 root tbf rate 1mbit burst 32kb latency 50ms"
);
