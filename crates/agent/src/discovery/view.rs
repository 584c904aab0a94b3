//! One discovery client's view: the containers that share a network with it, and their recent
//! changes. Changes are numbered consecutively, so each open event stream just remembers the next
//! number to send.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::{BackendHealth, Mac, NetworkName, PortMapping, TenantName};

/// How many changes are kept, for requests with `since` and for clients that read events slowly.
const MAX_CHANGE_HISTORY: usize = 2048;

/// How long after listing the containers a client may subscribe to events and still be sent the
/// changes since that list.
///
/// Clients list first and subscribe afterwards, and would otherwise miss what happened in between.
const REPLAY_WINDOW_AFTER_LIST: Duration = Duration::from_secs(5);

/// Identifies a network by tenant and name. The tenant is included because a dead host may still
/// have records of a removed network whose name was reused.
pub type TenantNetworkKey = (Option<TenantName>, NetworkName);

/// Identifies a container by host and container ID. The host is included because cloned hosts may
/// have the same IDs.
pub type HostContainerKey = (String, String);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredNetworkEndpoint {
    pub network: TenantNetworkKey,
    /// The network's name in the container's engine, or else its netpipe name.
    pub name: String,
    pub is_internal: bool,
    pub addresses: Vec<IpNetwork>,
    pub gateways: Vec<IpAddr>,
    pub mac: Mac,
    pub publish: Vec<PortMapping>,
}

/// A container as one discovery client sees it.
#[derive(Debug, PartialEq, Eq)]
pub struct DiscoveredContainer {
    pub description: Arc<ContainerDescription>,
    pub health: BackendHealth,
    /// For a *sidecar*, a container that runs in another container's network namespace, the ID of
    /// that other container.
    pub main: Option<String>,
    /// The container's links in the client's networks, keyed by the client's name for each network.
    pub links: BTreeMap<String, Arc<DiscoveredNetworkEndpoint>>,
}

impl DiscoveredContainer {
    /// Hides the addresses of a container that is not ready. Some proxies list all containers and
    /// ignore their health, but skip a container without an address.
    fn hide_addresses(&mut self) {
        for link in self.links.values_mut() {
            Arc::make_mut(link).addresses.clear();
        }
    }

    /// Returns the container's own ID, or for a sidecar the ID of its main container.
    fn netns_owner_container_id(&self) -> &str {
        self.main.as_ref().unwrap_or(&self.description.id)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerChangeKind {
    /// The container has become healthy, and so appears in the list.
    Joined,
    /// The container stays healthy, but its description or links have changed.
    Changed,
    /// The container is no longer visible to the client, or has stopped being healthy without
    /// failing a health check.
    Left,
    /// The container's health check has begun to fail.
    Failed,
}

impl ContainerChangeKind {
    /// Classifies a container's change by its health before and after; `None` means that the
    /// container is not in the view. Returns `None` for a change that clients are not told about.
    fn between(old: Option<BackendHealth>, new: Option<BackendHealth>) -> Option<Self> {
        use BackendHealth::{Healthy, Unhealthy};
        match (old, new) {
            (Some(Healthy), Some(Healthy)) => Some(Self::Changed),
            (_, Some(Healthy)) => Some(Self::Joined),
            (_, Some(Unhealthy)) if old != new => Some(Self::Failed),
            (Some(Healthy), _) | (_, None) => Some(Self::Left),
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct ContainerChange {
    /// The time of the change, since the Unix epoch.
    pub time: Duration,
    pub kind: ContainerChangeKind,
    pub container: Arc<DiscoveredContainer>,
}

/// When a client listed its containers, and the next change's sequence number at that time.
#[derive(Debug, Clone, Copy)]
struct ListCursor {
    time: Instant,
    next_change: usize,
}

#[derive(Debug, Default)]
pub struct DiscoveryClientView {
    /// The client's own links, keyed by network.
    pub networks: BTreeMap<TenantNetworkKey, Arc<DiscoveredNetworkEndpoint>>,
    /// The client's own container, whether ready or not.
    pub client: Option<Arc<DiscoveredContainer>>,
    /// The healthy containers, which make up the usual container list.
    pub listed: BTreeMap<HostContainerKey, Arc<DiscoveredContainer>>,
    /// The containers whose health check has not passed yet, or is failing. They are shown only on
    /// request.
    pub unready: BTreeMap<HostContainerKey, Arc<DiscoveredContainer>>,
    /// Whether this client's container list counts as complete, so that its requests no longer wait
    /// for hosts to describe their containers.
    pub is_settled: bool,
    /// The attachments whose container has not been described for discovery yet. Maps the store key
    /// of each record to its host.
    pub awaited: BTreeMap<Vec<u8>, String>,
    /// When the client began to wait for missing container descriptions, or when one last arrived
    /// or had its record deleted.
    pub last_progress: Option<Instant>,
    history: VecDeque<ContainerChange>,
    /// The sequence number of the first change in `history`.
    history_start: usize,
    /// The client's latest list of its containers.
    last_list: Option<ListCursor>,
}

impl DiscoveryClientView {
    /// Replaces a container in the view, or removes it if `current` is `None`, and records the
    /// change.
    pub fn update_container(
        &mut self,
        id: &HostContainerKey,
        mut current: Option<DiscoveredContainer>,
    ) {
        if let Some(container) = &mut current
            && container.health != BackendHealth::Healthy
        {
            container.hide_addresses();
        }
        let current = current.map(Arc::new);

        let previous = self.listed.remove(id).or_else(|| self.unready.remove(id));
        if let Some(container) = &current {
            let containers = if container.health == BackendHealth::Healthy {
                &mut self.listed
            } else {
                &mut self.unready
            };
            containers.insert(id.clone(), Arc::clone(container));
        }

        // Record no history until the view is complete: the containers of the client's first list
        // are not changes.
        if self.is_settled && previous != current {
            self.record_change(previous, current);
        }
    }

    fn record_change(
        &mut self,
        previous: Option<Arc<DiscoveredContainer>>,
        current: Option<Arc<DiscoveredContainer>>,
    ) {
        let old_health = previous.as_ref().map(|container| container.health);
        let new_health = current.as_ref().map(|container| container.health);
        if let Some(kind) = ContainerChangeKind::between(old_health, new_health)
            && let Some(container) = current.or(previous)
        {
            self.append_change_to_history(kind, container);
        }
    }

    fn append_change_to_history(
        &mut self,
        kind: ContainerChangeKind,
        container: Arc<DiscoveredContainer>,
    ) {
        if self.history.len() == MAX_CHANGE_HISTORY {
            self.history.pop_front();
            self.history_start += 1;
        }
        self.history.push_back(ContainerChange {
            time: netpipe_base::since_epoch(),
            kind,
            container,
        });
    }

    /// Returns whether the view lists any container besides the client `client_id` and its
    /// sidecars.
    pub fn has_other_containers(&self, client_id: &str) -> bool {
        self.listed
            .values()
            .any(|container| !container.netns_owner_container_id().starts_with(client_id))
    }

    pub fn all_containers(&self) -> impl Iterator<Item = &Arc<DiscoveredContainer>> + Clone {
        self.listed.values().chain(self.unready.values())
    }

    /// Returns the healthy containers, or with `with_unready` all containers, newest first.
    /// Remembers the position in the history for a following subscription.
    pub fn list_containers_and_save_event_cursor(
        &mut self,
        with_unready: bool,
    ) -> Vec<Arc<DiscoveredContainer>> {
        self.last_list =
            Some(ListCursor { time: Instant::now(), next_change: self.next_change_number() });

        let mut containers = Vec::from_iter(self.all_containers().cloned());
        containers.retain(|container| with_unready || container.health == BackendHealth::Healthy);
        containers.sort_by_key(|container| std::cmp::Reverse(container.description.created));
        containers
    }

    /// Returns the sequence number of the first change to send to a new event subscription.
    ///
    /// If the request has a `since` time, that is the first change at or after that time. Otherwise
    /// a client that has just listed the containers continues where its list ended, and any other
    /// client starts with the next change to happen.
    pub fn subscription_start_index(&self, since: Option<Duration>) -> usize {
        if let Some(since) = since {
            let earlier = self.history.iter().take_while(|change| change.time < since);
            return self.history_start + earlier.count();
        }
        match self.last_list {
            Some(list) if list.time.elapsed() < REPLAY_WINDOW_AFTER_LIST => list.next_change,
            _ => self.next_change_number(),
        }
    }

    fn next_change_number(&self) -> usize {
        self.history_start + self.history.len()
    }

    /// Returns the change with sequence number `number`. The inner `None` means that it has not
    /// happened yet; the outer `None` means that it has dropped out of the history.
    pub fn get_change_by_sequence_number(&self, number: usize) -> Option<Option<&ContainerChange>> {
        let index = number.checked_sub(self.history_start)?;
        (index <= self.history.len()).then(|| self.history.get(index))
    }
}
