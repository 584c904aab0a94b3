//! Statistics of the host itself for `netpipe stats`: processors, memory, file systems and network
//! interfaces.
//!
//! The containers' veth ends and overlay mounts would bury the few interfaces and disks that the
//! user cares about, so much of this file filters them out.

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
pub struct HostResourceUsage {
    pub host: String,
    pub processors: usize,
    /// CPU usage in percent of one processor.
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

#[derive(Debug, Serialize)]
pub struct FilesystemStats {
    pub mount: String,
    pub device: String,
    pub kind: String,
    pub total_bytes: u64,
    /// The free space, including the blocks reserved for root.
    pub free_bytes: u64,
    pub available_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
    /// The major and minor number of the file system's device.
    #[serde(skip)]
    pub number: (i32, i32),
}

#[derive(Debug)]
pub(super) struct HostCounterSample {
    /// Total and idle ticks of all processors.
    pub ticks: Option<(u64, u64)>,
    pub processors: usize,
    pub counters: Vec<InterfaceCounters>,
}

impl HostCounterSample {
    pub fn read(mode: SamplingMode) -> Self {
        let kernel_stats = KernelStats::current().ok();
        let ticks = kernel_stats.as_ref().map(|kernel_stats| {
            let total = &kernel_stats.total;
            let idle = total.idle + total.iowait.unwrap_or(0);
            let other_ticks = [total.irq, total.softirq, total.steal];
            let other_ticks: u64 = other_ticks.into_iter().flatten().sum();
            (total.user + total.nice + total.system + other_ticks + idle, idle)
        });

        Self {
            ticks,
            processors: kernel_stats.map_or(1, |kernel_stats| kernel_stats.cpu_time.len()),
            counters: match mode {
                SamplingMode::Screen => Vec::new(),
                _ => {
                    counters::read_proc_net_dev(Path::new("/proc/thread-self")).unwrap_or_default()
                }
            },
        }
    }

    fn cpu_percent(&self, before: &Self) -> f64 {
        let (Some((total, idle)), Some((total_before, idle_before))) = (self.ticks, before.ticks)
        else {
            return 0.0;
        };

        let elapsed_ticks = total.saturating_sub(total_before) as f64;
        let idle_ticks = idle.saturating_sub(idle_before) as f64;
        if elapsed_ticks <= 0.0 {
            return 0.0;
        }

        let busy_fraction = (elapsed_ticks - idle_ticks).max(0.0) / elapsed_ticks;
        round_to_one_decimal(busy_fraction * 100.0 * self.processors as f64)
    }
}

impl HostResourceUsage {
    pub(super) fn new(
        ctx: &Context,
        before: &HostCounterSample,
        now: &HostCounterSample,
        seconds: f64,
        mode: SamplingMode,
    ) -> Result<Self> {
        let read_failed_message = || "cannot read /proc".to_owned();
        let load = LoadAverage::current().or_fail_with(read_failed_message)?;
        let memory = Meminfo::current().or_fail_with(read_failed_message)?;
        let uptime = Uptime::current().or_fail_with(read_failed_message)?;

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
            disks: match mode {
                SamplingMode::Screen => Vec::new(),
                _ => read_filesystem_stats(mode == SamplingMode::Metrics),
            },
            interfaces: match mode {
                SamplingMode::Stats => read_interface_stats(ctx, now, before, seconds)?,
                _ => interface_totals_without_rates(now),
            },
        })
    }
}

/// Returns the counters of the host's interfaces, except those with a name that netpipe generated
/// for a container's link. This needs no netlink requests.
fn interface_totals_without_rates(now: &HostCounterSample) -> Vec<InterfaceStats> {
    now.counters
        .iter()
        .filter(|counters| !names::is_generated_host_ifname(&counters.name))
        .map(|counters| InterfaceStats::new(counters, None, 0.0))
        .collect()
}

/// Disk file systems that have an anonymous device number (major 0).
const ANONYMOUS_DEVICE_FS_TYPES: [&str; 3] = ["bcachefs", "btrfs", "zfs"];

/// Reads the size and usage of the local file systems, each only once. Other mounts are skipped: a
/// network file system may hang, and `statvfs` would trigger an automount.
fn read_filesystem_stats(with_tmpfs: bool) -> Vec<FilesystemStats> {
    let mounted = mounts::list().unwrap_or_default();
    // Keep only the last mount at each path, because it hides the earlier mounts.
    let visible_ids: HashMap<_, _> = mounted.iter().map(|mount| (&mount.point, mount.id)).collect();
    let is_visible = |mount: &mounts::MountInfo| visible_ids.get(&mount.point) == Some(&mount.id);
    let is_local = |mount: &mounts::MountInfo| {
        let kind = mount.kind.as_str();
        let (major_number, _) = mount.device;
        major_number != 0
            || ANONYMOUS_DEVICE_FS_TYPES.contains(&kind)
            || (with_tmpfs && kind == "tmpfs")
    };

    let mut seen_devices = Vec::new();
    let mut filesystems = Vec::new();
    for mount in mounted.iter().filter(|mount| is_local(mount) && is_visible(mount)) {
        if seen_devices.contains(&mount.device) {
            continue;
        }
        seen_devices.push(mount.device);
        if let Ok(space) = statvfs(&mount.point) {
            filesystems.push(FilesystemStats {
                mount: mount.point.display().to_string(),
                device: mount.source.clone(),
                kind: mount.kind.clone(),
                total_bytes: space.blocks() * space.fragment_size(),
                free_bytes: space.blocks_free() * space.fragment_size(),
                available_bytes: space.blocks_available() * space.fragment_size(),
                inodes: space.files(),
                free_inodes: space.files_free(),
                number: mount_device_number(mount),
            });
        }
    }
    filesystems
}

/// Returns the device number of the disk that holds a file system. btrfs reports an anonymous
/// number, so its source device is looked up.
fn mount_device_number(mount: &mounts::MountInfo) -> (i32, i32) {
    let (major_number, minor_number) = mount.device;
    let is_anonymous_on_device = major_number == 0 && mount.source.starts_with("/dev/");
    if is_anonymous_on_device && let Ok(disk) = stat(mount.source.as_str()) {
        return (major(disk.st_rdev) as i32, minor(disk.st_rdev) as i32);
    }
    (major_number.cast_signed(), minor_number.cast_signed())
}

/// Lists the host's links, except those whose name shows that netpipe or Docker created them as the
/// host's end of a container's veth pair.
fn list_non_container_links(ctx: &Context, now: &HostCounterSample) -> Result<Vec<Link>> {
    // Docker names a host end `veth`, followed by seven random hex digits.
    let is_random = |rest: &str| rest.len() == 7 && rest.bytes().all(|c| c.is_ascii_hexdigit());
    let is_host_end = |name: &str| {
        names::is_generated_host_ifname(name) || name.strip_prefix("veth").is_some_and(is_random)
    };

    let mut netlink = ctx.open_host_netlink()?;
    now.counters
        .iter()
        .filter(|counters| !is_host_end(&counters.name))
        .filter_map(|counters| link::find(&mut netlink, &counters.name).transpose())
        .collect::<Result<_, _>>()
        .or_fail_with(|| "cannot look up the host's links".into())
}

/// Reads the statistics of the host's own interfaces and of its links to routers. The traffic of
/// containers' host ends is reported with the containers.
fn read_interface_stats(
    ctx: &Context,
    now: &HostCounterSample,
    before: &HostCounterSample,
    seconds: f64,
) -> Result<Vec<InterfaceStats>> {
    let links = list_non_container_links(ctx, now)?;
    let tenant_of = |link: &Link| {
        let (_, tenant) = parse_router_owner_mark(link.alias.as_deref()?)?;
        Some(tenant.to_string())
    };
    let is_host_end =
        |link: &Link| link.peer_in_other_netns && link.kind.as_deref() == Some("veth");

    // A veth pair into another namespace normally leads to a container. One that leads to a
    // tenant's router is kept, because it carries that tenant's traffic.
    let host_links = links.iter().filter(|link| !is_host_end(link) || tenant_of(link).is_some());
    let interfaces = host_links.filter_map(|link| {
        let is_this_link = |counters: &&InterfaceCounters| counters.name == link.name;
        let now = now.counters.iter().find(is_this_link)?;
        let master =
            link.master.and_then(|index| links.iter().find(|candidate| candidate.index == index));
        Some(InterfaceStats {
            link: master.map(|master| master.name.clone()),
            vlan: link.vlan.map(|(id, _)| id.to_string()),
            tenant: tenant_of(link),
            ..InterfaceStats::new(now, before.counters.iter().find(is_this_link), seconds)
        })
    });
    Ok(interfaces.collect())
}
