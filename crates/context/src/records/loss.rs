//! Detects that the store has lost changes of this host, as after a restored backup, and writes them
//! again before anything else is done.
//!
//! The store's position is the revision of the host's last change in it: that of the host's mark in a
//! shared store, whatever other hosts have written since, and the embedded store's own. It never
//! decreases, so a position below that of the [journal](super::journal) proves a loss. After a reboot,
//! the [copy](super::copy) of a shared store takes the journal's place. A fabric's restore also leaves a
//! [record](netpipe_registry::restored), so that a host that has only learnt something gives that back too.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::copy::{Copied, HostCopy};
use super::journal::{self, Head, Header, Journal, LOST};
use super::{Records, give_back};
use netpipe_base::{Context as _, Result, locked, now};
use netpipe_exec::pretend;
use netpipe_registry::entry::{Claimant, Entry};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::own::Pairs;
use netpipe_registry::restore::{self, Backup, Known};
use netpipe_registry::{host, keys};
use netpipe_spec::StoreId;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, Op, Revision, Txn, TxnResponse};
use netpipe_sys::boot;

/// A process that has had the store open for this long checks it again before a write.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// For this many seconds after a loss, the store may still lack the records of other hosts.
pub const RECOVERY_PERIOD: u64 = 24 * 60 * 60;

const MAX_MEMBERS: usize = 9;

const MAX_SKIPPED: Revision = 200;

/// The warning of a read-only command about such a store.
pub const BEHIND: &str = "the store lacks changes of this host, as after a restored backup";

/// What the detector has found, for the request that opened the store.
#[derive(Debug, Default)]
pub(super) struct Findings {
    warnings: Mutex<Vec<String>>,
    /// Set after lost changes were written again, which makes the copy's revision invalid.
    pub has_restored: AtomicBool,
    /// Set if a read-only request has found a loss.
    is_behind: AtomicBool,
}

impl Findings {
    pub fn warn(&self, text: String) {
        locked(&self.warnings).push(text);
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut locked(&self.warnings))
    }
}

pub(super) struct LossDetector {
    journal: Journal,
    header: Header,
    host: String,
    copy: Option<HostCopy>,
    findings: Arc<Findings>,
    verified: Mutex<Instant>,
}

fn readable<T>(result: io::Result<T>) -> Result<T> {
    result.or_failed(|| "cannot use the journal in /run/netpipe".into())
}

/// The revision and the backup of a restore that the host has not given its records back to.
fn new_restore(
    store: &Entry,
    head: Option<&Head>,
    copied: Option<&Copied>,
) -> Option<(Revision, Backup)> {
    let of_copy = copied.map(Copied::moment);
    let seen = head.map(|head| head.header.restored);
    let seen = seen.or(of_copy.map(|(restored_at, _)| restored_at));
    let restored = store.restored.filter(|it| Some(it.at) != seen)?;
    let written = head.filter(|head| head.position != LOST);
    let written = written.map(|head| (head.header.restored, head.position));
    let is_outdated = of_copy
        .max(written)
        .is_some_and(|it| restored.is_older_than(it));
    Some((restored.written, Backup { is_outdated }))
}

impl LossDetector {
    fn head(&self) -> Option<Head> {
        let head = self.journal.head();
        head.filter(|head| head.header.is_same(&self.header))
    }

    fn entry(&self, kv: &dyn Kv) -> Result<Entry> {
        match self.header.prefix {
            Some(_) => Entry::read(kv, &self.host),
            None => Entry::of_embedded(kv, &self.host),
        }
    }

    /// Whether the store has all changes, given the journal's head before the position was read. Another
    /// process may have started to write them again in between, which moves the position.
    fn agrees(&self, before: Option<&Head>, store: &Entry) -> bool {
        before.is_some_and(|head| !head.is_lost_by(store))
            && self.head().is_some_and(|now| now.position != LOST)
    }

    pub fn verify(&self, kv: &dyn Kv) -> Result<()> {
        let before = self.head();
        if self.agrees(before.as_ref(), &self.entry(kv)?) {
            return Ok(());
        }
        self.recover(kv, || Ok(()))
    }

    /// Writes again what the store has lost, and starts the journal if there is none. `admit` may refuse
    /// the host. It may also write, so the loss is recorded in the journal first.
    fn recover(&self, kv: &dyn Kv, admit: impl FnOnce() -> Result<()>) -> Result<()> {
        let _lock = readable(self.journal.lock())?;
        let (store, head) = (self.entry(kv)?, self.head());
        if head.as_ref().is_some_and(|head| !head.is_lost_by(&store)) {
            return admit();
        }
        let copied = self.copy.as_ref().and_then(HostCopy::read_all);
        let is_past = copied.as_ref().is_some_and(|copied| copied.is_past(&store));
        let restored = new_restore(&store, head.as_ref(), copied.as_ref());
        let is_lost = head.is_some() || is_past;
        let (mut header, last, mut pairs) = match head {
            Some(head) => {
                let mut pairs = readable(self.journal.pairs())?;
                if let Some(copied) = copied {
                    pairs = copied.over(pairs, head.position);
                }
                let last = Some(head.position).filter(|last| *last != LOST);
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
            restore::add_entries(&mut pairs)?;
            header.lost_when = now();
            // The revisions of a fabric's new store have nothing to do with the earlier ones.
            header.lost_at = restored.map_or(header.lost_at.max(last), |_| 0);
            readable(self.journal.write(&header, LOST, pairs.clone()))?;
        }
        admit()?;
        if is_lost {
            let is_known = |member| self.header.members.contains(member);
            let known = Known {
                host: &self.host,
                pairs: &pairs,
                // A store at other addresses may be another one, with records of its own.
                is_whole: restored.is_some()
                    || header.members.is_empty()
                    || header.members.iter().any(is_known),
                position: restored.map_or(store.position, |(revision, _)| revision),
                restored: restored.map(|(_, backup)| backup),
            };
            self.write_again(kv, &known)?;
            self.skip_to(kv, header.lost_at)?;
        }
        header.members.clone_from(&self.header.members);
        header.restored = store.restored_at();
        let addresses = pairs
            .into_keys()
            .filter(|key| keys::parse_address(key).is_some());
        let addresses = header.prefix.is_some().then(|| addresses.collect());
        let position = self.entry(kv)?.position;
        let pairs = restore::read(kv, &self.host, addresses)?;
        if let Err(error) = self.journal.write(&header, position, pairs) {
            tracing::info!(%error, "there is no journal");
        }
        Ok(())
    }

    /// Advances the store past the lost position, if that takes few writes. Otherwise another backup
    /// might have exactly the journal's position.
    fn skip_to(&self, kv: &dyn Kv, lost_at: Revision) -> Result<()> {
        let key = keys::scratch(&self.host);
        loop {
            let Entry {
                position, revision, ..
            } = self.entry(kv)?;
            if position >= lost_at || lost_at - revision > MAX_SKIPPED {
                return Ok(());
            }
            for op in [Op::put(key.clone(), Vec::new()), Op::delete(key.clone())] {
                kv.txn_later(&Txn::all([op]))?;
            }
        }
    }

    fn write_again(&self, kv: &dyn Kv, known: &Known<'_>) -> Result<()> {
        let given = give_back::run(kv, known);
        let (count, conflicts) = given.map_err(|error| error.while_doing(BEHIND))?;
        conflicts
            .into_iter()
            .for_each(|text| self.findings.warn(text));
        self.findings.has_restored.store(true, Ordering::SeqCst);
        if count > 0 {
            self.findings.warn(format!(
                "the store lacked changes of this host, and has got them back ({count} keys); \
                 `netpipe check` shows conflicts, if there are any"
            ));
        }
        Ok(())
    }

    /// Runs a transaction, and appends its changes to the journal.
    pub fn watch(
        &self,
        kv: &dyn Kv,
        txn: &Txn,
        run: impl FnOnce() -> netpipe_store::Result<TxnResponse>,
    ) -> netpipe_store::Result<TxnResponse> {
        if txn.success.iter().all(|op| matches!(op, Op::Range(_))) {
            return run();
        }
        let mut verified = locked(&self.verified);
        if verified.elapsed() > RECHECK_AFTER {
            self.verify(kv).map_err(netpipe_store::KvError::storage)?;
            *verified = Instant::now();
        }
        // While the store reuses revisions, hold the lock until the change is in the journal. Otherwise
        // another process would mistake the change for a loss.
        let repeats = self.head().is_some_and(|head| head.reuses_revisions());
        let _lock = repeats.then(|| self.journal.lock());
        let answer = run()?;
        // A full transaction has no room for the mark.
        let is_marked = self.header.prefix.is_none() || txn.success.len() < MAX_TXN_OPS;
        let revision = answer.revision;
        let position = if is_marked { revision } else { 0 };
        let (journal, header) = (&self.journal, &self.header);
        if answer.succeeded
            && let Err(error) = journal.append(header, revision, position, &txn.success)
        {
            tracing::info!(%error, "the journal lacks a change, and begins anew");
            journal.discard();
        }
        Ok(answer)
    }
}

impl Records {
    pub fn journal_path(&self) -> PathBuf {
        journal::path(
            &self.config.state_dir,
            &self.config.host,
            self.config.host_cookie,
        )
    }

    /// Empties the journal, whose positions mean nothing in the store that the host is moving to.
    pub fn discard_journal(&self) {
        if let Ok(journal) = Journal::create(&self.journal_path()) {
            let _lock = journal.lock();
            journal.discard();
        }
    }

    fn detector(&self, journal: io::Result<Journal>) -> Result<Option<LossDetector>> {
        let Ok(journal) = journal else {
            return Ok(None);
        };
        let remote = self.remote();
        let members = remote.iter().flat_map(|remote| &remote.access.endpoints);
        Ok(Some(LossDetector {
            journal,
            header: Header {
                boot: self.boot_id()?.to_owned(),
                id: self.store_id()?,
                prefix: remote.map(|remote| remote.prefix.clone()),
                members: members.take(MAX_MEMBERS).map(ToString::to_string).collect(),
                lost_at: 0,
                lost_when: 0,
                restored: 0,
            },
            host: self.config.host.clone(),
            copy: remote.map(|remote| HostCopy::new(&self.config, remote)),
            findings: Arc::clone(&self.findings),
            verified: Mutex::new(Instant::now()),
        }))
    }

    fn read_only_detector(&self) -> Option<LossDetector> {
        self.detector(Journal::open(&self.journal_path())).ok()?
    }

    /// Makes sure that this host may use a store that was just opened, and that the store has all its
    /// changes. Returns the detector for further changes; none if /run is not writable.
    pub(super) fn check_store(&self, kv: &dyn Kv, writes: bool) -> Result<Option<LossDetector>> {
        if !writes || pretend::is_on() {
            self.warn_of_loss(kv);
        }
        if !writes {
            return Ok(None);
        }
        let detector = if pretend::is_on() {
            None
        } else {
            self.detector(Journal::create(&self.journal_path()))?
        };
        let Some(remote) = &self.config.remote else {
            detector
                .as_ref()
                .map_or(Ok(()), |detector| detector.verify(kv))?;
            return Ok(detector);
        };
        let claimant = Claimant {
            host: &self.config.host,
            machine: boot::machine(),
            boot: self.boot_id()?,
            prefix: &remote.prefix,
        };
        let noted = detector.as_ref().and_then(LossDetector::head);
        let entry = Entry::read(kv, &self.config.host)?;
        let is_own = entry.is_of(&claimant)?;
        match &detector {
            Some(detector) if is_own && detector.agrees(noted.as_ref(), &entry) => {}
            Some(detector) => {
                detector.recover(kv, || {
                    Entry::read(kv, &self.config.host)?.claim(kv, &claimant)
                })?;
            }
            None => entry.claim(kv, &claimant)?,
        }
        Ok(detector)
    }

    fn warn_of_loss(&self, kv: &dyn Kv) {
        let is_lost = || match (self.read_only_detector(), &self.config.remote) {
            (Some(detector), _) if detector.head().is_some() => {
                let is_lost = || Some(detector.head()?.is_lost_by(&detector.entry(kv).ok()?));
                // Another command may be about to append a change, or be repairing the loss.
                let _lock = is_lost()?.then(|| detector.journal.lock())?;
                is_lost()
            }
            (_, remote) => {
                let copied = HostCopy::new(&self.config, remote.as_ref()?).read_all()?;
                let entry = Entry::read(kv, &self.config.host).ok()?;
                Some(copied.is_past(&entry))
            }
        };
        if is_lost() == Some(true) {
            self.findings.is_behind.store(true, Ordering::SeqCst);
            self.findings.warn(format!(
                "{BEHIND}: `netpipe check --repair` gives them back"
            ));
        }
    }

    /// Writes again what the embedded store has lost, if this host has a journal of it.
    pub fn recover_embedded(&self) -> Result<()> {
        if !self.is_shared()
            && self.journal_store_id().is_some()
            && self.refuse_second_registry().is_ok()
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
    pub fn knows_other_hosts(&self) -> bool {
        let is_recent = |head: Head| now().saturating_sub(head.header.lost_when) < RECOVERY_PERIOD;
        let head = || self.read_only_detector()?.head();
        self.is_shared() && !head().is_some_and(is_recent)
    }

    /// The records as this host has last written them in this boot.
    pub fn journal_records(&self) -> Pairs {
        let read = || {
            let detector = self.read_only_detector()?;
            let _lock = detector.journal.lock().ok()?;
            detector.head()?;
            detector.journal.pairs().ok()
        };
        read().unwrap_or_default()
    }

    /// The journal, if it belongs to this boot and store.
    pub(super) fn open_journal(&self) -> Option<Journal> {
        let detector = self.read_only_detector()?;
        let header = detector.journal.await_head()?.header;
        header.is_same(&detector.header).then_some(detector.journal)
    }

    /// The journal's head, which a refresh of the copy records.
    pub(super) fn journal_head(&self) -> Option<Head> {
        self.read_only_detector()?.head()
    }

    /// The time of the last restore that this host has given its records back to; 0 if there was none.
    pub fn given_back(&self) -> u64 {
        self.journal_head().map_or(0, |head| head.header.restored)
    }

    /// Whether the store of a fabric was restored lately, and may still lack the addresses of another host.
    pub fn awaits_hosts(&self) -> Result<bool> {
        if self.config.fabric.is_none() || now() > self.given_back().saturating_add(RECOVERY_PERIOD)
        {
            return Ok(false);
        }
        let (hosts, agents) = (Hosts::read(self.kv()?)?, host::agents(self.kv()?)?);
        let mut others = hosts.0.keys().filter(|name| **name != self.config.host);
        Ok(others.any(|name| !agents.contains_key(name)))
    }

    /// The id that the marks of this boot's links have, for a state directory that has lost it.
    pub(super) fn journal_store_id(&self) -> Option<StoreId> {
        let header = Journal::open(&self.journal_path()).ok()?.head()?.header;
        (header.boot == self.boot_id().ok()?).then_some(header.id)
    }
}
