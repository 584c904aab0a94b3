//! Rules for a subnet behind NAT: a bridge's, or that of the uplinks of tenants.

use ipnetwork::IpNetwork;

use super::bridge_name::IptablesSafeBridgeName;
use super::route_accept::{MatchDirection, RuleSubnet};
use netpipe_base::Result;

/// Forwarded packets that come from a subnet through its link, or go there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkAndSubnetMatch {
    /// A `*` at the end stands for any end.
    pub link: String,
    pub subnet: IpNetwork,
    pub direction: MatchDirection,
}

impl LinkAndSubnetMatch {
    /// One whose link and subnet iptables reads, and lists, as they are meant.
    pub(super) fn try_new(
        link: &str,
        subnet: IpNetwork,
        direction: MatchDirection,
    ) -> Result<Self> {
        IptablesSafeBridgeName::new(link.strip_suffix('*').unwrap_or(link))?;
        Ok(Self {
            link: link.to_owned(),
            subnet: RuleSubnet::new(subnet)?.get(),
            direction,
        })
    }

    pub(super) fn owner_comment(&self) -> String {
        format!("netpipe:nat:{}", self.subnet)
    }

    pub(super) fn iptables_match_args(&self) -> Vec<String> {
        let link = match self.link.strip_suffix('*') {
            Some(start) => format!("{start}+"),
            None => self.link.clone(),
        };
        vec![
            self.direction.iptables_address_flag().to_owned(),
            self.subnet.to_string(),
            self.direction.iptables_interface_flag().to_owned(),
            link,
        ]
    }
}
