//! Resource usage of this host and its containers. The serialised field names are the stable
//! `--json` output.
//!
//! A rate needs two samples of a counter. If the previous command saved a recent sample, this
//! command takes only the second sample, while it queries the engines. Otherwise it takes both
//! samples.
//!
//! The inventory is the list of running containers, with the cgroup and the network namespace (the
//! source) from which each container's counters are read.

mod counter_sources;
mod engines;
mod host;
mod last_sample;

pub use host::{FilesystemStats, HostMemoryStats, HostStats};

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::list::attach_point_name;
use counter_sources::{
    AttachmentsByTarget, ContainerCounterSample, ContainerCounterSource, CounterSnapshot,
    CounterSourcesByContainer,
};
use engines::EngineContainersAndImages;
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_containers::ListedContainer;
use netpipe_context::Context;
use netpipe_spec::Target;
use netpipe_sys::cgroup_stats::{CgroupControllerMounts, CgroupUsage};
use netpipe_sys::counters::{InterfaceCounters, OneWayTrafficCounters};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::procfile::OpenFileCache;

/// The shortest interval over which a rate is measured. The kernel accounts a busy processor's time
/// in steps of about 10 ms.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
pub struct StatsReport {
    /// When the sample was taken, in seconds since the Unix epoch.
    pub time: u64,
    /// The interval over which the rates were measured, in seconds.
    pub seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<HostStats>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageSizeAndContainers>,
    pub containers: Vec<ContainerStats>,
}

#[derive(Debug, Serialize)]
pub struct ImageSizeAndContainers {
    pub engine: String,
    pub id: String,
    pub names: Vec<String>,
    pub bytes: u64,
    pub containers: Vec<String>,
}

/// The usage and traffic of a container, or of a namespace that netpipe has connected.
#[derive(Debug, Default, Serialize)]
pub struct ContainerStats {
    /// The container's name, in the syntax of the `TARGET` argument.
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The socket of the container's engine, or `None` if no engine lists the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    pub state: String,
    pub image: String,
    pub command: String,
    /// When the container was created, in seconds since the Unix epoch.
    pub created: i64,
    pub ports: Vec<String>,
    /// The engine's networks that the container is connected to.
    pub engine_networks: Vec<String>,
    /// The engine's networks whose links netpipe did not create.
    #[serde(skip)]
    pub other_networks: Vec<String>,
    pub labels: BTreeMap<String, String>,
    #[serde(flatten)]
    pub usage: Option<ContainerResourceUsage>,
    pub interfaces: Vec<InterfaceStats>,
    #[serde(skip)]
    pub cgroup_usage: Option<CgroupUsage>,
    /// The container's cgroup, relative to the root of each hierarchy.
    #[serde(skip)]
    pub cgroup: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct ContainerResourceUsage {
    /// CPU usage in percent of one processor.
    pub cpu_percent: f64,
    pub cpu_seconds: f64,
    /// The working set in bytes, which excludes memory that the kernel can reclaim at once.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub disk_read_bytes: u64,
    pub disk_written_bytes: u64,
    pub disk_bytes_per_second: f64,
    pub tasks: u64,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct InterfaceStats {
    pub ifname: String,
    /// The bridge, NIC or network that netpipe attached the interface to. For a host interface, its
    /// master.
    pub link: Option<String>,
    pub vlan: Option<String>,
    pub network: Option<String>,
    /// The tenant of the interface's network. For a host interface, the tenant whose router it
    /// leads to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The IP addresses that netpipe assigned to the interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    pub received: OneWayTrafficStats,
    pub sent: OneWayTrafficStats,
}

impl InterfaceStats {
    fn new(now: &InterfaceCounters, before: Option<&InterfaceCounters>, seconds: f64) -> Self {
        Self {
            ifname: now.name.clone(),
            received: OneWayTrafficStats::from_samples(
                now.received,
                before.map(|before| before.received),
                seconds,
            ),
            sent: OneWayTrafficStats::from_samples(
                now.sent,
                before.map(|before| before.sent),
                seconds,
            ),
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct OneWayTrafficStats {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
    pub bytes_per_second: f64,
    pub packets_per_second: f64,
}

impl OneWayTrafficStats {
    fn from_samples(
        now: OneWayTrafficCounters,
        before: Option<OneWayTrafficCounters>,
        seconds: f64,
    ) -> Self {
        let before = before.unwrap_or(now);
        Self {
            bytes: now.bytes,
            packets: now.packets,
            errors: now.errors,
            dropped: now.dropped,
            bytes_per_second: rate_per_second(now.bytes, before.bytes, seconds),
            packets_per_second: rate_per_second(now.packets, before.packets, seconds),
        }
    }
}

/// Returns a counter's growth per second, to one decimal place, or 0 if the counter was reset.
fn rate_per_second(now: u64, before: u64, seconds: f64) -> f64 {
    round_to_one_decimal(now.saturating_sub(before) as f64 / seconds.max(0.001))
}

fn round_to_one_decimal(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// The consumer of the samples, which determines what is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SamplingMode {
    /// Samples for `netpipe stats`: all counters with rates. Each sample is also saved for the next
    /// command.
    Stats,
    /// Samples for `netpipe top`: the containers' rates, and only the CPU and memory of the host.
    Screen,
    /// Samples for the metrics: counters without rates, which need only one sample.
    Metrics,
}

/// Takes repeated samples of the counters, and reports the rates since the previous sample.
pub struct StatsSampler<'a> {
    ctx: &'a Context,
    /// The targets to report; empty means all.
    targets: Vec<Target>,
    controllers: CgroupControllerMounts,
    files: Arc<OpenFileCache>,
    /// The previous sample, from which the rates are computed.
    previous: Option<CounterSnapshot>,
    /// The current counters, if they were already read while waiting for the container engines. The
    /// report then uses this sample instead of taking another.
    early_sample: Option<CounterSnapshot>,
    /// The containers for which all counters are read; for the rest, only CPU time is read. `None`
    /// means all containers.
    detailed_containers: Option<HashSet<String>>,
    mode: SamplingMode,
    /// The cached container inventory, for callers that sample every second.
    inventory_cache: Option<InventoryCache>,
    /// Whether the last sample queried the engines instead of using the cached inventory.
    queried_engines: bool,
}

/// The latest container inventory, and a monitor for the link events that invalidate it.
struct InventoryCache {
    events: LinkMonitor,
    inventory: Option<(Instant, ContainerInventory)>,
}

/// The maximum age of a cached inventory. A container without a network causes no link event, so it
/// is noticed only when the cache expires.
const INVENTORY_MAX_AGE: Duration = Duration::from_secs(15);

impl<'a> StatsSampler<'a> {
    pub fn new(ctx: &'a Context, targets: Vec<Target>) -> Result<Self> {
        let controllers =
            CgroupControllerMounts::find().or_fail_with(|| "cannot read the mount table".into())?;
        Ok(Self {
            ctx,
            targets,
            controllers,
            files: Arc::default(),
            previous: None,
            early_sample: None,
            detailed_containers: None,
            mode: SamplingMode::Stats,
            inventory_cache: None,
            queried_engines: false,
        })
    }

    /// Creates a sampler for use every second. The sampler reads the engines and the records again
    /// only after a link has changed, or after `INVENTORY_MAX_AGE`.
    pub fn with_inventory_cache(ctx: &'a Context) -> Result<Self> {
        let events =
            LinkMonitor::subscribe().or_fail_with(|| "cannot subscribe to link events".into())?;
        let cache = Some(InventoryCache {
            events,
            inventory: None,
        });
        Ok(Self {
            inventory_cache: cache,
            mode: SamplingMode::Screen,
            files: Arc::new(OpenFileCache::new_with_raised_fd_limit()),
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// Creates a sampler that reports counters without rates.
    pub fn without_rates(ctx: &'a Context, files: &Arc<OpenFileCache>) -> Result<Self> {
        Ok(Self {
            files: Arc::clone(files),
            mode: SamplingMode::Metrics,
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// Limits the reading of all counters to `containers` and to newly started containers; the
    /// others report only processor time. `None` reads all counters of all containers.
    pub fn set_detailed_containers(&mut self, containers: Option<HashSet<String>>) {
        self.detailed_containers = containers;
    }

    /// Returns whether the last sample queried the engines.
    pub fn has_queried_engines(&self) -> bool {
        self.queried_engines
    }

    /// Takes a sample, and returns the report with the rates since the previous sample.
    pub fn sample(&mut self) -> Result<StatsReport> {
        let cached = self.take_cached_inventory()?;
        self.queried_engines = cached.is_none();
        let (collected_at, inventory) = match cached {
            Some(cached) => cached,
            None => (Instant::now(), self.collect_inventory()?),
        };

        let mut snapshot = match self.early_sample.take() {
            Some(snapshot) => snapshot,
            None => self.read_counters(&inventory)?,
        };
        if let Some(previous) = &self.previous {
            snapshot.carry_over_unread_counters(previous);
        }

        let stats = self.build_report(
            &inventory,
            self.previous.as_ref().unwrap_or(&snapshot),
            &snapshot,
        );
        if self.mode == SamplingMode::Stats {
            last_sample::write_to_cache_file(self.ctx, &snapshot);
        }
        self.previous = Some(snapshot);
        if let Some(cache) = &mut self.inventory_cache {
            cache.inventory = Some((collected_at, inventory));
        }
        stats
    }

    fn time_since_previous_sample(&self) -> Option<Duration> {
        Some(self.previous.as_ref()?.taken_at.elapsed())
    }

    /// Reads the counters of all containers, after waiting until `MIN_SAMPLE_INTERVAL` has passed
    /// since the previous sample.
    fn read_counters(&self, inventory: &ContainerInventory) -> Result<CounterSnapshot> {
        if let Some(elapsed) = self.time_since_previous_sample()
            && let Some(remaining) = MIN_SAMPLE_INTERVAL.checked_sub(elapsed)
        {
            self.ctx.interrupt.sleep_for(remaining)?;
        }

        let detailed = self.detailed_containers.as_ref();
        let previous = self.previous.as_ref();
        let is_new = |key: &str| previous.is_some_and(|previous| !previous.contains_source(key));
        let is_detailed = |key: &str| {
            let Some(names) = detailed else {
                return true;
            };
            let is_selected = inventory
                .container_name(key)
                .is_some_and(|name| names.contains(name));
            is_selected || is_new(key)
        };

        let controllers = &self.controllers;
        let mode = self.mode;
        Ok(CounterSnapshot::read(
            &inventory.sources,
            controllers,
            mode,
            &self.files,
            &is_detailed,
        ))
    }

    /// Takes the cached inventory, if no link has changed and it is not too old.
    fn take_cached_inventory(&mut self) -> Result<Option<(Instant, ContainerInventory)>> {
        let Some(cache) = &mut self.inventory_cache else {
            return Ok(None);
        };
        let has_changed = cache
            .events
            .poll_and_discard_events()
            .or_fail_with(|| "cannot subscribe to link events".into())?;
        Ok(cache
            .inventory
            .take()
            .filter(|(collected_at, _)| !has_changed && collected_at.elapsed() < INVENTORY_MAX_AGE))
    }

    /// Returns whether the report lists images, which only `netpipe stats` without targets does.
    fn should_list_images(&self) -> bool {
        self.targets.is_empty() && self.mode == SamplingMode::Stats
    }

    /// Reads the counters while waiting for the container engines to respond, to save time. Does
    /// nothing if the sample could not be used, for example because the previous sample is too
    /// recent.
    fn sample_early(&mut self, sources: &CounterSourcesByContainer) {
        let read_snapshot = || {
            CounterSnapshot::read(sources, &self.controllers, self.mode, &self.files, &|_| {
                true
            })
        };

        // Rates need an earlier sample. Use the one that the previous command saved, if possible.
        if self.previous.is_none() && self.mode != SamplingMode::Metrics {
            let now = read_snapshot();
            match last_sample::read_if_recent(self.ctx) {
                Some(saved) if now.can_compute_rates_from(&saved) => {
                    self.previous = Some(saved);
                    self.early_sample = Some(now);
                }
                _ => self.previous = Some(now),
            }
            return;
        }

        let is_due = self
            .time_since_previous_sample()
            .is_none_or(|elapsed| elapsed >= MIN_SAMPLE_INTERVAL);
        if self.detailed_containers.is_none() && is_due {
            self.early_sample = Some(read_snapshot());
        }
    }

    /// Finds the running containers, and takes an early sample while the engines are queried.
    fn collect_inventory(&mut self) -> Result<ContainerInventory> {
        std::thread::scope(|scope| {
            let queries = engines::spawn_fetch_and_cache_containers(
                self.ctx,
                scope,
                self.should_list_images(),
            )?;
            let attachments = AttachmentsByTarget::read(self.ctx);
            let sources =
                counter_sources::find_cgroups_and_namespaces(self.ctx, &self.files, &attachments)?;

            // Close the cached files of cgroups that no longer exist.
            let groups: HashSet<_> = sources
                .values()
                .filter_map(|source| source.cgroup.as_ref()?.file_name())
                .collect();
            let is_live = |path: &Path| path.file_name().is_some_and(|name| groups.contains(name));
            self.files.retain_directories(is_live);

            self.sample_early(&sources);

            let listings = engines::join_container_list_queries(self.ctx, queries);
            let names = listings
                .iter()
                .flat_map(|listing| &listing.containers)
                .map(|container| (container.id.clone(), container.name.clone()))
                .collect();
            Ok(ContainerInventory {
                names,
                listings,
                attachments,
                sources,
            })
        })
    }

    /// Keeps only the requested containers, and fails if a name or ID matches none. A name may
    /// match several containers, because two engines may each have a container of that name.
    fn filter_requested_containers(
        &self,
        mut containers: Vec<ContainerStats>,
    ) -> Result<Vec<ContainerStats>> {
        let requested: Vec<String> = self.targets.iter().map(ToString::to_string).collect();
        // A name takes precedence over an id prefix.
        let is_name = |text: &String| containers.iter().any(|container| container.target == *text);
        let (names, ids): (Vec<_>, Vec<_>) = requested.iter().partition(|text| is_name(text));
        let is_known_id = |id: &str| {
            containers
                .iter()
                .any(|container| container.has_id_prefix(id))
        };
        if let Some(id) = ids.iter().find(|id| !is_known_id(id)) {
            let error = Error::not_found(format!("no such running container: {id}"));
            return Err(error.with_hint("see all: netpipe stats"));
        }

        containers.retain(|container| {
            names.contains(&&container.target) || ids.iter().any(|id| container.has_id_prefix(id))
        });
        Ok(containers)
    }

    fn build_report(
        &self,
        inventory: &ContainerInventory,
        before: &CounterSnapshot,
        snapshot: &CounterSnapshot,
    ) -> Result<StatsReport> {
        let seconds = (snapshot.taken_at - before.taken_at).as_secs_f64();
        let mut containers = inventory.build_container_stats(before, snapshot, seconds);
        if !self.targets.is_empty() {
            containers = self.filter_requested_containers(containers)?;
        }

        let host = if self.targets.is_empty() {
            Some(HostStats::new(
                self.ctx,
                &before.host,
                &snapshot.host,
                seconds,
                self.mode,
            )?)
        } else {
            None
        };
        Ok(StatsReport {
            time: unix_now_secs(),
            seconds: (seconds * 1000.0).round() / 1000.0,
            host,
            images: inventory
                .listings
                .iter()
                .flat_map(EngineContainersAndImages::images_with_containers)
                .collect(),
            containers,
        })
    }
}

/// The running containers, the sources of their counters, and their attachments.
struct ContainerInventory {
    listings: Vec<EngineContainersAndImages>,
    /// Container names by id.
    names: HashMap<String, String>,
    attachments: AttachmentsByTarget,
    sources: CounterSourcesByContainer,
}

impl ContainerInventory {
    /// Returns the name of the container or namespace with this source key.
    fn container_name(&self, key: &str) -> Option<&String> {
        let unlisted_name = || self.sources.get(key)?.target.as_ref();
        self.names.get(key).or_else(unlisted_name)
    }

    /// Builds the statistics of all containers, sorted by name, including namespaces and containers
    /// that no engine lists.
    fn build_container_stats(
        &self,
        before: &CounterSnapshot,
        snapshot: &CounterSnapshot,
        seconds: f64,
    ) -> Vec<ContainerStats> {
        let samples_of = |key: &str| UsageSamplePair {
            now: snapshot.containers.get(key),
            before: before.containers.get(key),
            seconds,
        };

        let mut containers = Vec::new();
        let mut listed_ids = HashSet::new();
        for listing in &self.listings {
            for listed in &listing.containers {
                listed_ids.insert(&listed.id);
                let samples = samples_of(&listed.id);
                let mut container = ContainerStats::from_engine_listing(
                    &listing.engine,
                    listed.clone(),
                    &samples,
                    &self.attachments,
                );
                let source = self.sources.get(&listed.id);
                container.cgroup = source.and_then(|source| source.cgroup.clone());
                containers.push(container);
            }
        }

        let unlisted = self
            .sources
            .values()
            .filter(|source| !listed_ids.contains(&source.key));
        containers.extend(unlisted.filter_map(|source| {
            ContainerStats::from_unlisted_target(
                source,
                &samples_of(&source.key),
                &self.attachments,
            )
        }));
        containers.sort_by(|a, b| a.target.cmp(&b.target));
        containers
    }
}

/// Two samples of one container or namespace. A sample is `None` if the container did not exist at
/// that time.
struct UsageSamplePair<'a> {
    now: Option<&'a ContainerCounterSample>,
    before: Option<&'a ContainerCounterSample>,
    seconds: f64,
}

impl UsageSamplePair<'_> {
    /// Returns whether the earlier counters other than CPU time were carried over from an older
    /// sample, and so give no rate.
    fn is_previous_stale(&self) -> bool {
        self.before.is_some_and(|before| !before.is_detailed)
    }

    /// Returns the container's CPU, memory and disk usage, or `None` if its cgroup was not read.
    fn compute_load(&self) -> Option<ContainerResourceUsage> {
        let now = self.now?.usage?;
        let mut before = self.before.and_then(|before| before.usage);
        if let Some(before) = &mut before
            && self.is_previous_stale()
        {
            before.disk = now.disk;
        }
        Some(ContainerResourceUsage::new(
            &now,
            before.as_ref(),
            self.seconds,
        ))
    }

    fn interface_stats(
        &self,
        target: &str,
        attachments: &AttachmentsByTarget,
    ) -> Vec<InterfaceStats> {
        let before = match self.before {
            Some(before) if !self.is_previous_stale() => &before.counters[..],
            _ => &[],
        };
        let now = self.now.map_or(&[][..], |now| &now.counters);

        let interfaces = now.iter().map(|counters| {
            let before = before.iter().find(|before| before.name == counters.name);
            let stats = InterfaceStats::new(counters, before, self.seconds);
            let Some(record) = attachments.find_attachment(target, &counters.name) else {
                return stats;
            };
            InterfaceStats {
                link: Some(attach_point_name(record)),
                vlan: record.vlan.as_ref().map(ToString::to_string),
                network: record.network.as_ref().map(ToString::to_string),
                tenant: record.tenant.as_ref().map(ToString::to_string),
                addresses: record
                    .static_and_leased_addresses()
                    .iter()
                    .map(|address| address.ip())
                    .collect(),
                ..stats
            }
        });
        interfaces.collect()
    }
}

impl ContainerStats {
    fn from_engine_listing(
        engine: &str,
        listed: ListedContainer,
        samples: &UsageSamplePair<'_>,
        attachments: &AttachmentsByTarget,
    ) -> Self {
        let mut labels = BTreeMap::clone(&listed.labels);
        labels.retain(|name, _| !listed.labels.is_annotation(name));
        let engine_networks = Vec::from_iter(
            listed
                .endpoints
                .into_iter()
                .map(|endpoint| endpoint.network),
        );
        let mut other_networks = engine_networks.clone();
        other_networks
            .retain(|network| !attachments.is_attached_to_engine_network(&listed.name, network));

        Self {
            other_networks,
            interfaces: samples.interface_stats(&listed.name, attachments),
            ports: attachments.merge_published_ports(&listed.name, listed.ports),
            target: listed.name,
            id: Some(listed.id),
            engine: Some(engine.to_owned()),
            state: listed.state,
            image: listed.image,
            command: listed.command,
            created: listed.created,
            engine_networks,
            labels,
            usage: samples.compute_load(),
            cgroup_usage: samples.now.and_then(|now| now.usage),
            cgroup: None,
        }
        .with_inferred_network()
    }

    /// Infers the network of an interface that netpipe did not create. This is possible if the
    /// container has exactly one such interface, and exactly one entry in `other_networks`.
    fn with_inferred_network(mut self) -> Self {
        let mut foreign = self
            .interfaces
            .iter_mut()
            .filter(|interface| interface.link.is_none());
        if let (Some(only), None, [network]) =
            (foreign.next(), foreign.next(), &self.other_networks[..])
        {
            only.network = Some(network.clone());
        }
        self
    }

    /// Builds the statistics of a namespace, or of a container that no engine lists.
    fn from_unlisted_target(
        source: &ContainerCounterSource,
        samples: &UsageSamplePair<'_>,
        attachments: &AttachmentsByTarget,
    ) -> Option<Self> {
        let target = source.target.clone()?;
        Some(Self {
            interfaces: samples.interface_stats(&target, attachments),
            ports: attachments.merge_published_ports(&target, Vec::new()),
            target,
            state: "running".into(),
            usage: samples.compute_load(),
            cgroup_usage: samples.now.and_then(|now| now.usage),
            cgroup: source.cgroup.clone(),
            ..Self::default()
        })
    }

    fn has_id_prefix(&self, prefix: &str) -> bool {
        self.id.as_ref().is_some_and(|id| id.starts_with(prefix))
    }
}

impl ContainerResourceUsage {
    fn new(now: &CgroupUsage, before: Option<&CgroupUsage>, seconds: f64) -> Self {
        let cpu_time_used =
            before.map_or(Duration::ZERO, |before| now.cpu.saturating_sub(before.cpu));
        let disk_bytes = |usage: &CgroupUsage| usage.disk.read + usage.disk.written;
        Self {
            cpu_percent: round_to_one_decimal(
                cpu_time_used.as_secs_f64() / seconds.max(0.001) * 100.0,
            ),
            cpu_seconds: now.cpu.as_secs_f64(),
            memory_bytes: now.memory.working_set(),
            memory_limit_bytes: now.memory.limit,
            disk_read_bytes: now.disk.read,
            disk_written_bytes: now.disk.written,
            disk_bytes_per_second: rate_per_second(
                disk_bytes(now),
                disk_bytes(before.unwrap_or(now)),
                seconds,
            ),
            tasks: now.tasks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{OneWayTrafficCounters, OneWayTrafficStats};

    #[test]
    fn rates_are_of_what_came_since() {
        let flow = |bytes| OneWayTrafficCounters {
            bytes,
            ..OneWayTrafficCounters::default()
        };
        let rate =
            |now, before| OneWayTrafficStats::from_samples(flow(now), before, 0.5).bytes_per_second;
        assert_eq!(rate(1500, Some(flow(1000))).to_string(), "1000");
        assert_eq!(rate(1500, None).to_string(), "0");
        assert_eq!(rate(10, Some(flow(1000))).to_string(), "0");
    }
}
