//! Configures tenants' networks and routers, and the host's NAT. This crate must not know about
//! containers' links or container engines.
//!
//! A tenant is a set of networks that share a router, which is a network namespace. To converge is
//! to make the kernel match the records.
//!
//! The larger subjects each have a folder. Typically, `validate` checks a request, `desired`
//! computes the desired kernel state from the records, and the other files compare the kernel with
//! the desired state. [`converge`] applies the differences. docs/design/routers.md explains the
//! design.
//!
//! Start reading at `converge::converge`.

pub mod access;
pub mod address_reuse;
mod change_plan;
pub mod compose_provider;
pub mod connection_rate_limit;
pub mod connections;
mod converge;
pub mod drain;
pub mod exit;
mod firewall_bypass;
pub mod firewall_check;
pub mod flow_cleanup_journal;
pub mod guarded_host_tunnel;
pub mod host_member;
pub mod hub;
mod incremental_table;
pub mod ipam;
pub mod lagging_hosts;
pub mod lookup;
pub mod managed_network;
pub mod mesh;
pub mod multihomed;
pub mod nat;
mod netns_diff;
pub mod nft;
mod nft_diff;
pub mod object_claims;
mod object_usage;
pub mod ports;
pub mod router;
mod router_snapshot;
pub mod services;
pub mod underlay_firewall;

pub use change_plan::ConvergePlan;
pub use converge::{
    ComparisonDepth, ConvergeComponentId, ConvergeScope, converge, plan_component_convergence,
    plan_convergence_to_depth, sync_nat_with_host_routing, wait_for_running_commands,
};

#[cfg(test)]
mod tests;
