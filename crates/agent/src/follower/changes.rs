//! Decides what a change in the store means for this host's routers. It looks up a few keys, however many there are.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::Task;
use netpipe_context::Context;
use netpipe_plan::router::Overlay;
use netpipe_registry::change::{CacheEvent, RecordChange, Versions};
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, NetworkRecord, decode};
use netpipe_spec::NetworkName;
use netpipe_store::Contents;
use netpipe_tenants::mesh::member::MeshMember;
use netpipe_tenants::mesh::model::{MeshChange, place};
use netpipe_tenants::mesh::services::MeshBackend;

#[derive(Debug)]
pub(super) enum Effect {
    Route(Task),
    Name(Task),
    Backend(Task),
    /// The saved mesh is outdated.
    Save,
    /// Another host may be waiting for this one, or this one for another.
    Confirm,
    /// Only a whole comparison of the hub and the routers can judge the change.
    Reconcile,
    /// The same for names, which are in no hurry.
    ReconcileLater,
}

pub(super) struct Follower {
    host: String,
    overlay: Option<Overlay>,
    pub shared: Arc<Shared>,
}

/// The state that the follower shares with the [confirmer](super::confirm).
#[derive(Default)]
pub(super) struct Shared {
    /// Whether some hosts have yet to give their records back to a restored store.
    pub awaits_hosts: AtomicBool,
    /// Whether the mesh has changed since it was saved.
    pub is_unsaved: AtomicBool,
    /// Whether a change of names or backends was left to the reconciler.
    pub is_in_doubt: AtomicBool,
}

/// Whether the store has all records of `host`. It does not if it lacks the host `own`, as after a wipe, or if it was
/// restored and `host` has yet to give its records back. A record that an incomplete store lacks may still be true.
pub(crate) fn is_in_store(own: &str, host: &str, has: impl Fn(&[u8]) -> bool) -> bool {
    let is_back = || has(&keys::agent(host));
    has(&keys::node(own)) && has(&keys::vtep(own)) && (!has(&keys::restored()) || is_back())
}

impl Follower {
    pub fn new(ctx: &Context) -> Self {
        let (host, overlay) = (ctx.host.clone(), ctx.overlay());
        let shared = Arc::default();
        Self {
            host,
            overlay,
            shared,
        }
    }

    pub fn effects(&self, event: &CacheEvent<'_>, all: &Contents) -> Vec<Effect> {
        let (awaits_hosts, mut effects) = (&self.shared.awaits_hosts, Vec::new());
        let note_restore = || awaits_hosts.store(all.get(&keys::restored()).is_some(), SeqCst);
        match event {
            CacheEvent::Changed(key, RecordChange::Fabric) if *key == keys::restored() => {
                note_restore();
                effects.push(Effect::Save);
            }
            CacheEvent::Changed(key, change) => effects.extend(self.of_change(key, change, all)),
            // After a new list of all records, the reconciler compares every router.
            CacheEvent::Listed => {
                self.shared.is_in_doubt.store(true, SeqCst);
                note_restore();
                effects.push(Effect::Save);
            }
            CacheEvent::Lost | CacheEvent::Resumed => {}
        }
        let is_awaited = match event {
            CacheEvent::Changed(key, RecordChange::Other(_)) => {
                key.starts_with(&keys::all_freed())
                    || key.starts_with(&keys::networks())
                    || keys::parse_applied(key).is_some()
            }
            CacheEvent::Changed(_, change) => {
                matches!(
                    change,
                    RecordChange::Network(..) | RecordChange::Agent(..) | RecordChange::Fabric
                )
            }
            CacheEvent::Listed | CacheEvent::Resumed => true,
            CacheEvent::Lost => false,
        };
        effects.extend(is_awaited.then_some(Effect::Confirm));
        effects
    }

    fn of_change(&self, key: &[u8], change: &RecordChange<'_>, all: &Contents) -> Vec<Effect> {
        let awaits_hosts = self.shared.awaits_hosts.load(SeqCst);
        match change {
            RecordChange::Fabric => vec![Effect::Save],
            RecordChange::Agent(..) if awaits_hosts => vec![Effect::Reconcile, Effect::Save],
            // A host that gives its records back writes addresses whose routes exist already, and deletes those that
            // have moved to a host that has not given them back yet.
            RecordChange::Address(_, _, Versions { before, now })
                if awaits_hosts
                    && let Some(host) =
                        now.get().or(before.get()).and_then(AddressRecord::host)
                    && all.get(&keys::agent(host)).is_none() =>
            {
                vec![Effect::Reconcile, Effect::Save]
            }
            RecordChange::Address(network, ip, held) => match self.route(network, *ip, held, all) {
                Some(task) => vec![Effect::Route(task), Effect::Save],
                None => Vec::new(),
            },
            RecordChange::OtherAttachment(record) if self.overlay.is_some() => {
                self.of_attachment(key, record, all)
            }
            RecordChange::Service((tenant, _), record) if !record.before.exists() => {
                let addresses = record.now.get().into_iter().flat_map(|it| &it.addresses);
                let opened =
                    addresses.map(|ip| Task::Apply(tenant.clone(), MeshChange::ServiceOpened(*ip)));
                opened.map(Effect::Backend).chain([Effect::Save]).collect()
            }
            RecordChange::Service(..) | RecordChange::Drain(..) | RecordChange::FabricPorts => {
                vec![Effect::Backend(Task::CompareServices), Effect::Save]
            }
            _ => Vec::new(),
        }
    }

    fn route(
        &self,
        network: &NetworkName,
        ip: IpAddr,
        held: &Versions<'_, AddressRecord>,
        all: &Contents,
    ) -> Option<Task> {
        fn get<T: serde::de::DeserializeOwned>(all: &Contents, key: &[u8]) -> Option<T> {
            decode(key, &all.get(key)?).ok()
        }
        let overlay = self.overlay?;
        let [before, now] = held.both().map(|held| place(held?, &self.host));
        if before == now {
            return None;
        }
        let tenant = get::<NetworkRecord>(all, &keys::network(network))?
            .spec
            .tenant?;
        let peer =
            now.and_then(|host| get(all, &keys::node(host)).zip(get(all, &keys::vtep(host))));
        Some(Task::Apply(
            tenant,
            MeshChange::Route(ip, peer.map(|it| overlay.route(ip, &it))),
        ))
    }

    fn of_attachment(
        &self,
        key: &[u8],
        record: &Versions<'_, AttachmentRecord>,
        all: &Contents,
    ) -> Vec<Effect> {
        let host = keys::parse_attachment(key)
            .map(|it| it.host)
            .unwrap_or_default();
        // The contents have the whole transaction, so a wipe shows before the fabric's own keys are reported.
        let is_complete = is_in_store(&self.host, &host, |key| all.get(key).is_some());
        let mut effects = names(record.both(), is_complete);
        effects.extend((!is_complete).then_some(Effect::ReconcileLater));
        if is_complete || record.now.exists() {
            effects.extend(backends(record.backends()).map(Effect::Backend));
        }
        effects.push(Effect::Save);
        effects
    }
}

/// The changes of the names in access lists, for another host's attachment before and after a change.
fn names(records: [Option<&AttachmentRecord>; 2], may_remove: bool) -> Vec<Effect> {
    let [before, now] =
        records.map(|it| Some((it?.tenant.as_ref()?, MeshMember::of_other_host(it?))));
    let mut effects = Vec::new();
    if before == now {
        return effects;
    }
    if let Some((tenant, members)) = before.filter(|_| may_remove) {
        let gone = members
            .into_iter()
            .map(|(ip, it)| MeshChange::Unnamed(ip, it.owner));
        effects.extend(gone.map(|it| Effect::Name(Task::Apply(tenant.clone(), it))));
    }
    if let Some((tenant, members)) = now {
        let new = members
            .into_iter()
            .map(|(ip, it)| MeshChange::Named(ip, it));
        effects.extend(new.map(|it| Effect::Name(Task::Apply(tenant.clone(), it))));
    }
    effects
}

/// The same for the backends of services.
fn backends(records: [Option<&AttachmentRecord>; 2]) -> impl Iterator<Item = Task> {
    let [before, now] = records.map(|it| MeshBackend::if_healthy(it?));
    let differs = before != now;
    let left = before.map(|it| Task::Apply(it.tenant.clone(), MeshChange::BackendLeft(it)));
    let joined = now.map(|it| Task::Apply(it.tenant.clone(), MeshChange::BackendJoined(it)));
    left.into_iter().chain(joined).filter(move |_| differs)
}

#[cfg(test)]
mod tests {
    use super::{is_in_store, keys};

    #[test]
    fn a_wiped_or_restored_store_is_incomplete() {
        let is_trusted =
            |all: &[Vec<u8>]| is_in_store("h1", "h2", |key| all.iter().any(|it| it == key));
        let all = [
            keys::node("h1"),
            keys::vtep("h1"),
            keys::restored(),
            keys::agent("h2"),
        ];
        let trusted = [0, 1, 2, 3, 4].map(|count| is_trusted(&all[..count]));
        assert_eq!(trusted, [false, false, true, false, true]);
    }
}
