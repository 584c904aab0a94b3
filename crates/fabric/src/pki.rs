//! The keys and certificates of a fabric. A host is identified by its key; the private part never leaves the host.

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

use netpipe_base::{Context as _, Error, Result, now};
use netpipe_context::records::membership::{File, MANAGER};
use netpipe_spec::Hex32;

const DAY: u64 = 24 * 60 * 60;

/// A certificate's lifetime in seconds. It is renewed after half of that.
const LIFETIME: u64 = 90 * DAY;
const CA_LIFETIME: u64 = 20 * 365 * DAY;

/// Certificates are backdated by this many seconds, to allow for clock skew.
const BACKDATE: u64 = 60 * 60;

/// The managers' user in the store. Members accept only peers with this common name.
pub const ROOT: &str = "root";

/// The length of an uncompressed P-256 point, which ends the encoding of a public key.
const POINT_LENGTH: usize = 65;

fn failed(cause: rcgen::Error) -> Error {
    Error::failed("cannot create a certificate").because(cause)
}

pub fn random<const N: usize>() -> Result<[u8; N]> {
    let bytes = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    let bytes = bytes
        .map_err(|_| Error::failed("the kernel gives no random bytes"))?
        .expose();
    Ok(std::array::from_fn(|nth| bytes[nth]))
}

pub fn new_key() -> Result<KeyPair> {
    KeyPair::generate().map_err(failed)
}

pub fn read_key(file: File, state_dir: &Path) -> Result<KeyPair> {
    let cannot = || format!("`{}` has no key", file.path(state_dir).display());
    KeyPair::from_pem(&file.read(state_dir)?).or_failed(cannot)
}

pub fn der(pem: &str) -> Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).or_failed(|| "a certificate is damaged".into())
}

/// A host's public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    pub fn from_pair(key: &KeyPair) -> Self {
        Self(key.der_bytes().into())
    }

    /// The certificate's key, or `None` if it is not a P-256 key.
    pub fn in_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let info = EndEntityCert::try_from(certificate)
            .ok()?
            .subject_public_key_info();
        let key = Self(info.last_chunk::<POINT_LENGTH>()?.into());
        (key.subject_public_key_info() == *info).then_some(key)
    }

    pub fn digest(&self) -> Hex32 {
        Hex32::digest(&self.0)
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

/// The store user of the host with this key. The name is never reused, so a deleted user stays revoked.
pub fn user(key: Hex32) -> String {
    format!("host-{:.32}", key.to_string())
}

fn params(name: &str, life: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    (params.not_before, params.not_after) = (at(now().saturating_sub(BACKDATE)), at(now() + life));
    params
}

/// A self-signed certificate, with which a joining host presents its key.
pub fn self_signed(key: &KeyPair) -> Result<CertificateDer<'static>> {
    let certificate = params("netpipe", DAY).self_signed(key).map_err(failed)?;
    Ok(certificate.der().clone())
}

pub struct Authority {
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn params(key: &KeyPair) -> CertificateParams {
        let name = format!(
            "netpipe fabric {:.16}",
            PublicKey::from_pair(key).digest().to_string()
        );
        let mut params = params(&name, CA_LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }

    fn new(certificate: String, key: KeyPair) -> Self {
        let issuer = Issuer::new(Self::params(&key), key);
        Self {
            certificate,
            issuer,
        }
    }

    pub fn generate() -> Result<Self> {
        let key = new_key()?;
        let certificate = Self::params(&key).self_signed(&key).map_err(failed)?;
        Ok(Self::new(certificate.pem(), key))
    }

    /// Fails unless the key is that of the certificate.
    pub fn open(certificate: String, key: &str) -> Result<Self> {
        let key = KeyPair::from_pem(key).or_failed(|| "the CA's key is damaged".into())?;
        if PublicKey::in_certificate(&der(&certificate)?) != Some(PublicKey::from_pair(&key)) {
            return Err(Error::failed("the CA's key is not that of its certificate"));
        }
        Ok(Self::new(certificate, key))
    }

    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    pub fn id(&self) -> Result<Hex32> {
        Ok(Hex32::digest(&der(&self.certificate)?))
    }

    fn sign(&self, key: &PublicKey, user: &str, names: Vec<SanType>) -> Result<String> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let mut params = params(user, LIFETIME);
        params.serial_number = Some(random::<16>()?.to_vec().into());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.subject_alt_names = names;
        Ok(params.signed_by(key, &self.issuer).map_err(failed)?.pem())
    }

    /// A certificate for the key of the CA that replaces this one. Who trusts this CA can verify the next one's
    /// certificates with it.
    pub fn for_successor(&self, next: &Self) -> Result<String> {
        let mut params = Self::params(next.issuer.key());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let signed = params.signed_by(next.issuer.key(), &self.issuer);
        Ok(signed.map_err(failed)?.pem())
    }

    pub fn for_host(&self, key: &PublicKey) -> Result<String> {
        self.sign(key, &user(key.digest()), Vec::new())
    }

    /// The certificate includes the IP address, because members verify each other by address.
    pub fn for_manager(&self, key: &PublicKey, address: IpAddr) -> Result<String> {
        let name = SanType::DnsName(MANAGER.try_into().map_err(failed)?);
        self.sign(key, ROOT, vec![name, SanType::IpAddress(address)])
    }
}

/// Checks that a certificate is signed by the CA, and valid at the time `at` and for `name`. If a later CA has signed
/// it, `between` has the certificates that lead there.
pub fn verify(
    certificate: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    ca: &CertificateDer<'_>,
    at: u64,
    name: Option<&str>,
) -> Result<(), webpki::Error> {
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let own = EndEntityCert::try_from(certificate)?;
    let anchors = [webpki::anchor_from_trusted_cert(ca)?];
    let at = UnixTime::since_unix_epoch(Duration::from_secs(at));
    own.verify_for_usage(
        algorithms.all,
        &anchors,
        between,
        at,
        KeyUsage::server_auth(),
        None,
        None,
    )?;
    name.map_or(Ok(()), |name| {
        let name = ServerName::try_from(name).map_err(|_| webpki::Error::MalformedDnsIdentifier)?;
        own.verify_is_valid_for_subject_name(&name)
    })
}

/// Whether a certificate of this CA is valid now, and was issued at the time `since` or later.
pub fn was_issued_since(own: &CertificateDer<'_>, ca: &CertificateDer<'_>, since: u64) -> bool {
    let earlier = verify(own, &[], ca, since.saturating_sub(BACKDATE + 1), None);
    verify(own, &[], ca, now(), None).is_ok() && earlier.is_err()
}

/// Whether a certificate is valid now and for `name`, with at least half of its lifetime left.
fn is_fresh(own: &CertificateDer<'_>, ca: &CertificateDer<'_>, name: Option<&str>) -> bool {
    [now(), now() + LIFETIME / 2]
        .iter()
        .all(|at| verify(own, &[], ca, *at, name).is_ok())
}

/// Refuses a certificate that was just issued and is due for renewal already, which means that a clock is wrong.
pub fn require_fresh(certificate: &str, ca: &str) -> Result<()> {
    let wrong = || Error::failed("a new certificate is not valid by this host's clock");
    let is_fresh = is_fresh(&der(certificate)?, &der(ca)?, None);
    is_fresh.then_some(()).ok_or_else(wrong)
}

/// Whether one of the host's certificates is missing or not fresh.
pub fn is_due(file: File, state_dir: &Path, name: Option<&str>) -> bool {
    let read = |file: File| der(&file.read(state_dir).ok()?).ok();
    !read(file)
        .zip(read(File::Ca))
        .is_some_and(|(own, ca)| is_fresh(&own, &ca, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_managers_certificate_has_the_managers_name() {
        let (ca, other) = (
            Authority::generate().unwrap(),
            Authority::generate().unwrap(),
        );
        let key = PublicKey::from_pair(&new_key().unwrap());
        let manager = der(&ca.for_manager(&key, [192, 0, 2, 1].into()).unwrap()).unwrap();
        let host = der(&ca.for_host(&key).unwrap()).unwrap();
        let [ca, other] = [ca, other].map(|authority| der(&authority.certificate).unwrap());
        assert_eq!(verify(&manager, &[], &ca, now(), Some(MANAGER)), Ok(()));
        assert_eq!(verify(&manager, &[], &ca, now(), Some("192.0.2.1")), Ok(()));
        assert_eq!(verify(&host, &[], &ca, now(), None), Ok(()));
        assert!(verify(&host, &[], &ca, now(), Some(MANAGER)).is_err());
        assert!(verify(&manager, &[], &other, now(), Some(MANAGER)).is_err());
        assert!(verify(&host, &[], &ca, now() + LIFETIME + DAY, None).is_err());
        assert_eq!(PublicKey::in_certificate(&host), Some(key));
    }

    #[test]
    fn the_records_find_the_same_digest_in_the_file_of_a_key() {
        let (key, directory) = (new_key().unwrap(), tempfile::tempdir().unwrap());
        File::Key
            .write(directory.path(), key.serialize_pem())
            .unwrap();
        let found = netpipe_context::records::removed::own_key(directory.path());
        assert_eq!(found, Some(PublicKey::from_pair(&key).digest()));
    }

    #[test]
    fn a_certificate_is_due_after_half_of_its_life() {
        let (ca, directory) = (Authority::generate().unwrap(), tempfile::tempdir().unwrap());
        let (state_dir, key) = (directory.path(), PublicKey::from_pair(&new_key().unwrap()));
        File::Ca.write(state_dir, &ca.certificate).unwrap();
        assert!(is_due(File::Certificate, state_dir, None));
        for (left, due) in [
            (LIFETIME, false),
            (LIFETIME / 2 + DAY, false),
            (LIFETIME / 2 - DAY, true),
        ] {
            let certificate = params("host", left).signed_by(&key, &ca.issuer).unwrap();
            File::Certificate
                .write(state_dir, certificate.pem())
                .unwrap();
            assert_eq!(is_due(File::Certificate, state_dir, None), due, "{left}");
        }
    }
}
