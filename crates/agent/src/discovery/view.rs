//! What one asker sees: the ready containers of its networks, and their latest changes.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use ipnetwork::IpNetwork;

use netpipe_registry::listing::Description;
use netpipe_spec::{Health, Mac, NetworkName, TenantName};

/// The changes that are kept for `since`, and for a client that reads its events slowly.
const HISTORY: usize = 2048;

/// Clients list first and subscribe afterwards. A subscription within this time gets the changes in between.
const AFTER_LIST: Duration = Duration::from_secs(5);

/// The tenant counts, because a dead host may still have records of a removed network whose name is in use again.
pub type NetworkId = (Option<TenantName>, NetworkName);

/// A host, and the id that a container has there. Cloned hosts may have the same ids.
pub type ContainerId = (String, String);

/// A container's link to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub network: NetworkId,
    /// The name that the container's engine has for the network, or else netpipe's.
    pub name: String,
    pub is_internal: bool,
    pub addresses: Vec<IpNetwork>,
    pub gateways: Vec<IpAddr>,
    pub mac: Mac,
}

/// A container as one asker sees it.
#[derive(Debug, PartialEq, Eq)]
pub struct Container {
    pub about: Arc<Description>,
    pub health: Health,
    /// Only those in the asker's networks, by the asker's names for them.
    pub links: BTreeMap<String, Arc<Link>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Joined,
    Changed,
    Left,
    /// It has left because its health check has failed.
    Failed,
}

#[derive(Debug, Clone)]
pub struct Change {
    /// Since 1970.
    pub time: Duration,
    pub step: Step,
    pub container: Arc<Container>,
}

#[derive(Debug, Default)]
pub struct View {
    /// The asker's own links.
    pub networks: BTreeMap<NetworkId, Arc<Link>>,
    /// The asker itself, ready or not.
    pub own: Option<Arc<Container>>,
    pub listed: BTreeMap<ContainerId, Arc<Container>>,
    /// Whether the hosts have once described all containers of its networks.
    pub is_settled: bool,
    /// Until then, the hosts of the attachments that lack a listing, by their keys, and when the last one came.
    pub awaited: BTreeMap<Vec<u8>, String>,
    pub progress: Option<Instant>,
    history: VecDeque<Change>,
    /// The number of the first change in `history`.
    first: usize,
    /// When the asker last listed its containers, and the number of the next change at that time.
    last_list: Option<(Instant, usize)>,
}

impl View {
    /// Lists a container, or takes it off the list. `is_unhealthy` tells why it is not ready.
    pub fn set(&mut self, id: &ContainerId, now: Option<Container>, is_unhealthy: bool) {
        if self.listed.get(id).map(Arc::as_ref) == now.as_ref() {
            return;
        }
        let before = self.listed.remove(id);
        let now = now.map(Arc::new);
        self.listed.extend(now.clone().map(|it| (id.clone(), it)));
        let (step, container) = match (before, now) {
            (None, Some(now)) => (Step::Joined, now),
            (Some(_), Some(now)) => (Step::Changed, now),
            (Some(before), None) if is_unhealthy => (Step::Failed, before),
            (Some(before), None) => (Step::Left, before),
            (None, None) => return,
        };
        // The containers that were there before the asker's first answer are no news.
        if !self.is_settled {
            return;
        }
        if self.history.len() == HISTORY {
            self.history.pop_front();
            self.first += 1;
        }
        self.history.push_back(Change {
            time: UNIX_EPOCH.elapsed().unwrap_or_default(),
            step,
            container,
        });
    }

    /// The listed containers, the newest first.
    pub fn list(&mut self) -> Vec<Arc<Container>> {
        self.last_list = Some((Instant::now(), self.first + self.history.len()));
        let mut all = Vec::from_iter(self.listed.values().cloned());
        all.sort_by_key(|it| std::cmp::Reverse(it.about.created));
        all
    }

    /// The number of the first change that a new subscription gets.
    pub fn subscribe(&self, since: Option<Duration>) -> usize {
        let kept = self.history.iter();
        let earlier = kept.take_while(|it| since.is_none_or(|since| it.time < since));
        match self.last_list {
            Some((at, next)) if since.is_none() && at.elapsed() < AFTER_LIST => next,
            _ => self.first + earlier.count(),
        }
    }

    /// The change with a number, if it has happened yet. The outer value is none if that change is forgotten.
    pub fn change(&self, number: usize) -> Option<Option<&Change>> {
        let place = number.checked_sub(self.first)?;
        (place <= self.history.len()).then(|| self.history.get(place))
    }
}
