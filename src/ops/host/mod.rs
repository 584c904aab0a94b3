//! The host's own network: bridges, ports, VLANs, tunnels, routes and namespaces.

pub mod bridge;
pub mod direct_route;
pub mod dns_guard;
pub(super) mod lent;
pub mod lifecycle;
pub mod manager;
pub mod name_server;
pub mod netns;
mod subnets;
pub mod tunnel;
pub mod upstream;
