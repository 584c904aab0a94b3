//! Computes the routes and routing rules that send a tenant's outbound traffic through its exit.
//!
//! A rule leads the marked packets from the tenant's address to the tenant's own routing table.
//! docs/design/routers.md explains why a missing piece never lets a packet bypass the exit.

mod egress_path;
mod rules;

pub use egress_path::{EgressLink, EgressPath, ExitUnavailable, HostRoutingState};
pub use rules::{TABLE_NAME, build_exit_nft_table, parse_uplink_from_set_element};

use std::net::IpAddr;

use crate::managed_network::ManagedNetworks;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_spec::{IfName, TenantExitSelector, TenantName};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::policy_routing::NonMainTableRoute;
use netpipe_sys::route::routing_rule::RoutingRule;
use netpipe_sys::route::tenant_exit_rule::TenantExitRule;

/// The ID of a tenant's exit routing table is this number plus the tenant's number.
const ROUTING_TABLE_BASE: u32 = 7_110_000;

/// The priority of the exits' routing rules, unless a competing rule would come first. Rules with
/// smaller numbers come first, and Tailscale's rules start at 5210. This number leaves room below
/// it for wg-quick, which adds rules without a priority: the kernel numbers each such rule one
/// below the first rule after `local`.
const ROUTING_RULE_PRIORITY: u32 = 5000;

/// The ID of the `local` routing table, which has the host's own addresses (linux/rtnetlink.h).
const RT_TABLE_LOCAL: u32 = 255;

pub fn is_exit_routing_table(table: u32) -> bool {
    (ROUTING_TABLE_BASE + 1..=ROUTING_TABLE_BASE + u32::from(names::MAX_TENANTS)).contains(&table)
}

/// A tenant's exit for one IP family, resolved against the host's links and addresses.
#[derive(Debug)]
pub struct ResolvedExit {
    pub tenant: TenantName,
    /// The tenant's number, from which its uplink's name and its routing table's ID are derived.
    pub number: u16,
    pub exit: TenantExitSelector,
    /// The source address that the tenant's packets have when they reach the host.
    pub address: IpAddr,
    /// The source address and link with which the packets leave the host, or why there is none.
    pub egress_path: Result<EgressPath, ExitUnavailable>,
}

impl ResolvedExit {
    pub fn uplink_name(&self) -> IfName {
        names::host_uplink_ifname(self.number)
    }

    /// Returns the link through which the tenant's packets must leave. `None` if the exit is
    /// unavailable or the host's own routes choose the link.
    pub fn required_egress_link(&self) -> Option<&EgressLink> {
        self.egress_path.as_ref().ok()?.required_link.as_ref()
    }

    fn routing_table_id(&self) -> u32 {
        ROUTING_TABLE_BASE + u32::from(self.number)
    }

    /// Returns the routes of the exit's routing table. A route with a gateway comes after the
    /// routes that reach the gateway.
    pub fn desired_routes(&self) -> impl Iterator<Item = NonMainTableRoute> {
        let table = self.routing_table_id();
        self.required_egress_link()
            .into_iter()
            .flat_map(|egress| egress.routes.iter().cloned())
            .map(move |route| NonMainTableRoute { table, route })
    }

    /// Returns the exit's two routing rules, with a priority ahead of all `others` that could route
    /// the tenant's packets. The first selects the exit's table for outbound packets. The second
    /// routes replies to the tenant by the main table, so that a VPN's default route cannot capture
    /// them. Returns no rules if the exit requires no particular link.
    pub fn desired_routing_rules(&self, others: &[RoutingRule]) -> Vec<TenantExitRule> {
        if self.required_egress_link().is_none() {
            return Vec::new();
        }

        let priority = self.choose_rule_priority(others);
        let build_rule = |table| TenantExitRule { priority, address: self.address, table };
        let outbound_rule = build_rule(Some(self.routing_table_id()));
        // A rule without a table is the one for the replies.
        let reply_rule = build_rule(None);
        vec![outbound_rule, reply_rule]
    }

    fn choose_rule_priority(&self, others: &[RoutingRule]) -> u32 {
        let mut priority = ROUTING_RULE_PRIORITY;
        for rule in others.iter().filter(|rule| self.could_ip_rule_match_tenant_traffic(rule)) {
            let just_ahead = rule.priority.unwrap_or(0).saturating_sub(1);
            priority = priority.min(just_ahead);
        }
        // Priority 0 belongs to the rule for the `local` table.
        priority.max(1)
    }

    /// Returns whether `rule` could send the tenant's packets to a routing table other than `local`.
    fn could_ip_rule_match_tenant_traffic(&self, rule: &RoutingRule) -> bool {
        let selects_table = rule.table.is_some_and(|table| table != RT_TABLE_LOCAL);
        if rule.ipv6 != self.address.is_ipv6() || !selects_table {
            return false;
        }

        // An inverted rule applies as soon as any selector fails to match, even one that netpipe
        // does not parse.
        if rule.is_inverted {
            return true;
        }

        let uplink = self.uplink_name();
        let matches_source = rule.from.is_none_or(|from| from.contains(self.address));
        let matches_input = rule.input.as_ref().is_none_or(|input| input == uplink.as_str());
        matches_source && matches_input
    }
}

impl ManagedNetworks {
    /// Returns one `ResolvedExit` for each tenant with an exit and each IP family in which the
    /// tenant has outbound access.
    pub fn resolve_exits(&self, host: &HostRoutingState) -> Vec<ResolvedExit> {
        let mut exits = Vec::new();
        for (tenant, exit) in &self.exits {
            let Some(&number) = self.tenants.get(tenant) else {
                continue;
            };
            for ipv6 in [false, true] {
                if !self.has_outbound_access(tenant, ipv6) {
                    continue;
                }
                let family = IpFamily::from_is_ipv6(ipv6);
                exits.push(ResolvedExit {
                    tenant: tenant.clone(),
                    number,
                    exit: exit.clone(),
                    address: self.snat_range.tenant_address(number, family),
                    egress_path: host.resolve_egress_path(exit, ipv6),
                });
            }
        }
        exits
    }
}

/// Returns a neighbour entry that acts as a kill switch: it makes a tenant's router send its frames
/// for the host to `PROXY_ARP_MAC`, which is a multicast MAC. The host forwards such frames only
/// after the nftables table [`TABLE_NAME`] has marked them as addressed to the host. So no packet
/// leaves while that table is missing.
pub(crate) fn kill_switch_multicast_mac_neighbour(
    uplink: &IfName,
    number: u16,
    ipv6: bool,
) -> NetnsConfigObject {
    let [host, _] = names::uplink_address_pair(number, IpFamily::from_is_ipv6(ipv6));
    NetnsConfigObject::Neighbour(uplink.clone(), host.ip(), names::PROXY_ARP_MAC)
}

#[cfg(test)]
mod tests {
    use super::{
        EgressLink, EgressPath, ROUTING_RULE_PRIORITY, ResolvedExit, RoutingRule,
        TenantExitSelector,
    };

    #[test]
    fn an_exit_ranks_ahead_of_an_inverted_rule_for_another_source() {
        let egress_link = EgressLink {
            link: "eth1".parse().unwrap(),
            routes: Vec::new(),
            lacks_gateway: false,
            has_carrier: true,
        };
        let exit = ResolvedExit {
            tenant: "acme".parse().unwrap(),
            number: 1,
            exit: TenantExitSelector::Link(egress_link.link.clone()),
            address: "100.64.0.1".parse().unwrap(),
            egress_path: Ok(EgressPath {
                source: "192.0.2.1".parse().unwrap(),
                required_link: Some(egress_link),
            }),
        };

        // `ip rule add priority 100 from 10.7.0.0/24 table 7` never sees the tenant's packets.
        let mut rule = RoutingRule::default();
        rule.priority = Some(100);
        rule.from = Some("10.7.0.0/24".parse().unwrap());
        rule.table = Some(7);
        let exit_rules = exit.desired_routing_rules(&[rule.clone()]);
        assert_eq!(exit_rules[0].priority, ROUTING_RULE_PRIORITY);

        // With `not`, the same rule would take them all.
        rule.is_inverted = true;
        let exit_rules = exit.desired_routing_rules(&[rule]);
        assert_eq!(exit_rules[0].priority, 99);
    }
}
