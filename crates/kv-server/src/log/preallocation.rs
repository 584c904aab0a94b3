//! Creates and removes the Raft log's segments in the background.
//!
//! Allocating a segment is too slow to do while a client waits, so a spare is prepared in advance.
//! A segment with nothing but purged entries is *retired*. As soon as the purge is on disk, that
//! file is deleted, or renamed to serve as the next spare.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::RaftLogInner;
use super::flush::RunOnDrop;
use super::segment::{LogSegment, PreallocatedSegment};
use super::state::RaftLogState;

/// The delay before retrying an allocation that failed because too many files are open.
const FD_LIMIT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before retrying on a full disk; longer, because each attempt writes part of a file.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn preallocated_file_name(number: u64) -> String {
    format!("spare-{number}")
}

pub(super) fn parse_preallocated_file_name(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?.parse().ok()
}

impl RaftLogInner {
    /// Allocates a spare segment of `size` bytes on a blocking thread, for a waiting write. If the
    /// disk is full or too many files are open, retries until the member shuts down. Both
    /// conditions may pass, and failing the log would stop the whole member, including reads.
    pub(super) async fn preallocate_with_retries(self: &Arc<Self>, size: u64) -> io::Result<()> {
        if self.settings.run_inline {
            return self.preallocate_segment(size);
        }

        loop {
            let log = self.clone();
            let result = tokio::task::spawn_blocking(move || log.preallocate_segment(size))
                .await
                .map_err(io::Error::other)?;
            let retry_delay = match &result {
                // `cannot_write_error` reports too many open files as `WouldBlock`.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => FD_LIMIT_RETRY_INTERVAL,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    DISK_FULL_RETRY_INTERVAL
                }
                _ => return result,
            };
            if self.lock_state().stopped {
                return result;
            }
            tokio::time::sleep(retry_delay).await;
        }
    }

    /// Allocates a spare file of `size` bytes. A failure is also remembered for the log's status.
    fn preallocate_segment(&self, size: u64) -> io::Result<()> {
        let name = self.lock_state().allocate_spare_file_name();
        let result = PreallocatedSegment::create(&*self.files, name, size);

        let mut state = self.lock_state();
        match result {
            Ok(spare) => {
                state.add_preallocated_segment(spare);
                Ok(())
            }
            Err(error) => {
                let error = self.cannot_write_error(&error);
                // A full disk is retried again and again, so log just the first failure.
                if state.allocation_error.is_none() {
                    tracing::error!("{error}");
                }
                state.allocation_error = Some(error.to_string());
                Err(error)
            }
        }
    }

    pub(super) fn schedule_segment_maintenance(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            let is_due = state.has_removable_segment() || state.appender.needs_preallocation();
            if !is_due || state.maintenance_running || state.failed.is_some() {
                return;
            }
            state.maintenance_running = true;
        }

        let maintenance =
            RunOnDrop { log: self.clone(), action: Self::remove_old_segments_and_preallocate };
        match Handle::try_current() {
            Ok(handle) if !self.settings.run_inline => {
                handle.spawn_blocking(move || maintenance.run());
            }
            _ => maintenance.run(),
        }
    }

    fn remove_old_segments_and_preallocate(self: &Arc<Self>) {
        self.remove_retired_segments();
        self.preallocate_spare_if_needed();
        self.lock_state().maintenance_running = false;
    }

    fn remove_retired_segments(&self) {
        while let Some(segment) = self.pop_oldest_purged_segment() {
            let number = segment.number;
            if let Err(error) = self.recycle_or_delete_segment(segment) {
                let name = self.files.path(&LogSegment::file_name(number));
                tracing::warn!(
                    "cannot remove `{name}`, which the Raft log no longer needs: {error}"
                );
                // This segment could not be removed, so stop deleting segments until the log is
                // reopened. Deleting later segments would leave a gap in the log.
                let mut state = self.lock_state();
                state.deletion_failed = true;
                state.retired.clear();
            }
        }
    }

    fn preallocate_spare_if_needed(&self) {
        let needed_size = {
            let state = self.lock_state();
            state.appender.needs_preallocation().then(|| state.appender.segment_size())
        };

        // Ignore an allocation error: it shows in the log's status, and the next flush retries.
        if let Some(size) = needed_size {
            let _ = self.preallocate_segment(size);
        }
    }

    /// Removes and returns the oldest segment that has only purged entries, if the record of that
    /// purge is durable.
    fn pop_oldest_purged_segment(&self) -> Option<Arc<LogSegment>> {
        let mut state = self.lock_state();
        if !state.has_removable_segment() {
            return None;
        }
        let (_, segment) = state.retired.pop_front()?;
        Some(segment)
    }

    /// Deletes a retired segment's file, or keeps it as a spare for reuse. The file is kept only if
    /// it has the standard size, no reader uses it, and there is no spare yet. The directory is
    /// synced each time, so that a crash cannot leave a gap between the remaining segments.
    fn recycle_or_delete_segment(&self, segment: Arc<LogSegment>) -> io::Result<()> {
        let name = LogSegment::file_name(segment.number);
        let Some(spare_name) = self.allocate_spare_name_if_recyclable(segment.size) else {
            drop(segment);
            return self.delete_file(&name);
        };

        match Arc::into_inner(segment) {
            Some(segment) => self.recycle_segment(segment, spare_name),
            // A reader still uses the segment.
            None => self.delete_file(&name),
        }
    }

    fn delete_file(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)?;
        self.files.sync()
    }

    fn recycle_segment(&self, segment: LogSegment, spare_name: String) -> io::Result<()> {
        let LogSegment { number, size, disk, .. } = segment;
        self.files.rename(&LogSegment::file_name(number), &spare_name)?;
        self.files.sync()?;
        let spare = PreallocatedSegment { name: spare_name, size, disk };
        self.lock_state().add_preallocated_segment(spare);
        Ok(())
    }

    /// Reserves a file name under which to keep a retired segment as a spare for reuse. Returns
    /// `None` if a spare already exists, or `size` is not the standard segment size.
    fn allocate_spare_name_if_recyclable(&self, size: u64) -> Option<String> {
        let mut state = self.lock_state();
        let is_reusable = state.appender.spares.is_empty() && size == state.appender.segment_size();
        is_reusable.then(|| state.allocate_spare_file_name())
    }
}

impl RaftLogState {
    pub(super) fn allocate_spare_file_name(&mut self) -> String {
        self.last_spare_number += 1;
        preallocated_file_name(self.last_spare_number)
    }

    /// Returns whether the oldest retired segment may be removed, because its purge is durable.
    fn has_removable_segment(&self) -> bool {
        self.retired
            .front()
            .is_some_and(|(purge_position, _)| *purge_position <= self.appender.durable_position)
    }
}
