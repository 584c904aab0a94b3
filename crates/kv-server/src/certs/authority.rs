//! The certificate authority (CA) with which `netpipe kv certs` signs a cluster's certificates.
//!
//! An existing CA is reused, so that hosts that already trust `ca.crt` accept new certificates too.

use std::time::Duration;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData as _,
};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, anchor_from_trusted_cert};

use super::files::CertDirectory;
use super::{CertPurpose, CertSummary, build_distinguished_name};
use crate::auth::generate_random_token_prefix;
use crate::tls;
use netpipe_base::{Error, Result, since_epoch};
use netpipe_store::etcd::crypto_provider;

/// The validity of a CA in days, which is also the maximum for a certificate that the CA signs.
pub(super) const CA_VALIDITY_DAYS: u32 = 3650;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How far a certificate's start is backdated, because the clocks of hosts differ.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(60 * 60);

const CA_FILE_STEM: &str = "ca";

/// Returns the last day of validity, such as `2027-11-23`.
pub(super) fn set_cert_validity_period(params: &mut CertificateParams, days: u32) -> String {
    let now = since_epoch();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = epoch + now + DAY * days;
    params.not_after.date().to_string()
}

pub(super) struct ClusterCa {
    cert: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    /// The path of the CA's certificate, for error messages.
    path: String,
}

impl ClusterCa {
    pub(super) fn load_or_create(directory: &CertDirectory) -> Result<(Self, CertSummary)> {
        let cert_path = directory.cert_path(CA_FILE_STEM);
        let key_path = directory.key_path(CA_FILE_STEM);

        let has_cert = cert_path.symlink_metadata().is_ok();
        let has_key = key_path.symlink_metadata().is_ok();
        match (has_cert, has_key) {
            (true, true) => Self::load(directory),
            (false, false) => Self::create(directory),
            // The user may have copied `ca.crt` to this host without its key. A new CA would not be
            // trusted by the hosts that have the old one.
            (true, false) => Err(Error::conflict(format!(
                "there is a CA, {}, but not its key, {}",
                cert_path.display(),
                key_path.display()
            ))
            .with_hint("create certificates where the CA was created, and copy them")),
            (false, true) => Err(Error::conflict(format!(
                "there is the key of a CA, {}, but not the CA, {}",
                key_path.display(),
                cert_path.display()
            ))),
        }
    }

    fn create(directory: &CertDirectory) -> Result<(Self, CertSummary)> {
        let creation_error =
            |cause: rcgen::Error| Error::failed("cannot create a CA").with_cause(cause);

        // The random letters give each CA a distinct name. They have nothing to do with auth
        // tokens, except for sharing the generator.
        let name = format!("netpipe CA {}", generate_random_token_prefix()?);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(creation_error)?;
        let mut params = build_ca_params(&name);
        let last_valid_day = set_cert_validity_period(&mut params, CA_VALIDITY_DAYS);
        let cert = params.self_signed(&key).map_err(creation_error)?;

        directory.write_key(CA_FILE_STEM, &key.serialize_pem())?;
        directory.write_cert(CA_FILE_STEM, &cert.pem())?;

        let summary = build_ca_summary(directory, &name, Some(last_valid_day));
        let authority = Self {
            cert: cert.der().clone(),
            issuer: Issuer::new(params, key),
            path: summary.cert.display().to_string(),
        };
        Ok((authority, summary))
    }

    fn load(directory: &CertDirectory) -> Result<(Self, CertSummary)> {
        let cert_path = directory.cert_path(CA_FILE_STEM);
        let key_path = directory.key_path(CA_FILE_STEM);

        let cert_pem = CertDirectory::read_pem_file(&cert_path)?;
        let cert = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|cause| unusable_file_error(&cert_path, cause))?;
        let key_pem = CertDirectory::read_pem_file(&key_path)?;
        let key_pair =
            KeyPair::from_pem(&key_pem).map_err(|cause| unusable_file_error(&key_path, cause))?;

        let keys_match = cert_matches_key_pair(&cert, &key_pair)
            .map_err(|cause| unusable_file_error(&cert_path, cause))?;
        if !keys_match {
            return Err(Error::failed(format!(
                "{} is not the key of {}",
                key_path.display(),
                cert_path.display()
            )));
        }

        let name = tls::parse_common_name(&cert).unwrap_or_default();
        let summary = build_ca_summary(directory, &name, None);
        let authority = Self {
            cert,
            issuer: Issuer::new(build_ca_params(&name), key_pair),
            path: summary.cert.display().to_string(),
        };
        Ok((authority, summary))
    }

    pub(super) fn sign(&self, params: &CertificateParams, key: &KeyPair) -> Result<Certificate> {
        let signing_error =
            || Error::failed(format!("the CA {} cannot create a certificate", self.path));
        let certificate = params
            .signed_by(key, &self.issuer)
            .map_err(|cause| signing_error().with_cause(cause))?;

        // Verify the new certificate against the CA. Its issuer name was built from netpipe's CA
        // parameters, and may not match the name of a CA that another tool created.
        self.verify_issued_cert(certificate.der()).map_err(|cause| {
            signing_error()
                .with_cause(cause)
                .with_hint("only CAs that `netpipe kv certs` created can be used here")
        })?;
        Ok(certificate)
    }

    fn verify_issued_cert(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> std::result::Result<(), webpki::Error> {
        let anchor = anchor_from_trusted_cert(&self.cert)?;
        let algorithms = crypto_provider().signature_verification_algorithms;
        let intermediates = [];
        let revocation_options = None;
        let extra_path_check = None;
        EndEntityCert::try_from(certificate)?
            .verify_for_usage(
                algorithms.all,
                &[anchor],
                &intermediates,
                UnixTime::now(),
                webpki::KeyUsage::client_auth(),
                revocation_options,
                extra_path_check,
            )
            .map(drop)
    }
}

fn cert_matches_key_pair(
    cert: &CertificateDer<'_>,
    key_pair: &KeyPair,
) -> std::result::Result<bool, webpki::Error> {
    let parsed = EndEntityCert::try_from(cert)?;
    Ok(parsed.subject_public_key_info().as_ref() == key_pair.subject_public_key_info())
}

fn unusable_file_error(path: &std::path::Path, cause: impl Into<anyhow::Error>) -> Error {
    Error::failed(format!("cannot use {}", path.display())).with_cause(cause)
}

fn build_ca_summary(directory: &CertDirectory, name: &str, until: Option<String>) -> CertSummary {
    CertSummary {
        purpose: CertPurpose::Ca,
        name: name.to_owned(),
        cert: directory.cert_path(CA_FILE_STEM),
        key: directory.key_path(CA_FILE_STEM),
        hosts: Vec::new(),
        until,
    }
}

/// Returns the parameters of a netpipe CA, without the validity period. Signed certificates take
/// their issuer fields from these parameters.
fn build_ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = build_distinguished_name(name);
    // Path length 0: this CA cannot sign intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}
