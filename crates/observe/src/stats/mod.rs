//! Resource usage of this host and its containers, for `netpipe stats`, `netpipe top` and the
//! metrics.
//!
//! A rate takes two samples. Without an earlier sample, or after a counter was reset, it is zero.
//! The report's serialised field names are the stable `--json` output.

mod attachments;
mod counter_sources;
mod engines;
mod host;
mod inventory;
mod last_sample;
mod parallel;
mod sampler;
mod snapshot;

pub use host::{FilesystemStats, HostMemoryStats, HostResourceUsage};
pub use sampler::StatsSampler;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use netpipe_sys::cgroup_stats::CgroupUsage;
use netpipe_sys::counters::{InterfaceCounters, OneWayTrafficCounters};

/// The shortest interval over which a rate is measured. The kernel accounts a busy processor's time
/// in steps of about 10 ms.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize)]
pub struct StatsReport {
    /// When the sample was taken, in seconds since the Unix epoch.
    pub time: u64,
    /// The interval over which the rates were measured, in seconds.
    pub seconds: f64,
    /// The host's own usage. `None` if the user asked for particular containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<HostResourceUsage>,
    /// The engines' images, which `netpipe stats` lists if the user named no containers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<ImageUsage>,
    pub containers: Vec<ContainerStats>,
}

#[derive(Debug, Serialize)]
pub struct ImageUsage {
    pub engine: String,
    pub id: String,
    pub names: Vec<String>,
    pub bytes: u64,
    pub containers: Vec<String>,
}

/// The usage and traffic of a container, or of a namespace that netpipe has connected.
#[derive(Debug, Default, Serialize)]
pub struct ContainerStats {
    /// The container's name, in the syntax of the `TARGET` argument.
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The socket of the container's engine, or `None` if no engine lists the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    pub state: String,
    pub image: String,
    pub command: String,
    /// When the container was created, in seconds since the Unix epoch.
    pub created: i64,
    pub ports: Vec<String>,
    pub engine_networks: Vec<String>,
    /// The engine's networks whose links netpipe did not create.
    #[serde(skip)]
    pub other_networks: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The CPU, memory and disk usage, as shown to the user. `None` if there is no reading of the
    /// target's cgroup.
    #[serde(flatten)]
    pub usage: Option<ContainerResourceUsage>,
    pub interfaces: Vec<InterfaceStats>,
    /// The raw counters behind `usage`, for the metrics that imitate cAdvisor.
    #[serde(skip)]
    pub cgroup_usage: Option<CgroupUsage>,
    /// The container's cgroup, relative to the root of each hierarchy.
    #[serde(skip)]
    pub cgroup: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct ContainerResourceUsage {
    /// CPU usage in percent of one processor.
    pub cpu_percent: f64,
    pub cpu_seconds: f64,
    /// The working set in bytes, which excludes memory that the kernel can reclaim at once.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub disk_read_bytes: u64,
    pub disk_written_bytes: u64,
    pub disk_bytes_per_second: f64,
    /// The number of processes and threads.
    pub tasks: u64,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct InterfaceStats {
    pub ifname: String,
    /// The bridge, NIC or network that netpipe attached the interface to. For a host interface, its
    /// master.
    pub link: Option<String>,
    pub vlan: Option<String>,
    pub network: Option<String>,
    /// The tenant of the interface's network. For a host interface, the tenant whose router it
    /// leads to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The IP addresses that netpipe assigned to the interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    pub received: OneWayTrafficStats,
    pub sent: OneWayTrafficStats,
}

impl InterfaceStats {
    /// Builds an interface's totals and rates from two samples that are `seconds` apart. The fields
    /// about its attachment stay empty.
    fn new(now: &InterfaceCounters, before: Option<&InterfaceCounters>, seconds: f64) -> Self {
        Self {
            ifname: now.name.clone(),
            received: OneWayTrafficStats::from_samples(
                now.received,
                before.map(|before| before.received),
                seconds,
            ),
            sent: OneWayTrafficStats::from_samples(
                now.sent,
                before.map(|before| before.sent),
                seconds,
            ),
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct OneWayTrafficStats {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
    pub bytes_per_second: f64,
    pub packets_per_second: f64,
}

impl OneWayTrafficStats {
    fn from_samples(
        now: OneWayTrafficCounters,
        before: Option<OneWayTrafficCounters>,
        seconds: f64,
    ) -> Self {
        // Without an earlier sample, compare with the current one, which makes the rates zero.
        let before = before.unwrap_or(now);
        Self {
            bytes: now.bytes,
            packets: now.packets,
            errors: now.errors,
            dropped: now.dropped,
            bytes_per_second: rate_per_second(now.bytes, before.bytes, seconds),
            packets_per_second: rate_per_second(now.packets, before.packets, seconds),
        }
    }
}

/// Returns a counter's growth per second, to one decimal place, or 0 if the counter was reset.
fn rate_per_second(now: u64, before: u64, seconds: f64) -> f64 {
    // The lower bound of a millisecond avoids dividing by zero when there is just one sample.
    round_to_one_decimal(now.saturating_sub(before) as f64 / seconds.max(0.001))
}

fn round_to_one_decimal(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// The consumer of the samples, which determines what is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SamplingMode {
    /// Samples for `netpipe stats`: all counters with rates. Each sample is also saved for the next
    /// command.
    Stats,
    /// Samples for `netpipe top`: the containers' rates, and the host without its disks and
    /// interfaces.
    Screen,
    /// Samples for the metrics: counters without rates, which need only one sample.
    Metrics,
}

impl ContainerResourceUsage {
    fn new(now: &CgroupUsage, before: Option<&CgroupUsage>, seconds: f64) -> Self {
        let cpu_time_used =
            before.map_or(Duration::ZERO, |before| now.cpu.saturating_sub(before.cpu));
        let disk_bytes = |usage: &CgroupUsage| usage.disk.read + usage.disk.written;
        Self {
            cpu_percent: round_to_one_decimal(
                cpu_time_used.as_secs_f64() / seconds.max(0.001) * 100.0,
            ),
            cpu_seconds: now.cpu.as_secs_f64(),
            memory_bytes: now.memory.working_set(),
            memory_limit_bytes: now.memory.limit,
            disk_read_bytes: now.disk.read,
            disk_written_bytes: now.disk.written,
            disk_bytes_per_second: rate_per_second(
                disk_bytes(now),
                disk_bytes(before.unwrap_or(now)),
                seconds,
            ),
            tasks: now.tasks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{OneWayTrafficCounters, OneWayTrafficStats};

    #[test]
    fn rate_is_the_growth_since_the_previous_sample_or_zero() {
        let flow = |bytes| OneWayTrafficCounters { bytes, ..OneWayTrafficCounters::default() };
        let rate =
            |now, before| OneWayTrafficStats::from_samples(flow(now), before, 0.5).bytes_per_second;
        assert_eq!(rate(1500, Some(flow(1000))).to_string(), "1000");
        assert_eq!(rate(1500, None).to_string(), "0");
        assert_eq!(rate(10, Some(flow(1000))).to_string(), "0");
    }
}
