//! Runs steps, and keeps the undo stack. No other crate changes the system. It must not know why a step is wanted, or
//! the name of any router's table.

#![allow(clippy::disallowed_methods, reason = "the rule is for other modules")]

pub mod dns;

pub mod access;
mod announce;
mod apply;
pub mod connections;
pub mod dhcp;
mod exit;
pub mod fault;
mod lan;
mod new_link;
mod nic;
pub mod overlay;
mod ovs;
mod phys;
mod policy;
pub mod pretend;
mod recorded_lease;
mod refusal;
mod router;
pub mod shape;
pub mod stale_flows;
mod stand_in;
mod steps;
mod tunnel;
mod veth;
mod vlan;
pub mod vlan_tracking;

pub use apply::{Executor, FailedSteps};
