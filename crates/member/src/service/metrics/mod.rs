//! The metrics of a member, with etcd's names.

mod calls;
mod counts;
mod process;
mod text;

pub use calls::{GrpcCallCounters, GrpcMethodCounters};
pub use counts::HealthCheckCounters;
