//! Rough scans of other programs' firewall rules, for addresses and ports that netpipe should
//! avoid.
//!
//! Neither scan interprets a rule fully. They pick out compared values by their position and
//! length, in both nf_tables and legacy iptables, so the results are hints and not proof.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::nft_backend::NftBackend;
use super::uapi::*;
use super::{IpFamily, PacketSide, iptables_legacy, table};
use crate::netlink::attribute::AttributeReader;
use netpipe_base::Result;
use netpipe_spec::OWNER_MARK_PREFIX;

/// Returns the addresses that other programs' rules compare a packet's source or destination with;
/// for a subnet, its first address.
///
/// The result is approximate. It lacks addresses in sets, and may lack IPv6 subnets. For IPv4 it
/// has false entries, because any compared value of up to four bytes, such as a port, is read as an
/// address.
pub fn addresses_in_foreign_rules(family: IpFamily) -> Result<Vec<(PacketSide, IpAddr)>> {
    let nft_addresses = scan_all_nft_rules(|rule| addresses_in_nft_rule(rule, family))?;

    let listing = iptables_legacy::dump_filter_table(family)?.unwrap_or_default();
    let lines = listing.lines().filter(|line| !line.contains(OWNER_MARK_PREFIX));
    Ok(Vec::from_iter(lines.flat_map(addresses_in_iptables_line).chain(nft_addresses.concat())))
}

/// Parses the rules of all nf_tables tables, and skips those for which `parse` returns `None`.
fn scan_all_nft_rules<T>(parse: impl Fn(AttributeReader<'_>) -> Option<T>) -> Result<Vec<T>> {
    NftBackend::open()?.query_or_empty_if_nftables_missing(
        "cannot list the nf_tables rules",
        |nf| {
            let any_family = 0;
            nf.dump(NFT_MSG_GETRULE, any_family, |_no_filter| {}, |_, rule| parse(rule))
        },
    )
}

/// Returns the addresses that a rule compares with, or `None` if the rule is netpipe's.
fn addresses_in_nft_rule(
    rule: AttributeReader<'_>,
    family: IpFamily,
) -> Option<Vec<(PacketSide, IpAddr)>> {
    let is_netpipes = contains_owner_mark(rule)
        || rule.find_str(NFTA_TABLE)?.starts_with(table::TABLE_NAME_PREFIX);
    if is_netpipes {
        return None;
    }

    // A `payload` expression loads a header field, and the next `cmp` compares that field.
    let mut side = PacketSide::Destination;
    let mut addresses = Vec::new();
    for (_, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let Some(data) = element.find_nested(NFTA_EXPR_DATA) else {
            continue;
        };
        match element.find_str(NFTA_EXPR_NAME) {
            Some("payload") => side = payload_load_to_source_or_destination(data, family),
            Some("cmp") => {
                if let Some(ip) = parse_compared_address(data, family) {
                    addresses.push((side, ip));
                }
            }
            _ => {}
        }
    }
    Some(addresses)
}

/// Returns whether a rule has the comment prefix by which netpipe recognises its own rules.
/// Searches all its bytes, because the comment may be in the user data or in a `comment` match.
fn contains_owner_mark(AttributeReader(bytes): AttributeReader<'_>) -> bool {
    let mark = OWNER_MARK_PREFIX.as_bytes();
    bytes.windows(mark.len()).any(|window| window == mark)
}

/// Returns `Source` if the `payload` expression loads the source address. Any other field counts as
/// the destination.
fn payload_load_to_source_or_destination(
    payload: AttributeReader<'_>,
    family: IpFamily,
) -> PacketSide {
    let loads_source = payload.find_be32(NFTA_PAYLOAD_BASE) == Some(NFT_PAYLOAD_NETWORK_HEADER)
        && payload.find_be32(NFTA_PAYLOAD_OFFSET)
            == Some(PacketSide::Source.address_offset_in_ip_header(family));
    if loads_source { PacketSide::Source } else { PacketSide::Destination }
}

fn parse_compared_address(cmp: AttributeReader<'_>, family: IpFamily) -> Option<IpAddr> {
    let value = cmp.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
    if family == IpFamily::V6 {
        return Some(<[u8; 16]>::try_from(value).ok()?.into());
    }

    // A prefix that ends on a byte boundary is compared without the remaining bytes, so pad it with
    // zeros.
    let mut octets = [0_u8; 4];
    octets.get_mut(..value.len())?.copy_from_slice(value);
    Some(octets.into())
}

/// Returns each word of a listed iptables rule that is an address or subnet. It counts as a source
/// if it follows `-s`, and otherwise as a destination.
fn addresses_in_iptables_line(line: &str) -> impl Iterator<Item = (PacketSide, IpAddr)> {
    let words = line.split_whitespace();
    words.clone().zip(words.skip(1)).filter_map(|(option, value)| {
        let side = if option == "-s" { PacketSide::Source } else { PacketSide::Destination };
        Some((side, value.parse::<IpNetwork>().ok()?.ip()))
    })
}

/// An IP protocol number, a first port and a last port.
type DnatPortRange = (u8, u16, u16);

/// Lists the ports that DNAT or redirect rules match, such as those that container engines publish.
/// Of the legacy tables, only IPv4 DNAT rules are read.
pub fn list_dnat_ports() -> Result<BTreeSet<DnatPortRange>> {
    let mut ranges = scan_all_nft_rules(parse_dnat_port_range)?;
    if let Some(listing) = iptables_legacy::dump_ipv4_nat_table() {
        ranges.extend(listing.lines().filter_map(parse_legacy_dnat_port_range));
    }
    Ok(ranges.into_iter().collect())
}

fn parse_legacy_dnat_port_range(line: &str) -> Option<DnatPortRange> {
    let (matches, _) = line.split_once(" -j DNAT")?;
    let (_, after_option) = matches.split_once(" --dport ")?;
    let ports = after_option.split(' ').next()?;
    let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
    let protocol = if line.contains(" -p udp ") { libc::IPPROTO_UDP } else { libc::IPPROTO_TCP };
    Some((protocol as u8, first.parse().ok()?, last.parse().ok()?))
}

fn parse_dnat_port_range(rule: AttributeReader<'_>) -> Option<DnatPortRange> {
    let mut matched = MatchedPorts::default();
    let mut is_dnat = false;
    for (_, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let data = element.find_nested(NFTA_EXPR_DATA)?;
        match element.find_str(NFTA_EXPR_NAME)? {
            "cmp" => {
                matched.record_cmp_value_as_protocol_or_port(
                    data.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?,
                );
            }
            "match" if matches!(data.find_str(NFTA_MATCH_NAME)?, "tcp" | "udp") => {
                matched.ports.extend(parse_xt_destination_ports(data)?);
            }
            "target" => is_dnat = matches!(data.find_str(NFTA_TARGET_NAME)?, "DNAT" | "REDIRECT"),
            "redir" => is_dnat = true,
            "nat" => is_dnat = data.find_be32(NFTA_NAT_TYPE)? == NFT_NAT_DNAT,
            _ => {}
        }
    }

    if !is_dnat {
        return None;
    }
    Some((matched.protocol, *matched.ports.first()?, *matched.ports.last()?))
}

#[derive(Default)]
struct MatchedPorts {
    protocol: u8,
    ports: Vec<u16>,
}

impl MatchedPorts {
    /// Records a value that the rule compares with, and guesses the field from the value's length.
    /// In a container engine's DNAT rule, the last one-byte comparison is the protocol, and the
    /// two-byte comparisons after it are ports.
    fn record_cmp_value_as_protocol_or_port(&mut self, value: &[u8]) {
        match *value {
            [protocol] => *self = Self { protocol, ports: Vec::new() },
            [high, low] => self.ports.push(u16::from_be_bytes([high, low])),
            _ => {}
        }
    }
}

/// Returns the first and last destination port of an iptables `tcp` or `udp` match. They follow the
/// two source ports (`dpts` in linux/netfilter/xt_tcpudp.h).
fn parse_xt_destination_ports(xt_match: AttributeReader<'_>) -> Option<[u16; 2]> {
    let (ports, _) = xt_match.find(NFTA_MATCH_INFO)?.as_chunks::<2>();
    let [_, _, first, last, ..] = *ports else {
        return None;
    };
    Some([first, last].map(u16::from_ne_bytes))
}
