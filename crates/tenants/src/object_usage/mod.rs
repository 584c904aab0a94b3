//! Finds out who uses a network, bridge or tunnel. [`crate::object_claims`] adds and removes users.

pub mod ownership;
pub mod query;
