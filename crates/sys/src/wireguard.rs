//! The kernel's WireGuard links, over generic netlink (linux/wireguard.h).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

use ipnetwork::IpNetwork;
use netlink_packet_core::{Emitable as _, NLM_F_ACK, NLM_F_DUMP, NlasIterator, Parseable as _};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as AllowedIpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use nix::errno::Errno;
use rtnetlink::LinkWireguard;

use crate::netlink::generic::{GENLMSGHDR_BYTES, open_socket_and_resolve_family};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};
use netpipe_spec::{HexBytes32, IfName};

/// The peers of one message, whose attribute for them has at most 64 KiB.
const MAX_PEERS_PER_MESSAGE: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelWireguardPeer {
    pub key: HexBytes32,
    /// The addresses that it may send from, and gets the packets of. Each belongs to one peer.
    pub allowed: BTreeSet<IpNetwork>,
    /// None keeps the one that the kernel has, or leaves it to the peer to begin.
    pub endpoint: Option<SocketAddr>,
    /// Seconds; 0 for none.
    pub keepalive: u16,
}

#[derive(Default)]
pub struct WireguardDevice {
    pub private_key: Option<HexBytes32>,
    pub public_key: Option<HexBytes32>,
    pub port: u16,
    pub peers: BTreeMap<HexBytes32, KernelWireguardPeer>,
}

/// A private key as the kernel keeps it (RFC 7748 section 5).
pub fn clamp_private_key(HexBytes32(mut key): HexBytes32) -> HexBytes32 {
    (key[0], key[31]) = (key[0] & 0xf8, key[31] & 0x7f | 0x40);
    HexBytes32(key)
}

/// Makes a link in another namespace. Its UDP socket stays in that of `netlink`.
pub fn add_link_in_other_netns(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mtu: u32,
    netns: BorrowedFd<'_>,
) -> KernelResult<()> {
    let builder = LinkWireguard::new(name.as_str()).mtu(mtu);
    let message = builder.setns_by_fd(netns.as_raw_fd()).build();
    netlink.create_object(&RouteNetlinkMessage::NewLink(message))
}

fn build_genl_request(
    family: u16,
    flags: u16,
    command: WireguardCmd,
    attributes: &[Attribute],
) -> NetlinkRequest {
    let mut body = vec![0; GENLMSGHDR_BYTES + attributes.buffer_len()];
    (body[0], body[1]) = (command.into(), 1);
    attributes.emit(&mut body[GENLMSGHDR_BYTES..]);
    NetlinkRequest::new(family, flags, &body)
}

/// Reads a link of the calling thread's namespace.
pub fn get_device(name: &IfName) -> KernelResult<WireguardDevice> {
    let (mut netlink, family) =
        open_socket_and_resolve_family("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let name = [Attribute::IfName(name.to_string())];
    let asked = build_genl_request(family, NLM_F_DUMP, WireguardCmd::GetDevice, &name);
    let parts = netlink.send_request(asked, |answer| {
        let all = NlasIterator::new(answer.get(GENLMSGHDR_BYTES..)?).flatten();
        Some(Vec::from_iter(all.flat_map(|one| Attribute::parse(&one))))
    })?;
    let mut device = WireguardDevice::default();
    for attribute in parts.into_iter().flatten() {
        match attribute {
            Attribute::PrivateKey(key) => device.private_key = Some(HexBytes32(key)),
            Attribute::PublicKey(key) => device.public_key = Some(HexBytes32(key)),
            Attribute::ListenPort(port) => device.port = port,
            Attribute::Peers(peers) => {
                for part in peers.into_iter().map(parse_peer) {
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

fn parse_peer(found: WireguardPeer) -> KernelWireguardPeer {
    let mut peer = KernelWireguardPeer {
        key: HexBytes32([0; 32]),
        allowed: BTreeSet::new(),
        endpoint: None,
        keepalive: 0,
    };
    for attribute in found.0 {
        match attribute {
            PeerAttribute::PublicKey(key) => peer.key = HexBytes32(key),
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
            PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive = seconds,
            PeerAttribute::AllowedIps(all) => {
                peer.allowed.extend(all.iter().filter_map(parse_allowed_ip));
            }
            _ => {}
        }
    }
    peer
}

fn parse_allowed_ip(found: &WireguardAllowedIp) -> Option<IpNetwork> {
    let mut ip = None;
    let mut length = None;
    for part in &found.0 {
        match part {
            AllowedIpAttribute::IpAddr(found) => ip = Some(*found),
            AllowedIpAttribute::Cidr(found) => length = Some(*found),
            _ => {}
        }
    }
    IpNetwork::new(ip?, length?).ok()
}

fn encode_peer(peer: &KernelWireguardPeer, replaces: bool) -> WireguardPeer {
    let allowed = |subnet: &IpNetwork| {
        let family = match subnet.ip() {
            IpAddr::V4(_) => WireguardAddressFamily::Ipv4,
            IpAddr::V6(_) => WireguardAddressFamily::Ipv6,
        };
        let parts = [
            AllowedIpAttribute::Family(family),
            AllowedIpAttribute::IpAddr(subnet.ip()),
            AllowedIpAttribute::Cidr(subnet.prefix()),
        ];
        WireguardAllowedIp(parts.into())
    };
    let mut all = vec![
        PeerAttribute::PublicKey(peer.key.0),
        PeerAttribute::AllowedIps(peer.allowed.iter().map(allowed).collect()),
        PeerAttribute::PersistentKeepalive(peer.keepalive),
    ];
    all.extend(replaces.then_some(PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps)));
    all.extend(peer.endpoint.map(PeerAttribute::Endpoint));
    WireguardPeer(all)
}

/// Gives a link of the calling thread's namespace its key and port, and changes these peers. The others
/// keep their sessions.
pub fn configure_device(
    name: &IfName,
    private_key: HexBytes32,
    port: u16,
    gone: &[HexBytes32],
    new: &[KernelWireguardPeer],
) -> KernelResult<()> {
    let (mut netlink, family) =
        open_socket_and_resolve_family("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let removed = |key: &HexBytes32| {
        let flags = PeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
        WireguardPeer(vec![PeerAttribute::PublicKey(key.0), flags])
    };
    // A peer has no address for a moment while its list is replaced, but an address moves to another one at once.
    let there = get_device(name)?.peers;
    let wanted = BTreeSet::from_iter(new.iter().flat_map(|peer| &peer.allowed));
    let has_surplus = |peer: &KernelWireguardPeer| {
        let mut had = there.get(&peer.key).into_iter().flat_map(|it| &it.allowed);
        had.any(|subnet| !wanted.contains(subnet))
    };
    let peers: Vec<_> = gone
        .iter()
        .map(removed)
        .chain(new.iter().map(|peer| encode_peer(peer, has_surplus(peer))))
        .collect();
    let own = vec![
        Attribute::PrivateKey(private_key.0),
        Attribute::ListenPort(port),
    ];
    let peers = peers.chunks(MAX_PEERS_PER_MESSAGE);
    let peers = peers.map(|some| vec![Attribute::Peers(some.to_vec())]);
    for mut attributes in [own].into_iter().chain(peers) {
        attributes.push(Attribute::IfName(name.to_string()));
        let asked = build_genl_request(family, NLM_F_ACK, WireguardCmd::SetDevice, &attributes);
        netlink.send_batch(vec![asked])?;
    }
    Ok(())
}
