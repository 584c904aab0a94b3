//! Detects that the store has lost changes made by this host, and *republishes* them, that is,
//! writes them back, before any other work. Start at `RecordStore::claim_host_name_and_republish_lost_writes`.
//!
//! The host's *position* is the revision of a marker key that it updates with its changes, or the
//! embedded store's own revision. It never decreases, so a store whose position is below the
//! journal's has lost something. After a reboot, the local copy takes the journal's place. And
//! `netpipe fabric restore` leaves a record, so that a host republishes even what it had only read.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::journal::{
    self, CHANGES_LOST_POSITION, CommittedWritesJournal, JournalHead, JournalStoreIdentity,
};
use super::local_copy::{LocalCopySnapshot, LocalStoreCopy};
use super::{RecordStore, republish_networks};
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison, unix_now_secs};
use netpipe_exec::dry_run;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host_claim::{HostNameClaimant, StoredHostRegistration};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::host_republish::{self, BackupFreshness, LocalRecordSnapshot};
use netpipe_registry::{host, keys, migrate};
use netpipe_spec::StoreId;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, Op, Revision, Txn, TxnResponse};
use netpipe_sys::boot;

/// A process rechecks the store for losses before a write if its last check is older than this.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For this many seconds after a loss, the store may still lack the records of other hosts.
pub const LOSS_RECOVERY_PERIOD_SECS: u64 = 24 * 60 * 60;

const MAX_HEADER_MEMBER_URLS: usize = 9;

/// The largest gap of revisions that `advance_store_revision` closes with dummy writes.
const MAX_SKIPPED_REVISIONS: Revision = 200;

/// The warning that a read-only command prints if the store has lost changes of this host.
pub const STORE_BEHIND_WARNING: &str =
    "the store is missing changes of this host, as after restoring a backup";

/// What the loss detector has found, to be reported by the request that opened the store.
#[derive(Debug, Default)]
pub(super) struct StoreLossFindings {
    warnings: Mutex<Vec<String>>,
    /// Set after lost changes were republished, which invalidates the local copy's revision.
    pub has_restored: AtomicBool,
    /// Set if a read-only request or a dry run has found a loss.
    is_behind: AtomicBool,
}

impl StoreLossFindings {
    pub fn add_warning(&self, text: String) {
        lock_ignoring_poison(&self.warnings).push(text);
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut lock_ignoring_poison(&self.warnings))
    }
}

/// Logs this host's writes in the journal, and compares the journal with the store to find writes
/// that the store has lost.
pub(super) struct LossDetector {
    journal: CommittedWritesJournal,
    /// The identity of the current boot and store, which a valid journal must have.
    header: JournalStoreIdentity,
    host: String,
    state_dir: PathBuf,
    /// The local copy. `None` for the embedded store, which has none.
    copy: Option<LocalStoreCopy>,
    findings: Arc<StoreLossFindings>,
    last_check: Mutex<Instant>,
}

fn add_journal_error_context<T>(result: io::Result<T>) -> Result<T> {
    result.or_fail_with(|| "cannot use the journal in /run/netpipe".into())
}

const UNKNOWN_POSITION: Revision = 0;

/// A restore of the store after which this host has not yet republished its records.
#[derive(Clone, Copy)]
struct UnhandledRestore {
    /// The revision at which the restore was recorded.
    revision: Revision,
    backup: BackupFreshness,
}

/// What the journal and the local copy know of this host's records.
struct LocalKnowledge {
    header: JournalStoreIdentity,
    /// The position of the host's last change.
    last_position: Revision,
    pairs: KeyValueMap,
}

/// Returns the store's last restore, unless this host has republished its records since.
fn find_unhandled_restore(
    registration: &StoredHostRegistration,
    head: Option<&JournalHead>,
    local_copy: Option<&LocalCopySnapshot>,
) -> Option<UnhandledRestore> {
    let restore = registration.restored?;
    let copy_progress = local_copy.map(LocalCopySnapshot::restore_time_and_revision);
    // Find the last restore that the host has dealt with. The journal knows it, and after a reboot
    // the local copy does.
    let handled_restore_time = match head {
        Some(head) => Some(head.header.restored),
        None => copy_progress.map(|(restored_at, _revision)| restored_at),
    };
    if handled_restore_time == Some(restore.at) {
        return None;
    }

    // Decide whether the backup is older than what this host has seen. The host's progress is a
    // restore time and a revision. Revisions are comparable only within one restore, so the time
    // counts first.
    let intact_head = head.filter(|head| head.position != CHANGES_LOST_POSITION);
    let journal_progress = intact_head.map(|head| (head.header.restored, head.position));
    let latest_progress = copy_progress.max(journal_progress);
    let is_outdated =
        latest_progress.is_some_and(|progress| restore.backup_is_older_than(progress));
    Some(UnhandledRestore { revision: restore.written, backup: BackupFreshness { is_outdated } })
}

impl LossDetector {
    /// Reads the journal's head. Returns `None` if the journal is empty, or belongs to another boot
    /// or store.
    fn read_journal_head(&self) -> Option<JournalHead> {
        let head = self.journal.read_header_lines();
        head.filter(|head| head.header.is_same_boot_and_store(&self.header))
    }

    /// Returns whether the store is a shared one. Only such a store has a key prefix.
    fn is_store_shared(&self) -> bool {
        self.header.prefix.is_some()
    }

    fn read_host_registration_from_store(&self, kv: &dyn Kv) -> Result<StoredHostRegistration> {
        if self.is_store_shared() {
            StoredHostRegistration::read(kv, &self.host)
        } else {
            StoredHostRegistration::read_registration_from_embedded_store(kv, &self.host)
        }
    }

    /// Returns whether the store has all changes in this host's journal. `head_before` is the
    /// journal's head from before `registration` was read.
    ///
    /// The head is read again, because another process may have started to republish lost changes
    /// in between.
    fn store_matches_journal(
        &self,
        head_before: Option<&JournalHead>,
        registration: &StoredHostRegistration,
    ) -> bool {
        head_before.is_some_and(|head| !head.store_lacks_changes(registration))
            && self
                .read_journal_head()
                .is_some_and(|head_after| head_after.position != CHANGES_LOST_POSITION)
    }

    /// Republishes this host's changes if the store has lost any, and starts the journal if there
    /// is none.
    pub fn detect_and_republish_lost_writes(&self, kv: &dyn Kv) -> Result<()> {
        let head_before = self.read_journal_head();
        if self.store_matches_journal(
            head_before.as_ref(),
            &self.read_host_registration_from_store(kv)?,
        ) {
            return Ok(());
        }
        let claim_nothing = || Ok(());
        self.recover_lost_changes(kv, claim_nothing)
    }

    /// Republishes what the store has lost, and starts the journal if there is none.
    ///
    /// Under the journal's lock, one of three cases applies:
    ///
    /// - The journal exists, and the store has all its changes: there is nothing to recover.
    /// - The journal or the local copy has more than the store: the loss is noted, the records are
    ///   written back, and a new journal is started.
    /// - There is no journal and no sign of a loss, as usual after a boot: a new journal is
    ///   started.
    ///
    /// `claim_host` runs in each case. It may reject the host or write to the store, so a loss is
    /// recorded in the journal before that callback runs.
    fn recover_lost_changes(
        &self,
        kv: &dyn Kv,
        claim_host: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let _lock = add_journal_error_context(self.journal.lock())?;
        let registration = self.read_host_registration_from_store(kv)?;
        let head = self.read_journal_head();
        // The store has everything after all, perhaps because another command has recovered the
        // loss while this one waited for the lock.
        if head.as_ref().is_some_and(|head| !head.store_lacks_changes(&registration)) {
            return claim_host();
        }

        // A journal that exists at this point has changes that the store lacks. Without a journal,
        // only the local copy can show a loss.
        let local_copy = self.copy.as_ref().and_then(LocalStoreCopy::read_all);
        let is_lost = head.is_some()
            || local_copy
                .as_ref()
                .is_some_and(|local_copy| local_copy.is_ahead_of_store(&registration));
        let restore = find_unhandled_restore(&registration, head.as_ref(), local_copy.as_ref());
        let mut local = self.merge_journal_and_local_copy_records(head, local_copy)?;

        if is_lost || restore.is_some() {
            migrate::mark_all_migration_steps_pending(&self.state_dir);
        }
        if is_lost {
            self.mark_loss_in_journal(&mut local, restore)?;
            claim_host()?;
            self.republish(kv, &local, &registration, restore)?;
        } else {
            claim_host()?;
        }
        self.start_new_journal(kv, local, &registration)
    }

    fn merge_journal_and_local_copy_records(
        &self,
        head: Option<JournalHead>,
        local_copy: Option<LocalCopySnapshot>,
    ) -> Result<LocalKnowledge> {
        // Without a journal, as after a reboot, the local copy is all that there is.
        let Some(head) = head else {
            let header = self.header.clone();
            return Ok(match local_copy {
                Some(copy) => {
                    LocalKnowledge { header, last_position: copy.position, pairs: copy.pairs }
                }
                None => LocalKnowledge {
                    header,
                    last_position: UNKNOWN_POSITION,
                    pairs: KeyValueMap::new(),
                },
            });
        };

        // With a journal, start from its records and add what the local copy knows better. If an
        // interrupted recovery has left its marker in the journal, the real position is no longer
        // known.
        let mut pairs = add_journal_error_context(self.journal.read_current_records())?;
        if let Some(local_copy) = local_copy {
            pairs = local_copy.merge_copy_over_journal_records(pairs, head.position);
        }
        let last_position =
            if head.position == CHANGES_LOST_POSITION { UNKNOWN_POSITION } else { head.position };
        Ok(LocalKnowledge { header: head.header, last_position, pairs })
    }

    /// Notes the loss in `local` and in the journal, so that another command resumes the recovery if
    /// this one is killed.
    fn mark_loss_in_journal(
        &self,
        local: &mut LocalKnowledge,
        restore: Option<UnhandledRestore>,
    ) -> Result<()> {
        // Another host may have migrated this host's records, which the journal then lacks.
        migrate::migrate_records_in_memory(&mut local.pairs)?;
        local.header.lost_when = unix_now_secs();
        // Remember the highest revision that the store has lost. Reset it after `fabric restore`,
        // because the new store's revisions are unrelated to the earlier ones.
        local.header.lost_at =
            if restore.is_some() { 0 } else { local.header.lost_at.max(local.last_position) };
        add_journal_error_context(self.journal.replace_contents(
            &local.header,
            CHANGES_LOST_POSITION,
            local.pairs.clone(),
        ))
    }

    fn republish(
        &self,
        kv: &dyn Kv,
        local: &LocalKnowledge,
        registration: &StoredHostRegistration,
        restore: Option<UnhandledRestore>,
    ) -> Result<()> {
        // A store at URLs that the journal does not know may be a different store, with records of its
        // own. The host's records then do not count as complete, unless the store was restored.
        let journal_members = &local.header.members;
        let has_known_url = journal_members.is_empty()
            || journal_members.iter().any(|member| self.header.members.contains(member));
        let snapshot = LocalRecordSnapshot {
            host: &self.host,
            pairs: &local.pairs,
            is_complete: restore.is_some() || has_known_url,
            position: restore.map_or(registration.position, |restore| restore.revision),
            restored: restore.map(|restore| restore.backup),
        };

        self.republish_and_warn(kv, &snapshot)?;
        self.advance_store_revision(kv, local.header.lost_at)
    }

    /// Replaces the journal with the host's records as the store has them now.
    fn start_new_journal(
        &self,
        kv: &dyn Kv,
        local: LocalKnowledge,
        registration: &StoredHostRegistration,
    ) -> Result<()> {
        let mut header = local.header;
        header.members.clone_from(&self.header.members);
        header.restored = registration.restored_at();

        // Of a shared store, read only the addresses that the host knows. For the embedded store,
        // which has no prefix, `None` reads all of them.
        let known_addresses =
            local.pairs.into_keys().filter(|key| keys::parse_network_and_ip(key).is_some());
        let addresses = header.prefix.is_some().then(|| known_addresses.collect());
        let position = self.read_host_registration_from_store(kv)?.position;
        let pairs = host_republish::read_records_to_republish(kv, &self.host, addresses)?;
        if let Err(error) = self.journal.replace_contents(&header, position, pairs) {
            tracing::info!(%error, "there is no journal");
        }
        Ok(())
    }

    /// Returns whether the store lacks journaled changes. Returns `false` if that cannot be read.
    fn is_store_behind_journal(&self, kv: &dyn Kv) -> bool {
        let store_lacks_changes = || {
            let Some(head) = self.read_journal_head() else {
                return false;
            };
            self.read_host_registration_from_store(kv)
                .is_ok_and(|store| head.store_lacks_changes(&store))
        };
        if !store_lacks_changes() {
            return false;
        }

        // Confirm under the journal's lock: another command may be about to append a change, or be
        // repairing the loss.
        let _lock = self.journal.lock();
        store_lacks_changes()
    }

    /// Advances the store's revision past `lost_at`, the last revision that it lost, if that takes
    /// only a few dummy writes. Otherwise a backup that is restored later might have exactly the
    /// journal's revision, and the loss would go unnoticed.
    fn advance_store_revision(&self, kv: &dyn Kv, lost_at: Revision) -> Result<()> {
        let key = keys::revision_bump_key(&self.host);
        loop {
            let StoredHostRegistration { position, revision, .. } =
                self.read_host_registration_from_store(kv)?;
            if position >= lost_at || lost_at - revision > MAX_SKIPPED_REVISIONS {
                return Ok(());
            }
            // Writing and deleting a key takes two revisions, and leaves nothing behind.
            for op in [Op::put(key.clone(), Vec::new()), Op::delete(key.clone())] {
                kv.txn_unsynced(&Txn::unconditional([op]))?;
            }
        }
    }

    fn republish_and_warn(&self, kv: &dyn Kv, snapshot: &LocalRecordSnapshot<'_>) -> Result<()> {
        let result = republish_networks::republish_records_lost_by_store(kv, snapshot);
        let (count, conflicts) = result.map_err(|error| error.with_prefix(STORE_BEHIND_WARNING))?;
        for conflict in conflicts {
            self.findings.add_warning(conflict);
        }
        self.findings.has_restored.store(true, Ordering::SeqCst);
        if count > 0 {
            self.findings.add_warning(format!(
                "the store was missing changes of this host, which are now restored ({count} \
                 keys); `netpipe check` shows any conflicts"
            ));
        }
        Ok(())
    }

    /// Runs a transaction by calling `run`, and appends its changes to the journal if it succeeds.
    /// First checks the store for losses, unless it was checked recently.
    pub fn run_journaled_txn(
        &self,
        kv: &dyn Kv,
        txn: &Txn,
        run: impl FnOnce() -> netpipe_store::KvResult<TxnResponse>,
    ) -> netpipe_store::KvResult<TxnResponse> {
        if txn.success.iter().all(|op| matches!(op, Op::Range(_))) {
            return run();
        }

        let mut last_check = lock_ignoring_poison(&self.last_check);
        if last_check.elapsed() > RECHECK_INTERVAL {
            self.detect_and_republish_lost_writes(kv)
                .map_err(netpipe_store::KvError::from_storage_error)?;
            *last_check = Instant::now();
        }

        // While the store reuses revisions, hold the journal's lock until the change is appended.
        // Otherwise another process would mistake the change for a loss.
        let reuses_revisions =
            self.read_journal_head().is_some_and(|head| head.store_reuses_revisions());
        let _lock = reuses_revisions.then(|| self.journal.lock());
        let response = run()?;

        // Advance the journal's position only if the transaction also updated the host's last-write
        // key in a shared store. A transaction with the maximum number of operations has no room
        // for that update.
        let updates_position = !self.is_store_shared() || txn.success.len() < MAX_TXN_OPS;
        let revision = response.revision;
        let position = if updates_position { revision } else { UNKNOWN_POSITION };
        let journal = &self.journal;
        let header = &self.header;
        if response.succeeded
            && let Err(error) = journal.append(header, revision, position, &txn.success)
        {
            tracing::info!(%error, "the journal is missing a change, and was reset");
            journal.truncate();
        }
        Ok(response)
    }
}

impl RecordStore {
    pub fn journal_path(&self) -> PathBuf {
        journal::committed_writes_file_path(
            &self.config.state_dir,
            &self.config.host,
            self.config.host_cookie,
        )
    }

    /// Empties the journal, because its positions are meaningless in the store that the host is
    /// moving to. The moved records are then migrated there.
    pub fn truncate_journal(&self) {
        migrate::mark_all_migration_steps_pending(&self.config.state_dir);
        if let Ok(journal) = CommittedWritesJournal::open_or_create(&self.journal_path()) {
            let _lock = journal.lock();
            journal.truncate();
        }
    }

    /// Builds the detector around a journal. Returns `None` if the journal could not be opened, in
    /// which case the host works without loss detection.
    fn build_loss_detector(
        &self,
        journal: io::Result<CommittedWritesJournal>,
    ) -> Result<Option<LossDetector>> {
        let Ok(journal) = journal else {
            return Ok(None);
        };

        let remote = self.shared_store_config();
        let members = remote.iter().flat_map(|remote| &remote.access.endpoints);
        Ok(Some(LossDetector {
            journal,
            header: JournalStoreIdentity {
                boot: self.boot_id()?.to_owned(),
                id: self.store_id()?,
                prefix: remote.map(|remote| remote.prefix.clone()),
                members: members.take(MAX_HEADER_MEMBER_URLS).map(ToString::to_string).collect(),
                lost_at: 0,
                lost_when: 0,
                restored: 0,
            },
            host: self.config.host.clone(),
            state_dir: self.config.state_dir.clone(),
            copy: remote.map(|remote| LocalStoreCopy::new(&self.config, remote)),
            findings: Arc::clone(&self.findings),
            last_check: Mutex::new(Instant::now()),
        }))
    }

    /// Builds a detector for inspecting the journal. Returns `None` if there is no journal, and
    /// never creates one.
    fn open_detector_if_journal_exists(&self) -> Option<LossDetector> {
        self.build_loss_detector(CommittedWritesJournal::open(&self.journal_path())).ok()?
    }

    /// Checks that this host may use a newly opened store, and republishes any of its changes that
    /// the store has lost.
    ///
    /// The kind of request decides how much is done:
    ///
    /// - A read-only request (`writes` is false) just warns of a loss.
    /// - A dry run warns too, and goes on to the claim on the host's name in a shared store.
    /// - Any other request claims that name, and recovers the loss.
    ///
    /// Returns the detector for further changes. That is `None` in the first two cases, and if the
    /// journal cannot be opened.
    pub(super) fn claim_host_name_and_republish_lost_writes(
        &self,
        kv: &dyn Kv,
        writes: bool,
    ) -> Result<Option<LossDetector>> {
        if !writes {
            self.warn_if_store_behind(kv);
            return Ok(None);
        }

        let detector = if dry_run::is_enabled() {
            self.warn_if_store_behind(kv);
            None
        } else {
            self.build_loss_detector(CommittedWritesJournal::open_or_create(&self.journal_path()))?
        };

        if let Some(remote) = &self.config.remote {
            self.claim_host_name_in_shared_store(kv, &remote.prefix, detector.as_ref())?;
        } else if let Some(detector) = &detector {
            detector.detect_and_republish_lost_writes(kv)?;
        }
        Ok(detector)
    }

    /// Makes sure that this machine holds the claim on its host name in a shared store. With a
    /// `detector`, also republishes what the store has lost.
    fn claim_host_name_in_shared_store(
        &self,
        kv: &dyn Kv,
        prefix: &str,
        detector: Option<&LossDetector>,
    ) -> Result<()> {
        let host = &self.config.host;
        let claimant = HostNameClaimant {
            host,
            machine: boot::hashed_machine_id(),
            boot: self.boot_id()?,
            prefix,
        };
        let journal_head = detector.and_then(LossDetector::read_journal_head);
        let registration = StoredHostRegistration::read(kv, host)?;
        let is_claimed_by_this_machine = registration.can_use_name_without_new_claim(&claimant)?;

        let Some(detector) = detector else {
            return registration.claim_host_name(kv, &claimant);
        };
        // The usual case: the name is already this machine's and nothing is lost, so there is
        // nothing to write.
        if is_claimed_by_this_machine
            && detector.store_matches_journal(journal_head.as_ref(), &registration)
        {
            return Ok(());
        }
        // Otherwise claim the name as part of the recovery. The registration is read again, because
        // it may have changed during the wait for the journal's lock.
        detector.recover_lost_changes(kv, || {
            StoredHostRegistration::read(kv, host)?.claim_host_name(kv, &claimant)
        })
    }

    fn is_store_behind_local_copy(&self, kv: &dyn Kv) -> bool {
        let Some(remote) = &self.config.remote else {
            return false;
        };
        let Some(local_copy) = LocalStoreCopy::new(&self.config, remote).read_all() else {
            return false;
        };
        StoredHostRegistration::read(kv, &self.config.host)
            .is_ok_and(|registration| local_copy.is_ahead_of_store(&registration))
    }

    /// Warns of a loss without repairing it. Compares the store with the journal, or with the local
    /// copy if there is no valid journal.
    fn warn_if_store_behind(&self, kv: &dyn Kv) {
        let is_behind = match self.open_detector_if_journal_exists() {
            Some(detector) if detector.read_journal_head().is_some() => {
                detector.is_store_behind_journal(kv)
            }
            _ => self.is_store_behind_local_copy(kv),
        };

        if is_behind {
            self.findings.is_behind.store(true, Ordering::SeqCst);
            self.findings.add_warning(format!(
                "{STORE_BEHIND_WARNING}: `netpipe check --repair` restores them"
            ));
        }
    }

    /// Republishes what the embedded store has lost, if this host has a journal for it.
    pub fn republish_writes_lost_by_embedded_store(&self) -> Result<()> {
        // Do nothing if the embedded store must not be opened, because the host's records are in a
        // shared store.
        if !self.is_shared()
            && self.journal_store_id().is_some()
            && self.check_embedded_store_allowed().is_ok()
        {
            // Opening the store runs the recovery.
            self.kv()?;
        }
        Ok(())
    }

    /// Returns whether the store lacks changes that a read-only request cannot republish.
    pub fn does_store_lack_this_hosts_writes(&self) -> Result<bool> {
        // Opening the store runs the check.
        self.kv()?;
        Ok(self.findings.is_behind.load(Ordering::SeqCst))
    }

    /// Returns whether the store can be assumed to have the other hosts' records. False for the
    /// embedded store, and for a shared store that recently lost this host's changes and may still
    /// lack theirs.
    pub fn is_store_assumed_to_have_all_hosts(&self) -> bool {
        let has_recent_loss = |head: JournalHead| {
            unix_now_secs().saturating_sub(head.header.lost_when) < LOSS_RECOVERY_PERIOD_SECS
        };
        let head = || self.open_detector_if_journal_exists()?.read_journal_head();
        self.is_shared() && !head().is_some_and(has_recent_loss)
    }

    /// Returns the records as this host last wrote them during this boot.
    pub fn read_records_from_journal(&self) -> KeyValueMap {
        let read = || {
            let detector = self.open_detector_if_journal_exists()?;
            let _lock = detector.journal.lock().ok()?;
            // Give up unless the journal belongs to this boot and store.
            detector.read_journal_head()?;
            detector.journal.read_current_records().ok()
        };
        read().unwrap_or_default()
    }

    pub(super) fn open_journal(&self) -> Option<CommittedWritesJournal> {
        let detector = self.open_detector_if_journal_exists()?;
        let header = detector.journal.read_header_lines_waiting_for_rewrite()?.header;
        header.is_same_boot_and_store(&detector.header).then_some(detector.journal)
    }

    /// Returns the journal's head, which is saved with each refresh of the local copy.
    pub(super) fn journal_head(&self) -> Option<JournalHead> {
        self.open_detector_if_journal_exists()?.read_journal_head()
    }

    /// Returns the time of the last store restore after which this host republished its records, or
    /// 0 if there was none.
    pub fn last_handled_restore_time(&self) -> u64 {
        self.journal_head().map_or(0, |head| head.header.restored)
    }

    /// Returns whether a fabric's store was restored recently, and another host has no running
    /// agent, so that the store may still lack that host's addresses.
    pub fn is_awaiting_hosts_after_restore(&self) -> Result<bool> {
        if self.config.fabric.is_none() {
            return Ok(false);
        }
        let recovery_end =
            self.last_handled_restore_time().saturating_add(LOSS_RECOVERY_PERIOD_SECS);
        if unix_now_secs() > recovery_end {
            return Ok(false);
        }

        let hosts = FabricHosts::read(self.kv()?)?;
        let agents = host::list_running_agents(self.kv()?)?;
        let mut others = hosts.0.keys().filter(|name| **name != self.config.host);
        Ok(others.any(|name| !agents.contains_key(name)))
    }

    /// Returns the store ID in the owner marks of this boot's links, as the journal has it. Used if
    /// the state directory has lost the ID.
    pub(super) fn journal_store_id(&self) -> Option<StoreId> {
        let header =
            CommittedWritesJournal::open(&self.journal_path()).ok()?.read_header_lines()?.header;
        (header.boot == self.boot_id().ok()?).then_some(header.id)
    }
}
