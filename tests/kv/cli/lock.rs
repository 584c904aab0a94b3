//! A lock's command and all its children end before the next holder's command starts.

use std::net::TcpStream;
use std::process::Command;

use super::{Running, kv, run, serve, stdout};
use crate::server::{NetpipeAsEtcd, free_loopback_addresses};

const TTL: &str = "--ttl=9";

/// Starts a daemon that ignores SIGTERM, and prints the guard's, its own and the daemon's number.
/// After SIGTERM, it prints `stopping`, and then runs `$1`.
const STUBBORN: &str = r#"trap "echo stopping; $1" TERM
    daemon=$(trap '' TERM; setsid sleep 600 >/dev/null 2>&1 & echo $!)
    echo $PPID $$ $daemon
    while :; do sleep 600 >/dev/null 2>&1 & wait; done"#;

struct Holder {
    lock: Running,
    guard: String,
    daemon: String,
    /// The next in the queue, whose command fails if one of the holder's processes is left.
    successor: Running,
}

impl Holder {
    fn start(endpoint: &str, store: &str, name: &str, after_sigterm: &str) -> Self {
        let script = ["sh", "-c", STUBBORN, "sh", after_sigterm];
        let mut lock = Running::start(kv(endpoint).args(["lock", TTL, name]).args(script));
        let line = lock.lines(1).remove(0);
        let (guard, pids) = line.split_once(' ').unwrap();

        let check = format!("for pid in {pids}; do ! kill -KILL $pid 2>/dev/null || exit 9; done");
        Self {
            lock,
            guard: guard.into(),
            daemon: pids.split_once(' ').unwrap().1.into(),
            successor: Running::start(kv(store).args(["lock", name, "sh", "-c", &check])),
        }
    }

    /// Returns the status of `kv lock`, and the rest of the command's output.
    #[track_caller]
    fn assert_ends_in_time(self) -> (i32, String) {
        assert_eq!(self.successor.end().0, 0, "the command still runs");
        self.lock.signal("CONT");
        self.lock.end()
    }
}

#[test]
fn a_command_ends_before_its_lock_passes_on() {
    let server = serve(NetpipeAsEtcd);
    let store = server.endpoint();
    let relay = free_loopback_addresses(1)[0].to_string();
    let proxy = Running::start(kv(store).args(["proxy", "--listen-addr", &relay]));
    while TcpStream::connect(&relay).is_err() {}

    let mut healthy = Running::start(kv(store).args(["lock", TTL, "healthy", "head", "-n", "1"]));
    let cut_off = Holder::start(&relay, store, "cut-off", ":");
    let [killed, frozen, unguarded] =
        ["killed", "frozen", "unguarded"].map(|name| Holder::start(store, store, name, ":"));
    let mut terminated = Holder::start(store, store, "terminated", "exit 7");
    let mut leader = Running::start(kv(&relay).args(["elect", TTL, "office", "one"]));
    leader.lines(2);
    let mut next_leader = Running::start(kv(store).args(["elect", "office", "two"]));

    proxy.signal("STOP");
    killed.lock.signal("KILL");
    frozen.lock.signal("STOP");
    terminated.lock.signal("TERM");
    stdout(Command::new("kill").args(["-KILL", &unguarded.guard]));

    next_leader.lines(2);
    let leaders_exit = leader.process.0.try_wait().unwrap();
    assert_eq!(leaders_exit.and_then(|status| status.code()), Some(1));
    let stopping = || "stopping\n".to_owned();
    assert_eq!(cut_off.assert_ends_in_time(), (1, stopping()));
    assert_eq!(killed.assert_ends_in_time(), (137, stopping()));
    assert_eq!(frozen.assert_ends_in_time(), (1, stopping()));
    // The daemon of `terminated` has ignored SIGTERM for most of a TTL by now, and still has the lock.
    assert!(terminated.lock.process.0.try_wait().unwrap().is_none());
    assert!(terminated.successor.process.0.try_wait().unwrap().is_none());
    stdout(Command::new("kill").args(["-KILL", &terminated.daemon]));
    assert_eq!(terminated.assert_ends_in_time(), (7, stopping()));
    assert_eq!(unguarded.assert_ends_in_time().0, 137);

    healthy.write("still running\n");
    assert_eq!(healthy.end(), (0, "still running\n".into()));
}

#[test]
fn a_revoked_lease_stops_the_command() {
    let server = serve(NetpipeAsEtcd);
    let script = r#""$0" kv lease revoke "${ETCD_LOCK_KEY#*/}" && exec sleep 600"#;
    let command = ["sh", "-c", script, crate::checkout::netpipe_binary()];

    let output = run(kv(server.endpoint()).args(["lock", "l"]).args(command), "");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("lost the lock"));
}

#[test]
fn a_command_that_ends_by_itself_may_leave_a_daemon() {
    let server = serve(NetpipeAsEtcd);
    for status in [0, 255] {
        let script = format!("sleep 600 >/dev/null 2>&1 & echo $!; exit {status}");
        let output = run(kv(server.endpoint()).args(["lock", "l", "sh", "-c", &script]), "");
        assert_eq!(output.status.code(), Some(status));
        stdout(Command::new("kill").arg(String::from_utf8_lossy(&output.stdout).trim()));
    }
}

#[test]
fn a_process_that_cannot_be_stopped_is_reported() {
    let server = serve(NetpipeAsEtcd);
    // Without `CAP_KILL`, root is like a user whose command is `sudo`.
    let script = r#"exec setpriv --bounding-set -kill --inh-caps -kill "$0" kv lock --ttl=9 l \
        setpriv --reuid 65534 sh -c 'echo $ETCD_LOCK_KEY; read line' 2>&1"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, crate::checkout::netpipe_binary()]);
    let mut lock = Running::start(command.env("ETCDCTL_ENDPOINTS", server.endpoint()));

    let key = lock.lines(1).remove(0);
    stdout(kv(server.endpoint()).args(["lease", "revoke", key.trim_start_matches("l/")]));
    let warnings = lock.lines(2).join("\n");
    assert!(warnings.contains("cannot stop process"), "{warnings}");
    assert!(!warnings.contains("is stopped"), "{warnings}");

    lock.write("end\n");
    assert_eq!(lock.end().0, 1);
}
