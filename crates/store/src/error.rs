//! The refusals of the store, in etcd's words.

use std::fmt;

use netpipe_base::Error;

/// Declares the refusals that have a fixed text.
macro_rules! define_kv_errors {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// An error of the store. The texts are those of etcd's `api/v3rpc/rpctypes/error.go`,
        /// because clients match them.
        #[derive(Debug)]
        pub enum KvError {
            $($(#[$doc])* $name,)*
            /// The storage below failed; carries what failed, why, and hints.
            Storage(Box<Error>),
        }

        impl KvError {
            /// The refusal that an answer of etcd stands for, if it is one of these.
            pub fn from_etcd_message(text: &str) -> Option<Self> {
                match text {
                    $($text => Some(Self::$name),)*
                    _ => None,
                }
            }
        }

        impl fmt::Display for KvError {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$name => f.write_str($text),)*
                    Self::Storage(error) => error.fmt(f),
                }
            }
        }
    };
}

define_kv_errors! {
    /// A request without a key (gRPC `InvalidArgument`).
    EmptyKey = "etcdserver: key is not provided",
    /// `ignore_value` or `ignore_lease` on a key that does not exist (`InvalidArgument`).
    KeyNotFound = "etcdserver: key not found",
    /// A value given together with `ignore_value` (`InvalidArgument`).
    ValueProvided = "etcdserver: value is provided",
    /// A lease given together with `ignore_lease` (`InvalidArgument`).
    LeaseProvided = "etcdserver: lease is provided",
    /// More than [`crate::state::MAX_TXN_OPS`] entries in a list (`InvalidArgument`).
    TooManyOps = "etcdserver: too many operations in txn request",
    /// One key changed twice in one transaction (`InvalidArgument`).
    DuplicateKey = "etcdserver: duplicate key given in txn request",
    /// More than [`crate::state::MAX_REQUEST_BYTES`] (`InvalidArgument`).
    RequestTooLarge = "etcdserver: request is too large",
    /// An order of keys that does not exist (`InvalidArgument`).
    InvalidSortOption = "etcdserver: invalid sort option",
    /// A compare that does not exist (`InvalidArgument`); etcd, whose clients cannot make one,
    /// has no text for it.
    InvalidCompare = "etcdserver: invalid compare in txn request",
    /// The revision asked for is below the compacted one (`OutOfRange`).
    Compacted = "etcdserver: mvcc: required revision has been compacted",
    /// The revision asked for has not happened yet (`OutOfRange`).
    FutureRevision = "etcdserver: mvcc: required revision is a future revision",
    /// No such lease (`NotFound`).
    LeaseNotFound = "etcdserver: requested lease not found",
    /// The lease id is in use (`FailedPrecondition`).
    LeaseExists = "etcdserver: lease already exists",
    /// A TTL above [`crate::state::MAX_LEASE_TTL_SECS`] (`OutOfRange`).
    LeaseTtlTooLarge = "etcdserver: too large lease TTL",
}

impl KvError {
    /// Wraps a failure of the storage that has its message already.
    pub fn from_storage_error(error: Error) -> Self {
        Self::Storage(Box::new(error))
    }
}

impl std::error::Error for KvError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(error) => error.source(),
            _ => None,
        }
    }
}

impl From<KvError> for Error {
    fn from(error: KvError) -> Self {
        match error {
            KvError::Storage(error) => *error,
            KvError::LeaseNotFound | KvError::KeyNotFound => Self::not_found(error.to_string()),
            KvError::LeaseExists => Self::conflict(error.to_string()),
            _ => Self::failed(error.to_string()),
        }
    }
}

impl From<KvError> for std::io::Error {
    fn from(error: KvError) -> Self {
        Self::other(error)
    }
}

pub const STORE_FULL_HINT: &str = "`netpipe status` prints the commands that free space";

/// The commands that free a store's space. A repeated compaction fails, which must not stop the others.
pub fn format_free_space_commands(revision: i64) -> String {
    format!(
        "netpipe kv compact {revision} --physical --command-timeout 10m; netpipe kv defrag --cluster; netpipe kv alarm disarm"
    )
}

/// Reports a store that netpipe cannot have left like this, and what to do about it.
pub fn damaged_store_error(why: &str) -> Error {
    Error::failed(format!("the key-value store is damaged: {why}"))
        .with_hint("restore the file from a backup, or move it away to start with an empty store")
}

/// Gives a redb failure its message and, where there is one, the way out.
fn redb_to_kv_error(error: redb::Error) -> KvError {
    let out = match &error {
        redb::Error::Io(io) if io.kind() == std::io::ErrorKind::StorageFull => {
            Error::failed("cannot write the key-value store: the disk is full")
                .with_hint("nothing was changed; free some space and try again")
        }
        redb::Error::Io(io) if io.kind() == std::io::ErrorKind::UnexpectedEof => {
            damaged_store_error("the file was cut off")
        }
        redb::Error::Io(io) if io.kind() == std::io::ErrorKind::InvalidData => {
            damaged_store_error("the disk returns other data than written")
        }
        redb::Error::Corrupted(_) => damaged_store_error("its pages contradict each other"),
        _ => Error::failed("the key-value store failed"),
    };
    KvError::from_storage_error(out.with_cause(error))
}

macro_rules! impl_from_redb_errors {
    ($($source:ty),* $(,)?) => {$(
        impl From<$source> for KvError {
            fn from(error: $source) -> Self {
                redb_to_kv_error(error.into())
            }
        }
    )*};
}

impl_from_redb_errors!(
    redb::CompactionError,
    redb::CursorError,
    redb::StorageError,
    redb::TableError,
    redb::CommitError,
    redb::TransactionError,
    redb::DatabaseError,
);
