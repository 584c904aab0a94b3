//! Reads a certificate's common name, and checks certificates against the allowed names.

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;
use yasna::models::TaggedDerValue;
use yasna::tags::TAG_TELETEXSTRING;
use yasna::{ASN1Result, BERReader};

use super::TlsEndpointConfig;
use netpipe_base::{Error, Result};
use netpipe_store::certificate::CertValiditySummary;

/// 2.5.4.3 (RFC 5280, appendix A), in DER. yasna would refuse to decode some valid identifiers.
const COMMON_NAME_OID: [u8; 5] = [6, 3, 0x55, 4, 3];

/// Returns the common name of a certificate's subject. If there are several, returns the last, as
/// Go does.
pub fn parse_common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject = CertValiditySummary::from_der(certificate)?.subject;
    // BER also allows a set whose attributes are not sorted, as Go does.
    let sets = yasna::parse_ber(&subject, |name| {
        name.collect_sequence_of(|set| set.collect_set_of(read_name_attribute))
    });

    let mut attributes = sets.ok()?.into_iter().flatten();
    let (_, value) = attributes.rfind(|(oid, _)| *oid == COMMON_NAME_OID)?;
    let text = match value.tag() {
        TAG_TELETEXSTRING => str::from_utf8(value.value()).ok(),
        _ => value.as_str(),
    };
    text.map(str::to_owned)
}

fn read_name_attribute(attribute: BERReader<'_, '_>) -> ASN1Result<(Vec<u8>, TaggedDerValue)> {
    attribute
        .read_sequence(|fields| Ok((fields.next().read_der()?, fields.next().read_tagged_der()?)))
}

fn is_valid_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(name) = ServerName::try_from(host) else {
        return false;
    };
    EndEntityCert::try_from(certificate)
        .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

pub(super) fn require_allowed_cn_and_hostname(
    rules: &TlsEndpointConfig,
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

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::parse_common_name;

    #[test]
    fn the_last_common_name_is_read_in_each_string_type() {
        let key = KeyPair::generate().unwrap();
        let parse = |attributes: Vec<(DnType, DnValue)>| {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            for (kind, value) in attributes {
                params.distinguished_name.push(kind, value);
            }
            parse_common_name(params.self_signed(&key).unwrap().der())
        };
        let organization = || (DnType::OrganizationName, "shop".into());
        // rcgen replaces an attribute of the same type, so the first name has a type of its own.
        let first = || (DnType::CustomDnType(vec![2, 5, 4, 3]), "root".into());

        for value in [
            DnValue::Utf8String("bob".into()),
            DnValue::PrintableString("bob".try_into().unwrap()),
            DnValue::TeletexString("bob".try_into().unwrap()),
            DnValue::Ia5String("bob".try_into().unwrap()),
        ] {
            let name = parse(vec![first(), (DnType::CommonName, value), organization()]);
            assert_eq!(name.as_deref(), Some("bob"));
        }
        let unreadable = DnValue::BmpString("bob".try_into().unwrap());
        assert_eq!(parse(vec![first(), (DnType::CommonName, unreadable)]), None);
        assert_eq!(parse(vec![organization()]), None);
    }
}
