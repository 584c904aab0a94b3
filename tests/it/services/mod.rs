//! Services: one address for several containers.

mod hosts;
mod names;
mod ports;
mod records;
mod routers;
pub mod scene;
mod views;
