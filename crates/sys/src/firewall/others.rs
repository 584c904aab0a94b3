//! Rules of others: whether they may stop packets that a rule of netpipe's accepts.

use super::route::Direction;
use super::rule::{Backend, Chain, Family, Rule, Subject};
use super::uapi::*;
use crate::netlink::attribute::{Attributes, c_string};

/// How the own chains of Docker and Podman start. They stop packets of the engines' networks, and
/// leave all others to the policy.
const OF_ENGINES: [&str; 2] = ["DOCKER", "NETAVARK"];

/// Targets of iptables after which a packet meets the next rule (iptables-extensions(8)).
const GOING_ON: [&str; 19] = [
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
pub(super) enum Listed {
    /// One of netpipe's. The kernel gives a handle once in a table; legacy rules have none.
    Own {
        chain: Chain,
        handle: u64,
        subject: Subject,
    },
    /// The jump to DOCKER-USER, whose rules come before all others of the list.
    ToDockerUser,
    Other(Foreign),
}

impl Listed {
    /// A rule of somebody else's that ends in that target; none if it lets go on all that is not
    /// an engine's.
    pub(super) fn other(target: Option<&str>, obstacle: Foreign) -> Option<Self> {
        match target {
            Some(name) if name == Chain::DockerUser.as_str() => Some(Self::ToDockerUser),
            Some("ACCEPT" | "RETURN") => None,
            Some(name) if GOING_ON.contains(&name) => None,
            Some(name) if OF_ENGINES.iter().any(|start| name.starts_with(start)) => None,
            _ => Some(Self::Other(obstacle)),
        }
    }
}

/// netpipe's own rules, one entry for each copy.
pub(super) fn owned(rules: Vec<Listed>, family: Family, backend: Backend) -> Vec<Rule> {
    let own = rules.into_iter().filter_map(|rule| match rule {
        Listed::Own { chain, subject, .. } => Some(Rule::new(family, backend, chain, subject)),
        Listed::ToDockerUser | Listed::Other(_) => None,
    });
    own.collect()
}

/// A rule of somebody else's that may stop packets, and the interfaces that it is limited to:
/// as iptables writes them, with a `+` for any end.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Foreign {
    pub(super) input: Option<String>,
    pub(super) output: Option<String>,
}

impl Foreign {
    fn concerns(&self, subject: &Subject) -> bool {
        let (input, output) = (self.input.as_deref(), self.output.as_deref());
        match subject {
            Subject::Bridge(bridge) => {
                covers(input, bridge.as_str()) && covers(output, bridge.as_str())
            }
            Subject::Route(..) => true,
            Subject::Nat(flow) => {
                let pattern = match flow.direction {
                    Direction::From => input,
                    Direction::To => output,
                };
                match flow.link.strip_suffix('*') {
                    Some(start) => {
                        covers(pattern, start)
                            || pattern.is_some_and(|name| name.starts_with(start))
                    }
                    None => covers(pattern, &flow.link),
                }
            }
        }
    }
}

pub(super) fn covers(pattern: Option<&str>, name: &str) -> bool {
    pattern.is_none_or(|pattern| match pattern.strip_suffix('+') {
        Some(start) => name.starts_with(start),
        None => name == pattern,
    })
}

/// Whether there is a rule of netpipe's for this, and no rule of others that it keeps packets
/// from. So it undoes nothing but the policy.
pub(super) fn is_in_position(rules: &[Listed], subject: &Subject) -> bool {
    let mut rules = rules.iter();
    let own = rules.find_map(|rule| match rule {
        Listed::Own {
            chain,
            subject: own,
            ..
        } if own == subject => Some(*chain),
        _ => None,
    });
    let stops = |rule: &Listed| match rule {
        Listed::Own { .. } => false,
        Listed::ToDockerUser => own == Some(Chain::Forward),
        Listed::Other(other) => other.concerns(subject),
    };
    own.is_some() && !rules.any(stops)
}

/// Reads somebody else's rule from the kernel; none if it stops nothing of netpipe's.
pub(super) fn read(rule: Attributes<'_>) -> Option<Listed> {
    let mut found = Foreign::default();
    let (mut loaded, mut target) = (None, None);
    // One that only counts, logs or marks has no verdict.
    let mut decides = false;
    for (kind, element) in rule.inside(NFTA_RULE_EXPRESSIONS)? {
        let element = Attributes(element);
        let (Some(name), Some(data)) = (
            element.string(NFTA_EXPR_NAME),
            element.inside(NFTA_EXPR_DATA),
        ) else {
            continue;
        };
        match name {
            _ if kind != NFTA_LIST_ELEM => {}
            "meta" => loaded = data.be32(NFTA_META_KEY),
            "cmp" => match loaded.take() {
                Some(NFT_META_IIFNAME) => found.input = interface(data),
                Some(NFT_META_OIFNAME) => found.output = interface(data),
                _ => {}
            },
            "immediate" => {
                decides |= verdict_of(data).is_some();
                target = target_of(data);
            }
            "target" => {
                decides = true;
                target = data.string(NFTA_TARGET_NAME);
            }
            "reject" | "queue" | "lookup" => decides = true,
            _ => loaded = None,
        }
    }
    Listed::other(target, found).filter(|_| decides)
}

/// The verdict of an expression; none if it only loads a value.
pub(super) fn verdict_of(immediate: Attributes<'_>) -> Option<Attributes<'_>> {
    immediate
        .inside(NFTA_IMMEDIATE_DATA)?
        .inside(NFTA_DATA_VERDICT)
}

/// A verdict as iptables writes it; none for one that stops packets.
fn target_of(immediate: Attributes<'_>) -> Option<&str> {
    let verdict = verdict_of(immediate)?;
    match verdict.be32(NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Some("ACCEPT"),
        NFT_RETURN | NFT_CONTINUE => Some("RETURN"),
        _ => verdict.string(NFTA_VERDICT_CHAIN),
    }
}

/// The interface that a comparison asks for; none if it asks for any but one.
fn interface(cmp: Attributes<'_>) -> Option<String> {
    let value = cmp.inside(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
    let name = c_string(value).filter(|_| cmp.be32(NFTA_CMP_OP) == Some(NFT_CMP_EQ))?;
    // Without its NUL the name is compared as a prefix.
    let end = if value.contains(&0) { "" } else { "+" };
    Some(format!("{name}{end}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::Bridge;

    #[test]
    fn a_rule_that_stops_nothing_is_no_obstacle() {
        let read = |target| Listed::other(Some(target), Foreign::default());
        for target in ["LOG", "MARK", "ACCEPT", "RETURN", "DOCKER-FORWARD"] {
            assert!(read(target).is_none(), "{target}");
        }
        for target in ["DROP", "REJECT", "my-chain"] {
            assert!(matches!(read(target), Some(Listed::Other(_))), "{target}");
        }
    }

    #[test]
    fn a_rule_is_settled_behind_all_that_may_stop_its_packets() {
        let subject = Subject::Bridge(Bridge::new("br0").unwrap());
        let own = || Listed::Own {
            chain: Chain::Forward,
            handle: 1,
            subject: subject.clone(),
        };
        let other = |input: &str| {
            let input = (!input.is_empty()).then(|| input.to_owned());
            let output = None;
            Listed::Other(Foreign { input, output })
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
            assert_eq!(is_in_position(&rules, &subject), in_position, "{rules:?}");
        }
        // DOCKER-USER is called before, or a rule of an earlier netpipe is in it.
        let earlier = Listed::Own {
            chain: Chain::DockerUser,
            handle: 1,
            subject: subject.clone(),
        };
        assert!(is_in_position(&[earlier, Listed::ToDockerUser], &subject));
        assert!(is_in_position(&[Listed::ToDockerUser, own()], &subject));
        assert!(!is_in_position(&[own(), Listed::ToDockerUser], &subject));
    }
}
