//! Takes the samples behind `netpipe stats`, `netpipe top` and the metrics, and turns them into
//! reports.
//!
//! A report needs an *inventory*, the running containers with the *source* of each one's counters,
//! and two *snapshots* of all counters, to compute rates. The metrics need just one snapshot.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::attachments::AttachmentsByTarget;
use super::counter_sources::{self, CounterSourcesByContainer};
use super::engines::{self, EngineInventory};
use super::inventory::ContainerInventory;
use super::snapshot::CounterSnapshot;
use super::{
    ContainerStats, HostResourceUsage, MIN_SAMPLE_INTERVAL, SamplingMode, StatsReport, last_sample,
};
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::Context;
use netpipe_spec::Target;
use netpipe_sys::cgroup_stats::CgroupControllerMounts;
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::procfile::OpenFileCache;

/// The maximum age of a cached inventory. A container without a network causes no link event, so it
/// may go unnoticed until the cache expires.
const INVENTORY_MAX_AGE: Duration = Duration::from_secs(15);

/// The latest container inventory, and a monitor for the link events that invalidate it.
struct InventoryCache {
    events: LinkMonitor,
    inventory: Option<TimedInventory>,
}

struct TimedInventory {
    collected_at: Instant,
    inventory: ContainerInventory,
}

pub struct StatsSampler<'a> {
    ctx: &'a Context,
    /// The targets to report; empty means all.
    targets: Vec<Target>,
    controllers: CgroupControllerMounts,
    /// Keeps the counters' files open from one sample to the next.
    files: Arc<OpenFileCache>,
    previous: Option<CounterSnapshot>,
    /// The containers for which all counters are read; for the rest, only CPU time is read. `None`
    /// means all containers.
    detailed_containers: Option<HashSet<String>>,
    mode: SamplingMode,
    /// The cached container inventory, for callers that sample every second.
    inventory_cache: Option<InventoryCache>,
    /// Whether the last sample queried the engines instead of using the cached inventory.
    queried_engines: bool,
}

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
            detailed_containers: None,
            mode: SamplingMode::Stats,
            inventory_cache: None,
            queried_engines: false,
        })
    }

    /// Creates a sampler for use every second. The sampler reads the engines and the records again
    /// only after a link has changed, or after `INVENTORY_MAX_AGE`.
    pub fn new_sampler_with_inventory_cache(ctx: &'a Context) -> Result<Self> {
        let events =
            LinkMonitor::subscribe().or_fail_with(|| "cannot subscribe to link events".into())?;
        let cache = Some(InventoryCache { events, inventory: None });
        Ok(Self {
            inventory_cache: cache,
            mode: SamplingMode::Screen,
            files: Arc::new(OpenFileCache::new_with_raised_fd_limit()),
            ..Self::new(ctx, Vec::new())?
        })
    }

    pub fn new_sampler_without_rates(ctx: &'a Context, files: &Arc<OpenFileCache>) -> Result<Self> {
        Ok(Self {
            files: Arc::clone(files),
            mode: SamplingMode::Metrics,
            ..Self::new(ctx, Vec::new())?
        })
    }

    /// Limits the reading of all counters to `containers` and to newly started containers; the
    /// others report only processor time. `None` reads all counters of all containers.
    pub fn limit_full_sampling_to_containers(&mut self, containers: Option<HashSet<String>>) {
        self.detailed_containers = containers;
    }

    pub fn has_queried_engines(&self) -> bool {
        self.queried_engines
    }

    pub fn sample(&mut self) -> Result<StatsReport> {
        // First get the inventory. Collecting a new one may yield a snapshot on the side, which
        // saves reading the counters again.
        let cached = self.take_cached_inventory_if_fresh()?;
        self.queried_engines = cached.is_none();
        let (timed_inventory, early_snapshot) = match cached {
            Some(cached) => (cached, None),
            None => self.list_containers_while_sampling()?,
        };

        let mut snapshot = match early_snapshot {
            Some(snapshot) => snapshot,
            None => self.wait_min_interval_and_read_counters(&timed_inventory.inventory)?,
        };
        // A container that was not read in detail keeps its other counters from the previous
        // sample.
        if let Some(previous) = &self.previous {
            snapshot.carry_over_unread_counters(previous);
        }

        let before = self.previous.as_ref().unwrap_or(&snapshot);
        let report = self.build_report(&timed_inventory.inventory, before, &snapshot);

        if self.mode == SamplingMode::Stats {
            last_sample::write_to_cache_file(self.ctx, &snapshot);
        }
        self.previous = Some(snapshot);
        if let Some(cache) = &mut self.inventory_cache {
            cache.inventory = Some(timed_inventory);
        }
        report
    }

    fn time_since_previous_sample(&self) -> Option<Duration> {
        Some(self.previous.as_ref()?.taken_at.elapsed())
    }

    /// Reads the counters of all containers, after waiting until `MIN_SAMPLE_INTERVAL` has passed
    /// since the previous sample.
    fn wait_min_interval_and_read_counters(
        &self,
        inventory: &ContainerInventory,
    ) -> Result<CounterSnapshot> {
        if let Some(elapsed) = self.time_since_previous_sample()
            && let Some(remaining) = MIN_SAMPLE_INTERVAL.checked_sub(elapsed)
        {
            self.ctx.interrupt.sleep_for(remaining)?;
        }

        let detailed = self.detailed_containers.as_ref();
        let previous = self.previous.as_ref();
        // `key` identifies a container's source. A container that the previous sample did not have
        // is read in full, because it has no counters to carry over.
        let is_new =
            |key: &str| previous.is_some_and(|previous| !previous.has_sample_of_container(key));
        let is_detailed = |key: &str| {
            let Some(names) = detailed else {
                return true;
            };
            let is_selected =
                inventory.container_name(key).is_some_and(|name| names.contains(name));
            is_selected || is_new(key)
        };

        let controllers = &self.controllers;
        let mode = self.mode;
        Ok(CounterSnapshot::read(&inventory.sources, controllers, mode, &self.files, &is_detailed))
    }

    fn take_cached_inventory_if_fresh(&mut self) -> Result<Option<TimedInventory>> {
        let Some(cache) = &mut self.inventory_cache else {
            return Ok(None);
        };
        let has_changed = cache
            .events
            .poll_and_discard_events()
            .or_fail_with(|| "cannot subscribe to link events".into())?;
        // The inventory is taken out in any case, so that an outdated one is dropped. `sample` puts
        // the current one back.
        let cached = cache.inventory.take();
        if has_changed {
            return Ok(None);
        }
        Ok(cached.filter(|cached| cached.collected_at.elapsed() < INVENTORY_MAX_AGE))
    }

    fn should_list_images(&self) -> bool {
        self.targets.is_empty() && self.mode == SamplingMode::Stats
    }

    /// Finds the running containers. To save time, reads the counters while the engines are queried,
    /// and also returns that sample if the report can use it.
    fn list_containers_while_sampling(
        &mut self,
    ) -> Result<(TimedInventory, Option<CounterSnapshot>)> {
        let collected_at = Instant::now();
        std::thread::scope(|scope| {
            let engine_queries = engines::spawn_fetch_and_cache_containers(
                self.ctx,
                scope,
                self.should_list_images(),
            )?;
            // The engines are now answering in other threads. Meanwhile, find the sources without
            // their help.
            let attachments = AttachmentsByTarget::read(self.ctx);
            let sources = counter_sources::find_counter_sources_of_all_targets(
                self.ctx,
                &self.files,
                &attachments,
            )?;
            self.close_files_of_removed_cgroups(&sources);

            let needs_baseline = self.previous.is_none() && self.mode != SamplingMode::Metrics;
            let early_snapshot = if needs_baseline {
                self.set_baseline_for_rates(&sources)
            } else {
                self.read_all_counters_if_due(&sources)
            };

            let listings = engines::join_container_list_queries(self.ctx, engine_queries);
            let inventory = ContainerInventory::new(listings, attachments, sources);
            Ok((TimedInventory { collected_at, inventory }, early_snapshot))
        })
    }

    /// Closes the cached file descriptors of cgroups that no longer belong to a container, so that
    /// a long-running sampler does not accumulate them.
    fn close_files_of_removed_cgroups(&self, sources: &CounterSourcesByContainer) {
        let live_cgroup_names: HashSet<_> =
            sources.values().filter_map(|source| source.cgroup.as_ref()?.file_name()).collect();
        let is_live =
            |path: &Path| path.file_name().is_some_and(|name| live_cgroup_names.contains(name));
        self.files.evict_files_of_unwanted_directories(is_live);
    }

    /// Sets `previous` for the first report. If the last command saved a usable sample, that is the
    /// baseline, and the current counters are returned. Otherwise the current counters are the baseline,
    /// and the report needs another sample.
    fn set_baseline_for_rates(
        &mut self,
        sources: &CounterSourcesByContainer,
    ) -> Option<CounterSnapshot> {
        let current_snapshot = self.read_all_counters(sources);
        if let Some(saved) = last_sample::read_if_recent(self.ctx)
            && current_snapshot.can_compute_rates_from(&saved)
        {
            self.previous = Some(saved);
            return Some(current_snapshot);
        }
        self.previous = Some(current_snapshot);
        None
    }

    /// Returns a sample, unless the previous one is too recent, or only some containers are to be read in
    /// detail: selecting those needs their names from the engines.
    fn read_all_counters_if_due(
        &self,
        sources: &CounterSourcesByContainer,
    ) -> Option<CounterSnapshot> {
        let is_due =
            self.time_since_previous_sample().is_none_or(|elapsed| elapsed >= MIN_SAMPLE_INTERVAL);
        (is_due && self.detailed_containers.is_none()).then(|| self.read_all_counters(sources))
    }

    /// Reads every counter at once. Unlike `wait_min_interval_and_read_counters`, does not wait, and needs no inventory.
    fn read_all_counters(&self, sources: &CounterSourcesByContainer) -> CounterSnapshot {
        let is_detailed = |_key: &str| true;
        CounterSnapshot::read(sources, &self.controllers, self.mode, &self.files, &is_detailed)
    }

    /// Keeps only the requested containers, and fails if a name or ID matches none. A name may
    /// match several containers, because two engines may each have a container of that name.
    fn filter_requested_containers(
        &self,
        mut containers: Vec<ContainerStats>,
    ) -> Result<Vec<ContainerStats>> {
        // A name takes precedence over an id prefix.
        let mut names = Vec::new();
        let mut id_prefixes = Vec::new();
        for requested in self.targets.iter().map(ToString::to_string) {
            if containers.iter().any(|container| container.target == requested) {
                names.push(requested);
            } else if containers
                .iter()
                .any(|container| container.container_id_starts_with(&requested))
            {
                id_prefixes.push(requested);
            } else {
                let error = Error::not_found(format!("no such running container: {requested}"));
                return Err(error.with_hint("see all: netpipe stats"));
            }
        }

        containers.retain(|container| {
            names.contains(&container.target)
                || id_prefixes.iter().any(|id| container.container_id_starts_with(id))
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
            Some(HostResourceUsage::new(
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
                .flat_map(EngineInventory::list_images_and_their_containers)
                .collect(),
            containers,
        })
    }
}
