//! IPoIB child links. No InfiniBand NIC is available, so the netlink message is compared byte for
//! byte with iproute2's.

use std::os::fd::AsFd;
use std::path::Path;

use netpipe_spec::IpoibOptions;
use netpipe_sys::link;
use netpipe_sys::link::new_link::{NewLinkParams, add_ipoib};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;

use crate::support::{Host, TestCommand};

/// The variable that passes the namespace, partition and mode to the test `sender`.
const ASKED: &str = "IPOIB_ASKED";

/// Not a test by itself: sends the message while `strace` watches.
#[test]
#[ignore = "run by the test below"]
fn sender() {
    let asked = std::env::var(ASKED).unwrap();
    let words: Vec<_> = asked.split(' ').collect();
    let netns = Netns::open(Path::new(words[0])).unwrap();
    let ipoib = IpoibOptions { pkey: words[1].parse().ok(), mode: words[2].parse().ok() };
    let name = "eth1".parse().unwrap();
    let child = NewLinkParams {
        netns: Some(netns.as_fd()),
        name: &name,
        mtu: Some(2044),
        mac: None,
        future_owner_mark: None,
    };
    let mut netlink = NetlinkSocket::open().unwrap();
    let parent = link::require_index_by_name(&mut netlink, "nic0").unwrap();
    let error = add_ipoib(&mut netlink, &child, parent, ipoib).unwrap_err();
    println!("errno {}", error.errno);
}

/// The bytes of the RTM_NEWLINK in what `strace -e write=all` wrote: its lines are
/// ` | 00000  68 00 00 00 10 00 05 06  …  h....... |`.
fn newlink(trace: &str) -> Vec<u8> {
    // iproute2 first sends one without attributes, to probe the kernel.
    let all: Vec<&str> = trace.lines().collect();
    let sent = all.iter().rposition(|line| {
        let sends = line.contains("sendmsg(") || line.contains("sendto(");
        sends && line.contains("RTM_NEWLINK")
    });
    let lines = all[sent.unwrap_or_else(|| panic!("{trace}"))..].iter();
    let dump = lines.skip_while(|line| !line.starts_with(" | "));
    let bytes = dump.take_while(|line| line.starts_with(" | "));
    bytes
        .flat_map(|line| {
            let digits = line[10..58].split_whitespace();
            digits.map(|byte| u8::from_str_radix(byte, 16).unwrap())
        })
        .collect()
}

/// Without what differs from one process to the next: the sequence number, and the number
/// of the namespace's descriptor, which is the value of the first attribute.
fn comparable(mut message: Vec<u8>) -> Vec<u8> {
    const IFLA_NET_NS_FD: u8 = 28;
    assert_eq!(message[32..36], [8, 0, IFLA_NET_NS_FD, 0]);
    message[8..12].fill(0);
    message[36..40].fill(0);
    message
}

#[test]
fn ipoib_netlink_message_matches_iproute2() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1");
    let trace = host.directory().join("trace");
    let trace = trace.to_str().unwrap();
    let strace = ["-f", "-o", trace, "-e", "trace=sendmsg,sendto", "-e", "write=all"];
    let netns = blue.netns_path();
    for (pkey, mode) in [
        ("0x8001", "datagram"),
        ("0xffff", "connected"),
        ("0x8002", "-"),
        ("-", "connected"),
        ("-", "-"),
    ] {
        let mut line = format!("ip link add link nic0 name eth1 netns {netns} mtu 2044 type ipoib");
        if pkey != "-" {
            line += &format!(" pkey {pkey}");
        }
        if mode != "-" {
            line += &format!(" mode {mode}");
        }
        let mut words = strace.to_vec();
        words.extend(line.split(' '));
        let theirs = TestCommand::new(host.namespaces(), "strace", words.as_slice()).run();
        let refused = theirs.status(2).err;
        let their_bytes = newlink(&std::fs::read_to_string(trace).unwrap());

        let program = std::env::current_exe().unwrap();
        let mut words = strace.to_vec();
        words.push(program.to_str().unwrap());
        words.extend(["--exact", "ipoib::sender", "--ignored", "--nocapture"]);
        let ours = TestCommand::new(host.namespaces(), "strace", words.as_slice())
            .env(ASKED, format!("{netns} {pkey} {mode}"))
            .run()
            .status(0);
        let our_bytes = newlink(&std::fs::read_to_string(trace).unwrap());
        assert_eq!(comparable(our_bytes), comparable(their_bytes), "{line}");
        // A kernel without IPoIB does not know the kind; one with it finds no such NIC.
        let errno = if ours.out.contains(&format!("errno {}", libc::EOPNOTSUPP)) {
            "Unknown device type"
        } else {
            "No such device"
        };
        assert!(refused.contains(errno), "{refused}{}", ours.out);
    }
}
