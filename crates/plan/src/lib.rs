//! Pure functions from the wanted and the current state to the steps between them. It must not do I/O, so plans are
//! tested without root and shown by `--dry-run`.

pub mod addressing;
mod command;
pub mod default_routes;
pub mod dhcp_step;
pub mod exit_step;
pub mod ipoib_step;
pub mod kind;
pub mod lan_step;
pub mod lease;
pub mod leased_routes;
pub mod new_link;
pub mod nic_step;
pub mod ovs_step;
pub mod phys_step;
pub mod policy_step;
pub mod port;
pub mod port_security;
pub mod router;
pub mod router_step;
pub mod shape;
pub mod stand_in;
pub mod step;
pub mod teardown;
pub mod tunnel;
pub mod tunnel_step;
pub mod update;
pub mod veth_step;
pub mod vlan_step;
pub mod vlan_tracking;

pub use dhcp_step::DhcpStep;
pub use exit_step::ExitRoutingStep;
pub use lan_step::HostNetworkStep;
pub use netpipe_registry::record::NetnsSide;
pub use netpipe_sys::route::RouteWithIfName;
pub use ovs_step::OvsStep;
pub use phys_step::{MovedNic, PhysicalNicStep};
pub use policy_step::PolicyRoutingStep;
pub use router_step::{RouterStep, StepNetns};
pub use shape::ShapingStep;
pub use step::Step;
pub use tunnel_step::TunnelStep;
pub use veth_step::{TargetToTargetVeth, VethStep};
pub use vlan_step::VlanStep;
