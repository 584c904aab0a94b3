//! Exits: a tenant's own address, link or gateway for outbound traffic.

pub mod admit;
pub mod compare;
pub mod faults;
pub mod wanted;
