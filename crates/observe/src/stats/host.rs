//! The host itself: processors, memory, file systems and its own network interfaces.

use std::collections::HashMap;
use std::path::Path;

use nix::sys::stat::{major, minor, stat};
use nix::sys::statvfs::statvfs;
use procfs::{Current, CurrentSI, KernelStats, LoadAverage, Meminfo, Uptime};
use serde::Serialize;

use super::{InterfaceStats, SamplingMode, round_to_one_decimal};
use netpipe_attach::link::names;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::router::names::parse_router_owner_mark;
use netpipe_sys::counters::{self, InterfaceCounters};
use netpipe_sys::link::{self, Link};
use netpipe_sys::mounts;

#[derive(Debug, Serialize)]
pub struct HostStats {
    pub host: String,
    pub processors: usize,
    /// 100 is one whole processor.
    pub cpu_percent: f64,
    /// The load average over 1, 5 and 15 minutes.
    pub load: [f32; 3],
    pub uptime_seconds: u64,
    pub memory: HostMemoryStats,
    pub disks: Vec<FilesystemStats>,
    pub interfaces: Vec<InterfaceStats>,
}

#[derive(Debug, Serialize)]
pub struct HostMemoryStats {
    pub total_bytes: u64,
    /// Memory that programs can get without swapping.
    pub available_bytes: u64,
    pub swap_total_bytes: u64,
    pub swap_free_bytes: u64,
}

/// A file system on a device.
#[derive(Debug, Serialize)]
pub struct FilesystemStats {
    pub mount: String,
    pub device: String,
    pub kind: String,
    pub total_bytes: u64,
    /// Includes the blocks reserved for root.
    pub free_bytes: u64,
    pub available_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
    /// The major and the minor number of its device.
    #[serde(skip)]
    pub number: (i32, i32),
}

/// A sample of the host's counters.
#[derive(Debug)]
pub(super) struct HostCounterSample {
    /// Total and idle ticks of all processors.
    pub ticks: Option<(u64, u64)>,
    pub processors: usize,
    pub counters: Vec<InterfaceCounters>,
}

impl HostCounterSample {
    pub fn read(purpose: SamplingMode) -> Self {
        let told = KernelStats::current().ok();
        let ticks = told.as_ref().map(|told| {
            let all = &told.total;
            let idle = all.idle + all.iowait.unwrap_or(0);
            let others = [all.irq, all.softirq, all.steal];
            let others: u64 = others.into_iter().flatten().sum();
            (all.user + all.nice + all.system + others + idle, idle)
        });
        Self {
            ticks,
            processors: told.map_or(1, |told| told.cpu_time.len()),
            counters: match purpose {
                SamplingMode::Screen => Vec::new(),
                _ => {
                    counters::read_proc_net_dev(Path::new("/proc/thread-self")).unwrap_or_default()
                }
            },
        }
    }

    fn cpu_percent(&self, before: &Self) -> f64 {
        let (Some((all, idle)), Some((all_before, idle_before))) = (self.ticks, before.ticks)
        else {
            return 0.0;
        };
        let passed = all.saturating_sub(all_before) as f64;
        let rested = idle.saturating_sub(idle_before) as f64;
        if passed > 0.0 {
            round_to_one_decimal(
                (passed - rested).max(0.0) / passed * 100.0 * self.processors as f64,
            )
        } else {
            0.0
        }
    }
}

impl HostStats {
    pub(super) fn new(
        ctx: &Context,
        before: &HostCounterSample,
        now: &HostCounterSample,
        seconds: f64,
        purpose: SamplingMode,
    ) -> Result<Self> {
        let cannot = || "cannot read /proc".to_owned();
        let load = LoadAverage::current().or_fail_with(cannot)?;
        let memory = Meminfo::current().or_fail_with(cannot)?;
        let uptime = Uptime::current().or_fail_with(cannot)?;
        Ok(Self {
            host: ctx.host.clone(),
            processors: now.processors,
            cpu_percent: now.cpu_percent(before),
            load: [load.one, load.five, load.fifteen],
            uptime_seconds: uptime.uptime as u64,
            memory: HostMemoryStats {
                total_bytes: memory.mem_total,
                available_bytes: memory.mem_available.unwrap_or(memory.mem_free),
                swap_total_bytes: memory.swap_total,
                swap_free_bytes: memory.swap_free,
            },
            disks: match purpose {
                SamplingMode::Screen => Vec::new(),
                _ => read_filesystem_stats(purpose == SamplingMode::Metrics),
            },
            interfaces: match purpose {
                SamplingMode::Stats => read_interface_stats(ctx, now, before, seconds)?,
                _ => interface_totals_without_rates(now),
            },
        })
    }
}

/// Interfaces with counters only, which needs no link dump.
fn interface_totals_without_rates(now: &HostCounterSample) -> Vec<InterfaceStats> {
    let own = now
        .counters
        .iter()
        .filter(|one| !names::is_generated_host_ifname(&one.name));
    own.map(|now| InterfaceStats::new(now, None, 0.0)).collect()
}

/// Disk file systems that have an anonymous device number (major 0).
const ANONYMOUS_DEVICE_FS_TYPES: [&str; 3] = ["bcachefs", "btrfs", "zfs"];

/// Lists local file systems only: a network file system may hang, and `statvfs` triggers an
/// automount.
fn read_filesystem_stats(with_tmpfs: bool) -> Vec<FilesystemStats> {
    let mounted = mounts::list().unwrap_or_default();
    // A later mount at the same path hides the earlier one.
    let places = mounted.iter().map(|mount| (&mount.point, mount.id));
    let seen: HashMap<_, _> = places.collect();
    let is_seen = |mount: &mounts::MountInfo| seen.get(&mount.point) == Some(&mount.id);
    let is_real = |mount: &mounts::MountInfo| {
        let kind = mount.kind.as_str();
        mount.device.0 != 0
            || ANONYMOUS_DEVICE_FS_TYPES.contains(&kind)
            || with_tmpfs && kind == "tmpfs"
    };
    let real = mounted.iter().filter(|mount| is_real(mount));
    let mut known = Vec::new();
    let mut all = Vec::new();
    for mount in real.filter(|mount| is_seen(mount)) {
        if known.contains(&mount.device) {
            continue;
        }
        known.push(mount.device);
        if let Ok(told) = statvfs(&mount.point) {
            all.push(FilesystemStats {
                mount: mount.point.display().to_string(),
                device: mount.source.clone(),
                kind: mount.kind.clone(),
                total_bytes: told.blocks() * told.fragment_size(),
                free_bytes: told.blocks_free() * told.fragment_size(),
                available_bytes: told.blocks_available() * told.fragment_size(),
                inodes: told.files(),
                free_inodes: told.files_free(),
                number: mount_device_number(mount),
            });
        }
    }
    all
}

/// The device number of the disk below a file system; btrfs reports an anonymous one.
fn mount_device_number(mount: &mounts::MountInfo) -> (i32, i32) {
    let is_named = mount.device.0 == 0 && mount.source.starts_with("/dev/");
    match is_named.then(|| stat(mount.source.as_str())) {
        Some(Ok(disk)) => (major(disk.st_rdev) as i32, minor(disk.st_rdev) as i32),
        _ => (mount.device.0.cast_signed(), mount.device.1.cast_signed()),
    }
}

/// The host's links, without those that netpipe or Docker named as a container's host end.
fn list_non_container_links(ctx: &Context, now: &HostCounterSample) -> Result<Vec<Link>> {
    let is_random = |rest: &str| rest.len() == 7 && rest.bytes().all(|c| c.is_ascii_hexdigit());
    let is_end = |name: &str| {
        names::is_generated_host_ifname(name) || name.strip_prefix("veth").is_some_and(is_random)
    };
    let mut host = ctx.open_host_netlink()?;
    let own = now.counters.iter().filter(|one| !is_end(&one.name));
    let all = own.filter_map(|one| link::find(&mut host, &one.name).transpose());
    all.collect::<Result<_, _>>()
        .or_fail_with(|| "cannot look up the host's links".into())
}

/// The host's own interfaces, and those to routers. Traffic of host ends is reported with their containers.
fn read_interface_stats(
    ctx: &Context,
    now: &HostCounterSample,
    before: &HostCounterSample,
    seconds: f64,
) -> Result<Vec<InterfaceStats>> {
    let links = list_non_container_links(ctx, now)?;
    let tenant = |link: &Link| {
        Some(
            parse_router_owner_mark(link.alias.as_deref()?)?
                .1
                .to_string(),
        )
    };
    let is_end = |link: &Link| link.peer_elsewhere && link.kind.as_deref() == Some("veth");
    let own = links
        .iter()
        .filter(|link| !is_end(link) || tenant(link).is_some());
    let all = own.filter_map(|link| {
        let is_own = |counters: &&InterfaceCounters| counters.name == link.name;
        let now = now.counters.iter().find(is_own)?;
        let master = link
            .master
            .and_then(|index| links.iter().find(|one| one.index == index));
        Some(InterfaceStats {
            link: master.map(|master| master.name.clone()),
            vlan: link.vlan.map(|(id, _)| id.to_string()),
            tenant: tenant(link),
            ..InterfaceStats::new(now, before.counters.iter().find(is_own), seconds)
        })
    });
    Ok(all.collect())
}
