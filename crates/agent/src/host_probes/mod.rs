//! Pings the hubs of the other hosts that have backends, and takes out the backends of a host that does not answer.
//!
//! The kernel answers there, so neither the store nor that host's agent has a part in it.

mod liveness;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::discovery::DiscoveryServer;
use crate::mesh_sync::{RouterWorkerMessage, is_store_complete_for_host};
use crate::status::{AgentReporter, DISK_WRITE_HINT};
use liveness::{HostProbeReply, ProbedHostLiveness};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_context::agent::{AgentEvent, AgentEventKind, raise_or_clear_failure_warning};
use netpipe_lookup::router;
use netpipe_plan::router::names;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::fabric::NodeRecord;
use netpipe_registry::keys;
use netpipe_registry::query::may_have_discovery_listing;
use netpipe_registry::record::decode;
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_sys::reachability;
use netpipe_tenants::hub::desired::DesiredHub;
use netpipe_tenants::mesh;
use netpipe_tenants::mesh::unreachable_hosts;

/// The length of a round of probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The keys of the backends and listed containers of each other host that has any.
#[derive(Default)]
struct RemoteBackendsByHost(BTreeMap<String, BTreeSet<Vec<u8>>>);

impl RemoteBackendsByHost {
    fn apply_record_change(&mut self, key: &[u8], change: &RecordChange<'_>) {
        let (RecordChange::OtherAttachment(record), Some(owner)) =
            (change, keys::parse_attachment_id(key))
        else {
            return;
        };
        if record.now.get_if_backend().is_some() || record.now.get_if_has_listing().is_some() {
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
struct ProbedHost {
    number: u16,
    liveness: ProbedHostLiveness,
}

struct HostProber {
    host: String,
    state_dir: PathBuf,
    hub: String,
    cache: RecordCache,
    backends: Arc<Mutex<RemoteBackendsByHost>>,
    discovery: Arc<DiscoveryServer>,
    reporter: Arc<AgentReporter>,
    probed: BTreeMap<String, ProbedHost>,
    /// The unreachable hosts as the file has them.
    written: BTreeSet<String>,
}

pub fn spawn_prober_thread(
    ctx: &Context,
    cache: &RecordCache,
    routers: Sender<RouterWorkerMessage>,
    discovery: &Arc<DiscoveryServer>,
    reporter: Arc<AgentReporter>,
) -> Result<()> {
    let backends = Arc::<Mutex<RemoteBackendsByHost>>::default();
    let (wake, woken) = mpsc::sync_channel(1);
    let index = backends.clone();
    let own = ctx.host.clone();
    let attachments = keys::all_attachments_prefix();
    cache.subscribe(move |event, all| {
        let mut index = lock_ignoring_poison(&index);
        match event {
            RecordCacheEvent::Changed(key, change) => index.apply_record_change(key, change),
            RecordCacheEvent::Listed => {
                index.0.clear();
                for (key, value) in all.iter_prefix(&attachments) {
                    index.apply_record_change(
                        key,
                        &RecordChange::new(&own, key, None, Some(&value)),
                    );
                }
            }
            _ => {}
        }
        if !index.0.is_empty() {
            let _ = wake.try_send(());
        }
    });
    let written = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let prober = HostProber {
        host: ctx.host.clone(),
        state_dir: ctx.state_dir.clone(),
        hub: names::fabric_hub_netns_name(ctx.store_id()?),
        cache: cache.clone(),
        probed: load_saved_probe_targets(ctx, &written),
        backends,
        discovery: Arc::clone(discovery),
        reporter,
        written,
    };
    std::thread::spawn(move || prober.run(&woken, &routers));
    Ok(())
}

/// The hosts with backends as the agent last knew them, for a start without the store.
fn load_saved_probe_targets(
    ctx: &Context,
    unreachable: &BTreeSet<String>,
) -> BTreeMap<String, ProbedHost> {
    let mesh = mesh::read_saved_mesh(&ctx.state_dir).unwrap_or_default();
    let mut names = BTreeSet::from_iter(mesh.services.backends.iter().map(|it| &it.owner.host));
    names.extend(unreachable);
    let attachments = mesh::read_cached_attachments_if_discovery_used(&ctx.state_dir).into_iter();
    let listed = attachments.filter(|(_, value)| may_have_discovery_listing(value.as_bytes()));
    let listed =
        listed.filter_map(|(key, _)| Some(keys::parse_attachment_id(key.as_bytes())?.host));
    let listed = BTreeSet::from_iter(listed);
    names.extend(&listed);
    let hosts = mesh.hosts.0.iter();
    let hosts = hosts.filter(|(name, _)| **name != ctx.host && names.contains(name));
    let probed = hosts.map(|(name, (node, _))| {
        let number = node.number;
        let liveness = ProbedHostLiveness::new(unreachable.contains(name));
        (name.clone(), ProbedHost { number, liveness })
    });
    probed.collect()
}

impl HostProber {
    fn run(mut self, woken: &Receiver<()>, routers: &Sender<RouterWorkerMessage>) {
        loop {
            let end = Instant::now() + PROBE_INTERVAL;
            self.update_probe_targets();
            self.ping_and_update_liveness();
            let saved = self.publish_unreachable_hosts(routers);
            let what = "cannot take the backends of unreachable hosts out of use";
            raise_or_clear_failure_warning(what, saved.as_ref().err(), DISK_WRITE_HINT)
                .inspect(|it| self.reporter.warn(it));
            if !self.probed.is_empty() || saved.is_err() {
                std::thread::sleep(end.saturating_duration_since(Instant::now()));
            } else if woken.recv().is_err() {
                return;
            }
        }
    }

    /// Updates the hosts that are probed.
    fn update_probe_targets(&mut self) {
        // The subscriber gets the first list after the contents do.
        let is_listed = self.cache.has_initial_list();
        let with_backends =
            BTreeSet::from_iter(lock_ignoring_poison(&self.backends).0.keys().cloned());
        self.cache.read_contents(|all| {
            self.probed.retain(|host, _| {
                // The routers keep the backends that a wiped or restored store lacks.
                let is_known = is_listed
                    && is_store_complete_for_host(&self.host, host, |key| all.get(key).is_some());
                !is_known || with_backends.contains(host)
            });
            for host in with_backends {
                let key = keys::node_enrolment_key(&host);
                let node = all.get(&key).and_then(|it| decode(&key, &it).ok());
                if let Some(NodeRecord { number, .. }) = node {
                    let liveness = self.probed.get(&host).map(|it| it.liveness);
                    let liveness = liveness.unwrap_or_default();
                    self.probed.insert(host, ProbedHost { number, liveness });
                }
            }
        });
    }

    /// A round that cannot be sent says nothing about the other hosts.
    fn ping_and_update_liveness(&mut self) {
        let address = |it: &ProbedHost| names::overlay_next_hop_ip_of_host(it.number, false);
        let addresses = BTreeSet::from_iter(self.probed.values().map(address));
        if addresses.is_empty() {
            return;
        }
        // The hub is opened for each round, because a repair may replace it.
        let hub = router::open_named_netns_if_exists(&self.hub).ok().flatten();
        let answers = hub.map(|hub| {
            hub.run_inside(|| {
                reachability::ping_all_and_collect_reply_ttls(&addresses, PROBE_INTERVAL)
            })
        });
        let Some(Ok(Ok(answers))) = answers else {
            return;
        };
        for (host, probed) in &mut self.probed {
            let answer = match answers.get(&address(probed)) {
                Some(&DesiredHub::TTL_NOT_READY) => HostProbeReply::NotReady,
                Some(_) => HostProbeReply::Ready,
                None => HostProbeReply::None,
            };
            if probed.liveness.record_probe_round(answer) {
                let is_drained = self
                    .cache
                    .read_contents(|all| all.get(&keys::drained_host_key(host)).is_some());
                self.reporter
                    .emit_event(&probe_reply_to_host_event(host, answer, is_drained));
            }
        }
    }

    fn publish_unreachable_hosts(&mut self, routers: &Sender<RouterWorkerMessage>) -> Result<()> {
        let out = self.probed.iter().filter(|(_, it)| it.liveness.is_out);
        let out = BTreeSet::from_iter(out.map(|(host, _)| host.clone()));
        if out != self.written {
            self.discovery.set_unreachable_hosts(&out);
            unreachable_hosts::write_to_state_file(&self.state_dir, &out)?;
            self.written = out;
            let _ = routers.send(RouterWorkerMessage::CompareServices);
        }
        Ok(())
    }
}

/// The event for the answer that took a host out or brought it back.
fn probe_reply_to_host_event(host: &str, answer: HostProbeReply, is_drained: bool) -> AgentEvent {
    let (what, detail) = match answer {
        HostProbeReply::Ready => (
            AgentEventKind::HostReachable,
            "its backends get new connections again",
        ),
        HostProbeReply::NotReady => (
            AgentEventKind::HostUnreachable,
            "it has booted, and its backends are not back yet",
        ),
        HostProbeReply::None => (
            AgentEventKind::HostUnreachable,
            "it does not answer, so its backends get no new connections",
        ),
    };
    AgentEvent {
        host: Some(host.into()),
        state: is_drained.then(|| "drained".into()),
        ..AgentEvent::new(what, detail)
    }
}
