//! The subcommands that run and set up members.

mod certs;
mod program;
mod proxy;
mod restore;
mod serve;
mod take_back;

use clap::Subcommand;

use super::client::Connect;
use crate::cli::Global;
use crate::cli::output::Output;
use crate::error::Result;
pub use program::start;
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

#[cfg(test)]
mod properties;
