//! Finds a store that was recovered or restored elsewhere, by asking other hosts where the managers are.
//!
//! A host asks while it cannot reach the store. A voter also asks before its member starts, and asks the hosts that
//! seem unreachable: the former voters may have a majority of their own, and so never miss the real store.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::pki::PublicKey;
use crate::wire::{self, Channel, Request};
use crate::{ca, standing, tls};
use netpipe_base::{Result, now};
use netpipe_context::records::membership::Membership;
use netpipe_context::records::removed;
use netpipe_registry::fabric::FabricRecord;
use netpipe_spec::Hex32;
use netpipe_tenants::mesh;

/// The interval between two rounds of questions, and the most hosts that one round asks.
const INTERVAL: Duration = Duration::from_secs(4);
const AT_ONCE: usize = 8;

#[derive(Default)]
pub struct Seeker {
    asked: Option<Instant>,
    /// Where the next round begins among the addresses.
    turn: usize,
}

impl Seeker {
    /// Asks some of these hosts, and waits at most `wait` for their answers. A later answer counts too: it changes
    /// the membership file, which wakes the controller. `is_refused` says that this host cannot use the store.
    pub fn ask(
        &mut self,
        state_dir: &Path,
        own: &Membership,
        all: &[IpAddr],
        is_refused: bool,
        wait: Duration,
    ) {
        if all.is_empty() || self.asked.is_some_and(|at| at.elapsed() < INTERVAL) {
            return;
        }
        let (is_running, all_ended) = mpsc::channel::<()>();
        let turn = all.iter().cycle().skip(self.turn % all.len());
        for &ip in turn.take(AT_ONCE.min(all.len())) {
            let (state_dir, own) = (state_dir.to_owned(), own.clone());
            let is_running = is_running.clone();
            let _ = std::thread::Builder::new().spawn(move || {
                if let Err(error) = follow(&state_dir, &own, ip) {
                    tracing::debug!(%error, "{ip} does not say where the managers are");
                }
                drop(is_running);
            });
        }
        if is_refused && own.fabric.epoch() > 0 && !removed::own(state_dir) {
            let (state_dir, own) = (state_dir.to_owned(), own.clone());
            let managers = standing::others(&own, std::iter::empty());
            let _ = std::thread::Builder::new()
                .spawn(move || ask_to_return(&state_dir, &own, &managers));
        }
        (self.asked, self.turn) = (Some(Instant::now()), self.turn + AT_ONCE);
        drop(is_running);
        let _ = all_ended.recv_timeout(wait);
    }
}

/// Asks these managers to take this host back, in case their store is from a backup that lacks this host.
pub fn ask_to_return(state_dir: &Path, own: &Membership, managers: &[SocketAddr]) -> Result<()> {
    let records = mesh::saved(state_dir).and_then(|mut mesh| mesh.hosts.0.remove(&own.name));
    let records = Box::new(records.ok_or_else(removed::error)?);
    let request = Request::Return(own.name.clone(), records);
    wire::ask_as_host(state_dir, managers, &request)
}

/// Only a manager is believed. The answer of any other host merely says which managers to ask.
fn follow(state_dir: &Path, own: &Membership, ip: IpAddr) -> Result<()> {
    let (fabric, is_manager) = ask(state_dir, own, ip)?;
    if fabric.id != own.fabric.id || fabric.generation <= own.fabric.generation {
        return Ok(());
    }
    let confirmed = if is_manager {
        Some(fabric)
    } else {
        let managers = fabric.managers.into_iter().take(AT_ONCE);
        let mut answers = managers.filter_map(|ip| ask(state_dir, own, ip).ok());
        answers.find_map(|(fabric, is_manager)| is_manager.then_some(fabric))
    };
    confirmed.map_or(Ok(()), |fabric| {
        Membership::change(state_dir, |own| own.follow(fabric)).map(drop)
    })
}

/// A host's record of the fabric, and whether that host is a manager.
fn ask(state_dir: &Path, own: &Membership, ip: IpAddr) -> Result<(FabricRecord, bool)> {
    let to = SocketAddr::new(ip, own.fabric.control_port);
    let mut channel = Channel::open(to, &wire::identity(state_dir)?)?;
    let (chain, removed) = (channel.chain(), removed::read(state_dir)?);
    let key = chain.first().and_then(PublicKey::in_certificate);
    let is_manager = tls::require_manager(&chain, ca::trusted(state_dir)?, now()).is_ok()
        && key.is_some_and(|key| !removed.0.contains_key(&key.digest()));
    // A voter that has missed a replacement of the CA and then recovers the store is believed only with the new CA.
    let trusted = ca::trusted(state_dir)?;
    if is_manager
        && chain
            .get(1)
            .is_some_and(|theirs| Hex32::digest(theirs) != trusted)
    {
        standing::ask(state_dir, &[to]);
    }
    Ok((channel.ask(&Request::Fabric)?, is_manager))
}
