//! The agent's part among the hosts that share a store: others see that it is there, and find the services
//! of its containers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Told;
use super::work::{Work, has_namespace};
use crate::error::{Kind, Result};
use crate::ops::Context;
use crate::registry::record::AttachmentRecord;
use crate::resolve::running::Shown;
use crate::spec::{Service, Target, shown};

/// The pause after an event, for several come at once.
const MOMENT: Duration = Duration::from_millis(300);

/// The pause before it is looked again what is left of an engine that does not answer.
const AGAIN: Duration = Duration::from_secs(10);

/// A service at an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announced {
    pub service: String,
    /// `HOST:PORT`
    pub address: String,
}

/// Whoever speaks with the other hosts.
pub trait Others {
    /// Has them find these services of this host, and no others.
    fn announce(&self, services: BTreeSet<Announced>);
}

/// News from the shared store.
pub enum Heard {
    /// About another host.
    Told(Told),
    /// An attachment of this host has changed.
    Attachments,
}

pub type Hear = Box<dyn Fn(Heard) + Send>;

/// Begins to speak with the other hosts, if the store is shared.
pub type Meet<'a> = &'a dyn Fn(Hear) -> Result<Option<Box<dyn Others>>>;

#[derive(Default)]
pub(super) struct Services {
    others: Option<Box<dyn Others>>,
    due: Cell<Option<Instant>>,
    /// Those of each engine's containers, as far as they are known.
    known: RefCell<BTreeMap<String, BTreeSet<Announced>>>,
    /// The label of each image, which never changes.
    of_images: RefCell<HashMap<String, Option<String>>>,
}

impl Services {
    pub(super) fn new(others: Option<Box<dyn Others>>) -> Self {
        Self {
            others,
            ..Self::default()
        }
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.due.get()
    }

    /// Has the services of all engines looked at soon, and of this one too.
    pub(super) fn have_changed(&self, engine: Option<&str>) {
        if let Some(engine) = engine {
            self.known
                .borrow_mut()
                .entry(engine.to_owned())
                .or_default();
        }
        if self.others.is_some() {
            self.look_in(MOMENT);
        }
    }

    /// Has them told to the hosts of another store from now on.
    pub(super) fn tell_to(&mut self, others: Option<Box<dyn Others>>) {
        self.others = others;
        self.due.set(None);
        self.have_changed(None);
    }

    /// Has them looked at after a time, or earlier if that was to be.
    fn look_in(&self, pause: Duration) {
        let next = Instant::now() + pause;
        let due = self.due.get().map_or(next, |due| due.min(next));
        self.due.set(Some(due));
    }

    /// What the containers of an engine serve.
    fn served(&self, ctx: &Context) -> Result<BTreeSet<Announced>> {
        let mut all = ctx.engine()?.shown(&ctx.interrupt)?;
        all.retain(|one| one.state == "running" && one.labels.contains_key(Service::LABEL));
        if all.is_empty() {
            return Ok(BTreeSet::new());
        }
        let engine = ctx.engine()?.address();
        let mut records = ctx.registry()?.attachments()?.records;
        records.retain(|record| record.engine.as_ref().is_none_or(|own| *own == engine));
        let mut found = BTreeSet::new();
        for container in &all {
            // The builder of an image does not decide which names lead to its containers.
            if self.label_of_image(ctx, &container.image_id)?.as_ref()
                != container.labels.get(Service::LABEL)
            {
                found.extend(services_of(container, &records));
            }
        }
        Ok(found)
    }

    fn label_of_image(&self, ctx: &Context, id: &str) -> Result<Option<String>> {
        if let Some(known) = self.of_images.borrow().get(id) {
            return Ok(known.clone());
        }
        let mut labels = ctx.engine()?.image_labels(id, &ctx.interrupt)?;
        let label = labels.remove(Service::LABEL);
        let mut known = self.of_images.borrow_mut();
        known.insert(id.to_owned(), label.clone());
        Ok(label)
    }
}

impl Work<'_> {
    /// Tells the other hosts of the services here, if it is time to.
    pub(super) fn announce(&self) {
        let services = &self.services;
        let is_due = services.due.get().is_some_and(|at| at <= Instant::now());
        let Some(others) = services.others.as_ref().filter(|_| is_due) else {
            return;
        };
        services.due.set(None);
        let engines: Vec<String> = services.known.borrow().keys().cloned().collect();
        for engine in engines {
            let found = Cell::new(None);
            let result = self.with(Some(&engine), |ctx| {
                found.set(Some(services.served(ctx)?));
                Ok(())
            });
            // That an engine is gone is no news here: it is looked at again once it is connected.
            if !matches!(&result, Err(error) if error.kind() == Kind::Unreachable) {
                self.note(result);
            }
            let found = found.take().or_else(|| {
                let left = self.left(&engine)?;
                if !left.is_empty() {
                    services.look_in(AGAIN);
                }
                Some(left)
            });
            if let Some(found) = found {
                services.known.borrow_mut().insert(engine, found);
            }
        }
        let all = services.known.borrow();
        others.announce(all.values().flatten().cloned().collect());
    }

    /// The services of an engine that does not answer, whose containers may run on: those at addresses of
    /// namespaces that are still there.
    fn left(&self, engine: &str) -> Option<BTreeSet<Announced>> {
        let mut left = self.services.known.borrow().get(engine)?.clone();
        let result = self.with(None, |ctx| {
            let mut records = ctx.registry()?.attachments()?.records;
            records.retain(|record| has_namespace(ctx, record));
            let addresses = records.iter().flat_map(AttachmentRecord::own_addresses);
            let addresses: BTreeSet<_> = addresses.map(|address| address.ip()).collect();
            let address = |one: &Announced| one.address.parse::<SocketAddr>();
            left.retain(|one| address(one).is_ok_and(|at| addresses.contains(&at.ip())));
            Ok(())
        });
        result.is_ok().then_some(left)
    }
}

/// The services of a container, at its first address; IPv4 comes first.
fn services_of(container: &Shown, records: &[AttachmentRecord]) -> Vec<Announced> {
    let target = Target::Container(container.name.clone());
    let is_its = |record: &&AttachmentRecord| {
        let own = record.container.as_ref() == Some(&container.id) || record.owner.target == target;
        own && !record.is_unfinished()
    };
    let own = records.iter().filter(is_its);
    let addresses = own.flat_map(AttachmentRecord::own_addresses);
    let mut addresses: Vec<_> = addresses.map(|address| address.ip()).collect();
    addresses.sort_by_key(|ip| !ip.is_ipv4());
    let (Some(address), Some(label)) = (addresses.first(), container.labels.get(Service::LABEL))
    else {
        return Vec::new();
    };
    let services = Service::all(label).unwrap_or_else(|error| {
        let name = shown(&container.name);
        tracing::warn!("container {name}, label {}: {error}", Service::LABEL);
        Vec::new()
    });
    let services = services
        .into_iter()
        .map(|Service { name, port }| Announced {
            service: name,
            address: SocketAddr::new(*address, port).to_string(),
        });
    services.collect()
}
