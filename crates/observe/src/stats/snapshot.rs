//! One sample of the counters of the host and of all containers.
//!
//! Reading everything every second is costly, so `netpipe top` takes a detailed sample only of the
//! containers on or near the screen. For the others it reads the processor time, which it sorts by,
//! and carries their other counters over from the previous snapshot.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Instant;

use super::counter_sources::{ContainerCounterSource, CounterSourcesByContainer};
use super::host::HostCounterSample;
use super::parallel::parallel_map;
use super::{MIN_SAMPLE_INTERVAL, SamplingMode};
use netpipe_sys::cgroup_stats::{CgroupControllerMounts, CgroupUsage};
use netpipe_sys::counters::InterfaceCounters;
use netpipe_sys::procfile::OpenFileCache;

#[derive(Debug)]
pub(super) struct CounterSnapshot {
    pub taken_at: Instant,
    pub host: HostCounterSample,
    pub containers: HashMap<String, ContainerCounterSample>,
}

impl CounterSnapshot {
    /// Takes a sample: all counters for the sources where `is_detailed` is true, and otherwise only
    /// CPU time.
    pub fn read(
        sources: &CounterSourcesByContainer,
        controllers: &CgroupControllerMounts,
        mode: SamplingMode,
        files: &OpenFileCache,
        is_detailed: &(dyn Fn(&str) -> bool + Sync),
    ) -> Self {
        let taken_at = Instant::now();
        let read_usage = |group: &PathBuf| match mode {
            SamplingMode::Metrics => controllers.read_cpu_and_memory(files, group),
            _ => controllers.read_usage(files, group),
        };
        let read_sample = |source: &ContainerCounterSource| {
            if is_detailed(&source.key) {
                ContainerCounterSample {
                    usage: source.cgroup.as_ref().map(read_usage),
                    counters: source.read_interface_counters(),
                    is_detailed: true,
                }
            } else {
                ContainerCounterSample {
                    usage: source.cgroup.as_ref().map(|group| CgroupUsage {
                        cpu: controllers.read_cpu_time(files, group),
                        ..CgroupUsage::default()
                    }),
                    ..ContainerCounterSample::default()
                }
            }
        };

        let sources: Vec<_> = sources.values().collect();
        let read_host = || HostCounterSample::read(mode);
        let (samples, host) =
            parallel_map(&sources, |source| (source.key.clone(), read_sample(source)), read_host);
        Self { containers: samples.into_iter().collect(), host, taken_at }
    }

    pub fn has_sample_of_container(&self, key: &str) -> bool {
        self.containers.contains_key(key)
    }

    /// Returns whether `before` is old enough for rates, and has every counter of this sample with
    /// no reset in between.
    pub fn can_compute_rates_from(&self, before: &Self) -> bool {
        self.taken_at - before.taken_at >= MIN_SAMPLE_INTERVAL
            && self.containers.iter().all(|(key, now)| {
                before.containers.get(key).is_some_and(|earlier| now.has_no_reset_since(earlier))
            })
    }

    pub fn carry_over_unread_counters(&mut self, before: &Self) {
        for (key, sample) in self.containers.iter_mut().filter(|(_, sample)| !sample.is_detailed) {
            let Some(before) = before.containers.get(key) else {
                continue;
            };
            sample.counters.clone_from(&before.counters);
            if let (Some(now), Some(before)) = (&mut sample.usage, before.usage) {
                *now = CgroupUsage { cpu: now.cpu, ..before };
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ContainerCounterSample {
    pub usage: Option<CgroupUsage>,
    pub counters: Vec<InterfaceCounters>,
    /// Whether all counters were read, not only processor time.
    pub is_detailed: bool,
}

impl ContainerCounterSample {
    /// Returns whether neither the CPU time nor an interface's byte counters have decreased since
    /// `before`, and `before` has every interface of this sample.
    fn has_no_reset_since(&self, before: &Self) -> bool {
        let cpu_time = |sample: &Self| sample.usage.map(|usage| usage.cpu);
        let has_not_decreased = |now: &InterfaceCounters| {
            before.counters.iter().find(|earlier| earlier.name == now.name).is_some_and(|earlier| {
                now.received.bytes >= earlier.received.bytes && now.sent.bytes >= earlier.sent.bytes
            })
        };
        // `None` is less than any time, so a sample that has lost its cgroup counts as reset.
        cpu_time(self) >= cpu_time(before) && self.counters.iter().all(has_not_decreased)
    }
}
