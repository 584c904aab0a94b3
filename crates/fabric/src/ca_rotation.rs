//! Replaces a fabric's CA. `rotate_ca` only sets `due` in the store's `CaRecord`, and waits. The
//! acting manager creates the CA between two changes of the voters, and the other hosts fetch it.
//!
//! The record holds a digest, but not the CA. If the manager that made the CA is removed before it
//! has passed the CA on, the acting manager rotates once more.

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
use netpipe_spec::HexBytes32;
use netpipe_store::{Compare, CompareOp, CompareTarget, Kv as _, Op, Revision, Txn};

/// How long a command waits for the running hosts to get the new CA.
const ROLLOUT_TIMEOUT: Duration = Duration::from_mins(1);
/// How often the command polls. It cannot watch the store, because the rotation closes its
/// connection.
const ROLLOUT_POLL_INTERVAL: Duration = Duration::from_millis(150);

pub struct CaRotationOutcome {
    /// The digest of the new CA's certificate.
    pub ca: HexBytes32,
    /// The hosts that do not have the new CA yet.
    pub outdated_hosts: Vec<String>,
}

fn manager_key_digests(hosts: &FabricHosts) -> BTreeSet<HexBytes32> {
    hosts.0.values().filter(|(node, _)| node.manager).map(|(node, _)| node.key).collect()
}

/// Returns whether the acting manager `manager_name`, which has `local_ca`, should create a new CA
/// now.
fn should_rotate_now(
    record: &CaRecord,
    manager_name: &str,
    local_ca: &FabricCa,
    hosts: &FabricHosts,
) -> Result<bool> {
    if record.digest == local_ca.digest()? {
        return Ok(record.due);
    }

    // The CA in the store's record differs from the local CA. Rotate if the recorded CA is older
    // than the local one, or was lost together with the manager that created it. Otherwise that
    // manager is about to send the recorded CA here.
    let maker_can_send_ca = record.maker.as_deref().is_some_and(|maker| {
        maker != manager_name && hosts.managers().any(|manager| manager == maker)
    });
    Ok(local_ca.is_successor_of(record.digest) || !maker_can_send_ca)
}

impl FabricAdminClient {
    /// Reads the CA record, and the revision of its last change. If none is stored, returns a
    /// record for the fabric's first CA and revision 0.
    fn read_ca_record_with_revision(&self) -> Result<(CaRecord, Revision)> {
        match self.kv.get(&keys::ca_record_key())? {
            Some(pair) => Ok((decode(&pair.key, &pair.value)?, pair.mod_revision)),
            None => Ok((CaRecord::initial(&self.read_fabric_record()?), 0)),
        }
    }

    pub(super) fn read_ca_record(&self) -> Result<CaRecord> {
        self.read_ca_record_with_revision().map(|(record, _)| record)
    }

    /// Writes the CA record together with `extra_op`. Returns false if the record has changed since
    /// `revision`, or the fabric no longer exists.
    fn compare_and_swap_ca_record(
        &self,
        revision: Revision,
        record: &CaRecord,
        extra_op: Option<Op>,
    ) -> Result<bool> {
        // A key's modification revision is 0 only if the key does not exist.
        let fabric_exists =
            Compare::new(keys::fabric_settings_key(), CompareOp::Greater, CompareTarget::Mod(0));
        let is_unchanged = Compare::mod_revision_equals(keys::ca_record_key(), revision);
        let txn = Txn::when([is_unchanged, fabric_exists]);
        let ops = [Op::put(keys::ca_record_key(), encode(record)?)].into_iter().chain(extra_op);
        Ok(self.kv.txn(&txn.then(ops))?.succeeded)
    }

    /// Changes the CA record by compare-and-swap, and returns the new record.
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

    /// Records which hosts hold the CA's key, and rotates the CA if that is due. Runs on the acting
    /// manager. Returns whether it attempted a write.
    ///
    /// `may_replace` allows the rotation. It is false while a store member awaits removal, because
    /// that member's host would not get the new key.
    pub(super) fn record_key_holders_and_rotate_ca_if_due(
        &self,
        state_dir: &Path,
        manager_name: &str,
        hosts: &FabricHosts,
        may_replace: bool,
    ) -> Result<bool> {
        let (mut record, revision) = self.read_ca_record_with_revision()?;
        let manager_keys = manager_key_digests(hosts);

        // Lock the CA files before writing the record: the other managers request the new CA as
        // soon as they see the record, and must wait until it is installed.
        let ca_files = LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?;
        let local_ca = ca_files.read()?;
        if may_replace && should_rotate_now(&record, manager_name, &local_ca, hosts)? {
            self.replace_ca(&ca_files, &local_ca, manager_name, manager_keys, revision)?;
            return Ok(true);
        }
        drop(ca_files);

        if manager_keys.is_subset(&record.holders) {
            return Ok(false);
        }
        record.holders.extend(manager_keys);
        self.compare_and_swap_ca_record(revision, &record, None)?;
        Ok(true)
    }

    /// Creates the successor of `local_ca` for `managers`, and revokes all join tokens. Installs it
    /// only if the CA record is still at `revision`. `maker` is this manager's name.
    fn replace_ca(
        &self,
        files: &LockedCaFiles<'_>,
        local_ca: &FabricCa,
        maker: &str,
        managers: BTreeSet<HexBytes32>,
        revision: Revision,
    ) -> Result<()> {
        let new_ca = local_ca.generate_successor(managers.clone())?;
        let record = CaRecord {
            version: RECORD_VERSION,
            digest: new_ca.digest()?,
            maker: Some(maker.into()),
            holders: managers,
            due: false,
        };

        // Write the record first, and install the CA only if that write wins. Another manager may
        // have changed the record in the meantime.
        let revoke_tokens = Op::delete_prefix(keys::join_tokens_prefix());
        if self.compare_and_swap_ca_record(revision, &record, Some(revoke_tokens))? {
            files.install(&new_ca, None)?;
            tracing::warn!("the fabric's CA has been replaced");
        }
        Ok(())
    }

    /// Requests a CA rotation, and waits up to `ROLLOUT_TIMEOUT` until the running hosts have the
    /// new CA. Fails if this host does not have it by then.
    pub fn rotate_ca(&self, ctx: &Context) -> Result<CaRotationOutcome> {
        // The command waits only for the hosts that are running now.
        let (hosts, running_hosts, old_ca) = self.retry_while_unreachable(ctx, |admin| {
            let hosts = admin.read_hosts()?;
            let agents = host::list_running_agents(&admin.kv)?;
            let running_hosts: BTreeSet<_> = agents.into_keys().chain([ctx.host.clone()]).collect();
            let marked_record = admin.update_ca_record(|record| record.due = true)?;
            Ok((hosts, running_hosts, marked_record.digest))
        })?;

        let latest_progress = wait_for_rollout(ctx, &hosts, &running_hosts, old_ca)?;
        // The command succeeds once this host has the new CA. Other hosts that still lack it are
        // merely reported.
        let finished =
            latest_progress.filter(|rotated| !rotated.outdated_hosts.contains(&ctx.host));
        finished.ok_or_else(|| {
            Error::failed("the CA is not replaced yet")
                .with_hint(
                    "see `netpipe fabric status`: start the managers' agents, or remove the \
                     managers that no longer exist",
                )
                .with_hint(
                    "the managers replace the CA as soon as they can; `netpipe fabric status` has \
                     a fault until then",
                )
        })
    }
}

/// Polls until the `running_hosts` have a CA other than `old_ca` and have reconnected, or until the
/// timeout. Returns the latest progress, or `None` if the CA has not been replaced.
fn wait_for_rollout(
    ctx: &Context,
    hosts: &FabricHosts,
    running_hosts: &BTreeSet<String>,
    old_ca: HexBytes32,
) -> Result<Option<CaRotationOutcome>> {
    let retry_timer =
        ctx.interrupt.new_interruptible_retry_timer(ROLLOUT_TIMEOUT, ROLLOUT_POLL_INTERVAL);
    let mut latest_progress = None;
    while retry_timer.sleep_before_retry()? {
        // A failed read is no reason to give up, because the rotation closes connections to the
        // store.
        let Ok((progress, agents)) = read_rotation_progress(ctx) else {
            continue;
        };
        // The acting manager has not created the new CA yet.
        if progress.ca == old_ca {
            latest_progress = None;
            continue;
        }

        let awaits_update = progress.outdated_hosts.iter().any(|name| running_hosts.contains(name));
        // The rotation closes each host's connection, so its agent is missing until it reconnects.
        let awaits_reconnect = hosts.0.keys().any(|name| {
            running_hosts.contains(name) && !agents.contains(name) && *name != ctx.host
        });
        latest_progress = Some(progress);
        if !awaits_update && !awaits_reconnect {
            break;
        }
    }
    Ok(latest_progress)
}

/// Reads the rotation's progress and the running agents, connecting with this host's current
/// certificates.
fn read_rotation_progress(ctx: &Context) -> Result<(CaRotationOutcome, BTreeSet<String>)> {
    let membership =
        FabricMembership::read(&ctx.state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
    // For an external etcd, use the settings that the command already has. For the fabric's own
    // store, build them again from the membership.
    let remote = match ctx.records.shared_store_config() {
        Some(etcd) if membership.etcd.is_some() => etcd.clone(),
        _ => membership.shared_store_config(&ctx.state_dir, FabricFileName::Certificate)?,
    };
    let kv = remote.connect(&membership.name, Some(Duration::from_secs(1)))?;

    let ca = CaRecord::read(&*kv, &membership.fabric)?.digest;
    let outdated_hosts = FabricHosts::read(&*kv)?
        .0
        .into_iter()
        .filter(|(_, (_, vtep))| vtep.ca != Some(ca))
        .map(|(name, _)| name)
        .collect();
    let agents = host::list_running_agents(&*kv)?.into_keys().collect();
    Ok((CaRotationOutcome { ca, outdated_hosts }, agents))
}
