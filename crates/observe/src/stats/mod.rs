//! Resource usage of this host and its containers. All field names are stable.
//!
//! A rate needs two samples of a counter. If the previous command saved one, the second is taken
//! while the engines are queried. Otherwise this command takes both.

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

/// The shortest interval for a rate: a busy processor accounts its time in steps of about 10 ms.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
pub struct StatsReport {
    /// Seconds since 1970.
    pub time: u64,
    /// The interval over which the rates were measured.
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

/// A container, or a namespace that netpipe has connected.
#[derive(Debug, Default, Serialize)]
pub struct ContainerStats {
    /// The name in the syntax of TARGET.
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The engine's socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    pub state: String,
    pub image: String,
    pub command: String,
    /// Seconds since 1970.
    pub created: i64,
    pub ports: Vec<String>,
    /// The engine's networks that it is connected to.
    pub engine_networks: Vec<String>,
    /// The engine's networks whose links netpipe did not create.
    #[serde(skip)]
    pub other_networks: Vec<String>,
    pub labels: BTreeMap<String, String>,
    #[serde(flatten)]
    pub usage: Option<ContainerResourceUsage>,
    pub interfaces: Vec<InterfaceStats>,
    #[serde(skip)]
    pub used: Option<CgroupUsage>,
    /// Its cgroup, relative to the root of each hierarchy.
    #[serde(skip)]
    pub group: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct ContainerResourceUsage {
    /// 100 is one whole processor.
    pub cpu_percent: f64,
    pub cpu_seconds: f64,
    /// The working set: excludes memory that the kernel can reclaim at once.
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
    /// The link that netpipe attached it to.
    pub link: Option<String>,
    pub vlan: Option<String>,
    pub network: Option<String>,
    /// The tenant of that network; on the host, the tenant whose router it leads to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Those that netpipe has given it.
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

/// A counter's growth per second, to one decimal place; 0 if the counter was reset.
fn rate_per_second(now: u64, before: u64, seconds: f64) -> f64 {
    round_to_one_decimal(now.saturating_sub(before) as f64 / seconds.max(0.001))
}

fn round_to_one_decimal(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// The consumer of the samples, which determines what is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SamplingMode {
    Stats,
    /// Container rates, and only the host's processors and memory.
    Screen,
    /// Counters without rates, which need only one sample.
    Metrics,
}

/// Takes repeated samples, each with the rates since the previous one.
pub struct StatsSampler<'a> {
    ctx: &'a Context,
    /// The targets to report; empty means all.
    targets: Vec<Target>,
    controllers: CgroupControllerMounts,
    files: Arc<OpenFileCache>,
    before: Option<CounterSnapshot>,
    /// A sample taken while the engines were queried.
    early: Option<CounterSnapshot>,
    /// The containers whose counters are all read; for the others only processor time is read.
    closely: Option<HashSet<String>>,
    purpose: SamplingMode,
    /// The cached container list, for callers that sample every second.
    keeps: Option<InventoryCache>,
    has_asked: bool,
}

/// The last survey, and the link events that invalidate it.
struct InventoryCache {
    events: LinkMonitor,
    known: Option<(Instant, ContainerInventory)>,
}

/// The maximum age of a survey. A container without a network causes no link event, so it is
/// noticed only then.
const INVENTORY_MAX_AGE: Duration = Duration::from_secs(15);

impl<'a> StatsSampler<'a> {
    pub fn new(ctx: &'a Context, targets: Vec<Target>) -> Result<Self> {
        let controllers =
            CgroupControllerMounts::find().or_fail_with(|| "cannot read what is mounted".into())?;
        Ok(Self {
            ctx,
            targets,
            controllers,
            files: Arc::default(),
            before: None,
            early: None,
            closely: None,
            purpose: SamplingMode::Stats,
            keeps: None,
            has_asked: false,
        })
    }

    /// A sampler for use every second: it queries engines and records again only after a change.
    pub fn with_inventory_cache(ctx: &'a Context) -> Result<Self> {
        let events = LinkMonitor::subscribe().or_fail_with(|| "cannot hear of links".into())?;
        let keeps = Some(InventoryCache {
            events,
            known: None,
        });
        Ok(Self {
            keeps,
            purpose: SamplingMode::Screen,
            files: Arc::new(OpenFileCache::new_with_raised_fd_limit()),
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// A sampler for counters only.
    pub fn without_rates(ctx: &'a Context, files: &Arc<OpenFileCache>) -> Result<Self> {
        Ok(Self {
            files: Arc::clone(files),
            purpose: SamplingMode::Metrics,
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// Limits full reads to these containers; the others report only processor time. `None` reads
    /// all.
    pub fn set_detailed_containers(&mut self, at: Option<HashSet<String>>) {
        self.closely = at;
    }

    /// Whether the last sample queried the engines.
    pub fn has_queried_engines(&self) -> bool {
        self.has_asked
    }

    pub fn sample(&mut self) -> Result<StatsReport> {
        let kept = self.take_cached_inventory()?;
        self.has_asked = kept.is_none();
        let (since, known) = match kept {
            Some(known) => known,
            None => (Instant::now(), self.collect_inventory()?),
        };
        let mut look = match self.early.take() {
            Some(look) => look,
            None => self.read_counters(&known)?,
        };
        if let Some(before) = &self.before {
            look.carry_over_unread_counters(before);
        }
        let stats = self.build_report(&known, self.before.as_ref().unwrap_or(&look), &look);
        if self.purpose == SamplingMode::Stats {
            last_sample::write_to_cache_file(self.ctx, &look);
        }
        self.before = Some(look);
        if let Some(keeps) = &mut self.keeps {
            keeps.known = Some((since, known));
        }
        stats
    }

    fn read_counters(&self, known: &ContainerInventory) -> Result<CounterSnapshot> {
        let passed = self.before.as_ref().map(|before| before.at.elapsed());
        if let Some(left) = passed.and_then(|passed| MIN_SAMPLE_INTERVAL.checked_sub(passed)) {
            self.ctx.interrupt.sleep_for(left)?;
        }
        let wanted = self.closely.as_ref();
        let before = self.before.as_ref();
        let is_new = |key: &str| before.is_some_and(|before| !before.contains_source(key));
        let closely = |key: &str| {
            let is_wanted = |all: &HashSet<String>| {
                known
                    .container_name(key)
                    .is_some_and(|name| all.contains(name))
                    || is_new(key)
            };
            wanted.is_none_or(is_wanted)
        };
        let controllers = &self.controllers;
        let purpose = self.purpose;
        Ok(CounterSnapshot::read(
            &known.spots,
            controllers,
            purpose,
            &self.files,
            &closely,
        ))
    }

    /// The cached survey, if it is still valid.
    fn take_cached_inventory(&mut self) -> Result<Option<(Instant, ContainerInventory)>> {
        let Some(keeps) = &mut self.keeps else {
            return Ok(None);
        };
        let has_changed = keeps
            .events
            .poll_and_discard_events()
            .or_fail_with(|| "cannot hear of links".into())?;
        let known = keeps
            .known
            .take()
            .filter(|(since, _)| !has_changed && since.elapsed() < INVENTORY_MAX_AGE);
        Ok(known)
    }

    /// Only an unfiltered `netpipe stats` lists images.
    fn should_list_images(&self) -> bool {
        self.targets.is_empty() && self.purpose == SamplingMode::Stats
    }

    /// Finds the running containers, and takes the first sample while the engines are queried.
    fn collect_inventory(&mut self) -> Result<ContainerInventory> {
        std::thread::scope(|scope| {
            let asked = engines::spawn_fetch_and_cache_containers(
                self.ctx,
                scope,
                self.should_list_images(),
            )?;
            let wiring = AttachmentsByTarget::read(self.ctx);
            let spots =
                counter_sources::find_cgroups_and_namespaces(self.ctx, &self.files, &wiring)?;
            let groups = spots
                .values()
                .filter_map(|spot| spot.group.as_ref()?.file_name());
            let groups: HashSet<_> = groups.collect();
            let is_there = |path: &Path| path.file_name().is_some_and(|name| groups.contains(name));
            self.files.retain_directories(is_there);
            let look = || {
                CounterSnapshot::read(
                    &spots,
                    &self.controllers,
                    self.purpose,
                    &self.files,
                    &|_| true,
                )
            };
            let passed = self.before.as_ref().map(|before| before.at.elapsed());
            if self.before.is_none() && self.purpose != SamplingMode::Metrics {
                let now = look();
                match last_sample::read_if_recent(self.ctx)
                    .filter(|saved| now.can_compute_rates_from(saved))
                {
                    Some(saved) => (self.before, self.early) = (Some(saved), Some(now)),
                    None => self.before = Some(now),
                }
            } else if self.closely.is_none()
                && passed.is_none_or(|passed| passed >= MIN_SAMPLE_INTERVAL)
            {
                self.early = Some(look());
            }
            let told = engines::join_container_list_queries(self.ctx, asked);
            let listed = told.iter().flat_map(|one| &one.containers);
            let names = listed.map(|one| (one.id.clone(), one.name.clone()));
            Ok(ContainerInventory {
                names: names.collect(),
                told,
                wiring,
                spots,
            })
        })
    }

    /// Keeps the requested containers. Two engines may each have a container of the same name.
    fn filter_requested_containers(
        &self,
        mut all: Vec<ContainerStats>,
    ) -> Result<Vec<ContainerStats>> {
        let texts: Vec<String> = self.targets.iter().map(ToString::to_string).collect();
        // A name takes precedence over an id prefix.
        let is_name = |text: &String| all.iter().any(|one| one.target == *text);
        let (names, ids): (Vec<_>, Vec<_>) = texts.iter().partition(|text| is_name(text));
        if let Some(id) = ids
            .iter()
            .find(|id| !all.iter().any(|one| one.has_id_prefix(id)))
        {
            let missing = Error::not_found(format!("nothing that runs here is `{id}`"));
            return Err(missing.with_hint("see all: netpipe stats"));
        }
        all.retain(|one| {
            names.contains(&&one.target) || ids.iter().any(|id| one.has_id_prefix(id))
        });
        Ok(all)
    }

    fn build_report(
        &self,
        known: &ContainerInventory,
        before: &CounterSnapshot,
        look: &CounterSnapshot,
    ) -> Result<StatsReport> {
        let seconds = (look.at - before.at).as_secs_f64();
        let mut containers = known.build_container_stats(before, look, seconds);
        if !self.targets.is_empty() {
            containers = self.filter_requested_containers(containers)?;
        }
        let host = || HostStats::new(self.ctx, &before.host, &look.host, seconds, self.purpose);
        let host = self.targets.is_empty().then(host).transpose()?;
        Ok(StatsReport {
            time: unix_now_secs(),
            seconds: (seconds * 1000.0).round() / 1000.0,
            host,
            images: known
                .told
                .iter()
                .flat_map(EngineContainersAndImages::images_with_containers)
                .collect(),
            containers,
        })
    }
}

/// The running containers, the sources of their counters, and their attachments.
struct ContainerInventory {
    told: Vec<EngineContainersAndImages>,
    /// Container names by id.
    names: HashMap<String, String>,
    wiring: AttachmentsByTarget,
    spots: CounterSourcesByContainer,
}

impl ContainerInventory {
    fn container_name(&self, key: &str) -> Option<&String> {
        let other = || self.spots.get(key)?.target.as_ref();
        self.names.get(key).or_else(other)
    }

    /// All containers, sorted by name, including those and the namespaces that no engine lists.
    fn build_container_stats(
        &self,
        before: &CounterSnapshot,
        look: &CounterSnapshot,
        seconds: f64,
    ) -> Vec<ContainerStats> {
        let measured = |key: &str| UsageSamplePair {
            now: look.all.get(key),
            before: before.all.get(key),
            seconds,
        };
        let mut containers = Vec::new();
        let mut listed = HashSet::new();
        for one in &self.told {
            for shown in &one.containers {
                listed.insert(&shown.id);
                let used = measured(&shown.id);
                let mut container = ContainerStats::from_engine_listing(
                    &one.engine,
                    shown.clone(),
                    &used,
                    &self.wiring,
                );
                let spot = self.spots.get(&shown.id);
                container.group = spot.and_then(|spot| spot.group.clone());
                containers.push(container);
            }
        }
        let others = self
            .spots
            .values()
            .filter(|spot| !listed.contains(&spot.key));
        containers.extend(others.filter_map(|spot| {
            ContainerStats::from_unlisted_target(spot, &measured(&spot.key), &self.wiring)
        }));
        containers.sort_by(|one, other| one.target.cmp(&other.target));
        containers
    }
}

/// The usage of one container or namespace in two samples; none where it did not exist.
struct UsageSamplePair<'a> {
    now: Option<&'a ContainerCounterSample>,
    before: Option<&'a ContainerCounterSample>,
    seconds: f64,
}

impl UsageSamplePair<'_> {
    /// Whether the earlier counters were carried over from an older sample, and so give no rate.
    fn is_previous_stale(&self) -> bool {
        self.before.is_some_and(|before| !before.is_close)
    }

    fn compute_load(&self) -> Option<ContainerResourceUsage> {
        let now = self.now?.usage?;
        let mut before = self.before.and_then(|before| before.usage);
        if let Some(before) = before.as_mut().filter(|_| self.is_previous_stale()) {
            before.disk = now.disk;
        }
        Some(ContainerResourceUsage::new(
            &now,
            before.as_ref(),
            self.seconds,
        ))
    }

    fn interface_stats(&self, target: &str, wiring: &AttachmentsByTarget) -> Vec<InterfaceStats> {
        let before = self.before.filter(|_| !self.is_previous_stale());
        let before = before.map_or(&[][..], |before| &before.counters);
        let now = self.now.map_or(&[][..], |now| &now.counters);
        let all = now.iter().map(|one| {
            let before = before.iter().find(|before| before.name == one.name);
            let counted = InterfaceStats::new(one, before, self.seconds);
            let Some(record) = wiring.find_attachment(target, &one.name) else {
                return counted;
            };
            InterfaceStats {
                link: Some(attach_point_name(record)),
                vlan: record.vlan.as_ref().map(ToString::to_string),
                network: record.network.as_ref().map(ToString::to_string),
                tenant: record.tenant.as_ref().map(ToString::to_string),
                addresses: record
                    .static_and_leased_addresses()
                    .iter()
                    .map(|it| it.ip())
                    .collect(),
                ..counted
            }
        });
        all.collect()
    }
}

impl ContainerStats {
    fn from_engine_listing(
        engine: &str,
        shown: ListedContainer,
        used: &UsageSamplePair<'_>,
        wiring: &AttachmentsByTarget,
    ) -> Self {
        let mut labels = BTreeMap::clone(&shown.labels);
        labels.retain(|name, _| !shown.labels.is_annotation(name));
        let engine_networks = Vec::from_iter(shown.endpoints.into_iter().map(|it| it.network));
        let mut other_networks = engine_networks.clone();
        other_networks
            .retain(|network| !wiring.is_attached_to_engine_network(&shown.name, network));
        Self {
            other_networks,
            interfaces: used.interface_stats(&shown.name, wiring),
            ports: wiring.merge_published_ports(&shown.name, shown.ports),
            target: shown.name,
            id: Some(shown.id),
            engine: Some(engine.to_owned()),
            state: shown.state,
            image: shown.image,
            command: shown.command,
            created: shown.created,
            engine_networks,
            labels,
            usage: used.compute_load(),
            used: used.now.and_then(|now| now.usage),
            group: None,
        }
        .with_inferred_network()
    }

    /// Assigns the only interface that netpipe did not create to the engine's only other network.
    fn with_inferred_network(mut self) -> Self {
        let mut others = self.interfaces.iter_mut().filter(|one| one.link.is_none());
        if let (Some(only), None, [network]) =
            (others.next(), others.next(), &self.other_networks[..])
        {
            only.network = Some(network.clone());
        }
        self
    }

    /// A namespace, or a container that no engine lists.
    fn from_unlisted_target(
        spot: &ContainerCounterSource,
        used: &UsageSamplePair<'_>,
        wiring: &AttachmentsByTarget,
    ) -> Option<Self> {
        let target = spot.target.clone()?;
        Some(Self {
            interfaces: used.interface_stats(&target, wiring),
            ports: wiring.merge_published_ports(&target, Vec::new()),
            target,
            state: "running".into(),
            usage: used.compute_load(),
            used: used.now.and_then(|now| now.usage),
            group: spot.group.clone(),
            ..Self::default()
        })
    }

    fn has_id_prefix(&self, start: &str) -> bool {
        self.id.as_ref().is_some_and(|id| id.starts_with(start))
    }
}

impl ContainerResourceUsage {
    fn new(now: &CgroupUsage, before: Option<&CgroupUsage>, seconds: f64) -> Self {
        let cpu = before.map_or(Duration::ZERO, |before| now.cpu.saturating_sub(before.cpu));
        let moved = |used: &CgroupUsage| used.disk.read + used.disk.written;
        Self {
            cpu_percent: round_to_one_decimal(cpu.as_secs_f64() / seconds.max(0.001) * 100.0),
            cpu_seconds: now.cpu.as_secs_f64(),
            memory_bytes: now.memory.working_set(),
            memory_limit_bytes: now.memory.limit,
            disk_read_bytes: now.disk.read,
            disk_written_bytes: now.disk.written,
            disk_bytes_per_second: rate_per_second(
                moved(now),
                moved(before.unwrap_or(now)),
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
        let of =
            |now, before| OneWayTrafficStats::from_samples(flow(now), before, 0.5).bytes_per_second;
        assert_eq!(of(1500, Some(flow(1000))).to_string(), "1000");
        assert_eq!(of(1500, None).to_string(), "0");
        assert_eq!(of(10, Some(flow(1000))).to_string(), "0");
    }
}
