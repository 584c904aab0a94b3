//! Evaluates a legacy iptables rule, as `iptables-save` prints it, against a flow's sample packet.

use ipnetwork::IpNetwork;

use super::chain_walk::{RuleVerdictWithCertainty, STATEFUL_MATCHES, TRANSPORT_HEADER_MATCHES};
use super::flow::SimulatedFlow;
use crate::firewall::NftVerdict;
use crate::firewall::foreign_rules::matches_ifname_pattern;

/// Evaluates `rule`, the part of a listed line after the chain name. Returns `None` if the rule
/// does not match the flow, or has no target.
pub(super) fn evaluate_rule(rule: &str, flow: &SimulatedFlow) -> Option<RuleVerdictWithCertainty> {
    let words = shlex::split(rule)?;
    let mut words = words.iter().map(String::as_str).peekable();
    let mut matched = RuleVerdictWithCertainty::new_unconditional(NftVerdict::Accept);

    // Each option is a condition, until `-j` or `-g` gives the verdict.
    loop {
        let is_inverted = words.next_if_eq(&"!").is_some();
        let option = words.next()?;
        let value = words.next_if(|word| option == "--comment" || !word.starts_with(['-', '!']));

        let verdict = match (option, value.unwrap_or_default()) {
            ("-m", name) => {
                if STATEFUL_MATCHES.contains(&name) {
                    matched.is_stateful = true;
                }
                if TRANSPORT_HEADER_MATCHES.contains(&name) {
                    matched.reads_transport_header = true;
                }
                continue;
            }
            ("--comment", _) => continue,
            ("-j", "ACCEPT" | "NFQUEUE") => NftVerdict::Accept,
            ("-j", "DROP" | "REJECT") => NftVerdict::Drop,
            ("-j", "RETURN") => NftVerdict::Return,
            // Treat a target such as LOG as a jump to an empty chain.
            ("-j", chain) => NftVerdict::Jump(chain.to_owned()),
            ("-g", chain) => NftVerdict::Goto(chain.to_owned()),
            (_, value) => {
                matched.add_condition(
                    evaluate_match_option(option, value, flow)
                        .map(|matches| matches != is_inverted),
                )?;
                continue;
            }
        };
        return Some(RuleVerdictWithCertainty { verdict, ..matched });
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
    let matches_link = |name: &str| matches_ifname_pattern(Some(value), name);
    let is_listed = |word: &str| value.split(',').any(|listed| listed == word);
    let has_port = |port: u16| {
        let is_within = |range: &str| {
            let (first, last) = range.split_once(':').unwrap_or((range, range));
            Some((first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&port))
        };
        value.split(',').any(|range| is_within(range) == Some(true))
    };
    let (_, state_name) = flow.conntrack_state();
    let (protocol_number, protocol_name) = flow.protocol();
    let (_, address_type_name) = flow.destination_addr_type();

    Some(match option {
        "-i" => matches_link(&flow.input),
        "-o" => matches_link(&flow.output),
        "--ctstate" | "--state" => {
            is_listed(state_name) || (flow.is_translated && is_listed("DNAT"))
        }
        _ if flow.is_any_packet => return None,
        "-s" if flow.has_any_source => return None,
        "-s" => value.parse::<IpNetwork>().ok()?.contains(flow.source),
        "-d" => value.parse::<IpNetwork>().ok()?.contains(flow.destination),
        "-p" => is_listed(protocol_name) || is_listed(&protocol_number.to_string()),
        "--sport" | "--sports" => has_port(flow.source_port()),
        "--dport" | "--dports" => has_port(flow.destination_port()?),
        "--dst-type" => is_listed(address_type_name),
        "--icmp-type" | "--icmpv6-type" => {
            is_listed("any") || value.split('/').next()?.parse() == Ok(flow.icmp_echo_type())
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::flow::FlowProtocol;
    use super::*;

    #[test]
    fn a_rule_is_met_surely_perhaps_or_not() {
        let source = "10.0.0.5".parse().unwrap();
        let destination = "10.0.0.1".parse().unwrap();
        let flow = SimulatedFlow::new_to_host(
            String::new(),
            "br0",
            source,
            destination,
            FlowProtocol::Dns,
        );

        for (rule, is_certain) in [
            ("-m comment --comment \"-j DROP\" -j ACCEPT", Some(true)),
            (
                "-s 10.0.0.0/24 -i br+ -p udp -m multiport --dports 7,50:60 -j ACCEPT",
                Some(true),
            ),
            ("! -i lo -m addrtype --dst-type LOCAL -j ACCEPT", Some(true)),
            ("-m limit --limit 3/min -j ACCEPT", Some(false)),
            ("-m limit --limit 3/min ! -i br0 -j ACCEPT", None),
            ("-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", None),
            ("-p tcp -m tcp --dport 53 -j ACCEPT", None),
            ("-i br0", None),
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
