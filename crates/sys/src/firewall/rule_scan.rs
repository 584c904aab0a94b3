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

/// Returns each address that a foreign rule compares a packet's source or destination with; for a
/// subnet, its first address. Sets are not searched, and IPv6 subnets may be missed.
pub fn addresses_in_foreign_rules(family: IpFamily) -> Result<Vec<(PacketSide, IpAddr)>> {
    let nft_addresses =
        NftBackend::open()?.query_or_default("cannot list the nf_tables rules", |nf| {
            nf.dump(
                NFT_MSG_GETRULE,
                0,
                |_| {},
                |_, rule| addresses_in_nft_rule(rule, family),
            )
        })?;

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

    let mut side = PacketSide::Destination;
    let compared_address = |(_, element)| {
        let element = AttributeReader(element);
        let data = element.find_nested(NFTA_EXPR_DATA)?;
        match element.find_str(NFTA_EXPR_NAME)? {
            "payload" => {
                let base_and_offset = [NFTA_PAYLOAD_BASE, NFTA_PAYLOAD_OFFSET]
                    .map(|attribute| data.find_be32(attribute));
                let source = [
                    NFT_PAYLOAD_NETWORK_HEADER,
                    PacketSide::Source.ip_header_offset(family),
                ];
                side = if base_and_offset == source.map(Some) {
                    PacketSide::Source
                } else {
                    PacketSide::Destination
                };
                None
            }
            "cmp" => {
                // A prefix that ends on a byte boundary is compared without the remaining bytes, so
                // pad it with zeros.
                let value = data.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
                let mut ip = [0; 4];
                if family == IpFamily::V6 {
                    return Some((side, <[u8; 16]>::try_from(value).ok()?.into()));
                }
                ip.get_mut(..value.len())?.copy_from_slice(value);
                Some((side, ip.into()))
            }
            _ => None,
        }
    };

    Some(
        rule.find_nested(NFTA_RULE_EXPRESSIONS)?
            .filter_map(compared_address)
            .collect(),
    )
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

/// Lists the ports that container engines publish: the IP protocol, first port and last port of
/// each DNAT or redirect rule.
pub fn list_dnat_ports() -> Result<BTreeSet<(u8, u16, u16)>> {
    let mut ranges =
        NftBackend::open()?.query_or_default("cannot list the nf_tables rules", |nf| {
            nf.dump(
                NFT_MSG_GETRULE,
                0,
                |_| {},
                |_, rule| parse_dnat_port_range(rule),
            )
        })?;

    ranges.extend(
        iptables_legacy::dump_ipv4_nat_table()
            .unwrap_or_default()
            .lines()
            .filter_map(|line| {
                let (matches, _) = line.split_once(" -j DNAT")?;
                let ports = matches.split_once(" --dport ")?.1.split(' ').next()?;
                let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
                let protocol = if line.contains(" -p udp ") { 17 } else { 6 };
                Some((protocol, first.parse().ok()?, last.parse().ok()?))
            }),
    );
    Ok(ranges.into_iter().collect())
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
