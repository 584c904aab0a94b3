//! Describes the accept rules for the subnet of a route to another host's containers.
//!
//! The host forwards these packets, which Docker's FORWARD policy of DROP would stop. A rule for a
//! /0 would accept all forwarded traffic, so `RuleSubnet` refuses one, also in a record.

use std::fmt;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::accept_rule::{
    FirewallBackend, ForwardAcceptRule, IpFamily, IptablesChainName, IptablesFilterTable,
};
use super::nft_expr::PacketSide;
use netpipe_base::{Error, Result};

const RULE_COMMENT_PREFIX: &str = "netpipe:route:";

/// A subnet that is valid in a firewall rule: it has no host bits, and is not a /0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "IpNetwork")]
pub struct RuleSubnet(IpNetwork);

impl RuleSubnet {
    pub fn new(subnet: IpNetwork) -> Result<Self> {
        if subnet.prefix() == 0 || subnet.ip() != subnet.network() {
            let message = format!("`{subnet}` is not a subnet that a firewall rule can be for");
            return Err(Error::usage(message));
        }
        Ok(Self(subnet))
    }

    pub fn get(&self) -> IpNetwork {
        self.0
    }

    pub fn owner_comment(&self) -> String {
        format!("{RULE_COMMENT_PREFIX}{}", self.0)
    }

    pub fn family(&self) -> IpFamily {
        IpFamily::from_ip(self.0.ip())
    }
}

impl TryFrom<IpNetwork> for RuleSubnet {
    type Error = Error;

    fn try_from(subnet: IpNetwork) -> Result<Self> {
        Self::new(subnet)
    }
}

impl fmt::Display for RuleSubnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether a rule matches the packets that come from a subnet or link, or those that go to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MatchDirection {
    From,
    To,
}

impl MatchDirection {
    pub const BOTH: [Self; 2] = [Self::From, Self::To];

    pub(super) fn iptables_address_flag(self) -> &'static str {
        match self {
            Self::From => "-s",
            Self::To => "-d",
        }
    }

    pub(super) fn iptables_interface_flag(self) -> &'static str {
        match self {
            Self::From => "-i",
            Self::To => "-o",
        }
    }

    pub(super) fn packet_side(self) -> PacketSide {
        match self {
            Self::From => PacketSide::Source,
            Self::To => PacketSide::Destination,
        }
    }
}

/// A rule that accepts forwarded packets from or to a subnet, in one firewall backend.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteAcceptRule {
    pub family: IpFamily,
    pub backend: FirewallBackend,
    pub table: IptablesFilterTable,
    pub chain: IptablesChainName,
    pub subnet: RuleSubnet,
    pub direction: MatchDirection,
}

impl fmt::Display for RouteAcceptRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ForwardAcceptRule::from(self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::{MatchDirection, RouteAcceptRule, RuleSubnet};
    use crate::firewall::{FirewallBackend, IptablesChainName, IptablesFilterTable};

    #[test]
    fn shows_the_command_it_equals_and_a_record_smuggles_nothing_in() {
        let subnet = RuleSubnet::new("10.2.0.0/24".parse().unwrap()).unwrap();
        let rule = RouteAcceptRule {
            family: subnet.family(),
            backend: FirewallBackend::Nft,
            table: IptablesFilterTable::Filter,
            chain: IptablesChainName::DockerUser,
            subnet,
            direction: MatchDirection::From,
        };

        assert_eq!(
            rule.to_string(),
            "iptables -A DOCKER-USER -s 10.2.0.0/24 -m comment --comment \
             netpipe:route:10.2.0.0/24 -j ACCEPT"
        );

        let json = serde_json::to_string(&rule).unwrap();
        assert_eq!(serde_json::from_str::<RouteAcceptRule>(&json).unwrap(), rule);

        for (from, to) in [("10.2.0.0/24", "-j"), ("10.2.0.0/24", "0.0.0.0/0"), ("filter", "nat")] {
            assert!(serde_json::from_str::<RouteAcceptRule>(&json.replace(from, to)).is_err());
        }
    }
}
