//! Decides what a change in the store means for this host's routers. It looks up a few keys, however many there are.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::RouterWorkerMessage;
use netpipe_context::Context;
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use netpipe_registry::record_change::{RecordBeforeAndAfter, RecordCacheEvent, RecordChange};
use netpipe_spec::NetworkName;
use netpipe_store::CacheContents;
use netpipe_tenants::mesh::member::AttachmentIdAndAccessListNames;
use netpipe_tenants::mesh::model::{MeshChange, remote_host_of_address};
use netpipe_tenants::mesh::services::MeshBackend;

#[derive(Debug)]
pub(super) enum MeshSyncAction {
    Route(RouterWorkerMessage),
    Name(RouterWorkerMessage),
    Backend(RouterWorkerMessage),
    /// The saved mesh is outdated.
    Save,
    /// Another host may be waiting for this one, or this one for another.
    Confirm,
    /// Only a whole comparison of the hub and the routers can judge the change.
    Reconcile,
    /// The same for names, which are in no hurry.
    ReconcileLater,
}

pub(super) struct MeshChangePlanner {
    host: String,
    overlay: Option<LocalOverlayConfig>,
    pub shared: Arc<PendingSaveAndResyncFlags>,
}

/// The state that the follower shares with the [confirmer](super::progress).
#[derive(Default)]
pub(super) struct PendingSaveAndResyncFlags {
    /// Whether some hosts have yet to give their records back to a restored store.
    pub awaits_hosts: AtomicBool,
    /// Whether the mesh has changed since it was saved.
    pub is_unsaved: AtomicBool,
    /// Whether a change of names or backends was left to the reconciler.
    pub is_in_doubt: AtomicBool,
}

/// Whether the store has all records of `host`. It does not if it lacks the host `own`, as after a wipe, or if it was
/// restored and `host` has yet to give its records back. A record that an incomplete store lacks may still be true.
pub(crate) fn is_store_complete_for_host(
    own: &str,
    host: &str,
    has: impl Fn(&[u8]) -> bool,
) -> bool {
    let is_back = || has(&keys::running_agent_key(host));
    has(&keys::node_enrolment_key(own))
        && has(&keys::vtep_key(own))
        && (!has(&keys::last_restore_key()) || is_back())
}

impl MeshChangePlanner {
    pub fn new(ctx: &Context) -> Self {
        let host = ctx.host.clone();
        let overlay = ctx.fabric_overlay();
        let shared = Arc::default();
        Self {
            host,
            overlay,
            shared,
        }
    }

    pub fn handle_cache_event(
        &self,
        event: &RecordCacheEvent<'_>,
        all: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let awaits_hosts = &self.shared.awaits_hosts;
        let mut effects = Vec::new();
        let note_restore =
            || awaits_hosts.store(all.get(&keys::last_restore_key()).is_some(), SeqCst);
        match event {
            RecordCacheEvent::Changed(key, RecordChange::Fabric)
                if *key == keys::last_restore_key() =>
            {
                note_restore();
                effects.push(MeshSyncAction::Save);
            }
            RecordCacheEvent::Changed(key, change) => {
                effects.extend(self.actions_for_record_change(key, change, all));
            }
            // After a new list of all records, the reconciler compares every router.
            RecordCacheEvent::Listed => {
                self.shared.is_in_doubt.store(true, SeqCst);
                note_restore();
                effects.push(MeshSyncAction::Save);
            }
            RecordCacheEvent::Lost | RecordCacheEvent::Resumed => {}
        }
        let is_awaited = match event {
            RecordCacheEvent::Changed(key, RecordChange::Other(_)) => {
                key.starts_with(&keys::freed_addresses_prefix())
                    || key.starts_with(&keys::networks_prefix())
                    || keys::parse_applied_key_host(key).is_some()
            }
            RecordCacheEvent::Changed(_, change) => {
                matches!(
                    change,
                    RecordChange::Network(..) | RecordChange::Agent(..) | RecordChange::Fabric
                )
            }
            RecordCacheEvent::Listed | RecordCacheEvent::Resumed => true,
            RecordCacheEvent::Lost => false,
        };
        effects.extend(is_awaited.then_some(MeshSyncAction::Confirm));
        effects
    }

    fn actions_for_record_change(
        &self,
        key: &[u8],
        change: &RecordChange<'_>,
        all: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let awaits_hosts = self.shared.awaits_hosts.load(SeqCst);
        match change {
            RecordChange::Fabric => vec![MeshSyncAction::Save],
            RecordChange::Agent(..) if awaits_hosts => {
                vec![MeshSyncAction::Reconcile, MeshSyncAction::Save]
            }
            // A host that gives its records back writes addresses whose routes exist already, and deletes those that
            // have moved to a host that has not given them back yet.
            RecordChange::Address(_, _, RecordBeforeAndAfter { before, now })
                if awaits_hosts
                    && let Some(host) = now
                        .get()
                        .or(before.get())
                        .and_then(AddressRecord::owner_host)
                    && all.get(&keys::running_agent_key(host)).is_none() =>
            {
                vec![MeshSyncAction::Reconcile, MeshSyncAction::Save]
            }
            RecordChange::Address(network, ip, held) => {
                match self.plan_route_change(network, *ip, held, all) {
                    Some(task) => vec![MeshSyncAction::Route(task), MeshSyncAction::Save],
                    None => Vec::new(),
                }
            }
            RecordChange::OtherAttachment(record) if self.overlay.is_some() => {
                self.actions_for_remote_attachment(key, record, all)
            }
            RecordChange::Service((tenant, _), record) if !record.before.exists() => {
                let addresses = record.now.get().into_iter().flat_map(|it| &it.addresses);
                let opened = addresses.map(|ip| {
                    RouterWorkerMessage::Apply(tenant.clone(), MeshChange::ServiceOpened(*ip))
                });
                opened
                    .map(MeshSyncAction::Backend)
                    .chain([MeshSyncAction::Save])
                    .collect()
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

    fn plan_route_change(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        held: &RecordBeforeAndAfter<'_, AddressRecord>,
        all: &CacheContents,
    ) -> Option<RouterWorkerMessage> {
        fn decode_cached_record<T: serde::de::DeserializeOwned>(
            all: &CacheContents,
            key: &[u8],
        ) -> Option<T> {
            decode(key, &all.get(key)?).ok()
        }
        let overlay = self.overlay?;
        let [before, now] = held
            .before_and_after()
            .map(|held| remote_host_of_address(held?, &self.host));
        if before == now {
            return None;
        }
        let tenant = decode_cached_record::<NetworkRecord>(all, &keys::network_key(network))?
            .spec
            .tenant?;
        let peer = now.and_then(|host| {
            decode_cached_record(all, &keys::node_enrolment_key(host))
                .zip(decode_cached_record(all, &keys::vtep_key(host)))
        });
        Some(RouterWorkerMessage::Apply(
            tenant,
            MeshChange::Route(ip, peer.map(|it| overlay.remote_container_route(ip, &it))),
        ))
    }

    fn actions_for_remote_attachment(
        &self,
        key: &[u8],
        record: &RecordBeforeAndAfter<'_, AttachmentRecord>,
        all: &CacheContents,
    ) -> Vec<MeshSyncAction> {
        let host = keys::parse_attachment_id(key)
            .map(|it| it.host)
            .unwrap_or_default();
        // The contents have the whole transaction, so a wipe shows before the fabric's own keys are reported.
        let is_complete =
            is_store_complete_for_host(&self.host, &host, |key| all.get(key).is_some());
        let mut effects = plan_access_list_name_changes(record.before_and_after(), is_complete);
        effects.extend((!is_complete).then_some(MeshSyncAction::ReconcileLater));
        if is_complete || record.now.exists() {
            effects.extend(
                plan_backend_changes(record.backend_before_and_after())
                    .map(MeshSyncAction::Backend),
            );
        }
        effects.push(MeshSyncAction::Save);
        effects
    }
}

/// The changes of the names in access lists, for another host's attachment before and after a change.
fn plan_access_list_name_changes(
    records: [Option<&AttachmentRecord>; 2],
    may_remove: bool,
) -> Vec<MeshSyncAction> {
    let [before, now] = records.map(|it| {
        Some((
            it?.tenant.as_ref()?,
            AttachmentIdAndAccessListNames::address_map_from_record(it?),
        ))
    });
    let mut effects = Vec::new();
    if before == now {
        return effects;
    }
    if let Some((tenant, members)) = before.filter(|_| may_remove) {
        let gone = members
            .into_iter()
            .map(|(ip, it)| MeshChange::Unnamed(ip, it.owner));
        effects.extend(
            gone.map(|it| MeshSyncAction::Name(RouterWorkerMessage::Apply(tenant.clone(), it))),
        );
    }
    if let Some((tenant, members)) = now {
        let new = members
            .into_iter()
            .map(|(ip, it)| MeshChange::Named(ip, it));
        effects.extend(
            new.map(|it| MeshSyncAction::Name(RouterWorkerMessage::Apply(tenant.clone(), it))),
        );
    }
    effects
}

/// The same for the backends of services.
fn plan_backend_changes(
    records: [Option<&AttachmentRecord>; 2],
) -> impl Iterator<Item = RouterWorkerMessage> {
    let [before, now] = records.map(|it| MeshBackend::from_record_if_healthy(it?));
    let differs = before != now;
    let left =
        before.map(|it| RouterWorkerMessage::Apply(it.tenant.clone(), MeshChange::BackendLeft(it)));
    let joined =
        now.map(|it| RouterWorkerMessage::Apply(it.tenant.clone(), MeshChange::BackendJoined(it)));
    left.into_iter().chain(joined).filter(move |_| differs)
}

#[cfg(test)]
mod tests {
    use super::{is_store_complete_for_host, keys};

    #[test]
    fn a_wiped_or_restored_store_is_incomplete() {
        let is_trusted = |all: &[Vec<u8>]| {
            is_store_complete_for_host("h1", "h2", |key| all.iter().any(|it| it == key))
        };
        let all = [
            keys::node_enrolment_key("h1"),
            keys::vtep_key("h1"),
            keys::last_restore_key(),
            keys::running_agent_key("h2"),
        ];
        let trusted = [0, 1, 2, 3, 4].map(|count| is_trusted(&all[..count]));
        assert_eq!(trusted, [false, false, true, false, true]);
    }
}
