//! netpipe and etcd respond alike to raw gRPC and JSON gateway calls, including streams, and each
//! restores the other's snapshots. `scripts/fetch etcd` provides etcd's binaries.

mod browser;
mod call;
mod flags;
mod founding;
mod members;
mod plain;
mod snapshots;
mod streams;
mod unary;
