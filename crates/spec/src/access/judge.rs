//! Which entry of a list allows a connection, and which entry would.
//!
//! The kernel judges the packets. These functions come to the same result, to explain it.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Domain, InEntry, InList, OutEntry, OutList, Ports, Where, Who};
use crate::{Alias, Protocol};

/// The part of a connection that the ports of an entry are compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Traffic {
    Port(Protocol, u16),
    Ping,
    /// A protocol without ports, by its number.
    Other(u8),
    /// The DNS query for a destination's name, which tells no port.
    Lookup,
}

impl Traffic {
    /// From the number of an IP protocol. No entry can name port 0.
    pub fn of(protocol: u8, port: u16) -> Self {
        match (protocol, port) {
            (1 | 58, _) => Self::Ping,
            (6, 1..) => Self::Port(Protocol::Tcp, port),
            (17, 1..) => Self::Port(Protocol::Udp, port),
            _ => Self::Other(protocol),
        }
    }

    pub fn ports(self) -> Option<Ports> {
        match self {
            Self::Port(protocol, port) => Some(Ports::one(protocol, port)),
            _ => None,
        }
    }

    fn is_within(self, ports: Ports) -> bool {
        matches!(self, Self::Port(protocol, port) if ports.contains(protocol, port))
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Port(protocol, port) => Ports::one(protocol, port).fmt(f),
            Self::Ping => f.write_str("ping"),
            Self::Other(number) => write!(f, "protocol-{number}"),
            Self::Lookup => f.write_str("dns"),
        }
    }
}

/// A client, as a list `in` sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Client {
    pub address: IpAddr,
    /// The words that stand for it, from the one that an entry should use to the widest.
    pub known_as: Vec<Who>,
}

impl Client {
    fn is(&self, who: &Who) -> bool {
        match who {
            Who::Any => true,
            Who::Subnet(subnet) => subnet.contains(self.address),
            _ => self.known_as.contains(who),
        }
    }

    /// The word that an entry should use for it.
    pub fn word(&self) -> Who {
        let first = self.known_as.first().cloned();
        first.unwrap_or_else(|| Who::Subnet(self.address.into()))
    }

    /// The entry that would allow this traffic from it.
    pub fn entry(&self, traffic: Traffic) -> InEntry {
        InEntry {
            ports: traffic.ports().into_iter().collect(),
            from: vec![self.word()],
        }
    }
}

/// A destination outside the tenant, as a list `out` sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// None for a name that was not resolved.
    pub address: Option<IpAddr>,
    /// The names, in lower case, for which the container was given that address.
    pub names: Vec<Alias>,
    pub is_lan: bool,
}

impl Destination {
    fn is(&self, to: &Where) -> bool {
        match to {
            Where::Any => true,
            Where::Lan => self.is_lan,
            Where::Internet => !self.is_lan,
            Where::Subnet(subnet) => self.address.is_some_and(|ip| subnet.contains(ip)),
            Where::Domain(domain) if domain.is_wildcard && self.is_lan => false,
            Where::Domain(domain) => self.names.iter().any(|name| domain.covers(name.as_str())),
        }
    }

    /// The words that entries should use for it: its names, or else its address.
    pub fn words(&self) -> Vec<Where> {
        let exact = |name: &Alias| {
            let (name, is_wildcard) = (name.clone(), false);
            Where::Domain(Domain { name, is_wildcard })
        };
        match self.address.filter(|_| self.names.is_empty()) {
            Some(ip) => vec![Where::Subnet(ip.into())],
            None => self.names.iter().map(exact).collect(),
        }
    }

    pub fn zone(&self) -> Where {
        if self.is_lan {
            Where::Lan
        } else {
            Where::Internet
        }
    }

    /// The entries that would allow this traffic to it.
    pub fn entries(&self, traffic: Traffic) -> Vec<OutEntry> {
        let ports = traffic.ports();
        let words = self.words().into_iter();
        words.map(|to| OutEntry { to, ports }).collect()
    }
}

impl Who {
    /// The word for a container's name, unless a list would read it as something else, such as `lan` or a port.
    pub fn of_name(name: &str) -> Option<Self> {
        let list = name
            .parse::<InList>()
            .ok()
            .filter(|it| it.doubts().is_empty())?;
        let who = list.entries.first()?.from.first()?.clone();
        matches!(&who, Self::Name(read) if read.as_str().eq_ignore_ascii_case(name)).then_some(who)
    }
}

impl InList {
    /// The entries that name a client, for whichever ports.
    pub fn naming<'l>(&'l self, client: &'l Client) -> impl Iterator<Item = &'l InEntry> {
        let all = self.entries.iter();
        all.filter(|entry| entry.from.iter().any(|who| client.is(who)))
    }

    /// The first entry that allows this traffic. A client may ping if it has any entry.
    pub fn allowing<'l>(&'l self, client: &'l Client, traffic: Traffic) -> Option<&'l InEntry> {
        self.naming(client).find(|entry| {
            entry.ports.is_empty()
                || traffic == Traffic::Ping
                || entry.ports.iter().any(|ports| traffic.is_within(*ports))
        })
    }
}

impl OutList {
    /// The entries that name a destination, for whichever ports.
    pub fn naming<'l>(&'l self, to: &'l Destination) -> impl Iterator<Item = &'l OutEntry> {
        self.entries.iter().filter(|entry| to.is(&entry.to))
    }

    /// The first entry that allows this traffic. An address allows no lookup of a name.
    pub fn allowing<'l>(&'l self, to: &'l Destination, traffic: Traffic) -> Option<&'l OutEntry> {
        match traffic {
            Traffic::Lookup => self.entries.iter().find(|entry| match &entry.to {
                Where::Internet => true,
                Where::Subnet(_) => false,
                other => to.is(other),
            }),
            _ => self
                .naming(to)
                .find(|entry| entry.ports.is_none_or(|ports| traffic.is_within(ports))),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::listed;

    /// A client from its address, and the entry of a list with its words.
    pub fn client(address: &str, words: &str) -> Client {
        let list = words.parse::<InList>().unwrap();
        Client {
            address: address.parse().unwrap(),
            known_as: list.entries.into_iter().flat_map(|it| it.from).collect(),
        }
    }

    pub fn destination(address: &str, names: &str) -> Destination {
        let names = names.split_whitespace();
        Destination {
            address: address.parse().ok(),
            names: names.map(|name| name.parse().unwrap()).collect(),
            is_lan: address.starts_with("192.168."),
        }
    }

    pub fn tcp(port: u16) -> Traffic {
        Traffic::of(6, port)
    }

    #[test]
    fn the_entry_that_allows_a_client_is_found() {
        let list = "80 53/udp from api, 9000-9010 from net:back lan, 10.9.0.0/16, 443 from any";
        let list: InList = list.parse().unwrap();
        let api = client("10.1.0.5", "api shop-api-1 net:shop");
        let job = client("10.2.0.5", "job net:back");
        let neighbour = client("192.168.1.9", "lan");
        for (from, traffic, expected) in [
            (&api, tcp(80), Some("80 53/udp from api")),
            (&api, Traffic::of(17, 53), Some("80 53/udp from api")),
            (&api, Traffic::of(17, 80), None),
            (&api, Traffic::of(58, 0), Some("80 53/udp from api")),
            (&api, Traffic::of(47, 0), None),
            (&api, tcp(9000), None),
            (&job, tcp(9010), Some("9000-9010 from net:back lan")),
            (&job, tcp(443), Some("443 from any")),
            (&neighbour, tcp(9005), Some("9000-9010 from net:back lan")),
            (&neighbour, tcp(80), None),
            (&client("10.9.1.1", "none"), tcp(0), Some("10.9.0.0/16")),
        ] {
            let found = list.allowing(from, traffic).map(ToString::to_string);
            assert_eq!(found.as_deref(), expected, "{from:?} {traffic}");
        }
        assert_eq!(InList::NONE.allowing(&api, Traffic::Ping), None);
    }

    #[test]
    fn the_entry_that_allows_a_destination_is_found() {
        let list = "api.example.com:443, *.example.org, 198.51.100.0/24:25, lan:631";
        let list: OutList = list.parse().unwrap();
        for (address, names, traffic, expected) in [
            ("203.0.113.1", "api.example.com", tcp(443), Some(0)),
            ("203.0.113.1", "api.example.com", Traffic::Ping, None),
            ("203.0.113.1", "", tcp(443), None),
            ("", "api.example.com", Traffic::Lookup, Some(0)),
            ("203.0.113.1", "a.b.example.org", Traffic::Ping, Some(1)),
            ("192.168.1.9", "a.example.org", tcp(80), None),
            ("192.168.1.9", "api.example.com", tcp(443), Some(0)),
            ("198.51.100.7", "mail.example.net", tcp(25), Some(2)),
            ("198.51.100.7", "mail.example.net", Traffic::Lookup, None),
            ("192.168.1.9", "", tcp(631), Some(3)),
        ] {
            let to = destination(address, names);
            let expected = expected.map(|nth: usize| &list.entries[nth]);
            assert_eq!(list.allowing(&to, traffic), expected, "{to:?} {traffic}");
        }
    }

    #[test]
    fn the_missing_entry_can_be_read_and_allows_the_traffic() {
        let all = [tcp(80), Traffic::of(17, 53), Traffic::Ping, tcp(0)];
        for traffic in all {
            for from in [client("10.1.0.5", "api"), client("2001:db8::7", "none")] {
                let list: InList = from.entry(traffic).to_string().parse().unwrap();
                assert!(list.allowing(&from, traffic).is_some(), "{list}");
            }
            for names in ["", "a.example.com b.example.com"] {
                let to = destination("2001:db8::7", names);
                let list: OutList = listed(to.entries(traffic)).parse().unwrap();
                assert!(list.allowing(&to, traffic).is_some(), "{list}");
            }
        }
    }

    #[test]
    fn a_keyword_is_no_name() {
        assert_eq!(Who::of_name("Web").unwrap().to_string(), "web");
        for name in ["lan", "host", "none", "watch", "all", "80", "10.0.0.1", ""] {
            assert_eq!(Who::of_name(name), None, "{name}");
        }
    }
}
