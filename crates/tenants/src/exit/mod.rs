//! Exits: a tenant's own address, link or gateway for outbound traffic.

pub mod compare;
pub mod desired;
pub mod diagnose;
pub mod validate;
