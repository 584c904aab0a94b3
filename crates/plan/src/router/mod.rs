//! The names, addresses and configuration objects of tenants' routers, shared by the steps and the
//! `tenants` crate.

pub mod allocation;
pub mod names;
mod netns_config_object;
pub mod overlay;
pub mod port;
mod port_forward;
pub mod renumber;
pub mod stale;
pub mod tenant_snat_range;

pub use netns_config_object::NetnsConfigObject;
pub use overlay::{DesiredOverlayLink, LocalOverlayConfig};
pub use port::desired_objects_for_container_port;
pub use port_forward::{DnatPortMapKind, PortForward};
