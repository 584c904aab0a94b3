//! Files that are not namespaces, and namespaces that cannot be targets.

use std::os::unix::net::UnixListener;

use super::{BadInputCase, assert_all_rejected, assert_each_rejected, bad, new_test_host};
use crate::support::TestCommand;

const NO_NAMESPACE: &str = "is not a network namespace";
const GIVE: &str = "specify a file such as /run/netns/NAME or /proc/PID/ns/net";

#[test]
fn files_that_are_not_network_namespaces_are_refused() {
    let host = new_test_host();
    let path = |name: &str| host.directory().join(name).display().to_string();
    std::fs::write(path("file"), "x").unwrap();
    nix::unistd::mkfifo(path("fifo").as_str(), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let _listener = UnixListener::bind(path("socket")).unwrap();
    let files = [
        &path("file"),
        &path("fifo"),
        &path("socket"),
        &path(""),
        "/dev/null",
        "/proc/self/status",
        "/proc/self/ns/mnt",
        "/proc/self/ns/user",
    ];
    let lines = files.map(|name| ["attach", name, "br0", "none"]);
    let rows: Vec<BadInputCase<'_>> =
        lines.iter().map(|args| bad(args, 2, NO_NAMESPACE, GIVE)).collect();
    assert_each_rejected(&host, &rows);
}

#[test]
fn missing_targets_are_reported_as_not_found() {
    let path = format!("/{}", "a/".repeat(40));
    assert_all_rejected(
        new_test_host,
        &[
            bad(
                &["attach", "netns:none", "br0", "none"],
                4,
                "no such namespace: /run/netns/none",
                "netns list",
            ),
            bad(
                &["attach", "pid:4194304", "br0", "none"],
                4,
                "no such process: 4194304",
                "`ps` lists",
            ),
            bad(&["attach", &path, "br0", "none"], 4, "no such namespace: ", ""),
            bad(&["attach", "/dev/null/x", "br0", "none"], 4, "no such namespace: /dev/null/x", ""),
        ],
    );
}

#[test]
fn the_hosts_own_namespace_is_refused() {
    let host = new_test_host();
    let mut sleeper = TestCommand::new(host.namespaces(), "sleep", "30").spawn();
    let pid = format!("pid:{}", sleeper.id());
    let by_pid = format!("/proc/{}/ns/net", sleeper.id());
    let by_fd = host.namespaces().netns_path();
    let targets = ["/proc/self/ns/net", &pid, &by_pid, &by_fd];
    let lines = targets.map(|target| ["attach", target, "br0", "none"]);
    let rows = lines.each_ref().map(|args| {
        bad(
            args,
            2,
            "is in the host's own network namespace",
            "specify the namespace of a container",
        )
    });
    assert_each_rejected(&host, &rows);
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
}
