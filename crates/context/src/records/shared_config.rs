//! The settings of a store that several hosts share: where it is, how to log in, and under which
//! prefix netpipe's keys are.

use std::ffi::OsString;
use std::path::{Path, absolute};
use std::time::Duration;

use netpipe_base::{Result, ResultExt as _};
use netpipe_registry::keys;
use netpipe_spec::{HexBytes32, join_with_commas};
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_store::{Kv, KvClientConfig, StoreLocation, local_member};

/// The connect timeout for callers that wait only a limited time for the store.
const SHORT_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

pub const KV_PASSWORD_ENV_VAR: &str = "NETPIPE_KV_PASSWORD";

#[derive(Debug, Clone)]
pub struct SharedStoreConfig {
    pub access: KvClientConfig,
    /// The prefix of all keys; empty if the store is netpipe's alone.
    pub prefix: String,
}

impl SharedStoreConfig {
    /// Returns the configuration for the local store member that has taken over a state directory's
    /// store, if any. The other members that it knows follow as further endpoints.
    pub fn for_local_member(state_dir: &Path) -> Option<Self> {
        if !is_embedded_store_taken_over_by_server(state_dir) {
            return None;
        }

        let socket = local_member::host_store_socket_path(state_dir);
        let access = local_member::client_config_for_member_socket(&socket)?;
        let prefix = String::new();
        Some(Self { access, prefix })
    }

    /// Returns whether both configurations refer to the same keys: the same prefix, and at least
    /// one common endpoint.
    pub fn is_same_store(&self, other: &Self) -> bool {
        let mut endpoints = self.access.endpoints.iter();
        self.prefix == other.prefix && endpoints.any(|url| other.access.endpoints.contains(url))
    }

    pub fn urls(&self) -> Vec<String> {
        Vec::from_iter(self.access.endpoints.iter().map(ToString::to_string))
    }

    pub fn format_member_urls(&self) -> String {
        join_with_commas(&self.access.endpoints)
    }

    /// Returns the location from which a cache opens this store. Every change also writes the key
    /// `mark`.
    pub fn to_store_location(&self, mark: Vec<u8>) -> StoreLocation {
        StoreLocation::Shared {
            client_config: Box::new(self.access.clone()),
            prefix: self.prefix.clone(),
            marker_key: mark,
        }
    }

    /// Connects to the store. With a `limit`, fails unless a majority of the members responds
    /// within that time.
    pub fn connect(&self, host: &str, limit: Option<Duration>) -> Result<Box<dyn Kv>> {
        let mut access = self.access.clone();
        if limit.is_some() {
            access.dial_timeout = access.dial_timeout.min(SHORT_DIAL_TIMEOUT);
            access.probe_timeout = limit.min(access.probe_timeout.or(limit));
        }
        access.open_store(&self.prefix, keys::host_last_write_key(host))
    }

    /// Returns the command line options for this store, with absolute paths and without the
    /// password.
    pub fn to_cli_args(&self) -> Result<Vec<OsString>> {
        let tls = &self.access.tls;
        let user = &self.access.user;
        let mut args: Vec<OsString> = vec!["--kv".into(), self.urls().join(",").into()];
        let absolute_path = |path: &Path| absolute(path).or_file_error("find", path);
        for (name, path) in
            [("--kv-cacert", &tls.ca), ("--kv-cert", &tls.cert), ("--kv-key", &tls.key)]
        {
            if let Some(path) = path {
                args.extend([name.into(), absolute_path(path)?.into()]);
            }
        }

        if let Some(name) = &tls.server_name {
            args.extend(["--kv-server-name".into(), name.into()]);
        }
        if let Some(user) = user {
            args.extend(["--kv-user".into(), user.name.clone().into()]);
        }
        if !self.prefix.is_empty() {
            args.extend(["--kv-prefix".into(), self.prefix.clone().into()]);
        }

        let seconds = self.access.request_timeout.as_secs().max(1).to_string();
        args.extend(["--kv-timeout".into(), seconds.into()]);
        Ok(args)
    }

    pub fn has_credentials(&self) -> bool {
        self.access.user.is_some() || self.access.tls.is_configured()
    }

    /// Computes a digest of the user, the password and the contents of the TLS files. An unreadable
    /// file counts as empty.
    pub fn hash_credentials(&self) -> HexBytes32 {
        let tls = &self.access.tls;
        let user = self.access.user.as_ref();
        let texts =
            [user.map(|user| user.name.as_str()), self.password(), tls.server_name.as_deref()];

        let mut digests = Vec::new();
        for text in texts {
            digests.extend(HexBytes32::sha256(text.unwrap_or_default().as_bytes()).0);
        }
        for path in [&tls.ca, &tls.cert, &tls.key] {
            let contents =
                path.as_ref().and_then(|path| netpipe_base::file::read_key_file(path).ok());
            digests.extend(HexBytes32::sha256(&contents.unwrap_or_default()).0);
        }
        HexBytes32::sha256(&digests)
    }

    pub fn password(&self) -> Option<&str> {
        self.access.user.as_ref().map(|user| user.password.as_str())
    }
}
