//! A new file that a thread of its own syncs while it is written. Only its last sync has to be waited
//! for: nobody reads what a crash leaves of it.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use netpipe_store::local::disk::StorageFile;

#[derive(Debug)]
struct BackgroundSyncFile {
    file: Arc<File>,
    /// Asks for a sync; `false` for the last one.
    asks: SyncSender<bool>,
}

/// Has `work` write the file, and returns when all of it is on the disk.
pub(super) fn write_while_syncing<T>(
    file: File,
    work: impl FnOnce(Arc<dyn StorageFile>) -> T,
) -> io::Result<T> {
    let file = Arc::new(file);
    let (asks, asked) = mpsc::sync_channel(1);
    let disk = Arc::new(BackgroundSyncFile {
        file: Arc::clone(&file),
        asks: asks.clone(),
    });
    let syncs = thread::Builder::new().spawn(move || {
        while asked.recv() == Ok(true) {
            file.sync_data()?;
        }
        file.sync_data()
    })?;
    let done = work(disk);
    // It has ended already if a sync failed.
    let _ = asks.send(false);
    let synced = syncs.join().map_err(|_| io::ErrorKind::Other)?;
    synced.map(|()| done)
}

impl StorageFile for BackgroundSyncFile {
    fn len(&self) -> io::Result<u64> {
        StorageFile::len(&self.file)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        StorageFile::read(&self.file, offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        StorageFile::write(&self.file, offset, data)
    }

    /// Writes no zeroes, for the new blocks are about to be written.
    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(&self.file, len)
    }

    fn sync(&self) -> io::Result<()> {
        // One that was asked for and has not begun is for these bytes too.
        let _ = self.asks.try_send(true);
        Ok(())
    }
}
