//! Saves the counters of the last `netpipe stats`, so that the next one can answer at once.
//!
//! A rate needs two samples. Taking both costs a tenth of a second and gives rough numbers, so a
//! recent run's sample serves as the first.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::host::HostCounterSample;
use super::snapshot::{ContainerCounterSample, CounterSnapshot};
use crate::cache_file;
use netpipe_context::Context;
use netpipe_sys::cgroup_stats::{CgroupUsage, DiskIoBytes};
use netpipe_sys::counters::{InterfaceCounters, OneWayTrafficCounters};

const LAST_SAMPLE_FILE: &str = "stats.last";

/// The maximum age at which a saved sample is still used to compute current rates.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);

/// An interface's name, and its received bytes, received packets, sent bytes and sent packets.
type SavedInterfaceCounters = (String, [u64; 4]);

#[derive(Serialize, Deserialize)]
struct SavedSample {
    boot: String,
    /// When the sample was taken, by `CLOCK_MONOTONIC`.
    at: Duration,
    /// The total and idle ticks of all processors.
    ticks: Option<(u64, u64)>,
    host: Vec<SavedInterfaceCounters>,
    /// The usage of each container, by `ContainerCounterSource::key`.
    used: HashMap<String, SavedContainerUsage>,
}

#[derive(Serialize, Deserialize)]
struct SavedContainerUsage {
    /// The processor time, and the bytes read and written.
    usage: Option<(Duration, u64, u64)>,
    interfaces: Vec<SavedInterfaceCounters>,
}

fn sample_file_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join(LAST_SAMPLE_FILE)
}

fn time_since_boot() -> Option<Duration> {
    clock_gettime(ClockId::CLOCK_MONOTONIC).ok().map(Into::into)
}

fn counters_to_saved(interfaces: &[InterfaceCounters]) -> Vec<SavedInterfaceCounters> {
    let numbers = |interface: &InterfaceCounters| {
        let received = interface.received;
        let sent = interface.sent;
        [received.bytes, received.packets, sent.bytes, sent.packets]
    };
    interfaces.iter().map(|interface| (interface.name.clone(), numbers(interface))).collect()
}

fn saved_to_counters(saved: Vec<SavedInterfaceCounters>) -> Vec<InterfaceCounters> {
    let flow = |bytes, packets| OneWayTrafficCounters {
        bytes,
        packets,
        ..OneWayTrafficCounters::default()
    };
    saved
        .into_iter()
        .map(|(name, [rx_bytes, rx_packets, tx_bytes, tx_packets])| InterfaceCounters {
            name,
            received: flow(rx_bytes, rx_packets),
            sent: flow(tx_bytes, tx_packets),
        })
        .collect()
}

pub(super) fn read_if_recent(ctx: &Context) -> Option<CounterSnapshot> {
    let saved: SavedSample = cache_file::read_json(&sample_file_path(ctx))?;
    let age = time_since_boot()?.checked_sub(saved.at)?;
    if saved.boot != ctx.boot_id().ok()? || age > MAX_SAMPLE_AGE {
        return None;
    }

    let samples = saved.used.into_iter().map(|(key, saved)| {
        let usage = saved.usage.map(|(cpu, read, written)| CgroupUsage {
            cpu,
            disk: DiskIoBytes { read, written },
            ..CgroupUsage::default()
        });
        let sample = ContainerCounterSample {
            usage,
            counters: saved_to_counters(saved.interfaces),
            is_detailed: true,
        };
        (key, sample)
    });

    Some(CounterSnapshot {
        taken_at: Instant::now().checked_sub(age)?,
        host: HostCounterSample {
            ticks: saved.ticks,
            processors: 1,
            counters: saved_to_counters(saved.host),
        },
        containers: samples.collect(),
    })
}

/// Saves a sample for the next command. Errors are ignored: the next command then takes two samples
/// itself.
pub(super) fn write_to_cache_file(ctx: &Context, snapshot: &CounterSnapshot) {
    let containers = snapshot.containers.iter().map(|(key, sample)| {
        let usage =
            sample.usage.as_ref().map(|usage| (usage.cpu, usage.disk.read, usage.disk.written));
        let interfaces = counters_to_saved(&sample.counters);
        (key.clone(), SavedContainerUsage { usage, interfaces })
    });

    let (Some(now), Ok(boot)) = (time_since_boot(), ctx.boot_id()) else {
        return;
    };
    let saved = SavedSample {
        boot: boot.to_owned(),
        at: now.saturating_sub(snapshot.taken_at.elapsed()),
        ticks: snapshot.host.ticks,
        host: counters_to_saved(&snapshot.host.counters),
        used: containers.collect(),
    };
    cache_file::write_json(&sample_file_path(ctx), &saved);
}
