//! A local copy of this host's records in a shared store, for when that is unreachable: at boot,
//! before the network or the members are up.
//!
//! The copy is an embedded store in the state directory. During an outage [`super::offline`] works on
//! it, and saves the previous value of each record that it changes. Once the shared store answers,
//! these changes are replayed there, each only if the record still has that previous value.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::journal::{Head, LOST};
use super::membership::{File, Membership, remove_all};
use super::offline::{PREVIOUS, lock_copy, previous_entry};
use super::{Records, Remote, StoreConfig};
use netpipe_base::{Context as _, Result};
use netpipe_registry::entry::Entry;
use netpipe_registry::own::{self, Pairs, Update};
use netpipe_registry::record::{AddressRecord, decode, encode};
use netpipe_registry::{Registry, found, keys, restored};
use netpipe_spec::Hex32;
use netpipe_store::local::FILE_NAME;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Compare, KeyValue, Kv, LocalKv, Op, Revision, Txn};

const DIRECTORY: &str = "copy";

/// The key of the [`Source`]. Records have the same keys as in the shared store, which begin with a
/// slash.
const SOURCE: &[u8] = b"source";

/// The maximum number of changes per transaction, leaving room for the client's own operations.
const MAX_CHANGES: usize = MAX_TXN_OPS - 2;

/// The store that the copy mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Source {
    /// Its members' addresses, some of which may change.
    members: Vec<String>,
    prefix: String,
    host: String,
    revision: Revision,
    /// The revision of the host's last change, as far as it is known.
    #[serde(default)]
    position: Revision,
    /// The id of its fabric. A restore may change all of a fabric's addresses.
    #[serde(default)]
    fabric: Option<Hex32>,
}

impl Source {
    fn is_same(&self, other: &Self) -> bool {
        let mut members = self.members.iter();
        self.prefix == other.prefix
            && self.host == other.host
            && (self.fabric.is_some() && self.fabric == other.fabric
                || members.any(|member| other.members.contains(member)))
    }
}

/// A record that was changed while the shared store was unreachable.
struct Changed {
    key: Vec<u8>,
    before: Option<Vec<u8>>,
    now: Option<Vec<u8>>,
}

impl Changed {
    fn is_unchanged_in_store(&self) -> Compare {
        match &self.before {
            Some(value) => Compare::value(self.key.clone(), value.clone()),
            None => Compare::missing(self.key.clone()),
        }
    }
}

fn set(key: &[u8], value: Option<&[u8]>) -> Op {
    value.map_or_else(|| Op::delete(key), |value| Op::put(key, value))
}

fn write_in_parts(kv: &LocalKv, ops: &[Op]) -> Result<()> {
    for part in netpipe_store::batches(ops, MAX_TXN_OPS, Op::size) {
        // No sync: the next command refreshes whatever a power failure loses.
        kv.txn_later(&Txn::all(part.to_vec()))?;
    }
    Ok(())
}

pub(super) struct HostCopy {
    state_dir: PathBuf,
    directory: PathBuf,
    source: Source,
    /// The time of the last restore that the host has given its records back to, if there is a journal.
    given_back: Option<u64>,
}

impl HostCopy {
    pub(super) fn new(config: &StoreConfig, remote: &Remote) -> Self {
        Self {
            state_dir: config.state_dir.clone(),
            directory: config.state_dir.join(DIRECTORY),
            given_back: None,
            source: Source {
                members: remote.urls(),
                prefix: remote.prefix.clone(),
                host: config.host.clone(),
                revision: 0,
                position: 0,
                fabric: config.fabric,
            },
        }
    }

    /// Sets the position that a refresh records: the revision of the host's last change.
    pub(super) fn at(mut self, journal: Option<Head>) -> Self {
        self.given_back = journal.as_ref().map(|head| head.header.restored);
        let position = journal.map(|head| head.position);
        self.source.position = position.filter(|it| *it != LOST).unwrap_or(0);
        self
    }

    /// Opens the copy if it belongs to this store, with the revision of its last refresh.
    pub(super) fn open(&self) -> Result<Option<(LocalKv, Revision)>> {
        if !self.directory.join(FILE_NAME).exists() {
            return Ok(None);
        }
        let kv = LocalKv::open_read_only(&self.directory);
        let own = source(&kv)?.filter(|source| source.is_same(&self.source));
        Ok(own.map(|source| (kv, source.revision)))
    }

    pub(super) fn read_all(&self) -> Option<Copied> {
        let (kv, revision) = self.open().ok()??;
        let position = source(&kv).ok()??.position;
        let all = kv.prefix(b"/").ok()?.into_iter();
        Some(Copied {
            pairs: all.map(|pair| (pair.key, pair.value)).collect(),
            revision,
            position,
            has_offline_changes: has_offline_changes(&kv),
        })
    }

    /// Replays the offline changes to the shared store. Returns the number of conflicts, or none if
    /// there was nothing to replay.
    pub(super) fn replay(&self, shared: &dyn Kv) -> Result<Option<usize>> {
        let Some((kv, _)) = self.open()?.filter(|(kv, _)| has_offline_changes(kv)) else {
            return Ok(None);
        };
        let _lock = lock_copy(&self.state_dir)?;
        let mut refused = 0;
        let registry = Registry::new(shared, "").noting_freed(self.source.fabric.is_some());
        for changes in changes(&kv)?
            .values()
            .flat_map(|all| all.chunks(MAX_CHANGES))
        {
            if !replay_together(shared, changes, freed(&registry, changes)?)? {
                refused += 1;
            }
            let notes = changes
                .iter()
                .map(|change| Op::delete(previous_entry(&change.key, None).0));
            kv.txn_later(&Txn::all(notes))?;
        }
        Ok(Some(refused))
    }

    /// The records in the copy. The copy is deleted if it is unreadable, such as one of another
    /// release, or if it belongs to another host or store, where its changes could never be
    /// replayed.
    fn read_or_discard(&self, kv: &LocalKv) -> Result<Vec<KeyValue>> {
        let is_own =
            source(kv).is_ok_and(|source| source.is_none_or(|source| source.is_same(&self.source)));
        if is_own && let Ok(all) = kv.prefix(b"/") {
            return Ok(all);
        }
        tracing::info!("making the copy of the shared store anew");
        let removed = fs::remove_file(kv.path());
        removed.or_failed(|| format!("cannot remove `{}`", kv.path().display()))?;
        Ok(Vec::new())
    }

    /// Updates the copy from the shared store, incrementally if possible.
    pub(super) fn refresh(&self, shared: &dyn Kv, touched: &BTreeSet<Vec<u8>>) -> Result<()> {
        let mut touched = touched.clone();
        for _ in 0..2 {
            match self.update(shared, &touched)? {
                Some(missed) if missed.is_empty() => return Ok(()),
                Some(missed) => touched.extend(missed),
                None => break,
            }
        }
        self.renew(shared, &touched)
    }

    /// Applies the changes since the last refresh. Returns the keys that still differ, or none if all must be read.
    fn update(
        &self,
        shared: &dyn Kv,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<Option<BTreeSet<Vec<u8>>>> {
        let Ok(Some((kv, since))) = self.open() else {
            return Ok(None);
        };
        let Some(update) = Update::read(shared, &kv, &self.source.host, since, touched)? else {
            return Ok(None);
        };
        if update.pairs.contains_key(&keys::restored()) {
            return Ok(None);
        }
        let lock = lock_copy(&self.state_dir)?;
        let now = source(&kv).unwrap_or_default();
        let Some(now) = now.filter(|now| now.is_same(&self.source) && now.revision >= since) else {
            return Ok(None);
        };
        let is_late = now.revision != since && now.revision >= update.revision;
        if has_offline_changes(&kv) {
            return Ok(Some(BTreeSet::new()));
        }
        if is_late {
            return self
                .write_addresses(&kv, shared, touched)
                .map(|()| Some(BTreeSet::new()));
        }
        let mut ops = Vec::new();
        for (key, value) in &update.pairs {
            let there = kv.get(key).ok().flatten().map(|pair| pair.value);
            ops.extend((there != *value).then(|| set(key, value.as_deref())));
        }
        // The revision may be written before the counts are compared: the next refresh compares them
        // again.
        let written = self.write(&kv, ops, update.revision);
        drop(lock);
        Ok(written.and_then(|()| update.find_missed(shared, &kv)).ok())
    }

    /// Reads all of the host's records again.
    pub(super) fn renew(&self, shared: &dyn Kv, touched: &BTreeSet<Vec<u8>>) -> Result<()> {
        let kv = LocalKv::open(&self.directory)?;
        let before = source(&kv).unwrap_or_default();
        let known = kv.prefix(&keys::all_addresses()).unwrap_or_default();
        let mut addresses = touched.clone();
        addresses.extend(known.into_iter().map(|pair| pair.key));
        let (revision, wanted) = own::read(shared, &self.source.host, &addresses)?;
        // The store was restored while this process had it open. The copy has what the host must give back.
        let restored_at = restored::time(wanted.get(&keys::restored()));
        if self.given_back.is_some_and(|time| time != restored_at) {
            return Ok(());
        }
        let _lock = lock_copy(&self.state_dir)?;
        let mut there = self.read_or_discard(&kv)?;
        // Another process may have copied a reservation since.
        there.retain(|KeyValue { key, .. }| {
            keys::parse_address(key).is_none()
                || addresses.contains(key)
                || wanted.contains_key(key)
        });
        let now = source(&kv)?;
        let is_late = now != before && now.is_some_and(|now| now.revision >= revision);
        match (has_offline_changes(&kv), is_late) {
            (true, _) => Ok(()),
            (false, true) => self.write_addresses(&kv, shared, touched),
            (false, false) => self.write(&kv, difference(there, wanted), revision),
        }
    }

    /// Another process has brought the copy further, but knew nothing of the reservations that this one
    /// changed. They are read again under the lock, which the caller holds.
    fn write_addresses(
        &self,
        kv: &LocalKv,
        shared: &dyn Kv,
        touched: &BTreeSet<Vec<u8>>,
    ) -> Result<()> {
        let mut now = own::addresses_among(shared, &self.source.host, touched)?;
        let addresses = touched
            .iter()
            .filter(|key| keys::parse_address(key).is_some());
        let ops = addresses.map(|key| set(key, now.remove(key).as_deref()));
        write_in_parts(kv, &Vec::from_iter(ops))
    }

    fn write(&self, kv: &LocalKv, mut ops: Vec<Op>, revision: Revision) -> Result<()> {
        // A copy without a setting that names its store would have all commands refuse to work.
        if self.source.fabric.is_some() && !File::Membership.path(&self.state_dir).exists() {
            return Ok(());
        }
        let source = Source {
            revision,
            ..self.source.clone()
        };
        // Write the source last, since the update may take several transactions.
        ops.push(Op::put(SOURCE, encode(&source)?));
        write_in_parts(kv, &ops)
    }
}

impl Records {
    /// Ends the host's membership of a fabric, and removes the copy unless the settings name its store too.
    /// Writers of the copy take the same lock, so none makes it again.
    pub fn end_membership(&self) -> Result<()> {
        let directory = self.config.state_dir.join(DIRECTORY);
        let _lock = lock_copy(&self.config.state_dir)?;
        if self.config.remote.is_none() {
            remove_all(&directory)?;
        }
        Membership::remove(&self.config.state_dir)
    }
}

/// The copy in a state directory, with the members of its store and the host's name there.
pub(super) fn find(state_dir: &std::path::Path) -> Option<(LocalKv, Vec<String>, String)> {
    let directory = state_dir.join(DIRECTORY);
    let kv = directory
        .exists()
        .then(|| LocalKv::open_read_only(&directory))?;
    let source = source(&kv).ok()??;
    Some((kv, source.members, source.host))
}

/// The complete contents of a copy.
pub(super) struct Copied {
    pub pairs: Pairs,
    revision: Revision,
    pub position: Revision,
    has_offline_changes: bool,
}

impl Copied {
    /// The records of a journal at this position, with what only the copy knows: the networks and services
    /// as other hosts have changed them, and the changes of an earlier release, which keeps no journal.
    pub(super) fn over(mut self, mut journal: Pairs, position: Revision) -> Pairs {
        let (networks, services) = (keys::networks(), keys::of_services());
        if self.position >= position {
            // Another host may have taken or freed the address of a stopped container.
            let is_stopped = |key: &[u8], value: &[u8]| {
                decode::<AddressRecord>(key, value).is_ok_and(|held| held.is_of_stopped())
            };
            journal.retain(|key, value| self.pairs.contains_key(key) || !is_stopped(key, value));
        }
        // Changes that were made without the store are replayed afterwards.
        if self.revision < position || self.has_offline_changes {
            self.pairs
                .retain(|key, _| key.starts_with(&networks) || key.starts_with(&services));
        }
        if self.position >= position {
            let used = journal.keys().filter_map(|key| keys::parse_address(key));
            let used: BTreeSet<_> = used.map(|(name, _)| keys::network(&name)).collect();
            journal.retain(|key, _| !key.starts_with(&networks) || used.contains(key));
            journal.retain(|key, _| !key.starts_with(&services));
        }
        journal.extend(self.pairs);
        journal
    }

    /// The time of the store's last restore, and its revision, when the copy was refreshed.
    pub(super) fn moment(&self) -> (u64, Revision) {
        let restored_at = restored::time(self.pairs.get(&keys::restored()));
        (restored_at, self.revision)
    }

    /// Whether it has changes that the store has lost.
    pub(super) fn is_past(&self, store: &Entry) -> bool {
        self.position > store.position
            || self.revision > store.revision
            || self.moment().0 != store.restored_at()
    }
}

fn source(kv: &LocalKv) -> Result<Option<Source>> {
    let found = kv.get(SOURCE)?;
    Ok(found.and_then(|pair| serde_json::from_slice(&pair.value).ok()))
}

/// Whether the copy has changes to replay. An unreadable copy has none.
pub(super) fn has_offline_changes(kv: &LocalKv) -> bool {
    kv.prefix(PREVIOUS).is_ok_and(|notes| !notes.is_empty())
}

/// The changes, grouped by the record that they belong to.
fn changes(kv: &LocalKv) -> Result<BTreeMap<Vec<u8>, Vec<Changed>>> {
    let mut all: BTreeMap<_, Vec<Changed>> = BTreeMap::new();
    for pair in kv.prefix(PREVIOUS)? {
        let key = pair.key[PREVIOUS.len()..].to_vec();
        let before = pair.value.strip_prefix(b"=").map(<[u8]>::to_vec);
        let now = kv.get(&key)?.map(|pair| pair.value);
        let known = before.as_ref().or(now.as_ref());
        let whole = own::whole(&key, known.map_or(&[], Vec::as_slice));
        let changed = Changed { key, before, now };
        all.entry(whole).or_default().push(changed);
    }
    Ok(all)
}

/// The operations that note the addresses which an attachment has given up or passed on during the outage.
fn freed(registry: &Registry<'_>, changes: &[Changed]) -> Result<Vec<Op>> {
    let changed = changes.iter().filter(|it| it.before != it.now);
    let attachments = changes
        .iter()
        .filter(|it| keys::parse_attachment(&it.key).is_some());
    let mut before = attachments.filter_map(|it| found::read(&it.key, it.before.as_ref()?).ok());
    let notes = before
        .next()
        .map(|record| registry.notes_of(&record, changed.map(|it| &it.key)));
    notes.unwrap_or_else(|| Ok(Vec::new()))
}

/// Applies changes to the shared store atomically, with the `notes` that fit. Returns whether it has them now.
fn replay_together(shared: &dyn Kv, changes: &[Changed], notes: Vec<Op>) -> Result<bool> {
    let real = || changes.iter().filter(|change| change.before != change.now);
    if real().next().is_none() {
        return Ok(true);
    }
    // Docker never uses an endpoint's placeholder again, so it goes even if its health has changed in the store.
    let before = |it: &Changed| found::read(&it.key, it.before.as_ref()?).ok();
    let is_placeholder = |it| before(it).is_some_and(|it| it.awaits_engine());
    let compared = real().filter(|it| it.now.is_some() || !is_placeholder(*it));
    let txn = Txn::when(compared.map(Changed::is_unchanged_in_store));
    let ops = real().map(|change| set(&change.key, change.now.as_deref()));
    if shared
        .txn(&txn.then(ops.chain(notes.clone()).take(MAX_CHANGES)))?
        .succeeded
    {
        return Ok(true);
    }
    for note in notes {
        shared.txn(&Txn::all([note]))?;
    }
    let mut are_replayed = true;
    for change in real() {
        are_replayed &= is_replayed(shared, change)?;
    }
    Ok(are_replayed)
}

/// Whether the shared store already has a change, because a process died after replaying it. If
/// someone else changed the record, their change wins and only the other fields are merged: only
/// this host knows the link's namespace and boot.
fn is_replayed(shared: &dyn Kv, change: &Changed) -> Result<bool> {
    let theirs = shared.get(&change.key)?;
    if theirs.as_ref().map(|pair| &pair.value) == change.now.as_ref() {
        return Ok(true);
    }
    // An address has one holder: two records of it cannot be merged.
    if let Some(theirs) = theirs.filter(|_| keys::parse_address(&change.key).is_none())
        && let Some(both) = merged(change, &theirs.value)
    {
        let same = Compare::mod_revision(theirs.key.clone(), theirs.mod_revision);
        shared.txn(&Txn::when([same]).then([Op::put(theirs.key, both)]))?;
    }
    Ok(false)
}

/// Their record with the fields that only this host changed; none if it was created or deleted.
fn merged(change: &Changed, theirs: &[u8]) -> Option<Vec<u8>> {
    let read = |text: &[u8]| serde_json::from_slice::<Map<String, Value>>(text).ok();
    let (before, now) = (read(change.before.as_ref()?)?, read(change.now.as_ref()?)?);
    let mut both = read(theirs)?;
    for name in before.keys().chain(now.keys()) {
        let (old, new) = (before.get(name), now.get(name));
        if old != new && both.get(name) == old {
            match new {
                Some(new) => both.insert(name.clone(), new.clone()),
                None => both.remove(name),
            };
        }
    }
    serde_json::to_vec(&both).ok()
}

/// The operations that turn the copy's records into the wanted ones.
fn difference(there: Vec<KeyValue>, mut wanted: Pairs) -> Vec<Op> {
    let mut ops = Vec::new();
    for pair in there {
        match wanted.remove(&pair.key) {
            Some(value) if value == pair.value => {}
            Some(value) => ops.push(Op::put(pair.key, value)),
            None => ops.push(Op::delete(pair.key)),
        }
    }
    ops.extend(wanted.into_iter().map(|(key, value)| Op::put(key, value)));
    ops
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy_in(state_dir: &std::path::Path, in_fabric: bool) -> HostCopy {
        let source = Source {
            members: vec!["http://a:1".into()],
            prefix: String::new(),
            host: "h".into(),
            revision: 0,
            position: 0,
            fabric: in_fabric.then_some(Hex32([0; 32])),
        };
        HostCopy {
            state_dir: state_dir.into(),
            directory: state_dir.join(DIRECTORY),
            source,
            given_back: None,
        }
    }

    #[test]
    fn the_deletion_of_another_process_is_found_by_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let shared = LocalKv::open(&directory.path().join("shared")).unwrap();
        let (copy, none) = (copy_in(directory.path(), false), BTreeSet::new());
        let [kept, gone] = ["kept", "gone"].map(|it| keys::network(&it.parse().unwrap()));
        let puts = [&kept, &gone].map(|key| Op::put(key.clone(), "{}"));
        shared.txn(&Txn::all(puts)).unwrap();
        copy.refresh(&shared, &none).unwrap();
        shared.txn(&Txn::all([Op::delete(gone.clone())])).unwrap();
        let missed = copy.update(&shared, &none).unwrap().unwrap();
        assert_eq!(missed, [gone].into());
        assert_eq!(copy.update(&shared, &missed).unwrap(), Some(none));
        assert!(copy.read_all().unwrap().pairs.keys().eq([&kept]));
    }

    #[test]
    fn a_process_of_a_fabric_that_the_host_has_left_makes_no_copy() {
        let directory = tempfile::tempdir().unwrap();
        let (state_dir, shared) = (directory.path(), directory.path().join("shared"));
        let shared = LocalKv::open(&shared).unwrap();
        for in_fabric in [true, false] {
            let copy = copy_in(state_dir, in_fabric);
            copy.renew(&shared, &BTreeSet::new()).unwrap();
            assert_eq!(find(state_dir).is_none(), in_fabric);
        }
    }

    #[test]
    fn a_placeholder_goes_even_if_the_store_has_changed_it() {
        let directory = tempfile::tempdir().unwrap();
        let shared = LocalKv::open(directory.path()).unwrap();
        for sandbox in [Some("/proc/7/ns/net"), None] {
            let record = serde_json::json!({
                "version": 1, "host": "h", "target": "web", "ifname": "eth0", "boot_id": "now", "kind": "bridge",
                "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
                "addresses": [], "sandbox": sandbox, "engine_network": {"name": "Docker network lan", "container": "4f"},
            });
            let (before, now) = (Some(record.to_string().into_bytes()), None);
            let key = keys::attachment(&serde_json::from_value(record).unwrap());
            shared
                .txn(&Txn::all([Op::put(key.clone(), "changed")]))
                .unwrap();
            let changes = [Changed { key, before, now }];
            replay_together(&shared, &changes, Vec::new()).unwrap();
            assert_eq!(
                shared.get(&changes[0].key).unwrap().is_some(),
                sandbox.is_some()
            );
        }
    }

    fn both(before: &str, now: &str, theirs: &str) -> Option<String> {
        let changed = Changed {
            key: Vec::new(),
            before: Some(before.into()),
            now: Some(now.into()),
        };
        let both = merged(&changed, theirs.as_bytes())?;
        Some(String::from_utf8(both).unwrap())
    }

    #[test]
    fn what_somebody_else_changed_stays() {
        let before = r#"{"boot":"a","mtu":1500,"saved":1}"#;
        let now = r#"{"boot":"b","mtu":1300,"new":true}"#;
        let theirs = r#"{"boot":"a","mtu":1400,"saved":1}"#;
        let want = r#"{"boot":"b","mtu":1400,"new":true}"#;
        assert_eq!(both(before, now, theirs).as_deref(), Some(want));
        assert_eq!(both(before, now, "x"), None);
    }
}
