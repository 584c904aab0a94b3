//! Notices when another host dies, so that connections are no longer sent to its containers.
//!
//! A dead host cannot delete its records. So once a second, this host's hub pings the hub of every
//! other host that has backends or discovery listings, and the routers and discovery are told who
//! is unreachable. The remote kernel answers, so the pings depend on neither the store nor that
//! host's agent. A host that has booted, but whose backends are not back yet, signals that with a
//! special TTL in its replies.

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
use netpipe_registry::query::raw_json_may_have_discovery_listing;
use netpipe_registry::record::decode;
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_store::CacheContents;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::reachability;
use netpipe_tenants::hub::desired::DesiredHub;
use netpipe_tenants::mesh;
use netpipe_tenants::mesh::unreachable_hosts;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// For each other host, the store keys of its attachments that are service backends or are listed
/// by the discovery API. Hosts with none have no entry.
#[derive(Default)]
struct RemoteBackendsByHost {
    keys_by_host: BTreeMap<String, BTreeSet<Vec<u8>>>,
}

impl RemoteBackendsByHost {
    fn apply_cache_event(
        &mut self,
        event: &RecordCacheEvent<'_>,
        contents: &CacheContents,
        local_host: &str,
    ) {
        match event {
            RecordCacheEvent::Changed(key, change) => self.apply_record_change(key, change),
            RecordCacheEvent::Listed => self.reload(contents, local_host),
            _ => {}
        }
    }

    /// Rebuilds the index, by treating each cached attachment as newly created.
    fn reload(&mut self, contents: &CacheContents, local_host: &str) {
        self.keys_by_host.clear();
        let attachments = keys::all_attachments_prefix();
        for (key, value) in contents.iter_prefix(&attachments) {
            let previous_value = None;
            let creation = RecordChange::new(local_host, key, previous_value, Some(&value));
            self.apply_record_change(key, &creation);
        }
    }

    fn apply_record_change(&mut self, key: &[u8], change: &RecordChange<'_>) {
        let RecordChange::OtherAttachment(record) = change else {
            return;
        };
        let Some(owner) = keys::parse_attachment_id(key) else {
            return;
        };

        if record.now.attachment_if_service_backend().is_some()
            || record.now.attachment_if_listed_in_discovery().is_some()
        {
            self.keys_by_host.entry(owner.host).or_default().insert(key.to_vec());
        } else if let Some(host_keys) = self.keys_by_host.get_mut(&owner.host) {
            host_keys.remove(key);
            if host_keys.is_empty() {
                self.keys_by_host.remove(&owner.host);
            }
        }
    }

    fn hosts(&self) -> BTreeSet<String> {
        self.keys_by_host.keys().cloned().collect()
    }
}

struct ProbedHost {
    /// The host's number in the fabric, from which the address to probe is derived.
    number: u16,
    liveness: ProbedHostLiveness,
}

struct HostProber {
    host: String,
    state_dir: PathBuf,
    hub: String,
    cache: RecordCache,
    /// The hosts that should be probed, which the cache's subscriber keeps up to date.
    backends: Arc<Mutex<RemoteBackendsByHost>>,
    discovery: Arc<DiscoveryServer>,
    reporter: Arc<AgentReporter>,
    probed: BTreeMap<String, ProbedHost>,
    /// The unreachable hosts as last written to the state file.
    saved_unreachable: BTreeSet<String>,
}

/// Starts the thread that probes the other hosts. Through `routers`, the thread requests an update
/// of the services when a host goes down or comes back.
pub fn spawn_prober_thread(
    ctx: &Context,
    cache: &RecordCache,
    routers: Sender<RouterWorkerMessage>,
    discovery: &Arc<DiscoveryServer>,
    reporter: Arc<AgentReporter>,
) -> Result<()> {
    let backends = Arc::<Mutex<RemoteBackendsByHost>>::default();
    let (wake_tx, wake_rx) = mpsc::sync_channel(1);

    // Keep the index up to date as records change, and wake the prober when it has a host to probe.
    // If the channel is full, a wake-up is already pending.
    let index = backends.clone();
    let local_host = ctx.host.clone();
    cache.subscribe(move |event, contents| {
        let mut index = lock_ignoring_poison(&index);
        index.apply_cache_event(event, contents, &local_host);
        if !index.keys_by_host.is_empty() {
            let _ = wake_tx.try_send(());
        }
    });

    let saved_unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let prober = HostProber {
        host: ctx.host.clone(),
        state_dir: ctx.state_dir.clone(),
        hub: names::fabric_hub_netns_name(ctx.store_id()?),
        cache: cache.clone(),
        probed: load_saved_probe_targets(ctx, &saved_unreachable),
        backends,
        discovery: Arc::clone(discovery),
        reporter,
        saved_unreachable,
    };
    std::thread::spawn(move || prober.run(&wake_rx, &routers));
    Ok(())
}

/// Loads the hosts to probe from the *saved mesh*, the copy on disk of the other hosts' records.
///
/// Probing thus works even if the agent starts while the store is unreachable.
fn load_saved_probe_targets(
    ctx: &Context,
    unreachable: &BTreeSet<String>,
) -> BTreeMap<String, ProbedHost> {
    let mesh = mesh::read_saved_mesh(&ctx.state_dir).unwrap_or_default();
    let mut hosts_to_probe =
        BTreeSet::from_iter(mesh.services.backends.iter().map(|backend| &backend.owner.host));
    hosts_to_probe.extend(unreachable);
    let hosts_with_listings: BTreeSet<_> =
        mesh::read_cached_attachments_if_discovery_used(&ctx.state_dir)
            .into_iter()
            .filter(|(_, value)| raw_json_may_have_discovery_listing(value.as_bytes()))
            .filter_map(|(key, _)| Some(keys::parse_attachment_id(key.as_bytes())?.host))
            .collect();
    hosts_to_probe.extend(&hosts_with_listings);

    // Look up each one's number in the fabric. A host that was unreachable starts out that way.
    mesh.hosts
        .0
        .iter()
        .filter(|(name, _)| **name != ctx.host && hosts_to_probe.contains(name))
        .map(|(name, (node, _))| {
            let number = node.number;
            let liveness = ProbedHostLiveness::new(unreachable.contains(name));
            (name.clone(), ProbedHost { number, liveness })
        })
        .collect()
}

impl HostProber {
    /// Runs a round of probes each `PROBE_INTERVAL`, and sleeps while there is no host to probe.
    fn run(mut self, wake_rx: &Receiver<()>, routers: &Sender<RouterWorkerMessage>) {
        loop {
            let round_end = Instant::now() + PROBE_INTERVAL;
            self.update_probe_targets();
            self.ping_and_update_liveness();

            let publish_result = self.save_and_apply_unreachable_hosts(routers);
            let warning = "cannot disable the backends of unreachable hosts";
            if let Some(text) = raise_or_clear_failure_warning(
                warning,
                publish_result.as_ref().err(),
                DISK_WRITE_HINT,
            ) {
                self.reporter.warn(&text);
            }

            // If the state file could not be written, another round is needed to try again.
            let has_work = !self.probed.is_empty() || publish_result.is_err();
            if has_work {
                std::thread::sleep(round_end.saturating_duration_since(Instant::now()));
                continue;
            }
            if wake_rx.recv().is_err() {
                return;
            }
        }
    }

    fn update_probe_targets(&mut self) {
        // Read `is_cache_loaded` before `backends`. It becomes true only after the cache's
        // subscriber has filled `backends`, so a host is never dropped because `backends` was still
        // empty.
        let is_cache_loaded = self.cache.has_finished_initial_load();
        let hosts_with_backends = lock_ignoring_poison(&self.backends).hosts();

        self.cache.with_read_locked_contents(|contents| {
            // A host is normally dropped when it has no backends left. But a store that was wiped
            // or restored from a backup may merely lack the host's records. The routers keep that
            // host's backends then, so it has to be probed still.
            let has_key = |key: &[u8]| contents.get(key).is_some();
            let may_lack_records = |host: &str| {
                !is_cache_loaded || !is_store_complete_for_host(&self.host, host, has_key)
            };
            self.probed
                .retain(|host, _| may_lack_records(host) || hosts_with_backends.contains(host));

            // Add the new hosts, and update the numbers of the others without losing their
            // liveness. A host's number is in the record of its enrolment in the fabric.
            for host in hosts_with_backends {
                let key = keys::node_enrolment_key(&host);
                let node = contents.get(&key).and_then(|value| decode(&key, &value).ok());
                if let Some(NodeRecord { number, .. }) = node {
                    let liveness = self.probed.get(&host).map(|probed| probed.liveness);
                    let liveness = liveness.unwrap_or_default();
                    self.probed.insert(host, ProbedHost { number, liveness });
                }
            }
        });
    }

    /// Sends one round of pings, and updates each host's liveness.
    ///
    /// A round that cannot be sent is not counted, because a problem on this host says nothing
    /// about the others.
    fn ping_and_update_liveness(&mut self) {
        let hub_address =
            |probed: &ProbedHost| names::overlay_next_hop_ip_of_host(probed.number, IpFamily::V4);
        let addresses = BTreeSet::from_iter(self.probed.values().map(hub_address));
        if addresses.is_empty() {
            return;
        }

        // Reopen the namespace that the probes are sent from in each round, because a repair may
        // replace it.
        let Ok(Some(hub)) = router::open_named_netns_if_exists(&self.hub) else {
            return;
        };
        let ping_all = || reachability::ping_all_and_collect_reply_ttls(&addresses, PROBE_INTERVAL);
        let Ok(Ok(reply_ttls)) = hub.run_inside(ping_all) else {
            return;
        };
        drop(hub);

        for (host, probed) in &mut self.probed {
            let reply = match reply_ttls.get(&hub_address(probed)) {
                Some(&DesiredHub::TTL_NOT_READY) => HostProbeReply::NotReady,
                Some(_) => HostProbeReply::Ready,
                None => HostProbeReply::None,
            };
            let has_flipped = probed.liveness.record_probe_round(reply);
            if has_flipped {
                let is_drained = self.cache.with_read_locked_contents(|contents| {
                    contents.get(&keys::drained_host_key(host)).is_some()
                });
                self.reporter.emit_event(&probe_reply_to_host_event(host, reply, is_drained));
            }
        }
    }

    fn save_and_apply_unreachable_hosts(
        &mut self,
        routers: &Sender<RouterWorkerMessage>,
    ) -> Result<()> {
        let unreachable: BTreeSet<_> = self
            .probed
            .iter()
            .filter(|(_, probed)| probed.liveness.is_down)
            .map(|(host, _)| host.clone())
            .collect();

        if unreachable != self.saved_unreachable {
            self.discovery.set_unreachable_hosts(&unreachable);
            unreachable_hosts::write_to_state_file(&self.state_dir, &unreachable)?;
            self.saved_unreachable = unreachable;
            let _ = routers.send(RouterWorkerMessage::CompareServices);
        }
        Ok(())
    }
}

fn probe_reply_to_host_event(host: &str, reply: HostProbeReply, is_drained: bool) -> AgentEvent {
    let (kind, detail) = match reply {
        HostProbeReply::Ready => {
            (AgentEventKind::HostReachable, "its backends get new connections again")
        }
        HostProbeReply::NotReady => {
            (AgentEventKind::HostUnreachable, "it has booted, and its backends are not back yet")
        }
        HostProbeReply::None => (
            AgentEventKind::HostUnreachable,
            "it does not respond, so its backends get no new connections",
        ),
    };

    AgentEvent {
        host: Some(host.into()),
        state: is_drained.then(|| "drained".into()),
        ..AgentEvent::new(kind, detail)
    }
}
