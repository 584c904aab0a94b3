//! The `netpipe fabric` commands. `init`, `join` and `restore` all make this host part of a fabric,
//! which the code calls *enrolment*.

mod backup;
pub(super) mod credentials;
mod deploy;
mod enrolment;
mod leave;
mod status;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use backup::{restore_from_backup, save_backup};
use enrolment::{init_fabric, join_fabric};
use leave::{leave_fabric, prompt_before_leaving_fabric};
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging, seconds_parser};
use netpipe_fabric::{FabricInitOptions, UnderlayOptions};
use netpipe_spec::FabricTransport;
use netpipe_sys::signal::Interrupt;

const MAX_DRAIN_SECS: u32 = 365 * 24 * 60 * 60;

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
  netpipe fabric add --transport vxlan root@10.0.0.2
  netpipe fabric add pi@raspberrypi --from netpipe-0.7.0-linux-arm64.tar.gz")]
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
  netpipe fabric upgrade --from netpipe-0.7.0-linux-arm64.tar.gz")]
    Upgrade(deploy::FabricUpgradeArgs),
    /// Create a fabric with this host as its first manager, and print the join command
    ///
    /// Creates the certificates and a shared store with this host's records, and sets the host up
    /// as `netpipe setup` does. With --kv, the fabric uses that etcd cluster as its store instead.
    /// Without systemd, you must keep `netpipe agent` running.
    ///
    /// If this host is already in a fabric, the command only applies --advertise, --mtu, --recover
    /// and --transport. On a manager, --transport switches all hosts while their containers keep
    /// running. It first probes each pair of hosts, and changes nothing if one fails.
    #[command(after_long_help = "\
Examples:
  netpipe fabric init
  netpipe fabric init --advertise 192.0.2.1 --transport vxlan
  netpipe fabric init --kv https://10.0.0.9:2379 --kv-cacert ca.crt")]
    Init {
        #[command(flatten)]
        own: UnderlayArgs,
        /// The tunnel protocol between hosts: wireguard, or the unencrypted vxlan or gre [default: wireguard]
        #[arg(long, value_name = "TRANSPORT")]
        transport: Option<FabricTransport>,
        /// The transport's UDP port [default: 51820 for WireGuard, 4789 for VXLAN]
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
    ///
    /// By default, a token admits one host, within an hour. That host may repeat its join.
    #[command(after_long_help = "\
Examples:
  netpipe fabric token | ssh h4 netpipe fabric join -
  netpipe fabric token --uses 10 --ttl 8h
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
        own: UnderlayArgs,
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
    ///
    /// If the fabric's etcd has new URLs or credentials, pass --kv, with --kv-user and
    /// --kv-password-file, or with --kv-cacert, --kv-cert and --kv-key. The other hosts get them
    /// from this host.
    #[command(after_long_help = "\
Examples:
  netpipe fabric restore fabric.backup
  netpipe fabric restore fabric.backup --advertise 198.51.100.7")]
    Restore {
        /// A file written by `fabric backup`, or a daily backup
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        own: UnderlayArgs,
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
pub struct UnderlayArgs {
    /// The fixed address at which other hosts reach this host [default: the source address of the
    /// route to the other hosts]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<IpAddr>,
    /// The MTU of the network between the hosts [default: measured automatically]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(700..=65000))]
    mtu: Option<u32>,
}

impl From<UnderlayArgs> for UnderlayOptions {
    fn from(UnderlayArgs { advertise, mtu }: UnderlayArgs) -> Self {
        Self { advertise, mtu, port: None }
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
            Self::Init { own: underlay, transport, port, control_port, recover } => {
                let init_options = FabricInitOptions { transport, port, control_port, recover };
                init_fabric(global, out, init_options, underlay)
            }
            Self::Token(tokens) => tokens.run(global, out),
            Self::RotateCa => credentials::rotate_ca(global, out),
            Self::Join { token, own: underlay, port } => {
                let underlay = UnderlayOptions { port, ..underlay.into() };
                join_fabric(global, out, &token, underlay)
            }
            Self::Leave { force, yes, timeout } => {
                // Leaving cuts this host's containers off from the other hosts, so a user at a
                // terminal is asked first.
                if !force && !yes && out.is_interactive() {
                    prompt_before_leaving_fabric(global)?;
                }

                leave_fabric(global, out, force, timeout)
            }
            Self::Backup { file } => save_backup(global, out, &file),
            Self::Restore { file, own: underlay } => {
                restore_from_backup(global, out, &file, underlay.into())
            }
            Self::Status => status::probe_and_print_fabric_status(global, out),
            Self::Controller => run_controller(global),
        }
    }
}

/// Runs the controller, the long-running process that the agent starts to keep this host connected
/// to its fabric.
fn run_controller(global: &GlobalOptions) -> Result<()> {
    netpipe_sys::heap::tune_malloc_for_low_memory();
    match std::env::var("NETPIPE_LOG_FORMAT").as_deref() {
        Ok("text") => logging::init_server_log("warn", ConsolePrinter::print_json_log_line),
        _ => logging::init_json_log("warn", ConsolePrinter::print_json_log_line),
    }

    netpipe_fabric::controller::run(global, &Interrupt::install_handlers()?)
}
