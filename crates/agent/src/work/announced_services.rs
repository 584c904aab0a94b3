//! The services that the containers of this host announce by label to the hosts of a shared store.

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

/// The pause between two looks at what is left of an engine that does not answer.
const ENGINE_DOWN_POLL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct AnnouncedEndpointsByEngine {
    /// The ids of the containers that announce an address, or have just started. Other engines are asked for all.
    pub(super) candidates: Mutex<BTreeMap<PathBuf, Vec<String>>>,
    of_engines: Mutex<BTreeMap<PathBuf, AnnouncedServiceAddresses>>,
}

impl AnnouncedEndpointsByEngine {
    pub(super) fn all_services(&self) -> AnnouncedServiceAddresses {
        let all = lock_ignoring_poison(&self.of_engines);
        all.values().flatten().cloned().collect()
    }

    pub fn add_candidate_container(&self, socket: &Path, id: &str) {
        if let Some(ids) = lock_ignoring_poison(&self.candidates).get_mut(socket) {
            ids.push(id.into());
        }
    }

    fn rescan_engine(&self, ctx: &Context, socket: &Path) -> Result<AnnouncedServiceAddresses> {
        let mut engine = ctx.connect_engine()?;
        let mut found = AnnouncedServiceAddresses::new();
        let known = lock_ignoring_poison(&self.candidates).insert(socket.into(), Vec::new());
        let ids = Vec::from_iter(known.iter().flatten().map(String::as_str));
        let listed = match known {
            None => engine.list_containers(&[], &ctx.interrupt),
            Some(_) if ids.is_empty() => return Ok(found),
            Some(_) => engine.list_containers(&[("id", &ids)], &ctx.interrupt),
        };
        let mut all = listed.inspect_err(|_| lock_ignoring_poison(&self.candidates).clear())?;
        let has_port = |label: &String| label.contains(':');
        all.retain(|one| {
            one.labels
                .get(ParsedServiceLabel::LABEL_KEY)
                .is_some_and(has_port)
        });
        all.iter()
            .for_each(|it| self.add_candidate_container(socket, &it.id));
        let names = all.iter().flat_map(|one| [&*one.id, &*one.name]);
        let any = Vec::from_iter(names.map(AttachmentFilter::AnyId));
        let mut records = ctx.registry()?.find_attachments(&any)?;
        records.retain(|record| {
            record
                .engine
                .as_ref()
                .is_none_or(|own| engine.is_at_socket(own))
        });
        for container in all.iter_mut().filter(|one| one.state == "running") {
            engine.remove_image_labels(&mut container.labels, &ctx.interrupt)?;
            found.extend(endpoints_announced_by_label(container, &records));
        }
        Ok(found)
    }
}

/// Lists the services of an engine's containers, and has them published if they have changed.
pub(super) fn rescan_engine_and_queue_publish(
    shared: &AgentSharedResources,
    socket: &Path,
) -> Result<WorkOutcome> {
    let ctx = shared.open_read_context(Some(socket))?;
    if !ctx.records.is_shared() {
        return Ok(WorkOutcome::Done);
    }
    let memory = &shared.memory.services;
    let before = lock_ignoring_poison(&memory.of_engines)
        .get(socket)
        .cloned();
    let before = before.unwrap_or_default();
    let (now, outcome) = match shared
        .probe_engine_or_queue_recheck(socket)
        .then(|| memory.rescan_engine(&ctx, socket))
    {
        Some(Ok(served)) => (served, WorkOutcome::Done),
        Some(Err(error)) if error.kind() != ErrorKind::Unreachable => return Err(error),
        _ if before.is_empty() => return Ok(WorkOutcome::Done),
        _ => (
            services_with_live_netns(&ctx, &before)?,
            WorkOutcome::Again(ENGINE_DOWN_POLL_INTERVAL),
        ),
    };
    if now != before {
        lock_ignoring_poison(&memory.of_engines).insert(socket.into(), now);
        shared.inbox.add(WorkKey::Presence, Duration::ZERO);
    }
    Ok(outcome)
}

/// Containers may outlive their engine: a service stays while the namespace with its address does.
fn services_with_live_netns(
    ctx: &Context,
    before: &AnnouncedServiceAddresses,
) -> Result<AnnouncedServiceAddresses> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| ctx.find_netns_path(record.netns_cookie).is_some());
    let addresses = records
        .iter()
        .flat_map(AttachmentRecord::static_and_leased_addresses);
    let addresses: BTreeSet<_> = addresses.map(|address| address.ip()).collect();
    let left = before.iter().filter(|(_, at)| addresses.contains(&at.ip()));
    Ok(left.cloned().collect())
}

/// The services of a container, at its first address; IPv4 comes first.
fn endpoints_announced_by_label(
    container: &ListedContainer,
    records: &[AttachmentRecord],
) -> AnnouncedServiceAddresses {
    let target = Target::Container(container.name.clone());
    let is_its = |record: &&AttachmentRecord| {
        let own = record.container.as_ref() == Some(&container.id) || record.owner.target == target;
        own && !record.is_unfinished()
    };
    let own = records.iter().filter(is_its);
    let addresses = own.flat_map(AttachmentRecord::static_and_leased_addresses);
    let address = addresses.map(|one| one.ip()).min_by_key(|ip| !ip.is_ipv4());
    let (Some(address), Some(label)) =
        (address, container.labels.get(ParsedServiceLabel::LABEL_KEY))
    else {
        return AnnouncedServiceAddresses::new();
    };
    let services = label
        .parse::<ParsedServiceLabel>()
        .map(|label| label.announced);
    // A mistake is reported with the other labels that have no effect.
    let services = services.unwrap_or_default();
    let at_address = |AnnouncedPort { name, port }| (name, SocketAddr::new(address, port));
    services.into_iter().map(at_address).collect()
}
