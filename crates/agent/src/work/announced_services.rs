//! Collects the services that this host's containers announce by label, for publishing in a shared
//! store.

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
    pub fn add_candidate_container(&self, socket: &Path, id: &str) {
        if let Some(ids) = lock_ignoring_poison(&self.candidates).get_mut(socket) {
            ids.push(id.into());
        }
    }

    /// Returns the services that the engine's running containers announce by label. Queries only
    /// the containers in `candidates`, or all if the engine has no entry there. Remembers for the
    /// next scan the containers whose service label has a port.
    fn rescan_engine(&self, ctx: &Context, socket: &Path) -> Result<AnnouncedServiceAddresses> {
        let mut engine = ctx.connect_engine()?;
        let mut services = AnnouncedServiceAddresses::new();

        let candidates = lock_ignoring_poison(&self.candidates).insert(socket.into(), Vec::new());
        let ids = Vec::from_iter(candidates.iter().flatten().map(String::as_str));
        let listed = match candidates {
            None => engine.list_containers(&[], &ctx.interrupt),
            Some(_) if ids.is_empty() => return Ok(services),
            Some(_) => engine.list_containers(&[("id", &ids)], &ctx.interrupt),
        };

        // Keep only the containers whose service label has a port. If the query failed, forget all
        // candidates, so that each engine is scanned in full next time.
        let mut containers =
            listed.inspect_err(|_| lock_ignoring_poison(&self.candidates).clear())?;
        let has_port = |label: &String| label.contains(':');
        containers.retain(|container| {
            container
                .labels
                .get(ParsedServiceLabel::LABEL_KEY)
                .is_some_and(has_port)
        });
        for container in &containers {
            self.add_candidate_container(socket, &container.id);
        }

        let names = containers
            .iter()
            .flat_map(|container| [&*container.id, &*container.name]);
        let filters = Vec::from_iter(names.map(AttachmentFilter::AnyId));
        let mut records = ctx.registry()?.find_attachments(&filters)?;
        records.retain(|record| {
            record
                .engine
                .as_ref()
                .is_none_or(|record_engine| engine.is_at_socket(record_engine))
        });

        for container in containers
            .iter_mut()
            .filter(|container| container.state == "running")
        {
            engine.remove_image_labels(&mut container.labels, &ctx.interrupt)?;
            services.extend(endpoints_announced_by_label(container, &records));
        }
        Ok(services)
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
    let previous_services = lock_ignoring_poison(&memory.services_by_engine)
        .get(socket)
        .cloned();
    let previous_services = previous_services.unwrap_or_default();
    let scan = if shared.probe_engine_or_queue_recheck(socket) {
        Some(memory.rescan_engine(&ctx, socket))
    } else {
        None
    };
    let (current_services, outcome) = match scan {
        Some(Ok(services)) => (services, WorkOutcome::Done),
        Some(Err(error)) if error.kind() != ErrorKind::Unreachable => return Err(error),
        // In the remaining cases, the engine is down.
        _ if previous_services.is_empty() => return Ok(WorkOutcome::Done),
        _ => (
            services_with_live_netns(&ctx, &previous_services)?,
            WorkOutcome::Again(ENGINE_DOWN_POLL_INTERVAL),
        ),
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
    records.retain(|record| ctx.find_netns_path(record.netns_cookie).is_some());
    let addresses = records
        .iter()
        .flat_map(AttachmentRecord::static_and_leased_addresses);
    let addresses: BTreeSet<_> = addresses.map(|address| address.ip()).collect();

    let remaining = previous
        .iter()
        .filter(|(_, endpoint)| addresses.contains(&endpoint.ip()));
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
    let address = records
        .iter()
        .filter(is_active_attachment)
        .flat_map(AttachmentRecord::static_and_leased_addresses)
        .map(|address| address.ip())
        .min_by_key(|ip| !ip.is_ipv4());
    let (Some(address), Some(label)) =
        (address, container.labels.get(ParsedServiceLabel::LABEL_KEY))
    else {
        return AnnouncedServiceAddresses::new();
    };

    let services = label
        .parse::<ParsedServiceLabel>()
        .map(|label| label.announced);
    // Ignore an invalid label here: it is reported along with other labels that have no effect.
    let services = services.unwrap_or_default();
    let at_address = |AnnouncedPort { name, port }| (name, SocketAddr::new(address, port));
    services.into_iter().map(at_address).collect()
}
