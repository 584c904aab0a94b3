//! The CPU, memory and file descriptor metrics that `netpipe kv serve` reports at `/metrics`.
//!
//! They have the names that Prometheus's client libraries use, and come from `/proc`
//! (proc_pid_stat(5), proc_pid_fd(5)). A value that cannot be read is omitted or reported as 0.

use std::fs;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};

use netpipe_store::prometheus::MetricsTextBuilder;

use super::text::write_scalar_metrics;

/// The index of `utime` in `/proc/self/stat`. This index and those below count from the field after
/// the command name.
const STAT_UTIME_INDEX: usize = 11;
const STAT_STIME_INDEX: usize = 12;
const STAT_STARTTIME_INDEX: usize = 19;
const STAT_VSIZE_INDEX: usize = 20;
const STAT_RSS_INDEX: usize = 21;

/// The usual values on Linux, for when `sysconf` fails.
const DEFAULT_TICKS_PER_SECOND: u64 = 100;
const DEFAULT_PAGE_BYTES: u64 = 4096;

pub fn write_metrics(text: &mut MetricsTextBuilder) {
    write_cpu_and_memory_metrics(text);
    write_fd_metrics(text);
}

/// Returns the fields of `/proc/self/stat` after the command name, which may itself contain spaces.
fn read_proc_self_stat() -> Vec<u64> {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after_command = stat.rsplit(") ").next().unwrap_or_default();
    after_command.split(' ').map(|field| field.parse().unwrap_or(0)).collect()
}

fn read_sysconf(variable: SysconfVar) -> Option<u64> {
    let value = sysconf(variable).ok().flatten()?;
    u64::try_from(value).ok()
}

fn write_cpu_and_memory_metrics(text: &mut MetricsTextBuilder) {
    let fields = read_proc_self_stat();
    let field = |index: usize| fields.get(index).copied().unwrap_or(0);
    let ticks_per_second =
        read_sysconf(SysconfVar::CLK_TCK).unwrap_or(DEFAULT_TICKS_PER_SECOND).max(1);
    let page_bytes = read_sysconf(SysconfVar::PAGE_SIZE).unwrap_or(DEFAULT_PAGE_BYTES);
    #[allow(clippy::cast_precision_loss)]
    let seconds = |count: u64| count as f64 / ticks_per_second as f64;

    let cpu_ticks = field(STAT_UTIME_INDEX) + field(STAT_STIME_INDEX);
    let resident_bytes = field(STAT_RSS_INDEX) * page_bytes;
    write_scalar_metrics! { text:
        Counter "process_cpu_seconds_total" = seconds(cpu_ticks),
            "Total user and system CPU time spent in seconds.";
        Gauge "process_resident_memory_bytes" = resident_bytes,
            "Resident memory size in bytes.";
        Gauge "process_virtual_memory_bytes" = field(STAT_VSIZE_INDEX),
            "Virtual memory size in bytes.";
    }
    // The kernel gives the start time in ticks since the boot, and Prometheus wants a Unix time.
    if let Some(boot) = read_boot_time() {
        text.write_gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            boot + seconds(field(STAT_STARTTIME_INDEX)),
        );
    }
}

fn write_fd_metrics(text: &mut MetricsTextBuilder) {
    if let Ok(entries) = fs::read_dir("/proc/self/fd") {
        // Subtract the descriptor that this directory listing itself uses.
        text.write_gauge(
            "process_open_fds",
            "Number of open file descriptors.",
            entries.count().saturating_sub(1),
        );
    }
    if let Ok((soft_limit, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        text.write_gauge("process_max_fds", "Maximum number of open file descriptors.", soft_limit);
    }
}

/// Returns the system's boot time, in seconds since the Unix epoch.
fn read_boot_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    line.parse().ok()
}
