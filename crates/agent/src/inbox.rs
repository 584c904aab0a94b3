//! The things that the agent can be asked to check, and the inbox through which its threads ask.
//!
//! An event only reports that a *topic* (`WatchKey`) has changed, which queues each `WorkKey` that
//! subscribes to it. The key's handler then compares the record with the host from scratch. In the
//! keys, a `PathBuf` is the socket of a container engine, and a `String` identifies a container.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use crate::event_loop::WorkQueueMessage;
use crate::queue::{EVENT_COALESCE_DELAY, RankedWorkKey, WorkPriority};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_plugins::docker::DockerCleanupTask;
use netpipe_reconcile::{ObjectId, ObjectKind, WatchKey};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{ComposeName, NetworkName, TenantName};

/// How long a removed container's addresses are kept, so that its replacement gets the same
/// addresses.
pub const REMOVED_CONTAINER_GRACE: Duration = Duration::from_secs(10);

/// How long a router is kept after its last container leaves, in case that container is restarting.
pub const IDLE_ROUTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies something for the agent to check. A key never says what changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKey {
    /// Runs the full pass, which enqueues the keys for everything that the agent checks.
    All,
    /// Enqueues the keys of all objects of one kind.
    Kind(ObjectKind),
    /// Compares one recorded object with the host, and repairs it.
    Object(ObjectId),
    /// Checks whether the settings have changed since the agent started.
    Settings,
    /// Ensures that a thread renews the DHCP leases of an attachment.
    Leases(ObjectId),
    /// Updates a router's access lists and DNS names for an attachment whose record has changed.
    Lists(AttachmentId),
    /// Checks one link of a router, given as the tenant, the namespace cookie and the link's index.
    RouterPort(TenantName, u64, u32),
    /// Enqueues the objects whose ports keep a bridge below the MTU of its cards.
    BridgeMtus,
    /// Checks that the store responds, and that it has received the changes made during an outage.
    /// Then syncs the local copy and the container devices with the store.
    Store,
    /// Checks whether the engine at this socket responds, and which netpipe links and addresses its
    /// networks use.
    Engine(PathBuf),
    /// Runs right after connecting to the engine: requeues postponed work, and frees the addresses
    /// of containers that were removed meanwhile, without the usual grace period.
    Connected(PathBuf),
    /// Syncs the links and addresses that a container has in Docker networks.
    Endpoints(PathBuf, String),
    /// Checks whether the labels of one container, or of all containers (`None`), have an effect.
    Labels(PathBuf, Option<String>),
    /// Frees the Docker network addresses of a removed container.
    Removed(PathBuf, String),
    /// Claims the DNS names of the stateful containers that are attached without a claim.
    NameClaims,
    /// Releases the DNS names that this host's containers no longer have.
    UnusedNames,
    /// Enqueues the keys of the Compose projects that have hooks.
    HookedProjects,
    /// Checks whether the containers of a Compose project have the links that its hooks request.
    Hooks(ComposeName),
    /// Retries a cleanup that failed when Docker requested it.
    Cleanup(DockerCleanupTask),
    /// Enqueues the keys of the networks whose Docker mirror is out of sync.
    MirroredNetworks,
    /// Syncs the Docker network that mirrors the managed network of this name.
    MirroredNetwork(NetworkName),
    /// Checks whether each Docker network with the `tenant` option has joined its tenant, and still
    /// exists.
    DeclaredNetworks,
    /// Removes tenant networks that no Docker network on any host declares any more.
    UnusedNetworks,
    /// Checks whether a tenant's router is no longer needed on this fabric host.
    Idle(TenantName),
    /// Binds the published ports on the host, and saves the fabric-wide ports to disk. Also queues
    /// a NAT update if a fabric-wide port is no longer occupied locally.
    Ports,
    /// Checks whether a fabric-wide port has lost its last backend on any host.
    UnusedPorts,
    /// Checks whether the hosts that tunnels lead to have appeared, moved or gone.
    TunnelHosts,
    /// Syncs the addresses that an engine's containers announce with `netpipe.service=NAME:PORT`.
    Services(PathBuf),
    /// Syncs the containers of an engine that request the discovery API.
    DiscoveryClients(PathBuf),
    /// Refreshes the discovery API's data during a store outage, and for hosts whose agent has
    /// stopped.
    Discovery,
    /// Checks whether the records still list service backends, or this host as drained, from before
    /// the host's last reboot.
    Reboot,
    /// Clears connections that a killed command left with an outdated NAT translation.
    StaleFlows,
    /// Maintains the store lease through which other hosts see this host and its announced
    /// addresses.
    Presence,
    /// Responds to another host's query about this host.
    HostQuery(HostQueryKind),
}

impl RankedWorkKey for WorkKey {
    /// Orders the repairs of objects as `ObjectKind` lists them, so that a bridge comes before what
    /// is attached to it. Other keys have no rank, and wait for none.
    fn rank(&self) -> Option<u8> {
        match self {
            Self::Object(id) => Some(id.kind as u8),
            // These find the bridges and tunnels to repair, so whatever builds on those waits.
            Self::Kind(ObjectKind::Bridge | ObjectKind::Tunnel) => Some(ObjectKind::Bridge as u8),
            _ => None,
        }
    }
}

/// What [`WorkKey::Endpoints`] may assume about its container, to avoid queries to the engine. The
/// variants are ordered: each assumes less than the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerStateHint {
    /// The container is running, and has not left any network.
    Started,
    /// The container has no new link unless the records show one, and may not be running yet.
    Changed,
    /// Nothing is known, so the container may have a new link.
    Nothing,
}

/// The handle through which other threads add keys to the agent's work queue.
///
/// The ways to add a key differ in priority:
///
/// - `enqueue_with_highest_priority` has the highest, `WorkPriority::Engine`, which is meant for work that a container
///   waits for.
/// - `add` has the middle one, `WorkPriority::Event`, and takes a delay.
/// - `enqueue_with_lowest_priority` has the lowest, for checks that are not urgent.
/// - `enqueue_subscribers` picks one of the first two, by the topic that has changed.
pub struct WorkInbox {
    queue: UnboundedSender<WorkQueueMessage<WorkKey>>,
    /// For each key, the topics whose change queues that key.
    subscriptions: Mutex<BTreeMap<WorkKey, Vec<WatchKey>>>,
    /// The hint for each container's next `Endpoints` check.
    hints: Mutex<BTreeMap<String, ContainerStateHint>>,
    /// The objects whose next check reads all of a router's access lists, or all ports of an
    /// attachment's bridge. The events that every container start causes request no such check.
    objects_to_check_fully: Mutex<BTreeSet<ObjectId>>,
    /// Notified when the agent is asked to stop without an error.
    pub stopped: Notify,
}

impl WorkInbox {
    pub fn new(queue: UnboundedSender<WorkQueueMessage<WorkKey>>) -> Self {
        Self {
            queue,
            subscriptions: Mutex::default(),
            hints: Mutex::default(),
            objects_to_check_fully: Mutex::default(),
            stopped: Notify::new(),
        }
    }

    // The methods below ignore send errors: a send fails only after the event loop has ended.

    /// Enqueues a key to run after `delay`. Unlike the other `add_*` methods, this also makes a
    /// router's check compare all access lists.
    pub fn add(&self, key: WorkKey, delay: Duration) {
        self.request_full_router_check(&key);
        let _ = self.queue.send(WorkQueueMessage::Add(key, delay, WorkPriority::Event));
    }

    pub fn enqueue_with_lowest_priority(&self, key: WorkKey) {
        let message = WorkQueueMessage::Add(key, Duration::ZERO, WorkPriority::Background);
        let _ = self.queue.send(message);
    }

    /// Enqueues a key with the highest priority, even if it is throttled because its recent runs
    /// found nothing to do.
    ///
    /// The key still waits out a backoff after a failure, or after another program has repeatedly
    /// undone its repair.
    pub fn enqueue_with_highest_priority(&self, key: WorkKey) {
        let message = WorkQueueMessage::Add(key, Duration::ZERO, WorkPriority::Engine);
        let _ = self.queue.send(message);
    }

    pub fn request_full_router_check(&self, key: &WorkKey) {
        if let WorkKey::Object(id) = key
            && id.kind == ObjectKind::Router
        {
            self.request_full_check(id);
        }
    }

    pub fn request_full_check(&self, id: &ObjectId) {
        lock_ignoring_poison(&self.objects_to_check_fully).insert(id.clone());
    }

    /// Returns whether a full check of this object was requested, and clears the request.
    pub fn take_full_check_request(&self, id: &ObjectId) -> bool {
        lock_ignoring_poison(&self.objects_to_check_fully).remove(id)
    }

    /// Stores a hint about a container's state. If the container already has a hint, keeps the hint
    /// that assumes less.
    pub fn merge_container_state_hint(&self, container: &str, hint: ContainerStateHint) {
        let mut hints = lock_ignoring_poison(&self.hints);
        let stored = hints.entry(container.to_owned()).or_insert(hint);
        *stored = hint.max(*stored);
    }

    /// Removes and returns the hint for a container. Without a stored hint, nothing may be assumed.
    pub fn take_container_hint(&self, container: &str) -> ContainerStateHint {
        let hint = lock_ignoring_poison(&self.hints).remove(container);
        hint.unwrap_or(ContainerStateHint::Nothing)
    }

    /// Ends the agent's event loop with `result`, which is `Ok` for an orderly stop.
    pub fn request_shutdown(&self, result: Result<()>) {
        if result.is_ok() {
            self.stopped.notify_one();
        }
        let _ = self.queue.send(WorkQueueMessage::Stop(result));
    }

    /// Replaces the topics that `key` subscribes to, and returns whether they changed. Events from
    /// before the subscription are not delivered, so a caller that must miss none subscribes before
    /// it reads the state.
    pub fn subscribe(&self, key: WorkKey, topics: Vec<WatchKey>) -> bool {
        let previous = lock_ignoring_poison(&self.subscriptions).insert(key, topics.clone());
        previous != Some(topics)
    }

    pub fn is_subscribed_to_exactly_these_topics(
        &self,
        key: &WorkKey,
        topics: &[WatchKey],
    ) -> bool {
        let subscriptions = lock_ignoring_poison(&self.subscriptions);
        subscriptions.get(key).is_some_and(|known| known == topics)
    }

    pub fn unsubscribe(&self, key: &WorkKey) {
        lock_ignoring_poison(&self.subscriptions).remove(key);
    }

    /// Returns the keys of the objects of `kind` that existed at their last check.
    pub fn subscribed_keys_of_kind(&self, kind: ObjectKind) -> Vec<WorkKey> {
        let subscriptions = lock_ignoring_poison(&self.subscriptions);
        let is_of_kind = |key: &&WorkKey| matches!(key, WorkKey::Object(id) if id.kind == kind);
        subscriptions.keys().filter(is_of_kind).cloned().collect()
    }

    pub fn enqueue_subscribers(&self, changed: &BTreeSet<WatchKey>) {
        for (key, topics) in lock_ignoring_poison(&self.subscriptions).iter() {
            // The first changed topic in the key's list decides how urgent the key is.
            let (delay, priority) = match topics.iter().find(|topic| changed.contains(topic)) {
                None => continue,
                // A container has changed, and may be waiting for its links, so the key runs at
                // once.
                Some(WatchKey::Container(_) | WatchKey::Target(_)) => {
                    (Duration::ZERO, WorkPriority::Engine)
                }
                // Any other change usually causes several events, so wait briefly and handle them
                // in one run.
                Some(_) => (EVENT_COALESCE_DELAY, WorkPriority::Event),
            };

            // A change to a firewall or to a file may have altered a router's access lists, so the
            // router's next check must compare them all.
            let may_change_lists = topics.iter().any(|topic| {
                matches!(topic, WatchKey::FirewallOf(_) | WatchKey::File(_))
                    && changed.contains(topic)
            });
            if may_change_lists {
                self.request_full_router_check(key);
            }

            let _ = self.queue.send(WorkQueueMessage::Add(key.clone(), delay, priority));
        }
    }
}
