//! IP routing rules (ip-rule(8)), and their netlink encoding.
//!
//! A listing also has the rules of other programs, with conditions that this type cannot express.
//! Those are kept as reported, so that different rules never compare equal.

use ipnetwork::IpNetwork;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::{KernelResult, NetlinkSocket};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutingRule {
    pub ipv6: bool,
    /// The rule's priority. For a new rule, `None` lets the kernel choose. In a listed rule, `None`
    /// means priority 0, which the kernel does not report.
    pub priority: Option<u32>,
    pub from: Option<IpNetwork>,
    pub to: Option<IpNetwork>,
    /// The name of the input link that the rule matches. This field is parsed, but never sent.
    pub input: Option<String>,
    /// The name of the output link that the rule matches. This field is parsed, but never sent.
    pub output: Option<String>,
    /// The fwmark that the rule matches, after applying `mask`.
    pub(super) mark: Option<u32>,
    pub(super) mask: Option<u32>,
    /// The table that the rule selects; `None` if the rule has another action.
    pub table: Option<u32>,
    /// The rule's protocol number, which identifies the program that added it.
    pub(super) protocol: Option<u8>,
    /// Whether the rule applies to the packets that do *not* match its selectors, as with
    /// `ip rule add not`. This field is parsed, but never sent.
    pub is_inverted: bool,
    /// The action, unless it is to look up a table. This field and those below are parsed, but never
    /// sent.
    pub(super) other_action: Option<RuleAction>,
    pub(super) tos: u8,
    pub(super) other_attributes: Vec<RuleAttribute>,
}

impl RoutingRule {
    fn decode(reply: RouteNetlinkMessage) -> Option<Self> {
        let RouteNetlinkMessage::NewRule(message) = reply else {
            return None;
        };

        let header = message.header;
        let mut rule = Self {
            ipv6: header.family == AddressFamily::Inet6,
            is_inverted: header.flags.contains(RuleFlags::Invert),
            other_action: Some(header.action).filter(|action| *action != RuleAction::ToTable),
            tos: header.tos,
            ..Self::default()
        };

        for attribute in message.attributes {
            match attribute {
                RuleAttribute::Priority(number) => rule.priority = Some(number),
                RuleAttribute::Source(ip) => rule.from = IpNetwork::new(ip, header.src_len).ok(),
                RuleAttribute::Destination(ip) => rule.to = IpNetwork::new(ip, header.dst_len).ok(),
                RuleAttribute::IifName(name) => rule.input = Some(name),
                RuleAttribute::OifName(name) => rule.output = Some(name),
                RuleAttribute::FwMark(mark) => rule.mark = Some(mark),
                RuleAttribute::FwMask(mask) => rule.mask = Some(mask),
                RuleAttribute::Table(number) => rule.table = (number != 0).then_some(number),
                RuleAttribute::Protocol(protocol) => rule.protocol = Some(protocol.into()),
                // `u32::MAX` is the kernel's value for a rule that suppresses nothing.
                RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
                other => rule.other_attributes.push(other),
            }
        }
        Some(rule)
    }

    fn encode(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = if self.ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
        message.header.action = RuleAction::ToTable;
        message.header.src_len = self.from.map_or(0, |from| from.prefix());
        message.header.dst_len = self.to.map_or(0, |to| to.prefix());

        // The table comes right after the protocol if there is one, and otherwise last.
        let table = self.table.map(RuleAttribute::Table);
        let (table_after_protocol, table_at_end) = match self.protocol {
            Some(_) => (table, None),
            None => (None, table),
        };
        let attributes = [
            self.priority.map(RuleAttribute::Priority),
            self.protocol.map(|protocol| RuleAttribute::Protocol(protocol.into())),
            table_after_protocol,
            self.from.map(|from| RuleAttribute::Source(from.ip())),
            self.to.map(|to| RuleAttribute::Destination(to.ip())),
            self.mark.map(RuleAttribute::FwMark),
            self.mask.map(RuleAttribute::FwMask),
            table_at_end,
        ];

        message.attributes.extend(attributes.into_iter().flatten());
        message
    }

    pub(super) fn add(&self, netlink: &mut NetlinkSocket) -> KernelResult<()> {
        netlink.create_object(&RouteNetlinkMessage::NewRule(self.encode()))
    }

    pub(super) fn delete(&self, netlink: &mut NetlinkSocket) -> KernelResult<bool> {
        netlink.delete_object(&RouteNetlinkMessage::DelRule(self.encode()))
    }

    /// Lists the IP rules, filtered and mapped by `select`. The list is empty on a kernel without
    /// policy routing.
    pub(super) fn list<T>(
        netlink: &mut NetlinkSocket,
        select: fn(Self) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        let replies = match netlink.dump(&RouteNetlinkMessage::GetRule(RuleMessage::default())) {
            Err(error) if error.errno == libc::EOPNOTSUPP => Vec::new(),
            replies => replies?,
        };
        Ok(replies.into_iter().filter_map(Self::decode).filter_map(select).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::{RouteNetlinkMessage, RoutingRule, RuleFlags};

    #[test]
    fn a_rule_with_not_or_tos_differs_from_the_plain_rule() {
        let plain = RoutingRule {
            from: Some("10.7.0.5/32".parse().unwrap()),
            table: Some(100),
            ..RoutingRule::default()
        };
        let decode_with = |flags: RuleFlags, tos: u8| {
            let mut message = plain.encode();
            message.header.flags = flags;
            message.header.tos = tos;
            RoutingRule::decode(RouteNetlinkMessage::NewRule(message)).unwrap()
        };

        assert_eq!(decode_with(RuleFlags::empty(), 0), plain);
        assert_ne!(decode_with(RuleFlags::Invert, 0), plain);
        assert_ne!(decode_with(RuleFlags::empty(), 0x10), plain);
    }
}
