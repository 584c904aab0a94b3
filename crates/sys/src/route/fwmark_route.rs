//! Routes for packets that carry a firewall mark (fwmark).
//!
//! Replies to a connection that came by way of another netpipe host must go back through that host,
//! so the firewall marks them with that host's number `<N>`. That takes a route in table `<N>` and
//! the rule `fwmark <N> table <N>`. The two are added and deleted together, and a route without its
//! rule is not listed.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteMessage;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::message_with_table_id;
use crate::route::routing_rule::RoutingRule;
use crate::route::static_route::{self, StaticRoute};

/// The priority of the fwmark rules, between the rules for the tables `local` and `main`. The
/// kernel recognises a duplicate rule only if it has an explicit priority.
const RULE_PRIORITY: u32 = 1000;

fn build_route_message(mark: u32, route: &StaticRoute<u32>) -> RouteMessage {
    message_with_table_id(static_route::build_route_message(route), mark)
}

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

/// Lists the routes for packets with an fwmark, each with its mark. Each mark has a routing table
/// of the same number, and its routes are listed only if an IP rule selects that table for the
/// mark.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, StaticRoute<u32>)>> {
    // The mark and the IP family of each rule that selects the table with its mark's number.
    let rules = RoutingRule::list(netlink, |rule| {
        let mark = rule.mark?;
        (rule.table == Some(mark)).then_some((mark, rule.ipv6))
    })?;
    if rules.is_empty() {
        return Ok(Vec::new());
    }

    let mut routes = static_route::list_in_all_tables(netlink, None)?;
    routes.retain(|(table, route)| rules.contains(&(*table, route.to.is_ipv6())));
    Ok(routes)
}

/// Adds a route to the mark's table, replacing any route to the same destination, and adds the
/// mark's rule.
pub fn replace_route_and_add_rule(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<()> {
    let request = RouteNetlinkMessage::NewRoute(build_route_message(mark, route));
    netlink.send_change(&request, NLM_F_CREATE | NLM_F_REPLACE)?;

    match build_fwmark_ip_rule(mark, route).add(netlink) {
        Err(error) if error.is_already_exists() => Ok(()),
        result => result,
    }
}

/// Deletes the route and the mark's rule. Returns whether either existed.
pub fn delete_route_and_rule(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<bool> {
    let had_rule = build_fwmark_ip_rule(mark, route).delete(netlink)?;
    let request = RouteNetlinkMessage::DelRoute(build_route_message(mark, route));
    let had_route = netlink.delete_object(&request)?;
    Ok(had_rule || had_route)
}
