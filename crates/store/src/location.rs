//! Where a store is, and its handle, which follows a take-over.

use std::path::{PathBuf, absolute};
use std::sync::{Arc, Mutex, PoisonError};

use crate::error::Error;
use crate::local::{FILE_NAME, taken};
use crate::watch::Watchable;
use crate::{Access, KvError, KvUrl, LocalKv, Result};

/// Where a store is. `mark` is the key that each change of a shared store writes: see
/// [`Access::open`].
#[derive(Debug, Clone)]
pub enum Location {
    /// The embedded store of a state directory, or the member that has taken it over.
    Host { state_dir: PathBuf, mark: Vec<u8> },
    /// The keys behind `prefix` in a member or any etcd.
    Shared {
        access: Box<Access>,
        prefix: String,
        mark: Vec<u8>,
    },
}

/// A store that is opened on first use, and again after a member has taken it over or given it back.
pub(crate) struct Handle {
    location: Location,
    /// The open store, and whether it is a member in place of the embedded one.
    open: Mutex<Option<(Arc<dyn Watchable>, bool)>>,
}

impl Handle {
    pub(crate) fn new(location: Location) -> Self {
        let open = Mutex::default();
        Self { location, open }
    }

    /// The store. A missing embedded one reads as empty, and stays missing.
    pub(crate) fn get(&self) -> Result<Arc<dyn Watchable>> {
        let is_taken = match &self.location {
            Location::Host { state_dir, .. } => taken::was_taken(state_dir),
            Location::Shared { .. } => false,
        };
        let known = || self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((store, _)) = known().as_ref().filter(|(_, was)| *was == is_taken) {
            return Ok(Arc::clone(store));
        }
        // Without the lock, or callers would wait for a silent store one after the other.
        let store = self.connect(is_taken).map_err(KvError::storage)?;
        *known() = Some((Arc::clone(&store), is_taken));
        Ok(store)
    }

    /// The store for a change, which makes a missing embedded one.
    pub(crate) fn for_writing(&self) -> Result<Arc<dyn Watchable>> {
        match &self.location {
            Location::Host { state_dir, .. } if !state_dir.join(FILE_NAME).exists() => Ok(
                Arc::new(LocalKv::open(state_dir).map_err(KvError::storage)?),
            ),
            _ => self.get(),
        }
    }

    fn connect(&self, is_taken: bool) -> Result<Arc<dyn Watchable>, Error> {
        Ok(match &self.location {
            Location::Shared {
                access,
                prefix,
                mark,
            } => access.watchable(prefix, mark.clone())?.into(),
            Location::Host { state_dir, mark } if is_taken => {
                let socket = absolute(taken::socket(state_dir)).ok();
                let url = socket.and_then(|path| KvUrl::socket(&path));
                Access::new(url).watchable("", mark.clone())?.into()
            }
            Location::Host { state_dir, .. } => Arc::new(LocalKv::open_read_only(state_dir)),
        })
    }
}
