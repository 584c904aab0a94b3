//! The `container_fs_…` metrics of `netpipe metrics --cadvisor`: the host's file systems and disks,
//! and each container's disk I/O.
//!
//! Their names and values follow cAdvisor's, so that existing dashboards work. The same name can
//! have two sources. `container_fs_reads_total` comes from `/proc/diskstats` for the host's mounted
//! disks, which get the label `id="/"`, and from the cgroup's counters for a container.

use procfs::DiskStat;

use super::{CgroupMeasurements, IntegerMetricDef, metric_kind_from_name};
use crate::stats::{FilesystemStats, HostResourceUsage};
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::cgroup_stats::BlockDeviceIo;

/// The space metrics of the host's file systems. The size of a container's own files is not
/// reported, because that would need a walk over all of the container's files.
const FS_SPACE_METRICS: [IntegerMetricDef<FilesystemStats>; 4] = [
    ("limit_bytes", "Size of the file system in bytes.", |fs| fs.total_bytes),
    ("usage_bytes", "Bytes in use.", |fs| fs.total_bytes - fs.free_bytes),
    ("inodes_total", "Number of inodes of the file system.", |fs| fs.inodes),
    ("inodes_free", "Number of free inodes.", |fs| fs.free_inodes),
];

/// An I/O metric that cgroups have, and possibly whole disks too.
struct IoMetricDef {
    suffix: &'static str,
    help: &'static str,
    /// `None` if only cgroups have the metric.
    disk_value: Option<fn(&DiskStat) -> f64>,
    cgroup_value: fn(&BlockDeviceIo) -> u64,
}

const IO_METRICS: [IoMetricDef; 4] = [
    IoMetricDef {
        suffix: "reads_bytes_total",
        help: "Bytes read.",
        disk_value: None,
        cgroup_value: |io| io.read,
    },
    IoMetricDef {
        suffix: "writes_bytes_total",
        help: "Bytes written.",
        disk_value: None,
        cgroup_value: |io| io.written,
    },
    IoMetricDef {
        suffix: "reads_total",
        help: "Reads completed.",
        disk_value: Some(|disk| disk.reads as f64),
        cgroup_value: |io| io.reads,
    },
    IoMetricDef {
        suffix: "writes_total",
        help: "Writes completed.",
        disk_value: Some(|disk| disk.writes as f64),
        cgroup_value: |io| io.writes,
    },
];

/// A metric that only whole disks have: its name suffix, its help text, and its value.
type WholeDiskMetricDef = (&'static str, &'static str, fn(&DiskStat) -> f64);

const WHOLE_DISK_METRICS: [WholeDiskMetricDef; 9] = [
    ("reads_merged_total", "Reads merged.", |disk| disk.merged as f64),
    ("writes_merged_total", "Writes merged.", |disk| disk.writes_merged as f64),
    ("sector_reads_total", "Sectors read.", |disk| disk.sectors_read as f64),
    ("sector_writes_total", "Sectors written.", |disk| disk.sectors_written as f64),
    ("read_seconds_total", "Time spent reading.", |disk| {
        millis_to_cadvisor_seconds(disk.time_reading)
    }),
    ("write_seconds_total", "Time spent writing.", |disk| {
        millis_to_cadvisor_seconds(disk.time_writing)
    }),
    ("io_time_seconds_total", "Time with I/O in progress.", |disk| {
        millis_to_cadvisor_seconds(disk.time_in_progress)
    }),
    ("io_time_weighted_seconds_total", "The same, weighted.", |disk| {
        millis_to_cadvisor_seconds(disk.weighted_time_in_progress)
    }),
    ("io_current", "I/Os in progress.", |disk| disk.in_progress as f64),
];

/// Converts milliseconds to the value that cAdvisor reports as seconds. cAdvisor wrongly treats the
/// kernel's milliseconds as nanoseconds; this function does the same, because dashboards expect
/// those values.
fn millis_to_cadvisor_seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e9
}

pub(super) fn append_space_and_io_metrics(
    host: Option<&HostResourceUsage>,
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let mut mounted = Vec::new();
    for fs in host.iter().flat_map(|host| &host.disks) {
        // A tmpfs has no device, so its mount point identifies it.
        let device = match fs.kind.as_str() {
            "tmpfs" => &fs.mount,
            _ => &fs.device,
        };
        mounted.push((MetricLabels::from_pairs(&[("device", device), ("id", "/")]), fs));
    }

    for (suffix, help, value) in FS_SPACE_METRICS {
        let name = format!("container_fs_{suffix}");
        text.write_metric_family(MetricKind::Gauge, &name, help, &mounted, |fs| Some(value(fs)));
    }

    let host_disks = HostDisks { mounted, stats: procfs::diskstats().unwrap_or_default() };
    for metric in &IO_METRICS {
        append_io_metric(metric, &host_disks, cgroups, text);
    }
    for (suffix, help, value) in WHOLE_DISK_METRICS {
        let name = format!("container_fs_{suffix}");
        text.write_header(metric_kind_from_name(&name), &name, help);
        host_disks.append_sample_per_mounted_filesystem(&name, value, text);
    }
}

fn append_io_metric(
    metric: &IoMetricDef,
    host_disks: &HostDisks<'_>,
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let suffix = metric.suffix;
    let name = format!("container_fs_{suffix}");
    text.write_header(metric_kind_from_name(&name), &name, metric.help);
    if let Some(disk_value) = metric.disk_value {
        host_disks.append_sample_per_mounted_filesystem(&name, disk_value, text);
    }

    for (labels, cgroup) in cgroups {
        // `/proc/diskstats` has already given the mounted disks a sample with `id="/"`. The host's
        // cgroup has that label too, and would duplicate those samples.
        let skips_mounted_disks = cgroup.is_host && metric.disk_value.is_some();
        for io in &cgroup.detail.devices {
            if skips_mounted_disks && host_disks.is_mounted(io.number) {
                continue;
            }
            let labels = labels.with_label("device", &host_disks.device_label(io.number));
            text.write_sample(&name, &labels, (metric.cgroup_value)(io));
        }
    }
}

/// The major and minor number of a block device.
type DeviceNumber = (i32, i32);

/// The host's mounted file systems with their labels, and the kernel's counters of all block devices.
struct HostDisks<'h> {
    mounted: Vec<(MetricLabels, &'h FilesystemStats)>,
    stats: Vec<DiskStat>,
}

impl HostDisks<'_> {
    fn find_disk_stats_by_device_number(&self, number: DeviceNumber) -> Option<&DiskStat> {
        self.stats.iter().find(|disk| (disk.major, disk.minor) == number)
    }

    fn is_mounted(&self, number: DeviceNumber) -> bool {
        self.mounted.iter().any(|(_, fs)| fs.number == number)
    }

    fn device_label(&self, number: DeviceNumber) -> String {
        let (major, minor) = number;
        match self.find_disk_stats_by_device_number(number) {
            Some(disk) => format!("/dev/{}", disk.name),
            None => format!("{major}:{minor}"),
        }
    }

    /// Appends a sample for each mounted file system. It is zero for one without a block device.
    fn append_sample_per_mounted_filesystem(
        &self,
        name: &str,
        value: fn(&DiskStat) -> f64,
        text: &mut MetricsTextBuilder,
    ) {
        for (labels, fs) in &self.mounted {
            text.write_sample(
                name,
                labels,
                self.find_disk_stats_by_device_number(fs.number).map_or(0.0, value),
            );
        }
    }
}
