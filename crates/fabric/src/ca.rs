//! The fabric's CA as a host keeps it in its state directory.
//!
//! A host trusts one CA. Each CA signs the key of the next, and every host presents these signatures in its TLS
//! chain, so a host that still trusts an earlier CA can verify it. The reverse does not hold.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::pki::{self, CaSigner, PublicKey};
use crate::tls::CertificateChain;
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::record::encode;
use netpipe_spec::HexBytes32;
use netpipe_sys::lock::{self, FileLock};
use netpipe_sys::signal::Interrupt;

/// The most replacements that a host may miss: webpki follows no more intermediate certificates.
const MAX_MISSED_ROTATIONS: usize = 6;

/// All that a host has of the CA.
#[derive(Clone, Serialize, Deserialize)]
pub struct FabricCa {
    pub certificate: String,
    /// Only managers have it.
    pub key: Option<String>,
    #[serde(default)]
    pub history: CaRotationHistory,
}

/// How a CA came to replace the earlier ones. It is empty for the first CA, and not secret.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct CaRotationHistory {
    /// The earlier CAs, the latest first.
    earlier: Vec<PreviousCa>,
    /// The keys of the managers at the replacement. They get the CA's key without a look into the store, which has
    /// no majority until most of them have it.
    managers: BTreeSet<HexBytes32>,
}

#[derive(Clone, Serialize, Deserialize)]
struct PreviousCa {
    certificate: String,
    /// The certificate that it signed for the key of the next CA.
    successor: String,
}

/// An installation that has begun, with the certificate for a host that cannot sign its own.
type PendingCaInstall = (FabricCa, Option<String>);

fn certificate_digest(certificate: &str) -> Result<HexBytes32> {
    Ok(HexBytes32::sha256(&pki::pem_to_der(certificate)?))
}

/// The digest of the CA that this host trusts. The fabric's id is that of its first CA.
pub fn read_trusted_digest(state_dir: &Path) -> Result<HexBytes32> {
    certificate_digest(&FabricFileName::Ca.read(state_dir)?)
}

/// The certificates that follow a host's own in its TLS chain.
pub fn read_current_and_past_ca_chain(state_dir: &Path) -> Result<CertificateChain> {
    let history: CaRotationHistory = FabricFileName::CaHistory
        .read_json(state_dir)?
        .unwrap_or_default();
    build_current_and_past_ca_chain(&FabricFileName::Ca.read(state_dir)?, &history)
}

fn build_current_and_past_ca_chain(
    certificate: &str,
    history: &CaRotationHistory,
) -> Result<CertificateChain> {
    let earlier = history.earlier.iter();
    let earlier = earlier.flat_map(|one| [one.successor.as_str(), one.certificate.as_str()]);
    [certificate]
        .into_iter()
        .chain(earlier)
        .map(pki::pem_to_der)
        .collect()
}

impl CaRotationHistory {
    pub fn write(&self, state_dir: &Path) -> Result<()> {
        if self.earlier.is_empty() {
            FabricFileName::CaHistory.remove(state_dir)
        } else {
            FabricFileName::CaHistory.write(state_dir, encode(self)?)
        }
    }
}

impl FabricCa {
    /// The CA of a new fabric.
    pub fn from_initial_signer(authority: &CaSigner) -> Self {
        Self {
            certificate: authority.certificate.clone(),
            key: Some(authority.private_key_pem()),
            history: CaRotationHistory::default(),
        }
    }

    pub fn recover_and_read(state_dir: &Path) -> Result<Self> {
        LockedCaFiles::lock_and_recover(state_dir)?.read()
    }

    /// Makes this the host's CA. A host of the fabric also signs its certificates anew, if it gets the key.
    pub fn install(&self, state_dir: &Path) -> Result<()> {
        LockedCaFiles::lock_and_recover(state_dir)?.install(self, None)
    }

    pub fn digest(&self) -> Result<HexBytes32> {
        certificate_digest(&self.certificate)
    }

    /// The signer, on a manager.
    pub fn signer(&self) -> Result<Option<CaSigner>> {
        let open = |key: &String| CaSigner::from_pem(self.certificate.clone(), key);
        self.key.as_ref().map(open).transpose()
    }

    /// Whether this CA has replaced that one, directly or not.
    pub fn is_successor_of(&self, other: HexBytes32) -> bool {
        let mut all = self.history.earlier.iter();
        all.any(|one| certificate_digest(&one.certificate).is_ok_and(|digest| digest == other))
    }

    pub(super) fn was_manager_at_rotation(&self, manager: HexBytes32) -> bool {
        self.history.managers.contains(&manager)
    }

    /// Makes the next CA, for the managers with these keys.
    pub(super) fn generate_successor(&self, managers: BTreeSet<HexBytes32>) -> Result<Self> {
        let no_key = || Error::failed("this host does not have the CA's key");
        let own = self.signer()?.ok_or_else(no_key)?;
        let next = CaSigner::generate()?;
        let last = PreviousCa {
            certificate: self.certificate.clone(),
            successor: own.cross_sign_successor(&next)?,
        };
        let earlier = [last].into_iter().chain(self.history.earlier.clone());
        Ok(Self {
            key: Some(next.private_key_pem()),
            certificate: next.certificate,
            history: CaRotationHistory {
                earlier: earlier.take(MAX_MISSED_ROTATIONS).collect(),
                managers,
            },
        })
    }
}

/// The files of the CA and of the host's certificates, locked so that they belong together.
pub(super) struct LockedCaFiles<'d> {
    state_dir: &'d Path,
    _lock: FileLock,
}

impl<'d> LockedCaFiles<'d> {
    /// Also finishes an installation that was interrupted.
    pub fn lock_and_recover(state_dir: &'d Path) -> Result<Self> {
        let _lock = lock::acquire_exclusive(state_dir, "ca", "", &Interrupt::default())?;
        let files = Self { state_dir, _lock };
        if let Some((ca, certificate)) =
            FabricFileName::CaPending.read_json::<PendingCaInstall>(state_dir)?
        {
            files.finish_install(&ca, certificate)?;
        }
        Ok(files)
    }

    pub fn read(&self) -> Result<FabricCa> {
        Ok(FabricCa {
            certificate: FabricFileName::Ca.read(self.state_dir)?,
            key: FabricFileName::CaKey.read_if_exists(self.state_dir)?,
            history: FabricFileName::CaHistory
                .read_json(self.state_dir)?
                .unwrap_or_default(),
        })
    }

    /// Replaces all files or, after a crash, has the next [`LockedCaFiles::lock_and_recover`] do so.
    pub fn install(&self, ca: &FabricCa, certificate: Option<String>) -> Result<()> {
        ca.digest().and_then(|_| ca.signer())?;
        FabricFileName::CaPending.write(self.state_dir, encode(&(ca, &certificate))?)?;
        self.finish_install(ca, certificate)
    }

    /// The host's certificate comes last, because the agent and the controller reconnect when it changes.
    fn finish_install(&self, ca: &FabricCa, certificate: Option<String>) -> Result<()> {
        let state_dir = self.state_dir;
        ca.history.write(state_dir)?;
        FabricFileName::Ca.write(state_dir, &ca.certificate)?;
        if let Some(authority) = ca.signer()? {
            FabricFileName::CaKey.write(state_dir, authority.private_key_pem())?;
            let own = FabricMembership::read(state_dir)?;
            own.map_or(Ok(()), |own| self.renew_due_certificates(&authority, &own))?;
        } else {
            FabricFileName::ManagerCertificate.remove(state_dir)?;
            FabricFileName::CaKey.remove(state_dir)?;
            certificate.map_or(Ok(()), |pem| {
                FabricFileName::Certificate.write(state_dir, pem)
            })?;
        }
        FabricFileName::CaPending.remove(state_dir)
    }

    /// Renews those of a manager's own certificates that are due.
    pub fn renew_due_certificates(
        &self,
        authority: &CaSigner,
        membership: &FabricMembership,
    ) -> Result<()> {
        let state_dir = self.state_dir;
        let key = || {
            pki::read_private_key_file(FabricFileName::Key, state_dir)
                .map(|key| PublicKey::from_pair(&key))
        };
        let address = membership.address.to_string();
        if pki::certificate_needs_renewal(
            FabricFileName::ManagerCertificate,
            state_dir,
            Some(&address),
        ) {
            let certificate = authority.issue_manager_certificate(&key()?, membership.address)?;
            FabricFileName::ManagerCertificate.write(state_dir, certificate)?;
        }
        if pki::certificate_needs_renewal(FabricFileName::Certificate, state_dir, None) {
            FabricFileName::Certificate
                .write(state_dir, authority.issue_host_certificate(&key()?)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::verify_manager_chain;
    use netpipe_base::unix_now_secs;

    fn generate_first_ca() -> FabricCa {
        FabricCa::from_initial_signer(&CaSigner::generate().unwrap())
    }

    fn generate_next_ca(ca: &FabricCa) -> FabricCa {
        ca.generate_successor(BTreeSet::new()).unwrap()
    }

    /// Whether a host that trusts `trusting` accepts a manager whose certificate is from `signer`, and who presents
    /// the chain of `shown`.
    fn is_manager_accepted(trusting: &FabricCa, signer: &FabricCa, shown: &FabricCa) -> bool {
        let key = PublicKey::from_pair(&pki::generate_key().unwrap());
        let signer = signer.signer().unwrap().unwrap();
        let own = signer
            .issue_manager_certificate(&key, [192, 0, 2, 1].into())
            .unwrap();
        let mut chain =
            build_current_and_past_ca_chain(&shown.certificate, &shown.history).unwrap();
        chain.insert(0, pki::pem_to_der(&own).unwrap());
        verify_manager_chain(&chain, trusting.digest().unwrap(), unix_now_secs()).is_ok()
    }

    #[test]
    fn trust_leads_from_an_earlier_ca_to_a_later_one_and_never_back() {
        let all = std::iter::successors(Some(generate_first_ca()), |ca| Some(generate_next_ca(ca)));
        let all: Vec<_> = all.take(MAX_MISSED_ROTATIONS + 2).collect();
        let (last, before) = all.split_last().unwrap();
        assert!(is_manager_accepted(last, last, last));
        for (nth, earlier) in before.iter().enumerate() {
            assert_eq!(is_manager_accepted(earlier, last, last), nth > 0, "{nth}");
            assert_eq!(last.is_successor_of(earlier.digest().unwrap()), nth > 0);
            assert!(
                !is_manager_accepted(last, earlier, earlier)
                    && !is_manager_accepted(last, earlier, last)
            );
            let rival = generate_next_ca(earlier);
            assert!(
                !is_manager_accepted(last, &rival, &rival)
                    && !is_manager_accepted(last, &rival, last)
            );
        }
    }

    #[test]
    fn an_interrupted_installation_is_finished_and_a_wrong_key_changes_nothing() {
        let old = generate_first_ca();
        let directory = tempfile::tempdir().unwrap();
        let new = generate_next_ca(&old);
        let state_dir = directory.path();
        old.install(state_dir).unwrap();
        let mixed = FabricCa {
            key: old.key.clone(),
            ..new.clone()
        };
        assert!(mixed.install(state_dir).is_err());
        assert_eq!(
            FabricCa::recover_and_read(state_dir).unwrap().certificate,
            old.certificate
        );
        let pending: PendingCaInstall = (new.clone(), None);
        FabricFileName::CaPending
            .write(state_dir, encode(&pending).unwrap())
            .unwrap();
        let read = FabricCa::recover_and_read(state_dir).unwrap();
        assert!(read.is_successor_of(old.digest().unwrap()));
        assert_eq!((read.certificate, read.key), (new.certificate, new.key));
        assert!(!FabricFileName::CaPending.path(state_dir).exists());
    }
}
