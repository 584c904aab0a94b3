//! Judges the packets of two containers on different hosts that both send first, between the same ports.
//!
//! Each router tracks its own container as the client, and takes the other's packets for answers, so neither list
//! would apply. Therefore a router judges such a connection the other way round too. If its container's list does not
//! admit the far end, the container's packets cannot be answers, and get a TTL that says so. A router that takes such
//! a packet for an answer drops it, unless the receiver's list admits the sender.

use ipnetwork::IpNetwork;

use super::{
    AccessDirection, address_to_chain_map, chain_name_for_ip_or_subnet, goto_verdict,
    icmp_protocol_number,
};
use crate::nft::{match_ifname, rule};
use netpipe_plan::router::names;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    ConntrackExpr, FwmarkExpr, IpFamily, L4Protocol, NftExpr, NftRule, SetKeyField,
};

const REVERSE_CHECK_CHAIN: &str = "crossing";
const REVERSE_DENIED_CHAIN: &str = "unadmitted";
pub(super) const CHAIN_COUNT: usize = 2;

/// The mark of a packet while a list judges it the other way round.
const REVERSE_CHECK_FWMARK: u32 = 1;

/// The TTL of a packet that is no answer. Any other has lost at least one by then.
const NOT_A_REPLY_TTL: u8 = 255;

/// The tunnel would choose the host's route by the mark.
pub(super) fn clear_fwmark_expr() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::Set(0))
}

pub(super) fn match_reverse_check_fwmark() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::Is(REVERSE_CHECK_FWMARK))
}

/// The end of a list's reversed rules.
pub(super) fn goto_reverse_denied_chain_rule() -> NftRule {
    rule!("both send first" => match_reverse_check_fwmark(), clear_fwmark_expr(), goto_verdict(REVERSE_DENIED_CHAIN.into()))
}

/// The rules that find those packets. TCP and ICMP show by themselves which packet is an answer.
pub(super) fn build_non_tcp_jumps_to_reverse_check() -> Vec<NftRule> {
    let overlay = |end| match_ifname(end, names::routed_vxlan_ifname().as_str());
    let sent = |end| NftExpr::Connection(ConntrackExpr::SentBy(end));
    let evident = [
        L4Protocol::Tcp as u8,
        icmp_protocol_number(IpFamily::V4),
        icmp_protocol_number(IpFamily::V6),
    ];
    let mut leaving = rule!("both may send first" => overlay(Destination), sent(Source));
    leaving.terms.extend(evident.map(NftExpr::NotProtocol));
    leaving.terms.push(goto_verdict(REVERSE_CHECK_CHAIN.into()));
    let arriving = IpFamily::ALL.map(|family| {
        let hops = NftExpr::Hops(family, NOT_A_REPLY_TTL - 1, NOT_A_REPLY_TTL - 1);
        rule!("both have sent first" => overlay(Source), sent(Destination), hops, goto_verdict(REVERSE_CHECK_CHAIN.into()))
    });
    [leaving].into_iter().chain(arriving).collect()
}

/// `defaults` are the subnets with a list `in`.
pub(super) fn build_reverse_check_chains(
    defaults: impl Iterator<Item = IpNetwork>,
) -> [(String, Vec<NftRule>); CHAIN_COUNT] {
    let mut lists =
        vec![rule!("the other way round" => NftExpr::Mark(FwmarkExpr::Set(REVERSE_CHECK_FWMARK)))];
    lists.extend(IpFamily::ALL.map(|family| {
        let own = vec![SetKeyField::Peer(family, Source)];
        rule!("a container's list" => NftExpr::VerdictMap(address_to_chain_map(AccessDirection::In, family).name, own))
    }));
    lists.extend(defaults.map(|subnet| {
        let within = NftExpr::Connection(ConntrackExpr::Within(Source, subnet));
        rule!("a network's list" => within, goto_verdict(chain_name_for_ip_or_subnet(AccessDirection::In, subnet)))
    }));
    lists.push(rule!("no list" => clear_fwmark_expr(), NftExpr::Accept));
    let answer = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    let mut unadmitted = vec![rule!("it is no answer" => answer, NftExpr::Drop)];
    // A packet of traceroute still ends at the next router.
    unadmitted.extend(IpFamily::ALL.map(|family| {
        rule!("tell the other host" => NftExpr::Hops(family, 2, u8::MAX), NftExpr::SetHops(family, NOT_A_REPLY_TTL))
    }));
    unadmitted.push(rule!("the server's host decides" => NftExpr::Accept));
    [
        (REVERSE_CHECK_CHAIN.into(), lists),
        (REVERSE_DENIED_CHAIN.into(), unadmitted),
    ]
}
