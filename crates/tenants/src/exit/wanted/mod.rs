//! The host's part of the tenants' exits: the way that each family takes, with its routing and its nftables rules.
//!
//! docs/design/routers.md explains why no missing part lets a packet leave another way.

mod rules;
mod way;

pub use rules::{TABLE, table, uplink_of};
pub use way::{Bound, HostState, Lack, Way};

use std::net::IpAddr;

use crate::served::Networks;
use netpipe_plan::router::{Item, names};
use netpipe_spec::{Exit, IfName, TenantName};
use netpipe_sys::exit_rule::ExitRule;
use netpipe_sys::policy::TableRoute;
use netpipe_sys::routing_rule::RoutingRule;

/// A tenant's routing table has this number plus the tenant's.
const FIRST_TABLE: u32 = 7_110_000;

/// The priority of the routing rules, unless another rule would come first. Tailscale's begin at 5210. `ip rule add`
/// without a priority counts down from the first rule, and needs room to keep the order of wg-quick's rules.
const PRIORITY: u32 = 5000;

/// The table of the host's own addresses (linux/rtnetlink.h).
const LOCAL_TABLE: u32 = 255;

/// Whether a routing table is that of a tenant's exit.
pub fn is_table(table: u32) -> bool {
    (FIRST_TABLE + 1..=FIRST_TABLE + u32::from(names::MOST_TENANTS)).contains(&table)
}

/// One address family of a tenant with an exit.
#[derive(Debug)]
pub struct Outbound {
    pub tenant: TenantName,
    pub number: u16,
    pub exit: Exit,
    /// The address under which the host sees the tenant.
    pub address: IpAddr,
    pub way: Result<Way, Lack>,
}

impl Networks {
    /// The families in which tenants with an exit have outbound access, each with its way on this host.
    pub fn outbound(&self, host: &HostState) -> Vec<Outbound> {
        let mut all = Vec::new();
        for (tenant, exit) in &self.exits {
            let Some(&number) = self.tenants.get(tenant) else {
                continue;
            };
            let has = |ipv6: &bool| self.has_outbound(tenant, *ipv6);
            all.extend([false, true].into_iter().filter(has).map(|ipv6| Outbound {
                tenant: tenant.clone(),
                number,
                exit: exit.clone(),
                address: self.uplinks.address(number, ipv6),
                way: host.way(exit, ipv6),
            }));
        }
        all
    }
}

/// The entry by which a router sends to the host with a multicast MAC. The host forwards such a frame only after
/// [`TABLE`] has taken it as its own, so nothing leaves while that table is missing.
pub(crate) fn sealed(uplink: &IfName, number: u16, ipv6: bool) -> Item {
    let [host, _] = names::uplink_ends(number, ipv6);
    Item::Neighbour(uplink.clone(), host.ip(), names::NEIGHBOUR_MAC)
}

impl Outbound {
    pub fn uplink(&self) -> IfName {
        names::uplink(self.number)
    }

    /// The link by which it has to leave, if there is one and it works.
    pub fn bound(&self) -> Option<&Bound> {
        self.way.as_ref().ok()?.bound.as_ref()
    }

    fn table(&self) -> u32 {
        FIRST_TABLE + u32::from(self.number)
    }

    /// The routes of its table, each after those that lead to its gateway.
    pub fn routes(&self) -> impl Iterator<Item = TableRoute> {
        let (table, all) = (self.table(), self.bound().into_iter());
        let all = all.flat_map(|bound| bound.routes.iter().cloned());
        all.map(move |route| TableRoute { table, route })
    }

    /// Its routing rules, ahead of all `others` that could route its packets. The second one keeps a VPN's default
    /// route from taking the answers.
    pub fn rules(&self, others: &[RoutingRule]) -> Vec<ExitRule> {
        if self.bound().is_none() {
            return Vec::new();
        }
        let (address, uplink) = (self.address, self.uplink());
        let competes = |rule: &&RoutingRule| {
            rule.ipv6 == address.is_ipv6()
                && rule.table.is_some_and(|table| table != LOCAL_TABLE)
                && rule.from.is_none_or(|from| from.contains(address))
                && rule.input.as_ref().is_none_or(|it| it == uplink.as_str())
        };
        let ahead = others.iter().filter(competes);
        let ahead = ahead.map(|rule| rule.priority.unwrap_or(0).saturating_sub(1).max(1));
        let priority = ahead.fold(PRIORITY, u32::min);
        Vec::from([Some(self.table()), None].map(|table| ExitRule {
            priority,
            address,
            table,
        }))
    }
}
