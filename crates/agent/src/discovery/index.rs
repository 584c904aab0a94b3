//! An in-memory index of the discovery listings of all hosts, with a view for each client on this
//! host. It does no I/O.
//!
//! A listing is the description of a container that its attachment record holds. A client is a
//! container that uses the discovery API, and its view is the set of containers that it sees: those
//! in its own networks. A host writes listings only once a network has a client, so a new view may
//! have to wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::view::{
    DiscoveredContainer, DiscoveredLink, DiscoveryClientView, HostContainerKey, TenantNetworkKey,
};
use crate::inbox::REMOVED_CONTAINER_GRACE;
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_registry::discovery_listing::ContainerDiscoveryRecord;
use netpipe_registry::keys;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, escape_and_truncate};

/// How long a new discovery client waits for hosts to describe the next container that it should
/// see. The wait is limited because a host without an agent, or with an earlier release, never
/// describes its containers.
pub const MISSING_LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// An attachment whose record describes its container for the discovery API.
#[derive(Debug)]
struct ListingEntry {
    link: Arc<DiscoveredLink>,
    listing: ContainerDiscoveryRecord,
    /// Whether the attachment can take connections, according to its record.
    is_ready: bool,
    /// Whether this host's clients can reach the attachment: it is from this host's current boot,
    /// or on another host that this host has a path to.
    is_reachable: bool,
    /// Whether the container is a discovery client on this host, in the current boot.
    is_local_client: bool,
}

impl ListingEntry {
    /// Returns whether container `id` is shown to clients. Unless `ready_only` is set, a starting
    /// or unhealthy container is shown too, but only if it has a health check that reveals its
    /// state. Without one, a client that lists all containers, as Traefik does, would take it for
    /// ready.
    fn is_container_visible(&self, id: &str, ready_only: bool) -> bool {
        let mut matching = self
            .listing
            .container_and_sidecars()
            .filter(|(description, _)| description.id == id);
        matching.any(|(description, health)| match health {
            BackendHealth::Healthy => self.is_ready && !description.is_too_large,
            BackendHealth::Starting | BackendHealth::Unhealthy if !ready_only => {
                self.is_reachable && description.has_check
            }
            _ => false,
        })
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
    /// The networks that have a discovery client, or recently had one. The value is `None` while
    /// the network has a client, and otherwise the time when its last client left.
    client_networks: BTreeMap<TenantNetworkKey, Option<Instant>>,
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
        Self {
            host: host.into(),
            boot_id: boot_id.into(),
            in_fabric,
            ..Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.containers.is_empty()
    }

    pub fn hosts(&self) -> BTreeSet<&String> {
        self.containers.keys().map(|(host, _)| host).collect()
    }

    /// Returns whether an attachment's network has a discovery client. A client that left within
    /// the grace period still counts, because it may be a proxy that is being replaced.
    pub fn network_has_client(&self, record: &AttachmentRecord, now: Instant) -> bool {
        let entry = attachment_tenant_network_key(record)
            .and_then(|network| self.client_networks.get(&network));
        entry.is_some_and(|left_at| {
            left_at.is_none_or(|left_at| now < left_at + REMOVED_CONTAINER_GRACE)
        })
    }

    /// Returns the time until the next grace period ends for a network that has lost its last
    /// client.
    pub fn time_until_network_expiry(&self, now: Instant) -> Option<Duration> {
        self.client_networks
            .values()
            .flatten()
            .filter_map(|left_at| (*left_at + REMOVED_CONTAINER_GRACE).checked_duration_since(now))
            .min()
    }

    pub fn client_view_mut(&mut self, short_id: &str) -> Option<&mut DiscoveryClientView> {
        self.views.get_mut(short_id)
    }

    /// Applies a change of the attachment record at `key`. `listed` is the new record if it has an
    /// entry for the discovery API. `exists` is false if the record was deleted.
    pub fn apply_record_change(
        &mut self,
        key: &[u8],
        listed: Option<&AttachmentRecord>,
        exists: bool,
    ) {
        // Stop clients from waiting for this attachment's discovery entry, if the entry has arrived
        // or the record was deleted.
        if listed.is_some() || !exists {
            for view in self.views.values_mut() {
                if view.awaited.remove(key).is_some() {
                    view.last_progress = Some(Instant::now());
                }
            }
        }

        let removed = self.remove(key);
        let inserted = listed.and_then(|record| self.insert(key, record));
        let changed = Vec::from_iter(removed.into_iter().chain(inserted));
        if changed.iter().any(|(_, is_client)| *is_client) {
            return self.rebuild_client_views();
        }
        for (id, _) in &changed {
            self.refresh_container_in_views(id);
        }
    }

    /// Replaces the records of all hosts except those for which `keeps` returns true. `pairs`
    /// yields the keys and values of all attachments.
    pub fn reload_records<'k, V: AsRef<[u8]>, I: Iterator<Item = (&'k [u8], V)>>(
        &mut self,
        pairs: impl Fn() -> I,
        keeps: impl Fn(&str) -> bool,
    ) {
        let replaced = self.by_key.iter().filter(|(_, (host, _))| !keeps(host));
        for key in Vec::from_iter(replaced.map(|(key, _)| key.clone())) {
            self.remove(&key);
        }

        let records = pairs().filter_map(|(key, value)| {
            AttachmentFilter::Listing.decode_if_matches(key, value.as_ref())
        });
        for record in records.filter(|record| !keeps(&record.owner.host)) {
            self.insert(&keys::attachment_key(&record.owner), &record);
        }

        self.rebuild_client_views();

        // For each client whose container list is not complete yet, find the attachments in its
        // networks that still lack a discovery entry. The client's requests wait for those entries.
        for (id, view) in self.views.iter_mut().filter(|(_, view)| !view.is_settled) {
            let networks = view
                .networks
                .keys()
                .map(|(_, name)| AttachmentFilter::Network(name));
            let filters = Vec::from_iter(networks.chain([AttachmentFilter::ShortId(id)]));
            let missing_listing = |(key, value): (&[u8], V)| {
                let record = filters
                    .iter()
                    .find_map(|filter| filter.decode_if_matches(key, value.as_ref()))?;
                let needs_listing = record.is_discovery_candidate() && !record.is_unfinished();
                (needs_listing && !self.by_key.contains_key(key))
                    .then(|| (key.into(), record.owner.host))
            };

            view.awaited = pairs().filter_map(missing_listing).collect();
            view.last_progress = Some(Instant::now());
            // After an agent restart, do not make the client wait if it already sees other
            // containers: the previous agent already served this client.
            view.is_settled = !self.is_loaded && view.has_other_containers(id);
        }
        self.needs_load = false;
    }

    pub fn set_excluded_hosts(&mut self, hosts: BTreeSet<String>) {
        if self.excluded_hosts != hosts {
            self.excluded_hosts = hosts;
            self.refresh_all_views();
        }
    }

    /// Returns the containers that discovery client `short_id` sees, and marks that view as
    /// complete. If the view may still lack containers, returns the reason instead.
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
        let awaited_host = view
            .awaited
            .values()
            .find(|host| !self.excluded_hosts.contains(*host));
        let is_stalled = view
            .last_progress
            .is_none_or(|last| last + MISSING_LISTING_TIMEOUT <= now);
        // Give up waiting after the timeout, but only if the client would see more than itself.
        let must_wait = !(view.is_settled || (is_stalled && view.has_other_containers(short_id)));
        if must_wait && let Some(host) = awaited_host {
            return Err(format!(
                "host `{}` has not described its containers; it needs a running agent of this \
                 release, the store, and for Podman also podman.socket",
                escape_and_truncate(host)
            ));
        }

        view.is_settled = true;
        Ok(view)
    }

    /// Removes the entry at `key`. Returns its container, and whether that container is a discovery
    /// client.
    fn remove(&mut self, key: &[u8]) -> Option<(HostContainerKey, bool)> {
        let id = self.by_key.remove(key)?;
        let entries = self.containers.get_mut(&id)?;
        let entry = entries.remove(key)?;
        if entries.is_empty() {
            self.containers.remove(&id);
        }
        Some((id, entry.listing.uses_discovery))
    }

    /// Adds `record` to the index, if it has an entry for the discovery API. Returns its container,
    /// and whether that container is a discovery client.
    fn insert(
        &mut self,
        key: &[u8],
        record: &AttachmentRecord,
    ) -> Option<(HostContainerKey, bool)> {
        let listing = record.listing.clone()?;
        let network = attachment_tenant_network_key(record)?;
        let network_name = record.network.as_ref()?.as_str();
        let engine_network = record.engine_network.as_ref();
        let name = engine_network.and_then(|membership| membership.engine_and_name());
        let link = DiscoveredLink {
            name: name.map_or(network_name, |(_, name)| name).to_owned(),
            network,
            is_internal: engine_network.is_some_and(|membership| membership.internal),
            addresses: record.static_and_leased_addresses(),
            gateways: record.gateways.clone(),
            mac: record.mac,
            publish: record.publish.clone(),
        };

        let is_own = record.owner.host == self.host;
        // An attachment behind another host's router is reachable only in a fabric, which connects
        // the routers.
        let is_reachable = if is_own {
            record.boot_id == self.boot_id
        } else {
            self.in_fabric || record.router_port.is_none()
        };

        let id = (record.owner.host.clone(), listing.container.id.clone());
        let is_client = listing.uses_discovery;
        let entry = ListingEntry {
            is_ready: is_reachable && record.is_discoverable() && !link.addresses.is_empty(),
            is_reachable,
            is_local_client: is_client && is_own && is_reachable,
            link: Arc::new(link),
            listing,
        };

        self.by_key.insert(key.to_vec(), id.clone());
        let entries = self.containers.entry(id.clone()).or_default();
        entries.insert(key.to_vec(), entry);
        Some((id, is_client))
    }

    /// Recomputes which networks have a client, and builds the view of each client on this host.
    fn rebuild_client_views(&mut self) {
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

        self.views.retain(|id, _| local_clients.contains_key(id));
        for (id, entries) in local_clients {
            let view = self.views.entry(id.clone()).or_default();
            let links = entries.iter().map(|entry| Arc::clone(&entry.link));
            let networks = BTreeMap::from_iter(links.map(|link| (link.network.clone(), link)));
            if !view.is_settled && networks != view.networks {
                self.needs_load = true;
            }
            view.networks = networks;
            view.client = build_visible_container(view, &id, entries.into_iter()).map(Arc::new);
        }

        self.update_client_networks(client_networks);
        self.refresh_all_views();
    }

    /// Records that exactly the `current` networks have a client. A network that has just lost its
    /// last client starts its grace period.
    fn update_client_networks(&mut self, current: BTreeSet<TenantNetworkKey>) {
        let now = Instant::now();
        for (network, left_at) in &mut self.client_networks {
            if left_at.is_none() && !current.contains(network) {
                *left_at = Some(now);
                self.needs_review = true;
            }
        }
        self.client_networks.retain(|_, left_at| {
            left_at.is_none_or(|left_at| now < left_at + REMOVED_CONTAINER_GRACE)
        });

        for network in current {
            let is_new = self.client_networks.insert(network, None).is_none();
            if is_new {
                self.needs_review = true;
            }
        }
    }

    fn refresh_all_views(&mut self) {
        // Also refresh the containers that clients are still shown, so that removed containers
        // disappear from their lists.
        let shown = self
            .views
            .values()
            .flat_map(|view| view.listed.iter().chain(&view.unready))
            .filter(|(_, container)| container.main.is_none())
            .map(|(key, _)| key);
        let mut ids: BTreeSet<_> = shown.chain(self.sidecars.keys()).cloned().collect();
        if !self.views.is_empty() {
            ids.extend(self.containers.keys().cloned());
        }

        for id in ids {
            self.refresh_container_in_views(&id);
        }
    }

    /// Updates one container and its sidecars in all views.
    fn refresh_container_in_views(&mut self, id: &HostContainerKey) {
        let container_entries = self.containers.get(id);
        let entries = || container_entries.into_iter().flat_map(BTreeMap::values);
        // Refresh the previous sidecars too, so that removed ones disappear.
        let sidecars = entries().flat_map(|entry| &entry.listing.sidecars);
        let current_sidecars =
            BTreeSet::from_iter(sidecars.map(|(description, _)| description.id.clone()));
        let sidecars = &self.sidecars.remove(id).unwrap_or_default() | &current_sidecars;
        if !current_sidecars.is_empty() {
            self.sidecars.insert(id.clone(), current_sidecars);
        }

        let (host, main_id) = id;
        for (client_id, view) in &mut self.views {
            // Always show a client to itself. A proxy on a drained host still serves requests, and
            // its own labels often define settings that the routes to other hosts need.
            let is_itself = *host == self.host && main_id.starts_with(client_id);
            let is_excluded = self.excluded_hosts.contains(host) && !is_itself;
            for container_id in sidecars.iter().chain([main_id]) {
                let visible_entries = |ready_only| {
                    entries().filter(move |entry| {
                        entry.is_container_visible(container_id, ready_only) && !is_excluded
                    })
                };
                let visible = build_visible_container(view, container_id, visible_entries(true))
                    .or_else(|| {
                        build_visible_container(view, container_id, visible_entries(false))
                    });
                view.update_container(&(host.clone(), container_id.clone()), visible);
            }
        }
    }
}

/// Builds the container whose ID starts with `id`, as the client of `view` sees it. Uses only the
/// `entries` that are in the client's networks.
fn build_visible_container<'e>(
    view: &DiscoveryClientView,
    id: &str,
    entries: impl Iterator<Item = &'e ListingEntry>,
) -> Option<DiscoveredContainer> {
    let mut container = None;
    for ListingEntry { link, listing, .. } in entries {
        let Some(client_link) = view.networks.get(&link.network) else {
            continue;
        };
        let (description, health) = listing
            .container_and_sidecars()
            .find(|(description, _)| description.id.starts_with(id))?;
        let container = container.get_or_insert_with(|| DiscoveredContainer {
            description: Arc::clone(description),
            health,
            main: Some(listing.container.id.clone()).filter(|main_id| *main_id != description.id),
            links: BTreeMap::new(),
        });
        container
            .links
            .insert(client_link.name.clone(), Arc::clone(link));
    }
    container
}
