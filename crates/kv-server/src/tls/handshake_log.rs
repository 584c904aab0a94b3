//! Log messages about failed handshakes.

use netpipe_base::lock_ignoring_poison;
use std::collections::HashMap;
use std::error::Error;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long the same is not said again: who is refused tries again, many times a second.
const REPEAT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The recent messages and their times.
#[derive(Debug, Default)]
pub(super) struct HandshakeFailureLog(Mutex<HashMap<String, Instant>>);

impl HandshakeFailureLog {
    pub(super) fn log_rate_limited(&self, why: &dyn Error) {
        let cause = why.source().and_then(|it| it.downcast_ref());
        let mut said = lock_ignoring_poison(&self.0);
        said.retain(|_, at| at.elapsed() < REPEAT_WARNING_INTERVAL);
        match cause.map(std::io::Error::kind) {
            // The other side has only tested the port, has had its answer from another member, or is stopping.
            Some(UnexpectedEof | ConnectionReset | BrokenPipe) => tracing::info!("{why}"),
            _ if said.contains_key(&why.to_string()) => tracing::debug!("{why}"),
            _ => {
                said.insert(why.to_string(), Instant::now());
                tracing::warn!("{why}");
            }
        }
    }
}
