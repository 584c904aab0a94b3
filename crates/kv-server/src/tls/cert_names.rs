//! The names in a certificate.

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use super::TlsPathsAndPolicy;
use netpipe_base::{Error, Result};
use netpipe_store::certificate::{DER_TAG_SEQUENCE, split_der_element};

/// The object identifier of a common name: 2.5.4.3 (X.520, RFC 5280 appendix A).
const COMMON_NAME_OID: [u8; 3] = [0x55, 0x04, 0x03];

/// The tags of the strings that a name is written with (X.680): UTF-8, printable, teletex (as
/// far as it is UTF-8) and IA5.
const DER_STRING_TAGS: [u8; 4] = [12, 19, 20, 22];

const DER_SET_TAG: u8 = 0x31;
const DER_OID_TAG: u8 = 6;

/// The common name of a certificate's subject; the last, if there are several, as Go has it.
pub fn parse_common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut found = None;
    let mut names = certificate.subject();
    while !names.is_empty() {
        let (mut set, rest) = split_der_element(names, &[DER_SET_TAG])?;
        names = rest;
        while !set.is_empty() {
            let (attribute, rest) = split_der_element(set, &[DER_TAG_SEQUENCE])?;
            set = rest;
            let (id, value) = split_der_element(attribute, &[DER_OID_TAG])?;
            if id == COMMON_NAME_OID {
                let (text, _) = split_der_element(value, &DER_STRING_TAGS)?;
                found = Some(String::from_utf8(text.to_vec()).ok()?);
            }
        }
    }
    found
}

/// Checks a certificate, first of `chain`, against the names that are allowed.
pub(super) fn require_allowed_cn_and_hostname(
    files: &TlsPathsAndPolicy,
    chain: Option<&[CertificateDer<'_>]>,
) -> Result<()> {
    if files.allowed_cn.is_empty() && files.allowed_hostname.is_empty() {
        return Ok(());
    }
    let refused = |what: &str| Err(Error::failed(format!("its certificate {what}")));
    let Some(certificate) = chain.and_then(<[_]>::first) else {
        return refused("is missing");
    };
    let name = parse_common_name(certificate).unwrap_or_default();
    if !files.allowed_cn.is_empty() && !files.allowed_cn.contains(&name) {
        // A stranger chose the name, and the text goes into a log.
        let name = name.escape_debug();
        return refused(&format!(
            "has the common name `{name}`, which is not allowed"
        ));
    }
    let is_for = |host: &String| {
        let name = ServerName::try_from(host.as_str());
        let certificate = EndEntityCert::try_from(certificate);
        name.is_ok_and(|name| {
            certificate.is_ok_and(|it| it.verify_is_valid_for_subject_name(&name).is_ok())
        })
    };
    if !files.allowed_hostname.is_empty() && !files.allowed_hostname.iter().any(is_for) {
        return refused("has no allowed host name");
    }
    Ok(())
}
