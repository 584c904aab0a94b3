//! Isolates the bridges that the networks of netpipe's Docker and Podman drivers use outside tenants.
//!
//! The engines write no rules for another driver's bridge, and Docker with `"iptables": false` none
//! for `docker_gwbridge`. `desired` says what must be closed, and `compare` closes it.

mod compare;
mod desired;

pub use compare::{
    converge_driver_bridges, is_isolation_in_use, isolate_new_gateway_ports, plan_reported_changes,
    prepare_gateway_bridge, remove_unused_isolation, repair_driver_bridges,
};
pub use desired::bridge_name_for_network_id;
