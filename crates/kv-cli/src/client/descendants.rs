//! Ends all processes that descend from this one, whatever their process group or session.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use super::lease_deadlines::read_time_since_boot;
use netpipe_base::{Result, ResultExt as _};

/// No event reports a grandchild's fork or exit.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

pub struct Descendants {
    /// The children of a shell that has replaced itself with this program.
    inherited: Vec<Pid>,
}

impl Descendants {
    /// Makes this process the parent of its orphaned descendants, so that no daemon escapes.
    pub fn adopt() -> Result<Self> {
        prctl::set_child_subreaper(true).or_fail_with(|| "cannot adopt processes".into())?;
        let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
        let pids = children.split_whitespace().flat_map(str::parse);
        Ok(Self { inherited: pids.map(Pid::from_raw).collect() })
    }

    pub fn send_signal(&self, signal: Signal) {
        for pid in self.list() {
            // The process may have just exited. `stop` reports one that refuses signals.
            let _ = kill(pid, signal);
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    pub async fn wait_until_all_ended(&self) {
        while !self.reap_children_and_list_live_descendants().is_empty() {
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }

    /// Sends SIGTERM, and from `kill_at` on SIGKILL. Returns when no descendant is left, and warns
    /// about those that this user may not kill.
    pub async fn stop(&self, kill_at: Duration) {
        self.send_signal(Signal::SIGTERM);
        let mut reported = BTreeSet::new();
        loop {
            let mut pids = self.reap_children_and_list_live_descendants();
            if pids.is_empty() {
                return;
            }

            let time_left = kill_at.saturating_sub(read_time_since_boot());
            if time_left.is_zero() {
                // A warning can block, so all signals go out first.
                pids.retain(|pid| kill(*pid, Signal::SIGKILL) == Err(Errno::EPERM));
                pids.retain(|pid| reported.insert(*pid));
                pids.into_iter().for_each(warn_still_running);
            }
            let pause = Some(time_left).filter(|time| !time.is_zero());
            tokio::time::sleep(pause.unwrap_or(SCAN_INTERVAL).min(SCAN_INTERVAL)).await;
        }
    }

    /// A child stays in /proc until it is reaped here, so an empty list has missed nothing.
    fn reap_children_and_list_live_descendants(&self) -> Vec<Pid> {
        let has_ended = |pid: Pid| {
            waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_ok_and(|status| status.pid().is_some())
        };
        loop {
            let pids = self.list();
            if pids.iter().filter(|pid| has_ended(**pid)).count() == 0 {
                return pids;
            }
        }
    }

    /// Lists parents before their children.
    fn list(&self) -> Vec<Pid> {
        let mut children = read_children_by_parent();
        let mut pids = children.remove(&Pid::this()).unwrap_or_default();
        pids.retain(|pid| !self.inherited.contains(pid));

        let mut next = 0;
        while let Some(parent) = pids.get(next) {
            pids.extend(children.remove(parent).unwrap_or_default());
            next += 1;
        }
        pids
    }
}

fn warn_still_running(pid: Pid) {
    let _ = writeln!(
        io::stderr(),
        "warning: cannot stop process {pid} of another user, so it may run beside the lock's next \
         holder; run `netpipe kv lock` as that user"
    );
}

fn read_children_by_parent() -> BTreeMap<Pid, Vec<Pid>> {
    let mut children = BTreeMap::<_, Vec<_>>::new();
    // The numbers in the /proc of another PID namespace would name other processes.
    let own_entry = fs::read_link("/proc/self").unwrap_or_default();
    if own_entry.as_os_str() != Pid::this().to_string().as_str() {
        return children;
    }

    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if let Ok(pid) = entry.file_name().to_string_lossy().parse()
            && let Ok(stat) = fs::read(entry.path().join("stat"))
            && let Some(parent) = parse_ppid_from_proc_stat(&String::from_utf8_lossy(&stat))
        {
            children.entry(parent).or_default().push(Pid::from_raw(pid));
        }
    }
    children
}

/// The line is `PID (NAME) STATE PARENT …`, and the name may contain anything (proc(5)).
fn parse_ppid_from_proc_stat(stat: &str) -> Option<Pid> {
    let (_, fields) = stat.rsplit_once(") ")?;
    fields.split(' ').nth(1)?.parse().ok().map(Pid::from_raw)
}
