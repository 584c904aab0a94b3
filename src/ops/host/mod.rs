//! The host's own network: bridges, ports, VLANs, tunnels, routes and namespaces.

pub mod bridge;
pub mod direct_route;
pub mod filtering;
pub mod host_bridge;
mod lifecycle;
pub mod netns;
pub mod ovs;
pub mod port;
mod port_mtu;
pub mod tunnel;
pub mod vlan;
