//! The kernel's WireGuard links, over generic netlink (linux/wireguard.h).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use ipnetwork::IpNetwork;
use netlink_packet_core::{Emitable as _, NLM_F_ACK, NLM_F_DUMP, NlasIterator, Parseable as _};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer, WireguardPeerAttribute as OfPeer,
    WireguardPeerFlags,
};
use nix::errno::Errno;
use rtnetlink::LinkWireguard;

use crate::netlink::generic::{GENLMSGHDR, open};
use crate::netlink::{KernelResult, NetlinkSocket, Request};
use netpipe_spec::{Hex32, IfName};

/// The peers of one message, whose attribute for them has at most 64 KiB.
const MOST_PEERS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub key: Hex32,
    /// The addresses that it may send from, and gets the packets of. Each belongs to one peer.
    pub allowed: BTreeSet<IpNetwork>,
    /// None keeps the one that the kernel has, or leaves it to the peer to begin.
    pub endpoint: Option<SocketAddr>,
    /// Seconds; 0 for none.
    pub keepalive: u16,
}

#[derive(Default)]
pub struct Device {
    pub private_key: Option<Hex32>,
    pub public_key: Option<Hex32>,
    pub port: u16,
    pub peers: BTreeMap<Hex32, Peer>,
}

/// A private key as the kernel keeps it (RFC 7748 section 5).
pub fn clamped(Hex32(mut key): Hex32) -> Hex32 {
    (key[0], key[31]) = (key[0] & 0xf8, key[31] & 0x7f | 0x40);
    Hex32(key)
}

/// Makes a link in another namespace. Its UDP socket stays in that of `netlink`.
pub fn add(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mtu: u32,
    netns: BorrowedFd<'_>,
) -> KernelResult<()> {
    let builder = LinkWireguard::new(name.as_str()).mtu(mtu);
    let message = builder.setns_by_fd(netns.as_raw_fd()).build();
    netlink.create(&RouteNetlinkMessage::NewLink(message))
}

fn request(family: u16, flags: u16, command: WireguardCmd, attributes: &[Attribute]) -> Request {
    let mut body = vec![0; GENLMSGHDR + attributes.buffer_len()];
    (body[0], body[1]) = (command.into(), 1);
    attributes.emit(&mut body[GENLMSGHDR..]);
    Request::new(family, flags, &body)
}

/// Reads a link of the calling thread's namespace.
pub fn get(name: &IfName) -> KernelResult<Device> {
    let (mut netlink, family) = open("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let name = [Attribute::IfName(name.to_string())];
    let asked = request(family, NLM_F_DUMP, WireguardCmd::GetDevice, &name);
    let parts = netlink.ask(asked, |answer| {
        let all = NlasIterator::new(answer.get(GENLMSGHDR..)?).flatten();
        Some(Vec::from_iter(all.flat_map(|one| Attribute::parse(&one))))
    })?;
    let mut device = Device::default();
    for attribute in parts.into_iter().flatten() {
        match attribute {
            Attribute::PrivateKey(key) => device.private_key = Some(Hex32(key)),
            Attribute::PublicKey(key) => device.public_key = Some(Hex32(key)),
            Attribute::ListenPort(port) => device.port = port,
            Attribute::Peers(peers) => {
                for part in peers.into_iter().map(read) {
                    // The rest of a peer that did not fit one message has only its addresses.
                    let peer = device.peers.entry(part.key).or_insert_with(|| part.clone());
                    peer.allowed.extend(part.allowed);
                }
            }
            _ => {}
        }
    }
    Ok(device)
}

fn read(found: WireguardPeer) -> Peer {
    let mut peer = Peer {
        key: Hex32([0; 32]),
        allowed: BTreeSet::new(),
        endpoint: None,
        keepalive: 0,
    };
    for attribute in found.0 {
        match attribute {
            OfPeer::PublicKey(key) => peer.key = Hex32(key),
            OfPeer::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
            OfPeer::PersistentKeepalive(seconds) => peer.keepalive = seconds,
            OfPeer::AllowedIps(all) => peer.allowed.extend(all.iter().filter_map(read_allowed)),
            _ => {}
        }
    }
    peer
}

fn read_allowed(found: &WireguardAllowedIp) -> Option<IpNetwork> {
    let (mut ip, mut length) = (None, None);
    for part in &found.0 {
        match part {
            Allowed::IpAddr(found) => ip = Some(*found),
            Allowed::Cidr(found) => length = Some(*found),
            _ => {}
        }
    }
    IpNetwork::new(ip?, length?).ok()
}

fn written(peer: &Peer, replaces: bool) -> WireguardPeer {
    let allowed = |subnet: &IpNetwork| {
        let family = match subnet.ip() {
            IpAddr::V4(_) => WireguardAddressFamily::Ipv4,
            IpAddr::V6(_) => WireguardAddressFamily::Ipv6,
        };
        let parts = [
            Allowed::Family(family),
            Allowed::IpAddr(subnet.ip()),
            Allowed::Cidr(subnet.prefix()),
        ];
        WireguardAllowedIp(parts.into())
    };
    let mut all = vec![
        OfPeer::PublicKey(peer.key.0),
        OfPeer::AllowedIps(peer.allowed.iter().map(allowed).collect()),
        OfPeer::PersistentKeepalive(peer.keepalive),
    ];
    all.extend(replaces.then_some(OfPeer::Flags(WireguardPeerFlags::ReplaceAllowedIps)));
    all.extend(peer.endpoint.map(OfPeer::Endpoint));
    WireguardPeer(all)
}

/// Gives a link of the calling thread's namespace its key and port, and changes these peers. The others
/// keep their sessions.
pub fn set(
    name: &IfName,
    private_key: Hex32,
    port: u16,
    gone: &[Hex32],
    new: &[Peer],
) -> KernelResult<()> {
    let (mut netlink, family) = open("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let removed = |key: &Hex32| {
        let flags = OfPeer::Flags(WireguardPeerFlags::RemoveMe);
        WireguardPeer(vec![OfPeer::PublicKey(key.0), flags])
    };
    // A peer has no address for a moment while its list is replaced, but an address moves to another one at once.
    let there = get(name)?.peers;
    let wanted = BTreeSet::from_iter(new.iter().flat_map(|peer| &peer.allowed));
    let has_surplus = |peer: &Peer| {
        let mut had = there.get(&peer.key).into_iter().flat_map(|it| &it.allowed);
        had.any(|subnet| !wanted.contains(subnet))
    };
    let peers: Vec<_> = gone
        .iter()
        .map(removed)
        .chain(new.iter().map(|peer| written(peer, has_surplus(peer))))
        .collect();
    let own = vec![
        Attribute::PrivateKey(private_key.0),
        Attribute::ListenPort(port),
    ];
    let peers = peers.chunks(MOST_PEERS);
    let peers = peers.map(|some| vec![Attribute::Peers(some.to_vec())]);
    for mut attributes in [own].into_iter().chain(peers) {
        attributes.push(Attribute::IfName(name.to_string()));
        let asked = request(family, NLM_F_ACK, WireguardCmd::SetDevice, &attributes);
        netlink.batch(vec![asked])?;
    }
    Ok(())
}
