//! Docker's plugin protocols: the network driver and the IPAM driver.

pub mod ipam;
pub mod network;
