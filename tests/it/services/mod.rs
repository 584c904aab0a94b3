//! Services: one address for several containers.

mod names;
mod records;
mod routers;
pub mod scene;
