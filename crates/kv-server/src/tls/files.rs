//! Reads the TLS files of `netpipe kv serve`, and builds rustls configurations from them.
//!
//! One set of files serves both *incoming* and *outgoing* connections.
//!
//! As in etcd, a single self-signed certificate may serve as CA, server and client at once. rustls
//! alone would refuse that, so its verifiers are wrapped in a `SelfSignedAwareVerifier`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
};

use super::TlsEndpointConfig;
use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_store::etcd::SelfSignedAwareVerifier;
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

const ALPN_HTTP2: &[u8] = b"h2";
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The length, modification time and inode of each TLS file, for detecting changes; `None` for a
/// missing file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TlsFileChangeStamps(Vec<Option<FileStamp>>);

#[derive(Debug, PartialEq, Eq)]
struct FileStamp {
    len: u64,
    mtime_secs: i64,
    mtime_nanos: i64,
    inode: u64,
}

impl TlsFileChangeStamps {
    pub(super) fn stat_files(files: &TlsEndpointConfig) -> Self {
        let mut paths = vec![&files.cert, &files.key];
        paths.extend(&files.trusted_ca);
        paths.extend(&files.crl);
        if let Some((cert, key)) = &files.client_cert_and_key {
            paths.extend([cert, key]);
        }
        Self(paths.into_iter().map(|path| FileStamp::read(path)).collect())
    }
}

impl FileStamp {
    fn read(path: &Path) -> Option<Self> {
        let meta = fs::metadata(path).ok()?;
        Some(Self {
            len: meta.len(),
            mtime_secs: meta.mtime(),
            mtime_nanos: meta.mtime_nsec(),
            inode: meta.ino(),
        })
    }
}

#[derive(Debug)]
pub(super) struct RustlsConfigs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
    /// The configuration for outgoing connections; `None` if servers must be verified but there is
    /// no CA.
    pub(super) client: Option<Arc<ClientConfig>>,
}

struct LoadedTlsCredentials {
    /// This process's certificate, followed by any intermediate certificates.
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// A separate certificate and key for outgoing connections; `None` uses `chain` and `key` for
    /// those too.
    client_chain_and_key: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// The trusted CAs in the form that rustls needs; `None` without a CA file.
    roots: Option<Arc<RootCertStore>>,
    /// The trusted CA certificates from which `roots` was built.
    ca_certs: Vec<CertificateDer<'static>>,
    crls: Vec<CertificateRevocationListDer<'static>>,
}

impl RustlsConfigs {
    pub(super) fn read(files: &TlsEndpointConfig) -> Result<Self> {
        let certs = LoadedTlsCredentials::read(files)?;
        let client_verifier = build_incoming_verifier(files, &certs)?;
        let server = build_incoming_config(files, &certs, Arc::clone(&client_verifier))?;

        let client = match build_outgoing_verifier(files, &certs)? {
            Some(verifier) => Some(build_outgoing_config(files, &certs, verifier)?),
            None => None,
        };

        Ok(Self { server: Arc::new(server), client_verifier, client: client.map(Arc::new) })
    }
}

impl LoadedTlsCredentials {
    fn read(files: &TlsEndpointConfig) -> Result<Self> {
        let chain = read_certificates(&files.cert)?;
        let provider = &files.policy.provider;
        let key = read_private_key(&files.key, provider)?;
        let client_chain_and_key = match &files.client_cert_and_key {
            Some((cert, key)) => Some((read_certificates(cert)?, read_private_key(key, provider)?)),
            None => None,
        };

        let mut ca_certs = Vec::new();
        let mut roots = None;
        if let Some(ca_path) = &files.trusted_ca {
            ca_certs = read_certificates(ca_path)?;
            roots = Some(Arc::new(build_root_store(ca_path, &ca_certs)?));
        }
        let crls = match &files.crl {
            Some(path) => read_crls(path)?,
            None => Vec::new(),
        };

        Ok(Self { chain, key, client_chain_and_key, roots, ca_certs, crls })
    }

    /// Returns the CA certificates that are not revoked. A client or member may present one of them
    /// directly, as its self-signed certificate.
    fn unrevoked_ca_certs(&self) -> Vec<CertificateDer<'static>> {
        self.ca_certs.iter().filter(|ca| !self.is_revoked(ca)).cloned().collect()
    }

    /// Returns whether any revocation list names `certificate`. A certificate that cannot be parsed
    /// counts as not revoked.
    fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(certificate) = EndEntityCert::try_from(certificate) else {
            return false;
        };
        self.crls.iter().any(|crl| is_cert_revoked_by_crl(crl, &certificate))
    }
}

/// Returns whether `crl` revokes `certificate`. A list that cannot be parsed at all revokes nothing,
/// but an unreadable entry in the issuer's list counts as a revocation.
fn is_cert_revoked_by_crl(
    crl: &CertificateRevocationListDer<'_>,
    certificate: &EndEntityCert<'_>,
) -> bool {
    let Ok(crl) = BorrowedCertRevocationList::from_der(crl) else {
        return false;
    };
    let crl = CertRevocationList::from(crl);

    // Serial numbers are unique per issuer, so another issuer's list says nothing about this
    // certificate.
    let is_certainly_absent = matches!(crl.find_serial(certificate.serial()), Ok(None));
    crl.issuer() == certificate.issuer() && !is_certainly_absent
}

/// Builds the verifier for outgoing connections. Returns `None` if servers must be verified but
/// there is no CA.
fn build_outgoing_verifier(
    files: &TlsEndpointConfig,
    certs: &LoadedTlsCredentials,
) -> Result<Option<Arc<dyn ServerCertVerifier>>> {
    let provider = &files.policy.provider;
    if files.skip_verification {
        return Ok(Some(Arc::new(AcceptAnyServerCert(Arc::clone(provider)))));
    }
    let Some(roots) = &certs.roots else {
        return Ok(None);
    };

    // Revocation is checked for the server's own certificate, not for its issuers. A certificate
    // that no list covers is accepted.
    let standard_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider))
            .with_crls(certs.crls.clone())
            .only_check_end_entity_revocation()
            .allow_unknown_revocation_status()
            .build()
            .map_err(|cause| unusable_ca_error(files, cause))?;
    let verifier = SelfSignedAwareVerifier::<dyn ServerCertVerifier>::new(
        standard_verifier,
        certs.unrevoked_ca_certs(),
    );
    Ok(Some(verifier))
}

/// Builds the verifier for incoming connections, which requires a client certificate only if there
/// is a CA.
fn build_incoming_verifier(
    files: &TlsEndpointConfig,
    certs: &LoadedTlsCredentials,
) -> Result<Arc<dyn ClientCertVerifier>> {
    let provider = &files.policy.provider;
    Ok(match &certs.roots {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(roots) => {
            let roots = Arc::clone(roots);
            // Revocation is checked for the client's own certificate, not for its issuers. A
            // certificate that no list covers is accepted.
            let standard_verifier =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
                    .with_crls(certs.crls.clone())
                    .only_check_end_entity_revocation()
                    .allow_unknown_revocation_status()
                    .build()
                    .map_err(|cause| unusable_ca_error(files, cause))?;
            SelfSignedAwareVerifier::new(standard_verifier, certs.unrevoked_ca_certs())
        }
    })
}

fn build_incoming_config(
    files: &TlsEndpointConfig,
    certs: &LoadedTlsCredentials,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(&files.policy.provider))
        .with_protocol_versions(&files.policy.versions)
        .map_err(|cause| unusable_file_error(&files.cert, cause))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certs.chain.clone(), certs.key.clone_key())
        .map_err(|cause| unusable_file_error(&files.cert, cause))?;
    // gRPC uses HTTP/2, and the JSON API uses HTTP/1.1.
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec(), ALPN_HTTP1.to_vec()];
    Ok(config)
}

fn build_outgoing_config(
    files: &TlsEndpointConfig,
    certs: &LoadedTlsCredentials,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig> {
    let (chain, key) = match &certs.client_chain_and_key {
        Some((chain, key)) => (chain, key),
        None => (&certs.chain, &certs.key),
    };

    // rustls requires `dangerous` for any verifier that is not its own.
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&files.policy.provider))
        .with_protocol_versions(&files.policy.versions)
        .map_err(|cause| unusable_file_error(&files.cert, cause))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain.clone(), key.clone_key())
        .map_err(|cause| unusable_file_error(&files.cert, cause))?;
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    Ok(config)
}

fn read_pem_file(path: &Path) -> Result<Vec<u8>> {
    file::read_key_file(path).or_file_error("read", path)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let bytes = read_pem_file(path)?;
    let certificates = CertificateDer::pem_slice_iter(&bytes)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|cause| unusable_file_error(path, cause))?;
    if certificates.is_empty() {
        return Err(Error::failed(format!("there is no certificate in {}", path.display())));
    }
    Ok(certificates)
}

/// Reads a private key, and checks at once that `provider` can use it, so that an unsupported key
/// gets a helpful error.
fn read_private_key(path: &Path, provider: &CryptoProvider) -> Result<PrivateKeyDer<'static>> {
    let key = PrivateKeyDer::from_pem_slice(&read_pem_file(path)?)
        .map_err(|cause| unusable_file_error(path, cause))?;
    match provider.key_provider.load_private_key(key.clone_key()) {
        Ok(_) => Ok(key),
        Err(cause) => Err(unusable_file_error(path, cause)
            .with_hint("use an RSA key with 2048 to 4096 bits, or a P-256, P-384 or Ed25519 key")),
    }
}

fn build_root_store(path: &Path, ca_certs: &[CertificateDer<'static>]) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in ca_certs {
        roots.add(certificate.clone()).map_err(|cause| unusable_file_error(path, cause))?;
    }
    Ok(roots)
}

/// Reads certificate revocation lists in PEM format, or a single list in DER format.
fn read_crls(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>> {
    let bytes = read_pem_file(path)?;
    let crls = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|cause| unusable_file_error(path, cause))?;
    Ok(if crls.is_empty() { vec![bytes.into()] } else { crls })
}

/// Blames the CA file for `cause`, or the certificate if there is no CA file.
fn unusable_ca_error(files: &TlsEndpointConfig, cause: impl Into<anyhow::Error>) -> Error {
    let path = files.trusted_ca.as_deref().unwrap_or(&files.cert);
    unusable_file_error(path, cause)
}

fn unusable_file_error(path: &Path, cause: impl Into<anyhow::Error>) -> Error {
    Error::failed(format!("cannot use {}", path.display())).with_cause(cause)
}

/// A verifier that accepts any server certificate. It still verifies that the server has the
/// certificate's private key.
#[derive(Debug)]
struct AcceptAnyServerCert(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyServerCert {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
