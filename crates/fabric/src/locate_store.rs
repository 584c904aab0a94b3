//! Finds a store that was recovered or restored elsewhere, by asking other hosts where the managers are.
//!
//! A host asks while it cannot reach the store. A voter also asks before its member starts, and asks the hosts that
//! seem unreachable: the former voters may have a majority of their own, and so never miss the real store.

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

/// The interval between two rounds of questions, and the most hosts that one round asks.
const QUERY_INTERVAL: Duration = Duration::from_secs(4);
const MAX_HOSTS_PER_ROUND: usize = 8;

#[derive(Default)]
pub struct MovedStoreAddressPoller {
    asked: Option<Instant>,
    /// Where the next round begins among the addresses.
    turn: usize,
}

impl MovedStoreAddressPoller {
    /// Asks some of these hosts, and waits at most `wait` for their answers. A later answer counts too: it changes
    /// the membership file, which wakes the controller. `is_refused` says that this host cannot use the store.
    pub fn poll_hosts_and_update_managers(
        &mut self,
        state_dir: &Path,
        membership: &FabricMembership,
        all: &[IpAddr],
        is_refused: bool,
        wait: Duration,
    ) {
        if all.is_empty() || self.asked.is_some_and(|at| at.elapsed() < QUERY_INTERVAL) {
            return;
        }
        let (is_running, all_ended) = mpsc::channel::<()>();
        let turn = all.iter().cycle().skip(self.turn % all.len());
        for &ip in turn.take(MAX_HOSTS_PER_ROUND.min(all.len())) {
            let state_dir = state_dir.to_owned();
            let own = membership.clone();
            let is_running = is_running.clone();
            let _ = std::thread::Builder::new().spawn(move || {
                if let Err(error) = adopt_newer_fabric_record(&state_dir, &own, ip) {
                    tracing::debug!(%error, "{ip} does not say where the managers are");
                }
                drop(is_running);
            });
        }
        if is_refused
            && membership.fabric.epoch() > 0
            && !removed_hosts::is_this_host_removed(state_dir)
        {
            let state_dir = state_dir.to_owned();
            let own = membership.clone();
            let managers = membership_check::other_manager_addresses(&own, std::iter::empty());
            let _ = std::thread::Builder::new()
                .spawn(move || request_readmission_after_restore(&state_dir, &own, &managers));
        }
        (self.asked, self.turn) = (Some(Instant::now()), self.turn + MAX_HOSTS_PER_ROUND);
        drop(is_running);
        let _ = all_ended.recv_timeout(wait);
    }
}

/// Asks these managers to take this host back, in case their store is from a backup that lacks this host.
pub fn request_readmission_after_restore(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[SocketAddr],
) -> Result<()> {
    let records =
        mesh::read_saved_mesh(state_dir).and_then(|mut mesh| mesh.hosts.0.remove(&membership.name));
    let records = Box::new(records.ok_or_else(removed_hosts::host_removed_error)?);
    let request = ControlRequest::Return(membership.name.clone(), records);
    protocol::call_managers_as_host(state_dir, managers, &request)
}

/// Only a manager is believed. The answer of any other host merely says which managers to ask.
fn adopt_newer_fabric_record(
    state_dir: &Path,
    membership: &FabricMembership,
    ip: IpAddr,
) -> Result<()> {
    let (fabric, is_manager) = sync_ca_and_ask_peer_for_fabric_record(state_dir, membership, ip)?;
    if fabric.id != membership.fabric.id || fabric.generation <= membership.fabric.generation {
        return Ok(());
    }
    let confirmed = if is_manager {
        Some(fabric)
    } else {
        let managers = fabric.managers.into_iter().take(MAX_HOSTS_PER_ROUND);
        let mut answers = managers.filter_map(|ip| {
            sync_ca_and_ask_peer_for_fabric_record(state_dir, membership, ip).ok()
        });
        answers.find_map(|(fabric, is_manager)| is_manager.then_some(fabric))
    };
    confirmed.map_or(Ok(()), |fabric| {
        FabricMembership::update_file(state_dir, |own| own.adopt_newer_fabric_record(fabric))
            .map(drop)
    })
}

/// A host's record of the fabric, and whether that host is a manager.
fn sync_ca_and_ask_peer_for_fabric_record(
    state_dir: &Path,
    membership: &FabricMembership,
    ip: IpAddr,
) -> Result<(FabricRecord, bool)> {
    let to = SocketAddr::new(ip, membership.fabric.control_port);
    let mut channel =
        ControlChannel::connect_unverified(to, &protocol::read_tls_identity(state_dir)?)?;
    let chain = channel.peer_certificate_chain();
    let removed = removed_hosts::read_removed_hosts_file(state_dir)?;
    let key = chain.first().and_then(PublicKey::from_certificate);
    let is_manager =
        tls::verify_manager_chain(&chain, ca::read_trusted_digest(state_dir)?, unix_now_secs())
            .is_ok()
            && key.is_some_and(|key| !removed.0.contains_key(&key.digest()));
    // A voter that has missed a replacement of the CA and then recovers the store is believed only with the new CA.
    let trusted = ca::read_trusted_digest(state_dir)?;
    if is_manager
        && chain
            .get(1)
            .is_some_and(|theirs| HexBytes32::sha256(theirs) != trusted)
    {
        membership_check::sync_ca_and_removal_from_managers(state_dir, &[to]);
    }
    Ok((
        channel.send_and_receive(&ControlRequest::Fabric)?,
        is_manager,
    ))
}
