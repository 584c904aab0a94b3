//! Reads the certificate, key, CA and revocation files, and builds rustls configurations from them.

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

use super::TlsPathsAndPolicy;
use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_store::etcd::SelfSignedAwareVerifier;
use webpki::{BorrowedCertRevocationList, CertRevocationList, EndEntityCert};

const MAX_PEM_FILE_BYTES: u64 = 1 << 20;

/// The protocols offered by ALPN: HTTP/2 for gRPC, and HTTP/1.1 for JSON.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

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
    /// Reads the length, modification time and inode of each TLS file.
    pub(super) fn stat_files(files: &TlsPathsAndPolicy) -> Self {
        let stamp = |path: &std::path::PathBuf| {
            let meta = fs::metadata(path).ok()?;
            Some(FileStamp {
                len: meta.len(),
                mtime_secs: meta.mtime(),
                mtime_nanos: meta.mtime_nsec(),
                inode: meta.ino(),
            })
        };

        let paths = [&files.cert, &files.key]
            .into_iter()
            .chain(&files.trusted_ca)
            .chain(&files.crl)
            .chain(
                files
                    .client_cert_and_key
                    .iter()
                    .flat_map(|(cert, key)| [cert, key]),
            );
        Self(paths.map(stamp).collect())
    }
}

#[derive(Debug)]
pub(super) struct RustlsConfigs {
    pub(super) server: Arc<ServerConfig>,
    /// The verifier of client certificates that `server` uses.
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
    /// The configuration for outgoing connections; `None` if servers must be verified but there is
    /// no CA.
    pub(super) client: Option<Arc<ClientConfig>>,
}

/// The parsed contents of the TLS files.
struct CertsAndKeys {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    client_chain_and_key: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    roots: Option<Arc<RootCertStore>>,
    /// The trusted CA certificates from which `roots` was built.
    ca_certs: Vec<CertificateDer<'static>>,
    crls: Vec<CertificateRevocationListDer<'static>>,
}

impl RustlsConfigs {
    pub(super) fn read(files: &TlsPathsAndPolicy) -> Result<Self> {
        let provider = Arc::clone(&files.policy.provider);
        let certs = CertsAndKeys::read(files)?;
        let client_verifier = build_client_verifier(files, &certs, &provider)?;
        let server = build_server_config(files, &certs, &provider, Arc::clone(&client_verifier))?;

        let client = match build_server_verifier(files, &certs, &provider)? {
            Some(verifier) => Some(build_client_config(files, &certs, &provider, verifier)?),
            None => None,
        };

        Ok(Self {
            server: Arc::new(server),
            client_verifier,
            client: client.map(Arc::new),
        })
    }
}

impl CertsAndKeys {
    fn read(files: &TlsPathsAndPolicy) -> Result<Self> {
        let chain = read_certificates(&files.cert)?;
        let provider = &files.policy.provider;
        let key = read_private_key(&files.key, provider)?;
        let client_chain_and_key = match &files.client_cert_and_key {
            Some((cert, key)) => Some((read_certificates(cert)?, read_private_key(key, provider)?)),
            None => None,
        };

        let ca_certs = files
            .trusted_ca
            .as_deref()
            .map(read_certificates)
            .transpose()?;
        let roots = match &ca_certs {
            Some(ca_certs) => Some(build_root_store(ca_path_else_cert_path(files), ca_certs)?),
            None => None,
        };
        let crls = files.crl.as_deref().map(read_crls).transpose()?;

        Ok(Self {
            chain,
            key,
            client_chain_and_key,
            roots: roots.map(Arc::new),
            ca_certs: ca_certs.unwrap_or_default(),
            crls: crls.unwrap_or_default(),
        })
    }

    /// Returns the CA certificates that are not revoked. A client or member may present one of them
    /// directly, as its self-signed certificate.
    fn unrevoked_ca_certs(&self) -> Vec<CertificateDer<'static>> {
        self.ca_certs
            .iter()
            .filter(|ca| !self.is_revoked(ca))
            .cloned()
            .collect()
    }

    fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(certificate) = EndEntityCert::try_from(certificate) else {
            return false;
        };
        self.crls.iter().any(|crl| {
            let crl = BorrowedCertRevocationList::from_der(crl).map(CertRevocationList::from);
            crl.is_ok_and(|crl| {
                let entry = crl.find_serial(certificate.serial());
                crl.issuer() == certificate.issuer() && !matches!(entry, Ok(None))
            })
        })
    }
}

/// Builds the verifier for outgoing connections. Returns `None` if servers must be verified but
/// there is no CA.
fn build_server_verifier(
    files: &TlsPathsAndPolicy,
    certs: &CertsAndKeys,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ServerCertVerifier>>> {
    if files.skip_verification {
        return Ok(Some(Arc::new(AcceptAnyServerCert(Arc::clone(provider)))));
    }
    let Some(roots) = &certs.roots else {
        return Ok(None);
    };

    let standard_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider))
            .with_crls(certs.crls.clone())
            .only_check_end_entity_revocation()
            .allow_unknown_revocation_status()
            .build()
            .map_err(|cause| unusable_file_error(ca_path_else_cert_path(files), cause))?;
    let verifier = SelfSignedAwareVerifier::<dyn ServerCertVerifier>::new(
        standard_verifier,
        certs.unrevoked_ca_certs(),
    );
    Ok(Some(verifier))
}

/// Builds the verifier for incoming connections, which requires a client certificate only if there
/// is a CA.
fn build_client_verifier(
    files: &TlsPathsAndPolicy,
    certs: &CertsAndKeys,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>> {
    Ok(match &certs.roots {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(roots) => {
            let roots = Arc::clone(roots);
            let standard_verifier =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
                    .with_crls(certs.crls.clone())
                    .only_check_end_entity_revocation()
                    .allow_unknown_revocation_status()
                    .build()
                    .map_err(|cause| unusable_file_error(ca_path_else_cert_path(files), cause))?;
            SelfSignedAwareVerifier::new(standard_verifier, certs.unrevoked_ca_certs())
        }
    })
}

fn build_server_config(
    files: &TlsPathsAndPolicy,
    certs: &CertsAndKeys,
    provider: &Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&files.policy.versions)
        .map_err(|cause| unusable_file_error(&files.cert, cause))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(certs.chain.clone(), certs.key.clone_key())
        .map_err(|cause| unusable_file_error(&files.cert, cause))?;
    config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).into();
    Ok(config)
}

fn build_client_config(
    files: &TlsPathsAndPolicy,
    certs: &CertsAndKeys,
    provider: &Arc<CryptoProvider>,
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig> {
    let (chain, key) = match &certs.client_chain_and_key {
        Some((chain, key)) => (chain, key),
        None => (&certs.chain, &certs.key),
    };

    let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&files.policy.versions)
        .map_err(|cause| unusable_file_error(&files.cert, cause))?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain.clone(), key.clone_key())
        .map_err(|cause| unusable_file_error(&files.cert, cause))?;
    // Outgoing connections offer only HTTP/2.
    config.alpn_protocols = vec![ALPN_PROTOCOLS[0].to_vec()];
    Ok(config)
}

fn read_pem_file(path: &Path) -> Result<Vec<u8>> {
    let bytes = file::read_first_bytes(path, MAX_PEM_FILE_BYTES).or_file_error("read", path)?;
    Ok(netpipe_base::strip_bom(bytes))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let bytes = read_pem_file(path)?;
    let certificates = CertificateDer::pem_slice_iter(&bytes)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|cause| unusable_file_error(path, cause))?;
    if certificates.is_empty() {
        return Err(Error::failed(format!(
            "there is no certificate in {}",
            path.display()
        )));
    }
    Ok(certificates)
}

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
        roots
            .add(certificate.clone())
            .map_err(|cause| unusable_file_error(path, cause))?;
    }
    Ok(roots)
}

/// Reads certificate revocation lists in PEM format, or a single list in DER format.
fn read_crls(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>> {
    let bytes = read_pem_file(path)?;
    let crls = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(|cause| unusable_file_error(path, cause))?;
    Ok(if crls.is_empty() {
        vec![bytes.into()]
    } else {
        crls
    })
}

fn ca_path_else_cert_path(files: &TlsPathsAndPolicy) -> &Path {
    files.trusted_ca.as_deref().unwrap_or(&files.cert)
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
