//! Decides whether other programs' firewall rules may block the packets that a netpipe rule
//! accepts.

use super::accept_rule::{
    AcceptRuleMatch, FirewallBackend, ForwardAcceptRule, IpFamily, IptablesChainName,
};
use super::route_accept::MatchDirection;
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, parse_c_string};

/// The name prefixes of Docker's and Podman's chains. Except for DOCKER-USER, these chains are
/// assumed to block only packets of the engines' own networks, and to leave all other packets to
/// the chain policy.
const ENGINE_CHAIN_PREFIXES: [&str; 2] = ["DOCKER", "NETAVARK"];

/// The iptables targets after which a packet continues with the next rule (iptables-extensions(8)).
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

/// A rule in the DOCKER-USER or FORWARD chain, classified by its owner and effect.
#[derive(Debug)]
pub(super) enum ForwardChainEntry {
    /// One of netpipe's accept rules. `handle` is unique within an nf_tables table, and meaningless
    /// for legacy rules.
    Own {
        chain: IptablesChainName,
        handle: u64,
        subject: AcceptRuleMatch,
    },
    /// The jump from FORWARD to DOCKER-USER. In a list of entries, DOCKER-USER's rules come before
    /// all of FORWARD's.
    ToDockerUser,
    Foreign(ForeignBlockingRule),
}

impl ForwardChainEntry {
    /// Classifies a foreign rule by its iptables target. Returns `None` if the rule blocks nothing,
    /// or only packets of a container engine's networks. A `target` of `None` counts as blocking.
    pub(super) fn from_foreign_target(
        target: Option<&str>,
        blocking_rule: ForeignBlockingRule,
    ) -> Option<Self> {
        let is_engine_chain = |name: &str| {
            ENGINE_CHAIN_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
        };
        match target {
            Some(name) if name == IptablesChainName::DockerUser.as_str() => {
                Some(Self::ToDockerUser)
            }
            Some("ACCEPT" | "RETURN") => None,
            Some(name) if NON_TERMINATING_TARGETS.contains(&name) => None,
            Some(name) if is_engine_chain(name) => None,
            _ => Some(Self::Foreign(blocking_rule)),
        }
    }
}

/// Returns netpipe's own rules among `rules`, including duplicates.
pub(super) fn select_own_rules(
    rules: Vec<ForwardChainEntry>,
    family: IpFamily,
    backend: FirewallBackend,
) -> Vec<ForwardAcceptRule> {
    rules
        .into_iter()
        .filter_map(|rule| match rule {
            ForwardChainEntry::Own { chain, subject, .. } => {
                Some(ForwardAcceptRule::new(family, backend, chain, subject))
            }
            ForwardChainEntry::ToDockerUser | ForwardChainEntry::Foreign(_) => None,
        })
        .collect()
}

/// Another program's rule that may block packets. `input` and `output` are the interfaces that it
/// matches, in iptables syntax with a trailing `+` as wildcard. `None` means any interface, and
/// also stands in for a negated match.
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
                pattern_may_match_link(pattern, &flow.link)
            }
        }
    }
}

/// Returns whether an iptables interface `pattern` and netpipe's `link` have a name in common.
/// `link` may end in the wildcard `*`.
fn pattern_may_match_link(pattern: Option<&str>, link: &str) -> bool {
    let Some(prefix) = link.strip_suffix('*') else {
        return matches_ifname_pattern(pattern, link);
    };
    matches_ifname_pattern(pattern, prefix) || pattern.is_some_and(|name| name.starts_with(prefix))
}

pub(super) fn matches_ifname_pattern(pattern: Option<&str>, name: &str) -> bool {
    pattern.is_none_or(|pattern| match pattern.strip_suffix('+') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

/// Returns whether netpipe's accept rule for the traffic `subject` exists and is correctly placed.
/// Its first copy must come after every other program's rule that might block that traffic. It then
/// overrides only the chain policy, and not those rules.
pub(super) fn is_own_rule_after_blockers(
    rules: &[ForwardChainEntry],
    subject: &AcceptRuleMatch,
) -> bool {
    // Advance to netpipe's first rule for `subject`, so that `rules` keeps only the later rules.
    let mut rules = rules.iter();
    let own_chain = rules.find_map(|rule| match rule {
        ForwardChainEntry::Own {
            chain,
            subject: own_subject,
            ..
        } if own_subject == subject => Some(*chain),
        _ => None,
    });

    let may_block = |rule: &ForwardChainEntry| match rule {
        ForwardChainEntry::Own { .. } => false,
        ForwardChainEntry::ToDockerUser => own_chain == Some(IptablesChainName::Forward),
        ForwardChainEntry::Foreign(foreign_rule) => foreign_rule.may_match_traffic(subject),
    };
    own_chain.is_some() && !rules.any(may_block)
}

/// Parses another program's nf_tables rule. Returns `None` if the rule blocks nothing, or only
/// packets of a container engine's networks.
pub(super) fn parse_rule_if_it_may_block(rule: AttributeReader<'_>) -> Option<ForwardChainEntry> {
    let mut blocking_rule = ForeignBlockingRule::default();
    let mut loaded_meta_key = None;
    let mut target = None;
    // A rule that only counts, logs or marks packets has no verdict.
    let mut has_verdict = false;

    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        if kind != NFTA_LIST_ELEM {
            continue;
        }
        let element = AttributeReader(element);
        let (Some(name), Some(data)) = (
            element.find_str(NFTA_EXPR_NAME),
            element.find_nested(NFTA_EXPR_DATA),
        ) else {
            continue;
        };
        match name {
            "meta" => loaded_meta_key = data.find_be32(NFTA_META_KEY),
            "cmp" => match loaded_meta_key.take() {
                Some(NFT_META_IIFNAME) => blocking_rule.input = parse_ifname_match(data),
                Some(NFT_META_OIFNAME) => blocking_rule.output = parse_ifname_match(data),
                _ => {}
            },
            "immediate" => {
                if find_verdict_attribute(data).is_some() {
                    has_verdict = true;
                }
                target = verdict_to_iptables_target(data);
            }
            "target" => {
                has_verdict = true;
                target = data.find_str(NFTA_TARGET_NAME);
            }
            // A lookup may be a verdict map, so assume that it can block.
            "reject" | "queue" | "lookup" => has_verdict = true,
            _ => loaded_meta_key = None,
        }
    }

    if !has_verdict {
        return None;
    }
    ForwardChainEntry::from_foreign_target(target, blocking_rule)
}

/// Returns the verdict of an `immediate` expression, or `None` if the expression only loads a
/// value.
pub(super) fn find_verdict_attribute(
    immediate: AttributeReader<'_>,
) -> Option<AttributeReader<'_>> {
    immediate
        .find_nested(NFTA_IMMEDIATE_DATA)?
        .find_nested(NFTA_DATA_VERDICT)
}

/// Converts a verdict to its iptables target name. Returns `None` for a verdict such as drop, which
/// blocks packets.
fn verdict_to_iptables_target(immediate: AttributeReader<'_>) -> Option<&str> {
    let verdict = find_verdict_attribute(immediate)?;
    match verdict.find_be32(NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Some("ACCEPT"),
        NFT_RETURN | NFT_CONTINUE => Some("RETURN"),
        _ => verdict.find_str(NFTA_VERDICT_CHAIN),
    }
}

/// Returns the interface name that a `cmp` expression matches, in iptables syntax. Returns `None`
/// for a negated match.
fn parse_ifname_match(cmp: AttributeReader<'_>) -> Option<String> {
    let value = cmp.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
    if cmp.find_be32(NFTA_CMP_OP) != Some(NFT_CMP_EQ) {
        return None;
    }

    let name = parse_c_string(value)?;
    // Without a trailing NUL, the kernel compares the name as a prefix.
    let wildcard = if value.contains(&0) { "" } else { "+" };
    Some(format!("{name}{wildcard}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::IptablesSafeBridgeName;

    #[test]
    fn a_rule_that_stops_nothing_is_no_obstacle() {
        let classify = |target| {
            ForwardChainEntry::from_foreign_target(Some(target), ForeignBlockingRule::default())
        };
        for target in ["LOG", "MARK", "ACCEPT", "RETURN", "DOCKER-FORWARD"] {
            assert!(classify(target).is_none(), "{target}");
        }
        for target in ["DROP", "REJECT", "my-chain"] {
            assert!(
                matches!(classify(target), Some(ForwardChainEntry::Foreign(_))),
                "{target}"
            );
        }
    }

    #[test]
    fn a_rule_is_settled_behind_all_that_may_stop_its_packets() {
        let subject = AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new("br0").unwrap());
        let own_rule = || ForwardChainEntry::Own {
            chain: IptablesChainName::Forward,
            handle: 1,
            subject: subject.clone(),
        };
        let foreign_rule = |input: &str| {
            let input = (!input.is_empty()).then(|| input.to_owned());
            let output = None;
            ForwardChainEntry::Foreign(ForeignBlockingRule { input, output })
        };

        for (rules, expected) in [
            (vec![], false),
            (vec![foreign_rule("")], false),
            (vec![own_rule()], true),
            (vec![foreign_rule(""), own_rule()], true),
            (vec![own_rule(), foreign_rule("")], false),
            (vec![own_rule(), foreign_rule("br+")], false),
            (vec![own_rule(), foreign_rule("br0")], false),
            (
                vec![own_rule(), foreign_rule("br01"), foreign_rule("eth+")],
                true,
            ),
            // Only the position of netpipe's first rule counts.
            (vec![own_rule(), foreign_rule(""), own_rule()], false),
        ] {
            assert_eq!(
                is_own_rule_after_blockers(&rules, &subject),
                expected,
                "{rules:?}"
            );
        }

        // The jump to DOCKER-USER must come before netpipe's rule, unless an older release put the
        // rule in DOCKER-USER itself.
        let old_release_rule = ForwardChainEntry::Own {
            chain: IptablesChainName::DockerUser,
            handle: 1,
            subject: subject.clone(),
        };
        assert!(is_own_rule_after_blockers(
            &[old_release_rule, ForwardChainEntry::ToDockerUser],
            &subject
        ));
        assert!(is_own_rule_after_blockers(
            &[ForwardChainEntry::ToDockerUser, own_rule()],
            &subject
        ));
        assert!(!is_own_rule_after_blockers(
            &[own_rule(), ForwardChainEntry::ToDockerUser],
            &subject
        ));
    }
}
