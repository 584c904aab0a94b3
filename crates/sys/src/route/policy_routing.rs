//! Routing by source: the routes outside the main table, and the rules that select their tables.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteMessage;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::routing_rule::RoutingRule;
use crate::route::tenant_exit_rule;
use crate::route::{self, MAIN_TABLE, Route};

/// The table of the host's own addresses, which the kernel fills (linux/rtnetlink.h).
const LOCAL_TABLE: u32 = 255;

/// A route of another table than the main one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NonMainTableRoute {
    pub table: u32,
    pub route: Route,
}

/// A rule that selects a table for the packets from an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceRoutingRule {
    pub source: IpAddr,
    pub table: u32,
}

#[derive(Debug, Clone, Default)]
pub struct PolicyRoutingState {
    pub routes: Vec<NonMainTableRoute>,
    pub rules: Vec<SourceRoutingRule>,
}

/// The routes of the main table, and those of all other tables except `local`. The rules are read only if the
/// other tables have routes.
pub fn list_routes_and_rules(
    netlink: &mut NetlinkSocket,
) -> KernelResult<(Vec<Route>, PolicyRoutingState)> {
    let mut main = Vec::new();
    let mut policy = PolicyRoutingState::default();
    for answer in netlink.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))? {
        match route::parse_route_message(answer) {
            Some((table, route)) if table == MAIN_TABLE => {
                main.push(route);
            }
            Some((table, route)) if table != LOCAL_TABLE => {
                policy.routes.push(NonMainTableRoute { table, route });
            }
            _ => {}
        }
    }
    if !policy.routes.is_empty() {
        policy.rules = list_source_ip_rules(netlink)?;
    }
    Ok((main, policy))
}

/// The rules whose only condition is a single source address.
fn list_source_ip_rules(netlink: &mut NetlinkSocket) -> KernelResult<Vec<SourceRoutingRule>> {
    RoutingRule::list(netlink, |mut found| {
        let source = found.from?.ip();
        let table = found.table.unwrap_or(0);
        (found.priority, found.protocol) = (None, None);
        found.table = Some(table);
        let own = SourceRoutingRule { source, table };
        (found == source_rule_to_generic_rule(own)).then_some(own)
    })
}

/// All rules except those of [exits](tenant_exit_rule).
pub fn list_rules_except_tenant_exits(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<RoutingRule>> {
    RoutingRule::list(netlink, |rule| {
        (rule.protocol != Some(tenant_exit_rule::NETPIPE_RTPROT)).then_some(rule)
    })
}

fn source_rule_to_generic_rule(rule: SourceRoutingRule) -> RoutingRule {
    RoutingRule {
        ipv6: rule.source.is_ipv6(),
        from: Some(rule.source.into()),
        table: Some(rule.table),
        ..RoutingRule::default()
    }
}

fn build_route_message(wanted: &NonMainTableRoute) -> RouteMessage {
    route::message_with_table_id(route::build_route_message(&wanted.route), wanted.table)
}

pub fn add_non_main_table_route(
    netlink: &mut NetlinkSocket,
    wanted: &NonMainTableRoute,
) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewRoute(build_route_message(wanted)))
}

pub fn delete_non_main_table_route(
    netlink: &mut NetlinkSocket,
    gone: &NonMainTableRoute,
) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(build_route_message(gone)))
}

/// Returns whether the rule is new. The kernel would add a second copy, with the next free priority.
pub fn add_source_rule_if_absent(
    netlink: &mut NetlinkSocket,
    wanted: SourceRoutingRule,
) -> KernelResult<bool> {
    if list_source_ip_rules(netlink)?.contains(&wanted) {
        return Ok(false);
    }
    source_rule_to_generic_rule(wanted)
        .add(netlink)
        .map(|()| true)
}

pub fn delete_source_rule(
    netlink: &mut NetlinkSocket,
    gone: SourceRoutingRule,
) -> KernelResult<bool> {
    source_rule_to_generic_rule(gone).delete(netlink)
}
