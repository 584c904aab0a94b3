//! Finds a store that was recovered or restored elsewhere, by asking other hosts where the managers
//! are. A newer fabric record is adopted once a manager has confirmed it.
//!
//! Any host asks while it cannot reach the store. A voter also asks before its member starts, and
//! asks each host that seems unreachable. Otherwise the former voters might keep a quorum of their
//! own, and never notice that the real store has moved.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::pki::PublicKey;
use crate::protocol::{self, ControlChannel, ControlRequest};
use crate::{ca, membership_check, tls};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::FabricRecord;
use netpipe_spec::HexBytes32;
use netpipe_tenants::mesh;

/// The minimum time between two rounds of queries for the managers' addresses.
const QUERY_INTERVAL: Duration = Duration::from_secs(4);
const MAX_HOSTS_PER_ROUND: usize = 8;

/// Spaces out the queries for the managers' addresses, and takes the hosts in turn.
#[derive(Default)]
pub struct MovedStoreAddressPoller {
    last_round: Option<Instant>,
    /// The index in the address list at which the next round starts.
    next_index: usize,
}

impl MovedStoreAddressPoller {
    /// Queries some of `hosts` for the managers' addresses, and waits at most `wait` for the
    /// responses. A later response still takes effect: it changes the membership file, which wakes
    /// the controller. Does nothing within `QUERY_INTERVAL` of the last round. `is_refused` means
    /// that this host cannot use the store.
    pub fn poll_hosts_and_update_managers(
        &mut self,
        state_dir: &Path,
        membership: &FabricMembership,
        hosts: &[IpAddr],
        is_refused: bool,
        wait: Duration,
    ) {
        let is_throttled = self.last_round.is_some_and(|at| at.elapsed() < QUERY_INTERVAL);
        if hosts.is_empty() || is_throttled {
            return;
        }

        // Nothing is sent on this channel. It disconnects once all query threads have ended.
        let (done_tx, done_rx) = mpsc::channel::<()>();
        let rotation = hosts.iter().cycle().skip(self.next_index % hosts.len());
        for &ip in rotation.take(MAX_HOSTS_PER_ROUND.min(hosts.len())) {
            spawn_manager_address_query(state_dir, membership, ip, done_tx.clone());
        }

        // A store that was recovered or restored (`epoch() > 0`) may not know this host, so also
        // ask to be readmitted.
        if is_refused
            && membership.fabric.epoch() > 0
            && !removed_hosts::is_this_host_removed(state_dir)
        {
            spawn_readmission_request(state_dir, membership);
        }

        self.last_round = Some(Instant::now());
        self.next_index += MAX_HOSTS_PER_ROUND;
        drop(done_tx);
        let _ = done_rx.recv_timeout(wait);
    }
}

/// Asks the host at `ip` for the managers' addresses in a thread, which drops `done_tx` at its end.
fn spawn_manager_address_query(
    state_dir: &Path,
    membership: &FabricMembership,
    ip: IpAddr,
    done_tx: mpsc::Sender<()>,
) {
    let state_dir = state_dir.to_owned();
    let membership = membership.clone();
    let _ = std::thread::Builder::new().spawn(move || {
        if let Err(error) = update_fabric_record_from_peer(&state_dir, &membership, ip) {
            tracing::debug!(%error, "{ip} did not report the managers' addresses");
        }
        drop(done_tx);
    });
}

fn spawn_readmission_request(state_dir: &Path, membership: &FabricMembership) {
    let state_dir = state_dir.to_owned();
    let membership = membership.clone();
    let managers = membership_check::other_manager_addresses(&membership, std::iter::empty());
    let _ = std::thread::Builder::new()
        .spawn(move || request_readmission_after_restore(&state_dir, &membership, &managers));
}

/// Asks `managers` to readmit this host, in case their store was restored from a backup that lacks
/// the host.
pub fn request_readmission_after_restore(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[SocketAddr],
) -> Result<()> {
    // Send this host's own records, as last saved, so that the managers can enrol it again.
    let records =
        mesh::read_saved_mesh(state_dir).and_then(|mut mesh| mesh.hosts.0.remove(&membership.name));
    let records = Box::new(records.ok_or_else(removed_hosts::host_removed_error)?);
    let request = ControlRequest::Readmit(membership.name.clone(), records);
    protocol::call_managers_as_host(state_dir, managers, &request)
}

/// Adopts a newer fabric record from the host at `ip`. Only a manager's record is trusted; any
/// other host's record merely names the managers to ask.
fn update_fabric_record_from_peer(
    state_dir: &Path,
    membership: &FabricMembership,
    ip: IpAddr,
) -> Result<()> {
    let answer = sync_ca_and_ask_peer_for_fabric_record(state_dir, membership, ip)?;
    let is_newer = answer.fabric.id == membership.fabric.id
        && answer.fabric.generation > membership.fabric.generation;
    if !is_newer {
        return Ok(());
    }

    let confirmed = if answer.is_from_manager {
        Some(answer.fabric)
    } else {
        fetch_fabric_record_from_managers(state_dir, membership, &answer.fabric.managers)
    };
    if let Some(fabric) = confirmed {
        FabricMembership::update_membership_file(state_dir, |stored| {
            stored.adopt_newer_fabric_record(fabric);
        })?;
    }
    Ok(())
}

/// Returns the fabric record of the first of `managers` that answers and really is a manager.
fn fetch_fabric_record_from_managers(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[IpAddr],
) -> Option<FabricRecord> {
    for &ip in managers.iter().take(MAX_HOSTS_PER_ROUND) {
        if let Ok(answer) = sync_ca_and_ask_peer_for_fabric_record(state_dir, membership, ip)
            && answer.is_from_manager
        {
            return Some(answer.fabric);
        }
    }
    None
}

struct PeerAnswer {
    fabric: FabricRecord,
    /// Whether the peer is a manager that has not been removed.
    is_from_manager: bool,
}

fn sync_ca_and_ask_peer_for_fabric_record(
    state_dir: &Path,
    membership: &FabricMembership,
    ip: IpAddr,
) -> Result<PeerAnswer> {
    let peer = SocketAddr::new(ip, membership.fabric.control_port);
    let mut channel =
        ControlChannel::connect_unverified(peer, &protocol::read_tls_identity(state_dir)?)?;

    let chain = channel.peer_certificate_chain();
    let removed = removed_hosts::read_removed_hosts_file(state_dir)?;
    let key = chain.first().and_then(PublicKey::from_certificate);
    let is_manager =
        tls::verify_manager_chain(&chain, ca::read_trusted_ca_digest(state_dir)?, unix_now_secs())
            .is_ok()
            && key.is_some_and(|key| !removed.0.contains_key(&key.digest()));

    // If the manager's CA differs from this host's, fetch it. A host that has missed a CA rotation
    // and later recovers the store would not be trusted by the other hosts.
    let trusted = ca::read_trusted_ca_digest(state_dir)?;
    // The manager's own certificate comes first in the chain, and its CA second.
    let has_other_ca = chain.get(1).is_some_and(|peer_ca| HexBytes32::sha256(peer_ca) != trusted);
    if is_manager && has_other_ca {
        membership_check::sync_ca_and_removal_from_managers(state_dir, &[peer]);
    }

    Ok(PeerAnswer {
        fabric: channel.send_and_receive(&ControlRequest::GetFabricRecord)?,
        is_from_manager: is_manager,
    })
}
