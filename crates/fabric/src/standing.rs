//! Asks the managers why the store may refuse this host: the host was removed, or the CA was replaced.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::ca::{self, Ca, Files};
use crate::pki;
use crate::token::Token;
use crate::wire::{self, Request, Standing};
use netpipe_base::{Kind, Result};
use netpipe_context::records::membership::Membership;
use netpipe_context::records::removed;
use netpipe_registry::trust::Removed;

/// The first and the longest pause between two questions. Each pause is twice as long as the one before.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(8));

/// The other managers: those in the host's membership, and those at `more`.
pub(super) fn others(own: &Membership, more: impl Iterator<Item = IpAddr>) -> Vec<SocketAddr> {
    let all = own.fabric.managers.iter().copied().chain(more);
    let others: BTreeSet<_> = all.filter(|ip| *ip != own.address).collect();
    let at = |ip| SocketAddr::new(ip, own.fabric.control_port);
    others.into_iter().map(at).collect()
}

/// Asks all of these managers, because some may lag themselves, and acts on the answers.
pub(super) fn ask(state_dir: &Path, managers: &[SocketAddr]) {
    std::thread::scope(|scope| {
        for to in managers {
            scope.spawn(move || match ask_one(state_dir, *to) {
                Err(error) if error.kind() == Kind::Failed => {
                    tracing::warn!("cannot get the membership from manager {to}: {error}");
                }
                Err(error) => {
                    tracing::debug!(%error, "a manager does not tell this host's standing");
                }
                Ok(()) => {}
            });
        }
    });
}

/// Whether a token is of this host's fabric. The host follows the token's managers first if their CA is a later one.
pub(super) fn is_of_own_fabric(state_dir: &Path, token: &Token) -> Result<bool> {
    let is_known = || {
        let ca = Ca::read(state_dir)?;
        Ok(ca.digest()? == token.fabric || ca.succeeds(token.fabric))
    };
    if is_known()? {
        return Ok(true);
    }
    ask(state_dir, &token.addresses());
    if removed::own(state_dir) {
        return Err(removed::error());
    }
    is_known()
}

fn ask_one(state_dir: &Path, to: SocketAddr) -> Result<()> {
    let (identity, trusted) = (wire::identity(state_dir)?, ca::trusted(state_dir)?);
    let request = Request::Standing { ca: trusted };
    match wire::ask_any(&[to], &identity, trusted, &request)?.1 {
        Standing::Unchanged => Ok(()),
        Standing::Removed(record) => {
            let own = pki::PublicKey::from_pair(&identity.key).digest();
            removed::learn(state_dir, &Removed([(own, record)].into()))
        }
        Standing::Replaced { ca, certificate } => {
            let files = Files::lock(state_dir)?;
            // Another manager may have answered first, or the host may have left.
            if ca::trusted(state_dir)? != trusted || Membership::read(state_dir)?.is_none() {
                return Ok(());
            }
            pki::require_fresh(&certificate, &ca.certificate)?;
            files.install(&ca, Some(certificate))
        }
    }
}

/// Asks again and again while there is a doubt. It has a thread of its own, because a manager may be slow.
pub(super) struct Inquirer(Sender<Option<Vec<SocketAddr>>>);

impl Inquirer {
    pub fn start(state_dir: PathBuf) -> Self {
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || inquire(&state_dir, &told));
        Self(tell)
    }

    /// Starts to ask the [`others`].
    pub fn doubt(&self, own: &Membership, more: impl Iterator<Item = IpAddr>) {
        let _ = self.0.send(Some(others(own, more)));
    }

    pub fn rest(&self) {
        let _ = self.0.send(None);
    }
}

fn inquire(state_dir: &Path, told: &Receiver<Option<Vec<SocketAddr>>>) {
    let (mut managers, mut pause, mut next) = (None, PAUSE.0, Instant::now());
    loop {
        let left = managers
            .as_ref()
            .map(|_| next.saturating_duration_since(Instant::now()));
        match told.recv_timeout(left.unwrap_or(Duration::MAX)) {
            Ok(now) if now == managers => {}
            Ok(now) => (managers, pause, next) = (now, PAUSE.0, Instant::now()),
            Err(RecvTimeoutError::Timeout) => {
                ask(state_dir, managers.as_deref().unwrap_or_default());
                (next, pause) = (Instant::now() + pause, (2 * pause).min(PAUSE.1));
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
