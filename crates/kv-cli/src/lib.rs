//! The `netpipe kv` and `netpipe service` commands, which operate on an etcd-compatible store. This
//! crate must not know tenants or containers.
//!
//! Start reading at `client::KvClientCommand::run`.

mod client;
#[cfg(feature = "cluster")]
pub mod member;

use clap::{ArgMatches, Args, FromArgMatches, Subcommand};

pub use client::{LOCK_GUARD_NAME, TenantServiceListOutput, TenantServiceLister, run_lock_guard};

use netpipe_base::Result;
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;

/// The clap arguments of `netpipe kv`. Its many subcommands are defined only when it is invoked,
/// because defining them takes longer than most other commands run.
#[derive(Debug)]
pub struct LazyKvArgs(Box<KvArgs>);

const ABOUT: &str = "Read, change and serve a key-value store compatible with etcd";

const LONG_ABOUT: &str = "\
Read, change and serve a key-value store compatible with etcd

The client subcommands have the options and the output of etcdctl, and work with any etcd v3. They \
use the first of these stores: --endpoints (ETCDCTL_ENDPOINTS); --kv (NETPIPE_KV); the store in \
this host's state directory, without a server; 127.0.0.1:2379.";

#[derive(Debug, Args)]
#[command(about = ABOUT, long_about = LONG_ABOUT, after_long_help = "\
Examples:
  netpipe kv get --prefix ''
  netpipe kv put --endpoints https://10.0.0.1:2379,https://10.0.0.2:2379 \\
    --cacert ca.pem --cert host-a.pem --key host-a-key.pem greeting hello

Environment:
  ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER,
  ETCDCTL_PASSWORD, ETCDCTL_DIAL_TIMEOUT, ETCDCTL_COMMAND_TIMEOUT,
  ETCDCTL_WRITE_OUT, ETCDCTL_HEX
                            the options of the same names")]
struct KvArgs {
    #[command(flatten)]
    connect: client::KvConnectionArgs,
    #[command(subcommand)]
    command: KvSubcommand,
}

#[derive(Debug, Subcommand)]
enum KvSubcommand {
    #[command(flatten)]
    Verb(client::KvClientCommand),
    #[cfg(feature = "cluster")]
    #[command(flatten)]
    Own(member::KvServerSubcommand),
}

/// Defines the `netpipe kv` subcommands. `serve` gets a hidden copy of each global client option
/// that it does not define itself, which keeps those options out of its help.
fn add_kv_subcommands_to_clap(command: clap::Command) -> clap::Command {
    let command = KvArgs::augment_args(command);
    let globals: Vec<_> = command
        .get_arguments()
        .filter(|argument| argument.is_global_set())
        .map(|argument| argument.clone().global(false).hide(true).env(None::<&str>))
        .collect();

    if command.find_subcommand("serve").is_none() {
        return command;
    }

    command.mut_subcommand("serve", |serve| {
        let is_defined = |id| serve.get_arguments().any(|argument| argument.get_id() == id);
        let hidden: Vec<_> =
            globals.iter().filter(|global| !is_defined(global.get_id())).cloned().collect();
        serve.args(hidden)
    })
}

// `netpipe service`, also available as `netpipe kv service`. Its help text comes from the
// subcommand enum, so this is not a doc comment.
#[derive(Debug, Args)]
pub struct ServiceArgs {
    #[command(flatten)]
    connect: client::KvConnectionArgs,
    #[command(subcommand)]
    command: client::ServiceSubcommand,
}

impl ServiceArgs {
    pub fn run(
        self,
        global: &GlobalOptions,
        out: &ConsolePrinter,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        client::KvClientCommand::Service(self.command).run(&self.connect, global, out, tenants)
    }
}

impl Args for LazyKvArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.about(ABOUT).defer(add_kv_subcommands_to_clap)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for LazyKvArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        KvArgs::from_arg_matches(matches).map(|arguments| Self(Box::new(arguments)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

impl LazyKvArgs {
    pub fn run(
        self,
        global: &GlobalOptions,
        out: &ConsolePrinter,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        match self.0.command {
            KvSubcommand::Verb(command) => command.run(&self.0.connect, global, out, tenants),
            #[cfg(feature = "cluster")]
            KvSubcommand::Own(_) => member::exec_member_binary(),
        }
    }

    /// Runs the subcommands that need the store server's code. Only the `netpipe-member` program
    /// calls this, so that `netpipe` does not contain that code.
    #[cfg(feature = "cluster")]
    pub fn run_in_member_binary(
        self,
        global: &GlobalOptions,
        out: &ConsolePrinter,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        match self.0.command {
            KvSubcommand::Own(command) => command.run(&self.0.connect, global, out),
            KvSubcommand::Verb(client::KvClientCommand::Snapshot(command)) => command.restore(out),
            KvSubcommand::Verb(command) => command.run(&self.0.connect, global, out, tenants),
        }
    }
}
