//! Pings the hubs of the other hosts that have backends, and takes out the backends of a host that does not answer.
//!
//! The kernel answers there, so neither the store nor that host's agent has a part in it.

mod liveness;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::discovery::Discovery;
use crate::follower::{Task, is_in_store};
use crate::status::{DISK, Reporter};
use liveness::{Answer, Liveness};
use netpipe_base::{Result, locked};
use netpipe_context::Context;
use netpipe_context::agent::{Event, What, set_failure};
use netpipe_plan::router::names;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::change::{CacheEvent, RecordChange};
use netpipe_registry::fabric::NodeRecord;
use netpipe_registry::keys;
use netpipe_registry::query::may_have_listing;
use netpipe_registry::record::decode;
use netpipe_resolve::router;
use netpipe_sys::reach;
use netpipe_tenants::hub::wanted::Hub;
use netpipe_tenants::mesh;
use netpipe_tenants::mesh::unreachable;

/// The length of a round of probes.
const ROUND: Duration = Duration::from_secs(1);

/// The keys of the backends and listed containers of each other host that has any.
#[derive(Default)]
struct Backends(BTreeMap<String, BTreeSet<Vec<u8>>>);

impl Backends {
    fn apply(&mut self, key: &[u8], change: &RecordChange<'_>) {
        let (RecordChange::OtherAttachment(record), Some(owner)) =
            (change, keys::parse_attachment(key))
        else {
            return;
        };
        if record.now.backend().is_some() || record.now.listed().is_some() {
            self.0.entry(owner.host).or_default().insert(key.to_vec());
        } else if let Some(all) = self.0.get_mut(&owner.host) {
            all.remove(key);
            if all.is_empty() {
                self.0.remove(&owner.host);
            }
        }
    }
}

/// A host that is probed.
struct Probed {
    number: u16,
    liveness: Liveness,
}

struct Prober {
    host: String,
    state_dir: PathBuf,
    hub: String,
    cache: RecordCache,
    backends: Arc<Mutex<Backends>>,
    discovery: Arc<Discovery>,
    reporter: Arc<Reporter>,
    probed: BTreeMap<String, Probed>,
    /// The unreachable hosts as the file has them.
    written: BTreeSet<String>,
}

pub fn start(
    ctx: &Context,
    cache: &RecordCache,
    routers: Sender<Task>,
    discovery: &Arc<Discovery>,
    reporter: Arc<Reporter>,
) -> Result<()> {
    let (backends, (wake, woken)) = (Arc::<Mutex<Backends>>::default(), mpsc::sync_channel(1));
    let (index, own, attachments) = (backends.clone(), ctx.host.clone(), keys::all_attachments());
    cache.subscribe(move |event, all| {
        let mut index = locked(&index);
        match event {
            CacheEvent::Changed(key, change) => index.apply(key, change),
            CacheEvent::Listed => {
                index.0.clear();
                for (key, value) in all.prefix(&attachments) {
                    index.apply(key, &RecordChange::new(&own, key, None, Some(&value)));
                }
            }
            _ => {}
        }
        if !index.0.is_empty() {
            let _ = wake.try_send(());
        }
    });
    let written = unreachable::read(&ctx.state_dir);
    let prober = Prober {
        host: ctx.host.clone(),
        state_dir: ctx.state_dir.clone(),
        hub: names::hub(ctx.store_id()?),
        cache: cache.clone(),
        probed: saved(ctx, &written),
        backends,
        discovery: Arc::clone(discovery),
        reporter,
        written,
    };
    std::thread::spawn(move || prober.run(&woken, &routers));
    Ok(())
}

/// The hosts with backends as the agent last knew them, for a start without the store.
fn saved(ctx: &Context, unreachable: &BTreeSet<String>) -> BTreeMap<String, Probed> {
    let mesh = mesh::saved(&ctx.state_dir).unwrap_or_default();
    let mut names = BTreeSet::from_iter(mesh.services.backends.iter().map(|it| &it.owner.host));
    names.extend(unreachable);
    let attachments = mesh::saved_if_listed(&ctx.state_dir).into_iter();
    let listed = attachments.filter(|(_, value)| may_have_listing(value.as_bytes()));
    let listed = listed.filter_map(|(key, _)| Some(keys::parse_attachment(key.as_bytes())?.host));
    let listed = BTreeSet::from_iter(listed);
    names.extend(&listed);
    let hosts = mesh.hosts.0.iter();
    let hosts = hosts.filter(|(name, _)| **name != ctx.host && names.contains(name));
    let probed = hosts.map(|(name, (node, _))| {
        let (number, liveness) = (node.number, Liveness::new(unreachable.contains(name)));
        (name.clone(), Probed { number, liveness })
    });
    probed.collect()
}

impl Prober {
    fn run(mut self, woken: &Receiver<()>, routers: &Sender<Task>) {
        loop {
            let end = Instant::now() + ROUND;
            self.choose();
            self.probe();
            let saved = self.save(routers);
            let what = "cannot take the backends of unreachable hosts out of use";
            set_failure(what, saved.as_ref().err(), DISK).inspect(|it| self.reporter.warn(it));
            if !self.probed.is_empty() || saved.is_err() {
                std::thread::sleep(end.saturating_duration_since(Instant::now()));
            } else if woken.recv().is_err() {
                return;
            }
        }
    }

    /// Updates the hosts that are probed.
    fn choose(&mut self) {
        // The subscriber gets the first list after the contents do.
        let is_listed = self.cache.is_listed();
        let with_backends = BTreeSet::from_iter(locked(&self.backends).0.keys().cloned());
        self.cache.read(|all| {
            self.probed.retain(|host, _| {
                // The routers keep the backends that a wiped or restored store lacks.
                let is_known =
                    is_listed && is_in_store(&self.host, host, |key| all.get(key).is_some());
                !is_known || with_backends.contains(host)
            });
            for host in with_backends {
                let key = keys::node(&host);
                let node = all.get(&key).and_then(|it| decode(&key, &it).ok());
                if let Some(NodeRecord { number, .. }) = node {
                    let liveness = self.probed.get(&host).map(|it| it.liveness);
                    let liveness = liveness.unwrap_or_default();
                    self.probed.insert(host, Probed { number, liveness });
                }
            }
        });
    }

    /// A round that cannot be sent says nothing about the other hosts.
    fn probe(&mut self) {
        let address = |it: &Probed| names::next_hop(it.number, false);
        let addresses = BTreeSet::from_iter(self.probed.values().map(address));
        if addresses.is_empty() {
            return;
        }
        // The hub is opened for each round, because a repair may replace it.
        let hub = router::find(&self.hub).ok().flatten();
        let answers = hub.map(|hub| hub.run(|| reach::echo_all(&addresses, ROUND)));
        let Some(Ok(Ok(answers))) = answers else {
            return;
        };
        for (host, probed) in &mut self.probed {
            let answer = match answers.get(&address(probed)) {
                Some(&Hub::TTL_NOT_READY) => Answer::NotReady,
                Some(_) => Answer::Ready,
                None => Answer::None,
            };
            if probed.liveness.count(answer) {
                let is_drained = self.cache.read(|all| all.get(&keys::drain(host)).is_some());
                self.reporter.report(&event(host, answer, is_drained));
            }
        }
    }

    fn save(&mut self, routers: &Sender<Task>) -> Result<()> {
        let out = self.probed.iter().filter(|(_, it)| it.liveness.is_out);
        let out = BTreeSet::from_iter(out.map(|(host, _)| host.clone()));
        if out != self.written {
            self.discovery.set_unreachable(&out);
            unreachable::write(&self.state_dir, &out)?;
            self.written = out;
            let _ = routers.send(Task::CompareServices);
        }
        Ok(())
    }
}

/// The event for the answer that took a host out or brought it back.
fn event(host: &str, answer: Answer, is_drained: bool) -> Event {
    let (what, detail) = match answer {
        Answer::Ready => (
            What::HostReachable,
            "its backends get new connections again",
        ),
        Answer::NotReady => (
            What::HostUnreachable,
            "it has booted, and its backends are not back yet",
        ),
        Answer::None => (
            What::HostUnreachable,
            "it does not answer, so its backends get no new connections",
        ),
    };
    Event {
        host: Some(host.into()),
        state: is_drained.then(|| "drained".into()),
        ..Event::new(what, detail)
    }
}
