//! The services that the containers of this host announce by label to the hosts of a shared store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use super::Work;
use super::presence::Services;
use crate::inbox::Key;
use crate::queue::Outcome;
use netpipe_base::{Kind, Result, locked};
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Announced, ServiceLabel, Target};

/// The pause between two looks at what is left of an engine that does not answer.
const AGAIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Memory {
    /// The ids of the containers that announce an address, or have just started. Other engines are asked for all.
    pub(super) candidates: Mutex<BTreeMap<PathBuf, Vec<String>>>,
    of_engines: Mutex<BTreeMap<PathBuf, Services>>,
}

impl Memory {
    pub(super) fn all(&self) -> Services {
        let all = locked(&self.of_engines);
        all.values().flatten().cloned().collect()
    }

    pub fn add_candidate(&self, socket: &Path, id: &str) {
        if let Some(ids) = locked(&self.candidates).get_mut(socket) {
            ids.push(id.into());
        }
    }

    fn served(&self, ctx: &Context, socket: &Path) -> Result<Services> {
        let (mut engine, mut found) = (ctx.engine()?, Services::new());
        let known = locked(&self.candidates).insert(socket.into(), Vec::new());
        let ids = Vec::from_iter(known.iter().flatten().map(String::as_str));
        let listed = match known {
            None => engine.list(&[], &ctx.interrupt),
            Some(_) if ids.is_empty() => return Ok(found),
            Some(_) => engine.list(&[("id", &ids)], &ctx.interrupt),
        };
        let mut all = listed.inspect_err(|_| locked(&self.candidates).clear())?;
        let has_port = |label: &String| label.contains(':');
        all.retain(|one| one.labels.get(ServiceLabel::NAME).is_some_and(has_port));
        all.iter().for_each(|it| self.add_candidate(socket, &it.id));
        let names = all.iter().flat_map(|one| [&*one.id, &*one.name]);
        let any = Vec::from_iter(names.map(Having::AnyId));
        let mut records = ctx.registry()?.select(&any)?;
        records.retain(|record| record.engine.as_ref().is_none_or(|own| engine.is_at(own)));
        for container in all.iter_mut().filter(|one| one.state == "running") {
            engine.remove_image_labels(&mut container.labels, &ctx.interrupt)?;
            found.extend(services_of(container, &records));
        }
        Ok(found)
    }
}

/// Lists the services of an engine's containers, and has them published if they have changed.
pub(super) fn list(work: &Work, socket: &Path) -> Result<Outcome> {
    let ctx = work.reader(Some(socket))?;
    if !ctx.records.is_shared() {
        return Ok(Outcome::Done);
    }
    let memory = &work.memory.services;
    let before = locked(&memory.of_engines).get(socket).cloned();
    let before = before.unwrap_or_default();
    let (now, outcome) = match work.answers(socket).then(|| memory.served(&ctx, socket)) {
        Some(Ok(served)) => (served, Outcome::Done),
        Some(Err(error)) if error.kind() != Kind::Unreachable => return Err(error),
        _ if before.is_empty() => return Ok(Outcome::Done),
        _ => (still_there(&ctx, &before)?, Outcome::Again(AGAIN)),
    };
    if now != before {
        locked(&memory.of_engines).insert(socket.into(), now);
        work.inbox.add(Key::Presence, Duration::ZERO);
    }
    Ok(outcome)
}

/// Containers may outlive their engine: a service stays while the namespace with its address does.
fn still_there(ctx: &Context, before: &Services) -> Result<Services> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| ctx.namespace(record.netns_cookie).is_some());
    let addresses = records.iter().flat_map(AttachmentRecord::own_addresses);
    let addresses: BTreeSet<_> = addresses.map(|address| address.ip()).collect();
    let left = before.iter().filter(|(_, at)| addresses.contains(&at.ip()));
    Ok(left.cloned().collect())
}

/// The services of a container, at its first address; IPv4 comes first.
fn services_of(container: &ListedContainer, records: &[AttachmentRecord]) -> Services {
    let target = Target::Container(container.name.clone());
    let is_its = |record: &&AttachmentRecord| {
        let own = record.container.as_ref() == Some(&container.id) || record.owner.target == target;
        own && !record.is_unfinished()
    };
    let own = records.iter().filter(is_its);
    let addresses = own.flat_map(AttachmentRecord::own_addresses);
    let address = addresses.map(|one| one.ip()).min_by_key(|ip| !ip.is_ipv4());
    let (Some(address), Some(label)) = (address, container.labels.get(ServiceLabel::NAME)) else {
        return Services::new();
    };
    let services = label.parse::<ServiceLabel>().map(|label| label.announced);
    // A mistake is reported with the other labels that have no effect.
    let services = services.unwrap_or_default();
    let at_address = |Announced { name, port }| (name, SocketAddr::new(address, port));
    services.into_iter().map(at_address).collect()
}
