//! Keeps containers' names from being forwarded to public DNS servers while netpipe has no address
//! for them: whoever owns the public `db.shop` would get the connections of a stopped `db`'s
//! clients.
//!
//! A name is *reserved* once netpipe has answered it, and in a tenant `tasks.SERVICE` is even
//! before. So is either of those with a search domain appended.

use std::path::PathBuf;

use crate::inspect::strip_netpipe_domain;
use crate::persistent_line_set::PersistentLineSet;
use crate::{NameTable, NamesVisibleToClient};
use netpipe_exec::dns::resolv_conf::INTERNAL_DOMAIN;

/// Common public top-level domains. A name such as `tasks.com` is treated as an ordinary host name,
/// not as `tasks.SERVICE`, unless a service has had that name. The same applies to `PRIVATE_TLDS`.
const PUBLIC_TLDS: &str = "com net org";
const PRIVATE_TLDS: &str = "lan local localdomain home corp internal intranet private test";

fn is_word_in_tld_list(tld_list: &str, domain: &str) -> bool {
    tld_list.split(' ').any(|listed| listed == domain)
}

fn is_search_domain(domain: &str, search_domains: &dyn Fn() -> Vec<String>) -> bool {
    search_domains().iter().any(|search_domain| search_domain == domain)
}

fn is_in_private_tld_or_search_domain(
    name: &str,
    search_domains: &dyn Fn() -> Vec<String>,
) -> bool {
    let domain = name.split_once('.').map_or("", |(_, domain)| domain);
    is_word_in_tld_list(PRIVATE_TLDS, domain) || is_search_domain(domain, search_domains)
}

/// Returns whether `name` is a single label other than a well-known TLD, or is `LABEL.NETWORK` for
/// one of the tenant's networks.
fn is_single_label_or_in_tenant_network(names: &NameTable, name: &str) -> bool {
    let Some((_, network)) = name.split_once('.') else {
        return !is_word_in_tld_list(PUBLIC_TLDS, name) && !is_word_in_tld_list(PRIVATE_TLDS, name);
    };
    names.networks.keys().any(|network_name| network_name.as_str().eq_ignore_ascii_case(network))
}

/// The names that the DNS server has answered before, and therefore never forwards to public
/// servers. They are saved in a file, as one line `TENANT/NAME` per name.
pub struct NeverForwardedNames {
    answered: PersistentLineSet,
}

/// Formats a name's line in the file. Outside tenants, the part before the slash is empty.
fn format_tenant_and_name_line(names: &NameTable, name: &str) -> String {
    format!("{}/{name}\n", names.tenant().map_or("", |tenant| tenant.as_str()))
}

impl NeverForwardedNames {
    pub fn load(file: PathBuf) -> Self {
        Self { answered: PersistentLineSet::load(file) }
    }

    /// Records a name that a client has resolved, both as it was queried and as `NAME.NETWORK`.
    ///
    /// An alias with a dot, such as `example.com`, is not recorded, so that it is public again once
    /// its container is removed.
    pub fn record_answered_name(&mut self, view: &NamesVisibleToClient<'_>, name: &str) {
        // Reduce `db.netpipe.internal` and `tasks.db` to `db`, so that all three forms share one
        // entry.
        let name = strip_netpipe_domain(name).unwrap_or(name);
        let name = name.trim_prefix("tasks.");
        for names in view.name_tables() {
            if self.was_name_answered_before(names, name) || view.is_dotted_container_name(name) {
                continue;
            }

            // Without a client's subnet (`None`), the lookup returns the name's records in all
            // networks.
            for record in names.find(name, None).unwrap_or_default() {
                self.answered.add(format_tenant_and_name_line(names, name));
                if let Some(network) = &record.network {
                    let qualified = format!("{}.{network}", record.name);
                    self.answered.add(format_tenant_and_name_line(names, &qualified));
                }
                let is_in_use = |_: &str| false;
                self.answered.evict_oldest_unused(is_in_use);
            }
        }
    }

    fn was_name_answered_before(&self, names: &NameTable, name: &str) -> bool {
        let line = format_tenant_and_name_line(names, name);
        self.answered.lines.get(&line).is_some()
    }

    /// Returns whether `name` must not be forwarded for this client. That includes a reserved name
    /// with one of the `search_domains` appended, which the client tries after an empty answer.
    pub fn must_not_forward_name_for_client(
        &self,
        view: &NamesVisibleToClient<'_>,
        name: &str,
        search_domains: impl Fn() -> Vec<String>,
    ) -> bool {
        // A name in netpipe's own domain with something appended is the result of a search list,
        // and must not leave the host.
        let extends_internal_name = name.contains(&format!(".{INTERNAL_DOMAIN}."));
        if extends_internal_name
            || self.is_name_reserved_in_client_networks(view, name, &search_domains)
        {
            return true;
        }

        // Split off a search domain at the second or the third dot. The base must have at least one
        // dot: `db.example.com` may be a different machine from the container `db`.
        for (index, _) in name.match_indices('.').skip(1).take(2) {
            let base = &name[..index];
            let domain = &name[index + 1..];
            if self.is_name_reserved_in_client_networks(view, base, &search_domains)
                && is_search_domain(domain, &search_domains)
            {
                return true;
            }
        }
        false
    }

    fn is_name_reserved_in_client_networks(
        &self,
        view: &NamesVisibleToClient<'_>,
        name: &str,
        search_domains: &dyn Fn() -> Vec<String>,
    ) -> bool {
        // Outside tenants, forward names in a local domain: the LAN's server may know `nas.lan`,
        // even if a container `nas` was once in the network `lan`.
        view.name_tables_except_external_lans().any(|names| {
            self.is_reserved_in_table(names, name)
                && (names.tenant().is_some()
                    || !is_in_private_tld_or_search_domain(name, search_domains))
        })
    }

    /// Returns whether `name` has been answered before, is an engine's name that another host owns,
    /// or is a tenant's `tasks.SERVICE`, the name of a possible service's backends.
    fn is_reserved_in_table(&self, names: &NameTable, name: &str) -> bool {
        if names.tenant().is_some()
            && let Some(service) = name.strip_prefix("tasks.")
        {
            return self.was_name_answered_before(names, service)
                || is_single_label_or_in_tenant_network(names, service);
        }
        self.was_name_answered_before(names, name) || names.is_engine_name_owned_by_other_host(name)
    }

    /// Returns whether `name` may be reserved in any tenant. The server uses this check when it
    /// cannot read the records, and so does not know the client's tenant.
    pub fn may_be_reserved_in_any_tenant(&self, name: &str) -> bool {
        let suffix = format!("/{name}\n");
        name.starts_with("tasks.")
            || self.answered.lines.iter().any(|(line, ())| line.ends_with(&suffix))
    }
}
