//! Evaluates a legacy iptables rule, as `iptables-save` prints it, against a sample packet.
//!
//! An option that this file does not understand, such as `--limit 3/min`, makes the match
//! uncertain.

use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use super::chain_walk::{STATEFUL_MATCHES, SimulatedRuleMatch, TRANSPORT_HEADER_MATCHES};
use super::flow::SimulatedFlow;
use crate::firewall::NftVerdict;
use crate::firewall::foreign_rules::matches_ifname_pattern;

/// Evaluates `rule`, the part of a listed line after the chain name. Returns `None` if the rule
/// does not match the flow, or has no target.
pub(super) fn evaluate_rule(rule: &str, flow: &SimulatedFlow) -> Option<SimulatedRuleMatch> {
    let words = shlex::split(rule)?;
    // The verdict is a placeholder until the target is reached.
    let mut matched = SimulatedRuleMatch::new_unconditional(NftVerdict::Accept);

    for option in parse_options(&words) {
        match option.name {
            "-j" => {
                return Some(SimulatedRuleMatch {
                    verdict: target_to_verdict(option.value),
                    ..matched
                });
            }
            "-g" => {
                return Some(SimulatedRuleMatch {
                    verdict: NftVerdict::Goto(option.value.to_owned()),
                    ..matched
                });
            }
            "-m" => {
                matched.is_stateful |= STATEFUL_MATCHES.contains(&option.value);
                matched.reads_transport_header |= TRANSPORT_HEADER_MATCHES.contains(&option.value);
            }
            "--comment" => {}
            _ => {
                let holds = evaluate_match_option(option.name, option.value, flow);
                matched.record_condition_result(holds.map(|holds| holds != option.is_negated))?;
            }
        }
    }
    None
}

/// One option of a rule, such as `! -i br0`.
struct RuleOption<'a> {
    is_negated: bool,
    name: &'a str,
    /// Empty for an option without a value.
    value: &'a str,
}

fn parse_options(words: &[String]) -> Vec<RuleOption<'_>> {
    let mut words = words.iter().map(String::as_str).peekable();
    let mut options = Vec::new();
    loop {
        let is_negated = words.next_if_eq(&"!").is_some();
        let Some(name) = words.next() else {
            return options;
        };
        // A word that looks like an option counts as a value only after `--comment`.
        let value = words.next_if(|word| name == "--comment" || !word.starts_with(['-', '!']));
        options.push(RuleOption { is_negated, name, value: value.unwrap_or_default() });
    }
}

fn target_to_verdict(target: &str) -> NftVerdict {
    match target {
        "ACCEPT" | "NFQUEUE" => NftVerdict::Accept,
        "DROP" | "REJECT" => NftVerdict::Drop,
        "RETURN" => NftVerdict::Return,
        // Treat a target such as LOG as a jump to an empty chain.
        chain => NftVerdict::Jump(chain.to_owned()),
    }
}

/// Returns whether the rule's target is anything other than ACCEPT, LOG or NFLOG, so that the rule
/// may drop some packet.
pub(super) fn rule_may_drop_packets(rule: &str) -> bool {
    let target = rule.split(' ').skip_while(|word| *word != "-j").nth(1);
    !matches!(target, Some("ACCEPT" | "LOG" | "NFLOG"))
}

/// Returns whether the flow satisfies one iptables match option, or `None` if that cannot be
/// decided.
fn evaluate_match_option(option: &str, value: &str, flow: &SimulatedFlow) -> Option<bool> {
    let (_, state_name) = flow.conntrack_state();
    match option {
        "-i" => Some(matches_ifname_pattern(Some(value), &flow.input)),
        "-o" => Some(matches_ifname_pattern(Some(value), &flow.output)),
        "--ctstate" | "--state" => Some(
            comma_list_contains(value, state_name)
                || (flow.is_translated && comma_list_contains(value, "DNAT")),
        ),
        // A flow that stands for all packets has only interfaces and a state.
        _ if flow.is_any_packet => None,
        _ => evaluate_header_option(option, value, flow),
    }
}

/// Evaluates an option about addresses, protocol or ports, like `evaluate_match_option`.
fn evaluate_header_option(option: &str, value: &str, flow: &SimulatedFlow) -> Option<bool> {
    let (protocol_number, protocol_name) = flow.protocol();
    let (_, address_type_name) = flow.destination_addr_type();

    Some(match option {
        "-s" if flow.has_any_source => return None,
        "-s" => value.parse::<IpNetwork>().ok()?.contains(flow.source),
        "-d" => value.parse::<IpNetwork>().ok()?.contains(flow.destination),
        "-p" => {
            comma_list_contains(value, protocol_name)
                || comma_list_contains(value, &protocol_number.to_string())
        }
        "--sport" | "--sports" => port_list_contains(value, flow.source_port()),
        "--dport" | "--dports" => port_list_contains(value, flow.destination_port()?),
        "--dst-type" => comma_list_contains(value, address_type_name),
        "--icmp-type" | "--icmpv6-type" => {
            comma_list_contains(value, "any")
                || value.split('/').next()?.parse() == Ok(flow.icmp_echo_type())
        }
        _ => return None,
    })
}

fn comma_list_contains(list: &str, word: &str) -> bool {
    list.split(',').any(|listed| listed == word)
}

/// Returns whether a list such as `7,50:60` includes `port`.
fn port_list_contains(list: &str, port: u16) -> bool {
    list.split(',').filter_map(parse_port_range).any(|range| range.contains(&port))
}

fn parse_port_range(range: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = range.split_once(':').unwrap_or((range, range));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::super::flow::FlowProtocol;
    use super::*;

    #[test]
    fn rules_match_certainly_possibly_or_never() {
        let source = "10.0.0.5".parse().unwrap();
        let destination = "10.0.0.1".parse().unwrap();
        let flow = SimulatedFlow::new_to_host(
            String::new(),
            "br0",
            source,
            destination,
            FlowProtocol::Dns,
        );

        let certainly = Some(true);
        let possibly = Some(false);
        let never = None;
        for (rule, is_certain) in [
            ("-m comment --comment \"-j DROP\" -j ACCEPT", certainly),
            ("-s 10.0.0.0/24 -i br+ -p udp -m multiport --dports 7,50:60 -j ACCEPT", certainly),
            ("! -i lo -m addrtype --dst-type LOCAL -j ACCEPT", certainly),
            ("-m limit --limit 3/min -j ACCEPT", possibly),
            ("-m limit --limit 3/min ! -i br0 -j ACCEPT", never),
            ("-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", never),
            ("-p tcp -m tcp --dport 53 -j ACCEPT", never),
            ("-i br0", never),
        ] {
            let matched =
                evaluate_rule(rule, &flow).map(|matched| (matched.verdict, matched.is_certain));
            assert_eq!(
                matched,
                is_certain.map(|is_certain| (NftVerdict::Accept, is_certain)),
                "{rule}"
            );
        }
    }
}
