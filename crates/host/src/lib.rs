//! Manages the host's own network and files: bridges, ports, VLANs, tunnels, routes, addresses and
//! `setup`. This crate must not know about tenants' routers, or how containers are attached.
//!
//! Start reading at `tunnel::add`. The `lifecycle` module has the crash-safe install, repair and
//! removal that ports, routes and tunnels share.

pub mod address;
mod address_drift;
pub mod bridge;
pub mod direct_route;
pub mod dns;
pub mod firewall_check;
pub mod lifecycle;
mod lifecycle_plan;
pub mod loop_detection;
pub mod migrate;
pub mod nat_undo;
pub mod netns;
pub mod nic_users;
pub mod ovs_port_owner;
mod port_state;
pub mod record_transfer;
pub mod recorded_loops;
pub mod setup;
pub mod tunnel;
pub mod tunnel_firewall;
pub mod vlan;

pub use bridge::ownership;
