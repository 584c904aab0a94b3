//! The host's NAT for tenants' uplinks and for bridges, with the forwarding that it needs.

pub mod compare;
pub mod engine_isolation;
pub mod forward_policy;
pub mod forwarding;
pub mod rules;
pub mod tunnel_guard;
pub mod uplink_addressing;
