//! Property tests for firewall rules, in both their nf_tables encoding and their iptables listing.
//!
//! The generators produce the same random rule in both forms, and the tests check that both sets of
//! parsers reach the same conclusions. netpipe may delete the rules that it takes for its own, so
//! further tests check that no damaged rule passes as netpipe's without its owner mark.

use std::net::IpAddr;

use super::chain_walk::SimulatedRuleMatch;
use super::flow::{FlowProtocol, SimulatedFlow};
use super::legacy_rule;
use super::nft_rule::{self, SetLookupResult};
use crate::firewall::foreign_rules::{self, ForwardChainEntry};
use crate::firewall::uapi::*;
use crate::firewall::{
    AcceptRuleMatch, IpFamily, IptablesSafeBridgeName, MatchDirection, NftVerdict, RuleSubnet,
    SubnetTrafficMatch, accept_rule_codec, drop_counters, iptables_legacy,
};
use crate::netlink::attribute::{AttributeReader, AttributeWriter, ip_to_bytes};
use netpipe_fuzz::ValueGenerator;

/// The kernel's numbers (linux/netfilter/nf_tables.h). They are repeated here, so that the tests do
/// not share the parsers' constants.
mod wire {
    pub const LIST_ELEM: u16 = 1;
    pub const RULE_TABLE: u16 = 1;
    pub const RULE_CHAIN: u16 = 2;
    pub const RULE_HANDLE: u16 = 3;
    pub const EXPR_NAME: u16 = 1;
    pub const EXPR_DATA: u16 = 2;
    pub const DATA_VALUE: u16 = 1;
    pub const DATA_VERDICT: u16 = 2;
    pub const VERDICT_CODE: u16 = 1;
    pub const VERDICT_CHAIN: u16 = 2;

    pub const PAYLOAD_DREG: u16 = 1;
    pub const PAYLOAD_BASE: u16 = 2;
    pub const PAYLOAD_OFFSET: u16 = 3;
    pub const PAYLOAD_LEN: u16 = 4;
    pub const META_DREG: u16 = 1;
    pub const META_KEY: u16 = 2;
    pub const BITWISE_SREG: u16 = 1;
    pub const BITWISE_DREG: u16 = 2;
    pub const BITWISE_MASK: u16 = 4;
    pub const BITWISE_XOR: u16 = 5;
    pub const CMP_SREG: u16 = 1;
    pub const CMP_OP: u16 = 2;
    pub const CMP_DATA: u16 = 3;
    pub const RANGE_SREG: u16 = 1;
    pub const RANGE_OP: u16 = 2;
    pub const RANGE_FROM: u16 = 3;
    pub const RANGE_TO: u16 = 4;
    pub const COUNTER_PACKETS: u16 = 2;
    pub const IMMEDIATE_DREG: u16 = 1;
    pub const IMMEDIATE_DATA: u16 = 2;
    pub const MATCH_NAME: u16 = 1;
    pub const MATCH_REV: u16 = 2;
    pub const MATCH_INFO: u16 = 3;

    pub const REG_VERDICT: u32 = 0;
    pub const REG_1: u32 = 1;
    pub const NETWORK_HEADER: u32 = 1;
    pub const TRANSPORT_HEADER: u32 = 2;
    pub const META_IIFNAME: u32 = 6;
    pub const META_OIFNAME: u32 = 7;
    pub const META_L4PROTO: u32 = 16;
    pub const OP_EQ: u32 = 0;
    pub const OP_NEQ: u32 = 1;
    pub const FAMILY_IPV4: u8 = 2;
}

const SAMPLE_HANDLE: u64 = 7;

const SAMPLE_PACKET_COUNT: u64 = 9;

struct RulePair {
    encoded: Vec<u8>,
    /// The iptables syntax, after the chain name.
    listed: String,
}

/// One of netpipe's accept rules, with the traffic that it accepts and a sample of that traffic.
struct OwnRule {
    rule: RulePair,
    subject: AcceptRuleMatch,
    flow: SimulatedFlow,
}

/// A condition whose field has been loaded, and that still lacks its comparison.
struct LoadedCondition {
    listed: String,
    compared_bytes: Vec<u8>,
}

/// Both backends give a packet the same verdict, and agree on which foreign rules may block
/// netpipe's traffic.
#[test]
fn nft_and_legacy_rules_evaluate_alike() {
    netpipe_fuzz::fuzz_generated(500, &|generator| {
        let flow = gen_flow(generator);
        let RulePair { encoded: rule, listed: listed_rule } = gen_foreign_rule(&flow, generator);
        assert_eq!(
            evaluate_nft_rule(&rule, &flow),
            legacy_rule::evaluate_rule(&listed_rule, &flow),
            "{listed_rule}"
        );

        let dropped_packets =
            drop_counters::parse_drop_rule(wire::FAMILY_IPV4, AttributeReader(&rule))
                .map(|rule| rule.packets);
        assert_eq!(dropped_packets, listed_rule.ends_with("DROP").then_some(SAMPLE_PACKET_COUNT));
        assert_eq!(accept_rule_codec::parse_own_rule(AttributeReader(&rule)), None);

        let entries = iptables_legacy::parse_forward_policy_and_rules(
            flow.family(),
            &format!("-A FORWARD {listed_rule}"),
        )
        .entries;
        let foreign_entry = foreign_rules::parse_rule_if_it_may_block(AttributeReader(&rule));
        assert_eq!(foreign_entry.is_some(), !entries.is_empty(), "{listed_rule}");
    });
}

#[test]
fn own_rules_accept_and_are_recognised() {
    netpipe_fuzz::fuzz_generated(300, &|generator| {
        let OwnRule { rule, subject, flow } = gen_own_rule(generator);
        let RulePair { encoded: rule, listed: listed_rule } = rule;
        for matched in
            [evaluate_nft_rule(&rule, &flow), legacy_rule::evaluate_rule(&listed_rule, &flow)]
        {
            let matched = matched.map(|matched| (matched.verdict, matched.is_certain));
            assert_eq!(matched, Some((NftVerdict::Accept, true)), "{listed_rule}");
        }

        let entries = iptables_legacy::parse_forward_policy_and_rules(
            flow.family(),
            &format!("-A FORWARD {listed_rule}"),
        )
        .entries;
        assert!(foreign_rules::is_own_rule_after_blockers(&entries, &subject), "{listed_rule}");
        assert_eq!(
            accept_rule_codec::parse_own_rule(AttributeReader(&rule)),
            Some((SAMPLE_HANDLE, subject))
        );
    });
}

/// netpipe deletes the rules that it recognises as its own, so a rule without the owner mark must
/// never be recognised. The same damaged rules must also not make the other parsers panic.
#[test]
fn nft_rule_is_own_only_with_owner_comment() {
    let mut samples = uncommon_rule_samples();
    samples.extend(netpipe_fuzz::generate_samples(12, &|generator| {
        gen_foreign_rule(&gen_flow(generator), generator).encoded
    }));
    samples.extend(netpipe_fuzz::generate_samples(12, &|generator| {
        gen_own_rule(generator).rule.encoded
    }));
    let flows = sample_flows();

    netpipe_fuzz::fuzz_bytes(1500, &samples, &|rule| {
        if let Some((_, subject)) = accept_rule_codec::parse_own_rule(AttributeReader(rule)) {
            assert!(bytes_contain_str(rule, &subject.owner_comment()));
        }
        foreign_rules::parse_rule_if_it_may_block(AttributeReader(rule));
        drop_counters::parse_drop_rule(wire::FAMILY_IPV4, AttributeReader(rule));
        for matched in flows.iter().filter_map(|flow| evaluate_nft_rule(rule, flow)) {
            assert!(matched.is_certain || matched.has_condition);
        }
    });
}

#[test]
fn legacy_rule_is_own_only_with_owner_comment() {
    let samples = netpipe_fuzz::generate_samples(12, &|generator| {
        let own_rule = gen_own_rule(generator).rule.listed;
        let foreign_rule = gen_foreign_rule(&gen_flow(generator), generator).listed;
        let uncommon_rule = "-m multiport --dports 1:9,53 --ctstate NEW --icmp-type 8/0 -j REJECT";
        let header = ":FORWARD DROP [0:0]\n-N DOCKER-USER";
        format!("{header}\n-A FORWARD {own_rule}\n-A FORWARD {foreign_rule}\n-A DOCKER-USER {uncommon_rule}\n").into()
    });
    let flows = sample_flows();

    netpipe_fuzz::fuzz_bytes(500, &samples, &|listing| {
        let listing = String::from_utf8_lossy(listing);
        let entries =
            iptables_legacy::parse_forward_policy_and_rules(IpFamily::V4, &listing).entries;
        assert!(entries.len() <= listing.matches("-A ").count());
        for rule in entries {
            if let ForwardChainEntry::Own { subject, .. } = rule {
                // A listing escapes quotes in the mark, so compare without backslashes.
                let mark = subject.owner_comment().replace('\\', "");
                assert!(listing.replace('\\', "").contains(&mark));
            }
        }
        for rule in listing.lines().filter_map(|line| line.splitn(3, ' ').nth(2)) {
            for matched in flows.iter().filter_map(|flow| legacy_rule::evaluate_rule(rule, flow)) {
                assert!(matched.is_certain || matched.has_condition);
            }
        }
    });
}

fn gen_flow(generator: &mut ValueGenerator<'_>) -> SimulatedFlow {
    let is_v4 = generator.gen_bool();
    let port = generator.pick_one(&[53, 67, 80]);
    let input = generator.gen_string(2, "ab");
    let output = generator.gen_string(2, "ab");
    SimulatedFlow {
        service: generator.pick_one(&[FlowProtocol::Tcp(port), FlowProtocol::Udp(port)]),
        ..SimulatedFlow::new_routed(
            &input,
            generator.gen_ip(is_v4),
            &output,
            generator.gen_ip(is_v4),
        )
    }
}

fn evaluate_nft_rule(rule: &[u8], flow: &SimulatedFlow) -> Option<SimulatedRuleMatch> {
    let sees_ports = false;
    nft_rule::evaluate_rule(rule, flow, sees_ports, &mut |_, _| SetLookupResult::Unknown)
}

fn put_expression(
    attrs: &mut AttributeWriter,
    name: &str,
    write_data: impl FnOnce(&mut AttributeWriter),
) {
    attrs.put_nested(wire::LIST_ELEM, |element| {
        element.put_str(wire::EXPR_NAME, name);
        element.put_nested(wire::EXPR_DATA, write_data);
    });
}

/// Encodes an expression with the 32-bit attributes `numbers` and the `nft_data` attributes
/// `values`.
fn encode_expression(
    attrs: &mut AttributeWriter,
    name: &str,
    numbers: &[(u16, u32)],
    values: &[(u16, &[u8])],
) {
    put_expression(attrs, name, |data| {
        for (kind, number) in numbers {
            data.put_be32(*kind, *number);
        }
        for (kind, value) in values {
            data.put_nested(*kind, |data| data.put(wire::DATA_VALUE, value));
        }
    });
}

fn encode_payload_load(attrs: &mut AttributeWriter, base: u32, offset: u32, length: u32) {
    let numbers = [
        (wire::PAYLOAD_DREG, wire::REG_1),
        (wire::PAYLOAD_BASE, base),
        (wire::PAYLOAD_OFFSET, offset),
        (wire::PAYLOAD_LEN, length),
    ];
    encode_expression(attrs, "payload", &numbers, &[]);
}

fn encode_meta_load(attrs: &mut AttributeWriter, key: u32) {
    let numbers = [(wire::META_DREG, wire::REG_1), (wire::META_KEY, key)];
    encode_expression(attrs, "meta", &numbers, &[]);
}

/// Appends a random condition as iptables-nft encodes it, and returns the same condition in
/// iptables syntax.
fn append_random_match(
    attrs: &mut AttributeWriter,
    flow: &SimulatedFlow,
    generator: &mut ValueGenerator<'_>,
) -> String {
    let LoadedCondition { listed: condition, compared_bytes } = match generator.gen_below(4) {
        0 => encode_random_ifname_load(attrs, generator),
        1 => encode_random_subnet_load(attrs, flow, generator),
        2 => encode_random_protocol_load(attrs, generator),
        _ => encode_random_port_load(attrs, generator),
    };

    let (sign, operation) = generator.pick_one(&[("", wire::OP_EQ), ("! ", wire::OP_NEQ)]);
    let numbers = [(wire::CMP_SREG, wire::REG_1), (wire::CMP_OP, operation)];
    encode_expression(attrs, "cmp", &numbers, &[(wire::CMP_DATA, &compared_bytes)]);
    format!("{sign}{condition} ")
}

fn encode_random_ifname_load(
    attrs: &mut AttributeWriter,
    generator: &mut ValueGenerator<'_>,
) -> LoadedCondition {
    let (option, key) =
        generator.pick_one(&[("-i", wire::META_IIFNAME), ("-o", wire::META_OIFNAME)]);
    // A whole name ends in NUL, and a prefix is listed with `+`.
    let (sign, terminator) = generator.pick_one(&[("", "\0"), ("+", "")]);
    let name = generator.gen_string(2, "ab");
    encode_meta_load(attrs, key);
    LoadedCondition {
        listed: format!("{option} {name}{sign}"),
        compared_bytes: (name + terminator).into(),
    }
}

fn encode_random_subnet_load(
    attrs: &mut AttributeWriter,
    flow: &SimulatedFlow,
    generator: &mut ValueGenerator<'_>,
) -> LoadedCondition {
    let direction = generator.pick_one(&MatchDirection::BOTH);
    let address = if generator.gen_bool() { flow.source } else { flow.destination };
    let subnet = generator.gen_subnet_around(address);

    let mask = ip_to_bytes(subnet.mask());
    let offset = direction.packet_side().address_offset_in_ip_header(flow.family());
    encode_payload_load(attrs, wire::NETWORK_HEADER, offset, mask.len() as u32);
    let zeros = vec![0_u8; mask.len()];
    let registers = [(wire::BITWISE_SREG, wire::REG_1), (wire::BITWISE_DREG, wire::REG_1)];
    let values = [(wire::BITWISE_MASK, &mask[..]), (wire::BITWISE_XOR, &zeros[..])];
    encode_expression(attrs, "bitwise", &registers, &values);
    LoadedCondition {
        listed: format!("{} {subnet}", direction.iptables_address_flag()),
        compared_bytes: ip_to_bytes(subnet.ip()),
    }
}

fn encode_random_protocol_load(
    attrs: &mut AttributeWriter,
    generator: &mut ValueGenerator<'_>,
) -> LoadedCondition {
    let (name, number) = generator.pick_one(&[("tcp", 6), ("udp", 17)]);
    encode_meta_load(attrs, wire::META_L4PROTO);
    LoadedCondition { listed: format!("-p {name}"), compared_bytes: vec![number] }
}

fn encode_random_port_load(
    attrs: &mut AttributeWriter,
    generator: &mut ValueGenerator<'_>,
) -> LoadedCondition {
    const DESTINATION_PORT_OFFSET: u32 = 2;
    const PORT_BYTES: u32 = 2;

    let port: u16 = generator.pick_one(&[53, 67, 80]);
    let protocol = generator.pick_one(&["tcp", "udp"]);
    encode_payload_load(attrs, wire::TRANSPORT_HEADER, DESTINATION_PORT_OFFSET, PORT_BYTES);
    LoadedCondition {
        listed: format!("--dport {port} -m {protocol}"),
        compared_bytes: port.to_be_bytes().into(),
    }
}

/// Appends a counter and a random verdict, and returns the same target in iptables syntax.
fn append_random_target(
    attrs: &mut AttributeWriter,
    generator: &mut ValueGenerator<'_>,
) -> &'static str {
    let (target, code) = generator.pick_one(&[
        ("-j ACCEPT", libc::NF_ACCEPT),
        ("-j DROP", libc::NF_DROP),
        ("-j RETURN", libc::NFT_RETURN),
        ("-j other", libc::NFT_JUMP),
        ("-g other", libc::NFT_GOTO),
    ]);
    let mut verdict = AttributeWriter::default();
    verdict.put_be32(wire::VERDICT_CODE, code.cast_unsigned());
    verdict.put_str(wire::VERDICT_CHAIN, "other");

    put_expression(attrs, "counter", |data| {
        data.put(wire::COUNTER_PACKETS, &SAMPLE_PACKET_COUNT.to_be_bytes());
    });
    put_expression(attrs, "immediate", |data| {
        data.put_be32(wire::IMMEDIATE_DREG, wire::REG_VERDICT);
        data.put_nested(wire::IMMEDIATE_DATA, |value| {
            value.put(wire::DATA_VERDICT, &verdict.0);
        });
    });
    target
}

fn gen_foreign_rule(flow: &SimulatedFlow, generator: &mut ValueGenerator<'_>) -> RulePair {
    let mut rule = AttributeWriter::default();
    rule.put_str(wire::RULE_TABLE, "filter");
    rule.put_str(wire::RULE_CHAIN, "FORWARD");
    rule.put(wire::RULE_HANDLE, &SAMPLE_HANDLE.to_be_bytes());

    let mut listed = String::new();
    rule.put_nested(NFTA_RULE_EXPRESSIONS, |list| {
        listed =
            generator.gen_vec(3, |generator| append_random_match(list, flow, generator)).concat();
        listed += append_random_target(list, generator);
    });
    RulePair { encoded: rule.0, listed }
}

/// Generates an accept rule's match for traffic from or to a subnet, with or without its link, and
/// the same condition in iptables syntax.
fn gen_subnet_match(
    flow: &SimulatedFlow,
    direction: MatchDirection,
    generator: &mut ValueGenerator<'_>,
) -> (AcceptRuleMatch, String) {
    let (address, link): (IpAddr, _) = match direction {
        MatchDirection::From => (flow.source, &flow.input),
        MatchDirection::To => (flow.destination, &flow.output),
    };
    let subnet = RuleSubnet::new(generator.gen_subnet_around(address)).unwrap();
    let condition = format!("{} {subnet}", direction.iptables_address_flag());

    let link_wildcards = generator.pick_one(&[None, Some(("", "")), Some(("*", "+"))]);
    let Some((star, plus)) = link_wildcards else {
        return (AcceptRuleMatch::Route(subnet, direction), condition);
    };
    let nat = SubnetTrafficMatch::try_new(&format!("{link}{star}"), subnet.get(), direction);
    let condition = format!("{condition} {} {link}{plus}", direction.iptables_interface_flag());
    (AcceptRuleMatch::Nat(nat.unwrap()), condition)
}

fn gen_own_rule(generator: &mut ValueGenerator<'_>) -> OwnRule {
    let mut flow = gen_flow(generator);
    let name = format!("b{}0", generator.gen_string(13, "br-.@+!#"));

    let direction =
        generator.pick_one(&[None, Some(MatchDirection::From), Some(MatchDirection::To)]);
    let (subject, condition) = if let Some(direction) = direction {
        gen_subnet_match(&flow, direction, generator)
    } else {
        flow = SimulatedFlow::new_bridged(&name, flow.source, flow.destination);
        let bridge = IptablesSafeBridgeName::new(&name).unwrap();
        (AcceptRuleMatch::Bridge(bridge), format!("-i {name} -o {name}"))
    };

    let mut rule = AttributeWriter::default();
    rule.put(wire::RULE_HANDLE, &SAMPLE_HANDLE.to_be_bytes());
    accept_rule_codec::encode_nft_accept_rule(&mut rule, &subject);
    let mark = subject.owner_comment();
    let listed = format!("{condition} -m comment --comment \"{mark}\" -j ACCEPT");
    OwnRule { rule: RulePair { encoded: rule.0, listed }, subject, flow }
}

/// Returns seeds for the fuzzer with the expressions and xtables matches that the generated rules
/// lack. They need not be valid, only close enough for mutations to reach the parsers' branches.
fn uncommon_rule_samples() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    let mut add_rule = |write_expressions: &dyn Fn(&mut AttributeWriter)| {
        let mut rule = AttributeWriter::default();
        rule.put_nested(NFTA_RULE_EXPRESSIONS, write_expressions);
        samples.push(rule.0);
    };

    for name in ["ct", "fib", "lookup", "target", "queue", "reject"] {
        add_rule(&|list| {
            // The attribute types 1 to 3 have a different meaning in each of these expressions.
            encode_expression(list, name, &[(1, 1), (2, 0), (3, 2)], &[]);
            let numbers = [(wire::RANGE_SREG, wire::REG_1), (wire::RANGE_OP, wire::OP_EQ)];
            encode_expression(
                list,
                "range",
                &numbers,
                &[(wire::RANGE_FROM, &[1]), (wire::RANGE_TO, &[9])],
            );
        });
    }

    let zeroed_match_info = [0; 164];
    let matches =
        [("conntrack", 3), ("addrtype", 1), ("multiport", 1), ("tcp", 0), ("udp", 0), ("icmp", 0)];
    for (name, revision) in matches {
        add_rule(&|list| {
            put_expression(list, "match", |data| {
                data.put_str(wire::MATCH_NAME, name);
                data.put_be32(wire::MATCH_REV, revision);
                data.put(wire::MATCH_INFO, &zeroed_match_info);
            });
        });
    }
    samples
}

fn sample_flows() -> [SimulatedFlow; 2] {
    let v4 = [10, 0, 0, 1].into();
    let v6 = [0xfd; 16].into();
    let ping = SimulatedFlow::new_to_host(String::new(), "a", v6, v6, FlowProtocol::Ping);
    [SimulatedFlow::new_bridged("a", v4, v4), ping]
}

fn bytes_contain_str(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}
