//! netpipe and etcd answer the same requests alike: raw calls by gRPC and by the JSON gateway, one
//! table of them, and streams; and each takes the others' snapshots. `scripts/fetch etcd` says where etcd's binaries are.

mod browser;
mod call;
mod flags;
mod founding;
mod members;
mod plain;
mod snapshots;
mod streams;
mod unary;
