//! The `container_fs_…` metrics: the host's file systems and disks, and each container's disk I/O.

use procfs::DiskStat;

use super::{CgroupMeasurements, IntegerMetricDef, metric_kind_from_name};
use crate::stats::{FilesystemStats, HostStats};
use netpipe_store::prometheus::{MetricKind, MetricLabels, MetricsTextBuilder};
use netpipe_sys::cgroup_stats::BlockDeviceIo;

/// The space metrics of the host's file systems. The size of a container's own files is not
/// reported, because that would need a walk over all of the container's files.
const FS_SPACE_METRICS: [IntegerMetricDef<FilesystemStats>; 4] = [
    ("limit_bytes", "Size of the file system in bytes.", |fs| {
        fs.total_bytes
    }),
    ("usage_bytes", "Bytes in use.", |fs| {
        fs.total_bytes - fs.free_bytes
    }),
    (
        "inodes_total",
        "Number of inodes of the file system.",
        |fs| fs.inodes,
    ),
    ("inodes_free", "Number of free inodes.", |fs| fs.free_inodes),
];

/// A metric's name suffix, its help text, its value for a whole disk (`None` if only cgroups have
/// the metric), and its value for a cgroup.
type IoMetricDef = (
    &'static str,
    &'static str,
    Option<fn(&DiskStat) -> f64>,
    fn(&BlockDeviceIo) -> u64,
);

const IO_METRICS: [IoMetricDef; 4] = [
    ("reads_bytes_total", "Bytes read.", None, |io| io.read),
    ("writes_bytes_total", "Bytes written.", None, |io| {
        io.written
    }),
    (
        "reads_total",
        "Reads completed.",
        Some(|io| io.reads as f64),
        |io| io.reads,
    ),
    (
        "writes_total",
        "Writes completed.",
        Some(|io| io.writes as f64),
        |io| io.writes,
    ),
];

/// A metric that only whole disks have: its name suffix, its help text, and its value.
type WholeDiskMetricDef = (&'static str, &'static str, fn(&DiskStat) -> f64);

const WHOLE_DISK_METRICS: [WholeDiskMetricDef; 9] = [
    ("reads_merged_total", "Reads merged.", |disk| {
        disk.merged as f64
    }),
    ("writes_merged_total", "Writes merged.", |disk| {
        disk.writes_merged as f64
    }),
    ("sector_reads_total", "Sectors read.", |disk| {
        disk.sectors_read as f64
    }),
    ("sector_writes_total", "Sectors written.", |disk| {
        disk.sectors_written as f64
    }),
    ("read_seconds_total", "Time spent reading.", |disk| {
        millis_to_cadvisor_seconds(disk.time_reading)
    }),
    ("write_seconds_total", "Time spent writing.", |disk| {
        millis_to_cadvisor_seconds(disk.time_writing)
    }),
    (
        "io_time_seconds_total",
        "Time with I/O in progress.",
        |disk| millis_to_cadvisor_seconds(disk.time_in_progress),
    ),
    (
        "io_time_weighted_seconds_total",
        "The same, weighted.",
        |disk| millis_to_cadvisor_seconds(disk.weighted_time_in_progress),
    ),
    ("io_current", "I/Os in progress.", |disk| {
        disk.in_progress as f64
    }),
];

/// Converts milliseconds to the value that cAdvisor reports as seconds. cAdvisor wrongly treats the
/// kernel's milliseconds as nanoseconds; this function does the same, because dashboards expect
/// those values.
fn millis_to_cadvisor_seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e9
}

pub(super) fn append_space_and_io_metrics(
    host: Option<&HostStats>,
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let mounted = host.iter().flat_map(|host| &host.disks).map(|disk| {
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

    for (suffix, help, value) in FS_SPACE_METRICS {
        let name = format!("container_fs_{suffix}");
        text.write_metric_family(MetricKind::Gauge, &name, help, &mounted, |disk| {
            Some(value(disk))
        });
    }
    append_io_metrics(&mounted, cgroups, text);
}

/// Appends the I/O metrics of the mounted disks, and of each cgroup on each block device.
fn append_io_metrics(
    mounted: &[(MetricLabels, &FilesystemStats)],
    cgroups: &[(MetricLabels, CgroupMeasurements<'_>)],
    text: &mut MetricsTextBuilder,
) {
    let disks = procfs::diskstats().unwrap_or_default();
    let find_disk = |number| disks.iter().find(|disk| (disk.major, disk.minor) == number);
    let is_mounted = |number| mounted.iter().any(|(_, disk)| disk.number == number);

    for (suffix, help, disk_value, cgroup_value) in IO_METRICS {
        let name = format!("container_fs_{suffix}");
        text.write_metric_family(metric_kind_from_name(&name), &name, help, mounted, |disk| {
            Some(find_disk(disk.number).map_or(0.0, disk_value?))
        });
        // Add each cgroup's own I/O. For the host, skip the disks that were just reported.
        for (labels, cgroup) in cgroups {
            let is_already_reported = |io: &BlockDeviceIo| {
                cgroup.is_host && disk_value.is_some() && is_mounted(io.number)
            };
            for io in cgroup
                .detail
                .devices
                .iter()
                .filter(|io| !is_already_reported(io))
            {
                let device = match find_disk(io.number) {
                    Some(disk) => format!("/dev/{}", disk.name),
                    None => {
                        let (major, minor) = io.number;
                        format!("{major}:{minor}")
                    }
                };
                text.write_sample(
                    &name,
                    &labels.with_label("device", &device),
                    cgroup_value(io),
                );
            }
        }
    }

    for (suffix, help, value) in WHOLE_DISK_METRICS {
        let name = format!("container_fs_{suffix}");
        text.write_metric_family(metric_kind_from_name(&name), &name, help, mounted, |disk| {
            Some(find_disk(disk.number).map_or(0.0, value))
        });
    }
}
