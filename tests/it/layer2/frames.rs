//! Sends frames from every station, and compares their arrivals with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSliceMut;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType,
    recvmsg, sendto, socket,
};

use super::model::{Layer2Model, Station};
use super::packets::{ALL_NODES_MAC, GROUP_MAC, TestPacket};
use super::step::PortName;
use super::{BrokenRule, HostKind};
use crate::links::traffic::{BROADCAST_MAC, Mac};
use crate::support::Namespaces;

/// netpipe only warns about the MTU of machines behind a NIC, so they keep to a size that fits all tunnels.
const LAN_MTU: usize = 1300;

/// A frame is sent again after this time, because a link that has just come up may lose it.
const RESEND_MS: u16 = 300;

/// Numbers frames and MACs, so that neither a late frame nor a switch's memory outlasts a step.
static SERIAL: AtomicU32 = AtomicU32::new(0);

/// Ends each frame, after its number.
const MARK: &[u8] = b"layer2";

/// A packet socket that sees all frames of a namespace, and sends on its `eth1`.
pub struct FrameTap {
    socket: OwnedFd,
    link: Option<LinkAddr>,
}

impl FrameTap {
    #[expect(unsafe_code, reason = "nix does not have this option")]
    pub fn open(place: &Namespaces) -> Self {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let open = || socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll);
        let socket = place.run(open).unwrap();
        // The kernel takes a tag out of its frame, and reports it only in this way: packet(7).
        let (fd, on) = (socket.as_raw_fd(), std::ptr::from_ref(&1_i32).cast());
        // SAFETY: `on` points to a constant of four bytes.
        let status = unsafe { libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_AUXDATA, on, 4) };
        Errno::result(status).unwrap();
        Self { socket, link: None }
    }

    /// Looks for `eth1`, which may be new, and returns its IPv4 addresses.
    pub fn refresh_link_and_list_ips(&mut self, place: &Namespaces) -> Vec<String> {
        let all = place.run(|| Vec::from_iter(nix::ifaddrs::getifaddrs().unwrap()));
        let own = all.into_iter().filter(|it| it.interface_name == "eth1");
        let own = Vec::from_iter(own.filter_map(|it| it.address));
        self.link = own.iter().find_map(|it| it.as_link_addr()).copied();
        let ipv4 = own.iter().filter_map(|it| it.as_sockaddr_in());
        ipv4.map(|it| it.ip().to_string()).collect()
    }

    #[expect(unsafe_code, reason = "nix does not have this request")]
    fn mtu(&self) -> usize {
        let mut request = libc::ifreq {
            ifr_name: [0; libc::IFNAMSIZ],
            ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_mtu: 0 },
        };
        request.ifr_name[..4].copy_from_slice(&b"eth1".map(|byte| byte as libc::c_char));
        // SAFETY: the request has the type that netdevice(7) names, and its MTU is initialised.
        unsafe {
            let status =
                libc::ioctl(self.socket.as_raw_fd(), libc::SIOCGIFMTU as _, &raw mut request);
            Errno::result(status).unwrap();
            request.ifr_ifru.ifru_mtu as usize
        }
    }

    /// The number and the tag of the next marked frame that has arrived.
    fn read(&self) -> Option<(u32, Option<u16>)> {
        let (mut frame, mut control) = ([0; 2048], nix::cmsg_space!(libc::tpacket_auxdata));
        loop {
            let (fd, mut parts) = (self.socket.as_raw_fd(), [IoSliceMut::new(&mut frame)]);
            let got =
                match recvmsg::<LinkAddr>(fd, &mut parts, Some(&mut control), MsgFlags::empty()) {
                    Err(Errno::EAGAIN) => return None,
                    got => got.unwrap(),
                };
            let Some(ControlMessageOwned::Unknown(data)) = got.cmsgs().unwrap().next() else {
                panic!("no PACKET_AUXDATA");
            };
            let tci = &data.data_bytes[std::mem::offset_of!(libc::tpacket_auxdata, tp_vlan_tci)..];
            let tag = u16::from_ne_bytes([tci[0], tci[1]]);
            let size = got.bytes;
            if let Some(rest) = frame[..size].strip_suffix(MARK) {
                let number = u32::from_be_bytes(*rest.last_chunk().unwrap());
                return Some((number, (tag != 0).then_some(tag)));
            }
        }
    }
}

pub type FrameTaps = BTreeMap<(usize, PortName), FrameTap>;

struct FrameSweep<'a> {
    taps: &'a FrameTaps,
    reach: &'a BTreeMap<Station, BTreeSet<Station>>,
    patience: Duration,
    macs: BTreeMap<Station, Mac>,
    /// The sender of each frame, and the stations that received it.
    sent: BTreeMap<u32, (Station, BTreeSet<Station>)>,
}

/// Waits only for frames that must arrive. All taps are read meanwhile, so a busy machine may hide a
/// stray frame, but cannot cause a failure.
pub fn verify_frame_delivery(
    taps: &FrameTaps,
    model: &Layer2Model,
    kind: HostKind,
    patience: Duration,
) -> Result<(), BrokenRule> {
    let reach = &model.expected_broadcast_receivers();
    let with_mac = |station: &Station| {
        let [a, b, c, d] = SERIAL.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        (*station, [2, 0, a, b, c, d])
    };
    let (macs, sent) = (reach.keys().map(with_mac).collect(), BTreeMap::new());
    let mut sweep = FrameSweep { taps, reach, patience, macs, sent };
    sweep.collect(0)?;
    for (from, all) in reach {
        sweep.deliver("a broadcast is lost", *from, BROADCAST_MAC, TestPacket::Whole(64), all)?;
        if kind == HostKind::WithDocker {
            sweep.send(*from, ALL_NODES_MAC, TestPacket::Query6);
            sweep.deliver("a multicast is lost", *from, GROUP_MAC, TestPacket::Multicast6, all)?;
        }
    }
    let mtu = |station: &Station| match station.port {
        PortName::Nic => LAN_MTU,
        port => {
            // On a bridge without VLANs, netpipe has no reason to leave room for a tag.
            let is_own_tag = station.tag.is_some() && !model.0[station.host].filtering;
            taps[&(station.host, port)].mtu() - if is_own_tag { 4 } else { 0 }
        }
    };
    for (from, all) in reach {
        for to in all.iter().filter(|to| reach[to].contains(from)) {
            // The smaller MTU, as TCP would negotiate it.
            let (size, mac) = (mtu(from).min(mtu(to)), sweep.macs[to]);
            sweep.deliver(
                "a full-sized packet is lost",
                *from,
                mac,
                TestPacket::Whole(size),
                &[*to].into(),
            )?;
            if kind == HostKind::WithDocker {
                for packet in [TestPacket::Fragments4, TestPacket::Fragments6] {
                    sweep.deliver("a large datagram is lost", *from, mac, packet, &[*to].into())?;
                }
            }
        }
    }
    sweep.collect(0).map(drop)
}

impl FrameSweep<'_> {
    fn deliver(
        &mut self,
        rule: &'static str,
        from: Station,
        to: Mac,
        packet: TestPacket,
        receivers: &BTreeSet<Station>,
    ) -> Result<(), BrokenRule> {
        let end = Instant::now() + self.patience;
        let first = self.send(from, to, packet);
        loop {
            let lacks =
                |it: &&Station| !self.sent.range(first..).any(|(_, (_, got))| got.contains(it));
            let Some(missed) = receivers.iter().find(lacks) else {
                return Ok(());
            };
            if Instant::now() > end {
                return Err((rule, format!("{packet:?} from {from} to {missed}")));
            }
            if !self.collect(RESEND_MS)? {
                self.send(from, to, packet);
            }
        }
    }

    fn send(&mut self, from: Station, to: Mac, packet: TestPacket) -> u32 {
        let number = SERIAL.fetch_add(1, Ordering::Relaxed);
        let mut frame = [to, self.macs[&from]].concat();
        let types = from.tag.into_iter().flat_map(|tag| [0x8100, tag]);
        frame.extend(types.chain([packet.ether_type()]).flat_map(u16::to_be_bytes));
        let tap = &self.taps[&(from.host, from.port)];
        for part in packet.build(number, &[&number.to_be_bytes(), MARK].concat()) {
            // An error is one more way to lose the frame.
            let _ = sendto(
                tap.socket.as_raw_fd(),
                &[&frame[..], &part].concat(),
                &tap.link.unwrap(),
                MsgFlags::empty(),
            );
        }
        self.sent.insert(number, (from, BTreeSet::new()));
        number
    }

    /// Checks the frames that have arrived. Returns whether there were any within that time.
    fn collect(&mut self, milliseconds: u16) -> Result<bool, BrokenRule> {
        let sockets = self.taps.values().map(|tap| tap.socket.as_fd());
        let mut polled = Vec::from_iter(sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let ready = poll(&mut polled, milliseconds).unwrap();
        let taps = self.taps.iter().zip(polled);
        for ((&(host, port), tap), _) in taps.filter(|(_, fd)| fd.any() == Some(true)) {
            while let Some((number, tag)) = tap.read() {
                let Some((from, got)) = self.sent.get_mut(&number) else {
                    continue;
                };
                let to = Station { host, port, tag };
                let rule = match (self.reach[from].contains(&to), got.insert(to)) {
                    (false, _) => "a frame arrives where it must not",
                    (true, false) => "a frame arrives twice",
                    (true, true) => continue,
                };
                return Err((rule, format!("from {from} at {to}")));
            }
        }
        Ok(ready > 0)
    }
}
