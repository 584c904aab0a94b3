//! The settings for connecting to a shared store: its endpoints, TLS files and user.
//!
//! The client itself is behind the Cargo feature `etcd`. The settings exist without that feature
//! too, and opening the store then fails with a hint.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::certificate::CertValiditySummary;
use crate::watch::WatchableKv;
use crate::{Kv, MemberEndpointUrl};
use netpipe_base::Result;

/// The timeout for connecting to one member (etcdctl's `--dial-timeout`).
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a request to one member (etcdctl's `--command-timeout`).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct KvClientConfig {
    /// The members' URLs; any member can serve a request.
    pub endpoints: Vec<MemberEndpointUrl>,
    /// A source of further member URLs, queried at each connection attempt, so that an open store
    /// follows its members when they move.
    pub member_provider: Option<Arc<dyn CurrentMemberUrlProvider>>,
    pub tls: ClientTlsFiles,
    /// The user and password; `None` without authentication, or if the client certificate names the
    /// user.
    pub user: Option<UserCredentials>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    /// If set, opening the store sends a probe, and fails unless the store responds within this
    /// time. This suits callers that can work without the store. With `None`, opening the store
    /// still connects and logs in, but sends no probe.
    pub probe_timeout: Option<Duration>,
}

impl KvClientConfig {
    pub fn new(endpoints: impl IntoIterator<Item = MemberEndpointUrl>) -> Self {
        Self {
            endpoints: endpoints.into_iter().collect(),
            member_provider: None,
            tls: ClientTlsFiles::default(),
            user: None,
            dial_timeout: DIAL_TIMEOUT,
            request_timeout: REQUEST_TIMEOUT,
            probe_timeout: None,
        }
    }

    /// Creates a configuration from a list of the form `URL[,URL]…`.
    pub fn parse_endpoints(text: &str) -> Result<Self> {
        let urls = text.split(',').map(|url| url.trim().parse());
        Ok(Self::new(urls.collect::<Result<Vec<_>>>()?))
    }

    /// Opens the store with `prefix` added to all keys.
    ///
    /// `marker_key` is a key that the client writes along with each writing transaction. If a
    /// response is lost, that key's history shows whether the transaction ran.
    pub fn open_store(&self, prefix: &str, marker_key: Vec<u8>) -> Result<Box<dyn Kv>> {
        Ok(self.open_watchable(prefix, marker_key)?)
    }

    #[cfg(feature = "etcd")]
    pub(crate) fn open_watchable(
        &self,
        prefix: &str,
        marker_key: Vec<u8>,
    ) -> Result<Box<dyn WatchableKv>> {
        let store = crate::etcd::EtcdKv::open(self)?;
        Ok(Box::new(store.with_key_prefix(prefix).with_txn_commit_marker_key(marker_key)))
    }

    /// Returns nothing, because this build has no client for shared stores. The real method is in
    /// `etcd::certs_and_quota`.
    #[cfg(not(feature = "etcd"))]
    pub fn fetch_member_health_reports(&self) -> Vec<StoreMemberHealthReport> {
        Vec::new()
    }

    #[cfg(not(feature = "etcd"))]
    pub(crate) fn open_watchable(
        &self,
        _prefix: &str,
        _marker_key: Vec<u8>,
    ) -> Result<Box<dyn WatchableKv>> {
        let message = "this netpipe was built without the client of a shared store";
        Err(netpipe_base::Error::failed(message).with_hint("build it with --features etcd"))
    }
}

/// A client's TLS files, all in PEM format.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientTlsFiles {
    /// The trusted CA certificates; `None` uses the system's.
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The name to expect in the members' certificates; `None` uses each endpoint's host.
    pub server_name: Option<String>,
}

impl ClientTlsFiles {
    pub fn is_configured(&self) -> bool {
        *self != Self::default()
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct UserCredentials {
    pub name: String,
    pub password: String,
}

impl fmt::Debug for UserCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserCredentials").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Provides the current member URLs of a store whose members move between hosts.
pub trait CurrentMemberUrlProvider: fmt::Debug + Send + Sync {
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl>;
}

/// A member's database usage and its quota, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct QuotaUsage {
    pub used: f64,
    pub quota: f64,
}

/// A member's certificates and quota usage, which show whether it will soon expire or fill up.
#[derive(Debug)]
pub struct StoreMemberHealthReport {
    pub url: String,
    /// The member's certificate chain; empty without TLS.
    pub chain: Vec<CertValiditySummary>,
    /// The member's quota usage; `None` if it has no quota, or serves no metrics at this URL.
    pub usage: Option<QuotaUsage>,
}
