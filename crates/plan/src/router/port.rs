//! Describes what a router needs on the port that leads to one container.
//!
//! In a routed network, the container's veth pair leads only to the router. So the port answers ARP
//! on behalf of the neighbours (proxy ARP), has the gateway's address, and gets a route to the
//! container.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::NetnsConfigObject;
use netpipe_spec::IfName;
use netpipe_sys::route::static_route::StaticRoute;

/// Returns the configuration of the router's port for a container with `addresses`, in a network
/// with `gateways`.
///
/// The port also gets the gateway addresses of the container's subnets. IPv6 neighbour discovery
/// answers only for addresses of the receiving link, and ARP and ICMP errors should come from the
/// address that the container knows.
///
/// In a layer 2 network, the port only joins the network's `bridge` and is set up.
pub fn desired_objects_for_container_port(
    port: &IfName,
    addresses: &[IpNetwork],
    gateways: &[IpAddr],
    bridge: Option<&IfName>,
) -> BTreeSet<NetnsConfigObject> {
    if let Some(bridge) = bridge {
        return desired_config_for_bridged_port(port, bridge).into();
    }

    let mut objects = BTreeSet::from([
        NetnsConfigObject::Up(port.clone()),
        NetnsConfigObject::new_link_sysctl("ipv4/conf", port, "proxy_arp", "1"),
        NetnsConfigObject::new_link_sysctl("ipv4/neigh", port, "proxy_delay", "0"),
    ]);

    let is_used = |ip: &&IpAddr| addresses.iter().any(|address| address.contains(**ip));
    let used_gateways = gateways.iter().filter(is_used);
    objects.extend(used_gateways.map(|ip| NetnsConfigObject::Address(port.clone(), (*ip).into())));

    // Skip IPv6 routes without an IPv6 gateway: a container may keep an IPv6 address after its
    // network has lost IPv6 and the router has disabled it.
    objects.extend(
        addresses
            .iter()
            .filter(|address| address.is_ipv4() || gateways.iter().any(IpAddr::is_ipv6))
            .map(|address| build_route_object(address.ip().into(), Some(port), None)),
    );
    objects
}

pub fn desired_config_for_bridged_port(port: &IfName, bridge: &IfName) -> [NetnsConfigObject; 2] {
    [NetnsConfigObject::Master(port.clone(), bridge.clone()), NetnsConfigObject::Up(port.clone())]
}

pub fn build_route_object(
    to: IpNetwork,
    link: Option<&IfName>,
    via: Option<IpAddr>,
) -> NetnsConfigObject {
    let link = link.cloned();
    let mtu = None;
    NetnsConfigObject::Route(StaticRoute { via, to, link, mtu })
}
