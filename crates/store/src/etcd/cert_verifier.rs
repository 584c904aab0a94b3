//! Certificate verification that also accepts a trusted CA certificate as a server's or client's
//! own.
//!
//! `openssl req -x509` creates one certificate that is both a server's and a CA's. etcd accepts
//! that, but webpki, on which rustls relies, never accepts a CA as an end entity. Exactly that one
//! error is overruled, for a certificate that is itself among the trusted CAs.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
};

use netpipe_base::{Error, Result};

/// A certificate verifier that accepts whatever the inner verifier accepts, and also a peer that
/// presents one of `ca_certs` as its own certificate.
#[derive(Debug)]
pub struct SelfSignedAwareVerifier<V: ?Sized> {
    inner: Arc<V>,
    ca_certs: Vec<CertificateDer<'static>>,
}

impl<V: ?Sized> SelfSignedAwareVerifier<V> {
    pub fn new(inner: Arc<V>, ca_certs: Vec<CertificateDer<'static>>) -> Arc<Self> {
        Arc::new(Self { inner, ca_certs })
    }

    /// Returns whether `certificate` is a trusted CA that was rejected only for being a CA. webpki
    /// reports that error after checking the validity period, but before checking the issuer and
    /// the names.
    fn is_trusted_ca_rejected_as_leaf_cert(
        &self,
        certificate: &CertificateDer<'_>,
        error: &TlsError,
    ) -> bool {
        let TlsError::InvalidCertificate(CertificateError::Other(cause)) = error else {
            return false;
        };
        let is_ca = matches!(cause.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity));
        is_ca && self.ca_certs.contains(certificate)
    }
}

/// Returns the cryptography for all of netpipe's TLS.
#[expect(deprecated, reason = "rustls prefers aws-lc, which would be a second library beside ring")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Builds a verifier that checks servers against the CAs in a PEM file.
pub(super) fn build_server_verifier(pem: &[u8]) -> Result<Arc<dyn ServerCertVerifier>> {
    let unusable_error = |cause: anyhow::Error| {
        Error::failed("cannot use the certificates of CAs")
            .with_cause(cause)
            .with_hint("they must be in PEM format: see --kv-cacert")
    };
    let ca_certs = CertificateDer::pem_slice_iter(pem)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|cause| unusable_error(cause.into()))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ca_certs.iter().cloned());

    let provider = Arc::new(crypto_provider());
    let inner: Arc<dyn ServerCertVerifier> =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|cause| unusable_error(cause.into()))?;
    Ok(SelfSignedAwareVerifier::new(inner, ca_certs))
}

/// Delegates the handshake signature checks, which prove possession of the key, to the inner
/// verifier.
macro_rules! delegate_signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
            self.inner.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> std::result::Result<HandshakeSignatureValid, TlsError> {
            self.inner.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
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
        let inner = &self.inner;
        match inner.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(error) if self.is_trusted_ca_rejected_as_leaf_cert(certificate, &error) => {
                // webpki gave up before it compared the server's name, so that is still to be done.
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    delegate_signature_checks!();
}

impl ClientCertVerifier for SelfSignedAwareVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> std::result::Result<ClientCertVerified, TlsError> {
        let inner = &self.inner;
        match inner.verify_client_cert(certificate, intermediates, now) {
            Err(error) if self.is_trusted_ca_rejected_as_leaf_cert(certificate, &error) => {
                Ok(ClientCertVerified::assertion())
            }
            result => result,
        }
    }

    delegate_signature_checks!();
}
