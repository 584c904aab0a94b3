//! Helpers that send and capture raw frames, and transfer data, to show what a link passes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::support::{Container, tcp_transfer};

pub type Mac = [u8; 6];

#[derive(Debug, Default)]
pub struct SniffedFrames {
    /// The number of frames sent or received, by source MAC.
    pub senders: BTreeMap<Mac, usize>,
    /// The number of ARP frames, by source MAC.
    pub arps: BTreeMap<Mac, usize>,
    /// The marks of the frames that [`send_marked_frame`] made.
    pub marks: BTreeSet<u8>,
}

/// Captures a container's frames on all links, including those that are added later.
pub struct Sniffer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<SniffedFrames>,
}

/// Precedes the mark in a frame's payload.
pub const PAYLOAD_MARKER: &[u8] = b"netpipe-frame-";

impl Sniffer {
    pub fn start(container: &Container) -> Self {
        let socket = container.namespaces().run(|| {
            let kind = (AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC);
            socket(kind.0, kind.1, kind.2, SockProtocol::EthAll).unwrap()
        });
        // Not one frame may be lost while megabytes pass.
        setsockopt(&socket, sockopt::RcvBufForce, &(128 << 20)).unwrap();
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(100)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || see(&socket, &stopped));
        Self { stop, thread }
    }

    pub fn stop(self) -> SniffedFrames {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

fn see(socket: &OwnedFd, stopped: &AtomicBool) -> SniffedFrames {
    let mut seen = SniffedFrames::default();
    let mut buffer = vec![0; 1 << 17];
    loop {
        // Read the flag before the socket, so that all frames from before the stop are still received.
        let last = stopped.load(Ordering::SeqCst);
        match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC) {
            Ok(size) => seen.note(&buffer[..size.min(buffer.len())]),
            Err(nix::errno::Errno::EAGAIN) if last => return seen,
            Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => {}
            Err(error) => panic!("cannot read frames: {error}"),
        }
    }
}

impl SniffedFrames {
    fn note(&mut self, frame: &[u8]) {
        let Some(sender) = frame.get(6..12) else {
            return;
        };
        let sender: Mac = sender.try_into().unwrap();
        *self.senders.entry(sender).or_default() += 1;
        if frame.get(12..14) == Some(&[0x08, 0x06]) {
            *self.arps.entry(sender).or_default() += 1;
        }
        // The marker follows at most two tags, IPv6 and a few short headers.
        let found =
            frame.windows(PAYLOAD_MARKER.len()).take(128).position(|at| at == PAYLOAD_MARKER);
        let mark = found.and_then(|at| frame.get(at + PAYLOAD_MARKER.len()));
        self.marks.extend(mark);
    }
}

pub const BROADCAST_MAC: Mac = [0xff; 6];

/// Sends one frame to `to`, with VLAN tags (EtherType and ID) and a mark that identifies it.
pub fn send_marked_frame(
    container: &Container,
    ifname: &str,
    to: Mac,
    tags: &[(u16, u16)],
    mark: u8,
) {
    let mut frame = to.to_vec();
    frame.extend(read_mac(container, ifname));
    for (kind, id) in tags {
        frame.extend(kind.to_be_bytes());
        frame.extend(id.to_be_bytes());
    }
    // The local experimental EtherType (IEEE 802).
    frame.extend([0x88, 0xb5]);
    frame.extend(PAYLOAD_MARKER);
    frame.push(mark);
    frame.resize(80, 0);
    send_frame(container, ifname, &frame);
}

pub fn send_frame(container: &Container, ifname: &str, frame: &[u8]) {
    container.namespaces().run(|| {
        let kind = (AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC);
        let socket = socket(kind.0, kind.1, kind.2, None).unwrap();
        let index = nix::net::if_::if_nametoindex(ifname).unwrap();
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: 0,
            sll_ifindex: index.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        // SAFETY: the frame and the address are live for the call, with their true lengths.
        #[allow(unsafe_code)]
        let sent = unsafe {
            libc::sendto(
                socket.as_raw_fd(),
                frame.as_ptr().cast(),
                frame.len(),
                0,
                (&raw const address).cast(),
                size_of::<libc::sockaddr_ll>() as libc::socklen_t,
            )
        };
        assert_eq!(sent, frame.len() as isize);
    });
}

pub fn read_mac(container: &Container, ifname: &str) -> Mac {
    // Not from /sys, which shows the interfaces of the namespace that it was mounted in.
    let text = container.sh(&format!("ip -br link show {ifname} | awk '{{print $3}}'"));
    parse_mac(text.trim())
}

pub fn parse_mac(text: &str) -> Mac {
    let bytes: Vec<u8> =
        text.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    bytes.try_into().unwrap()
}

/// Transfers enough data over TCP to expose MTU and checksum faults, and verifies it.
pub fn assert_tcp_transfer(from: &Container, to: &Container, address: &str) {
    tcp_transfer::assert_transfers(from.namespaces(), to.namespaces(), address);
}
