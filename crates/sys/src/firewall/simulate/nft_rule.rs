//! Evaluates the expressions of an nf_tables rule against a flow's sample packet.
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

/// The total size of the nf_tables data registers (`NFT_REG32_COUNT` registers of four bytes).
const DATA_REGISTER_BYTES: usize = 64;

const NFTA_BITWISE_OP: u16 = 6;
const NFT_BITWISE_MASK_XOR: u32 = 0;
const NFTA_RANGE_SREG: u16 = 1;
const NFTA_RANGE_OP: u16 = 2;
const NFTA_RANGE_FROM_DATA: u16 = 3;
const NFTA_RANGE_TO_DATA: u16 = 4;

/// A byte string in which `None` marks a byte whose value is unknown.
type PartlyKnownBytes = Vec<Option<u8>>;

/// The result of looking up a key in an nf_tables set.
pub(super) enum SetLookupResult {
    Unknown,
    Absent,
    /// The set contains the key. For a verdict map, this holds the mapped verdict.
    Present(Option<NftVerdict>),
}

/// A function that looks up a key in the named set. The key is a prefix of the given register
/// bytes.
pub(super) type SetLookupFn<'a> = &'a mut dyn FnMut(&str, &[Option<u8>]) -> SetLookupResult;

/// Parses a verdict. Returns `None` for `continue` and `break`, which do not end the chain. Other
/// verdicts that netpipe does not model, such as `queue`, count as `accept`.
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

/// Evaluates one raw rule. Returns `None` if the rule does not match the flow, and normally also if
/// it has no verdict. `sees_ports` is set for bridge-family tables, where the interfaces are bridge
/// ports, which a flow does not specify.
pub(super) fn evaluate_rule(
    rule: &[u8],
    flow: &SimulatedFlow,
    sees_ports: bool,
    lookup_set: SetLookupFn<'_>,
) -> Option<RuleVerdictWithCertainty> {
    let mut registers = NftRegisters(vec![None; DATA_REGISTER_BYTES]);
    let mut matched = RuleVerdictWithCertainty::new_unconditional(NftVerdict::Accept);

    for (_, element) in AttributeReader(rule).find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let data = expression_data(element);
        if reads_conntrack_state(element) {
            matched.is_stateful = true;
        }
        if reads_transport_header(element) {
            matched.reads_transport_header = true;
        }

        let mut final_verdict = None;
        match element.find_str(NFTA_EXPR_NAME)? {
            "counter" | "log" => {}

            // These expressions load or compute a value, and store it in a register.
            "meta" => {
                let value = simulate_meta_load(data, flow, sees_ports);
                registers.set_register(data.find_be32(NFTA_META_DREG), value);
            }
            "payload" => {
                let value = simulate_payload_load(data, flow);
                registers.set_register(data.find_be32(NFTA_PAYLOAD_DREG), value);
            }
            "ct" => {
                let value = simulate_ct_load(data, flow);
                registers.set_register(data.find_be32(NFTA_CT_DREG), value);
            }
            "fib" => {
                let value = simulate_fib_addrtype_load(data, flow);
                registers.set_register(data.find_be32(NFTA_FIB_DREG), value);
            }
            "bitwise" => {
                let value = registers.evaluate_bitwise(data);
                registers.set_register(data.find_be32(NFTA_BITWISE_DREG), value);
            }

            // These expressions test a condition. The rule is abandoned if one certainly fails.
            "cmp" => matched.add_condition(registers.evaluate_cmp(data))?,
            "range" => matched.add_condition(registers.evaluate_range(data))?,
            "match" if data.find_str(NFTA_MATCH_NAME) == Some("comment") => {}
            "match" => matched.add_condition(xt_match::evaluate_match(data, flow))?,
            "lookup" => {
                let key = registers.bytes_from_register(data.find_be32(NFTA_LOOKUP_SREG));
                let result = lookup_set(data.find_str(NFTA_LOOKUP_SET)?, key);
                let (matches, verdict) = interpret_set_lookup(result, data, flow);
                matched.add_condition(matches)?;
                final_verdict = verdict;
                registers.set_register(data.find_be32(NFTA_LOOKUP_DREG), None);
            }

            // These expressions give the rule's verdict.
            "immediate" if data.find_be32(NFTA_IMMEDIATE_DREG) == Some(NFT_REG_VERDICT) => {
                final_verdict = parse_verdict(data.find_nested(NFTA_IMMEDIATE_DATA)?);
            }
            "reject" => final_verdict = Some(NftVerdict::Drop),
            "target" if data.find_str(NFTA_TARGET_NAME) == Some("REJECT") => {
                final_verdict = Some(NftVerdict::Drop);
            }
            // A user-space program decides on queued packets; assume that it accepts them.
            "queue" => final_verdict = Some(NftVerdict::Accept),
            "target" if data.find_str(NFTA_TARGET_NAME) == Some("NFQUEUE") => {
                final_verdict = Some(NftVerdict::Accept);
            }

            // An unknown expression may overwrite any register, and may or may not match.
            _ => {
                registers.0.fill(None);
                matched.add_condition(None)?;
            }
        }

        if let Some(verdict) = final_verdict {
            return Some(RuleVerdictWithCertainty { verdict, ..matched });
        }
    }

    // The rule has no verdict. When simulating all packets, still report it if it is stateful: it
    // may mark packets for a later rule.
    let verdict = NftVerdict::Jump(NO_VERDICT_JUMP_TARGET.into());
    (flow.is_any_packet && matched.is_stateful)
        .then_some(RuleVerdictWithCertainty { verdict, ..matched })
}

fn expression_data(expression: AttributeReader<'_>) -> AttributeReader<'_> {
    expression
        .find_nested(NFTA_EXPR_DATA)
        .unwrap_or(AttributeReader(&[]))
}

fn is_verdict_map_lookup(lookup: AttributeReader<'_>) -> bool {
    lookup.find_be32(NFTA_LOOKUP_DREG) == Some(NFT_REG_VERDICT)
}

/// Returns whether a `lookup` expression matches (`None` if unknown), and the verdict that it
/// applies, if any.
fn interpret_set_lookup(
    result: SetLookupResult,
    lookup: AttributeReader<'_>,
    flow: &SimulatedFlow,
) -> (Option<bool>, Option<NftVerdict>) {
    let is_inverted = lookup.find_be32(NFTA_LOOKUP_FLAGS) == Some(NFT_LOOKUP_F_INV);
    match result {
        SetLookupResult::Absent => (Some(is_inverted), None),
        SetLookupResult::Present(verdict) => (Some(!is_inverted), verdict),
        SetLookupResult::Unknown if !is_verdict_map_lookup(lookup) => (None, None),
        // If the flow represents all packets, assume that a verdict map drops some of them.
        SetLookupResult::Unknown if flow.is_any_packet => (None, Some(NftVerdict::Drop)),
        SetLookupResult::Unknown => (None, Some(NftVerdict::Accept)),
    }
}

fn reads_transport_header(expression: AttributeReader<'_>) -> bool {
    let data = expression_data(expression);
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("match") => data
            .find_str(NFTA_MATCH_NAME)
            .is_some_and(|name| TRANSPORT_HEADER_MATCHES.contains(&name)),
        Some("payload") => data.find_be32(NFTA_PAYLOAD_BASE) == Some(NFT_PAYLOAD_TRANSPORT_HEADER),
        _ => false,
    }
}

/// Returns whether the expression depends on connection tracking.
fn reads_conntrack_state(expression: AttributeReader<'_>) -> bool {
    let data = expression_data(expression);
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

/// Returns whether the rule may give some packet a verdict other than `accept`.
pub(super) fn rule_may_drop_packets(rule: &[u8]) -> bool {
    let Some(mut expressions) = AttributeReader(rule).find_nested(NFTA_RULE_EXPRESSIONS) else {
        return false;
    };
    expressions.any(|(_, element)| expression_may_drop_packets(AttributeReader(element)))
}

fn expression_may_drop_packets(expression: AttributeReader<'_>) -> bool {
    let data = expression_data(expression);
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("immediate") => {
            let verdict = data
                .find_nested(NFTA_IMMEDIATE_DATA)
                .and_then(parse_verdict);
            verdict != Some(NftVerdict::Accept)
        }
        Some("lookup") => is_verdict_map_lookup(data),
        Some("target") => matches!(data.find_str(NFTA_TARGET_NAME), Some("REJECT" | "NFQUEUE")),
        name => matches!(name, Some("reject" | "queue")),
    }
}

/// The simulated data registers of one rule evaluation.
struct NftRegisters(PartlyKnownBytes);

impl NftRegisters {
    /// Returns a register's byte offset. Registers 1 to 4 have 16 bytes each; registers from 8 on
    /// address the same memory in units of 4 bytes.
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

    /// Stores `value` in a register, padded with zeros to whole registers as the kernel does. An
    /// unknown value has no known length, so it marks all later registers unknown too. That is safe
    /// because a rule loads its registers in ascending order.
    fn set_register(&mut self, register: Option<u32>, value: Option<PartlyKnownBytes>) {
        let destination = &mut self.0[Self::byte_offset(register)..];
        let Some(mut value) = value else {
            destination.fill(None);
            return;
        };

        value.resize(value.len().next_multiple_of(4), Some(0));
        for (slot, byte) in destination.iter_mut().zip(value) {
            *slot = byte;
        }
    }

    fn evaluate_bitwise(&self, attrs: AttributeReader<'_>) -> Option<PartlyKnownBytes> {
        // Only mask-and-xor is simulated. The other operations shift, or combine two registers.
        let operation = attrs.find_be32(NFTA_BITWISE_OP);
        if operation.is_some_and(|operation| operation != NFT_BITWISE_MASK_XOR) {
            return None;
        }

        let source = self.bytes_from_register(attrs.find_be32(NFTA_BITWISE_SREG));
        let masks = find_nfta_data_value(attrs, NFTA_BITWISE_MASK)?;
        let xors = find_nfta_data_value(attrs, NFTA_BITWISE_XOR)?;

        let mut result = Vec::new();
        for ((&byte, &mask), &xor) in source.iter().zip(masks).zip(xors) {
            // If the mask is zero, the masked byte is zero even if the simulator does not know the
            // original byte.
            let byte = if mask == 0 { Some(0) } else { byte };
            result.push(byte.map(|known| (known & mask) ^ xor));
        }
        Some(result)
    }

    /// Compares the register's bytes with `other`. Returns `None` if the result depends on an
    /// unknown byte.
    fn compare_register(&self, register: Option<u32>, other: &[u8]) -> Option<Ordering> {
        let bytes = self.bytes_from_register(register).get(..other.len())?;
        for (byte, other) in bytes.iter().zip(other) {
            match (*byte)?.cmp(other) {
                Ordering::Equal => {}
                order => return Some(order),
            }
        }
        Some(Ordering::Equal)
    }

    fn evaluate_cmp(&self, attrs: AttributeReader<'_>) -> Option<bool> {
        let value = find_nfta_data_value(attrs, NFTA_CMP_DATA)?;
        let order = self.compare_register(attrs.find_be32(NFTA_CMP_SREG), value)?;
        Some(match attrs.find_be32(NFTA_CMP_OP)?.cast_signed() {
            libc::NFT_CMP_EQ => order.is_eq(),
            libc::NFT_CMP_NEQ => order.is_ne(),
            libc::NFT_CMP_LT => order.is_lt(),
            libc::NFT_CMP_LTE => order.is_le(),
            libc::NFT_CMP_GT => order.is_gt(),
            _ => order.is_ge(),
        })
    }

    fn evaluate_range(&self, attrs: AttributeReader<'_>) -> Option<bool> {
        let compare_with = |bound| {
            self.compare_register(
                attrs.find_be32(NFTA_RANGE_SREG),
                find_nfta_data_value(attrs, bound)?,
            )
        };
        let is_within = compare_with(NFTA_RANGE_FROM_DATA)?.is_ge()
            && compare_with(NFTA_RANGE_TO_DATA)?.is_le();
        Some(is_within == (attrs.find_be32(NFTA_RANGE_OP)?.cast_signed() == libc::NFT_RANGE_EQ))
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
    let name_bytes = |name: &str| {
        let mut bytes = wrap_each_byte_as_known(name.as_bytes());
        bytes.resize(libc::IFNAMSIZ, Some(0));
        bytes
    };
    // A bridge that does not exist yet gets index 0, because no rule can refer to its index.
    let index_bytes = |name: &str| {
        wrap_each_byte_as_known(
            &nix::net::if_::if_nametoindex(name)
                .unwrap_or(0)
                .to_ne_bytes(),
        )
    };

    Some(match attrs.find_be32(NFTA_META_KEY)?.cast_signed() {
        libc::NFT_META_PROTOCOL => wrap_each_byte_as_known(&flow_ether_type(flow)),
        libc::NFT_META_L4PROTO | libc::NFT_META_PKTTYPE if flow.is_any_packet => return None,
        libc::NFT_META_L4PROTO => wrap_each_byte_as_known(&[flow.protocol().0]),
        NFT_META_BRI_IIFNAME | NFT_META_BRI_OIFNAME => name_bytes(&flow.input),
        _ if sees_ports => return None,
        libc::NFT_META_NFPROTO => wrap_each_byte_as_known(&[flow.family().nfproto()]),
        libc::NFT_META_IIFNAME => name_bytes(&flow.input),
        libc::NFT_META_OIFNAME => name_bytes(&flow.output),
        libc::NFT_META_IIF => index_bytes(&flow.input),
        libc::NFT_META_OIF => index_bytes(&flow.output),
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
    // Build the sample packet's header, and then cut out the bytes that the expression loads.
    let mut header: PartlyKnownBytes = vec![None; 40];
    let mut put = |offset: usize, bytes: &[u8]| {
        header[offset..offset + bytes.len()].copy_from_slice(&wrap_each_byte_as_known(bytes));
    };

    match (
        attrs.find_be32(NFTA_PAYLOAD_BASE)?.cast_signed(),
        flow.destination_port(),
    ) {
        (libc::NFT_PAYLOAD_LL_HEADER, _) => put(12, &flow_ether_type(flow)),
        _ if flow.is_any_packet => return None,
        (libc::NFT_PAYLOAD_NETWORK_HEADER, _) => {
            // The header offsets are from RFC 791 section 3.1 and RFC 8200 section 3.
            let (protocol_offset, source_offset) = if flow.source.is_ipv4() {
                (9, 12)
            } else {
                (6, 8)
            };
            put(protocol_offset, &[flow.protocol().0]);
            let destination = ip_to_bytes(flow.destination);
            put(source_offset + destination.len(), &destination);
            if !flow.has_any_source {
                put(source_offset, &ip_to_bytes(flow.source));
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

    let rest = header.get(attrs.find_be32(NFTA_PAYLOAD_OFFSET)? as usize..)?;
    Some(
        rest.get(..attrs.find_be32(NFTA_PAYLOAD_LEN)? as usize)?
            .to_vec(),
    )
}

fn simulate_ct_load(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<PartlyKnownBytes> {
    match attrs.find_be32(NFTA_CT_KEY)?.cast_signed() {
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
    let loads_destination_type = attrs.find_be32(NFTA_FIB_RESULT)? == NFT_FIB_RESULT_ADDRTYPE
        && attrs.find_be32(NFTA_FIB_FLAGS)? & NFTA_FIB_F_DADDR != 0;
    (loads_destination_type && !flow.is_any_packet)
        .then(|| wrap_each_byte_as_known(&u32::from(flow.destination_addr_type().0).to_ne_bytes()))
}
