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

pub use forward::{Forward, PortMap};
pub use item::Item;
pub use overlay::{Overlay, Tunnel};
pub use port::port_items;
