//! Works out what one changed record means for this host's routers.
//!
//! Each change costs only a few key lookups, whatever the size of the store.
//!
//! A deleted record does not always mean that a container is gone: the store may have been wiped or
//! restored. Until a host has republished its records, removing its routes, names or backends would
//! break working connections. In that state, doubtful changes are left to the reconciler's full
//! comparison.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::RouterWorkerMessage;
use netpipe_context::Context;
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange, RecordTransition};
use netpipe_spec::{NetworkName, TenantName};
use netpipe_store::CacheContents;
use netpipe_tenants::mesh::member::AccessListIdentity;
use netpipe_tenants::mesh::model::{IncrementalRouterUpdate, remote_host_of_address};
use netpipe_tenants::mesh::services::MeshBackend;

#[derive(Debug)]
pub(super) enum MeshSyncAction {
    /// Update the route to another host's container. Only on a fabric host.
    Route(RouterWorkerMessage),
    /// Update the container names that access lists refer to. Only on a fabric host.
    Name(RouterWorkerMessage),
    /// Update a service or its backends.
    Backend(RouterWorkerMessage),
    /// Save the mesh (the other hosts' records) to disk, because the saved copy is outdated.
    Save,
    /// Wake the thread that publishes which store revision this host has applied. Another host may
    /// be waiting for this host's progress, or this host for another's.
    Confirm,
    /// Compare the hub and all routers with the records, because the change cannot be applied on
    /// its own.
    Reconcile,
    /// Run a full comparison of the routers after a delay. Used for another host's attachment while
    /// the store may lack that host's records.
    ReconcileLater,
}

pub(super) struct MeshChangePlanner {
    host: String,
    /// This host's settings for the overlay, or `None` if the host is in no fabric.
    overlay: Option<LocalOverlayConfig>,
    pub shared: Arc<MeshSyncProgressFlags>,
}

/// The flags that the change planner shares with the [revision publisher](super::progress).
#[derive(Default)]
pub(super) struct MeshSyncProgressFlags {
    /// Whether some hosts have yet to republish their records to a restored store.
    pub awaits_hosts: AtomicBool,
    /// Whether the other hosts' records have changed since they were last saved to disk.
    pub is_unsaved: AtomicBool,
    /// Whether a change of names or backends was left to the reconciler, so that the routers must
    /// be verified.
    pub needs_verification: AtomicBool,
}

/// Returns whether the store has all records of `host`. If not, a record that is missing from the
/// store may still be valid.
///
/// The store is incomplete after a wipe, which shows in missing records of `local_host`. After a
/// restore from a backup, it is incomplete until `host` has republished its records. The host
/// writes its agent's key last, so that key is the sign that it is done.
pub(crate) fn is_store_complete_for_host(
    local_host: &str,
    host: &str,
    has_key: impl Fn(&[u8]) -> bool,
) -> bool {
    let has_republished = || has_key(&keys::running_agent_key(host));
    has_key(&keys::node_enrolment_key(local_host))
        && has_key(&keys::vtep_key(local_host))
        && (!has_key(&keys::last_restore_key()) || has_republished())
}

impl MeshChangePlanner {
    pub fn new(ctx: &Context) -> Self {
        let host = ctx.host.clone();
        let overlay = ctx.local_fabric_overlay_config();
        let shared = Arc::default();
        Self { host, overlay, shared }
    }

    /// Returns the actions that one event of the record cache calls for, and updates the shared
    /// flags.
    pub fn handle_cache_event(
        &self,
        event: &RecordCacheEvent<'_>,
        contents: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let awaits_hosts = &self.shared.awaits_hosts;
        let mut actions = Vec::new();
        let update_restore_flag =
            || awaits_hosts.store(contents.get(&keys::last_restore_key()).is_some(), SeqCst);

        match event {
            // The key that marks the store as restored from a backup was written or deleted. While
            // it exists, some hosts have yet to write their records again.
            RecordCacheEvent::Changed(key, RecordChange::Fabric)
                if *key == keys::last_restore_key() =>
            {
                update_restore_flag();
                actions.push(MeshSyncAction::Save);
            }
            RecordCacheEvent::Changed(key, change) => {
                actions.extend(self.actions_for_record_change(key, change, contents));
            }
            // The cache has reloaded all records, and reports no individual changes for that. The
            // reconciler applies them instead, so mark the routers as needing verification.
            RecordCacheEvent::Listed => {
                self.shared.needs_verification.store(true, SeqCst);
                update_restore_flag();
                actions.push(MeshSyncAction::Save);
            }
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => {}
        }

        if may_change_applied_store_revisions(event) {
            actions.push(MeshSyncAction::Confirm);
        }
        actions
    }

    fn actions_for_record_change(
        &self,
        key: &[u8],
        change: &RecordChange<'_>,
        contents: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let awaits_hosts = self.shared.awaits_hosts.load(SeqCst);
        match change {
            RecordChange::Fabric => vec![MeshSyncAction::Save],
            // After a restore, an agent's key appears when its host has republished all its
            // records.
            RecordChange::Agent(..) if awaits_hosts => {
                vec![MeshSyncAction::Reconcile, MeshSyncAction::Save]
            }
            // A host that republishes after a restore rewrites addresses whose routes exist. It
            // also deletes addresses that have moved to a host that has yet to republish. Such
            // changes must not alter a route directly, so compare everything instead.
            RecordChange::Address(_, _, record)
                if awaits_hosts && is_agent_of_address_owner_down(record, contents) =>
            {
                vec![MeshSyncAction::Reconcile, MeshSyncAction::Save]
            }
            RecordChange::Address(network, ip, record) => {
                match self.plan_route_change(network, *ip, record, contents) {
                    Some(task) => vec![MeshSyncAction::Route(task), MeshSyncAction::Save],
                    None => Vec::new(),
                }
            }
            RecordChange::OtherAttachment(record) if self.overlay.is_some() => {
                self.actions_for_remote_attachment(key, record, contents)
            }
            // For a new service, it is enough to add its addresses to the router's service table.
            // Any other change of a service leads to a comparison of all services, below.
            RecordChange::Service((tenant, _), record) if !record.before.exists() => {
                let addresses = record.now.get().into_iter().flat_map(|service| &service.addresses);
                let opened = addresses.map(|ip| {
                    RouterWorkerMessage::Apply(
                        tenant.clone(),
                        IncrementalRouterUpdate::ServiceOpened(*ip),
                    )
                });
                opened.map(MeshSyncAction::Backend).chain([MeshSyncAction::Save]).collect()
            }
            RecordChange::Service(..) | RecordChange::Drain(..) | RecordChange::FabricPorts => {
                vec![
                    MeshSyncAction::Backend(RouterWorkerMessage::CompareServices),
                    MeshSyncAction::Save,
                ]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the route update for an address that has appeared on, moved between or left other
    /// hosts.
    ///
    /// Returns `None` if there is no route to update: this host is in no fabric, the address is on
    /// the same remote host as before (or on none), or its network is unknown or belongs to no
    /// tenant.
    fn plan_route_change(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        record: &RecordTransition<'_, AddressRecord>,
        contents: &CacheContents,
    ) -> Option<RouterWorkerMessage> {
        let overlay = self.overlay?;
        let [old_host, new_host] =
            record.before_and_after().map(|record| remote_host_of_address(record?, &self.host));
        if old_host == new_host {
            return None;
        }

        let tenant = decode_cached_record::<NetworkRecord>(contents, &keys::network_key(network))?
            .spec
            .tenant?;
        let fabric_host_records = new_host.and_then(|host| {
            let node = decode_cached_record(contents, &keys::node_enrolment_key(host));
            let vtep = decode_cached_record(contents, &keys::vtep_key(host));
            node.zip(vtep)
        });
        // Without a known remote host, the route is removed.
        let route = fabric_host_records
            .map(|node_and_vtep| overlay.remote_container_route(ip, &node_and_vtep));
        Some(RouterWorkerMessage::Apply(tenant, IncrementalRouterUpdate::Route(ip, route)))
    }

    fn actions_for_remote_attachment(
        &self,
        key: &[u8],
        record: &RecordTransition<'_, AttachmentRecord>,
        contents: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let host = keys::parse_attachment_id(key).map_or_default(|id| id.host);
        // Check whether the store still has all of that host's records. `contents` already includes
        // the whole transaction, so a wipe shows here even before the deletion of the fabric's own
        // keys is reported.
        let is_complete =
            is_store_complete_for_host(&self.host, &host, |key| contents.get(key).is_some());

        // A record that disappears from an incomplete store may still be valid.
        let may_remove_names = is_complete;
        let is_doubtful_deletion = !is_complete && !record.now.exists();

        let mut actions =
            plan_access_list_name_changes(record.before_and_after(), may_remove_names);
        if !is_complete {
            actions.push(MeshSyncAction::ReconcileLater);
        }
        if !is_doubtful_deletion {
            let tasks = plan_service_backend_updates(record.backend_before_and_after());
            actions.extend(tasks.into_iter().map(MeshSyncAction::Backend));
        }
        actions.push(MeshSyncAction::Save);
        actions
    }
}

fn decode_cached_record<T: serde::de::DeserializeOwned>(
    contents: &CacheContents,
    key: &[u8],
) -> Option<T> {
    decode(key, &contents.get(key)?).ok()
}

/// Returns whether an event may change which store revisions this host, or another, has applied.
fn may_change_applied_store_revisions(event: &RecordCacheEvent<'_>) -> bool {
    match event {
        RecordCacheEvent::Changed(key, RecordChange::Other(_)) => {
            key.starts_with(&keys::freed_addresses_prefix())
                || key.starts_with(&keys::networks_prefix())
                || keys::parse_host_from_applied_revisions_key(key).is_some()
        }
        RecordCacheEvent::Changed(_, change) => matches!(
            change,
            RecordChange::Network(..) | RecordChange::Agent(..) | RecordChange::Fabric
        ),
        RecordCacheEvent::Listed | RecordCacheEvent::Resumed => true,
        RecordCacheEvent::Lost => false,
    }
}

/// Returns whether the agent on the host that owns, or owned, the address is not running.
fn is_agent_of_address_owner_down(
    record: &RecordTransition<'_, AddressRecord>,
    contents: &CacheContents,
) -> bool {
    let address = record.now.get().or(record.before.get());
    address
        .and_then(AddressRecord::owner_host)
        .is_some_and(|host| contents.get(&keys::running_agent_key(host)).is_none())
}

/// Returns the changes to access list names, given another host's attachment before and after a
/// change. Old names are removed only if `may_remove` is set, which it is not while the store may
/// be incomplete.
fn plan_access_list_name_changes(
    records: [Option<&AttachmentRecord>; 2],
    may_remove: bool,
) -> Vec<MeshSyncAction> {
    let [old_names, new_names] = records.map(|record| {
        let record = record?;
        let tenant = record.tenant.as_ref()?;
        let names_by_ip = AccessListIdentity::address_map_from_record(record);
        Some((tenant, names_by_ip))
    });
    let mut actions = Vec::new();
    if old_names == new_names {
        return actions;
    }

    let name_action = |tenant: &TenantName, change| {
        MeshSyncAction::Name(RouterWorkerMessage::Apply(tenant.clone(), change))
    };
    if may_remove && let Some((tenant, names_by_ip)) = old_names {
        for (ip, member) in names_by_ip {
            actions.push(name_action(tenant, IncrementalRouterUpdate::Unnamed(ip, member.owner)));
        }
    }
    if let Some((tenant, names_by_ip)) = new_names {
        for (ip, member) in names_by_ip {
            actions.push(name_action(tenant, IncrementalRouterUpdate::Named(ip, member)));
        }
    }
    actions
}

fn plan_service_backend_updates(
    records: [Option<&AttachmentRecord>; 2],
) -> Vec<RouterWorkerMessage> {
    // An attachment that is not a healthy backend counts as `None`, so a failed health check looks
    // like a backend that leaves.
    let [old_backend, new_backend] =
        records.map(|record| MeshBackend::from_record_if_healthy(record?));
    let mut messages = Vec::new();
    if old_backend == new_backend {
        return messages;
    }

    if let Some(backend) = old_backend {
        messages.push(RouterWorkerMessage::Apply(
            backend.tenant.clone(),
            IncrementalRouterUpdate::BackendLeft(backend),
        ));
    }
    if let Some(backend) = new_backend {
        messages.push(RouterWorkerMessage::Apply(
            backend.tenant.clone(),
            IncrementalRouterUpdate::BackendJoined(backend),
        ));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::{is_store_complete_for_host, keys};

    #[test]
    fn a_wiped_or_restored_store_is_incomplete() {
        let is_trusted = |stored_keys: &[Vec<u8>]| {
            is_store_complete_for_host("h1", "h2", |key| {
                stored_keys.iter().any(|stored_key| stored_key == key)
            })
        };
        let stored_keys = [
            keys::node_enrolment_key("h1"),
            keys::vtep_key("h1"),
            keys::last_restore_key(),
            keys::running_agent_key("h2"),
        ];
        // Add the keys one by one: wiped, half enrolled, complete, restored, and republished.
        let trusted = [0, 1, 2, 3, 4].map(|count| is_trusted(&stored_keys[..count]));
        assert_eq!(trusted, [false, false, true, false, true]);
    }
}
