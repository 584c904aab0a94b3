//! Derives the names, MACs and addresses of netpipe's routers from a few numbers, so that they need
//! not be stored and every host arrives at the same ones.
//!
//! A link's prefix shows its purpose:
//! - `npr`: the host's end of an uplink
//! - `nph`: the host's own link into a network
//! - `npv`: a router's link into a VLAN
//! - `npl`: a router's bridge for a layer 2 network
//! - `npx`: a VXLAN link. Plain `npx` carries a router's routed traffic, `npx0` the hub's probes,
//!   and `npx` with a hash one layer 2 network.
//! - `npw`, `npg`: a WireGuard or GRE link in the hub
//!
//! An address's range shows its purpose too:
//! - `169.254.64.0/18`: the two ends of each uplink, by tenant number
//! - `169.254.128.0/17`: the next hop by which routers reach a host, by host number
//! - `100.64.0.0/16`: a host inside the GRE or WireGuard tunnel
//! - `100.65.0.0/16`: the second WireGuard address of a host behind NAT
//!
//! The `StoreId` in a name keeps apart the installations that share a machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use md5::{Digest, Md5};

use netpipe_spec::{IfName, Mac, NetworkName, OWNER_MARK_PREFIX, StoreId, TenantName};
use netpipe_sys::firewall::IpFamily;

/// The highest tenant number. Each tenant has a /31, and for IPv6 a /127, within
/// [`uplink_supernet`].
pub const MAX_TENANTS: u16 = netpipe_registry::tenant_numbers::MAX_TENANT_NUMBER;

/// The firewall pattern that matches the host-side names of all router uplinks.
pub const UPLINK_IFNAME_PATTERN: &str = "npr*";

/// The firewall pattern that matches the links through which the host itself is a member of
/// networks.
pub const HOST_MEMBER_IFNAME_PATTERN: &str = "nph*";

const HOST_MEMBER_IFNAME_PREFIX: &str = "nph";

/// The name of the uplink inside the router's namespace.
pub const ROUTER_UPLINK_IFNAME: &str = "uplink";

const VLAN_LINK_PREFIX: &str = "npv";
const BRIDGE_IFNAME_PREFIX: &str = "npl";

/// The highest host number in a fabric. Each host needs an address in the range of next hops.
pub const MAX_HOSTS: u16 = 32766;

/// The prefix length of the range of IPv4 next hops.
pub const NEXT_HOP_PREFIX_LEN: u8 = 17;

/// The highest segment number of a layer 2 network within its tenant.
pub const MAX_SEGMENTS_PER_TENANT: u8 = 127;

/// The first byte of a fabric's VNIs. Its upper four bits distinguish them from the VNIs of other
/// tunnels, which may share the UDP port.
pub const VNI_HIGH_BYTE: u8 = 0xe0;

/// The number of low bits of a VNI that hold the segment number. The tenant number comes next.
const VNI_SEGMENT_BITS: u32 = 7;

/// The key of a fabric's GRE tunnels: "npfa" in ASCII.
pub const GRE_KEY: u32 = 0x6e70_6661;

/// The MAC of every router port in a routed network. Containers know their gateway by this MAC, so
/// a recreated router need not announce itself.
pub const ROUTER_PORT_MAC: Mac = Mac([0x02, 0x6e, 0x70, 0xff, 0xff, 0xff]);

/// The MAC that a container in a routed network learns for all its neighbours. It is a multicast
/// address, which a link receives without any configuration, and which Linux accepts in an ARP
/// reply.
pub const PROXY_ARP_MAC: Mac = Mac([0x03, 0x6e, 0x70, 0xff, 0xff, 0xff]);

/// The firewall pattern that matches a router's links to other hosts.
pub const TUNNEL_IFNAME_PATTERN: &str = "npx*";

const UPLINK_BASE_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);
const UPLINK_BASE_V6: Ipv6Addr = Ipv6Addr::new(0xfd6e, 0x6574, 0x7069, 0x7065, 0, 0, 0, 0);

/// Returns the name of a router's namespace in /run/netns. It includes the store ID, because hosts
/// that are namespaces on one machine share that directory.
pub fn router_netns_name(tenant: &TenantName, store: StoreId) -> String {
    format!("netpipe-{tenant}-{store}")
}

/// Returns the tenant whose router has this namespace name, if the router belongs to `store`.
pub fn parse_tenant_from_netns(netns: &str, store: StoreId) -> Option<TenantName> {
    let rest = netns.strip_prefix("netpipe-")?;
    rest.strip_suffix(&format!("-{store}"))?.parse().ok()
}

pub fn fabric_hub_netns_name(store: StoreId) -> String {
    format!("netpipe.fabric-{store}")
}

pub fn router_owner_mark(tenant: &TenantName, store: StoreId) -> String {
    format!("{OWNER_MARK_PREFIX}router:{store}:{tenant}")
}

pub fn parse_router_owner_mark(alias: &str) -> Option<(StoreId, TenantName)> {
    let rest = alias.strip_prefix(OWNER_MARK_PREFIX)?.strip_prefix("router:")?;
    let (store, tenant) = rest.split_once(':')?;
    Some((store.parse().ok()?, tenant.parse().ok()?))
}

pub fn host_uplink_ifname(tenant_number: u16) -> IfName {
    IfName::with_number_suffix("npr", tenant_number.into())
}

pub fn router_uplink_ifname() -> IfName {
    IfName::from_static(ROUTER_UPLINK_IFNAME)
}

pub fn lo_ifname() -> IfName {
    IfName::from_static("lo")
}

/// Returns the name of the link through which the host is a member of a network. The name is as
/// long as the host-side names of containers' links, so that a network manager's pattern for
/// ignoring those links also matches it.
pub fn host_member_ifname(network: &NetworkName) -> IfName {
    let digest = u128::from_be_bytes(Md5::digest(network.as_str()).into());
    // Drop the low 84 bits of the digest. The remaining 44 give 11 hexadecimal digits.
    IfName::with_hex_suffix(HOST_MEMBER_IFNAME_PREFIX, digest >> 84)
}

pub fn is_host_member_ifname(name: &str) -> bool {
    name.starts_with(HOST_MEMBER_IFNAME_PREFIX)
}

/// Returns the name of both ends of the veth pair that connects a router to a network's VLAN.
pub fn vlan_link_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname(VLAN_LINK_PREFIX, network)
}

pub fn layer2_bridge_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname(BRIDGE_IFNAME_PREFIX, network)
}

/// Returns the name of the VXLAN port that connects a layer 2 network's bridge to other hosts.
pub fn layer2_vxlan_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname("npx", network)
}

pub fn routed_vxlan_ifname() -> IfName {
    IfName::from_static("npx")
}

pub fn wireguard_ifname() -> IfName {
    IfName::from_static("npw")
}

pub fn gre_to_peer_host_ifname(host_number: u16) -> IfName {
    IfName::with_number_suffix("npg", host_number.into())
}

/// Returns the name of the hub's link on which a fabric's hosts probe each other.
///
/// The name differs from the routers' link names, because a GRE link is created in the hub's
/// namespace before it moves.
pub fn hub_probe_ifname() -> IfName {
    IfName::from_static("npx0")
}

/// Builds a link name from `stem` and a hash of the network's name, which may itself be too long
/// for a link.
fn hashed_network_ifname(stem: &'static str, network: &NetworkName) -> IfName {
    let [a, b, c, d, ..]: [u8; 16] = Md5::digest(network.as_str()).into();
    IfName::with_number_suffix(stem, u32::from_be_bytes([a, b, c, d]))
}

/// Returns whether a link in a router belongs to the router itself, as opposed to being a
/// container's port.
pub fn is_uplink_vlan_tunnel_or_bridge(name: &str) -> bool {
    name == ROUTER_UPLINK_IFNAME
        || is_vlan_link_ifname(name)
        || is_tunnel_ifname(name)
        || is_bridge_ifname(name)
}

/// Returns whether a link name is that of a tunnel to other hosts, in a tenant's router or in the
/// hub.
pub fn is_tunnel_ifname(name: &str) -> bool {
    ["npx", "npw", "npg"].iter().any(|stem| is_prefix_plus_digits(name, stem))
}

pub fn is_vlan_link_ifname(name: &str) -> bool {
    name.starts_with(VLAN_LINK_PREFIX)
}

/// Returns whether `name` is `stem` followed by nothing but digits. The bare stem counts too.
fn is_prefix_plus_digits(name: &str, stem: &str) -> bool {
    let number = name.strip_prefix(stem);
    number.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))
}

pub fn is_bridge_ifname(name: &str) -> bool {
    is_prefix_plus_digits(name, BRIDGE_IFNAME_PREFIX)
}

/// Returns the VNI for a tenant's routed traffic (segment 0), or for one of its layer 2 networks.
/// From the top, its 24 bits are: 4 fixed bits, 13 for the tenant, and 7 for the segment.
pub fn tenant_segment_to_vni(tenant_number: u16, segment: u8) -> u32 {
    (u32::from(VNI_HIGH_BYTE) << 16)
        | (u32::from(tenant_number) << VNI_SEGMENT_BITS)
        | u32::from(segment)
}

pub fn vni_to_tenant_number(vni: u32) -> u16 {
    // `MAX_TENANTS` has all 13 bits set, and so serves as the mask.
    u16::try_from((vni >> VNI_SEGMENT_BITS) & u32::from(MAX_TENANTS)).unwrap_or_default()
}

/// Returns the overlay MAC of a host, which is the same in all routers.
pub fn host_overlay_mac(host_number: u16) -> Mac {
    let [high, low] = host_number.to_be_bytes();
    // `02` marks a locally administered MAC, and `6e:70` is `np` in ASCII.
    Mac([0x02, 0x6e, 0x70, 0, high, low])
}

/// Returns the next-hop address through which routers reach the host with this number.
pub fn overlay_next_hop_ip_of_host(host_number: u16, family: IpFamily) -> IpAddr {
    let [high, low] = host_number.to_be_bytes();
    if family == IpFamily::V6 {
        Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 1, host_number).into()
    } else {
        // Setting the top bit puts the address into 169.254.128.0/17, clear of the uplinks' range.
        Ipv4Addr::new(169, 254, 128 | high, low).into()
    }
}

/// Returns a host's address inside the GRE or WireGuard tunnel. Containers and routers never see
/// this address.
pub fn host_inner_tunnel_ip(host_number: u16) -> IpAddr {
    let [high, low] = host_number.to_be_bytes();
    Ipv4Addr::new(100, 64, high, low).into()
}

/// Returns the second WireGuard address of a host behind NAT. A relay, the host that forwards
/// traffic for hosts behind NAT, does not forward this address. So a probe to it tests the direct
/// path.
pub fn unrelayed_path_probe_ip(host_number: u16) -> IpAddr {
    let [high, low] = host_number.to_be_bytes();
    Ipv4Addr::new(100, 65, high, low).into()
}

/// Returns the subnet that contains the addresses of all router uplinks of one family.
pub fn uplink_supernet(family: IpFamily) -> IpNetwork {
    if family == IpFamily::V6 {
        build_ip_network(UPLINK_BASE_V6.into(), 64)
    } else {
        build_ip_network(UPLINK_BASE_V4.into(), 18)
    }
}

/// Returns the addresses of a tenant's uplink: the host's end, then the router's end.
pub fn uplink_address_pair(tenant_number: u16, family: IpFamily) -> [IpNetwork; 2] {
    // Tenant number N gets the addresses 2N and 2N + 1 of the range, which form one /31 or /127.
    [0, 1].map(|end| {
        let offset = 2 * u32::from(tenant_number) + end;
        if family == IpFamily::V6 {
            let ip = Ipv6Addr::from_bits(UPLINK_BASE_V6.to_bits() + u128::from(offset));
            build_ip_network(ip.into(), 127)
        } else {
            build_ip_network(Ipv4Addr::from_bits(UPLINK_BASE_V4.to_bits() + offset).into(), 31)
        }
    })
}

/// Combines an address and a prefix length. A length that is invalid for the family gives a host
/// prefix.
pub fn build_ip_network(ip: IpAddr, length: u8) -> IpNetwork {
    let network = match ip {
        IpAddr::V4(v4) => Ipv4Network::new_checked(v4, length).map(IpNetwork::V4),
        IpAddr::V6(v6) => Ipv6Network::new_checked(v6, length).map(IpNetwork::V6),
    };
    network.unwrap_or_else(|| ip.into())
}
