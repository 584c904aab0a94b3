//! The subcommands that run and set up members.

mod certs;
mod proxy;
mod restore;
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
    /// Runs the subcommand, in the program of members.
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

/// Members run in a program of their own, `netpipe-member`: its allocator, its tables and its size
/// would more than double the time that every short command takes to start.
///
/// Becomes that program, with the same command line; returns only if it cannot.
pub fn exec_member_binary() -> Result<()> {
    let own = std::env::current_exe().or_fail_with(|| "cannot find this program's file".into())?;
    let beside = own.parent().unwrap_or(Path::new("/"));
    // Debian keeps programs that users do not call by name in a directory of the package.
    let places = [
        beside.join(MEMBER_BINARY_NAME),
        beside.join("../lib/netpipe").join(MEMBER_BINARY_NAME),
    ];
    let Some(program) = places.iter().find(|place| place.exists()) else {
        let missing = format!("`{MEMBER_BINARY_NAME}` is missing in {}", beside.display());
        return Err(Error::not_found(missing).with_hint(
            "this program runs the members of the store: it is built together with netpipe, and \
             must be installed beside netpipe",
        ));
    };
    let mut words = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(words.next().unwrap_or_default()).args(words);
    Err(Error::failed(format!("cannot run {}", program.display())).with_cause(command.exec()))
}

#[cfg(test)]
mod properties;
