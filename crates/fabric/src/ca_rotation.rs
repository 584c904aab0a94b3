//! Replaces the fabric's CA. A command only marks the CA as due. The acting manager makes the new one between two
//! changes of the voters, and the other hosts fetch it (see `membership_check`).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::admin::{FabricAdminClient, MAX_CAS_ATTEMPTS, too_many_conflicts_error};
use crate::ca::{FabricCa, LockedCaFiles};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_registry::trust::CaRecord;
use netpipe_registry::{host, keys};
use netpipe_spec::{HexBytes32, join_with_commas};
use netpipe_store::{Compare, CompareOp, CompareTarget, Kv as _, Op, Revision, Txn};

/// How long a command waits for the running hosts to follow, and how often it looks. It cannot watch, because the
/// replacement ends its connection.
const ROLLOUT_TIMEOUT_AND_INTERVAL: (Duration, Duration) =
    (Duration::from_mins(1), Duration::from_millis(150));

/// The outcome of a replacement.
pub struct CaRotationOutcome {
    /// The digest of the new CA's certificate.
    pub ca: HexBytes32,
    /// The hosts that do not have it yet.
    pub behind: Vec<String>,
}

fn manager_key_digests(hosts: &FabricHosts) -> BTreeSet<HexBytes32> {
    let all = hosts.0.values().filter(|(node, _)| node.manager);
    all.map(|(node, _)| node.key).collect()
}

/// Whether the acting manager `name`, which has the CA `own`, makes a new CA now.
fn should_rotate_now(
    record: &CaRecord,
    name: &str,
    own: &FabricCa,
    hosts: &FabricHosts,
) -> Result<bool> {
    if record.digest == own.digest()? {
        return Ok(record.due && hosts.hosts_on_old_release().is_empty());
    }
    // The record's CA is out of date, or lost with its maker. Otherwise this manager is about to get it.
    let mut others = hosts.managers().filter(|other| *other != name);
    Ok(own.is_successor_of(record.digest)
        || others.all(|other| Some(other) != record.maker.as_deref()))
}

/// The error for a fabric in which some hosts could not follow a replacement.
fn require_rotation_support(hosts: &FabricHosts) -> Result<()> {
    let older = hosts.hosts_on_old_release();
    if older.is_empty() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "a new CA would cut off the hosts that run an older release of netpipe: {}",
        join_with_commas(&older)
    ))
    .with_hint(
        "upgrade netpipe there and restart its agent, or remove such a host: netpipe host del HOST",
    ))
}

impl FabricAdminClient {
    fn read_ca_record_with_revision(&self) -> Result<(CaRecord, Revision)> {
        match self.kv.get(&keys::ca_record_key())? {
            Some(pair) => Ok((decode(&pair.key, &pair.value)?, pair.mod_revision)),
            None => Ok((CaRecord::initial(&self.read_fabric_record()?), 0)),
        }
    }

    pub(super) fn read_ca_record(&self) -> Result<CaRecord> {
        self.read_ca_record_with_revision()
            .map(|(record, _)| record)
    }

    /// Writes the record and does `more`, unless the record has changed since `revision` or the fabric has ended.
    fn compare_and_swap_ca_record(
        &self,
        revision: Revision,
        record: &CaRecord,
        more: Option<Op>,
    ) -> Result<bool> {
        let txn = Txn::when([
            Compare::mod_revision_equals(keys::ca_record_key(), revision),
            Compare::new(
                keys::fabric_settings_key(),
                CompareOp::Greater,
                CompareTarget::Mod(0),
            ),
        ]);
        let ops = [Op::put(keys::ca_record_key(), encode(record)?)]
            .into_iter()
            .chain(more);
        Ok(self.kv.txn(&txn.then(ops))?.succeeded)
    }

    /// Changes the record by compare-and-swap, and returns it as it is afterwards.
    pub(super) fn update_ca_record(&self, change: impl Fn(&mut CaRecord)) -> Result<CaRecord> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let (before, revision) = self.read_ca_record_with_revision()?;
            let mut after = before.clone();
            change(&mut after);
            if after == before || self.compare_and_swap_ca_record(revision, &after, None)? {
                return Ok(after);
            }
        }
        Err(too_many_conflicts_error())
    }

    /// The acting manager's part: notes who gets the CA's key, and replaces the CA if that is due. Returns whether
    /// it has written anything.
    ///
    /// `may_replace` is false while a member has to be removed, whose host would not get the new key.
    pub(super) fn reconcile_ca(
        &self,
        state_dir: &Path,
        name: &str,
        hosts: &FabricHosts,
        may_replace: bool,
    ) -> Result<bool> {
        let (mut record, revision) = self.read_ca_record_with_revision()?;
        let managers = manager_key_digests(hosts);
        // The other managers ask for the new CA as soon as they see its record, and wait for this lock.
        let files = LockedCaFiles::lock_and_recover(state_dir)?;
        let own = files.read()?;
        if may_replace && should_rotate_now(&record, name, &own, hosts)? {
            let next = own.generate_successor(managers.clone())?;
            let record = CaRecord {
                version: RECORD_VERSION,
                digest: next.digest()?,
                maker: Some(name.into()),
                holders: managers,
                due: false,
            };
            if self.compare_and_swap_ca_record(
                revision,
                &record,
                Some(Op::delete_prefix(keys::join_tokens_prefix())),
            )? {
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
        self.compare_and_swap_ca_record(revision, &record, None)
            .map(|_| true)
    }

    /// Has the CA replaced, and waits until the running hosts have the new one.
    pub fn rotate_ca(&self, ctx: &Context) -> Result<CaRotationOutcome> {
        require_rotation_support(&self.read_hosts()?)
            .map_err(|error| error.with_hint("nothing has changed"))?;
        self.request_ca_rotation_and_wait(ctx)
    }

    /// The same, but the CA stays due if some hosts have to be upgraded first.
    pub(super) fn request_ca_rotation_and_wait(&self, ctx: &Context) -> Result<CaRotationOutcome> {
        let (hosts, live, before) = self.retry_while_unreachable(ctx, |admin| {
            let hosts = admin.read_hosts()?;
            let agents = host::list_running_agents(&admin.kv)?;
            let live: BTreeSet<_> = agents.into_keys().chain([ctx.host.clone()]).collect();
            Ok((
                hosts,
                live,
                admin.update_ca_record(|record| record.due = true)?,
            ))
        })?;
        let later = "the managers replace the CA as soon as they can; `netpipe fabric status` has a fault until then";
        require_rotation_support(&hosts).map_err(|error| error.with_hint(later))?;
        let deadline = ctx.interrupt.retry_timer(
            ROLLOUT_TIMEOUT_AND_INTERVAL.0,
            ROLLOUT_TIMEOUT_AND_INTERVAL.1,
        );
        let mut last = None;
        while deadline.sleep_before_retry()? {
            let Ok((rotated, agents)) = read_rotation_progress(ctx) else {
                continue;
            };
            let is_back = |name| !live.contains(name) || agents.contains(name) || *name == ctx.host;
            last = Some(rotated).filter(|rotated| rotated.ca != before.digest);
            let have_followed =
                |it: &CaRotationOutcome| it.behind.iter().all(|name| !live.contains(name));
            if last.as_ref().is_some_and(have_followed) && hosts.0.keys().all(is_back) {
                break;
            }
        }
        let done = last.filter(|rotated| !rotated.behind.contains(&ctx.host));
        done.ok_or_else(|| {
            Error::failed("the CA is not replaced yet")
                .with_hint("see `netpipe fabric status`: start the managers' agents, or remove the managers that no longer exist")
                .with_hint(later)
        })
    }
}

/// Reads the progress and the running agents, with the certificates that this host has now.
fn read_rotation_progress(ctx: &Context) -> Result<(CaRotationOutcome, BTreeSet<String>)> {
    let own = FabricMembership::read(&ctx.state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    let remote = match ctx
        .records
        .shared_store_config()
        .filter(|_| own.etcd.is_some())
    {
        Some(etcd) => etcd.clone(),
        None => own.shared_store_config(&ctx.state_dir, FabricFileName::Certificate)?,
    };
    let kv = remote.connect(&own.name, Some(Duration::from_secs(1)))?;
    let ca = CaRecord::read(&*kv, &own.fabric)?.digest;
    let hosts = FabricHosts::read(&*kv)?.0.into_iter();
    let behind = hosts.filter(|(_, (_, vtep))| vtep.ca != Some(ca));
    let behind = behind.map(|(name, _)| name).collect();
    let agents = host::list_running_agents(&*kv)?.into_keys().collect();
    Ok((CaRotationOutcome { ca, behind }, agents))
}
