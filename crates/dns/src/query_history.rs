//! A bounded history of the names that one container's interface has looked up.
//!
//! `netpipe denied` shows the refused names, and suggests entries for the outbound list. Names make
//! better entries than addresses, so the history also notes which name each address came from.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::bounded_map::BoundedMap;
use crate::outbound_policy::strip_srv_prefix;
use netpipe_spec::{DnsAlias, OutboundList};

/// The maximum number of refused names that are kept per attachment, as
/// docs/reference-tenants.md states.
const MAX_REFUSED_NAMES: usize = 256;
const MAX_RESOLVED_ADDRESSES: usize = 1024;

/// How many recent queries are kept to recognise a resolver's search list.
const MAX_RECENT_QUERIES: usize = 16;
const SEARCH_LIST_DETECTION_WINDOW: Duration = Duration::from_secs(2);

/// The history of one interface. Each map has a size limit, so that a container cannot fill the
/// server's memory.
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
    /// The latest queries, newest first, for recognising a name that is another with a search
    /// domain appended.
    recent: VecDeque<RecentQuery>,
}

#[derive(Debug)]
struct RecentQuery {
    time: Instant,
    name: String,
    /// Whether the name was refused and has no dot.
    is_refused_bare_name: bool,
}

/// Parses `name` as a domain that an outbound access list could contain. The client chooses the
/// name, so it may be anything.
fn parse_as_access_list_domain(name: &str) -> Option<DnsAlias> {
    // The name must parse as a list whose entry is that very domain. Text such as `192.0.2.7` or
    // `a.test,any` would mean something else in a list. Reverse lookups, in `.arpa`, are left out
    // too.
    let alias: DnsAlias = name.parse().ok()?;
    let list: OutboundList = name.parse().ok()?;
    let is_plain_domain = list.domains().any(|domain| domain.name == alias);
    (is_plain_domain && !name.ends_with(".arpa")).then_some(alias)
}

/// Returns whether `long` is `short` with a search domain appended.
///
/// The container's own search list is unknown, so any suffix counts. If `short` has no dot, only
/// the host's search domains count, because a name such as `api` may be the start of an unrelated
/// name.
fn is_search_domain_expansion(
    long: &str,
    short: &str,
    host_search_domains: &dyn Fn() -> Vec<String>,
) -> bool {
    let domain = long.strip_prefix(short).and_then(|rest| rest.strip_prefix('.'));
    domain.is_some_and(|domain| {
        short.contains('.')
            || host_search_domains().iter().any(|search_domain| search_domain == domain)
    })
}

impl DnsQueryHistory {
    /// Records a query for the lower-case `name`.
    ///
    /// Resolvers try their search domains before or after the name itself. Those expanded names are
    /// left out, because nobody wants them in an access list.
    pub fn record_query(
        &mut self,
        name: &str,
        is_refused: bool,
        host_search_domains: &dyn Fn() -> Vec<String>,
    ) {
        let name = strip_srv_prefix(name);
        self.recent.retain(|query| query.time.elapsed() < SEARCH_LIST_DETECTION_WINDOW);

        let query = RecentQuery {
            time: Instant::now(),
            name: name.to_owned(),
            is_refused_bare_name: is_refused && !name.contains('.'),
        };
        let is_needless_expansion =
            self.dedup_search_domain_expansions(&query, host_search_domains);
        // A name without a dot, such as `nas`, is not counted, because a list needs the full name,
        // such as `nas.corp.lan`.
        if is_refused && !is_needless_expansion && !query.is_refused_bare_name {
            self.increment_refused_name_count(name);
        }

        self.recent.truncate(MAX_RECENT_QUERIES - 1);
        self.recent.push_front(RecentQuery { time: Instant::now(), ..query });
    }

    /// Compares `query` with the recent queries, to find pairs in which one name is the other's
    /// *expansion*: the same name with a search domain appended.
    ///
    /// Normally only the short name stays recorded. But if a refused name has no dot, such as
    /// `nas`, the expansion is kept and noted in `searched`.
    ///
    /// Returns whether `query` is itself an expansion that must not be recorded.
    fn dedup_search_domain_expansions(
        &mut self,
        query: &RecentQuery,
        host_search_domains: &dyn Fn() -> Vec<String>,
    ) -> bool {
        let mut is_needless_expansion = false;
        for earlier in &self.recent {
            let query_is_expansion =
                is_search_domain_expansion(&query.name, &earlier.name, host_search_domains);
            let (expansion, short) = if query_is_expansion {
                (query, earlier)
            } else if is_search_domain_expansion(&earlier.name, &query.name, host_search_domains) {
                (earlier, query)
            } else {
                continue;
            };
            let Ok(expanded_name) = expansion.name.parse() else {
                continue;
            };

            if short.is_refused_bare_name {
                self.searched.insert(expanded_name, (), MAX_REFUSED_NAMES);
            } else if query_is_expansion {
                is_needless_expansion = true;
            } else {
                // The resolver tried the expansion first, so it may have been recorded already.
                self.refused.remove(&expanded_name);
            }
        }
        is_needless_expansion
    }

    fn increment_refused_name_count(&mut self, name: &str) {
        if let Some(name) = parse_as_access_list_domain(name) {
            let count = self.refused.remove(&name).unwrap_or_default();
            self.refused.insert(name, count + 1, MAX_REFUSED_NAMES);
        }
    }

    /// Records the addresses and targets in the response for `name`.
    ///
    /// A target's addresses are also credited to the originally queried name, without which the
    /// client would not have found the target.
    pub fn record_response(&mut self, name: &str, targets: &[String], addresses: &[IpAddr]) {
        let Some(domain) = parse_as_access_list_domain(strip_srv_prefix(name)) else {
            return;
        };

        // If `name` was itself the target of an earlier response, such as a mail server from an MX
        // record, its origin is the name that the client started with.
        let origin = self.origins.get(&name.to_owned()).unwrap_or(&domain).clone();
        for target in targets {
            self.origins.insert(target.clone(), origin.clone(), MAX_RESOLVED_ADDRESSES);
        }
        for address in addresses {
            for credited_name in [&domain, &origin] {
                self.resolved.insert((*address, credited_name.clone()), (), MAX_RESOLVED_ADDRESSES);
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
            ("7.2.0.192.in-addr.arpa 192.0.2.7 a.test,any *.test \u{1b}.test", ""),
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
            // Only the case with the refused bare name `nas` keeps an expansion.
            let is_searched = history.searched.iter().next().is_some();
            assert_eq!(is_searched, queries.ends_with(" nas"), "{queries}");
        }
    }
}
