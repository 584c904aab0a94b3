//! Collects the services that this host's containers announce by label, for publishing in a shared
//! store.
//!
//! With the label `netpipe.service=db:5432` and the address `10.1.0.5`, a container *announces* the
//! *endpoint* `db` at `10.1.0.5:5432`.
//!
//! Most containers announce nothing. So after one full scan, the engine is asked only about the
//! *candidates*: the containers that had such a label, and those that have started since. While an
//! engine is down, its containers may keep running, so an endpoint stays as long as its address is
//! in a live network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use super::AgentSharedResources;
use super::heartbeat::AnnouncedServiceAddresses;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AnnouncedPort, ParsedServiceLabel, Target};

/// How often to recheck which announced containers are still alive while their engine is down.
const ENGINE_DOWN_POLL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct AnnouncedEndpointsByEngine {
    /// For each engine, the IDs of the containers that announce an address or have just started. An
    /// engine without an entry is scanned in full.
    pub(super) candidates: Mutex<BTreeMap<PathBuf, Vec<String>>>,
    /// The services that each engine's containers announced at its last scan.
    services_by_engine: Mutex<BTreeMap<PathBuf, AnnouncedServiceAddresses>>,
}

impl AnnouncedEndpointsByEngine {
    pub(super) fn all_services(&self) -> AnnouncedServiceAddresses {
        let services_by_engine = lock_ignoring_poison(&self.services_by_engine);
        services_by_engine.values().flatten().cloned().collect()
    }

    /// Includes container `id` in the engine's next scan. Does nothing if that scan is a full scan.
    pub fn include_container_in_next_scan(&self, socket: &Path, id: &str) {
        if let Some(ids) = lock_ignoring_poison(&self.candidates).get_mut(socket) {
            ids.push(id.into());
        }
    }

    /// Returns the services that the engine's running containers announce by label. Queries only
    /// the containers in `candidates`, or all if the engine has no entry there. Remembers for the
    /// next scan the containers whose service label has a port.
    fn rescan_engine_for_service_labels(
        &self,
        ctx: &Context,
        socket: &Path,
    ) -> Result<AnnouncedServiceAddresses> {
        let mut engine = ctx.connect_engine()?;
        let mut services = AnnouncedServiceAddresses::new();

        let listed = match self.take_containers_due_for_scan(socket) {
            ScanScope::AllContainers => engine.list_containers(&[], &ctx.interrupt),
            ScanScope::Only(ids) if ids.is_empty() => return Ok(services),
            ScanScope::Only(ids) => {
                let ids = Vec::from_iter(ids.iter().map(String::as_str));
                engine.list_containers(&[("id", &ids)], &ctx.interrupt)
            }
        };

        // Keep only the containers whose service label has a port. If the query failed, forget all
        // candidates, so that each engine is scanned in full next time.
        let mut containers =
            listed.inspect_err(|_| lock_ignoring_poison(&self.candidates).clear())?;
        let has_port = |label: &String| label.contains(':');
        containers.retain(|container| {
            container.labels.get(ParsedServiceLabel::LABEL_KEY).is_some_and(has_port)
        });
        for container in &containers {
            self.include_container_in_next_scan(socket, &container.id);
        }

        let ids_and_names =
            containers.iter().flat_map(|container| [&*container.id, &*container.name]);
        let filters = Vec::from_iter(ids_and_names.map(AttachmentFilter::AnyId));
        let mut records = ctx.registry()?.find_attachments(&filters)?;
        // A container of another engine may have the same name, so drop that engine's records.
        records.retain(|record| {
            record.engine.as_ref().is_none_or(|record_engine| engine.is_at_socket(record_engine))
        });

        for container in containers.iter_mut().filter(|container| container.state == "running") {
            engine.remove_image_labels(&mut container.labels, &ctx.interrupt)?;
            services.extend(endpoints_announced_by_label(container, &records));
        }
        Ok(services)
    }

    /// Returns which containers this scan covers, and starts an empty list for the next scan.
    fn take_containers_due_for_scan(&self, socket: &Path) -> ScanScope {
        let previous = lock_ignoring_poison(&self.candidates).insert(socket.into(), Vec::new());
        previous.map_or(ScanScope::AllContainers, ScanScope::Only)
    }
}

enum ScanScope {
    AllContainers,
    Only(Vec<String>),
}

/// Scans the engine at `socket`. Returns `None` if that engine is down.
fn rescan_if_engine_is_up(
    shared: &AgentSharedResources,
    ctx: &Context,
    socket: &Path,
) -> Result<Option<AnnouncedServiceAddresses>> {
    if !shared.check_engine_usable_or_queue_probe(socket) {
        return Ok(None);
    }
    match shared.memory.services.rescan_engine_for_service_labels(ctx, socket) {
        Err(error) if error.kind() == ErrorKind::Unreachable => Ok(None),
        result => result.map(Some),
    }
}

/// Lists the services of an engine's containers, and queues their publication if they have changed.
pub(super) fn rescan_engine_and_queue_publish(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    let ctx = shared.open_read_context(Some(socket))?;
    if !ctx.records.is_shared() {
        return Ok(WorkOutcome::Done);
    }

    let memory = &shared.memory.services;
    let previous_services = lock_ignoring_poison(&memory.services_by_engine).get(socket).cloned();
    let previous_services = previous_services.unwrap_or_default();
    let mut outcome = WorkOutcome::Done;
    let current_services = match rescan_if_engine_is_up(shared, &ctx, socket)? {
        Some(services) => services,
        None if previous_services.is_empty() => return Ok(WorkOutcome::Done),
        None => {
            outcome = WorkOutcome::Again(ENGINE_DOWN_POLL_INTERVAL);
            services_with_live_netns(&ctx, &previous_services)?
        }
    };

    if current_services != previous_services {
        lock_ignoring_poison(&memory.services_by_engine).insert(socket.into(), current_services);
        shared.inbox.add(WorkKey::Presence, Duration::ZERO);
    }
    Ok(outcome)
}

/// Returns the `previous` services whose address is still in a live network namespace. Used while
/// an engine is down, because its containers may keep running.
fn services_with_live_netns(
    ctx: &Context,
    previous: &AnnouncedServiceAddresses,
) -> Result<AnnouncedServiceAddresses> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| ctx.find_netns_path_by_cookie(record.netns_cookie).is_some());
    let addresses = records.iter().flat_map(AttachmentRecord::static_and_leased_addresses);
    let addresses: BTreeSet<_> = addresses.map(|address| address.ip()).collect();

    let remaining = previous.iter().filter(|(_, endpoint)| addresses.contains(&endpoint.ip()));
    Ok(remaining.cloned().collect())
}

/// Returns the services that a container's label announces, each at the container's first address.
/// An IPv4 address is preferred.
fn endpoints_announced_by_label(
    container: &ListedContainer,
    records: &[AttachmentRecord],
) -> AnnouncedServiceAddresses {
    let target = Target::Container(container.name.clone());
    let is_active_attachment = |record: &&AttachmentRecord| {
        let is_same_container =
            record.container.as_ref() == Some(&container.id) || record.owner.target == target;
        is_same_container && !record.is_unfinished()
    };
    let ips: Vec<_> = records
        .iter()
        .filter(is_active_attachment)
        .flat_map(AttachmentRecord::static_and_leased_addresses)
        .map(|address| address.ip())
        .collect();
    let Some(&address) = ips.iter().find(|ip| ip.is_ipv4()).or(ips.first()) else {
        return AnnouncedServiceAddresses::new();
    };
    let Some(label) = container.labels.get(ParsedServiceLabel::LABEL_KEY) else {
        return AnnouncedServiceAddresses::new();
    };

    let services = label.parse::<ParsedServiceLabel>().map(|label| label.announced);
    // An invalid label announces nothing. `find_ineffective_label_warnings` reports it to the user.
    let services = services.unwrap_or_default();
    let at_address = |AnnouncedPort { name, port }| (name, SocketAddr::new(address, port));
    services.into_iter().map(at_address).collect()
}
