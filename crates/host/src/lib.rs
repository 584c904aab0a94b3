//! The host's own network: bridges, ports, VLANs, tunnels, routes and namespaces.

pub mod address;
pub mod bridge;
pub mod direct_route;
pub mod dns_guard;
pub mod exposure;
pub mod firewall;
pub mod lent;
pub mod lifecycle;
pub mod manager;
pub mod name_server;
pub mod netns;
pub mod setup;
mod subnets;
pub mod tunnel;
pub mod upstream;
