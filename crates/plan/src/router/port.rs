//! A router's port for a container.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::NetnsConfigObject;
use netpipe_spec::IfName;
use netpipe_sys::route::static_route::StaticRoute;

/// The router's port for a container with these addresses, in a network with these gateways.
///
/// The port has the gateways' addresses too: IPv6 answers only for those of the receiving link, and ARP and
/// errors then come from the address that the container knows.
///
/// In a network of layer 2, it is only a port of the network's bridge.
pub fn desired_objects_for_container_port(
    port: &IfName,
    addresses: &[IpNetwork],
    gateways: &[IpAddr],
    bridge: Option<&IfName>,
) -> BTreeSet<NetnsConfigObject> {
    if let Some(bridge) = bridge {
        return port_master_and_up_objects(port, bridge).into();
    }
    let mut items = BTreeSet::from([
        NetnsConfigObject::Up(port.clone()),
        NetnsConfigObject::new_link_sysctl("ipv4/conf", port, "proxy_arp", "1"),
        NetnsConfigObject::new_link_sysctl("ipv4/neigh", port, "proxy_delay", "0"),
    ]);
    let is_used = |ip: &&IpAddr| addresses.iter().any(|own| own.contains(**ip));
    let used = gateways.iter().filter(is_used);
    items.extend(used.map(|ip| NetnsConfigObject::Address(port.clone(), (*ip).into())));
    // A container may still have IPv6 after its network has lost it, and the router has turned it off.
    items.extend(
        addresses
            .iter()
            .filter(|own| own.is_ipv4() || gateways.iter().any(IpAddr::is_ipv6))
            .map(|own| build_route_object(own.ip().into(), Some(port), None)),
    );
    items
}

pub fn port_master_and_up_objects(port: &IfName, bridge: &IfName) -> [NetnsConfigObject; 2] {
    [
        NetnsConfigObject::Master(port.clone(), bridge.clone()),
        NetnsConfigObject::Up(port.clone()),
    ]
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
