//! Services: one address for several containers.

mod names;
mod ports;
mod records;
mod routers;
pub mod scene;
