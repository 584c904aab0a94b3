//! Works out which containers each discovery client on this host should see. It does no I/O.
//!
//! A host writes listings only once a network has a client. An immediate answer would therefore
//! tell the first client that it is alone. So a new view waits for the listings of the records that
//! it expects, and is *complete*, or *settled*, once it no longer waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::view::{
    DiscoveredContainer, DiscoveredNetworkEndpoint, DiscoveryClientView, HostContainerKey,
    TenantNetworkKey,
};
use crate::inbox::REMOVED_CONTAINER_GRACE;
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_registry::discovery_listing::ContainerDiscoveryRecord;
use netpipe_registry::keys;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, escape_and_truncate};

/// How long a new discovery client waits for hosts to describe the next container that it should
/// see.
///
/// The wait is limited because a host without an agent never describes its containers.
pub const MISSING_LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// One attachment in the index, with the details of its container that the discovery API lists.
#[derive(Debug)]
struct ListingEntry {
    link: Arc<DiscoveredNetworkEndpoint>,
    listing: ContainerDiscoveryRecord,
    /// Whether the attachment can take connections, according to its record.
    is_ready: bool,
    /// Whether this host's clients can reach the attachment: it is from this host's current boot,
    /// or on another host that this host has a path to.
    is_reachable: bool,
    /// Whether the container is a discovery client on this host, in the current boot.
    is_local_client: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Visibility {
    ReadyOnly,
    /// Also a starting or unhealthy container, if it has a health check that reveals its state.
    /// Without one, a client that lists all containers, as Traefik does, would take it for ready.
    AlsoUnready,
}

impl ListingEntry {
    /// Returns whether container `id`, the main container or a sidecar, is shown to clients.
    fn is_container_visible(&self, id: &str, visibility: Visibility) -> bool {
        let mut matching =
            self.listing.container_and_sidecars().filter(|(description, _)| description.id == id);
        matching.any(|(description, health)| match health {
            // `health` is the container's, while `is_ready` is about this one interface. Both must
            // be good.
            BackendHealth::Healthy => self.is_ready && !description.is_too_large,
            BackendHealth::Starting | BackendHealth::Unhealthy => {
                visibility == Visibility::AlsoUnready && self.is_reachable && description.has_check
            }
            _ => false,
        })
    }
}

struct TouchedContainer {
    key: HostContainerKey,
    is_client: bool,
}

#[derive(Debug, Clone, Copy)]
enum ClientPresence {
    Present,
    /// The last client left at this time.
    LeftAt(Instant),
}

impl ClientPresence {
    /// Returns when the grace period after the network's last discovery client ends, or `None`
    /// while the network has a client.
    fn grace_period_end_time(self) -> Option<Instant> {
        match self {
            Self::Present => None,
            Self::LeftAt(left_at) => Some(left_at + REMOVED_CONTAINER_GRACE),
        }
    }

    /// Returns whether the network counts as having a client at `now`, which includes the grace
    /// period after the last client has left.
    fn has_client_or_is_in_grace_period(self, now: Instant) -> bool {
        self.grace_period_end_time().is_none_or(|end| now < end)
    }
}

#[derive(Debug, Default)]
pub struct ContainerDiscoveryIndex {
    pub host: String,
    boot_id: String,
    pub in_fabric: bool,
    /// Whether the records of the other hosts have been read, from the store or from the disk.
    pub is_loaded: bool,
    /// The entries of each container, keyed by the store key of their attachment record.
    containers: BTreeMap<HostContainerKey, BTreeMap<Vec<u8>, ListingEntry>>,
    /// The container that each attachment's store key belongs to.
    by_key: BTreeMap<Vec<u8>, HostContainerKey>,
    /// For each container, the IDs of its sidecars that discovery clients may be shown.
    sidecars: BTreeMap<HostContainerKey, BTreeSet<String>>,
    /// The hosts that are drained, unreachable or dead, whose containers are hidden.
    excluded_hosts: BTreeSet<String>,
    /// The networks that have a discovery client, or recently had one.
    client_networks: BTreeMap<TenantNetworkKey, ClientPresence>,
    /// Whether `client_networks` has changed. This host must then recheck which of its containers
    /// need a discovery entry.
    pub needs_review: bool,
    /// The containers that each discovery client on this host sees, keyed by the client's short ID.
    views: BTreeMap<String, DiscoveryClientView>,
    /// Whether [`Self::reload_records`] must run, to find the containers that a new client should
    /// see but whose hosts have not described them yet.
    pub needs_load: bool,
}

fn attachment_tenant_network_key(record: &AttachmentRecord) -> Option<TenantNetworkKey> {
    Some((record.tenant.clone(), record.network.clone()?))
}

impl ContainerDiscoveryIndex {
    pub fn new(host: &str, boot_id: &str, in_fabric: bool) -> Self {
        Self { host: host.into(), boot_id: boot_id.into(), in_fabric, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.containers.is_empty()
    }

    pub fn hosts(&self) -> BTreeSet<&String> {
        self.containers.keys().map(|(host, _)| host).collect()
    }

    /// Returns whether an attachment's network has a discovery client. A client that left within
    /// the grace period still counts, because it may be a proxy that is being replaced.
    pub fn network_has_discovery_client(&self, record: &AttachmentRecord, now: Instant) -> bool {
        attachment_tenant_network_key(record)
            .and_then(|network| self.client_networks.get(&network))
            .is_some_and(|presence| presence.has_client_or_is_in_grace_period(now))
    }

    /// Returns the time until the next grace period ends for a network that has lost its last
    /// client.
    pub fn time_until_next_grace_period_ends(&self, now: Instant) -> Option<Duration> {
        self.client_networks
            .values()
            .filter_map(|presence| presence.grace_period_end_time()?.checked_duration_since(now))
            .min()
    }

    pub fn client_view_mut(&mut self, short_id: &str) -> Option<&mut DiscoveryClientView> {
        self.views.get_mut(short_id)
    }

    /// Applies a change of the attachment record at `key`. There are three cases:
    ///
    /// - `listed_record` is `Some`: the new record has a listing, which replaces the old entry.
    /// - `listed_record` is `None` and `exists` is true: the record has no listing. Its entry is
    ///   removed, and a view that waits for the listing keeps waiting.
    /// - `exists` is false: the record was deleted. Its entry is removed, and no view waits for it
    ///   any longer.
    pub fn apply_record_change(
        &mut self,
        key: &[u8],
        listed_record: Option<&AttachmentRecord>,
        exists: bool,
    ) {
        if listed_record.is_some() || !exists {
            for view in self.views.values_mut() {
                if view.awaited.remove(key).is_some() {
                    view.last_progress = Some(Instant::now());
                }
            }
        }

        let removed = self.remove(key);
        let inserted = listed_record.and_then(|record| self.insert(key, record));
        let touched = Vec::from_iter(removed.into_iter().chain(inserted));
        // A client has come, gone or changed, which may alter whole views. Any other container
        // needs only its own entry updated.
        if touched.iter().any(|container| container.is_client) {
            return self.rebuild_client_views();
        }
        for container in &touched {
            self.refresh_container_in_views(&container.key);
        }
    }

    /// Replaces the records of all hosts except those for which `keeps_host` returns true.
    /// `stored_pairs` yields the keys and values of all attachments.
    pub fn reload_records<'k, V: AsRef<[u8]>, I: Iterator<Item = (&'k [u8], V)>>(
        &mut self,
        stored_pairs: impl Fn() -> I,
        keeps_host: impl Fn(&str) -> bool,
    ) {
        let replaced = self.by_key.iter().filter(|(_, (host, _))| !keeps_host(host));
        for key in Vec::from_iter(replaced.map(|(key, _)| key.clone())) {
            self.remove(&key);
        }

        let records = stored_pairs().filter_map(|(key, value)| {
            AttachmentFilter::Listing.decode_if_matches(key, value.as_ref())
        });
        for record in records.filter(|record| !keeps_host(&record.owner.host)) {
            self.insert(&keys::attachment_key(&record.owner), &record);
        }

        self.rebuild_client_views();
        self.mark_containers_awaited_by_new_clients(stored_pairs);
        self.needs_load = false;
    }

    /// For each new discovery client, finds the attachments in its networks whose hosts have not
    /// described the container yet. The client's requests wait for those descriptions.
    fn mark_containers_awaited_by_new_clients<
        'k,
        V: AsRef<[u8]>,
        I: Iterator<Item = (&'k [u8], V)>,
    >(
        &mut self,
        stored_pairs: impl Fn() -> I,
    ) {
        for (client_id, view) in self.views.iter_mut().filter(|(_, view)| !view.is_settled) {
            let networks = view.networks.keys().map(|(_, name)| AttachmentFilter::Network(name));
            let filters = Vec::from_iter(networks.chain([AttachmentFilter::ShortId(client_id)]));

            let mut awaited = BTreeMap::new();
            for (key, value) in stored_pairs() {
                let decoded =
                    filters.iter().find_map(|filter| filter.decode_if_matches(key, value.as_ref()));
                let Some(record) = decoded else { continue };
                let needs_listing =
                    record.is_engine_container_in_network() && !record.is_unfinished();
                if needs_listing && !self.by_key.contains_key(key) {
                    awaited.insert(key.to_vec(), record.owner.host);
                }
            }
            view.awaited = awaited;
            view.last_progress = Some(Instant::now());

            // A client does not have to wait if the agent's first load finds it, and it already
            // sees other containers. The previous agent has served such a client.
            let is_first_load = !self.is_loaded;
            view.is_settled = is_first_load && view.has_other_containers(client_id);
        }
    }

    pub fn set_excluded_hosts(&mut self, hosts: BTreeSet<String>) {
        if self.excluded_hosts != hosts {
            self.excluded_hosts = hosts;
            self.refresh_all_views();
        }
    }

    /// Returns the view of discovery client `short_id`, and marks it as complete. If the view may
    /// still lack containers, returns the reason instead.
    ///
    /// Once the records are loaded and the client has a view, any of these makes the view complete:
    ///
    /// - It was marked as complete before.
    /// - It waits for no listing, other than from hidden hosts.
    /// - Its wait has made no progress for `MISSING_LISTING_TIMEOUT`, as when a host has no agent,
    ///   and it already shows other containers.
    pub fn try_mark_view_complete(
        &mut self,
        short_id: &str,
        now: Instant,
    ) -> Result<&mut DiscoveryClientView, String> {
        if !self.is_loaded {
            return Err("the store is unreachable".into());
        }

        let no_view = "this container is not in a netpipe network, or has not started yet";
        let view = self.views.get_mut(short_id).ok_or(no_view)?;
        // A hidden host's containers would not be shown anyway, so the view does not wait for them.
        let awaited_host = view.awaited.values().find(|host| !self.excluded_hosts.contains(*host));
        let is_stalled =
            view.last_progress.is_none_or(|last| last + MISSING_LISTING_TIMEOUT <= now);
        // Give up waiting after the timeout, but only if the client would see more than itself.
        let gives_up_waiting = is_stalled && view.has_other_containers(short_id);
        if !view.is_settled
            && !gives_up_waiting
            && let Some(host) = awaited_host
        {
            return Err(format!(
                "host `{}` has not described its containers; it needs a running agent of this \
                 release, the store, and for Podman also podman.socket",
                escape_and_truncate(host)
            ));
        }

        view.is_settled = true;
        Ok(view)
    }

    fn remove(&mut self, key: &[u8]) -> Option<TouchedContainer> {
        let container_key = self.by_key.remove(key)?;
        let entries = self.containers.get_mut(&container_key)?;
        let entry = entries.remove(key)?;
        if entries.is_empty() {
            self.containers.remove(&container_key);
        }
        Some(TouchedContainer { key: container_key, is_client: entry.listing.uses_discovery })
    }

    fn insert(&mut self, key: &[u8], record: &AttachmentRecord) -> Option<TouchedContainer> {
        let listing = record.listing.clone()?;
        let network = attachment_tenant_network_key(record)?;
        let network_name = record.network.as_ref()?.as_str();
        let engine_network = record.engine_network.as_ref();
        let name = engine_network.and_then(|membership| membership.engine_and_name());
        let link = DiscoveredNetworkEndpoint {
            name: name.map_or(network_name, |(_, name)| name).to_owned(),
            network,
            is_internal: engine_network.is_some_and(|membership| membership.internal),
            addresses: record.static_and_leased_addresses(),
            gateways: record.gateways.clone(),
            mac: record.mac,
            publish: record.publish.clone(),
        };

        let is_on_this_host = record.owner.host == self.host;
        // An attachment behind another host's router is reachable only in a fabric, which connects
        // the routers.
        let is_reachable = if is_on_this_host {
            record.boot_id == self.boot_id
        } else {
            self.in_fabric || record.router_port.is_none()
        };

        let container_key = (record.owner.host.clone(), listing.container.id.clone());
        let is_client = listing.uses_discovery;
        let entry = ListingEntry {
            is_ready: is_reachable && record.is_discoverable() && !link.addresses.is_empty(),
            is_reachable,
            is_local_client: is_client && is_on_this_host && is_reachable,
            link: Arc::new(link),
            listing,
        };

        self.by_key.insert(key.to_vec(), container_key.clone());
        let entries = self.containers.entry(container_key.clone()).or_default();
        entries.insert(key.to_vec(), entry);
        Some(TouchedContainer { key: container_key, is_client })
    }

    /// Recomputes which networks have a client, and builds the view of each client on this host.
    fn rebuild_client_views(&mut self) {
        // Go through the clients of all hosts. Each one makes its network need listings, but a view
        // is built just for those on this host.
        let mut client_networks = BTreeSet::new();
        let mut local_clients = BTreeMap::<_, Vec<_>>::new();
        let entries = self.containers.values().flat_map(BTreeMap::values);
        for entry in entries.filter(|entry| entry.listing.uses_discovery) {
            client_networks.insert(entry.link.network.clone());
            let id = entry.listing.container.id.get(..SHORT_ID_LEN);
            if entry.is_local_client
                && let Some(id) = id
            {
                local_clients.entry(id.to_owned()).or_default().push(entry);
            }
        }

        // Drop the views of clients that are gone. The other views are updated in place, and keep
        // their history.
        self.views.retain(|id, _| local_clients.contains_key(id));
        for (id, entries) in local_clients {
            let view = self.views.entry(id.clone()).or_default();
            let links = entries.iter().map(|entry| Arc::clone(&entry.link));
            let networks = BTreeMap::from_iter(links.map(|link| (link.network.clone(), link)));
            // The client is new, or its networks have changed while it was still waiting for
            // container descriptions. Reload, to find out which descriptions it must wait for.
            if !view.is_settled && networks != view.networks {
                self.needs_load = true;
            }
            view.networks = networks;
            view.client = build_visible_container(view, &id, entries.into_iter()).map(Arc::new);
        }

        self.set_networks_with_discovery_clients(client_networks);
        self.refresh_all_views();
    }

    /// Records that exactly the `current` networks have a client. A network that has just lost its
    /// last client starts its grace period.
    fn set_networks_with_discovery_clients(&mut self, current: BTreeSet<TenantNetworkKey>) {
        let now = Instant::now();
        for (network, presence) in &mut self.client_networks {
            if matches!(presence, ClientPresence::Present) && !current.contains(network) {
                *presence = ClientPresence::LeftAt(now);
                self.needs_review = true;
            }
        }
        self.client_networks.retain(|_, presence| presence.has_client_or_is_in_grace_period(now));

        for network in current {
            let is_new = self.client_networks.insert(network, ClientPresence::Present).is_none();
            if is_new {
                self.needs_review = true;
            }
        }
    }

    /// Updates every container in every view, for a change that may affect more than one container.
    fn refresh_all_views(&mut self) {
        // Also refresh the containers that clients are still shown, so that removed containers
        // disappear from their lists.
        let shown = self
            .views
            .values()
            .flat_map(|view| view.listed.iter().chain(&view.unready))
            // Skip sidecars, which are refreshed together with their main container.
            .filter(|(_, container)| container.main.is_none())
            .map(|(key, _)| key);
        let mut container_keys: BTreeSet<_> = shown.chain(self.sidecars.keys()).cloned().collect();
        if !self.views.is_empty() {
            container_keys.extend(self.containers.keys().cloned());
        }

        for container_key in container_keys {
            self.refresh_container_in_views(&container_key);
        }
    }

    fn refresh_container_in_views(&mut self, key: &HostContainerKey) {
        let sidecar_ids = self.update_sidecar_ids_of_container(key);
        let entries =
            Vec::from_iter(self.containers.get(key).into_iter().flat_map(BTreeMap::values));

        let (host, main_id) = key;
        for (client_id, view) in &mut self.views {
            // Always show a client to itself. A proxy on a drained host still serves requests, and
            // its own labels often define settings that the routes to other hosts need.
            let is_itself = *host == self.host && main_id.starts_with(client_id);
            let is_excluded = self.excluded_hosts.contains(host) && !is_itself;
            for container_id in sidecar_ids.iter().chain([main_id]) {
                let visible = if is_excluded {
                    None
                } else {
                    build_ready_or_unready_container(view, container_id, &entries)
                };
                // Passing `None` takes the container out of the view.
                view.update_container(&(host.clone(), container_id.clone()), visible);
            }
        }
    }

    /// Stores the IDs of a container's current sidecars. Returns these together with the previous
    /// ones, which must be refreshed too, so that removed sidecars disappear.
    fn update_sidecar_ids_of_container(&mut self, key: &HostContainerKey) -> BTreeSet<String> {
        let mut current = BTreeSet::new();
        for entry in self.containers.get(key).into_iter().flat_map(BTreeMap::values) {
            current.extend(
                entry.listing.sidecars.iter().map(|(description, _)| description.id.clone()),
            );
        }

        let mut previous_and_current = self.sidecars.remove(key).unwrap_or_default();
        previous_and_current.extend(current.iter().cloned());
        if !current.is_empty() {
            self.sidecars.insert(key.clone(), current);
        }
        previous_and_current
    }
}

/// Builds container `id` as the client of `view` sees it, or returns `None` if it is not visible to
/// that client.
///
/// The `entries` in which the container is ready come first. If the client shares no network with
/// those, the entries in which it is not ready are used too.
fn build_ready_or_unready_container(
    view: &DiscoveryClientView,
    id: &str,
    entries: &[&ListingEntry],
) -> Option<DiscoveredContainer> {
    for visibility in [Visibility::ReadyOnly, Visibility::AlsoUnready] {
        let visible =
            entries.iter().copied().filter(|entry| entry.is_container_visible(id, visibility));
        if let Some(container) = build_visible_container(view, id, visible) {
            return Some(container);
        }
    }
    None
}

/// Builds the container whose ID starts with `id_prefix`, as the client of `view` sees it.
///
/// Only the `entries` in the client's networks count. Returns `None` if there are none.
fn build_visible_container<'e>(
    view: &DiscoveryClientView,
    id_prefix: &str,
    entries: impl Iterator<Item = &'e ListingEntry>,
) -> Option<DiscoveredContainer> {
    let mut container = None;
    for ListingEntry { link, listing, .. } in entries {
        let Some(client_link) = view.networks.get(&link.network) else {
            continue;
        };
        let (description, health) = listing
            .container_and_sidecars()
            .find(|(description, _)| description.id.starts_with(id_prefix))?;
        // The first shared network supplies the description and health. Each shared network adds a
        // link.
        let container = container.get_or_insert_with(|| DiscoveredContainer {
            description: Arc::clone(description),
            health,
            main: Some(listing.container.id.clone()).filter(|main_id| *main_id != description.id),
            links: BTreeMap::new(),
        });
        container.links.insert(client_link.name.clone(), Arc::clone(link));
    }
    container
}
