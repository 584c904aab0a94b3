//! The host's part of the tenants' exits: the way that each family takes, with its routing and its nftables rules.
//!
//! docs/design/routers.md explains why no missing part lets a packet leave another way.

mod egress_path;
mod rules;

pub use egress_path::{EgressLink, EgressSourceIpAndLink, ExitUnavailable, HostRoutingState};
pub use rules::{TABLE_NAME, build_exit_nft_table, parse_uplink_from_set_element};

use std::net::IpAddr;

use crate::managed_network::ManagedNetworks;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_spec::{IfName, TenantExitSelector, TenantName};
use netpipe_sys::route::policy_routing::NonMainTableRoute;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_sys::route::tenant_exit_rule::TenantExitRule;

/// A tenant's routing table has this number plus the tenant's.
const ROUTING_TABLE_BASE: u32 = 7_110_000;

/// The priority of the routing rules, unless another rule would come first. Tailscale's begin at 5210. `ip rule add`
/// without a priority counts down from the first rule, and needs room to keep the order of wg-quick's rules.
const ROUTING_RULE_PRIORITY: u32 = 5000;

/// The table of the host's own addresses (linux/rtnetlink.h).
const RT_TABLE_LOCAL: u32 = 255;

/// Whether a routing table is that of a tenant's exit.
pub fn is_exit_routing_table(table: u32) -> bool {
    (ROUTING_TABLE_BASE + 1..=ROUTING_TABLE_BASE + u32::from(names::MAX_TENANTS)).contains(&table)
}

/// One address family of a tenant with an exit.
#[derive(Debug)]
pub struct ResolvedExit {
    pub tenant: TenantName,
    pub number: u16,
    pub exit: TenantExitSelector,
    /// The address under which the host sees the tenant.
    pub address: IpAddr,
    pub way: Result<EgressSourceIpAndLink, ExitUnavailable>,
}

impl ManagedNetworks {
    /// The families in which tenants with an exit have outbound access, each with its way on this host.
    pub fn resolve_exits(&self, host: &HostRoutingState) -> Vec<ResolvedExit> {
        let mut all = Vec::new();
        for (tenant, exit) in &self.exits {
            let Some(&number) = self.tenants.get(tenant) else {
                continue;
            };
            let has = |ipv6: &bool| self.has_outbound_access(tenant, *ipv6);
            all.extend(
                [false, true]
                    .into_iter()
                    .filter(has)
                    .map(|ipv6| ResolvedExit {
                        tenant: tenant.clone(),
                        number,
                        exit: exit.clone(),
                        address: self.uplinks.tenant_address(number, ipv6),
                        way: host.resolve_egress_path(exit, ipv6),
                    }),
            );
        }
        all
    }
}

/// The entry by which a router sends to the host with a multicast MAC. The host forwards such a frame only after
/// [`TABLE_NAME`] has taken it as its own, so nothing leaves while that table is missing.
pub(crate) fn kill_switch_multicast_mac_neighbour(
    uplink: &IfName,
    number: u16,
    ipv6: bool,
) -> NetnsConfigObject {
    let [host, _] = names::uplink_address_pair(number, ipv6);
    NetnsConfigObject::Neighbour(uplink.clone(), host.ip(), names::PROXY_ARP_MAC)
}

impl ResolvedExit {
    pub fn uplink_name(&self) -> IfName {
        names::host_uplink_ifname(self.number)
    }

    /// The link by which it has to leave, if there is one and it works.
    pub fn required_egress_link(&self) -> Option<&EgressLink> {
        self.way.as_ref().ok()?.bound.as_ref()
    }

    fn routing_table_id(&self) -> u32 {
        ROUTING_TABLE_BASE + u32::from(self.number)
    }

    /// The routes of its table, each after those that lead to its gateway.
    pub fn desired_routes(&self) -> impl Iterator<Item = NonMainTableRoute> {
        let table = self.routing_table_id();
        let all = self.required_egress_link().into_iter();
        let all = all.flat_map(|bound| bound.routes.iter().cloned());
        all.map(move |route| NonMainTableRoute { table, route })
    }

    /// Its routing rules, ahead of all `others` that could route its packets. The second one keeps a VPN's default
    /// route from taking the answers.
    pub fn desired_routing_rules(&self, others: &[RoutingRule]) -> Vec<TenantExitRule> {
        if self.required_egress_link().is_none() {
            return Vec::new();
        }
        let address = self.address;
        let uplink = self.uplink_name();
        let competes = |rule: &&RoutingRule| {
            rule.ipv6 == address.is_ipv6()
                && rule.table.is_some_and(|table| table != RT_TABLE_LOCAL)
                && rule.from.is_none_or(|from| from.contains(address))
                && rule.input.as_ref().is_none_or(|it| it == uplink.as_str())
        };
        let ahead = others.iter().filter(competes);
        let ahead = ahead.map(|rule| rule.priority.unwrap_or(0).saturating_sub(1).max(1));
        let priority = ahead.fold(ROUTING_RULE_PRIORITY, u32::min);
        Vec::from(
            [Some(self.routing_table_id()), None].map(|table| TenantExitRule {
                priority,
                address,
                table,
            }),
        )
    }
}
