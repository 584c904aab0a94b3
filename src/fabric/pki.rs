//! The keys and certificates of a fabric. A host is known by its key, which never leaves it.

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

use crate::error::{Context as _, Error, Result};
use crate::ops::context::membership::{File, MANAGER};
use crate::registry::lease::now;
use crate::spec::Hex32;

const DAY: u64 = 24 * 60 * 60;

/// The seconds for which a certificate is good. It is renewed after half of them.
const LIFE: u64 = 90 * DAY;
const LIFE_OF_CA: u64 = 20 * 365 * DAY;

/// How far before now a certificate begins, as the clocks of hosts differ.
const EARLIER: u64 = 60 * 60;

/// The user of managers in the store. Members take only this name from each other.
pub const ROOT: &str = "root";

/// The bytes of an uncompressed point of P-256, with which a public key's encoding ends.
const POINT: usize = 65;

fn failed(cause: rcgen::Error) -> Error {
    Error::failed("cannot make a certificate").because(cause)
}

pub fn random<const N: usize>() -> Result<[u8; N]> {
    let drawn = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    let drawn = drawn
        .map_err(|_| Error::failed("the kernel gives no random bytes"))?
        .expose();
    Ok(std::array::from_fn(|nth| drawn[nth]))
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
    pub fn of(key: &KeyPair) -> Self {
        Self(key.der_bytes().into())
    }

    /// None unless it is one of P-256.
    pub fn in_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let info = EndEntityCert::try_from(certificate)
            .ok()?
            .subject_public_key_info();
        let key = Self(info.last_chunk::<POINT>()?.into());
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

/// The user in the store of the host with this key. No later host gets it, so a deleted user stays revoked.
pub fn user(key: Hex32) -> String {
    format!("host-{:.32}", key.to_string())
}

fn params(name: &str, life: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    (params.not_before, params.not_after) = (at(now().saturating_sub(EARLIER)), at(now() + life));
    params
}

/// A certificate that only carries a key, for a host that has no other yet.
pub fn self_signed(key: &KeyPair) -> Result<CertificateDer<'static>> {
    let made = params("netpipe", DAY).self_signed(key).map_err(failed)?;
    Ok(made.der().clone())
}

pub struct Authority {
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn params(key: &KeyPair) -> CertificateParams {
        let name = format!(
            "netpipe fabric {:.16}",
            PublicKey::of(key).digest().to_string()
        );
        let mut params = params(&name, LIFE_OF_CA);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }

    fn of(certificate: String, key: KeyPair) -> Self {
        let issuer = Issuer::new(Self::params(&key), key);
        Self {
            certificate,
            issuer,
        }
    }

    pub fn make() -> Result<Self> {
        let key = new_key()?;
        let made = Self::params(&key).self_signed(&key).map_err(failed)?;
        Ok(Self::of(made.pem(), key))
    }

    /// None on a host that is no manager.
    pub fn read(state_dir: &Path) -> Result<Option<Self>> {
        if !File::CaKey.path(state_dir).exists() {
            return Ok(None);
        }
        let key = read_key(File::CaKey, state_dir)?;
        Ok(Some(Self::of(File::Ca.read(state_dir)?, key)))
    }

    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    pub fn id(&self) -> Result<Hex32> {
        Ok(Hex32::digest(&der(&self.certificate)?))
    }

    fn sign(&self, key: &PublicKey, user: &str, names: Vec<SanType>) -> Result<String> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let mut params = params(user, LIFE);
        params.serial_number = Some(random::<16>()?.to_vec().into());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.subject_alt_names = names;
        Ok(params.signed_by(key, &self.issuer).map_err(failed)?.pem())
    }

    pub fn for_host(&self, key: &PublicKey) -> Result<String> {
        self.sign(key, &user(key.digest()), Vec::new())
    }

    /// Members know each other by their addresses.
    pub fn for_manager(&self, key: &PublicKey, address: IpAddr) -> Result<String> {
        let name = SanType::DnsName(MANAGER.try_into().map_err(failed)?);
        self.sign(key, ROOT, vec![name, SanType::IpAddress(address)])
    }
}

/// Checks that the CA has signed a certificate which is good at that time, and for that name.
pub fn verify(
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
    at: u64,
    name: Option<&str>,
) -> Result<(), webpki::Error> {
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let (own, anchors) = (
        EndEntityCert::try_from(certificate)?,
        [webpki::anchor_from_trusted_cert(ca)?],
    );
    let at = UnixTime::since_unix_epoch(Duration::from_secs(at));
    own.verify_for_usage(
        algorithms.all,
        &anchors,
        &[],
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

/// Whether a certificate is good now, for that name, and for half of its life more.
pub fn is_fresh(own: &CertificateDer<'_>, ca: &CertificateDer<'_>, name: Option<&str>) -> bool {
    [now(), now() + LIFE / 2]
        .iter()
        .all(|at| verify(own, ca, *at, name).is_ok())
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
        let (ca, other) = (Authority::make().unwrap(), Authority::make().unwrap());
        let key = PublicKey::of(&new_key().unwrap());
        let manager = der(&ca.for_manager(&key, [192, 0, 2, 1].into()).unwrap()).unwrap();
        let host = der(&ca.for_host(&key).unwrap()).unwrap();
        let [ca, other] = [ca, other].map(|one| der(&one.certificate).unwrap());
        assert_eq!(verify(&manager, &ca, now(), Some(MANAGER)), Ok(()));
        assert_eq!(verify(&manager, &ca, now(), Some("192.0.2.1")), Ok(()));
        assert_eq!(verify(&host, &ca, now(), None), Ok(()));
        assert!(verify(&host, &ca, now(), Some(MANAGER)).is_err());
        assert!(verify(&manager, &other, now(), Some(MANAGER)).is_err());
        assert!(verify(&host, &ca, now() + LIFE + DAY, None).is_err());
        assert_eq!(PublicKey::in_certificate(&host), Some(key));
    }

    #[test]
    fn a_certificate_is_due_after_half_of_its_life() {
        let (ca, directory) = (Authority::make().unwrap(), tempfile::tempdir().unwrap());
        let (state_dir, key) = (directory.path(), PublicKey::of(&new_key().unwrap()));
        File::Ca.write(state_dir, &ca.certificate).unwrap();
        assert!(is_due(File::Certificate, state_dir, None));
        for (left, due) in [
            (LIFE, false),
            (LIFE / 2 + DAY, false),
            (LIFE / 2 - DAY, true),
        ] {
            let made = params("host", left).signed_by(&key, &ca.issuer).unwrap();
            File::Certificate.write(state_dir, made.pem()).unwrap();
            assert_eq!(is_due(File::Certificate, state_dir, None), due, "{left}");
        }
    }
}
