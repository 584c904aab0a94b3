//! The matches of iptables that iptables-nft puts into nf_tables rules as they are.
//!
//! Source: the structures in linux/netfilter/xt_{addrtype,conntrack,multiport,tcpudp}.h.

use super::flow::SimulatedFlow;
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeReader;

const XT_CONNTRACK_STATE_DNAT: u16 = 1 << 7;
const XT_CONNTRACK_STATE_UNTRACKED: u16 = 1 << 8;

/// None if it cannot be decided.
pub(super) fn evaluate_match(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<bool> {
    let info = attrs.find(NFTA_MATCH_INFO)?;
    let byte = |at: usize| info.get(at).copied();
    let word = |at: usize| Some(u16::from_ne_bytes([byte(at)?, byte(at + 1)?]));
    let is_within = |at, port| Some((word(at)?..=word(at + 2)?).contains(&port));
    let ports = |inverted: u8| {
        let source = is_within(0, flow.source_port())? == (inverted & 1 == 0);
        Some(source && is_within(4, flow.destination_port()?)? == (inverted & 2 == 0))
    };
    match (
        attrs.find_str(NFTA_MATCH_NAME)?,
        attrs.find_be32(NFTA_MATCH_REV)?,
    ) {
        ("conntrack", 2 | 3) => {
            // Beside the state, only the flag for its older spelling `--state`.
            let is_state = word(146)? & !(1 << 13) == 1;
            let states = match flow.conntrack_state().0 {
                _ if flow.is_untracked => XT_CONNTRACK_STATE_UNTRACKED,
                state if flow.is_translated => state | XT_CONNTRACK_STATE_DNAT,
                state => state,
            };
            is_state.then_some((word(150)? & states != 0) == (word(148)? & 1 == 0))
        }
        _ if flow.is_any_packet => None,
        ("addrtype", 1) if word(0)? == 0 => {
            let is_kind = word(2)? & (1 << flow.destination_addr_type().0) != 0;
            let flags = u32::from_ne_bytes(*info.get(4..)?.first_chunk()?);
            Some(is_kind == (flags & 2 == 0))
        }
        ("udp", 0) => ports(byte(8)?),
        // With options or flags it may fail although the ports fit.
        ("tcp", 0) => ports(byte(11)?).filter(|fit| !fit || word(8) == Some(0)),
        ("multiport", 1) => {
            let is_listed = |port| {
                let count = usize::from(byte(1)?);
                let is_there = |at: usize| match byte(32 + at)? {
                    0 => Some(word(2 + 2 * at)? == port),
                    _ => is_within(2 + 2 * at, port),
                };
                Some((0..count).any(|at| is_there(at) == Some(true)))
            };
            let source = is_listed(flow.source_port())?;
            let destination = is_listed(flow.destination_port()?)?;
            let found = [source, destination, source || destination];
            Some(*found.get(usize::from(byte(0)?))? == (byte(47)? == 0))
        }
        ("icmp" | "icmp6", 0) => {
            Some([flow.icmp_echo_type(), 0xff].contains(&byte(0)?) == (byte(3)? == 0))
        }
        _ => None,
    }
}
