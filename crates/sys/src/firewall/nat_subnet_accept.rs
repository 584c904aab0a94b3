//! Describes the accept rules that let a NAT subnet's traffic through a FORWARD policy of DROP.
//!
//! A rule names the link as well as the subnet, so that it does not accept a forged source address
//! on another link. The link can be a pattern such as `npr*`, which stands for all uplinks.

use ipnetwork::IpNetwork;

use super::bridge_name::IptablesSafeBridgeName;
use super::route_accept::{MatchDirection, RuleSubnet};
use netpipe_base::Result;

/// Matches forwarded packets that come from a subnet through its link, or go to the subnet through
/// that link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubnetTrafficMatch {
    /// The link name. A trailing `*` matches any suffix.
    pub link: String,
    pub subnet: IpNetwork,
    pub direction: MatchDirection,
}

impl SubnetTrafficMatch {
    /// Creates a match, after checking that iptables will read and list the link name and subnet as
    /// intended.
    pub(super) fn try_new(
        link: &str,
        subnet: IpNetwork,
        direction: MatchDirection,
    ) -> Result<Self> {
        // Any link's name has the same restrictions as a bridge's, so reuse that check.
        IptablesSafeBridgeName::new(link.strip_suffix('*').unwrap_or(link))?;
        Ok(Self { link: link.to_owned(), subnet: RuleSubnet::new(subnet)?.get(), direction })
    }

    pub(super) fn owner_comment(&self) -> String {
        format!("netpipe:nat:{}", self.subnet)
    }

    pub(super) fn iptables_match_args(&self) -> Vec<String> {
        // iptables writes the wildcard as `+`.
        let link = match self.link.strip_suffix('*') {
            Some(prefix) => format!("{prefix}+"),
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
