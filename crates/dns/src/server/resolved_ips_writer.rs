//! Adds the addresses in a DNS answer to an nftables set in the tenant's router, before the
//! container gets that answer.
//!
//! A CDN or a wildcard domain can yield new addresses without end. Their number is limited for each
//! client and domain, oldest out first, so that one container cannot push out another's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::task::spawn_blocking;

use crate::BoundedMap;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::{ResolvedHostOptions, StoreAccessMode};
use netpipe_plan::router::names;
use netpipe_spec::access::DomainPattern;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::access::desired::{AllowedDnsAnswer, RESOLVED_IP_TIMEOUT};
use netpipe_tenants::access::{
    keep_dns_answers_present_in_nft_set, update_dns_allowed_ips_in_nft_set,
};

/// The maximum number of unused addresses that are kept for one domain of an outbound list and one
/// container address. docs/reference-tenants.md states this number.
const MAX_ADDRESSES_PER_DOMAIN: usize = 1024;

/// The time of the last answer for one client and domain, and the addresses resolved so far.
type ClientDomainEntries = (Instant, BoundedMap<AllowedDnsAnswer, ()>);

#[derive(Default)]
struct ResolvedIpsLru(BTreeMap<(TenantName, Option<IpAddr>, DomainPattern), ClientDomainEntries>);

impl ResolvedIpsLru {
    /// Records an answer's entries. Returns the entries to write, and the older entries that are
    /// evicted to make room for them. A tenant's clients without a record count as one.
    fn insert_and_evict(
        &mut self,
        tenant: &TenantName,
        entries: Vec<AllowedDnsAnswer>,
        has_record: bool,
    ) -> (Vec<AllowedDnsAnswer>, Vec<AllowedDnsAnswer>) {
        let mut new = BTreeSet::new();
        let mut evicted = Vec::new();
        // Insert in reverse, so that an answer's first addresses, which clients try first, are
        // evicted last.
        for entry in entries.into_iter().take(MAX_ADDRESSES_PER_DOMAIN).rev() {
            let key = (tenant.clone(), has_record.then_some(entry.client), entry.domain.clone());
            // Before adding a client or domain, forget those whose addresses have all expired.
            if !self.0.contains_key(&key) {
                self.0.retain(|_, (last_answer, _)| last_answer.elapsed() < RESOLVED_IP_TIMEOUT);
            }

            let empty = || (Instant::now(), BoundedMap::default());
            let (last_answer, domain_entries) = self.0.entry(key).or_insert_with(empty);
            *last_answer = Instant::now();
            evicted.extend(domain_entries.insert(entry.clone(), (), MAX_ADDRESSES_PER_DOMAIN));
            new.insert(entry);
        }

        evicted.retain(|entry| !new.contains(entry));
        (Vec::from_iter(new), evicted)
    }
}

struct WriterState {
    settings: ResolvedHostOptions,
    store: Option<StoreId>,
    lru: ResolvedIpsLru,
}

impl WriterState {
    fn router_netns_name(&mut self, tenant: &TenantName) -> Result<String> {
        let store = match self.store {
            Some(store) => store,
            None => self
                .settings
                .build_context(StoreAccessMode::Claim, Interrupt::default())?
                .store_id()?,
        };
        self.store = Some(store);
        Ok(names::router_netns_name(tenant, store))
    }

    fn write_entries(
        &mut self,
        tenant: &TenantName,
        entries: Vec<AllowedDnsAnswer>,
        has_record: bool,
    ) -> Result<()> {
        let (new, evicted) = self.lru.insert_and_evict(tenant, entries, has_record);
        update_dns_allowed_ips_in_nft_set(&self.router_netns_name(tenant)?, &new, &evicted)
    }
}

/// Writes resolved addresses into routers. The lock is held during the nftables update too, so that
/// an address is not removed after a later answer has renewed it.
pub(super) struct ResolvedIpsNftWriter(Arc<Mutex<WriterState>>);

impl ResolvedIpsNftWriter {
    pub(super) fn new(settings: ResolvedHostOptions) -> Self {
        Self(Arc::new(Mutex::new(WriterState {
            settings,
            store: None,
            lru: ResolvedIpsLru::default(),
        })))
    }

    /// Returns those of the `entries` that are in the nftables sets of the tenant's router. Returns
    /// nothing after a failure.
    pub(super) async fn filter_entries_present_in_router_nft(
        &self,
        tenant: &TenantName,
        entries: Vec<AllowedDnsAnswer>,
    ) -> Vec<AllowedDnsAnswer> {
        if entries.is_empty() {
            return entries;
        }

        let state = Arc::clone(&self.0);
        let owned_tenant = tenant.clone();
        let lookup = spawn_blocking(move || {
            let router = lock_ignoring_poison(&state).router_netns_name(&owned_tenant)?;
            keep_dns_answers_present_in_nft_set(&router, entries)
        });
        lookup.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Writes `entries` to the tenant's router, and returns once the router allows the clients to
    /// reach those addresses. Returns `None` after a failure.
    pub(super) async fn write_entries(
        &self,
        tenant: &TenantName,
        entries: Vec<AllowedDnsAnswer>,
        has_record: bool,
    ) -> Option<()> {
        if entries.is_empty() {
            return Some(());
        }

        let state = Arc::clone(&self.0);
        let owned_tenant = tenant.clone();
        let result = spawn_blocking(move || {
            lock_ignoring_poison(&state).write_entries(&owned_tenant, entries, has_record)
        })
        .await
        .ok()?;

        if let Err(error) = &result {
            tracing::warn!(
                %error,
                %tenant,
                "cannot allow a DNS answer's addresses, so the query fails"
            );
        }
        result.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use netpipe_spec::OutboundList;

    #[test]
    fn a_client_past_the_limit_loses_only_its_own_oldest_address() {
        let list: OutboundList = "api.test".parse().unwrap();
        let entry = |client: u8, nth: usize| AllowedDnsAnswer {
            domain: list.domains().next().unwrap().clone(),
            client: [10, 0, 0, client].into(),
            answer: netpipe_tenants::access::desired::ResolvedDestination::Address(
                Ipv4Addr::from(nth as u32).into(),
            ),
        };

        let mut lru = ResolvedIpsLru::default();
        let tenant = "acme".parse().unwrap();
        let mut evicted_by = |client, nth| {
            let (_, evicted) = lru.insert_and_evict(&tenant, vec![entry(client, nth)], true);
            evicted
        };

        assert_eq!(evicted_by(1, 0), []);
        assert!((0..MAX_ADDRESSES_PER_DOMAIN).chain([0]).all(|nth| evicted_by(2, nth).is_empty()));
        assert_eq!(evicted_by(2, MAX_ADDRESSES_PER_DOMAIN), [entry(2, 1)]);
    }
}
