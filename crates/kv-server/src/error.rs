//! The errors that `netpipe kv serve` returns to its clients.
//!
//! etcd's client libraries recognise an error by its gRPC code and its exact text. `EtcdError`
//! therefore has a variant for each of etcd's fixed errors, and `Other` for the rest.

use std::fmt;

use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use netpipe_base::Error;
use netpipe_store::KvError;

pub type EtcdResult<T = ()> = Result<T, EtcdError>;

macro_rules! define_etcd_errors {
    ($($name:ident, $code:ident, $text:literal;)*) => {
        /// An error that a member returns to a client. The codes and messages match etcd 3.5's
        /// `api/v3rpc/rpctypes/error.go`, because clients compare them.
        ///
        /// Errors are serialised by variant index, both to other members and with a request's
        /// result, so no variant may change its position.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum EtcdError {
            $($name,)*
            /// An error that is not in etcd's table of fixed messages.
            Other { code: i32, text: String },
        }

        impl EtcdError {
            pub fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                    Self::Other { code, .. } => Code::from_i32(*code),
                }
            }

            pub fn text(&self) -> &str {
                match self {
                    $(Self::$name => $text,)*
                    Self::Other { text, .. } => text,
                }
            }

            /// Returns the error whose fixed message is `text`, if there is one.
            pub fn from_etcd_message(text: &str) -> Option<Self> {
                match text {
                    $($text => Some(Self::$name),)*
                    _ => None,
                }
            }

            #[cfg(test)]
            pub(super) fn all() -> Vec<Self> {
                vec![$(Self::$name),*]
            }
        }
    };
}

// Each entry is the variant, the gRPC code and the message. Do not add entries here, because that
// would change the index of `Other`. Add a new variant after `Other` in the macro instead.
define_etcd_errors! {
    EmptyKey, InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound, InvalidArgument, "etcdserver: key not found";
    ValueProvided, InvalidArgument, "etcdserver: value is provided";
    LeaseProvided, InvalidArgument, "etcdserver: lease is provided";
    TooManyOps, InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey, InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidClientApiVersion, InvalidArgument, "etcdserver: invalid client api version";
    InvalidSortOption, InvalidArgument, "etcdserver: invalid sort option";
    Compacted, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    LeaseNotFound, NotFound, "etcdserver: requested lease not found";
    LeaseExists, FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge, OutOfRange, "etcdserver: too large lease TTL";
    WatchCanceled, Cancelled, "etcdserver: watch canceled";
    MemberExists, FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlExists, FailedPrecondition, "etcdserver: Peer URLs already exists";
    MemberNotEnoughStarted, FailedPrecondition,
        "etcdserver: re-configuration failed due to not enough started members";
    MemberBadUrls, InvalidArgument, "etcdserver: given member URLs are invalid";
    MemberNotFound, NotFound, "etcdserver: member not found";
    MemberNotLearner, FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady, FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners, FailedPrecondition, "etcdserver: too many learner members in cluster";
    ClusterIdMismatch, FailedPrecondition, "etcdserver: cluster ID mismatch";
    RequestTooLarge, InvalidArgument, "etcdserver: request is too large";
    TooManyRequests, ResourceExhausted, "etcdserver: too many requests";
    RootUserNotExist, FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleNotExist, FailedPrecondition, "etcdserver: root user does not have root role";
    UserAlreadyExists, FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty, InvalidArgument, "etcdserver: user name is empty";
    UserNotFound, FailedPrecondition, "etcdserver: user name not found";
    RoleAlreadyExists, FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound, FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty, InvalidArgument, "etcdserver: role name is empty";
    AuthFailed, InvalidArgument,
        "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven, InvalidArgument, "etcdserver: permission not given";
    PermissionDenied, PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted, FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted, FailedPrecondition,
        "etcdserver: permission is not granted to the role";
    AuthNotEnabled, FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken, Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthMgmt, InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision, InvalidArgument, "etcdserver: revision of auth store is old";
    NoLeader, Unavailable, "etcdserver: no leader";
    NotLeader, FailedPrecondition, "etcdserver: not leader";
    LeaderChanged, Unavailable, "etcdserver: leader changed";
    NotCapable, Unavailable, "etcdserver: not capable";
    Stopped, Unavailable, "etcdserver: server stopped";
    Timeout, Unavailable, "etcdserver: request timed out";
    TimeoutLeaderFail, Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutConnectionLost, Unavailable,
        "etcdserver: request timed out, possibly due to connection lost";
    TimeoutWaitAppliedIndex, Unavailable,
        "etcdserver: request timed out, waiting for the applied index took too long";
    Unhealthy, Unavailable, "etcdserver: unhealthy cluster";
    Corrupt, DataLoss, "etcdserver: corrupt cluster";
    NotSupportedForLearner, Unavailable, "etcdserver: rpc not supported for learner";
    BadLeaderTransferee, FailedPrecondition, "etcdserver: bad leader transferee";
    ClusterVersionUnavailable, Unavailable,
        "etcdserver: cluster version not found during downgrade";
    WrongDowngradeVersionFormat, InvalidArgument,
        "etcdserver: wrong downgrade target version format";
    InvalidDowngradeTargetVersion, InvalidArgument,
        "etcdserver: invalid downgrade target version";
    DowngradeInProcess, FailedPrecondition,
        "etcdserver: cluster has a downgrade job in progress";
    NoInflightDowngrade, FailedPrecondition, "etcdserver: no inflight downgrade job";
    Canceled, Cancelled, "etcdserver: request canceled";
    DeadlineExceeded, DeadlineExceeded, "etcdserver: context deadline exceeded";
}

impl EtcdError {
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self::Other { code: code.into(), text: text.into() }
    }

    /// Creates an error with the gRPC code `Unknown`, which etcd uses for messages outside its
    /// error table.
    pub fn unknown(text: impl Into<String>) -> Self {
        Self::new(Code::Unknown, text)
    }

    /// Creates an error for a failure local to this member, such as a disk error.
    pub fn internal(text: impl fmt::Display) -> Self {
        Self::new(Code::Internal, format!("etcdserver: {text}"))
    }
}

impl fmt::Display for EtcdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for EtcdError {}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.text())
    }
}

impl From<KvError> for EtcdError {
    fn from(error: KvError) -> Self {
        if let KvError::Storage(error) = error {
            return Self::internal(error);
        }

        // Look the error up by its message, because the store uses etcd's messages. An error that
        // etcd's table lacks, such as `KvError::InvalidCompare`, becomes `InvalidArgument`.
        let text = error.to_string();
        Self::from_etcd_message(&text).unwrap_or_else(|| Self::new(Code::InvalidArgument, text))
    }
}

impl From<Error> for EtcdError {
    fn from(error: Error) -> Self {
        Self::internal(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_round_trip_through_their_message_and_status() {
        for error in EtcdError::all() {
            assert_eq!(EtcdError::from_etcd_message(error.text()), Some(error.clone()));
            let status = Status::from(error.clone());
            assert_eq!(status.code(), error.code());
            assert_eq!(status.message(), error.to_string());
        }
    }

    #[test]
    fn store_errors_keep_their_message() {
        for error in [
            KvError::EmptyKey,
            KvError::KeyNotFound,
            KvError::ValueProvided,
            KvError::LeaseProvided,
            KvError::TooManyOps,
            KvError::DuplicateKey,
            KvError::RequestTooLarge,
            KvError::InvalidSortOption,
            KvError::InvalidCompare,
            KvError::Compacted,
            KvError::FutureRevision,
            KvError::LeaseNotFound,
            KvError::LeaseExists,
            KvError::LeaseTtlTooLarge,
        ] {
            let text = error.to_string();
            assert_eq!(EtcdError::from(error).text(), text);
        }
    }
}
