//! The names that no public server may answer, although netpipe has no address for them now. `tasks.app` and
//! `db.shop` are in public domains, and their clients keep asking after a container has stopped.

use std::path::PathBuf;

use crate::persistent_line_set::PersistentLineSet;
use crate::response::strip_netpipe_domain;
use crate::{NameTable, NamesVisibleToClient};
use netpipe_exec::dns::resolv_conf::INTERNAL_DOMAIN;

/// `tasks.NAME` is a host's name in these domains and in the private ones, until a service has that name.
const PUBLIC_TLDS: &str = "com net org";
const PRIVATE_TLDS: &str = "lan local localdomain home corp internal intranet private test";

fn is_word_in_tld_list(domains: &str, domain: &str) -> bool {
    domains.split(' ').any(|it| it == domain)
}

/// The names that the server has answered. Their file has a line `TENANT/NAME` for each.
pub struct NeverForwardedNames {
    answered: PersistentLineSet,
}

fn format_tenant_and_name_line(names: &NameTable, name: &str) -> String {
    format!("{}/{name}\n", names.tenant().map_or("", |it| it.as_str()))
}

impl NeverForwardedNames {
    pub fn load(file: PathBuf) -> Self {
        Self {
            answered: PersistentLineSet::load(file),
        }
    }

    /// Remembers a name that a client has got, also with its network. An alias such as `example.com` is public again
    /// when its container goes.
    pub fn record_answered_name(&mut self, view: &NamesVisibleToClient<'_>, name: &str) {
        let name = strip_netpipe_domain(name).unwrap_or(name);
        let name = name.strip_prefix("tasks.").unwrap_or(name);
        for names in view.name_tables() {
            let is_new = self
                .answered
                .all
                .get(&format_tenant_and_name_line(names, name))
                .is_none()
                && !view.is_dotted_container_name(name);
            for one in is_new
                .then(|| names.find(name, None))
                .flatten()
                .unwrap_or_default()
            {
                let full = one.network.as_ref().map(|it| format!("{}.{it}", one.name));
                for form in [name].into_iter().chain(full.as_deref()) {
                    self.answered.add(format_tenant_and_name_line(names, form));
                }
                self.answered.evict_oldest_unused(|_| false);
            }
        }
    }

    /// Whether a name is reserved for a client. After an empty answer, the client tries its `search` domains.
    pub fn is_reserved_for_client(
        &self,
        view: &NamesVisibleToClient<'_>,
        name: &str,
        search: impl Fn() -> Vec<String>,
    ) -> bool {
        // The LAN's own server may know `nas.lan`, although a container `nas` has been in the network `lan`.
        let is_in_local_domain = |name: &str| {
            let domain = name.split_once('.').map_or("", |(_, domain)| domain);
            is_word_in_tld_list(PRIVATE_TLDS, domain) || search().iter().any(|it| it == domain)
        };
        let is_reserved = |name: &str| {
            view.name_tables_excluding_lans().any(|names| {
                self.is_reserved_in_tenant(names, name)
                    && (names.tenant().is_some() || !is_in_local_domain(name))
            })
        };
        // `db.example.com` may be another machine than the container `db`.
        let is_searched = |(at, _): (usize, _)| {
            is_reserved(&name[..at]) && search().iter().any(|it| *it == name[at + 1..])
        };
        name.contains(&format!(".{INTERNAL_DOMAIN}."))
            || is_reserved(name)
            || name.match_indices('.').skip(1).take(2).any(is_searched)
    }

    fn is_reserved_in_tenant(&self, names: &NameTable, name: &str) -> bool {
        let service = name
            .strip_prefix("tasks.")
            .filter(|_| names.tenant().is_some());
        let may_be_service = |service: &str| match service.split_once('.') {
            None => {
                !is_word_in_tld_list(PUBLIC_TLDS, service)
                    && !is_word_in_tld_list(PRIVATE_TLDS, service)
            }
            Some((_, network)) => names
                .networks
                .keys()
                .any(|it| it.as_str().eq_ignore_ascii_case(network)),
        };
        self.answered
            .all
            .get(&format_tenant_and_name_line(names, service.unwrap_or(name)))
            .is_some()
            || service.is_some_and(may_be_service)
    }

    /// The same for a server that cannot read the records, and so does not know the client's tenant.
    pub fn may_be_reserved(&self, name: &str) -> bool {
        let end = format!("/{name}\n");
        name.starts_with("tasks.")
            || self
                .answered
                .all
                .iter()
                .any(|(line, ())| line.ends_with(&end))
    }
}
