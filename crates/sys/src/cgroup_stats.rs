//! Reads the resource usage of a control group, from cgroup v1 or v2. See cgroups(7), and
//! Documentation/admin-guide/cgroup-v1 and cgroup-v2.rst in Linux.
//!
//! A counter whose file is missing, as when the container has just stopped, reads as zero. Start at
//! `CgroupControllerMounts`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, RwLock};
use std::time::Duration;
use std::{fs, io};

use crate::cgroup;
use crate::procfile::OpenFileCache;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupUsage {
    pub cpu: Duration,
    pub memory: CgroupMemoryStats,
    pub disk: DiskIoBytes,
    /// The number of processes and threads.
    pub tasks: u64,
}

/// A cgroup's memory statistics. All values are in bytes, except the page fault counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupMemoryStats {
    pub usage: u64,
    /// Bytes of inactive page cache, which the kernel reclaims first.
    pub inactive: u64,
    /// The memory limit in bytes, or `None` if the cgroup has no limit.
    pub limit: Option<u64>,
    pub anonymous: u64,
    pub cache: u64,
    pub mapped: u64,
    pub swap: u64,
    /// The number of page faults. In cgroup v1, this excludes descendant cgroups.
    pub faults: u64,
    pub major_faults: u64,
}

impl CgroupMemoryStats {
    /// Returns the memory usage minus the inactive page cache, which estimates the memory that the
    /// container really needs.
    pub fn working_set(&self) -> u64 {
        self.usage.saturating_sub(self.inactive)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskIoBytes {
    pub read: u64,
    pub written: u64,
}

/// A cgroup's limits, and the counters that `CgroupUsage` leaves out.
#[derive(Debug, Default)]
pub struct CgroupDetailedStats {
    /// The CPU time used on each processor. Empty in cgroup v2, which does not report it.
    pub by_processor: Vec<Duration>,
    /// The CPU time spent in user mode, in seconds.
    pub cpu_user: f64,
    /// The CPU time spent in kernel mode, in seconds.
    pub cpu_system: f64,
    /// The length of a CPU scheduling period, in microseconds.
    pub cpu_period: Option<f64>,
    /// The CPU time that the cgroup may use in each period, in microseconds. `None` means no limit.
    pub cpu_quota: Option<f64>,
    /// The relative CPU weight, on cgroup v1's scale of shares.
    pub cpu_shares: Option<f64>,
    /// CPU throttling statistics; `None` if the cgroup has no CPU quota.
    pub throttling: Option<CpuThrottling>,
    /// How often the cgroup reached its memory limit.
    pub limit_hits: u64,
    /// The highest memory usage so far, in bytes.
    pub peak_memory: u64,
    /// The soft memory limit (v1) or `memory.low` (v2), in bytes. 0 if it is unset or unlimited.
    pub reservation: u64,
    /// The limit on memory plus swap (v1) or on swap alone (v2), in bytes. 0 if it is unlimited.
    pub swap_limit: u64,
    /// The number of processes, excluding those in descendant cgroups.
    pub processes: usize,
    pub devices: Vec<BlockDeviceIo>,
}

#[derive(Debug, Clone, Copy)]
pub struct CpuThrottling {
    pub periods: u64,
    pub throttled: u64,
    pub seconds: f64,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct BlockDeviceIo {
    pub number: (i32, i32),
    /// Bytes read.
    pub read: u64,
    /// Bytes written.
    pub written: u64,
    pub reads: u64,
    pub writes: u64,
}

/// The mount points of the cgroup controllers. In cgroup v2, all controllers share one hierarchy.
/// In v1, the path is empty for a controller that is not mounted.
#[derive(Debug, Clone)]
pub enum CgroupControllerMounts {
    V1 {
        /// The mount point of the `cpuacct` controller, which has the CPU time.
        cpu: PathBuf,
        /// The mount point of the `cpu` controller, which has the CPU shares and quota.
        shares: PathBuf,
        memory: PathBuf,
        /// The mount point of the `blkio` controller.
        disk: PathBuf,
        /// The mount point of the `pids` controller.
        tasks: PathBuf,
    },
    V2(PathBuf),
}

impl CgroupControllerMounts {
    /// Finds the controllers' mount points. Chooses v2 only if it is mounted and v1's `cpuacct` is
    /// not.
    pub fn find() -> io::Result<Self> {
        let mounts = cgroup::cached_cgroup_mounts()?;
        // In v1, a hierarchy's mount options name its controllers, as in `cpu,cpuacct`.
        let v1_mount_point = |name: &str| {
            let mut v1_mounts = mounts.iter().filter(|mount| mount.kind == "cgroup");
            let controller_mount =
                v1_mounts.find(|mount| mount.options.split(',').any(|option| option == name));
            controller_mount.map(|mount| mount.point.clone())
        };
        let cpuacct = v1_mount_point("cpuacct");
        let unified = mounts.iter().find(|mount| mount.kind == "cgroup2");
        // A host can mount both versions at once. If `cpuacct` is mounted as v1, the counters are
        // read from v1.
        if let Some(unified) = unified.filter(|_| cpuacct.is_none()) {
            return Ok(Self::V2(unified.point.clone()));
        }
        Ok(Self::V1 {
            cpu: cpuacct.unwrap_or_default(),
            shares: v1_mount_point("cpu").unwrap_or_default(),
            memory: v1_mount_point("memory").unwrap_or_default(),
            disk: v1_mount_point("blkio").unwrap_or_default(),
            tasks: v1_mount_point("pids").unwrap_or_default(),
        })
    }

    /// Reads the usage of the cgroup at path `group`, relative to the root of each hierarchy.
    /// Values that a controller does not report are zero.
    pub fn read_usage(&self, files: &OpenFileCache, group: &Path) -> CgroupUsage {
        let pids_root = match self {
            Self::V1 { tasks: pids_root, .. } => pids_root,
            Self::V2(root) => root,
        };
        CgroupUsage {
            disk: self.read_disk_io(files, group),
            tasks: read_u64_file(files, &pids_root.join(group), "pids.current").unwrap_or(0),
            ..self.read_cpu_and_memory(files, group)
        }
    }

    /// Reads only the CPU time and memory statistics; the other fields are zero.
    pub fn read_cpu_and_memory(&self, files: &OpenFileCache, group: &Path) -> CgroupUsage {
        CgroupUsage {
            cpu: self.read_cpu_time(files, group),
            memory: match self {
                Self::V1 { memory, .. } => read_memory_v1(files, &memory.join(group)),
                Self::V2(root) => read_memory_v2(files, &root.join(group)),
            },
            ..CgroupUsage::default()
        }
    }

    pub fn read_disk_io(&self, files: &OpenFileCache, group: &Path) -> DiskIoBytes {
        match self {
            Self::V1 { disk, .. } => {
                let name = "blkio.throttle.io_service_bytes_recursive";
                parse_disk_io_v1(&files.read(&disk.join(group), name))
            }
            Self::V2(root) => parse_disk_io_v2(&files.read(&root.join(group), "io.stat")),
        }
    }

    /// Reads only the cgroup's CPU time, for callers that take a second sample to compute a rate.
    pub fn read_cpu_time(&self, files: &OpenFileCache, group: &Path) -> Duration {
        match self {
            Self::V1 { cpu, .. } => {
                let nanoseconds = read_u64_file(files, &cpu.join(group), "cpuacct.usage");
                Duration::from_nanos(nanoseconds.unwrap_or(0))
            }
            Self::V2(root) => {
                let cpu_stat = files.read(&root.join(group), "cpu.stat");
                Duration::from_micros(find_stat_value(&cpu_stat, "usage_usec"))
            }
        }
    }

    /// Returns when the cgroup's container last started, in seconds since boot.
    pub fn read_container_start_secs(&self, files: &OpenFileCache, group: &Path) -> Option<f64> {
        // In v1, use the cgroup's directory in the `memory` hierarchy.
        let (Self::V1 { memory: root, .. } | Self::V2(root)) = self;
        crate::cgroup::read_container_start_ticks(files, &root.join(group))
            .map(|ticks| ticks as f64 / TICKS_PER_SECOND)
    }

    pub fn read_detailed_stats(&self, files: &OpenFileCache, group: &Path) -> CgroupDetailedStats {
        match self {
            Self::V1 {
                cpu: cpuacct_root,
                shares: cpu_root,
                memory: memory_root,
                disk: blkio_root,
                ..
            } => {
                let cpuacct_dir = cpuacct_root.join(group);
                let cpu_dir = cpu_root.join(group);
                let memory_dir = memory_root.join(group);
                CgroupDetailedStats {
                    devices: read_per_device_io_v1(files, &blkio_root.join(group)),
                    ..read_detailed_stats_v1(files, &cpuacct_dir, &cpu_dir, &memory_dir)
                }
            }
            Self::V2(root) => read_detailed_stats_v2(files, &root.join(group)),
        }
    }
}

fn parse_u64(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Reads a cgroup file that contains one number. Returns `None` if the file contains `max` or does
/// not exist.
fn read_u64_file(files: &OpenFileCache, group: &Path, name: &'static str) -> Option<u64> {
    parse_u64(&files.read(group, name))
}

/// Reads a numeric cgroup setting through the cache, because settings rarely change. Returns `None`
/// for `max` or a missing file.
fn read_cached_u64_setting(files: &OpenFileCache, group: &Path, name: &'static str) -> Option<u64> {
    parse_u64(&files.read_settings_file_with_ttl_cache(group, name))
}

fn parse_key_value_pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut words = text.split_ascii_whitespace();
    std::iter::from_fn(move || words.next().zip(words.next()))
}

/// Returns the number after `key` in a stat file, or 0 if the key is missing.
fn find_stat_value(text: &str, key: &str) -> u64 {
    let entry = parse_key_value_pairs(text).find(|(name, _)| *name == key);
    entry.and_then(|(_, value)| parse_u64(value)).unwrap_or(0)
}

/// The threshold from which a cgroup v1 memory limit means "no limit". The kernel reports no limit
/// as `i64::MAX`, rounded down to whole pages.
const NO_MEMORY_LIMIT: u64 = i64::MAX as u64 & !0xffff;

/// Reads a cgroup v1 memory limit in bytes. Returns `None` if the file is missing, or has the huge
/// number that means "no limit".
fn read_memory_limit_if_set(
    files: &OpenFileCache,
    group: &Path,
    name: &'static str,
) -> Option<u64> {
    read_cached_u64_setting(files, group, name).filter(|limit| *limit < NO_MEMORY_LIMIT)
}

fn read_memory_v1(files: &OpenFileCache, group: &Path) -> CgroupMemoryStats {
    let mut memory = CgroupMemoryStats {
        usage: read_u64_file(files, group, "memory.usage_in_bytes").unwrap_or(0),
        ..CgroupMemoryStats::default()
    };

    // The `total_` keys include the descendant cgroups.
    for (name, value) in parse_key_value_pairs(&files.read(group, "memory.stat")) {
        let counter = match name {
            "hierarchical_memory_limit" => {
                memory.limit = parse_u64(value).filter(|limit| *limit < NO_MEMORY_LIMIT);
                continue;
            }
            "total_inactive_file" => &mut memory.inactive,
            "total_rss" => &mut memory.anonymous,
            "total_cache" => &mut memory.cache,
            "total_mapped_file" => &mut memory.mapped,
            "total_swap" => &mut memory.swap,
            "pgfault" => &mut memory.faults,
            "pgmajfault" => &mut memory.major_faults,
            _ => continue,
        };
        *counter = parse_u64(value).unwrap_or(0);
    }
    memory
}

fn read_memory_v2(files: &OpenFileCache, group: &Path) -> CgroupMemoryStats {
    let mut memory = CgroupMemoryStats {
        usage: read_u64_file(files, group, "memory.current").unwrap_or(0),
        limit: read_u64_file(files, group, "memory.max"),
        swap: read_u64_file(files, group, "memory.swap.current").unwrap_or(0),
        ..CgroupMemoryStats::default()
    };

    for (name, value) in parse_key_value_pairs(&files.read(group, "memory.stat")) {
        let counter = match name {
            "inactive_file" => &mut memory.inactive,
            "anon" => &mut memory.anonymous,
            "file" => &mut memory.cache,
            "file_mapped" => &mut memory.mapped,
            "pgfault" => &mut memory.faults,
            "pgmajfault" => &mut memory.major_faults,
            _ => continue,
        };
        *counter = parse_u64(value).unwrap_or(0);
    }
    memory
}

/// A block device's position in a stack of devices, such as LVM on a disk. I/O on an upper device
/// is also counted on the devices below it.
#[derive(Clone, Copy)]
enum BlockStackPosition {
    /// A block device with no other device below it, such as a physical disk.
    Lowest,
    /// The top block device of a stack, such as an LVM volume: it has devices below it, and none
    /// above.
    Top,
    Between,
}

/// The stack position of each block device seen so far, keyed by `major:minor`.
static BLOCK_STACK_POSITION_CACHE: LazyLock<RwLock<HashMap<String, BlockStackPosition>>> =
    LazyLock::new(RwLock::default);

/// Looks up in sysfs where `device`, given as `major:minor`, is in its stack. The answer is cached
/// for the life of the process.
fn position_in_block_device_stack(device: &str) -> BlockStackPosition {
    let cache = BLOCK_STACK_POSITION_CACHE.read().ok();
    if let Some(position) = cache.and_then(|cache| cache.get(device).copied()) {
        return position;
    }

    let has_entries = |directory: &str| {
        let entries = fs::read_dir(format!("/sys/dev/block/{device}/{directory}"));
        entries.is_ok_and(|mut entries| entries.next().is_some())
    };
    // In sysfs, `slaves` lists the block devices below a device, and `holders` those above it.
    let position = match (has_entries("slaves"), has_entries("holders")) {
        (false, _) => BlockStackPosition::Lowest,
        (true, false) => BlockStackPosition::Top,
        (true, true) => BlockStackPosition::Between,
    };

    if let Ok(mut cache) = BLOCK_STACK_POSITION_CACHE.write() {
        cache.insert(device.to_owned(), position);
    }
    position
}

/// Sums the per-device byte counts in a cgroup's I/O statistics. Stacked devices, such as LVM on a
/// disk, would count the same I/O twice. So the lowest and the top devices are totalled separately,
/// and the larger total is returned. The totals can differ, because I/O that a kernel worker passes
/// down is counted only on the top device.
fn sum_device_io_bytes(text: &str, bytes_in_line: impl Fn(&str) -> Option<u64>) -> u64 {
    let mut lowest_total = 0;
    let mut top_total = 0;
    // A device's line starts with `major:minor`. The colon rules out v1's final `Total` line.
    for line in text.lines().filter(|line| line.contains(':')) {
        let Some((device, counters)) = line.split_once(' ') else {
            continue;
        };
        let bytes = bytes_in_line(counters).unwrap_or(0);
        match position_in_block_device_stack(device) {
            BlockStackPosition::Lowest => lowest_total += bytes,
            BlockStackPosition::Top => top_total += bytes,
            BlockStackPosition::Between => {}
        }
    }
    u64::max(lowest_total, top_total)
}

/// Parses cgroup v1 I/O statistics, which have lines such as `8:0 Read 4096`.
fn parse_disk_io_v1(text: &str) -> DiskIoBytes {
    let sum = |operation: &str| {
        sum_device_io_bytes(text, |line| {
            let (line_operation, value) = line.split_once(' ')?;
            if line_operation == operation { value.parse().ok() } else { None }
        })
    };
    DiskIoBytes { read: sum("Read"), written: sum("Write") }
}

/// Parses cgroup v2's `io.stat`, which has lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0
/// dbytes=0 dios=0`.
fn parse_disk_io_v2(text: &str) -> DiskIoBytes {
    let sum = |key: &str| sum_device_io_bytes(text, |line| find_io_stat_value(line, key));
    DiskIoBytes { read: sum("rbytes="), written: sum("wbytes=") }
}

/// Returns the number after `key`, such as `rbytes=`, in a line of cgroup v2's `io.stat`.
fn find_io_stat_value(line: &str, key: &str) -> Option<u64> {
    line.split(' ').find_map(|word| word.strip_prefix(key)?.parse().ok())
}

impl CpuThrottling {
    /// Parses `cpu.stat`, which reports the throttled time in nanoseconds in cgroup v1, and in
    /// microseconds in v2.
    fn parse_cpu_stat(text: &str) -> Self {
        // Only one of the two keys is present, and the other counts as 0.
        let v1_nanoseconds = find_stat_value(text, "throttled_time");
        let v2_microseconds = find_stat_value(text, "throttled_usec");
        let nanoseconds = v1_nanoseconds + 1000 * v2_microseconds;
        Self {
            periods: find_stat_value(text, "nr_periods"),
            throttled: find_stat_value(text, "nr_throttled"),
            seconds: nanoseconds as f64 / 1e9,
        }
    }
}

/// The number of clock ticks per second in times that the kernel reports (USER_HZ).
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads a v1 cgroup's detailed statistics, except the per-device I/O (`devices`). The paths are
/// the cgroup's directories in the `cpuacct`, `cpu` and `memory` hierarchies.
fn read_detailed_stats_v1(
    files: &OpenFileCache,
    cpuacct_dir: &Path,
    cpu_dir: &Path,
    memory_dir: &Path,
) -> CgroupDetailedStats {
    let times = files.read(cpuacct_dir, "cpuacct.stat");
    let usage_percpu = files.read(cpuacct_dir, "cpuacct.usage_percpu");
    let by_processor =
        usage_percpu.split_ascii_whitespace().filter_map(|nanoseconds| nanoseconds.parse().ok());
    let read_cpu_setting =
        |name| read_cached_u64_setting(files, cpu_dir, name).map(|value| value as f64);
    // Without a limit the quota is `-1`, which does not parse as a `u64` and becomes `None`.
    let cpu_quota = read_cpu_setting("cpu.cfs_quota_us");

    CgroupDetailedStats {
        by_processor: by_processor.map(Duration::from_nanos).collect(),
        cpu_user: find_stat_value(&times, "user") as f64 / TICKS_PER_SECOND,
        cpu_system: find_stat_value(&times, "system") as f64 / TICKS_PER_SECOND,
        cpu_period: read_cpu_setting("cpu.cfs_period_us"),
        cpu_quota,
        throttling: cpu_quota
            .map(|_| CpuThrottling::parse_cpu_stat(&files.read(cpu_dir, "cpu.stat"))),
        cpu_shares: read_cpu_setting("cpu.shares"),
        limit_hits: read_u64_file(files, memory_dir, "memory.failcnt").unwrap_or(0),
        peak_memory: read_u64_file(files, memory_dir, "memory.max_usage_in_bytes").unwrap_or(0),
        reservation: read_memory_limit_if_set(files, memory_dir, "memory.soft_limit_in_bytes")
            .unwrap_or(0),
        swap_limit: read_memory_limit_if_set(files, memory_dir, "memory.memsw.limit_in_bytes")
            .unwrap_or(0),
        processes: files.read(memory_dir, "cgroup.procs").lines().count(),
        devices: Vec::new(),
    }
}

fn read_detailed_stats_v2(files: &OpenFileCache, group: &Path) -> CgroupDetailedStats {
    let cpu_stat = files.read(group, "cpu.stat");
    let seconds = |key| find_stat_value(&cpu_stat, key) as f64 / 1e6;
    // `cpu.max` has the quota and the period, as in `50000 100000`. Without a limit the quota is
    // `max`, which does not parse and becomes `None`.
    let cpu_max = files.read_settings_file_with_ttl_cache(group, "cpu.max");
    let mut cpu_max_fields = cpu_max.split_ascii_whitespace().map(|field| field.parse().ok());
    let cpu_quota = cpu_max_fields.next().flatten();
    let cpu_period = cpu_max_fields.next().flatten();

    CgroupDetailedStats {
        by_processor: Vec::new(),
        cpu_user: seconds("user_usec"),
        cpu_system: seconds("system_usec"),
        cpu_quota,
        throttling: cpu_quota.map(|_| CpuThrottling::parse_cpu_stat(&cpu_stat)),
        cpu_period,
        cpu_shares: read_cached_u64_setting(files, group, "cpu.weight").map(cpu_weight_to_shares),
        // The entry `max` of `memory.events` counts how often the usage was about to exceed
        // `memory.max`.
        limit_hits: find_stat_value(&files.read(group, "memory.events"), "max"),
        peak_memory: read_u64_file(files, group, "memory.peak").unwrap_or(0),
        reservation: read_cached_u64_setting(files, group, "memory.low").unwrap_or(0),
        swap_limit: read_cached_u64_setting(files, group, "memory.swap.max").unwrap_or(0),
        processes: files.read(group, "cgroup.procs").lines().count(),
        devices: parse_per_device_io_v2(&files.read(group, "io.stat")),
    }
}

/// Converts a cgroup v2 CPU weight to cgroup v1 shares. This is the inverse of runc's linear
/// conversion, which maps the shares 2 to 262144 onto the weights 1 to 10000.
fn cpu_weight_to_shares(weight: u64) -> f64 {
    2.0 + ((weight.max(1) - 1) * 262_142 / 9999) as f64
}

fn parse_major_minor(text: &str) -> Option<(i32, i32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn read_per_device_io_v1(files: &OpenFileCache, group: &Path) -> Vec<BlockDeviceIo> {
    let mut devices: Vec<BlockDeviceIo> = Vec::new();

    let bytes = files.read(group, "blkio.throttle.io_service_bytes_recursive");
    for line in bytes.lines().filter_map(BlkioLine::parse) {
        let device = find_or_add_device_io_counters(&mut devices, line.device_number);
        match line.operation {
            "Read" => device.read = line.value,
            "Write" => device.written = line.value,
            _ => {}
        }
    }

    let operations = files.read(group, "blkio.throttle.io_serviced_recursive");
    for line in operations.lines().filter_map(BlkioLine::parse) {
        let device = find_or_add_device_io_counters(&mut devices, line.device_number);
        match line.operation {
            "Read" => device.reads = line.value,
            "Write" => device.writes = line.value,
            _ => {}
        }
    }

    devices
}

/// A line of a cgroup v1 `blkio` file, such as `8:0 Read 4096`.
struct BlkioLine<'a> {
    device_number: (i32, i32),
    operation: &'a str,
    value: u64,
}

impl<'a> BlkioLine<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let fields: Vec<&str> = line.split(' ').collect();
        let [number, operation, value] = fields[..] else {
            return None;
        };
        Some(Self {
            device_number: parse_major_minor(number)?,
            operation,
            value: value.parse().ok()?,
        })
    }
}

fn find_or_add_device_io_counters(
    devices: &mut Vec<BlockDeviceIo>,
    number: (i32, i32),
) -> &mut BlockDeviceIo {
    if let Some(index) = devices.iter().position(|device| device.number == number) {
        return &mut devices[index];
    }

    let index = devices.len();
    devices.push(BlockDeviceIo { number, ..BlockDeviceIo::default() });
    &mut devices[index]
}

fn parse_per_device_io_v2(text: &str) -> Vec<BlockDeviceIo> {
    text.lines().filter_map(parse_device_io_line_v2).collect()
}

fn parse_device_io_line_v2(line: &str) -> Option<BlockDeviceIo> {
    let (number, values) = line.split_once(' ')?;
    let value_of = |key: &str| find_io_stat_value(values, key).unwrap_or(0);
    Some(BlockDeviceIo {
        number: parse_major_minor(number)?,
        read: value_of("rbytes="),
        written: value_of("wbytes="),
        reads: value_of("rios="),
        writes: value_of("wios="),
    })
}

#[cfg(test)]
mod tests {
    use super::{
        BlockDeviceIo, CgroupControllerMounts, DiskIoBytes, OpenFileCache, parse_per_device_io_v2,
    };
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    fn create_fake_cgroup(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("web")).unwrap();
        for (name, text) in files {
            fs::write(root.path().join("web").join(name), text).unwrap();
        }
        root
    }

    #[test]
    fn version_2_is_read() {
        let root = create_fake_cgroup(&[
            ("cpu.stat", "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\n"),
            ("memory.current", "1000\n"),
            ("memory.max", "max\n"),
            ("memory.stat", "anon 600\nfile 400\nfile_mapped 30\ninactive_file 300\npgfault 7\n"),
            (
                "io.stat",
                "8:0 rbytes=10 wbytes=1 rios=1 wios=1\n8:16 rbytes=5 wbytes=0 rios=1 wios=0\n8:32\n",
            ),
            ("pids.current", "3\n"),
        ]);

        let usage = CgroupControllerMounts::V2(root.path().into())
            .read_usage(&OpenFileCache::default(), Path::new("web"));
        assert_eq!((usage.cpu, usage.tasks), (Duration::from_millis(1500), 3));
        assert_eq!((usage.memory.working_set(), usage.memory.limit), (700, None));
        assert_eq!(usage.disk, DiskIoBytes { read: 15, written: 1 });
    }

    #[test]
    fn version_1_is_read() {
        let root = create_fake_cgroup(&[
            ("cpuacct.usage", "2000\n"),
            ("memory.usage_in_bytes", "1000\n"),
            (
                "memory.stat",
                "inactive_file 1\nhierarchical_memory_limit 9223372036854771712\ntotal_inactive_file 300\n",
            ),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 4096\n8:0 Write 1\nTotal 4097\n",
            ),
        ]);
        let root_path = || root.path().to_owned();
        let mounts = CgroupControllerMounts::V1 {
            cpu: root_path(),
            shares: root_path(),
            memory: root_path(),
            disk: root_path(),
            tasks: root_path(),
        };

        let usage = mounts.read_usage(&OpenFileCache::default(), Path::new("web"));
        assert_eq!(usage.cpu, mounts.read_cpu_time(&OpenFileCache::default(), Path::new("web")));
        assert_eq!((usage.memory.working_set(), usage.memory.limit), (700, None));
        assert_eq!(usage.disk, DiskIoBytes { read: 4096, written: 1 });
        assert_eq!(
            mounts.read_usage(&OpenFileCache::default(), Path::new("gone")),
            super::CgroupUsage::default()
        );
    }

    #[test]
    fn devices_are_told_apart() {
        let text = "8:0 rbytes=10 wbytes=1 rios=2 wios=3 dbytes=0 dios=0\n259:1 rbytes=5\n";
        let first = BlockDeviceIo { number: (8, 0), read: 10, written: 1, reads: 2, writes: 3 };
        let second = BlockDeviceIo { number: (259, 1), read: 5, ..BlockDeviceIo::default() };

        assert_eq!(parse_per_device_io_v2(text), [first, second]);
    }
}
