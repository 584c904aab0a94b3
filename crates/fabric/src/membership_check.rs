//! Asks the managers why the store may refuse this host: the host was removed, or the CA was replaced.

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

/// The first and the longest pause between two questions. Each pause is twice as long as the one before.
const QUERY_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(8));

/// The other managers: those in the host's membership, and those at `more`.
pub(super) fn other_manager_addresses(
    membership: &FabricMembership,
    more: impl Iterator<Item = IpAddr>,
) -> Vec<SocketAddr> {
    let all = membership.fabric.managers.iter().copied().chain(more);
    let others: BTreeSet<_> = all.filter(|ip| *ip != membership.address).collect();
    let at = |ip| SocketAddr::new(ip, membership.fabric.control_port);
    others.into_iter().map(at).collect()
}

/// Asks all of these managers, because some may lag themselves, and acts on the answers.
pub(super) fn sync_ca_and_removal_from_managers(state_dir: &Path, managers: &[SocketAddr]) {
    std::thread::scope(|scope| {
        for to in managers {
            scope.spawn(
                move || match sync_ca_and_removal_from_one_manager(state_dir, *to) {
                    Err(error) if error.kind() == ErrorKind::Failed => {
                        tracing::warn!("cannot get the membership from manager {to}: {error}");
                    }
                    Err(error) => {
                        tracing::debug!(%error, "a manager does not tell this host's standing");
                    }
                    Ok(()) => {}
                },
            );
        }
    });
}

/// Whether a token is of this host's fabric. The host follows the token's managers first if their CA is a later one.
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

fn sync_ca_and_removal_from_one_manager(state_dir: &Path, to: SocketAddr) -> Result<()> {
    let identity = protocol::read_tls_identity(state_dir)?;
    let trusted = ca::read_trusted_digest(state_dir)?;
    let request = ControlRequest::Standing { ca: trusted };
    match protocol::call_first_reachable_manager(&[to], &identity, trusted, &request)?.1 {
        RemovalOrCaChangeReply::Unchanged => Ok(()),
        RemovalOrCaChangeReply::Removed(record) => {
            let own = pki::PublicKey::from_pair(&identity.key).digest();
            removed_hosts::add_to_removed_hosts_file(
                state_dir,
                &RemovedHosts([(own, record)].into()),
            )
        }
        RemovalOrCaChangeReply::Replaced { ca, certificate } => {
            let files = LockedCaFiles::lock_and_recover(state_dir)?;
            // Another manager may have answered first, or the host may have left.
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

/// Asks again and again while there is a doubt. It has a thread of its own, because a manager may be slow.
pub(super) struct RemovalAndCaPoller(Sender<Option<Vec<SocketAddr>>>);

impl RemovalAndCaPoller {
    pub fn start(state_dir: PathBuf) -> Self {
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || run_ca_and_removal_sync_loop(&state_dir, &told));
        Self(tell)
    }

    /// Starts to ask the [`other_manager_addresses`].
    pub fn resume_polling(
        &self,
        membership: &FabricMembership,
        more: impl Iterator<Item = IpAddr>,
    ) {
        let _ = self.0.send(Some(other_manager_addresses(membership, more)));
    }

    pub fn pause_polling(&self) {
        let _ = self.0.send(None);
    }
}

fn run_ca_and_removal_sync_loop(state_dir: &Path, told: &Receiver<Option<Vec<SocketAddr>>>) {
    let mut managers = None;
    let mut pause = QUERY_BACKOFF_RANGE.0;
    let mut next = Instant::now();
    loop {
        let left = managers
            .as_ref()
            .map(|_| next.saturating_duration_since(Instant::now()));
        match told.recv_timeout(left.unwrap_or(Duration::MAX)) {
            Ok(now) if now == managers => {}
            Ok(now) => (managers, pause, next) = (now, QUERY_BACKOFF_RANGE.0, Instant::now()),
            Err(RecvTimeoutError::Timeout) => {
                sync_ca_and_removal_from_managers(
                    state_dir,
                    managers.as_deref().unwrap_or_default(),
                );
                (next, pause) = (
                    Instant::now() + pause,
                    (2 * pause).min(QUERY_BACKOFF_RANGE.1),
                );
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
