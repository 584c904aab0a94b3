//! Where a store is read from: its file, or a copy in memory.

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};

use super::disk::Disk;
use netpipe_base::locked;

#[derive(Debug)]
pub(super) enum Source {
    File(Arc<File>),
    /// All that was in the file. Writes to it are lost with it.
    Copy(Mutex<Vec<u8>>),
}

impl Source {
    pub(super) fn copy(file: &Arc<File>) -> io::Result<Self> {
        let len = usize::try_from(Disk::len(file)?).map_err(io::Error::other)?;
        let mut bytes = vec![0; len];
        file.read(0, &mut bytes)?;
        Ok(Self::Copy(Mutex::new(bytes)))
    }
}

fn place(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl Disk for Source {
    fn len(&self) -> io::Result<u64> {
        match self {
            Self::File(file) => Disk::len(file),
            Self::Copy(copy) => Ok(locked(copy).len() as u64),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.read(offset, out),
            Self::Copy(copy) => {
                let (start, copy) = (place(offset)?, locked(copy));
                let found = copy.get(start..start + out.len());
                out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
                Ok(())
            }
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        match self {
            Self::File(file) => file.write(offset, data),
            Self::Copy(copy) => {
                let (start, mut copy) = (place(offset)?, locked(copy));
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
            Self::File(file) => Disk::set_len(file, len),
            Self::Copy(copy) => {
                locked(copy).resize(place(len)?, 0);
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
