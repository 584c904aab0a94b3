//! Helpers for tests on a NIC: a host with a LAN, transfers, and packet captures.

use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use crate::support::{ChildGuard, Container, Host, tcp_transfer};

/// A host with a NIC `nic0`, whose wire ends in a container `lan` as 10.0.0.1/24 and
/// fd00::1/64 on `eth0`.
pub fn setup_host_with_nic() -> (Host, Container) {
    let host = Host::new();
    let lan = host.add_container("lan");
    host.sh(&format!(
        "ip link add nic0 address 02:00:00:00:00:10 type veth peer name eth0 \
         address 02:00:00:00:00:01 netns {} && ip link set nic0 up",
        lan.netns_path()
    ));
    lan.sh("ip address add 10.0.0.1/24 dev eth0 && ip address add fd00::1/64 dev eth0 nodad && \
         ip link set eth0 up");
    (host, lan)
}

/// Asserts that the containers reach each other, and that a large transfer passes each way.
#[track_caller]
pub fn assert_two_way_transfer(one: (&Container, &str), other: (&Container, &str)) {
    assert!(one.0.eventually_reaches(other.1), "{} is not reached", other.1);
    assert!(other.0.eventually_reaches(one.1), "{} is not reached", one.1);
    tcp_transfer::assert_transfers(one.0.namespaces(), other.0.namespaces(), other.1);
    tcp_transfer::assert_transfers(other.0.namespaces(), one.0.namespaces(), one.1);
}

/// A tcpdump in a container, killed on drop.
pub struct Tcpdump {
    _process: ChildGuard,
    lines: BufReader<ChildStdout>,
}

impl Tcpdump {
    /// Returns once tcpdump is capturing.
    pub fn start(container: &Container, dev: &str) -> Self {
        let mut command = Command::new("tcpdump");
        command
            .args(["-i", dev, "-n", "-e", "-t", "-l", "--immediate-mode"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = container.namespaces().run(move || command.spawn()).unwrap();
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
        let listens = said.any(|line| line.unwrap().starts_with("listening on"));
        assert!(listens, "tcpdump does not listen");
        let lines = BufReader::new(child.stdout.take().unwrap());
        Self { _process: ChildGuard(child), lines }
    }

    /// Returns the captured lines up to the first that contains `piece`.
    pub fn read_lines_until(mut self, piece: &str) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            let mut line = String::new();
            assert_ne!(self.lines.read_line(&mut line).unwrap(), 0, "{seen:?}");
            if line.contains(piece) {
                return seen;
            }
            seen.push(line);
        }
    }
}
