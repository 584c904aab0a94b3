//! Saves the counters of the last `netpipe stats` in the state directory. Rates since then are more
//! accurate than those of a short interval, and need no second sample.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::host::HostLook;
use super::spots::{Look, Used};
use crate::saved;
use netpipe_context::Context;
use netpipe_sys::counters::{Counters, Flow};
use netpipe_sys::usage::{Disk, Usage};

const NAME: &str = "stats.last";

/// The maximum age of a sample that is used for current rates.
const FRESH: Duration = Duration::from_secs(10);

/// Bytes and packets that an interface received, and sent.
type Interface = (String, [u64; 4]);

#[derive(Serialize, Deserialize)]
struct Saved {
    boot: String,
    /// Since the host started.
    at: Duration,
    ticks: Option<(u64, u64)>,
    host: Vec<Interface>,
    /// By `Spot::key`.
    used: HashMap<String, SavedUse>,
}

#[derive(Serialize, Deserialize)]
struct SavedUse {
    /// The processor time, and the bytes read and written.
    usage: Option<(Duration, u64, u64)>,
    interfaces: Vec<Interface>,
}

fn path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join(NAME)
}

fn since_boot() -> Option<Duration> {
    clock_gettime(ClockId::CLOCK_MONOTONIC).ok().map(Into::into)
}

fn saved(all: &[Counters]) -> Vec<Interface> {
    let numbers = |one: &Counters| {
        let (received, sent) = (one.received, one.sent);
        [received.bytes, received.packets, sent.bytes, sent.packets]
    };
    let all = all.iter().map(|one| (one.name.clone(), numbers(one)));
    all.collect()
}

fn read_back(all: Vec<Interface>) -> Vec<Counters> {
    let flow = |bytes, packets| Flow {
        bytes,
        packets,
        ..Flow::default()
    };
    let all = all.into_iter().map(|(name, [a, b, c, d])| Counters {
        name,
        received: flow(a, b),
        sent: flow(c, d),
    });
    all.collect()
}

/// The saved sample, if it is recent.
pub(super) fn read(ctx: &Context) -> Option<Look> {
    let saved: Saved = saved::read(&path(ctx))?;
    let ago = since_boot()?.checked_sub(saved.at)?;
    if saved.boot != ctx.boot_id().ok()? || ago > FRESH {
        return None;
    }
    let all = saved.used.into_iter().map(|(key, saved)| {
        let usage = saved.usage.map(|(cpu, read, written)| Usage {
            cpu,
            disk: Disk { read, written },
            ..Usage::default()
        });
        let used = Used {
            usage,
            counters: read_back(saved.interfaces),
            is_close: true,
        };
        (key, used)
    });
    Some(Look {
        at: Instant::now().checked_sub(ago)?,
        host: HostLook {
            ticks: saved.ticks,
            processors: 1,
            counters: read_back(saved.host),
        },
        all: all.collect(),
    })
}

/// Saves a sample for the next command, which takes two of its own if this fails.
pub(super) fn write(ctx: &Context, look: &Look) {
    let used = look.all.iter().map(|(key, used)| {
        let usage = used.usage.as_ref();
        let usage = usage.map(|usage| (usage.cpu, usage.disk.read, usage.disk.written));
        let interfaces = saved(&used.counters);
        (key.clone(), SavedUse { usage, interfaces })
    });
    let (Some(now), Ok(boot)) = (since_boot(), ctx.boot_id()) else {
        return;
    };
    let saved = Saved {
        boot: boot.to_owned(),
        at: now.saturating_sub(look.at.elapsed()),
        ticks: look.host.ticks,
        host: saved(&look.host.counters),
        used: used.collect(),
    };
    saved::write(&path(ctx), &saved);
}
