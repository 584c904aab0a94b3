//! Routes for the packets with a mark. The mark is also the number of the route's table, which a rule selects.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::message_with_table_id;
use crate::route::routing_rule::RoutingRule;
use crate::route::static_route::{self, StaticRoute};

/// Between the rules for the tables `local` and `main`. The kernel finds a rule again only if it has a priority.
const RULE_PRIORITY: u32 = 1000;

fn build_fwmark_ip_rule(mark: u32, route: &StaticRoute<u32>) -> RoutingRule {
    RoutingRule {
        ipv6: route.to.is_ipv6(),
        priority: Some(RULE_PRIORITY),
        mark: Some(mark),
        mask: Some(u32::MAX),
        table: Some(mark),
        ..RoutingRule::default()
    }
}

/// The routes that have their rule, each with its mark. Without such rules, no route is read.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, StaticRoute<u32>)>> {
    let rules = RoutingRule::list(netlink, |rule| {
        (rule.mark == rule.table).then_some((rule.mark?, rule.ipv6))
    })?;
    if rules.is_empty() {
        return Ok(Vec::new());
    }
    let mut all = static_route::list_in_all_tables(netlink, None)?;
    all.retain(|(table, route)| rules.contains(&(*table, route.to.is_ipv6())));
    Ok(all)
}

/// Adds a route and its rule. The route replaces any other to its destination.
pub fn replace_route_and_add_rule(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<()> {
    let new = RouteNetlinkMessage::NewRoute(message_with_table_id(
        static_route::build_route_message(route),
        mark,
    ));
    netlink.send_change(&new, NLM_F_CREATE | NLM_F_REPLACE)?;
    match build_fwmark_ip_rule(mark, route).add(netlink) {
        Err(error) if error.is_already_exists() => Ok(()),
        done => done,
    }
}

pub fn delete_route_and_rule(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<bool> {
    let had_rule = build_fwmark_ip_rule(mark, route).delete(netlink)?;
    let gone = RouteNetlinkMessage::DelRoute(message_with_table_id(
        static_route::build_route_message(route),
        mark,
    ));
    Ok(had_rule | netlink.delete_object(&gone)?)
}
