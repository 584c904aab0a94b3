//! Access lists: who may connect to a container (`in`), and where it may connect outside its tenant (`out`).
//!
//! A list only allows, and its entries have no order. docs/access.md describes the grammar.

mod correct;
mod doubts;
mod extend;
mod inbound;
mod judge;
mod lists;
mod narrow;
mod outbound;
mod ports;

pub use extend::{ECHO_PORT, Fit};
pub use inbound::{InEntry, InList, Who};
pub use judge::{Client, Destination, Traffic};
pub use lists::Lists;
pub use narrow::recorded;
pub use outbound::{Domain, OutEntry, OutList, Where};
pub use ports::Ports;

use std::fmt::{self, Display};
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{refused, shown};
use netpipe_base::{Error, Result};

/// The most entries of a list. A packet may pass one rule for each.
pub const MOST_ENTRIES: usize = 64;

/// Why a container's list allows less than its label says.
pub const NARROWED: &str =
    "its image has the same label, which can only narrow the network's default";

/// The most bytes of a list.
const LONGEST: usize = 4096;

/// The most bytes of a corrected list that a hint repeats.
pub(crate) const LONGEST_HINT: usize = 1024;

/// The entries of a list in either direction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct List<E> {
    /// Empty for `none`.
    pub entries: Vec<E>,
    /// Whether all other traffic passes too, and is only noted.
    pub watch: bool,
    /// Whether it may come from the container's image. It then cannot allow more than the list that it replaces.
    pub only_narrows: bool,
}

impl<E> List<E> {
    /// The list `none`.
    pub const NONE: Self = Self::of(Vec::new());

    pub const fn of(entries: Vec<E>) -> Self {
        Self {
            entries,
            watch: false,
            only_narrows: false,
        }
    }
}

impl<E: Display> Display for List<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.entries.iter().map(E::to_string));
        parts.extend(self.watch.then(|| "watch".to_owned()));
        match parts.is_empty() {
            true => f.write_str("none"),
            false => f.write_str(&parts.join(", ")),
        }
    }
}

/// The grammar of one direction.
pub trait Entry: Display + PartialEq + Clone {
    /// The texts of a list's entries.
    fn split(list: &str) -> Vec<&str>;

    /// Reads an entry in lower case; `written` is the same entry as the user wrote it.
    fn read(text: &str, written: &str) -> Result<Self>;

    /// How many entries it counts as.
    fn weight(&self) -> usize;

    /// The list that the user probably meant. It need not be valid.
    fn guess(list: &str) -> Option<String>;

    /// Refuses a valid entry that does not mean what it says.
    fn check_meaning(&self) -> Result<()> {
        Ok(())
    }

    /// The ways in which valid entries may not do what their author thinks.
    fn doubts(_entries: &[Self]) -> Vec<String> {
        Vec::new()
    }

    /// The entries for the traffic that both entries are known to allow.
    fn common(&self, other: &Self) -> Vec<Self>;
}

impl<E: Entry> FromStr for List<E> {
    type Err = Error;

    /// Reads a list that somebody has just written.
    fn from_str(text: &str) -> Result<Self> {
        let list = Self::in_use(text)?;
        list.check_meaning().map(|()| list)
    }
}

impl<E: Entry> List<E> {
    /// Reads a list that may have been in force since an earlier release. The error has the corrected list, if the
    /// mistake is a common one.
    pub fn in_use(text: &str) -> Result<Self> {
        if text.len() > LONGEST {
            return Err(too_long());
        }
        read(text).map_err(|error| {
            let corrected = E::guess(text).and_then(|it| read::<E>(&it).ok());
            let corrected = corrected.filter(|it| it.doubts().is_empty());
            let corrected = corrected.map(|list| list.to_string());
            match corrected.filter(|list| list.len() <= LONGEST_HINT) {
                Some(list) => error.hint(format!("did you mean `{list}`?")),
                None => error,
            }
        })
    }

    fn check_meaning(&self) -> Result<()> {
        self.entries.iter().try_for_each(E::check_meaning)
    }

    /// A warning for each way in which the list may not do what its author thinks.
    pub fn doubts(&self) -> Vec<String> {
        let misread = self.check_meaning().err().map(|error| error.to_string());
        misread
            .into_iter()
            .chain(E::doubts(&self.entries))
            .collect()
    }
}

impl<E: Entry> Serialize for List<E> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de, E: Entry> Deserialize<'de> for List<E> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::in_use(&String::deserialize(input)?).map_err(serde::de::Error::custom)
    }
}

fn read<E: Entry>(text: &str) -> Result<List<E>> {
    let (mut list, mut has_none) = (List::NONE, false);
    for written in E::split(text) {
        match written.to_ascii_lowercase().as_str() {
            "watch" => list.watch = true,
            "none" => has_none = true,
            text => {
                let entry = E::read(text, written)?;
                if !list.entries.contains(&entry) {
                    list.entries.push(entry);
                }
            }
        }
    }
    let count: usize = list.entries.iter().map(E::weight).sum();
    if has_none && count > 0 {
        return Err(Error::usage("`none` cannot be combined with other entries")
            .hint("write `none` alone to allow nothing; any other list denies all that it does not allow"));
    }
    if !has_none && !list.watch && count == 0 {
        // An unset variable in a Compose file must not open a container.
        return Err(Error::usage("the access list is empty")
            .hint("write `none` to allow nothing, or `any` to allow everything"));
    }
    if count > MOST_ENTRIES {
        return Err(Error::usage(format!(
            "the access list has {count} entries, and the limit is {MOST_ENTRIES}"
        ))
        .hint("each port counts once for each client; use a range of ports, a subnet or a shared alias"));
    }
    // A record holds the list as it is printed, and has to be read again.
    match list.to_string().len() > LONGEST {
        true => Err(too_long()),
        false => Ok(list),
    }
}

fn too_long() -> Error {
    Error::usage(format!("the access list is longer than {LONGEST} bytes"))
        .hint("use a range of ports, a subnet, a shared alias or a wildcard")
}

/// Whether a word is meant as an address or a subnet, and not as a name.
fn looks_like_address(word: &str) -> bool {
    let address = word.split('/').next().unwrap_or(word);
    let is_ipv4 = address.contains('.') && address.chars().all(|c| c == '.' || c.is_ascii_digit());
    is_ipv4 || address.matches(':').count() > 1
}

/// Reads an address, or a subnet without host bits.
fn subnet(word: &str) -> Result<IpNetwork> {
    let hint = "write one such as 192.0.2.7, 192.168.1.0/24 or 2001:db8::/48";
    let subnet =
        lenient_subnet(word).ok_or_else(|| refused(word, "an address or a subnet", hint))?;
    if subnet.ip() != subnet.network() {
        return Err(
            Error::usage(format!("subnet `{}` has host bits set", shown(word)))
                .hint("for one address, leave the prefix length out"),
        );
    }
    if subnet.ip().to_canonical() != subnet.ip() {
        let hint = "write an IPv4 address without `::ffff:`";
        return Err(refused(word, "a usable address", hint));
    }
    Ok(subnet)
}

fn lenient_subnet(word: &str) -> Option<IpNetwork> {
    match word.split_once('/') {
        Some((ip, prefix)) => IpNetwork::new(ip.parse().ok()?, crate::digits(prefix)?).ok(),
        None => word.parse::<std::net::IpAddr>().ok().map(Into::into),
    }
}

/// A subnet as it is written in a list: one address has no prefix length.
fn subnet_text(subnet: IpNetwork) -> String {
    match subnet == IpNetwork::from(subnet.ip()) {
        true => subnet.ip().to_string(),
        false => subnet.to_string(),
    }
}

#[cfg(test)]
mod tests;
