//! Runs the expressions of an nf_tables rule on a flow's sample packet.
//!
//! Source: linux/netfilter/nf_tables.h, where each expression has an enum of its attributes;
//! net/netfilter/nft_*.c.

use std::cmp::Ordering;

use super::chain_walk::{
    NO_VERDICT_JUMP_TARGET, RuleVerdictWithCertainty, STATEFUL_MATCHES, TRANSPORT_HEADER_MATCHES,
};
use super::flow::{FlowProtocol, SimulatedFlow};
use super::xt_match;
use crate::firewall::NftVerdict;
use crate::firewall::nft_expr::IPS_DST_NAT;
use crate::firewall::uapi::*;
use crate::netlink::attribute::{AttributeReader, ip_to_bytes};

/// The bytes of the data registers (`NFT_REG32_COUNT`).
const DATA_REGISTER_BYTES: usize = 64;

/// Bytes, each none if it is not known.
type PartlyKnownBytes = Vec<Option<u8>>;

/// A set's answer to a key.
pub(super) enum SetLookupResult {
    Unknown,
    Absent,
    /// With the verdict, if the set is a map to verdicts.
    Present(Option<NftVerdict>),
}

/// Looks up a key, which is the start of these bytes, in the set of that name.
pub(super) type SetLookupFn<'a> = &'a mut dyn FnMut(&str, &[Option<u8>]) -> SetLookupResult;

/// None for `continue`.
pub(super) fn parse_verdict(attrs: AttributeReader<'_>) -> Option<NftVerdict> {
    let code = attrs
        .find_nested(NFTA_DATA_VERDICT)?
        .find_be32(NFTA_VERDICT_CODE)?;
    match code.cast_signed() {
        libc::NF_DROP | libc::NFT_JUMP | libc::NFT_GOTO | libc::NFT_RETURN => {
            NftVerdict::parse(attrs)
        }
        libc::NFT_CONTINUE | libc::NFT_BREAK => None,
        _ => Some(NftVerdict::Accept),
    }
}

/// None if the rule has no verdict for the packet. In a table of the bridge family the interfaces
/// are ports, which a flow does not name.
pub(super) fn evaluate_rule(
    rule: &[u8],
    flow: &SimulatedFlow,
    sees_ports: bool,
    sets: SetLookupFn<'_>,
) -> Option<RuleVerdictWithCertainty> {
    let mut registers = NftRegisters(vec![None; DATA_REGISTER_BYTES]);
    let mut met = RuleVerdictWithCertainty::new_unconditional(NftVerdict::Accept);
    for (_, element) in AttributeReader(rule).find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let data = element
            .find_nested(NFTA_EXPR_DATA)
            .unwrap_or(AttributeReader(&[]));
        met.is_stateful |= reads_conntrack_state(element);
        met.reads_transport_header |= reads_transport_header(element);
        let mut ends = None;
        match element.find_str(NFTA_EXPR_NAME)? {
            "counter" | "log" => {}
            "meta" => {
                registers.set_register(
                    data.find_be32(1),
                    simulate_meta_load(data, flow, sees_ports),
                );
            }
            "payload" => {
                registers.set_register(data.find_be32(1), simulate_payload_load(data, flow));
            }
            "ct" => registers.set_register(data.find_be32(1), simulate_ct_load(data, flow)),
            "fib" => {
                registers.set_register(data.find_be32(1), simulate_fib_addrtype_load(data, flow));
            }
            "bitwise" => {
                registers.set_register(data.find_be32(2), registers.evaluate_bitwise(data));
            }
            "cmp" => met.add_condition(registers.evaluate_cmp(data))?,
            "range" => met.add_condition(registers.evaluate_range(data))?,
            "match" if data.find_str(1) == Some("comment") => {}
            "match" => met.add_condition(xt_match::evaluate_match(data, flow))?,
            "lookup" => {
                let is_inverted = data.find_be32(5) == Some(1);
                match sets(
                    data.find_str(1)?,
                    registers.bytes_from_register(data.find_be32(2)),
                ) {
                    SetLookupResult::Absent => met.add_condition(Some(is_inverted))?,
                    SetLookupResult::Present(verdict) => {
                        met.add_condition(Some(!is_inverted))?;
                        ends = verdict;
                    }
                    SetLookupResult::Unknown => {
                        met.add_condition(None)?;
                        // Among all packets, a map of verdicts may drop some.
                        let assumed = if flow.is_any_packet {
                            NftVerdict::Drop
                        } else {
                            NftVerdict::Accept
                        };
                        ends = (data.find_be32(3) == Some(0)).then_some(assumed);
                    }
                }
                registers.set_register(data.find_be32(3), None);
            }
            "immediate" if data.find_be32(1) == Some(0) => {
                ends = parse_verdict(data.find_nested(2)?);
            }
            "reject" => ends = Some(NftVerdict::Drop),
            "target" if data.find_str(1) == Some("REJECT") => ends = Some(NftVerdict::Drop),
            // A program decides.
            "queue" => ends = Some(NftVerdict::Accept),
            "target" if data.find_str(1) == Some("NFQUEUE") => ends = Some(NftVerdict::Accept),
            _ => {
                registers.0.fill(None);
                met.add_condition(None)?;
            }
        }
        if let Some(verdict) = ends {
            return Some(RuleVerdictWithCertainty { verdict, ..met });
        }
    }
    let verdict = NftVerdict::Jump(NO_VERDICT_JUMP_TARGET.into());
    (flow.is_any_packet && met.is_stateful).then_some(RuleVerdictWithCertainty { verdict, ..met })
}

fn reads_transport_header(expression: AttributeReader<'_>) -> bool {
    let data = expression
        .find_nested(NFTA_EXPR_DATA)
        .unwrap_or(AttributeReader(&[]));
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("match") => data
            .find_str(NFTA_MATCH_NAME)
            .is_some_and(|name| TRANSPORT_HEADER_MATCHES.contains(&name)),
        Some("payload") => data.find_be32(NFTA_PAYLOAD_BASE) == Some(NFT_PAYLOAD_TRANSPORT_HEADER),
        _ => false,
    }
}

/// Whether an expression reads the packet's connection.
fn reads_conntrack_state(expression: AttributeReader<'_>) -> bool {
    let data = expression
        .find_nested(NFTA_EXPR_DATA)
        .unwrap_or(AttributeReader(&[]));
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("match") => data
            .find_str(NFTA_MATCH_NAME)
            .is_some_and(|name| STATEFUL_MATCHES.contains(&name)),
        Some("dynset") => data
            .find_nested(NFTA_DYNSET_EXPR)
            .is_some_and(reads_conntrack_state),
        name => matches!(name, Some("ct" | "connlimit")),
    }
}

/// Whether the rule has a verdict other than `accept`, for any packet.
pub(super) fn rule_may_drop_packets(rule: &[u8]) -> bool {
    let all = AttributeReader(rule)
        .find_nested(NFTA_RULE_EXPRESSIONS)
        .into_iter();
    all.flatten()
        .map(|(_, it)| AttributeReader(it))
        .any(|element| {
            let data = element
                .find_nested(NFTA_EXPR_DATA)
                .unwrap_or(AttributeReader(&[]));
            match element.find_str(NFTA_EXPR_NAME) {
                Some("immediate") => {
                    data.find_nested(2).and_then(parse_verdict) != Some(NftVerdict::Accept)
                }
                Some("lookup") => data.find_be32(3) == Some(0),
                Some("target") => matches!(data.find_str(1), Some("REJECT" | "NFQUEUE")),
                name => matches!(name, Some("reject" | "queue")),
            }
        })
}

struct NftRegisters(PartlyKnownBytes);

impl NftRegisters {
    /// Registers 1 to 4 have 16 bytes; those from 8 on are the same memory in parts of 4.
    fn byte_offset(register: Option<u32>) -> usize {
        match register.map(|register| register as usize) {
            Some(wide @ 1..=4) => (wide - 1) * 16,
            Some(narrow @ 8..=23) => (narrow - 8) * 4,
            _ => DATA_REGISTER_BYTES,
        }
    }

    fn bytes_from_register(&self, register: Option<u32>) -> &[Option<u8>] {
        &self.0[Self::byte_offset(register)..]
    }

    /// The kernel pads a value with zeros to whole registers. An unknown value has no known length,
    /// but a rule loads its registers in ascending order.
    fn set_register(&mut self, register: Option<u32>, value: Option<PartlyKnownBytes>) {
        let place = &mut self.0[Self::byte_offset(register)..];
        let Some(mut value) = value else {
            return place.fill(None);
        };
        value.resize(value.len().next_multiple_of(4), Some(0));
        place
            .iter_mut()
            .zip(value)
            .for_each(|(to, byte)| *to = byte);
    }

    fn evaluate_bitwise(&self, attrs: AttributeReader<'_>) -> Option<PartlyKnownBytes> {
        // Operations other than 0 shift, or combine two registers.
        let mask =
            find_nfta_data_value(attrs, 4).filter(|_| attrs.find_be32(6).unwrap_or(0) == 0)?;
        let all = self
            .bytes_from_register(attrs.find_be32(1))
            .iter()
            .zip(mask)
            .zip(find_nfta_data_value(attrs, 5)?);
        let one =
            |byte: Option<u8>, mask: u8| byte.or((mask == 0).then_some(0)).map(|it| it & mask);
        Some(
            all.map(|((byte, mask), xor)| Some(one(*byte, *mask)? ^ xor))
                .collect(),
        )
    }

    fn compare_register(&self, register: Option<u32>, other: &[u8]) -> Option<Ordering> {
        for (byte, other) in self
            .bytes_from_register(register)
            .get(..other.len())?
            .iter()
            .zip(other)
        {
            match (*byte)?.cmp(other) {
                Ordering::Equal => {}
                order => return Some(order),
            }
        }
        Some(Ordering::Equal)
    }

    fn evaluate_cmp(&self, attrs: AttributeReader<'_>) -> Option<bool> {
        let order = self.compare_register(attrs.find_be32(1), find_nfta_data_value(attrs, 3)?)?;
        Some(match attrs.find_be32(2)?.cast_signed() {
            libc::NFT_CMP_EQ => order.is_eq(),
            libc::NFT_CMP_NEQ => order.is_ne(),
            libc::NFT_CMP_LT => order.is_lt(),
            libc::NFT_CMP_LTE => order.is_le(),
            libc::NFT_CMP_GT => order.is_gt(),
            _ => order.is_ge(),
        })
    }

    fn evaluate_range(&self, attrs: AttributeReader<'_>) -> Option<bool> {
        let order =
            |bound| self.compare_register(attrs.find_be32(1), find_nfta_data_value(attrs, bound)?);
        let is_within = order(3)?.is_ge() && order(4)?.is_le();
        Some(is_within == (attrs.find_be32(2)?.cast_signed() == libc::NFT_RANGE_EQ))
    }
}

fn find_nfta_data_value(attrs: AttributeReader<'_>, kind: u16) -> Option<&[u8]> {
    attrs.find_nested(kind)?.find(NFTA_DATA_VALUE)
}

fn wrap_each_byte_as_known(bytes: &[u8]) -> PartlyKnownBytes {
    bytes.iter().copied().map(Some).collect()
}

fn flow_ether_type(flow: &SimulatedFlow) -> [u8; 2] {
    if flow.source.is_ipv4() {
        [0x08, 0x00]
    } else {
        [0x86, 0xdd]
    }
}

fn simulate_meta_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
    sees_ports: bool,
) -> Option<PartlyKnownBytes> {
    const NFT_META_BRI_IIFNAME: i32 = 17;
    const NFT_META_BRI_OIFNAME: i32 = 18;
    let name = |name: &str| {
        let mut bytes = wrap_each_byte_as_known(name.as_bytes());
        bytes.resize(libc::IFNAMSIZ, Some(0));
        bytes
    };
    // No rule can have the index of a bridge that is yet to be made.
    let index = |name: &str| {
        wrap_each_byte_as_known(
            &nix::net::if_::if_nametoindex(name)
                .unwrap_or(0)
                .to_ne_bytes(),
        )
    };
    Some(match attrs.find_be32(2)?.cast_signed() {
        libc::NFT_META_PROTOCOL => wrap_each_byte_as_known(&flow_ether_type(flow)),
        libc::NFT_META_L4PROTO | libc::NFT_META_PKTTYPE if flow.is_any_packet => return None,
        libc::NFT_META_L4PROTO => wrap_each_byte_as_known(&[flow.protocol().0]),
        NFT_META_BRI_IIFNAME | NFT_META_BRI_OIFNAME => name(&flow.input),
        _ if sees_ports => return None,
        libc::NFT_META_NFPROTO => wrap_each_byte_as_known(&[flow.family().nfproto()]),
        libc::NFT_META_IIFNAME => name(&flow.input),
        libc::NFT_META_OIFNAME => name(&flow.output),
        libc::NFT_META_IIF => index(&flow.input),
        libc::NFT_META_OIF => index(&flow.output),
        libc::NFT_META_PKTTYPE => {
            wrap_each_byte_as_known(&[match flow.destination_addr_type().0 {
                libc::RTN_BROADCAST => libc::PACKET_BROADCAST,
                libc::RTN_MULTICAST => libc::PACKET_MULTICAST,
                _ => libc::PACKET_HOST,
            }])
        }
        _ => return None,
    })
}

fn simulate_payload_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
) -> Option<PartlyKnownBytes> {
    let mut header: PartlyKnownBytes = vec![None; 40];
    let mut put = |at: usize, bytes: &[u8]| {
        header[at..at + bytes.len()].copy_from_slice(&wrap_each_byte_as_known(bytes));
    };
    match (attrs.find_be32(2)?.cast_signed(), flow.destination_port()) {
        (libc::NFT_PAYLOAD_LL_HEADER, _) => put(12, &flow_ether_type(flow)),
        _ if flow.is_any_packet => return None,
        (libc::NFT_PAYLOAD_NETWORK_HEADER, _) => {
            // RFC 791 section 3.1, RFC 8200 section 3.
            let (protocol, source) = if flow.source.is_ipv4() {
                (9, 12)
            } else {
                (6, 8)
            };
            put(protocol, &[flow.protocol().0]);
            let destination = ip_to_bytes(flow.destination);
            put(source + destination.len(), &destination);
            if !flow.has_any_source {
                put(source, &ip_to_bytes(flow.source));
            }
        }
        (libc::NFT_PAYLOAD_TRANSPORT_HEADER, Some(port)) => {
            put(
                0,
                &[flow.source_port().to_be_bytes(), port.to_be_bytes()].concat(),
            );
        }
        (libc::NFT_PAYLOAD_TRANSPORT_HEADER, _)
            if matches!(flow.service, FlowProtocol::Ping | FlowProtocol::Pong) =>
        {
            put(0, &[flow.icmp_echo_type(), 0]);
        }
        _ => return None,
    }
    let rest = header.get(attrs.find_be32(3)? as usize..)?;
    Some(rest.get(..attrs.find_be32(4)? as usize)?.to_vec())
}

fn simulate_ct_load(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<PartlyKnownBytes> {
    match attrs.find_be32(2)?.cast_signed() {
        libc::NFT_CT_STATE => Some(wrap_each_byte_as_known(
            &u32::from(flow.conntrack_state().0).to_ne_bytes(),
        )),
        libc::NFT_CT_STATUS if flow.is_translated => {
            Some(wrap_each_byte_as_known(&IPS_DST_NAT.to_ne_bytes()))
        }
        libc::NFT_CT_DIRECTION | libc::NFT_CT_STATUS if flow.service != FlowProtocol::Pong => {
            Some(wrap_each_byte_as_known(&[0; 4]))
        }
        _ => None,
    }
}

fn simulate_fib_addrtype_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
) -> Option<PartlyKnownBytes> {
    const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    const NFTA_FIB_F_DADDR: u32 = 2;
    let is_kind = attrs.find_be32(2)? == NFT_FIB_RESULT_ADDRTYPE
        && attrs.find_be32(3)? & NFTA_FIB_F_DADDR != 0;
    (is_kind && !flow.is_any_packet)
        .then(|| wrap_each_byte_as_known(&u32::from(flow.destination_addr_type().0).to_ne_bytes()))
}
