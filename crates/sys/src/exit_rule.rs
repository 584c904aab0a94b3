//! The host's routing rules for tenants with an exit (ip-rule(8)).

use std::fmt;
use std::net::IpAddr;

use netlink_packet_route::route::RouteHeader;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::{KernelResult, NetlinkSocket};

/// The bit of a packet's mark that selects its tenant's table. Tailscale, Kubernetes and wg-quick use other bits.
pub const MARK: u32 = 0x1000;

/// Tells these rules from all others. linux/rtnetlink.h assigns the number to no program.
const PROTOCOL: u8 = b'n';

const MAIN: u32 = RouteHeader::RT_TABLE_MAIN as u32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExitRule {
    pub priority: u32,
    /// The address under which the host sees the tenant.
    pub address: IpAddr,
    /// The table for the marked packets from that address. Without one, the rule gives the packets to that address to
    /// the main table.
    pub table: Option<u32>,
}

/// As `ip rule add` takes it.
impl fmt::Display for ExitRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (priority, address) = (self.priority, self.address);
        write!(f, "priority {priority} ")?;
        match self.table {
            Some(table) => write!(f, "from {address} fwmark {MARK:#x}/{MARK:#x} table {table}"),
            None => write!(f, "to {address} table main"),
        }?;
        write!(f, " protocol {PROTOCOL}")
    }
}

pub(super) fn is_own(attributes: &[RuleAttribute]) -> bool {
    attributes.contains(&RuleAttribute::Protocol(PROTOCOL.into()))
}

fn read(answer: RouteNetlinkMessage) -> Option<ExitRule> {
    let RouteNetlinkMessage::NewRule(RuleMessage { attributes, .. }) = answer else {
        return None;
    };
    let (mut priority, mut address, mut table) = (0, None, MAIN);
    for attribute in &attributes {
        match *attribute {
            RuleAttribute::Priority(number) => priority = number,
            RuleAttribute::Source(ip) | RuleAttribute::Destination(ip) => address = Some(ip),
            RuleAttribute::Table(number) => table = number,
            _ => {}
        }
    }
    Some(ExitRule {
        priority,
        address: address.filter(|_| is_own(&attributes))?,
        table: (table != MAIN).then_some(table),
    })
}

/// A kernel without policy routing has none.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<ExitRule>> {
    match netlink.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default())) {
        Err(error) if error.errno == libc::EOPNOTSUPP => Ok(Vec::new()),
        all => Ok(all?.into_iter().filter_map(read).collect()),
    }
}

fn message(rule: ExitRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    let (family, length) = match rule.address {
        IpAddr::V4(_) => (AddressFamily::Inet, 32),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128),
    };
    (message.header.family, message.header.action) = (family, RuleAction::ToTable);
    message.attributes = vec![
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::Protocol(PROTOCOL.into()),
        RuleAttribute::Table(rule.table.unwrap_or(MAIN)),
    ];
    if rule.table.is_some() {
        message.header.src_len = length;
        message.attributes.extend([
            RuleAttribute::Source(rule.address),
            RuleAttribute::FwMark(MARK),
            RuleAttribute::FwMask(MARK),
        ]);
    } else {
        message.header.dst_len = length;
        message
            .attributes
            .push(RuleAttribute::Destination(rule.address));
    }
    message
}

pub fn add(netlink: &mut NetlinkSocket, rule: ExitRule) -> KernelResult<()> {
    netlink.create(&RouteNetlinkMessage::NewRule(message(rule)))
}

pub fn delete(netlink: &mut NetlinkSocket, rule: ExitRule) -> KernelResult<bool> {
    netlink.delete(&RouteNetlinkMessage::DelRule(message(rule)))
}
