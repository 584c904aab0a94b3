//! The store as a cluster: any that speaks etcd's v3 API.
//!
//! [`KvClientConfig`] says where it is and who asks; a [`EtcdConnection`] has its services, and [`EtcdKv`] is
//! the store that the rest of netpipe works with.

mod calls;
mod connection;
mod dial;
mod fault;
mod gather;
mod inspect;
mod namespace;
mod outcome;
pub mod srv;
mod store;
mod transport;
mod trust;
mod watch;

pub use crate::access::{ClientTlsFiles, KvClientConfig, UserCredentials};
pub use connection::{EtcdConnection, new_request_stream};
pub use fault::{is_member_unavailable, is_token_error, status_to_error, was_not_executed};
pub use gather::CoalescingStream;
pub use namespace::KeyNamespace;
pub use store::EtcdKv;
pub use transport::{FailoverTransport, find_tls_hint, is_long_running_method, was_not_sent};
pub use trust::SelfSignedAwareVerifier;
pub use watch::request_requiring_leader;
