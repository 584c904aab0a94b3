//! Types that describe netpipe's FORWARD accept rules, which let its traffic past Docker's DROP
//! policy. A rule's *subject* is the traffic that it accepts, and its comment is its owner mark.
//!
//! Some of these types are read back from records to build an `iptables` command line. Tables and
//! chains are enums instead of strings, so that a record cannot inject an option.

use std::fmt;
use std::net::IpAddr;

use netpipe_base::command;
use serde::{Deserialize, Serialize};

use super::bridge_name::IptablesSafeBridgeName;
use super::nat_subnet_accept::SubnetTrafficMatch;
use super::route_accept::{MatchDirection, RouteAcceptRule, RuleSubnet};
use super::uapi::{NFPROTO_IPV4, NFPROTO_IPV6};
use crate::link::BridgeNfCallFlags;

/// Any of netpipe's accept rules: for a bridge, a route or a NAT subnet.
///
/// `Display` writes the `iptables` command that adds the same rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardAcceptRule {
    pub family: IpFamily,
    pub backend: FirewallBackend,
    pub table: IptablesFilterTable,
    pub chain: IptablesChainName,
    pub subject: AcceptRuleMatch,
}

impl ForwardAcceptRule {
    pub(super) fn new(
        family: IpFamily,
        backend: FirewallBackend,
        chain: IptablesChainName,
        subject: AcceptRuleMatch,
    ) -> Self {
        Self { family, backend, table: IptablesFilterTable::Filter, chain, subject }
    }

    /// Returns whether both rules accept the same packets in the same backend. Their chains may
    /// differ.
    pub(super) fn accepts_same_traffic(&self, other: &Self) -> bool {
        self.family == other.family
            && self.backend == other.backend
            && self.subject == other.subject
    }

    /// Returns the iptables arguments that follow `-I CHAIN`, `-D CHAIN` or `-A CHAIN`, in the
    /// order in which `iptables -S` prints them. `mark` is used verbatim as the comment.
    pub(super) fn iptables_args(&self, mark: &str) -> Vec<String> {
        let mut args = self.subject.iptables_match_args();
        args.extend(["-m", "comment", "--comment", mark, "-j", "ACCEPT"].map(str::to_owned));
        args
    }
}

impl ForwardAcceptRule {
    pub(super) fn into_bridge_accept_rule_if_any(self) -> Option<BridgeAcceptRule> {
        let AcceptRuleMatch::Bridge(bridge) = self.subject else {
            return None;
        };
        Some(BridgeAcceptRule {
            family: self.family,
            backend: self.backend,
            table: self.table,
            chain: self.chain,
            bridge,
        })
    }

    pub(super) fn into_route_accept_rule_if_any(self) -> Option<RouteAcceptRule> {
        let AcceptRuleMatch::Route(subnet, direction) = self.subject else {
            return None;
        };
        Some(RouteAcceptRule {
            family: self.family,
            backend: self.backend,
            table: self.table,
            chain: self.chain,
            subnet,
            direction,
        })
    }
}

impl From<&Self> for ForwardAcceptRule {
    fn from(rule: &Self) -> Self {
        rule.clone()
    }
}

impl From<&BridgeAcceptRule> for ForwardAcceptRule {
    fn from(rule: &BridgeAcceptRule) -> Self {
        let subject = AcceptRuleMatch::Bridge(rule.bridge.clone());
        Self::new(rule.family, rule.backend, rule.chain, subject)
    }
}

impl From<&RouteAcceptRule> for ForwardAcceptRule {
    fn from(rule: &RouteAcceptRule) -> Self {
        let subject = AcceptRuleMatch::Route(rule.subnet, rule.direction);
        Self::new(rule.family, rule.backend, rule.chain, subject)
    }
}

impl fmt::Display for ForwardAcceptRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flavour = match self.backend {
            FirewallBackend::Nft => "",
            FirewallBackend::Legacy => "-legacy",
        };
        let program = self.family.iptables_program();
        let chain = self.chain.as_str();
        let matches = self.iptables_args(&self.subject.owner_comment());
        let command = command!(format!("{program}{flavour}"), "-A", chain, ..matches);
        fmt::Display::fmt(&command, f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AcceptRuleMatch {
    /// Traffic between two ports of the bridge.
    Bridge(IptablesSafeBridgeName),
    /// Traffic from or to a route's subnet.
    Route(RuleSubnet, MatchDirection),
    /// Traffic from or to a NAT subnet, through its link.
    Nat(SubnetTrafficMatch),
}

impl AcceptRuleMatch {
    pub(super) fn owner_comment(&self) -> String {
        match self {
            Self::Bridge(bridge) => bridge.owner_comment(),
            Self::Route(subnet, _) => subnet.owner_comment(),
            Self::Nat(flow) => flow.owner_comment(),
        }
    }

    /// Returns the iptables arguments that match this traffic, in the order in which `iptables -S`
    /// prints them.
    fn iptables_match_args(&self) -> Vec<String> {
        match self {
            Self::Bridge(bridge) => {
                let bridge = bridge.as_str();
                ["-i", bridge, "-o", bridge].map(str::to_owned).to_vec()
            }
            Self::Route(subnet, direction) => {
                vec![direction.iptables_address_flag().to_owned(), subnet.to_string()]
            }
            Self::Nat(flow) => flow.iptables_match_args(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub fn from_is_ipv6(is_ipv6: bool) -> Self {
        if is_ipv6 { Self::V6 } else { Self::V4 }
    }

    pub fn from_ip(address: IpAddr) -> Self {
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

    pub(super) fn is_bridge_nf_call_enabled(self, bridge_flags: BridgeNfCallFlags) -> bool {
        match self {
            Self::V4 => bridge_flags.v4,
            Self::V6 => bridge_flags.v6,
        }
    }

    pub(super) fn iptables_program(self) -> &'static str {
        match self {
            Self::V4 => "iptables",
            Self::V6 => "ip6tables",
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// Which of the kernel's two packet filters contains a rule. Both can be active at once, and a
/// packet must then be accepted by each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FirewallBackend {
    /// nf_tables, which `nft` and `iptables-nft` configure.
    Nft,
    /// The older x_tables interface, which `iptables-legacy` configures.
    Legacy,
}

impl fmt::Display for FirewallBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nft => "nf_tables",
            Self::Legacy => "legacy",
        })
    }
}

/// The iptables table that contains a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IptablesFilterTable {
    Filter,
}

impl IptablesFilterTable {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Filter => "filter",
        }
    }
}

/// The iptables chain that contains a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IptablesChainName {
    /// The chain that Docker reserves for user rules, and never flushes. netpipe adds no rules to
    /// it, but removes its own.
    #[serde(rename = "DOCKER-USER")]
    DockerUser,
    #[serde(rename = "FORWARD")]
    Forward,
}

impl IptablesChainName {
    /// All chains, in the order in which a packet traverses them.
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

/// A rule that accepts traffic between the ports of one bridge, for one IP family and firewall
/// backend. Unlike `ForwardAcceptRule`, it can be serialised into a record.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BridgeAcceptRule {
    pub family: IpFamily,
    pub backend: FirewallBackend,
    pub table: IptablesFilterTable,
    pub chain: IptablesChainName,
    pub bridge: IptablesSafeBridgeName,
}

impl fmt::Display for BridgeAcceptRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ForwardAcceptRule::from(self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_bridge_rule(
        family: IpFamily,
        backend: FirewallBackend,
        chain: IptablesChainName,
    ) -> BridgeAcceptRule {
        let bridge = IptablesSafeBridgeName::new("br0").unwrap();
        BridgeAcceptRule { family, backend, table: IptablesFilterTable::Filter, chain, bridge }
    }

    #[test]
    fn shows_the_command_it_equals() {
        let nft =
            sample_bridge_rule(IpFamily::V4, FirewallBackend::Nft, IptablesChainName::DockerUser);
        assert_eq!(
            nft.to_string(),
            "iptables -A DOCKER-USER -i br0 -o br0 -m comment --comment netpipe:br0 -j ACCEPT"
        );

        let legacy =
            sample_bridge_rule(IpFamily::V6, FirewallBackend::Legacy, IptablesChainName::Forward);
        assert!(legacy.to_string().starts_with("ip6tables-legacy -A FORWARD -i br0 "));
    }

    #[test]
    fn a_record_cannot_smuggle_an_option_in() {
        let rule =
            sample_bridge_rule(IpFamily::V6, FirewallBackend::Nft, IptablesChainName::DockerUser);

        let json = serde_json::to_string(&rule).unwrap();
        assert_eq!(
            json,
            r#"{"family":"v6","backend":"nft","table":"filter","chain":"DOCKER-USER","bridge":"br0"}"#
        );
        assert_eq!(serde_json::from_str::<BridgeAcceptRule>(&json).unwrap(), rule);

        for (from, to) in [("DOCKER-USER", "--modprobe=/tmp/x"), ("br0", "-j"), ("filter", "nat")] {
            assert!(serde_json::from_str::<BridgeAcceptRule>(&json.replace(from, to)).is_err());
        }
    }
}
