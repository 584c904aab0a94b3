//! Rate-limited logging of failed TLS handshakes, and of other refused connections.

use netpipe_base::lock_ignoring_poison;
use std::collections::HashMap;
use std::error::Error;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long an identical warning is suppressed, because a rejected client retries many times a
/// second.
const REPEAT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct HandshakeFailureLog(Mutex<HashMap<String, Instant>>);

impl HandshakeFailureLog {
    /// Logs `error` as a warning, or at a lower level if the connection was merely closed or the
    /// warning was logged recently.
    pub(super) fn log_rate_limited(&self, error: &dyn Error) {
        let cause = error.source().and_then(|source| source.downcast_ref());
        let mut recent = lock_ignoring_poison(&self.0);
        recent.retain(|_, time| time.elapsed() < REPEAT_WARNING_INTERVAL);

        match cause.map(std::io::Error::kind) {
            // A closed connection is harmless: the remote side was probing the port, got its answer
            // from another member, or is stopping.
            Some(UnexpectedEof | ConnectionReset | BrokenPipe) => tracing::info!("{error}"),
            _ if recent.contains_key(&error.to_string()) => tracing::debug!("{error}"),
            _ => {
                recent.insert(error.to_string(), Instant::now());
                tracing::warn!("{error}");
            }
        }
    }
}
