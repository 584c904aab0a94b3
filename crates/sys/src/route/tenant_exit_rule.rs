//! The host's IP rules that send a tenant's outbound traffic through its exit (ip-rule(8)).
//!
//! The host sees all of a tenant's traffic as coming from one address. The firewall marks the
//! outbound packets, and one rule sends marked packets from that address to a routing table of
//! their own. A second rule routes packets to it by the main table. netpipe recognises both rules
//! by their protocol number.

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

/// A rule of one of two kinds. An *outbound* rule sends the tenant's marked packets to its own
/// table. A *return* rule routes packets to the tenant by the main table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantExitRule {
    pub priority: u32,
    /// The tenant's address, as the host sees it.
    pub address: IpAddr,
    /// The routing table of an outbound rule, or `None` for a return rule.
    pub table: Option<u32>,
}

/// Formats the rule as arguments for `ip rule add`.
impl fmt::Display for TenantExitRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let priority = self.priority;
        let address = self.address;
        write!(f, "priority {priority} ")?;
        match self.table {
            Some(table) => {
                write!(f, "from {address} fwmark {EXIT_FWMARK:#x}/{EXIT_FWMARK:#x} table {table}")
            }
            None => write!(f, "to {address} table main"),
        }?;
        write!(f, " protocol {NETPIPE_RTPROT}")
    }
}

impl TenantExitRule {
    /// Converts one of the kernel's rules. Returns `None` if another program has added that rule.
    fn from_routing_rule(rule: &RoutingRule) -> Option<Self> {
        if rule.protocol != Some(NETPIPE_RTPROT) {
            return None;
        }

        // An outbound rule has only `from`, and a return rule only `to`.
        let address = rule.from.or(rule.to)?.ip();
        let table = rule.table.unwrap_or(0);
        let is_outbound = table != MAIN_TABLE;
        Some(Self {
            priority: rule.priority.unwrap_or(0),
            address,
            table: is_outbound.then_some(table),
        })
    }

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
            None => RoutingRule { to: Some(self.address.into()), table: Some(MAIN_TABLE), ..rule },
        }
    }
}

pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<TenantExitRule>> {
    RoutingRule::list(netlink, |rule| TenantExitRule::from_routing_rule(&rule))
}

pub fn add(netlink: &mut NetlinkSocket, rule: TenantExitRule) -> KernelResult<()> {
    rule.to_routing_rule().add(netlink)
}

/// Deletes a rule. Returns whether it existed.
pub fn delete(netlink: &mut NetlinkSocket, rule: TenantExitRule) -> KernelResult<bool> {
    rule.to_routing_rule().delete(netlink)
}
