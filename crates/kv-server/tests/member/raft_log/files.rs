//! An in-memory log directory that can simulate power cuts, a full disk and I/O errors.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex, MutexGuard};

use netpipe_kv_server::log::files::LogFileSystem;
use netpipe_store::local::disk::StorageFile;

/// The unit in which the simulated disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// A directory's contents: each file's name and bytes.
pub type DirectoryImage = BTreeMap<String, Vec<u8>>;

#[derive(Debug, Clone, Default)]
pub struct FaultyFileSystem(Arc<Mutex<FileSystemState>>);

#[derive(Debug, Default)]
struct FileSystemState {
    files: Vec<FileContent>,
    names: FileIndexByName,
    /// The directory's names at its last sync, followed by the names after each later change.
    name_history: Vec<FileIndexByName>,
    /// The value of `operation_count` at which operations start to fail; `None` for never.
    fail_after: Option<usize>,
    operation_count: usize,
    capacity: Option<usize>,
    /// Whether the next file sync fails, once.
    fail_next_sync: bool,
}

type FileIndexByName = BTreeMap<String, usize>;

#[derive(Debug, Default)]
struct FileContent {
    /// The contents as of the last sync.
    durable: Vec<u8>,
    /// The contents with all writes.
    cached: Vec<u8>,
    unsynced_sectors: BTreeMap<usize, ()>,
}

#[derive(Debug)]
struct FaultyFile {
    file_system: FaultyFileSystem,
    /// The file's index in `FileSystemState::files`.
    index: usize,
}

impl FaultyFileSystem {
    /// Creates a directory with these files, all durable.
    pub fn with_contents(image: &DirectoryImage) -> Self {
        let mut state = FileSystemState::default();
        for (name, bytes) in image {
            state.names.insert(name.clone(), state.files.len());
            state.files.push(FileContent {
                durable: bytes.clone(),
                cached: bytes.clone(),
                ..FileContent::default()
            });
        }
        state.name_history.push(state.names.clone());
        Self(Arc::new(Mutex::new(state)))
    }

    fn lock_state(&self) -> MutexGuard<'_, FileSystemState> {
        self.0.lock().unwrap()
    }

    /// Makes every change and sync, of a file or the directory, fail once `operations` more of them
    /// have succeeded.
    pub fn fail_after_ops(&self, operations: usize) {
        let mut state = self.lock_state();
        (state.fail_after, state.operation_count) = (Some(operations), 0);
    }

    /// Returns the number of changes and syncs since creation or [`Self::fail_after_ops`].
    pub fn operation_count(&self) -> usize {
        self.lock_state().operation_count
    }

    pub fn fail_next_sync(&self) {
        self.lock_state().fail_next_sync = true;
    }

    /// Limits the total size of all files in bytes; `None` removes the limit.
    pub fn set_capacity(&self, capacity: Option<usize>) {
        self.lock_state().capacity = capacity;
    }

    /// Returns the total size in bytes of all files ever created, including deleted files.
    pub fn total_bytes(&self) -> usize {
        self.lock_state().files.iter().map(|file| file.cached.len()).sum()
    }

    /// Modifies a file directly, without counting an operation.
    pub fn corrupt_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.lock_state();
        let file = state.names[name];
        change(&mut state.files[file].cached);
    }

    /// Returns the files as a restarted process would see them without a power cut: with all
    /// writes.
    pub fn image_with_unsynced_writes(&self) -> DirectoryImage {
        let state = self.lock_state();
        let content = |file: &usize| state.files[*file].cached.clone();
        state.names.iter().map(|(name, file)| (name.clone(), content(file))).collect()
    }

    /// Returns the files as they would be after a power cut. `survives` decides whether each
    /// unsynced sector is kept. It also decides each unsynced rename, creation or deletion, in
    /// order; once one of those is lost, all later ones are lost too.
    pub fn image_after_power_cut(&self, mut survives: impl FnMut() -> bool) -> DirectoryImage {
        let state = self.lock_state();
        let surviving_changes =
            state.name_history.iter().skip(1).take_while(|_| survives()).count();
        let names = state.name_history.get(surviving_changes).cloned().unwrap_or_default();
        names
            .into_iter()
            .map(|(name, file)| (name, state.files[file].bytes_after_power_cut(&mut survives)))
            .collect()
    }
}

impl FileContent {
    fn bytes_after_power_cut(&self, survives: &mut impl FnMut() -> bool) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        if bytes.len() != self.cached.len() && survives() {
            bytes.resize(self.cached.len(), 0);
        }

        for &sector in self.unsynced_sectors.keys() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(self.cached.len()).min(bytes.len());
            if start < end && survives() {
                bytes[start..end].copy_from_slice(&self.cached[start..end]);
            }
        }
        bytes
    }
}

impl FileSystemState {
    fn count_operation_or_fail(&mut self) -> Result<()> {
        if self.fail_after == Some(self.operation_count) {
            return Err(Error::other("the power is gone"));
        }
        self.operation_count += 1;
        Ok(())
    }

    fn record_directory_change(&mut self) {
        self.name_history.push(self.names.clone());
    }

    fn write(&mut self, file: usize, offset: u64, data: &[u8]) -> Result<()> {
        self.count_operation_or_fail()?;
        let start = offset as usize;
        let end = offset as usize + data.len();
        self.grow_file(file, end)?;

        let file = &mut self.files[file];
        file.cached[start..end].copy_from_slice(data);
        let sectors = start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        file.unsynced_sectors.extend(sectors.map(|sector| (sector, ())));
        Ok(())
    }

    fn grow_file(&mut self, file: usize, len: usize) -> Result<()> {
        let total: usize = self.names.values().map(|file| self.files[*file].cached.len()).sum();
        let growth = len.saturating_sub(self.files[file].cached.len());
        if self.capacity.is_some_and(|capacity| growth > 0 && total + growth > capacity) {
            return Err(ErrorKind::StorageFull.into());
        }

        let cached = &mut self.files[file].cached;
        cached.resize(cached.len().max(len), 0);
        Ok(())
    }
}

impl LogFileSystem for FaultyFileSystem {
    fn list_file_names(&self) -> Result<Vec<String>> {
        Ok(self.lock_state().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> Result<Box<dyn StorageFile>> {
        let file = self.lock_state().names.get(name).copied();
        let index = file.ok_or(ErrorKind::NotFound)?;
        Ok(Box::new(FaultyFile { file_system: self.clone(), index }))
    }

    fn create(&self, name: &str) -> Result<Box<dyn StorageFile>> {
        let mut state = self.lock_state();
        state.count_operation_or_fail()?;
        let file = state.files.len();
        state.files.push(FileContent::default());
        state.names.insert(name.to_owned(), file);
        state.record_directory_change();
        Ok(Box::new(FaultyFile { file_system: self.clone(), index: file }))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let mut state = self.lock_state();
        state.count_operation_or_fail()?;
        let file = state.names.remove(from).ok_or(ErrorKind::NotFound)?;
        state.names.insert(to.to_owned(), file);
        state.record_directory_change();
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<()> {
        let mut state = self.lock_state();
        state.count_operation_or_fail()?;
        state.names.remove(name).ok_or(ErrorKind::NotFound)?;
        state.record_directory_change();
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.lock_state();
        state.count_operation_or_fail()?;
        state.name_history = vec![state.names.clone()];
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        format!("/log/{name}")
    }
}

impl StorageFile for FaultyFile {
    fn len(&self) -> Result<u64> {
        Ok(self.file_system.lock_state().files[self.index].cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let state = self.file_system.lock_state();
        let start = offset as usize;
        let bytes = state.files[self.index].cached.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.file_system.lock_state().write(self.index, offset, data)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let mut state = self.file_system.lock_state();
        state.count_operation_or_fail()?;
        state.grow_file(self.index, len as usize)?;
        state.files[self.index].cached.truncate(len as usize);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.file_system.lock_state();
        state.count_operation_or_fail()?;
        if std::mem::take(&mut state.fail_next_sync) {
            return Err(Error::other("input/output error"));
        }
        let file = &mut state.files[self.index];
        file.durable = file.cached.clone();
        file.unsynced_sectors.clear();
        Ok(())
    }
}
