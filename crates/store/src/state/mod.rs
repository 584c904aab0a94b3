//! etcd's data model, without locks, files or a clock.
//!
//! The store keeps several versions of each key (*MVCC*). Each change gets a new *revision*, and
//! earlier revisions can be read or watched until a *compaction* discards them. The store in a
//! single host's file and the replicated store of `netpipe kv serve` both use this module, so that
//! they respond identically. That is also why the caller supplies the current time.
//!
//! `MvccTables` are the rows of the redb database, overlaid with the changes that no *checkpoint*
//! has written there yet. `MvccReader` reads them, and `MvccWriter` changes them. An operation's
//! cost depends mainly on the rows that it touches, not on the size of the store; see `tables` for
//! the layout.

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

/// The maximum number of compares in a transaction, and of operations in each branch (etcd's
/// `--max-txn-ops`).
pub const MAX_TXN_OPS: usize = 128;

/// The maximum size of a request in bytes (etcd's `--max-request-bytes`, 1.5 MiB).
pub const MAX_REQUEST_BYTES: usize = 1536 * 1024;

/// The maximum TTL of a lease, in seconds (etcd's `MaxLeaseTTL`).
pub const MAX_LEASE_TTL_SECS: i64 = 9_000_000_000;

/// The minimum TTL of a lease, in seconds. Shorter TTLs are raised to it, as in etcd with its
/// default election timeout.
pub const MIN_LEASE_TTL_SECS: i64 = 2;

/// Milliseconds since the Unix epoch. Leases expire by the wall clock, so that a deadline is valid
/// across reboots and processes.
pub type UnixMillis = u64;
