//! The rules netpipe adds, as values: where they sit, for whom, and their marks.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::bridge::Bridge;
use super::nat::NatFlow;
use super::route::{Direction, RouteRule, Subnet};
use super::uapi::{NFPROTO_IPV4, NFPROTO_IPV6};
use crate::link::NfCall;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4: `table ip filter`, `iptables`.
    V4,
    /// IPv6: `table ip6 filter`, `ip6tables`.
    V6,
}

impl Family {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    pub(super) fn nfproto(self) -> u8 {
        match self {
            Self::V4 => NFPROTO_IPV4,
            Self::V6 => NFPROTO_IPV6,
        }
    }

    pub(super) fn is_called(self, own: NfCall) -> bool {
        match self {
            Self::V4 => own.v4,
            Self::V6 => own.v6,
        }
    }

    pub(super) fn program(self) -> &'static str {
        match self {
            Self::V4 => "iptables",
            Self::V6 => "ip6tables",
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// Which of the kernel's two packet filters holds a rule. Both can be active at once,
/// and then a packet needs an accept from each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// nf_tables: `nft`, and `iptables` of the nft flavour.
    Nft,
    Legacy,
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nft => "nf_tables",
            Self::Legacy => "legacy",
        })
    }
}

/// The table a rule sits in. A type, not a string: rules are read back from records,
/// and what a record says must never become another table or a program's option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Table {
    /// `filter`, iptables' default table.
    Filter,
}

impl Table {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Filter => "filter",
        }
    }
}

/// The chain a rule sits in; see [`Table`] for why it is a type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Chain {
    /// The chain Docker keeps for its user's rules and never flushes. Earlier netpipes put
    /// their rules there.
    #[serde(rename = "DOCKER-USER")]
    DockerUser,
    #[serde(rename = "FORWARD")]
    Forward,
}

impl Chain {
    /// In the order in which a packet meets their rules.
    pub const ALL: [Self; 2] = [Self::DockerUser, Self::Forward];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::DockerUser => "DOCKER-USER",
            Self::Forward => "FORWARD",
        }
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|chain| chain.as_str() == name)
    }
}

/// One rule that accepts traffic from a bridge to itself, in one filter of one family.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BridgeRule {
    pub family: Family,
    pub backend: Backend,
    pub table: Table,
    pub chain: Chain,
    pub bridge: Bridge,
}

impl fmt::Display for BridgeRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Rule::from(self).fmt(f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Bridge(Bridge),
    Route(Subnet, Direction),
    Nat(NatFlow),
}

impl Subject {
    pub(super) fn mark(&self) -> String {
        match self {
            Self::Bridge(bridge) => bridge.mark(),
            Self::Route(subnet, _) => subnet.mark(),
            Self::Nat(flow) => flow.mark(),
        }
    }

    /// The condition in the order in which `iptables -S` prints it.
    fn condition(&self) -> Vec<String> {
        match self {
            Self::Bridge(bridge) => {
                let bridge = bridge.as_str();
                ["-i", bridge, "-o", bridge].map(str::to_owned).to_vec()
            }
            Self::Route(subnet, direction) => {
                vec![direction.option().to_owned(), subnet.to_string()]
            }
            Self::Nat(flow) => flow.condition(),
        }
    }
}

/// Any rule of netpipe's.
///
/// `Display` writes the `iptables` command that adds the same rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    pub family: Family,
    pub backend: Backend,
    pub table: Table,
    pub chain: Chain,
    pub subject: Subject,
}

impl Rule {
    pub(super) fn new(family: Family, backend: Backend, chain: Chain, subject: Subject) -> Self {
        Self {
            family,
            backend,
            table: Table::Filter,
            chain,
            subject,
        }
    }

    pub(super) fn is_for_the_same(&self, other: &Self) -> bool {
        let key = |rule: &Self| (rule.family, rule.backend);
        key(self) == key(other) && self.subject == other.subject
    }

    /// The arguments that follow `-I CHAIN`, `-D CHAIN` or `-A CHAIN`, in the order in
    /// which `iptables -S` prints them; `mark` is the comment as it is written there.
    pub(super) fn matches(&self, mark: &str) -> Vec<String> {
        let mut words = self.subject.condition();
        words.extend(["-m", "comment", "--comment", mark, "-j", "ACCEPT"].map(str::to_owned));
        words
    }
}

impl From<&Self> for Rule {
    fn from(rule: &Self) -> Self {
        rule.clone()
    }
}

impl From<&BridgeRule> for Rule {
    fn from(rule: &BridgeRule) -> Self {
        let subject = Subject::Bridge(rule.bridge.clone());
        Self::new(rule.family, rule.backend, rule.chain, subject)
    }
}

impl From<&RouteRule> for Rule {
    fn from(rule: &RouteRule) -> Self {
        let subject = Subject::Route(rule.subnet, rule.direction);
        Self::new(rule.family, rule.backend, rule.chain, subject)
    }
}

impl Rule {
    pub(super) fn into_bridge_rule(self) -> Option<BridgeRule> {
        let Subject::Bridge(bridge) = self.subject else {
            return None;
        };
        Some(BridgeRule {
            family: self.family,
            backend: self.backend,
            table: self.table,
            chain: self.chain,
            bridge,
        })
    }

    pub(super) fn into_route_rule(self) -> Option<RouteRule> {
        let Subject::Route(subnet, direction) = self.subject else {
            return None;
        };
        Some(RouteRule {
            family: self.family,
            backend: self.backend,
            table: self.table,
            chain: self.chain,
            subnet,
            direction,
        })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flavour = match self.backend {
            Backend::Nft => "",
            Backend::Legacy => "-legacy",
        };
        let (program, chain) = (self.family.program(), self.chain.as_str());
        let matches = self.matches(&self.subject.mark()).join(" ");
        write!(f, "{program}{flavour} -A {chain} {matches}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(family: Family, backend: Backend, chain: Chain) -> BridgeRule {
        let bridge = Bridge::new("br0").unwrap();
        BridgeRule {
            family,
            backend,
            table: Table::Filter,
            chain,
            bridge,
        }
    }

    #[test]
    fn shows_the_command_it_equals() {
        let nft = rule(Family::V4, Backend::Nft, Chain::DockerUser);
        assert_eq!(
            nft.to_string(),
            "iptables -A DOCKER-USER -i br0 -o br0 -m comment --comment netpipe:br0 -j ACCEPT"
        );
        let legacy = rule(Family::V6, Backend::Legacy, Chain::Forward);
        assert!(
            legacy
                .to_string()
                .starts_with("ip6tables-legacy -A FORWARD -i br0 ")
        );
    }

    #[test]
    fn a_record_cannot_smuggle_an_option_in() {
        let good = rule(Family::V6, Backend::Nft, Chain::DockerUser);
        let json = serde_json::to_string(&good).unwrap();
        assert_eq!(
            json,
            r#"{"family":"v6","backend":"nft","table":"filter","chain":"DOCKER-USER","bridge":"br0"}"#
        );
        assert_eq!(serde_json::from_str::<BridgeRule>(&json).unwrap(), good);
        for (from, to) in [
            ("DOCKER-USER", "--modprobe=/tmp/x"),
            ("br0", "-j"),
            ("filter", "nat"),
        ] {
            assert!(serde_json::from_str::<BridgeRule>(&json.replace(from, to)).is_err());
        }
    }
}
