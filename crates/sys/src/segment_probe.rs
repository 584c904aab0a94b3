//! Tests a layer 2 segment by sending frames from its bridge ports: `probe_for_broadcast_loop`
//! checks for loops, and `probe_for_arp_reply` whether any host replies to ARP.
//!
//! No single host can see a loop in its own configuration. So netpipe sends a broadcast with a
//! random token from an *outlet*, a link and VLAN tag, and watches whether the same frame keeps
//! coming back.
//!
//! A broadcast storm can delay or drop the probe itself, so a second socket, a *tap*, watches the
//! link's other broadcasts. The check goes through these cases in order:
//!
//! - A probe frame comes back twice on the link that sent it: a loop.
//! - A frame has come back once: wait a little longer for a second return, and decide by that
//!   alone.
//! - No frame has come back, a storm is expected, and a tap is busy: wait longer, because the
//!   frames may be queued.
//! - Still no loop shows: it counts as one if a tap sees the same broadcast pass its link in both
//!   directions.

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
use netpipe_spec::{Mac, VlanId, VlanProtocol};

/// The EtherType for local experiments (IEEE 802-2014, section 9.2.3), which every receiver
/// ignores.
const EXPERIMENTAL_ETHERTYPE: u16 = 0x88b5;

/// The timeout of each probe round. There are several rounds because a new tunnel may lose the
/// first frames.
const PROBE_ROUND_TIMEOUTS: [Duration; 4] = [Duration::from_millis(60); 4];

/// How many unrelated broadcasts during the probe rounds suggest a broadcast storm. A storm fills
/// the queues, which delays the probe.
const STORM_THRESHOLD_FRAMES: usize = 12;

/// How long to keep waiting for a probe that a broadcast storm may have delayed.
const LATE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A multicast MAC that bridges do not forward by default, so the frame is received by the port at
/// the other end of the link (IEEE 802.1Q, table 8-1).
const NEAREST_BRIDGE_GROUP_MAC: [u8; 6] = [1, 0x80, 0xc2, 0, 0, 0x0e];

/// The length of an Ethernet frame's two MACs, after which the VLAN tag or the EtherType follows.
const MACS_BYTES: usize = 12;
const VLAN_TAG_BYTES: usize = 4;
const MIN_FRAME_BYTES: usize = 60;
const BROADCAST_MAC: [u8; 6] = [0xff; 6];

/// How much of each frame the sockets receive: a minimal frame with a VLAN tag.
const CAPTURE_BYTES: usize = MIN_FRAME_BYTES + VLAN_TAG_BYTES;

/// The interface index with which a packet socket receives on every link.
const EVERY_LINK: u32 = 0;

type Outlet<'a> = ProbeEgress<'a>;

/// A position in the list of links and VLAN tags on which probes are sent.
type OutletIndex = usize;

/// A link's interface index, as a packet socket reports it.
type LinkIndex = usize;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ProbeEgress<'a> {
    pub link: &'a Link,
    pub tag: Option<VlanId>,
    pub protocol: VlanProtocol,
}

impl ProbeEgress<'_> {
    pub(super) fn send_frame(&self, socket: &OwnedFd, mut frame: Vec<u8>) {
        if let Some(id) = self.tag {
            let tag = [self.protocol.ethertype().to_be_bytes(), id.get().to_be_bytes()].concat();
            frame.splice(MACS_BYTES..MACS_BYTES, tag);
        }
        // Treat a frame that cannot be sent as lost.
        let _ = send_raw_ethernet_frame(socket, self.link.index, &frame);
    }
}

/// Checks for a layer 2 loop by sending a broadcast from each of `outlets`, a link with an optional
/// VLAN tag.
///
/// Returns the position of an outlet whose frame comes back twice, or whose link is in a broadcast
/// storm. One return is not a loop, because two VLANs may be bridged somewhere. `expects_storm`
/// allows a longer wait on a busy segment. Returns `None` if no loop is found or the sockets cannot
/// be opened.
pub fn probe_for_broadcast_loop(
    outlets: &[Outlet<'_>],
    expects_storm: bool,
    interrupt: &Interrupt,
) -> Option<OutletIndex> {
    // Open the sockets that capture other hosts' broadcasts first, so that they collect traffic
    // while the probe runs.
    let mut taps = open_broadcast_capture_sockets(outlets)?;
    let probe = LoopProbe {
        outlets,
        socket: open_filtered_packet_socket(
            EVERY_LINK,
            EXPERIMENTAL_ETHERTYPE,
            FrameFilter::Ethertype,
        )?,
        // Any random number will do as the token, so use the generator of DHCP transaction ids.
        token: crate::dhcp::random_u32().to_be_bytes(),
        returned_frames: RefCell::default(),
        interrupt,
    };

    let looping_outlet = probe
        .run_loop_probe_rounds()
        .or_else(|| probe.find_loop_hidden_by_storm(&taps, expects_storm));

    // Closing a packet socket is slow, so hand all of them to the background together.
    taps.push(probe.socket);
    close_sockets_in_background(taps);
    looping_outlet
}

/// Opens sockets that capture other hosts' broadcasts, on the links with the highest indexes: the
/// newest links are the most likely to have closed a loop. Returns `None` if `outlets` is empty, or
/// a socket cannot be opened.
fn open_broadcast_capture_sockets(outlets: &[Outlet<'_>]) -> Option<Vec<OwnedFd>> {
    const MAX_TAPS: usize = 4;

    let links = BTreeSet::from_iter(outlets.iter().map(|outlet| outlet.link.index));
    if links.is_empty() {
        return None;
    }

    let open_tap = |link: &u32| {
        open_filtered_packet_socket(*link, EXPERIMENTAL_ETHERTYPE, FrameFilter::OtherMulticast)
    };
    links.iter().rev().take(MAX_TAPS).map(open_tap).collect()
}

/// Identifies one frame of a `LoopProbe`. In the frame, this id follows the probe's random token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FrameId {
    round: u8,
    outlet_index: u16,
}

impl FrameId {
    fn to_bytes(self) -> [u8; 3] {
        let [high, low] = self.outlet_index.to_be_bytes();
        [self.round, high, low]
    }

    fn from_bytes([round, high, low]: [u8; 3]) -> Self {
        Self { round, outlet_index: u16::from_be_bytes([high, low]) }
    }
}

/// One check for a layer 2 loop, which sends broadcasts from each outlet and watches for their
/// return. The methods that find a loop return the looping outlet.
struct LoopProbe<'a> {
    outlets: &'a [Outlet<'a>],
    socket: OwnedFd,
    /// Random bytes that identify this probe's frames.
    token: [u8; 4],
    /// The frames that have come back on the link that sent them.
    returned_frames: RefCell<BTreeSet<FrameId>>,
    interrupt: &'a Interrupt,
}

impl LoopProbe<'_> {
    /// Sends a few rounds of broadcasts, and returns the first outlet whose frame comes back twice.
    fn run_loop_probe_rounds(&self) -> Option<OutletIndex> {
        for (round, timeout) in (0..).zip(PROBE_ROUND_TIMEOUTS) {
            let has_sent_all = self.send_broadcasts(round);
            if has_sent_all
                && let Some(outlet_index) = self.wait_for_probe_frame_to_return_twice(timeout)
            {
                return Some(outlet_index);
            }
        }
        None
    }

    /// Sends one broadcast from each outlet. Stops and returns `false` at a link that has no MAC.
    fn send_broadcasts(&self, round: u8) -> bool {
        for (outlet_index, outlet) in (0..=u16::MAX).zip(self.outlets) {
            let Some(Mac(source_mac)) = outlet.link.mac else {
                return false;
            };
            let frame = self.build_frame(source_mac, FrameId { round, outlet_index });
            outlet.send_frame(&self.socket, frame);
        }
        true
    }

    fn build_frame(&self, source_mac: [u8; 6], id: FrameId) -> Vec<u8> {
        let mut frame = BROADCAST_MAC.to_vec();
        frame.extend(source_mac);
        frame.extend(EXPERIMENTAL_ETHERTYPE.to_be_bytes());
        frame.extend(self.token);
        frame.extend(id.to_bytes());
        frame.resize(MIN_FRAME_BYTES, 0);
        frame
    }

    fn parse_frame_id(&self, frame: &[u8]) -> Option<FrameId> {
        // Search for the token instead of reading it at a fixed offset, because the frame may come
        // back with or without a VLAN tag.
        let token_offset = frame.windows(self.token.len()).position(|bytes| bytes == self.token)?;
        let after_token = &frame[token_offset + self.token.len()..];
        Some(FrameId::from_bytes(*after_token.first_chunk()?))
    }

    fn wait_for_probe_frame_to_return_twice(&self, timeout: Duration) -> Option<OutletIndex> {
        wait_for_matching_frame(&self.socket, timeout, self.interrupt, |frame, link| {
            self.record_returned_probe_and_detect_loop(frame, link)
        })
    }

    /// Records a probe frame that has come back on the link that sent it. A second return of the
    /// same frame means a loop.
    fn record_returned_probe_and_detect_loop(
        &self,
        frame: &[u8],
        link: LinkIndex,
    ) -> Option<OutletIndex> {
        let id = self.parse_frame_id(frame)?;
        let outlet_index = OutletIndex::from(id.outlet_index);
        // The socket receives on all links, so it also sees the broadcast spread to other links.
        // That is no sign of a loop.
        if self.outlets.get(outlet_index)?.link.index as LinkIndex != link {
            return None;
        }

        let is_first_return = self.returned_frames.borrow_mut().insert(id);
        (!is_first_return).then_some(outlet_index)
    }

    /// Looks for a loop whose broadcast storm has delayed or dropped the probe's frames.
    fn find_loop_hidden_by_storm(
        &self,
        taps: &[OwnedFd],
        expects_storm: bool,
    ) -> Option<OutletIndex> {
        // Some probe frame has come back once, so probes do get through. Wait a while longer for a
        // second return, and do not judge by the other traffic.
        let has_any_frame_returned = !self.returned_frames.borrow().is_empty();
        if has_any_frame_returned {
            return self.wait_for_probe_frame_to_return_twice(LATE_PROBE_TIMEOUT);
        }

        // On a busy segment, the frames may still be in the queues.
        let may_be_delayed = expects_storm && taps.iter().any(drain_frames_and_detect_storm);
        if may_be_delayed
            && let Some(outlet_index) =
                self.wait_for_probe_frame_to_return_twice(LATE_PROBE_TIMEOUT)
        {
            return Some(outlet_index);
        }

        // As a last resort, judge by other hosts' broadcasts. The result is the first outlet on the
        // stormy link.
        let storm_link = taps.iter().find_map(sniff_for_link_with_broadcast_storm)?;
        self.outlets.iter().position(|outlet| outlet.link.index as LinkIndex == storm_link)
    }
}

/// Consumes up to `STORM_THRESHOLD_FRAMES` queued frames, and returns whether there were that many.
fn drain_frames_and_detect_storm(tap: &OwnedFd) -> bool {
    (0..STORM_THRESHOLD_FRAMES).all(|_| nix::unistd::read(tap, &mut [0]).is_ok())
}

/// Returns the link of the capture socket `tap` if the same broadcast has passed that link in both
/// directions. This reveals a broadcast storm even if its full queues drop the probes.
fn sniff_for_link_with_broadcast_storm(tap: &OwnedFd) -> Option<LinkIndex> {
    const MAX_SNIFFED_FRAMES: usize = 1000;

    let mut was_outgoing_by_frame = BTreeMap::new();
    for _ in 0..MAX_SNIFFED_FRAMES {
        let mut frame = [0; CAPTURE_BYTES];
        // The tap does not block, so the search ends with `None` when its queue is empty.
        let (_, link_address) = recvfrom::<LinkAddr>(tap.as_raw_fd(), &mut frame).ok()?;
        let link_address = link_address?;

        // Compare frames without their VLAN tag, which only an outgoing frame may still have.
        let is_outgoing = link_address.pkttype() == libc::PACKET_OUTGOING;
        if let Some(was_outgoing) =
            was_outgoing_by_frame.insert(strip_vlan_tag(&frame), is_outgoing)
            && was_outgoing != is_outgoing
        {
            return Some(link_address.ifindex());
        }
    }
    None
}

/// Returns the first `MIN_FRAME_BYTES` of the frame as it would be without a VLAN tag.
fn strip_vlan_tag(frame: &[u8; CAPTURE_BYTES]) -> Vec<u8> {
    let mut untagged = frame.to_vec();
    let ethertype = u16::from_be_bytes([frame[MACS_BYTES], frame[MACS_BYTES + 1]]);
    if VlanProtocol::from_ethertype(ethertype).is_some() {
        untagged.drain(MACS_BYTES..MACS_BYTES + VLAN_TAG_BYTES);
    }
    untagged.truncate(MIN_FRAME_BYTES);
    untagged
}

/// Sends an ARP probe for each address in `probes`, which must all use the same link, and returns
/// whether any gets a reply. Returns `None` if there are no probes, the link has no MAC, or the
/// socket cannot be opened.
///
/// `peer_host_ip` marks the address in `probes` that belongs to the machine at the link's other end.
/// Its probe goes to a MAC that bridges do not forward, so it reaches only that machine. Linux
/// there replies by default for any of its addresses.
pub fn probe_for_arp_reply(
    probes: &[(Outlet<'_>, Ipv4Addr)],
    peer_host_ip: Option<Ipv4Addr>,
    interrupt: &Interrupt,
) -> Option<bool> {
    let (first_outlet, _) = probes.first()?;
    let link = first_outlet.link;
    let source_mac = link.mac?;
    let socket =
        open_filtered_packet_socket(link.index, libc::ETH_P_ARP as u16, FrameFilter::Ethertype)?;

    let match_reply = |frame: &[u8], _| {
        parse_reply_sender(frame).filter(|(sender, _)| probes.iter().any(|(_, ip)| sender == ip))
    };

    let has_reply = PROBE_ROUND_TIMEOUTS.into_iter().any(|timeout| {
        for (outlet, ip) in probes {
            // An ARP probe has the sender address `0.0.0.0`, so it updates no host's ARP cache.
            let mut frame = build_arp_request(source_mac, *ip, Ipv4Addr::UNSPECIFIED);
            if peer_host_ip == Some(*ip) {
                frame[..6].copy_from_slice(&NEAREST_BRIDGE_GROUP_MAC);
            }
            outlet.send_frame(&socket, frame);
        }
        wait_for_matching_frame(&socket, timeout * 2, interrupt, match_reply).is_some()
    });

    close_sockets_in_background(vec![socket]);
    Some(has_reply)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FrameFilter {
    /// The socket receives only frames of the given EtherType, with or without a VLAN tag.
    Ethertype,
    /// The socket receives only broadcasts and multicasts, except those of the given EtherType.
    OtherMulticast,
}

/// Opens a packet socket that receives those frames of `link` that `frame_filter` selects. The
/// socket uses `ETH_P_ALL`, because only then does it see a port's frames before the bridge
/// consumes them.
fn open_filtered_packet_socket(
    link: u32,
    ethertype: u16,
    frame_filter: FrameFilter,
) -> Option<OwnedFd> {
    // A filter returns how many bytes of the frame to keep.
    const ACCEPT: u32 = CAPTURE_BYTES as u32;
    const DROP: u32 = 0;
    const UNTAGGED_ETHERTYPE_OFFSET: u32 = MACS_BYTES as u32;
    const TAGGED_ETHERTYPE_OFFSET: u32 = (MACS_BYTES + VLAN_TAG_BYTES) as u32;

    let (ethertype_verdict, other_multicast_verdict) = match frame_filter {
        FrameFilter::Ethertype => (ACCEPT, DROP),
        FrameFilter::OtherMulticast => (DROP, ACCEPT),
    };
    let mut filter = [
        // Compare the EtherType of an untagged frame, and then that of a tagged frame. A jump's
        // last two arguments say how many instructions to skip if its test is true, and if it is
        // false.
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, UNTAGGED_ETHERTYPE_OFFSET, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 2, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, TAGGED_ETHERTYPE_OFFSET, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 0, 1),
        bpf_instruction(BPF_RET, ethertype_verdict, 0, 0),
        // For other EtherTypes, test the multicast bit of the destination MAC.
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, 1, 0, 1),
        bpf_instruction(BPF_RET, other_multicast_verdict, 0, 0),
        bpf_instruction(BPF_RET, DROP, 0, 0),
    ];
    open_packet_socket(link, ETH_P_ALL, Some(&mut filter)).ok()
}

/// Waits for the first frame for which `matcher` returns a value. `matcher` also gets the index of
/// the frame's link.
fn wait_for_matching_frame<T>(
    socket: &OwnedFd,
    timeout: Duration,
    interrupt: &Interrupt,
    matcher: impl Fn(&[u8], LinkIndex) -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    let mut frame = [0; CAPTURE_BYTES];
    while Instant::now() < deadline && interrupt.fail_if_interrupted().is_ok() {
        match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) {
            Ok((length, Some(source)))
                if let Some(matched) = matcher(&frame[..length], source.ifindex()) =>
            {
                return Some(matched);
            }
            Ok(_) => {}
            // The socket does not block, so a failed read normally means that no frame is waiting
            // yet.
            Err(_) => interrupt.wait_any_readable(&[socket.as_fd()], Some(deadline)).ok()?,
        }
    }
    None
}
