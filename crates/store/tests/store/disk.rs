//! An in-memory disk that can lose power, fill up and fail.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex};

use netpipe_store::local::disk::StorageFile;

/// The unit of atomic writes: after a power cut, each sector is either fully written or unchanged.
const SECTOR_BYTES: usize = 512;

/// A simulated disk that tracks which data is durable and which is only in the page cache.
#[derive(Debug, Clone, Default)]
pub struct FaultDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    durable: Vec<u8>,
    cached: Vec<u8>,
    /// The sectors written since the last sync.
    unsynced: BTreeMap<usize, ()>,
    /// The number of writes, truncations and syncs after which the disk fails. `None` means never.
    op_limit: Option<usize>,
    /// The number of writes, truncations and syncs since creation or the last `fail_after_ops`.
    op_count: usize,
    syncs: usize,
    /// The disk's capacity in bytes. `None` means unlimited.
    capacity: Option<usize>,
}

impl FaultDisk {
    pub fn with_contents(bytes: Vec<u8>) -> Self {
        let state = DiskState { durable: bytes.clone(), cached: bytes, ..DiskState::default() };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns an independent copy of the disk's data, including its unsynced writes, without its
    /// limits and counters.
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

    /// Makes the disk fail after this many more writes, truncations and syncs.
    pub fn fail_after_ops(&self, operations: usize) {
        let mut state = self.0.lock().unwrap();
        state.op_limit = Some(operations);
        state.op_count = 0;
    }

    pub fn set_capacity(&self, capacity: Option<usize>) {
        self.0.lock().unwrap().capacity = capacity;
    }

    pub fn op_count(&self) -> usize {
        self.0.lock().unwrap().op_count
    }

    pub fn sync_count(&self) -> usize {
        self.0.lock().unwrap().syncs
    }

    /// Returns everything written, synced or not, as a newly started process would see it.
    pub fn page_cache_contents(&self) -> Vec<u8> {
        self.0.lock().unwrap().cached.clone()
    }

    /// Returns the contents after a power cut. `keeps` decides for each unsynced sector whether it
    /// survives; an unsynced change of length survives if `keeps(usize::MAX)` is true.
    pub fn contents_after_power_cut(&self, mut keeps: impl FnMut(usize) -> bool) -> Vec<u8> {
        let state = self.0.lock().unwrap();
        let mut contents = state.durable.clone();
        if keeps(usize::MAX) {
            resize_zeroed(&mut contents, state.cached.len());
        }

        for &sector in state.unsynced.keys() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(state.cached.len()).min(contents.len());
            if start < end && keeps(sector) {
                contents[start..end].copy_from_slice(&state.cached[start..end]);
            }
        }
        contents
    }
}

/// Resizes with zeros. `Vec::resize` is too slow, because a debug build adds one byte at a time.
fn resize_zeroed(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.append(&mut vec![0; len - bytes.len()]);
}

impl DiskState {
    fn count_op_or_fail(&mut self) -> Result<()> {
        if self.op_limit == Some(self.op_count) {
            return Err(Error::other("the power is gone"));
        }
        self.op_count += 1;
        Ok(())
    }

    fn check_capacity(&self, end: usize) -> Result<()> {
        match self.capacity {
            Some(capacity) if end > capacity => Err(ErrorKind::StorageFull.into()),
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
        let bytes = state.cached.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or(ErrorKind::UnexpectedEof)?);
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
        let old_len = state.cached.len();
        resize_zeroed(&mut state.cached, len);
        state.unsynced.extend(
            (old_len.min(len) / SECTOR_BYTES..len.div_ceil(SECTOR_BYTES))
                .map(|sector| (sector, ())),
        );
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
