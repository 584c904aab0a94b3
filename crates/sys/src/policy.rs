//! Routing by source: routes of other tables than the main one, and the rules that lead there
//! (ip-rule(8)).

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::exit_rule;
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::{self, Route};

const MAIN: u32 = RouteHeader::RT_TABLE_MAIN as u32;
/// The table of the host's own addresses, which the kernel fills (linux/rtnetlink.h).
const LOCAL: u32 = 255;

/// A route of another table than the main one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableRoute {
    pub table: u32,
    pub route: Route,
}

/// A rule that has packets from an address routed by a table.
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

/// The routes of the main table, and all of the others but the kernel's own. Rules are only read
/// where there are such others.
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

fn rules(netlink: &mut NetlinkSocket) -> KernelResult<Vec<SourceRule>> {
    let all = netlink.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default()))?;
    Ok(all.into_iter().filter_map(read_rule).collect())
}

/// The packets that a rule of any kind is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector {
    pub ipv6: bool,
    pub priority: u32,
    pub from: Option<IpNetwork>,
    pub to: Option<IpNetwork>,
    /// The link by which they come.
    pub input: Option<String>,
    /// None if the rule leads to no table.
    pub table: Option<u32>,
}

/// All rules except those of [exits](exit_rule). A kernel without policy routing has none.
pub fn selectors(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Selector>> {
    let read = |answer| {
        let RouteNetlinkMessage::NewRule(RuleMessage {
            header, attributes, ..
        }) = answer
        else {
            return None;
        };
        if exit_rule::is_own(&attributes) {
            return None;
        }
        let mut rule = Selector {
            ipv6: header.family == AddressFamily::Inet6,
            ..Selector::default()
        };
        for attribute in attributes {
            match attribute {
                RuleAttribute::Source(ip) => rule.from = IpNetwork::new(ip, header.src_len).ok(),
                RuleAttribute::Destination(ip) => rule.to = IpNetwork::new(ip, header.dst_len).ok(),
                RuleAttribute::Priority(number) => rule.priority = number,
                RuleAttribute::Iifname(name) => rule.input = Some(name),
                RuleAttribute::Table(number) => rule.table = (number != 0).then_some(number),
                _ => {}
            }
        }
        Some(rule)
    };
    match netlink.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default())) {
        Err(error) if error.errno == libc::EOPNOTSUPP => Ok(Vec::new()),
        all => Ok(all?.into_iter().filter_map(read).collect()),
    }
}

/// A rule with a whole address as its only condition.
fn read_rule(answer: RouteNetlinkMessage) -> Option<SourceRule> {
    let RouteNetlinkMessage::NewRule(message) = answer else {
        return None;
    };
    let (mut source, mut table) = (None, u32::from(message.header.table));
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Source(ip) => source = Some(*ip),
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::Priority(_)
            | RuleAttribute::Protocol(_)
            | RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
            _ => return None,
        }
    }
    let source = source.filter(|ip| message.header.src_len == bits(*ip))?;
    Some(SourceRule { source, table })
}

fn bits(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

fn rule(rule: SourceRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = match rule.source {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    message.header.src_len = bits(rule.source);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Source(rule.source),
        RuleAttribute::Table(rule.table),
    ];
    message
}

fn in_table(wanted: &TableRoute) -> RouteMessage {
    let mut message = route::message(&wanted.route);
    // The attribute holds what does not fit into the header.
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.attributes.push(RouteAttribute::Table(wanted.table));
    message
}

pub fn add_route(netlink: &mut NetlinkSocket, wanted: &TableRoute) -> KernelResult<()> {
    netlink.create(&RouteNetlinkMessage::NewRoute(in_table(wanted)))
}

pub fn delete_route(netlink: &mut NetlinkSocket, gone: &TableRoute) -> KernelResult<bool> {
    netlink.delete(&RouteNetlinkMessage::DelRoute(in_table(gone)))
}

/// Returns whether the rule is new. The kernel would add it again, with the next free priority.
pub fn add_rule(netlink: &mut NetlinkSocket, wanted: SourceRule) -> KernelResult<bool> {
    if rules(netlink)?.contains(&wanted) {
        return Ok(false);
    }
    let message = RouteNetlinkMessage::NewRule(rule(wanted));
    netlink.create(&message).map(|()| true)
}

pub fn delete_rule(netlink: &mut NetlinkSocket, gone: SourceRule) -> KernelResult<bool> {
    netlink.delete(&RouteNetlinkMessage::DelRule(rule(gone)))
}
