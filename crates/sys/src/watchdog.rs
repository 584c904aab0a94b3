//! Kills a hung process, so that its supervisor restarts it.
//!
//! A watched thread wakes up every few seconds as a heartbeat. If the heartbeat stops, the thread
//! states in /proc distinguish a hung process from a busy one: a busy process has a thread that is
//! running, or waiting for a CPU or a disk (proc_pid_status(5)).

use std::fs::{File, read_dir};
use std::{io::Seek as _, os::fd::OwnedFd, sync::Arc, time::Duration};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, gettid};
use sd_notify::NotifyState::{ExtendTimeoutUsec, Watchdog};

use crate::{
    procfile::{read, read_opened_file},
    signal::Interrupt,
};

/// The longest time that a watched thread may sleep between heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The time between watchdog checks. The watchdog counts checks rather than elapsed time, so that
/// suspending the machine does not kill the process.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a watched thread may go without a heartbeat before its process is killed, in hundredths
/// of a second. Each missed check normally counts as its full interval. From the third missed check
/// on, it counts very little if the process is busy. The CPU time that the thread has used since
/// its last heartbeat counts too.
const HANG_LIMIT_CENTISECS: u64 = 1600;
const IDLE_CHECK_PENALTY_CENTISECS: u64 = 200;
const BUSY_CHECK_PENALTY_CENTISECS: u64 = 5;

/// How long each notification extends systemd's start timeout while the process is starting, in
/// microseconds.
const START_TIMEOUT_EXTENSION_MICROS: u32 = 20_000_000;

/// Watches the main thread of another process, and kills the process if it hangs. Returns when
/// `pidfd` reports that the process has exited.
pub fn watch_process_and_kill_if_hung(pid: u32, pidfd: &OwnedFd) {
    let pid = Pid::from_raw(pid.cast_signed());
    let is_still_running = || {
        matches!(
            Interrupt::default().wait_readable(pidfd, CHECK_INTERVAL),
            Ok(false)
        )
    };
    watch_thread_and_kill_if_hung(pid, pid, is_still_running);
}

/// Starts watching the calling thread and pinging systemd's watchdog, if systemd has enabled one
/// for this process. Returns the heartbeat future, which the thread's runtime must poll. Until the
/// first poll, systemd's start timeout is extended.
pub fn start_systemd_pings_and_hang_killer() -> impl Future<Output = ()> {
    start_hang_killer_if_supervised(sd_notify::watchdog_enabled(false, &mut 0))
}

/// If `is_supervised`, starts a watchdog thread that kills this process when the calling thread
/// hangs. The supervisor may be systemd or another program. The watchdog thread also pings systemd.
/// Returns the heartbeat future, which the calling thread's runtime must poll.
pub fn start_hang_killer_if_supervised(is_supervised: bool) -> impl Future<Output = ()> {
    let thread = gettid();
    // This `Arc` is dropped when the heartbeat future is first polled. The watchdog thread checks a
    // weak reference to learn that startup has finished.
    let starting = Arc::new(());
    let starting_weak = Arc::downgrade(&starting);
    let ping_systemd = move || {
        let is_starting = starting_weak.strong_count() > 0;
        let notification = if is_starting {
            ExtendTimeoutUsec(START_TIMEOUT_EXTENSION_MICROS)
        } else {
            Watchdog
        };
        let _ = sd_notify::notify(false, &[notification]);
        std::thread::sleep(CHECK_INTERVAL);
        true
    };

    if is_supervised {
        std::thread::spawn(move || {
            watch_thread_and_kill_if_hung(Pid::this(), thread, ping_systemd);
        });
    }

    async move {
        drop(starting);
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            // Block briefly: the heartbeat is the kernel's count of voluntary context switches, and
            // a fully loaded runtime would otherwise have none.
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Kills process `pid` when its `thread` hangs. `wait_for_next_check` sleeps between checks, and
/// returns `false` to stop watching.
fn watch_thread_and_kill_if_hung(pid: Pid, thread: Pid, wait_for_next_check: impl Fn() -> bool) {
    let _ = nix::sys::prctl::set_name(c"watchdog");

    let mut last_sleep_count = None;
    let mut penalty = 0;
    let mut ticks_at_heartbeat = 0;
    let open = |name: &str| File::open(format!("/proc/{pid}/task/{thread}/{name}")).ok();
    let mut status_file = open("status");
    let mut stat_file = open("stat");

    while wait_for_next_check() {
        let status = reread(status_file.as_mut()).unwrap_or_default();
        let ticks = parse_cpu_ticks(&reread(stat_file.as_mut()).unwrap_or_default());
        let sleep_count = status
            .lines()
            .find(|line| line.starts_with("voluntary_ctxt"));

        // A new voluntary context switch shows that the thread is alive, and counts as a heartbeat.
        // An unreadable status file counts too, because it is no evidence of a hang.
        let has_heartbeat = sleep_count.is_none() || sleep_count != last_sleep_count.as_deref();
        if has_heartbeat {
            last_sleep_count = sleep_count.map(str::to_owned);
            penalty = 0;
            ticks_at_heartbeat = ticks;
            continue;
        }

        // Count this check towards the hang limit. It counts much less if a thread of the process
        // is busy. Two checks without a heartbeat are normal, so look for busy threads only from
        // the third.
        penalty += if penalty >= 2 * IDLE_CHECK_PENALTY_CENTISECS && has_busy_thread(pid) {
            BUSY_CHECK_PENALTY_CENTISECS
        } else {
            IDLE_CHECK_PENALTY_CENTISECS
        };
        if penalty + ticks >= HANG_LIMIT_CENTISECS + ticks_at_heartbeat {
            // Log to syslog, because the hung thread may hold the lock of the process's own log.
            crate::syslog::send_warning(&format!("process {pid} hangs, and is killed"));
            let _ = kill(pid, Signal::SIGKILL);
            last_sleep_count = None;
        }
    }
}

fn reread(file: Option<&mut File>) -> Option<String> {
    let file = file?;
    file.rewind().ok()?;
    read_opened_file(file).ok()
}

/// Sums a thread's `utime` and `stime`, fields 14 and 15 in proc_pid_stat(5).
fn parse_cpu_ticks(stat: &str) -> u64 {
    // Count from field 3, because field 2 is the command name, which may contain spaces.
    const UTIME_INDEX: usize = 14 - 3;

    let after_command = stat.rsplit(')').next().unwrap_or_default();
    let times = after_command.split_whitespace().skip(UTIME_INDEX).take(2);
    times.flat_map(str::parse::<u64>).sum()
}

/// Returns whether a thread other than the watchdog is running (`R`) or waiting for a disk (`D`).
fn has_busy_thread(pid: Pid) -> bool {
    read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flat_map(|entry| read(entry?.path().join("stat")))
        .any(|stat| {
            !stat.contains("(watchdog)") && (stat.contains(") R ") || stat.contains(") D "))
        })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    /// Runs a shell script under the watchdog, and returns whether it is killed within `checks`
    /// checks.
    fn run_script_under_watchdog(script: &str, checks: u64) -> bool {
        let mut command = std::process::Command::new("sh");
        let mut child = command.args(["-c", script]).spawn().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());

        let count = Cell::new(0);
        while script.contains("sleep") && has_busy_thread(pid) {}
        watch_thread_and_kill_if_hung(pid, pid, || count.replace(count.get() + 1) < checks);

        kill(pid, Signal::SIGTERM).unwrap();
        child.wait().unwrap().signal() == Some(libc::SIGKILL)
    }

    #[test]
    fn a_process_without_a_pulse_is_killed_unless_it_is_busy() {
        assert!(run_script_under_watchdog(
            "exec sleep 600",
            HANG_LIMIT_CENTISECS / IDLE_CHECK_PENALTY_CENTISECS + 1
        ));
        assert!(!run_script_under_watchdog(
            "exec sleep 600",
            HANG_LIMIT_CENTISECS / IDLE_CHECK_PENALTY_CENTISECS
        ));
        assert!(!run_script_under_watchdog(
            "while :; do :; done",
            HANG_LIMIT_CENTISECS / BUSY_CHECK_PENALTY_CENTISECS / 2
        ));
    }
}
