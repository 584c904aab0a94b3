//! Reads from a DNS query what it asks for, and from a response the names and addresses that it
//! gives.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::message::DnsMessage;
use crate::resource_record::{TYPE_A, TYPE_AAAA, TYPE_PTR};
use netpipe_exec::dns::resolv_conf::INTERNAL_DOMAIN;
use netpipe_host::dns::server::build_probe_query;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsQueryKind {
    Ipv4,
    Ipv6,
    /// A PTR query for the name of this address.
    Reverse(IpAddr),
    Other,
}

/// Returns what a query asks for. A PTR query whose name is not an address counts as `Other`.
pub fn classify_query_by_record_type(query: &DnsMessage<'_>) -> DnsQueryKind {
    match query.qtype() {
        TYPE_A => DnsQueryKind::Ipv4,
        TYPE_AAAA => DnsQueryKind::Ipv6,
        TYPE_PTR => {
            let address = query.qname().and_then(|name| parse_reverse_dns_name(&name));
            address.map_or(DnsQueryKind::Other, DnsQueryKind::Reverse)
        }
        _ => DnsQueryKind::Other,
    }
}

pub fn is_netpipe_detection_query(query_bytes: &[u8]) -> bool {
    query_bytes == build_probe_query()
}

/// Returns a query's name in lower case, or an empty string if it cannot be written as text.
pub fn lowercase_qname(query_bytes: &[u8]) -> String {
    let name = DnsMessage::parse(query_bytes).and_then(|query| query.qname());
    name.unwrap_or_default().to_ascii_lowercase()
}

/// Returns a copy of the query with type A, or `None` if it already has that type.
pub fn copy_as_type_a_query(query: &DnsMessage<'_>) -> Option<Vec<u8>> {
    (query.qtype() != TYPE_A).then(|| query.copy_with_qtype(TYPE_A))
}

/// Strips netpipe's own domain from a name. Returns `None` if the name is not in that domain.
pub fn strip_netpipe_domain(name: &str) -> Option<&str> {
    let domain_start = name.len().checked_sub(INTERNAL_DOMAIN.len())?;
    let (bare_name, domain) = name.split_at_checked(domain_start)?;
    if !domain.eq_ignore_ascii_case(INTERNAL_DOMAIN) {
        return None;
    }
    bare_name.strip_suffix('.')
}

pub(super) fn parse_reverse_dns_name(name: &str) -> Option<IpAddr> {
    const IPV6_HEX_DIGITS: usize = 32;

    let name = name.trim_end_matches('.').to_ascii_lowercase();
    // A reverse name lists the address backwards: `5.0.0.10.in-addr.arpa` stands for `10.0.0.5`.
    if let Some(numbers) = name.strip_suffix(".in-addr.arpa") {
        let [d, c, b, a] = numbers.parse::<Ipv4Addr>().ok()?.octets();
        return Some(Ipv4Addr::new(a, b, c, d).into());
    }

    // For IPv6, each label is one hexadecimal digit, again from last to first.
    let digits = name.strip_suffix(".ip6.arpa")?.split('.').rev();
    let mut value: u128 = 0;
    let mut digit_count = 0;
    for digit in digits {
        if digit.len() != 1 {
            return None;
        }
        value = value << 4 | u128::from_str_radix(digit, 16).ok()?;
        digit_count += 1;
    }
    (digit_count == IPV6_HEX_DIGITS).then(|| Ipv6Addr::from(value).into())
}

/// Returns the names to which a response's CNAME, SRV, MX, SVCB and HTTPS records lead the client.
pub fn extract_cname_srv_mx_targets(response: &[u8]) -> Vec<String> {
    let Some(response) = DnsMessage::parse(response) else {
        return Vec::new();
    };
    // `TYPE_A` only selects which record data is returned too, and that data is not needed here.
    let (targets, _rdata) = response.answer_targets_and_rdata(TYPE_A);
    targets
}

/// Returns the addresses that a response gives for the question's name, or for one of the names
/// from [`extract_cname_srv_mx_targets`].
pub fn extract_answer_addresses(response: &[u8]) -> Vec<IpAddr> {
    let Some(response) = DnsMessage::parse(response) else {
        return Vec::new();
    };

    let (_targets, a_data) = response.answer_targets_and_rdata(TYPE_A);
    let (_targets, aaaa_data) = response.answer_targets_and_rdata(TYPE_AAAA);
    let ipv4 =
        a_data.into_iter().filter_map(|data| <[u8; 4]>::try_from(data).ok().map(IpAddr::from));
    let ipv6 =
        aaaa_data.into_iter().filter_map(|data| <[u8; 16]>::try_from(data).ok().map(IpAddr::from));
    // An IPv4-mapped address in an AAAA record counts as the IPv4 address.
    ipv4.chain(ipv6.map(|ip| ip.to_canonical())).collect()
}

#[cfg(test)]
mod tests {
    use super::parse_reverse_dns_name;

    #[test]
    fn reverse_names_are_parsed_into_addresses() {
        let ip = |text: &str| Some(text.parse().unwrap());
        assert_eq!(parse_reverse_dns_name("5.0.0.10.in-addr.arpa."), ip("10.0.0.5"));
        let v6 = "6.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
        assert_eq!(parse_reverse_dns_name(v6), ip("fd00::6"));
        for invalid in ["5.0.0.in-addr.arpa", "x.0.0.10.in-addr.arpa", "6.ip6.arpa", "web"] {
            assert_eq!(parse_reverse_dns_name(invalid), None, "{invalid}");
        }
    }
}
