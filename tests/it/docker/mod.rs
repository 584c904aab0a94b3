//! Containers of a real engine. `scripts/engine` starts one and names it in the
//! environment; without it these tests fail.

mod access;
mod agent;
mod askers;
mod attach;
mod canned_engines;
pub mod compose;
mod crowd;
mod declared;
mod discovery;
pub mod engine;
mod exit;
pub mod hook;
mod ipam;
mod isolation;
mod kept;
mod kinds;
mod lifecycle;
mod locks;
mod macvlan;
pub mod network;
mod network_faults;
mod network_isolation;
mod network_names;
mod network_options;
mod network_store_down;
mod network_tunnel;
mod networks;
mod pipework;
mod ports;
pub mod proxy;
mod rename;
mod service_records;
mod services;
mod status;
mod tenants;
mod wait;
