//! The lookups of the containers with a list `out`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::sync::Mutex;

use ipnetwork::IpNetwork;

use super::names::Known;
use crate::lookups::Lookups;
use crate::policy::{covers, to_learn};
use crate::{History, Policy, Resolves};
use netpipe_base::locked;
use netpipe_exec::dns::resolver;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{OutList, TenantName};
use netpipe_tenants::access::wanted::{Learnt, Told};

/// A link by its tenant and its addresses.
type Key = (TenantName, Vec<IpAddr>);

/// Each history with the cookie of its container, so that it does not pass to the next holder of the addresses.
#[derive(Default)]
pub(super) struct Histories(Mutex<BTreeMap<Key, (Option<u64>, History)>>);

pub(super) fn hosts_domains() -> Vec<String> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let all = resolver::domains(&text).into_iter();
    all.map(|domain| domain.trim_end_matches('.').to_ascii_lowercase())
        .collect()
}

fn cookie_of(known: &Known, (tenant, clients): &Key) -> Option<u64> {
    let names = known.of(Some(tenant))?;
    names.cookie_at(*clients.first()?, &known.joined)
}

fn ended<'k>(known: &'k Known, (tenant, clients): &Key) -> Option<&'k AttachmentRecord> {
    known.ended.get(&(tenant.clone(), *clients.first()?))
}

/// Whether a link is still the last one that has had its addresses.
fn is_current(known: &Known, key: &Key, cookie: Option<u64>) -> bool {
    match cookie {
        _ if ended(known, key)
            .is_some_and(|it| cookie.is_none_or(|own| own == known.joined.last_cookie(it))) =>
        {
            true
        }
        Some(_) => cookie == cookie_of(known, key),
        None => key
            .1
            .iter()
            .any(|client| !known.lacks(Some(&key.0), *client)),
    }
}

impl Histories {
    pub(super) fn note(&self, known: &Known, policy: &Policy, name: &str, is_refused: bool) {
        self.edit(known, policy, |it| {
            it.note(name, is_refused, &hosts_domains);
        });
    }

    pub(super) fn edit(&self, known: &Known, policy: &Policy, edit: impl Fn(&mut History)) {
        let mut all = locked(&self.0);
        for exit in &policy.exits {
            let key = (exit.tenant.clone(), exit.clients.clone());
            let cookie = cookie_of(known, &key);
            if all
                .get(&key)
                .is_none_or(|(own, _)| own.is_some() && *own != cookie)
            {
                all.retain(|key, (own, _)| is_current(known, key, *own));
            }
            let (own, history) = all.entry(key).or_default();
            *own = cookie;
            edit(history);
        }
    }

    /// The elements with which a list would allow the addresses that the links in these subnets have resolved.
    pub(super) fn to_learn(
        &self,
        tenant: &TenantName,
        subnets: &[IpNetwork],
        list: &OutList,
    ) -> Vec<Vec<Learnt>> {
        let is_meant = |client: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*client));
        let all = locked(&self.0);
        let meant = all
            .iter()
            .filter(|((own, clients), _)| own == tenant && clients.iter().any(is_meant));
        let each = meant.map(|((_, clients), (_, history))| {
            let resolved = history.resolved.iter();
            resolved
                .flat_map(|((to, name), ())| {
                    to_learn(
                        list.domains().filter(|it| covers(it, name.as_str())),
                        clients,
                        &[Told::Address(*to)],
                    )
                })
                .collect()
        });
        each.collect()
    }

    pub(super) fn report(&self, known: &Known) -> Vec<Lookups> {
        let all = locked(&self.0);
        let each = all.iter().filter_map(|(key, (cookie, history))| {
            let policy = match ended(known, key) {
                Some(record) => Policy::of_ended(known, record),
                None => Policy::at(known, Some(&key.0), *key.1.first()?),
            };
            if policy.exits.is_empty() || !is_current(known, key, *cookie) {
                return None;
            }
            let refused = history.refused.iter();
            let refused = refused.filter(|(name, _)| {
                policy.is_watched() || policy.resolves(name.as_str()) != Resolves::Yes
            });
            let mut resolved = BTreeMap::<_, BTreeSet<_>>::new();
            for ((address, name), ()) in history.resolved.iter() {
                resolved.entry(*address).or_default().insert(name.clone());
            }
            Some(Lookups {
                tenant: key.0.clone(),
                clients: key.1.clone(),
                refused: refused
                    .map(|(name, count)| (name.clone(), *count))
                    .collect(),
                resolved,
                searched: history
                    .searched
                    .iter()
                    .map(|(name, ())| name.clone())
                    .collect(),
                is_watched: policy.is_watched(),
            })
        });
        each.collect()
    }
}
