//! Tests a layer 2 segment by sending frames from one of its bridge ports: checks for broadcast
//! loops, and whether any host replies to ARP.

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

/// The multicast MAC that no bridge forwards, so the frame is received by the port at the other end
/// of the link (IEEE 802.1Q, table 8-1).
const NEAREST_BRIDGE_GROUP_MAC: [u8; 6] = [1, 0x80, 0xc2, 0, 0, 0x0e];

/// The link on which a probe frame is sent, and the frame's VLAN tag.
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
        // Treat a frame that cannot be sent as lost.
        let _ = send_raw_ethernet_frame(socket, self.link.index, &frame);
    }
}

/// Checks for a layer 2 loop. Sends a broadcast from each of `outlets`, and returns the index of
/// the first outlet whose link sees its frame two more times. Seeing the frame once is not a loop,
/// because two VLANs may be bridged somewhere. `expects_storm` allows a longer wait on a busy
/// segment.
pub fn probe_for_broadcast_loop(
    outlets: &[ProbeLinkAndVlanTag<'_>],
    expects_storm: bool,
    interrupt: &Interrupt,
) -> Option<usize> {
    // Watch the four newest links for a storm: they are the most likely to have closed a loop.
    let links = BTreeSet::from_iter(outlets.iter().map(|outlet| outlet.link.index));
    let mut taps = links
        .iter()
        .rev()
        .take(4)
        .map(|link| {
            open_filtered_packet_socket(*link, EXPERIMENTAL_ETHERTYPE, FrameFilter::OtherMulticast)
        })
        .collect::<Option<Vec<_>>>()
        .filter(|taps| !taps.is_empty())?;
    let socket = open_filtered_packet_socket(0, EXPERIMENTAL_ETHERTYPE, FrameFilter::Ethertype)?;

    let token = crate::dhcp::random_xid().to_be_bytes();
    let seen = RefCell::new(BTreeSet::new());
    let detect_loop = |frame: &[u8], link: usize| {
        let token_offset = frame.windows(4).position(|bytes| bytes == token)?;
        let [round, high, low] = *frame[token_offset + 4..].first_chunk()?;
        let outlet_index = usize::from(u16::from_be_bytes([high, low]));
        let is_on_own_link = outlets.get(outlet_index)?.link.index as usize == link;
        let is_repeated = is_on_own_link && !seen.borrow_mut().insert((round, outlet_index));
        is_repeated.then_some(outlet_index)
    };

    let looping_outlet = (0..)
        .zip(PROBE_ROUND_TIMEOUTS)
        .find_map(|(round, timeout)| {
            for (outlet_index, outlet) in (0..=u16::MAX).zip(outlets) {
                let source_mac = outlet.link.mac?.0;
                let ethertype = EXPERIMENTAL_ETHERTYPE.to_be_bytes();
                let mut frame =
                    [&[0xff; 6][..], &source_mac, &ethertype, &token, &[round]].concat();
                frame.extend(outlet_index.to_be_bytes());
                frame.resize(60, 0);
                outlet.send_frame(&socket, frame);
            }
            wait_for_matching_frame(&socket, timeout, interrupt, detect_loop)
        });

    let looping_outlet = looping_outlet.or_else(|| {
        let is_busy =
            |tap| (0..STORM_THRESHOLD_FRAMES).all(|_| nix::unistd::read(tap, &mut [0]).is_ok());
        let was_seen = !seen.borrow().is_empty();
        let should_wait = was_seen || (expects_storm && taps.iter().any(is_busy));
        let late_outlet = if should_wait {
            wait_for_matching_frame(&socket, LATE_PROBE_TIMEOUT, interrupt, detect_loop)
        } else {
            None
        };

        let storm_link = taps
            .iter()
            .find_map(sniff_for_link_with_broadcast_storm)
            .filter(|_| !was_seen);
        let is_on_link =
            |outlet: &ProbeLinkAndVlanTag<'_>| Some(outlet.link.index as usize) == storm_link;
        late_outlet.or(outlets.iter().position(is_on_link))
    });

    taps.push(socket);
    close_sockets_in_background(taps);
    looping_outlet
}

/// Returns the index of a link on which the same broadcast has passed in both directions. This
/// reveals a storm even if its full queues drop the probes.
fn sniff_for_link_with_broadcast_storm(tap: &OwnedFd) -> Option<usize> {
    let mut seen = BTreeMap::new();
    let mut frame = [0; 64];
    for _ in 0..1000 {
        frame.fill(0);
        let link_address = recvfrom::<LinkAddr>(tap.as_raw_fd(), &mut frame).ok()?.1?;

        // Compare frames without their VLAN tag, which only an outgoing frame may still have.
        let tag_bytes = VlanProtocol::from_ethertype(u16::from_be_bytes([frame[12], frame[13]]))
            .map_or(0, |_| 4);
        let is_outgoing = link_address.pkttype() == libc::PACKET_OUTGOING;
        let untagged = [&frame[..12], &frame[12 + tag_bytes..60 + tag_bytes]].concat();
        if seen.insert(untagged, is_outgoing) == Some(!is_outgoing) {
            return Some(link_address.ifindex());
        }
    }
    None
}

/// Returns whether any host replies to an ARP probe for one of the addresses, or `None` if no probe
/// could be sent. All `probes` must use the same link. The probe for `host` is sent only to the
/// port at the other end, where Linux replies for any of its addresses.
pub fn probe_for_arp_reply(
    probes: &[(ProbeLinkAndVlanTag<'_>, Ipv4Addr)],
    host: Option<Ipv4Addr>,
    interrupt: &Interrupt,
) -> Option<bool> {
    let link = probes.first()?.0.link;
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
    /// The frames of one EtherType, tagged or not.
    Ethertype,
    /// The broadcasts and multicasts of all other EtherTypes.
    OtherMulticast,
}

/// Opens a packet socket for the frames that `frames` selects relative to `ethertype`. Link 0 means
/// every link. The socket uses `ETH_P_ALL`, because only then does it see a port's frames before
/// the bridge consumes them.
fn open_filtered_packet_socket(link: u32, ethertype: u16, frames: FrameFilter) -> Option<OwnedFd> {
    let wants_ethertype = frames == FrameFilter::Ethertype;
    let capture_length = |is_accepted| if is_accepted { 64 } else { 0 };
    let mut filter = [
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 12, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 2, 0),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 16, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, ethertype.into(), 0, 1),
        bpf_instruction(BPF_RET, capture_length(wants_ethertype), 0, 0),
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
