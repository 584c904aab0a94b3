//! The lookups of the containers with a list `out`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::sync::Mutex;

use ipnetwork::IpNetwork;

use super::name_cache::CachedNamesAndAttachments;
use crate::lookup_report::ClientResolvedAndRefusedNames;
use crate::outbound_policy::{build_allowed_answer_set_elements, domain_matches_query};
use crate::{DnsQueryHistory, NamePolicyVerdict, OutboundDnsPolicy};
use netpipe_base::lock_ignoring_poison;
use netpipe_exec::dns::resolv_conf;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{OutboundList, TenantName};
use netpipe_tenants::access::desired::{AllowedDnsAnswer, ResolvedIpOrCnameTarget};

/// A link by its tenant and its addresses.
type AttachmentKey = (TenantName, Vec<IpAddr>);

/// Each history with the cookie of its container, so that it does not pass to the next holder of the addresses.
#[derive(Default)]
pub(super) struct DnsQueryHistories(Mutex<BTreeMap<AttachmentKey, (Option<u64>, DnsQueryHistory)>>);

pub(super) fn read_host_search_domains() -> Vec<String> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let all = resolv_conf::parse_search_domains(&text).into_iter();
    all.map(|domain| domain.trim_end_matches('.').to_ascii_lowercase())
        .collect()
}

fn find_netns_cookie(
    known: &CachedNamesAndAttachments,
    (tenant, clients): &AttachmentKey,
) -> Option<u64> {
    let names = known.names_for_tenant(Some(tenant))?;
    names.netns_cookie_by_address(*clients.first()?, &known.joined)
}

fn find_last_owner_of_freed_ip<'k>(
    known: &'k CachedNamesAndAttachments,
    (tenant, clients): &AttachmentKey,
) -> Option<&'k AttachmentRecord> {
    known.ended.get(&(tenant.clone(), *clients.first()?))
}

/// Whether a link is still the last one that has had its addresses.
fn is_latest_address_owner(
    known: &CachedNamesAndAttachments,
    key: &AttachmentKey,
    cookie: Option<u64>,
) -> bool {
    match cookie {
        _ if find_last_owner_of_freed_ip(known, key).is_some_and(|it| {
            cookie.is_none_or(|own| own == known.joined.last_known_netns_cookie(it))
        }) =>
        {
            true
        }
        Some(_) => cookie == find_netns_cookie(known, key),
        None => key
            .1
            .iter()
            .any(|client| !known.is_client_record_missing(Some(&key.0), *client)),
    }
}

impl DnsQueryHistories {
    pub(super) fn record_query(
        &self,
        known: &CachedNamesAndAttachments,
        policy: &OutboundDnsPolicy,
        name: &str,
        is_refused: bool,
    ) {
        self.update_client_histories(known, policy, |it| {
            it.record_query(name, is_refused, &read_host_search_domains);
        });
    }

    pub(super) fn update_client_histories(
        &self,
        known: &CachedNamesAndAttachments,
        policy: &OutboundDnsPolicy,
        edit: impl Fn(&mut DnsQueryHistory),
    ) {
        let mut all = lock_ignoring_poison(&self.0);
        for exit in &policy.exits {
            let key = (exit.tenant.clone(), exit.clients.clone());
            let cookie = find_netns_cookie(known, &key);
            if all
                .get(&key)
                .is_none_or(|(own, _)| own.is_some() && *own != cookie)
            {
                all.retain(|key, (own, _)| is_latest_address_owner(known, key, *own));
            }
            let (own, history) = all.entry(key).or_default();
            *own = cookie;
            edit(history);
        }
    }

    /// The elements with which a list would allow the addresses that the links in these subnets have resolved.
    pub(super) fn build_resolved_ip_entries(
        &self,
        tenant: &TenantName,
        subnets: &[IpNetwork],
        list: &OutboundList,
    ) -> Vec<Vec<AllowedDnsAnswer>> {
        let is_meant = |client: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*client));
        let all = lock_ignoring_poison(&self.0);
        let meant = all
            .iter()
            .filter(|((own, clients), _)| own == tenant && clients.iter().any(is_meant));
        let each = meant.map(|((_, clients), (_, history))| {
            let resolved = history.resolved.iter();
            resolved
                .flat_map(|((to, name), ())| {
                    build_allowed_answer_set_elements(
                        list.domains()
                            .filter(|it| domain_matches_query(it, name.as_str())),
                        clients,
                        &[ResolvedIpOrCnameTarget::Address(*to)],
                    )
                })
                .collect()
        });
        each.collect()
    }

    pub(super) fn list_resolved_and_refused_names(
        &self,
        known: &CachedNamesAndAttachments,
    ) -> Vec<ClientResolvedAndRefusedNames> {
        let all = lock_ignoring_poison(&self.0);
        let each = all.iter().filter_map(|(key, (cookie, history))| {
            let policy = match find_last_owner_of_freed_ip(known, key) {
                Some(record) => OutboundDnsPolicy::for_removed_attachment(known, record),
                None => OutboundDnsPolicy::for_client_address(known, Some(&key.0), *key.1.first()?),
            };
            if policy.exits.is_empty() || !is_latest_address_owner(known, key, *cookie) {
                return None;
            }
            let refused = history.refused.iter();
            let refused = refused.filter(|(name, _)| {
                policy.has_watch_mode_list()
                    || policy.verdict_for_name(name.as_str()) != NamePolicyVerdict::Yes
            });
            let mut resolved = BTreeMap::<_, BTreeSet<_>>::new();
            for ((address, name), ()) in history.resolved.iter() {
                resolved.entry(*address).or_default().insert(name.clone());
            }
            Some(ClientResolvedAndRefusedNames {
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
                is_watched: policy.has_watch_mode_list(),
            })
        });
        each.collect()
    }
}
