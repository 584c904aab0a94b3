//! The metrics that imitate cAdvisor, with cAdvisor's names, labels and units
//! (<https://github.com/google/cadvisor/blob/master/docs/storage/prometheus.md>).
//!
//! The values come from each container's cgroup, and the host is reported as the root cgroup, with
//! the label `id="/"`. Where cAdvisor has a quirk, this module copies it, so that dashboards work.
//!
//! These metrics are opt-in, because sums would double on a host that also runs cAdvisor.

mod disks;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::stats::{
    ContainerStats, HostResourceUsage, InterfaceStats, OneWayTrafficStats, StatsReport,
};
use netpipe_base::{Result, ResultExt as _, unix_now_secs};
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::boot;
use netpipe_sys::cgroup_stats::{CgroupControllerMounts, CgroupDetailedStats, CgroupUsage};
use netpipe_sys::procfile::OpenFileCache;

struct CgroupMeasurements<'a> {
    labels: MetricLabels,
    usage: CgroupUsage,
    detail: CgroupDetailedStats,
    interfaces: Vec<&'a InterfaceStats>,
    /// When the container started, in seconds since boot.
    started: Option<f64>,
    is_host: bool,
}

impl<'a> CgroupMeasurements<'a> {
    /// Reads a container's measurements. Returns `None` if the container has no cgroup, or its
    /// usage could not be read.
    fn read_container(
        container: &'a ContainerStats,
        controllers: &CgroupControllerMounts,
        files: &OpenFileCache,
    ) -> Option<Self> {
        let cgroup_path = container.cgroup.as_ref()?;
        let mut labels = MetricLabels::default();
        // Collect the labels in a map to drop duplicates: Prometheus rejects the whole scrape if
        // two labels have the same sanitised name.
        let container_labels =
            container.labels.iter().map(|(name, value)| (sanitize_label_name(name), value));
        for (name, value) in container_labels.collect::<BTreeMap<_, _>>() {
            labels.add(&format!("container_label_{name}"), value);
        }

        labels.add("id", &format!("/{}", cgroup_path.display()));
        labels.add("image", &container.image);
        labels.add("name", &container.target);
        Some(Self {
            labels,
            usage: container.cgroup_usage?,
            detail: controllers.read_detailed_stats(files, cgroup_path),
            interfaces: container.interfaces.iter().collect(),
            started: controllers.read_container_start_secs(files, cgroup_path),
            is_host: false,
        })
    }

    /// Reads the host's measurements, which cAdvisor reports as the root cgroup.
    fn read_host(
        host: &'a HostResourceUsage,
        controllers: &CgroupControllerMounts,
        files: &OpenFileCache,
    ) -> Self {
        // The empty path is the root cgroup.
        let mut usage = controllers.read_usage(files, Path::new(""));
        if usage.memory.usage == 0 {
            // cgroup v2 reports no memory usage for the root cgroup, so add up anonymous memory and
            // cache.
            usage.memory.usage = usage.memory.anonymous + usage.memory.cache;
        }
        usage.memory.limit = Some(host.memory.total_bytes);

        Self {
            labels: MetricLabels::from_pairs(&[("id", "/")]),
            usage,
            detail: CgroupDetailedStats {
                swap_limit: host.memory.swap_total_bytes,
                ..controllers.read_detailed_stats(files, Path::new(""))
            },
            interfaces: host.interfaces.iter().collect(),
            // The host counts as having started at boot.
            started: Some(0.0),
            is_host: true,
        }
    }
}

fn sanitize_label_name(name: &str) -> String {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '_';
    name.chars().map(|c| if is_valid(c) { c } else { '_' }).collect()
}

/// A metric's name (or part of the name), its help text, and a function that extracts its value.
type IntegerMetricDef<T> = (&'static str, &'static str, fn(&T) -> u64);
/// A direction's word in the metric's name, its word in the help text, and a function that selects
/// its counters.
type TrafficDirectionDef = (&'static str, &'static str, fn(&InterfaceStats) -> &OneWayTrafficStats);

/// A metric's name, its help text, and a function that extracts its value, if the cgroup has one.
type CgroupMetricDef = (&'static str, &'static str, fn(&CgroupMeasurements<'_>) -> Option<f64>);

/// Returns a metric's type. The names of counters end in `_total`, except
/// `container_memory_failcnt`.
fn metric_kind_from_name(name: &str) -> MetricKind {
    if name.ends_with("_total") || name == "container_memory_failcnt" {
        MetricKind::Counter
    } else {
        MetricKind::Gauge
    }
}

const CGROUP_METRICS: [CgroupMetricDef; 22] = [
    (
        "container_cpu_cfs_periods_total",
        "Number of elapsed enforcement period intervals.",
        |cgroup| Some(cgroup.detail.throttling?.periods as f64),
    ),
    (
        "container_cpu_cfs_throttled_periods_total",
        "Number of throttled period intervals.",
        |cgroup| Some(cgroup.detail.throttling?.throttled as f64),
    ),
    (
        "container_cpu_cfs_throttled_seconds_total",
        "Total time duration the container has been throttled.",
        |cgroup| Some(cgroup.detail.throttling?.seconds),
    ),
    (
        "container_cpu_system_seconds_total",
        "Cumulative system cpu time consumed in seconds.",
        |cgroup| Some(cgroup.detail.cpu_system),
    ),
    (
        "container_cpu_user_seconds_total",
        "Cumulative user cpu time consumed in seconds.",
        |cgroup| Some(cgroup.detail.cpu_user),
    ),
    ("container_last_seen", "Last time a container was seen by the exporter", |_| {
        Some(unix_now_secs() as f64)
    }),
    ("container_memory_cache", "Number of bytes of page cache memory.", |cgroup| {
        Some(cgroup.usage.memory.cache as f64)
    }),
    ("container_memory_failcnt", "Number of memory usage hits limits", |cgroup| {
        Some(cgroup.detail.limit_hits as f64)
    }),
    ("container_memory_mapped_file", "Size of memory mapped files in bytes.", |cgroup| {
        Some(cgroup.usage.memory.mapped as f64)
    }),
    ("container_memory_max_usage_bytes", "Maximum memory usage recorded in bytes", |cgroup| {
        Some(cgroup.detail.peak_memory as f64)
    }),
    ("container_memory_rss", "Size of RSS in bytes.", |cgroup| {
        Some(cgroup.usage.memory.anonymous as f64)
    }),
    ("container_memory_swap", "Container swap usage in bytes.", |cgroup| {
        Some(cgroup.usage.memory.swap as f64)
    }),
    (
        "container_memory_usage_bytes",
        "Current memory usage in bytes, including all memory regardless of when it was accessed",
        |cgroup| Some(cgroup.usage.memory.usage as f64),
    ),
    ("container_memory_working_set_bytes", "Current working set in bytes.", |cgroup| {
        Some(cgroup.usage.memory.working_set() as f64)
    }),
    ("container_spec_cpu_period", "CPU period of the container.", |cgroup| {
        cgroup.detail.cpu_period
    }),
    ("container_spec_cpu_quota", "CPU quota of the container.", |cgroup| cgroup.detail.cpu_quota),
    ("container_spec_cpu_shares", "CPU share of the container.", |cgroup| cgroup.detail.cpu_shares),
    ("container_spec_memory_limit_bytes", "Memory limit for the container.", |cgroup| {
        Some(cgroup.usage.memory.limit.unwrap_or(0) as f64)
    }),
    (
        "container_spec_memory_reservation_limit_bytes",
        "Memory reservation limit for the container.",
        |cgroup| Some(cgroup.detail.reservation as f64),
    ),
    ("container_spec_memory_swap_limit_bytes", "Memory swap limit for the container.", |cgroup| {
        Some(cgroup.detail.swap_limit as f64)
    }),
    (
        "container_start_time_seconds",
        "Start time of the container since unix epoch in seconds.",
        |cgroup| Some(procfs::boot_time_secs().ok()? as f64 + cgroup.started?),
    ),
    ("container_processes", "Number of processes running inside the container.", |cgroup| {
        Some(cgroup.detail.processes as f64)
    }),
];

pub(super) fn append_metrics(
    stats: &StatsReport,
    files: &OpenFileCache,
    text: &mut MetricsTextBuilder,
) -> Result<()> {
    let controllers =
        CgroupControllerMounts::find().or_fail_with(|| "cannot read what is mounted".into())?;
    let host =
        stats.host.iter().map(|host| CgroupMeasurements::read_host(host, &controllers, files));
    let containers = stats
        .containers
        .iter()
        .filter_map(|container| CgroupMeasurements::read_container(container, &controllers, files));
    let cgroups: Vec<(MetricLabels, CgroupMeasurements<'_>)> =
        host.chain(containers).map(|cgroup| (cgroup.labels.clone(), cgroup)).collect();

    for (name, help, read_value) in CGROUP_METRICS {
        text.write_metric_family(metric_kind_from_name(name), name, help, &cgroups, read_value);
    }
    append_cpu_metrics(&cgroups, text);
    append_page_fault_metrics(&cgroups, text);
    disks::append_space_and_io_metrics(stats.host.as_ref(), &cgroups, text);
    append_network_metrics(&cgroups, text);
    if let Some(host) = &stats.host {
        append_machine_metrics(host, text);
    }

    // `read_container` skips a container whose cgroup could not be read. This gauge tells the
    // scraper that a container is missing from the metrics.
    let has_unreadable_cgroup =
        |container: &ContainerStats| container.cgroup.is_some() && container.cgroup_usage.is_none();
    let name = "container_scrape_error";
    let help = "Whether a container could not be read.";
    let has_failed = stats.containers.iter().any(has_unreadable_cgroup);
    text.write_gauge(name, help, u8::from(has_failed));
    Ok(())
}

fn append_cpu_metrics(
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let name = "container_cpu_usage_seconds_total";
    let help = "Cumulative cpu time consumed in seconds.";
    text.write_header(MetricKind::Counter, name, help);
    for (labels, cgroup) in cgroups {
        if cgroup.detail.by_processor.is_empty() {
            let labels = labels.with_label("cpu", "total");
            text.write_sample(name, &labels, cgroup.usage.cpu.as_secs_f64());
        }
        for (cpu, time) in cgroup.detail.by_processor.iter().enumerate() {
            if !time.is_zero() {
                let labels = labels.with_label("cpu", &format!("cpu{cpu:02}"));
                text.write_sample(name, &labels, time.as_secs_f64());
            }
        }
    }
}

fn append_page_fault_metrics(
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let name = "container_memory_failures_total";
    let help = "Cumulative count of memory allocation failures.";
    text.write_header(MetricKind::Counter, name, help);
    for (labels, cgroup) in cgroups {
        let memory = &cgroup.usage.memory;
        for (kind, value) in [("pgfault", memory.faults), ("pgmajfault", memory.major_faults)] {
            // Report the same page fault count for both values of the `scope` label, as cAdvisor
            // does.
            for scope in ["container", "hierarchy"] {
                let labels = labels.with_label("failure_type", kind).with_label("scope", scope);
                text.write_sample(name, &labels, value);
            }
        }
    }
}

/// The name prefixes of interfaces that cAdvisor does not report.
const IGNORED_IFNAME_PREFIXES: [&str; 3] = ["lo", "veth", "docker"];

fn append_network_metrics(
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let counters: [IntegerMetricDef<OneWayTrafficStats>; 4] = [
        ("bytes", "bytes", |traffic| traffic.bytes),
        ("errors", "errors encountered while", |traffic| traffic.errors),
        ("packets_dropped", "packets dropped while", |traffic| traffic.dropped),
        ("packets", "packets", |traffic| traffic.packets),
    ];
    let directions: [TrafficDirectionDef; 2] = [
        ("receive", "received", |interface| &interface.received),
        ("transmit", "transmitted", |interface| &interface.sent),
    ];

    let mut interfaces = Vec::new();
    for (labels, cgroup) in cgroups {
        for &interface in &cgroup.interfaces {
            let is_ignored =
                IGNORED_IFNAME_PREFIXES.iter().any(|prefix| interface.ifname.starts_with(prefix));
            if !is_ignored {
                interfaces.push((labels.with_label("interface", &interface.ifname), interface));
            }
        }
    }

    for (direction, past_tense, traffic_of) in directions {
        for (counter_name, help_words, read_counter) in counters {
            let name = format!("container_network_{direction}_{counter_name}_total");
            let help = format!("Cumulative count of {help_words} {past_tense}");
            text.write_header(MetricKind::Counter, &name, &help);
            for (labels, interface) in &interfaces {
                text.write_sample(&name, labels, read_counter(traffic_of(interface)));
            }
        }
    }
}

fn read_trimmed_file(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Returns the distinct (socket, core) ID pairs of the online CPUs.
fn read_cpu_socket_and_core_ids() -> BTreeSet<(String, String)> {
    // Unreadable entries are skipped, and so are those without topology files, such as `cpufreq`.
    fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|processor| {
            let read = |name| fs::read_to_string(processor.path().join("topology").join(name)).ok();
            read("physical_package_id").zip(read("core_id"))
        })
        .collect()
}

fn append_machine_metrics(host: &HostResourceUsage, text: &mut MetricsTextBuilder) {
    let machine_id = read_trimmed_file("/etc/machine-id");
    let firmware_uuid = read_trimmed_file("/sys/class/dmi/id/product_uuid");
    // Some machines have no UUID in their firmware, or it is not readable.
    let system_uuid = if firmware_uuid.is_empty() { &machine_id } else { &firmware_uuid };
    let labels = MetricLabels::from_pairs(&[
        ("boot_id", &boot::read_boot_id().unwrap_or_default()),
        ("machine_id", &machine_id),
        ("system_uuid", system_uuid),
    ]);

    let cores = read_cpu_socket_and_core_ids();
    let sockets: BTreeSet<_> = cores.iter().map(|(socket, _)| socket).collect();
    for (name, help, count) in [
        ("machine_cpu_cores", "Logical processors.", host.processors),
        ("machine_cpu_physical_cores", "Physical cores.", cores.len()),
        ("machine_cpu_sockets", "Processor sockets.", sockets.len()),
    ] {
        text.write_labelled_gauge(name, help, &labels, count);
    }

    let memory = host.memory.total_bytes;
    text.write_labelled_gauge("machine_memory_bytes", "Installed memory.", &labels, memory);
    let name = "machine_scrape_error";
    let help = "Whether the hardware could not be read.";
    text.write_gauge(name, help, u8::from(cores.is_empty()));

    // Export `cadvisor_version_info`, because cAdvisor dashboards use that metric to list the
    // hosts.
    let versions = MetricLabels::from_pairs(&[
        ("cadvisorVersion", concat!("netpipe ", env!("CARGO_PKG_VERSION"))),
        ("kernelVersion", &read_trimmed_file("/proc/sys/kernel/osrelease")),
    ]);
    text.write_labelled_gauge("cadvisor_version_info", "Versions, as labels.", &versions, 1);
}
