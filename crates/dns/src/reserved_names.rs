//! The names that must not be forwarded to public DNS servers, even though netpipe has no address
//! for them now. `tasks.app` and `db.shop` are in public top-level domains, and their clients keep
//! querying after a container has stopped.

use std::path::PathBuf;

use crate::persistent_line_set::PersistentLineSet;
use crate::response::strip_netpipe_domain;
use crate::{NameTable, NamesVisibleToClient};
use netpipe_exec::dns::resolv_conf::INTERNAL_DOMAIN;

/// Common public top-level domains. A name such as `tasks.com` is treated as an ordinary host name,
/// not as `tasks.SERVICE`, unless a service has had that name. The same applies to `PRIVATE_TLDS`.
const PUBLIC_TLDS: &str = "com net org";
const PRIVATE_TLDS: &str = "lan local localdomain home corp internal intranet private test";

fn is_word_in_tld_list(domains: &str, domain: &str) -> bool {
    domains.split(' ').any(|listed| listed == domain)
}

/// The names that the DNS server has answered before, and therefore never forwards to public
/// servers. They are saved in a file, as one line `TENANT/NAME` per name.
pub struct NeverForwardedNames {
    answered: PersistentLineSet,
}

fn format_tenant_and_name_line(names: &NameTable, name: &str) -> String {
    format!(
        "{}/{name}\n",
        names.tenant().map_or("", |tenant| tenant.as_str())
    )
}

impl NeverForwardedNames {
    pub fn load(file: PathBuf) -> Self {
        Self {
            answered: PersistentLineSet::load(file),
        }
    }

    /// Records a name that a client has resolved, both as it was queried and as `NAME.NETWORK`. An
    /// alias with a dot, such as `example.com`, is not recorded, so that it is public again once
    /// its container is removed.
    pub fn record_answered_name(&mut self, view: &NamesVisibleToClient<'_>, name: &str) {
        let name = strip_netpipe_domain(name).unwrap_or(name);
        let name = name.strip_prefix("tasks.").unwrap_or(name);
        for names in view.name_tables() {
            if self.has_answered(names, name) || view.is_dotted_container_name(name) {
                continue;
            }

            for record in names.find(name, None).unwrap_or_default() {
                self.answered.add(format_tenant_and_name_line(names, name));
                if let Some(network) = &record.network {
                    let qualified = format!("{}.{network}", record.name);
                    self.answered
                        .add(format_tenant_and_name_line(names, &qualified));
                }
                self.answered.evict_oldest_unused(|_| false);
            }
        }
    }

    fn has_answered(&self, names: &NameTable, name: &str) -> bool {
        let line = format_tenant_and_name_line(names, name);
        self.answered.lines.get(&line).is_some()
    }

    /// Returns whether `name` must not be forwarded for this client. That includes a reserved name
    /// with a `search` domain appended, which the client tries after an empty answer.
    pub fn is_reserved_for_client(
        &self,
        view: &NamesVisibleToClient<'_>,
        name: &str,
        search: impl Fn() -> Vec<String>,
    ) -> bool {
        // Outside tenants, forward names in a local domain: the LAN's server may know `nas.lan`,
        // even if a container `nas` was once in the network `lan`.
        let is_in_local_domain = |name: &str| {
            let domain = name.split_once('.').map_or("", |(_, domain)| domain);
            is_word_in_tld_list(PRIVATE_TLDS, domain)
                || search().iter().any(|search_domain| search_domain == domain)
        };
        let is_reserved = |name: &str| {
            view.name_tables_excluding_lans().any(|names| {
                self.is_reserved_in_tenant(names, name)
                    && (names.tenant().is_some() || !is_in_local_domain(name))
            })
        };

        // Treat a name as search-expanded only if its base has at least one dot: `db.example.com`
        // may be a different machine from the container `db`.
        let is_search_expansion = |(index, _): (usize, _)| {
            is_reserved(&name[..index])
                && search()
                    .iter()
                    .any(|search_domain| *search_domain == name[index + 1..])
        };

        let mut second_and_third_dots = name.match_indices('.').skip(1).take(2);
        name.contains(&format!(".{INTERNAL_DOMAIN}."))
            || is_reserved(name)
            || second_and_third_dots.any(is_search_expansion)
    }

    /// Returns whether `name` has been answered before, or is in a tenant and looks like
    /// `tasks.SERVICE`, the name of a service's backends.
    fn is_reserved_in_tenant(&self, names: &NameTable, name: &str) -> bool {
        let service = if names.tenant().is_some() {
            name.strip_prefix("tasks.")
        } else {
            None
        };
        let may_be_service = |service: &str| match service.split_once('.') {
            None => {
                !is_word_in_tld_list(PUBLIC_TLDS, service)
                    && !is_word_in_tld_list(PRIVATE_TLDS, service)
            }
            Some((_, network)) => names
                .networks
                .keys()
                .any(|network_name| network_name.as_str().eq_ignore_ascii_case(network)),
        };

        self.has_answered(names, service.unwrap_or(name)) || service.is_some_and(may_be_service)
    }

    /// Returns whether `name` may be reserved in any tenant. The server uses this check when it
    /// cannot read the records, and so does not know the client's tenant.
    pub fn may_be_reserved(&self, name: &str) -> bool {
        let suffix = format!("/{name}\n");
        name.starts_with("tasks.")
            || self
                .answered
                .lines
                .iter()
                .any(|(line, ())| line.ends_with(&suffix))
    }
}
