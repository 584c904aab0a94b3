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

use crate::client::Connect;
use netpipe_base::{Context as _, Error, Result};
use netpipe_console::Global;
use netpipe_console::output::Output;

pub use restore::Restore;
pub use serve::{flags, heard};

/// The subcommands that work on the files of a member.
#[derive(Debug, Subcommand)]
pub enum Own {
    Certs(certs::Certs),
    Serve(serve::Serve),
    Proxy(Box<proxy::Proxy>),
    TakeBack(take_back::TakeBack),
}

impl Own {
    /// Runs the subcommand, in the program of members.
    pub fn run(self, connect: &Connect, global: &Global, out: &Output) -> Result<()> {
        match self {
            Self::Certs(command) => command.run(out),
            Self::Serve(command) => command.run(global, out),
            Self::Proxy(command) => command.run(connect, global, out),
            Self::TakeBack(command) => command.run(global, out),
        }
    }
}

const NAME: &str = "netpipe-member";

/// Members run in a program of their own, `netpipe-member`: its allocator, its tables and its size
/// would more than double the time that every short command takes to start.
///
/// Becomes that program, with the same command line; returns only if it cannot.
pub fn start() -> Result<()> {
    let own = std::env::current_exe().or_failed(|| "cannot find this program's file".into())?;
    let beside = own.parent().unwrap_or(Path::new("/"));
    // Debian keeps programs that users do not call by name in a directory of the package.
    let places = [beside.join(NAME), beside.join("../lib/netpipe").join(NAME)];
    let Some(program) = places.iter().find(|place| place.exists()) else {
        let missing = format!("`{NAME}` is missing in {}", beside.display());
        return Err(Error::not_found(missing).hint(
            "this program runs the members of the store: it is built together with netpipe, and \
             must be installed beside netpipe",
        ));
    };
    let mut words = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(words.next().unwrap_or_default()).args(words);
    Err(Error::failed(format!("cannot run {}", program.display())).because(command.exec()))
}

#[cfg(test)]
mod properties;
