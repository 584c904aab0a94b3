//! The fabric's CA as a host keeps it in its state directory.
//!
//! A host trusts one CA. Each CA signs the key of the next, and every host presents these signatures in its TLS
//! chain, so a host that still trusts an earlier CA can verify it. The reverse does not hold.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::pki::{self, Authority, PublicKey};
use crate::tls::Chain;
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::record::encode;
use netpipe_spec::Hex32;
use netpipe_sys::lock::{self, Lock};
use netpipe_sys::signal::Interrupt;

/// The most replacements that a host may miss: webpki follows no more intermediate certificates.
const MAX_MISSED: usize = 6;

/// All that a host has of the CA.
#[derive(Clone, Serialize, Deserialize)]
pub struct Ca {
    pub certificate: String,
    /// Only managers have it.
    pub key: Option<String>,
    #[serde(default)]
    pub history: History,
}

/// How a CA came to replace the earlier ones. It is empty for the first CA, and not secret.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The earlier CAs, the latest first.
    earlier: Vec<Earlier>,
    /// The keys of the managers at the replacement. They get the CA's key without a look into the store, which has
    /// no majority until most of them have it.
    managers: BTreeSet<Hex32>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Earlier {
    certificate: String,
    /// The certificate that it signed for the key of the next CA.
    successor: String,
}

/// An installation that has begun, with the certificate for a host that cannot sign its own.
type Pending = (Ca, Option<String>);

fn digest(certificate: &str) -> Result<Hex32> {
    Ok(Hex32::digest(&pki::der(certificate)?))
}

/// The digest of the CA that this host trusts. The fabric's id is that of its first CA.
pub fn trusted(state_dir: &Path) -> Result<Hex32> {
    digest(&File::Ca.read(state_dir)?)
}

/// The certificates that follow a host's own in its TLS chain.
pub fn chain(state_dir: &Path) -> Result<Chain> {
    let history: History = File::CaHistory.json(state_dir)?.unwrap_or_default();
    chain_of(&File::Ca.read(state_dir)?, &history)
}

fn chain_of(certificate: &str, history: &History) -> Result<Chain> {
    let earlier = history.earlier.iter();
    let earlier = earlier.flat_map(|one| [one.successor.as_str(), one.certificate.as_str()]);
    [certificate]
        .into_iter()
        .chain(earlier)
        .map(pki::der)
        .collect()
}

impl History {
    pub fn write(&self, state_dir: &Path) -> Result<()> {
        if self.earlier.is_empty() {
            File::CaHistory.remove(state_dir)
        } else {
            File::CaHistory.write(state_dir, encode(self)?)
        }
    }
}

impl Ca {
    /// The CA of a new fabric.
    pub fn first(authority: &Authority) -> Self {
        Self {
            certificate: authority.certificate.clone(),
            key: Some(authority.key()),
            history: History::default(),
        }
    }

    pub fn read(state_dir: &Path) -> Result<Self> {
        Files::lock(state_dir)?.read()
    }

    /// Makes this the host's CA. A host of the fabric also signs its certificates anew, if it gets the key.
    pub fn install(&self, state_dir: &Path) -> Result<()> {
        Files::lock(state_dir)?.install(self, None)
    }

    pub fn digest(&self) -> Result<Hex32> {
        digest(&self.certificate)
    }

    /// The signer, on a manager.
    pub fn authority(&self) -> Result<Option<Authority>> {
        let open = |key: &String| Authority::open(self.certificate.clone(), key);
        self.key.as_ref().map(open).transpose()
    }

    /// Whether this CA has replaced that one, directly or not.
    pub fn succeeds(&self, other: Hex32) -> bool {
        let mut all = self.history.earlier.iter();
        all.any(|one| digest(&one.certificate).is_ok_and(|digest| digest == other))
    }

    pub(super) fn was_made_for(&self, manager: Hex32) -> bool {
        self.history.managers.contains(&manager)
    }

    /// Makes the next CA, for the managers with these keys.
    pub(super) fn successor(&self, managers: BTreeSet<Hex32>) -> Result<Self> {
        let no_key = || Error::failed("this host does not have the CA's key");
        let own = self.authority()?.ok_or_else(no_key)?;
        let next = Authority::generate()?;
        let last = Earlier {
            certificate: self.certificate.clone(),
            successor: own.for_successor(&next)?,
        };
        let earlier = [last].into_iter().chain(self.history.earlier.clone());
        Ok(Self {
            key: Some(next.key()),
            certificate: next.certificate,
            history: History {
                earlier: earlier.take(MAX_MISSED).collect(),
                managers,
            },
        })
    }
}

/// The files of the CA and of the host's certificates, locked so that they belong together.
pub(super) struct Files<'d> {
    state_dir: &'d Path,
    _lock: Lock,
}

impl<'d> Files<'d> {
    /// Also finishes an installation that was interrupted.
    pub fn lock(state_dir: &'d Path) -> Result<Self> {
        let _lock = lock::take(state_dir, "ca", "", &Interrupt::default())?;
        let files = Self { state_dir, _lock };
        if let Some((ca, certificate)) = File::CaPending.json::<Pending>(state_dir)? {
            files.finish(&ca, certificate)?;
        }
        Ok(files)
    }

    pub fn read(&self) -> Result<Ca> {
        Ok(Ca {
            certificate: File::Ca.read(self.state_dir)?,
            key: File::CaKey.find(self.state_dir)?,
            history: File::CaHistory.json(self.state_dir)?.unwrap_or_default(),
        })
    }

    /// Replaces all files or, after a crash, has the next [`Files::lock`] do so.
    pub fn install(&self, ca: &Ca, certificate: Option<String>) -> Result<()> {
        ca.digest().and_then(|_| ca.authority())?;
        File::CaPending.write(self.state_dir, encode(&(ca, &certificate))?)?;
        self.finish(ca, certificate)
    }

    /// The host's certificate comes last, because the agent and the controller reconnect when it changes.
    fn finish(&self, ca: &Ca, certificate: Option<String>) -> Result<()> {
        let state_dir = self.state_dir;
        ca.history.write(state_dir)?;
        File::Ca.write(state_dir, &ca.certificate)?;
        if let Some(authority) = ca.authority()? {
            File::CaKey.write(state_dir, authority.key())?;
            let own = Membership::read(state_dir)?;
            own.map_or(Ok(()), |own| self.sign_due(&authority, &own))?;
        } else {
            File::ManagerCertificate.remove(state_dir)?;
            File::CaKey.remove(state_dir)?;
            certificate.map_or(Ok(()), |pem| File::Certificate.write(state_dir, pem))?;
        }
        File::CaPending.remove(state_dir)
    }

    /// Renews those of a manager's own certificates that are due.
    pub fn sign_due(&self, authority: &Authority, own: &Membership) -> Result<()> {
        let state_dir = self.state_dir;
        let key = || pki::read_key(File::Key, state_dir).map(|key| PublicKey::from_pair(&key));
        let address = own.address.to_string();
        if pki::is_due(File::ManagerCertificate, state_dir, Some(&address)) {
            let certificate = authority.for_manager(&key()?, own.address)?;
            File::ManagerCertificate.write(state_dir, certificate)?;
        }
        if pki::is_due(File::Certificate, state_dir, None) {
            File::Certificate.write(state_dir, authority.for_host(&key()?)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::require_manager;
    use netpipe_base::now;

    fn first() -> Ca {
        Ca::first(&Authority::generate().unwrap())
    }

    fn next(ca: &Ca) -> Ca {
        ca.successor(BTreeSet::new()).unwrap()
    }

    /// Whether a host that trusts `trusting` accepts a manager whose certificate is from `signer`, and who presents
    /// the chain of `shown`.
    fn accepts(trusting: &Ca, signer: &Ca, shown: &Ca) -> bool {
        let key = PublicKey::from_pair(&pki::new_key().unwrap());
        let signer = signer.authority().unwrap().unwrap();
        let own = signer.for_manager(&key, [192, 0, 2, 1].into()).unwrap();
        let mut chain = chain_of(&shown.certificate, &shown.history).unwrap();
        chain.insert(0, pki::der(&own).unwrap());
        require_manager(&chain, trusting.digest().unwrap(), now()).is_ok()
    }

    #[test]
    fn trust_leads_from_an_earlier_ca_to_a_later_one_and_never_back() {
        let all = std::iter::successors(Some(first()), |ca| Some(next(ca)));
        let all: Vec<_> = all.take(MAX_MISSED + 2).collect();
        let (last, before) = all.split_last().unwrap();
        assert!(accepts(last, last, last));
        for (nth, earlier) in before.iter().enumerate() {
            assert_eq!(accepts(earlier, last, last), nth > 0, "{nth}");
            assert_eq!(last.succeeds(earlier.digest().unwrap()), nth > 0);
            assert!(!accepts(last, earlier, earlier) && !accepts(last, earlier, last));
            let rival = next(earlier);
            assert!(!accepts(last, &rival, &rival) && !accepts(last, &rival, last));
        }
    }

    #[test]
    fn an_interrupted_installation_is_finished_and_a_wrong_key_changes_nothing() {
        let (old, directory) = (first(), tempfile::tempdir().unwrap());
        let (new, state_dir) = (next(&old), directory.path());
        old.install(state_dir).unwrap();
        let mixed = Ca {
            key: old.key.clone(),
            ..new.clone()
        };
        assert!(mixed.install(state_dir).is_err());
        assert_eq!(Ca::read(state_dir).unwrap().certificate, old.certificate);
        let pending: Pending = (new.clone(), None);
        File::CaPending
            .write(state_dir, encode(&pending).unwrap())
            .unwrap();
        let read = Ca::read(state_dir).unwrap();
        assert!(read.succeeds(old.digest().unwrap()));
        assert_eq!((read.certificate, read.key), (new.certificate, new.key));
        assert!(!File::CaPending.path(state_dir).exists());
    }
}
