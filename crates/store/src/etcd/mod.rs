//! The client for shared stores: any cluster that serves etcd's v3 API.
//!
//! [`KvClientConfig`] has the endpoints and credentials, an [`EtcdConnection`] provides the gRPC
//! services, and [`EtcdKv`] is the store that the rest of netpipe uses.

mod cert_verifier;
mod certs_and_quota;
mod coalescing_stream;
mod connection;
mod dial;
mod grpc_error;
mod kv_impl;
mod lost_response;
mod namespace;
pub mod srv;
mod store;
mod transport;
mod watch;

pub use crate::client_config::{ClientTlsFiles, KvClientConfig, UserCredentials};
pub use cert_verifier::{SelfSignedAwareVerifier, crypto_provider};
pub use coalescing_stream::WriteCoalescingStream;
pub use connection::{EtcdConnection, new_channel_with_first_request};
pub use grpc_error::{
    is_auth_token_error_text, is_member_unavailable, is_permission_denied, status_to_user_error,
    was_call_certainly_not_executed,
};
pub use namespace::KeyNamespace;
pub use store::EtcdKv;
pub use transport::{
    FailoverTransport, hint_for_tls_error_text, is_streaming_or_blocking_rpc, was_not_sent,
};
pub use watch::request_requiring_leader;
