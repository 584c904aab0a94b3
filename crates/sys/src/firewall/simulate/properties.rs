//! Property tests for firewall rules, in both their nf_tables encoding and their iptables listing.
//! Attribute types are written as numbers, so that the tests do not share the parsers' constants.

use std::net::IpAddr;

use super::chain_walk::RuleVerdictWithCertainty;
use super::flow::{FlowProtocol, SimulatedFlow};
use super::legacy_rule;
use super::nft_rule::{self, SetLookupResult};
use crate::firewall::foreign_rules::{self, ForwardChainEntry};
use crate::firewall::uapi::*;
use crate::firewall::{
    AcceptRuleMatch, IpFamily, IptablesSafeBridgeName, LinkAndSubnetMatch, MatchDirection,
    NftVerdict, RuleSubnet, accept_rule_codec, drop_counters, iptables_legacy,
};
use crate::netlink::attribute::{AttributeReader, AttributeWriter, ip_to_bytes};
use netpipe_fuzz::ValueGenerator;

const RULE_HANDLE_ATTRIBUTE: u16 = 3;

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

fn evaluate_nft_rule(rule: &[u8], flow: &SimulatedFlow) -> Option<RuleVerdictWithCertainty> {
    nft_rule::evaluate_rule(rule, flow, false, &mut |_, _| SetLookupResult::Unknown)
}

/// Encodes an expression with the 32-bit attributes `numbers` and the `nft_data` attributes
/// `values`.
fn encode_expression(
    attrs: &mut AttributeWriter,
    name: &str,
    numbers: &[(u16, u32)],
    values: &[(u16, &[u8])],
) {
    attrs.put_nested(1, |element| {
        element.put_str(1, name);
        element.put_nested(2, |data| {
            for (kind, number) in numbers {
                data.put_be32(*kind, *number);
            }
            for (kind, value) in values {
                data.put_nested(*kind, |data| data.put(1, value));
            }
        });
    });
}

/// Appends a random condition as iptables-nft encodes it, and returns the same condition in
/// iptables syntax.
fn append_random_match(
    attrs: &mut AttributeWriter,
    flow: &SimulatedFlow,
    generator: &mut ValueGenerator<'_>,
) -> String {
    let encode_payload_load = |attrs: &mut AttributeWriter, base, offset, length| {
        let numbers = [(1, 1), (2, base), (3, offset), (4, length)];
        encode_expression(attrs, "payload", &numbers, &[]);
    };

    let (condition, value): (String, Vec<u8>) = match generator.gen_below(4) {
        0 => {
            let (option, key) = generator.pick_one(&[("-i", 6), ("-o", 7)]);
            let (sign, terminator) = generator.pick_one(&[("", "\0"), ("+", "")]);
            let name = generator.gen_string(2, "ab");
            encode_expression(attrs, "meta", &[(1, 1), (2, key)], &[]);
            (format!("{option} {name}{sign}"), (name + terminator).into())
        }
        1 => {
            let direction = generator.pick_one(&MatchDirection::BOTH);
            let matches_source = generator.gen_bool();
            let subnet = generator.gen_subnet_around(if matches_source {
                flow.source
            } else {
                flow.destination
            });
            let mask = ip_to_bytes(subnet.mask());
            encode_payload_load(
                attrs,
                1,
                direction.packet_side().ip_header_offset(flow.family()),
                mask.len() as u32,
            );
            let values = [(4, &mask[..]), (5, &[0; 16][..mask.len()])];
            encode_expression(attrs, "bitwise", &[(1, 1), (2, 1)], &values);
            (
                format!("{} {subnet}", direction.iptables_address_flag()),
                ip_to_bytes(subnet.ip()),
            )
        }
        2 => {
            let (name, number) = generator.pick_one(&[("tcp", 6), ("udp", 17)]);
            encode_expression(attrs, "meta", &[(1, 1), (2, 16)], &[]);
            (format!("-p {name}"), vec![number])
        }
        _ => {
            let port: u16 = generator.pick_one(&[53, 67, 80]);
            let protocol = generator.pick_one(&["tcp", "udp"]);
            encode_payload_load(attrs, 2, 2, 2);
            (
                format!("--dport {port} -m {protocol}"),
                port.to_be_bytes().into(),
            )
        }
    };

    let (sign, operation) = generator.pick_one(&[("", 0), ("! ", 1)]);
    encode_expression(attrs, "cmp", &[(1, 1), (2, operation)], &[(3, &value)]);
    format!("{sign}{condition} ")
}

/// Generates a foreign rule, as nf_tables attributes and in iptables syntax.
fn gen_foreign_rule(flow: &SimulatedFlow, generator: &mut ValueGenerator<'_>) -> (Vec<u8>, String) {
    let mut rule = AttributeWriter::default();
    let mut listed_rule = String::new();
    rule.put_str(1, "filter");
    rule.put_str(2, "FORWARD");
    rule.put(RULE_HANDLE_ATTRIBUTE, &7u64.to_be_bytes());

    rule.put_nested(NFTA_RULE_EXPRESSIONS, |list| {
        listed_rule = generator
            .gen_vec(3, |generator| append_random_match(list, flow, generator))
            .concat();
        let (target, code) = generator.pick_one(&[
            ("-j ACCEPT", libc::NF_ACCEPT),
            ("-j DROP", libc::NF_DROP),
            ("-j RETURN", libc::NFT_RETURN),
            ("-j other", libc::NFT_JUMP),
            ("-g other", libc::NFT_GOTO),
        ]);
        listed_rule += target;
        list.put_nested(1, |counter| {
            counter.put_str(1, "counter");
            counter.put_nested(2, |data| data.put(2, &9u64.to_be_bytes()));
        });
        list.put_nested(1, |element| {
            element.put_str(1, "immediate");
            element.put_nested(2, |data| {
                data.put_be32(1, 0);
                let mut verdict = AttributeWriter::default();
                verdict.put_be32(1, code.cast_unsigned());
                verdict.put_str(2, "other");
                data.put_nested(2, |value| value.put(2, &verdict.0));
            });
        });
    });

    (rule.0, listed_rule)
}

/// Both backends give a packet the same verdict, and agree on which foreign rules may block
/// netpipe's traffic.
#[test]
fn nft_and_legacy_rules_evaluate_alike() {
    netpipe_fuzz::fuzz_generated(500, &|generator| {
        let flow = gen_flow(generator);
        let (rule, listed_rule) = gen_foreign_rule(&flow, generator);
        assert_eq!(
            evaluate_nft_rule(&rule, &flow),
            legacy_rule::evaluate_rule(&listed_rule, &flow),
            "{listed_rule}"
        );

        let dropped_packets =
            drop_counters::parse_drop_rule(2, AttributeReader(&rule)).map(|rule| rule.packets);
        assert_eq!(dropped_packets, listed_rule.ends_with("DROP").then_some(9));
        assert_eq!(
            accept_rule_codec::parse_own_rule(AttributeReader(&rule)),
            None
        );

        let entries = iptables_legacy::parse_forward_policy_and_rules(
            flow.family(),
            &format!("-A FORWARD {listed_rule}"),
        )
        .entries;
        let foreign_entry = foreign_rules::parse_rule_if_it_may_block(AttributeReader(&rule));
        assert_eq!(
            foreign_entry.is_some(),
            !entries.is_empty(),
            "{listed_rule}"
        );
    });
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
    let nat = LinkAndSubnetMatch::try_new(&format!("{link}{star}"), subnet.get(), direction);
    let condition = format!(
        "{condition} {} {link}{plus}",
        direction.iptables_interface_flag()
    );
    (AcceptRuleMatch::Nat(nat.unwrap()), condition)
}

/// Generates a flow and netpipe's accept rule for it, as nf_tables attributes and in iptables
/// syntax.
fn gen_own_rule(
    generator: &mut ValueGenerator<'_>,
) -> (SimulatedFlow, AcceptRuleMatch, Vec<u8>, String) {
    let mut flow = gen_flow(generator);
    let name = format!("b{}0", generator.gen_string(13, "br-.@+!#"));

    let direction =
        generator.pick_one(&[None, Some(MatchDirection::From), Some(MatchDirection::To)]);
    let (subject, condition) = if let Some(direction) = direction {
        gen_subnet_match(&flow, direction, generator)
    } else {
        flow = SimulatedFlow::new_bridged(&name, flow.source, flow.destination);
        let bridge = IptablesSafeBridgeName::new(&name).unwrap();
        (
            AcceptRuleMatch::Bridge(bridge),
            format!("-i {name} -o {name}"),
        )
    };

    let mut rule = AttributeWriter::default();
    rule.put(RULE_HANDLE_ATTRIBUTE, &7u64.to_be_bytes());
    accept_rule_codec::encode_nft_accept_rule(&mut rule, &subject);
    let mark = subject.owner_comment();
    let listed_rule = format!("{condition} -m comment --comment \"{mark}\" -j ACCEPT");
    (flow, subject, rule.0, listed_rule)
}

#[test]
fn own_rules_accept_and_are_recognised() {
    netpipe_fuzz::fuzz_generated(300, &|generator| {
        let (flow, subject, rule, listed_rule) = gen_own_rule(generator);
        for matched in [
            evaluate_nft_rule(&rule, &flow),
            legacy_rule::evaluate_rule(&listed_rule, &flow),
        ] {
            let matched = matched.map(|matched| (matched.verdict, matched.is_certain));
            assert_eq!(matched, Some((NftVerdict::Accept, true)), "{listed_rule}");
        }

        let entries = iptables_legacy::parse_forward_policy_and_rules(
            flow.family(),
            &format!("-A FORWARD {listed_rule}"),
        )
        .entries;
        assert!(
            foreign_rules::is_own_rule_after_blockers(&entries, &subject),
            "{listed_rule}"
        );
        assert_eq!(
            accept_rule_codec::parse_own_rule(AttributeReader(&rule)),
            Some((7, subject))
        );
    });
}

/// Returns rules with the expressions and xtables matches that the generated rules lack.
fn uncommon_rule_samples() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    let mut add_rule = |write_expressions: &dyn Fn(&mut AttributeWriter)| {
        let mut rule = AttributeWriter::default();
        rule.put_nested(NFTA_RULE_EXPRESSIONS, write_expressions);
        samples.push(rule.0);
    };

    for name in ["ct", "fib", "lookup", "target", "queue", "reject"] {
        add_rule(&|list| {
            encode_expression(list, name, &[(1, 1), (2, 0), (3, 2)], &[]);
            encode_expression(list, "range", &[(1, 1), (2, 0)], &[(3, &[1]), (4, &[9])]);
        });
    }

    let matches = [("conntrack", 3), ("addrtype", 1), ("multiport", 1)];
    for (name, revision) in matches
        .into_iter()
        .chain([("tcp", 0), ("udp", 0), ("icmp", 0)])
    {
        add_rule(&|list| {
            list.put_nested(1, |element| {
                element.put_str(1, "match");
                element.put_nested(2, |data| {
                    data.put_str(1, name);
                    data.put_be32(2, revision);
                    data.put(3, &[0; 164]);
                });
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
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

/// netpipe deletes the rules that it recognises as its own, so a rule without the owner mark must
/// never be recognised.
#[test]
fn nft_rule_is_own_only_with_owner_comment() {
    let mut samples = uncommon_rule_samples();
    samples.extend(netpipe_fuzz::generate_samples(12, &|generator| {
        gen_foreign_rule(&gen_flow(generator), generator).0
    }));
    samples.extend(netpipe_fuzz::generate_samples(12, &|generator| {
        let (_, _, rule, _) = gen_own_rule(generator);
        rule
    }));
    let flows = sample_flows();

    netpipe_fuzz::fuzz_bytes(1500, &samples, &|rule| {
        if let Some((_, subject)) = accept_rule_codec::parse_own_rule(AttributeReader(rule)) {
            assert!(bytes_contain_str(rule, &subject.owner_comment()));
        }
        foreign_rules::parse_rule_if_it_may_block(AttributeReader(rule));
        drop_counters::parse_drop_rule(2, AttributeReader(rule));
        for matched in flows
            .iter()
            .filter_map(|flow| evaluate_nft_rule(rule, flow))
        {
            assert!(matched.is_certain || matched.has_condition);
        }
    });
}

#[test]
fn legacy_rule_is_own_only_with_owner_comment() {
    let samples = netpipe_fuzz::generate_samples(12, &|generator| {
        let (.., own_rule) = gen_own_rule(generator);
        let (_, foreign_rule) = gen_foreign_rule(&gen_flow(generator), generator);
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
                let mark = subject.owner_comment().replace('\\', "");
                assert!(listing.replace('\\', "").contains(&mark));
            }
        }
        for rule in listing
            .lines()
            .filter_map(|line| line.splitn(3, ' ').nth(2))
        {
            for matched in flows
                .iter()
                .filter_map(|flow| legacy_rule::evaluate_rule(rule, flow))
            {
                assert!(matched.is_certain || matched.has_condition);
            }
        }
    });
}
