//! Where a store that speaks etcd's API is, and who asks.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::certificate::CertNamesAndExpiry;
use crate::watch::WatchableKv;
use crate::{Kv, MemberEndpointUrl};
use netpipe_base::Result;

/// How long one member has to take a connection (etcdctl's `--dial-timeout`).
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request may take on one member (etcdctl's `--command-timeout`).
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The files of TLS, each in PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientTlsFiles {
    /// The trusted CA certificates; none for those of the system.
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The name that the members' certificates have, if it is not in their addresses.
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
    /// The password; it is never shown.
    pub password: String,
}

impl fmt::Debug for UserCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserCredentials")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Knows the current members of a store that moves between hosts.
pub trait CurrentMemberUrlProvider: fmt::Debug + Send + Sync {
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl>;
}

/// A member's data and its limit, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct QuotaUsage {
    pub used: f64,
    pub quota: f64,
}

/// The facts that predict a member's failure.
#[derive(Debug)]
pub struct MemberCertsAndQuota {
    pub url: String,
    /// Empty without TLS.
    pub chain: Vec<CertNamesAndExpiry>,
    /// None without a quota, or without metrics at this URL.
    pub usage: Option<QuotaUsage>,
}

/// Where a store is, and who asks: all that is needed to connect.
#[derive(Debug, Clone)]
pub struct KvClientConfig {
    /// The members; any of them answers.
    pub endpoints: Vec<MemberEndpointUrl>,
    /// Names further members at each dial, so that an open store follows a move.
    pub directory: Option<Arc<dyn CurrentMemberUrlProvider>>,
    pub tls: ClientTlsFiles,
    /// The user; none where there is no authentication, or where the certificate says it.
    pub user: Option<UserCredentials>,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    /// How long the store may take to answer a first question, for a caller that can do without it;
    /// none: nothing is asked before the first call.
    pub answer_within: Option<Duration>,
}

impl KvClientConfig {
    pub fn new(endpoints: impl IntoIterator<Item = MemberEndpointUrl>) -> Self {
        Self {
            endpoints: endpoints.into_iter().collect(),
            directory: None,
            tls: ClientTlsFiles::default(),
            user: None,
            dial_timeout: DIAL_TIMEOUT,
            request_timeout: REQUEST_TIMEOUT,
            answer_within: None,
        }
    }

    /// The same from `URL[,URL]…`.
    pub fn parse_endpoints(text: &str) -> Result<Self> {
        let urls = text.split(',').map(|url| url.trim().parse());
        Ok(Self::new(urls.collect::<Result<Vec<_>>>()?))
    }

    /// Opens the store; keys begin with `prefix` there, and each change is noted under `mark`,
    /// so that one whose answer was lost can be looked up.
    pub fn open_store(&self, prefix: &str, mark: Vec<u8>) -> Result<Box<dyn Kv>> {
        Ok(self.open_watchable(prefix, mark)?)
    }

    #[cfg(feature = "etcd")]
    pub(crate) fn open_watchable(
        &self,
        prefix: &str,
        mark: Vec<u8>,
    ) -> Result<Box<dyn WatchableKv>> {
        let opened = crate::etcd::EtcdKv::open(self)?;
        Ok(Box::new(
            opened.with_key_prefix(prefix).with_marker_key(mark),
        ))
    }

    #[cfg(not(feature = "etcd"))]
    pub fn fetch_certs_and_quotas(&self) -> Vec<MemberCertsAndQuota> {
        Vec::new()
    }

    /// Refuses: this program was built without a client.
    #[cfg(not(feature = "etcd"))]
    pub(crate) fn open_watchable(
        &self,
        _prefix: &str,
        _mark: Vec<u8>,
    ) -> Result<Box<dyn WatchableKv>> {
        let message = "this netpipe was built without the client of a shared store";
        Err(netpipe_base::Error::failed(message).with_hint("build it with --features etcd"))
    }
}
