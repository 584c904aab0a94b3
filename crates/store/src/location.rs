//! Where a host's key-value store is, and a handle that follows the store when it moves.
//!
//! `netpipe kv serve` without `--data-dir` *takes over* the embedded store, and clients must from
//! then on talk to its socket. `netpipe kv take-back` reverses that. A long-running process may
//! have the store open during such a move, so `LazyStoreHandle` checks at each use.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::local::{STORE_FILE_NAME, takeover};
use crate::watch::WatchableKv;
use crate::{KvClientConfig, KvError, KvResult, LocalKv, MemberEndpointUrl, local_member};
use netpipe_base::{Error, lock_ignoring_poison};

/// Where a store is: on this host, or in a shared cluster.
///
/// `marker_key` is an extra key that write transactions to a cluster also put, so that their
/// outcome can be found after a lost response. See [`KvClientConfig::open_store`].
#[derive(Debug, Clone)]
pub enum StoreLocation {
    /// The embedded store in a state directory, or the local member that has taken it over.
    Host { state_dir: PathBuf, marker_key: Vec<u8> },
    /// The keys under `prefix` in a netpipe cluster or any etcd.
    Shared { client_config: Box<KvClientConfig>, prefix: String, marker_key: Vec<u8> },
}

/// A store that is opened on first use. A host's store is reopened when a `netpipe kv serve` server
/// takes it over or gives it back, or when that server's list of cluster members changes.
pub(crate) struct LazyStoreHandle {
    location: StoreLocation,
    cached: Mutex<Option<CachedStore>>,
}

struct CachedStore {
    store: Arc<dyn WatchableKv>,
    /// The endpoints of the server that had taken over the embedded store when `store` was opened;
    /// `None` if no server had.
    takeover_endpoints: Option<Vec<MemberEndpointUrl>>,
}

impl LazyStoreHandle {
    pub(crate) fn new(location: StoreLocation) -> Self {
        let cached = Mutex::default();
        Self { location, cached }
    }

    /// Returns the store, and opens it if needed. A missing embedded store reads as empty, and is
    /// not created.
    pub(crate) fn get_or_open(&self) -> KvResult<Arc<dyn WatchableKv>> {
        let takeover_config = self.client_config_if_server_took_over_store();
        let takeover_endpoints = takeover_config.as_ref().map(|config| config.endpoints.clone());
        if let Some(cached) = &*lock_ignoring_poison(&self.cached)
            && cached.takeover_endpoints == takeover_endpoints
        {
            return Ok(Arc::clone(&cached.store));
        }

        // Open the store without holding the lock. Otherwise callers would wait for an unresponsive
        // store one after the other.
        let store = self.open_uncached(takeover_config).map_err(KvError::from_storage_error)?;
        *lock_ignoring_poison(&self.cached) =
            Some(CachedStore { store: Arc::clone(&store), takeover_endpoints });
        Ok(store)
    }

    fn client_config_if_server_took_over_store(&self) -> Option<KvClientConfig> {
        let StoreLocation::Host { state_dir, .. } = &self.location else {
            return None;
        };
        if !takeover::is_embedded_store_taken_over_by_server(state_dir) {
            return None;
        }

        let socket = local_member::host_store_socket_path(state_dir);
        let client_config = local_member::client_config_for_member_socket(&socket);
        // If the socket's path cannot be a URL, return a configuration without endpoints. `None`
        // would select the embedded store, which no longer has the data.
        Some(client_config.unwrap_or_else(|| KvClientConfig::new([])))
    }

    /// Returns the store for a write, and creates the embedded store if it is missing.
    pub(crate) fn open_for_writing(&self) -> KvResult<Arc<dyn WatchableKv>> {
        match &self.location {
            StoreLocation::Host { state_dir, .. } if !state_dir.join(STORE_FILE_NAME).exists() => {
                // `get_or_open` would not create the file.
                Ok(Arc::new(LocalKv::open(state_dir).map_err(KvError::from_storage_error)?))
            }
            _ => self.get_or_open(),
        }
    }

    fn open_uncached(
        &self,
        takeover_config: Option<KvClientConfig>,
    ) -> KvResult<Arc<dyn WatchableKv>, Error> {
        Ok(match &self.location {
            StoreLocation::Shared { client_config, prefix, marker_key } => {
                client_config.open_watchable(prefix, marker_key.clone())?.into()
            }
            StoreLocation::Host { state_dir, marker_key } => match takeover_config {
                Some(client_config) => client_config.open_watchable("", marker_key.clone())?.into(),
                None => Arc::new(LocalKv::open_read_only(state_dir)),
            },
        })
    }
}
