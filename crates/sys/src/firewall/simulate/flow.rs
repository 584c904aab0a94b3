//! Traffic that netpipe's links need: a sample of its packets, and what a rule for it has to name.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::firewall::IpFamily;

/// The values are netfilter's hook numbers, for IP and for bridges alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterHook {
    Input = 1,
    Forward = 2,
    Output = 3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowProtocol {
    /// All protocols. The sample is TCP to a port that nobody opens on purpose.
    Any,
    Ping,
    /// The answers to pings, which belong to an established connection.
    Pong,
    Tcp(u16),
    Udp(u16),
    /// Port 53 of UDP and TCP.
    Dns,
    Gre,
}

/// The discard port.
const DISCARD_PORT: u16 = 9;

/// The conditions of a rule that allows a flow, beside its service. A `*` ends a prefix of names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowRuleLinksAndSubnets {
    pub input: Option<String>,
    pub output: Option<String>,
    pub source: Option<IpNetwork>,
    pub destination: Option<IpNetwork>,
}

/// The first packet of a connection, or its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimulatedFlow {
    /// Its name in messages.
    pub what: String,
    pub hook: FilterHook,
    /// The interfaces; empty where the hook has none.
    pub input: String,
    pub output: String,
    pub source: IpAddr,
    pub destination: IpAddr,
    pub service: FlowProtocol,
    pub scope: AllowRuleLinksAndSubnets,
    /// Whether it stays in one bridge, and so meets the filters of IP only through br_netfilter.
    pub is_bridged: bool,
    /// Whether netpipe adds a rule for it if the policy of iptables' FORWARD drops.
    pub gets_rule: bool,
    /// Whether the host has translated its destination, as for a published port.
    pub is_translated: bool,
    /// Whether it stands for all clients, so that a rule for any source address may match.
    pub has_any_source: bool,
    /// Whether it stands for all packets between its interfaces, whatever their addresses, protocols and ports.
    pub is_any_packet: bool,
    /// Whether netpipe exempts it from connection tracking, so that no rule for new connections matches.
    pub is_untracked: bool,
}

impl SimulatedFlow {
    /// Traffic between two ports of a bridge.
    pub fn new_bridged(bridge: &str, source: IpAddr, destination: IpAddr) -> Self {
        Self {
            what: format!("traffic between the ports of `{bridge}`"),
            is_bridged: true,
            gets_rule: true,
            ..Self::new_routed(bridge, source, bridge, destination)
        }
    }

    /// Traffic that arrives on `link` for the host itself.
    pub fn new_to_host(
        what: String,
        link: &str,
        from: IpAddr,
        to: IpAddr,
        service: FlowProtocol,
    ) -> Self {
        Self {
            what,
            hook: FilterHook::Input,
            service,
            scope: AllowRuleLinksAndSubnets {
                input: Some(link.to_owned()),
                destination: Some(to.into()),
                ..AllowRuleLinksAndSubnets::default()
            },
            ..Self::new_routed(link, from, "", to)
        }
    }

    /// Traffic that the host routes from one interface to another.
    pub fn new_routed(input: &str, source: IpAddr, output: &str, destination: IpAddr) -> Self {
        Self {
            what: format!("traffic that is routed from `{input}` to `{output}`"),
            hook: FilterHook::Forward,
            input: input.to_owned(),
            output: output.to_owned(),
            source,
            destination,
            service: FlowProtocol::Any,
            scope: AllowRuleLinksAndSubnets {
                input: Some(input.to_owned()),
                output: Some(output.to_owned()),
                ..AllowRuleLinksAndSubnets::default()
            },
            is_bridged: false,
            gets_rule: false,
            is_translated: false,
            has_any_source: false,
            is_any_packet: false,
            is_untracked: false,
        }
    }

    /// The answers to this flow's pings.
    #[must_use]
    pub fn reply_flow(&self) -> Self {
        Self {
            what: format!("the answers to {}", self.what),
            hook: match self.hook {
                FilterHook::Input => FilterHook::Output,
                FilterHook::Forward => FilterHook::Forward,
                FilterHook::Output => FilterHook::Input,
            },
            input: self.output.clone(),
            output: self.input.clone(),
            source: self.destination,
            destination: self.source,
            service: FlowProtocol::Pong,
            scope: AllowRuleLinksAndSubnets {
                input: self.scope.output.clone(),
                output: self.scope.input.clone(),
                source: self.scope.destination,
                destination: self.scope.source,
            },
            ..*self
        }
    }

    /// The sample's state in connection tracking: `NF_CT_STATE_BIT`, and its name in iptables.
    pub(super) fn conntrack_state(&self) -> (u16, &'static str) {
        match self.service {
            _ if self.is_untracked => (64, "UNTRACKED"),
            FlowProtocol::Pong => (2, "ESTABLISHED"),
            _ => (8, "NEW"),
        }
    }

    pub(super) fn family(&self) -> IpFamily {
        IpFamily::from_ip(self.source)
    }

    /// The sample's IP protocol, with its name.
    pub(super) fn protocol(&self) -> (u8, &'static str) {
        match self.service {
            FlowProtocol::Any | FlowProtocol::Tcp(_) => (6, "tcp"),
            FlowProtocol::Udp(_) | FlowProtocol::Dns => (17, "udp"),
            FlowProtocol::Gre => (47, "gre"),
            FlowProtocol::Ping | FlowProtocol::Pong if self.source.is_ipv4() => (1, "icmp"),
            FlowProtocol::Ping | FlowProtocol::Pong => (58, "ipv6-icmp"),
        }
    }

    pub(super) fn destination_port(&self) -> Option<u16> {
        match self.service {
            FlowProtocol::Any => Some(DISCARD_PORT),
            FlowProtocol::Tcp(port) | FlowProtocol::Udp(port) => Some(port),
            FlowProtocol::Dns => Some(53),
            FlowProtocol::Ping | FlowProtocol::Pong | FlowProtocol::Gre => None,
        }
    }

    /// DHCP clients have a port of their own; all others use one of the dynamic range.
    pub(super) fn source_port(&self) -> u16 {
        if self.service == FlowProtocol::Udp(67) {
            68
        } else {
            49152
        }
    }

    /// The ICMP type of an echo request or reply.
    pub(super) fn icmp_echo_type(&self) -> u8 {
        match (self.service, self.family()) {
            (FlowProtocol::Pong, IpFamily::V4) => 0,
            (FlowProtocol::Pong, IpFamily::V6) => 129,
            (_, IpFamily::V4) => 8,
            (_, IpFamily::V6) => 128,
        }
    }

    /// The kind of the destination: `RTN_*` of linux/rtnetlink.h, and its name in iptables.
    pub(super) fn destination_addr_type(&self) -> (u8, &'static str) {
        match self.destination {
            IpAddr::V4(v4) if v4.is_broadcast() => (libc::RTN_BROADCAST, "BROADCAST"),
            ip if ip.is_multicast() => (libc::RTN_MULTICAST, "MULTICAST"),
            _ if self.hook == FilterHook::Input => (libc::RTN_LOCAL, "LOCAL"),
            _ => (libc::RTN_UNICAST, "UNICAST"),
        }
    }
}
