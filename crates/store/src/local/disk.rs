//! The file operations that the store needs, as a trait, so that tests can substitute a file that
//! fails, loses or tears writes.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// A file whose writes are durable once [`StorageFile::sync`] returns. If the power fails before
/// that, any subset of the writes may survive.
#[allow(clippy::len_without_is_empty)]
pub trait StorageFile: Debug + Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;

    /// Fills `out` from `offset`. Fails if the file ends first.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeroes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes all writes and the file's length durable.
    fn sync(&self) -> io::Result<()>;
}

/// The maximum number of zero bytes written to allocate blocks when a file grows. Allocating in
/// advance detects a full disk before a commit starts. It also halves the time of later syncs: on
/// ext4 they take 107–166 µs with it, and 236–490 µs without.
const MAX_ZERO_FILL_BYTES: u64 = 16 << 20;

static ZERO_FILL_BUFFER: &[u8] = &[0; 64 << 10];

impl StorageFile for Arc<File> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let old_len = StorageFile::len(self)?;
        File::set_len(self, len)?;

        if let Err(error) = allocate_with_zeroes(self, old_len, len) {
            // Restore the old length, or the partial allocation would keep the disk full.
            let _ = File::set_len(self, old_len);
            return Err(error);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

fn allocate_with_zeroes(file: &File, old_len: u64, new_len: u64) -> io::Result<()> {
    let fill_end = new_len.min(old_len.saturating_add(MAX_ZERO_FILL_BYTES));
    for offset in (old_len..fill_end).step_by(ZERO_FILL_BUFFER.len()) {
        let bytes_left = usize::try_from(new_len - offset).unwrap_or(usize::MAX);
        let size = bytes_left.min(ZERO_FILL_BUFFER.len());
        file.write_all_at(&ZERO_FILL_BUFFER[..size], offset)?;
    }
    Ok(())
}
