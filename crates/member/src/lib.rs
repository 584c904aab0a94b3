//! netpipe's own cluster: members that agree by Raft and answer as etcd v3 does. It must not know networks or netpipe's
//! records.
//!
//! A request comes in at `service`, is checked there, and becomes a [`RaftCommand`] if it changes
//! anything. [`RaftNode`] has it replicated (`types`: openraft, behind this module alone; `log`: what
//! is durable before it is acknowledged), and `machine` applies it on every member to the same
//! tables as the embedded store has. Reads are answered from the machine, after a read index if
//! they are to be linearizable.
//!
//! Raft and the first few clients are on one current-thread runtime: handing a request to another
//! thread costs more than the request. Further clients are served by `threads` of their own, and
//! what takes long on the disk is done beside all of them.

pub mod auth;
pub mod certs;
mod command;
pub mod config;
mod descriptors;
pub mod error;
mod figures;
mod host;
mod ids;
pub mod log;
pub mod machine;
pub mod memory;
pub mod node;
mod notify;
mod peer;
pub mod proxy;
pub mod serve;
pub mod service;
mod threads;
pub mod tls;
mod types;

pub use auth::{AuthCommand, AuthStore, UserIdentity};
pub use command::{ApplyOutcome, ApplyResponse, RaftCommand, StateChange};
pub use error::EtcdError;
pub use node::RaftNode;
pub use openraft;
pub use types::{MemberId, RaftMember, TypeConfig};
