//! Says whether an access list allows a connection, and which entry would allow it if none does.
//!
//! `find_allowing_entry` does no filtering: it reproduces the kernel's verdict, to explain it.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{
    DomainPattern, InboundEntry, InboundList, InboundSource, OutboundDestination, OutboundEntry,
    OutboundList, PortRange, is_private_address,
};
use crate::{DnsAlias, PortProtocol};

// IP protocol numbers, as assigned by IANA.
const IPPROTO_ICMP: u8 = 1;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;
const IPPROTO_ICMPV6: u8 = 58;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrafficProtocolPort {
    Port(PortProtocol, u16),
    /// ICMP or ICMPv6, which is assumed to be an echo request.
    Ping,
    /// Any other traffic, identified by its IP protocol number. Only an entry without ports allows
    /// it.
    Other(u8),
    /// A DNS query for a destination's name. The query does not reveal which port the container
    /// will connect to.
    Lookup,
}

impl TrafficProtocolPort {
    /// Classifies traffic by IP protocol number and port. TCP or UDP port 0 becomes `Other`,
    /// because no entry can name port 0.
    pub fn from_protocol_and_port(protocol: u8, port: u16) -> Self {
        match (protocol, port) {
            (IPPROTO_ICMP | IPPROTO_ICMPV6, _) => Self::Ping,
            (IPPROTO_TCP, 1..) => Self::Port(PortProtocol::Tcp, port),
            (IPPROTO_UDP, 1..) => Self::Port(PortProtocol::Udp, port),
            _ => Self::Other(protocol),
        }
    }

    pub fn ports(self) -> Option<PortRange> {
        match self {
            Self::Port(protocol, port) => Some(PortRange::single(protocol, port)),
            _ => None,
        }
    }

    fn matches_ports(self, ports: PortRange) -> bool {
        matches!(self, Self::Port(protocol, port) if ports.contains(protocol, port))
    }
}

impl fmt::Display for TrafficProtocolPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Port(protocol, port) => PortRange::single(protocol, port).fmt(f),
            Self::Ping => f.write_str("ping"),
            Self::Other(number) => write!(f, "protocol-{number}"),
            Self::Lookup => f.write_str("dns"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboundClient {
    pub address: IpAddr,
    /// The sources that match this client. The first is the best choice for a new entry, and the
    /// last is the widest.
    pub matching_sources: Vec<InboundSource>,
}

impl InboundList {
    /// Returns the entries that match `client`, regardless of their ports.
    pub fn entries_for_client<'l>(
        &'l self,
        client: &'l InboundClient,
    ) -> impl Iterator<Item = &'l InboundEntry> {
        self.entries
            .iter()
            .filter(|entry| entry.from.iter().any(|source| client.matches_source(source)))
    }

    /// Returns the first entry that allows `traffic` from `client`. Any entry that matches a client
    /// allows that client to ping.
    pub fn find_allowing_entry<'l>(
        &'l self,
        client: &'l InboundClient,
        traffic: TrafficProtocolPort,
    ) -> Option<&'l InboundEntry> {
        self.entries_for_client(client).find(|entry| {
            let has_port = entry.ports.iter().any(|ports| traffic.matches_ports(*ports));
            // An entry without ports, such as a plain `api`, allows all traffic from its clients.
            has_port || entry.ports.is_empty() || traffic == TrafficProtocolPort::Ping
        })
    }
}

impl OutboundList {
    /// Returns the entries that match `peer`, regardless of their ports.
    pub fn entries_for_destination<'l>(
        &'l self,
        peer: &'l OutboundPeer,
    ) -> impl Iterator<Item = &'l OutboundEntry> {
        self.entries.iter().filter(|entry| peer.matches_destination(&entry.to))
    }

    /// Returns the first entry that allows `traffic` to `peer`. For a DNS lookup, ports are
    /// ignored, `internet` allows every name, and an address or subnet allows none.
    pub fn find_allowing_entry<'l>(
        &'l self,
        peer: &'l OutboundPeer,
        traffic: TrafficProtocolPort,
    ) -> Option<&'l OutboundEntry> {
        if traffic == TrafficProtocolPort::Lookup {
            return self
                .entries
                .iter()
                .find(|entry| peer.is_dns_lookup_allowed_by_destination(&entry.to));
        }
        self.entries_for_destination(peer)
            .find(|entry| entry.ports.is_none_or(|ports| traffic.matches_ports(ports)))
    }
}

impl InboundClient {
    fn matches_source(&self, source: &InboundSource) -> bool {
        match source {
            InboundSource::Any => true,
            InboundSource::Subnet(subnet) => subnet.contains(self.address),
            // Names and the other keywords cannot be told from the address, so they are looked up
            // in the list that the caller has supplied.
            _ => self.matching_sources.contains(source),
        }
    }

    /// Returns the source that a new entry should use for this client: its best name, or else its
    /// address.
    pub fn client_name_or_address_for_new_entry(&self) -> InboundSource {
        self.matching_sources
            .first()
            .cloned()
            .unwrap_or_else(|| InboundSource::Subnet(self.address.into()))
    }

    pub fn suggest_allow_entry(&self, traffic: TrafficProtocolPort) -> InboundEntry {
        InboundEntry {
            // Traffic without a port, such as a ping, gives an entry without ports, which opens all
            // ports to the client.
            ports: traffic.ports().into_iter().collect(),
            from: vec![self.client_name_or_address_for_new_entry()],
        }
    }
}

/// A destination outside the tenant, with the properties that an outbound list matches on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboundPeer {
    /// The destination's IP address. `None` for a name that was not resolved.
    pub address: Option<IpAddr>,
    /// The DNS names, in lower case, that resolved to `address` for the container.
    pub names: Vec<DnsAlias>,
    /// Whether the address is private or in one of the host's subnets, and so does not match
    /// `internet`.
    pub is_nearby: bool,
}

impl OutboundPeer {
    /// Returns whether the `destination` of an outbound entry covers connections to this peer. DNS
    /// lookups are judged by `is_dns_lookup_allowed_by_destination` instead.
    fn matches_destination(&self, destination: &OutboundDestination) -> bool {
        match destination {
            OutboundDestination::Any => true,
            OutboundDestination::Lan => {
                self.is_nearby && self.address_if_public_and_in_host_subnet().is_none()
            }
            OutboundDestination::Internet => !self.is_nearby,
            OutboundDestination::Subnet(subnet) => {
                self.address.is_some_and(|ip| subnet.contains(ip))
            }
            OutboundDestination::Domain(domain) if domain.excludes_lan && self.is_nearby => false,
            OutboundDestination::Domain(domain) => {
                self.names.iter().any(|name| domain.matches_name(name.as_str()))
            }
        }
    }

    /// Returns the address if it is public and in a subnet of the host, so that no keyword but `any`
    /// covers it.
    fn address_if_public_and_in_host_subnet(&self) -> Option<IpAddr> {
        self.address.filter(|ip| self.is_nearby && !is_private_address(*ip))
    }

    fn is_dns_lookup_allowed_by_destination(&self, destination: &OutboundDestination) -> bool {
        match destination {
            OutboundDestination::Internet => true,
            OutboundDestination::Subnet(_) => false,
            other => self.matches_destination(other),
        }
    }

    /// Returns the destinations that new entries should use for this peer: its DNS names, or else
    /// its address.
    pub fn dns_names_or_address_for_new_entries(&self) -> Vec<OutboundDestination> {
        let exact_domain = |name: &DnsAlias| {
            OutboundDestination::Domain(DomainPattern {
                name: name.clone(),
                is_wildcard: false,
                excludes_lan: false,
            })
        };

        match self.address {
            Some(ip) if self.names.is_empty() => vec![OutboundDestination::Subnet(ip.into())],
            _ => self.names.iter().map(exact_domain).collect(),
        }
    }

    /// Returns the one of the keywords `lan` and `internet` that covers this peer, or else its
    /// address.
    pub fn covering_keyword_or_address(&self) -> OutboundDestination {
        if let Some(ip) = self.address_if_public_and_in_host_subnet() {
            OutboundDestination::Subnet(ip.into())
        } else if self.is_nearby {
            OutboundDestination::Lan
        } else {
            OutboundDestination::Internet
        }
    }

    pub fn suggest_allow_entries(&self, traffic: TrafficProtocolPort) -> Vec<OutboundEntry> {
        let ports = traffic.ports();
        self.dns_names_or_address_for_new_entries()
            .into_iter()
            .map(|to| OutboundEntry { to, ports })
            .collect()
    }
}

impl InboundSource {
    /// Returns the source for a container's name, or `None` if a list would read the name as
    /// something else, such as the keyword `lan` or a port, or would warn about it.
    pub fn from_container_name(name: &str) -> Option<Self> {
        let list =
            name.parse::<InboundList>().ok().filter(|list| list.lint_warnings().is_empty())?;
        let source = list.entries.first()?.from.first()?.clone();
        let is_same_name =
            matches!(&source, Self::Name(parsed) if parsed.as_str().eq_ignore_ascii_case(name));
        is_same_name.then_some(source)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::join_with_commas;

    /// Builds a client from its address and its matching sources, written as an inbound list.
    pub fn sample_client(address: &str, sources: &str) -> InboundClient {
        let list = sources.parse::<InboundList>().unwrap();
        InboundClient {
            address: address.parse().unwrap(),
            matching_sources: list.entries.into_iter().flat_map(|entry| entry.from).collect(),
        }
    }

    /// Builds a destination from its address, which may be empty, and its space-separated names.
    pub fn sample_destination(address: &str, names: &str) -> OutboundPeer {
        let names = names.split_whitespace();
        OutboundPeer {
            address: address.parse().ok(),
            names: names.map(|name| name.parse().unwrap()).collect(),
            is_nearby: address.starts_with("192.168."),
        }
    }

    pub fn tcp_traffic(port: u16) -> TrafficProtocolPort {
        TrafficProtocolPort::from_protocol_and_port(IPPROTO_TCP, port)
    }

    fn udp_traffic(port: u16) -> TrafficProtocolPort {
        TrafficProtocolPort::from_protocol_and_port(IPPROTO_UDP, port)
    }

    #[test]
    fn the_entry_that_allows_a_client_is_found() {
        let list = "10.9.0.0/16, 80 53/udp from api, 9000-9010 from net:back lan, 443 from any";
        let list: InboundList = list.parse().unwrap();
        let api = sample_client("10.1.0.5", "api shop-api-1 net:shop");
        let job = sample_client("10.2.0.5", "job net:back");
        let neighbour = sample_client("192.168.1.9", "lan");
        let icmpv6 = TrafficProtocolPort::from_protocol_and_port(IPPROTO_ICMPV6, 0);
        let gre = TrafficProtocolPort::from_protocol_and_port(47, 0);

        for (client, traffic, expected) in [
            (&api, tcp_traffic(80), Some("80 53/udp from api")),
            (&api, udp_traffic(53), Some("80 53/udp from api")),
            (&api, udp_traffic(80), None),
            (&api, icmpv6, Some("80 53/udp from api")),
            (&api, gre, None),
            (&api, tcp_traffic(9000), None),
            (&job, tcp_traffic(9010), Some("9000-9010 from net:back lan")),
            (&job, tcp_traffic(443), Some("443 from any")),
            (&neighbour, tcp_traffic(9005), Some("9000-9010 from net:back lan")),
            (&neighbour, tcp_traffic(80), None),
            (&sample_client("10.9.1.1", "none"), tcp_traffic(0), Some("10.9.0.0/16")),
        ] {
            let entry = list.find_allowing_entry(client, traffic).map(ToString::to_string);
            assert_eq!(entry.as_deref(), expected, "{client:?} {traffic}");
        }

        assert_eq!(InboundList::NONE.find_allowing_entry(&api, TrafficProtocolPort::Ping), None);
    }

    #[test]
    fn the_entry_that_allows_a_destination_is_found() {
        let list = "api.example.com:443, *.example.org, 198.51.100.0/24:25, lan:631";
        let list: OutboundList = list.parse().unwrap();

        // `expected` is the index of the entry that allows the traffic.
        for (address, names, traffic, expected) in [
            ("203.0.113.1", "api.example.com", tcp_traffic(443), Some(0)),
            ("203.0.113.1", "api.example.com", TrafficProtocolPort::Ping, None),
            ("203.0.113.1", "", tcp_traffic(443), None),
            ("", "api.example.com", TrafficProtocolPort::Lookup, Some(0)),
            ("203.0.113.1", "a.b.example.org", TrafficProtocolPort::Ping, Some(1)),
            ("192.168.1.9", "a.example.org", tcp_traffic(80), None),
            ("192.168.1.9", "api.example.com", tcp_traffic(443), Some(0)),
            ("198.51.100.7", "mail.example.net", tcp_traffic(25), Some(2)),
            ("198.51.100.7", "mail.example.net", TrafficProtocolPort::Lookup, None),
            ("192.168.1.9", "", tcp_traffic(631), Some(3)),
        ] {
            let peer = sample_destination(address, names);
            let expected = expected.map(|index: usize| &list.entries[index]);
            assert_eq!(list.find_allowing_entry(&peer, traffic), expected, "{peer:?} {traffic}");
        }
    }

    #[test]
    fn the_missing_entry_can_be_read_and_allows_the_traffic() {
        let traffic_samples =
            [tcp_traffic(80), udp_traffic(53), TrafficProtocolPort::Ping, tcp_traffic(0)];

        for traffic in traffic_samples {
            for client in [sample_client("10.1.0.5", "api"), sample_client("2001:db8::7", "none")] {
                let list: InboundList =
                    client.suggest_allow_entry(traffic).to_string().parse().unwrap();
                assert!(list.find_allowing_entry(&client, traffic).is_some(), "{list}");
            }

            for names in ["", "a.example.com b.example.com"] {
                let peer = sample_destination("2001:db8::7", names);
                let list: OutboundList =
                    join_with_commas(peer.suggest_allow_entries(traffic)).parse().unwrap();
                assert!(list.find_allowing_entry(&peer, traffic).is_some(), "{list}");
            }
        }
    }

    #[test]
    fn a_keyword_is_no_name() {
        assert_eq!(InboundSource::from_container_name("Web").unwrap().to_string(), "web");

        for name in ["lan", "host", "none", "watch", "all", "80", "10.0.0.1", ""] {
            assert_eq!(InboundSource::from_container_name(name), None, "{name}");
        }
    }
}
