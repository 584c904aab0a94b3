//! Source-based routing: routes outside the main table, and the rules that select their tables.
//!
//! A container with two gateways must send each reply through the interface that has the reply's
//! source address. So for a route with `table=100`, netpipe adds a rule such as `from 10.0.0.5
//! lookup 100` for each address of that interface.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteMessage;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::routing_rule::RoutingRule;
use crate::route::tenant_exit_rule;
use crate::route::{self, MAIN_TABLE, Route};

/// The id of the `local` table, which the kernel fills with routes to the host's own addresses
/// (linux/rtnetlink.h).
const LOCAL_TABLE: u32 = 255;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NonMainTableRoute {
    pub table: u32,
    pub route: Route,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceRoutingRule {
    pub source: IpAddr,
    pub table: u32,
}

/// The routes outside the tables `main` and `local`, and the rules that select a table by source
/// address.
#[derive(Debug, Clone, Default)]
pub struct PolicyRoutingState {
    pub routes: Vec<NonMainTableRoute>,
    pub rules: Vec<SourceRoutingRule>,
}

/// Lists the main table's unicast routes, and separately those of all other tables except `local`.
/// The source rules are read only if those other tables have routes.
pub fn list_routes_and_rules(
    netlink: &mut NetlinkSocket,
) -> KernelResult<(Vec<Route>, PolicyRoutingState)> {
    let mut main_routes = Vec::new();
    let mut policy = PolicyRoutingState::default();
    for reply in netlink.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))? {
        match route::parse_route_message(reply) {
            Some((table, route)) if table == MAIN_TABLE => {
                main_routes.push(route);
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
    Ok((main_routes, policy))
}

/// Lists the IP rules whose only condition is a single source address.
fn list_source_ip_rules(netlink: &mut NetlinkSocket) -> KernelResult<Vec<SourceRoutingRule>> {
    RoutingRule::list(netlink, to_source_ip_only_rule)
}

fn to_source_ip_only_rule(mut rule: RoutingRule) -> Option<SourceRoutingRule> {
    let source = rule.from?.ip();
    let table = rule.table.unwrap_or(0);
    let source_rule = SourceRoutingRule { source, table };

    // The priority, the protocol and the action do not affect which packets match. With those cleared,
    // the rule must equal a plain `from` rule, or it has some further condition.
    rule.priority = None;
    rule.other_action = None;
    rule.protocol = None;
    rule.table = Some(table);
    (rule == source_rule_to_generic_rule(source_rule)).then_some(source_rule)
}

/// Lists all IP rules, except [netpipe's own rules](tenant_exit_rule) for tenants' exits.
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

fn build_route_message(table_route: &NonMainTableRoute) -> RouteMessage {
    route::message_with_table_id(route::build_route_message(&table_route.route), table_route.table)
}

pub fn add_non_main_table_route(
    netlink: &mut NetlinkSocket,
    table_route: &NonMainTableRoute,
) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewRoute(build_route_message(table_route)))
}

pub fn delete_non_main_table_route(
    netlink: &mut NetlinkSocket,
    table_route: &NonMainTableRoute,
) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(build_route_message(table_route)))
}

/// Adds the rule unless it exists, and returns whether it was added. The check is needed because
/// the kernel would accept a duplicate, and give it the next free priority.
pub fn add_source_rule_if_absent(
    netlink: &mut NetlinkSocket,
    rule: SourceRoutingRule,
) -> KernelResult<bool> {
    if list_source_ip_rules(netlink)?.contains(&rule) {
        return Ok(false);
    }
    source_rule_to_generic_rule(rule).add(netlink).map(|()| true)
}

pub fn delete_source_rule(
    netlink: &mut NetlinkSocket,
    rule: SourceRoutingRule,
) -> KernelResult<bool> {
    source_rule_to_generic_rule(rule).delete(netlink)
}
