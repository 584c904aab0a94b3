//! Syncs a new file on a background thread while it is being written.
//!
//! Building a whole database file takes many commits, and redb syncs at each of them. A partial
//! file is discarded after a crash, so only the final sync is waited for.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use netpipe_store::local::disk::StorageFile;

#[derive(Debug, PartialEq, Eq)]
enum SyncRequest {
    Intermediate,
    /// Requests one last sync, after which the background thread exits.
    Final,
}

#[derive(Debug)]
struct BackgroundSyncFile {
    file: Arc<File>,
    sync_requests: SyncSender<SyncRequest>,
}

/// Runs `write` on the file while a background thread syncs it, and returns once all data is on
/// disk.
pub(super) fn write_while_syncing<T>(
    file: File,
    write: impl FnOnce(Arc<dyn StorageFile>) -> T,
) -> io::Result<T> {
    let file = Arc::new(file);
    let (sync_requests, receiver) = mpsc::sync_channel(1);
    let disk = Arc::new(BackgroundSyncFile {
        file: Arc::clone(&file),
        sync_requests: sync_requests.clone(),
    });

    let sync_thread = thread::Builder::new().spawn(move || {
        while receiver.recv() == Ok(SyncRequest::Intermediate) {
            file.sync_data()?;
        }
        file.sync_data()
    })?;

    let result = write(disk);
    // The send fails if the thread has already exited on a sync error, which `join` returns.
    let _ = sync_requests.send(SyncRequest::Final);
    let sync_result = sync_thread.join().map_err(|_| io::ErrorKind::Other)?;
    sync_result.map(|()| result)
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

    /// Sets the length without zero-filling, because the new blocks are about to be written.
    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(&self.file, len)
    }

    fn sync(&self) -> io::Result<()> {
        // Ask the background thread to sync. A full channel is fine: the sync already queued has
        // not started, and will cover these bytes too.
        let _ = self.sync_requests.try_send(SyncRequest::Intermediate);
        Ok(())
    }
}
