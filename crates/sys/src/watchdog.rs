//! Kills a process that hangs, so that its supervisor replaces it.
//!
//! A watched thread wakes every few seconds. If it does not, the kernel tells a hung process from a busy one: only
//! a busy one has a thread that runs, or waits for a processor or a disk (proc_pid_status(5)).

use std::fs::{File, read_dir};
use std::{io::Seek as _, os::fd::OwnedFd, sync::Arc, time::Duration};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, gettid};
use sd_notify::NotifyState::{ExtendTimeoutUsec, Watchdog};

use crate::{
    procfile::{read, read_opened_file},
    signal::Interrupt,
};

/// The longest that a watched thread may sleep in its loop.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Looks are counted instead of time, so a machine that was suspended kills nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The time without a pulse after which a process is killed, in hundredths of a second. A look counts in full if the
/// process is idle. Otherwise it counts very little, besides the processor time that the watched thread has used.
const HANG_LIMIT_CENTISECS: u64 = 1600;
const IDLE_CHECK_PENALTY_CENTISECS: u64 = 200;
const BUSY_CHECK_PENALTY_CENTISECS: u64 = 5;

/// Watches the main thread of another process until `ended`, its pidfd, is readable.
pub fn watch_process_and_kill_if_hung(pid: u32, ended: &OwnedFd) {
    let pid = Pid::from_raw(pid.cast_signed());
    let runs = || {
        matches!(
            Interrupt::default().wait_readable(ended, CHECK_INTERVAL),
            Ok(false)
        )
    };
    watch_thread_and_kill_if_hung(pid, pid, runs);
}

/// Watches the calling thread, if systemd has a watchdog for this process, and feeds that. Returns the thread's
/// pulse, for its runtime. Until that runs, systemd's time limit for the start is extended.
pub fn start_systemd_pings_and_hang_killer() -> impl Future<Output = ()> {
    start_hang_killer_if_supervised(sd_notify::watchdog_enabled(false, &mut 0))
}

/// The same for a process that may have another supervisor.
pub fn start_hang_killer_if_supervised(is_supervised: bool) -> impl Future<Output = ()> {
    let thread = gettid();
    let starting = Arc::new(());
    let start = Arc::downgrade(&starting);
    let feed = move || {
        let more = start.upgrade().map(|_| ExtendTimeoutUsec(20_000_000));
        let _ = sd_notify::notify(false, &[more.unwrap_or(Watchdog)]);
        std::thread::sleep(CHECK_INTERVAL);
        true
    };
    if is_supervised {
        std::thread::spawn(move || watch_thread_and_kill_if_hung(Pid::this(), thread, feed));
    }
    async move {
        drop(starting);
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            // The kernel counts sleeps, and a runtime under full load has no others.
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn watch_thread_and_kill_if_hung(pid: Pid, thread: Pid, pause: impl Fn() -> bool) {
    let _ = nix::sys::prctl::set_name(c"watchdog");
    let mut last = None;
    let mut missed = 0;
    let mut used = 0;
    let mut files =
        ["status", "stat"].map(|it| File::open(format!("/proc/{pid}/task/{thread}/{it}")).ok());
    let reread = |file: &mut File| file.rewind().and_then(|()| read_opened_file(file)).ok();
    while pause() {
        let [status, stat] = files
            .each_mut()
            .map(|it| it.as_mut().and_then(reread).unwrap_or_default());
        let fields = stat.rsplit(')').take(1).flat_map(str::split_whitespace);
        let ticks: u64 = fields.skip(11).take(2).flat_map(str::parse::<u64>).sum();
        let sleeps = status.lines().find(|it| it.starts_with("voluntary_ctxt"));
        if sleeps.is_none() || sleeps != last.as_deref() {
            (last, missed, used) = (sleeps.map(str::to_owned), 0, ticks);
            continue;
        }
        // Two looks lie between two pulses.
        missed += if missed >= 2 * IDLE_CHECK_PENALTY_CENTISECS && has_busy_thread(pid) {
            BUSY_CHECK_PENALTY_CENTISECS
        } else {
            IDLE_CHECK_PENALTY_CENTISECS
        };
        if missed + ticks >= HANG_LIMIT_CENTISECS + used {
            // Not to the process's own log, whose lock the hung thread may hold.
            crate::syslog::send_warning(&format!("process {pid} hangs, and is killed"));
            (_, last) = (kill(pid, Signal::SIGKILL), None);
        }
    }
}

fn has_busy_thread(pid: Pid) -> bool {
    let threads = read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    let mut all = threads.flat_map(|it| read(it?.path().join("stat")));
    all.any(|it| !it.contains("(watchdog)") && (it.contains(") R ") || it.contains(") D ")))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    /// Whether a shell is killed within so many looks.
    fn run_script_under_watchdog(script: &str, looks: u64) -> bool {
        let mut command = std::process::Command::new("sh");
        let mut child = command.args(["-c", script]).spawn().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        let count = Cell::new(0);
        while script.contains("sleep") && has_busy_thread(pid) {}
        watch_thread_and_kill_if_hung(pid, pid, || count.replace(count.get() + 1) < looks);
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
