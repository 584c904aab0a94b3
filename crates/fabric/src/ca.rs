//! The fabric's certificate authority (CA), as each host stores it in its state directory.
//!
//! A host trusts exactly one CA, and may miss a rotation. So each CA signs its successor's key, and
//! hosts present these cross-signatures in their TLS chains. An earlier CA then verifies a later
//! one, but not the reverse.
//!
//! A CA has several files that must match, so it is first saved in one pending file, from which the
//! installation is finished after a crash.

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

/// How many CA rotations a host may miss. This is the longest chain of intermediate certificates
/// that webpki follows.
const MAX_MISSED_ROTATIONS: usize = 6;

#[derive(Clone, Serialize, Deserialize)]
pub struct FabricCa {
    pub certificate: String,
    /// The CA's private key as PEM. Only managers have it.
    pub key: Option<String>,
    #[serde(default)]
    pub history: CaRotationHistory,
}

/// The chain of rotations that led to the current CA. It is empty for the first CA, and not secret.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct CaRotationHistory {
    /// The earlier CAs, most recent first.
    earlier: Vec<PreviousCa>,
    /// The key digests of the managers at the time of the rotation. These managers get the new CA's
    /// key without a store lookup, because the store has no quorum until most of them have that
    /// key.
    managers: BTreeSet<HexBytes32>,
}

#[derive(Clone, Serialize, Deserialize)]
struct PreviousCa {
    certificate: String,
    /// The certificate that this CA signed for the next CA's key.
    successor: String,
}

/// A CA installation in progress: the new CA, and the new host certificate if the host cannot sign
/// its own.
type PendingCaInstall = (FabricCa, Option<String>);

fn certificate_digest(certificate: &str) -> Result<HexBytes32> {
    Ok(HexBytes32::sha256(&pki::pem_to_der(certificate)?))
}

/// Returns the digest of the CA that this host trusts. The digest of a fabric's first CA is the
/// fabric's ID.
pub fn read_trusted_ca_digest(state_dir: &Path) -> Result<HexBytes32> {
    certificate_digest(&FabricFileName::Ca.read(state_dir)?)
}

/// Returns the CA certificates that follow a host's own certificate in its TLS chain.
pub fn read_current_and_past_ca_chain(state_dir: &Path) -> Result<CertificateChain> {
    let history: CaRotationHistory =
        FabricFileName::CaHistory.read_json(state_dir)?.unwrap_or_default();
    build_current_and_past_ca_chain(&FabricFileName::Ca.read(state_dir)?, &history)
}

/// Builds the chain of the current CA's `certificate`, followed, for each earlier CA, by the
/// cross-signature that it issued and by its own certificate.
fn build_current_and_past_ca_chain(
    certificate: &str,
    history: &CaRotationHistory,
) -> Result<CertificateChain> {
    let earlier = history
        .earlier
        .iter()
        .flat_map(|previous| [previous.successor.as_str(), previous.certificate.as_str()]);
    [certificate].into_iter().chain(earlier).map(pki::pem_to_der).collect()
}

impl CaRotationHistory {
    /// Saves the history in the state directory. An empty history is represented by the absence of
    /// the file.
    pub fn write(&self, state_dir: &Path) -> Result<()> {
        if self.earlier.is_empty() {
            FabricFileName::CaHistory.remove(state_dir)
        } else {
            FabricFileName::CaHistory.write(state_dir, encode(self)?)
        }
    }
}

impl FabricCa {
    pub fn from_initial_signer(authority: &CaSigner) -> Self {
        Self {
            certificate: authority.certificate.clone(),
            key: Some(authority.private_key_pem()),
            history: CaRotationHistory::default(),
        }
    }

    /// Reads this host's copy of the CA, after finishing any installation that was interrupted.
    pub fn finish_pending_install_and_read_ca(state_dir: &Path) -> Result<Self> {
        LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?.read()
    }

    /// Installs this CA on the host. A host that is in the fabric and gets the CA's key also
    /// reissues its own certificates.
    pub fn install(&self, state_dir: &Path) -> Result<()> {
        LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?.install(self, None)
    }

    pub fn digest(&self) -> Result<HexBytes32> {
        certificate_digest(&self.certificate)
    }

    /// Returns `None` on a host without the CA's key.
    pub fn signer(&self) -> Result<Option<CaSigner>> {
        let open = |key: &String| CaSigner::from_pem(self.certificate.clone(), key);
        self.key.as_ref().map(open).transpose()
    }

    /// Returns whether this CA replaced the CA with digest `other`, directly or indirectly.
    pub fn is_successor_of(&self, other: HexBytes32) -> bool {
        self.history.earlier.iter().any(|previous| {
            certificate_digest(&previous.certificate).is_ok_and(|digest| digest == other)
        })
    }

    /// `manager` is the digest of a host's public key.
    pub(super) fn was_manager_at_rotation(&self, manager: HexBytes32) -> bool {
        self.history.managers.contains(&manager)
    }

    /// Generates the next CA. `managers` are the key digests of the hosts that will get its key.
    pub(super) fn generate_successor(&self, managers: BTreeSet<HexBytes32>) -> Result<Self> {
        let no_key_error = || Error::failed("this host does not have the CA's key");
        let signer = self.signer()?.ok_or_else(no_key_error)?;
        let next = CaSigner::generate()?;

        let previous = PreviousCa {
            certificate: self.certificate.clone(),
            successor: signer.cross_sign_successor(&next)?,
        };
        let earlier = [previous].into_iter().chain(self.history.earlier.clone());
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

/// The files of the CA and of the host's certificates, locked so that they stay consistent with
/// each other.
pub(super) struct LockedCaFiles<'d> {
    state_dir: &'d Path,
    _lock: FileLock,
}

impl<'d> LockedCaFiles<'d> {
    /// Locks the CA files, and finishes any installation that was interrupted.
    pub fn lock_ca_files_and_finish_install(state_dir: &'d Path) -> Result<Self> {
        let _lock = lock::acquire_exclusive(state_dir, "ca", "", &Interrupt::default())?;
        let files = Self { state_dir, _lock };

        if let Some((ca, certificate)) =
            FabricFileName::CaPending.read_json::<PendingCaInstall>(state_dir)?
        {
            files.write_pending_ca_and_cert_files(&ca, certificate)?;
        }
        Ok(files)
    }

    pub fn read(&self) -> Result<FabricCa> {
        Ok(FabricCa {
            certificate: FabricFileName::Ca.read(self.state_dir)?,
            key: FabricFileName::CaKey.read_if_exists(self.state_dir)?,
            history: FabricFileName::CaHistory.read_json(self.state_dir)?.unwrap_or_default(),
        })
    }

    /// Replaces the CA files, and the host's certificates as far as possible: a host with the CA's
    /// key reissues its own, and any other host gets `certificate`. After a crash, the next
    /// [`LockedCaFiles::lock_ca_files_and_finish_install`] finishes the job.
    pub fn install(&self, ca: &FabricCa, certificate: Option<String>) -> Result<()> {
        // Validate the certificate and the key before anything is written.
        ca.digest()?;
        ca.signer()?;

        FabricFileName::CaPending.write(self.state_dir, encode(&(ca, &certificate))?)?;
        self.write_pending_ca_and_cert_files(ca, certificate)
    }

    /// Writes the files of a pending installation. The host's certificate comes last, because the
    /// agent and the controller reconnect when it changes.
    fn write_pending_ca_and_cert_files(
        &self,
        ca: &FabricCa,
        certificate: Option<String>,
    ) -> Result<()> {
        let state_dir = self.state_dir;
        ca.history.write(state_dir)?;
        FabricFileName::Ca.write(state_dir, &ca.certificate)?;

        if let Some(authority) = ca.signer()? {
            FabricFileName::CaKey.write(state_dir, authority.private_key_pem())?;
            // A host without a membership file is not in the fabric yet, and has no recorded
            // address to put into a manager's certificate.
            if let Some(membership) = FabricMembership::read(state_dir)? {
                self.renew_due_certificates(&authority, &membership)?;
            }
        } else {
            // The new CA comes without its key, so this host is no manager under it. Any manager's
            // credentials from the previous CA are deleted.
            FabricFileName::ManagerCertificate.remove(state_dir)?;
            FabricFileName::CaKey.remove(state_dir)?;
            if let Some(pem) = certificate {
                FabricFileName::Certificate.write(state_dir, pem)?;
            }
        }

        FabricFileName::CaPending.remove(state_dir)
    }

    /// Reissues each of a manager's own certificates that is due for renewal.
    pub fn renew_due_certificates(
        &self,
        authority: &CaSigner,
        membership: &FabricMembership,
    ) -> Result<()> {
        let state_dir = self.state_dir;
        let read_public_key = || {
            pki::read_private_key_file(FabricFileName::Key, state_dir)
                .map(|key_pair| PublicKey::from_pair(&key_pair))
        };

        let address = membership.address.to_string();
        if pki::certificate_needs_renewal(
            FabricFileName::ManagerCertificate,
            state_dir,
            Some(&address),
        ) {
            let certificate =
                authority.issue_manager_certificate(&read_public_key()?, membership.address)?;
            FabricFileName::ManagerCertificate.write(state_dir, certificate)?;
        }
        if pki::certificate_needs_renewal(FabricFileName::Certificate, state_dir, None) {
            FabricFileName::Certificate
                .write(state_dir, authority.issue_host_certificate(&read_public_key()?)?)?;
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

    /// Returns whether a host that trusts the CA `trusting` accepts a manager whose certificate was
    /// issued by `signer`, and who presents the chain of the CA `shown`.
    fn is_manager_accepted(trusting: &FabricCa, signer: &FabricCa, shown: &FabricCa) -> bool {
        let key = PublicKey::from_pair(&pki::generate_key().unwrap());
        let signer = signer.signer().unwrap().unwrap();
        let certificate = signer.issue_manager_certificate(&key, [192, 0, 2, 1].into()).unwrap();

        let mut chain =
            build_current_and_past_ca_chain(&shown.certificate, &shown.history).unwrap();
        chain.insert(0, pki::pem_to_der(&certificate).unwrap());
        verify_manager_chain(&chain, trusting.digest().unwrap(), unix_now_secs()).is_ok()
    }

    #[test]
    fn trust_leads_from_an_earlier_ca_to_a_later_one_and_never_back() {
        let cas = std::iter::successors(Some(generate_first_ca()), |ca| Some(generate_next_ca(ca)));
        let cas: Vec<_> = cas.take(MAX_MISSED_ROTATIONS + 2).collect();
        let (last, predecessors) = cas.split_last().unwrap();

        assert!(is_manager_accepted(last, last, last));
        for (index, earlier) in predecessors.iter().enumerate() {
            // A host follows the rotations, unless it has missed too many, as the first CA's host
            // has.
            assert_eq!(is_manager_accepted(earlier, last, last), index > 0, "{index}");
            assert_eq!(last.is_successor_of(earlier.digest().unwrap()), index > 0);
            // An earlier CA, or a rival successor of it, cannot vouch for a manager.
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

        let mixed = FabricCa { key: old.key.clone(), ..new.clone() };
        assert!(mixed.install(state_dir).is_err());
        assert_eq!(
            FabricCa::finish_pending_install_and_read_ca(state_dir).unwrap().certificate,
            old.certificate
        );

        let pending: PendingCaInstall = (new.clone(), None);
        FabricFileName::CaPending.write(state_dir, encode(&pending).unwrap()).unwrap();
        let read = FabricCa::finish_pending_install_and_read_ca(state_dir).unwrap();
        assert!(read.is_successor_of(old.digest().unwrap()));
        assert_eq!((read.certificate, read.key), (new.certificate, new.key));
        assert!(!FabricFileName::CaPending.path(state_dir).exists());
    }
}
