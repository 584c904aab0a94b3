//! The `netpipe fabric` commands, which create and manage a fabric: a cluster of hosts that share
//! their networks.
//!
//! The hosts of a fabric keep their records in one replicated database, the store, and are joined
//! by tunnels over the existing network between them, the underlay. `netpipe fabric init` on `h1`
//! creates a fabric and prints a secret token, with which `h2` runs `netpipe fabric join`. `h1` is
//! then a manager: a host that keeps a copy of the store and admits other hosts.
//!
//! `init`, `join` and `restore` all make this host part of a fabric, which the code calls
//! enrolment. The crate `netpipe_fabric` does the enrolment itself. This file installs the manual
//! pages, as `netpipe setup` would, tests the tunnels to the other hosts after `init` and `join`,
//! and tells the user what to do next.
//!
//! Start reading at `FabricCommand::run`.

pub(super) mod credentials;
mod deploy;
mod status;

use std::io::Read as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::setup;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging, seconds_parser};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, StoreAccessMode, agent};
use netpipe_fabric::{
    EnrolmentOutcome, FabricAdminClient, FabricInitOptions, FabricPreflightConfig, JoinToken,
    UnderlayOptions, not_in_fabric_error,
};
use netpipe_host::firewall_check;
use netpipe_host::setup::man_pages::ManPagesAndCompletions;
use netpipe_host::setup::{SetupPaths, systemd};
use netpipe_observe::{fabric as fabric_view, finding::Finding};
use netpipe_spec::{FabricTransport, join_with_commas};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::{self, DrainWaitOptions};

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
/// The longest wait for a drain that can be requested: one year.
const MAX_DRAIN_SECS: u32 = 365 * 24 * 60 * 60;

/// The maximum number of other hosts that a newly joined host probes.
const JOIN_PROBE_COUNT: usize = 16;
/// How long a newly joined host waits for the probed hosts to learn of the join.
const JOIN_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of bytes that are read from standard input as a join token.
const MAX_TOKEN_BYTES: u64 = 4096;

/// Manage a fabric: a cluster of hosts that share all tenant networks
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Example:
  h1# netpipe fabric add root@h2 root@h3
  h1# netpipe network add shop --tenant acme
  h2# docker run -d --name db --network shop postgres")]
pub enum FabricCommand {
    /// Install netpipe on other hosts through SSH, and add them to the fabric
    ///
    /// Copies this host's programs with your own `ssh`, sets each host up, and joins it with a one-use token. If this
    /// host is in no fabric, the command creates one. Otherwise, run it on a manager.
    ///
    /// All hosts are checked before the first one is changed: architecture, kernel, systemd, container engine,
    /// ports and firewalls. A host that fails later is left as it was. Under sudo, `ssh` runs as the user who called sudo.
    /// If sudo on a host needs a password, netpipe asks for it.
    #[command(after_long_help = "\
Examples:
  netpipe fabric add root@192.0.2.2 root@192.0.2.3
  netpipe fabric add --transport wireguard root@203.0.113.2
  netpipe fabric add pi@raspberrypi --from netpipe-0.5.0-linux-arm64.tar.gz")]
    Add(deploy::FabricAddArgs),
    /// Upgrade all hosts to this program's version through SSH, one at a time
    ///
    /// Unpack the new release, and run its program. The command checks all hosts, and then upgrades each one and waits
    /// until it is healthy. It stops at the first host that is not, and gives that host its earlier programs back.
    /// Containers keep running. Run the command again to continue.
    #[command(after_long_help = "\
Examples:
  netpipe fabric upgrade
  netpipe fabric upgrade --user admin --ssh h3=root@203.0.113.3
  netpipe fabric upgrade --from netpipe-0.5.0-linux-arm64.tar.gz")]
    Upgrade(deploy::FabricUpgradeArgs),
    /// Create a fabric with this host as its first manager, and print the join command
    ///
    /// Creates the certificates and a shared store with this host's records, and sets the host up
    /// as `netpipe setup` does. With --kv, the fabric uses that etcd cluster as its store instead.
    /// Without systemd, you must keep `netpipe agent` running. If this host is already in a fabric,
    /// the command only applies --advertise, --mtu and --recover.
    #[command(after_long_help = "\
Examples:
  netpipe fabric init
  netpipe fabric init --advertise 192.0.2.1 --transport wireguard
  netpipe fabric init --kv https://10.0.0.9:2379 --kv-cacert ca.crt")]
    Init {
        #[command(flatten)]
        own: UnderlayAddressAndMtuArgs,
        /// The tunnel protocol between hosts: vxlan, gre, or wireguard (encrypted) [default: vxlan]
        #[arg(long, value_name = "TRANSPORT")]
        transport: Option<FabricTransport>,
        /// The transport's UDP port [default: 4789, or 51820 for WireGuard]
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
        /// The TCP port for join requests; the store uses the next two ports [default: 7471]
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65533))]
        control_port: Option<u16>,
        /// Recover the fabric from this manager's copy of the store, after the other
        /// managers are permanently lost
        #[arg(long)]
        recover: bool,
    },
    /// Create, list or revoke the tokens that let hosts join (run on a manager)
    #[command(after_long_help = "\
Examples:
  netpipe fabric token
  netpipe fabric token --uses 1 --ttl 10m | ssh h4 netpipe fabric join -
  netpipe fabric token list")]
    Token(credentials::JoinTokenCommand),
    /// Join this host to a fabric, together with its networks and containers
    ///
    /// netpipe verifies the fabric's certificate authority (CA) before sending the token's secret,
    /// and reports all conflicts before changing anything. The host is then set up as by `netpipe
    /// setup`. Without systemd, you must keep `netpipe agent` running.
    #[command(after_long_help = "\
Examples:
  netpipe fabric join npf1-…
  netpipe fabric join - --advertise 198.51.100.7 < token")]
    Join {
        /// The token that `fabric init` or `fabric token` printed; use - to read it from standard
        /// input
        token: String,
        #[command(flatten)]
        own: UnderlayAddressAndMtuArgs,
        /// This host's UDP port for WireGuard [default: the fabric's port, or the next free port]
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
    },
    /// Remove this host from the fabric, revoke its certificate and free its addresses
    ///
    /// The host is drained first, as by `netpipe host drain`, and a manager hands over its role.
    /// The host's containers can still reach each other, and the host returns to its local store.
    /// In a terminal, netpipe asks for confirmation if containers are connected to tenant networks.
    /// If the command is interrupted, run it again.
    #[command(after_long_help = "\
Example:
  netpipe fabric leave")]
    Leave {
        /// Leave without contacting other hosts; afterwards, run `netpipe host del` on a manager
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// The maximum time to wait for connections to this host's backends to close before leaving
        /// [default: 60]
        #[arg(long, value_name = "SECONDS", value_parser = seconds_parser::<u64>(0..=MAX_DRAIN_SECS), conflicts_with = "force")]
        timeout: Option<u64>,
    },
    /// Replace the fabric's certificate authority (CA) and all certificates (run on a manager)
    ///
    /// Container traffic is not interrupted, but the store may pause briefly. Each host gets a new
    /// certificate automatically; a host that is offline gets one when it returns. All join tokens
    /// are revoked, and earlier backups can no longer be used.
    #[command(after_long_help = "\
Example:
  netpipe fabric rotate-ca")]
    RotateCa,
    /// Back up the fabric's records and its CA to a file (run on a manager)
    ///
    /// Only root can read the file. Anyone who has the file can take over the fabric, so keep it in
    /// a safe place on another machine. Each manager also keeps daily backups of the last seven
    /// days in /var/lib/netpipe/backups.
    #[command(after_long_help = "\
Example:
  netpipe fabric backup /mnt/safe/fabric.backup")]
    Backup {
        /// The backup file to create, or an earlier backup to replace
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Restore a fabric from a backup, with this host as its manager
    ///
    /// Use this command if the fabric's store is lost. This host can be a host of the fabric, or a
    /// new machine with any name and address. The other hosts reconnect automatically, and add the
    /// records that they have created since the backup. Their containers keep running. If a
    /// manager still has its data, run `netpipe fabric init --recover` on that manager instead.
    #[command(after_long_help = "\
Examples:
  netpipe fabric restore fabric.backup
  netpipe fabric restore fabric.backup --advertise 198.51.100.7")]
    Restore {
        /// A file written by `fabric backup`, or a daily backup
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        own: UnderlayAddressAndMtuArgs,
    },
    /// Show the hosts of the fabric, test the connection to each, and suggest fixes
    ///
    /// Sends a small ping, a full-size ping and a TCP segment through the tunnel to each host. The
    /// exit status is 1 if there is a fault. The other problems that `netpipe status` shows are
    /// warnings here. Right after a join, the command waits a few seconds for new managers.
    #[command(after_long_help = "\
Examples:
  netpipe fabric status
  netpipe fabric status --json | jq '.faults'")]
    Status,
    /// Keep this host connected to its fabric; used by the agent
    #[command(hide = true)]
    Controller,
    /// Install netpipe on this host; `fabric add` and `fabric upgrade` run this through SSH
    #[command(hide = true)]
    Installer,
}

#[derive(Debug, Args)]
pub struct UnderlayAddressAndMtuArgs {
    /// The fixed address at which other hosts reach this host [default: the source address of the
    /// route to the other hosts]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<IpAddr>,
    /// The MTU of the network between the hosts [default: measured automatically]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(700..=65000))]
    mtu: Option<u32>,
}

impl From<UnderlayAddressAndMtuArgs> for UnderlayOptions {
    fn from(UnderlayAddressAndMtuArgs { advertise, mtu }: UnderlayAddressAndMtuArgs) -> Self {
        Self {
            advertise,
            mtu,
            port: None,
        }
    }
}

impl FabricCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(global, out),
            Self::Upgrade(upgrade) => upgrade.run(global, out),
            // `fabric add` or `fabric upgrade` on another host sends its requests through SSH to
            // stdin, and reads the replies from stdout.
            Self::Installer => {
                netpipe_install::deploy::installer::serve_stdin_requests(global, &|reply| {
                    out.write_raw(reply.as_bytes());
                })
            }
            Self::Init {
                own: underlay,
                transport,
                port,
                control_port,
                recover,
            } => {
                let init_options = FabricInitOptions {
                    transport,
                    port,
                    control_port,
                    recover,
                };
                init_fabric(global, out, init_options, underlay)
            }
            Self::Token(tokens) => tokens.run(global, out),
            Self::RotateCa => credentials::rotate_ca(global, out),
            Self::Join {
                token,
                own: underlay,
                port,
            } => {
                let underlay = UnderlayOptions {
                    port,
                    ..underlay.into()
                };
                join_fabric(global, out, &token, underlay)
            }
            Self::Leave {
                force,
                yes,
                timeout,
            } => {
                // Leaving cuts this host's containers off from the other hosts, so a user at a
                // terminal is asked first.
                if !force && !yes && out.is_interactive() {
                    prompt_before_leaving_fabric(global)?;
                }

                leave_fabric(global, out, force, timeout)
            }
            Self::Backup { file } => save_backup(global, out, &file),
            Self::Restore {
                file,
                own: underlay,
            } => restore_from_backup(global, out, &file, underlay.into()),
            Self::Status => status::probe_and_print_fabric_status(global, out),
            Self::Controller => run_controller(global),
        }
    }
}

/// Runs `fabric init`, and prints the outcome, normally with the command by which other hosts join.
fn init_fabric(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    init_options: FabricInitOptions,
    underlay: UnderlayAddressAndMtuArgs,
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
    } else {
        EnrolmentChange::Unchanged
    };

    // Omit the secret join token if the command only changes the MTU of an existing fabric and
    // prints text. `fabric status` suggests that command, and users paste its output into bug
    // reports.
    let only_changes_mtu = change == EnrolmentChange::Unchanged && changes_mtu;
    let token = if only_changes_mtu && !out.is_json() {
        None
    } else {
        create_token_if_manager(&enrolment.ctx)?
    };

    probe_and_print_enrolment(out, &enrolment, change, token.as_ref())
}

/// Creates a join token for one day. Returns `None` if this host cannot act as a manager.
fn create_token_if_manager(ctx: &Context) -> Result<Option<JoinToken>> {
    let Ok(admin) = FabricAdminClient::open_for_command(ctx, "create a token") else {
        return Ok(None);
    };
    let unlimited_uses = None;
    Ok(Some(admin.create_token(SECONDS_PER_DAY, unlimited_uses)?))
}

/// Runs `fabric join`.
fn join_fabric(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    token_arg: &str,
    underlay: UnderlayOptions,
) -> Result<()> {
    let token = read_join_token_from_arg_or_stdin(token_arg)?;
    let enrolment = enrol_and_install_man_pages(out, |interrupt| {
        netpipe_fabric::join(global, &token, underlay, interrupt)
    })?;

    let change = if enrolment.is_new {
        EnrolmentChange::Joined
    } else {
        EnrolmentChange::Unchanged
    };
    let token_for_other_hosts = None;
    probe_and_print_enrolment(out, &enrolment, change, token_for_other_hosts)
}

/// Runs `fabric leave`. `timeout_secs` limits the wait for the connections to this host's service
/// backends.
fn leave_fabric(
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
    let line = if was_member {
        "left: the fabric"
    } else {
        "unchanged: this host is not in a fabric"
    };
    out.print_json_or_line(&json!({ "left": was_member }), line);
    Ok(())
}

/// Runs the controller, the long-running process that the agent starts to keep this host connected
/// to its fabric.
fn run_controller(global: &GlobalOptions) -> Result<()> {
    netpipe_sys::heap::tune_malloc_for_low_memory();
    // The controller logs JSON, unless text is explicitly requested.
    match std::env::var("NETPIPE_LOG_FORMAT").as_deref() {
        Ok("text") => logging::init_server_log("warn", ConsolePrinter::print_json_log_line),
        _ => logging::init_json_log("warn", ConsolePrinter::print_json_log_line),
    }

    netpipe_fabric::controller::run(global, &Interrupt::install_handlers()?)
}

/// Warns if a new fabric sends unencrypted traffic from a public address, or if the firewall would
/// block the hosts that join later.
fn warn_if_unencrypted_or_firewalled(ctx: &Context) {
    let Some(membership) = &ctx.membership else {
        return;
    };
    if let Some(warning) = membership
        .fabric
        .transport
        .unencrypted_traffic_warning(&[membership.address])
    {
        ctx.warn(format!(
            "{warning}; to encrypt it, run `netpipe fabric leave`, and pass --transport wireguard"
        ));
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
    man_pages.install_after(&enrolment, out);
    Ok(enrolment)
}

/// The manual pages and completions, which a thread renders during an enrolment.
struct PendingManPages {
    /// `None` on a host without systemd, where the enrolment installs nothing.
    render_thread: Option<JoinHandle<Result<ManPagesAndCompletions>>>,
}

impl PendingManPages {
    fn start_rendering() -> Self {
        let render = || setup::render_man_and_completions(&SetupPaths::for_this_host());
        Self {
            render_thread: systemd::is_init_system().then(|| std::thread::spawn(render)),
        }
    }

    /// Installs the files if `enrolment` has installed the systemd units.
    fn install_after(self, enrolment: &EnrolmentOutcome, out: &ConsolePrinter) {
        if enrolment.has_units
            && let Some(render_thread) = self.render_thread
            && let Ok(files) = JoinHandle::join(render_thread)
        {
            let dry_run = false;
            setup::sync_man_and_completion_files(files, &SetupPaths::for_this_host(), dry_run, out);
        }
    }
}

/// Runs `fabric backup`.
fn save_backup(global: &GlobalOptions, out: &ConsolePrinter, file: &Path) -> Result<()> {
    if file == Path::new("-") {
        return Err(
            Error::usage("a backup cannot be written to stdout").with_hint("specify a file name")
        );
    }

    let ctx = global.build_context(StoreAccessMode::Read, Interrupt::default())?;
    let saved = netpipe_fabric::backup::write_and_record_backup(&ctx, file)?;
    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }

    let line = format!(
        "saved: {}, with the CA and {} keys of the store",
        file.display(),
        saved.keys
    );
    out.print_json_or_line(&saved, &line);
    Ok(())
}

/// Runs `fabric restore`, which makes this host the manager of the fabric in the backup `file`.
/// Warns of the hosts that have not reconnected yet.
fn restore_from_backup(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    file: &Path,
    underlay: UnderlayOptions,
) -> Result<()> {
    let interrupt = Interrupt::install_handlers()?;
    let man_pages = PendingManPages::start_rendering();
    let restored = netpipe_fabric::backup::restore(global, file, underlay, &interrupt)?;
    man_pages.install_after(&restored.enrolment, out);

    let ctx = &restored.enrolment.ctx;
    let missing_hosts = &restored.missing;
    let membership = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }
    let view = json!({
    "host": membership.name,
    "address": membership.address,
    "backup_at": restored.backup_at,
    "missing": missing_hosts,
    });
    let line = format!(
        "restored: the fabric, with {} at {} as its manager",
        membership.name, membership.address
    );
    out.print_json_or_line(&view, &line);

    if !missing_hosts.is_empty() {
        out.print_warning(&format!(
            "these hosts have not reconnected yet: {}. A host reconnects automatically when its \
             agent is running; a host that is behind NAT or has a new address may need `netpipe \
             fabric join TOKEN` again. Remove a permanently lost host with `netpipe host del \
             HOST`",
            join_with_commas(missing_hosts)
        ));
    }
    print_agent_reminder_if_needed(&restored.enrolment, out);
    Ok(())
}

/// Asks for confirmation if containers on this host would lose their connection to other hosts.
fn prompt_before_leaving_fabric(global: &GlobalOptions) -> Result<()> {
    // Ignore errors here: the leave operation itself will report them.
    let count = netpipe_fabric::count_connected_containers(global).unwrap_or(0);
    let question = format!(
        "Containers on this host ({count}) will no longer reach the other hosts. Leave the fabric?"
    );
    if count == 0 || ConsolePrinter::prompt_yes_no(&question) {
        return Ok(());
    }
    Err(Error::failed("this host stays in the fabric")
        .with_hint("pass --yes to leave without confirmation"))
}

/// Parses the join token. With `-`, the token comes from standard input, which keeps the secret off
/// the command line.
fn read_join_token_from_arg_or_stdin(arg: &str) -> Result<JoinToken> {
    if arg != "-" {
        return arg.parse();
    }

    let mut text = String::new();
    std::io::stdin()
        .take(MAX_TOKEN_BYTES)
        .read_to_string(&mut text)
        .or_fail_with(|| "cannot read the token".into())?;
    text.parse()
}

/// What `fabric init` or `fabric join` did.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EnrolmentChange {
    Created,
    Joined,
    Recovered,
    /// This host was already in the fabric.
    Unchanged,
}

impl EnrolmentChange {
    fn verb(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Joined => "joined",
            Self::Recovered => "recovered",
            Self::Unchanged => "there already",
        }
    }
}

/// Probes other hosts after `init` or `join`, and prints the outcome and the next steps. With a
/// `token`, also prints the join command.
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
            fault.detail_with_remote_host(&membership.name),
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
    let mut faults = probe_result.map(|status| status.faults).unwrap_or_default();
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

    // `fixed` has the settings that are pinned for this host, such as a port of its own.
    if let Some(port) = membership.fixed.port {
        out.print_line(&format!(
            "port: this host has UDP port {port} for WireGuard"
        ));
    }
    if imported_count > 0 {
        out.print_line(&format!(
            "imported: {imported_count} of this host's networks and attachments"
        ));
    }
}

/// Tells the user to run the agent, unless systemd does so or the agent is already running.
fn print_agent_reminder_if_needed(enrolment: &EnrolmentOutcome, out: &ConsolePrinter) {
    if !enrolment.has_units && agent::running_pid(&enrolment.ctx.state_dir).is_none() {
        out.print_line("next: keep `netpipe agent` running on this host");
    }
}

/// Prints the command with which other hosts join.
fn print_join_command(change: EnrolmentChange, token: &JoinToken, out: &ConsolePrinter) {
    let instruction = if change == EnrolmentChange::Recovered {
        "next: the other hosts reconnect automatically; remove a lost host with `netpipe \
         host del HOST`\non a host that has a new address"
    } else {
        "on each other host"
    };
    out.print_line(&format!(
        "{instruction}, within 24 hours:\nnetpipe fabric join {token}"
    ));
}
