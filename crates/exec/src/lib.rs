//! Executes planned steps against the kernel, and keeps the undo stack for rolling them back. No
//! other crate changes the system. This crate must not know why a step is needed, or the name of
//! any router's table.
//!
//! Start reading at `Executor::run_steps`. A method that runs a step returns `false` if the step
//! changed nothing, so that a rollback does not undo it.

#![allow(clippy::disallowed_methods, reason = "the rule is for other modules")]

pub mod dns;

pub mod access_lists;
mod announce;
pub mod connections;
pub mod dhcp;
pub mod dry_run;
mod executor;
pub mod fault_injection;
pub mod host_input;
mod host_ip_config;
mod kernel_error;
pub mod link_local;
mod link_steps;
pub mod mtu_pin;
mod new_link;
mod nic;
pub mod overlay;
mod ovs;
mod physical_nic;
mod placeholder_address;
mod policy_routing;
mod recorded_lease;
mod router;
pub mod shaping;
pub mod stale_flows;
mod tenant_exit;
pub mod trial_hub;
mod tunnel;
pub mod tunnel_firewall;
mod veth;
mod vlan;
pub mod vlan_notrack;

pub use executor::{Executor, FailedSteps};
