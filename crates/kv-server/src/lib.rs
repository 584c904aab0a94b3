//! netpipe's key-value server: a cluster of members (server processes) that replicate with Raft and
//! serve the etcd v3 API. It must not know networks or netpipe's records.
//!
//! Start reading at `serve::run_member`. A request arrives in `service`, is validated there, and
//! becomes a [`RaftCommand`] if it is a write. [`RaftNode`] replicates the command with openraft
//! (`raft_types` has its type configuration), and `log` makes it durable before it is acknowledged.
//! On every member, `state_machine` then applies it to tables that match the embedded store's.
//! Reads are answered from the state machine; a linearizable read first waits for a read index.
//!
//! Raft and the first few clients share one current-thread runtime, because handing a request to
//! another thread costs more than serving it. Further clients run on `connection_threads`, and slow
//! disk work runs on separate threads.

pub mod allocator;
pub mod auth;
pub mod certs;
mod command;
pub mod config;
mod connection_threads;
pub mod error;
mod fd_limit;
mod ids;
pub mod log;
pub mod node;
mod peer;
pub mod proxy;
mod raft_types;
mod sd_notify;
pub mod serve;
pub mod service;
pub mod state_machine;
mod stats;
pub mod tls;

pub use auth::{AuthCommand, AuthStore, UserIdentity};
pub use command::{ApplyOutcome, ApplyResponse, RaftCommand, StateMachineOperation};
pub use error::EtcdError;
pub use node::RaftNode;
pub use openraft;
pub use raft_types::{MemberId, RaftMember, TypeConfig};
