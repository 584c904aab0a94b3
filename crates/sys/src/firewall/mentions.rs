//! The addresses and ports that the rules of others name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::nft::Nft;
use super::uapi::*;
use super::{End, Family, legacy, table};
use crate::netlink::attribute::Attributes;
use netpipe_base::Result;
use netpipe_spec::MARK;

/// Each address that a rule compares one of a packet's with; for a subnet its first. Sets are not searched, and
/// IPv6 subnets may be missing.
pub fn addresses(family: Family) -> Result<Vec<(End, IpAddr)>> {
    let of_nft = Nft::open()?.ask("cannot list the nf_tables rules", |nf| {
        nf.dump(NFT_MSG_GETRULE, 0, |_| {}, |_, rule| in_rule(rule, family))
    })?;
    let listing = legacy::listing(family)?.unwrap_or_default();
    let lines = listing.lines().filter(|line| !line.contains(MARK));
    Ok(Vec::from_iter(
        lines.flat_map(in_line).chain(of_nft.concat()),
    ))
}

fn in_rule(rule: Attributes<'_>, family: Family) -> Option<Vec<(End, IpAddr)>> {
    let is_marked = rule.0.windows(MARK.len()).any(|it| it == MARK.as_bytes());
    if is_marked || rule.string(NFTA_TABLE)?.starts_with(table::PREFIX) {
        return None;
    }
    let mut end = End::Destination;
    let compared = |(_, element)| {
        let element = Attributes(element);
        let data = element.inside(NFTA_EXPR_DATA)?;
        match element.string(NFTA_EXPR_NAME)? {
            "payload" => {
                let place = [NFTA_PAYLOAD_BASE, NFTA_PAYLOAD_OFFSET].map(|it| data.be32(it));
                let source = [NFT_PAYLOAD_NETWORK_HEADER, End::Source.offset(family)];
                end = if place == source.map(Some) {
                    End::Source
                } else {
                    End::Destination
                };
                None
            }
            "cmp" => {
                // A prefix of whole bytes is compared without the rest.
                let (value, mut ip) = (data.inside(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?, [0; 4]);
                if family == Family::V6 {
                    return Some((end, <[u8; 16]>::try_from(value).ok()?.into()));
                }
                ip.get_mut(..value.len())?.copy_from_slice(value);
                Some((end, ip.into()))
            }
            _ => None,
        }
    };
    Some(
        rule.inside(NFTA_RULE_EXPRESSIONS)?
            .filter_map(compared)
            .collect(),
    )
}

fn in_line(line: &str) -> impl Iterator<Item = (End, IpAddr)> {
    let words = line.split_whitespace();
    words
        .clone()
        .zip(words.skip(1))
        .filter_map(|(option, value)| {
            let end = if option == "-s" {
                End::Source
            } else {
                End::Destination
            };
            Some((end, value.parse::<IpNetwork>().ok()?.ip()))
        })
}

/// The ports that engines publish: the IP protocol, and the first and last port, of each rule with DNAT or a redirection.
pub fn get_translated_ports() -> Result<BTreeSet<(u8, u16, u16)>> {
    let mut all = Nft::open()?.ask("cannot list the nf_tables rules", |nf| {
        nf.dump(NFT_MSG_GETRULE, 0, |_| {}, |_, rule| translated(rule))
    })?;
    all.extend(
        legacy::nat()
            .unwrap_or_default()
            .lines()
            .filter_map(|line| {
                let (before, _) = line.split_once(" -j DNAT")?;
                let ports = before.split_once(" --dport ")?.1.split(' ').next()?;
                let (first, last) = ports.split_once(':').unwrap_or((ports, ports));
                let protocol = if line.contains(" -p udp ") { 17 } else { 6 };
                Some((protocol, first.parse().ok()?, last.parse().ok()?))
            }),
    );
    Ok(all.into_iter().collect())
}

/// In the engines' rules, the last value of one byte is the protocol, and those of two bytes behind it are ports.
fn translated(rule: Attributes<'_>) -> Option<(u8, u16, u16)> {
    let (mut protocol, mut ports, mut is_dnat) = (0, Vec::new(), false);
    for (_, element) in rule.inside(NFTA_RULE_EXPRESSIONS)? {
        let data = Attributes(element).inside(NFTA_EXPR_DATA)?;
        match Attributes(element).string(NFTA_EXPR_NAME)? {
            "cmp" => match *data.inside(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)? {
                [number] => (protocol, ports) = (number, Vec::new()),
                [high, low] => ports.push(u16::from_be_bytes([high, low])),
                _ => {}
            },
            // `dpts` in linux/netfilter/xt_tcpudp.h
            "match" if matches!(data.string(NFTA_MATCH_NAME)?, "tcp" | "udp") => {
                let both = data.find(NFTA_MATCH_INFO)?.get(4..8)?.chunks(2);
                ports.extend(both.map(|it| u16::from_ne_bytes([it[0], it[1]])));
            }
            "target" => is_dnat = matches!(data.string(NFTA_TARGET_NAME)?, "DNAT" | "REDIRECT"),
            "redir" => is_dnat = true,
            "nat" => is_dnat = data.be32(NFTA_NAT_TYPE)? == NFT_NAT_DNAT,
            _ => {}
        }
    }
    is_dnat.then_some((protocol, *ports.first()?, *ports.last()?))
}
