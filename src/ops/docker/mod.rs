//! The records, links and addresses of Docker's own networks.

pub mod address_space;
pub mod bridge;
pub mod holder;
pub mod ipam;
pub mod kept;
mod moved;
pub mod network;
pub mod reboot;
pub mod way_out;
