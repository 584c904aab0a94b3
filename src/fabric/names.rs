//! The names and addresses that follow from a tenant's name and number.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use md5::{Digest, Md5};

use crate::spec::{IfName, MARK, Mac, NetworkName, StoreId, TenantName};

/// The highest number of a tenant: each has a /31 of [`uplinks`].
pub const MOST_TENANTS: u16 = 8191;

/// All uplinks on the host, as a pattern of rules.
pub const UPLINKS: &str = "npr*";

/// The uplink's name in the router.
pub const UPLINK: &str = "uplink";

const LEG: &str = "npv";

/// The MAC of all ports of routed networks. A container knows its gateway by it, so a router that is
/// made again needs no announcement.
pub const PORT_MAC: Mac = Mac([0x02, 0x6e, 0x70, 0xff, 0xff, 0xff]);

const V4: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);
const V6: Ipv6Addr = Ipv6Addr::new(0xfd6e, 0x6574, 0x7069, 0x7065, 0, 0, 0, 0);

/// The router's name in /run/netns. Hosts that are namespaces of one machine share that directory.
pub fn netns(tenant: &TenantName, store: StoreId) -> String {
    format!("netpipe-{tenant}-{store}")
}

/// The tenant of a router of this store.
pub fn tenant_of(netns: &str, store: StoreId) -> Option<TenantName> {
    let rest = netns.strip_prefix("netpipe-")?;
    rest.strip_suffix(&format!("-{store}"))?.parse().ok()
}

/// The alias of a router's links on the host.
pub fn mark(tenant: &TenantName, store: StoreId) -> String {
    format!("{MARK}router:{store}:{tenant}")
}

/// The store and the tenant in such an alias.
pub fn of_mark(alias: &str) -> Option<(StoreId, TenantName)> {
    let rest = alias.strip_prefix(MARK)?.strip_prefix("router:")?;
    let (store, tenant) = rest.split_once(':')?;
    Some((store.parse().ok()?, tenant.parse().ok()?))
}

/// The host's end of the router's way out.
pub fn uplink(number: u16) -> IfName {
    IfName::numbered("npr", number.into())
}

pub fn uplink_inside() -> IfName {
    IfName::known(UPLINK)
}

pub fn loopback() -> IfName {
    IfName::known("lo")
}

/// Both ends of the router's veth pair into a network's VLAN.
pub fn leg(network: &NetworkName) -> IfName {
    let [a, b, c, d, ..]: [u8; 16] = Md5::digest(network.as_str()).into();
    IfName::numbered(LEG, u32::from_be_bytes([a, b, c, d]))
}

pub fn is_leg(name: &str) -> bool {
    name.starts_with(LEG)
}

/// The addresses of all uplinks of a family.
pub fn uplinks(ipv6: bool) -> IpNetwork {
    match ipv6 {
        false => prefixed(V4.into(), 18),
        true => prefixed(V6.into(), 64),
    }
}

/// The uplink's address on the host, and that in the router.
pub fn uplink_ends(number: u16, ipv6: bool) -> [IpNetwork; 2] {
    [0, 1].map(|end| {
        let nth = 2 * u32::from(number) + end;
        match ipv6 {
            false => prefixed(Ipv4Addr::from_bits(V4.to_bits() + nth).into(), 31),
            true => prefixed(
                Ipv6Addr::from_bits(V6.to_bits() + u128::from(nth)).into(),
                127,
            ),
        }
    })
}

/// An address with a prefix length that its family has.
pub fn prefixed(ip: IpAddr, length: u8) -> IpNetwork {
    let made = match ip {
        IpAddr::V4(v4) => Ipv4Network::new_checked(v4, length).map(IpNetwork::V4),
        IpAddr::V6(v6) => Ipv6Network::new_checked(v6, length).map(IpNetwork::V6),
    };
    made.unwrap_or_else(|| ip.into())
}
