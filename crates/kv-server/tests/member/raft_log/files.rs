//! A directory in memory that can lose power, fill up and fail.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::sync::{Arc, Mutex, MutexGuard};

use netpipe_kv_server::log::files::LogFileSystem;
use netpipe_store::local::disk::StorageFile;

/// Writes reach a disk in pieces of this size, each whole or not at all.
const SECTOR_BYTES: usize = 512;

/// Names, and what they hold.
pub type DirectoryImage = BTreeMap<String, Vec<u8>>;

/// A directory that remembers what is durable and what is only written.
#[derive(Debug, Clone, Default)]
pub struct FaultyFileSystem(Arc<Mutex<FileSystemState>>);

#[derive(Debug, Default)]
struct FileSystemState {
    files: Vec<FileContent>,
    names: FileIndexByName,
    /// The names as they are on the disk, and as they were after each change since.
    durable: Vec<FileIndexByName>,
    left: Option<usize>,
    done: usize,
    room: Option<usize>,
    /// The next sync of a file fails, and nothing else.
    sync_fails: bool,
}

type FileIndexByName = BTreeMap<String, usize>;

#[derive(Debug, Default)]
struct FileContent {
    durable: Vec<u8>,
    cached: Vec<u8>,
    unsynced: BTreeMap<usize, ()>,
}

#[derive(Debug)]
struct FaultyFile(FaultyFileSystem, usize);

impl FaultyFileSystem {
    /// A directory that holds this after a restart.
    pub fn with_contents(image: &DirectoryImage) -> Self {
        let mut world = FileSystemState::default();
        for (name, bytes) in image {
            world.names.insert(name.clone(), world.files.len());
            world.files.push(FileContent {
                durable: bytes.clone(),
                cached: bytes.clone(),
                ..FileContent::default()
            });
        }
        world.durable.push(world.names.clone());
        Self(Arc::new(Mutex::new(world)))
    }

    fn lock_state(&self) -> MutexGuard<'_, FileSystemState> {
        self.0.lock().unwrap()
    }

    /// Dies after this many more changes and syncs.
    pub fn fail_after_ops(&self, operations: usize) {
        let mut world = self.lock_state();
        (world.left, world.done) = (Some(operations), 0);
    }

    /// The changes and syncs since [`Self::fail_after_ops`], or since it was made.
    pub fn operation_count(&self) -> usize {
        self.lock_state().done
    }

    /// Has the next sync of a file fail.
    pub fn fail_next_sync(&self) {
        self.lock_state().sync_fails = true;
    }

    /// Holds at most this many bytes, in all files.
    pub fn set_capacity(&self, room: Option<usize>) {
        self.lock_state().room = room;
    }

    /// The bytes in all files.
    pub fn total_bytes(&self) -> usize {
        self.lock_state()
            .files
            .iter()
            .map(|file| file.cached.len())
            .sum()
    }

    /// Changes a file behind everybody's back.
    pub fn corrupt_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut world = self.lock_state();
        let file = world.names[name];
        change(&mut world.files[file].cached);
    }

    /// The view of a process that starts now: everything written.
    pub fn image_with_unsynced_writes(&self) -> DirectoryImage {
        let world = self.lock_state();
        let content = |file: &usize| world.files[*file].cached.clone();
        world
            .names
            .iter()
            .map(|(name, file)| (name.clone(), content(file)))
            .collect()
    }

    /// The state after a power cut: `dice` decides about each unsynced sector, and about the
    /// changes of names, which are kept up to one of them. `keeps` is the number of changes that
    /// are all kept.
    pub fn image_after_power_cut(&self, mut keeps: impl FnMut() -> bool) -> DirectoryImage {
        let world = self.lock_state();
        let kept = world.durable.iter().skip(1).take_while(|_| keeps()).count();
        let names = world.durable.get(kept).cloned().unwrap_or_default();
        names
            .into_iter()
            .map(|(name, file)| (name, world.files[file].bytes_after_power_cut(&mut keeps)))
            .collect()
    }
}

impl FileContent {
    fn bytes_after_power_cut(&self, keeps: &mut impl FnMut() -> bool) -> Vec<u8> {
        let mut left = self.durable.clone();
        if left.len() != self.cached.len() && keeps() {
            left.resize(self.cached.len(), 0);
        }
        for &sector in self.unsynced.keys() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES)
                .min(self.cached.len())
                .min(left.len());
            if start < end && keeps() {
                left[start..end].copy_from_slice(&self.cached[start..end]);
            }
        }
        left
    }
}

impl FileSystemState {
    fn count_operation_or_fail(&mut self) -> Result<()> {
        if self.left == Some(self.done) {
            return Err(Error::other("the power is gone"));
        }
        self.done += 1;
        Ok(())
    }

    fn record_directory_change(&mut self) {
        self.durable.push(self.names.clone());
    }

    fn write(&mut self, file: usize, offset: u64, data: &[u8]) -> Result<()> {
        self.count_operation_or_fail()?;
        let start = offset as usize;
        let end = offset as usize + data.len();
        self.grow_file(file, end)?;
        let file = &mut self.files[file];
        file.cached[start..end].copy_from_slice(data);
        let sectors = start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        file.unsynced.extend(sectors.map(|sector| (sector, ())));
        Ok(())
    }

    fn grow_file(&mut self, file: usize, len: usize) -> Result<()> {
        let total: usize = self
            .names
            .values()
            .map(|file| self.files[*file].cached.len())
            .sum();
        let more = len.saturating_sub(self.files[file].cached.len());
        if self
            .room
            .is_some_and(|room| more > 0 && total + more > room)
        {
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
        Ok(Box::new(FaultyFile(
            self.clone(),
            file.ok_or(ErrorKind::NotFound)?,
        )))
    }

    fn create(&self, name: &str) -> Result<Box<dyn StorageFile>> {
        let mut world = self.lock_state();
        world.count_operation_or_fail()?;
        let file = world.files.len();
        world.files.push(FileContent::default());
        world.names.insert(name.to_owned(), file);
        world.record_directory_change();
        Ok(Box::new(FaultyFile(self.clone(), file)))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let mut world = self.lock_state();
        world.count_operation_or_fail()?;
        let file = world.names.remove(from).ok_or(ErrorKind::NotFound)?;
        world.names.insert(to.to_owned(), file);
        world.record_directory_change();
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<()> {
        let mut world = self.lock_state();
        world.count_operation_or_fail()?;
        world.names.remove(name).ok_or(ErrorKind::NotFound)?;
        world.record_directory_change();
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut world = self.lock_state();
        world.count_operation_or_fail()?;
        world.durable = vec![world.names.clone()];
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        format!("/log/{name}")
    }
}

impl StorageFile for FaultyFile {
    fn len(&self) -> Result<u64> {
        Ok(self.0.lock_state().files[self.1].cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        let world = self.0.lock_state();
        let start = offset as usize;
        let found = world.files[self.1].cached.get(start..start + out.len());
        out.copy_from_slice(found.ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.0.lock_state().write(self.1, offset, data)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let mut world = self.0.lock_state();
        world.count_operation_or_fail()?;
        world.grow_file(self.1, len as usize)?;
        world.files[self.1].cached.truncate(len as usize);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut world = self.0.lock_state();
        world.count_operation_or_fail()?;
        if std::mem::take(&mut world.sync_fails) {
            return Err(Error::other("input/output error"));
        }
        let file = &mut world.files[self.1];
        file.durable = file.cached.clone();
        file.unsynced.clear();
        Ok(())
    }
}
