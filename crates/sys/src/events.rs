//! Subscribes the agent to the kernel's network notifications (rtnetlink(7)) and firewall changes.
//!
//! An event says little more than where something has changed; the agent then looks for itself.
//! Notifications from another namespace carry its *nsid*, the host's number for it. So as not to
//! wake the agent for nothing, a kernel filter drops ARP traffic, the routes of routing daemons are
//! skipped, and netpipe makes some of its changes from fixed netlink port ids that are ignored
//! here.

use std::collections::BTreeSet;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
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

// The positions of fields and attributes in the body of a notification (linux/rtnetlink.h,
// linux/netconf.h, linux/net_namespace.h).
const IFINDEX_FIELD: Range<usize> = 4..8;
const RTM_PROTOCOL_OFFSET: usize = 5;
const RTM_TYPE_OFFSET: usize = 7;
const RTMSG_BYTES: usize = 12;
/// The padded length of `struct netconfmsg` and `struct rtgenmsg`, which only hold a family.
const FAMILY_HEADER_BYTES: usize = 4;
const NETCONFA_IFINDEX: u16 = 1;
const NETNSA_NSID: u16 = 1;

/// The size of the buffer for one notification. A longer notification is truncated.
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

/// A receive buffer large enough for the notifications caused by deleting a bridge with a thousand
/// ports.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The maximum number of datagrams read per call, so that a flood does not starve other event
/// sources.
const MAX_DATAGRAMS_PER_READ: usize = 256;

/// The route protocol numbers of Zebra, BIRD, Babel, BGP, IS-IS, OSPF, RIP and EIGRP (RTPROT_* in
/// linux/rtnetlink.h).
const ROUTING_DAEMON_PROTOCOLS: [u8; 8] = [11, 12, 42, 186, 187, 188, 189, 192];

/// The netlink port id of the *mesh sync*, the part of the agent that tells a tenant's router on
/// which other hosts its containers run.
///
/// The rtnetlink notifications that the mesh sync causes are ignored in any namespace but the
/// host's. The value is above all process ids, which the kernel uses as default port ids.
pub const MESH_SYNC_NETLINK_PORT_ID: u32 = 0x6e70_6661;

/// The netlink port ids that netpipe uses for nftables changes that must not trigger the agent's
/// firewall check. Notifications caused by these ids are ignored. This is a range because several
/// such sockets may be open in one namespace.
pub(super) const IGNORED_NETLINK_PORT_IDS: Range<u32> =
    MESH_SYNC_NETLINK_PORT_ID..MESH_SYNC_NETLINK_PORT_ID + 64;

#[derive(Debug)]
pub enum RtnetlinkEvent {
    /// A link on the host was created, or may have changed.
    Link(Box<Link>),
    LinkDeleted(Box<Link>),
    /// The state or VLANs of a bridge port have changed.
    Port(Box<Link>),
    /// An address, route, rule, tunnel peer or next hop of the host has changed.
    Routing,
    /// A netconf setting of the host, such as IP forwarding, has changed.
    Forwarding,
    /// An address was deleted from the host's link with this index. This also changes the routes.
    AddressDeleted(u32),
    /// A qdisc of the host's link with this index was added, changed or deleted.
    Qdisc(u32),
    /// Something changed in another namespace. The first field is its nsid on the host. The second
    /// is the interface index, if the notification is about a new or changed link, address, route
    /// or netconf setting.
    OtherNamespace(i32, Option<u32>),
    /// The host's nsid for another namespace was released, normally because that namespace was
    /// deleted.
    NamespaceDeleted(i32),
    /// The socket's buffer overflowed, and the kernel dropped notifications.
    Overflow,
}

pub(super) fn open_subscribed_socket(protocol: i32, groups: &[u32]) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    // The port id 0 lets the kernel choose one.
    socket.bind(&SocketAddr::new(0, 0))?;
    for group in groups {
        socket.add_membership(*group)?;
    }
    Ok(socket)
}

pub struct RtnetlinkSubscription {
    socket: Socket,
    datagram: Vec<u8>,
    /// The nsid that the host's namespace has for itself, if some program has assigned one. Kernels
    /// before 2026 tag the host's own notifications with this nsid (`do_one_broadcast` in
    /// net/netlink/af_netlink.c).
    host_nsid: Option<i32>,
}

/// Returns the nsid that the current namespace has for itself, or `None` if nobody has assigned
/// one.
fn get_own_nsid() -> io::Result<Option<i32>> {
    let current_netns = Netns::current().map_err(io::Error::other)?;
    NetlinkSocket::open()
        .and_then(|mut netlink| other_netns::get_nsid(&mut netlink, current_netns.as_fd()))
        .map_err(io::Error::other)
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
        attach_bpf_dropping_neighbour_noise(&socket)?;
        // Ignore failure: with the default buffer size, a burst overflows the socket, which only
        // triggers a full rescan.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES);

        let datagram = vec![0; MAX_DATAGRAM_BYTES];
        let host_nsid = get_own_nsid()?;
        Ok(Self { socket, datagram, host_nsid })
    }

    /// Also receives notifications from every namespace that has an nsid in this one
    /// (NETLINK_LISTEN_ALL_NSID in netlink(7)). Requires CAP_NET_BROADCAST.
    pub fn listen_to_all_namespaces(&self) -> io::Result<()> {
        enable_listen_all_nsid(&self.socket)
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns the notifications that have arrived, without blocking. Reads at most
    /// `MAX_DATAGRAMS_PER_READ` of them.
    pub fn read_pending_events(&mut self) -> io::Result<Vec<RtnetlinkEvent>> {
        let mut events = Vec::new();
        for _ in 0..MAX_DATAGRAMS_PER_READ {
            let received = match receive_with_nsid(&self.socket, &mut self.datagram) {
                Ok(received) => received,
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => continue,
                Err(Errno::ENOBUFS) => {
                    events.push(RtnetlinkEvent::Overflow);
                    continue;
                }
                Err(errno) => return Err(errno.into()),
            };

            // A namespace has been given an nsid. This is not reported as an event, but the new
            // nsid could be the host's own.
            if message_type(&self.datagram) == libc::RTM_NEWNSID {
                self.cache_host_nsid_if_unknown();
                continue;
            }

            if let Some(event) = self.parse_received_event(received) {
                events.push(event);
            }
        }

        Ok(events)
    }

    /// Looks up the host's nsid unless it is known, because a newly assigned nsid may be the host's
    /// own. A failed lookup is retried on the next `RTM_NEWNSID`.
    fn cache_host_nsid_if_unknown(&mut self) {
        if self.host_nsid.is_none() {
            self.host_nsid = get_own_nsid().unwrap_or_default();
        }
    }

    /// Parses the datagram in the receive buffer. Returns `None` for a notification that is ignored.
    fn parse_received_event(&self, received: ReceivedDatagram) -> Option<RtnetlinkEvent> {
        let datagram = &self.datagram[..received.length];
        match received.source_nsid {
            None => parse_host_netns_event(datagram),
            Some(nsid) if self.is_host_nsid(nsid) => parse_host_netns_event(datagram),
            // The agent itself has updated a tenant's router with the containers of other hosts, so
            // there is nothing to repair.
            Some(_) if sender_port_id(&self.datagram) == MESH_SYNC_NETLINK_PORT_ID => None,
            Some(nsid) => {
                Some(RtnetlinkEvent::OtherNamespace(nsid, parse_changed_ifindex(datagram)))
            }
        }
    }

    pub fn is_host_nsid(&self, nsid: i32) -> bool {
        Some(nsid) == self.host_nsid
    }
}

/// Returns `nlmsg_type`. `header` must start with a whole `struct nlmsghdr`.
fn message_type(header: &[u8]) -> u16 {
    u16::from_ne_bytes([header[4], header[5]])
}

/// Returns `nlmsg_pid`, the port id of the socket that caused a notification. `header` must start
/// with a whole `struct nlmsghdr`.
fn sender_port_id(header: &[u8]) -> u32 {
    u32::from_ne_bytes([header[12], header[13], header[14], header[15]])
}

#[derive(Clone, Copy)]
struct ReceivedDatagram {
    length: usize,
    /// The nsid of the namespace that the datagram came from, if the kernel attached one.
    source_nsid: Option<i32>,
}

fn receive_with_nsid(socket: &Socket, datagram: &mut [u8]) -> nix::Result<ReceivedDatagram> {
    let mut buffers = [IoSliceMut::new(datagram)];
    let mut control = nix::cmsg_space!(i32);
    let flags = MsgFlags::MSG_DONTWAIT;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control), flags)?;

    // The nsid arrives as a control message, of a type that the `nix` crate does not know.
    let nsid = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Unknown(message) => parse_u32(&message.data_bytes),
        _ => None,
    });
    Ok(ReceivedDatagram { length: received.bytes, source_nsid: nsid.map(u32::cast_signed) })
}

fn enable_listen_all_nsid(socket: &Socket) -> io::Result<()> {
    let option = libc::NETLINK_LISTEN_ALL_NSID;
    Ok(socket::set_option(socket, libc::SOL_NETLINK, option, &1_i32)?)
}

/// Returns the index of the link that a notification reports as new or changed, or as having a new
/// address, route or netconf setting.
fn parse_changed_ifindex(datagram: &[u8]) -> Option<u32> {
    let body = datagram.get(NLMSGHDR_BYTES..)?;
    let ifindex = match message_type(datagram) {
        libc::RTM_NEWLINK | libc::RTM_NEWADDR => body.get(IFINDEX_FIELD)?,
        // Ignore special routes, such as unreachable or blackhole routes: IPv6 reports the loopback
        // as their link.
        libc::RTM_NEWROUTE if *body.get(RTM_TYPE_OFFSET)? > libc::RTN_MULTICAST => return None,
        libc::RTM_NEWROUTE => find_attribute(body.get(RTMSG_BYTES..)?, libc::RTA_OIF)?,
        libc::RTM_NEWNETCONF => find_attribute(body.get(FAMILY_HEADER_BYTES..)?, NETCONFA_IFINDEX)?,
        _ => return None,
    };
    parse_u32(ifindex)
}

/// Parses a notification from the host's namespace. Only the first message is read, because all
/// messages in a datagram are about the same object.
fn parse_host_netns_event(datagram: &[u8]) -> Option<RtnetlinkEvent> {
    // A netlink message starts with its own length, which tells where the first message ends.
    let length = parse_u32(datagram.get(..4)?)? as usize;
    let body = datagram.get(NLMSGHDR_BYTES..length)?;

    let link = || link::parse_link_message(body).map(Box::new);
    match message_type(datagram) {
        // A link message of the bridge family is about the link's role as a port. Even
        // `RTM_DELLINK` then just means that the link has left its bridge.
        libc::RTM_NEWLINK | libc::RTM_DELLINK if i32::from(*body.first()?) == libc::AF_BRIDGE => {
            link().map(RtnetlinkEvent::Port)
        }
        libc::RTM_NEWLINK => link().map(RtnetlinkEvent::Link),
        libc::RTM_DELLINK => link().map(RtnetlinkEvent::LinkDeleted),
        libc::RTM_DELNSID => {
            let id = parse_u32(find_attribute(body.get(FAMILY_HEADER_BYTES..)?, NETNSA_NSID)?)?;
            Some(RtnetlinkEvent::NamespaceDeleted(id.cast_signed()))
        }
        libc::RTM_NEWNETCONF | libc::RTM_DELNETCONF => Some(RtnetlinkEvent::Forwarding),
        libc::RTM_DELADDR => {
            parse_u32(body.get(IFINDEX_FIELD)?).map(RtnetlinkEvent::AddressDeleted)
        }
        libc::RTM_NEWQDISC | libc::RTM_DELQDISC => {
            parse_u32(body.get(IFINDEX_FIELD)?).map(RtnetlinkEvent::Qdisc)
        }
        // Ignore the routes of routing daemons, which are numerous and change constantly.
        libc::RTM_NEWROUTE | libc::RTM_DELROUTE => {
            let is_from_daemon = ROUTING_DAEMON_PROTOCOLS.contains(body.get(RTM_PROTOCOL_OFFSET)?);
            (!is_from_daemon).then_some(RtnetlinkEvent::Routing)
        }
        _ => Some(RtnetlinkEvent::Routing),
    }
}

/// Attaches a BPF filter that drops the frequent notifications from ARP, neighbour discovery and
/// MAC learning.
///
/// Two kinds of neighbour deletion still pass, because the agent may have to put the entry back.
/// One is for a permanent entry, which may be a tunnel's peer. The other is for the next hop to
/// another netpipe host, in `fe80::/96` or `169.254.128.0/17`. That entry is recognised by its
/// address, because the kernel has already cleared its state (`neigh_delete`).
fn attach_bpf_dropping_neighbour_noise(socket: &Socket) -> io::Result<()> {
    use libc::{
        BPF_ABS, BPF_ALU, BPF_AND, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W,
    };
    const NLMSG_TYPE_OFFSET: u32 = 4;
    const NDM_STATE_OFFSET: u32 = NLMSGHDR_BYTES as u32 + 8;
    /// The offset of the first attribute's value, which is always NDA_DST (`neigh_fill_info`).
    const NDA_DST_OFFSET: u32 = NLMSGHDR_BYTES as u32 + 16;
    const NEXT_HOP_V6_FIRST_WORD: u32 = 0xfe80_0000;
    const NEXT_HOP_V4_PREFIX: u32 = 0xa9fe_8000;
    const NEXT_HOP_V4_MASK: u32 = 0xffff_8000;

    // The positions of the jump targets in `program`.
    const IPV4_TEST: u8 = 10;
    const ACCEPT: u8 = 12;
    const DROP: u8 = 13;

    let load = |size: u32, offset: u32| bpf_instruction(BPF_LD | size | BPF_ABS, offset, 0, 0);
    // Builds the jump at `position`, which continues at the position `then` or `otherwise`.
    let jump = |position: u8, test: u32, operand: u32, then: u8, otherwise: u8| {
        let next = position + 1;
        bpf_instruction(BPF_JMP | test, operand, then - next, otherwise - next)
    };
    // BPF loads numbers as big-endian, but netlink messages use the host's byte order.
    let as_loaded = |value: u16| u32::from(value.to_be());

    let mut program = [
        // 0: Drop the neighbour messages that are not deletions, and accept other types.
        load(BPF_H, NLMSG_TYPE_OFFSET),
        jump(1, BPF_JEQ, as_loaded(libc::RTM_NEWNEIGH), DROP, 2),
        jump(2, BPF_JEQ, as_loaded(libc::RTM_GETNEIGH), DROP, 3),
        jump(3, BPF_JEQ, as_loaded(libc::RTM_DELNEIGH), 4, ACCEPT),
        // 4: Accept a permanent entry.
        load(BPF_H, NDM_STATE_OFFSET),
        jump(5, BPF_JSET, as_loaded(libc::NUD_PERMANENT), ACCEPT, 6),
        // 6: If the address starts with fe80:0, accept it only if its third word is zero.
        load(BPF_W, NDA_DST_OFFSET),
        jump(7, BPF_JEQ, NEXT_HOP_V6_FIRST_WORD, 8, IPV4_TEST),
        load(BPF_W, NDA_DST_OFFSET + 8),
        jump(9, BPF_JEQ, 0, ACCEPT, DROP),
        // IPV4_TEST: Accept an address in 169.254.128.0/17.
        bpf_instruction(BPF_ALU | BPF_AND, NEXT_HOP_V4_MASK, 0, 0),
        jump(11, BPF_JEQ, NEXT_HOP_V4_PREFIX, ACCEPT, DROP),
        bpf_instruction(BPF_RET, u32::MAX, 0, 0), // ACCEPT
        bpf_instruction(BPF_RET, 0, 0, 0),        // DROP
    ];

    Ok(socket::attach_bpf_filter(socket, &mut program)?)
}

/// Watches for changes to the host's nf_tables and legacy iptables rules, and to nf_tables in other
/// namespaces.
pub struct FirewallSubscription {
    /// The socket for nf_tables notifications; `None` on a kernel without nfnetlink.
    nftables: Option<Socket>,
    /// The watcher for legacy iptables, which sends no netlink notifications.
    legacy: XtablesLockWatcher,
}

impl FirewallSubscription {
    pub fn subscribe() -> io::Result<Self> {
        let group = libc::NFNLGRP_NFTABLES.cast_unsigned();
        let nftables = open_subscribed_socket(NETLINK_NETFILTER, &[group]).ok();
        // Ignore failure: the rtnetlink socket needs the same capability (CAP_NET_BROADCAST), and
        // the agent warns if `listen_to_all_namespaces` fails for lack of it.
        if let Some(socket) = &nftables {
            let _ = enable_listen_all_nsid(socket);
        }

        Ok(Self { nftables, legacy: XtablesLockWatcher::start()? })
    }

    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let nftables = self.nftables.iter().map(AsFd::as_fd);
        nftables.chain([self.legacy.as_fd()])
    }

    /// Returns when [`FirewallSubscription::take_nsids_with_firewall_changes`] must be called even if no
    /// descriptor is readable.
    pub fn next_poll_deadline(&self) -> Option<std::time::Instant> {
        self.legacy.debounce_deadline()
    }

    /// Returns the nsids of the namespaces whose firewall has changed since the last call, with
    /// `None` for the host. Does not block.
    pub fn take_nsids_with_firewall_changes(&mut self) -> io::Result<BTreeSet<Option<i32>>> {
        const HOST: Option<i32> = None;

        let mut changed = BTreeSet::new();
        if self.legacy.take_debounced_iptables_change() {
            changed.insert(HOST);
        }
        let Some(socket) = &self.nftables else {
            return Ok(changed);
        };

        for _ in 0..MAX_DATAGRAMS_PER_READ {
            // Read only the message's header. Its port id tells who made the change, and the nsid
            // arrives separately.
            let mut header = [0; NLMSGHDR_BYTES];
            let nsid = match receive_with_nsid(socket, &mut header) {
                Ok(_) if IGNORED_NETLINK_PORT_IDS.contains(&sender_port_id(&header)) => continue,
                Ok(received) => received.source_nsid,
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => continue,
                // Notifications were lost, so assume that the host's firewall has changed.
                Err(Errno::ENOBUFS) => HOST,
                Err(errno) => return Err(errno.into()),
            };
            changed.insert(nsid);
        }

        Ok(changed)
    }
}
