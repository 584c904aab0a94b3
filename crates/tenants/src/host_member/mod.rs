//! The host as a member of a tenant's network.

pub mod compare;
pub mod desired;
pub mod host_gateway;
