//! Applies access lists when two containers on different hosts both send first, between the same
//! pair of ports.
//!
//! The router on the server's host applies the inbound list. If A and B send UDP to each other,
//! each router takes its own container for the client and leaves the decision to the other.
//! Therefore:
//!
//! 1. When A sends, A's router runs the *reverse check*: it applies A's inbound list to B.
//! 2. If that list does not allow B, A's packet cannot be a legitimate reply. The router flags the
//!    packet with a special TTL.
//! 3. B's router sees a flagged "reply", and runs the reverse check too. It drops the packet unless
//!    B's inbound list allows A.

use std::ops::RangeInclusive;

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

/// The chain that checks a packet against the inbound list of the connection's client.
const REVERSE_CHECK_CHAIN: &str = "crossing";
/// The chain for packets of a possible simultaneous open whose peer is not allowed by the local
/// container's inbound list.
const REVERSE_DENIED_CHAIN: &str = "unadmitted";
pub(super) const CHAIN_COUNT: usize = 2;

/// The fwmark that a packet carries during the reverse check, which applies an inbound list with
/// the connection's client and server swapped.
const REVERSE_CHECK_FWMARK: u32 = 1;

/// The TTL that flags a packet as not being a reply. Forwarding has already decremented the TTL of
/// every other packet, so no other packet has this value.
const NOT_A_REPLY_TTL: u8 = 255;

/// Clears the fwmark after the reverse check. Otherwise the mark would influence the host's route
/// for the tunnel packet.
pub(super) fn clear_fwmark_expr() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::Set(0))
}

pub(super) fn match_reverse_check_fwmark() -> NftExpr {
    NftExpr::Mark(FwmarkExpr::Is(REVERSE_CHECK_FWMARK))
}

/// Builds the rule that handles a possible simultaneous open that no entry of the inbound list has
/// allowed. The rule clears the packet's fwmark and sends the packet to `REVERSE_DENIED_CHAIN`.
pub(super) fn goto_reverse_denied_chain_rule() -> NftRule {
    rule!("both send first" => match_reverse_check_fwmark(), clear_fwmark_expr(), goto_verdict(REVERSE_DENIED_CHAIN.into()))
}

/// Builds the rules that send packets of a possible simultaneous open to the reverse check. TCP and
/// ICMP are exempt, because their headers show which packet is a reply.
pub(super) fn build_non_tcp_jumps_to_reverse_check() -> Vec<NftRule> {
    let mut rules = vec![build_outgoing_request_check_rule()];
    rules.extend(IpFamily::ALL.map(build_flagged_reply_check_rule));
    rules
}

/// Builds the rule for step 1: a local client sends to another host.
fn build_outgoing_request_check_rule() -> NftRule {
    let to_other_host = match_ifname(Destination, names::routed_vxlan_ifname().as_str());
    let is_request = NftExpr::Connection(ConntrackExpr::SentBy(Source));
    let exempt_protocols = [
        L4Protocol::Tcp as u8,
        icmp_protocol_number(IpFamily::V4),
        icmp_protocol_number(IpFamily::V6),
    ];

    let mut rule = rule!("both may send first" => to_other_host, is_request);
    rule.terms.extend(exempt_protocols.map(NftExpr::NotProtocol));
    rule.terms.push(goto_verdict(REVERSE_CHECK_CHAIN.into()));
    rule
}

/// Builds the rule for step 3: a flagged packet from another host looks like a reply.
fn build_flagged_reply_check_rule(family: IpFamily) -> NftRule {
    let from_other_host = match_ifname(Source, names::routed_vxlan_ifname().as_str());
    let is_reply = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    // The sending router flags a packet with `NOT_A_REPLY_TTL`. Match one less, because this router
    // decrements the TTL before the packet reaches this chain.
    let flagged_ttl = NOT_A_REPLY_TTL - 1;
    let is_flagged = match_ttl_in(family, flagged_ttl..=flagged_ttl);
    let goto_check = goto_verdict(REVERSE_CHECK_CHAIN.into());
    rule!("both have sent first" => from_other_host, is_reply, is_flagged, goto_check)
}

fn match_ttl_in(family: IpFamily, range: RangeInclusive<u8>) -> NftExpr {
    NftExpr::Hops(family, *range.start(), *range.end())
}

/// Builds the chains of the reverse check. `defaults` are the subnets whose network has a default
/// inbound list.
pub(super) fn build_reverse_check_chains(
    defaults: impl Iterator<Item = IpNetwork>,
) -> [(String, Vec<NftRule>); CHAIN_COUNT] {
    [
        (REVERSE_CHECK_CHAIN.into(), build_reverse_check_rules(defaults)),
        (REVERSE_DENIED_CHAIN.into(), build_reverse_denied_rules()),
    ]
}

/// Builds the rules that send a packet to the inbound list of its connection's client.
fn build_reverse_check_rules(defaults: impl Iterator<Item = IpNetwork>) -> Vec<NftRule> {
    let set_fwmark = NftExpr::Mark(FwmarkExpr::Set(REVERSE_CHECK_FWMARK));
    let mut rules = vec![rule!("the other way round" => set_fwmark)];

    for family in IpFamily::ALL {
        let map = address_to_chain_map(AccessDirection::In, family).name;
        let key = vec![SetKeyField::Peer(family, Source)];
        rules.push(rule!("a container's list" => NftExpr::VerdictMap(map, key)));
    }
    for subnet in defaults {
        let within = NftExpr::Connection(ConntrackExpr::Within(Source, subnet));
        let chain = chain_name_for_ip_or_subnet(AccessDirection::In, subnet);
        rules.push(rule!("a network's list" => within, goto_verdict(chain)));
    }

    rules.push(rule!("no list" => clear_fwmark_expr(), NftExpr::Accept));
    rules
}

/// Builds the rules for packets that fail the reverse check. They drop an arriving packet, which
/// only looks like a reply (step 3), and flag a leaving packet (step 2).
fn build_reverse_denied_rules() -> Vec<NftRule> {
    let is_reply = NftExpr::Connection(ConntrackExpr::SentBy(Destination));
    let mut rules = vec![rule!("it is no answer" => is_reply, NftExpr::Drop)];

    for family in IpFamily::ALL {
        // Leave a TTL of 1 unchanged, so that a traceroute probe still expires at the next router.
        let has_ttl_above_1 = match_ttl_in(family, 2..=u8::MAX);
        let flag = NftExpr::SetHops(family, NOT_A_REPLY_TTL);
        rules.push(rule!("tell the other host" => has_ttl_above_1, flag));
    }

    rules.push(rule!("the server's host decides" => NftExpr::Accept));
    rules
}
