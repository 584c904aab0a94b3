//! Routing by source: the routes outside the main table, and the rules that select their tables.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteMessage;

use crate::exit_rule;
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::{self, MAIN, Route};
use crate::routing_rule::RoutingRule;

/// The table of the host's own addresses, which the kernel fills (linux/rtnetlink.h).
const LOCAL: u32 = 255;

/// A route of another table than the main one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableRoute {
    pub table: u32,
    pub route: Route,
}

/// A rule that selects a table for the packets from an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceRule {
    pub source: IpAddr,
    pub table: u32,
}

#[derive(Debug, Clone, Default)]
pub struct Policy {
    pub routes: Vec<TableRoute>,
    pub rules: Vec<SourceRule>,
}

/// The routes of the main table, and those of all other tables except `local`. The rules are read only if the
/// other tables have routes.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<(Vec<Route>, Policy)> {
    let mut main = Vec::new();
    let mut policy = Policy::default();
    for answer in netlink.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))? {
        match route::read(answer) {
            Some((table, route)) if table == MAIN => {
                main.push(route);
            }
            Some((table, route)) if table != LOCAL => {
                policy.routes.push(TableRoute { table, route });
            }
            _ => {}
        }
    }
    if !policy.routes.is_empty() {
        policy.rules = rules(netlink)?;
    }
    Ok((main, policy))
}

/// The rules whose only condition is a single source address.
fn rules(netlink: &mut NetlinkSocket) -> KernelResult<Vec<SourceRule>> {
    RoutingRule::list(netlink, |mut found| {
        let (source, table) = (found.from?.ip(), found.table.unwrap_or(0));
        (found.priority, found.protocol) = (None, None);
        found.table = Some(table);
        let own = SourceRule { source, table };
        (found == rule(own)).then_some(own)
    })
}

/// All rules except those of [exits](exit_rule).
pub fn selectors(netlink: &mut NetlinkSocket) -> KernelResult<Vec<RoutingRule>> {
    RoutingRule::list(netlink, |rule| {
        (rule.protocol != Some(exit_rule::PROTOCOL)).then_some(rule)
    })
}

fn rule(rule: SourceRule) -> RoutingRule {
    RoutingRule {
        ipv6: rule.source.is_ipv6(),
        from: Some(rule.source.into()),
        table: Some(rule.table),
        ..RoutingRule::default()
    }
}

fn in_table(wanted: &TableRoute) -> RouteMessage {
    route::in_table(route::message(&wanted.route), wanted.table)
}

pub fn add_route(netlink: &mut NetlinkSocket, wanted: &TableRoute) -> KernelResult<()> {
    netlink.create(&RouteNetlinkMessage::NewRoute(in_table(wanted)))
}

pub fn delete_route(netlink: &mut NetlinkSocket, gone: &TableRoute) -> KernelResult<bool> {
    netlink.delete(&RouteNetlinkMessage::DelRoute(in_table(gone)))
}

/// Returns whether the rule is new. The kernel would add a second copy, with the next free priority.
pub fn add_rule(netlink: &mut NetlinkSocket, wanted: SourceRule) -> KernelResult<bool> {
    if rules(netlink)?.contains(&wanted) {
        return Ok(false);
    }
    rule(wanted).add(netlink).map(|()| true)
}

pub fn delete_rule(netlink: &mut NetlinkSocket, gone: SourceRule) -> KernelResult<bool> {
    rule(gone).delete(netlink)
}
