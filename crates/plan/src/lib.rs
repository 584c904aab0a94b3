//! Pure functions from the wanted and the current state to the steps between them. It must not do I/O, so plans are
//! tested without root and shown by `--dry-run`.

pub mod addressing;
pub mod bridge_port;
pub mod default_routes;
pub mod dhcp_step;
pub mod host_ip_config_step;
pub mod ipoib_step;
pub mod lease;
pub mod lease_dependent_routes;
pub mod link_kind;
pub mod new_link;
pub mod nic_subinterface_step;
pub mod ovs_step;
pub mod physical_nic_step;
pub mod placeholder_address;
pub mod policy_routing_step;
pub mod port_security;
pub mod router;
pub mod router_step;
pub mod shaping;
mod shell_command;
pub mod step;
pub mod teardown;
pub mod tenant_exit_step;
pub mod tunnel;
pub mod tunnel_step;
pub mod update;
pub mod veth_step;
pub mod vlan_notrack;
pub mod vlan_step;

pub use dhcp_step::DhcpStep;
pub use host_ip_config_step::HostIpConfigStep;
pub use netpipe_registry::record::NetnsSide;
pub use netpipe_sys::route::RouteWithIfName;
pub use ovs_step::OvsStep;
pub use physical_nic_step::{NicMovedIntoTarget, PhysicalNicStep};
pub use policy_routing_step::PolicyRoutingStep;
pub use router_step::{HostOrRouterNetns, RouterStep};
pub use shaping::ShapingStep;
pub use step::Step;
pub use tenant_exit_step::TenantExitRoutingStep;
pub use tunnel_step::TunnelStep;
pub use veth_step::{TargetToTargetVeth, VethStep};
pub use vlan_step::VlanStep;
