//! Reads the traffic counters of a namespace's network interfaces (proc_pid_net(5)).
//!
//! `/proc/<PID>/net/dev` describes the network namespace of that process, so one read gives the
//! counters of all a container's interfaces, without entering the namespace.

use std::io;
use std::path::Path;

use netlink_packet_route::RouteNetlinkMessage;
use rtnetlink::LinkUnspec;

use crate::link::IFINFOMSG_BYTES;
use crate::netlink::attribute::find_attribute;
use crate::netlink::{KernelResult, NetlinkSocket};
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

/// Reads the interface counters of a process's network namespace, given the process's directory in
/// /proc. Omits the loopback interface, and the kernel's fallback tunnel devices if they have had
/// no traffic.
pub fn read_proc_net_dev(proc_dir: &Path) -> io::Result<Vec<InterfaceCounters>> {
    let text = procfile::read(proc_dir.join("net/dev"))?;
    let mut interfaces = Vec::from_iter(text.lines().filter_map(parse_net_dev_line));
    interfaces.retain(|interface| !is_idle_fallback_tunnel_device(interface));
    Ok(interfaces)
}

/// Returns how many packets a link has received, or `None` if it does not exist.
pub fn read_received_packet_count(
    netlink: &mut NetlinkSocket,
    name: &str,
) -> KernelResult<Option<u64>> {
    let message = RouteNetlinkMessage::GetLink(LinkUnspec::new_with_name(name).build());
    netlink.find_object(&message, |body| {
        let stats = find_attribute(body.get(IFINFOMSG_BYTES..)?, libc::IFLA_STATS64)?;
        // `rx_packets` is the first field of `struct rtnl_link_stats64` (linux/if_link.h).
        stats.first_chunk().copied().map(u64::from_ne_bytes)
    })
}

/// Returns whether the interface is an idle device such as `gre0`, which the kernel creates in each
/// namespace once a tunnel module is loaded.
fn is_idle_fallback_tunnel_device(interface: &InterfaceCounters) -> bool {
    let no_traffic = OneWayTrafficCounters::default();
    interface.received == no_traffic
        && interface.sent == no_traffic
        && tunnel::is_fallback_device(&interface.name)
}

/// Reads one `TcpExt` counter from the process's `net/netstat`, which has a line of names followed
/// by a line of values. Returns 0 if the counter is missing.
pub fn read_tcp_ext_counter(proc_dir: &Path, name: &str) -> u64 {
    let text = procfile::read(proc_dir.join("net/netstat")).unwrap_or_default();
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("TcpExt: "));
    let (Some(names), Some(numbers)) = (lines.next(), lines.next()) else {
        return 0;
    };

    names
        .split(' ')
        .zip(numbers.split(' '))
        .find(|(counter_name, _)| *counter_name == name)
        .and_then(|(_, number)| number.parse().ok())
        .unwrap_or(0)
}

/// Parses a line of /proc/net/dev: `name: bytes packets errs drop fifo frame compressed multicast`
/// for received traffic, then eight numbers for sent traffic. Returns `None` for the two header
/// lines and for `lo`.
fn parse_net_dev_line(line: &str) -> Option<InterfaceCounters> {
    const COLUMNS_PER_DIRECTION: usize = 8;

    let (name, columns) = line.rsplit_once(':')?;
    let mut numbers = Vec::<u64>::new();
    for column in columns.split_ascii_whitespace() {
        numbers.push(column.parse().ok()?);
    }
    if numbers.len() < 2 * COLUMNS_PER_DIRECTION {
        return None;
    }

    let counters_at = |offset: usize| OneWayTrafficCounters {
        bytes: numbers[offset],
        packets: numbers[offset + 1],
        errors: numbers[offset + 2],
        dropped: numbers[offset + 3],
    };
    let name = name.trim_start();
    (name != "lo").then(|| InterfaceCounters {
        name: name.to_owned(),
        received: counters_at(0),
        sent: counters_at(COLUMNS_PER_DIRECTION),
    })
}

#[cfg(test)]
mod tests {
    use super::{OneWayTrafficCounters, parse_net_dev_line};

    #[test]
    fn a_line_is_read() {
        let line = "  eth0: 1500 12 1 2 0 0 0 0 126 3 0 4 0 0 0 0";
        let counters = parse_net_dev_line(line).unwrap();
        assert_eq!(counters.name, "eth0");
        let received = OneWayTrafficCounters { bytes: 1500, packets: 12, errors: 1, dropped: 2 };
        assert_eq!(counters.received, received);
        assert_eq!((counters.sent.packets, counters.sent.dropped), (3, 4));

        for line in [
            "Inter-|   Receive",
            " face |bytes    packets",
            "    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0",
        ] {
            assert_eq!(parse_net_dev_line(line), None);
        }
    }
}
