//! The meaning of a list `out` for DNS.

use super::{Domain, OutList, Where};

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
    pub fn needs_agent(&self) -> bool {
        self.restricts_names() || self.domains().next().is_some()
    }
}
