//! Admits or refuses a TCP connection before any of its data is read.

use std::fmt;
use std::net::TcpStream;
use std::sync::Arc;

use super::handshake_log::HandshakeFailureLog;
use netpipe_base::Result;

type ConnectionCheck = dyn Fn(&TcpStream) -> Result<()> + Send + Sync;

#[derive(Clone)]
pub struct ConnectionGate {
    check: Arc<ConnectionCheck>,
    refusals: Arc<HandshakeFailureLog>,
}

impl ConnectionGate {
    /// An error of `check` refuses the connection, and is logged.
    pub fn new(check: impl Fn(&TcpStream) -> Result<()> + Send + Sync + 'static) -> Self {
        Self { check: Arc::new(check), refusals: Arc::default() }
    }

    /// Returns a gate that also admits every connection made while `is_open` holds.
    pub fn extend_gate_to_admit_all_while(
        self,
        is_open: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self::new(move |stream| {
            if is_open() {
                return Ok(());
            }
            (self.check)(stream)
        })
    }

    pub(super) fn admits(&self, stream: &TcpStream) -> bool {
        (self.check)(stream).inspect_err(|error| self.refusals.log_rate_limited(error)).is_ok()
    }
}

impl fmt::Debug for ConnectionGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ConnectionGate")
    }
}
