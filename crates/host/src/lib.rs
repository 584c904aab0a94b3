//! The host's own network and files: bridges, ports, VLANs, tunnels, routes, addresses and `setup`. It must not know
//! tenants' routers, or how containers are attached.

pub mod address;
mod address_drift;
pub mod bridge;
pub mod direct_route;
pub mod dns;
pub mod firewall_check;
pub mod ipam_warning;
pub mod lifecycle;
pub mod nat_undo;
pub mod netns;
pub mod network_manager;
pub mod record_transfer;
pub mod setup;
pub mod tunnel;
pub mod vlan;
