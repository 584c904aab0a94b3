//! The MVCC state machine: etcd's data model without locks, files or a clock.
//!
//! [`Tables`] are redb's rows with the changes over them that redb does not have yet. [`Writer`]
//! changes them and takes "now" from its caller, so that an embedded store and a replicated one
//! give the same answers to the same requests; [`Reader`] answers from them. The cost of an
//! operation depends on the rows that it touches and on the length of its answer, never on the size
//! of the store; see `tables` for the layout.

mod check;
mod checkpoint;
mod codec;
mod copy;
mod events;
mod export;
mod hash;
mod import;
mod lease;
mod look;
mod paths;
mod read;
mod rows;
mod span;
mod tables;
mod upkeep;
mod walk;
mod write;

pub use check::{limits as check_limits, txn as check_txn};
pub use checkpoint::{Frozen, meta_row, put_meta_row, revisions, sweep};
pub use copy::{Copied, CopyPlace, copied, copied_swept, copy, paste};
pub use events::{Event, EventKind, Events, EventsRequest};
pub use hash::Hash;
pub use import::Import;
pub use read::Reader;
pub(crate) use span::Span;
pub use tables::Tables;
pub use upkeep::forget;
pub use walk::Walk;
pub use write::Writer;

/// The most compares, or operations in one branch, that a transaction may have (etcd's
/// `--max-txn-ops`).
pub const MAX_TXN_OPS: usize = 128;

/// The most bytes a request may have (etcd's `--max-request-bytes`, 1.5 MiB).
pub const MAX_REQUEST_BYTES: usize = 1536 * 1024;

/// The longest TTL of a lease, in seconds (etcd's `MaxLeaseTTL`).
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;

/// The shortest TTL of a lease, in seconds: shorter ones are raised to it, as etcd does at its
/// default election timeout.
pub const MIN_LEASE_TTL: i64 = 2;

/// Milliseconds since the Unix epoch: leases end by the wall clock, so that a deadline holds over
/// reboots and between processes.
pub type UnixMillis = u64;
