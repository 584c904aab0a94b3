//! Records what each attachment with an outbound access list has looked up: for `netpipe denied`,
//! and so that a changed list can at once allow the addresses of earlier answers.
//!
//! A history outlives its container, so that a short job can still be examined.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::sync::Mutex;

use ipnetwork::IpNetwork;

use super::cached_names::NameCacheContents;
use crate::lookup_report::ClientLookupReport;
use crate::outbound_policy::{build_allowed_answer_set_elements, domain_matches_query};
use crate::{DnsQueryHistory, NamePolicyVerdict, OutboundDnsPolicy};
use netpipe_base::lock_ignoring_poison;
use netpipe_exec::dns::resolv_conf;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{OutboundList, TenantName};
use netpipe_tenants::access::desired::{AllowedDnsAnswer, ResolvedDestination};

#[derive(Default)]
pub(super) struct DnsQueryHistories {
    by_attachment: Mutex<BTreeMap<AttachmentKey, OwnedHistory>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AttachmentKey {
    tenant: TenantName,
    addresses: Vec<IpAddr>,
}

/// A history and the container that it belongs to, so that the next owner of the addresses does not
/// inherit the history.
#[derive(Default)]
struct OwnedHistory {
    /// The container's netns cookie. `None` if it was not known at the last query.
    owner_cookie: Option<u64>,
    history: DnsQueryHistory,
}

impl DnsQueryHistories {
    pub(super) fn record_query(
        &self,
        state: &NameCacheContents,
        policy: &OutboundDnsPolicy,
        name: &str,
        is_refused: bool,
    ) {
        self.update_client_histories(state, policy, |history| {
            history.record_query(name, is_refused, &read_host_search_domains);
        });
    }

    pub(super) fn update_client_histories(
        &self,
        state: &NameCacheContents,
        policy: &OutboundDnsPolicy,
        edit: impl Fn(&mut DnsQueryHistory),
    ) {
        let mut histories = lock_ignoring_poison(&self.by_attachment);
        for attachment in policy.attachments.iter().filter(|link| link.has_record) {
            let key = AttachmentKey {
                tenant: attachment.tenant.clone(),
                addresses: attachment.clients.clone(),
            };
            let cookie = key.find_ip_owner_netns_cookie(state);

            // When a container is first seen at these addresses, drop every history whose container
            // is neither the current nor the last user of its addresses.
            let has_new_owner = match histories.get(&key) {
                Some(entry) => entry.belongs_to_other_netns(cookie),
                None => true,
            };
            if has_new_owner {
                histories.retain(|key, entry| entry.is_history_of_latest_ip_owner(state, key));
            }

            let entry = histories.entry(key).or_default();
            entry.owner_cookie = cookie;
            edit(&mut entry.history);
        }
    }

    /// Returns, for each attachment in `subnets`, the entries with which `list` would allow the
    /// addresses that the attachment has already resolved.
    pub(super) fn build_allow_entries_for_resolved_ips(
        &self,
        tenant: &TenantName,
        subnets: &[IpNetwork],
        list: &OutboundList,
    ) -> Vec<Vec<AllowedDnsAnswer>> {
        let is_in_subnets = |ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*ip));
        let histories = lock_ignoring_poison(&self.by_attachment);
        let mut entries_by_attachment = Vec::new();
        for (key, entry) in histories.iter() {
            if key.tenant == *tenant && key.addresses.iter().any(is_in_subnets) {
                entries_by_attachment.push(build_allow_entries_from_history(
                    key,
                    &entry.history,
                    list,
                ));
            }
        }
        entries_by_attachment
    }

    /// Reports the lookups of each attachment that still has an outbound access list. Leaves out
    /// the histories whose addresses have gone to another container.
    pub(super) fn list_resolved_and_refused_names(
        &self,
        state: &NameCacheContents,
    ) -> Vec<ClientLookupReport> {
        let histories = lock_ignoring_poison(&self.by_attachment);
        let mut reports = Vec::new();
        for (key, entry) in histories.iter() {
            let Some(policy) = key.find_outbound_policy_of_ip_owner(state) else {
                continue;
            };
            if !policy.attachments.is_empty() && entry.is_history_of_latest_ip_owner(state, key) {
                reports.push(build_report(key, &entry.history, &policy));
            }
        }
        reports
    }
}

impl AttachmentKey {
    fn find_ip_owner_netns_cookie(&self, state: &NameCacheContents) -> Option<u64> {
        let names = state.names_for_tenant(Some(&self.tenant))?;
        names.netns_cookie_by_address(*self.addresses.first()?, &state.joined)
    }

    /// If the attachment's first address is free, returns the record of its last owner.
    fn find_last_owner_of_freed_ip<'s>(
        &self,
        state: &'s NameCacheContents,
    ) -> Option<&'s AttachmentRecord> {
        let address = *self.addresses.first()?;
        state.last_owners.get(&(self.tenant.clone(), address))
    }

    /// Returns the outbound access lists of the addresses' most recent owner, or `None` if the
    /// attachment has no address.
    fn find_outbound_policy_of_ip_owner(
        &self,
        state: &NameCacheContents,
    ) -> Option<OutboundDnsPolicy> {
        if let Some(record) = self.find_last_owner_of_freed_ip(state) {
            return Some(OutboundDnsPolicy::policy_for_removed_attachment(state, record));
        }
        let address = *self.addresses.first()?;
        Some(OutboundDnsPolicy::for_client_address(state, Some(&self.tenant), address))
    }
}

impl OwnedHistory {
    fn belongs_to_other_netns(&self, cookie: Option<u64>) -> bool {
        self.owner_cookie.is_some() && self.owner_cookie != cookie
    }

    fn is_history_of_latest_ip_owner(
        &self,
        state: &NameCacheContents,
        key: &AttachmentKey,
    ) -> bool {
        let last_owner = key.find_last_owner_of_freed_ip(state);
        let Some(cookie) = self.owner_cookie else {
            // Without a cookie, owners cannot be told apart, so any last or current owner counts.
            let is_in_use = |ip: &IpAddr| !state.is_client_record_missing(Some(&key.tenant), *ip);
            return last_owner.is_some() || key.addresses.iter().any(is_in_use);
        };

        let was_last_owner =
            last_owner.is_some_and(|record| state.joined.last_known_netns_cookie(record) == cookie);
        was_last_owner || key.find_ip_owner_netns_cookie(state) == Some(cookie)
    }
}

fn build_allow_entries_from_history(
    key: &AttachmentKey,
    history: &DnsQueryHistory,
    list: &OutboundList,
) -> Vec<AllowedDnsAnswer> {
    let mut entries = Vec::new();
    for ((address, name), ()) in history.resolved.iter() {
        let domains = list.domains().filter(|domain| domain_matches_query(domain, name.as_str()));
        let answers = [ResolvedDestination::Address(*address)];
        entries.extend(build_allowed_answer_set_elements(domains, &key.addresses, &answers));
    }
    entries
}

/// Builds the report for one attachment. Leaves out the refused names that `policy` allows by now,
/// unless a list is in watch mode, in which it logs names instead of refusing them.
fn build_report(
    key: &AttachmentKey,
    history: &DnsQueryHistory,
    policy: &OutboundDnsPolicy,
) -> ClientLookupReport {
    let is_watched = policy.has_log_only_outbound_list();
    let mut refused = BTreeMap::new();
    for (name, count) in history.refused.iter() {
        if is_watched || policy.verdict_for_name(name.as_str()) != NamePolicyVerdict::Yes {
            refused.insert(name.clone(), *count);
        }
    }

    let mut resolved = BTreeMap::<_, BTreeSet<_>>::new();
    for ((address, name), ()) in history.resolved.iter() {
        resolved.entry(*address).or_default().insert(name.clone());
    }

    let searched = history.searched.iter().map(|(name, ())| name.clone());
    ClientLookupReport {
        tenant: key.tenant.clone(),
        clients: key.addresses.clone(),
        refused,
        resolved,
        searched: searched.collect(),
        is_watched,
    }
}

/// Returns the search domains in the host's resolv.conf, in lower case and without a trailing dot.
pub(super) fn read_host_search_domains() -> Vec<String> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let domains = resolv_conf::parse_search_domains(&text).into_iter();
    domains.map(|domain| domain.trim_end_matches('.').to_ascii_lowercase()).collect()
}
