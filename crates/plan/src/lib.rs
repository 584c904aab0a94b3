//! Pure functions that compute the steps from the current state to the desired state. This crate
//! must not do I/O, so that plans can be tested without root and shown by `--dry-run`.
//!
//! Start reading at `link_kind::plan_attachment_link_creation`, which plans the link of a new attachment.
//! `step::Step` lists every change that a plan can make.

pub mod addressing;
pub mod bridge_port;
pub mod default_routes;
pub mod iproute_edits;
pub mod lease;
pub mod lease_dependent_routes;
pub mod link_kind;
pub mod link_local;
pub mod loops;
pub mod mtu;
pub mod placeholder_address;
pub mod port_security;
pub mod router;
pub mod shaping;
pub mod step;
pub mod teardown;
pub mod tunnel;
pub mod tunnel_end;
pub mod tunnel_firewall;
pub mod tunnel_hosts;
pub mod update;
pub mod vlan_notrack;

pub use netpipe_registry::record::NetnsSide;
pub use netpipe_sys::route::InterfaceRoute;
pub use shaping::ShapingStep;
pub use step::Step;
pub use step::dhcp_step::DhcpStep;
pub use step::host_ip_config_step::HostIpConfigStep;
pub use step::ovs_step::OvsStep;
pub use step::physical_nic_step::{NicMovedIntoTarget, PhysicalNicStep};
pub use step::policy_routing_step::PolicyRoutingStep;
pub use step::router_step::{RouterStep, RouterStepNetns};
pub use step::tenant_exit_step::TenantExitRoutingStep;
pub use step::tunnel_step::TunnelStep;
pub use step::veth_step::{TargetToTargetVeth, VethStep};
pub use step::vlan_step::VlanStep;
