//! Rules for the subnet of a route to another host's containers.

use std::fmt;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::rule::{Backend, Chain, Family, Rule, Table};
use super::term::End;
use netpipe_base::{Error, Result};

const MARK_PREFIX: &str = "netpipe:route:";

/// A subnet without host bits that is not everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "IpNetwork")]
pub struct Subnet(IpNetwork);

impl Subnet {
    /// Checks a subnet.
    pub fn new(subnet: IpNetwork) -> Result<Self> {
        if subnet.prefix() == 0 || subnet.ip() != subnet.network() {
            let what = format!("`{subnet}` is not a subnet that a firewall rule can be for");
            return Err(Error::usage(what));
        }
        Ok(Self(subnet))
    }

    pub fn get(&self) -> IpNetwork {
        self.0
    }

    pub fn mark(&self) -> String {
        format!("{MARK_PREFIX}{}", self.0)
    }

    pub fn family(&self) -> Family {
        Family::of(self.0.ip())
    }
}

impl TryFrom<IpNetwork> for Subnet {
    type Error = Error;

    fn try_from(subnet: IpNetwork) -> Result<Self> {
        Self::new(subnet)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    From,
    To,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::From, Self::To];

    pub(super) fn option(self) -> &'static str {
        match self {
            Self::From => "-s",
            Self::To => "-d",
        }
    }

    pub(super) fn link_option(self) -> &'static str {
        match self {
            Self::From => "-i",
            Self::To => "-o",
        }
    }

    pub(super) fn end(self) -> End {
        match self {
            Self::From => End::Source,
            Self::To => End::Destination,
        }
    }
}

/// One rule that accepts forwarded packets from or to a subnet, in one filter of its family.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteRule {
    pub family: Family,
    pub backend: Backend,
    pub table: Table,
    pub chain: Chain,
    pub subnet: Subnet,
    pub direction: Direction,
}

impl fmt::Display for RouteRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Rule::from(self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::{Direction, RouteRule, Subnet};
    use crate::firewall::{Backend, Chain, Table};

    #[test]
    fn shows_the_command_it_equals_and_a_record_smuggles_nothing_in() {
        let subnet = Subnet::new("10.2.0.0/24".parse().unwrap()).unwrap();
        let rule = RouteRule {
            family: subnet.family(),
            backend: Backend::Nft,
            table: Table::Filter,
            chain: Chain::DockerUser,
            subnet,
            direction: Direction::From,
        };
        assert_eq!(
            rule.to_string(),
            "iptables -A DOCKER-USER -s 10.2.0.0/24 -m comment --comment \
             netpipe:route:10.2.0.0/24 -j ACCEPT"
        );
        let json = serde_json::to_string(&rule).unwrap();
        assert_eq!(serde_json::from_str::<RouteRule>(&json).unwrap(), rule);
        for (from, to) in [
            ("10.2.0.0/24", "-j"),
            ("10.2.0.0/24", "0.0.0.0/0"),
            ("filter", "nat"),
        ] {
            assert!(serde_json::from_str::<RouteRule>(&json.replace(from, to)).is_err());
        }
    }
}
