//! Brings the host's records along when `setup` names another store.
//!
//! The records are written before the settings, so a crash leaves the host on a store that has them all. The former
//! store keeps them, because its other hosts must not give out addresses that are still in use.

use std::collections::BTreeSet;

use crate::transfer::import::{ImportLog, import_records, read_counterparts};
use crate::transfer::merge::{is_imported, merge};
use crate::transfer::select::keep_own_records;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::settings_file::{MemberSettings, SettingsFile};
use netpipe_context::{Context, HostOptions, Purpose};
use netpipe_exec::fault;
use netpipe_registry::entry::{Claimant, Entry};
use netpipe_registry::own::Pairs;
use netpipe_registry::record::{AddressRecord, decode};
use netpipe_registry::{host, keys, restore};
use netpipe_spec::{NetworkName, listed, shown};
use netpipe_store::local::taken::was_taken;
use netpipe_store::{KeyValue, Kv, LocalKv, Op, Txn};
use netpipe_sys::boot;

const NEW_STORE: &str = "the new store";

pub(super) struct StoreMove {
    former: Context,
    records: Pairs,
    /// What the host left in the new store when it moved out of it earlier.
    outdated: Vec<KeyValue>,
}

/// The host with the store of its saved settings, if `ctx` has another one.
pub(super) fn open_former_store(
    ctx: &Context,
    options: &HostOptions,
    file: &SettingsFile,
) -> Option<Context> {
    // Another state directory is another registry, and a fabric moves its records itself.
    if ctx.membership.is_some()
        || file.text.is_some() && options.directory() != file.options.directory()
    {
        return None;
    }
    let saved = HostOptions {
        remote: file.options.remote.clone(),
        host_name: file.options.host_name.clone().or(options.host_name.clone()),
        ..options.clone()
    };
    let former = match saved
        .checked()
        .and_then(|settings| settings.context(Purpose::Report, ctx.interrupt.clone()))
    {
        Ok(former) => former,
        Err(error) => {
            if !options.remote.is_same(&saved.remote) {
                warn_of_unreadable(ctx, &error);
            }
            return None;
        }
    };

    let is_same = match (former.records.remote(), ctx.records.remote()) {
        (Some(old), Some(new)) => old.is_same(new),
        // Commands with --kv have used the store before the settings named it.
        (None, Some(_)) => {
            ctx.records.copy().is_some() && former.records.refuse_second_registry().is_err()
        }
        (old, None) => old.is_none(),
    };
    (!is_same && former.records.exist()).then_some(former)
}

fn warn_of_unreadable(ctx: &Context, error: &Error) {
    ctx.warn(format!(
        "no records come along, because the former store cannot be read: {error}"
    ));
}

fn refuse_unreachable_store(error: Error, member: Option<&MemberSettings>) -> Error {
    let error = error
        .while_doing("cannot bring this host's records into the new store")
        .hint("nothing was changed: start that store first");
    if member.is_some() {
        return error
            .hint("to start only this host's member, repeat the command without the --kv options");
    }
    error
}

impl StoreMove {
    /// Checks that the new store can take the records, and changes nothing. None if there is nothing to move.
    pub fn prepare(
        ctx: &Context,
        former: Context,
        file: &SettingsFile,
        member: Option<&MemberSettings>,
    ) -> Result<Option<Self>> {
        if let Err(error) = former.records.kv() {
            warn_of_unreadable(ctx, &error);
            return Ok(None);
        }
        let records = read_records(&former)?;

        let opened = ctx
            .records
            .kv()
            .and_then(|kv| ctx.records.outage().map_or(Ok(kv), Err));
        let (kv, position) =
            match opened.and_then(|kv| Ok((kv, kv.get(&keys::mark(&former.host))?))) {
                Err(error) if error.kind() == Kind::Unreachable => {
                    if records.is_empty() || is_kept_by_member(&former, file, member) {
                        return Ok(None);
                    }
                    return Err(refuse_unreachable_store(error, member));
                }
                opened => opened?,
            };
        let outdated = find_outdated(ctx, kv)?;

        // A move that failed leaves a position too, but does not register the machine.
        let knows_host = position.is_some()
            && (boot::machine().is_none() || kv.get(&keys::host(&former.host))?.is_some());
        // The store may only have another address. If it is from a backup, the journal gives it what it lacks.
        let is_same_store = outdated.is_empty()
            && ctx.records.is_shared()
            && former.records.is_shared()
            && knows_host
            && (former.records.is_offline()
                || former.records.kv()?.get(&keys::mark(&former.host))? == position);
        if is_same_store || records.is_empty() && outdated.is_empty() {
            return Ok(None);
        }

        let planned = Self {
            former,
            records,
            outdated,
        };
        planned
            .refuse_conflicts(ctx, kv)
            .map_err(|error| error.hint("nothing was changed"))?;
        planned.warn_of_leftovers(ctx)?;
        planned.warn_of_returning_records(ctx, kv)?;
        // The new store was just found to lack the host's changes, which the move mends.
        ctx.records.warnings();
        Ok(Some(planned))
    }

    fn refuse_conflicts(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        let mut names = host::names(self.former.records.kv()?)?;
        names.retain(|name| *name == self.former.host || !self.former.records.is_shared());
        if let Some(name) = names.first().filter(|_| !names.contains(&ctx.host)) {
            let name = shown(name);
            return Err(Error::conflict(format!(
                "this host's records have the name `{name}`, not `{}`",
                ctx.host
            ))
            .hint(format!("pass --host-name {name}")));
        }

        if let Some(remote) = ctx.records.remote() {
            // This fails if another machine has the name.
            Entry::read(kv, &ctx.host)?.is_of(&Claimant {
                host: &ctx.host,
                machine: boot::machine(),
                boot: ctx.boot_id()?,
                prefix: &remote.prefix,
            })?;
        }

        let mut stored = Pairs::new();
        if ctx.records.exist() {
            stored = read_counterparts(kv, &self.records)?;
        }
        for pair in &self.outdated {
            stored.remove(&pair.key);
        }
        merge(&ctx.host, &self.records, &stored, NEW_STORE).map(drop)
    }

    fn warn_of_leftovers(&self, ctx: &Context) -> Result<()> {
        if self.former.records.is_offline() {
            ctx.warn("the former store does not answer, and its local copy lacks the addresses of `ip reserve`: reserve them again".into());
        }

        let mut left = Vec::new();
        for (name, _) in self.former.registry()?.each_network()? {
            let key = keys::network(&name);
            if !self.records.contains_key(&key) && ctx.records.kv()?.get(&key)?.is_none() {
                left.push(name);
            }
        }
        if !left.is_empty() {
            ctx.warn(format!("networks in which this host has no address stay with the other hosts of the former store: {}", listed(&left)));
        }
        Ok(())
    }

    /// Networks and reservations of a shared store belong to all of its users, so a host that returns finds those
    /// again that it has deleted meanwhile.
    fn warn_of_returning_records(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        let Some(departure) = self.outdated.last().filter(|_| ctx.records.is_shared()) else {
            return Ok(());
        };
        let mut pairs = kv.prefix(&keys::networks())?;
        pairs.extend(kv.prefix(&keys::all_addresses())?);
        pairs.retain(|pair| {
            pair.create_revision < departure.mod_revision && !self.records.contains_key(&pair.key)
        });

        let returning = Vec::from_iter(pairs.iter().filter_map(describe_shared_record));
        if !returning.is_empty() {
            ctx.warn(format!(
                "the new store still has these from before this host left it: {}; remove unwanted \
                 ones with `netpipe network del` and `netpipe ip release`",
                listed(&returning)
            ));
        }
        Ok(())
    }

    pub fn count_records(&self) -> usize {
        self.records
            .keys()
            .filter(|key| !keys::is_index(key))
            .count()
    }

    /// Turns the new store's networks into those that it has after the move.
    pub fn update_networks(&self, networks: &mut Vec<NetworkName>) {
        networks.retain(|name| {
            self.outdated
                .iter()
                .all(|pair| pair.key != keys::network(name))
        });
        networks.extend(
            self.records
                .keys()
                .filter_map(|key| keys::parse_network(key)),
        );
        networks.sort();
        networks.dedup();
    }

    /// Writes the records, and then lets `switch` change the settings. A failure takes the records out again.
    pub fn run<T>(&self, ctx: &Context, switch: impl FnOnce() -> Result<T>) -> Result<T> {
        let kv = &*open_for_writing(ctx)?;
        let mut log = ImportLog::default();
        let written = self.write_records(ctx, kv, &mut log);

        let error = match written
            .map_err(|error| error.hint("the host keeps its former store"))
            .and_then(|()| switch())
        {
            Ok(switched) => {
                if let Err(error) = self.leave_former_store(ctx, kv) {
                    ctx.warn(format!("the last changes in the former store may be missing: {error}; see `netpipe check`"));
                }
                return Ok(switched);
            }
            Err(error) => error,
        };

        // An agent that was started meanwhile may have made a copy of the new store.
        let undone = log
            .undo(kv)
            .and_then(|()| discard_traces_of_other_store(&self.former));
        Err(match undone {
            Ok(()) => error,
            Err(why) => error.hint(format!(
                "the new store keeps some of this host's records: {why}"
            )),
        })
    }

    fn write_records(&self, ctx: &Context, kv: &dyn Kv, log: &mut ImportLog) -> Result<()> {
        for pair in &self.outdated {
            log.delete_key(kv, pair)?;
        }
        import_records(kv, &ctx.host, &self.records, NEW_STORE, log)?;
        fault::point("the import")?;
        ctx.interrupt.check()?;

        ctx.records.discard_journal();
        Ok(())
    }

    fn leave_former_store(&self, ctx: &Context, kv: &dyn Kv) -> Result<()> {
        // A member that has just started may have taken the embedded store over.
        let is_taken = !self.former.records.is_shared() && was_taken(&ctx.state_dir);
        if !is_taken && !self.former.records.is_offline() {
            // A container may have started during the move. Its network gives it the tenant's new number.
            let mut late = read_records(&self.former)?;
            if late != self.records {
                late.retain(|key, value| {
                    keys::parse_network(key).is_some() || self.records.get(key) != Some(value)
                });
                import_records(kv, &ctx.host, &late, NEW_STORE, &mut ImportLog::default())?;
            }

            let moved = Op::put(
                keys::moved_host(&self.former.host),
                ctx.store_id()?.to_string(),
            );
            open_for_writing(&self.former)?.txn(&Txn::all([moved]))?;
        }
        discard_traces_of_other_store(ctx)
    }
}

/// Names a network or a reservation.
fn describe_shared_record(pair: &KeyValue) -> Option<String> {
    if let Some(name) = keys::parse_network(&pair.key) {
        return Some(format!("network {name}"));
    }
    let (network, ip) = keys::parse_address(&pair.key)?;
    let record: AddressRecord = decode(&pair.key, &pair.value).ok()?;
    let is_reservation =
        record.host().is_none() && record.of.is_none() && record.service().is_none();
    is_reservation.then(|| format!("{ip} in {network}"))
}

/// A shared store replaces the copy of another one by itself.
fn discard_traces_of_other_store(ctx: &Context) -> Result<()> {
    ctx.records.discard_journal();
    if !ctx.records.is_shared() {
        ctx.records.discard_copy()?;
    }
    Ok(())
}

/// Whether the host's own member has the records, or will take the embedded store over or else refuse to start.
fn is_kept_by_member(
    former: &Context,
    file: &SettingsFile,
    member: Option<&MemberSettings>,
) -> bool {
    if former.records.is_shared() {
        return file.member.is_some() || was_taken(&former.state_dir);
    }
    member
        .or(file.member.as_ref())
        .is_some_and(|member| !member.contains_key("data-dir"))
}

/// Opens a store without the journal and the local copy, which belong to the store of the settings.
fn open_for_writing(ctx: &Context) -> Result<Box<dyn Kv>> {
    match ctx.records.remote() {
        Some(remote) => remote.open(&ctx.host, None),
        None => Ok(Box::new(LocalKv::open(&ctx.state_dir)?)),
    }
}

fn read_records(former: &Context) -> Result<Pairs> {
    let kv = former.records.kv()?;
    let mut records = restore::read(kv, &former.host, None)?;
    if !former.records.is_shared() {
        records.retain(|key, _| is_imported(&former.host, key));
        return Ok(records);
    }

    // The last host to leave takes the networks that nobody uses.
    let mut is_last = true;
    for name in host::names(kv)? {
        is_last &= name == former.host || kv.get(&keys::moved_host(&name))?.is_some();
    }
    keep_own_records(&mut records, &former.host, is_last, &BTreeSet::new())?;
    Ok(records)
}

/// The records that the host left behind in a store, and last the key that says so. Without that key its records
/// there are valid, as after a loss of its settings.
fn find_outdated(ctx: &Context, kv: &dyn Kv) -> Result<Vec<KeyValue>> {
    let own_id = ctx.store_id()?.to_string();
    let Some(moved) = kv
        .get(&keys::moved_host(&ctx.host))?
        .filter(|pair| pair.value == own_id.as_bytes())
    else {
        return Ok(Vec::new());
    };

    let mut outdated = kv.prefix(&keys::all_addresses())?;
    if ctx.records.is_shared() {
        let is_own = |held: AddressRecord| held.host() == Some(&ctx.host) && held.rival.is_none();
        outdated.retain(|pair| decode(&pair.key, &pair.value).is_ok_and(is_own));
    } else {
        outdated.extend(kv.prefix(&keys::networks())?);
    }
    for prefix in keys::of_host(&ctx.host) {
        outdated.extend(kv.prefix(&prefix)?);
    }

    outdated.retain(|pair| pair.mod_revision < moved.mod_revision);
    outdated.push(moved);
    Ok(outdated)
}
