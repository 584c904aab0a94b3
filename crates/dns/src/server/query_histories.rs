//! Records the DNS lookups of the containers that have an outbound access list.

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

/// Identifies an attachment by its tenant and its addresses.
type AttachmentKey = (TenantName, Vec<IpAddr>);

/// The query history of each attachment. Each is stored with its container's netns cookie, so that
/// the next owner of the addresses does not inherit the history.
#[derive(Default)]
pub(super) struct DnsQueryHistories(Mutex<BTreeMap<AttachmentKey, (Option<u64>, DnsQueryHistory)>>);

pub(super) fn read_host_search_domains() -> Vec<String> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let domains = resolv_conf::parse_search_domains(&text).into_iter();
    domains
        .map(|domain| domain.trim_end_matches('.').to_ascii_lowercase())
        .collect()
}

fn find_netns_cookie(
    state: &CachedNamesAndAttachments,
    (tenant, clients): &AttachmentKey,
) -> Option<u64> {
    let names = state.names_for_tenant(Some(tenant))?;
    names.netns_cookie_by_address(*clients.first()?, &state.joined)
}

fn find_last_owner_of_freed_ip<'k>(
    state: &'k CachedNamesAndAttachments,
    (tenant, clients): &AttachmentKey,
) -> Option<&'k AttachmentRecord> {
    state.last_owners.get(&(tenant.clone(), *clients.first()?))
}

/// Returns whether the container with `cookie` is still the most recent owner of the attachment's
/// addresses.
fn is_latest_address_owner(
    state: &CachedNamesAndAttachments,
    key: &AttachmentKey,
    cookie: Option<u64>,
) -> bool {
    let was_last_owner = find_last_owner_of_freed_ip(state, key).is_some_and(|record| {
        cookie.is_none_or(|cookie| cookie == state.joined.last_known_netns_cookie(record))
    });
    if was_last_owner {
        return true;
    }

    let (tenant, clients) = key;
    match cookie {
        Some(_) => cookie == find_netns_cookie(state, key),
        None => clients
            .iter()
            .any(|client| !state.is_client_record_missing(Some(tenant), *client)),
    }
}

impl DnsQueryHistories {
    pub(super) fn record_query(
        &self,
        state: &CachedNamesAndAttachments,
        policy: &OutboundDnsPolicy,
        name: &str,
        is_refused: bool,
    ) {
        self.update_client_histories(state, policy, |history| {
            history.record_query(name, is_refused, &read_host_search_domains);
        });
    }

    /// Applies `edit` to the history of each attachment in `policy`.
    pub(super) fn update_client_histories(
        &self,
        state: &CachedNamesAndAttachments,
        policy: &OutboundDnsPolicy,
        edit: impl Fn(&mut DnsQueryHistory),
    ) {
        let mut histories = lock_ignoring_poison(&self.0);
        for attachment in &policy.attachments {
            let key = (attachment.tenant.clone(), attachment.clients.clone());
            let cookie = find_netns_cookie(state, &key);
            // When a new owner appears, drop the histories of all former owners.
            let has_new_owner = histories
                .get(&key)
                .is_none_or(|(owner_cookie, _)| owner_cookie.is_some() && *owner_cookie != cookie);
            if has_new_owner {
                histories.retain(|key, (owner_cookie, _)| {
                    is_latest_address_owner(state, key, *owner_cookie)
                });
            }
            let (owner_cookie, history) = histories.entry(key).or_default();
            *owner_cookie = cookie;
            edit(history);
        }
    }

    /// Returns, for each attachment in `subnets`, the entries with which `list` would allow the
    /// addresses that the attachment has already resolved.
    pub(super) fn build_resolved_ip_entries(
        &self,
        tenant: &TenantName,
        subnets: &[IpNetwork],
        list: &OutboundList,
    ) -> Vec<Vec<AllowedDnsAnswer>> {
        let is_in_subnets = |client: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*client));
        let histories = lock_ignoring_poison(&self.0);
        let mut entries_by_attachment = Vec::new();
        for ((owner_tenant, clients), (_, history)) in histories.iter() {
            if owner_tenant != tenant || !clients.iter().any(is_in_subnets) {
                continue;
            }

            let mut entries = Vec::new();
            for ((address, name), ()) in history.resolved.iter() {
                let domains = list
                    .domains()
                    .filter(|domain| domain_matches_query(domain, name.as_str()));
                let answer = ResolvedIpOrCnameTarget::Address(*address);
                entries.extend(build_allowed_answer_set_elements(
                    domains,
                    clients,
                    &[answer],
                ));
            }
            entries_by_attachment.push(entries);
        }
        entries_by_attachment
    }

    pub(super) fn list_resolved_and_refused_names(
        &self,
        state: &CachedNamesAndAttachments,
    ) -> Vec<ClientResolvedAndRefusedNames> {
        let histories = lock_ignoring_poison(&self.0);
        let reports = histories.iter().filter_map(|(key, (cookie, history))| {
            let (tenant, clients) = key;
            let policy = match find_last_owner_of_freed_ip(state, key) {
                Some(record) => OutboundDnsPolicy::for_removed_attachment(state, record),
                None => {
                    OutboundDnsPolicy::for_client_address(state, Some(tenant), *clients.first()?)
                }
            };
            if policy.attachments.is_empty() || !is_latest_address_owner(state, key, *cookie) {
                return None;
            }

            let refused = history.refused.iter().filter(|(name, _)| {
                policy.has_watch_mode_list()
                    || policy.verdict_for_name(name.as_str()) != NamePolicyVerdict::Yes
            });
            let mut resolved = BTreeMap::<_, BTreeSet<_>>::new();
            for ((address, name), ()) in history.resolved.iter() {
                resolved.entry(*address).or_default().insert(name.clone());
            }

            Some(ClientResolvedAndRefusedNames {
                tenant: tenant.clone(),
                clients: clients.clone(),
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
        reports.collect()
    }
}
