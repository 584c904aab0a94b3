//! How a context opens a shared store, falls back to the copy, and keeps the copy current.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::copy::{HostCopy, has_notes};
use super::offline::{StandIn, before, refusal};
use super::{Context, Remote};
use crate::error::{Error, Kind, Result};
use crate::exec::pretend;
use crate::registry::cache::{Addresses, RecordCache};
use crate::registry::own::{self, LocalCopy};
use crate::registry::{Registry, keys};
use crate::sys::boot;
use netpipe_store::{KeyValue, Kv, LocalKv, Revision};

impl LocalCopy for Context {
    fn attachments(&self) -> Option<(Revision, Vec<KeyValue>)> {
        let copy = HostCopy::new(self, self.remote.as_ref()?).open().ok()?;
        let (kv, revision) = copy.filter(|(kv, _)| !has_notes(kv))?;
        Some((revision, kv.prefix(&keys::attachments(&self.host)).ok()?))
    }
}

impl Context {
    /// Opens the shared store, or its copy if the store is unreachable and the copy is enough.
    pub(crate) fn open_shared(&self, remote: &Remote) -> Result<Box<dyn Kv>> {
        if self.works_alone
            && self.patience == Some(Duration::ZERO)
            && let Ok(stand_in) = self.stand_in(remote, refusal(&remote.members()))
        {
            return Ok(stand_in);
        }
        let shared = match self.reach(remote) {
            Err(error) if self.works_alone && error.kind() == Kind::Unreachable => {
                return self.stand_in(remote, error);
            }
            opened => opened?,
        };
        // Whoever opens the store first brings it the changes of the copy.
        let writes = !self.reads_only || self.copy().is_some_and(|kv| has_notes(&kv));
        let shared = self.entered(shared, writes)?;
        if writes && !pretend::is_on() {
            self.catch_up(HostCopy::new(self, remote), &*shared);
        }
        Ok(shared)
    }

    /// Opens the cache for reading. While the store is away, the copy takes its place if the cache was
    /// never filled, or lacks changes that were made meanwhile.
    pub(in crate::ops) fn open_cached(&self, cache: &RecordCache) -> Result<Box<dyn Kv>> {
        let is_away = cache.is_away() || self.silent.get().is_some();
        let is_behind = || !cache.is_listed() || self.copy().is_some_and(|kv| has_notes(&kv));
        match self.remote.as_ref().filter(|_| is_away && is_behind()) {
            Some(remote) => self.stand_in(remote, refusal(&remote.members())),
            None => Ok(Box::new((**cache).clone())),
        }
    }

    /// The copy of this host's records, if it has one of its shared store. Only for reading.
    pub fn copy(&self) -> Option<LocalKv> {
        let copy = HostCopy::new(self, self.remote.as_ref()?).open().ok()?;
        copy.map(|(kv, _)| kv)
    }

    /// The keys behind a prefix that were changed or deleted while the store is silent, with the values
    /// that it still has. Empty while it answers.
    pub fn before_silence(&self, prefix: &[u8]) -> Result<own::Pairs> {
        let kv = self.kv()?;
        match self.silent.get() {
            Some(_) => Ok(before(kv, prefix)?),
            None => Ok(own::Pairs::new()),
        }
    }

    /// Has [`Context::keep_copy`] read the addresses in which the copy differs from the cache: those
    /// that other hosts changed, or that an earlier release did not copy.
    pub fn compare_copy(&self) {
        let (Some(cache), Some(copy)) = (&self.cache, self.copy()) else {
            return;
        };
        let Some(noted) = cache.addresses(&self.host, Addresses::noted_keys) else {
            return;
        };
        let there = copy.prefix(&keys::all_addresses()).unwrap_or_default();
        let there: own::Pairs = there
            .into_iter()
            .map(|pair| (pair.key, pair.value))
            .collect();
        let mut all: BTreeSet<_> = noted.into_iter().chain(there.keys().cloned()).collect();
        cache.read(|now| {
            all.retain(|key| now.get(key).as_deref() != there.get(key).map(Vec::as_slice));
        });
        self.touched.add(all);
    }

    fn stand_in(&self, remote: &Remote, silent: Error) -> Result<Box<dyn Kv>> {
        let kv = match HostCopy::new(self, remote).open() {
            Ok(Some((kv, _))) => kv,
            Ok(None) => return Err(silent),
            Err(error) => return Err(silent.hint(format!("nor can its copy be read: {error}"))),
        };
        let recorded = Registry::new(&kv, &self.host).machine(&self.host)?;
        if recorded.is_some_and(|other| boot::machine().is_some_and(|own| own != other)) {
            return Err(silent.hint("the local copy of its records is another machine's"));
        }
        tracing::info!(%silent, "working on the local copy");
        let members = remote.members();
        let _ = self.silent.set(members.clone());
        Ok(Box::new(StandIn {
            copy: kv,
            state_dir: self.state_dir.clone(),
            members,
        }))
    }

    /// The error for new records, if the shared store was unreachable when it was opened.
    pub fn silence(&self) -> Option<Error> {
        self.silent.get().map(|members| refusal(members))
    }

    /// Replays the copy's changes. A failure does not stop the command; they stay for the next one.
    fn catch_up(&self, copy: HostCopy, shared: &dyn Kv) {
        let brought = copy.bring(shared).and_then(|refused| {
            if refused.is_some() {
                copy.at(self.position()).renew(shared, &BTreeSet::new())?;
            }
            Ok(refused.unwrap_or(0))
        });
        match brought {
            Ok(0) => {}
            Ok(_) => self.warn(
                "records of this host were changed in the shared store while it did not answer \
                 here: `netpipe check --repair` applies them, and `netpipe gc` removes those of \
                 targets that are gone"
                    .into(),
            ),
            Err(error) => tracing::warn!(%error, "the shared store lacks changes of this host"),
        }
    }

    /// Refreshes the copy after an operation with this outcome. A failure is only logged, since an
    /// older copy works too.
    pub fn keep_copy<T>(&self, outcome: &Result<T>) {
        let is_silent = |error: &Error| error.kind() == Kind::Unreachable;
        if self.reads_only || pretend::is_on() || outcome.as_ref().is_err_and(is_silent) {
            return;
        }
        let (Some(remote), Some(shared), None) = (&self.remote, self.kv.get(), self.silent.get())
        else {
            return;
        };
        let copy = HostCopy::new(self, remote).at(self.position());
        let mut touched = self.touched.take();
        let kept = match self.told.has_restored.swap(false, Ordering::SeqCst) {
            true => {
                touched.extend(self.remembered().into_keys());
                copy.renew(&**shared, &touched)
            }
            false => copy.refresh(&**shared, &touched),
        };
        if let Err(error) = kept {
            tracing::info!(%error, "the copy of the shared store is as before");
        }
    }
}
