//! The names and addresses that follow from a tenant's name and number.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use md5::{Digest, Md5};

use netpipe_spec::{IfName, Mac, NetworkName, OWNER_MARK_PREFIX, StoreId, TenantName};

/// The highest number of a tenant: each has a /31 of [`uplink_supernet`].
pub const MAX_TENANTS: u16 = netpipe_registry::tenant_numbers::MAX_TENANT_NUMBER;

/// All uplinks on the host, as a pattern of rules.
pub const UPLINK_IFNAME_PATTERN: &str = "npr*";

/// The links by which the host is a member of networks, as a pattern of rules.
pub const HOST_MEMBER_IFNAME_PATTERN: &str = "nph*";

const HOST_MEMBER_IFNAME_PREFIX: &str = "nph";

/// The uplink's name in the router.
pub const ROUTER_UPLINK_IFNAME: &str = "uplink";

const VLAN_LINK_PREFIX: &str = "npv";
const BRIDGE_IFNAME_PREFIX: &str = "npl";

/// The highest number of a host: each has an address among the next hops.
pub const MAX_HOSTS: u16 = 32766;

/// The prefix length of the next hops of IPv4.
pub const NEXT_HOP_PREFIX_LEN: u8 = 17;

/// The highest number of a network of layer 2 in its tenant.
pub const MAX_SEGMENTS_PER_TENANT: u8 = 127;

/// The first byte of a fabric's VNIs, of which the upper four bits count. Other tunnels may share the port.
pub const VNI_HIGH_BYTE: u8 = 0xe0;

pub const GRE_KEY: u32 = 0x6e70_6661;

/// The MAC of all ports of routed networks. A container knows its gateway by it, so a router that is
/// made again needs no announcement.
pub const ROUTER_PORT_MAC: Mac = Mac([0x02, 0x6e, 0x70, 0xff, 0xff, 0xff]);

/// The MAC by which a container of a routed network knows its neighbours. A link takes a multicast address without
/// any setting, and Linux accepts one in an answer of ARP.
pub const PROXY_ARP_MAC: Mac = Mac([0x03, 0x6e, 0x70, 0xff, 0xff, 0xff]);

/// The links of a router to other hosts, as a pattern of rules.
pub const TUNNEL_IFNAME_PATTERN: &str = "npx*";

const UPLINK_BASE_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);
const UPLINK_BASE_V6: Ipv6Addr = Ipv6Addr::new(0xfd6e, 0x6574, 0x7069, 0x7065, 0, 0, 0, 0);

/// The router's name in /run/netns. Hosts that are namespaces of one machine share that directory.
pub fn router_netns_name(tenant: &TenantName, store: StoreId) -> String {
    format!("netpipe-{tenant}-{store}")
}

/// The tenant of a router of this store.
pub fn parse_tenant_from_netns(netns: &str, store: StoreId) -> Option<TenantName> {
    let rest = netns.strip_prefix("netpipe-")?;
    rest.strip_suffix(&format!("-{store}"))?.parse().ok()
}

/// The alias of a router's links on the host.
pub fn router_owner_mark(tenant: &TenantName, store: StoreId) -> String {
    format!("{OWNER_MARK_PREFIX}router:{store}:{tenant}")
}

/// The store and the tenant in such an alias.
pub fn parse_router_owner_mark(alias: &str) -> Option<(StoreId, TenantName)> {
    let rest = alias
        .strip_prefix(OWNER_MARK_PREFIX)?
        .strip_prefix("router:")?;
    let (store, tenant) = rest.split_once(':')?;
    Some((store.parse().ok()?, tenant.parse().ok()?))
}

/// The host's end of the router's uplink.
pub fn host_uplink_ifname(number: u16) -> IfName {
    IfName::with_number_suffix("npr", number.into())
}

pub fn router_uplink_ifname() -> IfName {
    IfName::from_static(ROUTER_UPLINK_IFNAME)
}

pub fn lo_ifname() -> IfName {
    IfName::from_static("lo")
}

fn hashed_network_ifname(stem: &'static str, network: &NetworkName) -> IfName {
    let [a, b, c, d, ..]: [u8; 16] = Md5::digest(network.as_str()).into();
    IfName::with_number_suffix(stem, u32::from_be_bytes([a, b, c, d]))
}

/// The host's link as a member of a network. It is as long as the names of containers' links on the host, so that a
/// network manager's exception for those covers it too.
pub fn host_member_ifname(network: &NetworkName) -> IfName {
    let digest = u128::from_be_bytes(Md5::digest(network.as_str()).into());
    IfName::with_hex_suffix(HOST_MEMBER_IFNAME_PREFIX, digest >> 84)
}

pub fn is_host_member_ifname(name: &str) -> bool {
    name.starts_with(HOST_MEMBER_IFNAME_PREFIX)
}

/// Both ends of the router's veth pair into a network's VLAN.
pub fn vlan_link_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname(VLAN_LINK_PREFIX, network)
}

/// The router's bridge of a network of layer 2.
pub fn layer2_bridge_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname(BRIDGE_IFNAME_PREFIX, network)
}

/// That bridge's port to the other hosts.
pub fn layer2_vxlan_ifname(network: &NetworkName) -> IfName {
    hashed_network_ifname("npx", network)
}

/// The link for the routes to other hosts.
pub fn routed_vxlan_ifname() -> IfName {
    IfName::from_static("npx")
}

pub fn wireguard_ifname() -> IfName {
    IfName::from_static("npw")
}

/// The hub's GRE tunnel to a host.
pub fn gre_to_peer_host_ifname(host: u16) -> IfName {
    IfName::with_number_suffix("npg", host.into())
}

fn is_prefix_plus_digits(name: &str, stem: &str) -> bool {
    let number = name.strip_prefix(stem);
    number.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Whether a link in a router is the router's own, and no container's port.
pub fn is_uplink_vlan_tunnel_or_bridge(name: &str) -> bool {
    name == ROUTER_UPLINK_IFNAME
        || is_vlan_link_ifname(name)
        || is_tunnel_ifname(name)
        || is_bridge_ifname(name)
}

/// Whether a link of a router or of the hub leads to other hosts.
pub fn is_tunnel_ifname(name: &str) -> bool {
    ["npx", "npw", "npg"]
        .iter()
        .any(|stem| is_prefix_plus_digits(name, stem))
}

pub fn is_bridge_ifname(name: &str) -> bool {
    is_prefix_plus_digits(name, BRIDGE_IFNAME_PREFIX)
}

/// The hub's name in /run/netns.
pub fn fabric_hub_netns_name(store: StoreId) -> String {
    format!("netpipe.fabric-{store}")
}

/// The VNI of a tenant's routes, with segment 0, or of one of its networks of layer 2.
pub fn tenant_segment_to_vni(tenant: u16, segment: u8) -> u32 {
    u32::from(VNI_HIGH_BYTE) << 16 | u32::from(tenant) << 7 | u32::from(segment)
}

/// The tenant's number in a [`tenant_segment_to_vni`].
pub fn vni_to_tenant_number(vni: u32) -> u16 {
    u16::try_from(vni >> 7 & u32::from(MAX_TENANTS)).unwrap_or_default()
}

/// The MAC of a host in all routers.
pub fn host_overlay_mac(host: u16) -> Mac {
    let [high, low] = host.to_be_bytes();
    Mac([0x02, 0x6e, 0x70, 0, high, low])
}

/// The hub's link for probes. Routers' links are made from there, and older kernels refuse a name that is
/// taken where the request comes from (`__rtnl_newlink`).
pub fn hub_probe_ifname() -> IfName {
    IfName::from_static("npx0")
}

/// The address by which routers route to a host.
pub fn overlay_next_hop_ip_of_host(host: u16, ipv6: bool) -> IpAddr {
    let [high, low] = host.to_be_bytes();
    if ipv6 {
        Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 1, host).into()
    } else {
        Ipv4Addr::new(169, 254, 128 | high, low).into()
    }
}

/// A host's address inside GRE or WireGuard. Only hubs see it.
pub fn host_inner_tunnel_ip(host: u16) -> IpAddr {
    let [high, low] = host.to_be_bytes();
    Ipv4Addr::new(100, 64, high, low).into()
}

/// The second address of a host behind NAT inside WireGuard. No relay carries it, so it tests the direct way.
pub fn unrelayed_path_probe_ip(host: u16) -> IpAddr {
    let [high, low] = host.to_be_bytes();
    Ipv4Addr::new(100, 65, high, low).into()
}

pub fn is_vlan_link_ifname(name: &str) -> bool {
    name.starts_with(VLAN_LINK_PREFIX)
}

/// The addresses of all uplinks of a family.
pub fn uplink_supernet(ipv6: bool) -> IpNetwork {
    if ipv6 {
        build_ip_network(UPLINK_BASE_V6.into(), 64)
    } else {
        build_ip_network(UPLINK_BASE_V4.into(), 18)
    }
}

/// The uplink's address on the host, and that in the router.
pub fn uplink_address_pair(number: u16, ipv6: bool) -> [IpNetwork; 2] {
    [0, 1].map(|end| {
        let nth = 2 * u32::from(number) + end;
        if ipv6 {
            let ip = Ipv6Addr::from_bits(UPLINK_BASE_V6.to_bits() + u128::from(nth));
            build_ip_network(ip.into(), 127)
        } else {
            build_ip_network(
                Ipv4Addr::from_bits(UPLINK_BASE_V4.to_bits() + nth).into(),
                31,
            )
        }
    })
}

/// An address with a prefix length that its family has.
pub fn build_ip_network(ip: IpAddr, length: u8) -> IpNetwork {
    let made = match ip {
        IpAddr::V4(v4) => Ipv4Network::new_checked(v4, length).map(IpNetwork::V4),
        IpAddr::V6(v6) => Ipv6Network::new_checked(v6, length).map(IpNetwork::V6),
    };
    made.unwrap_or_else(|| ip.into())
}
