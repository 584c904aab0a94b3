//! What the processes of a control group use, as either version of cgroups tells it: cgroups(7), and
//! Documentation/admin-guide/cgroup-v1 and cgroup-v2.rst of Linux.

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
    /// Processes and threads.
    pub tasks: u64,
}

/// Bytes, but for the faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupMemoryStats {
    pub usage: u64,
    /// What the kernel has cached of files and can drop at once.
    pub inactive: u64,
    pub limit: Option<u64>,
    pub anonymous: u64,
    pub cache: u64,
    pub mapped: u64,
    pub swap: u64,
    /// In version 1, without those of the groups below.
    pub faults: u64,
    pub major_faults: u64,
}

impl CgroupMemoryStats {
    /// What is in use, without what can be dropped: the number by which a container runs out of it.
    pub fn working_set(&self) -> u64 {
        self.usage.saturating_sub(self.inactive)
    }
}

/// What was read from and written to devices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskIoBytes {
    pub read: u64,
    pub written: u64,
}

/// Where the controllers are mounted. In version 2 they share one hierarchy.
#[derive(Debug, Clone)]
pub enum CgroupControllerMounts {
    V1 {
        cpu: PathBuf,
        /// Where the shares and limits of processor time are.
        shares: PathBuf,
        memory: PathBuf,
        disk: PathBuf,
        tasks: PathBuf,
    },
    V2(PathBuf),
}

impl CgroupControllerMounts {
    pub fn find() -> io::Result<Self> {
        let mounted = cgroup::cached_cgroup_mounts()?;
        let v1 = |name: &str| {
            let mut all = mounted.iter().filter(|mount| mount.kind == "cgroup");
            let found = all.find(|mount| mount.options.split(',').any(|option| option == name));
            found.map(|mount| mount.point.clone())
        };
        let unified = || mounted.iter().find(|mount| mount.kind == "cgroup2");
        Ok(match (v1("cpuacct"), unified()) {
            (None, Some(unified)) => Self::V2(unified.point.clone()),
            (cpu, _) => Self::V1 {
                cpu: cpu.unwrap_or_default(),
                shares: v1("cpu").unwrap_or_default(),
                memory: v1("memory").unwrap_or_default(),
                disk: v1("blkio").unwrap_or_default(),
                tasks: v1("pids").unwrap_or_default(),
            },
        })
    }

    /// The usage of the group at this path below the root of each hierarchy. What a controller does
    /// not tell is zero.
    pub fn read_usage(&self, files: &OpenFileCache, group: &Path) -> CgroupUsage {
        let tasks = match self {
            Self::V1 { tasks, .. } => tasks,
            Self::V2(root) => root,
        };
        CgroupUsage {
            disk: self.read_disk_io(files, group),
            tasks: read_u64_file(files, &tasks.join(group), "pids.current").unwrap_or(0),
            ..self.read_cpu_and_memory(files, group)
        }
    }

    /// Processor time and memory alone.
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

    /// The processor time alone, for the moment at which it is measured a second time.
    pub fn read_cpu_time(&self, files: &OpenFileCache, group: &Path) -> Duration {
        match self {
            Self::V1 { cpu, .. } => {
                let used = read_u64_file(files, &cpu.join(group), "cpuacct.usage");
                Duration::from_nanos(used.unwrap_or(0))
            }
            Self::V2(root) => {
                let told = files.read(&root.join(group), "cpu.stat");
                Duration::from_micros(find_stat_value(&told, "usage_usec"))
            }
        }
    }

    /// When a container last started, in seconds since the boot.
    pub fn read_container_start_secs(&self, files: &OpenFileCache, group: &Path) -> Option<f64> {
        let (Self::V1 { memory: root, .. } | Self::V2(root)) = self;
        crate::cgroup::read_container_start_ticks(files, &root.join(group))
            .map(|ticks| ticks as f64 / TICKS_PER_SECOND)
    }

    pub fn read_detailed_stats(&self, files: &OpenFileCache, group: &Path) -> CgroupDetailedStats {
        match self {
            Self::V1 {
                cpu,
                shares,
                memory,
                disk,
                ..
            } => {
                let [cpu, shares, memory] = [cpu, shares, memory].map(|root| root.join(group));
                CgroupDetailedStats {
                    devices: read_per_device_io_v1(files, &disk.join(group)),
                    ..read_detailed_stats_v1(files, &cpu, &shares, &memory)
                }
            }
            Self::V2(root) => read_detailed_stats_v2(files, &root.join(group)),
        }
    }
}

fn parse_u64(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// A file of one number; none if it says `max`, or is not there.
fn read_u64_file(files: &OpenFileCache, group: &Path, name: &'static str) -> Option<u64> {
    parse_u64(&files.read(group, name))
}

/// The same of a setting, which hardly ever changes.
fn read_cached_u64_setting(files: &OpenFileCache, group: &Path, name: &'static str) -> Option<u64> {
    parse_u64(&files.read_cached_setting(group, name))
}

/// The keys and numbers of a file with one of each a line.
fn parse_key_value_pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut words = text.split_ascii_whitespace();
    std::iter::from_fn(move || words.next().zip(words.next()))
}

/// The number after a key.
fn find_stat_value(text: &str, key: &str) -> u64 {
    let found = parse_key_value_pairs(text).find(|(name, _)| *name == key);
    found.and_then(|(_, value)| parse_u64(value)).unwrap_or(0)
}

/// The limit of a group without one: the largest number of whole pages.
const NO_MEMORY_LIMIT: u64 = i64::MAX as u64 & !0xffff;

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
    for (name, value) in parse_key_value_pairs(&files.read(group, "memory.stat")) {
        // Most of the many lines are nothing that is told here.
        let place = match name {
            "hierarchical_memory_limit" => {
                memory.limit = parse_u64(value).filter(|one| *one < NO_MEMORY_LIMIT);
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
        *place = parse_u64(value).unwrap_or(0);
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
        let place = match name {
            "inactive_file" => &mut memory.inactive,
            "anon" => &mut memory.anonymous,
            "file" => &mut memory.cache,
            "file_mapped" => &mut memory.mapped,
            "pgfault" => &mut memory.faults,
            "pgmajfault" => &mut memory.major_faults,
            _ => continue,
        };
        *place = parse_u64(value).unwrap_or(0);
    }
    memory
}

/// Where a device is among those that are made of others, whose bytes are counted there too.
#[derive(Clone, Copy)]
enum BlockStackPosition {
    Lowest,
    Top,
    Between,
}

/// The places of the devices seen so far, as `major:minor`.
static BLOCK_STACK_POSITION_CACHE: LazyLock<RwLock<HashMap<String, BlockStackPosition>>> =
    LazyLock::new(RwLock::default);

fn position_in_block_device_stack(device: &str) -> BlockStackPosition {
    let known = BLOCK_STACK_POSITION_CACHE.read().ok();
    if let Some(place) = known.and_then(|known| known.get(device).copied()) {
        return place;
    }
    let has = |others: &str| {
        let others = fs::read_dir(format!("/sys/dev/block/{device}/{others}"));
        others.is_ok_and(|mut others| others.next().is_some())
    };
    let place = match (has("slaves"), has("holders")) {
        (false, _) => BlockStackPosition::Lowest,
        (true, false) => BlockStackPosition::Top,
        (true, true) => BlockStackPosition::Between,
    };
    if let Ok(mut known) = BLOCK_STACK_POSITION_CACHE.write() {
        known.insert(device.to_owned(), place);
    }
    place
}

/// The bytes of all lines, which begin with a device. Of those that pass several devices, each counts once:
/// some are counted only by the upper one, for a worker of the kernel's writes them to the lower one.
fn sum_device_io_bytes(text: &str, of_line: impl Fn(&str) -> Option<u64>) -> u64 {
    let mut sums = [0; 3];
    for line in text.lines() {
        if let (Some((device, rest)), true) = (line.split_once(' '), line.contains(':')) {
            sums[position_in_block_device_stack(device) as usize] += of_line(rest).unwrap_or(0);
        }
    }
    sums[BlockStackPosition::Lowest as usize].max(sums[BlockStackPosition::Top as usize])
}

/// Lines such as `8:0 Read 4096`.
fn parse_disk_io_v1(text: &str) -> DiskIoBytes {
    let sum = |wanted: &str| {
        sum_device_io_bytes(text, |line| {
            let (word, value) = line.split_once(' ')?;
            value.parse().ok().filter(|_| word == wanted)
        })
    };
    DiskIoBytes {
        read: sum("Read"),
        written: sum("Write"),
    }
}

/// Lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0 dbytes=0 dios=0`.
fn parse_disk_io_v2(text: &str) -> DiskIoBytes {
    let sum = |key: &str| {
        sum_device_io_bytes(text, |line| {
            let mut words = line.split(' ');
            words.find_map(|word| word.strip_prefix(key)?.parse().ok())
        })
    };
    DiskIoBytes {
        read: sum("rbytes="),
        written: sum("wbytes="),
    }
}

#[derive(Debug, Default)]
pub struct CgroupDetailedStats {
    /// The time on each processor; empty in version 2, which does not tell it.
    pub by_processor: Vec<Duration>,
    /// In seconds.
    pub cpu_user: f64,
    pub cpu_system: f64,
    /// In microseconds, as are the quota of each period.
    pub cpu_period: Option<f64>,
    pub cpu_quota: Option<f64>,
    pub cpu_shares: Option<f64>,
    /// None without a quota.
    pub throttling: Option<CpuThrottling>,
    /// How often the memory was full.
    pub limit_hits: u64,
    pub most_memory: u64,
    pub reservation: u64,
    pub swap_limit: u64,
    pub processes: usize,
    pub devices: Vec<BlockDeviceIo>,
}

/// How often and how long a group has waited because its quota of processor time was used up.
#[derive(Debug, Clone, Copy)]
pub struct CpuThrottling {
    pub periods: u64,
    pub throttled: u64,
    pub seconds: f64,
}

impl CpuThrottling {
    /// From `cpu.stat`, which has the time in nanoseconds in version 1 and in microseconds in version 2.
    fn parse_cpu_stat(text: &str) -> Self {
        let nanoseconds = find_stat_value(text, "throttled_time")
            + 1000 * find_stat_value(text, "throttled_usec");
        Self {
            periods: find_stat_value(text, "nr_periods"),
            throttled: find_stat_value(text, "nr_throttled"),
            seconds: nanoseconds as f64 / 1e9,
        }
    }
}

/// What was read from and written to one device.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct BlockDeviceIo {
    pub number: (i32, i32),
    pub read: u64,
    pub written: u64,
    pub reads: u64,
    pub writes: u64,
}

/// The ticks of a second in which the kernel tells times (USER_HZ).
const TICKS_PER_SECOND: f64 = 100.0;

fn read_detailed_stats_v1(
    files: &OpenFileCache,
    cpu: &Path,
    limits: &Path,
    memory: &Path,
) -> CgroupDetailedStats {
    let times = files.read(cpu, "cpuacct.stat");
    let by_processor = files.read(cpu, "cpuacct.usage_percpu");
    let by_processor = by_processor.split_ascii_whitespace();
    let by_processor = by_processor.filter_map(|one| one.parse().ok());
    let limit = |name| read_cached_u64_setting(files, limits, name).map(|one| one as f64);
    let cpu_quota = limit("cpu.cfs_quota_us");
    CgroupDetailedStats {
        by_processor: by_processor.map(Duration::from_nanos).collect(),
        cpu_user: find_stat_value(&times, "user") as f64 / TICKS_PER_SECOND,
        cpu_system: find_stat_value(&times, "system") as f64 / TICKS_PER_SECOND,
        cpu_period: limit("cpu.cfs_period_us"),
        cpu_quota,
        throttling: cpu_quota
            .map(|_| CpuThrottling::parse_cpu_stat(&files.read(limits, "cpu.stat"))),
        cpu_shares: limit("cpu.shares"),
        limit_hits: read_u64_file(files, memory, "memory.failcnt").unwrap_or(0),
        most_memory: read_u64_file(files, memory, "memory.max_usage_in_bytes").unwrap_or(0),
        reservation: read_memory_limit_if_set(files, memory, "memory.soft_limit_in_bytes")
            .unwrap_or(0),
        swap_limit: read_memory_limit_if_set(files, memory, "memory.memsw.limit_in_bytes")
            .unwrap_or(0),
        processes: files.read(memory, "cgroup.procs").lines().count(),
        devices: Vec::new(),
    }
}

fn read_detailed_stats_v2(files: &OpenFileCache, group: &Path) -> CgroupDetailedStats {
    let times = files.read(group, "cpu.stat");
    let seconds = |key| find_stat_value(&times, key) as f64 / 1e6;
    let limit = files.read_cached_setting(group, "cpu.max");
    let mut limit = limit.split_ascii_whitespace().map(|one| one.parse().ok());
    // As runc turns shares into a weight, backwards.
    let shares = |weight: u64| 2.0 + ((weight.max(1) - 1) * 262_142 / 9999) as f64;
    let cpu_quota = limit.next().flatten();
    CgroupDetailedStats {
        by_processor: Vec::new(),
        cpu_user: seconds("user_usec"),
        cpu_system: seconds("system_usec"),
        cpu_quota,
        throttling: cpu_quota.map(|_| CpuThrottling::parse_cpu_stat(&times)),
        cpu_period: limit.next().flatten(),
        cpu_shares: read_cached_u64_setting(files, group, "cpu.weight").map(shares),
        limit_hits: find_stat_value(&files.read(group, "memory.events"), "max"),
        most_memory: read_u64_file(files, group, "memory.peak").unwrap_or(0),
        reservation: read_cached_u64_setting(files, group, "memory.low").unwrap_or(0),
        swap_limit: read_cached_u64_setting(files, group, "memory.swap.max").unwrap_or(0),
        processes: files.read(group, "cgroup.procs").lines().count(),
        devices: parse_per_device_io_v2(&files.read(group, "io.stat")),
    }
}

fn parse_major_minor(text: &str) -> Option<(i32, i32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn read_per_device_io_v1(files: &OpenFileCache, group: &Path) -> Vec<BlockDeviceIo> {
    let mut all: Vec<BlockDeviceIo> = Vec::new();
    let bytes = "blkio.throttle.io_service_bytes_recursive";
    for name in [bytes, "blkio.throttle.io_serviced_recursive"] {
        for line in files.read(group, name).lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [number, way, value] = words[..] else {
                continue;
            };
            let (Some(number), Ok(value)) = (parse_major_minor(number), value.parse()) else {
                continue;
            };
            let at = all.iter().position(|one| one.number == number);
            let at = at.unwrap_or_else(|| {
                all.push(BlockDeviceIo {
                    number,
                    ..BlockDeviceIo::default()
                });
                all.len() - 1
            });
            match (way, name == bytes) {
                ("Read", true) => all[at].read = value,
                ("Write", true) => all[at].written = value,
                ("Read", false) => all[at].reads = value,
                ("Write", false) => all[at].writes = value,
                _ => {}
            }
        }
    }
    all
}

fn parse_per_device_io_v2(text: &str) -> Vec<BlockDeviceIo> {
    let all = text.lines().filter_map(|line| {
        let (number, values) = line.split_once(' ')?;
        let of = |key: &str| {
            let mut words = values.split(' ');
            let found = words.find_map(|word| word.strip_prefix(key)?.parse().ok());
            found.unwrap_or(0)
        };
        Some(BlockDeviceIo {
            number: parse_major_minor(number)?,
            read: of("rbytes="),
            written: of("wbytes="),
            reads: of("rios="),
            writes: of("wios="),
        })
    });
    all.collect()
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
            (
                "cpu.stat",
                "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\n",
            ),
            ("memory.current", "1000\n"),
            ("memory.max", "max\n"),
            (
                "memory.stat",
                "anon 600\nfile 400\nfile_mapped 30\ninactive_file 300\npgfault 7\n",
            ),
            (
                "io.stat",
                "8:0 rbytes=10 wbytes=1 rios=1 wios=1\n8:16 rbytes=5 wbytes=0 rios=1 wios=0\n8:32\n",
            ),
            ("pids.current", "3\n"),
        ]);
        let used = CgroupControllerMounts::V2(root.path().into())
            .read_usage(&OpenFileCache::default(), Path::new("web"));
        assert_eq!((used.cpu, used.tasks), (Duration::from_millis(1500), 3));
        assert_eq!((used.memory.working_set(), used.memory.limit), (700, None));
        assert_eq!(
            used.disk,
            DiskIoBytes {
                read: 15,
                written: 1
            }
        );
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
        let at = || root.path().to_owned();
        let all = CgroupControllerMounts::V1 {
            cpu: at(),
            shares: at(),
            memory: at(),
            disk: at(),
            tasks: at(),
        };
        let used = all.read_usage(&OpenFileCache::default(), Path::new("web"));
        assert_eq!(
            used.cpu,
            all.read_cpu_time(&OpenFileCache::default(), Path::new("web"))
        );
        assert_eq!((used.memory.working_set(), used.memory.limit), (700, None));
        assert_eq!(
            used.disk,
            DiskIoBytes {
                read: 4096,
                written: 1
            }
        );
        assert_eq!(
            all.read_usage(&OpenFileCache::default(), Path::new("gone")),
            super::CgroupUsage::default()
        );
    }

    #[test]
    fn devices_are_told_apart() {
        let text = "8:0 rbytes=10 wbytes=1 rios=2 wios=3 dbytes=0 dios=0\n259:1 rbytes=5\n";
        let first = BlockDeviceIo {
            number: (8, 0),
            read: 10,
            written: 1,
            reads: 2,
            writes: 3,
        };
        let second = BlockDeviceIo {
            number: (259, 1),
            read: 5,
            ..BlockDeviceIo::default()
        };
        assert_eq!(parse_per_device_io_v2(text), [first, second]);
    }
}
