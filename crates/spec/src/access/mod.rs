//! Access lists: what both directions share. `docs/access.md` describes the grammar.
//!
//! A list names what is allowed and denies the rest, so the order of its entries does not matter.

mod enforcement;
mod extend;
mod inbound;
mod intersect;
mod lint;
mod lists;
mod matching;
mod outbound;
mod ports;
mod private_ranges;
mod stray_comma;
mod suggest;

pub use extend::{ListExtensionPrecision, PING_PLACEHOLDER_PORT};
pub use inbound::{InboundEntry, InboundList, InboundSource};
pub use intersect::record_serde;
pub use lists::AccessLists;
pub use matching::{InboundClient, OutboundPeer, TrafficProtocolPort};
pub use outbound::{DomainPattern, OutboundDestination, OutboundEntry, OutboundList};
pub use ports::PortRange;
pub use private_ranges::{PRIVATE_SUBNETS, is_private_address};

use std::fmt::{self, Display};
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{escape_and_truncate, invalid_value_error};
use netpipe_base::{Error, Result};

/// The maximum size of an access list, as the sum of its entries' `rule_count`. The limit bounds
/// the firewall rules that packets have to traverse.
pub const MAX_ENTRIES: usize = 64;

/// The hint shown when a container's effective access list allows less traffic than its label
/// states.
pub const IMAGE_LABEL_NARROWS_HINT: &str =
    "its image has the same label, which can only narrow the network's default";

const MAX_LIST_BYTES: usize = 4096;

/// The maximum length in bytes of a corrected list that a hint may quote.
pub(crate) const MAX_SUGGESTION_BYTES: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccessList<E> {
    /// The allowed traffic. Empty for the list `none`.
    pub entries: Vec<E>,
    /// Whether the list is in `watch` mode, in which traffic that matches no entry is reported but
    /// not blocked.
    pub watch: bool,
    /// Whether the list may have come from the container's image, whose author is not trusted:
    /// engines do not tell a container's label from its image's. Such a list is intersected with
    /// the list that it would replace, such as the network's default, so it can never allow more.
    pub only_narrows: bool,
}

impl<E> AccessList<E> {
    /// The list `none`, which allows no traffic.
    pub const NONE: Self = Self::from_entries(Vec::new());

    pub const fn from_entries(entries: Vec<E>) -> Self {
        Self { entries, watch: false, only_narrows: false }
    }
}

impl<E: Display> Display for AccessList<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_entry = |entry: &E| {
            if f.alternate() { format!("{entry:#}") } else { entry.to_string() }
        };
        let mut parts = Vec::from_iter(self.entries.iter().map(format_entry));
        if self.watch {
            parts.push("watch".to_owned());
        }

        if parts.is_empty() { f.write_str("none") } else { f.write_str(&parts.join(", ")) }
    }
}

pub trait AccessEntryGrammar: Display + PartialEq + Clone {
    fn split_entries(list: &str) -> Vec<&str>;

    /// Parses one entry from the lower-case `text`. `written` is the entry as the user wrote it,
    /// for error messages.
    fn parse_entry(text: &str, written: &str) -> Result<Self>;

    /// Parses an entry that was printed with `{:#}`.
    fn parse_stored_entry(text: &str, written: &str) -> Result<Self> {
        Self::parse_entry(text, written)
    }

    /// Returns how much the entry counts towards `MAX_ENTRIES`. For example, `80 443 from a b`
    /// counts as four.
    fn rule_count(&self) -> usize;

    /// Guesses the list that the user meant by an invalid `list`. The guess may be invalid too, so
    /// the caller must parse it.
    fn suggest_correction(list: &str) -> Option<String>;

    /// Rejects an entry that parses, but does not mean what it appears to mean.
    fn reject_misleading(&self) -> Result<()> {
        Ok(())
    }

    /// Rejects a list whose entries can be read in two ways.
    fn reject_ambiguous(_list: &AccessList<Self>) -> Result<()> {
        Ok(())
    }

    /// Gives a list that `reject_ambiguous` rejects the meaning that allows less.
    fn narrow_ambiguous(_list: &mut AccessList<Self>) {}

    /// Orders generated entries so that their text is not ambiguous.
    fn sort_for_printing(_entries: &mut [Self]) {}

    fn lint_warnings(_entries: &[Self]) -> Vec<String> {
        Vec::new()
    }

    /// Returns entries for the traffic that both `self` and `other` are known to allow.
    fn intersection(&self, other: &Self) -> Vec<Self>;
}

impl<E: AccessEntryGrammar> FromStr for AccessList<E> {
    type Err = Error;

    /// Parses new user input. Unlike `parse_lenient`, this rejects misleading and ambiguous entries.
    fn from_str(text: &str) -> Result<Self> {
        let list = Self::parse_list_with_correction_hint(text)?;
        list.reject_misleading()?;
        E::reject_ambiguous(&list)?;
        Ok(list)
    }
}

impl<E: AccessEntryGrammar> AccessList<E> {
    /// Parses a list that its user cannot correct: a stored one, or an
    /// image's. Misleading entries, such as `80 from any except db`, are accepted, and ambiguous
    /// ones get the meaning that allows less.
    pub fn parse_lenient(text: &str) -> Result<Self> {
        let mut list = Self::parse_list_with_correction_hint(text)?;
        E::narrow_ambiguous(&mut list);
        Ok(list)
    }

    /// Returns the list of generated entries, or `None` if it exceeds the size limits.
    fn list_from_entries_if_within_limits(mut entries: Vec<E>) -> Option<Self> {
        E::sort_for_printing(&mut entries);
        let text = Self::from_entries(entries).to_stored_text();
        Self::parse_stored_text(&text).ok()
    }

    /// Formats the list for an attachment's record, which must keep what no user can write.
    fn to_stored_text(&self) -> String {
        format!("{self:#}")
    }

    fn parse_stored_text(text: &str) -> Result<Self> {
        let mut list = parse_list_with(text, E::parse_stored_entry)?;
        E::narrow_ambiguous(&mut list);
        Ok(list)
    }

    /// If the list is invalid because of a common mistake, the error's hint has the corrected list.
    fn parse_list_with_correction_hint(text: &str) -> Result<Self> {
        if text.len() > MAX_LIST_BYTES {
            return Err(list_exceeds_byte_limit_error());
        }

        parse_list(text).map_err(|error| match Self::suggest_valid_list(text) {
            Some(list) => error.with_hint(format!("did you mean `{list}`?")),
            None => error,
        })
    }

    /// Returns a correction of `text` that parses without warnings and is short enough to quote.
    fn suggest_valid_list(text: &str) -> Option<String> {
        let list = parse_list::<E>(&E::suggest_correction(text)?).ok()?;
        if !list.lint_warnings().is_empty() || E::reject_ambiguous(&list).is_err() {
            return None;
        }

        let suggestion = list.to_string();
        (suggestion.len() <= MAX_SUGGESTION_BYTES).then_some(suggestion)
    }

    fn reject_misleading(&self) -> Result<()> {
        for entry in &self.entries {
            entry.reject_misleading()?;
        }
        Ok(())
    }

    /// Returns warnings about ways in which the list may not do what its author intended. Of the
    /// misleading entries, only the first is reported.
    pub fn lint_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Err(error) = self.reject_misleading() {
            warnings.push(error.to_string());
        }
        warnings.extend(E::lint_warnings(&self.entries));
        warnings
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
    parse_list_with(text, E::parse_entry)
}

/// Parses the entries and the keywords `watch` and `none`, dropping duplicate entries. Fails if the
/// list is empty or too large.
fn parse_list_with<E: AccessEntryGrammar>(
    text: &str,
    parse_entry: fn(&str, &str) -> Result<E>,
) -> Result<AccessList<E>> {
    let mut list = AccessList::NONE;
    let mut has_none = false;
    for written in E::split_entries(text) {
        match written.to_ascii_lowercase().as_str() {
            "watch" => list.watch = true,
            "none" => has_none = true,
            text => {
                let entry = parse_entry(text, written)?;
                if !list.entries.contains(&entry) {
                    list.entries.push(entry);
                }
            }
        }
    }

    check_list_size_and_none_keyword(&list, has_none)?;
    Ok(list)
}

/// Checks that a list is neither empty nor too large. `has_none` says that its text has the keyword
/// `none`, which must be its only entry.
fn check_list_size_and_none_keyword<E: AccessEntryGrammar>(
    list: &AccessList<E>,
    has_none: bool,
) -> Result<()> {
    let count: usize = list.entries.iter().map(E::rule_count).sum();
    if has_none && count > 0 {
        return Err(Error::usage("`none` cannot be combined with other entries").with_hint(
            "write `none` alone to allow nothing; any other list denies all that it does \
                 not allow",
        ));
    }
    if !has_none && !list.watch && count == 0 {
        // Reject an empty list, so that an unset variable in a Compose file cannot leave a
        // container unprotected.
        return Err(Error::usage("the access list is empty")
            .with_hint("write `none` to allow nothing, or `any` to allow everything"));
    }
    if count > MAX_ENTRIES {
        return Err(Error::usage(format!(
            "the access list has {count} entries, and the limit is {MAX_ENTRIES}"
        ))
        .with_hint(
            "each port counts once for each client; use a range of ports, a subnet or a shared \
             alias",
        ));
    }

    // Records store the list in its printed form, so that form must also be short enough to parse
    // again.
    if list.to_stored_text().len() > MAX_LIST_BYTES {
        return Err(list_exceeds_byte_limit_error());
    }
    Ok(())
}

fn list_exceeds_byte_limit_error() -> Error {
    Error::usage(format!("the access list is longer than {MAX_LIST_BYTES} bytes"))
        .with_hint("use a range of ports, a subnet, a shared alias or a wildcard")
}

/// Returns whether `word` seems intended as an IP address or subnet rather than as a name.
fn looks_like_address(word: &str) -> bool {
    let address = word.split('/').next().unwrap_or(word);
    let is_ipv4 = address.contains('.') && address.chars().all(|c| c == '.' || c.is_ascii_digit());
    is_ipv4 || address.matches(':').count() > 1
}

/// Parses an address, or a subnet without host bits.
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

/// Parses an address or a subnet, allowing host bits and IPv4-mapped addresses.
fn parse_subnet_lenient(word: &str) -> Option<IpNetwork> {
    match word.split_once('/') {
        Some((ip, prefix)) => {
            IpNetwork::new(ip.parse().ok()?, crate::parse_digits_only_number(prefix)?).ok()
        }
        None => word.parse::<std::net::IpAddr>().ok().map(Into::into),
    }
}

/// Formats a subnet for an access list, omitting the prefix length of a single address.
fn format_subnet(subnet: IpNetwork) -> String {
    if subnet == IpNetwork::from(subnet.ip()) {
        subnet.ip().to_string()
    } else {
        subnet.to_string()
    }
}

#[cfg(test)]
mod tests;
