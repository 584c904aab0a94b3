//! Who uses a network, bridge or tunnel. [`crate::object_claims`] changes that.

pub mod ownership;
pub mod query;
