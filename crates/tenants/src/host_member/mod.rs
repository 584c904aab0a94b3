//! The host as a member of a tenant's network.

pub mod compare;
pub mod gateway;
pub mod wanted;
