//! The list `out`: entries of the form `WHERE[:PORT]`.

use std::fmt;

use ipnetwork::IpNetwork;

use super::{Entry, List, Ports, correct, doubts, looks_like_address, subnet, subnet_text};
use crate::{Alias, refused};
use netpipe_base::{Error, Result};

const DESTINATIONS: &str = "write a DNS name, *.DOMAIN, an address, a subnet, lan, internet or any, \
                            with :PORT for one port";

const INSIDE: &str = "`out` is for connections that leave the tenant; to reach a container or the \
                      host, add this client to the destination's list `in`";

/// Where a container may connect outside its tenant.
pub type OutList = List<OutEntry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OutEntry {
    pub to: Where,
    /// None for all ports and protocols.
    pub ports: Option<Ports>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Where {
    Any,
    /// The private ranges, and the host's subnets.
    Lan,
    /// All other addresses.
    Internet,
    Subnet(IpNetwork),
    /// The addresses that DNS has given the container for these names.
    Domain(Domain),
}

/// A DNS name, or all names below one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Domain {
    /// In lower case, without a final dot.
    pub name: Alias,
    /// Whether it is written `*.NAME`.
    pub is_wildcard: bool,
}

impl Domain {
    /// Whether it covers a name in lower case and without a final dot. A wildcard covers names of any depth below
    /// its domain, but not the domain itself.
    pub fn covers(&self, name: &str) -> bool {
        match name.strip_suffix(self.name.as_str()) {
            Some(start) if self.is_wildcard => start.len() > 1 && start.ends_with('.'),
            start => start == Some(""),
        }
    }
}

impl Where {
    fn read(word: &str) -> Result<Self> {
        let refuse = |hint| Err(refused(word, "a destination", hint));
        match word {
            "any" => return Ok(Self::Any),
            "lan" => return Ok(Self::Lan),
            "internet" => return Ok(Self::Internet),
            _ if looks_like_address(word) => return subnet(word).map(Self::Subnet),
            _ if Ports::are_meant(word) || correct::keyword(word).is_some() => {
                return refuse(DESTINATIONS);
            }
            _ if doubts::is_negation(word) => {
                return refuse(
                    "list only the destinations to allow, or write `none`; all others are denied",
                );
            }
            _ => {}
        }
        let name = word.strip_suffix('.').unwrap_or(word);
        let below = name.strip_prefix("*.");
        match below.unwrap_or(name).parse::<Alias>() {
            Ok(name) if below.is_none() && !name.as_str().contains('.') => refuse(INSIDE),
            Ok(name) if is_inside(name.as_str()) => refuse(INSIDE),
            Ok(name) => Ok(Self::Domain(Domain {
                name,
                is_wildcard: below.is_some(),
            })),
            Err(_) => refuse(DESTINATIONS),
        }
    }
}

/// Whether the agent answers a name with an address of the tenant.
fn is_inside(name: &str) -> bool {
    matches!(name, "host.docker.internal" | "netpipe.internal")
        || name.ends_with(".netpipe.internal")
}

/// The destination of an entry, and its ports. An IPv6 address with ports stands in brackets.
pub(super) fn split_ports(text: &str) -> (&str, Option<&str>) {
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    match (bracketed, text.split_once(':')) {
        (Some((address, "")), _) if address.contains(':') => (address, None),
        (Some((address, rest)), _) if address.contains(':') && rest.starts_with(':') => {
            (address, Some(&rest[1..]))
        }
        (_, Some((to, ports))) if !ports.contains(':') => (to, Some(ports)),
        _ => (text, None),
    }
}

impl Entry for OutEntry {
    fn split(list: &str) -> Vec<&str> {
        let all = list.split(|c: char| c == ',' || c.is_ascii_whitespace());
        all.filter(|entry| !entry.is_empty()).collect()
    }

    fn read(text: &str, written: &str) -> Result<Self> {
        if text.contains("://") {
            return Err(refused(written, "a destination", DESTINATIONS));
        }
        let (to, ports) = split_ports(text);
        Ok(Self {
            to: Where::read(to)?,
            ports: ports.map(str::parse).transpose()?,
        })
    }

    fn weight(&self) -> usize {
        1
    }

    fn guess(list: &str) -> Option<String> {
        correct::outbound(&Self::split(list))
    }

    fn check_meaning(&self) -> Result<()> {
        match &self.to {
            Where::Domain(Domain { name, .. }) if doubts::is_range(name.as_str()) => {
                Err(Error::usage(format!(
                    "`{name}` allows no address: it counts as a DNS name"
                ))
                .hint("write a subnet, or each address"))
            }
            _ => Ok(()),
        }
    }

    fn common(&self, other: &Self) -> Vec<Self> {
        Vec::from_iter(super::narrow::outbound(self, other))
    }
}

impl fmt::Display for OutEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.to, self.ports) {
            (to @ Where::Subnet(IpNetwork::V6(_)), Some(ports)) => write!(f, "[{to}]:{ports}"),
            (to, Some(ports)) => write!(f, "{to}:{ports}"),
            (to, None) => to.fmt(f),
        }
    }
}

impl fmt::Display for Where {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Lan => f.write_str("lan"),
            Self::Internet => f.write_str("internet"),
            Self::Subnet(subnet) => f.write_str(&subnet_text(*subnet)),
            Self::Domain(domain) => domain.fmt(f),
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let star = if self.is_wildcard { "*." } else { "" };
        write!(f, "{star}{}", self.name)
    }
}

impl OutList {
    /// Its DNS names and wildcards.
    pub fn domains(&self) -> impl Iterator<Item = &Domain> {
        self.entries.iter().filter_map(|entry| match &entry.to {
            Where::Domain(domain) => Some(domain),
            _ => None,
        })
    }

    /// Whether some names must not resolve. A query alone carries data to the name's owner.
    pub fn restricts_names(&self) -> bool {
        let mut places = self.entries.iter().map(|entry| &entry.to);
        !self.watch && !places.any(|to| matches!(to, Where::Any | Where::Internet))
    }

    /// Whether the agent has to be the container's only DNS server.
    pub fn needs_netpipe_dns(&self) -> bool {
        self.restricts_names() || self.domains().next().is_some()
    }
}
