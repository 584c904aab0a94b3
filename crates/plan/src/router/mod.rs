//! The names, addresses and parts of routers, which the steps and the tenants share.

pub mod choose;
mod forward;
mod item;
pub mod names;
pub mod overlay;
pub mod port;
pub mod renumber;
pub mod stale;
pub mod uplinks;

pub use forward::{DnatPortMap, PortForward};
pub use item::NetnsObject;
pub use overlay::{LocalOverlayConfig, OverlayTunnel};
pub use port::desired_port_objects;
