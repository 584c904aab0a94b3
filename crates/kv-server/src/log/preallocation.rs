//! Segments that are made before they are needed, and let go of afterwards.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::RaftLogInner;
use super::flush::RunOnDrop;
use super::segment::{LogSegment, PreallocatedSegment};

/// How long it takes until a spare is tried again that could not be opened, and one that the disk
/// had no room for: that one was half written.
const FD_LIMIT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn preallocated_file_name(number: u64) -> String {
    format!("spare-{number}")
}

pub(super) fn parse_preallocated_file_name(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?.parse().ok()
}

impl RaftLogInner {
    /// Makes a spare of a size now, on another thread, for something waits for it. While there are
    /// too many open files, or the disk is full, it waits too: that passes, and a member whose log
    /// fails has to end, and can answer no reads either.
    pub(super) async fn preallocate_with_retries(self: &Arc<Self>, size: u64) -> io::Result<()> {
        if self.settings.alone {
            return self.preallocate_segment(size);
        }
        loop {
            let shared = self.clone();
            let made = tokio::task::spawn_blocking(move || shared.preallocate_segment(size))
                .await
                .map_err(io::Error::other)?;
            let pause = match &made {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => FD_LIMIT_RETRY_INTERVAL,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    DISK_FULL_RETRY_INTERVAL
                }
                _ => return made,
            };
            if self.lock_state().stopped {
                return made;
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn preallocate_segment(&self, size: u64) -> io::Result<()> {
        let name = {
            let mut state = self.lock_state();
            state.spare += 1;
            preallocated_file_name(state.spare)
        };
        let made = PreallocatedSegment::create(&*self.files, name, size);
        let mut state = self.lock_state();
        match made {
            Ok(spare) => {
                state.add_preallocated_segment(spare);
                Ok(())
            }
            Err(error) => {
                let error = self.cannot_write_error(&error);
                if state.full.is_none() {
                    tracing::error!("{error}");
                }
                state.full = Some(error.to_string());
                Err(error)
            }
        }
    }

    /// Has done what is to be done behind the log's back, if anything is.
    pub(super) fn schedule_segment_maintenance(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            let durable = state.appender.durable;
            let retired = state.retired.front().is_some_and(|(at, _)| *at <= durable);
            if state.upkeep
                || !(retired || state.appender.needs_preallocation())
                || state.failed.is_some()
            {
                return;
            }
            state.upkeep = true;
        }
        let due = RunOnDrop(self.clone(), Self::recycle_and_preallocate);
        match Handle::try_current() {
            Ok(handle) if !self.settings.alone => {
                handle.spawn_blocking(move || drop(due));
            }
            _ => drop(due),
        }
    }

    fn recycle_and_preallocate(self: &Arc<Self>) {
        while let Some(segment) = self.pop_retired_segment() {
            let number = segment.number;
            if let Err(error) = self.recycle_or_delete_segment(segment) {
                let name = self.files.path(&LogSegment::file_name(number));
                tracing::warn!(
                    "cannot remove `{name}`, which the Raft log no longer needs: {error}"
                );
                // Those after it have to stay too, until the log is opened again.
                let mut state = self.lock_state();
                state.kept = true;
                state.retired.clear();
            }
        }
        let wanted = {
            let state = self.lock_state();
            state
                .appender
                .needs_preallocation()
                .then(|| state.appender.segment_size())
        };
        // An error is in the status; the next flush tries again.
        if let Some(size) = wanted {
            let _ = self.preallocate_segment(size);
        }
        self.lock_state().upkeep = false;
    }

    fn pop_retired_segment(&self) -> Option<Arc<LogSegment>> {
        let mut state = self.lock_state();
        let durable = state.appender.durable;
        let next = state.retired.pop_front_if(|(at, _)| *at <= durable);
        next.map(|(_, segment)| segment)
    }

    /// Makes a segment a spare if there is none and nobody reads it; else removes it. One after the
    /// other is, durably, so that what is left is always the end of the log.
    fn recycle_or_delete_segment(&self, segment: Arc<LogSegment>) -> io::Result<()> {
        let name = LogSegment::file_name(segment.number);
        let spare = {
            let mut state = self.lock_state();
            let few =
                state.appender.spares.is_empty() && segment.size == state.appender.segment_size();
            state.spare += u64::from(few);
            few.then(|| preallocated_file_name(state.spare))
        };
        let unread = spare.and_then(|name| Some((name, Arc::into_inner(segment)?)));
        let Some((spare, LogSegment { size, disk, .. })) = unread else {
            self.files.remove(&name)?;
            return self.files.sync();
        };
        self.files.rename(&name, &spare)?;
        self.files.sync()?;
        let name = spare;
        self.lock_state()
            .add_preallocated_segment(PreallocatedSegment { name, size, disk });
        Ok(())
    }
}
