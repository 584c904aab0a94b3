//! The host's NAT for tenants' uplinks and for bridges, with the forwarding that it needs.

pub mod compare;
pub mod engines;
pub mod forwarding;
pub mod policy;
pub mod rules;
pub mod tunnels;
pub mod uplinks;
