//! What the embedded store reads from: its file, or a copy in memory. After a crash, the database
//! has to be repaired before it can be read. On a full or read-only disk, a reader repairs a copy.

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};

use super::disk::StorageFile;
use netpipe_base::lock_ignoring_poison;

#[derive(Debug)]
pub(super) enum LocalStoreBacking {
    File(Arc<File>),
    /// A copy of the file's contents. Writes to the copy never reach the file.
    Copy(Mutex<Vec<u8>>),
}

impl LocalStoreBacking {
    pub(super) fn copy_into_memory(file: &Arc<File>) -> io::Result<Self> {
        let len = usize::try_from(StorageFile::len(file)?).map_err(io::Error::other)?;
        let mut bytes = vec![0; len];
        file.read(0, &mut bytes)?;
        Ok(Self::Copy(Mutex::new(bytes)))
    }
}

fn offset_to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl StorageFile for LocalStoreBacking {
    fn len(&self) -> io::Result<u64> {
        match self {
            Self::File(file) => StorageFile::len(file),
            Self::Copy(copy) => Ok(lock_ignoring_poison(copy).len() as u64),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.read(offset, out),
            Self::Copy(copy) => {
                let start = offset_to_usize(offset)?;
                let copy = lock_ignoring_poison(copy);
                let bytes = copy.get(start..start + out.len());
                out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
                Ok(())
            }
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.write(offset, data),
            Self::Copy(copy) => {
                let start = offset_to_usize(offset)?;
                let mut copy = lock_ignoring_poison(copy);
                let end = start + data.len();
                if copy.len() < end {
                    copy.resize(end, 0);
                }
                copy[start..end].copy_from_slice(data);
                Ok(())
            }
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        match self {
            Self::File(file) => StorageFile::set_len(file, len),
            Self::Copy(copy) => {
                lock_ignoring_poison(copy).resize(offset_to_usize(len)?, 0);
                Ok(())
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        match self {
            Self::File(file) => file.sync(),
            Self::Copy(_) => Ok(()),
        }
    }
}
