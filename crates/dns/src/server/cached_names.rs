//! The DNS server's names and attachments in memory, and how a changed record updates them.
//! `name_cache` decides when to read the records, and from where.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use tokio::sync::Notify;

use crate::joined_endpoints::MAX_REMEMBERED_STOPPED;
use crate::name_owners::NameOwnerHistory;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::{
    AttachmentsByNetns, BoundedMap, ContainerDnsAttachments, ExcludedBackendHosts, HostLiveness,
    JoinedDockerEndpoints, MapEditKind, NameTable, NameTablesByTenant, OutboundDnsPolicy,
};
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_registry::record_change::{RecordChange, RecordTransition};
use netpipe_spec::{NetworkName, TenantName};
use netpipe_store::CacheContents;

/// The DNS names, and this host's attachment records, which come from the cache or from the local
/// copy. Dereferences to the name tables.
#[derive(Default)]
pub struct NameCacheContents {
    pub(super) names: NameTablesByTenant,
    pub liveness: HostLiveness,
    pub containers: AttachmentsByNetns,
    /// The endpoints that Docker has connected, which may not have a record yet.
    pub joined: JoinedDockerEndpoints,
    pub owners: NameOwnerHistory,
    /// The last owner of each freed tenant address on this host. Kept because a short-lived
    /// container has often exited before `netpipe denied` is run.
    pub last_owners: BoundedMap<(TenantName, IpAddr), AttachmentRecord>,
    /// The number of this host's attachments whose container Docker has not yet reported.
    pub starting: isize,
    pub(super) host: String,
    /// The current boot ID. A record from an earlier boot may have a netns cookie that now belongs
    /// to another container.
    boot: String,
    /// This host's raw attachment records, by store key.
    local_records: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether the networks, services and other hosts' names have been loaded, from the store or
    /// from the disk.
    pub has_networks: bool,
    pub local_attachments_changed: Arc<Notify>,
    /// The tenants whose networks have changed since `NameCache::take_changed_tenants`.
    pub(super) changed_tenants: BTreeSet<TenantName>,
    /// Notified when a tenant is added to `changed_tenants`.
    pub tenants_changed: Arc<Notify>,
}

impl Deref for NameCacheContents {
    type Target = NameTablesByTenant;

    fn deref(&self) -> &NameTablesByTenant {
        &self.names
    }
}

impl NameCacheContents {
    pub fn new(
        host: String,
        boot: String,
        joined: JoinedDockerEndpoints,
        excluded_hosts: ExcludedBackendHosts,
    ) -> Self {
        let mut names = NameTablesByTenant::default();
        names.excluded_hosts = excluded_hosts;
        Self { names, liveness: HostLiveness::new(&host), joined, host, boot, ..Self::default() }
    }

    pub fn container_by_netns_cookie(&self, cookie: u64) -> ContainerDnsAttachments {
        self.joined.merge_recorded_and_joined_attachments(&self.containers, cookie)
    }

    /// Returns a container's upstream if netpipe should replace Docker's DNS server in its
    /// namespace.
    pub fn docker_upstream_to_replace(&self, cookie: u64) -> Option<ServersQueriedInsideNetns> {
        let container = self.container_by_netns_cookie(cookie);
        container.docker_upstream_to_replace(
            OutboundDnsPolicy::for_container(self, &container).needs_netpipe_dns(),
        )
    }

    pub(super) fn add_store_record(&mut self, key: &[u8], value: &[u8]) {
        let no_previous_value = None;
        let change = RecordChange::new(&self.host, key, no_previous_value, Some(value));
        self.apply_record_change(key, &change);
    }

    pub(super) fn apply_record_change(&mut self, key: &[u8], change: &RecordChange<'_>) {
        match change {
            RecordChange::OwnAttachment(record) => self.apply_local_attachment_change(key, record),
            RecordChange::OtherAttachment(record) if record.before.bytes != record.now.bytes => {
                self.apply_attachment_change(record);
            }
            RecordChange::Network(name, record) => self.apply_network_change(name, record),
            RecordChange::Service(id, record) => {
                for (edit, record) in remove_old_then_add_new_edits(record) {
                    self.names.add_or_remove_service(edit, id, record);
                }
            }
            // A drain record takes a host's backends out of the services, for as long as the record
            // exists.
            RecordChange::Drain(host, drain) => {
                let drained = &mut self.names.excluded_hosts.drained;
                drained.remove(host);
                if drain.now.exists() {
                    drained.insert(host.clone());
                }
            }
            RecordChange::Agent(host, agent) => {
                self.liveness.set_agent_present(host, agent.now.exists(), Instant::now());
            }
            _ => {}
        }
    }

    /// Applies a change to one of this host's attachments, unless it has been applied already.
    fn apply_local_attachment_change(
        &mut self,
        key: &[u8],
        record: &RecordTransition<'_, AttachmentRecord>,
    ) {
        let new_value = record.now.bytes;
        let replaced = match new_value {
            Some(value) => self.local_records.insert(key.to_vec(), value.to_vec()),
            None => self.local_records.remove(key),
        };
        let last_applied = replaced.as_deref();
        if last_applied == new_value {
            return;
        }

        // Wake all the tasks that are waiting, and leave a permit for a task that is busy.
        self.local_attachments_changed.notify_waiters();
        self.local_attachments_changed.notify_one();

        // Apply the change relative to the value that was last applied here. After a store outage,
        // that value came from the local copy, and may differ from the cache's previous value.
        if last_applied == record.before.bytes {
            self.apply_attachment_change(record);
        } else {
            let rebased = RecordTransition::for_attachment(key, last_applied, new_value);
            self.apply_attachment_change(&rebased);
        }
    }

    /// Updates every index for a changed attachment of any host. A change on this host goes through
    /// `apply_local_attachment_change` first.
    fn apply_attachment_change(&mut self, change: &RecordTransition<'_, AttachmentRecord>) {
        for (edit, record) in remove_old_then_add_new_edits(change) {
            self.names.add_or_remove_attachment(edit, record, &self.host);
            self.owners.record_owner_of_attachment_dns_names(edit, record);
            self.update_last_owners_of_freed_ips(edit, record);
            if self.is_from_this_host_and_boot(record) {
                self.add_or_remove_container_attachment(edit, record);
            }
        }
    }

    fn is_from_this_host_and_boot(&self, record: &AttachmentRecord) -> bool {
        record.owner.host == self.host && record.boot_id == self.boot
    }

    /// Remembers `record` as the last owner of each of its tenant addresses that is now free on
    /// this host, and forgets the last owners of its other tenant addresses.
    fn update_last_owners_of_freed_ips(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        let is_local_removal =
            matches!(edit, MapEditKind::Remove) && self.is_from_this_host_and_boot(record);
        for (tenant, ip) in record.tenant_addresses() {
            let key = (tenant.clone(), ip);
            // After a removal on this host, an address in a routed network counts as freed unless
            // another local attachment has it by now.
            let is_freed =
                is_local_removal && self.names.is_client_record_missing(Some(tenant), ip);
            if is_freed {
                self.last_owners.insert(key, record.clone(), MAX_REMEMBERED_STOPPED);
            } else {
                self.last_owners.remove(&key);
            }
        }
    }

    /// Adds a local attachment to its container, or removes it. If Docker has not yet reported the
    /// container, the attachment is merely counted in `starting`.
    fn add_or_remove_container_attachment(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        if record.awaits_engine_move() {
            match edit {
                MapEditKind::Add => self.starting += 1,
                MapEditKind::Remove => self.starting -= 1,
            }
        } else {
            self.containers.add_or_remove_record(edit, record);
            self.joined.notify_container_changed(record.netns_cookie);
        }
    }

    fn apply_network_change(
        &mut self,
        name: &NetworkName,
        record: &RecordTransition<'_, NetworkRecord>,
    ) {
        for (edit, NetworkRecord { spec, .. }) in remove_old_then_add_new_edits(record) {
            if let Some(tenant) = &spec.tenant {
                self.changed_tenants.insert(tenant.clone());
                self.tenants_changed.notify_one();
                if spec.outbound.is_some() || spec.exit.is_some() {
                    // A network with an outbound list or an exit may need netpipe's DNS server even
                    // in containers with `netpipe.dns=false`, so recheck every container.
                    for cookie in self.containers.netns_cookies() {
                        self.joined.notify_container_changed(cookie);
                    }
                }
                self.names.add_or_remove_network(edit, name.clone(), spec.clone());
            }
        }
    }

    pub(super) fn replace_local_attachments(&mut self, records: &BTreeMap<Vec<u8>, Vec<u8>>) {
        let removed = self.local_records.keys().filter(|key| !records.contains_key(*key));
        for key in removed.cloned().collect::<Vec<_>>() {
            // The previous value is taken from `local_records`, so the change needs none.
            let no_value = None;
            let removal = RecordChange::new(&self.host, &key, no_value, no_value);
            self.apply_record_change(&key, &removal);
        }
        for (key, value) in records {
            self.add_store_record(key, value);
        }
    }

    /// Replaces all records with the cache's `contents`. The new state is built before the write
    /// lock is taken, so that queries do not wait.
    pub(super) fn replace_all_records(locked_state: &RwLock<Self>, contents: &CacheContents) {
        let mut new_state = Self::new_empty_keeping_owner_history(locked_state);
        new_state.load_networks_services_and_attachments(contents);
        let agents_prefix = keys::running_agents_prefix();
        let agent_hosts = contents
            .iter_prefix(&agents_prefix)
            .filter_map(|(key, _)| keys::parse_agent_key_host(key));

        let mut state = write_lock(locked_state);
        new_state.carry_over_runtime_state_from_old(&mut state);
        new_state.liveness.set_present_agents(&agent_hosts.collect(), Instant::now());
        new_state.notify_all_tenants_and_containers_changed(&state);
        *state = new_state;
    }

    /// Creates a state without records that remembers the former owners of names and addresses.
    ///
    /// The former owners are copied before any record is added, so that adding a record removes the
    /// last owner of an address that is in use again.
    fn new_empty_keeping_owner_history(locked_state: &RwLock<Self>) -> Self {
        let mut new_state = {
            let state = read_lock(locked_state);
            Self::new(
                state.host.clone(),
                state.boot.clone(),
                JoinedDockerEndpoints::default(),
                state.excluded_hosts.clone(),
            )
        };
        // The drained hosts are rebuilt from the records, so start without any.
        new_state.names.excluded_hosts.drained.clear();

        new_state.owners = read_lock(locked_state).owners.clone();
        new_state.owners.clear_attachment_index();
        new_state.last_owners = read_lock(locked_state).last_owners.clone();
        new_state
    }

    fn load_networks_services_and_attachments(&mut self, contents: &CacheContents) {
        self.has_networks = true;
        for prefix in [
            keys::networks_prefix(),
            keys::services_ports_and_drains_prefix(),
            keys::all_attachments_prefix(),
        ] {
            for (key, value) in contents.iter_prefix(&prefix) {
                self.add_store_record(key, &value);
            }
        }
    }

    /// Takes over from `old` what cannot be rebuilt from the records: the hosts' liveness, the
    /// listen addresses, the pending changes, and the handles that other tasks share.
    fn carry_over_runtime_state_from_old(&mut self, old: &mut Self) {
        self.liveness = old.liveness.clone();
        self.names.without_tenant.servers = std::mem::take(&mut old.names.without_tenant.servers);
        self.changed_tenants.append(&mut old.changed_tenants);
        self.tenants_changed = Arc::clone(&old.tenants_changed);
        self.local_attachments_changed = Arc::clone(&old.local_attachments_changed);
        self.joined = old.joined.clone();
    }

    fn notify_all_tenants_and_containers_changed(&mut self, old: &Self) {
        let old_tenants = old.all_name_tables().filter_map(NameTable::tenant);
        self.changed_tenants.extend(old_tenants.cloned());
        self.tenants_changed.notify_one();

        let old_cookies = old.containers.netns_cookies();
        for cookie in old_cookies.chain(self.containers.netns_cookies()) {
            self.joined.notify_container_changed(cookie);
        }
    }
}

fn remove_old_then_add_new_edits<'v, T>(
    record: &'v RecordTransition<'_, T>,
) -> impl Iterator<Item = (MapEditKind, &'v T)> {
    let edits = [MapEditKind::Remove, MapEditKind::Add].into_iter().zip(record.before_and_after());
    edits.filter_map(|(edit, record)| Some((edit, record?)))
}

pub(super) fn read_lock(
    names: &RwLock<NameCacheContents>,
) -> RwLockReadGuard<'_, NameCacheContents> {
    names.read().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn write_lock(
    names: &RwLock<NameCacheContents>,
) -> RwLockWriteGuard<'_, NameCacheContents> {
    names.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_owners_are_kept_when_the_store_is_listed_again() {
        let text = r#"{"version":1,"host":"h","target":"db","ifname":"eth1","state":"active","boot_id":"b",
            "netns_cookie":1,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:02","mtu":1500,"tenant":"acme"}"#;
        let record: AttachmentRecord = serde_json::from_str(text).unwrap();
        let key = (record.tenant.clone().unwrap(), IpAddr::from([10, 0, 0, 5]));
        let shared = RwLock::new(NameCacheContents::default());
        write_lock(&shared).last_owners.insert(key.clone(), record.clone(), MAX_REMEMBERED_STOPPED);

        NameCacheContents::replace_all_records(&shared, &CacheContents::default());

        assert_eq!(read_lock(&shared).last_owners.get(&key), Some(&record));
    }
}
