//! Reads the names and expiry times of X.509 certificates (RFC 5280, section 4.1), without
//! verifying them.
//!
//! The few fields that `netpipe status` needs are near the start, so a small reader of DER is
//! enough.

const DER_TAG_INTEGER: u8 = 2;
const DER_TAG_UTC_TIME: u8 = 0x17;
const DER_TAG_GENERALIZED_TIME: u8 = 0x18;
pub const DER_TAG_SEQUENCE: u8 = 0x30;
const DER_TAG_VERSION: u8 = 0xa0;
const DER_TIME_TAGS: [u8; 2] = [DER_TAG_UTC_TIME, DER_TAG_GENERALIZED_TIME];

/// The result of `days_since_year_0` for 1970-01-01.
const UNIX_EPOCH_DAYS: u64 = 719_469;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertNamesAndExpiry {
    /// The DER-encoded name of the issuer, used only to find the CA certificate whose `subject`
    /// equals it.
    pub issuer: Vec<u8>,
    pub subject: Vec<u8>,
    /// The expiry, in seconds since the Unix epoch.
    pub expires_at: u64,
}

impl CertNamesAndExpiry {
    /// Parses a certificate in DER format. Returns `None` if it is malformed.
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let mut certificate = DerReader { rest: der }.enter_sequence()?;
        let mut fields = certificate.enter_sequence()?;

        // The fields have to be read in order, including those that are of no interest.
        let _optional_version = fields.read(&[DER_TAG_VERSION]);
        let _serial = fields.read(&[DER_TAG_INTEGER])?;
        let _algorithm = fields.read(&[DER_TAG_SEQUENCE])?;
        let issuer = fields.read(&[DER_TAG_SEQUENCE])?;
        let mut validity = fields.enter_sequence()?;
        let subject = fields.read(&[DER_TAG_SEQUENCE])?;

        let _not_before = validity.read(&DER_TIME_TAGS)?;
        let not_after = validity.read(&DER_TIME_TAGS)?;
        Some(Self {
            issuer: issuer.into(),
            subject: subject.into(),
            expires_at: parse_asn1_time(not_after)?,
        })
    }
}

struct DerReader<'d> {
    rest: &'d [u8],
}

impl<'d> DerReader<'d> {
    /// Returns the contents of the next element if it has one of `tags`. Otherwise reads nothing.
    fn read(&mut self, tags: &[u8]) -> Option<&'d [u8]> {
        let (contents, rest) = split_der_element(self.rest, tags)?;
        self.rest = rest;
        Some(contents)
    }

    fn enter_sequence(&mut self) -> Option<Self> {
        let rest = self.read(&[DER_TAG_SEQUENCE])?;
        Some(Self { rest })
    }
}

/// Parses the certificates in a PEM file. Stops at the first malformed PEM block, and skips
/// certificates whose contents cannot be parsed.
#[cfg(feature = "etcd")]
pub fn parse_pem_names_and_expiry(pem: Vec<u8>) -> Vec<CertNamesAndExpiry> {
    use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};

    CertificateDer::pem_slice_iter(&netpipe_base::strip_bom(pem))
        .map_while(Result::ok)
        .filter_map(|der| CertNamesAndExpiry::from_der(&der))
        .collect()
}

/// Returns nothing: a build without the `etcd` feature uses no certificates.
#[cfg(not(feature = "etcd"))]
pub fn parse_pem_names_and_expiry(_pem: Vec<u8>) -> Vec<CertNamesAndExpiry> {
    Vec::new()
}

/// Returns the earliest expiry in a chain, which is when the whole chain stops being valid.
pub fn earliest_expiry(chain: &[CertNamesAndExpiry]) -> Option<u64> {
    chain.iter().map(|certificate| certificate.expires_at).min()
}

/// Splits the first element off `der` (X.690), if it has one of `tags` and is shorter than 64 KiB.
/// Returns the element's contents, and the remaining bytes.
pub fn split_der_element<'d>(der: &'d [u8], tags: &[u8]) -> Option<(&'d [u8], &'d [u8])> {
    let (tag, rest) = der.split_first()?;
    if !tags.contains(tag) {
        return None;
    }

    let (length, rest) = split_der_length(rest)?;
    rest.split_at_checked(length)
}

fn split_der_length(der: &[u8]) -> Option<(usize, &[u8])> {
    // A length is one byte below 0x80, or 0x80 plus a count, followed by that many bytes.
    match der {
        [length @ ..=0x7f, rest @ ..] | [0x81, length, rest @ ..] => {
            Some((usize::from(*length), rest))
        }
        [0x82, high, low, rest @ ..] => {
            Some((usize::from(u16::from_be_bytes([*high, *low])), rest))
        }
        _ => None,
    }
}

/// Converts `[YY]YYMMDDHHMMSSZ` to seconds since the Unix epoch. A date before 1970 counts as
/// 1970-01-01.
fn parse_asn1_time(text: &[u8]) -> Option<u64> {
    let parse_pair = |pair| str::from_utf8(pair).ok()?.parse::<u64>().ok();
    let pairs = text.strip_suffix(b"Z")?.chunks(2).map(parse_pair).collect::<Option<Vec<_>>>()?;
    let (year_pairs, time_pairs) = pairs.split_last_chunk::<5>()?;
    let [month, day, hour, minute, second] = *time_pairs;
    // A year of two digits is between 1950 and 2049 (RFC 5280, section 4.1.2.5.1).
    let year = match *year_pairs {
        [year] if year < 50 => 2000 + year,
        [year] => 1900 + year,
        [century, year] => century * 100 + year,
        _ => return None,
    };

    let days = days_since_year_0(year, month, day)?.saturating_sub(UNIX_EPOCH_DAYS);
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Numbers the days of the Gregorian calendar, from March of the year 0. Returns `None` for an
/// earlier date.
fn days_since_year_0(year: u64, month: u64, day: u64) -> Option<u64> {
    // Count years from March, so that the leap day is the last day of a year.
    let year = year.checked_sub(u64::from(month < 3))?;
    let months_since_march = (month + 9) % 12;

    // From March on, the months' lengths repeat as 31, 30, 31, 30, 31, which is 153 days in five
    // months. Adding 2 rounds the quotient to that pattern.
    let days_before_month = (153 * months_since_march + 2) / 5;
    let leap_days = year / 4 - year / 100 + year / 400;
    Some(year * 365 + leap_days + days_before_month + day)
}

#[cfg(test)]
mod tests {
    use super::parse_asn1_time;

    #[test]
    fn both_forms_of_a_time_are_read() {
        assert_eq!(parse_asn1_time(b"700101000001Z"), Some(1));
        assert_eq!(parse_asn1_time(b"240229120000Z"), Some(1_709_208_000));
        assert_eq!(parse_asn1_time(b"99991231235959Z"), Some(253_402_300_799));
        assert_eq!(parse_asn1_time(b"2402291200Z"), None);
        assert_eq!(parse_asn1_time(b"00000000000000Z"), None);
    }
}
