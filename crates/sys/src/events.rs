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

use crate::firewall::XtablesLockWatcher;
use crate::link::{self, Link};
use crate::netlink::NetlinkSocket;
use crate::netlink::attribute::{find_attribute, parse_u32};
use crate::netns::Netns;
use crate::netns::other_netns;
use crate::socket::{self, bpf_instruction};

/// The length of `struct nlmsghdr`.
const NLMSGHDR_BYTES: usize = 16;

/// The kernel's largest notification.
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

/// Room for the notifications of a bridge with a thousand ports that is deleted.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The most datagrams of one read, so that a flood does not hide other sources.
const MAX_DATAGRAMS_PER_READ: usize = 256;

/// Zebra, BIRD, Babel, BGP, IS-IS, OSPF, RIP and EIGRP (RTPROT_* in linux/rtnetlink.h).
const ROUTING_DAEMON_PROTOCOLS: [u8; 8] = [11, 12, 42, 186, 187, 188, 189, 192];

/// The port id of the socket by which the agent follows other hosts' containers. It is above all process
/// ids, and its changes are no news.
pub const MESH_SYNC_NETLINK_PORT_ID: u32 = 0x6e70_6661;

/// The same for the sockets that patch a table of nftables, of which several may be open in one namespace.
pub(super) const IGNORED_NETLINK_PORT_IDS: Range<u32> =
    MESH_SYNC_NETLINK_PORT_ID..MESH_SYNC_NETLINK_PORT_ID + 64;

#[derive(Debug)]
pub enum RtnetlinkEvent {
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

pub(super) fn open_subscribed_socket(protocol: isize, groups: &[u32]) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind(&SocketAddr::new(0, 0))?;
    let mut groups = groups.iter();
    groups.try_for_each(|group| socket.add_membership(*group))?;
    Ok(socket)
}

pub struct RtnetlinkSubscription {
    socket: Socket,
    datagram: Vec<u8>,
    /// The number that the host's namespace has for itself, if some program has made one. Kernels
    /// before 2026 tag its own notifications with that (`do_one_broadcast` in net/netlink/af_netlink.c).
    own: Option<i32>,
}

fn get_own_nsid() -> io::Result<Option<i32>> {
    let here = Netns::current().map_err(io::Error::other)?;
    let number =
        NetlinkSocket::open().and_then(|mut it| other_netns::get_nsid(&mut it, here.as_fd()));
    number.map_err(io::Error::other)
}

impl RtnetlinkSubscription {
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
        let socket = open_subscribed_socket(NETLINK_ROUTE, &groups)?;
        attach_neighbour_event_filter(&socket)?;
        // With the default size, a burst only costs a full pass.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);
        let datagram = vec![0; MAX_DATAGRAM_BYTES];
        let own = get_own_nsid()?;
        Ok(Self {
            socket,
            datagram,
            own,
        })
    }

    /// Adds the notifications of all namespaces that have a number here (NETLINK_LISTEN_ALL_NSID in
    /// netlink(7)). It needs CAP_NET_BROADCAST.
    pub fn listen_to_all_namespaces(&self) -> io::Result<()> {
        enable_listen_all_nsid(&self.socket)
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The notifications that have arrived; it does not wait.
    pub fn read_pending_events(&mut self) -> io::Result<Vec<RtnetlinkEvent>> {
        let mut events = Vec::new();
        for _ in 0..MAX_DATAGRAMS_PER_READ {
            let (length, other) = match receive_with_nsid(&self.socket, &mut self.datagram) {
                Ok(received) => received,
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => continue,
                Err(Errno::ENOBUFS) => {
                    events.push(RtnetlinkEvent::Overflow);
                    continue;
                }
                Err(errno) => return Err(errno.into()),
            };
            if self.datagram[4..6] == libc::RTM_NEWNSID.to_ne_bytes() {
                // A failure leaves the question to the next namespace that gets a number.
                self.own = self.own.or_else(|| get_own_nsid().ok()?);
                continue;
            }
            events.extend(match other.filter(|it| !self.is_host_nsid(*it)) {
                // `nlmsg_pid`.
                Some(_)
                    if self.datagram[12..NLMSGHDR_BYTES]
                        == MESH_SYNC_NETLINK_PORT_ID.to_ne_bytes() =>
                {
                    None
                }
                Some(number) => Some(RtnetlinkEvent::Inside(
                    number,
                    parse_changed_ifindex(&self.datagram[..length]),
                )),
                None => parse_host_netns_event(&self.datagram[..length]),
            });
        }
        Ok(events)
    }

    /// Whether a namespace's number is that of the host itself.
    pub fn is_host_nsid(&self, number: i32) -> bool {
        Some(number) == self.own
    }
}

/// Takes a waiting datagram. Returns its length, and the number of the namespace that it is from, if that is
/// told.
fn receive_with_nsid(socket: &Socket, datagram: &mut [u8]) -> nix::Result<(usize, Option<i32>)> {
    let mut parts = [IoSliceMut::new(datagram)];
    let mut control = nix::cmsg_space!(i32);
    let flags = MsgFlags::MSG_DONTWAIT;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let other = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Unknown(message) => parse_u32(&message.data_bytes),
        _ => None,
    });
    Ok((received.bytes, other.map(u32::cast_signed)))
}

fn enable_listen_all_nsid(socket: &Socket) -> io::Result<()> {
    let option = libc::NETLINK_LISTEN_ALL_NSID;
    Ok(socket::set_option(
        socket,
        libc::SOL_NETLINK,
        option,
        &1_i32,
    )?)
}

/// The link that is new or changed, or that has a new address, route or setting.
fn parse_changed_ifindex(datagram: &[u8]) -> Option<u32> {
    let body = datagram.get(NLMSGHDR_BYTES..)?;
    parse_u32(match u16::from_ne_bytes([datagram[4], datagram[5]]) {
        libc::RTM_NEWLINK | libc::RTM_NEWADDR => body.get(4..8)?,
        // `rtm_type`: IPv6 names the loopback as the link of a route that leads nowhere.
        libc::RTM_NEWROUTE if *body.get(7)? > libc::RTN_MULTICAST => return None,
        libc::RTM_NEWROUTE => find_attribute(body.get(12..)?, libc::RTA_OIF)?,
        // NETCONFA_IFINDEX in linux/netconf.h.
        libc::RTM_NEWNETCONF => find_attribute(body.get(4..)?, 1)?,
        _ => return None,
    })
}

/// A notification has one message, or several about the same thing.
fn parse_host_netns_event(datagram: &[u8]) -> Option<RtnetlinkEvent> {
    let length = parse_u32(datagram.get(..4)?)? as usize;
    let body = datagram.get(NLMSGHDR_BYTES..length)?;
    let link = || link::parse_link_message(body).map(Box::new);
    match u16::from_ne_bytes([datagram[4], datagram[5]]) {
        libc::RTM_NEWLINK | libc::RTM_DELLINK if i32::from(*body.first()?) == libc::AF_BRIDGE => {
            link().map(RtnetlinkEvent::Port)
        }
        libc::RTM_NEWLINK => link().map(RtnetlinkEvent::Link),
        libc::RTM_DELLINK => link().map(RtnetlinkEvent::LinkGone),
        // NETNSA_NSID follows `struct rtgenmsg` (linux/net_namespace.h).
        libc::RTM_DELNSID => {
            let id = parse_u32(find_attribute(body.get(4..)?, 1)?)?;
            Some(RtnetlinkEvent::NamespaceGone(id.cast_signed()))
        }
        libc::RTM_NEWNETCONF | libc::RTM_DELNETCONF => Some(RtnetlinkEvent::Forwarding),
        // `ifa_index`.
        libc::RTM_DELADDR => Some(RtnetlinkEvent::AddressGone(parse_u32(body.get(4..8)?)?)),
        // `rtm_protocol`: the routes of routing daemons are many, and change all the time.
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE
            if ROUTING_DAEMON_PROTOCOLS.contains(body.get(5)?) =>
        {
            None
        }
        _ => Some(RtnetlinkEvent::Routing),
    }
}

/// Drops the notifications of ARP, neighbour discovery and MAC learning in the kernel, because traffic
/// causes them. The deletion of a permanent FDB entry passes: that may be a tunnel's peer. So does that of
/// a fabric's next hop, which only its address tells, for it has lost its state by then (`neigh_delete`).
fn attach_neighbour_event_filter(socket: &Socket) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W};
    /// The first attribute's value, which is NDA_DST (`neigh_fill_info`).
    const NDA_DST_OFFSET: u32 = NLMSGHDR_BYTES as u32 + 16;
    // A filter loads big-endian numbers, and netlink has the host's order.
    let loaded = |value: u16| u32::from(value.to_be());
    let mut program = [
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, 4, 0, 0), // nlmsg_type
        bpf_instruction(BPF_JMP | BPF_JEQ, loaded(libc::RTM_NEWNEIGH), 11, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, loaded(libc::RTM_GETNEIGH), 10, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, loaded(libc::RTM_DELNEIGH), 0, 8),
        bpf_instruction(BPF_LD | BPF_H | BPF_ABS, NLMSGHDR_BYTES as u32 + 8, 0, 0), // ndm_state
        bpf_instruction(BPF_JMP | BPF_JSET, loaded(libc::NUD_PERMANENT), 6, 0),
        bpf_instruction(BPF_LD | BPF_W | BPF_ABS, NDA_DST_OFFSET, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, 0xfe80_0000, 0, 2),
        bpf_instruction(BPF_LD | BPF_W | BPF_ABS, NDA_DST_OFFSET + 8, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, 0, 2, 3), // fe80::/96
        bpf_instruction(libc::BPF_ALU | libc::BPF_AND, 0xffff_8000, 0, 0),
        bpf_instruction(BPF_JMP | BPF_JEQ, 0xa9fe_8000, 0, 1), // 169.254.128.0/17
        bpf_instruction(BPF_RET, u32::MAX, 0, 0),
        bpf_instruction(BPF_RET, 0, 0, 0),
    ];
    Ok(socket::attach_bpf_filter(socket, &mut program)?)
}

/// Changes of the host's firewall, in nf_tables and in the legacy tables, and of nf_tables in other namespaces.
pub struct FirewallSubscription {
    /// `None` on a kernel without nfnetlink.
    nftables: Option<Socket>,
    legacy: XtablesLockWatcher,
}

impl FirewallSubscription {
    pub fn subscribe() -> io::Result<Self> {
        let group = libc::NFNLGRP_NFTABLES.cast_unsigned();
        let nftables = open_subscribed_socket(NETLINK_NETFILTER, &[group]).ok();
        // The same right is missing for the routes' socket, which says so.
        let _ = nftables.as_ref().map(enable_listen_all_nsid);
        Ok(Self {
            nftables,
            legacy: XtablesLockWatcher::start()?,
        })
    }

    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let nftables = self.nftables.iter().map(AsFd::as_fd);
        nftables.chain([self.legacy.as_fd()])
    }

    /// When [`FirewallSubscription::take_changed_namespaces`] has to be called even without an event.
    pub fn next_poll_deadline(&self) -> Option<std::time::Instant> {
        self.legacy.debounce_deadline()
    }

    /// The namespaces whose firewall has changed since the last call, by their numbers; none stands for the
    /// host. It does not wait.
    pub fn take_changed_namespaces(&mut self) -> io::Result<BTreeSet<Option<i32>>> {
        let mut changed = BTreeSet::from_iter(self.legacy.poll_changed().then_some(None));
        for socket in self.nftables.iter().cycle().take(MAX_DATAGRAMS_PER_READ) {
            let mut header = [0; NLMSGHDR_BYTES];
            changed.insert(match receive_with_nsid(socket, &mut header) {
                // `nlmsg_pid`.
                Ok(_)
                    if parse_u32(&header[12..])
                        .is_some_and(|it| IGNORED_NETLINK_PORT_IDS.contains(&it)) =>
                {
                    continue;
                }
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
