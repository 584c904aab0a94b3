//! Evaluates the xtables matches that iptables-nft embeds unchanged in nf_tables rules.
//!
//! Source: the structures in linux/netfilter/xt_{addrtype,conntrack,multiport,tcpudp}.h.

use super::flow::SimulatedFlow;
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeReader;

const XT_CONNTRACK_STATE_DNAT: u16 = 1 << 7;
const XT_CONNTRACK_STATE_UNTRACKED: u16 = 1 << 8;

/// Returns whether the flow satisfies an xtables `match` expression, or `None` if that cannot be
/// decided.
pub(super) fn evaluate_match(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<bool> {
    let info = attrs.find(NFTA_MATCH_INFO)?;
    let byte = |offset: usize| info.get(offset).copied();
    let word = |offset: usize| Some(u16::from_ne_bytes([byte(offset)?, byte(offset + 1)?]));
    let is_within = |offset, port| Some((word(offset)?..=word(offset + 2)?).contains(&port));
    let ports_match = |inverted: u8| {
        let source = is_within(0, flow.source_port())? == (inverted & 1 == 0);
        Some(source && is_within(4, flow.destination_port()?)? == (inverted & 2 == 0))
    };

    match (
        attrs.find_str(NFTA_MATCH_NAME)?,
        attrs.find_be32(NFTA_MATCH_REV)?,
    ) {
        ("conntrack", 2 | 3) => {
            // Evaluate the match only if it tests nothing but the state. Bit 13 merely marks the
            // older `--state` syntax.
            let matches_only_state = word(146)? & !(1 << 13) == 1;
            let states = match flow.conntrack_state().0 {
                _ if flow.is_untracked => XT_CONNTRACK_STATE_UNTRACKED,
                state if flow.is_translated => state | XT_CONNTRACK_STATE_DNAT,
                state => state,
            };
            matches_only_state.then_some((word(150)? & states != 0) == (word(148)? & 1 == 0))
        }
        _ if flow.is_any_packet => None,
        ("addrtype", 1) if word(0)? == 0 => {
            let has_type = word(2)? & (1 << flow.destination_addr_type().0) != 0;
            let flags = u32::from_ne_bytes(*info.get(4..)?.first_chunk()?);
            Some(has_type == (flags & 2 == 0))
        }
        ("udp", 0) => ports_match(byte(8)?),
        // If the rule also tests TCP options or flags, matching ports do not decide the result.
        ("tcp", 0) => ports_match(byte(11)?).filter(|is_match| !is_match || word(8) == Some(0)),
        ("multiport", 1) => {
            let is_listed = |port| {
                let count = usize::from(byte(1)?);
                let entry_matches = |index: usize| match byte(32 + index)? {
                    0 => Some(word(2 + 2 * index)? == port),
                    _ => is_within(2 + 2 * index, port),
                };
                Some((0..count).any(|index| entry_matches(index) == Some(true)))
            };

            let source = is_listed(flow.source_port())?;
            let destination = is_listed(flow.destination_port()?)?;
            let matches_by_mode = [source, destination, source || destination];
            Some(*matches_by_mode.get(usize::from(byte(0)?))? == (byte(47)? == 0))
        }
        ("icmp" | "icmp6", 0) => {
            Some([flow.icmp_echo_type(), 0xff].contains(&byte(0)?) == (byte(3)? == 0))
        }
        _ => None,
    }
}
