//! Reads the names and expiry times of X.509 certificates, without verifying them.

#[cfg(feature = "etcd")]
use yasna::{ASN1Result, BERReader, Tag, tags::TAG_UTCTIME};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertValiditySummary {
    /// The DER-encoded name of the issuer, which equals the `subject` of its certificate.
    pub issuer: Vec<u8>,
    pub subject: Vec<u8>,
    /// The expiry, in seconds since the Unix epoch.
    pub expires_at: u64,
}

#[cfg(feature = "etcd")]
impl CertValiditySummary {
    /// Returns `None` if the certificate is malformed. RFC 5280, section 4.1, has its fields.
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let signed_part = split_sequence(der)?.into_iter().next()?;
        let fields = split_sequence(&signed_part)?;
        let has_version = yasna::parse_der(fields.first()?, |field| field.read_tagged_der())
            .is_ok_and(|field| field.tag() == Tag::context(0));
        let [_serial, _algorithm, issuer, validity, subject, ..] =
            &fields[usize::from(has_version)..]
        else {
            return None;
        };

        let not_after = split_sequence(validity)?.pop()?;
        let expires_at = yasna::parse_der(&not_after, read_unix_time).ok()?;
        Some(Self { issuer: issuer.clone(), subject: subject.clone(), expires_at })
    }
}

#[cfg(feature = "etcd")]
fn split_sequence(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(der, |sequence| sequence.collect_sequence_of(|item| item.read_der())).ok()
}

/// A time before 1970 counts as the start of that year.
#[cfg(feature = "etcd")]
fn read_unix_time(time: BERReader<'_, '_>) -> ASN1Result<u64> {
    let seconds = match time.lookahead_tag()? {
        TAG_UTCTIME => time.read_utctime()?.datetime().unix_timestamp(),
        _ => time.read_generalized_time()?.datetime().unix_timestamp(),
    };
    Ok(seconds.try_into().unwrap_or(0))
}

/// Parses the certificates in a PEM file. Stops at the first malformed PEM block, and skips
/// certificates whose contents cannot be parsed.
#[cfg(feature = "etcd")]
pub fn parse_pem_validity_summaries(pem: &[u8]) -> Vec<CertValiditySummary> {
    use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};

    CertificateDer::pem_slice_iter(pem)
        .map_while(Result::ok)
        .filter_map(|der| CertValiditySummary::from_der(&der))
        .collect()
}

/// Returns nothing: a build without the `etcd` feature uses no certificates.
#[cfg(not(feature = "etcd"))]
pub fn parse_pem_validity_summaries(_pem: &[u8]) -> Vec<CertValiditySummary> {
    Vec::new()
}

/// Returns the earliest expiry in a chain, which is when the whole chain stops being valid.
pub fn earliest_expiry(chain: &[CertValiditySummary]) -> Option<u64> {
    chain.iter().map(|certificate| certificate.expires_at).min()
}

#[cfg(all(test, feature = "etcd"))]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::CertValiditySummary;

    /// Years from 2050 on are written in another form.
    #[test]
    fn both_forms_of_a_time_are_read() {
        let key = KeyPair::generate().unwrap();
        for (year, expires_at) in [(1968, 0), (2024, 1_709_164_800), (2400, 13_574_563_200)] {
            let mut params = CertificateParams::default();
            params.not_after = date_time_ymd(year, 2, 29);
            let certificate = params.self_signed(&key).unwrap();
            let der = certificate.der();

            let parsed = CertValiditySummary::from_der(der).unwrap();
            assert_eq!(parsed.expires_at, expires_at);
            assert_eq!(parsed.issuer, parsed.subject);
            assert_eq!(CertValiditySummary::from_der(&der[..der.len() - 1]), None);
        }
    }
}
