//! Segments that are made before they are needed, and let go of afterwards.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::Shared;
use super::flush::Due;
use super::segment::{Segment, Spare};

/// How long it takes until a spare is tried again that could not be opened, and one that the disk
/// had no room for: that one was half written.
const PAUSE: Duration = Duration::from_millis(100);
const FULL_PAUSE: Duration = Duration::from_millis(500);

pub(super) fn spare_name(number: u64) -> String {
    format!("spare-{number}")
}

pub(super) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?.parse().ok()
}

impl Shared {
    /// Makes a spare of a size now, on another thread, for something waits for it. While there are
    /// too many open files, or the disk is full, it waits too: that passes, and a member whose log
    /// fails has to end, and can answer no reads either.
    pub(super) async fn make_room(self: &Arc<Self>, size: u64) -> io::Result<()> {
        if self.settings.alone {
            return self.make_spare(size);
        }
        loop {
            let shared = self.clone();
            let made = tokio::task::spawn_blocking(move || shared.make_spare(size))
                .await
                .map_err(io::Error::other)?;
            let pause = match &made {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => PAUSE,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => FULL_PAUSE,
                _ => return made,
            };
            if self.state().stopped {
                return made;
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn make_spare(&self, size: u64) -> io::Result<()> {
        let name = {
            let mut state = self.state();
            state.spare += 1;
            spare_name(state.spare)
        };
        let made = Spare::create(&*self.files, name, size);
        let mut state = self.state();
        match made {
            Ok(spare) => {
                state.add_spare(spare);
                Ok(())
            }
            Err(error) => {
                let error = self.cannot_write(&error);
                if state.full.is_none() {
                    tracing::error!("{error}");
                }
                state.full = Some(error.to_string());
                Err(error)
            }
        }
    }

    /// Has done what is to be done behind the log's back, if anything is.
    pub(super) fn look_after(self: &Arc<Self>) {
        {
            let mut state = self.state();
            let durable = state.appender.durable;
            let retired = state.retired.front().is_some_and(|(at, _)| *at <= durable);
            if state.upkeep || !(retired || state.appender.wants_spare()) || state.failed.is_some()
            {
                return;
            }
            state.upkeep = true;
        }
        let due = Due(self.clone(), Self::upkeep);
        match Handle::try_current() {
            Ok(handle) if !self.settings.alone => {
                handle.spawn_blocking(move || drop(due));
            }
            _ => drop(due),
        }
    }

    fn upkeep(self: &Arc<Self>) {
        while let Some(segment) = self.next_retired() {
            let number = segment.number;
            if let Err(error) = self.let_go(segment) {
                let name = self.files.path(&Segment::name(number));
                tracing::warn!(
                    "cannot remove `{name}`, which the Raft log no longer needs: {error}"
                );
                // Those after it have to stay too, until the log is opened again.
                let mut state = self.state();
                state.kept = true;
                state.retired.clear();
            }
        }
        let wanted = {
            let state = self.state();
            state
                .appender
                .wants_spare()
                .then(|| state.appender.segment_size())
        };
        // An error is in the status; the next flush tries again.
        if let Some(size) = wanted {
            let _ = self.make_spare(size);
        }
        self.state().upkeep = false;
    }

    fn next_retired(&self) -> Option<Arc<Segment>> {
        let mut state = self.state();
        let durable = state.appender.durable;
        let next = state.retired.pop_front_if(|(at, _)| *at <= durable);
        next.map(|(_, segment)| segment)
    }

    /// Makes a segment a spare if there is none and nobody reads it; else removes it. One after the
    /// other is, durably, so that what is left is always the end of the log.
    fn let_go(&self, segment: Arc<Segment>) -> io::Result<()> {
        let name = Segment::name(segment.number);
        let spare = {
            let mut state = self.state();
            let few =
                state.appender.spares.is_empty() && segment.size == state.appender.segment_size();
            state.spare += u64::from(few);
            few.then(|| spare_name(state.spare))
        };
        let unread = spare.and_then(|name| Some((name, Arc::into_inner(segment)?)));
        let Some((spare, Segment { size, disk, .. })) = unread else {
            self.files.remove(&name)?;
            return self.files.sync();
        };
        self.files.rename(&name, &spare)?;
        self.files.sync()?;
        let name = spare;
        self.state().add_spare(Spare { name, size, disk });
        Ok(())
    }
}
