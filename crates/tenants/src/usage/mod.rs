//! Who uses a network, bridge or tunnel. [`crate::users`] changes that.

pub mod query;
pub mod rules;
