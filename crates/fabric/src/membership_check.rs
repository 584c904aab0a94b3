//! Asks the managers whether this host was removed from the fabric, or the CA was rotated. If the
//! host was off meanwhile, the store refuses it, and so cannot tell it what has happened.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::ca::{self, FabricCa, LockedCaFiles};
use crate::pki;
use crate::protocol::{self, ControlRequest, MembershipCheckReply};
use crate::token::JoinToken;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_registry::trust::RemovedHosts;
use netpipe_spec::HexBytes32;

/// The first delay between two queries. The delay doubles each time.
const MIN_QUERY_DELAY: Duration = Duration::from_millis(100);
const MAX_QUERY_DELAY: Duration = Duration::from_secs(8);

/// Polls the managers for a removal or a CA rotation while one is suspected. It runs on its own
/// thread, because a manager may be slow.
pub(super) struct FabricMembershipPoller {
    mode_tx: Sender<PollMode>,
}

#[derive(PartialEq, Eq)]
enum PollMode {
    Paused,
    Polling(Vec<SocketAddr>),
}

impl FabricMembershipPoller {
    /// Starts the poller's thread, paused. The thread ends after the poller is dropped.
    pub fn start(state_dir: PathBuf) -> Self {
        let (mode_tx, mode_rx) = mpsc::channel();
        std::thread::spawn(move || run_poll_loop(&state_dir, &mode_rx));
        Self { mode_tx }
    }

    pub fn resume_polling(
        &self,
        membership: &FabricMembership,
        extra: impl Iterator<Item = IpAddr>,
    ) {
        let managers = other_manager_addresses(membership, extra);
        let _ = self.mode_tx.send(PollMode::Polling(managers));
    }

    pub fn pause_polling(&self) {
        let _ = self.mode_tx.send(PollMode::Paused);
    }
}

/// Polls with a growing delay, in the mode last received. A different mode resets the delay.
fn run_poll_loop(state_dir: &Path, mode_rx: &Receiver<PollMode>) {
    let mut mode = PollMode::Paused;
    let mut delay = MIN_QUERY_DELAY;
    let mut next_poll = Instant::now();

    loop {
        let timeout = match mode {
            PollMode::Paused => Duration::MAX,
            PollMode::Polling(_) => next_poll.saturating_duration_since(Instant::now()),
        };
        match mode_rx.recv_timeout(timeout) {
            Ok(new_mode) if new_mode == mode => {}
            Ok(new_mode) => {
                mode = new_mode;
                delay = MIN_QUERY_DELAY;
                next_poll = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) => {
                if let PollMode::Polling(managers) = &mode {
                    sync_ca_and_removal_from_managers(state_dir, managers);
                }
                next_poll = Instant::now() + delay;
                delay = (2 * delay).min(MAX_QUERY_DELAY);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Asks each of `managers` whether this host was removed or the CA was rotated, and applies the
/// responses. Every manager is asked, because some may be out of date themselves.
pub(super) fn sync_ca_and_removal_from_managers(state_dir: &Path, managers: &[SocketAddr]) {
    std::thread::scope(|scope| {
        for &manager in managers {
            scope.spawn(move || {
                if let Err(error) = sync_removal_and_ca_from_one_manager(state_dir, manager) {
                    log_query_error(manager, &error);
                }
            });
        }
    });
}

fn log_query_error(manager: SocketAddr, error: &Error) {
    if error.kind() == ErrorKind::Failed {
        tracing::warn!("cannot get the membership from manager {manager}: {error}");
    } else {
        tracing::debug!(%error, "a manager did not report this host's membership");
    }
}

/// Asks one manager whether this host was removed or the CA was rotated. Records a removal in the
/// file of removed hosts, or installs the new CA and certificate.
fn sync_removal_and_ca_from_one_manager(state_dir: &Path, manager: SocketAddr) -> Result<()> {
    let identity = protocol::read_tls_identity(state_dir)?;
    let trusted = ca::read_trusted_ca_digest(state_dir)?;
    let request = ControlRequest::CheckRemovalAndCa { ca: trusted };

    let (_channel, reply) =
        protocol::call_first_reachable_manager(&[manager], &identity, trusted, &request)?;
    match reply {
        MembershipCheckReply::Unchanged => Ok(()),
        MembershipCheckReply::Removed(record) => {
            let key_digest = pki::PublicKey::from_pair(&identity.key).digest();
            let this_host = RemovedHosts([(key_digest, record)].into());
            removed_hosts::add_to_removed_hosts_file(state_dir, &this_host)
        }
        MembershipCheckReply::CaRotated { ca, certificate } => {
            install_rotated_ca(state_dir, trusted, &ca, certificate)
        }
    }
}

fn install_rotated_ca(
    state_dir: &Path,
    old_digest: HexBytes32,
    new_ca: &FabricCa,
    certificate: String,
) -> Result<()> {
    let files = LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?;
    // Recheck under the lock: another manager may have responded first, or the host may have left
    // the fabric.
    if ca::read_trusted_ca_digest(state_dir)? != old_digest
        || FabricMembership::read(state_dir)?.is_none()
    {
        return Ok(());
    }

    // A new certificate that is already due for renewal means that a clock is wrong.
    pki::require_half_lifetime_left(&certificate, &new_ca.certificate)?;
    files.install(new_ca, Some(certificate))
}

/// Returns whether a join token belongs to this host's fabric. If the token names an unknown CA,
/// first tries to fetch a newer CA from the token's managers.
pub(super) fn sync_ca_and_check_token_is_for_fabric(
    state_dir: &Path,
    token: &JoinToken,
) -> Result<bool> {
    // A token identifies its fabric by the digest of the CA at the time of its creation.
    let token_ca = token.fabric;
    if is_current_or_past_ca(state_dir, token_ca)? {
        return Ok(true);
    }

    sync_ca_and_removal_from_managers(state_dir, &token.manager_addresses());
    if removed_hosts::is_this_host_removed(state_dir) {
        return Err(removed_hosts::host_removed_error());
    }
    is_current_or_past_ca(state_dir, token_ca)
}

fn is_current_or_past_ca(state_dir: &Path, digest: HexBytes32) -> Result<bool> {
    let ca = FabricCa::finish_pending_install_and_read_ca(state_dir)?;
    Ok(ca.digest()? == digest || ca.is_successor_of(digest))
}

/// Returns the control addresses of the other managers: those in the host's membership, plus
/// `extra`.
pub(super) fn other_manager_addresses(
    membership: &FabricMembership,
    extra: impl Iterator<Item = IpAddr>,
) -> Vec<SocketAddr> {
    let mut managers: BTreeSet<IpAddr> = membership.fabric.managers.iter().copied().collect();
    managers.extend(extra);
    managers.remove(&membership.address);

    managers.into_iter().map(|ip| SocketAddr::new(ip, membership.fabric.control_port)).collect()
}
