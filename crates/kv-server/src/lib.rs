//! netpipe's own cluster: members that agree by Raft and answer as etcd v3 does. It must not know networks or netpipe's
//! records.
//!
//! A request comes in at `service`, is checked there, and becomes a [`RaftCommand`] if it changes
//! anything. [`RaftNode`] has it replicated (`raft_types`: openraft, behind this module alone; `log`: what
//! is durable before it is acknowledged), and `state_machine` applies it on every member to the same
//! tables as the embedded store has. Reads are answered from the machine, after a read index if
//! they are to be linearizable.
//!
//! Raft and the first few clients are on one current-thread runtime: handing a request to another
//! thread costs more than the request. Further clients are served by `connection_threads` of their own, and
//! what takes long on the disk is done beside all of them.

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
