//! The `netpipe pipework` command, which accepts the command line of the shell script pipework.
//!
//! The script's arguments become an ordinary attach request. This file keeps the script's habits:
//! it prints nothing on success, and exits with status 1 on failure.

use std::ffi::OsString;

use clap::Args;

use super::attach::AttachOutcomeView;
use netpipe_attach::attach::{self, AttachOutcome, pipework};
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, run_and_print_warnings};
use netpipe_context::targets::{interface_wait, netns_exec};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_spec::pipework::{
    GuestIprouteCommand, PipeworkAction, PipeworkAttachArgs, parse_command_line,
};
use netpipe_sys::signal::Interrupt;

/// When the program is invoked under this name, it runs `netpipe pipework`.
pub const PROGRAM_NAME: &str = "pipework";

/// Accept the command line of the shell script pipework
///
/// netpipe attaches as `netpipe attach` does, with the same guarantees and records, so that list,
/// check, detach and gc work. Called through a link named `pipework`, netpipe runs this subcommand.
/// Like the script, it prints nothing on success.
///
/// HOSTIF is a bridge, created if it is missing and named `br…` or `ovs…`; a network interface, for
/// a macvlan, or with --direct-phys the interface itself; an InfiniBand interface; the interface
/// with a MAC, as mac:26:2e:71:98:60:8f; or `dummy`. GUEST is a container, a control group such as
/// one of LXC, or any TARGET of netpipe. -i names its interface [default: eth1, or ib0 on
/// InfiniBand], and -l names the host's end.
///
/// ADDRESS is an address with a prefix length or netmask, 0/0 for none, or a DHCP client. netpipe's
/// own client replaces all DHCP clients and sends the container's name as host name; with -f it
/// renews the lease in the background. netpipe warns about client options that it does not support.
/// MAC can be U:STRING for a stable address derived from STRING. @VLAN sets the VLAN, on Linux
/// bridges too; on InfiniBand it is the partition in hex.
#[derive(Debug, Clone, Args)]
#[command(
    override_usage = "netpipe pipework [--dry-run] [--direct-phys] HOSTIF [-i NAME] [-l NAME] \
        [-a FAMILY] GUEST ADDRESS[@GATEWAY] [MAC][@VLAN]\n       \
        netpipe pipework route|rule|tc GUEST ARGUMENTS\n       \
        netpipe pipework --wait [-i NAME]",
    after_help = "Exit status: 0 on success, 1 on failure, 128 plus the number of a signal; that \
        of the program for route, rule and tc.",
    after_long_help = "\
Exit status: 0 on success, 1 on failure, 128 plus the number of a signal; that of the program
for route, rule and tc.

Examples:
  netpipe pipework br1 web 192.168.1.1/24
  netpipe pipework br1 -i eth2 -l hostapp1 web 192.168.4.25/20@192.168.4.1
  netpipe pipework eth0 web 192.168.1.2/24 26:2e:71:98:60:8f
  netpipe pipework --direct-phys mac:00:f3:15:4a:42:c8 -i container0 web 0/0
  netpipe pipework br1 web dhcp U:web@10
  netpipe pipework dummy web 192.168.21.101/24@192.168.21.1
  netpipe pipework route web add 10.0.5.0/24 via 192.168.2.1
  netpipe pipework --wait -i ib0"
)]
pub struct PipeworkCompatCommand {
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The arguments, in the order that pipework expects
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    #[arg(value_name = "ARGUMENT")]
    words: Vec<OsString>,
}

impl PipeworkCompatCommand {
    /// Runs the pipework-compatible command. Failures exit with status 1, as in the pipework
    /// script, except after a signal or if a program cannot be run.
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        self.parse_and_run(global, out)
            .map_err(|error| with_pipework_option_hint(error).into_generic_failure())
    }

    fn parse_and_run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let parsed = parse_command_line(self.words)?;
        for warning in &parsed.warnings {
            out.print_warning(warning);
        }

        let open_context = |store_access, interrupt| {
            super::sidecar::with_compose_service_lookup_if_hook(
                global,
                global.build_context(store_access, interrupt)?,
            )
        };

        match parsed.action {
            // `--wait` runs inside a container, where there is no netpipe state to build a context
            // from.
            PipeworkAction::Wait(ifname) => {
                let interrupt = Interrupt::install_handlers()?;
                interface_wait::wait_until_any_ready(&[ifname], None, &interrupt)?;
                Ok(())
            }
            // There is nothing to roll back, so keep the default signal handling.
            PipeworkAction::Run(command) => {
                let ctx = open_context(StoreAccessMode::RESTORE, Interrupt::default())?;
                run_in_guest_netns(&ctx, out, &command)
            }
            PipeworkAction::Attach(attach_args) => {
                let store_access = StoreAccessMode::from_read_only_flag(self.dry_run);
                let ctx = open_context(store_access, Interrupt::install_handlers()?)?;
                run_and_print_warnings(ctx, out, |ctx| {
                    attach_guest(ctx, out, *attach_args, self.dry_run)
                })
            }
        }
    }
}

/// Adds a hint in pipework's syntax to a conflict whose hints name options of `netpipe attach`.
fn with_pipework_option_hint(error: Error) -> Error {
    // A hint with a whole command can be pasted as it is.
    let names_option = |option: &str| {
        let mut hints = error.hints().iter();
        hints.any(|hint| hint.contains(option) && !hint.contains("netpipe "))
    };
    if error.kind() != ErrorKind::Conflict || !names_option(" --") {
        return error;
    }

    let equivalent = if names_option(" --host-ifname") {
        "-l specifies the name on the host; "
    } else if names_option(" --ifname") {
        "-i specifies another interface; "
    } else {
        ""
    };
    error.with_hint(format!(
        "{equivalent}options with two hyphens belong to `netpipe attach`, which accepts the same \
         TARGET, LINK and ADDRESS"
    ))
}

fn run_in_guest_netns(
    ctx: &Context,
    out: &ConsolePrinter,
    command: &GuestIprouteCommand,
) -> Result<()> {
    let guest =
        pipework::run_on_guest_found_by_engine_or_cgroup(ctx, &command.guest, |guest, _| {
            netns_exec::resolve_exec_target(ctx, guest)
        })?;
    super::iproute::run_iproute_command(ctx, out, &guest, &command.command)
}

fn attach_guest(
    ctx: &Context,
    out: &ConsolePrinter,
    attach_args: PipeworkAttachArgs,
    dry_run: bool,
) -> Result<()> {
    let resolved = pipework::resolve_link_arg(ctx, attach_args)?;
    for warning in &resolved.warnings {
        out.print_warning(warning);
    }

    let guest = resolved.request.target.clone();
    let mut request = resolved.request;
    if dry_run {
        let commands =
            pipework::run_on_guest_found_by_engine_or_cgroup(ctx, &guest, |guest, wait| {
                request.target.clone_from(guest);
                attach::dry_run_attach(ctx, &request, wait)
            });
        return out.print_dry_run_commands(commands);
    }

    let outcome: AttachOutcome =
        pipework::run_on_guest_found_by_engine_or_cgroup(ctx, &guest, |guest, wait| {
            request.target.clone_from(guest);
            attach::attach_target(ctx, &request, wait)
        })?;
    for warning in &outcome.warnings {
        out.print_warning(warning);
    }
    out.print_json(&AttachOutcomeView::from(&outcome));

    // The user has named a DHCP client that would stay running, so netpipe renews the lease in the
    // background.
    if resolved.keeps_renewing {
        ensure_renewer_is_running(ctx, &outcome)?;
    }
    Ok(())
}

/// Starts a background DHCP renewer unless the attachment has one. If the link was recreated, first
/// waits for the old link's renewer to exit.
fn ensure_renewer_is_running(ctx: &Context, outcome: &AttachOutcome) -> Result<()> {
    let attachment_id = &outcome.record.owner;
    let has_no_renewer = if outcome.may_have_stale_renewer() {
        renewer_process::wait_for_exit(ctx, attachment_id)?
    } else {
        renewer_process::find_renewer_pid(ctx, attachment_id).is_none()
    };

    if has_no_renewer {
        renewer_process::start_in_background(ctx, attachment_id)?;
    }
    Ok(())
}
