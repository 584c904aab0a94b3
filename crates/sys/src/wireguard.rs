//! Creates and configures kernel WireGuard links over generic netlink (`linux/wireguard.h`).
//!
//! Hosts join and leave while traffic flows, so `configure_device` touches just the peers that it
//! is given, and avoids replacing a peer's allowed addresses where adding to them is enough.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_core_for_wireguard::{Emitable as _, NlasIterator, Parseable as _};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as AllowedIpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use nix::errno::Errno;
use rtnetlink::LinkWireguard;

use crate::link::new_link;
use crate::netlink::generic::{GENLMSGHDR_BYTES, open_socket_and_resolve_family};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};
use netpipe_spec::{HexBytes32, IfName};

/// The maximum number of peers per netlink message, because the attribute that holds them is
/// limited to 64 KiB.
const MAX_PEERS_PER_MESSAGE: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelWireguardPeer {
    /// The peer's public key.
    pub key: HexBytes32,
    /// The peer's allowed IPs: the subnets that it may send from, and that are routed to it. A
    /// subnet belongs to only one peer.
    pub allowed: BTreeSet<IpNetwork>,
    /// The peer's UDP address. When configuring, `None` keeps the kernel's current endpoint, or
    /// waits for the peer to connect first.
    pub endpoint: Option<SocketAddr>,
    /// The persistent keepalive interval in seconds; 0 disables it.
    pub keepalive: u16,
}

#[derive(Default)]
pub struct WireguardDevice {
    pub private_key: Option<HexBytes32>,
    pub public_key: Option<HexBytes32>,
    pub port: u16,
    pub peers: BTreeMap<HexBytes32, KernelWireguardPeer>,
}

/// Clamps a Curve25519 private key, as the kernel does when it stores the key (RFC 7748 section 5).
pub fn clamp_private_key(HexBytes32(mut key): HexBytes32) -> HexBytes32 {
    key[0] &= 0xf8;
    key[31] = (key[31] & 0x7f) | 0x40;
    HexBytes32(key)
}

/// Creates a WireGuard link in the namespace `netns`. The link's UDP socket stays in the namespace
/// of `netlink`.
pub fn add_link_in_other_netns(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mtu: u32,
    netns: BorrowedFd<'_>,
) -> KernelResult<()> {
    new_link::create(netlink, LinkWireguard::new(name.as_str()).mtu(mtu).build(), Some(netns))
}

/// Reads the configuration of a WireGuard link in the calling thread's namespace.
pub fn get_device(name: &IfName) -> KernelResult<WireguardDevice> {
    let (mut netlink, family) =
        open_socket_and_resolve_family("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let name = [Attribute::IfName(name.to_string())];
    let request = build_genl_request(family, NLM_F_DUMP, WireguardCmd::GetDevice, &name);
    let messages = netlink.send_request(request, parse_attributes)?;

    let mut device = WireguardDevice::default();
    for attribute in messages.into_iter().flatten() {
        match attribute {
            Attribute::PrivateKey(key) => device.private_key = Some(HexBytes32(key)),
            Attribute::PublicKey(key) => device.public_key = Some(HexBytes32(key)),
            Attribute::ListenPort(port) => device.port = port,
            Attribute::Peers(peers) => {
                for raw_peer in peers {
                    merge_peer_split_across_messages(&mut device.peers, parse_peer(raw_peer));
                }
            }
            _ => {}
        }
    }
    Ok(device)
}

/// Sets the key and port of a WireGuard link in the calling thread's namespace, and removes or
/// updates the given peers. Other peers keep their sessions, unless the key changes.
pub fn configure_device(
    name: &IfName,
    private_key: HexBytes32,
    port: u16,
    removed_keys: &[HexBytes32],
    updated_peers: &[KernelWireguardPeer],
) -> KernelResult<()> {
    let (mut netlink, family) =
        open_socket_and_resolve_family("wireguard")?.ok_or(Errno::EOPNOTSUPP)?;
    let current_peers = get_device(name)?.peers;
    let mut peers: Vec<_> = removed_keys.iter().map(encode_peer_removal).collect();
    peers.extend(encode_peer_updates(&current_peers, updated_peers));

    let device_attributes = vec![Attribute::PrivateKey(private_key.0), Attribute::ListenPort(port)];
    let peer_messages =
        peers.chunks(MAX_PEERS_PER_MESSAGE).map(|chunk| vec![Attribute::Peers(chunk.to_vec())]);
    for mut attributes in [device_attributes].into_iter().chain(peer_messages) {
        attributes.push(Attribute::IfName(name.to_string()));
        let request = build_genl_request(family, NLM_F_ACK, WireguardCmd::SetDevice, &attributes);
        netlink.send_batch(vec![request])?;
    }
    Ok(())
}

fn build_genl_request(
    family: u16,
    flags: u16,
    command: WireguardCmd,
    attributes: &[Attribute],
) -> NetlinkRequest {
    let mut body = vec![0; GENLMSGHDR_BYTES + attributes.buffer_len()];
    body[0] = command.into();
    body[1] = 1; // WG_GENL_VERSION
    attributes.emit(&mut body[GENLMSGHDR_BYTES..]);
    NetlinkRequest::new(family, flags, &body)
}

/// Parses the attributes of one reply, and skips those that are malformed.
fn parse_attributes(reply: &[u8]) -> Option<Vec<Attribute>> {
    let nlas = NlasIterator::new(reply.get(GENLMSGHDR_BYTES..)?).flatten();
    Some(Vec::from_iter(nlas.flat_map(|nla| Attribute::parse(&nla))))
}

/// Adds a peer, which may be split across messages. Its later parts contain only allowed IPs.
fn merge_peer_split_across_messages(
    peers: &mut BTreeMap<HexBytes32, KernelWireguardPeer>,
    part: KernelWireguardPeer,
) {
    if let Some(peer) = peers.get_mut(&part.key) {
        peer.allowed.extend(part.allowed);
    } else {
        peers.insert(part.key, part);
    }
}

fn parse_peer(raw_peer: WireguardPeer) -> KernelWireguardPeer {
    let mut peer = KernelWireguardPeer {
        key: HexBytes32([0; 32]),
        allowed: BTreeSet::new(),
        endpoint: None,
        keepalive: 0,
    };

    for attribute in raw_peer.0 {
        match attribute {
            PeerAttribute::PublicKey(key) => peer.key = HexBytes32(key),
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
            PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive = seconds,
            PeerAttribute::AllowedIps(allowed_ips) => {
                peer.allowed.extend(allowed_ips.iter().filter_map(parse_allowed_ip));
            }
            _ => {}
        }
    }
    peer
}

fn parse_allowed_ip(allowed_ip: &WireguardAllowedIp) -> Option<IpNetwork> {
    let mut ip = None;
    let mut length = None;
    for attribute in &allowed_ip.0 {
        match attribute {
            AllowedIpAttribute::IpAddr(address) => ip = Some(*address),
            AllowedIpAttribute::Cidr(prefix_length) => length = Some(*prefix_length),
            _ => {}
        }
    }
    IpNetwork::new(ip?, length?).ok()
}

fn encode_allowed_ip(subnet: &IpNetwork) -> WireguardAllowedIp {
    let family = match subnet.ip() {
        IpAddr::V4(_) => WireguardAddressFamily::Ipv4,
        IpAddr::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        AllowedIpAttribute::Family(family),
        AllowedIpAttribute::IpAddr(subnet.ip()),
        AllowedIpAttribute::Cidr(subnet.prefix()),
    ])
}

/// Encodes `updated_peers`. Replaces a peer's allowed IPs only if one must be dropped, because the
/// peer has none for a moment during the replacement. Moving an address to another peer is atomic,
/// and needs no replacement.
fn encode_peer_updates(
    current_peers: &BTreeMap<HexBytes32, KernelWireguardPeer>,
    updated_peers: &[KernelWireguardPeer],
) -> Vec<WireguardPeer> {
    let desired_ips = BTreeSet::from_iter(updated_peers.iter().flat_map(|peer| &peer.allowed));
    let mut encoded = Vec::new();
    for peer in updated_peers {
        // The peer has an allowed subnet that none of the updated peers should have afterwards.
        // Nothing will take that subnet away from it, so its list must be replaced.
        let loses_an_ip = current_peers.get(&peer.key).is_some_and(|current| {
            current.allowed.iter().any(|subnet| !desired_ips.contains(subnet))
        });
        encoded.push(encode_peer(peer, loses_an_ip));
    }
    encoded
}

fn encode_peer_removal(key: &HexBytes32) -> WireguardPeer {
    let flags = PeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
    WireguardPeer(vec![PeerAttribute::PublicKey(key.0), flags])
}

fn encode_peer(peer: &KernelWireguardPeer, replace_allowed_ips: bool) -> WireguardPeer {
    let mut attributes = vec![
        PeerAttribute::PublicKey(peer.key.0),
        PeerAttribute::AllowedIps(peer.allowed.iter().map(encode_allowed_ip).collect()),
        PeerAttribute::PersistentKeepalive(peer.keepalive),
    ];
    if replace_allowed_ips {
        attributes.push(PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
    }
    if let Some(endpoint) = peer.endpoint {
        attributes.push(PeerAttribute::Endpoint(endpoint));
    }
    WireguardPeer(attributes)
}
