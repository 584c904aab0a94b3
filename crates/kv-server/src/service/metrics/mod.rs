//! The Prometheus metrics of a `netpipe kv serve` server, with etcd's names.

mod grpc_calls;
mod process;
mod server;
mod text;

pub use grpc_calls::{GrpcCallCounters, GrpcMethodCounters};
pub use server::HealthCheckCounters;
