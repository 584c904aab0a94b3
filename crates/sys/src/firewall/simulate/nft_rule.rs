//! Evaluates the expressions of an nf_tables rule against a sample packet. Start at
//! `evaluate_rule`.
//!
//! The sample packet is only partly known: it has addresses and ports, but no TTL or firewall mark.
//! A flow with `is_any_packet` stands for all packets between its links, so its addresses, protocol
//! and ports are unknown too. `None` therefore has several meanings here:
//!
//! - As a register's byte, or from a `simulate_*` function: the value is unknown, like the TTL.
//! - As a condition (`Option<bool>`): the comparison cannot be decided, so the rule *may* match.
//! - From a method of `RuleEvaluation`: the rule is abandoned, as when the port certainly differs.
//!
//! Source: linux/netfilter/nf_tables.h, where each expression has an enum of its attributes;
//! net/netfilter/nft_*.c.

use std::cmp::Ordering;

use super::chain_walk::{
    NO_VERDICT_JUMP_TARGET, STATEFUL_MATCHES, SimulatedRuleMatch, TRANSPORT_HEADER_MATCHES,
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
    let code = attrs.find_nested(NFTA_DATA_VERDICT)?.find_be32(NFTA_VERDICT_CODE)?;
    match code.cast_signed() {
        libc::NF_DROP | libc::NFT_JUMP | libc::NFT_GOTO | libc::NFT_RETURN => {
            NftVerdict::parse(attrs)
        }
        libc::NFT_CONTINUE | libc::NFT_BREAK => None,
        _ => Some(NftVerdict::Accept),
    }
}

/// Evaluates one raw rule. Returns `None` if the rule does not match the flow, and normally also if
/// it has no verdict.
///
/// `sees_ports` is set for bridge-family tables, where the interfaces are bridge ports, which a
/// flow does not specify.
pub(super) fn evaluate_rule(
    rule: &[u8],
    flow: &SimulatedFlow,
    sees_ports: bool,
    lookup_set: SetLookupFn<'_>,
) -> Option<SimulatedRuleMatch> {
    let mut evaluation = RuleEvaluation {
        flow,
        sees_ports,
        registers: NftRegisters(vec![None; DATA_REGISTER_BYTES]),
        // The verdict is a placeholder until an expression gives one.
        matched: SimulatedRuleMatch::new_unconditional(NftVerdict::Accept),
    };

    for (_, element) in AttributeReader(rule).find_nested(NFTA_RULE_EXPRESSIONS)? {
        let step = evaluation.simulate_nft_expression(AttributeReader(element), lookup_set)?;
        if let Step::Verdict(verdict) = step {
            return Some(SimulatedRuleMatch { verdict, ..evaluation.matched });
        }
    }

    // The rule has no verdict. When simulating all packets, still report it if it reads conntrack
    // state: it may set a firewall mark that a later rule tests.
    let rule_so_far = evaluation.matched;
    let verdict = NftVerdict::Jump(NO_VERDICT_JUMP_TARGET.into());
    (flow.is_any_packet && rule_so_far.is_stateful)
        .then_some(SimulatedRuleMatch { verdict, ..rule_so_far })
}

enum Step {
    Continue,
    Verdict(NftVerdict),
}

impl From<Option<NftVerdict>> for Step {
    fn from(verdict: Option<NftVerdict>) -> Self {
        verdict.map_or(Self::Continue, Self::Verdict)
    }
}

/// The state of one rule's evaluation. Its methods return `None` if the rule is abandoned, because
/// a condition certainly fails or an expression is malformed.
struct RuleEvaluation<'a> {
    flow: &'a SimulatedFlow,
    sees_ports: bool,
    registers: NftRegisters,
    /// What the expressions so far have shown about the rule, such as whether it matches for sure.
    matched: SimulatedRuleMatch,
}

impl RuleEvaluation<'_> {
    fn simulate_nft_expression(
        &mut self,
        element: AttributeReader<'_>,
        lookup_set: SetLookupFn<'_>,
    ) -> Option<Step> {
        self.matched.is_stateful |= reads_conntrack_state(element);
        self.matched.reads_transport_header |= reads_transport_header(element);

        let flow = self.flow;
        let data = expression_data(element);
        match element.find_str(NFTA_EXPR_NAME)? {
            "counter" | "log" => {}

            "meta" => {
                self.store(data, NFTA_META_DREG, simulate_meta_load(data, flow, self.sees_ports));
            }
            "payload" => self.store(data, NFTA_PAYLOAD_DREG, simulate_payload_load(data, flow)),
            "ct" => self.store(data, NFTA_CT_DREG, simulate_ct_load(data, flow)),
            "fib" => self.store(data, NFTA_FIB_DREG, simulate_fib_addrtype_load(data, flow)),
            "bitwise" => self.store(data, NFTA_BITWISE_DREG, self.registers.evaluate_bitwise(data)),

            "cmp" => self.matched.record_condition_result(self.registers.evaluate_cmp(data))?,
            "range" => self.matched.record_condition_result(self.registers.evaluate_range(data))?,
            // `match` wraps an iptables module (`-m`). A comment is stored as one, but tests
            // nothing.
            "match" if data.find_str(NFTA_MATCH_NAME) == Some("comment") => {}
            "match" => {
                self.matched.record_condition_result(xt_match::evaluate_match(data, flow))?;
            }
            "lookup" => return self.simulate_set_or_map_lookup(data, lookup_set),

            name => return self.simulate_verdict_or_mark_uncertain(name, data),
        }
        Some(Step::Continue)
    }

    /// Stores `value` in the register that the expression's attribute `destination` names.
    fn store(
        &mut self,
        data: AttributeReader<'_>,
        destination: u16,
        value: Option<PartlyKnownBytes>,
    ) {
        self.registers.set_register(data.find_be32(destination), value);
    }

    /// Runs a lookup in a set or map. The lookup is a condition on the key, and in a verdict map it
    /// may also end the rule with a verdict.
    fn simulate_set_or_map_lookup(
        &mut self,
        data: AttributeReader<'_>,
        lookup_set: SetLookupFn<'_>,
    ) -> Option<Step> {
        let key = self.registers.bytes_from_register(data.find_be32(NFTA_LOOKUP_SREG));
        let result = lookup_set(data.find_str(NFTA_LOOKUP_SET)?, key);

        let is_inverted = data.find_be32(NFTA_LOOKUP_FLAGS) == Some(NFT_LOOKUP_F_INV);
        self.matched.record_condition_result(match result {
            SetLookupResult::Absent => Some(is_inverted),
            SetLookupResult::Present(_) => Some(!is_inverted),
            SetLookupResult::Unknown => None,
        })?;
        // A map writes its value to a register. The simulator does not read that value, so it is
        // unknown.
        let unknown_mapped_value = None;
        self.store(data, NFTA_LOOKUP_DREG, unknown_mapped_value);

        Some(match result {
            SetLookupResult::Present(verdict) => Step::from(verdict),
            SetLookupResult::Unknown if is_verdict_map_lookup(data) => {
                Step::Verdict(fallback_verdict_for_unknown_map_key(self.flow))
            }
            SetLookupResult::Unknown | SetLookupResult::Absent => Step::Continue,
        })
    }

    /// Runs an expression that either gives a verdict, or is not modelled here and so makes the
    /// match uncertain.
    fn simulate_verdict_or_mark_uncertain(
        &mut self,
        name: &str,
        data: AttributeReader<'_>,
    ) -> Option<Step> {
        let target = data.find_str(NFTA_TARGET_NAME);
        Some(match name {
            "immediate" if data.find_be32(NFTA_IMMEDIATE_DREG) == Some(NFT_REG_VERDICT) => {
                Step::from(parse_verdict(data.find_nested(NFTA_IMMEDIATE_DATA)?))
            }
            "reject" => Step::Verdict(NftVerdict::Drop),
            // `target` wraps an iptables target (`-j`).
            "target" if target == Some("REJECT") => Step::Verdict(NftVerdict::Drop),
            // A user-space program decides on queued packets; assume that it accepts them.
            "queue" => Step::Verdict(NftVerdict::Accept),
            "target" if target == Some("NFQUEUE") => Step::Verdict(NftVerdict::Accept),
            // An unknown expression may overwrite any register, and may or may not match.
            _ => {
                self.registers.mark_all_registers_unknown();
                self.matched.record_condition_result(None)?;
                Step::Continue
            }
        })
    }
}

fn expression_data(expression: AttributeReader<'_>) -> AttributeReader<'_> {
    expression.find_nested(NFTA_EXPR_DATA).unwrap_or(AttributeReader(&[]))
}

fn is_verdict_map_lookup(lookup: AttributeReader<'_>) -> bool {
    lookup.find_be32(NFTA_LOOKUP_DREG) == Some(NFT_REG_VERDICT)
}

/// Returns the verdict to assume when the lookup in a verdict map has an unknown result. If the
/// flow represents all packets, the map presumably drops some of them. A single packet gets the
/// benefit of the doubt, which avoids a false warning.
fn fallback_verdict_for_unknown_map_key(flow: &SimulatedFlow) -> NftVerdict {
    if flow.is_any_packet { NftVerdict::Drop } else { NftVerdict::Accept }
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

fn reads_conntrack_state(expression: AttributeReader<'_>) -> bool {
    let data = expression_data(expression);
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("match") => {
            data.find_str(NFTA_MATCH_NAME).is_some_and(|name| STATEFUL_MATCHES.contains(&name))
        }
        // A `dynset` can attach an expression to each set element, such as a `connlimit`.
        Some("dynset") => data.find_nested(NFTA_DYNSET_EXPR).is_some_and(reads_conntrack_state),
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

/// Returns whether the expression might stop a packet. To be safe, this includes jumps, verdict
/// maps and queues, whose outcome is decided elsewhere.
fn expression_may_drop_packets(expression: AttributeReader<'_>) -> bool {
    let data = expression_data(expression);
    match expression.find_str(NFTA_EXPR_NAME) {
        Some("immediate") => {
            let verdict = data.find_nested(NFTA_IMMEDIATE_DATA).and_then(parse_verdict);
            verdict != Some(NftVerdict::Accept)
        }
        Some("lookup") => is_verdict_map_lookup(data),
        Some("target") => matches!(data.find_str(NFTA_TARGET_NAME), Some("REJECT" | "NFQUEUE")),
        name => matches!(name, Some("reject" | "queue")),
    }
}

/// The simulated data registers of one rule evaluation. A `register` parameter is the attribute as
/// found in the expression. A missing or invalid one reads as empty, and writing to it does nothing.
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

    fn mark_all_registers_unknown(&mut self) {
        self.0.fill(None);
    }

    /// Returns the bytes from the start of `register` to the end of the last register, because a
    /// long value spans several.
    fn bytes_from_register(&self, register: Option<u32>) -> &[Option<u8>] {
        &self.0[Self::byte_offset(register)..]
    }

    /// Stores `value` in a register, padded with zeros to a multiple of four bytes as the kernel
    /// does. An unknown value has no known length, so it makes all later registers unknown too.
    /// That loses nothing as long as a rule loads its registers in ascending order.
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

    /// Returns `(value & mask) ^ xor` for each byte of the source register, as used to match a
    /// subnet.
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

    /// Compares the register's bytes with `expected`. Returns `None` if the result depends on an
    /// unknown byte.
    fn compare_register(&self, register: Option<u32>, expected: &[u8]) -> Option<Ordering> {
        let bytes = self.bytes_from_register(register).get(..expected.len())?;
        // The first byte that differs decides, so unknown bytes after it do not matter.
        for (byte, expected_byte) in bytes.iter().zip(expected) {
            match (*byte)?.cmp(expected_byte) {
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
        // `NFT_RANGE_EQ` matches a value inside the range, and the other operation one outside.
        Some(is_within == (attrs.find_be32(NFTA_RANGE_OP)?.cast_signed() == libc::NFT_RANGE_EQ))
    }
}

/// Returns the constant that an expression has in its attribute `kind`, such as a mask.
fn find_nfta_data_value(attrs: AttributeReader<'_>, kind: u16) -> Option<&[u8]> {
    attrs.find_nested(kind)?.find(NFTA_DATA_VALUE)
}

fn known(bytes: &[u8]) -> PartlyKnownBytes {
    bytes.iter().copied().map(Some).collect()
}

fn flow_ether_type(flow: &SimulatedFlow) -> [u8; 2] {
    let ether_type = if flow.source.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 };
    (ether_type as u16).to_be_bytes()
}

/// Returns what a `meta` expression would load for the sample packet, or `None` if the flow does
/// not determine that value.
fn simulate_meta_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
    sees_ports: bool,
) -> Option<PartlyKnownBytes> {
    const NFT_META_BRI_IIFNAME: i32 = 17;
    const NFT_META_BRI_OIFNAME: i32 = 18;

    let (protocol_number, _) = flow.protocol();
    match attrs.find_be32(NFTA_META_KEY)?.cast_signed() {
        libc::NFT_META_PROTOCOL => Some(known(&flow_ether_type(flow))),
        libc::NFT_META_L4PROTO => (!flow.is_any_packet).then(|| known(&[protocol_number])),
        // A bridged flow has its bridge as both input and output, so one name serves for both keys.
        NFT_META_BRI_IIFNAME | NFT_META_BRI_OIFNAME => Some(ifname_bytes(&flow.input)),
        // Only the keys above are known in a bridge-family table.
        _ if sees_ports => None,
        libc::NFT_META_NFPROTO => Some(known(&[flow.family().nfproto()])),
        libc::NFT_META_IIFNAME => Some(ifname_bytes(&flow.input)),
        libc::NFT_META_OIFNAME => Some(ifname_bytes(&flow.output)),
        libc::NFT_META_IIF => Some(ifindex_bytes(&flow.input)),
        libc::NFT_META_OIF => Some(ifindex_bytes(&flow.output)),
        libc::NFT_META_PKTTYPE => (!flow.is_any_packet).then(|| known(&[packet_type(flow)])),
        _ => None,
    }
}

fn ifname_bytes(name: &str) -> PartlyKnownBytes {
    let mut bytes = known(name.as_bytes());
    bytes.resize(libc::IFNAMSIZ, Some(0));
    bytes
}

/// Returns the interface index of the link `name`, as a rule compares it. A bridge that does not
/// exist yet gets index 0, because no rule can refer to its index.
fn ifindex_bytes(name: &str) -> PartlyKnownBytes {
    let index = nix::net::if_::if_nametoindex(name).unwrap_or(0);
    known(&index.to_ne_bytes())
}

/// Returns the value of `meta pkttype`: broadcast, multicast, or addressed to this host.
fn packet_type(flow: &SimulatedFlow) -> u8 {
    let (address_type, _) = flow.destination_addr_type();
    match address_type {
        libc::RTN_BROADCAST => libc::PACKET_BROADCAST,
        libc::RTN_MULTICAST => libc::PACKET_MULTICAST,
        _ => libc::PACKET_HOST,
    }
}

fn simulate_payload_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
) -> Option<PartlyKnownBytes> {
    let header = match attrs.find_be32(NFTA_PAYLOAD_BASE)?.cast_signed() {
        libc::NFT_PAYLOAD_LL_HEADER => SampleHeader::ethernet(flow),
        // A flow that stands for all packets has no particular addresses or ports to load.
        libc::NFT_PAYLOAD_NETWORK_HEADER if !flow.is_any_packet => SampleHeader::ip(flow),
        libc::NFT_PAYLOAD_TRANSPORT_HEADER if !flow.is_any_packet => SampleHeader::transport(flow)?,
        _ => return None,
    };

    let offset = attrs.find_be32(NFTA_PAYLOAD_OFFSET)? as usize;
    let length = attrs.find_be32(NFTA_PAYLOAD_LEN)? as usize;
    Some(header.bytes.get(offset..)?.get(..length)?.to_vec())
}

/// One header of the sample packet. Fields that the flow does not determine stay unknown.
struct SampleHeader {
    bytes: PartlyKnownBytes,
}

impl SampleHeader {
    fn unknown() -> Self {
        /// The size of an IPv6 header, the longest that is simulated.
        const MAX_HEADER_BYTES: usize = 40;
        Self { bytes: vec![None; MAX_HEADER_BYTES] }
    }

    fn with(mut self, offset: usize, field: &[u8]) -> Self {
        self.bytes[offset..offset + field.len()].copy_from_slice(&known(field));
        self
    }

    fn ethernet(flow: &SimulatedFlow) -> Self {
        const ETHER_TYPE_OFFSET: usize = 12;
        Self::unknown().with(ETHER_TYPE_OFFSET, &flow_ether_type(flow))
    }

    /// Builds the sample packet's IP header. The offsets are from RFC 791 section 3.1 and RFC 8200
    /// section 3.
    fn ip(flow: &SimulatedFlow) -> Self {
        let protocol_offset = if flow.source.is_ipv4() { 9 } else { 6 };
        let source_offset = if flow.source.is_ipv4() { 12 } else { 8 };
        let (protocol_number, _) = flow.protocol();
        let destination = ip_to_bytes(flow.destination);

        // In both IP versions, the destination address directly follows the source address.
        let header = Self::unknown()
            .with(protocol_offset, &[protocol_number])
            .with(source_offset + destination.len(), &destination);
        // The flow stands for all clients, so the source address stays unknown.
        if flow.has_any_source {
            return header;
        }
        header.with(source_offset, &ip_to_bytes(flow.source))
    }

    /// Builds the sample packet's transport header. Returns `None` for a protocol that has neither
    /// ports nor an ICMP header.
    fn transport(flow: &SimulatedFlow) -> Option<Self> {
        if let Some(port) = flow.destination_port() {
            let ports = [flow.source_port().to_be_bytes(), port.to_be_bytes()].concat();
            return Some(Self::unknown().with(0, &ports));
        }

        let is_icmp = matches!(flow.service, FlowProtocol::Ping | FlowProtocol::Pong);
        let type_and_code = [flow.icmp_echo_type(), 0];
        is_icmp.then(|| Self::unknown().with(0, &type_and_code))
    }
}

/// Returns what a `ct` expression would load from the sample packet's connection, or `None` if that
/// is unknown.
fn simulate_ct_load(attrs: AttributeReader<'_>, flow: &SimulatedFlow) -> Option<PartlyKnownBytes> {
    let (state_bit, _) = flow.conntrack_state();
    // Every sample packet opens its connection, except the reply to a ping (`Pong`).
    let is_first_packet = flow.service != FlowProtocol::Pong;
    let value = match attrs.find_be32(NFTA_CT_KEY)?.cast_signed() {
        libc::NFT_CT_STATE => u32::from(state_bit),
        libc::NFT_CT_STATUS if flow.is_translated => IPS_DST_NAT,
        // A connection's first packet has the original direction, which is 0, and no status bits.
        libc::NFT_CT_DIRECTION | libc::NFT_CT_STATUS if is_first_packet => 0,
        _ => return None,
    };
    Some(known(&value.to_ne_bytes()))
}

/// Returns the result of `fib daddr type`, such as local or unicast. Any other routing lookup has
/// an unknown result.
fn simulate_fib_addrtype_load(
    attrs: AttributeReader<'_>,
    flow: &SimulatedFlow,
) -> Option<PartlyKnownBytes> {
    let loads_destination_type = attrs.find_be32(NFTA_FIB_RESULT)? == NFT_FIB_RESULT_ADDRTYPE
        && attrs.find_be32(NFTA_FIB_FLAGS)? & NFTA_FIB_F_DADDR != 0;
    if !loads_destination_type || flow.is_any_packet {
        return None;
    }

    let (address_type, _) = flow.destination_addr_type();
    Some(known(&u32::from(address_type).to_ne_bytes()))
}
