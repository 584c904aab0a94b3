//! The `netpipe fabric init` and `netpipe fabric join` commands. Around the enrolment itself, they
//! install the manual pages, test the tunnels to the other hosts, and tell the user what to do next.

use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use super::UnderlayArgs;
use crate::cli::setup;
use netpipe_base::{Result, ResultExt as _, command, decode_text, file};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, agent};
use netpipe_fabric::{
    EnrolmentOutcome, FabricAdminClient, FabricInitOptions, FabricPreflightConfig, JoinToken,
    UnderlayOptions, not_in_fabric_error,
};
use netpipe_host::firewall_check;
use netpipe_host::setup::man_pages::InstalledHelpFiles;
use netpipe_host::setup::{SetupPaths, systemd};
use netpipe_observe::{fabric as fabric_view, finding::Finding};
use netpipe_sys::signal::Interrupt;

const INIT_TOKEN_LIFETIME_SECS: u64 = 60 * 60;
const INIT_TOKEN_USES: u32 = 1;

const JOIN_PROBE_COUNT: usize = 16;
/// How long a newly joined host waits for the probed hosts to learn of the join.
const JOIN_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_TOKEN_BYTES: u64 = 4096;

pub(super) fn init_fabric(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    init_options: FabricInitOptions,
    underlay: UnderlayArgs,
) -> Result<()> {
    let recover = init_options.recover;
    let changes_mtu = underlay.mtu.is_some();
    let enrolment = enrol_and_install_man_pages(out, |interrupt| {
        netpipe_fabric::init(global, init_options, underlay.into(), interrupt)
    })?;
    // `is_new` is false if this host was in the fabric already, as when `init` is repeated.
    if enrolment.is_new {
        warn_if_unencrypted_or_firewalled(&enrolment.ctx);
    }

    // A recovered fabric is reported like a newly created one, including the join token.
    let change = if recover {
        EnrolmentChange::Recovered
    } else if enrolment.is_new {
        EnrolmentChange::Created
    } else if enrolment.has_set_transport {
        EnrolmentChange::TransportSet
    } else {
        EnrolmentChange::Unchanged
    };

    // Omit the secret join token if the command changes a setting of an existing fabric and prints
    // text. `status` suggests such commands, and users paste their output into bug reports.
    let changes_setting = change == EnrolmentChange::TransportSet
        || (change == EnrolmentChange::Unchanged && changes_mtu);
    let token = if changes_setting && !out.is_json() {
        None
    } else {
        create_token_if_manager(&enrolment.ctx)?
    };

    probe_and_print_enrolment(out, &enrolment, change, token.as_ref())
}

/// Returns `None` if this host cannot act as a manager.
fn create_token_if_manager(ctx: &Context) -> Result<Option<JoinToken>> {
    let Ok(admin) = FabricAdminClient::open_for_command(ctx, "create a token") else {
        return Ok(None);
    };
    let token = admin.create_token(INIT_TOKEN_LIFETIME_SECS, INIT_TOKEN_USES)?;
    Ok(Some(token))
}

pub(super) fn join_fabric(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    token_arg: &str,
    underlay: UnderlayOptions,
) -> Result<()> {
    let token = read_join_token_from_arg_or_stdin(token_arg)?;
    let enrolment = enrol_and_install_man_pages(out, |interrupt| {
        netpipe_fabric::join(global, &token, underlay, interrupt)
    })?;

    let change =
        if enrolment.is_new { EnrolmentChange::Joined } else { EnrolmentChange::Unchanged };
    let token_for_other_hosts = None;
    probe_and_print_enrolment(out, &enrolment, change, token_for_other_hosts)
}

/// Warns if a new fabric sends unencrypted traffic from a public address, or if the firewall would
/// block the hosts that join later.
fn warn_if_unencrypted_or_firewalled(ctx: &Context) {
    let Some(membership) = &ctx.membership else {
        return;
    };
    if let Some(warning) =
        membership.fabric.transport.unencrypted_traffic_warning(&[membership.address])
    {
        ctx.warn(format!("{warning}; {}", fabric_view::ENCRYPT_HINT));
    }

    // The addresses of future hosts are not known yet, so the firewall is tested with a sample
    // address.
    let sample_address = firewall_check::sample_external_address(membership.address.is_ipv6());
    // `rules` are the commands that would open the firewall, and are empty if nothing is blocked.
    let rules = FabricPreflightConfig::from_membership(membership)
        .check_firewall(ctx, &[sample_address])
        .rules;
    if !rules.is_empty() {
        let rules = rules.join("\n  ");
        ctx.warn(format!(
            "the firewall is closed; for the ADDRESS of each other host, run:\n  {rules}"
        ));
    }
}

/// Calls `enrol`, which creates or joins a fabric. Renders the manual pages meanwhile, and installs
/// them afterwards.
fn enrol_and_install_man_pages(
    out: &ConsolePrinter,
    enrol: impl FnOnce(&Interrupt) -> Result<EnrolmentOutcome>,
) -> Result<EnrolmentOutcome> {
    let interrupt = Interrupt::install_handlers()?;
    let man_pages = PendingManPages::start_rendering();
    let enrolment = enrol(&interrupt)?;
    man_pages.install_if_enrolment_installed_units(&enrolment, out);
    Ok(enrolment)
}

/// The manual pages and completions, which a thread renders during an enrolment.
pub(super) struct PendingManPages {
    /// `None` on a host without systemd, where the enrolment installs nothing.
    render_thread: Option<JoinHandle<Result<InstalledHelpFiles>>>,
}

impl PendingManPages {
    pub(super) fn start_rendering() -> Self {
        let render = || setup::render_shell_help_files(&SetupPaths::for_this_host());
        Self { render_thread: systemd::is_init_system().then(|| std::thread::spawn(render)) }
    }

    /// Installs the files if `enrolment` has installed the systemd units.
    pub(super) fn install_if_enrolment_installed_units(
        self,
        enrolment: &EnrolmentOutcome,
        out: &ConsolePrinter,
    ) {
        if enrolment.has_units
            && let Some(render_thread) = self.render_thread
            && let Ok(files) = JoinHandle::join(render_thread)
        {
            let dry_run = false;
            setup::sync_man_and_completion_files(files, &SetupPaths::for_this_host(), dry_run, out);
        }
    }
}

/// Parses the join token. With `-`, the token comes from standard input, which keeps the secret off
/// the command line.
fn read_join_token_from_arg_or_stdin(arg: &str) -> Result<JoinToken> {
    let bytes = match arg {
        "-" => file::read_stream_truncated(std::io::stdin(), MAX_TOKEN_BYTES)
            .or_fail_with(|| "cannot read the token".into())?,
        // `$(cat FILE)` keeps the file's byte order mark.
        _ => arg.into(),
    };
    decode_text(bytes, "standard input")?.parse()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EnrolmentChange {
    Created,
    Joined,
    Recovered,
    /// The transport of an existing fabric was changed or confirmed.
    TransportSet,
    /// This host was already in the fabric.
    Unchanged,
}

impl EnrolmentChange {
    fn verb(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Joined => "joined",
            Self::Recovered => "recovered",
            Self::TransportSet => "changed",
            Self::Unchanged => "there already",
        }
    }
}

fn probe_and_print_enrolment(
    out: &ConsolePrinter,
    enrolment: &EnrolmentOutcome,
    change: EnrolmentChange,
    token: Option<&JoinToken>,
) -> Result<()> {
    let ctx = &enrolment.ctx;
    let membership = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
    let faults = probe_for_faults_of_other_hosts(ctx, membership);

    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }
    for fault in &faults {
        out.print_warning(&format!(
            "{}; {}",
            fault.detail_prefixed_with_remote_host(&membership.name),
            fault.fix_hint()
        ));
    }

    out.print_json(&json!({
        "host": membership.name,
        "address": membership.address,
        "transport": membership.fabric.transport,
        "port": membership.overlay_config().port,
        "mtu": membership.overlay_config().inner_mtu(),
        "changed": change != EnrolmentChange::Unchanged,
        // `brought` counts this host's own networks and attachments that were imported into the
        // fabric.
        "brought": enrolment.imported_count,
        "token": token.map(JoinToken::to_string),
        "faults": Vec::from_iter(faults.iter().map(Finding::to_brief_json)),
    }));

    print_enrolment_summary(change, membership, enrolment.imported_count, out);
    print_agent_reminder_if_needed(enrolment, out);
    if let Some(token) = token {
        print_join_command(change, token, out);
    }
    Ok(())
}

/// Probes some of the other hosts, and returns the faults that are not attributed to this host.
///
/// The host has already joined, so a probe that fails yields no faults rather than an error.
fn probe_for_faults_of_other_hosts(ctx: &Context, membership: &FabricMembership) -> Vec<Finding> {
    let probe_result = fabric_view::probe_hosts_and_collect_status(
        ctx,
        membership,
        Some(JOIN_PROBE_COUNT),
        JOIN_PROBE_TIMEOUT,
    );
    let mut faults = probe_result.map_or_default(|status| status.faults);
    faults.retain(|fault| fault.host.as_ref() != Some(&membership.name));
    faults
}

fn print_enrolment_summary(
    change: EnrolmentChange,
    membership: &FabricMembership,
    imported_count: usize,
    out: &ConsolePrinter,
) {
    let verb = change.verb();
    let transport = membership.fabric.transport;
    let mtu = membership.overlay_config().inner_mtu();
    out.print_line(&format!(
        "{verb}: fabric over {transport}, with {} at {} and MTU {mtu}",
        membership.name, membership.address
    ));

    if let Some(port) = membership.fixed.port {
        out.print_line(&format!("port: this host has UDP port {port} for WireGuard"));
    }
    if imported_count > 0 {
        out.print_line(&format!(
            "imported: {imported_count} of this host's networks and attachments"
        ));
    }
}

pub(super) fn print_agent_reminder_if_needed(enrolment: &EnrolmentOutcome, out: &ConsolePrinter) {
    if !enrolment.has_units && agent::running_pid(&enrolment.ctx.state_dir).is_none() {
        out.print_line("next: keep `netpipe agent` running on this host");
    }
}

fn print_join_command(change: EnrolmentChange, token: &JoinToken, out: &ConsolePrinter) {
    let instruction = if change == EnrolmentChange::Recovered {
        "next: the other hosts reconnect automatically; remove a lost host with `netpipe \
         host del HOST`\non a host that has a new address, within an hour"
    } else {
        "next: each further host needs its own token, from `netpipe fabric token`\non one other \
         host, within an hour"
    };
    out.print_line(&format!("{instruction}:\n{}", command!("netpipe fabric join", token)));
}
