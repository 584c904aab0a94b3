//! Packets between namespaces, and who sees them.

use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use crate::support::{Container, Host, Process, stream};

/// A host with a NIC `nic0`, whose wire ends in a container `lan` as 10.0.0.1/24 and
/// fd00::1/64 on `eth0`.
pub fn scene() -> (Host, Container) {
    let host = Host::new();
    let lan = host.container("lan");
    host.sh(&format!(
        "ip link add nic0 address 02:00:00:00:00:10 type veth peer name eth0 \
         address 02:00:00:00:00:01 netns {} && ip link set nic0 up",
        lan.path()
    ));
    lan.sh(
        "ip address add 10.0.0.1/24 dev eth0 && ip address add fd00::1/64 dev eth0 nodad && \
         ip link set eth0 up",
    );
    (host, lan)
}

/// Claims that each reaches the other, and that much goes through either way.
#[track_caller]
pub fn carries(one: (&Container, &str), other: (&Container, &str)) {
    assert!(one.0.comes_to_reach(other.1), "{} is not reached", other.1);
    assert!(other.0.comes_to_reach(one.1), "{} is not reached", one.1);
    stream::carries(one.0.place(), other.0.place(), other.1);
    stream::carries(other.0.place(), one.0.place(), one.1);
}

/// A tcpdump in a container, ended with the test.
pub struct Capture {
    _process: Process,
    lines: BufReader<ChildStdout>,
}

impl Capture {
    /// Starts to listen, and returns when it does.
    pub fn start(container: &Container, dev: &str) -> Self {
        let mut command = Command::new("tcpdump");
        command
            .args(["-i", dev, "-n", "-e", "-t", "-l", "--immediate-mode"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = container.place().run(move || command.spawn()).unwrap();
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
        let listens = said.any(|line| line.unwrap().starts_with("listening on"));
        assert!(listens, "tcpdump does not listen");
        let lines = BufReader::new(child.stdout.take().unwrap());
        Self {
            _process: Process(child),
            lines,
        }
    }

    /// All frames up to the first that has this piece.
    pub fn until(mut self, piece: &str) -> Vec<String> {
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
