//! Writes the addresses of answers into the routers, and bounds them for each client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::task::spawn_blocking;

use crate::Newest;
use netpipe_base::{Result, locked};
use netpipe_context::{Purpose, Settings};
use netpipe_plan::router::names;
use netpipe_spec::access::Domain;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::access::wanted::{LEARNT_FOR, Learnt};
use netpipe_tenants::access::{has_learnt, learn};

/// The most unused addresses of one listed name, for one address of a container. docs/access.md states this number.
const MOST: usize = 1024;

/// The learnt addresses of one client and name, and the time of its last answer.
type Account = (Instant, Newest<Learnt, ()>);

#[derive(Default)]
struct Ledger(BTreeMap<(TenantName, IpAddr, Domain), Account>);

impl Ledger {
    /// Notes an answer's addresses. Returns those to write, and those that have to make room for them.
    fn note(&mut self, tenant: &TenantName, all: Vec<Learnt>) -> (Vec<Learnt>, Vec<Learnt>) {
        let (mut new, mut gone) = (BTreeSet::new(), Vec::new());
        // Clients try an answer's first addresses, so those are the last to go.
        for learnt in all.into_iter().take(MOST).rev() {
            let key = (tenant.clone(), learnt.client, learnt.domain.clone());
            if !self.0.contains_key(&key) {
                self.0.retain(|_, (last, _)| last.elapsed() < LEARNT_FOR);
            }
            let empty = || (Instant::now(), Newest::default());
            let (last, own) = self.0.entry(key).or_insert_with(empty);
            *last = Instant::now();
            gone.extend(own.insert(learnt.clone(), (), MOST));
            new.insert(learnt);
        }
        gone.retain(|it| !new.contains(it));
        (Vec::from_iter(new), gone)
    }
}

struct State {
    settings: Settings,
    /// None until the first answer.
    store: Option<StoreId>,
    ledger: Ledger,
}

impl State {
    fn router(&mut self, tenant: &TenantName) -> Result<String> {
        let store = match self.store {
            Some(store) => store,
            None => self
                .settings
                .context(Purpose::Claim, Interrupt::default())?
                .store_id()?,
        };
        self.store = Some(store);
        Ok(names::netns(tenant, store))
    }

    fn learn(&mut self, tenant: &TenantName, all: Vec<Learnt>) -> Result<()> {
        let (new, gone) = self.ledger.note(tenant, all);
        learn(&self.router(tenant)?, &new, &gone)
    }
}

/// The lock covers the kernel's change too, so that an address is not removed after a later answer has renewed it.
pub(super) struct Learner(Arc<Mutex<State>>);

impl Learner {
    pub(super) fn new(settings: Settings) -> Self {
        Self(Arc::new(Mutex::new(State {
            settings,
            store: None,
            ledger: Ledger::default(),
        })))
    }

    /// Those of these that the tenant's router has.
    pub(super) async fn known(&self, tenant: &TenantName, all: Vec<Learnt>) -> Vec<Learnt> {
        if all.is_empty() {
            return all;
        }
        let (state, own) = (Arc::clone(&self.0), tenant.clone());
        let found = spawn_blocking(move || {
            let router = locked(&state).router(&own)?;
            has_learnt(&router, all)
        });
        found.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns once the tenant's router lets the clients reach these addresses; none after a failure.
    pub(super) async fn learn(&self, tenant: &TenantName, all: Vec<Learnt>) -> Option<()> {
        if all.is_empty() {
            return Some(());
        }
        let (state, own) = (Arc::clone(&self.0), tenant.clone());
        let done = spawn_blocking(move || locked(&state).learn(&own, all))
            .await
            .ok()?;
        done.inspect_err(|error| tracing::warn!(%error, %tenant, "cannot allow a DNS answer's addresses, so the query fails")).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use netpipe_spec::OutList;

    #[test]
    fn a_client_past_the_limit_loses_only_its_own_oldest_address() {
        let list: OutList = "api.test".parse().unwrap();
        let learnt = |client: u8, nth: usize| Learnt {
            domain: list.domains().next().unwrap().clone(),
            client: [10, 0, 0, client].into(),
            told: netpipe_tenants::access::wanted::Told::Address(Ipv4Addr::from(nth as u32).into()),
        };
        let (mut ledger, tenant) = (Ledger::default(), "acme".parse().unwrap());
        let mut gone = |client, nth| ledger.note(&tenant, vec![learnt(client, nth)]).1;
        assert_eq!(gone(1, 0), []);
        assert!((0..MOST).chain([0]).all(|nth| gone(2, nth).is_empty()));
        assert_eq!(gone(2, MOST), [learnt(2, 1)]);
    }
}
