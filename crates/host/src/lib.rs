//! The host's own network: bridges, ports, VLANs, tunnels, routes and namespaces.

pub mod address;
pub mod bridge;
pub mod direct_route;
pub mod dns;
pub mod firewall;
pub mod lent;
pub mod lifecycle;
pub mod manager;
pub mod netns;
pub mod setup;
mod subnets;
pub mod tunnel;
