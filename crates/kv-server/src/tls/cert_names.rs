//! Reads a certificate's common name, and checks certificates against the allowed names.
//!
//! The certificate library returns a subject as raw DER, so the common name is extracted here.

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use super::TlsPathsAndPolicy;
use netpipe_base::{Error, Result};
use netpipe_store::certificate::{DER_TAG_SEQUENCE, split_der_element};

/// The object identifier of a common name: 2.5.4.3 (X.520, RFC 5280 appendix A).
const COMMON_NAME_OID: [u8; 3] = [0x55, 0x04, 0x03];

/// The DER tags of the string types in a name (X.680): UTF8String, PrintableString, TeletexString
/// (if valid UTF-8) and IA5String.
const DER_TAGS_OF_STRINGS: [u8; 4] = [0x0c, 0x13, 0x14, 0x16];

const DER_TAG_SET: u8 = 0x31;
const DER_TAG_OID: u8 = 0x06;

/// Returns the common name of a certificate's subject. If there are several, returns the last, as
/// Go does.
pub fn parse_common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut common_name = None;

    // The subject is a list of sets, and each set has attributes of the form (OID, value).
    for set in split_der_elements(certificate.subject(), DER_TAG_SET)? {
        for attribute in split_der_elements(set, DER_TAG_SEQUENCE)? {
            let (oid, value) = split_der_element(attribute, &[DER_TAG_OID])?;
            if oid == COMMON_NAME_OID {
                let (text, _) = split_der_element(value, &DER_TAGS_OF_STRINGS)?;
                common_name = Some(String::from_utf8(text.to_vec()).ok()?);
            }
        }
    }
    common_name
}

/// Returns the contents of all elements in `der`, or `None` unless each has `tag`.
fn split_der_elements(mut der: &[u8], tag: u8) -> Option<Vec<&[u8]>> {
    let mut elements = Vec::new();
    while !der.is_empty() {
        let (contents, rest) = split_der_element(der, &[tag])?;
        elements.push(contents);
        der = rest;
    }
    Some(elements)
}

fn is_valid_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(name) = ServerName::try_from(host) else {
        return false;
    };
    EndEntityCert::try_from(certificate)
        .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

pub(super) fn require_allowed_cn_and_hostname(
    rules: &TlsPathsAndPolicy,
    chain: Option<&[CertificateDer<'_>]>,
) -> Result<()> {
    if rules.allowed_cn.is_empty() && rules.allowed_hostname.is_empty() {
        return Ok(());
    }

    let reject = |reason: &str| Err(Error::failed(format!("its certificate {reason}")));
    let Some([certificate, ..]) = chain else {
        return reject("is missing");
    };

    let name = parse_common_name(certificate).unwrap_or_default();
    let is_name_allowed = rules.allowed_cn.is_empty() || rules.allowed_cn.contains(&name);
    if !is_name_allowed {
        // Escape the name: the remote side chose it, and it goes into the log.
        let name = name.escape_debug();
        return reject(&format!("has the common name `{name}`, which is not allowed"));
    }

    let is_valid_for = |host: &String| is_valid_for_host(certificate, host);
    let is_host_allowed =
        rules.allowed_hostname.is_empty() || rules.allowed_hostname.iter().any(is_valid_for);
    if !is_host_allowed {
        return reject("has no allowed host name");
    }
    Ok(())
}
