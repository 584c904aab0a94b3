//! Opens a shared store, falls back to the local copy during an outage, and keeps the copy current.
//!
//! The agent holds a lock for as long as the store is unreachable, so that other processes need not
//! wait for a timeout of their own. Without an outage, checking that lock costs one failed `open`.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{fs, path::PathBuf};

use super::catch_up::CaughtUpCopy;
use super::copy::{HostCopy, has_offline_changes};
use super::full::{full_store_error, is_store_full};
use super::offline::{OfflineStore, outage_error, previous_values};
use super::removed::{self, Fence};
use super::{ELECTION_TIMEOUT, Purpose, Records, Remote};
use netpipe_base::{Error, Kind, Result};
use netpipe_exec::pretend;
use netpipe_registry::cache::{Addresses, RecordCache};
use netpipe_registry::own::{self, LocalCopy};
use netpipe_registry::{Registry, keys};
use netpipe_store::{KeyValue, Kv, LocalKv, Revision};
use netpipe_sys::boot;
use netpipe_sys::lock::{self, OwnLock};
use netpipe_sys::signal::Interrupt;

/// The timeout for a store that the agent has found unreachable. It may have just come back.
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(100);

/// The same for work that fails without the store.
const OUTAGE_TIMEOUT_WITHOUT_COPY: Duration = Duration::from_millis(500);

/// The time in which a fabric's store restarts.
const BRIEF: Duration = Duration::from_secs(7);

/// The class of the agent's lock. Released builds use this name too.
const OUTAGE_LOCK: &str = "silence";

/// The name of the agent's lock. A command with other options may use another store.
fn lock_name(remote: &Remote) -> String {
    format!("{}{}", remote.members(), remote.prefix)
}

/// How long to wait for the store's first answer; none for the store's own request timeout.
fn timeout(purpose: Purpose, is_known_outage: impl FnOnce() -> bool) -> Option<Duration> {
    if let Purpose::Restore {
        timeout: Some(given),
    } = purpose
    {
        return Some(given.max(OUTAGE_TIMEOUT));
    }
    match (purpose.allows_copy(), is_known_outage()) {
        (true, true) => Some(OUTAGE_TIMEOUT),
        (true, false) => Some(ELECTION_TIMEOUT),
        (false, true) => Some(OUTAGE_TIMEOUT_WITHOUT_COPY),
        (false, false) => None,
    }
}

/// In a fabric, one command knows the way back from each state in which the store is unreachable.
pub fn with_way_back(error: Error) -> Error {
    if error.kind() == Kind::Unreachable {
        error.hint_instead("`netpipe fabric status` shows how to fix this")
    } else {
        error
    }
}

impl LocalCopy for Records {
    fn attachments(&self) -> Option<(Revision, Vec<KeyValue>)> {
        let copy = HostCopy::new(&self.config, self.remote()?).open().ok()?;
        let (kv, revision) = copy.filter(|(kv, _)| !has_offline_changes(kv))?;
        Some((
            revision,
            kv.prefix(&keys::attachments(&self.config.host)).ok()?,
        ))
    }
}

impl Remote {
    /// Whether the agent has found this store unreachable.
    pub fn has_outage(&self, state_dir: &std::path::Path) -> bool {
        lock::holder(state_dir, OUTAGE_LOCK, &lock_name(self)).is_some()
    }
}

impl Records {
    /// Connects to the shared store itself, waiting no longer than the purpose allows.
    pub fn connect(&self, remote: &Remote) -> Result<Box<dyn Kv>> {
        let dir = &self.config.state_dir;
        let waits = self.purpose == Purpose::RESTORE && self.expects_store();
        let limit = timeout(self.purpose, || !waits && remote.has_outage(dir));
        let open = |limit| {
            let kv = remote.open(&self.config.host, limit);
            self.note_attempt(kv.is_ok());
            kv
        };
        // A refusal shows that the store's host is up. Only the text of that error passes gRPC.
        let is_cut_off = |error: Error| !error.to_string().contains("Connection refused");
        let is_up = || !open(Some(OUTAGE_TIMEOUT)).is_err_and(is_cut_off);
        let mut kv = open(limit);
        if waits && kv.is_err() && is_up() && self.await_store(BRIEF, &Interrupt::default()) {
            kv = open(limit);
        }
        let kv = kv.map_err(|error| {
            if self.is_removed() {
                removed::error().as_failed()
            } else if self.config.fabric.is_some() {
                with_way_back(error)
            } else {
                error
            }
        })?;
        Ok(Fence::around(self.fence(), kv, ""))
    }

    /// The file with the id of the boot in which the store has last answered. An outage empties it.
    fn last_answer(&self) -> Option<PathBuf> {
        let name = lock_name(self.remote()?);
        Some(lock::own_path(&self.config.state_dir, "answered", &name))
    }

    fn note_attempt(&self, has_answered: bool) -> Option<()> {
        let notes = matches!(self.purpose, Purpose::Restore { .. }) && !pretend::is_on();
        let (file, boot) = (self.last_answer().filter(|_| notes)?, self.boot_id().ok()?);
        let is_news = !file.exists() || has_answered == self.outage_age().is_some();
        let text = if has_answered { boot } else { "" };
        is_news.then(|| fs::write(file, text))?.ok()
    }

    /// For how long the store has not answered. Nobody expects one that has not answered since the boot.
    fn outage_age(&self) -> Option<Duration> {
        let file = self.last_answer()?;
        let text = fs::read_to_string(&file).ok()?;
        let age = file.metadata().ok()?.modified().ok()?.elapsed();
        match text.as_str() {
            "" => Some(age.unwrap_or(Duration::MAX)),
            boot => (boot != self.boot_id().ok()?).then_some(Duration::MAX),
        }
    }

    /// Whether a fabric's store that does not answer may only be restarting. Writers then wait for it: with some on
    /// the copy and others on the store, each would miss the changes of the others.
    pub fn expects_store(&self) -> bool {
        self.config.fabric.is_some() && self.outage_age().is_none_or(|age| age < BRIEF)
    }

    /// Waits for a shared store until its outage has lasted for `limit`. Returns whether it has answered.
    pub fn await_store(&self, limit: Duration, interrupt: &Interrupt) -> bool {
        let began = Instant::now();
        while let Some(remote) = self.remote().filter(|_| !self.is_removed()) {
            let is_old = self.outage_age().max(Some(began.elapsed())) > Some(limit);
            let open = || remote.open(&self.config.host, Some(ELECTION_TIMEOUT));
            if is_old || interrupt.pause(OUTAGE_TIMEOUT).is_err() {
                break;
            } else if open().is_ok() {
                return true;
            }
        }
        false
    }

    /// Tells other processes that the shared store is unreachable, until the lock is dropped.
    pub fn announce_outage(&self) -> Option<OwnLock> {
        let name = lock_name(self.remote()?);
        lock::try_take_own(&self.config.state_dir, OUTAGE_LOCK, &name).ok()?
    }

    /// Lets the cache catch up before a read-only request. If the store does not answer in time, the
    /// request reads the cache's last contents, and [`Records::outage`] says so.
    pub fn await_cache(&self) {
        let Some(cache) = self.config.cache.clone() else {
            return;
        };
        let (sender, synced) = mpsc::channel();
        let sync = move || sender.send(!cache.is_away() && cache.sync().is_ok());
        let _ = std::thread::Builder::new().spawn(sync);
        if synced.recv_timeout(ELECTION_TIMEOUT) != Ok(true) {
            let members = self.remote().map(Remote::members);
            let _ = self.unreachable.set(members.unwrap_or_default());
        }
    }

    /// Opens the shared store, or its copy if the store is unreachable and the copy is enough.
    pub(super) fn open_shared(&self, remote: &Remote) -> Result<Box<dyn Kv>> {
        // The containers of a removed host go on as in an outage.
        match self.is_removed() {
            true if self.purpose.allows_copy() => {
                return self.open_offline(remote, removed::error().as_failed());
            }
            true => return Err(removed::error().as_failed()),
            false => {}
        }
        if self.purpose.skips_store()
            && let Ok(offline) = self.open_offline(remote, outage_error(&remote.members()))
        {
            return Ok(offline);
        }
        let shared = match self.connect(remote) {
            Err(error) if self.purpose.allows_copy() && error.kind() == Kind::Unreachable => {
                return self.open_offline(remote, error);
            }
            opened => opened?,
        };
        if self.purpose.allows_copy() && is_store_full(&*shared) {
            self.is_full.set(true);
            if let Ok(offline) = self.open_offline(remote, full_store_error()) {
                return Ok(offline);
            }
        }
        // The first process that reaches the store replays the offline changes.
        let writes =
            !self.purpose.is_read_only() || self.copy().is_some_and(|kv| has_offline_changes(&kv));
        let shared = self.verified(shared, writes)?;
        if writes && !pretend::is_on() {
            self.replay(HostCopy::new(&self.config, remote), &*shared);
        }
        Ok(shared)
    }

    /// Opens the cache for reading. During an outage the copy is used instead if the cache was
    /// never filled, or lacks changes that were made meanwhile.
    pub(super) fn open_cached(&self, cache: &RecordCache) -> Result<Box<dyn Kv>> {
        let is_away = cache.is_away() || self.is_offline();
        let is_behind =
            || !cache.is_listed() || self.copy().is_some_and(|kv| has_offline_changes(&kv));
        match self.remote().filter(|_| is_away && is_behind()) {
            Some(remote) => self.open_offline(remote, outage_error(&remote.members())),
            None => Ok(Box::new((**cache).clone())),
        }
    }

    /// The copy of this host's records, if it has one of its shared store. Only for reading.
    pub fn copy(&self) -> Option<LocalKv> {
        let copy = HostCopy::new(&self.config, self.remote()?).open().ok()?;
        copy.map(|(kv, _)| kv)
    }

    /// The keys with a prefix that were changed or deleted during the outage, with the values that the
    /// store still has. Empty if there is no outage.
    pub fn before_outage(&self, prefix: &[u8]) -> Result<own::Pairs> {
        let kv = self.kv()?;
        if self.is_offline() {
            return Ok(previous_values(kv, prefix)?);
        }
        Ok(own::Pairs::new())
    }

    /// Has [`Records::refresh_copy`] read the addresses in which the copy differs from the cache: those
    /// that other hosts changed, or that an earlier release did not copy.
    pub fn compare_copy(&self) {
        let (Some(cache), Some(copy)) = (&self.config.cache, self.copy()) else {
            return;
        };
        let Some(noted) = cache.addresses(&self.config.host, Addresses::noted_keys) else {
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

    fn open_offline(&self, remote: &Remote, outage: Error) -> Result<Box<dyn Kv>> {
        let kv = match HostCopy::new(&self.config, remote).open() {
            Ok(Some((kv, _))) => kv,
            Ok(None) => return Err(outage),
            Err(error) => return Err(outage.hint(format!("nor can its copy be read: {error}"))),
        };
        let recorded = Registry::new(&kv, &self.config.host).machine(&self.config.host)?;
        if recorded.is_some_and(|other| boot::machine().is_some_and(|own| own != other)) {
            return Err(outage.hint("the local copy of its records is another machine's"));
        }
        tracing::info!(%outage, "working on the local copy");
        let members = remote.members();
        let _ = self.unreachable.set(members.clone());
        let store = OfflineStore {
            copy: kv,
            state_dir: self.config.state_dir.clone(),
            members,
            is_store_full: self.is_full(),
        };
        let writes = !self.purpose.is_read_only() && !pretend::is_on();
        Ok(match self.open_journal().filter(|_| writes) {
            Some(journal) => Box::new(CaughtUpCopy {
                store,
                journal,
                compared: Mutex::default(),
            }),
            None => Box::new(store),
        })
    }

    /// Replays the copy's changes. A failure does not stop the command; they stay for the next one.
    fn replay(&self, copy: HostCopy, shared: &dyn Kv) {
        let replayed = copy.replay(shared).and_then(|refused| {
            if refused.is_some() {
                copy.at(self.journal_head())
                    .renew(shared, &BTreeSet::new())?;
            }
            Ok(refused.unwrap_or(0))
        });
        match replayed {
            Ok(0) => {}
            Ok(_) => self.findings.warn(
                "records of this host were changed in the shared store while it did not answer \
                 here: `netpipe check --repair` applies them, and `netpipe gc` removes those of \
                 targets that are gone"
                    .into(),
            ),
            Err(error) => tracing::warn!(%error, "cannot update the shared store"),
        }
    }

    /// Refreshes the copy after an operation with this outcome. A failure is only logged, since an
    /// older copy works too.
    pub fn refresh_copy<T>(&self, outcome: &Result<T>) {
        let is_outage = |error: &Error| error.kind() == Kind::Unreachable;
        if self.purpose.is_read_only() || pretend::is_on() || outcome.as_ref().is_err_and(is_outage)
        {
            return;
        }
        let (Some(remote), Some(shared), None) =
            (&self.config.remote, self.kv.get(), self.unreachable.get())
        else {
            return;
        };
        let copy = HostCopy::new(&self.config, remote).at(self.journal_head());
        let mut touched = self.touched.take();
        let kept = if self.findings.has_restored.swap(false, Ordering::SeqCst) {
            touched.extend(self.journal_records().into_keys());
            copy.renew(&**shared, &touched)
        } else {
            copy.refresh(&**shared, &touched)
        };
        if let Err(error) = kept {
            tracing::info!(%error, "the copy of the shared store is as before");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_outage_shortens_the_wait_unless_a_timeout_is_given() {
        let millis = |purpose| {
            [false, true].map(|is_known| timeout(purpose, || is_known).map(|wait| wait.as_millis()))
        };
        assert_eq!(millis(Purpose::Claim), [None, Some(500)]);
        assert_eq!(millis(Purpose::Read), [None, Some(500)]);
        assert_eq!(millis(Purpose::Report), [Some(3000), Some(100)]);
        assert_eq!(millis(Purpose::RESTORE), [Some(3000), Some(100)]);
        let within = |wait| millis(Purpose::restore_within(Duration::from_millis(wait)));
        assert_eq!([within(300), within(0)], [[Some(300); 2], [Some(100); 2]]);
    }
}
