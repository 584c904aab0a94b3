//! `container_fs_…`: file systems and disks of the host, and what each container reads and writes.

use procfs::DiskStat;

use super::{CgroupMeasurements, IntegerMetricDef, metric_kind_from_name};
use crate::stats::{FilesystemStats, HostStats};
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::cgroup_stats::BlockDeviceIo;

/// The size of a container's own files is not reported: that would need a walk over all of them.
const FS_SPACE_METRICS: [IntegerMetricDef<FilesystemStats>; 4] = [
    ("limit_bytes", "Bytes of the file system.", |one| {
        one.total_bytes
    }),
    ("usage_bytes", "Bytes in use.", |one| {
        one.total_bytes - one.free_bytes
    }),
    ("inodes_total", "Inodes of the file system.", |one| {
        one.inodes
    }),
    ("inodes_free", "Inodes that are free.", |one| {
        one.free_inodes
    }),
];

/// A metric's name suffix, its help text, its value for a whole disk, and its value for a cgroup.
type IoMetricDef = (
    &'static str,
    &'static str,
    Option<fn(&DiskStat) -> f64>,
    fn(&BlockDeviceIo) -> u64,
);

const IO_METRICS: [IoMetricDef; 4] = [
    ("reads_bytes_total", "Bytes read.", None, |one| one.read),
    ("writes_bytes_total", "Bytes written.", None, |one| {
        one.written
    }),
    (
        "reads_total",
        "Reads completed.",
        Some(|one| one.reads as f64),
        |one| one.reads,
    ),
    (
        "writes_total",
        "Writes completed.",
        Some(|one| one.writes as f64),
        |one| one.writes,
    ),
];

/// The same for a metric that only whole disks have.
type WholeDiskMetricDef = (&'static str, &'static str, fn(&DiskStat) -> f64);

const WHOLE_DISK_METRICS: [WholeDiskMetricDef; 9] = [
    ("reads_merged_total", "Reads merged.", |one| {
        one.merged as f64
    }),
    ("writes_merged_total", "Writes merged.", |one| {
        one.writes_merged as f64
    }),
    ("sector_reads_total", "Sectors read.", |one| {
        one.sectors_read as f64
    }),
    ("sector_writes_total", "Sectors written.", |one| {
        one.sectors_written as f64
    }),
    ("read_seconds_total", "Time spent reading.", |one| {
        millis_to_cadvisor_seconds(one.time_reading)
    }),
    ("write_seconds_total", "Time spent writing.", |one| {
        millis_to_cadvisor_seconds(one.time_writing)
    }),
    (
        "io_time_seconds_total",
        "Time with I/O in progress.",
        |one| millis_to_cadvisor_seconds(one.time_in_progress),
    ),
    (
        "io_time_weighted_seconds_total",
        "The same, weighted.",
        |one| millis_to_cadvisor_seconds(one.weighted_time_in_progress),
    ),
    ("io_current", "I/Os in progress.", |one| {
        one.in_progress as f64
    }),
];

/// cAdvisor treats the kernel's milliseconds as nanoseconds, and its dashboards expect that.
fn millis_to_cadvisor_seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e9
}

pub(super) fn append_space_and_io_metrics(
    host: Option<&HostStats>,
    all: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let mounted = host.iter().flat_map(|host| &host.disks);
    let mounted = mounted.map(|disk| {
        let device = match disk.kind.as_str() {
            "tmpfs" => &disk.mount,
            _ => &disk.device,
        };
        (
            MetricLabels::from_pairs(&[("device", device), ("id", "/")]),
            disk,
        )
    });
    let mounted: Vec<_> = mounted.collect();
    for (part, help, value) in FS_SPACE_METRICS {
        let name = format!("container_fs_{part}");
        text.write_metric_family(MetricKind::Gauge, &name, help, &mounted, |disk| {
            Some(value(disk))
        });
    }
    append_io_metrics(&mounted, all, text);
}

fn append_io_metrics(
    mounted: &[(MetricLabels, &FilesystemStats)],
    all: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let disks = procfs::diskstats().unwrap_or_default();
    let find = |number| disks.iter().find(|one| (one.major, one.minor) == number);
    let is_mounted = |number| mounted.iter().any(|(_, disk)| disk.number == number);
    for (part, help, of_disk, of_group) in IO_METRICS {
        let name = format!("container_fs_{part}");
        text.write_metric_family(metric_kind_from_name(&name), &name, help, mounted, |disk| {
            Some(find(disk.number).map_or(0.0, of_disk?))
        });
        for (labels, group) in all {
            let is_told =
                |one: &BlockDeviceIo| group.is_host && of_disk.is_some() && is_mounted(one.number);
            for one in group.detail.devices.iter().filter(|one| !is_told(one)) {
                let device = match find(one.number) {
                    Some(disk) => format!("/dev/{}", disk.name),
                    None => format!("{}:{}", one.number.0, one.number.1),
                };
                text.write_sample(&name, &labels.with_label("device", &device), of_group(one));
            }
        }
    }
    for (part, help, value) in WHOLE_DISK_METRICS {
        let name = format!("container_fs_{part}");
        text.write_metric_family(metric_kind_from_name(&name), &name, help, mounted, |disk| {
            Some(find(disk.number).map_or(0.0, value))
        });
    }
}
