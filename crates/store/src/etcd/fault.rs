//! Interprets a store's refusals and failures.

use tonic::{Code, Status};

use super::transport::{Transport, was_not_sent};
use crate::{FULL_HINT, KvError};
use netpipe_base::Error;

const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
const OLD_REVISION: &str = "etcdserver: revision of auth store is old";
const NO_USER: &str = "etcdserver: user name is empty";
const NO_AUTH: &str = "etcdserver: authentication is not enabled";
const WRONG_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";
const DENIED: &str = "etcdserver: permission denied";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const LEARNER: &str = "etcdserver: rpc not supported for learner";
const TOO_MANY: &str = "etcdserver: too many requests";

/// Whether a new token is wanted; etcd says so before it does anything.
pub(super) fn wants_token(status: &Status) -> bool {
    is_about_token(status.message())
}

pub fn is_about_token(text: &str) -> bool {
    // Watches are refused without the first word.
    let same = |known: &str| known.strip_prefix("etcdserver: ") == Some(text) || known == text;
    [INVALID_TOKEN, OLD_REVISION, NO_USER].into_iter().any(same)
}

/// Whether users or roles changed between the call's arrival and its turn.
pub(super) fn is_overtaken(status: &Status) -> bool {
    status.message() == OLD_REVISION
}

pub(super) fn lacks_space(status: &Status) -> bool {
    status.message() == NO_SPACE
}

pub(super) fn has_no_auth(status: &Status) -> bool {
    status.message() == NO_AUTH
}

/// Whether nothing was done and another member, or the same one later, may do it.
pub fn was_not_done(status: &Status) -> bool {
    was_not_sent(status) || [LEARNER, TOO_MANY].contains(&status.message())
}

/// Whether another member may answer where this one did not. The request may have been done.
pub fn is_of_member(status: &Status) -> bool {
    let by_code = matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    );
    // An error of the transport has a cause; the answer of a member has none.
    by_code || was_not_done(status) || std::error::Error::source(status).is_some()
}

pub(super) fn refusal(transport: &Transport, status: &Status) -> KvError {
    if let Some(known) = KvError::from_text(status.message()) {
        return known;
    }
    // Above its own limit and half a megabyte, etcd leaves the refusal to gRPC.
    let too_large = status.code() == Code::ResourceExhausted;
    if too_large && status.message().contains("larger than max") {
        return KvError::RequestTooLarge;
    }
    KvError::storage(error(transport, status))
}

/// A failed call as netpipe's error: etcd's own words, and what to do.
pub fn error(transport: &Transport, status: &Status) -> Error {
    let text = status.message();
    let why = || match text.is_empty() {
        true => status.code().description().to_owned(),
        false => text.to_owned(),
    };
    match text {
        NO_USER => Error::failed("the store requires a user").hint("pass --kv-user"),
        WRONG_PASSWORD => Error::failed(why()).hint("see --kv-user and --kv-password-file"),
        DENIED => Error::failed(why())
            .hint("give another --kv-user, or a role that may read and write the keys of netpipe"),
        NO_SPACE => Error::failed(why()).hint(FULL_HINT),
        _ if is_of_member(status) => transport.unreachable(&why()),
        _ => Error::failed(format!("the store refused: {}", why())),
    }
}
