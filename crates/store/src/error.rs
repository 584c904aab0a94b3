//! The errors of the key-value store, which are the same for a local file and for a server. Their
//! messages are etcd's, which is also how an error from a server is recognised.

use std::fmt;

use netpipe_base::{Error, command};

/// Declares `KvError`, with one variant for each fixed etcd message.
macro_rules! define_kv_errors {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// An error of the store. The messages match etcd's `api/v3rpc/rpctypes/error.go`, because
        /// clients compare them.
        #[derive(Debug)]
        pub enum KvError {
            $($(#[$doc])* $name,)*
            /// The underlying storage failed. The error has the message, the cause and any hints.
            Storage(Box<Error>),
        }

        impl KvError {
            /// Returns the error whose fixed etcd message is `text`, if there is one.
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
    /// The request has no key (gRPC `InvalidArgument`).
    EmptyKey = "etcdserver: key is not provided",
    /// A put has `ignore_value` or `ignore_lease`, but its key does not exist (`InvalidArgument`).
    KeyNotFound = "etcdserver: key not found",
    /// A put has both a value and `ignore_value` (`InvalidArgument`).
    ValueProvided = "etcdserver: value is provided",
    /// A put has both a lease and `ignore_lease` (`InvalidArgument`).
    LeaseProvided = "etcdserver: lease is provided",
    /// A transaction has more than [`crate::state::MAX_TXN_OPS`] compares or operations in one list
    /// (`InvalidArgument`).
    TooManyOps = "etcdserver: too many operations in txn request",
    /// A transaction changes one key twice (`InvalidArgument`).
    DuplicateKey = "etcdserver: duplicate key given in txn request",
    /// The request is larger than [`crate::state::MAX_REQUEST_BYTES`] (`InvalidArgument`).
    RequestTooLarge = "etcdserver: request is too large",
    /// The sort order or sort target is unknown (`InvalidArgument`).
    InvalidSortOption = "etcdserver: invalid sort option",
    /// A compare has an unknown operator or target (`InvalidArgument`). etcd has no such message.
    InvalidCompare = "etcdserver: invalid compare in txn request",
    /// The requested revision has been compacted (`OutOfRange`).
    Compacted = "etcdserver: mvcc: required revision has been compacted",
    /// The requested revision is later than the current revision (`OutOfRange`).
    FutureRevision = "etcdserver: mvcc: required revision is a future revision",
    /// The lease does not exist (`NotFound`).
    LeaseNotFound = "etcdserver: requested lease not found",
    /// The lease id is in use (`FailedPrecondition`).
    LeaseExists = "etcdserver: lease already exists",
    /// The lease's TTL is above [`crate::state::MAX_LEASE_TTL_SECS`] (`OutOfRange`).
    LeaseTtlTooLarge = "etcdserver: too large lease TTL",
}

impl KvError {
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

/// Returns whether a shared store has answered, but does not let this client in. etcd's errors have
/// no codes of their own, so their text decides.
pub fn is_login_refused(error: &Error) -> bool {
    const REFUSALS: [&str; 3] =
        ["authentication failed", "the store requires a user", "etcdserver: permission denied"];
    let text = error.to_string();
    REFUSALS.iter().any(|refusal| text.contains(refusal))
}

/// Returns the shell commands that free space in a full store. They are joined by `;`, so that the
/// rest still run if the compaction fails because it was already done.
pub fn format_free_space_commands(revision: i64) -> String {
    command!(
        "netpipe kv compact",
        revision,
        "--physical --command-timeout 10m; netpipe kv defrag --cluster; netpipe kv alarm disarm"
    )
    .to_string()
}

pub fn damaged_store_error(reason: &str) -> Error {
    Error::failed(format!("the key-value store is damaged: {reason}"))
        .with_hint("restore the file from a backup, or move it away to start with an empty store")
}

fn redb_to_kv_error(error: redb::Error) -> KvError {
    let storage_error = match &error {
        redb::Error::Io(io_error) if io_error.kind() == std::io::ErrorKind::StorageFull => {
            Error::failed("cannot write the key-value store: the disk is full")
                .with_hint("nothing was changed; free some space and try again")
        }
        redb::Error::Io(io_error) if io_error.kind() == std::io::ErrorKind::UnexpectedEof => {
            damaged_store_error("the file was cut off")
        }
        redb::Error::Io(io_error) if io_error.kind() == std::io::ErrorKind::InvalidData => {
            damaged_store_error("the disk returns other data than written")
        }
        redb::Error::Corrupted(_) => damaged_store_error("its pages contradict each other"),
        _ => Error::failed("the key-value store failed"),
    };
    KvError::from_storage_error(storage_error.with_cause(error))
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
