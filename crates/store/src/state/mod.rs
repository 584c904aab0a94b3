//! The MVCC state machine: etcd's data model without locks, files or a clock.
//!
//! [`MvccTables`] are redb's rows with the changes over them that redb does not have yet. [`MvccWriter`]
//! changes them and takes "now" from its caller, so that an embedded store and a replicated one
//! give the same answers to the same requests; [`MvccReader`] answers from them. The cost of an
//! operation depends on the rows that it touches and on the length of its answer, never on the size
//! of the store; see `tables` for the layout.

mod checkpoint;
mod codec;
mod compaction_and_leases;
mod events;
mod export;
mod hash;
mod import;
mod key_span;
mod layered_table;
mod lease;
mod range_scan;
mod read;
mod read_only_txn;
mod snapshot_rows;
mod tables;
mod txn_compare;
mod txn_validation;
mod write;

pub use checkpoint::{
    ChangesToCheckpoint, purge_compacted_rows, put_meta_row, read_meta_row, read_store_revisions,
};
pub use compaction_and_leases::mark_old_revisions_compacted;
pub use events::{EventHistoryRequest, EventHistoryResponse, KvEvent, KvEventKind};
pub use hash::StoreHash;
pub use import::HistoryImporter;
pub(crate) use key_span::KeySpan;
pub use range_scan::RangeScan;
pub use read::MvccReader;
pub use snapshot_rows::{
    SnapshotCursor, SnapshotRow, encode_next_rows, import_rows_into_empty_db,
    iter_rows_of_all_tables, iter_uncompacted_rows,
};
pub use tables::MvccTables;
pub use txn_validation::{check_txn_is_well_formed, check_txn_size_limits};
pub use write::MvccWriter;

/// The most compares, or operations in one branch, that a transaction may have (etcd's
/// `--max-txn-ops`).
pub const MAX_TXN_OPS: usize = 128;

/// The most bytes a request may have (etcd's `--max-request-bytes`, 1.5 MiB).
pub const MAX_REQUEST_BYTES: usize = 1536 * 1024;

/// The longest TTL of a lease, in seconds (etcd's `MaxLeaseTTL`).
pub const MAX_LEASE_TTL_SECS: i64 = 9_000_000_000;

/// The shortest TTL of a lease, in seconds: shorter ones are raised to it, as etcd does at its
/// default election timeout.
pub const MIN_LEASE_TTL_SECS: i64 = 2;

/// Milliseconds since the Unix epoch: leases end by the wall clock, so that a deadline holds over
/// reboots and between processes.
pub type UnixMillis = u64;
