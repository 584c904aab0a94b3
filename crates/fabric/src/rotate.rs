//! Replaces the fabric's CA. A command only marks the CA as due. The acting manager makes the new one between two
//! changes of the voters, and the other hosts fetch it (see `standing`).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::admin::{Admin, TRIES, too_many_conflicts};
use crate::ca::{Ca, Files};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_registry::trust::CaRecord;
use netpipe_registry::{host, keys};
use netpipe_spec::{Hex32, listed};
use netpipe_store::{Compare, CompareOp, CompareTarget, Kv as _, Op, Revision, Txn};

/// How long a command waits for the running hosts to follow, and how often it looks. It cannot watch, because the
/// replacement ends its connection.
const FOLLOW: (Duration, Duration) = (Duration::from_mins(1), Duration::from_millis(150));

/// The outcome of a replacement.
pub struct Rotated {
    /// The digest of the new CA's certificate.
    pub ca: Hex32,
    /// The hosts that do not have it yet.
    pub behind: Vec<String>,
}

fn manager_keys(hosts: &Hosts) -> BTreeSet<Hex32> {
    let all = hosts.0.values().filter(|(node, _)| node.manager);
    all.map(|(node, _)| node.key).collect()
}

/// Whether the acting manager `name`, which has the CA `own`, makes a new CA now.
fn is_time(record: &CaRecord, name: &str, own: &Ca, hosts: &Hosts) -> Result<bool> {
    if record.digest == own.digest()? {
        return Ok(record.due && hosts.of_earlier_release().is_empty());
    }
    // The record's CA is out of date, or lost with its maker. Otherwise this manager is about to get it.
    let mut others = hosts.managers().filter(|other| *other != name);
    Ok(own.succeeds(record.digest) || others.all(|other| Some(other) != record.maker.as_deref()))
}

/// The error for a fabric in which some hosts could not follow a replacement.
fn refuse_older_releases(hosts: &Hosts) -> Result<()> {
    let older = hosts.of_earlier_release();
    if older.is_empty() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "a new CA would cut off the hosts that run an older release of netpipe: {}",
        listed(&older)
    ))
    .hint(
        "upgrade netpipe there and restart its agent, or remove such a host: netpipe host del HOST",
    ))
}

impl Admin {
    fn stored_ca(&self) -> Result<(CaRecord, Revision)> {
        match self.kv.get(&keys::ca())? {
            Some(pair) => Ok((decode(&pair.key, &pair.value)?, pair.mod_revision)),
            None => Ok((CaRecord::first(&self.fabric()?), 0)),
        }
    }

    pub(super) fn ca(&self) -> Result<CaRecord> {
        self.stored_ca().map(|(record, _)| record)
    }

    /// Writes the record and does `more`, unless the record has changed since `revision` or the fabric has ended.
    fn swap_ca(&self, revision: Revision, record: &CaRecord, more: Option<Op>) -> Result<bool> {
        let txn = Txn::when([
            Compare::mod_revision(keys::ca(), revision),
            Compare::new(keys::fabric(), CompareOp::Greater, CompareTarget::Mod(0)),
        ]);
        let ops = [Op::put(keys::ca(), encode(record)?)]
            .into_iter()
            .chain(more);
        Ok(self.kv.txn(&txn.then(ops))?.succeeded)
    }

    /// Changes the record by compare-and-swap, and returns it as it is afterwards.
    pub(super) fn change_ca(&self, change: impl Fn(&mut CaRecord)) -> Result<CaRecord> {
        for _ in 0..TRIES {
            let (before, revision) = self.stored_ca()?;
            let mut after = before.clone();
            change(&mut after);
            if after == before || self.swap_ca(revision, &after, None)? {
                return Ok(after);
            }
        }
        Err(too_many_conflicts())
    }

    /// The acting manager's part: notes who gets the CA's key, and replaces the CA if that is due. Returns whether
    /// it has written anything.
    ///
    /// `may_replace` is false while a member has to be removed, whose host would not get the new key.
    pub(super) fn keep_ca(
        &self,
        state_dir: &Path,
        name: &str,
        hosts: &Hosts,
        may_replace: bool,
    ) -> Result<bool> {
        let ((mut record, revision), managers) = (self.stored_ca()?, manager_keys(hosts));
        // The other managers ask for the new CA as soon as they see its record, and wait for this lock.
        let files = Files::lock(state_dir)?;
        let own = files.read()?;
        if may_replace && is_time(&record, name, &own, hosts)? {
            let next = own.successor(managers.clone())?;
            let record = CaRecord {
                version: VERSION,
                digest: next.digest()?,
                maker: Some(name.into()),
                holders: managers,
                due: false,
            };
            if self.swap_ca(revision, &record, Some(Op::delete_prefix(keys::tokens())))? {
                files.install(&next, None)?;
                tracing::warn!("the fabric's CA has been replaced");
            }
            return Ok(true);
        }
        drop(files);
        if managers.is_subset(&record.holders) {
            return Ok(false);
        }
        record.holders.extend(managers);
        self.swap_ca(revision, &record, None).map(|_| true)
    }

    /// Has the CA replaced, and waits until the running hosts have the new one.
    pub fn rotate_ca(&self, ctx: &Context) -> Result<Rotated> {
        refuse_older_releases(&self.hosts()?).map_err(|error| error.hint("nothing has changed"))?;
        self.rotate_ca_when_possible(ctx)
    }

    /// The same, but the CA stays due if some hosts have to be upgraded first.
    pub(super) fn rotate_ca_when_possible(&self, ctx: &Context) -> Result<Rotated> {
        let (hosts, live, before) = self.patiently(ctx, |admin| {
            let (hosts, agents) = (admin.hosts()?, host::agents(&admin.kv)?);
            let live: BTreeSet<_> = agents.into_keys().chain([ctx.host.clone()]).collect();
            Ok((hosts, live, admin.change_ca(|record| record.due = true)?))
        })?;
        let later = "the managers replace the CA as soon as they can; `netpipe fabric status` has a fault until then";
        refuse_older_releases(&hosts).map_err(|error| error.hint(later))?;
        let (deadline, mut last) = (ctx.interrupt.deadline(FOLLOW.0, FOLLOW.1), None);
        while deadline.wait()? {
            let Ok((rotated, agents)) = look(ctx) else {
                continue;
            };
            let is_back = |name| !live.contains(name) || agents.contains(name) || *name == ctx.host;
            last = Some(rotated).filter(|rotated| rotated.ca != before.digest);
            let have_followed = |it: &Rotated| it.behind.iter().all(|name| !live.contains(name));
            if last.as_ref().is_some_and(have_followed) && hosts.0.keys().all(is_back) {
                break;
            }
        }
        let done = last.filter(|rotated| !rotated.behind.contains(&ctx.host));
        done.ok_or_else(|| {
            Error::failed("the CA is not replaced yet")
                .hint("see `netpipe fabric status`: start the managers' agents, or remove the managers that no longer exist")
                .hint(later)
        })
    }
}

/// Reads the progress and the running agents, with the certificates that this host has now.
fn look(ctx: &Context) -> Result<(Rotated, BTreeSet<String>)> {
    let own = Membership::read(&ctx.state_dir)?.ok_or_else(crate::no_fabric)?;
    let remote = match ctx.records.remote().filter(|_| own.etcd.is_some()) {
        Some(etcd) => etcd.clone(),
        None => own.remote(&ctx.state_dir, File::Certificate)?,
    };
    let kv = remote.open(&own.name, Some(Duration::from_secs(1)))?;
    let ca = CaRecord::read(&*kv, &own.fabric)?.digest;
    let hosts = Hosts::read(&*kv)?.0.into_iter();
    let behind = hosts.filter(|(_, (_, vtep))| vtep.ca != Some(ca));
    let behind = behind.map(|(name, _)| name).collect();
    let agents = host::agents(&*kv)?.into_keys().collect();
    Ok((Rotated { ca, behind }, agents))
}
