//! A disk in memory that can lose power, fill up and fail.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex};

use netpipe_store::local::disk::StorageFile;

/// Writes reach a disk in pieces of this size, each whole or not at all.
const SECTOR_BYTES: usize = 512;

/// A disk that remembers what is durable and what is only written.
#[derive(Debug, Clone, Default)]
pub struct FaultDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    durable: Vec<u8>,
    cached: Vec<u8>,
    /// The sectors written since the last sync.
    unsynced: BTreeMap<usize, ()>,
    /// How many more writes, cuts and syncs succeed; `None`: all.
    left: Option<usize>,
    /// The operations so far that count against `left`.
    done: usize,
    /// How many syncs there were.
    syncs: usize,
    /// The most bytes the disk holds; `None`: any number.
    room: Option<usize>,
}

impl FaultDisk {
    /// A disk that holds this after a restart.
    pub fn with_contents(bytes: Vec<u8>) -> Self {
        let state = DiskState {
            durable: bytes.clone(),
            cached: bytes,
            ..DiskState::default()
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Another disk in the same state, what is not synced included.
    pub fn deep_copy(&self) -> Self {
        let state = self.0.lock().unwrap();
        let state = DiskState {
            durable: state.durable.clone(),
            cached: state.cached.clone(),
            unsynced: state.unsynced.clone(),
            ..DiskState::default()
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Dies after this many more writes, cuts and syncs.
    pub fn fail_after_ops(&self, operations: usize) {
        let mut state = self.0.lock().unwrap();
        (state.left, state.done) = (Some(operations), 0);
    }

    /// Holds at most this many bytes.
    pub fn set_capacity(&self, room: Option<usize>) {
        self.0.lock().unwrap().room = room;
    }

    /// The writes, cuts and syncs since [`Self::fail_after_ops`], or since it was made.
    pub fn op_count(&self) -> usize {
        self.0.lock().unwrap().done
    }

    /// The syncs so far.
    pub fn sync_count(&self) -> usize {
        self.0.lock().unwrap().syncs
    }

    /// The view of a process that starts now: everything written.
    pub fn page_cache_contents(&self) -> Vec<u8> {
        self.0.lock().unwrap().cached.clone()
    }

    /// The state after a power cut: `keeps` decides about each unsynced sector; a length that was
    /// not synced is kept if it says so for sector `usize::MAX`.
    pub fn contents_after_power_cut(&self, mut keeps: impl FnMut(usize) -> bool) -> Vec<u8> {
        let state = self.0.lock().unwrap();
        let mut left = state.durable.clone();
        if keeps(usize::MAX) {
            resize_zeroed(&mut left, state.cached.len());
        }
        for &sector in state.unsynced.keys() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES)
                .min(state.cached.len())
                .min(left.len());
            if start < end && keeps(sector) {
                left[start..end].copy_from_slice(&state.cached[start..end]);
            }
        }
        left
    }
}

/// `Vec::resize` adds byte by byte in a debug build.
fn resize_zeroed(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

impl DiskState {
    fn count_op_or_fail(&mut self) -> Result<()> {
        if self.left == Some(self.done) {
            return Err(Error::other("the power is gone"));
        }
        self.done += 1;
        Ok(())
    }

    fn check_capacity(&self, end: usize) -> Result<()> {
        match self.room {
            Some(room) if end > room => Err(ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

impl StorageFile for FaultDisk {
    fn len(&self) -> Result<u64> {
        Ok(self.0.lock().unwrap().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let state = self.0.lock().unwrap();
        let start = offset as usize;
        let found = state.cached.get(start..start + out.len());
        out.copy_from_slice(found.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let mut state = self.0.lock().unwrap();
        state.count_op_or_fail()?;
        let start = offset as usize;
        let end = offset as usize + data.len();
        state.check_capacity(end)?;
        if state.cached.len() < end {
            resize_zeroed(&mut state.cached, end);
        }
        state.cached[start..end].copy_from_slice(data);
        state
            .unsynced
            .extend((start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).map(|sector| (sector, ())));
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let mut state = self.0.lock().unwrap();
        state.count_op_or_fail()?;
        let len = len as usize;
        state.check_capacity(len)?;
        let old = state.cached.len();
        resize_zeroed(&mut state.cached, len);
        state
            .unsynced
            .extend((old.min(len) / SECTOR_BYTES..len.div_ceil(SECTOR_BYTES)).map(|s| (s, ())));
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.0.lock().unwrap();
        state.count_op_or_fail()?;
        state.syncs += 1;
        state.durable = state.cached.clone();
        state.unsynced.clear();
        Ok(())
    }
}
