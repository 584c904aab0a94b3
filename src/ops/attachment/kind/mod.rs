//! The parts of an attachment that depend on its kind of link.

pub mod nic;
pub mod nic_side;
pub mod ovs_side;
pub mod phys;
pub mod veth;
