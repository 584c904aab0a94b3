//! The list `in`: entries of the form `[PORT… from] WHO…`.

use std::fmt;

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, PortRange, format_subnet, lint, looks_like_address,
    parse_subnet, suggest,
};
use crate::{DnsAlias, NetworkName, invalid_value_error};
use netpipe_base::Result;

const SOURCE_SYNTAX_HINT: &str =
    "write a container's name, net:NETWORK, an address, a subnet, host, lan, internet or any";

/// Who may connect to a container.
pub type InboundList = AccessList<InboundEntry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InboundEntry {
    /// The container's own ports, not the published ones. Empty for all ports and protocols.
    pub ports: Vec<PortRange>,
    pub from: Vec<InboundSource>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InboundSource {
    Any,
    /// A client outside the tenant, with a private address or one in the host's subnets.
    Lan,
    /// Any other client outside the tenant.
    Internet,
    /// The container's host at a published port, and each host that is a member of the tenant.
    Host,
    Subnet(IpNetwork),
    /// All members of one of the tenant's networks.
    Network(NetworkName),
    /// The tenant's containers with this name, alias or Compose service, in lower case.
    Name(DnsAlias),
}

impl InboundSource {
    fn parse(word: &str, written: &str) -> Result<Self> {
        Ok(match word {
            "any" => Self::Any,
            "lan" => Self::Lan,
            "internet" => Self::Internet,
            "host" => Self::Host,
            "none" | "watch" => {
                let hint = format!("`{word}` is a separate entry: put a comma before it");
                return Err(invalid_value_error(word, "a client", hint));
            }
            _ if word.starts_with("net:") => Self::Network(written["net:".len()..].parse()?),
            _ if looks_like_address(word) => Self::Subnet(parse_subnet(word)?),
            _ if PortRange::looks_like_ports(word) => {
                let hint = "ports come before `from`, as in `80 443 from proxy`";
                return Err(invalid_value_error(word, "a client", hint));
            }
            _ => match word.parse() {
                Ok(name)
                    if word != "from" && suggest::keyword_for_synonym_or_typo(word).is_none() =>
                {
                    Self::Name(name)
                }
                _ => return Err(invalid_value_error(written, "a client", SOURCE_SYNTAX_HINT)),
            },
        })
    }
}

impl AccessEntryGrammar for InboundEntry {
    fn split_entries(list: &str) -> Vec<&str> {
        let all = list.split([',', '\n']).map(str::trim_ascii);
        all.filter(|entry| !entry.is_empty()).collect()
    }

    fn parse_entry(text: &str, written: &str) -> Result<Self> {
        let words = text.split_ascii_whitespace();
        let words = Vec::from_iter(words.zip(written.split_ascii_whitespace()));
        let (ports, clients) = match words.iter().position(|(word, _)| *word == "from") {
            Some(at) => (&words[..at], &words[at + 1..]),
            None => (&[][..], &words[..]),
        };
        let ports = ports.iter().map(|(word, _)| word.parse());
        let from = clients
            .iter()
            .map(|(word, own)| InboundSource::parse(word, own));
        let ports = ports.collect::<Result<_>>()?;
        let from: Vec<InboundSource> = from.collect::<Result<_>>()?;
        if from.is_empty() {
            let what = "an entry: it specifies no client";
            return Err(invalid_value_error(written, what, SOURCE_SYNTAX_HINT));
        }
        Ok(Self { ports, from })
    }

    fn rule_count(&self) -> usize {
        self.ports.len().max(1) * self.from.len()
    }

    fn suggest_correction(list: &str) -> Option<String> {
        suggest::corrected_inbound_list(&Self::split_entries(list))
    }

    fn reject_misleading(&self) -> Result<()> {
        lint::reject_english_negation_words(self)
    }

    fn lint_warnings(entries: &[Self]) -> Vec<String> {
        lint::misleading_inbound_entry_warnings(entries)
    }

    fn intersection(&self, other: &Self) -> Vec<Self> {
        super::intersect::intersect_inbound_entries(self, other)
    }
}

impl fmt::Display for InboundEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::from_iter(self.ports.iter().map(PortRange::to_string));
        words.extend((!self.ports.is_empty()).then(|| "from".to_owned()));
        words.extend(self.from.iter().map(InboundSource::to_string));
        f.write_str(&words.join(" "))
    }
}

impl fmt::Display for InboundSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Lan => f.write_str("lan"),
            Self::Internet => f.write_str("internet"),
            Self::Host => f.write_str("host"),
            Self::Subnet(subnet) => f.write_str(&format_subnet(*subnet)),
            Self::Network(name) => write!(f, "net:{name}"),
            Self::Name(name) => name.fmt(f),
        }
    }
}
