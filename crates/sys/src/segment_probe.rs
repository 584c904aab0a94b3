//! Frames that test a segment from a port of its bridge: whether broadcasts circle, and whether anybody answers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, ETH_P_ALL};
use nix::sys::socket::{LinkAddr, recvfrom};

use crate::arp_probe::{
    build_arp_request, open_packet_socket, parse_reply_sender, send_raw_ethernet_frame,
};
use crate::link::Link;
use crate::process::close_sockets_in_background;
use crate::signal::Interrupt;
use crate::socket::bpf_instruction;
use netpipe_spec::{VlanId, VlanProtocol};

/// The type of frame for local experiments (IEEE 802-2014, section 9.2.3), which every receiver ignores.
const EXPERIMENTAL_ETHERTYPE: u16 = 0x88b5;

/// The frames are sent several times, because a new tunnel may lose the first ones.
const PROBE_ROUND_TIMEOUTS: [Duration; 4] = [Duration::from_millis(60); 4];

/// So many other broadcasts during the rounds may be a storm, whose queues delay the probe.
const STORM_THRESHOLD_FRAMES: usize = 12;

/// How long a delayed probe is waited for.
const LATE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The group that no bridge forwards, so that the other end's port receives it itself (IEEE 802.1Q, table 8-1).
const NEAREST_BRIDGE_GROUP_MAC: [u8; 6] = [1, 0x80, 0xc2, 0, 0, 0x0e];

/// The link that sends a frame, and the frame's tag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ProbeLinkAndVlanTag<'a> {
    pub link: &'a Link,
    pub tag: Option<VlanId>,
    pub protocol: VlanProtocol,
}

impl ProbeLinkAndVlanTag<'_> {
    fn send_frame(&self, socket: &OwnedFd, mut frame: Vec<u8>) {
        let tag = self.tag.map(|id| [self.protocol.ethertype(), id.get()]);
        frame.splice(12..12, tag.into_iter().flatten().flat_map(u16::to_be_bytes));
        // A frame that cannot be sent is lost like any other.
        let _ = send_raw_ethernet_frame(socket, self.link.index, &frame);
    }
}

/// Sends a broadcast by each outlet, and returns the position of the first whose link sees the same frame twice more.
/// Once is no loop: two VLANs may be joined somewhere. `expects_storm` allows a long wait on a busy segment.
pub fn probe_for_broadcast_loop(
    outlets: &[ProbeLinkAndVlanTag<'_>],
    expects_storm: bool,
    interrupt: &Interrupt,
) -> Option<usize> {
    // The newest links are the likeliest to have closed a loop.
    let links = BTreeSet::from_iter(outlets.iter().map(|it| it.link.index));
    let newest = links.iter().rev().take(4);
    let taps = newest.map(|it| open_filtered_packet_socket(*it, EXPERIMENTAL_ETHERTYPE, false));
    let mut taps = Option::<Vec<_>>::from_iter(taps).filter(|all| !all.is_empty())?;
    let socket = open_filtered_packet_socket(0, EXPERIMENTAL_ETHERTYPE, true)?;
    let token = crate::dhcp::random_xid().to_be_bytes();
    let seen = RefCell::new(BTreeSet::new());
    let is_back = |frame: &[u8], link: usize| {
        let at = frame.windows(4).position(|bytes| bytes == token)?;
        let [round, high, low] = *frame[at + 4..].first_chunk()?;
        let nth = usize::from(u16::from_be_bytes([high, low]));
        (outlets.get(nth)?.link.index as usize == link && !seen.borrow_mut().insert((round, nth)))
            .then_some(nth)
    };
    let found = (0..).zip(PROBE_ROUND_TIMEOUTS).find_map(|(round, wait)| {
        for (nth, outlet) in (0..=u16::MAX).zip(outlets) {
            let own = outlet.link.mac?.0;
            let kind = EXPERIMENTAL_ETHERTYPE.to_be_bytes();
            let mut frame = [&[0xff; 6][..], &own, &kind, &token, &[round]].concat();
            frame.extend(nth.to_be_bytes());
            frame.resize(60, 0);
            outlet.send_frame(&socket, frame);
        }
        wait_for_matching_frame(&socket, wait, interrupt, is_back)
    });
    let found = found.or_else(|| {
        let is_busy =
            |tap| (0..STORM_THRESHOLD_FRAMES).all(|_| nix::unistd::read(tap, &mut [0]).is_ok());
        let was_seen = !seen.borrow().is_empty();
        let late = (was_seen || expects_storm && taps.iter().any(is_busy))
            .then(|| wait_for_matching_frame(&socket, LATE_PROBE_TIMEOUT, interrupt, is_back));
        let link = taps
            .iter()
            .find_map(sniff_for_link_with_broadcast_storm)
            .filter(|_| !was_seen);
        let is_on_link = |it: &ProbeLinkAndVlanTag<'_>| Some(it.link.index as usize) == link;
        late.flatten().or(outlets.iter().position(is_on_link))
    });
    taps.push(socket);
    close_sockets_in_background(taps);
    found
}

/// The link on which one broadcast has passed in both directions. That shows a storm whose full queues drop the probes.
fn sniff_for_link_with_broadcast_storm(tap: &OwnedFd) -> Option<usize> {
    let mut seen = BTreeMap::new();
    let mut frame = [0; 64];
    for _ in 0..1000 {
        frame.fill(0);
        let from = recvfrom::<LinkAddr>(tap.as_raw_fd(), &mut frame).ok()?.1?;
        // Only a frame that leaves may still have its tag.
        let tag = VlanProtocol::from_ethertype(u16::from_be_bytes([frame[12], frame[13]]))
            .map_or(0, |_| 4);
        let leaves = from.pkttype() == libc::PACKET_OUTGOING;
        if seen.insert([&frame[..12], &frame[12 + tag..60 + tag]].concat(), leaves) == Some(!leaves)
        {
            return Some(from.ifindex());
        }
    }
    None
}

/// Whether anybody answers an ARP probe for one of the addresses; none if nobody was asked. All outlets have one link.
/// The probe for `host` goes only to the port at the other end, where Linux answers for any of its addresses.
pub fn probe_for_arp_reply(
    asked: &[(ProbeLinkAndVlanTag<'_>, Ipv4Addr)],
    host: Option<Ipv4Addr>,
    interrupt: &Interrupt,
) -> Option<bool> {
    let link = asked.first()?.0.link;
    let own = link.mac?;
    let socket = open_filtered_packet_socket(link.index, libc::ETH_P_ARP as u16, true)?;
    let is_answer = |frame: &[u8], _| {
        parse_reply_sender(frame).filter(|(from, _)| asked.iter().any(|(_, ip)| from == ip))
    };
    let found = PROBE_ROUND_TIMEOUTS.into_iter().any(|wait| {
        for (outlet, ip) in asked {
            let mut frame = build_arp_request(own, *ip, Ipv4Addr::UNSPECIFIED);
            if host == Some(*ip) {
                frame[..6].copy_from_slice(&NEAREST_BRIDGE_GROUP_MAC);
            }
            outlet.send_frame(&socket, frame);
        }
        wait_for_matching_frame(&socket, wait * 2, interrupt, is_answer).is_some()
    });
    close_sockets_in_background(vec![socket]);
    Some(found)
}

/// A socket for the frames of one type, tagged or not, or else for all other broadcasts and multicasts. Link 0 is every
/// link. Only a socket for all protocols sees a port's frames before its bridge takes them.
fn open_filtered_packet_socket(link: u32, kind: u16, is_wanted: bool) -> Option<OwnedFd> {
    let length = |is_taken| if is_taken { 64 } else { 0 };
    let mut filter = [
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 12, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, kind.into(), 2, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 16, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, kind.into(), 0, 1),
        bpf_instruction(BPF_RET, length(is_wanted), 0, 0),
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, 1, 0, 1),
        bpf_instruction(BPF_RET, length(!is_wanted), 0, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),
    ];
    open_packet_socket(link, ETH_P_ALL, Some(&mut filter)).ok()
}

/// Waits for the first frame that `pick` accepts, given the index of its link.
fn wait_for_matching_frame<T>(
    socket: &OwnedFd,
    wait: Duration,
    interrupt: &Interrupt,
    pick: impl Fn(&[u8], usize) -> Option<T>,
) -> Option<T> {
    let end = Instant::now() + wait;
    let mut frame = [0; 64];
    while Instant::now() < end && interrupt.fail_if_interrupted().is_ok() {
        match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) {
            Ok((length, Some(from))) if let Some(it) = pick(&frame[..length], from.ifindex()) => {
                return Some(it);
            }
            Ok(_) => {}
            Err(_) => interrupt
                .wait_any_readable(&[socket.as_fd()], Some(end))
                .ok()?,
        }
    }
    None
}
