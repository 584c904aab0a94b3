//! A bounded history of the names that one attachment has looked up.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::bounded_map::BoundedMap;
use crate::outbound_policy::strip_srv_prefix;
use netpipe_spec::{DnsAlias, OutboundList};

/// The maximum number of refused names that are kept per attachment. docs/access.md states this
/// limit and the next.
const MAX_REFUSED_NAMES: usize = 256;
const MAX_RESOLVED_ADDRESSES: usize = 1024;

/// How many recent queries are kept to recognise a resolver's search list. The next constant says
/// for how long.
const MAX_RECENT_QUERIES: usize = 16;
const SEARCH_LIST_DETECTION_WINDOW: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct DnsQueryHistory {
    /// The names that an outbound list has refused, or logged in watch mode, each with its number
    /// of queries.
    pub refused: BoundedMap<DnsAlias, u64>,
    /// Each answered address, paired with a name that resolved to it.
    pub resolved: BoundedMap<(IpAddr, DnsAlias), ()>,
    /// The `refused` names that a resolver built by appending a search domain to a name without a
    /// dot.
    pub searched: BoundedMap<DnsAlias, ()>,
    /// The targets of CNAME, SRV and MX records, each with the name that the client originally
    /// queried.
    origins: BoundedMap<String, DnsAlias>,
    recent: VecDeque<RecentQuery>,
}

#[derive(Debug)]
struct RecentQuery {
    time: Instant,
    name: String,
    /// Whether the name was refused and has no dot.
    is_bare: bool,
}

/// Parses `name` as a domain that an outbound access list could contain. The client chooses the
/// name, so it may be anything.
fn parse_as_access_list_domain(name: &str) -> Option<DnsAlias> {
    let alias: DnsAlias = name.parse().ok()?;
    let list: OutboundList = name.parse().ok()?;
    let is_name = list.domains().any(|domain| domain.name == alias);
    (is_name && !name.ends_with(".arpa")).then_some(alias)
}

/// Returns whether `long` is `short` with a search domain appended. The container's own search list
/// is unknown, so any suffix counts. If `short` has no dot, only the host's search domains count,
/// because a name such as `api` may be the start of an unrelated name.
fn is_search_domain_expansion(
    long: &str,
    short: &str,
    host_search_domains: &dyn Fn() -> Vec<String>,
) -> bool {
    let domain = long
        .strip_prefix(short)
        .and_then(|rest| rest.strip_prefix('.'));
    domain.is_some_and(|domain| {
        short.contains('.')
            || host_search_domains()
                .iter()
                .any(|search_domain| search_domain == domain)
    })
}

impl DnsQueryHistory {
    /// Records a query for the lower-case `name`. Resolvers try their search domains before or
    /// after the name itself, and those expanded names are left out, because nobody wants them in
    /// an access list.
    pub fn record_query(
        &mut self,
        name: &str,
        is_refused: bool,
        host_search_domains: &dyn Fn() -> Vec<String>,
    ) {
        let name = strip_srv_prefix(name);
        self.recent
            .retain(|query| query.time.elapsed() < SEARCH_LIST_DETECTION_WINDOW);

        // Detect names that a resolver built by appending a search domain. Normally only the short
        // name is recorded. But if a refused name has no dot, such as `nas`, keep the long name,
        // because the access list needs `nas.example.com`.
        let is_bare = is_refused && !name.contains('.');
        let mut is_not_expansion = true;
        for earlier in &self.recent {
            let (long, short_is_bare) =
                if is_search_domain_expansion(name, &earlier.name, host_search_domains) {
                    (name, earlier.is_bare)
                } else if is_search_domain_expansion(&earlier.name, name, host_search_domains) {
                    (earlier.name.as_str(), is_bare)
                } else {
                    continue;
                };
            let Ok(alias) = long.parse() else { continue };
            if short_is_bare {
                self.searched.insert(alias, (), MAX_REFUSED_NAMES);
            } else if long == name {
                is_not_expansion = false;
            } else {
                self.refused.remove(&alias);
            }
        }

        if is_refused
            && is_not_expansion
            && !is_bare
            && let Some(name) = parse_as_access_list_domain(name)
        {
            let count = self.refused.remove(&name).unwrap_or_default();
            self.refused.insert(name, count + 1, MAX_REFUSED_NAMES);
        }

        self.recent.truncate(MAX_RECENT_QUERIES - 1);
        self.recent.push_front(RecentQuery {
            time: Instant::now(),
            name: name.to_owned(),
            is_bare,
        });
    }

    /// Records the addresses and targets in the response for `name`. A target's addresses are also
    /// credited to the originally queried name, without which the client would not have found the
    /// target.
    pub fn record_response(&mut self, name: &str, targets: &[String], addresses: &[IpAddr]) {
        let Some(domain) = parse_as_access_list_domain(strip_srv_prefix(name)) else {
            return;
        };

        let origin = self
            .origins
            .get(&name.to_owned())
            .unwrap_or(&domain)
            .clone();
        for target in targets {
            self.origins
                .insert(target.clone(), origin.clone(), MAX_RESOLVED_ADDRESSES);
        }
        for address in addresses {
            for name in [&domain, &origin] {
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
        // Each case has the queries, where `+` marks one that is not refused, and the refused names
        // that must be kept.
        for (queries, expected) in [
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
                let search_domains = || vec!["corp.lan".to_owned()];
                history.record_query(
                    name.trim_start_matches('+'),
                    !name.starts_with('+'),
                    &search_domains,
                );
            }

            let kept = Vec::from_iter(history.refused.iter().map(|(name, _)| name.as_str()));
            assert_eq!(kept.join(" "), expected, "{queries}");
            let is_searched = history.searched.iter().next().is_some();
            assert_eq!(is_searched, queries.ends_with(" nas"), "{queries}");
        }
    }
}
