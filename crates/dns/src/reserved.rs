//! The names that no public server may answer, although netpipe has no address for them now. `tasks.app` and
//! `db.shop` are in public domains, and their clients keep asking after a container has stopped.

use std::path::PathBuf;

use crate::saved_lines::SavedLines;
use crate::wire::below_domain;
use crate::{Names, View};
use netpipe_exec::dns::resolver::DOMAIN;

/// `tasks.NAME` is a host's name in these domains and in the private ones, until a service has that name.
const PUBLIC_DOMAINS: &str = "com net org";
const PRIVATE_DOMAINS: &str = "lan local localdomain home corp internal intranet private test";

fn is_listed(domains: &str, domain: &str) -> bool {
    domains.split(' ').any(|it| it == domain)
}

/// The names that the server has answered. Their file has a line `TENANT/NAME` for each.
pub struct ReservedNames {
    answered: SavedLines,
}

fn line(names: &Names, name: &str) -> String {
    format!("{}/{name}\n", names.tenant().map_or("", |it| it.as_str()))
}

impl ReservedNames {
    pub fn read(file: PathBuf) -> Self {
        Self {
            answered: SavedLines::read(file),
        }
    }

    /// Remembers a name that a client has got, also with its network. An alias such as `example.com` is public again
    /// when its container goes.
    pub fn remember(&mut self, view: &View<'_>, name: &str) {
        let name = below_domain(name).unwrap_or(name);
        let name = name.strip_prefix("tasks.").unwrap_or(name);
        for names in view.names() {
            let is_new =
                self.answered.all.get(&line(names, name)).is_none() && !view.is_domain(name);
            for one in is_new
                .then(|| names.find(name, None))
                .flatten()
                .unwrap_or_default()
            {
                let full = one.network.as_ref().map(|it| format!("{}.{it}", one.name));
                for form in [name].into_iter().chain(full.as_deref()) {
                    self.answered.add(line(names, form));
                }
                self.answered.trim(|_| false);
            }
        }
    }

    /// Whether a name is reserved for a client. After an empty answer, the client tries its `search` domains.
    pub fn has(&self, view: &View<'_>, name: &str, search: impl Fn() -> Vec<String>) -> bool {
        // The LAN's own server may know `nas.lan`, although a container `nas` has been in the network `lan`.
        let is_in_local_domain = |name: &str| {
            let domain = name.split_once('.').map_or("", |(_, domain)| domain);
            is_listed(PRIVATE_DOMAINS, domain) || search().iter().any(|it| it == domain)
        };
        let is_reserved = |name: &str| {
            view.names_outside_lans().any(|names| {
                self.is_reserved_in(names, name)
                    && (names.tenant().is_some() || !is_in_local_domain(name))
            })
        };
        // `db.example.com` may be another machine than the container `db`.
        let is_searched = |(at, _): (usize, _)| {
            is_reserved(&name[..at]) && search().iter().any(|it| *it == name[at + 1..])
        };
        name.contains(&format!(".{DOMAIN}."))
            || is_reserved(name)
            || name.match_indices('.').skip(1).take(2).any(is_searched)
    }

    fn is_reserved_in(&self, names: &Names, name: &str) -> bool {
        let service = name
            .strip_prefix("tasks.")
            .filter(|_| names.tenant().is_some());
        let may_be_service = |service: &str| match service.split_once('.') {
            None => !is_listed(PUBLIC_DOMAINS, service) && !is_listed(PRIVATE_DOMAINS, service),
            Some((_, network)) => names
                .networks
                .keys()
                .any(|it| it.as_str().eq_ignore_ascii_case(network)),
        };
        self.answered
            .all
            .get(&line(names, service.unwrap_or(name)))
            .is_some()
            || service.is_some_and(may_be_service)
    }

    /// The same for a server that cannot read the records, and so does not know the client's tenant.
    pub fn may_have(&self, name: &str) -> bool {
        let end = format!("/{name}\n");
        name.starts_with("tasks.")
            || self
                .answered
                .all
                .iter()
                .any(|(line, ())| line.ends_with(&end))
    }
}
