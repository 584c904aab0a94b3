//! Classifies the gRPC errors of a shared store, and converts them to netpipe's errors.
//!
//! Whether a failed write may be tried at another member depends on whether it may have taken
//! effect. Three predicates answer that, and each includes the one before. `was_not_sent` means
//! that no member got the call. `was_call_certainly_not_executed` adds calls that a member turned away.
//! `is_member_unavailable` adds timeouts and broken connections, after which the call may have run.
//!
//! etcd gives many different errors the same gRPC code, so most are recognised by their text.

use tonic::{Code, Status};

use super::transport::{FailoverTransport, was_not_sent};
use crate::{KvError, STORE_FULL_HINT};
use netpipe_base::Error;

const INVALID_TOKEN_MESSAGE: &str = "etcdserver: invalid auth token";
const OLD_AUTH_REVISION_MESSAGE: &str = "etcdserver: revision of auth store is old";
const EMPTY_USER_MESSAGE: &str = "etcdserver: user name is empty";
const AUTH_DISABLED_MESSAGE: &str = "etcdserver: authentication is not enabled";
const WRONG_PASSWORD_MESSAGE: &str =
    "etcdserver: authentication failed, invalid user ID or password";
const PERMISSION_DENIED_MESSAGE: &str = "etcdserver: permission denied";
const NO_SPACE_MESSAGE: &str = "etcdserver: mvcc: database space exceeded";
const LEARNER_UNSUPPORTED_MESSAGE: &str = "etcdserver: rpc not supported for learner";
const TOO_MANY_REQUESTS_MESSAGE: &str = "etcdserver: too many requests";

/// Returns whether the call failed for lack of a valid token. etcd checks that before executing
/// anything.
pub(super) fn needs_new_token(status: &Status) -> bool {
    is_auth_token_error_text(status.message())
}

pub fn is_auth_token_error_text(text: &str) -> bool {
    const TOKEN_ERRORS: [&str; 3] =
        [INVALID_TOKEN_MESSAGE, OLD_AUTH_REVISION_MESSAGE, EMPTY_USER_MESSAGE];

    // A rejected watch has the message without the `etcdserver: ` prefix.
    let with_prefix = ["etcdserver: ", text].concat();
    TOKEN_ERRORS.contains(&text) || TOKEN_ERRORS.contains(&with_prefix.as_str())
}

/// Returns whether the call failed because users or roles changed between its authentication and
/// its execution.
pub(super) fn is_old_auth_revision(status: &Status) -> bool {
    status.message() == OLD_AUTH_REVISION_MESSAGE
}

pub(super) fn is_out_of_space(status: &Status) -> bool {
    status.message() == NO_SPACE_MESSAGE
}

pub fn is_permission_denied(error: &Error) -> bool {
    error.to_string().contains(PERMISSION_DENIED_MESSAGE)
}

pub(super) fn is_auth_disabled(status: &Status) -> bool {
    status.message() == AUTH_DISABLED_MESSAGE
}

/// Returns whether the call was certainly not executed, so that it is safe to retry at any member.
pub fn was_call_certainly_not_executed(status: &Status) -> bool {
    was_not_sent(status)
        || [LEARNER_UNSUPPORTED_MESSAGE, TOO_MANY_REQUESTS_MESSAGE].contains(&status.message())
}

/// Returns whether the call failed because of this member, so that another member may succeed. The
/// call may have been executed.
pub fn is_member_unavailable(status: &Status) -> bool {
    let has_unavailable_code =
        matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    // A transport error has a source, while an error sent by the member has none.
    has_unavailable_code
        || was_call_certainly_not_executed(status)
        || std::error::Error::source(status).is_some()
}

pub(super) fn status_to_kv_error(transport: &FailoverTransport, status: &Status) -> KvError {
    if let Some(error) = KvError::from_etcd_message(status.message()) {
        return error;
    }

    // If a request exceeds etcd's size limit by more than 512 KiB, etcd's gRPC layer rejects it
    // with its own "larger than max" error.
    let is_too_large =
        status.code() == Code::ResourceExhausted && status.message().contains("larger than max");
    if is_too_large {
        return KvError::RequestTooLarge;
    }

    KvError::from_storage_error(status_to_user_error(transport, status))
}

/// Converts a failed call to a user-facing error, with etcd's message and a hint.
pub fn status_to_user_error(transport: &FailoverTransport, status: &Status) -> Error {
    let text = status.message();
    let reason =
        if text.is_empty() { status.code().description().to_owned() } else { text.to_owned() };

    match text {
        EMPTY_USER_MESSAGE => {
            Error::failed("the store requires a user").with_hint("pass --kv-user")
        }
        WRONG_PASSWORD_MESSAGE => {
            Error::failed(reason).with_hint("see --kv-user and --kv-password-file")
        }
        PERMISSION_DENIED_MESSAGE => Error::failed(reason).with_hint(
            "pass another --kv-user, or grant the user a role that may read and write netpipe's \
             keys",
        ),
        NO_SPACE_MESSAGE => Error::failed(reason).with_hint(STORE_FULL_HINT),
        _ if is_member_unavailable(status) => transport.unreachable_error(&reason),
        _ => Error::failed(format!("the store refused: {reason}")),
    }
}
