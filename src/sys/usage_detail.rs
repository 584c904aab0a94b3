//! The rest of what control groups tell: limits, and usage by processor and by device.

use std::path::Path;
use std::time::Duration;

use super::procfile::Files;
use super::usage::{Controllers, field, limited, number, setting, text};

#[derive(Debug, Default)]
pub struct Detail {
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
    pub throttling: Option<Throttling>,
    /// How often the memory was full.
    pub limit_hits: u64,
    pub most_memory: u64,
    pub reservation: u64,
    pub swap_limit: u64,
    pub processes: usize,
    pub devices: Vec<Device>,
}

/// How often and how long a group has waited because its quota of processor time was used up.
#[derive(Debug, Clone, Copy)]
pub struct Throttling {
    pub periods: u64,
    pub throttled: u64,
    pub seconds: f64,
}

impl Throttling {
    /// From `cpu.stat`, which has the time in nanoseconds in version 1 and in microseconds in version 2.
    fn read(text: &str) -> Self {
        let nanoseconds = field(text, "throttled_time") + 1000 * field(text, "throttled_usec");
        Self {
            periods: field(text, "nr_periods"),
            throttled: field(text, "nr_throttled"),
            seconds: nanoseconds as f64 / 1e9,
        }
    }
}

/// What was read from and written to one device.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Device {
    pub number: (i32, i32),
    pub read: u64,
    pub written: u64,
    pub reads: u64,
    pub writes: u64,
}

/// The ticks of a second in which the kernel tells times (USER_HZ).
const TICKS: f64 = 100.0;

impl Controllers {
    /// When a container last started, in seconds since the boot.
    pub fn started(&self, files: &Files, group: &Path) -> Option<f64> {
        let (Self::V1 { memory: root, .. } | Self::V2(root)) = self;
        super::cgroup::started(files, &root.join(group)).map(|ticks| ticks as f64 / TICKS)
    }

    pub fn detail(&self, files: &Files, group: &Path) -> Detail {
        match self {
            Self::V1 {
                cpu,
                shares,
                memory,
                disk,
                ..
            } => Detail {
                devices: devices_v1(files, &disk.join(group)),
                ..detail_v1(
                    files,
                    &cpu.join(group),
                    &shares.join(group),
                    &memory.join(group),
                )
            },
            Self::V2(root) => detail_v2(files, &root.join(group)),
        }
    }
}

fn detail_v1(files: &Files, cpu: &Path, limits: &Path, memory: &Path) -> Detail {
    let times = text(files, cpu, "cpuacct.stat");
    let by_processor = text(files, cpu, "cpuacct.usage_percpu");
    let by_processor = by_processor.split_ascii_whitespace();
    let by_processor = by_processor.filter_map(|one| one.parse().ok());
    let limit = |name| setting(files, limits, name).map(|one| one as f64);
    let cpu_quota = limit("cpu.cfs_quota_us");
    Detail {
        by_processor: by_processor.map(Duration::from_nanos).collect(),
        cpu_user: field(&times, "user") as f64 / TICKS,
        cpu_system: field(&times, "system") as f64 / TICKS,
        cpu_period: limit("cpu.cfs_period_us"),
        cpu_quota,
        throttling: cpu_quota.map(|_| Throttling::read(&text(files, limits, "cpu.stat"))),
        cpu_shares: limit("cpu.shares"),
        limit_hits: number(files, memory, "memory.failcnt").unwrap_or(0),
        most_memory: number(files, memory, "memory.max_usage_in_bytes").unwrap_or(0),
        reservation: limited(files, memory, "memory.soft_limit_in_bytes").unwrap_or(0),
        swap_limit: limited(files, memory, "memory.memsw.limit_in_bytes").unwrap_or(0),
        processes: text(files, memory, "cgroup.procs").lines().count(),
        devices: Vec::new(),
    }
}

fn detail_v2(files: &Files, group: &Path) -> Detail {
    let times = text(files, group, "cpu.stat");
    let seconds = |key| field(&times, key) as f64 / 1e6;
    let limit = files.read_setting(group, "cpu.max");
    let mut limit = limit.split_ascii_whitespace().map(|one| one.parse().ok());
    // As runc turns shares into a weight, backwards.
    let shares = |weight: u64| 2.0 + ((weight.max(1) - 1) * 262_142 / 9999) as f64;
    let cpu_quota = limit.next().flatten();
    Detail {
        by_processor: Vec::new(),
        cpu_user: seconds("user_usec"),
        cpu_system: seconds("system_usec"),
        cpu_quota,
        throttling: cpu_quota.map(|_| Throttling::read(&times)),
        cpu_period: limit.next().flatten(),
        cpu_shares: setting(files, group, "cpu.weight").map(shares),
        limit_hits: field(&text(files, group, "memory.events"), "max"),
        most_memory: number(files, group, "memory.peak").unwrap_or(0),
        reservation: setting(files, group, "memory.low").unwrap_or(0),
        swap_limit: setting(files, group, "memory.swap.max").unwrap_or(0),
        processes: text(files, group, "cgroup.procs").lines().count(),
        devices: devices_v2(&text(files, group, "io.stat")),
    }
}

fn device(text: &str) -> Option<(i32, i32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn devices_v1(files: &Files, group: &Path) -> Vec<Device> {
    let mut all: Vec<Device> = Vec::new();
    let mut add = |name: &'static str, of: fn(&mut Device, &str, u64)| {
        for line in text(files, group, name).lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [number, way, value] = words[..] else {
                continue;
            };
            let (Some(number), Ok(value)) = (device(number), value.parse()) else {
                continue;
            };
            let at = all.iter().position(|one| one.number == number);
            let at = at.unwrap_or_else(|| {
                all.push(Device {
                    number,
                    ..Device::default()
                });
                all.len() - 1
            });
            of(&mut all[at], way, value);
        }
    };
    add(
        "blkio.throttle.io_service_bytes_recursive",
        |one, way, value| match way {
            "Read" => one.read = value,
            "Write" => one.written = value,
            _ => {}
        },
    );
    add(
        "blkio.throttle.io_serviced_recursive",
        |one, way, value| match way {
            "Read" => one.reads = value,
            "Write" => one.writes = value,
            _ => {}
        },
    );
    all
}

fn devices_v2(text: &str) -> Vec<Device> {
    let all = text.lines().filter_map(|line| {
        let (number, values) = line.split_once(' ')?;
        let of = |key: &str| {
            let mut words = values.split(' ');
            let found = words.find_map(|word| word.strip_prefix(key)?.parse().ok());
            found.unwrap_or(0)
        };
        Some(Device {
            number: device(number)?,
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
    use super::{Device, devices_v2};

    #[test]
    fn devices_are_told_apart() {
        let text = "8:0 rbytes=10 wbytes=1 rios=2 wios=3 dbytes=0 dios=0\n259:1 rbytes=5\n";
        let first = Device {
            number: (8, 0),
            read: 10,
            written: 1,
            reads: 2,
            writes: 3,
        };
        let second = Device {
            number: (259, 1),
            read: 5,
            ..Device::default()
        };
        assert_eq!(devices_v2(text), [first, second]);
    }
}
