//! The kernel's notifications about networking, for the agent: rtnetlink's multicast groups
//! (rtnetlink(7)) and the firewall's.

use std::collections::BTreeSet;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};

use crate::elsewhere;
use crate::firewall::LegacyWatch;
use crate::link::{self, Link};
use crate::netlink::NetlinkSocket;
use crate::netlink::attribute::{attribute, number};
use crate::netns::Netns;
use crate::socket::{self, op};

/// The length of `struct nlmsghdr`.
const HEADER: usize = 16;

/// The kernel's largest notification.
const DATAGRAM: usize = 32 << 10;

/// Room for the notifications of a bridge with a thousand ports that is deleted.
const BUFFER: usize = 4 << 20;

/// The most datagrams of one read, so that a flood does not hide other sources.
const BATCH: usize = 256;

/// Zebra, BIRD, Babel, BGP, IS-IS, OSPF, RIP and EIGRP (RTPROT_* in linux/rtnetlink.h).
const DAEMONS: [u8; 8] = [11, 12, 42, 186, 187, 188, 189, 192];

/// The port id of the socket by which the agent follows other hosts' containers. It is above all process
/// ids, and its changes are no news.
pub const FOLLOWER: u32 = 0x6e70_6661;

/// The same for the sockets that patch a table of nftables, of which several may be open in one namespace.
pub(super) const QUIET: Range<u32> = FOLLOWER..FOLLOWER + 64;

#[derive(Debug)]
pub enum Event {
    /// A link of the host is new or may have changed.
    Link(Box<Link>),
    LinkGone(Box<Link>),
    /// A link's state or VLANs as a bridge port have changed.
    Port(Box<Link>),
    /// An address, route, rule or tunnel peer of the host has changed.
    Routing,
    Forwarding,
    /// The host's link with this index has lost an address, which changes routing too.
    AddressGone(u32),
    /// Something has changed in the namespace that has this number on the host; with an index, only that link.
    Inside(i32, Option<u32>),
    NamespaceGone(i32),
    /// Notifications were dropped.
    Overflow,
}

pub(super) fn subscribed(protocol: isize, groups: &[u32]) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind(&SocketAddr::new(0, 0))?;
    let mut groups = groups.iter();
    groups.try_for_each(|group| socket.add_membership(*group))?;
    Ok(socket)
}

pub struct RouteEvents {
    socket: Socket,
    datagram: Vec<u8>,
    /// The number that the host's namespace has for itself, if some program has made one. Kernels
    /// before 2026 tag its own notifications with that (`do_one_broadcast` in net/netlink/af_netlink.c).
    own: Option<i32>,
}

fn own_number() -> io::Result<Option<i32>> {
    let here = Netns::here().map_err(io::Error::other)?;
    let number =
        NetlinkSocket::open().and_then(|mut it| elsewhere::number_of(&mut it, here.as_fd()));
    number.map_err(io::Error::other)
}

impl RouteEvents {
    pub fn subscribe() -> io::Result<Self> {
        let groups = [
            libc::RTNLGRP_LINK,
            libc::RTNLGRP_NEIGH,
            libc::RTNLGRP_TC,
            libc::RTNLGRP_NSID,
            libc::RTNLGRP_IPV4_IFADDR,
            libc::RTNLGRP_IPV6_IFADDR,
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV6_ROUTE,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
            libc::RTNLGRP_IPV4_NETCONF,
            libc::RTNLGRP_IPV6_NETCONF,
        ];
        let socket = subscribed(NETLINK_ROUTE, &groups)?;
        ignore_neighbours(&socket)?;
        // With the default size, a burst only costs a full pass.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER);
        let datagram = vec![0; DATAGRAM];
        let own = own_number()?;
        Ok(Self {
            socket,
            datagram,
            own,
        })
    }

    /// Adds the notifications of all namespaces that have a number here (NETLINK_LISTEN_ALL_NSID in
    /// netlink(7)). It needs CAP_NET_BROADCAST.
    pub fn include_other_namespaces(&self) -> io::Result<()> {
        listen_to_all(&self.socket)
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The notifications that have arrived; it does not wait.
    pub fn read(&mut self) -> io::Result<Vec<Event>> {
        let mut events = Vec::new();
        for _ in 0..BATCH {
            let (length, other) = match receive(&self.socket, &mut self.datagram) {
                Ok(received) => received,
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => continue,
                Err(Errno::ENOBUFS) => {
                    events.push(Event::Overflow);
                    continue;
                }
                Err(errno) => return Err(errno.into()),
            };
            if self.datagram[4..6] == libc::RTM_NEWNSID.to_ne_bytes() {
                // A failure leaves the question to the next namespace that gets a number.
                self.own = self.own.or_else(|| own_number().ok()?);
                continue;
            }
            events.extend(match other.filter(|it| !self.is_own(*it)) {
                // `nlmsg_pid`.
                Some(_) if self.datagram[12..HEADER] == FOLLOWER.to_ne_bytes() => None,
                Some(number) => Some(Event::Inside(number, link_of(&self.datagram[..length]))),
                None => of_host(&self.datagram[..length]),
            });
        }
        Ok(events)
    }

    /// Whether a namespace's number is that of the host itself.
    pub fn is_own(&self, number: i32) -> bool {
        Some(number) == self.own
    }
}

/// Takes a waiting datagram. Returns its length, and the number of the namespace that it is from, if that is
/// told.
fn receive(socket: &Socket, datagram: &mut [u8]) -> nix::Result<(usize, Option<i32>)> {
    let (mut parts, mut control) = ([IoSliceMut::new(datagram)], nix::cmsg_space!(i32));
    let flags = MsgFlags::MSG_DONTWAIT;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let other = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Unknown(message) => number(&message.data_bytes),
        _ => None,
    });
    Ok((received.bytes, other.map(u32::cast_signed)))
}

fn listen_to_all(socket: &Socket) -> io::Result<()> {
    let option = libc::NETLINK_LISTEN_ALL_NSID;
    Ok(socket::set(socket, libc::SOL_NETLINK, option, &1_i32)?)
}

/// The link that is new or changed, or that has a new address, route or setting.
fn link_of(datagram: &[u8]) -> Option<u32> {
    let body = datagram.get(HEADER..)?;
    number(match u16::from_ne_bytes([datagram[4], datagram[5]]) {
        libc::RTM_NEWLINK | libc::RTM_NEWADDR => body.get(4..8)?,
        // `rtm_type`: IPv6 names the loopback as the link of a route that leads nowhere.
        libc::RTM_NEWROUTE if *body.get(7)? > libc::RTN_MULTICAST => return None,
        libc::RTM_NEWROUTE => attribute(body.get(12..)?, libc::RTA_OIF)?,
        // NETCONFA_IFINDEX in linux/netconf.h.
        libc::RTM_NEWNETCONF => attribute(body.get(4..)?, 1)?,
        _ => return None,
    })
}

/// A notification has one message, or several about the same thing.
fn of_host(datagram: &[u8]) -> Option<Event> {
    let length = number(datagram.get(..4)?)? as usize;
    let body = datagram.get(HEADER..length)?;
    let link = || link::read(body).map(Box::new);
    match u16::from_ne_bytes([datagram[4], datagram[5]]) {
        libc::RTM_NEWLINK | libc::RTM_DELLINK if i32::from(*body.first()?) == libc::AF_BRIDGE => {
            link().map(Event::Port)
        }
        libc::RTM_NEWLINK => link().map(Event::Link),
        libc::RTM_DELLINK => link().map(Event::LinkGone),
        // NETNSA_NSID follows `struct rtgenmsg` (linux/net_namespace.h).
        libc::RTM_DELNSID => {
            let id = number(attribute(body.get(4..)?, 1)?)?;
            Some(Event::NamespaceGone(id.cast_signed()))
        }
        libc::RTM_NEWNETCONF | libc::RTM_DELNETCONF => Some(Event::Forwarding),
        // `ifa_index`.
        libc::RTM_DELADDR => Some(Event::AddressGone(number(body.get(4..8)?)?)),
        // `rtm_protocol`: the routes of routing daemons are many, and change all the time.
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE if DAEMONS.contains(body.get(5)?) => None,
        _ => Some(Event::Routing),
    }
}

/// Drops the notifications of ARP, neighbour discovery and MAC learning in the kernel, because traffic
/// causes them. The deletion of a permanent FDB entry passes: that may be a tunnel's peer. So does that of
/// a fabric's next hop, which only its address tells, for it has lost its state by then (`neigh_delete`).
fn ignore_neighbours(socket: &Socket) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W};
    /// The first attribute's value, which is NDA_DST (`neigh_fill_info`).
    const ADDRESS: u32 = HEADER as u32 + 16;
    // A filter loads big-endian numbers, and netlink has the host's order.
    let loaded = |value: u16| u32::from(value.to_be());
    let mut program = [
        op(BPF_LD | BPF_H | BPF_ABS, 4, 0, 0), // nlmsg_type
        op(BPF_JMP | BPF_JEQ, loaded(libc::RTM_NEWNEIGH), 11, 0),
        op(BPF_JMP | BPF_JEQ, loaded(libc::RTM_GETNEIGH), 10, 0),
        op(BPF_JMP | BPF_JEQ, loaded(libc::RTM_DELNEIGH), 0, 8),
        op(BPF_LD | BPF_H | BPF_ABS, HEADER as u32 + 8, 0, 0), // ndm_state
        op(BPF_JMP | BPF_JSET, loaded(libc::NUD_PERMANENT), 6, 0),
        op(BPF_LD | BPF_W | BPF_ABS, ADDRESS, 0, 0),
        op(BPF_JMP | BPF_JEQ, 0xfe80_0000, 0, 2),
        op(BPF_LD | BPF_W | BPF_ABS, ADDRESS + 8, 0, 0),
        op(BPF_JMP | BPF_JEQ, 0, 2, 3), // fe80::/96
        op(libc::BPF_ALU | libc::BPF_AND, 0xffff_8000, 0, 0),
        op(BPF_JMP | BPF_JEQ, 0xa9fe_8000, 0, 1), // 169.254.128.0/17
        op(BPF_RET, u32::MAX, 0, 0),
        op(BPF_RET, 0, 0, 0),
    ];
    Ok(socket::set_filter(socket, &mut program)?)
}

/// Changes of the host's firewall, in nf_tables and in the legacy tables, and of nf_tables in other namespaces.
pub struct FirewallEvents {
    /// `None` on a kernel without nfnetlink.
    nftables: Option<Socket>,
    legacy: LegacyWatch,
}

impl FirewallEvents {
    pub fn subscribe() -> io::Result<Self> {
        let group = libc::NFNLGRP_NFTABLES.cast_unsigned();
        let nftables = subscribed(NETLINK_NETFILTER, &[group]).ok();
        // The same right is missing for the routes' socket, which says so.
        let _ = nftables.as_ref().map(listen_to_all);
        Ok(Self {
            nftables,
            legacy: LegacyWatch::start()?,
        })
    }

    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let nftables = self.nftables.iter().map(AsFd::as_fd);
        nftables.chain([self.legacy.as_fd()])
    }

    /// When [`FirewallEvents::changed`] has to be called even without an event.
    pub fn due(&self) -> Option<std::time::Instant> {
        self.legacy.due()
    }

    /// The namespaces whose firewall has changed since the last call, by their numbers; none stands for the
    /// host. It does not wait.
    pub fn changed(&mut self) -> io::Result<BTreeSet<Option<i32>>> {
        let mut changed = BTreeSet::from_iter(self.legacy.changed().then_some(None));
        for socket in self.nftables.iter().cycle().take(BATCH) {
            let mut header = [0; HEADER];
            changed.insert(match receive(socket, &mut header) {
                // `nlmsg_pid`.
                Ok(_) if number(&header[12..]).is_some_and(|it| QUIET.contains(&it)) => continue,
                Ok((_, number)) => number,
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => continue,
                Err(Errno::ENOBUFS) => None,
                Err(errno) => return Err(errno.into()),
            });
        }
        Ok(changed)
    }
}
