//! Keeps this host able to log in to an external etcd whose credentials have changed, as after a
//! restore.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use crate::etcd_credentials;
use netpipe_context::HostGlobalOptions;

/// The shortest time between two logins. Each makes the etcd hash a password.
const MIN_LOGIN_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait after a failed login, unless the controller requests another.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(8);

/// How long to wait after a successful login. No event tells of a changed password, because an open
/// watch outlasts it.
const LOGIN_INTERVAL: Duration = Duration::from_mins(1);

/// Tests the login on its own thread, because the etcd and the managers may be slow.
pub(super) struct EtcdLoginChecker {
    request_tx: SyncSender<()>,
    /// The fabric's epoch at the last request.
    epoch: Option<u64>,
}

impl EtcdLoginChecker {
    /// Starts the thread, which ends after the checker is dropped.
    pub fn start(options: HostGlobalOptions) -> Self {
        let (request_tx, request_rx) = mpsc::sync_channel(1);
        std::thread::spawn(move || run_etcd_login_test_loop(&options, &request_rx));
        Self { request_tx, epoch: None }
    }

    /// Requests a login if the store's watch fails, or after a restore.
    pub fn request_etcd_login_test_if_due(&mut self, epoch: u64, is_watch_current: bool) {
        if self.epoch.replace(epoch) != Some(epoch) || !is_watch_current {
            let _ = self.request_tx.try_send(());
        }
    }
}

fn run_etcd_login_test_loop(options: &HostGlobalOptions, request_rx: &Receiver<()>) {
    let mut timeout = LOGIN_INTERVAL;
    while request_rx.recv_timeout(timeout) != Err(RecvTimeoutError::Disconnected) {
        timeout = match etcd_credentials::log_in_or_fetch_credentials(options) {
            Ok(()) => LOGIN_INTERVAL,
            Err(error) => {
                tracing::debug!(%error, "cannot log in to the etcd");
                LOGIN_RETRY_DELAY
            }
        };
        std::thread::sleep(MIN_LOGIN_INTERVAL);
    }
}
