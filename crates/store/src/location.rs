//! Where a store is, and its handle, which follows a take-over.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::local::{STORE_FILE_NAME, takeover};
use crate::watch::WatchableKv;
use crate::{KvClientConfig, KvError, KvResult, LocalKv, MemberEndpointUrl, local_member};
use netpipe_base::{Error, lock_ignoring_poison};

/// Where a store is. `mark` is the key that each change of a shared store writes: see
/// [`KvClientConfig::open_store`].
#[derive(Debug, Clone)]
pub enum StoreLocation {
    /// The embedded store of a state directory, or the member that has taken it over.
    Host { state_dir: PathBuf, mark: Vec<u8> },
    /// The keys behind `prefix` in a member or any etcd.
    Shared {
        access: Box<KvClientConfig>,
        prefix: String,
        mark: Vec<u8>,
    },
}

/// A store that is opened on first use, and again after a member has taken it over or given it back,
/// or has learnt of other members.
pub(crate) struct LazyStoreHandle {
    location: StoreLocation,
    open: Mutex<Option<(Arc<dyn WatchableKv>, TakeoverMemberUrls)>>,
}

/// The members that stand in place of the embedded store, if one has taken it over.
type TakeoverMemberUrls = Option<Vec<MemberEndpointUrl>>;

impl LazyStoreHandle {
    pub(crate) fn new(location: StoreLocation) -> Self {
        let open = Mutex::default();
        Self { location, open }
    }

    /// The store. A missing embedded one reads as empty, and stays missing.
    pub(crate) fn get_or_open(&self) -> KvResult<Arc<dyn WatchableKv>> {
        let own = match &self.location {
            StoreLocation::Host { state_dir, .. }
                if takeover::is_taken_over_by_member(state_dir) =>
            {
                let access = local_member::client_config_for_member_socket(
                    &local_member::host_store_socket_path(state_dir),
                );
                Some(access.unwrap_or_else(|| KvClientConfig::new([])))
            }
            _ => None,
        };
        let members = own.as_ref().map(|access| access.endpoints.clone());
        let known = || lock_ignoring_poison(&self.open);
        if let Some((store, _)) = known().as_ref().filter(|(_, was)| *was == members) {
            return Ok(Arc::clone(store));
        }
        // Without the lock, or callers would wait for a silent store one after the other.
        let store = self.open_store(own).map_err(KvError::from_storage_error)?;
        *known() = Some((Arc::clone(&store), members));
        Ok(store)
    }

    /// The store for a change, which makes a missing embedded one.
    pub(crate) fn open_for_writing(&self) -> KvResult<Arc<dyn WatchableKv>> {
        match &self.location {
            StoreLocation::Host { state_dir, .. } if !state_dir.join(STORE_FILE_NAME).exists() => {
                Ok(Arc::new(
                    LocalKv::open(state_dir).map_err(KvError::from_storage_error)?,
                ))
            }
            _ => self.get_or_open(),
        }
    }

    fn open_store(&self, own: Option<KvClientConfig>) -> KvResult<Arc<dyn WatchableKv>, Error> {
        Ok(match &self.location {
            StoreLocation::Shared {
                access,
                prefix,
                mark,
            } => access.open_watchable(prefix, mark.clone())?.into(),
            StoreLocation::Host { state_dir, mark } => match own {
                Some(access) => access.open_watchable("", mark.clone())?.into(),
                None => Arc::new(LocalKv::open_read_only(state_dir)),
            },
        })
    }
}
