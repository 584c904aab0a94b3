//! The kernel's figures about the process (proc_pid_stat(5), proc_pid_fd(5)), with the names of
//! Prometheus' client libraries.

use std::fs;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};

use netpipe_store::prometheus::MetricsTextBuilder;

use super::text::write_scalar_metrics;

/// The places of fields in `/proc/self/stat` after the name in parentheses.
const STAT_UTIME_INDEX: usize = 11;
const STAT_STIME_INDEX: usize = 12;
const STAT_STARTTIME_INDEX: usize = 19;
const STAT_VSIZE_INDEX: usize = 20;
const STAT_RSS_INDEX: usize = 21;

/// Writes the metrics; what the kernel does not tell is left out.
pub fn write_metrics(text: &mut MetricsTextBuilder) {
    write_cpu_and_memory_metrics(text);
    write_fd_metrics(text);
}

/// The fields of `/proc/self/stat` after the name, which may have spaces itself.
fn read_proc_self_stat() -> Vec<u64> {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    fields.map(|field| field.parse().unwrap_or(0)).collect()
}

fn write_cpu_and_memory_metrics(text: &mut MetricsTextBuilder) {
    let fields = read_proc_self_stat();
    let field = |place: usize| fields.get(place).copied().unwrap_or(0);
    let ticks = sysconf(SysconfVar::CLK_TCK)
        .ok()
        .flatten()
        .unwrap_or(100)
        .max(1);
    let page = sysconf(SysconfVar::PAGE_SIZE)
        .ok()
        .flatten()
        .unwrap_or(4096);
    #[allow(clippy::cast_precision_loss)]
    let seconds = |count: u64| count as f64 / ticks as f64;
    write_scalar_metrics! { text:
        Counter "process_cpu_seconds_total" = seconds(field(STAT_UTIME_INDEX) + field(STAT_STIME_INDEX)),
            "Total user and system CPU time spent in seconds.";
        Gauge "process_resident_memory_bytes" = field(STAT_RSS_INDEX) * u64::try_from(page).unwrap_or(4096),
            "Resident memory size in bytes.";
        Gauge "process_virtual_memory_bytes" = field(STAT_VSIZE_INDEX),
            "Virtual memory size in bytes.";
    }
    if let Some(boot) = read_boot_time() {
        text.write_gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            boot + seconds(field(STAT_STARTTIME_INDEX)),
        );
    }
}

fn write_fd_metrics(text: &mut MetricsTextBuilder) {
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        // Reading the directory has it open as well.
        text.write_gauge(
            "process_open_fds",
            "Number of open file descriptors.",
            open.count().saturating_sub(1),
        );
    }
    if let Ok((most, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        text.write_gauge(
            "process_max_fds",
            "Maximum number of open file descriptors.",
            most,
        );
    }
}

/// When the system started, in seconds since the epoch.
fn read_boot_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    line.parse().ok()
}
