//! The thread of a cache: it lists the keys, applies their changes, and reconnects.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Change, Contents, Shared, State};
use crate::state::EventKind;
use crate::watch::Batch;
use crate::{KeyRange, Kv, KvError, RangeRequest, Result};
use netpipe_base::locked;

/// How many keys are asked for at once: an answer stays small, and the embedded store is locked
/// briefly.
const PAGE: i64 = 500;

/// The pause before a reconnection doubles from the first value to the last.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];

/// Runs until the last [`super::Cache`] is dropped.
pub(super) fn run(cache: &Shared) {
    let mut pause = PAUSES[0];
    loop {
        let (began, mut was_connected) = (Instant::now(), false);
        let Err(error) = cache.follow(&mut was_connected);
        if locked(&cache.progress).stopped {
            return;
        }
        tracing::debug!(%error, "the watch of the store has ended");
        match error {
            KvError::Compacted => locked(&cache.progress).must_list = true,
            // Another member may go on at once.
            _ if was_connected => {}
            error => cache.lose(&error),
        }
        pause = match was_connected && began.elapsed() > PAUSES[1] {
            true => PAUSES[0],
            false => (pause * 2).min(PAUSES[1]),
        };
        cache.waker.sleep(pause);
    }
}

impl Shared {
    /// Follows one watch until it ends.
    fn follow(&self, was_connected: &mut bool) -> Result<Infallible> {
        let store = self.store.get()?;
        let must_list = locked(&self.progress).must_list;
        // One watch over all ranges, so that the changes of a transaction arrive together. It
        // begins before the list, so that no compaction comes between them.
        let from = match must_list {
            true => 0,
            false => self.contents().revision + 1,
        };
        let span = KeyRange::around(&self.ranges);
        let mut watch = Arc::clone(&store).watch(&span, from, &self.waker)?;
        match must_list {
            true => self.list(&*store)?,
            false => self.resume(&*store)?,
        }
        *was_connected = true;
        loop {
            let progress = *locked(&self.progress);
            if progress.stopped || progress.must_list {
                return Err(KvError::Compacted);
            }
            self.apply(watch.next()?);
        }
    }

    fn list(&self, store: &dyn Kv) -> Result<()> {
        let wanted = locked(&self.progress).wanted;
        let mut listed = Contents::default();
        for range in &self.ranges {
            let mut request = RangeRequest::range(range.key.clone(), range.end.clone()).limit(PAGE);
            loop {
                request.revision = listed.revision;
                let page = store.range(&request)?;
                if listed.revision == 0 {
                    listed.revision = page.revision;
                }
                page.kvs.iter().for_each(|pair| drop(listed.insert(pair)));
                match page.kvs.last() {
                    Some(last) if page.more => request.key = [&last.key[..], &[0]].concat(),
                    _ => break,
                }
            }
        }
        let revision = listed.revision;
        let mut subscribers = locked(&self.subscribers);
        *self.contents_mut() = listed;
        self.notify(&mut subscribers, Change::Listed);
        self.advance(|progress| {
            // The list has all earlier writes, or they were made to a store that is gone.
            if progress.wanted == wanted {
                progress.wanted = 0;
            }
            (progress.revision, progress.state) = (revision, State::Current);
            progress.must_list = false;
        });
        Ok(())
    }

    /// Goes on after a reconnection if the store still has the history that the contents come
    /// from. A store from a backup may have passed their revision again, with other changes.
    fn resume(&self, store: &dyn Kv) -> Result<()> {
        let (revision, newest) = {
            let contents = self.contents();
            (contents.revision, contents.newest())
        };
        let then = |request: RangeRequest| match store.range(&request.at(revision)) {
            Err(KvError::FutureRevision) => Err(KvError::Compacted),
            found => found,
        };
        let mut is_same = match newest {
            Some(newest) => then(RangeRequest::key(newest.key.clone()))?.kvs == [newest],
            None => true,
        };
        for range in &self.ranges {
            let count = then(range.count())?.count;
            is_same &= count == self.contents().count(range);
        }
        if !is_same {
            return Err(KvError::Compacted);
        }
        let mut subscribers = locked(&self.subscribers);
        if locked(&self.progress).state == State::Lost {
            self.advance(|progress| progress.state = State::Current);
            self.notify(&mut subscribers, Change::Resumed);
        }
        Ok(())
    }

    fn apply(&self, mut batch: Batch) {
        let mut subscribers = locked(&self.subscribers);
        let mut contents = self.contents_mut();
        if batch.revision <= contents.revision {
            return;
        }
        batch.events.retain(|event| {
            let mut ranges = self.ranges.iter();
            event.kv.mod_revision > contents.revision
                && ranges.any(|range| range.contains(&event.kv.key))
        });
        let ended = batch.events.iter().map(|event| contents.apply(event));
        let ended: Vec<_> = ended.collect();
        contents.revision = batch.revision;
        drop(contents);
        for (event, ended) in batch.events.iter().zip(&ended) {
            let before = ended.as_ref().map(|entry| entry.value.get());
            let change = Change::Key {
                key: &event.kv.key,
                before: before.as_deref(),
                now: (event.kind == EventKind::Put).then_some(&event.kv.value),
            };
            self.notify(&mut subscribers, change);
        }
        self.advance(|progress| progress.revision = progress.revision.max(batch.revision));
    }

    fn lose(&self, error: &KvError) {
        *locked(&self.failure) = error.to_string();
        let mut subscribers = locked(&self.subscribers);
        if locked(&self.progress).state != State::Lost {
            tracing::info!(%error, "the cache keeps its last contents");
            self.advance(|progress| progress.state = State::Lost);
            self.notify(&mut subscribers, Change::Lost);
        }
    }
}
