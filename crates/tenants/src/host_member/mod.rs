//! Connects the host itself to a tenant's network, as a member like any container.

pub mod compare;
pub mod desired;
pub mod host_gateway;
