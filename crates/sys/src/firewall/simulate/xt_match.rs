//! Evaluates the xtables matches that iptables-nft embeds unchanged in nf_tables rules.
//!
//! A `match` expression has the module's name, a revision, and a C structure as raw bytes. This
//! file reads the structures of the most common modules at their known offsets.
//!
//! Each `evaluate_` function returns whether the flow matches, or `None` if that cannot be decided,
//! as for a module or an option that is not modelled here.
//!
//! Source: the structures in linux/netfilter/xt_{addrtype,conntrack,multiport,tcpudp}.h.

use super::flow::SimulatedFlow;
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeReader;

const XT_CONNTRACK_STATE_DNAT: u16 = 1 << 7;
const XT_CONNTRACK_STATE_UNTRACKED: u16 = 1 << 8;

/// The C structure that holds a match's settings. Each reading method returns `None` if the
/// structure is too short.
#[derive(Clone, Copy)]
struct MatchInfo<'a>(&'a [u8]);

impl MatchInfo<'_> {
    fn u8_at(self, offset: usize) -> Option<u8> {
        self.0.get(offset).copied()
    }

    fn u16_at(self, offset: usize) -> Option<u16> {
        Some(u16::from_ne_bytes(*self.0.get(offset..)?.first_chunk()?))
    }

    fn u32_at(self, offset: usize) -> Option<u32> {
        Some(u32::from_ne_bytes(*self.0.get(offset..)?.first_chunk()?))
    }

    /// Returns whether `port` is in the inclusive range whose two bounds start at `offset`.
    fn port_range_at_offset_contains(self, offset: usize, port: u16) -> Option<bool> {
        Some((self.u16_at(offset)?..=self.u16_at(offset + 2)?).contains(&port))
    }
}

pub(super) fn evaluate_match(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<bool> {
    let info = MatchInfo(attrs.find(NFTA_MATCH_INFO)?);
    let name = attrs.find_str(NFTA_MATCH_NAME)?;
    let revision = attrs.find_be32(NFTA_MATCH_REV)?;

    match (name, revision) {
        ("conntrack", 2 | 3) => evaluate_conntrack(info, flow),
        // The flow stands for all packets between two links, so it has a connection state but no
        // particular address, protocol or port.
        _ if flow.is_any_packet => None,
        ("addrtype", 1) => evaluate_addrtype(info, flow),
        ("udp", 0) => evaluate_udp(info, flow),
        ("tcp", 0) => evaluate_tcp(info, flow),
        ("multiport", 1) => evaluate_multiport(info, flow),
        ("icmp" | "icmp6", 0) => evaluate_icmp(info, flow),
        _ => None,
    }
}

/// Evaluates a `struct xt_conntrack_mtinfo2` or `3`, if it tests nothing but the state.
fn evaluate_conntrack(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const MATCH_FLAGS_OFFSET: usize = 146;
    const INVERT_FLAGS_OFFSET: usize = 148;
    const STATE_MASK_OFFSET: usize = 150;
    const XT_CONNTRACK_STATE: u16 = 1;
    /// This flag merely marks the older `--state` syntax.
    const XT_CONNTRACK_STATE_ALIAS: u16 = 1 << 13;

    if info.u16_at(MATCH_FLAGS_OFFSET)? & !XT_CONNTRACK_STATE_ALIAS != XT_CONNTRACK_STATE {
        return None;
    }

    let (state_bit, _) = flow.conntrack_state();
    let states = if flow.is_untracked {
        XT_CONNTRACK_STATE_UNTRACKED
    } else if flow.is_translated {
        state_bit | XT_CONNTRACK_STATE_DNAT
    } else {
        state_bit
    };
    let has_state = info.u16_at(STATE_MASK_OFFSET)? & states != 0;
    let is_inverted = info.u16_at(INVERT_FLAGS_OFFSET)? & XT_CONNTRACK_STATE != 0;
    Some(has_state != is_inverted)
}

/// Evaluates a `struct xt_addrtype_info_v1`, if it tests only the destination.
fn evaluate_addrtype(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const SOURCE_TYPES_OFFSET: usize = 0;
    const DESTINATION_TYPES_OFFSET: usize = 2;
    const FLAGS_OFFSET: usize = 4;
    const XT_ADDRTYPE_INVERT_DEST: u32 = 2;

    if info.u16_at(SOURCE_TYPES_OFFSET)? != 0 {
        return None;
    }

    let (address_type, _) = flow.destination_addr_type();
    let has_type = info.u16_at(DESTINATION_TYPES_OFFSET)? & (1 << address_type) != 0;
    let is_inverted = info.u32_at(FLAGS_OFFSET)? & XT_ADDRTYPE_INVERT_DEST != 0;
    Some(has_type != is_inverted)
}

/// Evaluates a `struct xt_udp`.
fn evaluate_udp(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const INVERT_FLAGS_OFFSET: usize = 8;

    evaluate_port_ranges(info, info.u8_at(INVERT_FLAGS_OFFSET)?, flow)
}

/// Evaluates a `struct xt_tcp`.
fn evaluate_tcp(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const OPTION_AND_FLAG_MASK_OFFSET: usize = 8;
    const INVERT_FLAGS_OFFSET: usize = 11;

    let ports_match = evaluate_port_ranges(info, info.u8_at(INVERT_FLAGS_OFFSET)?, flow)?;
    // If the ports match but the rule also tests TCP options or flags, the result is unknown,
    // because those are not simulated.
    if ports_match && info.u16_at(OPTION_AND_FLAG_MASK_OFFSET)? != 0 {
        return None;
    }
    Some(ports_match)
}

/// Evaluates the two port ranges with which both `struct xt_tcp` and `struct xt_udp` start.
fn evaluate_port_ranges(
    info: MatchInfo<'_>,
    invert_flags: u8,
    flow: &SimulatedFlow,
) -> Option<bool> {
    const SOURCE_PORTS_OFFSET: usize = 0;
    const DESTINATION_PORTS_OFFSET: usize = 4;
    const INVERT_SOURCE: u8 = 1;
    const INVERT_DESTINATION: u8 = 2;

    let has_source = info.port_range_at_offset_contains(SOURCE_PORTS_OFFSET, flow.source_port())?;
    let inverts_source = invert_flags & INVERT_SOURCE != 0;
    if has_source == inverts_source {
        return Some(false);
    }

    let has_destination =
        info.port_range_at_offset_contains(DESTINATION_PORTS_OFFSET, flow.destination_port()?)?;
    let inverts_destination = invert_flags & INVERT_DESTINATION != 0;
    Some(has_destination != inverts_destination)
}

/// Evaluates a `struct xt_multiport_v1`.
fn evaluate_multiport(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const MODE_OFFSET: usize = 0;
    const INVERT_OFFSET: usize = 47;
    const XT_MULTIPORT_SOURCE: u8 = 0;
    const XT_MULTIPORT_DESTINATION: u8 = 1;
    const XT_MULTIPORT_EITHER: u8 = 2;

    let has_source = multiport_lists_port(info, flow.source_port())?;
    let has_destination = multiport_lists_port(info, flow.destination_port()?)?;
    let has_port = match info.u8_at(MODE_OFFSET)? {
        XT_MULTIPORT_SOURCE => has_source,
        XT_MULTIPORT_DESTINATION => has_destination,
        XT_MULTIPORT_EITHER => has_source || has_destination,
        _ => return None,
    };
    let is_inverted = info.u8_at(INVERT_OFFSET)? != 0;
    Some(has_port != is_inverted)
}

/// Returns whether `port` is among the ports and ranges of a multiport match. A range takes two
/// entries, of which the first is flagged.
fn multiport_lists_port(info: MatchInfo<'_>, port: u16) -> Option<bool> {
    const COUNT_OFFSET: usize = 1;
    const PORTS_OFFSET: usize = 2;
    const RANGE_FLAGS_OFFSET: usize = 32;

    let entry_matches = |index: usize| {
        let offset = PORTS_OFFSET + 2 * index;
        let starts_range = info.u8_at(RANGE_FLAGS_OFFSET + index)? != 0;
        if starts_range {
            info.port_range_at_offset_contains(offset, port)
        } else {
            Some(info.u16_at(offset)? == port)
        }
    };
    let count = usize::from(info.u8_at(COUNT_OFFSET)?);
    Some((0..count).any(|index| entry_matches(index) == Some(true)))
}

/// Evaluates a `struct ipt_icmp` or `struct ip6t_icmp`.
fn evaluate_icmp(info: MatchInfo<'_>, flow: &SimulatedFlow) -> Option<bool> {
    const TYPE_OFFSET: usize = 0;
    const INVERT_FLAGS_OFFSET: usize = 3;
    const ANY_TYPE: u8 = 0xff;

    let has_type = [flow.icmp_echo_type(), ANY_TYPE].contains(&info.u8_at(TYPE_OFFSET)?);
    let is_inverted = info.u8_at(INVERT_FLAGS_OFFSET)? != 0;
    Some(has_type != is_inverted)
}
