//! The keys and certificates of a fabric. A host is identified by its public key, and its private
//! key never leaves it. A certificate's common name is also a user name in the store.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    SignatureAlgorithm,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, MANAGER_TLS_NAME};
use netpipe_spec::HexBytes32;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// A certificate's lifetime in seconds. A certificate is renewed after half of its lifetime.
const CERT_LIFETIME_SECS: u64 = 90 * SECONDS_PER_DAY;
const CA_LIFETIME_SECS: u64 = 20 * 365 * SECONDS_PER_DAY;

/// Certificates are backdated by this many seconds, to allow for clock skew.
const CERT_BACKDATE_SECS: u64 = 60 * 60;

/// The managers' user in the store. Store members accept only peers with this common name.
pub const STORE_ROOT_USER: &str = "root";

/// The length of an uncompressed P-256 point, which is the last part of an encoded public key.
const P256_POINT_BYTES: usize = 65;

fn certificate_creation_error(cause: rcgen::Error) -> Error {
    Error::failed("cannot create a certificate").with_cause(cause)
}

/// Returns `N` random bytes. Panics if `N` is above 32.
pub fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let bytes = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    let bytes =
        bytes.map_err(|_| Error::failed("cannot get random bytes from the kernel"))?.expose();
    Ok(std::array::from_fn(|index| bytes[index]))
}

/// Names the curve, because `PublicKey` and the other hosts take no other.
pub fn generate_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_creation_error)
}

pub fn read_private_key_file(file: FabricFileName, state_dir: &Path) -> Result<KeyPair> {
    let context = || format!("`{}` has no key", file.path(state_dir).display());
    KeyPair::from_pem(&file.read(state_dir)?).or_fail_with(context)
}

pub fn pem_to_der(pem: &str) -> Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .or_fail_with(|| "a certificate is damaged".into())
}

/// A P-256 public key, as an uncompressed point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    pub fn from_pair(key: &KeyPair) -> Self {
        Self(key.der_bytes().into())
    }

    /// Returns the certificate's public key, or `None` if it is not a P-256 key.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let info = EndEntityCert::try_from(certificate).ok()?.subject_public_key_info();
        // Take the last bytes as a P-256 point, and confirm the guess by encoding that point again.
        let key = Self(info.last_chunk::<P256_POINT_BYTES>()?.into());
        (key.subject_public_key_info() == *info).then_some(key)
    }

    pub fn digest(&self) -> HexBytes32 {
        HexBytes32::sha256(&self.0)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Returns the store user name of the host with this key digest. A host with another key gets
/// another name, even if it has the same host name, so a deleted user stays revoked.
pub fn store_user_name(key: HexBytes32) -> String {
    format!("host-{:.32}", key.to_string())
}

fn certificate_params(name: &str, lifetime_secs: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);

    let time_at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params.not_before = time_at(unix_now_secs().saturating_sub(CERT_BACKDATE_SECS));
    params.not_after = time_at(unix_now_secs() + lifetime_secs);
    params
}

pub fn self_signed_cert_for_joining_host(key: &KeyPair) -> Result<CertificateDer<'static>> {
    let certificate = certificate_params("netpipe", SECONDS_PER_DAY)
        .self_signed(key)
        .map_err(certificate_creation_error)?;
    Ok(certificate.der().clone())
}

pub struct CaSigner {
    /// The CA's certificate, in PEM.
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

const CA_NAME_PREFIX: &str = "netpipe fabric";

impl CaSigner {
    fn ca_certificate_params(key: &KeyPair) -> CertificateParams {
        let digest = PublicKey::from_pair(key).digest().to_string();
        let name = format!("{CA_NAME_PREFIX} {digest:.16}");
        let mut params = certificate_params(&name, CA_LIFETIME_SECS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }

    fn new(certificate: String, key: KeyPair) -> Self {
        let issuer = Issuer::new(Self::ca_certificate_params(&key), key);
        Self { certificate, issuer }
    }

    pub fn generate() -> Result<Self> {
        let key = generate_key()?;
        let certificate = Self::ca_certificate_params(&key)
            .self_signed(&key)
            .map_err(certificate_creation_error)?;
        Ok(Self::new(certificate.pem(), key))
    }

    /// Loads a CA from its certificate and private key. Fails unless the key belongs to the
    /// certificate.
    pub fn from_pem(certificate: String, key: &str) -> Result<Self> {
        let key = KeyPair::from_pem(key).or_fail_with(|| "the CA's key is damaged".into())?;
        if PublicKey::from_certificate(&pem_to_der(&certificate)?)
            != Some(PublicKey::from_pair(&key))
        {
            return Err(Error::failed("the CA's key does not match its certificate"));
        }
        Ok(Self::new(certificate, key))
    }

    pub fn private_key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    pub fn certificate_digest(&self) -> Result<HexBytes32> {
        Ok(HexBytes32::sha256(&pem_to_der(&self.certificate)?))
    }

    fn sign_certificate(&self, key: &PublicKey, user: &str, names: Vec<SanType>) -> Result<String> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let mut params = certificate_params(user, CERT_LIFETIME_SECS);
        params.serial_number = Some(random_bytes::<16>()?.to_vec().into());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.subject_alt_names = names;

        Ok(params.signed_by(key, &self.issuer).map_err(certificate_creation_error)?.pem())
    }

    /// Signs the key of the CA that replaces this CA. With this certificate, a host that trusts
    /// this CA can verify the next CA's certificates.
    pub fn cross_sign_successor(&self, next: &Self) -> Result<String> {
        let mut params = Self::ca_certificate_params(next.issuer.key());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let signed = params.signed_by(next.issuer.key(), &self.issuer);
        Ok(signed.map_err(certificate_creation_error)?.pem())
    }

    pub fn issue_host_certificate(&self, key: &PublicKey) -> Result<String> {
        self.sign_certificate(key, &store_user_name(key.digest()), Vec::new())
    }

    /// Issues a manager's certificate. It includes the IP address, because store members verify
    /// each other by address.
    pub fn issue_manager_certificate(&self, key: &PublicKey, address: IpAddr) -> Result<String> {
        let name =
            SanType::DnsName(MANAGER_TLS_NAME.try_into().map_err(certificate_creation_error)?);
        self.sign_certificate(key, STORE_ROOT_USER, vec![name, SanType::IpAddress(address)])
    }
}

/// Checks that a certificate is signed by `ca`, and valid at the Unix time `at` and for `name`. If
/// a later CA signed it, `intermediates` holds the cross-signatures that lead to that CA.
pub fn verify_certificate(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    ca: &CertificateDer<'_>,
    at: u64,
    name: Option<&str>,
) -> Result<(), webpki::Error> {
    let algorithms = netpipe_store::etcd::crypto_provider().signature_verification_algorithms;
    let end_entity = EndEntityCert::try_from(certificate)?;
    let anchors = [webpki::anchor_from_trusted_cert(ca)?];
    let at = UnixTime::since_unix_epoch(Duration::from_secs(at));

    end_entity.verify_for_usage(
        algorithms.all,
        &anchors,
        intermediates,
        at,
        KeyUsage::server_auth(),
        None,
        None,
    )?;
    let Some(name) = name else { return Ok(()) };
    let name = ServerName::try_from(name).map_err(|_| webpki::Error::MalformedDnsIdentifier)?;
    end_entity.verify_is_valid_for_subject_name(&name)
}

/// Returns whether a certificate from `ca` is valid now, and was issued at the Unix time `since` or
/// later.
pub fn is_valid_and_issued_since(
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    since: u64,
) -> bool {
    // A certificate records no issue time, but its validity begins `CERT_BACKDATE_SECS` before it
    // was issued. So it was issued at `since` or later if it was not yet valid just before
    // `since - CERT_BACKDATE_SECS`.
    let is_valid_at = |at| verify_certificate(certificate, &[], ca, at, None).is_ok();
    let just_before = since.saturating_sub(CERT_BACKDATE_SECS + 1);
    is_valid_at(unix_now_secs()) && !is_valid_at(just_before)
}

/// Returns whether a certificate is valid now and for `name`, with at least half of its lifetime
/// left.
fn has_half_lifetime_left(
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    name: Option<&str>,
) -> bool {
    [unix_now_secs(), unix_now_secs() + CERT_LIFETIME_SECS / 2]
        .iter()
        .all(|at| verify_certificate(certificate, &[], ca, *at, name).is_ok())
}

/// Fails if a newly issued certificate is already due for renewal, which means that a clock is
/// wrong.
pub fn require_half_lifetime_left(certificate: &str, ca: &str) -> Result<()> {
    if !has_half_lifetime_left(&pem_to_der(certificate)?, &pem_to_der(ca)?, None) {
        return Err(Error::failed("a new certificate is not valid by this host's clock"));
    }
    Ok(())
}

/// Returns whether one of the host's certificates is missing, invalid, or past half of its
/// lifetime.
pub fn certificate_needs_renewal(
    file: FabricFileName,
    state_dir: &Path,
    name: Option<&str>,
) -> bool {
    let read = |file: FabricFileName| pem_to_der(&file.read(state_dir).ok()?).ok();
    match (read(file), read(FabricFileName::Ca)) {
        (Some(certificate), Some(ca)) => !has_half_lifetime_left(&certificate, &ca, name),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_managers_certificate_has_the_managers_name() {
        let ca = CaSigner::generate().unwrap();
        let other = CaSigner::generate().unwrap();
        let key = PublicKey::from_pair(&generate_key().unwrap());
        let manager =
            pem_to_der(&ca.issue_manager_certificate(&key, [192, 0, 2, 1].into()).unwrap())
                .unwrap();
        let host = pem_to_der(&ca.issue_host_certificate(&key).unwrap()).unwrap();
        let [ca, other] = [ca, other].map(|authority| pem_to_der(&authority.certificate).unwrap());

        let now = unix_now_secs();
        let verify = |certificate, ca, at, name| verify_certificate(certificate, &[], ca, at, name);

        // A manager's certificate is valid for the managers' name and for its address.
        assert_eq!(verify(&manager, &ca, now, Some(MANAGER_TLS_NAME)), Ok(()));
        assert_eq!(verify(&manager, &ca, now, Some("192.0.2.1")), Ok(()));

        // A host's certificate has no name.
        assert_eq!(verify(&host, &ca, now, None), Ok(()));
        assert!(verify(&host, &ca, now, Some(MANAGER_TLS_NAME)).is_err());

        // Neither is valid under another CA, or after its lifetime.
        let after_expiry = now + CERT_LIFETIME_SECS + SECONDS_PER_DAY;
        assert!(verify(&manager, &other, now, Some(MANAGER_TLS_NAME)).is_err());
        assert!(verify(&host, &ca, after_expiry, None).is_err());

        assert_eq!(PublicKey::from_certificate(&host), Some(key));
    }

    #[test]
    fn the_records_find_the_same_digest_in_the_file_of_a_key() {
        let key = generate_key().unwrap();
        let directory = tempfile::tempdir().unwrap();
        FabricFileName::Key.write(directory.path(), key.serialize_pem()).unwrap();

        let digest =
            netpipe_context::records::removed_hosts::read_own_public_key_digest(directory.path());
        assert_eq!(digest, Some(PublicKey::from_pair(&key).digest()));
    }

    #[test]
    fn a_certificate_is_due_after_half_of_its_life() {
        let ca = CaSigner::generate().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let state_dir = directory.path();
        let key = PublicKey::from_pair(&generate_key().unwrap());
        FabricFileName::Ca.write(state_dir, &ca.certificate).unwrap();
        assert!(certificate_needs_renewal(FabricFileName::Certificate, state_dir, None));

        for (remaining_secs, due) in [
            (CERT_LIFETIME_SECS, false),
            (CERT_LIFETIME_SECS / 2 + SECONDS_PER_DAY, false),
            (CERT_LIFETIME_SECS / 2 - SECONDS_PER_DAY, true),
        ] {
            let certificate =
                certificate_params("host", remaining_secs).signed_by(&key, &ca.issuer).unwrap();
            FabricFileName::Certificate.write(state_dir, certificate.pem()).unwrap();
            assert_eq!(
                certificate_needs_renewal(FabricFileName::Certificate, state_dir, None),
                due,
                "{remaining_secs}"
            );
        }
    }
}
