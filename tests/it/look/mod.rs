//! What people look at: who uses how much, what is called how, and where the way ends.

mod completion;
pub mod dns;
mod foreign_names;
mod metrics;
mod names;
mod port_53;
mod stats;
mod tenants;
mod top;
mod trace;
