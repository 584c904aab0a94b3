//! Tenants: their networks and routers, and the host's NAT. It must not know containers' links or engines.
//!
//! Each subject has a folder. In it, `admit` checks a request and writes its records, `wanted` computes the state of
//! the kernel from the records without I/O, and the other files compare the kernel with that state. [`converge`] makes
//! every change of a router. docs/design/routers.md has the reasons.

pub mod access;
mod change;
pub mod compose;
pub mod connections;
mod converge;
pub mod drain;
pub mod exit;
mod exposure;
pub mod firewall;
pub mod flow_notes;
pub mod host_member;
pub mod hub;
mod inside;
pub mod ipam;
pub mod lagging;
pub mod lookup;
pub mod mesh;
pub mod multihomed;
pub mod nat;
mod patched;
pub mod ports;
pub mod rate;
pub mod reused;
pub mod router;
pub mod rules;
pub mod served;
pub mod services;
mod site;
mod tables;
pub mod transport;
pub mod tunnel;
mod usage;
pub mod users;

pub use change::ConvergePlan;
pub use converge::{
    ComparisonDepth, ConvergeComponent, ConvergeScope, converge, plan_convergence,
    plan_convergence_to_depth, sync_nat_with_host_routing, wait_for_running_commands,
};

#[cfg(test)]
mod tests;
