//! Notices that the store has lost changes of this host, and gives them back before anything else is done.
//!
//! The store's position is the revision of the host's last change in it: that of the host's mark in a
//! shared store, whatever other hosts have written since, and the embedded store's own. It never goes
//! back, so one below that of the [journal](super::journal) proves a loss. After a boot, the
//! [copy](super::copy) of a shared store speaks for the earlier one.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::Context;
use super::copy::HostCopy;
use super::journal::{self, Head, Header, Journal, LOST};
use crate::error::{Context as _, Result};
use crate::exec::pretend;
use crate::registry::entry::{Claimant, Entry};
use crate::registry::keys;
use crate::registry::lease::now;
use crate::registry::own::Pairs;
use crate::registry::restore::{self, Known};
use crate::spec::StoreId;
use crate::sys::boot;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv, Op, RangeRequest, Revision, Txn, TxnResponse};

/// A process that has had the store open for so long looks again before it writes.
const TRUSTED: Duration = Duration::from_secs(1);

/// The seconds after a loss in which other hosts may not have given their records back.
const DOUBTED: u64 = 24 * 60 * 60;

const MOST_MEMBERS: usize = 9;

const MOST_SKIPPED: Revision = 200;

/// What a command that only reads says of such a store.
pub const BEHIND: &str = "the store lacks changes of this host, as after a restored backup";

/// What the witness has to tell its context.
#[derive(Debug, Default)]
pub(in crate::ops) struct Told {
    warnings: Mutex<Vec<String>>,
    /// The revisions of the copy mean nothing any more.
    pub has_restored: AtomicBool,
    /// Set in a context that may not write.
    is_behind: AtomicBool,
}

impl Told {
    pub fn warnings(&self) -> Vec<String> {
        std::mem::take(&mut locked(&self.warnings))
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(in crate::ops) struct Witness {
    journal: Journal,
    header: Header,
    host: String,
    copy: Option<HostCopy>,
    told: Arc<Told>,
    verified: Mutex<Instant>,
}

fn readable<T>(result: io::Result<T>) -> Result<T> {
    result.or_failed(|| "cannot use the journal in /run/netpipe".into())
}

impl Witness {
    fn head(&self) -> Option<Head> {
        let head = self.journal.head();
        head.filter(|head| head.header.is_same(&self.header))
    }

    /// The store's position and revision.
    fn position(&self, kv: &dyn Kv) -> Result<(Revision, Revision)> {
        let found = kv.range(&RangeRequest::key(keys::mark(&self.host)))?;
        let position = match self.header.prefix {
            Some(_) => found.kvs.first().map_or(0, |mark| mark.mod_revision),
            None => found.revision,
        };
        Ok((position, found.revision))
    }

    /// Whether the store has all changes, given the journal's head before the position was read. Another
    /// process may have begun to give them back in between, which moves the position.
    fn agrees(&self, before: Option<&Head>, position: Revision) -> bool {
        before.is_some_and(|head| !head.is_lost_by(position))
            && self.head().is_some_and(|now| now.position != LOST)
    }

    pub fn verify(&self, kv: &dyn Kv) -> Result<()> {
        let before = self.head();
        match self.agrees(before.as_ref(), self.position(kv)?.0) {
            true => Ok(()),
            false => self.settle(kv, || Ok(())),
        }
    }

    /// Gives back what the store has lost, and begins the journal if there is none. `admit` may refuse
    /// the host. It may also write, so the loss is noted before.
    fn settle(&self, kv: &dyn Kv, admit: impl FnOnce() -> Result<()>) -> Result<()> {
        let _lock = readable(self.journal.lock())?;
        let (position, revision) = self.position(kv)?;
        let head = self.head();
        if head.as_ref().is_some_and(|head| !head.is_lost_by(position)) {
            return admit();
        }
        let copied = self.copy.as_ref().and_then(HostCopy::whole);
        let is_past = copied
            .as_ref()
            .is_some_and(|it| it.is_past(position, revision));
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
                let (last, pairs) = copied.map(|it| (it.position, it.pairs)).unwrap_or_default();
                (self.header.clone(), last, pairs)
            }
        };
        if is_lost {
            restore::add_entries(&mut pairs)?;
            header.lost_when = now();
            header.lost_at = header.lost_at.max(last);
            readable(self.journal.write(&header, LOST, pairs.clone()))?;
        }
        admit()?;
        if is_lost {
            self.give_back(kv, &header, &pairs, position)?;
            self.skip_to(kv, header.lost_at)?;
        }
        header.members.clone_from(&self.header.members);
        let addresses = pairs
            .into_keys()
            .filter(|key| keys::parse_address(key).is_some());
        let addresses = header.prefix.is_some().then(|| addresses.collect());
        let (position, _) = self.position(kv)?;
        let pairs = restore::read(kv, &self.host, addresses)?;
        if let Err(error) = self.journal.write(&header, position, pairs) {
            tracing::info!(%error, "there is no journal");
        }
        Ok(())
    }

    /// Takes the position past one that was lost, if that is near. Otherwise another backup might have the
    /// very position of the journal.
    fn skip_to(&self, kv: &dyn Kv, lost_at: Revision) -> Result<()> {
        let key = keys::scratch(&self.host);
        loop {
            let (position, revision) = self.position(kv)?;
            if position >= lost_at || lost_at - revision > MOST_SKIPPED {
                return Ok(());
            }
            for op in [Op::put(key.clone(), Vec::new()), Op::delete(key.clone())] {
                kv.txn_later(&Txn::all([op]))?;
            }
        }
    }

    fn give_back(&self, kv: &dyn Kv, of: &Header, pairs: &Pairs, position: Revision) -> Result<()> {
        let is_known = |member| self.header.members.contains(member);
        let known = Known {
            host: &self.host,
            pairs,
            // A store at other addresses may be another one, with records of its own.
            is_whole: of.members.is_empty() || of.members.iter().any(is_known),
            position,
        };
        let count = restore::restore(kv, &known).map_err(|error| error.while_doing(BEHIND))?;
        self.told.has_restored.store(true, Ordering::SeqCst);
        if count > 0 {
            locked(&self.told.warnings).push(format!(
                "the store lacked changes of this host, and has got them back ({count} keys); \
                 `netpipe check` shows conflicts, if there are any"
            ));
        }
        Ok(())
    }

    /// Runs a transaction, and notes its changes.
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
        if verified.elapsed() > TRUSTED {
            self.verify(kv).map_err(netpipe_store::KvError::storage)?;
            *verified = Instant::now();
        }
        // While a position ahead counts as a loss, nobody may look between a change and its note.
        let repeats = self.head().is_some_and(|head| head.repeats());
        let _lock = repeats.then(|| self.journal.lock());
        let answer = run()?;
        // A full transaction has no room for the mark.
        let is_marked = self.header.prefix.is_none() || txn.success.len() < MAX_TXN_OPS;
        let at = (answer.revision, if is_marked { answer.revision } else { 0 });
        if answer.succeeded
            && let Err(error) = self.journal.append(&self.header, at, &txn.success)
        {
            tracing::info!(%error, "the journal lacks a change, and begins anew");
            self.journal.discard();
        }
        Ok(answer)
    }
}

impl Context {
    fn journal_path(&self) -> PathBuf {
        journal::path(&self.state_dir, &self.host, self.host_cookie)
    }

    fn witness(&self, journal: io::Result<Journal>) -> Result<Option<Witness>> {
        let Ok(journal) = journal else {
            return Ok(None);
        };
        let remote = self.remote.as_ref();
        let members = remote.iter().flat_map(|remote| &remote.access.endpoints);
        Ok(Some(Witness {
            journal,
            header: Header {
                boot: self.boot_id()?.to_owned(),
                id: self.store_id()?,
                prefix: remote.map(|remote| remote.prefix.clone()),
                members: members
                    .take(MOST_MEMBERS)
                    .map(ToString::to_string)
                    .collect(),
                lost_at: 0,
                lost_when: 0,
            },
            host: self.host.clone(),
            copy: remote.map(|remote| HostCopy::new(self, remote)),
            told: Arc::clone(&self.told),
            verified: Mutex::new(Instant::now()),
        }))
    }

    fn reading_witness(&self) -> Option<Witness> {
        self.witness(Journal::open(&self.journal_path())).ok()?
    }

    /// Makes sure that this host may use a store that was just opened, and that the store has all its
    /// changes. Returns the witness of further ones; none without a /run to write to.
    pub(in crate::ops) fn enter(&self, kv: &dyn Kv, writes: bool) -> Result<Option<Witness>> {
        if !writes || pretend::is_on() {
            self.note_loss(kv);
        }
        if !writes {
            return Ok(None);
        }
        let witness = match pretend::is_on() {
            true => None,
            false => self.witness(Journal::create(&self.journal_path()))?,
        };
        let Some(remote) = &self.remote else {
            witness.as_ref().map_or(Ok(()), |it| it.verify(kv))?;
            return Ok(witness);
        };
        let claimant = Claimant {
            host: &self.host,
            machine: boot::machine(),
            boot: self.boot_id()?,
            prefix: &remote.prefix,
        };
        let noted = witness.as_ref().and_then(Witness::head);
        let entry = Entry::read(kv, &self.host)?;
        let is_own = entry.is_of(&claimant)?;
        match &witness {
            Some(witness) if is_own && witness.agrees(noted.as_ref(), entry.position) => {}
            Some(witness) => {
                witness.settle(kv, || Entry::read(kv, &self.host)?.claim(kv, &claimant))?;
            }
            None => entry.claim(kv, &claimant)?,
        }
        Ok(witness)
    }

    fn note_loss(&self, kv: &dyn Kv) {
        let is_lost = || match (self.reading_witness(), &self.remote) {
            (Some(witness), _) if witness.head().is_some() => {
                let is_lost = || Some(witness.head()?.is_lost_by(witness.position(kv).ok()?.0));
                // A command may be about to note a change, or be giving them back.
                let _lock = is_lost()?.then(|| witness.journal.lock())?;
                is_lost()
            }
            (_, remote) => {
                let copied = HostCopy::new(self, remote.as_ref()?).whole()?;
                let entry = Entry::read(kv, &self.host).ok()?;
                Some(copied.is_past(entry.position, entry.revision))
            }
        };
        if is_lost() == Some(true) {
            self.told.is_behind.store(true, Ordering::SeqCst);
            self.warn(format!(
                "{BEHIND}: `netpipe check --repair` gives them back"
            ));
        }
    }

    /// Gives the embedded store back what it has lost, if this host has a journal of it.
    pub fn mend_embedded(&self) -> Result<()> {
        match !self.is_remote()
            && self.remembered_id().is_some()
            && self.refuse_second_registry().is_ok()
        {
            true => self.kv().map(drop),
            false => Ok(()),
        }
    }

    /// Whether the store lacks changes that this context may not give back.
    pub fn is_store_behind(&self) -> Result<bool> {
        self.kv()?;
        Ok(self.told.is_behind.load(Ordering::SeqCst))
    }

    /// Whether the store has the records of other hosts. If it has lately lost changes of this one, it
    /// may still lack theirs.
    pub fn knows_other_hosts(&self) -> bool {
        let is_recent = |head: Head| now().saturating_sub(head.header.lost_when) < DOUBTED;
        let head = || self.reading_witness()?.head();
        self.is_remote() && !head().is_some_and(is_recent)
    }

    /// The records as this host has last written them in this boot.
    pub fn remembered(&self) -> Pairs {
        let read = || {
            let witness = self.reading_witness()?;
            let _lock = witness.journal.lock().ok()?;
            witness.head()?;
            witness.journal.pairs().ok()
        };
        read().unwrap_or_default()
    }

    /// The position that a copy has which is refreshed now.
    pub(in crate::ops) fn position(&self) -> Revision {
        let noted = self
            .reading_witness()
            .and_then(|it| Some(it.head()?.position));
        noted.filter(|noted| *noted != LOST).unwrap_or(0)
    }

    /// The id that the marks of this boot's links have, for a state directory that has lost it.
    pub(in crate::ops) fn remembered_id(&self) -> Option<StoreId> {
        let header = Journal::open(&self.journal_path()).ok()?.head()?.header;
        (header.boot == self.boot_id().ok()?).then_some(header.id)
    }
}
