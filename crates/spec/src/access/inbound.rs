//! Parses and prints the inbound access list, whose entries are `[PORT… from] CLIENT…`.
//!
//! Nearly any word could be a container's name, so the parser refuses those that were probably
//! meant otherwise, such as `everyone` for `any`.

use std::fmt;

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, PortRange, format_subnet, lint, looks_like_address,
    parse_subnet, stray_comma, suggest,
};
use crate::{DnsAlias, NetworkName, invalid_value_error};
use netpipe_base::Result;

const SOURCE_SYNTAX_HINT: &str =
    "write a container's name, net:NETWORK, an address, a subnet, host, lan, internet or any";

pub type InboundList = AccessList<InboundEntry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InboundEntry {
    /// The allowed ports inside the container, not the published host ports. Empty for all ports
    /// and protocols.
    pub ports: Vec<PortRange>,
    /// The allowed clients. The parser requires at least one.
    pub from: Vec<InboundSource>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InboundSource {
    Any,
    /// A client outside the tenant, with a private address.
    Lan,
    /// A client outside the tenant that does not count as `Lan`.
    Internet,
    /// A host: the container's own, when it connects through a published port, or any host that has
    /// joined one of the tenant's networks.
    Host,
    Subnet(IpNetwork),
    /// All members of one of the tenant's networks.
    Network(NetworkName),
    /// The tenant's containers with this name, alias or Compose service, in lower case.
    Name(DnsAlias),
}

impl InboundSource {
    /// Parses one client from the lower-case `word`. `written` is the word as the user wrote it.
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
            // Network names are case-sensitive, so take the name as it was written.
            _ if word.starts_with("net:") => Self::Network(written["net:".len()..].parse()?),
            _ if looks_like_address(word) => Self::Subnet(parse_subnet(word)?),
            _ if PortRange::looks_like_ports(word) => {
                let hint = "ports come before `from`, as in `80 443 from proxy`";
                return Err(invalid_value_error(word, "a client", hint));
            }
            _ => Self::parse_container_name(word, written)?,
        })
    }

    /// Parses a container's name, rejecting words that were probably meant as a keyword.
    fn parse_container_name(word: &str, written: &str) -> Result<Self> {
        let resembles_keyword =
            word == "from" || suggest::keyword_for_synonym_or_typo(word).is_some();
        match word.parse() {
            Ok(name) if !resembles_keyword => Ok(Self::Name(name)),
            _ => Err(invalid_value_error(written, "a client", SOURCE_SYNTAX_HINT)),
        }
    }
}

/// A word of an entry, in lower case and as the user wrote it.
struct Word<'t> {
    lower: &'t str,
    written: &'t str,
}

/// Splits an entry into the words before `from` and those after it. Without `from`, all words are
/// clients.
fn split_words_at_from_keyword<'w, 't>(words: &'w [Word<'t>]) -> (&'w [Word<'t>], &'w [Word<'t>]) {
    match words.iter().position(|word| word.lower == "from") {
        Some(from_index) => (&words[..from_index], &words[from_index + 1..]),
        None => (&[], words),
    }
}

impl AccessEntryGrammar for InboundEntry {
    fn split_entries(list: &str) -> Vec<&str> {
        list.split([',', '\n']).map(str::trim_ascii).filter(|entry| !entry.is_empty()).collect()
    }

    fn parse_entry(text: &str, written: &str) -> Result<Self> {
        let words: Vec<Word<'_>> = text
            .split_ascii_whitespace()
            .zip(written.split_ascii_whitespace())
            .map(|(lower, written)| Word { lower, written })
            .collect();
        let (port_words, client_words) = split_words_at_from_keyword(&words);

        let ports = port_words.iter().map(|word| word.lower.parse()).collect::<Result<_>>()?;
        let from: Vec<InboundSource> = client_words
            .iter()
            .map(|word| InboundSource::parse(word.lower, word.written))
            .collect::<Result<_>>()?;
        if from.is_empty() {
            let expected = "an entry: it specifies no client";
            return Err(invalid_value_error(written, expected, SOURCE_SYNTAX_HINT));
        }
        Ok(Self { ports, from })
    }

    fn rule_count(&self) -> usize {
        // An entry for all ports still takes one rule per client.
        self.ports.len().max(1) * self.from.len()
    }

    fn suggest_correction(list: &str) -> Option<String> {
        suggest::corrected_inbound_list(&Self::split_entries(list))
    }

    fn reject_misleading(&self) -> Result<()> {
        lint::reject_english_negation_words(self)
    }

    fn reject_ambiguous(list: &InboundList) -> Result<()> {
        stray_comma::reject_ambiguous_list(list)
    }

    fn narrow_ambiguous(list: &mut InboundList) {
        stray_comma::restrict_ambiguous_entries_to_prior_ports(list);
    }

    fn sort_for_printing(entries: &mut [Self]) {
        stray_comma::move_portless_entries_first(entries);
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
        if !self.ports.is_empty() {
            words.push("from".to_owned());
        }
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
