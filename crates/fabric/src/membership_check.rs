//! Asks the managers whether this host was removed, or the CA was rotated. Either makes the store
//! refuse the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::ca::{self, FabricCa, LockedCaFiles};
use crate::pki;
use crate::protocol::{self, ControlRequest, RemovalOrCaChangeReply};
use crate::token::JoinToken;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_registry::trust::RemovedHosts;

/// The first delay between two queries. The delay doubles each time.
const MIN_QUERY_DELAY: Duration = Duration::from_millis(100);
const MAX_QUERY_DELAY: Duration = Duration::from_secs(8);

/// Returns the control addresses of the other managers: those in the host's membership, plus
/// `extra`.
pub(super) fn other_manager_addresses(
    membership: &FabricMembership,
    extra: impl Iterator<Item = IpAddr>,
) -> Vec<SocketAddr> {
    let others: BTreeSet<_> = membership
        .fabric
        .managers
        .iter()
        .copied()
        .chain(extra)
        .filter(|ip| *ip != membership.address)
        .collect();
    others
        .into_iter()
        .map(|ip| SocketAddr::new(ip, membership.fabric.control_port))
        .collect()
}

/// Asks each of `managers` whether this host was removed or the CA was rotated, and applies the
/// responses. Every manager is asked, because some may be out of date themselves.
pub(super) fn sync_ca_and_removal_from_managers(state_dir: &Path, managers: &[SocketAddr]) {
    std::thread::scope(|scope| {
        for manager in managers {
            scope.spawn(
                move || match sync_ca_and_removal_from_one_manager(state_dir, *manager) {
                    Err(error) if error.kind() == ErrorKind::Failed => {
                        tracing::warn!("cannot get the membership from manager {manager}: {error}");
                    }
                    Err(error) => {
                        tracing::debug!(%error, "a manager did not report this host's membership");
                    }
                    Ok(()) => {}
                },
            );
        }
    });
}

/// Returns whether a join token belongs to this host's fabric. If the token names an unknown CA,
/// first tries to fetch a newer CA from the token's managers.
pub(super) fn sync_ca_and_match_token(state_dir: &Path, token: &JoinToken) -> Result<bool> {
    let is_known = || {
        let ca = FabricCa::recover_and_read(state_dir)?;
        Ok(ca.digest()? == token.fabric || ca.is_successor_of(token.fabric))
    };
    if is_known()? {
        return Ok(true);
    }

    sync_ca_and_removal_from_managers(state_dir, &token.manager_addresses());
    if removed_hosts::is_this_host_removed(state_dir) {
        return Err(removed_hosts::host_removed_error());
    }
    is_known()
}

/// Asks one manager whether this host was removed or the CA was rotated. Records a removal in the
/// file of removed hosts, or installs the new CA and certificate.
fn sync_ca_and_removal_from_one_manager(state_dir: &Path, manager: SocketAddr) -> Result<()> {
    let identity = protocol::read_tls_identity(state_dir)?;
    let trusted = ca::read_trusted_digest(state_dir)?;
    let request = ControlRequest::Standing { ca: trusted };

    let (_channel, reply) =
        protocol::call_first_reachable_manager(&[manager], &identity, trusted, &request)?;
    match reply {
        RemovalOrCaChangeReply::Unchanged => Ok(()),
        RemovalOrCaChangeReply::Removed(record) => {
            let key_digest = pki::PublicKey::from_pair(&identity.key).digest();
            removed_hosts::add_to_removed_hosts_file(
                state_dir,
                &RemovedHosts([(key_digest, record)].into()),
            )
        }
        RemovalOrCaChangeReply::Replaced { ca, certificate } => {
            let files = LockedCaFiles::lock_and_recover(state_dir)?;
            // Recheck under the lock: another manager may have responded first, or the host may
            // have left the fabric.
            if ca::read_trusted_digest(state_dir)? != trusted
                || FabricMembership::read(state_dir)?.is_none()
            {
                return Ok(());
            }
            pki::require_half_lifetime_left(&certificate, &ca.certificate)?;
            files.install(&ca, Some(certificate))
        }
    }
}

/// Polls the managers for a removal or a CA rotation while one is suspected. It runs on its own
/// thread, because a manager may be slow.
pub(super) struct RemovalAndCaPoller(Sender<Option<Vec<SocketAddr>>>);

impl RemovalAndCaPoller {
    pub fn start(state_dir: PathBuf) -> Self {
        let (managers_tx, managers_rx) = mpsc::channel();
        std::thread::spawn(move || run_ca_and_removal_sync_loop(&state_dir, &managers_rx));
        Self(managers_tx)
    }

    /// Starts polling the [`other_manager_addresses`].
    pub fn resume_polling(
        &self,
        membership: &FabricMembership,
        extra: impl Iterator<Item = IpAddr>,
    ) {
        let _ = self
            .0
            .send(Some(other_manager_addresses(membership, extra)));
    }

    pub fn pause_polling(&self) {
        let _ = self.0.send(None);
    }
}

/// Polls the managers last received on `managers_rx`, with a growing delay. `None` pauses the
/// polling.
fn run_ca_and_removal_sync_loop(state_dir: &Path, managers_rx: &Receiver<Option<Vec<SocketAddr>>>) {
    let mut managers = None;
    let mut delay = MIN_QUERY_DELAY;
    let mut next_poll = Instant::now();

    loop {
        let is_paused = managers.is_none();
        let timeout = if is_paused {
            Duration::MAX
        } else {
            next_poll.saturating_duration_since(Instant::now())
        };
        match managers_rx.recv_timeout(timeout) {
            Ok(new_managers) if new_managers == managers => {}
            Ok(new_managers) => {
                managers = new_managers;
                delay = MIN_QUERY_DELAY;
                next_poll = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {
                sync_ca_and_removal_from_managers(
                    state_dir,
                    managers.as_deref().unwrap_or_default(),
                );
                next_poll = Instant::now() + delay;
                delay = (2 * delay).min(MAX_QUERY_DELAY);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
