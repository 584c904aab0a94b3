//! The kernel's WireGuard links, over generic netlink (linux/wireguard.h).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{Emitable as _, NLM_F_ACK, NLM_F_DUMP, NlasIterator, Parseable as _};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer, WireguardPeerAttribute as OfPeer,
    WireguardPeerFlags,
};
use nix::errno::Errno;
use rtnetlink::LinkWireguard;

use super::netlink::generic::{GENLMSGHDR, open};
use super::netlink::{KernelResult, NetlinkSocket, Request};
use crate::spec::{Hex32, IfName};

/// The peers of one message, whose attribute for them has at most 64 KiB.
const MOST_PEERS: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub key: Hex32,
    /// The one address that it may send from, and gets the packets of; none if it has no such one.
    pub allowed: Option<IpAddr>,
    /// None leaves it to the peer to begin.
    pub endpoint: Option<SocketAddr>,
    /// Seconds; 0 for none.
    pub keepalive: u16,
}

#[derive(Debug, Default)]
pub struct Device {
    pub public_key: Option<Hex32>,
    pub port: u16,
    pub peers: BTreeMap<Hex32, Peer>,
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
            Attribute::PublicKey(key) => device.public_key = Some(Hex32(key)),
            Attribute::ListenPort(port) => device.port = port,
            Attribute::Peers(peers) => {
                for part in peers.into_iter().map(read) {
                    // The rest of a peer that did not fit one message has only its addresses.
                    let peer = device.peers.entry(part.key).or_insert(part);
                    peer.allowed = peer.allowed.or(part.allowed);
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
        allowed: None,
        endpoint: None,
        keepalive: 0,
    };
    for attribute in found.0 {
        match attribute {
            OfPeer::PublicKey(key) => peer.key = Hex32(key),
            OfPeer::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
            OfPeer::PersistentKeepalive(seconds) => peer.keepalive = seconds,
            OfPeer::AllowedIps(all) if all.len() == 1 => {
                peer.allowed = all[0].0.iter().find_map(|part| match part {
                    Allowed::IpAddr(ip) => Some(*ip),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    peer
}

fn written(peer: &Peer) -> WireguardPeer {
    let allowed = |ip: IpAddr| {
        let (family, length) = match ip {
            IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
            IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
        };
        let parts = [
            Allowed::Family(family),
            Allowed::IpAddr(ip),
            Allowed::Cidr(length),
        ];
        WireguardAllowedIp(parts.into())
    };
    let mut all = vec![
        OfPeer::PublicKey(peer.key.0),
        OfPeer::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        OfPeer::AllowedIps(peer.allowed.map(allowed).into_iter().collect()),
        OfPeer::PersistentKeepalive(peer.keepalive),
    ];
    all.extend(peer.endpoint.map(OfPeer::Endpoint));
    WireguardPeer(all)
}

/// Gives a link of the calling thread's namespace its key and port, and changes these peers. The others
/// keep their sessions.
pub fn set(
    name: &IfName,
    (private_key, port): (Hex32, u16),
    gone: &[Hex32],
    new: &[Peer],
) -> KernelResult<()> {
    let (mut netlink, family) = open("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let removed = |key: &Hex32| {
        let flags = OfPeer::Flags(WireguardPeerFlags::RemoveMe);
        WireguardPeer(vec![OfPeer::PublicKey(key.0), flags])
    };
    let peers: Vec<_> = gone
        .iter()
        .map(removed)
        .chain(new.iter().map(written))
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
