//! Describes traffic that netpipe needs as a *flow*: a sample packet for the firewall simulator.
//!
//! A suggested rule should help all containers and not just the sample, so a flow also has a
//! *scope*: the link and address conditions for that rule.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::firewall::IpFamily;

/// A sample packet for the firewall simulator: the first packet of a connection, or its reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimulatedFlow {
    pub description: String,
    pub hook: FilterHook,
    /// The input interface's name, or empty if the hook has no input interface.
    pub input: String,
    /// The output interface's name, or empty if the hook has no output interface.
    pub output: String,
    pub source: IpAddr,
    pub destination: IpAddr,
    pub service: FlowProtocol,
    /// The conditions of the rule that is suggested for allowing the flow.
    pub scope: AllowRuleScope,
    /// Whether the flow stays within one bridge, and so reaches the IP firewall only through
    /// br_netfilter.
    pub is_bridged: bool,
    /// Whether netpipe adds an accept rule for this flow when the iptables FORWARD policy is DROP.
    pub gets_rule: bool,
    /// Whether the host has applied DNAT to the flow, as it does for a published port.
    pub is_translated: bool,
    /// Whether the flow represents all clients, so that a rule for any source address may match.
    pub has_any_source: bool,
    /// Whether the flow represents all packets between its interfaces, regardless of address,
    /// protocol and port.
    pub is_any_packet: bool,
    /// Whether netpipe exempts the flow from connection tracking, so that rules for new connections
    /// do not match.
    pub is_untracked: bool,
}

/// The netfilter hook at which a flow is filtered. The values are the kernel's hook numbers, which
/// are the same for IP and bridges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterHook {
    Input = 1,
    Forward = 2,
    Output = 3,
}

/// The service that a flow uses, from which its IP protocol and ports follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowProtocol {
    /// The flow represents all protocols. It is simulated as a TCP packet to the discard port (9),
    /// which no firewall is expected to open specifically.
    Any,
    Ping,
    /// Replies to pings, which belong to an established connection.
    Pong,
    Tcp(u16),
    Udp(u16),
    /// Port 53, over both UDP and TCP. Only a UDP packet is simulated.
    Dns,
    Gre,
}

/// The port of the discard service, used as an arbitrary closed port.
const DISCARD_PORT: u16 = 9;
const DNS_PORT: u16 = 53;
const DHCP_SERVER_PORT: u16 = 67;
const DHCP_CLIENT_PORT: u16 = 68;
const FIRST_DYNAMIC_PORT: u16 = 49152;

// The `NF_CT_STATE_BIT` values (linux/netfilter/nf_conntrack_common.h).
const CT_STATE_ESTABLISHED: u16 = 1 << 1;
const CT_STATE_NEW: u16 = 1 << 3;
const CT_STATE_UNTRACKED: u16 = 1 << 6;

// ICMP types (RFC 792, RFC 4443).
const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

const NO_INTERFACE: &str = "";

/// A value in two forms: the kernel's number, which nf_tables compares, and iptables' name.
type NamedKernelConstant<T> = (T, &'static str);

/// The link and address conditions of a rule that allows a flow. A link name that ends in `*` is a
/// prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowRuleScope {
    pub input: Option<String>,
    pub output: Option<String>,
    pub source: Option<IpNetwork>,
    pub destination: Option<IpNetwork>,
}

impl SimulatedFlow {
    /// Creates a flow between two ports of a bridge.
    pub fn new_bridged(bridge: &str, source: IpAddr, destination: IpAddr) -> Self {
        Self {
            description: format!("traffic between the ports of `{bridge}`"),
            is_bridged: true,
            gets_rule: true,
            ..Self::new_routed(bridge, source, bridge, destination)
        }
    }

    /// Creates a flow that arrives on `link` and is addressed to the host itself.
    pub fn new_to_host(
        description: String,
        link: &str,
        source: IpAddr,
        destination: IpAddr,
        service: FlowProtocol,
    ) -> Self {
        Self {
            description,
            hook: FilterHook::Input,
            service,
            scope: AllowRuleScope {
                input: Some(link.to_owned()),
                destination: Some(destination.into()),
                ..AllowRuleScope::default()
            },
            ..Self::new_routed(link, source, NO_INTERFACE, destination)
        }
    }

    /// Creates a flow that the host routes from one interface to another.
    pub fn new_routed(input: &str, source: IpAddr, output: &str, destination: IpAddr) -> Self {
        Self {
            description: format!("traffic that is routed from `{input}` to `{output}`"),
            hook: FilterHook::Forward,
            input: input.to_owned(),
            output: output.to_owned(),
            source,
            destination,
            service: FlowProtocol::Any,
            scope: AllowRuleScope {
                input: Some(input.to_owned()),
                output: Some(output.to_owned()),
                ..AllowRuleScope::default()
            },
            is_bridged: false,
            gets_rule: false,
            is_translated: false,
            has_any_source: false,
            is_any_packet: false,
            is_untracked: false,
        }
    }

    /// Returns the reverse flow, which represents replies to this flow's pings.
    #[must_use]
    pub fn reply_flow(&self) -> Self {
        Self {
            description: format!("the answers to {}", self.description),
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
            scope: AllowRuleScope {
                input: self.scope.output.clone(),
                output: self.scope.input.clone(),
                source: self.scope.destination,
                destination: self.scope.source,
            },
            ..*self
        }
    }

    pub(super) fn conntrack_state(&self) -> NamedKernelConstant<u16> {
        if self.is_untracked {
            (CT_STATE_UNTRACKED, "UNTRACKED")
        } else if self.service == FlowProtocol::Pong {
            (CT_STATE_ESTABLISHED, "ESTABLISHED")
        } else {
            (CT_STATE_NEW, "NEW")
        }
    }

    pub(super) fn family(&self) -> IpFamily {
        IpFamily::from_ip(self.source)
    }

    pub(super) fn protocol(&self) -> NamedKernelConstant<u8> {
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
            FlowProtocol::Dns => Some(DNS_PORT),
            FlowProtocol::Ping | FlowProtocol::Pong | FlowProtocol::Gre => None,
        }
    }

    /// Returns the sample packet's source port: the DHCP client's port for a packet to a DHCP
    /// server, and otherwise an arbitrary dynamic port.
    pub(super) fn source_port(&self) -> u16 {
        if self.service == FlowProtocol::Udp(DHCP_SERVER_PORT) {
            DHCP_CLIENT_PORT
        } else {
            FIRST_DYNAMIC_PORT
        }
    }

    pub(super) fn icmp_echo_type(&self) -> u8 {
        match (self.service, self.family()) {
            (FlowProtocol::Pong, IpFamily::V4) => ICMP_ECHO_REPLY,
            (FlowProtocol::Pong, IpFamily::V6) => ICMPV6_ECHO_REPLY,
            (_, IpFamily::V4) => ICMP_ECHO_REQUEST,
            (_, IpFamily::V6) => ICMPV6_ECHO_REQUEST,
        }
    }

    /// Returns the destination's address type, an `RTN_*` value (linux/rtnetlink.h).
    pub(super) fn destination_addr_type(&self) -> NamedKernelConstant<u8> {
        match self.destination {
            IpAddr::V4(v4) if v4.is_broadcast() => (libc::RTN_BROADCAST, "BROADCAST"),
            ip if ip.is_multicast() => (libc::RTN_MULTICAST, "MULTICAST"),
            _ if self.hook == FilterHook::Input => (libc::RTN_LOCAL, "LOCAL"),
            _ => (libc::RTN_UNICAST, "UNICAST"),
        }
    }
}
