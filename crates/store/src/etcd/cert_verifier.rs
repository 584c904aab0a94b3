//! The certificates that TLS accepts: those of webpki, and certificates that are their own CA.
//!
//! `openssl req -x509` makes a certificate that is a server's and a CA's at once. etcd accepts it
//! if it is among the CAs. webpki lets no CA be a server or a client.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
};

use netpipe_base::{Error, Result};

/// Accepts whom another verifier does, and who has one of these certificates itself.
#[derive(Debug)]
pub struct SelfSignedAwareVerifier<V: ?Sized> {
    usual: Arc<V>,
    themselves: Vec<CertificateDer<'static>>,
}

impl<V: ?Sized> SelfSignedAwareVerifier<V> {
    pub fn new(usual: Arc<V>, themselves: Vec<CertificateDer<'static>>) -> Arc<Self> {
        Arc::new(Self { usual, themselves })
    }

    /// Whether this is all that was wrong with a certificate. webpki says it of one that is valid
    /// at the time, and before it looks for the certificate's CA; names are checked afterwards.
    fn is_trusted_self_signed(&self, certificate: &CertificateDer<'_>, refused: &TlsError) -> bool {
        let TlsError::InvalidCertificate(CertificateError::Other(cause)) = refused else {
            return false;
        };
        let is_ca = matches!(
            cause.0.downcast_ref(),
            Some(webpki::Error::CaUsedAsEndEntity)
        );
        is_ca && self.themselves.contains(certificate)
    }
}

/// Checks servers against the CAs of a PEM file.
pub(super) fn build_server_verifier(pem: &[u8]) -> Result<Arc<dyn ServerCertVerifier>> {
    let unusable = |cause: anyhow::Error| {
        Error::failed("cannot use the certificates of CAs")
            .with_cause(cause)
            .with_hint("they are PEM: see --kv-cacert")
    };
    let trusted: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let trusted = trusted.map_err(|cause| unusable(cause.into()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let provider = Arc::new(ring::default_provider());
    let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let usual: Arc<dyn ServerCertVerifier> = usual.map_err(|cause| unusable(cause.into()))?;
    Ok(SelfSignedAwareVerifier::new(usual, trusted))
}

/// The proof that the other side has the key is the usual one.
macro_rules! delegate_signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
            self.usual.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
            self.usual.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.usual.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for SelfSignedAwareVerifier<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, TlsError> {
        let usual = &self.usual;
        match usual.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(refused) if self.is_trusted_self_signed(certificate, &refused) => {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            decided => decided,
        }
    }

    delegate_signature_checks!();
}

impl ClientCertVerifier for SelfSignedAwareVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.usual.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.usual.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> std::result::Result<ClientCertVerified, TlsError> {
        let usual = &self.usual;
        match usual.verify_client_cert(certificate, intermediates, now) {
            Err(refused) if self.is_trusted_self_signed(certificate, &refused) => {
                Ok(ClientCertVerified::assertion())
            }
            decided => decided,
        }
    }

    delegate_signature_checks!();
}
