//! Takes the host's records along when `netpipe setup --kv` switches it to another store.
//!
//! The records are written before the settings, so a crash leaves the host on a store that has all
//! of them. The former store keeps its copies, so that its hosts reuse no address; they are deleted
//! if the host returns. Here, `ctx` is the context for the new store, and `former` that for the old.

use std::collections::BTreeSet;

use crate::record_transfer::departure::{Absence, Departure, FormerStoresFile, HostInStore};
use crate::record_transfer::import::{ImportUndoLog, import_records, read_destination_records};
use crate::record_transfer::late_changes::{RecordChangesDuringStoreMove, read_store_revision};
use crate::record_transfer::leftovers::{
    EvidenceOfLeavingStoreEarlier, HostIndependentRecords, Leftovers, put_departure_marker,
    read_host_records,
};
use crate::record_transfer::merge::{is_transferable_key, plan_merge};
use crate::record_transfer::select::retain_records_of_leaving_host;
use netpipe_base::{Error, ErrorKind, Result, ShellCommand};
use netpipe_context::settings_file::{KvServeSettings, SettingsFile};
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode};
use netpipe_exec::fault_injection;
use netpipe_registry::host_claim::{HostNameClaimant, StoredHostRegistration};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::{host, host_republish, keys};
use netpipe_spec::{NetworkName, escape_and_truncate, join_with_commas};
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_store::{KeyValue, Kv, LocalKv, Revision};
use netpipe_sys::boot;

const NEW_STORE_LABEL: &str = "the new store";

/// A checked plan for moving the host's records from its former store to the new one.
pub(super) struct StoreMove {
    former: Context,
    /// The records that the host takes from the former store.
    taken_records: KeyValueMap,
    /// Those of them that are written to the new store, because nobody has deleted them there.
    moving_records: KeyValueMap,
    /// The keys of all networks, addresses and services in the former store.
    former_keys: BTreeSet<Vec<u8>>,
    earlier_departure: Option<EvidenceOfLeavingStoreEarlier>,
    /// What the new store still has from an earlier visit of the host.
    leftovers: Leftovers,
    /// Whether the new store has records of this host that are not known to be outdated.
    has_valid_records: bool,
}

impl StoreMove {
    /// Plans the move and checks that the new store can take the records, without changing
    /// anything.
    ///
    /// `member` has the member's settings from the command line. The result is `None`, meaning no
    /// move, in these cases:
    /// - The new store does not answer, but there is nothing to move, or it is this host's own
    ///   member, which will have the records without a copy.
    /// - The new store is the former one at another address.
    /// - The host has no records, and neither store has outdated ones.
    pub fn plan(
        ctx: &Context,
        former: Context,
        file: &SettingsFile,
        member: Option<&KvServeSettings>,
    ) -> Result<Option<Self>> {
        let taken_records = read_records_to_move(&former).map_err(unreadable_store_error)?;

        let new_store = match NewStore::open(ctx, &former.host) {
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                if taken_records.is_empty()
                    || local_kv_server_will_have_records(&former, file, member)
                {
                    return Ok(None);
                }
                return Err(unreachable_store_error(error, member));
            }
            result => result?,
        };
        let kv = new_store.kv;
        let knows_host = new_store.knows_host(&former.host)?;
        // Two shared stores count as one if both have the same last write of this host. If that
        // store was restored from a backup, the host's journal supplies the missing records.
        let are_both_shared = ctx.records.is_shared() && former.records.is_shared();
        let seems_same_store =
            are_both_shared && knows_host && new_store.has_same_last_write(&former)?;

        let may_have_other_urls = knows_host && !seems_same_store;
        let departure = EvidenceOfLeavingStoreEarlier::find(
            ctx,
            &build_host_and_store_identity(ctx),
            kv,
            may_have_other_urls,
        )?;
        let is_offline = former.records.is_offline();
        let needs_move = match &departure {
            Some(departure) => departure.marker.is_some() || !seems_same_store || is_offline,
            // A store that is down still has the records that were deleted during its outage.
            None => !seems_same_store && (!taken_records.is_empty() || is_offline),
        };
        if !needs_move {
            return Ok(None);
        }

        let mut store_move = Self {
            has_valid_records: departure.is_none() && !read_host_records(kv, &ctx.host)?.is_empty(),
            former_keys: HostIndependentRecords::read(former.records.kv()?)?.into_keys(),
            moving_records: taken_records.clone(),
            taken_records,
            leftovers: Leftovers::default(),
            earlier_departure: None,
            former,
        };
        if let Some(departure) = departure {
            store_move.plan_return_to_previously_left_store(kv, departure)?;
        }
        store_move
            .check_no_conflicts(ctx, kv)
            .map_err(|error| error.with_hint("nothing was changed"))?;
        store_move.warn_of_unmoved_records(ctx)?;
        store_move.leftovers.print_warnings(ctx, &store_move.taken_records);

        // Discard the warning that the new store lacks the host's changes: the move fixes that.
        ctx.records.take_warnings();
        Ok(Some(store_move))
    }

    fn plan_return_to_previously_left_store(
        &mut self,
        kv: &dyn Kv,
        departure: EvidenceOfLeavingStoreEarlier,
    ) -> Result<()> {
        let mut updated = departure.clone();
        updated.update_absences(|key, earlier| self.find_absence(key, earlier));
        self.leftovers =
            updated.compare_store_with_returning_host_records(kv, &self.taken_records)?;

        let deleted = &self.leftovers.deleted_in_store;
        self.moving_records.retain(|key, _| !deleted.contains(key));
        self.earlier_departure = Some(departure);
        Ok(())
    }

    /// Returns why the host does not bring `key`, which it took from some store earlier.
    fn find_absence(&self, key: &[u8], earlier: Option<Absence>) -> Option<Absence> {
        if self.moving_records.contains_key(key) {
            return None;
        }
        if self.taken_records.contains_key(key) {
            return Some(Absence::Deleted);
        }

        // The local copy lacks the reservations.
        let is_unreadable =
            self.former.records.is_offline() && keys::parse_network_and_ip(key).is_some();
        if self.former_keys.contains(key) || is_unreadable {
            earlier.or(Some(Absence::LeftBehind))
        } else {
            earlier.or(Some(Absence::Deleted))
        }
    }

    /// Fails if the host's name or records do not fit into the new store, `kv`.
    fn check_no_conflicts(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        self.reject_changed_host_name(ctx)?;
        reject_host_name_of_other_machine(ctx, kv)?;

        // Plan the merge without writing anything, against the store as it will be once the host's
        // stale records are deleted.
        let mut stored = KeyValueMap::new();
        if ctx.records.store_exists() {
            stored = read_destination_records(kv, &self.moving_records)?;
        }
        for pair in &self.leftovers.outdated {
            stored.remove(&pair.key);
        }
        plan_merge(&ctx.host, &self.moving_records, &stored, NEW_STORE_LABEL).map(drop)
    }

    /// Fails if the former store has this host's records under another name than the new one.
    fn reject_changed_host_name(&self, ctx: &Context) -> Result<()> {
        let mut former_names = host::list_host_names(self.former.records.kv()?)?;
        // Every name in an embedded store is this host's, but a shared store has other hosts too.
        if self.former.records.is_shared() {
            former_names.retain(|name| *name == self.former.host);
        }

        if !former_names.contains(&ctx.host)
            && let Some(name) = former_names.first()
        {
            return Err(Error::conflict(format!(
                "this host's records have the name `{}`, not `{}`",
                escape_and_truncate(name),
                ctx.host
            ))
            .with_hint(format!(
                "pass {}",
                ShellCommand::default().option("--host-name", Some(&name))
            )));
        }
        Ok(())
    }

    /// Warns about what stays behind: reservations that cannot be read during an outage, and
    /// networks that this host does not use.
    fn warn_of_unmoved_records(&self, ctx: &Context) -> Result<()> {
        if self.former.records.is_offline() {
            ctx.warn(
                "the former store does not respond, and its local copy lacks the addresses of \
                 `ip reserve`: reserve them again"
                    .into(),
            );
        }

        let mut unmoved_networks = Vec::new();
        for (name, _) in self.former.registry()?.list_networks_with_decode_errors()? {
            let key = keys::network_key(&name);
            if !self.taken_records.contains_key(&key) && ctx.records.kv()?.get(&key)?.is_none() {
                unmoved_networks.push(name);
            }
        }
        if !unmoved_networks.is_empty() {
            ctx.warn(format!(
                "networks in which this host has no address stay with the other hosts of the \
                 former store: {}",
                join_with_commas(&unmoved_networks)
            ));
        }
        Ok(())
    }

    /// Counts the records to move, leaving out the entries of indexes.
    pub fn count_records_to_move(&self) -> usize {
        self.moving_records.keys().filter(|key| !keys::is_index_key(key)).count()
    }

    /// Changes a list of the new store's networks into the list that the store will have after the
    /// move.
    pub fn predict_network_names_after_move(&self, networks: &mut Vec<NetworkName>) {
        // The stale networks will be deleted, and those that the host brings along will be added.
        networks.retain(|name| {
            let mut outdated = self.leftovers.outdated.iter();
            outdated.all(|pair| pair.key != keys::network_key(name))
        });
        networks.extend(self.moving_records.keys().filter_map(|key| keys::parse_network_name(key)));
        networks.sort();
        networks.dedup();
    }

    /// Writes the records to the new store, then calls `switch_settings`. On failure, removes the
    /// records again.
    pub fn run<T>(&self, ctx: &Context, switch_settings: impl FnOnce() -> Result<T>) -> Result<T> {
        let kv = &*open_store_bypassing_journal(ctx)?;
        let mut earlier_departures = FormerStoresFile::read(&ctx.state_dir)?;
        if let Some(departure) = &self.earlier_departure {
            departure.remember_whether_store_is_intact(&mut earlier_departures);
        }
        let mut undo_log = ImportUndoLog::default();
        let result = self
            .save_both_stores_as_possibly_outdated(ctx, kv, earlier_departures.clone())
            .and_then(|()| self.write_records(ctx, kv, &mut undo_log))
            .map_err(|error| error.with_hint("the host keeps its former store"))
            .and_then(|revision| Ok((switch_settings()?, revision)));
        let (switch_outcome, import_revision) = result
            .map_err(|error| self.undo_after_error(kv, &undo_log, &earlier_departures, error))?;

        // The host uses the new store by now, so a failure to tidy up the former one is just a
        // warning.
        if let Err(error) = self.leave_former_store(ctx, kv, import_revision) {
            ctx.warn(format!(
                "the last changes in the former store may be missing: {error}; see \
                         `netpipe check`"
            ));
        }
        Ok(switch_outcome)
    }

    /// Saves that the host's records in either store may be outdated. After a kill, the host may be
    /// on either one, and go on deleting records there.
    fn save_both_stores_as_possibly_outdated(
        &self,
        ctx: &Context,
        kv: &dyn Kv,
        mut departures: FormerStoresFile,
    ) -> Result<()> {
        if !self.has_valid_records {
            let mut stored = read_destination_records(kv, &self.moving_records)?;
            for pair in &self.leftovers.outdated {
                stored.remove(&pair.key);
            }
            let mut new_records = self.moving_records.clone();
            new_records.retain(|key, _| !stored.contains_key(key));
            departures.remember_records_of_unfinished_import(
                &build_host_and_store_identity(ctx),
                &new_records,
            );
        }
        departures.insert(self.build_note_of_leaving_former_store()?);
        departures.write()
    }

    fn build_note_of_leaving_former_store(&self) -> Result<Departure> {
        let mut departure =
            Departure::new(build_host_and_store_identity(&self.former), &self.taken_records);
        let records = &self.former.records;
        departure
            .remember_hashes_of_records(&records.read_pre_outage_values(&keys::root_prefix())?);
        departure.last_write = records.read_last_write_revision()?;
        Ok(departure)
    }

    /// Reverts the writes in `log`. Returns `error`, with a hint if that fails too.
    fn undo_after_error(
        &self,
        kv: &dyn Kv,
        log: &ImportUndoLog,
        earlier_departures: &FormerStoresFile,
        error: Error,
    ) -> Error {
        // Discard the local copy too: an agent that started meanwhile may have made a copy of the
        // new store.
        let undo_result = log
            .undo(kv)
            .and_then(|()| earlier_departures.write())
            .and_then(|()| discard_journal_and_local_copy(&self.former));
        match undo_result {
            Ok(()) => error,
            Err(undo_error) => error.with_hint(format!(
                "the new store keeps some of this host's records: {undo_error}"
            )),
        }
    }

    /// Deletes the host's stale records from the new store `kv`, and imports the current ones.
    /// Every write is noted in `log`, so that it can be undone. Returns the store's revision.
    fn write_records(
        &self,
        ctx: &Context,
        kv: &dyn Kv,
        log: &mut ImportUndoLog,
    ) -> Result<Revision> {
        self.leftovers.delete_outdated(kv, log)?;
        import_records(kv, &ctx.host, &self.moving_records, NEW_STORE_LABEL, log)?;
        let import_revision = read_store_revision(kv)?;
        fault_injection::inject_if_due("the import")?;
        // After the switch, the local copy may already be the new store's.
        if self.former.records.is_offline() {
            self.import_late_changes(kv, import_revision, log)?;
        }
        ctx.interrupt.fail_if_interrupted()?;

        ctx.records.truncate_journal();
        Ok(import_revision)
    }

    /// Repeats in `kv` what has changed in the former store during the move, and returns the
    /// host's records there.
    fn import_late_changes(
        &self,
        kv: &dyn Kv,
        import_revision: Revision,
        log: &mut ImportUndoLog,
    ) -> Result<KeyValueMap> {
        let records = read_records_to_move(&self.former)?;
        if records != self.taken_records {
            let changes = RecordChangesDuringStoreMove {
                host: &self.former.host,
                before: &self.taken_records,
                after: &records,
                still_stored: &HostIndependentRecords::read(self.former.records.kv()?)?.into_keys(),
                import_revision,
            };
            changes.apply(kv, log)?;
        }
        Ok(records)
    }

    /// Notes in the host's other `departures` why it lacks records in its new store, `kv`.
    fn remember_why_new_store_lacks_records(
        &self,
        kv: &dyn Kv,
        departures: &mut FormerStoresFile,
    ) -> Result<()> {
        let new_keys = HostIndependentRecords::read(kv)?.into_keys();
        for departure in departures.departures_mut() {
            departure.update_absences(|key, earlier| {
                let absence = self.find_absence(key, earlier);
                // The host has such a record again, and may delete it in the new store.
                absence.filter(|absence| *absence == Absence::Deleted || !new_keys.contains(key))
            });
        }
        Ok(())
    }

    /// Imports the changes made during the move, marks the host as moved in the former store, and
    /// discards the journal.
    fn leave_former_store(
        &self,
        ctx: &Context,
        kv: &dyn Kv,
        import_revision: Revision,
    ) -> Result<()> {
        // Skip the former embedded store if a `kv serve` server has just started and taken it over.
        let is_taken_over = !self.former.records.is_shared()
            && is_embedded_store_taken_over_by_server(&ctx.state_dir);
        let mut departures = FormerStoresFile::read(&ctx.state_dir)?;
        departures.remove(&build_host_and_store_identity(ctx));
        if is_taken_over {
            departures.remove(&build_host_and_store_identity(&self.former));
        }
        departures.write()?;
        self.remember_why_new_store_lacks_records(kv, &mut departures)?;
        departures.write()?;

        if !is_taken_over && !self.former.records.is_offline() {
            let mut undo_log = ImportUndoLog::default();
            let late_records = self.import_late_changes(kv, import_revision, &mut undo_log)?;

            let marker_revision =
                put_departure_marker(&self.former, &*open_store_bypassing_journal(&self.former)?)?;
            let mut departure = self.build_note_of_leaving_former_store()?;
            departure.remember_hashes_of_records(&late_records);
            departure.is_marked = true;
            departure.marker_revision = Some(marker_revision);
            departures.insert(departure);
            departures.write()?;
        }
        discard_journal_and_local_copy(ctx)
    }
}

/// Returns a context for the store in the saved settings, if that store exists and differs from the
/// store of `ctx`. Returns `None` in a fabric, or if the state directory changes.
pub(super) fn open_former_store(
    ctx: &Context,
    options: &HostGlobalOptions,
    file: &SettingsFile,
) -> Result<Option<Context>> {
    // Another state directory counts as a separate installation, and a host in a fabric moves its
    // records when it joins or leaves.
    let changes_state_dir = file.text.is_some()
        && options.state_dir_or_default() != file.options.state_dir_or_default();
    if ctx.membership.is_some() || changes_state_dir {
        return Ok(None);
    }

    // Rebuild the options as they were, with the saved store and host name.
    let saved_options = HostGlobalOptions {
        remote: file.options.remote.clone(),
        host_name: file.options.host_name.clone().or(options.host_name.clone()),
        ..options.clone()
    };
    let former = match saved_options
        .to_settings_with_fabric()
        .and_then(|settings| settings.build_context(StoreAccessMode::Report, ctx.interrupt.clone()))
    {
        Ok(former) => former,
        // New credentials for the same store may be the very cure.
        Err(_) if options.remote.is_same_store(&saved_options.remote) => return Ok(None),
        Err(error) => return Err(unreadable_store_error(error)),
    };

    Ok((!uses_same_store(&former, ctx) && former.records.store_exists()).then_some(former))
}

fn build_host_and_store_identity(ctx: &Context) -> HostInStore {
    HostInStore::new(&ctx.host, ctx.records.shared_store_config())
}

fn uses_same_store(former: &Context, ctx: &Context) -> bool {
    let Some(new_store_config) = ctx.records.shared_store_config() else {
        return former.records.shared_store_config().is_none();
    };
    if let Some(former_store_config) = former.records.shared_store_config() {
        return former_store_config.is_same_store(new_store_config);
    }

    // The settings name a shared store for the first time. The host may have been using it through
    // `--kv`. It then has a local copy of that store, and netpipe refuses the embedded store.
    ctx.records.open_local_copy().is_some()
        && former.records.check_embedded_store_allowed().is_err()
}

/// An empty new store would hand out the addresses of running containers again.
fn unreadable_store_error(error: Error) -> Error {
    error.with_prefix("cannot move this host's records out of the former store").with_hint(
        "nothing was changed: to switch without them, edit `kv` in netpipe's settings file",
    )
}

fn unreachable_store_error(error: Error, member: Option<&KvServeSettings>) -> Error {
    let error = error
        .with_prefix("cannot move this host's records into the new store")
        .with_hint("nothing was changed: start that store first");
    if member.is_some() {
        return error.with_hint(
            "to start only this host's member, repeat the command without the --kv options",
        );
    }
    error
}

struct NewStore<'a> {
    kv: &'a dyn Kv,
    /// The key that marks the host's last write there, if it has ever written there.
    last_write: Option<KeyValue>,
}

impl<'a> NewStore<'a> {
    /// Opens the store of `ctx`. Fails if only its local copy is available.
    fn open(ctx: &'a Context, host: &str) -> Result<Self> {
        let kv = ctx.records.kv()?;
        if let Some(error) = ctx.records.outage_error() {
            return Err(error);
        }
        let last_write = kv.get(&keys::host_last_write_key(host))?;
        Ok(Self { kv, last_write })
    }

    /// Returns whether `host` has used this store. The key that marks its last write is no proof,
    /// because a failed move leaves that key too. So if the machine has a machine ID, the ID must
    /// be registered as well.
    fn knows_host(&self, host: &str) -> Result<bool> {
        if self.last_write.is_none() {
            return Ok(false);
        }
        if boot::hashed_machine_id().is_none() {
            return Ok(true);
        }
        Ok(self.kv.get(&keys::host_machine_id_key(host))?.is_some())
    }

    /// Returns whether the host's last write here is also its last write to the former store. That is
    /// assumed if the former store is offline.
    fn has_same_last_write(&self, former: &Context) -> Result<bool> {
        if former.records.is_offline() {
            return Ok(true);
        }
        let key = keys::host_last_write_key(&former.host);
        Ok(former.records.kv()?.get(&key)? == self.last_write)
    }
}

/// Fails if the new store, `kv`, is shared and another machine has claimed this host's name there.
fn reject_host_name_of_other_machine(ctx: &Context, kv: &dyn Kv) -> Result<()> {
    let Some(remote) = ctx.records.shared_store_config() else {
        return Ok(());
    };
    // `can_use_name_without_new_claim` fails if another machine has registered the name. Its boolean result is
    // ignored, because a name that nobody has registered is acceptable too.
    StoredHostRegistration::read(kv, &ctx.host)?.can_use_name_without_new_claim(
        &HostNameClaimant {
            host: &ctx.host,
            machine: boot::hashed_machine_id(),
            boot: ctx.boot_id()?,
            prefix: &remote.prefix,
        },
    )?;
    Ok(())
}

/// Empties the journal, and deletes the local copy of the store unless the store is shared. A
/// shared store replaces another store's local copy by itself.
fn discard_journal_and_local_copy(ctx: &Context) -> Result<()> {
    ctx.records.truncate_journal();
    if !ctx.records.is_shared() {
        ctx.records.delete_local_copy()?;
    }
    Ok(())
}

/// Returns whether the host's records will reach its own `kv serve` server, the *member*, without
/// being copied.
///
/// If the former store is shared, the host must already have a member. If the former store is
/// embedded, the member must have no `data-dir` of its own. Such a member either takes over the
/// embedded store or refuses to start.
fn local_kv_server_will_have_records(
    former: &Context,
    file: &SettingsFile,
    member: Option<&KvServeSettings>,
) -> bool {
    if former.records.is_shared() {
        return file.member.is_some() || is_embedded_store_taken_over_by_server(&former.state_dir);
    }
    member.or(file.member.as_ref()).is_some_and(|member| !member.contains_key("data-dir"))
}

/// Opens a store without the journal and the local copy, which belong to the store named in the
/// settings.
fn open_store_bypassing_journal(ctx: &Context) -> Result<Box<dyn Kv>> {
    match ctx.records.shared_store_config() {
        Some(remote) => remote.connect(&ctx.host, None),
        None => Ok(Box::new(LocalKv::open(&ctx.state_dir)?)),
    }
}

fn read_records_to_move(former: &Context) -> Result<KeyValueMap> {
    let kv = former.records.kv()?;
    // `None` asks for all address records, so that the host's reservations are included.
    let mut records = host_republish::read_records_to_republish(kv, &former.host, None)?;
    // An embedded store has no other hosts, so everything transferable moves.
    if !former.records.is_shared() {
        records.retain(|key, _| is_transferable_key(&former.host, key));
        return Ok(records);
    }

    // The last host to leave a shared store also takes the networks that no host uses. This host is
    // the last if every other one has a marker that it has moved away.
    let mut is_last = true;
    for name in host::list_host_names(kv)? {
        if name == former.host {
            continue;
        }
        let moved_marker = kv.get(&keys::host_moved_to_other_store_key(&name))?;
        if moved_marker.is_none() {
            is_last = false;
        }
    }
    retain_records_of_leaving_host(&mut records, &former.host, is_last, &BTreeSet::new())?;
    Ok(records)
}
