//! Configures tenants' networks and routers, and the host's NAT. This crate must not know about
//! containers' links or container engines.
//!
//! A command first writes records of what should exist, and then *converges*: it compares the
//! kernel with the records, and removes the differences. The same code therefore creates, checks
//! and repairs.
//!
//! The larger subjects each have a folder. Typically, `validate` checks a request, `desired`
//! computes the desired kernel state from the records, and the other files compare the kernel with
//! that state. `docs/design/routers.md` explains the design.
//!
//! Start reading at `converge::converge`.

pub mod access;
pub mod address_reuse;
pub mod bulk_deletion;
mod change_plan;
pub mod compose_provider;
pub mod connection_rate_limit;
pub mod connections;
mod converge;
pub mod drain;
pub mod driver_bridges;
pub mod exit;
mod firewall_bypass;
pub mod firewall_check;
pub mod flow_cleanup_journal;
mod gateway_update;
pub mod guarded_host_tunnel;
pub mod host_member;
pub mod hub;
mod incremental_table;
pub mod ipam;
pub mod lagging_hosts;
pub mod lookup;
mod loop_guard;
pub mod managed_network;
pub mod mesh;
pub mod multihomed;
pub mod nat;
mod netns_diff;
pub mod nft;
mod nft_diff;
pub mod object_claims;
mod object_usage;
mod port_forward_update;
pub mod ports;
pub mod router;
mod router_removal;
mod router_snapshot;
pub mod services;
pub mod underlay_firewall;
mod uplink_seal;

pub use change_plan::ConvergePlan;
pub use converge::{
    ComparisonDepth, ConvergeComponentId, ConvergeScope, converge,
    create_vlan_routers_then_add_vlans, plan_component_convergence,
    plan_full_or_skeleton_convergence, sync_nat_with_host_routing,
    sync_routers_needed_by_bridge_vlans, wait_for_running_commands,
};

#[cfg(test)]
mod tests;
