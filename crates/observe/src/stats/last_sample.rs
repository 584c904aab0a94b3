//! Saves the counters of the last `netpipe stats` in the state directory. Rates since then are more
//! accurate than those of a short interval, and need no second sample.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::counter_sources::{ContainerCounterSample, CounterSnapshot};
use super::host::HostCounterSample;
use crate::cache_file;
use netpipe_context::Context;
use netpipe_sys::cgroup_stats::{CgroupUsage, DiskIoBytes};
use netpipe_sys::counters::{InterfaceCounters, OneWayTrafficCounters};

const LAST_SAMPLE_FILE: &str = "stats.last";

/// The maximum age of a sample that is used for current rates.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);

/// Bytes and packets that an interface received, and sent.
type SavedInterfaceCounters = (String, [u64; 4]);

#[derive(Serialize, Deserialize)]
struct SavedSample {
    boot: String,
    /// Since the host started.
    at: Duration,
    ticks: Option<(u64, u64)>,
    host: Vec<SavedInterfaceCounters>,
    /// By `ContainerCounterSource::key`.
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

fn counters_to_saved(all: &[InterfaceCounters]) -> Vec<SavedInterfaceCounters> {
    let numbers = |one: &InterfaceCounters| {
        let received = one.received;
        let sent = one.sent;
        [received.bytes, received.packets, sent.bytes, sent.packets]
    };
    let all = all.iter().map(|one| (one.name.clone(), numbers(one)));
    all.collect()
}

fn saved_to_counters(all: Vec<SavedInterfaceCounters>) -> Vec<InterfaceCounters> {
    let flow = |bytes, packets| OneWayTrafficCounters {
        bytes,
        packets,
        ..OneWayTrafficCounters::default()
    };
    let all = all
        .into_iter()
        .map(|(name, [a, b, c, d])| InterfaceCounters {
            name,
            received: flow(a, b),
            sent: flow(c, d),
        });
    all.collect()
}

/// The saved sample, if it is recent.
pub(super) fn read_if_recent(ctx: &Context) -> Option<CounterSnapshot> {
    let saved: SavedSample = cache_file::read_json(&sample_file_path(ctx))?;
    let ago = time_since_boot()?.checked_sub(saved.at)?;
    if saved.boot != ctx.boot_id().ok()? || ago > MAX_SAMPLE_AGE {
        return None;
    }
    let all = saved.used.into_iter().map(|(key, saved)| {
        let usage = saved.usage.map(|(cpu, read, written)| CgroupUsage {
            cpu,
            disk: DiskIoBytes { read, written },
            ..CgroupUsage::default()
        });
        let used = ContainerCounterSample {
            usage,
            counters: saved_to_counters(saved.interfaces),
            is_close: true,
        };
        (key, used)
    });
    Some(CounterSnapshot {
        at: Instant::now().checked_sub(ago)?,
        host: HostCounterSample {
            ticks: saved.ticks,
            processors: 1,
            counters: saved_to_counters(saved.host),
        },
        all: all.collect(),
    })
}

/// Saves a sample for the next command, which takes two of its own if this fails.
pub(super) fn write_to_cache_file(ctx: &Context, look: &CounterSnapshot) {
    let used = look.all.iter().map(|(key, used)| {
        let usage = used.usage.as_ref();
        let usage = usage.map(|usage| (usage.cpu, usage.disk.read, usage.disk.written));
        let interfaces = counters_to_saved(&used.counters);
        (key.clone(), SavedContainerUsage { usage, interfaces })
    });
    let (Some(now), Ok(boot)) = (time_since_boot(), ctx.boot_id()) else {
        return;
    };
    let saved = SavedSample {
        boot: boot.to_owned(),
        at: now.saturating_sub(look.at.elapsed()),
        ticks: look.host.ticks,
        host: counters_to_saved(&look.host.counters),
        used: used.collect(),
    };
    cache_file::write_json(&sample_file_path(ctx), &saved);
}
