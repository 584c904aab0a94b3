//! The metrics of a member, with etcd's names.

mod grpc_calls;
mod process;
mod server;
mod text;

pub use grpc_calls::{GrpcCallCounters, GrpcMethodCounters};
pub use server::HealthCheckCounters;
