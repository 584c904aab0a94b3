//! The messages by which `netpipe fabric add` and `netpipe fabric upgrade` control another host,
//! each sent as one line of JSON.
//!
//! The installer begins by sending `Facts` about its host. The session may then ask for checks.
//! Finally it sends `Install`, followed by `Commit` to keep the result or `Undo` to roll it back.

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

/// The prefix of each message from a host. It is needed because the host's login shell and sudo
/// print other text too.
pub const MESSAGE_PREFIX: &str = "@netpipe ";

const MAX_LINE_BYTES: usize = 1 << 16;

/// A request from a session to the installer. It does not implement `Debug`, because it may contain
/// a join token.
#[derive(Serialize, Deserialize)]
pub enum InstallerRequest {
    /// Checks the host's kernel and ports, and asks for the host's address. Changes nothing on the
    /// host.
    Check(FabricPreflightConfig),
    /// Asks which rules the host's firewall lacks for the peers at these addresses.
    Firewall(FabricPreflightConfig, Vec<IpAddr>),
    Connect(FabricPreflightConfig),
    /// Installs the binaries, and joins the fabric if a token is given.
    Install {
        method: InstallMethod,
        token: Option<String>,
        advertise: Option<IpAddr>,
        /// How long the installer waits for `Commit` before rolling back.
        #[serde(rename = "patience")]
        commit_timeout: Duration,
    },
    Commit,
    Undo,
}

#[derive(Serialize, Deserialize)]
pub enum InstallerReply {
    /// The facts about the host. The installer's first message is this, or `Failed`.
    Facts(Box<DeployHostFacts>),
    Progress(String),
    Warning(String),
    Done,
    /// The reply to `Check`: the host's address in the fabric.
    Address(IpAddr),
    /// The reply to `Firewall`: the rules that the host's firewall lacks, if any.
    Closed(MissingFirewallRules),
    Failed(InstallerError),
    /// The reply to `Undo`, with the error if the rollback was incomplete.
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

/// Reads lines of bounded length, and stops waiting when a signal arrives.
pub struct InterruptibleLineReader<R> {
    input: R,
    buffer: Vec<u8>,
}

impl<R: Read + AsFd> InterruptibleLineReader<R> {
    pub fn new(input: R) -> Self {
        Self { input, buffer: Vec::new() }
    }

    /// Waits until the input is readable. Returns false if `timeout` passes first.
    fn wait_for_input(&self, interrupt: &Interrupt, timeout: Option<Duration>) -> Result<bool> {
        if let Some(timeout) = timeout {
            return interrupt.wait_readable(&self.input, timeout);
        }
        // `wait_readable` needs a timeout, so repeat it with an arbitrary one.
        while !interrupt.wait_readable(&self.input, Duration::from_hours(1))? {}
        Ok(true)
    }

    /// Reads the next line. Returns `None` at the end of the input, or if no data arrives for
    /// `timeout`.
    pub fn read_line(
        &mut self,
        interrupt: &Interrupt,
        timeout: Option<Duration>,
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

            if !self.wait_for_input(interrupt, timeout)? {
                return Ok(None);
            }

            let mut chunk = [0; 4096];
            let read_result = self.input.read(&mut chunk);
            match read_result.or_fail_with(|| "cannot read the input".into())? {
                0 => return Ok(None),
                length => self.buffer.extend(&chunk[..length]),
            }
        }
    }
}
