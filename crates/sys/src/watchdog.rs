//! Kills a hung process, so that its supervisor restarts it.
//!
//! A plain timeout would be too harsh: on an overloaded host, a healthy process can stall too.
//!
//! So a watched thread wakes up every few seconds as a heartbeat, which the watchdog sees in
//! `/proc` as a new voluntary context switch. While the heartbeat is missing, a *hang score* grows,
//! and the process is killed when the score reaches 16 seconds:
//!
//! - In a deadlock, all threads sleep. Each missed check counts in full.
//! - In an endless loop, the watched thread uses CPU time, which counts in full.
//! - On an overloaded host, some thread is running, or waiting for a CPU or a disk
//!   (proc_pid_status(5)). The process is probably just busy, so a missed check counts very little.

use std::fs::{File, read_dir};
use std::sync::Arc;
use std::{io::Seek as _, os::fd::OwnedFd, time::Duration};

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

/// The hang score at which a process is killed. The score restarts at each heartbeat. It is the
/// sum of a penalty for each missed check, and of the CPU time that the thread has used. Both are
/// in hundredths of a second, the kernel's CPU tick.
const HANG_LIMIT_CENTISECS: u64 = 1600;

/// The normal penalty of a missed check: its full interval.
const IDLE_CHECK_PENALTY_CENTISECS: u64 = 200;

/// The penalty of a missed check while the process is busy, from the third missed check on.
const BUSY_CHECK_PENALTY_CENTISECS: u64 = 5;

/// How long each notification extends systemd's start timeout while the process is starting, in
/// microseconds.
const START_TIMEOUT_EXTENSION_MICROS: u32 = 20_000_000;

/// Watches the main thread of another process, and kills the process if it hangs. Returns when
/// `pidfd` reports that the process has exited.
pub fn watch_process_and_kill_if_hung(pid: u32, pidfd: &OwnedFd) {
    let pid = Pid::from_raw(pid.cast_signed());
    // A pidfd becomes readable when its process exits, so a timeout (`Ok(false)`) means that it
    // still runs.
    let is_still_running =
        || matches!(Interrupt::default().wait_readable(pidfd, CHECK_INTERVAL), Ok(false));
    // The id of a process's main thread equals its pid.
    watch_thread_and_kill_if_hung(pid, pid, is_still_running);
}

/// Starts watching the calling thread and pinging systemd's watchdog, if systemd has enabled one
/// for this process. Returns the heartbeat future, which the thread's runtime must poll. Until the
/// first poll, systemd's start timeout is extended.
pub fn start_systemd_pings_and_hang_killer() -> impl Future<Output = ()> {
    start_hang_killer_if_supervised(sd_notify::watchdog_enabled().is_some())
}

/// If `is_supervised`, starts a watchdog thread that kills this process when the calling thread
/// hangs. The supervisor may be systemd or another program. The watchdog thread also pings systemd.
/// Returns the heartbeat future, which the calling thread's runtime must poll.
pub fn start_hang_killer_if_supervised(is_supervised: bool) -> impl Future<Output = ()> {
    let thread = gettid();
    // `starting` is dropped when the heartbeat future is first polled, or when that future is
    // dropped. The watchdog thread checks a weak reference to learn that startup has finished.
    let starting = Arc::new(());
    let starting_weak = Arc::downgrade(&starting);
    let ping_and_wait_for_next_check = move || {
        let is_starting = starting_weak.strong_count() > 0;
        ping_systemd(is_starting);
        std::thread::sleep(CHECK_INTERVAL);
        true
    };

    if is_supervised {
        std::thread::spawn(move || {
            watch_thread_and_kill_if_hung(Pid::this(), thread, ping_and_wait_for_next_check);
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

/// Extends systemd's start timeout during startup, and pings its watchdog afterwards.
fn ping_systemd(is_starting: bool) {
    let notification =
        if is_starting { ExtendTimeoutUsec(START_TIMEOUT_EXTENSION_MICROS) } else { Watchdog };
    let _ = sd_notify::notify(&[notification]);
}

/// Kills process `pid` when its `thread` hangs. `wait_for_next_check` sleeps between checks, and
/// returns `false` to stop watching.
fn watch_thread_and_kill_if_hung(pid: Pid, thread: Pid, wait_for_next_check: impl Fn() -> bool) {
    // Name this thread, so that `stat_shows_busy_non_watchdog_thread` can tell it from the process's other threads.
    let _ = nix::sys::prctl::set_name(c"watchdog");

    let mut detector = HangDetector::open(pid, thread);
    while wait_for_next_check() {
        if detector.update_hang_score_and_check_limit() {
            // Log to syslog, because the hung thread may hold the lock of the process's own log.
            crate::syslog::send_warning(&format!("process {pid} hangs, and is killed"));
            let _ = kill(pid, Signal::SIGKILL);
            // Forget the last heartbeat, so that the score starts again from zero and the next
            // check does not repeat the warning.
            detector.last_switches_line = None;
        }
    }
}

struct HangDetector {
    pid: Pid,
    status_file: Option<File>,
    stat_file: Option<File>,
    /// The line of the status file that counts voluntary context switches, at the last heartbeat.
    last_switches_line: Option<String>,
    /// The thread's total CPU time at the last heartbeat.
    cpu_centisecs_at_heartbeat: u64,
    /// The penalties of the checks missed since the last heartbeat.
    penalty_centisecs: u64,
}

impl HangDetector {
    fn open(pid: Pid, thread: Pid) -> Self {
        let open = |name: &str| File::open(format!("/proc/{pid}/task/{thread}/{name}")).ok();
        Self {
            pid,
            status_file: open("status"),
            stat_file: open("stat"),
            last_switches_line: None,
            cpu_centisecs_at_heartbeat: 0,
            penalty_centisecs: 0,
        }
    }

    /// Updates the hang score, and returns whether it has reached the limit.
    fn update_hang_score_and_check_limit(&mut self) -> bool {
        let status = reread(self.status_file.as_mut()).unwrap_or_default();
        let cpu_centisecs = parse_cpu_ticks(&reread(self.stat_file.as_mut()).unwrap_or_default());
        let switches_line = status.lines().find(|line| line.starts_with("voluntary_ctxt"));

        // A new voluntary context switch shows that the thread is alive, and counts as a heartbeat.
        // An unreadable status file counts too, because it is no evidence of a hang.
        let has_heartbeat =
            switches_line.is_none() || switches_line != self.last_switches_line.as_deref();
        if has_heartbeat {
            self.last_switches_line = switches_line.map(str::to_owned);
            self.penalty_centisecs = 0;
            self.cpu_centisecs_at_heartbeat = cpu_centisecs;
            return false;
        }

        self.penalty_centisecs += self.hang_score_for_missed_heartbeat();
        let score = (self.penalty_centisecs + cpu_centisecs)
            .saturating_sub(self.cpu_centisecs_at_heartbeat);
        score >= HANG_LIMIT_CENTISECS
    }

    /// Returns what one more check without a heartbeat adds to the hang score: little if the
    /// process seems busy, and otherwise the whole interval.
    fn hang_score_for_missed_heartbeat(&self) -> u64 {
        // Two checks without a heartbeat are normal, so look for busy threads only from the third.
        let has_missed_two_checks = self.penalty_centisecs >= 2 * IDLE_CHECK_PENALTY_CENTISECS;
        if has_missed_two_checks && has_busy_thread(self.pid) {
            BUSY_CHECK_PENALTY_CENTISECS
        } else {
            IDLE_CHECK_PENALTY_CENTISECS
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
    let Ok(threads) = read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    threads
        .flatten()
        .filter_map(|thread| read(thread.path().join("stat")).ok())
        .any(|stat| stat_shows_busy_non_watchdog_thread(&stat))
}

/// Returns whether a thread's stat file, which starts with `TID (NAME) STATE`, shows a busy thread
/// other than the watchdog.
fn stat_shows_busy_non_watchdog_thread(stat: &str) -> bool {
    let is_watchdog = stat.contains("(watchdog)");
    let is_busy = stat.contains(") R ") || stat.contains(") D ");
    is_busy && !is_watchdog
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

        // Let a sleeping script finish its startup, during which it is busy.
        while script.contains("sleep") && has_busy_thread(pid) {}

        let checks_started = Cell::new(0);
        watch_thread_and_kill_if_hung(pid, pid, || {
            checks_started.set(checks_started.get() + 1);
            checks_started.get() <= checks
        });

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
