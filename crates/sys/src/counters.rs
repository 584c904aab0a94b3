//! The counters of a namespace's network interfaces (proc_pid_net(5)).

use std::io;
use std::path::Path;

use crate::{procfile, tunnel};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OneWayTrafficCounters {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceCounters {
    pub name: String,
    pub received: OneWayTrafficCounters,
    pub sent: OneWayTrafficCounters,
}

/// Those that a process sees in its namespace, given its directory in /proc; not the loopback's, nor
/// those of the kernel's own tunnels while they are idle.
pub fn read_proc_net_dev(process: &Path) -> io::Result<Vec<InterfaceCounters>> {
    let text = procfile::read(process.join("net/dev"))?;
    let is_idle =
        |one: &InterfaceCounters| [one.received, one.sent] == [OneWayTrafficCounters::default(); 2];
    let all = text.lines().filter_map(parse_net_dev_line);
    Ok(all
        .filter(|one| !(is_idle(one) && tunnel::is_fallback_device(&one.name)))
        .collect())
}

/// One of the namespace's extended IP counters: `TcpExt` of `net/netstat`, a line of names and one of
/// numbers.
pub fn read_tcp_ext_counter(process: &Path, name: &str) -> u64 {
    let text = procfile::read(process.join("net/netstat")).unwrap_or_default();
    let mut lines = text
        .lines()
        .filter_map(|line| line.strip_prefix("TcpExt: "));
    let (Some(names), Some(numbers)) = (lines.next(), lines.next()) else {
        return 0;
    };
    let mut all = names.split(' ').zip(numbers.split(' '));
    let found = all.find(|(known, _)| *known == name);
    found
        .and_then(|(_, number)| number.parse().ok())
        .unwrap_or(0)
}

/// Reads `name: bytes packets errs drop fifo frame compressed multicast`, and the same eight of what
/// was sent. The two lines of the head have no such numbers.
fn parse_net_dev_line(line: &str) -> Option<InterfaceCounters> {
    let (name, numbers) = line.rsplit_once(':')?;
    let numbers: Option<Vec<u64>> = numbers
        .split_ascii_whitespace()
        .map(|one| one.parse().ok())
        .collect();
    let numbers = numbers.filter(|numbers| numbers.len() >= 16)?;
    let flow = |at: usize| OneWayTrafficCounters {
        bytes: numbers[at],
        packets: numbers[at + 1],
        errors: numbers[at + 2],
        dropped: numbers[at + 3],
    };
    let name = name.trim_start();
    (name != "lo").then(|| InterfaceCounters {
        name: name.to_owned(),
        received: flow(0),
        sent: flow(8),
    })
}

#[cfg(test)]
mod tests {
    use super::{OneWayTrafficCounters, parse_net_dev_line};

    #[test]
    fn a_line_is_read() {
        let line = "  eth0: 1500 12 1 2 0 0 0 0 126 3 0 4 0 0 0 0";
        let read = parse_net_dev_line(line).unwrap();
        assert_eq!(read.name, "eth0");
        let received = OneWayTrafficCounters {
            bytes: 1500,
            packets: 12,
            errors: 1,
            dropped: 2,
        };
        assert_eq!(read.received, received);
        assert_eq!((read.sent.packets, read.sent.dropped), (3, 4));
        for line in [
            "Inter-|   Receive",
            " face |bytes    packets",
            "    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0",
        ] {
            assert_eq!(parse_net_dev_line(line), None);
        }
    }
}
