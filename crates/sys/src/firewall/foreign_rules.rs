//! Decides whether other programs' firewall rules may block the packets that a netpipe rule
//! accepts.
//!
//! netpipe's rule must override only the chain's DROP policy, so it is moved behind any such rule.
//! The test errs on the side of moving: it looks at just the interfaces and the target of a foreign
//! rule, and assumes that any other condition may match.
//!
//! An interface wildcard is `+` in a foreign rule's pattern, as in iptables, and `*` in netpipe's
//! link names, as in nftables.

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
    pub(super) fn classify_foreign_rule_by_target(
        target: Option<&str>,
        blocking_rule: ForeignBlockingRule,
    ) -> Option<Self> {
        let is_engine_chain =
            |name: &str| ENGINE_CHAIN_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        // The order matters: `DOCKER-USER` has the prefix of an engine's chain, but holds the
        // administrator's rules. Whatever is not known to be harmless, such as `DROP` or a user's
        // own chain, may block.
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
    /// Returns whether this rule could match some packet of `subject`, judging only by the rule's
    /// interfaces.
    fn may_match_traffic(&self, subject: &AcceptRuleMatch) -> bool {
        let input = self.input.as_deref();
        let output = self.output.as_deref();
        match subject {
            // A bridge's packets come in and go out through the bridge, so both of the foreign
            // rule's interfaces must fit it.
            AcceptRuleMatch::Bridge(bridge) => {
                matches_ifname_pattern(input, bridge.as_str())
                    && matches_ifname_pattern(output, bridge.as_str())
            }
            // A route's accept rule names no interface, so its packets may use whichever ones the
            // foreign rule names.
            AcceptRuleMatch::Route(..) => true,
            // netpipe's rule for a NAT subnet names a link on one side, and just that side is
            // compared.
            AcceptRuleMatch::Nat(flow) => {
                let pattern = match flow.direction {
                    MatchDirection::From => input,
                    MatchDirection::To => output,
                };
                ifname_patterns_overlap(pattern, &flow.link)
            }
        }
    }
}

/// Returns whether some interface name matches both `foreign_pattern`, in iptables syntax, and
/// `netpipe_pattern`, which may end in `*`.
fn ifname_patterns_overlap(foreign_pattern: Option<&str>, netpipe_pattern: &str) -> bool {
    let Some(prefix) = netpipe_pattern.strip_suffix('*') else {
        return matches_ifname_pattern(foreign_pattern, netpipe_pattern);
    };
    // For netpipe's `npr*`, the foreign pattern may be as wide or wider, like `np+`, or narrower,
    // like `npr1`.
    matches_ifname_pattern(foreign_pattern, prefix)
        || foreign_pattern.is_some_and(|name| name.starts_with(prefix))
}

/// Returns whether the interface `name` matches an iptables `pattern`. `None` matches any name.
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
    for (position, rule) in rules.iter().enumerate() {
        if let ForwardChainEntry::Own { chain, subject: own_subject, .. } = rule
            && own_subject == subject
        {
            let later_rules = &rules[position + 1..];
            return !later_rules
                .iter()
                .any(|later| is_blocker_shadowed_by_own_accept(later, *chain, subject));
        }
    }
    false
}

/// Returns whether `later` might block `subject`, but is bypassed by netpipe's earlier rule in
/// `own_chain`.
fn is_blocker_shadowed_by_own_accept(
    later: &ForwardChainEntry,
    own_chain: IptablesChainName,
    subject: &AcceptRuleMatch,
) -> bool {
    match later {
        ForwardChainEntry::Own { .. } => false,
        // If netpipe's rule is in FORWARD, before the jump to DOCKER-USER, it bypasses that whole
        // chain. If the rule is in DOCKER-USER, packets reach it through the jump, so the jump is
        // not bypassed.
        ForwardChainEntry::ToDockerUser => own_chain == IptablesChainName::Forward,
        ForwardChainEntry::Foreign(foreign_rule) => foreign_rule.may_match_traffic(subject),
    }
}

/// Parses another program's nf_tables rule. Returns `None` if the rule blocks nothing, or only
/// packets of a container engine's networks.
pub(super) fn parse_rule_if_it_may_block(rule: AttributeReader<'_>) -> Option<ForwardChainEntry> {
    let mut parser = ForeignRuleParser::default();
    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        let element = AttributeReader(element);
        if kind == NFTA_LIST_ELEM
            && let Some(name) = element.find_str(NFTA_EXPR_NAME)
            && let Some(data) = element.find_nested(NFTA_EXPR_DATA)
        {
            parser.record_expression_ifname_or_verdict(name, data);
        }
    }

    if !parser.has_verdict {
        return None;
    }
    ForwardChainEntry::classify_foreign_rule_by_target(parser.iptables_target, parser.interfaces)
}

#[derive(Default)]
struct ForeignRuleParser<'a> {
    interfaces: ForeignBlockingRule,
    /// What a `meta` expression has loaded for the next comparison.
    loaded_meta_key: Option<u32>,
    /// Whether the rule has a verdict or an iptables target, or an expression that may block, such
    /// as `reject`. False for a rule that only counts packets.
    has_verdict: bool,
    /// The verdict as an iptables target. A verdict without one, such as drop, counts as blocking.
    iptables_target: Option<&'a str>,
}

impl<'a> ForeignRuleParser<'a> {
    /// Notes what one of the rule's expressions says about its interfaces or its verdict. Other
    /// conditions are ignored, as if they matched.
    fn record_expression_ifname_or_verdict(&mut self, name: &str, data: AttributeReader<'a>) {
        match name {
            "meta" => self.loaded_meta_key = data.find_be32(NFTA_META_KEY),
            "cmp" => match self.loaded_meta_key.take() {
                Some(NFT_META_IIFNAME) => self.interfaces.input = parse_ifname_match(data),
                Some(NFT_META_OIFNAME) => self.interfaces.output = parse_ifname_match(data),
                _ => {}
            },
            "immediate" => {
                self.has_verdict |= find_verdict_attribute(data).is_some();
                self.iptables_target = verdict_to_iptables_target(data);
            }
            // A `target` expression wraps an iptables target that nf_tables has no verdict for,
            // such as `LOG` or `REJECT`.
            "target" => {
                self.has_verdict = true;
                self.iptables_target = data.find_str(NFTA_TARGET_NAME);
            }
            // A lookup may be a verdict map, so assume that it can block.
            "reject" | "queue" | "lookup" => self.has_verdict = true,
            _ => self.loaded_meta_key = None,
        }
    }
}

/// Returns the verdict of an `immediate` expression, or `None` if the expression only loads a
/// value.
pub(super) fn find_verdict_attribute(
    immediate: AttributeReader<'_>,
) -> Option<AttributeReader<'_>> {
    immediate.find_nested(NFTA_IMMEDIATE_DATA)?.find_nested(NFTA_DATA_VERDICT)
}

/// Converts a verdict to its iptables target name. Returns `None` for a verdict such as drop, which
/// blocks packets.
fn verdict_to_iptables_target(immediate: AttributeReader<'_>) -> Option<&str> {
    let verdict = find_verdict_attribute(immediate)?;
    match verdict.find_be32(NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Some("ACCEPT"),
        NFT_RETURN | NFT_CONTINUE => Some("RETURN"),
        // A jump or goto names a chain, which serves as the target. A drop names none.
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
            ForwardChainEntry::classify_foreign_rule_by_target(
                Some(target),
                ForeignBlockingRule::default(),
            )
        };
        for target in ["LOG", "MARK", "ACCEPT", "RETURN", "DOCKER-FORWARD"] {
            assert!(classify(target).is_none(), "{target}");
        }
        for target in ["DROP", "REJECT", "my-chain"] {
            assert!(matches!(classify(target), Some(ForwardChainEntry::Foreign(_))), "{target}");
        }
    }

    #[test]
    fn own_rule_is_well_placed_only_after_every_possible_blocker() {
        let subject = AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new("br0").unwrap());
        let own_rule = || ForwardChainEntry::Own {
            chain: IptablesChainName::Forward,
            handle: 1,
            subject: subject.clone(),
        };
        let any_input = "";
        let foreign_rule = |input: &str| {
            let input = (!input.is_empty()).then(|| input.to_owned());
            let output = None;
            ForwardChainEntry::Foreign(ForeignBlockingRule { input, output })
        };

        for (rules, expected) in [
            (vec![], false),
            (vec![foreign_rule(any_input)], false),
            (vec![own_rule()], true),
            (vec![foreign_rule(any_input), own_rule()], true),
            (vec![own_rule(), foreign_rule(any_input)], false),
            (vec![own_rule(), foreign_rule("br+")], false),
            (vec![own_rule(), foreign_rule("br0")], false),
            (vec![own_rule(), foreign_rule("br01"), foreign_rule("eth+")], true),
            // Only the position of netpipe's first rule counts.
            (vec![own_rule(), foreign_rule(any_input), own_rule()], false),
        ] {
            assert_eq!(is_own_rule_after_blockers(&rules, &subject), expected, "{rules:?}");
        }

        // The jump to DOCKER-USER must come before netpipe's rule, unless that rule is in
        // DOCKER-USER itself.
        let rule_in_docker_user = ForwardChainEntry::Own {
            chain: IptablesChainName::DockerUser,
            handle: 1,
            subject: subject.clone(),
        };
        assert!(is_own_rule_after_blockers(
            &[rule_in_docker_user, ForwardChainEntry::ToDockerUser],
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
