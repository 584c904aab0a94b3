//! Ends an open connection when the other side would no longer be let in.

use std::fmt;
use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::ReloadingTls;
use netpipe_store::local_member::revoked_key_marker_role_name;

/// A client, as its certificate describes it.
pub struct CertNameAndRevokingAuthRole {
    pub name: Arc<str>,
    /// The role whose existence revokes the certificate's key.
    pub revocation: String,
}

impl CertNameAndRevokingAuthRole {
    pub(super) fn new(name: Arc<str>, chain: &[CertificateDer<'_>]) -> Self {
        let certificate = chain
            .first()
            .and_then(|it| EndEntityCert::try_from(it).ok());
        let info = certificate.map(|it| it.subject_public_key_info());
        // The point of a P-256 key, by whose digest a fabric knows a host.
        let point = info.as_ref().and_then(|it| it.last_chunk::<65>());
        let digest = ring::digest::digest(&ring::digest::SHA256, point.map_or(&[], |it| it));
        let hex = Vec::from_iter(digest.as_ref().iter().map(|byte| format!("{byte:02x}")));
        Self {
            name,
            revocation: revoked_key_marker_role_name(&hex.concat()),
        }
    }
}

/// Tells whether a client is still welcome.
#[derive(Clone)]
pub struct ClientAllowedPredicate(
    pub Arc<dyn Fn(&CertNameAndRevokingAuthRole) -> bool + Send + Sync>,
);

impl fmt::Debug for ClientAllowedPredicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientAllowedPredicate")
    }
}

/// What an accepted connection was let in by.
pub(super) struct ClientCertRevalidator {
    pub tls: Arc<ReloadingTls>,
    pub chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake. A certificate that expires later does not end its connections.
    pub since: UnixTime,
    /// The edition of the files by which the chain was verified last.
    pub edition: u64,
    pub client: Option<(CertNameAndRevokingAuthRole, ClientAllowedPredicate)>,
}

impl ClientCertRevalidator {
    /// To be called before each read and write.
    pub(super) fn revalidate(&mut self) -> io::Result<()> {
        let refused = |why| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        let edition = self.tls.refresh_and_get_generation();
        if edition != self.edition {
            if !self.tls.is_client_chain_trusted(&self.chain, self.since) {
                return refused("its certificate is no longer trusted");
            }
            self.edition = edition;
        }
        match &self.client {
            Some((client, welcome)) if !welcome.0(client) => {
                refused("its certificate names no user, or is revoked")
            }
            _ => Ok(()),
        }
    }
}
