//! Rules for a subnet behind NAT: a bridge's, or that of the uplinks of tenants.

use ipnetwork::IpNetwork;

use super::bridge::Bridge;
use super::route::{Direction, Subnet};
use netpipe_base::Result;

/// Forwarded packets that come from a subnet through its link, or go there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NatFlow {
    /// A `*` at the end stands for any end.
    pub link: String,
    pub subnet: IpNetwork,
    pub direction: Direction,
}

impl NatFlow {
    /// One whose link and subnet iptables reads, and lists, as they are meant.
    pub(super) fn checked(link: &str, subnet: IpNetwork, direction: Direction) -> Result<Self> {
        Bridge::new(link.strip_suffix('*').unwrap_or(link))?;
        Ok(Self {
            link: link.to_owned(),
            subnet: Subnet::new(subnet)?.get(),
            direction,
        })
    }

    pub(super) fn mark(&self) -> String {
        format!("netpipe:nat:{}", self.subnet)
    }

    pub(super) fn condition(&self) -> Vec<String> {
        let link = match self.link.strip_suffix('*') {
            Some(start) => format!("{start}+"),
            None => self.link.clone(),
        };
        vec![
            self.direction.option().to_owned(),
            self.subnet.to_string(),
            self.direction.link_option().to_owned(),
            link,
        ]
    }
}
