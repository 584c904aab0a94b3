//! The link of an attachment: its names, its steps, and the parts that depend on its kind.

pub mod displaced_config;
pub mod names;
pub mod nic;
pub mod nic_side;
pub mod ovs_side;
pub mod physical_nic;
pub mod port_security;
pub mod steps;
pub mod veth;
