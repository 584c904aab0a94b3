//! Finds the addresses and ports that other programs' firewall rules refer to.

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
/// for a subnet, its first address. Sets are not searched, and IPv6 subnets may be missed. For
/// IPv4, other compared values of up to four bytes, such as ports, are also returned as addresses.
pub fn addresses_in_foreign_rules(family: IpFamily) -> Result<Vec<(PacketSide, IpAddr)>> {
    let nft_addresses = scan_all_nft_rules(|rule| addresses_in_nft_rule(rule, family))?;

    let listing = iptables_legacy::dump_filter_table(family)?.unwrap_or_default();
    let lines = listing
        .lines()
        .filter(|line| !line.contains(OWNER_MARK_PREFIX));
    Ok(Vec::from_iter(
        lines
            .flat_map(addresses_in_iptables_line)
            .chain(nft_addresses.concat()),
    ))
}

/// Parses the rules of all nf_tables tables, and skips those for which `parse` returns `None`.
fn scan_all_nft_rules<T>(parse: impl Fn(AttributeReader<'_>) -> Option<T>) -> Result<Vec<T>> {
    NftBackend::open()?.query_or_default("cannot list the nf_tables rules", |nf| {
        nf.dump(NFT_MSG_GETRULE, 0, |_| {}, |_, rule| parse(rule))
    })
}

/// Returns the addresses that a rule compares with, or `None` if the rule is netpipe's.
fn addresses_in_nft_rule(
    rule: AttributeReader<'_>,
    family: IpFamily,
) -> Option<Vec<(PacketSide, IpAddr)>> {
    let is_marked = rule
        .0
        .windows(OWNER_MARK_PREFIX.len())
        .any(|window| window == OWNER_MARK_PREFIX.as_bytes());
    if is_marked
        || rule
            .find_str(NFTA_TABLE)?
            .starts_with(table::TABLE_NAME_PREFIX)
    {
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
            Some("payload") => side = loaded_packet_side(data, family),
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

/// Returns `Source` if the `payload` expression loads the source address. Any other field counts as
/// the destination.
fn loaded_packet_side(payload: AttributeReader<'_>, family: IpFamily) -> PacketSide {
    let loads_source = payload.find_be32(NFTA_PAYLOAD_BASE) == Some(NFT_PAYLOAD_NETWORK_HEADER)
        && payload.find_be32(NFTA_PAYLOAD_OFFSET)
            == Some(PacketSide::Source.ip_header_offset(family));
    if loads_source {
        PacketSide::Source
    } else {
        PacketSide::Destination
    }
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

fn addresses_in_iptables_line(line: &str) -> impl Iterator<Item = (PacketSide, IpAddr)> {
    let words = line.split_whitespace();
    words
        .clone()
        .zip(words.skip(1))
        .filter_map(|(option, value)| {
            let side = if option == "-s" {
                PacketSide::Source
            } else {
                PacketSide::Destination
            };
            Some((side, value.parse::<IpNetwork>().ok()?.ip()))
        })
}

/// Lists the ports that DNAT or redirect rules match, such as those that container engines publish,
/// as IP protocol, first port and last port. Of the legacy tables, only IPv4 DNAT rules are read.
pub fn list_dnat_ports() -> Result<BTreeSet<(u8, u16, u16)>> {
    let mut ranges = scan_all_nft_rules(parse_dnat_port_range)?;
    if let Some(listing) = iptables_legacy::dump_ipv4_nat_table() {
        ranges.extend(listing.lines().filter_map(parse_legacy_dnat_port_range));
    }
    Ok(ranges.into_iter().collect())
}

/// Parses a listed iptables DNAT rule into protocol, first port and last port.
fn parse_legacy_dnat_port_range(line: &str) -> Option<(u8, u16, u16)> {
    let (matches, _) = line.split_once(" -j DNAT")?;
    let (_, after_option) = matches.split_once(" --dport ")?;
    let ports = after_option.split(' ').next()?;
    let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
    let protocol = if line.contains(" -p udp ") {
        libc::IPPROTO_UDP
    } else {
        libc::IPPROTO_TCP
    };
    Some((protocol as u8, first.parse().ok()?, last.parse().ok()?))
}

/// Parses a container engine's DNAT rule into protocol, first port and last port. In such rules,
/// the last one-byte comparison is the protocol, and the two-byte comparisons after it are ports.
fn parse_dnat_port_range(rule: AttributeReader<'_>) -> Option<(u8, u16, u16)> {
    let mut protocol = 0;
    let mut ports = Vec::new();
    let mut is_dnat = false;

    for (_, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let data = AttributeReader(element).find_nested(NFTA_EXPR_DATA)?;
        match AttributeReader(element).find_str(NFTA_EXPR_NAME)? {
            "cmp" => match *data.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)? {
                [number] => {
                    protocol = number;
                    ports.clear();
                }
                [high, low] => ports.push(u16::from_be_bytes([high, low])),
                _ => {}
            },
            // Bytes 4 to 7 of the match are the destination port range (`dpts` in
            // linux/netfilter/xt_tcpudp.h).
            "match" if matches!(data.find_str(NFTA_MATCH_NAME)?, "tcp" | "udp") => {
                let port_range = data.find(NFTA_MATCH_INFO)?.get(4..8)?.chunks(2);
                ports.extend(port_range.map(|bytes| u16::from_ne_bytes([bytes[0], bytes[1]])));
            }
            "target" => is_dnat = matches!(data.find_str(NFTA_TARGET_NAME)?, "DNAT" | "REDIRECT"),
            "redir" => is_dnat = true,
            "nat" => is_dnat = data.find_be32(NFTA_NAT_TYPE)? == NFT_NAT_DNAT,
            _ => {}
        }
    }

    is_dnat.then_some((protocol, *ports.first()?, *ports.last()?))
}
