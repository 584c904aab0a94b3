//! Closes an open connection once its client certificate would no longer be accepted.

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

/// A client's identity, taken from its certificate.
pub struct CertNameAndRevokingAuthRole {
    /// The certificate's common name.
    pub name: Arc<str>,
    /// The name of the auth role whose existence marks this certificate's key as revoked.
    pub revocation_role: String,
}

impl CertNameAndRevokingAuthRole {
    pub(super) fn new(name: Arc<str>, chain: &[CertificateDer<'_>]) -> Self {
        let certificate = chain
            .first()
            .and_then(|der| EndEntityCert::try_from(der).ok());
        let info = certificate.map(|certificate| certificate.subject_public_key_info());

        // Hash the P-256 public point of the certificate's key. netpipe identifies a host by this
        // SHA-256, and uses it in the name of the role that revokes the key.
        let point = info
            .as_ref()
            .and_then(|info| info.last_chunk::<P256_POINT_BYTES>());
        let digest = ring::digest::digest(&ring::digest::SHA256, point.map_or(&[], |point| point));
        let hex = Vec::from_iter(digest.as_ref().iter().map(|byte| format!("{byte:02x}")));

        Self {
            name,
            revocation_role: revoked_key_marker_role_name(&hex.concat()),
        }
    }
}

/// Decides whether a client may stay connected.
#[derive(Clone)]
pub struct ClientAllowedPredicate(
    pub Arc<dyn Fn(&CertNameAndRevokingAuthRole) -> bool + Send + Sync>,
);

impl fmt::Debug for ClientAllowedPredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientAllowedPredicate")
    }
}

/// The certificate chain with which a client connected, kept so that it can be checked again.
pub(super) struct ClientCertRevalidator {
    pub tls: Arc<ReloadingTls>,
    pub chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake. The chain is verified as of this time, so that expiry does not
    /// close open connections.
    pub handshake_time: UnixTime,
    /// The reload count of the TLS files when the chain was last verified.
    pub generation: u64,
    /// The client's identity and the filter that it must pass; `None` if the listener has no
    /// filter.
    pub client: Option<(CertNameAndRevokingAuthRole, ClientAllowedPredicate)>,
}

impl ClientCertRevalidator {
    /// Fails if the client's certificate is no longer trusted or allowed. Call this before each
    /// read and write.
    pub(super) fn revalidate(&mut self) -> io::Result<()> {
        let reject = |reason| Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        let generation = self.tls.refresh_and_get_generation();
        if generation != self.generation {
            if !self
                .tls
                .is_client_chain_trusted(&self.chain, self.handshake_time)
            {
                return reject("its certificate is no longer trusted");
            }
            self.generation = generation;
        }

        if let Some((client, ClientAllowedPredicate(is_allowed))) = &self.client
            && !is_allowed(client)
        {
            return reject("its certificate names no user, or is revoked");
        }
        Ok(())
    }
}
