//! Closes an open connection to `netpipe kv serve` once its client certificate would no longer be
//! accepted.
//!
//! TLS checks a certificate just once, but a client that watches keys may stay connected for
//! months. So the certificate is verified again whenever the CA or the revocation list has been
//! reloaded. With `--known-users-only`, its user must also still exist, and its key must not be
//! revoked.

use std::fmt;
use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::ReloadingTls;
use netpipe_store::local_member::revoked_key_marker_role_name;

/// The size of an uncompressed P-256 public point, which is the end of such a key's
/// `SubjectPublicKeyInfo`.
const P256_POINT_BYTES: usize = 65;

/// The certificate chain with which a client connected, kept so that it can be checked again.
pub(super) struct ClientCertRevalidator {
    pub tls: Arc<ReloadingTls>,
    pub chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake. The chain is verified as of this time, so that expiry does not
    /// close open connections.
    pub handshake_time: UnixTime,
    /// The reload count of the TLS files when the chain was last verified.
    pub generation: u64,
    /// The client's identity, and the check that it must keep passing to stay connected. `None` if
    /// the listener has no such check.
    pub client: Option<FilteredClient>,
}

pub(super) struct FilteredClient {
    pub identity: ClientCertIdentity,
    pub filter: ClientAllowedPredicate,
}

impl FilteredClient {
    fn passes_client_cert_filter(&self) -> bool {
        let ClientAllowedPredicate(predicate) = &self.filter;
        predicate(&self.identity)
    }
}

impl ClientCertRevalidator {
    /// Fails if the client's certificate is no longer trusted or allowed. Call this before each
    /// read and write.
    pub(super) fn revalidate(&mut self) -> io::Result<()> {
        let reject = |reason| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        let generation = self.tls.reload_if_due_and_get_reload_count();
        if generation != self.generation {
            if !self.tls.is_client_chain_trusted(&self.chain, self.handshake_time) {
                return reject("its certificate is no longer trusted");
            }
            self.generation = generation;
        }

        if let Some(client) = &self.client
            && !client.passes_client_cert_filter()
        {
            return reject("its certificate names no user, or is revoked");
        }
        Ok(())
    }
}

pub struct ClientCertIdentity {
    pub name: Arc<str>,
    /// The name of the auth role whose existence marks this certificate's key as revoked.
    pub revocation_role: String,
}

impl ClientCertIdentity {
    pub(super) fn new(name: Arc<str>, chain: &[CertificateDer<'_>]) -> Self {
        Self { name, revocation_role: revoked_key_marker_role_name(&key_fingerprint(chain)) }
    }
}

/// Returns the SHA-256, in hex, by which netpipe identifies a host's key. For a chain without a
/// usable key, this is the hash of no bytes.
fn key_fingerprint(chain: &[CertificateDer<'_>]) -> String {
    let point = extract_p256_public_key(chain).unwrap_or_default();
    let digest = ring::digest::digest(&ring::digest::SHA256, &point);
    let hex_pairs: Vec<_> = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    hex_pairs.concat()
}

/// Returns the P-256 public point of the key in the chain's first certificate.
fn extract_p256_public_key(chain: &[CertificateDer<'_>]) -> Option<Vec<u8>> {
    let certificate = EndEntityCert::try_from(chain.first()?).ok()?;
    let info = certificate.subject_public_key_info();
    Some(info.last_chunk::<P256_POINT_BYTES>()?.to_vec())
}

/// Decides whether a client may stay connected.
#[derive(Clone)]
pub struct ClientAllowedPredicate(pub Arc<dyn Fn(&ClientCertIdentity) -> bool + Send + Sync>);

impl fmt::Debug for ClientAllowedPredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientAllowedPredicate")
    }
}
