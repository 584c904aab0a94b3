//! The host's own network and files: bridges, ports, VLANs, tunnels, routes, addresses and `setup`. It must not know
//! tenants' routers, or how containers are attached.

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
pub mod transfer;
pub mod tunnel;
pub mod unshared;
pub mod vlan;
