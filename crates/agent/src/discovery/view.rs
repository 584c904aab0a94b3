//! What one asker sees: the containers of its networks, and their latest changes.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use netpipe_registry::discovery_listing::ContainerDescription;
use netpipe_spec::{BackendHealth, Mac, NetworkName, PortMapping, TenantName};

/// The changes that are kept for `since`, and for a client that reads its events slowly.
const MAX_CHANGE_HISTORY: usize = 2048;

/// Clients list first and subscribe afterwards. A subscription within this time gets the changes in between.
const REPLAY_WINDOW_AFTER_LIST: Duration = Duration::from_secs(5);

/// The tenant counts, because a dead host may still have records of a removed network whose name is in use again.
pub type TenantNetworkKey = (Option<TenantName>, NetworkName);

/// A host, and the id that a container has there. Cloned hosts may have the same ids.
pub type HostContainerKey = (String, String);

/// A container's link to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredLink {
    pub network: TenantNetworkKey,
    /// The name that the container's engine has for the network, or else netpipe's.
    pub name: String,
    pub is_internal: bool,
    pub addresses: Vec<IpNetwork>,
    pub gateways: Vec<IpAddr>,
    pub mac: Mac,
    pub publish: Vec<PortMapping>,
}

/// A container as one asker sees it.
#[derive(Debug, PartialEq, Eq)]
pub struct DiscoveredContainer {
    pub about: Arc<ContainerDescription>,
    pub health: BackendHealth,
    /// For a sidecar, the id of the container whose links it shares.
    pub main: Option<String>,
    /// Only those in the asker's networks, by the asker's names for them.
    pub links: BTreeMap<String, Arc<DiscoveredLink>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerChangeKind {
    Joined,
    Changed,
    Left,
    /// It has left because its health check has failed.
    Failed,
}

#[derive(Debug, Clone)]
pub struct ContainerChange {
    /// Since 1970.
    pub time: Duration,
    pub step: ContainerChangeKind,
    pub container: Arc<DiscoveredContainer>,
}

#[derive(Debug, Default)]
pub struct DiscoveryClientView {
    /// The asker's own links.
    pub networks: BTreeMap<TenantNetworkKey, Arc<DiscoveredLink>>,
    /// The asker itself, ready or not.
    pub own: Option<Arc<DiscoveredContainer>>,
    pub listed: BTreeMap<HostContainerKey, Arc<DiscoveredContainer>>,
    /// Those whose health check has yet to pass, or fails. They are shown only on request.
    pub unready: BTreeMap<HostContainerKey, Arc<DiscoveredContainer>>,
    /// Whether the hosts have once described all containers of its networks.
    pub is_settled: bool,
    /// Until then, the hosts of the attachments that lack a listing, by their keys, and when the last one came.
    pub awaited: BTreeMap<Vec<u8>, String>,
    pub progress: Option<Instant>,
    history: VecDeque<ContainerChange>,
    /// The number of the first change in `history`.
    first: usize,
    /// When the asker last listed its containers, and the number of the next change at that time.
    last_list: Option<(Instant, usize)>,
}

impl DiscoveryClientView {
    /// Shows a container, or hides it.
    pub fn update_container(
        &mut self,
        id: &HostContainerKey,
        mut now: Option<DiscoveredContainer>,
    ) {
        use BackendHealth::{Healthy, Unhealthy};
        // Some proxies ask for all containers and ignore their health. They skip one without an address, as if stopped.
        let unready = now.iter_mut().filter(|it| it.health != Healthy);
        for link in unready.flat_map(|it| it.links.values_mut()) {
            Arc::make_mut(link).addresses.clear();
        }
        let before = self.listed.remove(id).or_else(|| self.unready.remove(id));
        let now = now.map(Arc::new);
        let [was, is] = [&before, &now].map(|it| it.as_ref().map(|it| it.health));
        let entry = now.clone().map(|it| (id.clone(), it));
        match is {
            Some(Healthy) => self.listed.extend(entry),
            _ => self.unready.extend(entry),
        }
        let step = match (was, is) {
            _ if before == now => return,
            (Some(Healthy), Some(Healthy)) => ContainerChangeKind::Changed,
            (_, Some(Healthy)) => ContainerChangeKind::Joined,
            (_, Some(Unhealthy)) if was != is => ContainerChangeKind::Failed,
            (Some(Healthy), _) | (_, None) => ContainerChangeKind::Left,
            _ => return,
        };
        // The containers that were there before the asker's first answer are no news.
        let Some(container) = now.or(before).filter(|_| self.is_settled) else {
            return;
        };
        if self.history.len() == MAX_CHANGE_HISTORY {
            self.history.pop_front();
            self.first += 1;
        }
        self.history.push_back(ContainerChange {
            time: netpipe_base::since_epoch(),
            step,
            container,
        });
    }

    /// Whether it lists more than the asker with this short id, and its sidecars.
    pub fn has_other_containers(&self, asker: &str) -> bool {
        let mut all = self.listed.values();
        all.any(|it| !it.main.as_ref().unwrap_or(&it.about.id).starts_with(asker))
    }

    pub fn all_containers(&self) -> impl Iterator<Item = &Arc<DiscoveredContainer>> + Clone {
        self.listed.values().chain(self.unready.values())
    }

    /// The containers, the newest first.
    pub fn list_and_save_cursor(&mut self, with_unready: bool) -> Vec<Arc<DiscoveredContainer>> {
        self.last_list = Some((Instant::now(), self.first + self.history.len()));
        let mut all = Vec::from_iter(self.all_containers().cloned());
        all.retain(|it| with_unready || it.health == BackendHealth::Healthy);
        all.sort_by_key(|it| std::cmp::Reverse(it.about.created));
        all
    }

    /// The number of the first change that a new subscription gets.
    pub fn subscription_start_index(&self, since: Option<Duration>) -> usize {
        let kept = self.history.iter();
        let earlier = kept.take_while(|it| since.is_none_or(|since| it.time < since));
        match self.last_list {
            Some((at, next)) if since.is_none() && at.elapsed() < REPLAY_WINDOW_AFTER_LIST => next,
            _ => self.first + earlier.count(),
        }
    }

    /// The change with a number, if it has happened yet. The outer value is none if that change is forgotten.
    pub fn get_change(&self, number: usize) -> Option<Option<&ContainerChange>> {
        let place = number.checked_sub(self.first)?;
        (place <= self.history.len()).then(|| self.history.get(place))
    }
}
