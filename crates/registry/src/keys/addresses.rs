//! The keys under `addresses`: addresses, services, fabric-wide ports and drained hosts.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_spec::{IfName, NetworkName, ServiceName, TenantName};

use super::{ROOT_PREFIX, build_key, split_key};

pub fn all_addresses_prefix() -> Vec<u8> {
    build_key(["addresses", ""])
}

pub fn network_addresses_key_prefix(network: &NetworkName) -> Vec<u8> {
    build_key(["addresses", network.as_str(), ""])
}

/// Returns a key prefix that covers a subnet's addresses: the leading octets or groups that they
/// all share as text.
///
/// For `10.1.16.0/20`, the prefix ends in `10.1.`, so it can cover addresses outside the subnet as
/// well.
pub fn subnet_addresses_key_prefix(network: &NetworkName, subnet: IpNetwork) -> Vec<u8> {
    // Leave out the last octet or group, because no separator follows it.
    const MAX_IPV4_OCTETS: usize = 3;
    const MAX_IPV6_GROUPS: usize = 7;

    let prefix_len = usize::from(subnet.prefix());
    let parts: Vec<String> = match subnet.network() {
        IpAddr::V4(ip) => {
            let octets = ip.octets().into_iter().take(MAX_IPV4_OCTETS.min(prefix_len / 8));
            octets.map(|octet| format!("{octet}.")).collect()
        }
        // Stop at the first zero group, because an address's text may abbreviate it as `::`.
        IpAddr::V6(ip) => ip
            .segments()
            .into_iter()
            .take(MAX_IPV6_GROUPS.min(prefix_len / 16))
            .take_while(|group| *group != 0)
            .map(|group| format!("{group:x}:"))
            .collect(),
    };

    build_key(["addresses", network.as_str(), &parts.concat()])
}

pub fn address_key(network: &NetworkName, ip: IpAddr) -> Vec<u8> {
    build_key(["addresses", network.as_str(), &ip.to_string()])
}

/// Returns the key of an address that a host has on its link `name`.
///
/// The key lies below the `address_key` of the same address in `space`, as in
/// `addresses/br0@/10.0.0.1/h1/br0`.
pub fn host_own_interface_ip_key(
    space: &NetworkName,
    ip: IpAddr,
    host: &str,
    name: &IfName,
) -> Vec<u8> {
    let ip = ip.to_string();
    build_key(["addresses", space.as_str(), &ip, host, name.as_str()])
}

/// Returns the key range that covers an [`address_key`] and each [`host_own_interface_ip_key`]
/// below it. The range ends at the key followed by `0`, which is the byte after `/`.
pub fn key_range_for_owners_of_ip(network: &NetworkName, ip: IpAddr) -> (Vec<u8>, Vec<u8>) {
    let first = address_key(network, ip);
    let end = [first.as_slice(), b"0"].concat();
    (first, end)
}

pub fn is_host_own_interface_ip_key(key: &[u8]) -> bool {
    split_key::<4>(key, "addresses").is_some()
}

/// Extracts the address space and the IP address from an [`address_key`] or a
/// [`host_own_interface_ip_key`].
pub fn parse_network_and_ip(key: &[u8]) -> Option<(NetworkName, IpAddr)> {
    // After `addresses`, a key has either `<SPACE>/<IP>` or `<SPACE>/<IP>/<HOST>/<LINK>`.
    let split_host_address_key =
        || split_key(key, "addresses").map(|[space, ip, _, _]| [space, ip]);
    let [network, ip] = split_key(key, "addresses").or_else(split_host_address_key)?;
    Some((network.parse().ok()?, ip.parse().ok()?))
}

/// Returns the prefix of each [`freed_address_key`]. The prefix is under `addresses`, because every
/// host of a fabric may write there and every agent watches those keys.
pub fn freed_addresses_prefix() -> Vec<u8> {
    build_key(["addresses", "~freed", ""])
}

/// Returns the key that remembers the previous owners of a tenant's freed address, until all hosts
/// have forgotten them.
pub fn freed_address_key(tenant: &TenantName, ip: IpAddr) -> Vec<u8> {
    build_key(["addresses", "~freed", tenant.as_str(), &ip.to_string()])
}

// --- Services, fabric-wide ports and drains ---

/// Returns the prefix of the shared keys for services, fabric ports and drains. These keys are
/// under `addresses`, which every host of a fabric may write and every agent watches. Each key has
/// three parts after `addresses`, so no release mistakes it for an address.
pub fn services_ports_and_drains_prefix() -> Vec<u8> {
    let mut prefix = all_addresses_prefix();
    prefix.push(b':');
    prefix
}

/// Builds a key under `addresses/:<KIND>`, such as `addresses/:services/acme/api`. Network names
/// cannot contain a colon, so these keys cannot collide with a network's addresses.
fn build_service_port_or_drain_key(kind: &str, rest: [&str; 2]) -> Vec<u8> {
    // Let `build_key` escape the last two parts, and cut off the root that it puts in front. What
    // remains looks like `/acme/api`.
    let rooted_rest = build_key(rest);
    let escaped_rest = &rooted_rest[ROOT_PREFIX.len()..];
    [services_ports_and_drains_prefix().as_slice(), kind.as_bytes(), escaped_rest].concat()
}

pub fn service_key(tenant: &TenantName, name: &ServiceName) -> Vec<u8> {
    build_service_port_or_drain_key("services", [tenant.as_str(), name.as_str()])
}

pub fn tenant_services_prefix(tenant: &TenantName) -> Vec<u8> {
    build_service_port_or_drain_key("services", [tenant.as_str(), ""])
}

pub fn parse_tenant_and_service_name(key: &[u8]) -> Option<(TenantName, ServiceName)> {
    let [kind, tenant, name] = split_key(key, "addresses")?;
    if kind != ":services" {
        return None;
    }
    Some((tenant.parse().ok()?, name.parse().ok()?))
}

pub fn fabric_ports_key() -> Vec<u8> {
    build_service_port_or_drain_key("fabric", ["ports", "all"])
}

pub fn drained_hosts_prefix() -> Vec<u8> {
    build_service_port_or_drain_key("hosts", ["drained", ""])
}

pub fn drained_host_key(host: &str) -> Vec<u8> {
    build_service_port_or_drain_key("hosts", ["drained", host])
}

pub fn parse_drained_host(key: &[u8]) -> Option<String> {
    if !key.starts_with(&drained_hosts_prefix()) {
        return None;
    }
    let [_, _, host] = split_key(key, "addresses")?;
    Some(host)
}
