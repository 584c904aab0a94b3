//! The records, links and addresses of Docker's own networks.

pub mod bridge;
pub mod holder;
pub mod ipam;
pub mod network;
pub mod register;
