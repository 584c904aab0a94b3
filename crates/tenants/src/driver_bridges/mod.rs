//! Isolates the bridges that the networks of netpipe's Docker and Podman drivers use outside tenants.
//!
//! The engines write no rules for another driver's bridge, and Docker with `"iptables": false` none
//! for `docker_gwbridge`. `desired` says what must be closed, and `compare` closes it.

mod compare;
mod desired;

pub use compare::{
    converge_driver_bridge_isolation, install_gwbridge_rules_before_connect, is_isolation_in_use,
    isolate_new_docker_gwbridge_ports, plan_isolation_changes_counted_as_drift,
    remove_unused_isolation, reresolve_store_and_converge_isolation,
};
pub use desired::bridge_name_for_network_id;
