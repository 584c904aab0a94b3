//! The keys of the agent's queue, and the way into it: by name, or by a topic that they subscribe to.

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

/// How long a removed container keeps its addresses, so that its replacement gets the same ones.
pub const REMOVED_CONTAINER_GRACE: Duration = Duration::from_secs(10);

/// How long a router stays after its last container, which may be restarting.
pub const IDLE_ROUTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Something to look at. A key never says what has happened.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKey {
    /// The full pass: it adds the keys of everything.
    All,
    /// Adds the keys of the objects of one kind.
    Kind(ObjectKind),
    Object(ObjectId),
    /// Whether the settings are still those that the agent started with.
    Settings,
    /// The thread that renews the DHCP leases of an attachment.
    Leases(ObjectId),
    /// Whether the router has the access lists and names of an attachment whose record has changed.
    Lists(AttachmentId),
    /// One link of a router: the tenant, the cookie of the namespace, and the link's index.
    RouterPort(TenantName, u64, u32),
    /// Whether the store answers, and has what was changed while it did not; then the copy and
    /// the devices follow it.
    Store,
    /// Whether the engine at this socket answers, and what its networks hold of netpipe's.
    Engine(PathBuf),
    /// The same for an engine that was just connected: what it removed meanwhile gets no grace.
    Connected(PathBuf),
    /// The links and addresses that a container has in Docker's networks.
    Endpoints(PathBuf, String),
    /// Whether the labels of a container, or of all containers, have an effect.
    Labels(PathBuf, Option<String>),
    /// The addresses in Docker's networks of a container that was removed.
    Removed(PathBuf, String),
    /// Adds the keys of the Compose projects that have hooks.
    HookedProjects,
    /// Whether the containers of a Compose project have the links that its hooks request.
    Hooks(ComposeName),
    /// A removal that failed when Docker asked for it.
    Cleanup(DockerCleanupTask),
    /// Adds the keys of the kept networks that differ.
    KeptNetworks,
    /// Docker's network of the same name as a served one.
    KeptNetwork(NetworkName),
    /// Whether each Docker network with the option `tenant` has joined its tenant, and still exists.
    DeclaredNetworks,
    /// Whether a tenant's network has lost the last of the Docker networks that asked for it, on any host.
    UnusedNetworks,
    /// Whether a tenant's router has nothing left to do on this host of a fabric.
    Idle(TenantName),
    /// Whether the published ports are bound, and those on every host are saved or have lost their local holder.
    Ports,
    /// Whether such a port has lost its last backend, on any host.
    UnusedPorts,
    /// The addresses that an engine's containers announce with `netpipe.service=NAME:PORT`.
    Services(PathBuf),
    /// The containers of an engine that ask for discovery.
    Askers(PathBuf),
    /// What discovery knows during an outage, and of hosts without an agent.
    Discovery,
    /// Whether the records still have backends or a drain of the host's last boot.
    Reboot,
    /// The connections that access lists have allowed before the agent's start.
    Connections,
    /// The connections that a killed command has left with their old translation.
    StaleFlows,
    /// The lease under which other hosts see this one and its announced addresses.
    Presence,
    /// The answer to another host that asks about this one.
    Answer(HostQueryKind),
}

impl RankedWorkKey for WorkKey {
    fn rank(&self) -> Option<u8> {
        match self {
            Self::Object(id) => Some(id.kind as u8),
            _ => None,
        }
    }
}

/// What [`WorkKey::Endpoints`] may assume of its container, to save questions to the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerStateHint {
    /// It runs, and has left no network.
    Started,
    /// It has no new link unless the records say so, and may not run yet.
    Changed,
    Nothing,
}

pub struct WorkInbox {
    queue: UnboundedSender<WorkQueueMessage<WorkKey>>,
    subscriptions: Mutex<BTreeMap<WorkKey, Vec<WatchKey>>>,
    hints: Mutex<BTreeMap<String, ContainerStateHint>>,
    /// The routers whose next look compares all access lists. The events of links and routes, which every start
    /// causes, do not ask for that.
    thorough: Mutex<BTreeSet<ObjectId>>,
    /// Notified when the agent is to end without a failure.
    pub stopped: Notify,
}

impl WorkInbox {
    pub fn new(queue: UnboundedSender<WorkQueueMessage<WorkKey>>) -> Self {
        Self {
            queue,
            subscriptions: Mutex::default(),
            hints: Mutex::default(),
            thorough: Mutex::default(),
            stopped: Notify::new(),
        }
    }

    // A send fails only when the loop has ended.
    pub fn add(&self, key: WorkKey, delay: Duration) {
        self.request_full_router_check(&key);
        let _ = self
            .queue
            .send(WorkQueueMessage::Add(key, delay, WorkPriority::Event));
    }

    pub fn add_in_background(&self, key: WorkKey) {
        let message = WorkQueueMessage::Add(key, Duration::ZERO, WorkPriority::Background);
        let _ = self.queue.send(message);
    }

    /// Runs a key at once, however often it has run lately.
    pub fn add_urgent(&self, key: WorkKey) {
        let message = WorkQueueMessage::Add(key, Duration::ZERO, WorkPriority::Engine);
        let _ = self.queue.send(message);
    }

    /// If the key is a router's, has its next look compare all access lists.
    pub fn request_full_router_check(&self, key: &WorkKey) {
        if let WorkKey::Object(id) = key
            && id.kind == ObjectKind::Router
        {
            lock_ignoring_poison(&self.thorough).insert(id.clone());
        }
    }

    pub fn take_full_check_request(&self, id: &ObjectId) -> bool {
        lock_ignoring_poison(&self.thorough).remove(id)
    }

    /// Notes a hint for a container; of two, the one that assumes less counts.
    pub fn set_container_hint(&self, container: &str, hint: ContainerStateHint) {
        let mut hints = lock_ignoring_poison(&self.hints);
        let known = hints.entry(container.to_owned()).or_insert(hint);
        *known = hint.max(*known);
    }

    pub fn take_container_hint(&self, container: &str) -> ContainerStateHint {
        let hint = lock_ignoring_poison(&self.hints).remove(container);
        hint.unwrap_or(ContainerStateHint::Nothing)
    }

    pub fn request_shutdown(&self, end: Result<()>) {
        if end.is_ok() {
            self.stopped.notify_one();
        }
        let _ = self.queue.send(WorkQueueMessage::Stop(end));
    }

    /// Replaces the topics of a key, and tells whether they differ. It subscribes before it looks, to miss no event.
    pub fn subscribe(&self, key: WorkKey, topics: Vec<WatchKey>) -> bool {
        lock_ignoring_poison(&self.subscriptions).insert(key, topics.clone()) != Some(topics)
    }

    pub fn unsubscribe(&self, key: &WorkKey) {
        lock_ignoring_poison(&self.subscriptions).remove(key);
    }

    /// The objects of a kind that were there when they were last looked at.
    pub fn subscribed_keys_of_kind(&self, kind: ObjectKind) -> Vec<WorkKey> {
        let all = lock_ignoring_poison(&self.subscriptions);
        let is_of_kind = |key: &&WorkKey| matches!(key, WorkKey::Object(id) if id.kind == kind);
        all.keys().filter(is_of_kind).cloned().collect()
    }

    /// Adds the keys that subscribe to one of these topics.
    pub fn enqueue_subscribers(&self, changed: &BTreeSet<WatchKey>) {
        for (key, topics) in lock_ignoring_poison(&self.subscriptions).iter() {
            let (delay, priority) = match topics.iter().find(|topic| changed.contains(topic)) {
                None => continue,
                Some(WatchKey::Container(_) | WatchKey::Target(_)) => {
                    (Duration::ZERO, WorkPriority::Engine)
                }
                Some(_) => (EVENT_COALESCE_DELAY, WorkPriority::Event),
            };
            let may_change_lists =
                |topic: &&WatchKey| matches!(topic, WatchKey::FirewallOf(_) | WatchKey::File(_));
            let mut of_lists = topics.iter().filter(may_change_lists);
            if of_lists.any(|it| changed.contains(it)) {
                self.request_full_router_check(key);
            }
            let _ = self
                .queue
                .send(WorkQueueMessage::Add(key.clone(), delay, priority));
        }
    }
}
