//! cAdvisor's metrics, with its names, labels and units
//! (<https://github.com/google/cadvisor/blob/master/docs/storage/prometheus.md>). They are opt-in,
//! because sums would double on a host that also runs cAdvisor.

mod disks;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::stats::{Container, Host, Interface, Stats, Traffic};
use netpipe_base::{Context as _, Result, now};
use netpipe_store::prometheus::{Kind, Labels, Text};
use netpipe_sys::boot;
use netpipe_sys::procfile::Files;
use netpipe_sys::usage::{Controllers, Detail, Usage};

/// The measurements of one cgroup.
struct Group<'a> {
    labels: Labels,
    used: Usage,
    detail: Detail,
    interfaces: Vec<&'a Interface>,
    /// In seconds since the boot.
    started: Option<f64>,
    is_host: bool,
}

impl<'a> Group<'a> {
    fn of(container: &'a Container, controllers: &Controllers, files: &Files) -> Option<Self> {
        let group = container.group.as_ref()?;
        let mut labels = Labels::default();
        // Prometheus rejects the whole scrape if two labels have the same sanitised name.
        let own = container
            .labels
            .iter()
            .map(|(name, value)| (plain(name), value));
        for (name, value) in own.collect::<BTreeMap<_, _>>() {
            labels.add(&format!("container_label_{name}"), value);
        }
        labels.add("id", &format!("/{}", group.display()));
        labels.add("image", &container.image);
        labels.add("name", &container.target);
        Some(Self {
            labels,
            used: container.used?,
            detail: controllers.detail(files, group),
            interfaces: container.interfaces.iter().collect(),
            started: controllers.started(files, group),
            is_host: false,
        })
    }

    /// The host, which cAdvisor reports as the root cgroup.
    fn host(host: &'a Host, controllers: &Controllers, files: &Files) -> Self {
        let mut used = controllers.read(files, Path::new(""));
        if used.memory.usage == 0 {
            // cgroup v2 reports no usage for the root.
            used.memory.usage = used.memory.anonymous + used.memory.cache;
        }
        used.memory.limit = Some(host.memory.total_bytes);
        Self {
            labels: Labels::of(&[("id", "/")]),
            used,
            detail: Detail {
                swap_limit: host.memory.swap_total_bytes,
                ..controllers.detail(files, Path::new(""))
            },
            interfaces: host.interfaces.iter().collect(),
            started: Some(0.0),
            is_host: true,
        }
    }
}

/// Sanitises a container's label name for Prometheus.
fn plain(name: &str) -> String {
    let is_good = |c: char| c.is_ascii_alphanumeric() || c == '_';
    name.chars()
        .map(|c| if is_good(c) { c } else { '_' })
        .collect()
}

/// A metric's name or part of it, its help text, and its value.
type Count<T> = (&'static str, &'static str, fn(&T) -> u64);
type Way = (&'static str, &'static str, fn(&Interface) -> &Traffic);

type Value = (&'static str, &'static str, fn(&Group<'_>) -> Option<f64>);

/// The type of a metric. The names of counters end in `_total`, with one exception.
fn kind_of(name: &str) -> Kind {
    match name.ends_with("_total") || name == "container_memory_failcnt" {
        true => Kind::Counter,
        false => Kind::Gauge,
    }
}

/// The metrics with one value for each group.
const VALUES: [Value; 22] = [
    (
        "container_cpu_cfs_periods_total",
        "Number of elapsed enforcement period intervals.",
        |one| Some(one.detail.throttling?.periods as f64),
    ),
    (
        "container_cpu_cfs_throttled_periods_total",
        "Number of throttled period intervals.",
        |one| Some(one.detail.throttling?.throttled as f64),
    ),
    (
        "container_cpu_cfs_throttled_seconds_total",
        "Total time duration the container has been throttled.",
        |one| Some(one.detail.throttling?.seconds),
    ),
    (
        "container_cpu_system_seconds_total",
        "Cumulative system cpu time consumed in seconds.",
        |one| Some(one.detail.cpu_system),
    ),
    (
        "container_cpu_user_seconds_total",
        "Cumulative user cpu time consumed in seconds.",
        |one| Some(one.detail.cpu_user),
    ),
    (
        "container_last_seen",
        "Last time a container was seen by the exporter",
        |_| Some(now() as f64),
    ),
    (
        "container_memory_cache",
        "Number of bytes of page cache memory.",
        |one| Some(one.used.memory.cache as f64),
    ),
    (
        "container_memory_failcnt",
        "Number of memory usage hits limits",
        |one| Some(one.detail.limit_hits as f64),
    ),
    (
        "container_memory_mapped_file",
        "Size of memory mapped files in bytes.",
        |one| Some(one.used.memory.mapped as f64),
    ),
    (
        "container_memory_max_usage_bytes",
        "Maximum memory usage recorded in bytes",
        |one| Some(one.detail.most_memory as f64),
    ),
    ("container_memory_rss", "Size of RSS in bytes.", |one| {
        Some(one.used.memory.anonymous as f64)
    }),
    (
        "container_memory_swap",
        "Container swap usage in bytes.",
        |one| Some(one.used.memory.swap as f64),
    ),
    (
        "container_memory_usage_bytes",
        "Current memory usage in bytes, including all memory regardless of when it was accessed",
        |one| Some(one.used.memory.usage as f64),
    ),
    (
        "container_memory_working_set_bytes",
        "Current working set in bytes.",
        |one| Some(one.used.memory.working_set() as f64),
    ),
    (
        "container_spec_cpu_period",
        "CPU period of the container.",
        |one| one.detail.cpu_period,
    ),
    (
        "container_spec_cpu_quota",
        "CPU quota of the container.",
        |one| one.detail.cpu_quota,
    ),
    (
        "container_spec_cpu_shares",
        "CPU share of the container.",
        |one| one.detail.cpu_shares,
    ),
    (
        "container_spec_memory_limit_bytes",
        "Memory limit for the container.",
        |one| Some(one.used.memory.limit.unwrap_or(0) as f64),
    ),
    (
        "container_spec_memory_reservation_limit_bytes",
        "Memory reservation limit for the container.",
        |one| Some(one.detail.reservation as f64),
    ),
    (
        "container_spec_memory_swap_limit_bytes",
        "Memory swap limit for the container.",
        |one| Some(one.detail.swap_limit as f64),
    ),
    (
        "container_start_time_seconds",
        "Start time of the container since unix epoch in seconds.",
        |one| Some(procfs::boot_time_secs().ok()? as f64 + one.started?),
    ),
    (
        "container_processes",
        "Number of processes running inside the container.",
        |one| Some(one.detail.processes as f64),
    ),
];

pub(super) fn write(stats: &Stats, files: &Files, text: &mut Text) -> Result<()> {
    let controllers = Controllers::find().or_failed(|| "cannot read what is mounted".into())?;
    let host = stats
        .host
        .iter()
        .map(|host| Group::host(host, &controllers, files));
    let others = stats.containers.iter();
    let all = host.chain(others.filter_map(|one| Group::of(one, &controllers, files)));
    let all: Vec<(Labels, Group<'_>)> = all.map(|one| (one.labels.clone(), one)).collect();
    for (name, help, value) in VALUES {
        text.each(kind_of(name), name, help, &all, value);
    }
    processors(&all, text);
    faults(&all, text);
    disks::write(stats.host.as_ref(), &all, text);
    traffic(&all, text);
    if let Some(host) = &stats.host {
        machine(host, text);
    }
    let is_unread = |one: &Container| one.group.is_some() && one.used.is_none();
    let name = "container_scrape_error";
    let help = "Whether a container could not be read.";
    let has_failed = stats.containers.iter().any(is_unread);
    text.gauge(name, help, u8::from(has_failed));
    Ok(())
}

fn processors(all: &[(Labels, Group<'_>)], text: &mut Text) {
    let name = "container_cpu_usage_seconds_total";
    let help = "Cumulative cpu time consumed in seconds.";
    text.metric(Kind::Counter, name, help);
    for (labels, one) in all {
        if one.detail.by_processor.is_empty() {
            let labels = labels.with("cpu", "total");
            text.sample(name, &labels, one.used.cpu.as_secs_f64());
        }
        for (nth, used) in one.detail.by_processor.iter().enumerate() {
            if !used.is_zero() {
                let labels = labels.with("cpu", &format!("cpu{nth:02}"));
                text.sample(name, &labels, used.as_secs_f64());
            }
        }
    }
}

fn faults(all: &[(Labels, Group<'_>)], text: &mut Text) {
    let name = "container_memory_failures_total";
    let help = "Cumulative count of memory allocation failures.";
    text.metric(Kind::Counter, name, help);
    for (labels, one) in all {
        let memory = &one.used.memory;
        for (kind, value) in [
            ("pgfault", memory.faults),
            ("pgmajfault", memory.major_faults),
        ] {
            // cAdvisor reports the same value for both scopes.
            for scope in ["container", "hierarchy"] {
                let labels = labels.with("failure_type", kind).with("scope", scope);
                text.sample(name, &labels, value);
            }
        }
    }
}

/// Interfaces that cAdvisor leaves out.
const IGNORED: [&str; 3] = ["lo", "veth", "docker"];

fn traffic(all: &[(Labels, Group<'_>)], text: &mut Text) {
    let values: [Count<Traffic>; 4] = [
        ("bytes", "bytes", |flow| flow.bytes),
        ("errors", "errors encountered while", |flow| flow.errors),
        ("packets_dropped", "packets dropped while", |flow| {
            flow.dropped
        }),
        ("packets", "packets", |flow| flow.packets),
    ];
    let ways: [Way; 2] = [
        ("receive", "received", |one| &one.received),
        ("transmit", "transmitted", |one| &one.sent),
    ];
    for (way, past, flow) in ways {
        for (unit, what, value) in values {
            let name = format!("container_network_{way}_{unit}_total");
            let help = format!("Cumulative count of {what} {past}");
            text.metric(Kind::Counter, &name, &help);
            for (labels, group) in all {
                for one in &group.interfaces {
                    if !IGNORED.iter().any(|start| one.ifname.starts_with(start)) {
                        let labels = labels.with("interface", &one.ifname);
                        text.sample(&name, &labels, value(flow(one)));
                    }
                }
            }
        }
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// The socket and the core of each processor that is online.
fn cores() -> BTreeSet<(String, String)> {
    let all = fs::read_dir("/sys/devices/system/cpu").into_iter();
    let all = all.flatten().flatten().filter_map(|processor| {
        let read = |name| fs::read_to_string(processor.path().join("topology").join(name)).ok();
        read("physical_package_id").zip(read("core_id"))
    });
    all.collect()
}

/// `machine_…`: the host's hardware.
fn machine(host: &Host, text: &mut Text) {
    let machine = read("/etc/machine-id");
    let firmware = read("/sys/class/dmi/id/product_uuid");
    let own = if firmware.is_empty() {
        &machine
    } else {
        &firmware
    };
    let labels = Labels::of(&[
        ("boot_id", &boot::id().unwrap_or_default()),
        ("machine_id", &machine),
        ("system_uuid", own),
    ]);
    let cores = cores();
    let sockets: BTreeSet<_> = cores.iter().map(|(socket, _)| socket).collect();
    for (name, help, count) in [
        ("machine_cpu_cores", "Logical processors.", host.processors),
        ("machine_cpu_physical_cores", "Physical cores.", cores.len()),
        ("machine_cpu_sockets", "Processor sockets.", sockets.len()),
    ] {
        text.labelled_gauge(name, help, &labels, count);
    }
    let memory = host.memory.total_bytes;
    text.labelled_gauge("machine_memory_bytes", "Installed memory.", &labels, memory);
    let name = "machine_scrape_error";
    let help = "Whether the hardware could not be read.";
    text.gauge(name, help, u8::from(cores.is_empty()));
    // Dashboards discover their hosts by this metric.
    let versions = Labels::of(&[
        (
            "cadvisorVersion",
            concat!("netpipe ", env!("CARGO_PKG_VERSION")),
        ),
        ("kernelVersion", &read("/proc/sys/kernel/osrelease")),
    ]);
    text.labelled_gauge(
        "cadvisor_version_info",
        "Versions, as labels.",
        &versions,
        1,
    );
}
