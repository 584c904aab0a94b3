//! The host's IP rules for tenants that have an exit (ip-rule(8)). An exit gives a tenant its own
//! outbound address, or sends its outbound traffic through one interface, such as a VPN.

use std::fmt;
use std::net::IpAddr;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::MAIN_TABLE;
use crate::route::routing_rule::RoutingRule;

/// The fwmark bit that makes a packet use its tenant's routing table. Tailscale, Kubernetes and
/// wg-quick use other bits.
pub const EXIT_FWMARK: u32 = 0x1000;

/// The protocol number that marks the IP rules that netpipe adds for tenants' outbound traffic.
/// linux/rtnetlink.h assigns this number to no other program.
pub(super) const NETPIPE_RTPROT: u8 = b'n';

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantExitRule {
    pub priority: u32,
    /// The tenant's address, as the host sees it.
    pub address: IpAddr,
    /// The routing table for marked packets from `address`. If `None`, the rule instead selects the
    /// main table for packets to `address`.
    pub table: Option<u32>,
}

/// Formats the rule as arguments for `ip rule add`.
impl fmt::Display for TenantExitRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let priority = self.priority;
        let address = self.address;
        write!(f, "priority {priority} ")?;
        match self.table {
            Some(table) => write!(
                f,
                "from {address} fwmark {EXIT_FWMARK:#x}/{EXIT_FWMARK:#x} table {table}"
            ),
            None => write!(f, "to {address} table main"),
        }?;
        write!(f, " protocol {NETPIPE_RTPROT}")
    }
}

impl TenantExitRule {
    fn to_routing_rule(self) -> RoutingRule {
        let rule = RoutingRule {
            ipv6: self.address.is_ipv6(),
            priority: Some(self.priority),
            protocol: Some(NETPIPE_RTPROT),
            ..RoutingRule::default()
        };
        match self.table {
            Some(table) => RoutingRule {
                from: Some(self.address.into()),
                mark: Some(EXIT_FWMARK),
                mask: Some(EXIT_FWMARK),
                table: Some(table),
                ..rule
            },
            None => RoutingRule {
                to: Some(self.address.into()),
                table: Some(MAIN_TABLE),
                ..rule
            },
        }
    }
}

pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<TenantExitRule>> {
    RoutingRule::list(netlink, |rule| {
        let table = rule.table.unwrap_or(0);
        (rule.protocol == Some(NETPIPE_RTPROT)).then_some(TenantExitRule {
            priority: rule.priority.unwrap_or(0),
            address: rule.from.or(rule.to)?.ip(),
            table: (table != MAIN_TABLE).then_some(table),
        })
    })
}

pub fn add(netlink: &mut NetlinkSocket, rule: TenantExitRule) -> KernelResult<()> {
    rule.to_routing_rule().add(netlink)
}

pub fn delete(netlink: &mut NetlinkSocket, rule: TenantExitRule) -> KernelResult<bool> {
    rule.to_routing_rule().delete(netlink)
}
