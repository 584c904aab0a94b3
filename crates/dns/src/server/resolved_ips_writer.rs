//! Writes the addresses of answers into the routers, and bounds them for each client.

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
use netpipe_tenants::access::{filter_dns_answers_in_nft_set, update_resolved_ips};

/// The most unused addresses of one listed name, for one address of a container. docs/access.md states this number.
const MAX_ADDRESSES_PER_DOMAIN: usize = 1024;

/// The learnt addresses of one client and name, and the time of its last answer.
type ClientDomainEntries = (Instant, BoundedMap<AllowedDnsAnswer, ()>);

#[derive(Default)]
struct ResolvedIpsLru(BTreeMap<(TenantName, IpAddr, DomainPattern), ClientDomainEntries>);

impl ResolvedIpsLru {
    /// Notes an answer's addresses. Returns those to write, and those that have to make room for them.
    fn insert_and_evict(
        &mut self,
        tenant: &TenantName,
        all: Vec<AllowedDnsAnswer>,
    ) -> (Vec<AllowedDnsAnswer>, Vec<AllowedDnsAnswer>) {
        let mut new = BTreeSet::new();
        let mut gone = Vec::new();
        // Clients try an answer's first addresses, so those are the last to go.
        for learnt in all.into_iter().take(MAX_ADDRESSES_PER_DOMAIN).rev() {
            let key = (tenant.clone(), learnt.client, learnt.domain.clone());
            if !self.0.contains_key(&key) {
                self.0
                    .retain(|_, (last, _)| last.elapsed() < RESOLVED_IP_TIMEOUT);
            }
            let empty = || (Instant::now(), BoundedMap::default());
            let (last, own) = self.0.entry(key).or_insert_with(empty);
            *last = Instant::now();
            gone.extend(own.insert(learnt.clone(), (), MAX_ADDRESSES_PER_DOMAIN));
            new.insert(learnt);
        }
        gone.retain(|it| !new.contains(it));
        (Vec::from_iter(new), gone)
    }
}

struct WriterState {
    settings: ResolvedHostOptions,
    /// None until the first answer.
    store: Option<StoreId>,
    ledger: ResolvedIpsLru,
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

    fn write_entries(&mut self, tenant: &TenantName, all: Vec<AllowedDnsAnswer>) -> Result<()> {
        let (new, gone) = self.ledger.insert_and_evict(tenant, all);
        update_resolved_ips(&self.router_netns_name(tenant)?, &new, &gone)
    }
}

/// The lock covers the kernel's change too, so that an address is not removed after a later answer has renewed it.
pub(super) struct ResolvedIpsNftWriter(Arc<Mutex<WriterState>>);

impl ResolvedIpsNftWriter {
    pub(super) fn new(settings: ResolvedHostOptions) -> Self {
        Self(Arc::new(Mutex::new(WriterState {
            settings,
            store: None,
            ledger: ResolvedIpsLru::default(),
        })))
    }

    /// Those of these that the tenant's router has.
    pub(super) async fn find_existing_entries(
        &self,
        tenant: &TenantName,
        all: Vec<AllowedDnsAnswer>,
    ) -> Vec<AllowedDnsAnswer> {
        if all.is_empty() {
            return all;
        }
        let state = Arc::clone(&self.0);
        let own = tenant.clone();
        let found = spawn_blocking(move || {
            let router = lock_ignoring_poison(&state).router_netns_name(&own)?;
            filter_dns_answers_in_nft_set(&router, all)
        });
        found.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns once the tenant's router lets the clients reach these addresses; none after a failure.
    pub(super) async fn write_entries(
        &self,
        tenant: &TenantName,
        all: Vec<AllowedDnsAnswer>,
    ) -> Option<()> {
        if all.is_empty() {
            return Some(());
        }
        let state = Arc::clone(&self.0);
        let own = tenant.clone();
        let done = spawn_blocking(move || lock_ignoring_poison(&state).write_entries(&own, all))
            .await
            .ok()?;
        done.inspect_err(|error| tracing::warn!(%error, %tenant, "cannot allow a DNS answer's addresses, so the query fails")).ok()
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
        let learnt = |client: u8, nth: usize| AllowedDnsAnswer {
            domain: list.domains().next().unwrap().clone(),
            client: [10, 0, 0, client].into(),
            told: netpipe_tenants::access::desired::ResolvedIpOrCnameTarget::Address(
                Ipv4Addr::from(nth as u32).into(),
            ),
        };
        let mut ledger = ResolvedIpsLru::default();
        let tenant = "acme".parse().unwrap();
        let mut gone = |client, nth| {
            ledger
                .insert_and_evict(&tenant, vec![learnt(client, nth)])
                .1
        };
        assert_eq!(gone(1, 0), []);
        assert!(
            (0..MAX_ADDRESSES_PER_DOMAIN)
                .chain([0])
                .all(|nth| gone(2, nth).is_empty())
        );
        assert_eq!(gone(2, MAX_ADDRESSES_PER_DOMAIN), [learnt(2, 1)]);
    }
}
