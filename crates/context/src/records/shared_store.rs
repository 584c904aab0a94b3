//! Opens a shared store, and falls back to the local copy while the store is unreachable or full.
//! Start at `RecordStore::open_shared_or_local_copy`.
//!
//! Finding out that the store is down takes a timeout, which would slow down every command. So the
//! agent holds a lock during an outage, and processes that see the lock make just a short attempt.
//!
//! The *last-contact file* tells how long an outage has lasted. Its contents are one of these:
//!
//! - The current boot's ID: the store responded last time, so no outage is known.
//! - Nothing: there is an outage, which began at the file's modification time.
//! - An earlier boot's ID: the store has not responded since the host booted.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{fs, path::PathBuf};

use super::journal_catch_up::JournalSyncedOfflineStore;
use super::local_copy::{LocalStoreCopy, has_offline_changes};
use super::offline::{OfflineStore, outage_error, read_pre_outage_values};
use super::removed_hosts::{self, RemovalFence};
use super::store_full::{full_store_error, is_store_full};
use super::tracked_store::StoreOpenMode;
use super::{ELECTION_TIMEOUT, RecordStore, SharedStoreConfig, StoreAccessMode};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_exec::dry_run;
use netpipe_registry::cache::{RecordCache, UsedIpsByNetwork};
use netpipe_registry::host_records::{self, LocalCopyReader};
use netpipe_registry::{Registry, keys};
use netpipe_store::{KeyValue, Kv, LocalKv, Revision, is_login_refused};
use netpipe_sys::boot;
use netpipe_sys::lock::{self, PidFileLock};
use netpipe_sys::signal::Interrupt;

/// The connect timeout for a store that the agent has found unreachable. A short attempt is still
/// made, because the store may have just come back.
const OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// The connect timeout during a known outage for work that cannot use the local copy.
const OUTAGE_TIMEOUT_WITHOUT_COPY: Duration = Duration::from_millis(500);

/// How long a fabric's store may take to restart.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(7);

/// The class of the agent's outage lock. The name must stay, because released builds use it too.
const OUTAGE_LOCK: &str = "silence";

/// Returns the name of the agent's outage lock. It includes the store's URLs, because a command
/// with other options may use another store.
fn outage_lock_name_from_store_urls(remote: &SharedStoreConfig) -> String {
    format!("{}{}", remote.format_member_urls(), remote.prefix)
}

/// Returns how long to wait for the store's first response, or `None` to use the store's own
/// request timeout.
fn choose_connect_timeout(
    access_mode: StoreAccessMode,
    is_known_outage: impl FnOnce() -> bool,
) -> Option<Duration> {
    // The caller has chosen a timeout. Use it, but always allow a short attempt.
    if let StoreAccessMode::Restore { timeout: Some(timeout) } = access_mode {
        return Some(timeout.max(OUTAGE_CONNECT_TIMEOUT));
    }
    let is_outage = is_known_outage();
    // Work that can fall back to the local copy gives up soon. Other work has no alternative, so
    // its wait is shortened only during a known outage.
    if access_mode.allows_fallback_to_local_copy() {
        return Some(if is_outage { OUTAGE_CONNECT_TIMEOUT } else { ELECTION_TIMEOUT });
    }
    is_outage.then_some(OUTAGE_TIMEOUT_WITHOUT_COPY)
}

/// Replaces the hints of an "unreachable" error with `netpipe fabric status`, which suggests a fix
/// for every kind of store outage in a fabric.
pub fn add_fabric_status_hint(error: Error) -> Error {
    if error.kind() == ErrorKind::Unreachable {
        error.replace_hints("`netpipe fabric status` shows how to fix this")
    } else {
        error
    }
}

impl LocalCopyReader for RecordStore {
    /// Returns this host's attachment records from the local copy, with the revision of its last
    /// refresh. Returns `None` if there is no copy, or it has offline changes.
    fn attachments(&self) -> Option<(Revision, Vec<KeyValue>)> {
        let copy = LocalStoreCopy::new(&self.config, self.shared_store_config()?).open().ok()?;
        let (kv, revision) = copy.filter(|(kv, _)| !has_offline_changes(kv))?;
        Some((revision, kv.get_prefix(&keys::one_host_attachments_prefix(&self.config.host)).ok()?))
    }
}

impl SharedStoreConfig {
    /// Returns whether the agent has found this store unreachable.
    pub fn has_known_outage(&self, state_dir: &std::path::Path) -> bool {
        lock::read_pid_lock_holder(state_dir, OUTAGE_LOCK, &outage_lock_name_from_store_urls(self))
            .is_some()
    }
}

impl RecordStore {
    /// Opens the shared store, or its copy if the store is unreachable or full and the access mode
    /// allows the copy.
    pub(super) fn open_shared_or_local_copy(
        &self,
        remote: &SharedStoreConfig,
    ) -> Result<Box<dyn Kv>> {
        // A host that was removed from its fabric keeps its containers working from the local copy,
        // as in an outage.
        if self.is_host_removed() {
            let error = removed_hosts::host_removed_error().into_generic_failure();
            if self.access_mode.allows_fallback_to_local_copy() {
                return self.open_offline_store(remote, error);
            }
            return Err(error);
        }

        // The caller does not want to wait for the store at all. If there is no usable copy, the
        // store is tried after all.
        if self.access_mode.skips_shared_store()
            && let Ok(offline) =
                self.open_offline_store(remote, outage_error(&remote.format_member_urls()))
        {
            return Ok(offline);
        }

        // Containers must get their links back even while a password is being changed. Reports
        // fail instead, so that they show the cause.
        let is_restoring = matches!(self.access_mode, StoreAccessMode::Restore { .. });
        match self.connect_or_open_local_copy(remote) {
            Err(error) if is_restoring && is_login_refused(&error) => {
                let warning = format!("{error}; using the local copy of this host's records");
                let offline = self.open_offline_store(remote, error)?;
                self.findings.add_warning(warning);
                Ok(offline)
            }
            opened => opened,
        }
    }

    fn connect_or_open_local_copy(&self, remote: &SharedStoreConfig) -> Result<Box<dyn Kv>> {
        let shared = match self.connect_shared_store(remote) {
            Err(error)
                if self.access_mode.allows_fallback_to_local_copy()
                    && error.kind() == ErrorKind::Unreachable =>
            {
                return self.open_offline_store(remote, error);
            }
            opened => opened?,
        };

        // A full store responds but takes no new records, so the work goes to the local copy, as in
        // an outage.
        if self.access_mode.allows_fallback_to_local_copy() && is_store_full(&*shared) {
            self.is_full.set(true);
            if let Ok(offline) = self.open_offline_store(remote, full_store_error()) {
                return Ok(offline);
            }
        }

        self.republish_lost_and_offline_writes(remote, shared)
    }

    /// Prepares a store that has been reached for use. The first process that reaches it replays
    /// the offline changes, even if that process would otherwise only read. A dry run replays
    /// nothing.
    fn republish_lost_and_offline_writes(
        &self,
        remote: &SharedStoreConfig,
        shared: Box<dyn Kv>,
    ) -> Result<Box<dyn Kv>> {
        if self.access_mode.is_read_only() && !self.local_copy_has_offline_changes() {
            return self.republish_lost_writes_and_track_store(shared, StoreOpenMode::ReadOnly);
        }

        let shared =
            self.republish_lost_writes_and_track_store(shared, StoreOpenMode::ReadWrite)?;
        if !dry_run::is_enabled() {
            self.replay_offline_changes(LocalStoreCopy::new(&self.config, remote), &*shared);
        }
        Ok(shared)
    }

    /// Opens the cache for reading. During an outage, the local copy is used instead if the cache
    /// was never filled or lacks offline changes.
    pub(super) fn open_cache_or_local_copy(&self, cache: &RecordCache) -> Result<Box<dyn Kv>> {
        let is_unavailable = cache.is_store_unavailable() || self.is_offline();
        let is_cache_behind =
            || !cache.has_finished_initial_load() || self.local_copy_has_offline_changes();

        match self.shared_store_config() {
            Some(remote) if is_unavailable && is_cache_behind() => {
                self.open_offline_store(remote, outage_error(&remote.format_member_urls()))
            }
            _ => Ok(Box::new((**cache).clone())),
        }
    }

    /// Connects to the shared store itself, not its copy, waiting no longer than the access mode
    /// allows.
    pub fn connect_shared_store(&self, remote: &SharedStoreConfig) -> Result<Box<dyn Kv>> {
        let state_dir = &self.config.state_dir;
        // A fabric's store that has only just stopped responding may be restarting. Restoring work
        // then waits for it, and ignores the agent's report of an outage.
        let waits_for_restart =
            self.access_mode == StoreAccessMode::RESTORE && self.store_may_be_restarting();
        let timeout = choose_connect_timeout(self.access_mode, || {
            !waits_for_restart && remote.has_known_outage(state_dir)
        });

        let mut kv = self.connect_and_record_reachability(remote, timeout);
        // The first attempt has failed. If the store's machine is up, give the store time to
        // return, and try once more.
        if waits_for_restart && kv.is_err() && self.is_store_machine_reachable(remote) {
            let has_restarted = self.wait_for_store(RESTART_GRACE_PERIOD, &Interrupt::default());
            if has_restarted {
                kv = self.connect_and_record_reachability(remote, timeout);
            }
        }

        let kv = kv.map_err(|error| self.explain_connect_error(error))?;
        // `kv` already adds netpipe's prefix to each key.
        let key_prefix = "";
        Ok(RemovalFence::wrap_store_to_block_removed_host(
            self.build_removed_host_write_guard(),
            kv,
            key_prefix,
        ))
    }

    fn connect_and_record_reachability(
        &self,
        remote: &SharedStoreConfig,
        timeout: Option<Duration>,
    ) -> Result<Box<dyn Kv>> {
        let kv = remote.connect(&self.config.host, timeout);
        self.save_store_reachability_to_file(kv.is_ok());
        kv
    }

    /// Returns whether the store's machine is up, so that the store may only be restarting. Even a
    /// refused connection shows that.
    fn is_store_machine_reachable(&self, remote: &SharedStoreConfig) -> bool {
        match self.connect_and_record_reachability(remote, Some(OUTAGE_CONNECT_TIMEOUT)) {
            Ok(_) => true,
            // Match the error's text, because gRPC does not preserve the error's kind.
            Err(error) => error.to_string().contains("Connection refused"),
        }
    }

    /// Returns the error to report for a failed connection. In a fabric, more is known of the cause.
    fn explain_connect_error(&self, error: Error) -> Error {
        if self.is_host_removed() {
            removed_hosts::host_removed_error().into_generic_failure()
        } else if self.config.fabric.is_some() {
            add_fabric_status_hint(error)
        } else {
            error
        }
    }

    /// Returns the path of the last-contact file, which is named like a lock file of the class
    /// `answered`. Returns `None` without a shared store.
    fn last_contact_file_path(&self) -> Option<PathBuf> {
        let name = outage_lock_name_from_store_urls(self.shared_store_config()?);
        Some(lock::pid_lock_path(&self.config.state_dir, "answered", &name))
    }

    /// Records in the last-contact file whether the store has answered, if that has changed. Does so
    /// only in the access mode `Restore`, and not in a dry run. Errors are ignored.
    fn save_store_reachability_to_file(&self, has_answered: bool) {
        if !matches!(self.access_mode, StoreAccessMode::Restore { .. }) || dry_run::is_enabled() {
            return;
        }
        let Some(file) = self.last_contact_file_path() else {
            return;
        };
        let Ok(boot) = self.boot_id() else {
            return;
        };

        let had_answered = || self.outage_duration().is_none();
        // Write only when the state changes, so that the modification time stays at the outage's
        // start.
        if !file.exists() || has_answered != had_answered() {
            let _ = fs::write(file, if has_answered { boot } else { "" });
        }
    }

    /// Returns how long the store has been unreachable, or `None` if no outage is recorded. A store
    /// that has not responded since boot counts as unreachable for `Duration::MAX`.
    fn outage_duration(&self) -> Option<Duration> {
        let file = self.last_contact_file_path()?;
        let text = fs::read_to_string(&file).ok()?;
        let age = file.metadata().ok()?.modified().ok()?.elapsed();
        if text.is_empty() {
            return Some(age.unwrap_or(Duration::MAX));
        }
        let has_answered_in_this_boot = text == self.boot_id().ok()?;
        (!has_answered_in_this_boot).then_some(Duration::MAX)
    }

    /// Returns whether an unresponsive fabric store may only be restarting. Writers then wait for
    /// the store: if some wrote to the local copy and others to the store, each would miss the
    /// others' changes.
    pub fn store_may_be_restarting(&self) -> bool {
        self.config.fabric.is_some()
            && self.outage_duration().is_none_or(|age| age < RESTART_GRACE_PERIOD)
    }

    /// Waits for the shared store until its outage has lasted for `limit`. Returns whether the
    /// store responded.
    pub fn wait_for_store(&self, limit: Duration, interrupt: &Interrupt) -> bool {
        let started = Instant::now();
        while let Some(remote) = self.shared_store_config()
            && !self.is_host_removed()
        {
            // The outage counts from its recorded start, but at least from the start of this wait.
            let outage_age = self.outage_duration().unwrap_or_default().max(started.elapsed());
            if outage_age > limit || interrupt.sleep_for(OUTAGE_CONNECT_TIMEOUT).is_err() {
                break;
            }
            if remote.connect(&self.config.host, Some(ELECTION_TIMEOUT)).is_ok() {
                return true;
            }
        }
        false
    }

    /// Takes the lock that signals to other processes that the shared store is unreachable, until
    /// the lock is dropped.
    pub fn try_take_outage_lock(&self) -> Option<PidFileLock> {
        let name = outage_lock_name_from_store_urls(self.shared_store_config()?);
        lock::try_acquire_pid_lock(&self.config.state_dir, OUTAGE_LOCK, &name).ok()?
    }

    /// Lets the cache catch up before a read-only request. If the store does not respond in time,
    /// the request reads the cache's last contents, and [`RecordStore::outage_error`] reports the
    /// outage.
    pub fn wait_for_cache_sync(&self) {
        let Some(cache) = self.config.cache.clone() else {
            return;
        };

        // Wait in another thread, so that this one can give up after a timeout. A timeout or
        // failure marks the store as unreachable for this request.
        let (sender, synced) = mpsc::channel();
        let sync = move || {
            sender.send(!cache.is_store_unavailable() && cache.wait_until_current().is_ok())
        };
        let _ = std::thread::Builder::new().spawn(sync);
        if synced.recv_timeout(ELECTION_TIMEOUT) != Ok(true) {
            let members = self.shared_store_config().map(SharedStoreConfig::format_member_urls);
            let _ = self.unreachable_members.set(members.unwrap_or_default());
        }
    }

    fn local_copy_has_offline_changes(&self) -> bool {
        self.open_local_copy().is_some_and(|kv| has_offline_changes(&kv))
    }

    /// Opens the local copy of this host's records in the shared store, for reading only. Returns
    /// `None` if there is no copy, or if it cannot be opened.
    pub fn open_local_copy(&self) -> Option<LocalKv> {
        let copy = LocalStoreCopy::new(&self.config, self.shared_store_config()?).open().ok()?;
        copy.map(|(kv, _)| kv)
    }

    /// Returns the revision of this host's last write to the shared store, if it is known.
    pub fn read_last_write_revision(&self) -> Result<Option<Revision>> {
        let kv = self.kv()?;
        let Some(remote) = self.shared_store_config() else {
            return Ok(None);
        };
        if !self.is_offline() {
            let last_write = kv.get(&keys::host_last_write_key(&self.config.host))?;
            return Ok(last_write.map(|pair| pair.mod_revision));
        }

        let copy = LocalStoreCopy::new(&self.config, remote).read_all();
        Ok(copy.map(|copy| copy.position).filter(|position| *position > 0))
    }

    /// Returns the keys under `prefix` that were changed or deleted during the outage, with the
    /// values that the store still has. Empty if there is no outage.
    pub fn read_pre_outage_values(&self, prefix: &[u8]) -> Result<host_records::KeyValueMap> {
        let kv = self.kv()?;
        if self.is_offline() {
            return Ok(read_pre_outage_values(kv, prefix)?);
        }
        Ok(host_records::KeyValueMap::new())
    }

    /// Queues the addresses in which the local copy differs from the cache, so that
    /// [`RecordStore::refresh_local_copy`] rereads them. Other hosts may have changed them.
    pub fn queue_stale_copied_ips_for_refresh(&self) {
        let (Some(cache), Some(copy)) = (&self.config.cache, self.open_local_copy()) else {
            return;
        };
        let Some(reservation_keys) =
            cache.with_address_index(&self.config.host, UsedIpsByNetwork::own_reservation_keys)
        else {
            return;
        };

        let copied: host_records::KeyValueMap = copy
            .get_prefix(&keys::all_addresses_prefix())
            .unwrap_or_default()
            .into_iter()
            .map(|pair| (pair.key, pair.value))
            .collect();
        let mut stale_keys: BTreeSet<_> =
            reservation_keys.into_iter().chain(copied.keys().cloned()).collect();
        cache.with_read_locked_contents(|cached| {
            stale_keys
                .retain(|key| cached.get(key).as_deref() != copied.get(key).map(Vec::as_slice));
        });
        self.changed_keys.add(stale_keys);
    }

    /// Opens the local copy in place of the store. Fails with `outage` if there is no readable
    /// copy, or the copy belongs to another machine.
    fn open_offline_store(&self, remote: &SharedStoreConfig, outage: Error) -> Result<Box<dyn Kv>> {
        let kv = match LocalStoreCopy::new(&self.config, remote).open() {
            Ok(Some((kv, _))) => kv,
            Ok(None) => return Err(outage),
            Err(error) => {
                return Err(
                    outage.with_hint(format!("its local copy cannot be read either: {error}"))
                );
            }
        };

        // Refuse a copy in which the host's name is claimed by another machine, as after cloning a
        // disk. If either machine ID is unknown, the copy is accepted.
        let recorded =
            Registry::new(&kv, &self.config.host).machine_id_of_host(&self.config.host)?;
        if let Some(recorded_id) = recorded
            && let Some(machine_id) = boot::hashed_machine_id()
            && machine_id != recorded_id
        {
            return Err(
                outage.with_hint("the local copy of its records belongs to another machine")
            );
        }

        tracing::info!(%outage, "working on the local copy");
        let members = remote.format_member_urls();
        let _ = self.unreachable_members.set(members.clone());
        let store = OfflineStore {
            copy: kv,
            state_dir: self.config.state_dir.clone(),
            members,
            is_store_full: self.is_full(),
        };

        // A request that writes must not act on outdated records, so its copy catches up with the
        // journal.
        let writes = !self.access_mode.is_read_only() && !dry_run::is_enabled();
        if writes && let Some(journal) = self.open_journal() {
            return Ok(Box::new(JournalSyncedOfflineStore {
                store,
                journal,
                last_synced: Mutex::default(),
            }));
        }
        Ok(Box::new(store))
    }

    /// Replays the local copy's offline changes. A failure does not stop the command; the changes
    /// stay for the next command.
    fn replay_offline_changes(&self, copy: LocalStoreCopy, shared: &dyn Kv) {
        match self.replay_and_refresh_copy(copy, shared) {
            Ok(0) => {}
            Ok(_) => self.findings.add_warning(
                "records of this host were changed in the shared store while it did not respond \
                 here: `netpipe check --repair` applies them, and `netpipe gc` removes those of \
                 targets that are gone"
                    .into(),
            ),
            Err(error) => tracing::warn!(%error, "cannot update the shared store"),
        }
    }

    fn replay_and_refresh_copy(&self, copy: LocalStoreCopy, shared: &dyn Kv) -> Result<usize> {
        let Some(conflict_count) = copy.replay_offline_changes(shared)? else {
            return Ok(0);
        };
        let touched_keys = BTreeSet::new();
        copy.with_journal_revision_and_restore_time(self.journal_head())
            .refresh_fully(shared, &touched_keys)?;
        Ok(conflict_count)
    }

    /// Refreshes the local copy after an operation with this outcome. A failure is only logged,
    /// because an older copy still works.
    pub fn refresh_local_copy<T>(&self, outcome: &Result<T>) {
        // Skip the refresh if the request cannot have changed anything, or has just failed to reach
        // the store.
        let is_outage = |error: &Error| error.kind() == ErrorKind::Unreachable;
        if self.access_mode.is_read_only()
            || dry_run::is_enabled()
            || outcome.as_ref().is_err_and(is_outage)
        {
            return;
        }
        let (Some(remote), Some(shared)) = (&self.config.remote, self.kv.get()) else {
            return;
        };
        if self.is_offline() {
            return;
        }

        let copy = LocalStoreCopy::new(&self.config, remote)
            .with_journal_revision_and_restore_time(self.journal_head());
        let mut touched = self.changed_keys.take();
        // After lost records were written back, the copy's revision means nothing. Read everything
        // again, including each key in the journal.
        let refreshed = if self.findings.has_restored.swap(false, Ordering::SeqCst) {
            touched.extend(self.read_records_from_journal().into_keys());
            copy.refresh_fully(&**shared, &touched)
        } else {
            copy.refresh(&**shared, &touched)
        };
        if let Err(error) = refreshed {
            tracing::info!(%error, "the local copy of the shared store was not updated");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_outage_shortens_the_wait_unless_a_timeout_is_given() {
        let millis = |access_mode| {
            [false, true].map(|is_known| {
                choose_connect_timeout(access_mode, || is_known).map(|wait| wait.as_millis())
            })
        };
        assert_eq!(millis(StoreAccessMode::Claim), [None, Some(500)]);
        assert_eq!(millis(StoreAccessMode::Read), [None, Some(500)]);
        assert_eq!(millis(StoreAccessMode::Report), [Some(3000), Some(100)]);
        assert_eq!(millis(StoreAccessMode::RESTORE), [Some(3000), Some(100)]);
        let with_timeout = |wait| {
            millis(StoreAccessMode::restore_access_mode_with_timeout(Duration::from_millis(wait)))
        };
        assert_eq!([with_timeout(300), with_timeout(0)], [[Some(300); 2], [Some(100); 2]]);
    }
}
