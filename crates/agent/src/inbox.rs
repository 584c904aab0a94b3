//! The keys of the agent's queue, and the way into it: by name, or by a topic that they subscribe to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

use crate::queue::{GATHER, Priority, Ranked};
use crate::run::Message;
use netpipe_base::{Result, locked};
use netpipe_context::records::question::Subject;
use netpipe_engines::docker::Cleanup;
use netpipe_reconcile::{Id, Kind, Topic};
use netpipe_registry::record::Owner;
use netpipe_spec::{ComposeName, NetworkName, TenantName};

/// How long a removed container keeps its addresses, so that its replacement gets the same ones.
pub const GRACE: Duration = Duration::from_secs(10);

/// How long a router stays after its last container, which may be restarting.
pub const IDLE: Duration = Duration::from_secs(5);

/// Something to look at. A key never says what has happened.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// The full pass: it adds the keys of everything.
    All,
    /// Adds the keys of the objects of one kind.
    Kind(Kind),
    Object(Id),
    /// Whether the settings are still those that the agent started with.
    Settings,
    /// The thread that renews the DHCP leases of an attachment.
    Leases(Id),
    /// Whether the router has the access lists and names of an attachment whose record has changed.
    Lists(Owner),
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
    Cleanup(Cleanup),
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
    Answer(Subject),
}

impl Ranked for Key {
    fn rank(&self) -> Option<u8> {
        match self {
            Self::Object(id) => Some(id.kind as u8),
            _ => None,
        }
    }
}

/// What [`Key::Endpoints`] may assume of its container, to save questions to the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hint {
    /// It runs, and has left no network.
    Started,
    /// It has no new link unless the records say so, and may not run yet.
    Changed,
    Nothing,
}

pub struct Inbox {
    queue: UnboundedSender<Message<Key>>,
    subscriptions: Mutex<BTreeMap<Key, Vec<Topic>>>,
    hints: Mutex<BTreeMap<String, Hint>>,
    /// The routers whose next look compares all access lists. The events of links and routes, which every start
    /// causes, do not ask for that.
    thorough: Mutex<BTreeSet<Id>>,
    /// Notified when the agent is to end without a failure.
    pub stopped: Notify,
}

impl Inbox {
    pub fn new(queue: UnboundedSender<Message<Key>>) -> Self {
        Self {
            queue,
            subscriptions: Mutex::default(),
            hints: Mutex::default(),
            thorough: Mutex::default(),
            stopped: Notify::new(),
        }
    }

    // A send fails only when the loop has ended.
    pub fn add(&self, key: Key, delay: Duration) {
        self.ask_for_thorough(&key);
        let _ = self.queue.send(Message::Add(key, delay, Priority::Event));
    }

    pub fn add_in_background(&self, key: Key) {
        let message = Message::Add(key, Duration::ZERO, Priority::Background);
        let _ = self.queue.send(message);
    }

    /// Runs a key at once, however often it has run lately.
    pub fn add_urgent(&self, key: Key) {
        let message = Message::Add(key, Duration::ZERO, Priority::Engine);
        let _ = self.queue.send(message);
    }

    /// If the key is a router's, has its next look compare all access lists.
    pub fn ask_for_thorough(&self, key: &Key) {
        if let Key::Object(id) = key
            && id.kind == Kind::Router
        {
            locked(&self.thorough).insert(id.clone());
        }
    }

    pub fn take_thorough(&self, id: &Id) -> bool {
        locked(&self.thorough).remove(id)
    }

    /// Notes a hint for a container; of two, the one that assumes less counts.
    pub fn hint(&self, container: &str, hint: Hint) {
        let mut hints = locked(&self.hints);
        let known = hints.entry(container.to_owned()).or_insert(hint);
        *known = hint.max(*known);
    }

    pub fn take_hint(&self, container: &str) -> Hint {
        let hint = locked(&self.hints).remove(container);
        hint.unwrap_or(Hint::Nothing)
    }

    pub fn stop(&self, end: Result<()>) {
        if end.is_ok() {
            self.stopped.notify_one();
        }
        let _ = self.queue.send(Message::Stop(end));
    }

    /// Replaces the topics of a key, and tells whether they differ. It subscribes before it looks, to miss no event.
    pub fn subscribe(&self, key: Key, topics: Vec<Topic>) -> bool {
        locked(&self.subscriptions).insert(key, topics.clone()) != Some(topics)
    }

    pub fn unsubscribe(&self, key: &Key) {
        locked(&self.subscriptions).remove(key);
    }

    /// The objects of a kind that were there when they were last looked at.
    pub fn known(&self, kind: Kind) -> Vec<Key> {
        let all = locked(&self.subscriptions);
        let is_of_kind = |key: &&Key| matches!(key, Key::Object(id) if id.kind == kind);
        all.keys().filter(is_of_kind).cloned().collect()
    }

    /// Adds the keys that subscribe to one of these topics.
    pub fn publish(&self, changed: &BTreeSet<Topic>) {
        for (key, topics) in locked(&self.subscriptions).iter() {
            let (delay, priority) = match topics.iter().find(|topic| changed.contains(topic)) {
                None => continue,
                Some(Topic::Container(_) | Topic::Target(_)) => (Duration::ZERO, Priority::Engine),
                Some(_) => (GATHER, Priority::Event),
            };
            let may_change_lists =
                |topic: &&Topic| matches!(topic, Topic::FirewallOf(_) | Topic::File(_));
            let mut of_lists = topics.iter().filter(may_change_lists);
            if of_lists.any(|it| changed.contains(it)) {
                self.ask_for_thorough(key);
            }
            let _ = self.queue.send(Message::Add(key.clone(), delay, priority));
        }
    }
}
