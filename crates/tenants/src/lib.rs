//! Tenants.

pub mod compose;
pub mod ipam;
pub mod router;
