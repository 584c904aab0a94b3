//! Rules of others: whether they may stop packets that a rule of netpipe's accepts.

use super::accept_rule::{
    AcceptRuleMatch, FirewallBackend, ForwardAcceptRule, IpFamily, IptablesChainName,
};
use super::route_accept::MatchDirection;
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, parse_c_string};

/// How the own chains of Docker and Podman start. They stop packets of the engines' networks, and
/// leave all others to the policy.
const ENGINE_CHAIN_PREFIXES: [&str; 2] = ["DOCKER", "NETAVARK"];

/// Targets of iptables after which a packet meets the next rule (iptables-extensions(8)).
const NON_TERMINATING_TARGETS: [&str; 19] = [
    "AUDIT",
    "CHECKSUM",
    "CLASSIFY",
    "CONNMARK",
    "CONNSECMARK",
    "DSCP",
    "ECN",
    "HL",
    "LED",
    "LOG",
    "MARK",
    "NFLOG",
    "RATEEST",
    "SECMARK",
    "SET",
    "TCPMSS",
    "TOS",
    "TRACE",
    "TTL",
];

/// A rule that a packet meets on its way through DOCKER-USER and FORWARD.
#[derive(Debug)]
pub(super) enum ForwardChainEntry {
    /// One of netpipe's. The kernel gives a handle once in a table; legacy rules have none.
    Own {
        chain: IptablesChainName,
        handle: u64,
        subject: AcceptRuleMatch,
    },
    /// The jump to DOCKER-USER, whose rules come before all others of the list.
    ToDockerUser,
    Other(ForeignBlockingRule),
}

impl ForwardChainEntry {
    /// A rule of somebody else's that ends in that target; none if it lets go on all that is not
    /// an engine's.
    pub(super) fn from_foreign_target(
        target: Option<&str>,
        obstacle: ForeignBlockingRule,
    ) -> Option<Self> {
        match target {
            Some(name) if name == IptablesChainName::DockerUser.as_str() => {
                Some(Self::ToDockerUser)
            }
            Some("ACCEPT" | "RETURN") => None,
            Some(name) if NON_TERMINATING_TARGETS.contains(&name) => None,
            Some(name)
                if ENGINE_CHAIN_PREFIXES
                    .iter()
                    .any(|start| name.starts_with(start)) =>
            {
                None
            }
            _ => Some(Self::Other(obstacle)),
        }
    }
}

/// netpipe's own rules, one entry for each copy.
pub(super) fn select_own_rules(
    rules: Vec<ForwardChainEntry>,
    family: IpFamily,
    backend: FirewallBackend,
) -> Vec<ForwardAcceptRule> {
    let own = rules.into_iter().filter_map(|rule| match rule {
        ForwardChainEntry::Own { chain, subject, .. } => {
            Some(ForwardAcceptRule::new(family, backend, chain, subject))
        }
        ForwardChainEntry::ToDockerUser | ForwardChainEntry::Other(_) => None,
    });
    own.collect()
}

/// A rule of somebody else's that may stop packets, and the interfaces that it is limited to:
/// as iptables writes them, with a `+` for any end.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ForeignBlockingRule {
    pub(super) input: Option<String>,
    pub(super) output: Option<String>,
}

impl ForeignBlockingRule {
    fn may_match_traffic(&self, subject: &AcceptRuleMatch) -> bool {
        let input = self.input.as_deref();
        let output = self.output.as_deref();
        match subject {
            AcceptRuleMatch::Bridge(bridge) => {
                matches_ifname_pattern(input, bridge.as_str())
                    && matches_ifname_pattern(output, bridge.as_str())
            }
            AcceptRuleMatch::Route(..) => true,
            AcceptRuleMatch::Nat(flow) => {
                let pattern = match flow.direction {
                    MatchDirection::From => input,
                    MatchDirection::To => output,
                };
                match flow.link.strip_suffix('*') {
                    Some(start) => {
                        matches_ifname_pattern(pattern, start)
                            || pattern.is_some_and(|name| name.starts_with(start))
                    }
                    None => matches_ifname_pattern(pattern, &flow.link),
                }
            }
        }
    }
}

pub(super) fn matches_ifname_pattern(pattern: Option<&str>, name: &str) -> bool {
    pattern.is_none_or(|pattern| match pattern.strip_suffix('+') {
        Some(start) => name.starts_with(start),
        None => name == pattern,
    })
}

/// Whether there is a rule of netpipe's for this, and no rule of others that it keeps packets
/// from. So it undoes nothing but the policy.
pub(super) fn is_own_rule_after_blockers(
    rules: &[ForwardChainEntry],
    subject: &AcceptRuleMatch,
) -> bool {
    let mut rules = rules.iter();
    let own = rules.find_map(|rule| match rule {
        ForwardChainEntry::Own {
            chain,
            subject: own,
            ..
        } if own == subject => Some(*chain),
        _ => None,
    });
    let stops = |rule: &ForwardChainEntry| match rule {
        ForwardChainEntry::Own { .. } => false,
        ForwardChainEntry::ToDockerUser => own == Some(IptablesChainName::Forward),
        ForwardChainEntry::Other(other) => other.may_match_traffic(subject),
    };
    own.is_some() && !rules.any(stops)
}

/// Reads somebody else's rule from the kernel; none if it stops nothing of netpipe's.
pub(super) fn parse_rule_if_it_may_block(rule: AttributeReader<'_>) -> Option<ForwardChainEntry> {
    let mut found = ForeignBlockingRule::default();
    let mut loaded = None;
    let mut target = None;
    // One that only counts, logs or marks has no verdict.
    let mut decides = false;
    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        let (Some(name), Some(data)) = (
            element.find_str(NFTA_EXPR_NAME),
            element.find_nested(NFTA_EXPR_DATA),
        ) else {
            continue;
        };
        match name {
            _ if kind != NFTA_LIST_ELEM => {}
            "meta" => loaded = data.find_be32(NFTA_META_KEY),
            "cmp" => match loaded.take() {
                Some(NFT_META_IIFNAME) => found.input = parse_ifname_match(data),
                Some(NFT_META_OIFNAME) => found.output = parse_ifname_match(data),
                _ => {}
            },
            "immediate" => {
                decides |= find_verdict_attribute(data).is_some();
                target = verdict_to_iptables_target(data);
            }
            "target" => {
                decides = true;
                target = data.find_str(NFTA_TARGET_NAME);
            }
            "reject" | "queue" | "lookup" => decides = true,
            _ => loaded = None,
        }
    }
    ForwardChainEntry::from_foreign_target(target, found).filter(|_| decides)
}

/// The verdict of an expression; none if it only loads a value.
pub(super) fn find_verdict_attribute(
    immediate: AttributeReader<'_>,
) -> Option<AttributeReader<'_>> {
    immediate
        .find_nested(NFTA_IMMEDIATE_DATA)?
        .find_nested(NFTA_DATA_VERDICT)
}

/// A verdict as iptables writes it; none for one that stops packets.
fn verdict_to_iptables_target(immediate: AttributeReader<'_>) -> Option<&str> {
    let verdict = find_verdict_attribute(immediate)?;
    match verdict.find_be32(NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Some("ACCEPT"),
        NFT_RETURN | NFT_CONTINUE => Some("RETURN"),
        _ => verdict.find_str(NFTA_VERDICT_CHAIN),
    }
}

/// The interface that a comparison asks for; none if it asks for any but one.
fn parse_ifname_match(cmp: AttributeReader<'_>) -> Option<String> {
    let value = cmp.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
    let name = parse_c_string(value).filter(|_| cmp.find_be32(NFTA_CMP_OP) == Some(NFT_CMP_EQ))?;
    // Without its NUL the name is compared as a prefix.
    let end = if value.contains(&0) { "" } else { "+" };
    Some(format!("{name}{end}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::IptablesSafeBridgeName;

    #[test]
    fn a_rule_that_stops_nothing_is_no_obstacle() {
        let read = |target| {
            ForwardChainEntry::from_foreign_target(Some(target), ForeignBlockingRule::default())
        };
        for target in ["LOG", "MARK", "ACCEPT", "RETURN", "DOCKER-FORWARD"] {
            assert!(read(target).is_none(), "{target}");
        }
        for target in ["DROP", "REJECT", "my-chain"] {
            assert!(
                matches!(read(target), Some(ForwardChainEntry::Other(_))),
                "{target}"
            );
        }
    }

    #[test]
    fn a_rule_is_settled_behind_all_that_may_stop_its_packets() {
        let subject = AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new("br0").unwrap());
        let own = || ForwardChainEntry::Own {
            chain: IptablesChainName::Forward,
            handle: 1,
            subject: subject.clone(),
        };
        let other = |input: &str| {
            let input = (!input.is_empty()).then(|| input.to_owned());
            let output = None;
            ForwardChainEntry::Other(ForeignBlockingRule { input, output })
        };
        for (rules, in_position) in [
            (vec![], false),
            (vec![other("")], false),
            (vec![own()], true),
            (vec![other(""), own()], true),
            (vec![own(), other("")], false),
            (vec![own(), other("br+")], false),
            (vec![own(), other("br0")], false),
            (vec![own(), other("br01"), other("eth+")], true),
            // The first one decides.
            (vec![own(), other(""), own()], false),
        ] {
            assert_eq!(
                is_own_rule_after_blockers(&rules, &subject),
                in_position,
                "{rules:?}"
            );
        }
        // DOCKER-USER is called before, or a rule of an earlier netpipe is in it.
        let earlier = ForwardChainEntry::Own {
            chain: IptablesChainName::DockerUser,
            handle: 1,
            subject: subject.clone(),
        };
        assert!(is_own_rule_after_blockers(
            &[earlier, ForwardChainEntry::ToDockerUser],
            &subject
        ));
        assert!(is_own_rule_after_blockers(
            &[ForwardChainEntry::ToDockerUser, own()],
            &subject
        ));
        assert!(!is_own_rule_after_blockers(
            &[own(), ForwardChainEntry::ToDockerUser],
            &subject
        ));
    }
}
