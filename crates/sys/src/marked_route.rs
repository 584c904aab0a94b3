//! Routes for the packets with a mark. Each is in the table of that number, and a rule leads there (ip-rule(8)).

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::static_route::{self, StaticRoute};

/// Between the rules for the tables `local` and `main`. The kernel finds a rule again only if it has a priority.
const PRIORITY: u32 = 1000;

fn family(route: &StaticRoute<u32>) -> AddressFamily {
    match route.to.is_ipv6() {
        true => AddressFamily::Inet6,
        false => AddressFamily::Inet,
    }
}

fn rule(mark: u32, route: &StaticRoute<u32>) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(route);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::FwMark(mark),
        RuleAttribute::FwMask(u32::MAX),
        RuleAttribute::Table(mark),
    ];
    message
}

fn in_table(mark: u32, route: &StaticRoute<u32>) -> RouteMessage {
    let mut message = static_route::message(route);
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.attributes.push(RouteAttribute::Table(mark));
    message
}

/// The routes that have their rule, each with its mark. Without such rules, no route is read.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, StaticRoute<u32>)>> {
    let answers = match netlink.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default())) {
        Err(error) if error.errno == libc::EOPNOTSUPP => Vec::new(),
        all => all?,
    };
    let read = |answer| {
        let RouteNetlinkMessage::NewRule(found) = answer else {
            return None;
        };
        let mark = found.attributes.iter().find_map(|one| match one {
            RuleAttribute::FwMark(mark) => Some(*mark),
            _ => None,
        })?;
        let is_own = found.attributes.contains(&RuleAttribute::Table(mark));
        is_own.then_some((mark, found.header.family))
    };
    let rules = Vec::from_iter(answers.into_iter().filter_map(read));
    if rules.is_empty() {
        return Ok(Vec::new());
    }
    let mut all = static_route::of_all_tables(netlink)?;
    all.retain(|(table, route)| rules.contains(&(*table, family(route))));
    Ok(all)
}

/// Adds a route in the place of any other to its destination, and its rule.
pub fn replace(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<()> {
    let new = RouteNetlinkMessage::NewRoute(in_table(mark, route));
    netlink.change(&new, NLM_F_CREATE | NLM_F_REPLACE)?;
    match netlink.create(&RouteNetlinkMessage::NewRule(rule(mark, route))) {
        Err(error) if error.is_exists() => Ok(()),
        done => done,
    }
}

pub fn delete(
    netlink: &mut NetlinkSocket,
    mark: u32,
    route: &StaticRoute<u32>,
) -> KernelResult<bool> {
    let had_rule = netlink.delete(&RouteNetlinkMessage::DelRule(rule(mark, route)))?;
    Ok(had_rule | netlink.delete(&RouteNetlinkMessage::DelRoute(in_table(mark, route)))?)
}
