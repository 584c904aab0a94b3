//! Tests a layer 2 segment by sending frames from its bridge ports: checks for broadcast loops, and
//! whether any host replies to ARP. An outlet is a link and VLAN tag on which a probe is sent, and
//! a tap is a socket that watches a link's other broadcasts.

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

/// The link on which a probe frame is sent, and the frame's VLAN tag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ProbeLinkAndVlanTag<'a> {
    pub link: &'a Link,
    pub tag: Option<VlanId>,
    pub protocol: VlanProtocol,
}

impl ProbeLinkAndVlanTag<'_> {
    fn send_frame(&self, socket: &OwnedFd, mut frame: Vec<u8>) {
        if let Some(id) = self.tag {
            let tag = [
                self.protocol.ethertype().to_be_bytes(),
                id.get().to_be_bytes(),
            ]
            .concat();
            frame.splice(MACS_BYTES..MACS_BYTES, tag);
        }
        // Treat a frame that cannot be sent as lost.
        let _ = send_raw_ethernet_frame(socket, self.link.index, &frame);
    }
}

/// Checks for a layer 2 loop by sending a broadcast from each of `outlets` (a link and VLAN tag).
/// Returns the index of an outlet whose frame comes back twice, or whose link is in a broadcast
/// storm. One return is not a loop, because two VLANs may be bridged somewhere. `expects_storm`
/// allows a longer wait on a busy segment. Returns `None` if no loop is found or the sockets cannot
/// be opened.
pub fn probe_for_broadcast_loop(
    outlets: &[ProbeLinkAndVlanTag<'_>],
    expects_storm: bool,
    interrupt: &Interrupt,
) -> Option<usize> {
    let mut taps = open_storm_taps(outlets)?;
    let probe = LoopProbe {
        outlets,
        // Link 0 receives on every link.
        socket: open_filtered_packet_socket(0, EXPERIMENTAL_ETHERTYPE, FrameFilter::Ethertype)?,
        token: crate::dhcp::random_xid().to_be_bytes(),
        seen: RefCell::default(),
        interrupt,
    };

    let looping_outlet = probe
        .run_rounds()
        .or_else(|| probe.find_loop_hidden_by_storm(&taps, expects_storm));

    taps.push(probe.socket);
    close_sockets_in_background(taps);
    looping_outlet
}

/// Opens sockets that watch the four links with the highest indexes for a storm: the newest links
/// are the most likely to have closed a loop. Returns `None` if there are no outlets, or a socket
/// cannot be opened.
fn open_storm_taps(outlets: &[ProbeLinkAndVlanTag<'_>]) -> Option<Vec<OwnedFd>> {
    let links = BTreeSet::from_iter(outlets.iter().map(|outlet| outlet.link.index));
    if links.is_empty() {
        return None;
    }

    let open_tap = |link: &u32| {
        open_filtered_packet_socket(*link, EXPERIMENTAL_ETHERTYPE, FrameFilter::OtherMulticast)
    };
    links.iter().rev().take(4).map(open_tap).collect()
}

/// The state of one check for a layer 2 loop, which sends broadcasts from each outlet (a link and
/// VLAN tag) and watches for their return. Each frame carries `token`, its round number and its
/// outlet's index. The methods that find a loop return that index.
struct LoopProbe<'a> {
    outlets: &'a [ProbeLinkAndVlanTag<'a>],
    socket: OwnedFd,
    /// Random bytes that identify this probe's frames.
    token: [u8; 4],
    /// The probe frames that have come back on the link that sent them, each as its round number
    /// and its index in `outlets`.
    seen: RefCell<BTreeSet<(u8, usize)>>,
    interrupt: &'a Interrupt,
}

impl LoopProbe<'_> {
    fn run_rounds(&self) -> Option<usize> {
        (0..)
            .zip(PROBE_ROUND_TIMEOUTS)
            .find_map(|(round, timeout)| {
                self.send_broadcasts(round)?;
                self.wait_for_loop(timeout)
            })
    }

    /// Sends one probe broadcast on each link and VLAN in `outlets`. Stops and returns `None` at a
    /// link that has no MAC.
    fn send_broadcasts(&self, round: u8) -> Option<()> {
        for (outlet_index, outlet) in (0..=u16::MAX).zip(self.outlets) {
            let source_mac = outlet.link.mac?.0;
            let ethertype = EXPERIMENTAL_ETHERTYPE.to_be_bytes();
            let mut frame = [
                &[0xff; 6][..],
                &source_mac,
                &ethertype,
                &self.token,
                &[round],
            ]
            .concat();
            frame.extend(outlet_index.to_be_bytes());
            frame.resize(MIN_FRAME_BYTES, 0);
            outlet.send_frame(&self.socket, frame);
        }
        Some(())
    }

    fn wait_for_loop(&self, timeout: Duration) -> Option<usize> {
        wait_for_matching_frame(&self.socket, timeout, self.interrupt, |frame, link| {
            self.record_frame(frame, link)
        })
    }

    /// Records a probe frame that has come back on the link that sent it. A second return of the
    /// same frame means a loop, and the result is then the sender's index in `outlets`.
    fn record_frame(&self, frame: &[u8], link: usize) -> Option<usize> {
        let token_offset = frame
            .windows(self.token.len())
            .position(|bytes| bytes == self.token)?;
        let [round, high, low] = *frame[token_offset + self.token.len()..].first_chunk()?;
        let outlet_index = usize::from(u16::from_be_bytes([high, low]));
        if self.outlets.get(outlet_index)?.link.index as usize != link {
            return None;
        }

        let is_first_sighting = self.seen.borrow_mut().insert((round, outlet_index));
        (!is_first_sighting).then_some(outlet_index)
    }

    /// Looks for a loop whose broadcast storm has delayed or dropped the probe's frames.
    fn find_loop_hidden_by_storm(&self, taps: &[OwnedFd], expects_storm: bool) -> Option<usize> {
        let is_busy =
            |tap| (0..STORM_THRESHOLD_FRAMES).all(|_| nix::unistd::read(tap, &mut [0]).is_ok());
        let was_seen = !self.seen.borrow().is_empty();
        let should_wait = was_seen || (expects_storm && taps.iter().any(is_busy));
        let late_outlet = if should_wait {
            self.wait_for_loop(LATE_PROBE_TIMEOUT)
        } else {
            None
        };

        // A storm counts as a loop only if none of the probe's frames returned during the rounds.
        let storm_link = taps.iter().find_map(sniff_for_link_with_broadcast_storm);
        if was_seen || late_outlet.is_some() {
            return late_outlet;
        }
        self.outlets
            .iter()
            .position(|outlet| Some(outlet.link.index as usize) == storm_link)
    }
}

/// Returns the index of a link on which the same broadcast has passed in both directions. This
/// reveals a storm even if its full queues drop the probes.
fn sniff_for_link_with_broadcast_storm(tap: &OwnedFd) -> Option<usize> {
    let mut seen = BTreeMap::new();
    let mut frame = [0; 64];
    for _ in 0..1000 {
        frame.fill(0);
        let (_, link_address) = recvfrom::<LinkAddr>(tap.as_raw_fd(), &mut frame).ok()?;
        let link_address = link_address?;

        // Compare frames without their VLAN tag, which only an outgoing frame may still have.
        let ethertype = u16::from_be_bytes([frame[MACS_BYTES], frame[MACS_BYTES + 1]]);
        let tag_bytes = VlanProtocol::from_ethertype(ethertype).map_or(0, |_| VLAN_TAG_BYTES);
        let untagged = [
            &frame[..MACS_BYTES],
            &frame[MACS_BYTES + tag_bytes..MIN_FRAME_BYTES + tag_bytes],
        ]
        .concat();

        let is_outgoing = link_address.pkttype() == libc::PACKET_OUTGOING;
        let was_outgoing = seen.insert(untagged, is_outgoing);
        if was_outgoing == Some(!is_outgoing) {
            return Some(link_address.ifindex());
        }
    }
    None
}

/// Sends an ARP probe for each address in `probes`, which must all use the same link, and returns
/// whether any gets a reply. The probe for `host` goes to a MAC that bridges do not forward, so it
/// reaches only the directly connected machine. Linux there replies by default for any of its
/// addresses. Returns `None` if there are no probes, the link has no MAC, or the socket cannot be
/// opened.
pub fn probe_for_arp_reply(
    probes: &[(ProbeLinkAndVlanTag<'_>, Ipv4Addr)],
    host: Option<Ipv4Addr>,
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
            let mut frame = build_arp_request(source_mac, *ip, Ipv4Addr::UNSPECIFIED);
            if host == Some(*ip) {
                frame[..6].copy_from_slice(&NEAREST_BRIDGE_GROUP_MAC);
            }
            outlet.send_frame(&socket, frame);
        }
        wait_for_matching_frame(&socket, timeout * 2, interrupt, match_reply).is_some()
    });

    close_sockets_in_background(vec![socket]);
    Some(has_reply)
}

/// The frames that a packet socket receives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FrameFilter {
    /// The socket receives only frames of the given EtherType, with or without a VLAN tag.
    Ethertype,
    /// The socket receives only broadcasts and multicasts, except those of the given EtherType.
    OtherMulticast,
}

/// Opens a packet socket with a BPF filter. Depending on `frames`, it receives either the frames of
/// `ethertype`, or the broadcasts and multicasts of other types. Link 0 means every link. The
/// socket uses `ETH_P_ALL`, because only then does it see a port's frames before the bridge
/// consumes them.
fn open_filtered_packet_socket(link: u32, ethertype: u16, frames: FrameFilter) -> Option<OwnedFd> {
    let wants_ethertype = frames == FrameFilter::Ethertype;
    let capture_length = |is_accepted| if is_accepted { 64 } else { 0 };
    let mut filter = [
        // Compare the EtherType of an untagged frame, and then that of a tagged frame.
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 12, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 2, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 16, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 0, 1),
        bpf_instruction(BPF_RET, capture_length(wants_ethertype), 0, 0),
        // For other EtherTypes, test the multicast bit of the destination MAC.
        bpf_instruction(BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JSET, 1, 0, 1),
        bpf_instruction(BPF_RET, capture_length(!wants_ethertype), 0, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),
    ];
    open_packet_socket(link, ETH_P_ALL, Some(&mut filter)).ok()
}

/// Waits for the first frame for which `matcher` returns a value. `matcher` also gets the index of
/// the frame's link.
fn wait_for_matching_frame<T>(
    socket: &OwnedFd,
    timeout: Duration,
    interrupt: &Interrupt,
    matcher: impl Fn(&[u8], usize) -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    let mut frame = [0; 64];
    while Instant::now() < deadline && interrupt.fail_if_interrupted().is_ok() {
        match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) {
            Ok((length, Some(source)))
                if let Some(matched) = matcher(&frame[..length], source.ifindex()) =>
            {
                return Some(matched);
            }
            Ok(_) => {}
            Err(_) => interrupt
                .wait_any_readable(&[socket.as_fd()], Some(deadline))
                .ok()?,
        }
    }
    None
}
