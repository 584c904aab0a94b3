//! The listings of all hosts, and the view of each asker on this one. It does no I/O.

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

/// How long a new asker waits for the next of the descriptions that are missing. A host without an agent, or with
/// an earlier release, never writes them.
pub const MISSING_LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// An attachment that has a listing.
#[derive(Debug)]
struct ListingEntry {
    link: Arc<DiscoveredLink>,
    listing: ContainerDiscoveryRecord,
    /// As far as the record tells.
    is_ready: bool,
    is_reachable: bool,
    /// Whether it is an asker of this host, in this boot.
    asks_here: bool,
}

impl ListingEntry {
    /// Traefik asks for all containers. So one that is not ready is shown only if its health check tells that.
    fn is_container_visible(&self, id: &str, ready: bool) -> bool {
        let mut all = self
            .listing
            .container_and_sidecars()
            .filter(|it| it.0.id == id);
        all.any(|(about, health)| match health {
            BackendHealth::Healthy => self.is_ready && !about.is_too_large,
            BackendHealth::Starting | BackendHealth::Unhealthy if !ready => {
                self.is_reachable && about.has_check
            }
            _ => false,
        })
    }
}

#[derive(Debug, Default)]
pub struct ContainerDiscoveryIndex {
    pub host: String,
    boot: String,
    pub in_fabric: bool,
    /// Whether the records of the other hosts have been read, from the store or from the disk.
    pub is_loaded: bool,
    /// The entries of each container, by the keys of their records.
    containers: BTreeMap<HostContainerKey, BTreeMap<Vec<u8>, ListingEntry>>,
    by_key: BTreeMap<Vec<u8>, HostContainerKey>,
    /// The ids of the sidecars that the views may show with each container.
    sidecars: BTreeMap<HostContainerKey, BTreeSet<String>>,
    /// The hosts that are drained or dead.
    out: BTreeSet<String>,
    /// The networks that have an asker, and those that had one until some moment.
    asked: BTreeMap<TenantNetworkKey, Option<Instant>>,
    /// Whether this host's listings have to follow a change of `asked`.
    pub needs_review: bool,
    /// By the short ids of the askers.
    views: BTreeMap<String, DiscoveryClientView>,
    /// Whether only [`Self::reload_records`] can tell what a new view has to wait for.
    pub needs_load: bool,
}

fn attachment_tenant_network_key(record: &AttachmentRecord) -> Option<TenantNetworkKey> {
    Some((record.tenant.clone(), record.network.clone()?))
}

impl ContainerDiscoveryIndex {
    pub fn new(host: &str, boot: &str, in_fabric: bool) -> Self {
        Self {
            host: host.into(),
            boot: boot.into(),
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

    /// Whether an attachment's network has an asker. A proxy that is being replaced still counts.
    pub fn network_has_client(&self, record: &AttachmentRecord, now: Instant) -> bool {
        let asked = attachment_tenant_network_key(record).and_then(|it| self.asked.get(&it));
        asked.is_some_and(|until| until.is_none_or(|until| now < until + REMOVED_CONTAINER_GRACE))
    }

    /// The time after which a network that has lost its askers no longer counts.
    pub fn time_until_network_expiry(&self, now: Instant) -> Option<Duration> {
        let ends = self
            .asked
            .values()
            .flatten()
            .map(|it| *it + REMOVED_CONTAINER_GRACE);
        ends.filter_map(|it| it.checked_duration_since(now)).min()
    }

    pub fn client_view_mut(&mut self, short_id: &str) -> Option<&mut DiscoveryClientView> {
        self.views.get_mut(short_id)
    }

    /// Takes in the change of a record. `listed` is that record if it has a listing.
    pub fn apply_record_change(
        &mut self,
        key: &[u8],
        listed: Option<&AttachmentRecord>,
        exists: bool,
    ) {
        for view in self.views.values_mut() {
            if (listed.is_some() || !exists) && view.awaited.remove(key).is_some() {
                view.progress = Some(Instant::now());
            }
        }
        let before = self.remove(key);
        let now = listed.and_then(|record| self.insert(key, record));
        let changed = Vec::from_iter(before.into_iter().chain(now));
        if changed.iter().any(|(_, asks)| *asks) {
            return self.rebuild_client_views();
        }
        for (id, _) in &changed {
            self.refresh_container_in_views(id);
        }
    }

    /// Replaces the records of all hosts, except of those that `keeps` names. `pairs` gives all attachments.
    pub fn reload_records<'k, V: AsRef<[u8]>, I: Iterator<Item = (&'k [u8], V)>>(
        &mut self,
        pairs: impl Fn() -> I,
        keeps: impl Fn(&str) -> bool,
    ) {
        let gone = self.by_key.iter().filter(|(_, (host, _))| !keeps(host));
        for key in Vec::from_iter(gone.map(|(key, _)| key.clone())) {
            self.remove(&key);
        }
        let records = pairs().filter_map(|(key, value)| {
            AttachmentFilter::Listing.decode_if_matches(key, value.as_ref())
        });
        for record in records.filter(|it| !keeps(&it.owner.host)) {
            self.insert(&keys::attachment_key(&record.owner), &record);
        }
        self.rebuild_client_views();
        for (id, view) in self.views.iter_mut().filter(|(_, it)| !it.is_settled) {
            let networks = view
                .networks
                .keys()
                .map(|(_, name)| AttachmentFilter::Network(name));
            let wanted = Vec::from_iter(networks.chain([AttachmentFilter::ShortId(id)]));
            let undescribed = |(key, value): (&[u8], V)| {
                let record = wanted
                    .iter()
                    .find_map(|it| it.decode_if_matches(key, value.as_ref()))?;
                let is_due = record.is_discovery_candidate() && !record.is_unfinished();
                (is_due && !self.by_key.contains_key(key)).then(|| (key.into(), record.owner.host))
            };
            view.awaited = pairs().filter_map(undescribed).collect();
            view.progress = Some(Instant::now());
            // The former agent has answered this asker, whatever containers are starting now.
            view.is_settled = !self.is_loaded && view.has_other_containers(id);
        }
        self.needs_load = false;
    }

    pub fn set_excluded_hosts(&mut self, hosts: BTreeSet<String>) {
        if std::mem::replace(&mut self.out, hosts) != self.out {
            self.refresh_all_views();
        }
    }

    /// The view of an asker, or else why that may still lack containers.
    pub fn try_mark_view_complete(
        &mut self,
        short_id: &str,
        now: Instant,
    ) -> Result<&mut DiscoveryClientView, String> {
        if !self.is_loaded {
            return Err("the store is unreachable".into());
        }
        let no_view = "this container is in no network of netpipe's, or has not started yet";
        let view = self.views.get_mut(short_id).ok_or(no_view)?;
        let awaited = view.awaited.values().find(|it| !self.out.contains(*it));
        let has_others = || view.has_other_containers(short_id);
        let is_stalled = view
            .progress
            .is_none_or(|last| last + MISSING_LISTING_TIMEOUT <= now);
        if let Some(host) = awaited.filter(|_| !(view.is_settled || is_stalled && has_others())) {
            return Err(format!(
                "host `{}` has not described its containers; it needs a running agent of this release, the store, and \
                 for Podman also podman.socket",
                escape_and_truncate(host)
            ));
        }
        view.is_settled = true;
        Ok(view)
    }

    /// Returns the entry's container, and whether that is an asker.
    fn remove(&mut self, key: &[u8]) -> Option<(HostContainerKey, bool)> {
        let id = self.by_key.remove(key)?;
        let entries = self.containers.get_mut(&id)?;
        let entry = entries.remove(key)?;
        if entries.is_empty() {
            self.containers.remove(&id);
        }
        Some((id, entry.listing.asks))
    }

    fn insert(
        &mut self,
        key: &[u8],
        record: &AttachmentRecord,
    ) -> Option<(HostContainerKey, bool)> {
        let listing = record.listing.clone()?;
        let network = attachment_tenant_network_key(record)?;
        let engines = record.engine_network.as_ref();
        let name = engines.and_then(|it| it.engine_and_name());
        let link = DiscoveredLink {
            name: name.map_or(network.1.as_str(), |(_, name)| name).to_owned(),
            network,
            is_internal: engines.is_some_and(|it| it.internal),
            addresses: record.static_and_leased_addresses(),
            gateways: record.gateways.clone(),
            mac: record.mac,
            publish: record.publish.clone(),
        };
        let is_own = record.owner.host == self.host;
        // Only a fabric connects the routers of different hosts.
        let is_reachable = if is_own {
            record.boot_id == self.boot
        } else {
            self.in_fabric || record.router_port.is_none()
        };
        let id = (record.owner.host.clone(), listing.container.id.clone());
        let asks = listing.asks;
        let entry = ListingEntry {
            is_ready: is_reachable && record.is_discoverable() && !link.addresses.is_empty(),
            is_reachable,
            asks_here: asks && is_own && is_reachable,
            link: Arc::new(link),
            listing,
        };
        self.by_key.insert(key.to_vec(), id.clone());
        let entries = self.containers.entry(id.clone()).or_default();
        entries.insert(key.to_vec(), entry);
        Some((id, asks))
    }

    /// Finds the networks that have an asker, and gives each asker of this host its view.
    fn rebuild_client_views(&mut self) {
        let mut asked = BTreeSet::new();
        let mut here = BTreeMap::<_, Vec<_>>::new();
        let entries = self.containers.values().flat_map(BTreeMap::values);
        for entry in entries.filter(|it| it.listing.asks) {
            asked.insert(entry.link.network.clone());
            let id = entry.listing.container.id.get(..SHORT_ID_LEN);
            if let Some(id) = id.filter(|_| entry.asks_here) {
                here.entry(id.to_owned()).or_default().push(entry);
            }
        }
        self.views.retain(|id, _| here.contains_key(id));
        for (id, entries) in here {
            let view = self.views.entry(id.clone()).or_default();
            let links = entries.iter().map(|it| Arc::clone(&it.link));
            let networks = BTreeMap::from_iter(links.map(|it| (it.network.clone(), it)));
            self.needs_load |= !view.is_settled && networks != view.networks;
            view.networks = networks;
            view.own = build_visible_container(view, &id, entries.into_iter()).map(Arc::new);
        }
        let now = Instant::now();
        self.asked.retain(|network, until| {
            if until.is_none() && !asked.contains(network) {
                *until = Some(now);
                self.needs_review = true;
            }
            until.is_none_or(|until| now < until + REMOVED_CONTAINER_GRACE)
        });
        for network in asked {
            self.needs_review |= self.asked.insert(network, None).is_none();
        }
        self.refresh_all_views();
    }

    fn refresh_all_views(&mut self) {
        let views = self.views.values();
        let shown = views.flat_map(|view| view.listed.iter().chain(&view.unready));
        let mains = shown.filter(|it| it.1.main.is_none()).map(|it| it.0);
        let known = self.containers.keys().filter(|_| !self.views.is_empty());
        for id in BTreeSet::from_iter(mains.chain(known).chain(self.sidecars.keys()).cloned()) {
            self.refresh_container_in_views(&id);
        }
    }

    /// Brings all views to the entries of one container, with its sidecars.
    fn refresh_container_in_views(&mut self, id: &HostContainerKey) {
        let own = self.containers.get(id);
        let entries = || own.into_iter().flat_map(BTreeMap::values);
        let sidecars = entries().flat_map(|it| &it.listing.sidecars);
        let now = BTreeSet::from_iter(sidecars.map(|(about, _)| about.id.clone()));
        let sidecars = &self.sidecars.remove(id).unwrap_or_default() | &now;
        self.sidecars
            .extend((!now.is_empty()).then(|| (id.clone(), now)));
        for (asker, view) in &mut self.views {
            // A drained proxy still serves, and its own labels often define what the routes of other hosts need.
            let is_itself = id.0 == self.host && id.1.starts_with(asker);
            let is_out = self.out.contains(&id.0) && !is_itself;
            for one in sidecars.iter().chain([&id.1]) {
                let shown = |ready| {
                    entries().filter(move |it| it.is_container_visible(one, ready) && !is_out)
                };
                let now = build_visible_container(view, one, shown(true))
                    .or_else(|| build_visible_container(view, one, shown(false)));
                view.update_container(&(id.0.clone(), one.clone()), now);
            }
        }
    }
}

/// The container whose id begins with `id`, with those of these entries that are in the networks of a view.
fn build_visible_container<'e>(
    view: &DiscoveryClientView,
    id: &str,
    entries: impl Iterator<Item = &'e ListingEntry>,
) -> Option<DiscoveredContainer> {
    let mut container = None;
    for ListingEntry { link, listing, .. } in entries {
        let Some(own) = view.networks.get(&link.network) else {
            continue;
        };
        let (about, health) = listing
            .container_and_sidecars()
            .find(|it| it.0.id.starts_with(id))?;
        let container = container.get_or_insert_with(|| DiscoveredContainer {
            about: Arc::clone(about),
            health,
            main: Some(listing.container.id.clone()).filter(|it| *it != about.id),
            links: BTreeMap::new(),
        });
        container.links.insert(own.name.clone(), Arc::clone(link));
    }
    container
}
