//! Access lists: who may connect to a container (`in`), and where it may connect outside its tenant (`out`).
//!
//! A list only allows, and its entries have no order. docs/access.md describes the grammar.

mod extend;
mod inbound;
mod intersect;
mod lint;
mod lists;
mod matching;
mod outbound;
mod ports;
mod suggest;

pub use extend::{ListExtensionPrecision, PING_PLACEHOLDER_PORT};
pub use inbound::{InboundEntry, InboundList, InboundSource};
pub use intersect::record_serde;
pub use lists::AccessLists;
pub use matching::{InboundClient, OutboundPeer, TrafficProtocolPort};
pub use outbound::{DomainPattern, OutboundDestination, OutboundEntry, OutboundList};
pub use ports::PortRange;

use std::fmt::{self, Display};
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{escape_and_truncate, invalid_value_error};
use netpipe_base::{Error, Result};

/// The most entries of a list. A packet may pass one rule for each.
pub const MAX_ENTRIES: usize = 64;

/// Why a container's list allows less than its label says.
pub const IMAGE_LABEL_NARROWS_HINT: &str =
    "its image has the same label, which can only narrow the network's default";

/// The most bytes of a list.
const MAX_LIST_BYTES: usize = 4096;

/// The most bytes of a corrected list that a hint repeats.
pub(crate) const MAX_SUGGESTION_BYTES: usize = 1024;

/// The entries of a list in either direction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccessList<E> {
    /// Empty for `none`.
    pub entries: Vec<E>,
    /// Whether all other traffic passes too, and is only noted.
    pub watch: bool,
    /// Whether it may come from the container's image. It then cannot allow more than the list that it replaces.
    pub only_narrows: bool,
}

impl<E> AccessList<E> {
    /// The list `none`.
    pub const NONE: Self = Self::from_entries(Vec::new());

    pub const fn from_entries(entries: Vec<E>) -> Self {
        Self {
            entries,
            watch: false,
            only_narrows: false,
        }
    }
}

impl<E: Display> Display for AccessList<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.entries.iter().map(E::to_string));
        parts.extend(self.watch.then(|| "watch".to_owned()));
        if parts.is_empty() {
            f.write_str("none")
        } else {
            f.write_str(&parts.join(", "))
        }
    }
}

/// The grammar of one direction.
pub trait AccessEntryGrammar: Display + PartialEq + Clone {
    /// The texts of a list's entries.
    fn split_entries(list: &str) -> Vec<&str>;

    /// Reads an entry in lower case; `written` is the same entry as the user wrote it.
    fn parse_entry(text: &str, written: &str) -> Result<Self>;

    /// How many entries it counts as.
    fn rule_count(&self) -> usize;

    /// The list that the user probably meant. It need not be valid.
    fn suggest_correction(list: &str) -> Option<String>;

    /// Refuses a valid entry that does not mean what it says.
    fn reject_misleading(&self) -> Result<()> {
        Ok(())
    }

    /// The ways in which valid entries may not do what their author thinks.
    fn lint_warnings(_entries: &[Self]) -> Vec<String> {
        Vec::new()
    }

    /// The entries for the traffic that both entries are known to allow.
    fn intersection(&self, other: &Self) -> Vec<Self>;
}

impl<E: AccessEntryGrammar> FromStr for AccessList<E> {
    type Err = Error;

    /// Reads a list that somebody has just written.
    fn from_str(text: &str) -> Result<Self> {
        let list = Self::parse_lenient(text)?;
        list.reject_misleading().map(|()| list)
    }
}

impl<E: AccessEntryGrammar> AccessList<E> {
    /// Reads a list that may have been in force since an earlier release. The error has the corrected list, if the
    /// mistake is a common one.
    pub fn parse_lenient(text: &str) -> Result<Self> {
        if text.len() > MAX_LIST_BYTES {
            return Err(list_exceeds_byte_limit_error());
        }
        parse_list(text).map_err(|error| {
            let corrected = E::suggest_correction(text).and_then(|it| parse_list::<E>(&it).ok());
            let corrected = corrected.filter(|it| it.lint_warnings().is_empty());
            let corrected = corrected.map(|list| list.to_string());
            match corrected.filter(|list| list.len() <= MAX_SUGGESTION_BYTES) {
                Some(list) => error.with_hint(format!("did you mean `{list}`?")),
                None => error,
            }
        })
    }

    fn reject_misleading(&self) -> Result<()> {
        self.entries.iter().try_for_each(E::reject_misleading)
    }

    /// A warning for each way in which the list may not do what its author thinks.
    pub fn lint_warnings(&self) -> Vec<String> {
        let misread = self
            .reject_misleading()
            .err()
            .map(|error| error.to_string());
        misread
            .into_iter()
            .chain(E::lint_warnings(&self.entries))
            .collect()
    }
}

impl<E: AccessEntryGrammar> Serialize for AccessList<E> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de, E: AccessEntryGrammar> Deserialize<'de> for AccessList<E> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::parse_lenient(&String::deserialize(input)?).map_err(serde::de::Error::custom)
    }
}

fn parse_list<E: AccessEntryGrammar>(text: &str) -> Result<AccessList<E>> {
    let mut list = AccessList::NONE;
    let mut has_none = false;
    for written in E::split_entries(text) {
        match written.to_ascii_lowercase().as_str() {
            "watch" => list.watch = true,
            "none" => has_none = true,
            text => {
                let entry = E::parse_entry(text, written)?;
                if !list.entries.contains(&entry) {
                    list.entries.push(entry);
                }
            }
        }
    }
    let count: usize = list.entries.iter().map(E::rule_count).sum();
    if has_none && count > 0 {
        return Err(Error::usage("`none` cannot be combined with other entries")
            .with_hint("write `none` alone to allow nothing; any other list denies all that it does not allow"));
    }
    if !has_none && !list.watch && count == 0 {
        // An unset variable in a Compose file must not open a container.
        return Err(Error::usage("the access list is empty")
            .with_hint("write `none` to allow nothing, or `any` to allow everything"));
    }
    if count > MAX_ENTRIES {
        return Err(Error::usage(format!(
            "the access list has {count} entries, and the limit is {MAX_ENTRIES}"
        ))
        .with_hint("each port counts once for each client; use a range of ports, a subnet or a shared alias"));
    }
    // A record holds the list as it is printed, and has to be read again.
    if list.to_string().len() > MAX_LIST_BYTES {
        Err(list_exceeds_byte_limit_error())
    } else {
        Ok(list)
    }
}

fn list_exceeds_byte_limit_error() -> Error {
    Error::usage(format!(
        "the access list is longer than {MAX_LIST_BYTES} bytes"
    ))
    .with_hint("use a range of ports, a subnet, a shared alias or a wildcard")
}

/// Whether a word is meant as an address or a subnet, and not as a name.
fn looks_like_address(word: &str) -> bool {
    let address = word.split('/').next().unwrap_or(word);
    let is_ipv4 = address.contains('.') && address.chars().all(|c| c == '.' || c.is_ascii_digit());
    is_ipv4 || address.matches(':').count() > 1
}

/// Reads an address, or a subnet without host bits.
fn parse_subnet(word: &str) -> Result<IpNetwork> {
    let hint = "write one such as 192.0.2.7, 192.168.1.0/24 or 2001:db8::/48";
    let subnet = parse_subnet_lenient(word)
        .ok_or_else(|| invalid_value_error(word, "an address or a subnet", hint))?;
    if subnet.ip() != subnet.network() {
        return Err(Error::usage(format!(
            "subnet `{}` has host bits set",
            escape_and_truncate(word)
        ))
        .with_hint("for one address, leave the prefix length out"));
    }
    if subnet.ip().to_canonical() != subnet.ip() {
        let hint = "write an IPv4 address without `::ffff:`";
        return Err(invalid_value_error(word, "a usable address", hint));
    }
    Ok(subnet)
}

fn parse_subnet_lenient(word: &str) -> Option<IpNetwork> {
    match word.split_once('/') {
        Some((ip, prefix)) => {
            IpNetwork::new(ip.parse().ok()?, crate::parse_digits_only_number(prefix)?).ok()
        }
        None => word.parse::<std::net::IpAddr>().ok().map(Into::into),
    }
}

/// A subnet as it is written in a list: one address has no prefix length.
fn format_subnet(subnet: IpNetwork) -> String {
    if subnet == IpNetwork::from(subnet.ip()) {
        subnet.ip().to_string()
    } else {
        subnet.to_string()
    }
}

#[cfg(test)]
mod tests;
