//! Parses and prints the outbound access list, whose entries are `DESTINATION[:PORT]`.
//!
//! The list governs just the connections that leave the tenant, so a container's name is refused as
//! a destination. A domain stands for the addresses that the agent's DNS server has returned to the
//! container.

use std::fmt;

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, PortRange, format_subnet, lint, looks_like_address,
    parse_subnet, suggest,
};
use crate::{DnsAlias, invalid_value_error};
use netpipe_base::{Error, Result};

const DESTINATION_SYNTAX_HINT: &str = "write a DNS name, *.DOMAIN, an address, a subnet, lan, internet or any, with :PORT for one \
     port";

const INSIDE_TENANT_HINT: &str = "`out` is for connections that leave the tenant; to reach a container or the host, add this \
     client to the destination's list `in`";

pub type OutboundList = AccessList<OutboundEntry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OutboundEntry {
    pub to: OutboundDestination,
    /// The allowed destination ports. `None` allows all ports and protocols.
    pub ports: Option<PortRange>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OutboundDestination {
    Any,
    /// The private address ranges.
    Lan,
    /// Every address that is neither private nor in a subnet of the host.
    Internet,
    Subnet(IpNetwork),
    /// The addresses that DNS has returned to the container for names that match the pattern.
    Domain(DomainPattern),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainPattern {
    /// The domain name, in lower case and without a trailing dot.
    pub name: DnsAlias,
    /// Whether the pattern is a wildcard, written `*.NAME`.
    pub is_wildcard: bool,
    /// Whether only addresses of `internet` are allowed. That holds for a wildcard, because whoever
    /// controls a name below it could point that name at the LAN, and for a name that is allowed
    /// only because a wildcard covers it.
    pub excludes_lan: bool,
}

impl DomainPattern {
    /// Returns whether the pattern matches `name`, which must be in lower case and without a
    /// trailing dot. A wildcard matches subdomains of any depth, but not the domain itself.
    pub fn matches_name(&self, name: &str) -> bool {
        if !self.is_wildcard {
            return name == self.name.as_str();
        }
        name.strip_suffix(self.name.as_str())
            .is_some_and(|subdomain| subdomain.len() > 1 && subdomain.ends_with('.'))
    }
}

impl OutboundDestination {
    /// Parses one destination without ports from the lower-case `word`.
    fn parse(word: &str) -> Result<Self> {
        let invalid = |hint| Err(invalid_value_error(word, "a destination", hint));
        match word {
            "any" => return Ok(Self::Any),
            "lan" => return Ok(Self::Lan),
            "internet" => return Ok(Self::Internet),
            _ => {}
        }
        if looks_like_address(word) {
            return parse_subnet(word).map(Self::Subnet);
        }

        // Reject words that would parse as a name, but were meant as something else.
        if PortRange::looks_like_ports(word) || suggest::keyword_for_synonym_or_typo(word).is_some()
        {
            return invalid(DESTINATION_SYNTAX_HINT);
        }
        if lint::is_english_negation_word(word) {
            return invalid(
                "list only the destinations to allow, or write `none`; all others are denied",
            );
        }
        Self::parse_domain(word)
    }

    /// Parses an external DNS name or a wildcard. A plain name without a dot, such as `db`, is
    /// rejected, because it would name a container.
    fn parse_domain(word: &str) -> Result<Self> {
        let invalid = |hint| Err(invalid_value_error(word, "a destination", hint));

        let pattern = word.trim_suffix('.');
        let is_wildcard = pattern.starts_with("*.");
        let domain = pattern.trim_prefix("*.");
        let Ok(name) = domain.parse::<DnsAlias>() else {
            return invalid(DESTINATION_SYNTAX_HINT);
        };

        let is_container_name = !is_wildcard && !name.as_str().contains('.');
        if is_container_name || is_internal_dns_name(name.as_str()) {
            return invalid(INSIDE_TENANT_HINT);
        }
        Ok(Self::Domain(DomainPattern { name, is_wildcard, excludes_lan: is_wildcard }))
    }
}

/// Returns whether `name` is one of the special names that netpipe's own DNS server answers for
/// containers and the host.
fn is_internal_dns_name(name: &str) -> bool {
    matches!(name, "host.docker.internal" | "netpipe.internal")
        || name.ends_with(".netpipe.internal")
}

/// Splits an entry into its destination and its ports. An IPv6 address with ports must be in
/// brackets.
pub(super) fn split_host_and_ports(text: &str) -> (&str, Option<&str>) {
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    if let Some((address, rest)) = bracketed
        && address.contains(':')
    {
        if rest.is_empty() {
            return (address, None);
        }
        if let Some(ports) = rest.strip_prefix(':') {
            return (address, Some(ports));
        }
    }

    // Text with several colons is an IPv6 address without ports.
    match text.split_once(':') {
        Some((host, ports)) if !ports.contains(':') => (host, Some(ports)),
        _ => (text, None),
    }
}

impl AccessEntryGrammar for OutboundEntry {
    fn split_entries(list: &str) -> Vec<&str> {
        list.split(|c: char| c == ',' || c.is_ascii_whitespace())
            .filter(|entry| !entry.is_empty())
            .collect()
    }

    fn parse_entry(text: &str, written: &str) -> Result<Self> {
        if text.contains("://") {
            return Err(invalid_value_error(written, "a destination", DESTINATION_SYNTAX_HINT));
        }

        let (destination, ports) = split_host_and_ports(text);
        Ok(Self {
            to: OutboundDestination::parse(destination)?,
            ports: ports.map(str::parse).transpose()?,
        })
    }

    fn parse_stored_entry(text: &str, written: &str) -> Result<Self> {
        let mut entry = Self::parse_entry(text, written)?;
        if let OutboundDestination::Domain(domain) = &mut entry.to {
            domain.excludes_lan |= split_host_and_ports(text).0.ends_with('.');
        }
        Ok(entry)
    }

    fn rule_count(&self) -> usize {
        1
    }

    fn suggest_correction(list: &str) -> Option<String> {
        suggest::corrected_outbound_list(&Self::split_entries(list))
    }

    fn reject_misleading(&self) -> Result<()> {
        match &self.to {
            OutboundDestination::Domain(DomainPattern { name, .. })
                if lint::looks_like_address_range(name.as_str()) =>
            {
                Err(Error::usage(format!("`{name}` allows no address: it counts as a DNS name"))
                    .with_hint("write a subnet, or each address"))
            }
            _ => Ok(()),
        }
    }

    fn intersection(&self, other: &Self) -> Vec<Self> {
        Vec::from_iter(super::intersect::intersect_outbound_entries(self, other))
    }
}

impl fmt::Display for OutboundEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.to, self.ports) {
            (to @ OutboundDestination::Subnet(IpNetwork::V6(_)), Some(ports)) => {
                write!(f, "[{to}]:{ports}")
            }
            (to, Some(ports)) => {
                to.fmt(f)?;
                write!(f, ":{ports}")
            }
            (to, None) => to.fmt(f),
        }
    }
}

impl fmt::Display for OutboundDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Lan => f.write_str("lan"),
            Self::Internet => f.write_str("internet"),
            Self::Subnet(subnet) => f.write_str(&format_subnet(*subnet)),
            Self::Domain(domain) => domain.fmt(f),
        }
    }
}

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let star = if self.is_wildcard { "*." } else { "" };
        // Records mark an exact name's limit with a trailing dot.
        let is_marked = f.alternate() && self.excludes_lan && !self.is_wildcard;
        let dot = if is_marked { "." } else { "" };
        write!(f, "{star}{}{dot}", self.name)
    }
}

impl OutboundList {
    pub fn domains(&self) -> impl Iterator<Item = &DomainPattern> {
        self.entries.iter().filter_map(|entry| match &entry.to {
            OutboundDestination::Domain(domain) => Some(domain),
            _ => None,
        })
    }

    /// Returns whether DNS lookups of unlisted names must be refused, because even a query can leak
    /// data to the owner of the name. Such lookups are allowed in `watch` mode, and if the list has
    /// `any` or `internet`.
    pub fn restricts_dns_lookups(&self) -> bool {
        let allows_any_name = self.entries.iter().any(|entry| {
            matches!(entry.to, OutboundDestination::Any | OutboundDestination::Internet)
        });
        !self.watch && !allows_any_name
    }

    /// Returns whether enforcing the list requires netpipe's agent to be the container's only DNS
    /// server.
    pub fn needs_netpipe_dns(&self) -> bool {
        self.restricts_dns_lookups() || self.domains().next().is_some()
    }
}
