//! The state machine: what the log's commands make of the tables, the same on every member.
//!
//! - `apply`: what a command does; `state`: what came of all so far.
//! - `lessor`, `leases`: when leases end, which the leader alone decides.
//! - `alarms`: what is refused while something is wrong.
//! - `observer`: who is told of what was applied.
//! - `pieces`: reads that may take long.
//! - `image`, `checksummed`: the state on disk; `checkpoint`: how it gets there.
//! - `stream`, `snapshot`: a state on its way to another member.
//! - `database`, `files`: a state as etcd's database, in a file, and back.
//! - `upkeep`: sizes, hashes, defragmentation.
//! - `raft`: the same as openraft sees it.

mod alarms;
mod apply;
mod behind;
mod checkpoint;
mod checksummed;
mod database;
mod files;
mod image;
mod leases;
mod lessor;
mod observer;
mod pieces;
mod raft;
mod snapshot;
mod state;
mod stream;
mod upkeep;

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::watch;

pub use alarms::{Alarm, AlarmKind, AlarmRequest, stores};
pub use files::{export_local, has_state, import_local, is_state, restore};
pub use image::Position;
pub use observer::Observer;
pub use snapshot::{Incoming, Pieces, SavedSnapshot, SnapshotData};

use checksummed::Waiting;
use image::Image;
use state::{Loaded, State};

use super::Auth;
use super::auth::AuthOptions;
use netpipe_base::{Context as _, Error, locked};
use netpipe_store::local::disk::Disk;
use netpipe_store::state::{Events, EventsRequest, Reader};
use netpipe_store::{Result, Revision};

pub const FILE_NAME: &str = "state";

/// How large the state may grow unless told otherwise (etcd: `--quota-backend-bytes`), in bytes.
pub const DEFAULT_QUOTA: u64 = 2 << 30;

#[derive(Debug, Clone)]
pub struct MachineOptions {
    pub quota: u64,
    pub auth: AuthOptions,
}

impl Default for MachineOptions {
    fn default() -> Self {
        Self {
            quota: DEFAULT_QUOTA,
            auth: AuthOptions::default(),
        }
    }
}

/// The state machine. Clones are of one state: openraft applies to it, the services read it.
#[derive(Debug, Clone)]
pub struct Machine {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    auth: Arc<Auth>,
    /// Counts how often somebody was done with writing the image.
    checkpoints: watch::Sender<u64>,
    /// Where the image and what is made for its place are; `None` if it is on no file system.
    dir: Option<PathBuf>,
    waiting: Arc<Waiting>,
    quota: u64,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.waiting.ended.store(true, Ordering::Relaxed);
    }
}

impl Machine {
    /// Opens the state in a directory, which must be there; an empty one if there is none. It is as
    /// of [`Machine::position`]: the log has the rest.
    ///
    /// # Errors
    /// The state is damaged, of another format, or open elsewhere; or the disk fails.
    pub fn open(dir: &Path, options: &MachineOptions) -> netpipe_base::Result<Self> {
        let path = dir.join(FILE_NAME);
        let waiting = Arc::default();
        let image = Image::open(&path, &waiting)?;
        // No other process has it open, so incomplete files are leftovers.
        files::tidy(dir).or_failed(|| format!("cannot use the directory {}", dir.display()))?;
        Self::with(image, waiting, Some(dir.to_owned()), options).map_err(|error| {
            Error::from(error)
                .while_doing(&path.display().to_string())
                .hint("if other members have the data: remove this one, and add it again")
        })
    }

    /// Opens the state on a disk of the caller's: no other state can be put in its place.
    pub fn on(disk: Arc<dyn Disk>, options: &MachineOptions) -> Result<Self> {
        let waiting = Arc::default();
        Self::with(Image::on(disk, &waiting)?, waiting, None, options)
    }

    fn with(
        image: Image,
        waiting: Arc<Waiting>,
        dir: Option<PathBuf>,
        options: &MachineOptions,
    ) -> Result<Self> {
        let view = Arc::new(image).view()?;
        let mut loaded = Loaded::new(&view)?;
        let users = std::mem::take(&mut loaded.auth);
        let auth = Arc::new(Auth::new(&options.auth, users));
        if let Some(applied) = &view.position.applied {
            auth.applied(applied.index);
        }
        let state = State::new(view, loaded, auth.clone());
        Ok(Self {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                auth,
                checkpoints: watch::Sender::new(0),
                dir,
                waiting,
                quota: options.quota,
            }),
        })
    }

    pub fn auth(&self) -> &Arc<Auth> {
        &self.shared.auth
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state()
    }

    /// Reads what was applied so far, as of one moment. Nothing else goes on meanwhile: what may
    /// take long is for [`Machine::range`] and [`Machine::look`].
    pub fn read<T>(&self, work: impl FnOnce(&Reader<'_>) -> Result<T>) -> Result<T> {
        let state = self.state();
        state.check()?;
        work(&state.reader()?)
    }

    pub fn revision(&self) -> Revision {
        self.state().revision
    }

    /// Returns the index of the last entry that was applied; 0 if there is none.
    pub fn applied(&self) -> u64 {
        self.state().position.applied.map_or(0, |id| id.index)
    }

    /// Returns how far the log was applied, and the members as of then.
    pub fn position(&self) -> Position {
        self.state().position.clone()
    }

    /// Returns what happened from a revision on, a piece at a time.
    ///
    /// # Errors
    /// [`netpipe_store::KvError::Compacted`]: the first revision that there is is
    /// [`Reader::compacted`]; or a storage failure.
    pub fn events(&self, request: &EventsRequest) -> Result<Events> {
        self.read(|reader| reader.events(request))
    }

    /// Has `observer` told of every change from now on, in place of whoever was told before.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.state().observer = Some(observer);
    }

    pub fn alarms(&self) -> Vec<Alarm> {
        self.state().alarms.iter().copied().collect()
    }

    pub fn is_downgrading(&self) -> netpipe_store::Result<bool> {
        Ok(!self.state().tables.system(state::DOWNGRADE)?.is_empty())
    }

    /// Says that this member ends: nobody waits for a full disk any more.
    pub fn stop(&self) {
        self.shared.waiting.ended.store(true, Ordering::Relaxed);
    }

    /// Whether the disk is full, and the state cannot be written until it is not.
    pub fn waits_for_disk(&self) -> bool {
        self.shared.waiting.full.load(Ordering::Relaxed)
    }
}
