//! The bounded memory of the names that one link has looked up.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::bounded_map::BoundedMap;
use crate::outbound_policy::strip_srv_prefix;
use netpipe_spec::{DnsAlias, OutboundList};

/// The most refused names and resolved addresses of a link. docs/access.md states these numbers.
const MAX_REFUSED_NAMES: usize = 256;
const MAX_RESOLVED_ADDRESSES: usize = 1024;

/// The names of the last queries that are kept, and for how long, to recognise a resolver's search list.
const MAX_RECENT_QUERIES: usize = 16;
const SEARCH_LIST_DETECTION_WINDOW: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct DnsQueryHistory {
    /// The names that a list has refused or watched, each with the number of its queries.
    pub refused: BoundedMap<DnsAlias, u64>,
    pub resolved: BoundedMap<(IpAddr, DnsAlias), ()>,
    /// Those of `refused` that a resolver has made from a name without a dot and a search domain.
    pub searched: BoundedMap<DnsAlias, ()>,
    /// The targets of CNAME, SRV and MX records, each with the name that the client has asked for first.
    origins: BoundedMap<String, DnsAlias>,
    recent: VecDeque<(Instant, String, bool)>,
}

/// The name, if it can stand in a list `out`. The client chooses it, so it may be anything.
fn parse_as_access_list_domain(name: &str) -> Option<DnsAlias> {
    let alias: DnsAlias = name.parse().ok()?;
    let list: OutboundList = name.parse().ok()?;
    let is_name = list.domains().any(|domain| domain.name == alias);
    (is_name && !name.ends_with(".arpa")).then_some(alias)
}

/// Whether `long` is `short` with a domain of a search list. The container's own list is not known. A short name
/// without a dot, such as `api`, may be the start of an unrelated name, so only the host's domains count for it.
fn is_search_domain_expansion(
    long: &str,
    short: &str,
    hosts_domains: &dyn Fn() -> Vec<String>,
) -> bool {
    let domain = long.strip_prefix(short).and_then(|it| it.strip_prefix('.'));
    domain
        .is_some_and(|domain| short.contains('.') || hosts_domains().iter().any(|it| it == domain))
}

impl DnsQueryHistory {
    /// Notes a query for a name in lower case. Resolvers try a search list before or after the name itself, and
    /// nobody wants those names in a list.
    pub fn record_query(
        &mut self,
        name: &str,
        is_refused: bool,
        hosts_domains: &dyn Fn() -> Vec<String>,
    ) {
        let name = strip_srv_prefix(name);
        self.recent
            .retain(|(time, ..)| time.elapsed() < SEARCH_LIST_DETECTION_WINDOW);
        // A refused `nas` says nothing, whereas `nas.example.com` is the entry to add.
        let is_bare = is_refused && !name.contains('.');
        let mut is_original = true;
        for (_, earlier, was_bare) in &self.recent {
            let (long, short_is_bare) = match () {
                () if is_search_domain_expansion(name, earlier, hosts_domains) => (name, *was_bare),
                () if is_search_domain_expansion(earlier, name, hosts_domains) => {
                    (earlier.as_str(), is_bare)
                }
                () => continue,
            };
            let Ok(alias) = long.parse() else { continue };
            if short_is_bare {
                self.searched.insert(alias, (), MAX_REFUSED_NAMES);
            } else if long == name {
                is_original = false;
            } else {
                self.refused.remove(&alias);
            }
        }
        if is_refused
            && is_original
            && !is_bare
            && let Some(name) = parse_as_access_list_domain(name)
        {
            let count = self.refused.remove(&name).unwrap_or_default();
            self.refused.insert(name, count + 1, MAX_REFUSED_NAMES);
        }
        self.recent.truncate(MAX_RECENT_QUERIES - 1);
        self.recent
            .push_front((Instant::now(), name.to_owned(), is_bare));
    }

    /// The addresses of a target belong to its origin too, without which the client would not find it.
    pub fn record_response(&mut self, name: &str, targets: &[String], addresses: &[IpAddr]) {
        let Some(own) = parse_as_access_list_domain(strip_srv_prefix(name)) else {
            return;
        };
        let origin = self.origins.get(&name.to_owned()).unwrap_or(&own).clone();
        for target in targets {
            self.origins
                .insert(target.clone(), origin.clone(), MAX_RESOLVED_ADDRESSES);
        }
        for address in addresses {
            for name in [&own, &origin] {
                self.resolved
                    .insert((*address, name.clone()), (), MAX_RESOLVED_ADDRESSES);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_a_list_could_have_are_kept() {
        // Queries, of which those with `+` are answered, and the names that are kept.
        for (queries, wanted) in [
            ("a.test a.test.corp.lan a.test", "a.test"),
            ("a.test.svc.local a.test.corp.lan +a.test", ""),
            ("_http._tcp.a.test _http._tcp.a.test.corp.lan", "a.test"),
            ("db.corp.lan +db", ""),
            ("nas.corp.lan nas", "nas.corp.lan"),
            ("+api api.stripe.com", "api.stripe.com"),
            (
                "7.2.0.192.in-addr.arpa 192.0.2.7 a.test,any *.test \u{1b}.test",
                "",
            ),
        ] {
            let mut history = DnsQueryHistory::default();
            for name in queries.split(' ') {
                let hosts = || vec!["corp.lan".to_owned()];
                history.record_query(name.trim_start_matches('+'), !name.starts_with('+'), &hosts);
            }
            let kept = Vec::from_iter(history.refused.iter().map(|(name, _)| name.as_str()));
            assert_eq!(kept.join(" "), wanted, "{queries}");
            let is_searched = history.searched.iter().next().is_some();
            assert_eq!(is_searched, queries.ends_with(" nas"), "{queries}");
        }
    }
}
