//! The messages between a session and its installer: one line of JSON each.

use std::io::Read;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::binaries::InstallMethod;
use super::host_facts::DeployHostFacts;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_fabric::{FabricPreflightConfig, MissingFirewallRules};
use netpipe_sys::signal::Interrupt;

/// Precedes each message from a host, whose login shell and sudo print other text too.
pub const MESSAGE_PREFIX: &str = "@netpipe ";

const MAX_LINE_BYTES: usize = 1 << 16;

/// It has no `Debug`, because it may contain a token.
#[derive(Serialize, Deserialize)]
pub enum InstallerRequest {
    /// Checks the host's kernel and ports, and asks for its address. Like the next two, it changes nothing.
    Check(FabricPreflightConfig),
    /// Asks for the rules that its firewall lacks for the hosts at these addresses.
    Firewall(FabricPreflightConfig, Vec<IpAddr>),
    /// Checks that it reaches a manager.
    Connect(FabricPreflightConfig),
    /// Installs the programs, and joins the fabric if there is a token.
    Install {
        method: InstallMethod,
        token: Option<String>,
        advertise: Option<IpAddr>,
        /// How long to wait for `Commit` afterwards.
        patience: Duration,
    },
    Commit,
    Undo,
}

#[derive(Serialize, Deserialize)]
pub enum InstallerReply {
    /// The installer's first message.
    Facts(Box<DeployHostFacts>),
    Progress(String),
    Warning(String),
    Done,
    Address(IpAddr),
    Closed(MissingFirewallRules),
    Failed(InstallerError),
    /// The answer to `Undo`, with the reason if it is incomplete.
    Undone(Option<InstallerError>),
}

#[derive(Serialize, Deserialize)]
pub struct InstallerError {
    message: String,
    hints: Vec<String>,
    is_conflict: bool,
}

impl From<Error> for InstallerError {
    fn from(error: Error) -> Self {
        Self {
            message: error.to_string(),
            hints: error.hints().to_vec(),
            is_conflict: error.kind() == ErrorKind::Conflict,
        }
    }
}

impl From<InstallerError> for Error {
    fn from(failure: InstallerError) -> Self {
        let error = if failure.is_conflict {
            Self::conflict(failure.message)
        } else {
            Self::failed(failure.message)
        };
        failure.hints.into_iter().fold(error, Self::with_hint)
    }
}

/// Reads lines of a bounded length, and stops at a signal.
pub struct InterruptibleLineReader<R> {
    input: R,
    buffer: Vec<u8>,
}

impl<R: Read + AsFd> InterruptibleLineReader<R> {
    pub fn new(input: R) -> Self {
        let buffer = Vec::new();
        Self { input, buffer }
    }

    /// The next line; none at the end of the input, or after a silence of `patience`.
    pub fn read_line(
        &mut self,
        interrupt: &Interrupt,
        patience: Option<Duration>,
    ) -> Result<Option<String>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
                self.buffer.drain(..=end);
                return Ok(Some(line));
            }
            if self.buffer.len() > MAX_LINE_BYTES {
                return Err(Error::failed("received a line that is too long"));
            }
            while !interrupt
                .wait_readable(&self.input, patience.unwrap_or(Duration::from_hours(1)))?
            {
                if patience.is_some() {
                    return Ok(None);
                }
            }
            let mut part = [0; 4096];
            let read = self.input.read(&mut part);
            match read.or_fail_with(|| "cannot read the input".into())? {
                0 => return Ok(None),
                length => self.buffer.extend(&part[..length]),
            }
        }
    }
}
