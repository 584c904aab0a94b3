//! Detects that the store has lost changes of this host, as after a restored backup, and writes them
//! again before anything else is done.
//!
//! The store's position is the revision of the host's last change in it: that of the host's mark in a
//! shared store, whatever other hosts have written since, and the embedded store's own. It never
//! decreases, so a position below that of the [journal](super::journal) proves a loss. After a reboot,
//! the [copy](super::local_copy) of a shared store takes the journal's place. A fabric's restore also leaves a
//! [record](netpipe_registry::restore_record), so that a host that has only learnt something gives that back too.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::journal::{
    self, CHANGES_LOST_POSITION, CommittedWritesJournal, JournalRevisionAndStoreId,
    JournalStoreIdentity,
};
use super::local_copy::{LocalCopySnapshot, LocalStoreCopy};
use super::{RecordStore, republish_networks};
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison, unix_now_secs};
use netpipe_exec::dry_run;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host_claim::{HostNameClaimant, StoredHostRegistration};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::host_republish::{self, BackupFreshness, LocalRecordSnapshot};
use netpipe_registry::{host, keys};
use netpipe_spec::StoreId;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, Op, Revision, Txn, TxnResponse};
use netpipe_sys::boot;

/// A process that has had the store open for this long checks it again before a write.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For this many seconds after a loss, the store may still lack the records of other hosts.
pub const LOSS_RECOVERY_PERIOD_SECS: u64 = 24 * 60 * 60;

const MAX_HEADER_MEMBER_URLS: usize = 9;

const MAX_SKIPPED_REVISIONS: Revision = 200;

/// The warning of a read-only command about such a store.
pub const STORE_BEHIND_WARNING: &str =
    "the store lacks changes of this host, as after a restored backup";

/// What the detector has found, for the request that opened the store.
#[derive(Debug, Default)]
pub(super) struct LossWarningsAndFlags {
    warnings: Mutex<Vec<String>>,
    /// Set after lost changes were written again, which makes the copy's revision invalid.
    pub has_restored: AtomicBool,
    /// Set if a read-only request has found a loss.
    is_behind: AtomicBool,
}

impl LossWarningsAndFlags {
    pub fn add_warning(&self, text: String) {
        lock_ignoring_poison(&self.warnings).push(text);
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut lock_ignoring_poison(&self.warnings))
    }
}

pub(super) struct LossDetector {
    journal: CommittedWritesJournal,
    header: JournalStoreIdentity,
    host: String,
    copy: Option<LocalStoreCopy>,
    findings: Arc<LossWarningsAndFlags>,
    verified: Mutex<Instant>,
}

fn add_journal_error_context<T>(result: io::Result<T>) -> Result<T> {
    result.or_fail_with(|| "cannot use the journal in /run/netpipe".into())
}

/// The revision and the backup of a restore that the host has not given its records back to.
fn find_unhandled_restore(
    store: &StoredHostRegistration,
    head: Option<&JournalRevisionAndStoreId>,
    copied: Option<&LocalCopySnapshot>,
) -> Option<(Revision, BackupFreshness)> {
    let of_copy = copied.map(LocalCopySnapshot::restore_time_and_revision);
    let seen = head.map(|head| head.header.restored);
    let seen = seen.or(of_copy.map(|(restored_at, _)| restored_at));
    let restored = store.restored.filter(|it| Some(it.at) != seen)?;
    let written = head.filter(|head| head.position != CHANGES_LOST_POSITION);
    let written = written.map(|head| (head.header.restored, head.position));
    let is_outdated = of_copy
        .max(written)
        .is_some_and(|it| restored.backup_is_older_than(it));
    Some((restored.written, BackupFreshness { is_outdated }))
}

impl LossDetector {
    fn read_journal_head(&self) -> Option<JournalRevisionAndStoreId> {
        let head = self.journal.read_head();
        head.filter(|head| head.header.is_same_boot_and_store(&self.header))
    }

    fn read_store_position(&self, kv: &dyn Kv) -> Result<StoredHostRegistration> {
        match self.header.prefix {
            Some(_) => StoredHostRegistration::read(kv, &self.host),
            None => StoredHostRegistration::read_embedded(kv, &self.host),
        }
    }

    /// Whether the store has all changes, given the journal's head before the position was read. Another
    /// process may have started to write them again in between, which moves the position.
    fn store_matches_journal(
        &self,
        before: Option<&JournalRevisionAndStoreId>,
        store: &StoredHostRegistration,
    ) -> bool {
        before.is_some_and(|head| !head.store_lacks_changes(store))
            && self
                .read_journal_head()
                .is_some_and(|now| now.position != CHANGES_LOST_POSITION)
    }

    pub fn detect_and_recover(&self, kv: &dyn Kv) -> Result<()> {
        let before = self.read_journal_head();
        if self.store_matches_journal(before.as_ref(), &self.read_store_position(kv)?) {
            return Ok(());
        }
        self.recover_lost_changes(kv, || Ok(()))
    }

    /// Writes again what the store has lost, and starts the journal if there is none. `admit` may refuse
    /// the host. It may also write, so the loss is recorded in the journal first.
    fn recover_lost_changes(&self, kv: &dyn Kv, admit: impl FnOnce() -> Result<()>) -> Result<()> {
        let _lock = add_journal_error_context(self.journal.lock())?;
        let store = self.read_store_position(kv)?;
        let head = self.read_journal_head();
        if head
            .as_ref()
            .is_some_and(|head| !head.store_lacks_changes(&store))
        {
            return admit();
        }
        let copied = self.copy.as_ref().and_then(LocalStoreCopy::read_all);
        let is_past = copied
            .as_ref()
            .is_some_and(|copied| copied.is_ahead_of_store(&store));
        let restored = find_unhandled_restore(&store, head.as_ref(), copied.as_ref());
        let is_lost = head.is_some() || is_past;
        let (mut header, last, mut pairs) = match head {
            Some(head) => {
                let mut pairs = add_journal_error_context(self.journal.read_current_records())?;
                if let Some(copied) = copied {
                    pairs = copied.merge_over_journal(pairs, head.position);
                }
                let last = Some(head.position).filter(|last| *last != CHANGES_LOST_POSITION);
                (head.header, last.unwrap_or(0), pairs)
            }
            None => {
                let (last, pairs) = copied
                    .map(|copy| (copy.position, copy.pairs))
                    .unwrap_or_default();
                (self.header.clone(), last, pairs)
            }
        };
        if is_lost {
            host_republish::insert_host_link_ips_into_map(&mut pairs)?;
            header.lost_when = unix_now_secs();
            // The revisions of a fabric's new store have nothing to do with the earlier ones.
            header.lost_at = restored.map_or(header.lost_at.max(last), |_| 0);
            add_journal_error_context(self.journal.replace_contents(
                &header,
                CHANGES_LOST_POSITION,
                pairs.clone(),
            ))?;
        }
        admit()?;
        if is_lost {
            let is_known = |member| self.header.members.contains(member);
            let known = LocalRecordSnapshot {
                host: &self.host,
                pairs: &pairs,
                // A store at other addresses may be another one, with records of its own.
                is_whole: restored.is_some()
                    || header.members.is_empty()
                    || header.members.iter().any(is_known),
                position: restored.map_or(store.position, |(revision, _)| revision),
                restored: restored.map(|(_, backup)| backup),
            };
            self.republish_and_warn(kv, &known)?;
            self.advance_store_revision(kv, header.lost_at)?;
        }
        header.members.clone_from(&self.header.members);
        header.restored = store.restored_at();
        let addresses = pairs
            .into_keys()
            .filter(|key| keys::parse_network_and_ip(key).is_some());
        let addresses = header.prefix.is_some().then(|| addresses.collect());
        let position = self.read_store_position(kv)?.position;
        let pairs = host_republish::read_records_to_republish(kv, &self.host, addresses)?;
        if let Err(error) = self.journal.replace_contents(&header, position, pairs) {
            tracing::info!(%error, "there is no journal");
        }
        Ok(())
    }

    /// Advances the store past the lost position, if that takes few writes. Otherwise another backup
    /// might have exactly the journal's position.
    fn advance_store_revision(&self, kv: &dyn Kv, lost_at: Revision) -> Result<()> {
        let key = keys::revision_bump_key(&self.host);
        loop {
            let StoredHostRegistration {
                position, revision, ..
            } = self.read_store_position(kv)?;
            if position >= lost_at || lost_at - revision > MAX_SKIPPED_REVISIONS {
                return Ok(());
            }
            for op in [Op::put(key.clone(), Vec::new()), Op::delete(key.clone())] {
                kv.txn_unsynced(&Txn::unconditional([op]))?;
            }
        }
    }

    fn republish_and_warn(&self, kv: &dyn Kv, known: &LocalRecordSnapshot<'_>) -> Result<()> {
        let given = republish_networks::republish_records_lost_by_store(kv, known);
        let (count, conflicts) = given.map_err(|error| error.with_prefix(STORE_BEHIND_WARNING))?;
        conflicts
            .into_iter()
            .for_each(|text| self.findings.add_warning(text));
        self.findings.has_restored.store(true, Ordering::SeqCst);
        if count > 0 {
            self.findings.add_warning(format!(
                "the store lacked changes of this host, and has got them back ({count} keys); \
                 `netpipe check` shows conflicts, if there are any"
            ));
        }
        Ok(())
    }

    /// Runs a transaction, and appends its changes to the journal.
    pub fn run_journaled_txn(
        &self,
        kv: &dyn Kv,
        txn: &Txn,
        run: impl FnOnce() -> netpipe_store::KvResult<TxnResponse>,
    ) -> netpipe_store::KvResult<TxnResponse> {
        if txn.success.iter().all(|op| matches!(op, Op::Range(_))) {
            return run();
        }
        let mut verified = lock_ignoring_poison(&self.verified);
        if verified.elapsed() > RECHECK_INTERVAL {
            self.detect_and_recover(kv)
                .map_err(netpipe_store::KvError::from_storage_error)?;
            *verified = Instant::now();
        }
        // While the store reuses revisions, hold the lock until the change is in the journal. Otherwise
        // another process would mistake the change for a loss.
        let repeats = self
            .read_journal_head()
            .is_some_and(|head| head.store_reuses_revisions());
        let _lock = repeats.then(|| self.journal.lock());
        let answer = run()?;
        // A full transaction has no room for the mark.
        let is_marked = self.header.prefix.is_none() || txn.success.len() < MAX_TXN_OPS;
        let revision = answer.revision;
        let position = if is_marked { revision } else { 0 };
        let journal = &self.journal;
        let header = &self.header;
        if answer.succeeded
            && let Err(error) = journal.append(header, revision, position, &txn.success)
        {
            tracing::info!(%error, "the journal lacks a change, and begins anew");
            journal.truncate();
        }
        Ok(answer)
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

    /// Empties the journal, whose positions mean nothing in the store that the host is moving to.
    pub fn truncate_journal(&self) {
        if let Ok(journal) = CommittedWritesJournal::open_or_create(&self.journal_path()) {
            let _lock = journal.lock();
            journal.truncate();
        }
    }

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
                members: members
                    .take(MAX_HEADER_MEMBER_URLS)
                    .map(ToString::to_string)
                    .collect(),
                lost_at: 0,
                lost_when: 0,
                restored: 0,
            },
            host: self.config.host.clone(),
            copy: remote.map(|remote| LocalStoreCopy::new(&self.config, remote)),
            findings: Arc::clone(&self.findings),
            verified: Mutex::new(Instant::now()),
        }))
    }

    fn read_only_loss_detector(&self) -> Option<LossDetector> {
        self.build_loss_detector(CommittedWritesJournal::open(&self.journal_path()))
            .ok()?
    }

    /// Makes sure that this host may use a store that was just opened, and that the store has all its
    /// changes. Returns the detector for further changes; none if /run is not writable.
    pub(super) fn claim_host_and_recover_losses(
        &self,
        kv: &dyn Kv,
        writes: bool,
    ) -> Result<Option<LossDetector>> {
        if !writes || dry_run::is_enabled() {
            self.warn_if_store_behind(kv);
        }
        if !writes {
            return Ok(None);
        }
        let detector = if dry_run::is_enabled() {
            None
        } else {
            self.build_loss_detector(CommittedWritesJournal::open_or_create(&self.journal_path()))?
        };
        let Some(remote) = &self.config.remote else {
            detector
                .as_ref()
                .map_or(Ok(()), |detector| detector.detect_and_recover(kv))?;
            return Ok(detector);
        };
        let claimant = HostNameClaimant {
            host: &self.config.host,
            machine: boot::hashed_machine_id(),
            boot: self.boot_id()?,
            prefix: &remote.prefix,
        };
        let noted = detector.as_ref().and_then(LossDetector::read_journal_head);
        let entry = StoredHostRegistration::read(kv, &self.config.host)?;
        let is_own = entry.is_claimed_by(&claimant)?;
        match &detector {
            Some(detector) if is_own && detector.store_matches_journal(noted.as_ref(), &entry) => {}
            Some(detector) => {
                detector.recover_lost_changes(kv, || {
                    StoredHostRegistration::read(kv, &self.config.host)?
                        .claim_host_name(kv, &claimant)
                })?;
            }
            None => entry.claim_host_name(kv, &claimant)?,
        }
        Ok(detector)
    }

    fn warn_if_store_behind(&self, kv: &dyn Kv) {
        let is_lost = || match (self.read_only_loss_detector(), &self.config.remote) {
            (Some(detector), _) if detector.read_journal_head().is_some() => {
                let is_lost = || {
                    Some(
                        detector
                            .read_journal_head()?
                            .store_lacks_changes(&detector.read_store_position(kv).ok()?),
                    )
                };
                // Another command may be about to append a change, or be repairing the loss.
                let _lock = is_lost()?.then(|| detector.journal.lock())?;
                is_lost()
            }
            (_, remote) => {
                let copied = LocalStoreCopy::new(&self.config, remote.as_ref()?).read_all()?;
                let entry = StoredHostRegistration::read(kv, &self.config.host).ok()?;
                Some(copied.is_ahead_of_store(&entry))
            }
        };
        if is_lost() == Some(true) {
            self.findings.is_behind.store(true, Ordering::SeqCst);
            self.findings.add_warning(format!(
                "{STORE_BEHIND_WARNING}: `netpipe check --repair` gives them back"
            ));
        }
    }

    /// Writes again what the embedded store has lost, if this host has a journal of it.
    pub fn recover_embedded_store(&self) -> Result<()> {
        if !self.is_shared()
            && self.journal_store_id().is_some()
            && self.check_embedded_store_allowed().is_ok()
        {
            self.kv()?;
        }
        Ok(())
    }

    /// Whether the store lacks changes that a read-only request cannot write again.
    pub fn is_store_behind(&self) -> Result<bool> {
        self.kv()?;
        Ok(self.findings.is_behind.load(Ordering::SeqCst))
    }

    /// Whether the store has the records of other hosts. If it has lately lost changes of this one, it
    /// may still lack theirs.
    pub fn has_other_hosts_records(&self) -> bool {
        let is_recent = |head: JournalRevisionAndStoreId| {
            unix_now_secs().saturating_sub(head.header.lost_when) < LOSS_RECOVERY_PERIOD_SECS
        };
        let head = || self.read_only_loss_detector()?.read_journal_head();
        self.is_shared() && !head().is_some_and(is_recent)
    }

    /// The records as this host has last written them in this boot.
    pub fn journal_records(&self) -> KeyValueMap {
        let read = || {
            let detector = self.read_only_loss_detector()?;
            let _lock = detector.journal.lock().ok()?;
            detector.read_journal_head()?;
            detector.journal.read_current_records().ok()
        };
        read().unwrap_or_default()
    }

    /// The journal, if it belongs to this boot and store.
    pub(super) fn open_journal(&self) -> Option<CommittedWritesJournal> {
        let detector = self.read_only_loss_detector()?;
        let header = detector.journal.read_head_blocking()?.header;
        header
            .is_same_boot_and_store(&detector.header)
            .then_some(detector.journal)
    }

    /// The journal's head, which a refresh of the copy records.
    pub(super) fn journal_head(&self) -> Option<JournalRevisionAndStoreId> {
        self.read_only_loss_detector()?.read_journal_head()
    }

    /// The time of the last restore that this host has given its records back to; 0 if there was none.
    pub fn last_handled_restore_time(&self) -> u64 {
        self.journal_head().map_or(0, |head| head.header.restored)
    }

    /// Whether the store of a fabric was restored lately, and may still lack the addresses of another host.
    pub fn is_awaiting_hosts_after_restore(&self) -> Result<bool> {
        if self.config.fabric.is_none()
            || unix_now_secs()
                > self
                    .last_handled_restore_time()
                    .saturating_add(LOSS_RECOVERY_PERIOD_SECS)
        {
            return Ok(false);
        }
        let hosts = FabricHosts::read(self.kv()?)?;
        let agents = host::list_running_agents(self.kv()?)?;
        let mut others = hosts.0.keys().filter(|name| **name != self.config.host);
        Ok(others.any(|name| !agents.contains_key(name)))
    }

    /// The id that the marks of this boot's links have, for a state directory that has lost it.
    pub(super) fn journal_store_id(&self) -> Option<StoreId> {
        let header = CommittedWritesJournal::open(&self.journal_path())
            .ok()?
            .read_head()?
            .header;
        (header.boot == self.boot_id().ok()?).then_some(header.id)
    }
}
