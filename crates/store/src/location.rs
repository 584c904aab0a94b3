//! Where a store is, and its handle, which follows a take-over.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::local::{FILE_NAME, taken};
use crate::watch::Watchable;
use crate::{Access, KvError, KvUrl, LocalKv, Result, own_member};
use netpipe_base::{Error, locked};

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

/// A store that is opened on first use, and again after a member has taken it over or given it back,
/// or has learnt of other members.
pub(crate) struct Handle {
    location: Location,
    open: Mutex<Option<(Arc<dyn Watchable>, Members)>>,
}

/// The members that stand in place of the embedded store, if one has taken it over.
type Members = Option<Vec<KvUrl>>;

impl Handle {
    pub(crate) fn new(location: Location) -> Self {
        let open = Mutex::default();
        Self { location, open }
    }

    /// The store. A missing embedded one reads as empty, and stays missing.
    pub(crate) fn get(&self) -> Result<Arc<dyn Watchable>> {
        let own = match &self.location {
            Location::Host { state_dir, .. } if taken::was_taken(state_dir) => {
                let access = own_member::access(&own_member::socket(state_dir));
                Some(access.unwrap_or_else(|| Access::new([])))
            }
            _ => None,
        };
        let members = own.as_ref().map(|access| access.endpoints.clone());
        let known = || locked(&self.open);
        if let Some((store, _)) = known().as_ref().filter(|(_, was)| *was == members) {
            return Ok(Arc::clone(store));
        }
        // Without the lock, or callers would wait for a silent store one after the other.
        let store = self.connect(own).map_err(KvError::storage)?;
        *known() = Some((Arc::clone(&store), members));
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

    fn connect(&self, own: Option<Access>) -> Result<Arc<dyn Watchable>, Error> {
        Ok(match &self.location {
            Location::Shared {
                access,
                prefix,
                mark,
            } => access.watchable(prefix, mark.clone())?.into(),
            Location::Host { state_dir, mark } => match own {
                Some(access) => access.watchable("", mark.clone())?.into(),
                None => Arc::new(LocalKv::open_read_only(state_dir)),
            },
        })
    }
}
