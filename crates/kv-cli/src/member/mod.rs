//! The subcommands of `netpipe kv` that run and set up the store's members.
//!
//! The server's code is not in the `netpipe` program, but in a second one, `netpipe-member`. Both
//! parse the same command line. When the user runs `netpipe kv serve`, `netpipe` replaces itself
//! with `netpipe-member`, which parses the arguments again and runs the subcommand.

mod certs;
mod proxy;
mod restore;
mod root_only;
mod serve;
mod take_back;

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use clap::Subcommand;

use crate::client::KvConnectionArgs;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;

pub use netpipe_kv_server::config::peer_access::reject_flags_that_refuse_peers;
pub use restore::SnapshotRestoreArgs;
pub use serve::{normalize_etcd_args, parse_args_to_raw_flags};

/// The subcommands that work on the files of a member.
#[derive(Debug, Subcommand)]
pub enum KvServerSubcommand {
    Certs(certs::CertsArgs),
    Serve(serve::KvServeArgs),
    Proxy(Box<proxy::KvProxyArgs>),
    TakeBack(take_back::TakeBackToLocalStoreArgs),
}

impl KvServerSubcommand {
    /// Runs the subcommand. Called only in the `netpipe-member` program.
    pub fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        out: &ConsolePrinter,
    ) -> Result<()> {
        match self {
            Self::Certs(command) => command.run(out),
            Self::Serve(command) => command.run(global, out),
            Self::Proxy(command) => command.run(connect, global, out),
            Self::TakeBack(command) => command.run(global, out),
        }
    }
}

const MEMBER_BINARY_NAME: &str = "netpipe-member";

/// Replaces this process with `netpipe-member`, with the same command line. Returns only on
/// failure.
///
/// Members run in that separate program because their allocator, tables and code size would more
/// than double the startup time of every short command.
pub fn exec_member_binary() -> Result<()> {
    let current_exe =
        std::env::current_exe().or_fail_with(|| "cannot find this program's executable".into())?;
    let directory = current_exe.parent().unwrap_or(Path::new("/"));
    // Also look in `lib/netpipe`, where the Debian package keeps programs that users do not run
    // directly.
    let candidates = [
        directory.join(MEMBER_BINARY_NAME),
        directory.join("../lib/netpipe").join(MEMBER_BINARY_NAME),
    ];

    let Some(program) = candidates.iter().find(|path| path.exists()) else {
        let message = format!("`{MEMBER_BINARY_NAME}` is missing in {}", directory.display());
        return Err(Error::not_found(message).with_hint(
            "this program runs the members of the store: it is built together with netpipe, and \
             must be installed beside netpipe",
        ));
    };

    let mut args = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(args.next().unwrap_or_default()).args(args);
    Err(Error::failed(format!("cannot run {}", program.display())).with_cause(command.exec()))
}

#[cfg(test)]
mod properties;
