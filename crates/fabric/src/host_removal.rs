//! Removes a host from the fabric, and revokes what it has.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::admin::FabricAdminClient;
use crate::ca_rotation::CaRotationOutcome;
use netpipe_base::{Error, ErrorKind, Result, unix_now_secs};
use netpipe_context::records::membership::FabricFileName;
use netpipe_context::records::removed_hosts;
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_exec::fault_injection;
use netpipe_registry::fabric::{self, FabricHosts, NodeRecord, VtepRecord};
use netpipe_registry::host_removal::HostRecordsToRemove;
use netpipe_registry::record::{RECORD_VERSION, encode};
use netpipe_registry::trust::{HostRemovalRecord, RemovedHosts};
use netpipe_registry::{Registry, host, keys};
use netpipe_spec::escape_and_truncate;
use netpipe_store::{Kv as _, KvError, Op, Txn};

/// How long a command repeats its work while the store changes its voters, and the pause between two attempts.
const RETRY_TIMEOUT_AND_INTERVAL: (Duration, Duration) =
    (Duration::from_secs(30), Duration::from_millis(100));

/// The most old removals that one removal deletes.
const MAX_PRUNED_REMOVAL_RECORDS: usize = 16;

impl FabricAdminClient {
    /// Removes a host from the fabric; `free` handles its records. The first step records the removal, so that an
    /// interrupted call shows in `fabric status`, and a repeated call finishes it. Returns whether the host was in the fabric.
    pub fn remove_host(
        &self,
        host: &str,
        free: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        if let Some(node) =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(host))?
        {
            self.kv.txn(&Txn::unconditional(
                self.save_ca_owner_and_plan_removal(host, &node)?,
            ))?;
            fault_injection::inject_if_due("the record of the removal")?;
        }
        self.deregister_host(host, free)
    }

    /// The same without a record of the removal.
    pub(super) fn deregister_host(
        &self,
        host: &str,
        free: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        let node: Option<NodeRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(host))?;
        node.iter()
            .try_for_each(|node| self.revoke_host_access(node.key))?;
        fault_injection::inject_if_due("the revocation")?;
        free(&Registry::new(&self.kv, ""))?;
        let ops = [
            keys::node_enrolment_key(host),
            keys::vtep_key(host),
            keys::drained_host_key(host),
        ]
        .map(Op::delete);
        self.kv.txn(&Txn::unconditional(ops))?;
        // The host may have had its user made again meanwhile, by repeating its join. See
        // `FabricAdminClient::grant_host_access`.
        node.iter()
            .try_for_each(|node| self.revoke_host_access(node.key))?;
        Ok(node.is_some())
    }

    fn save_ca_owner_and_plan_removal(&self, host: &str, node: &NodeRecord) -> Result<Vec<Op>> {
        if node.manager {
            self.update_ca_record(|record| _ = record.holders.insert(node.key))?;
        }
        let vtep = fabric::get_and_decode_by_key::<VtepRecord>(&self.kv, &keys::vtep_key(host));
        let record = HostRemovalRecord {
            version: RECORD_VERSION,
            name: host.into(),
            address: vtep.ok().flatten().map(|vtep| vtep.address),
            at: unix_now_secs(),
        };
        let oldest = RemovedHosts::read(&self.kv)?
            .evict_oldest()
            .into_iter()
            .take(MAX_PRUNED_REMOVAL_RECORDS);
        let oldest = oldest.map(|key| Op::delete(keys::removed_host_key(key)));
        let put = Op::put(keys::removed_host_key(node.key), encode(&record)?);
        Ok(oldest.chain([put]).collect())
    }

    /// Removes a host whose agent did not run when `estate` was read. If the agent has started since, the host is
    /// already revoked when that shows, so it is expelled and not left half removed.
    pub fn remove_stopped_host(
        &self,
        ctx: &Context,
        host: &str,
        estate: &HostRecordsToRemove,
    ) -> Result<Vec<String>> {
        let hosts = self.read_hosts()?;
        let agents = host::list_running_agents(&self.kv)?;
        match self.remove_host(host, |registry| registry.delete_host_records(host, estate)) {
            Err(error) if error.kind() == ErrorKind::Conflict => self.force_remove_host(ctx, host),
            removed => {
                removed?;
                self.retry_while_unreachable(ctx, |admin| {
                    admin.revoke_removed_managers(&RemovedHosts::read(&admin.kv)?)
                })?;
                Ok(remaining_hosts_without_agent(hosts, &agents, host))
            }
        }
    }

    /// Removes a host that may still run. The other hosts drop its packets before its addresses become free.
    /// Returns those that do not, because their agents are stopped.
    pub fn force_remove_host(&self, ctx: &Context, host: &str) -> Result<Vec<String>> {
        self.wait_for_quorum_without(ctx, host)?;
        // Agents start again when a voter goes, so look first.
        let hosts = self.read_hosts()?;
        let agents = host::list_running_agents(&self.kv)?;
        self.retry_while_unreachable(ctx, |admin| {
            admin.remove_host(host, |_| Ok(()))?;
            admin.revoke_removed_managers(&RemovedHosts::read(&admin.kv)?)?;
            // Its services are under the same lease.
            let lease = admin
                .kv
                .get(&keys::running_agent_key(host))?
                .map(|pair| pair.lease);
            match lease.map(|lease| admin.kv.lease_revoke(lease)) {
                Some(Err(error)) if !matches!(error, KvError::LeaseNotFound) => Err(error.into()),
                _ => admin.delete_host_records(&Registry::new(&admin.kv, ""), host),
            }
        })?;
        Ok(remaining_hosts_without_agent(hosts, &agents, host))
    }

    /// Fails unless the other voters can take a voter out of the store without its help. Waits a little, because
    /// an earlier removal may still be changing the voters.
    fn wait_for_quorum_without(&self, ctx: &Context, host: &str) -> Result<()> {
        let Some(own) = ctx.membership.as_ref().filter(|_| self.has_members) else {
            return Ok(());
        };
        let deadline = ctx.interrupt.retry_timer(
            RETRY_TIMEOUT_AND_INTERVAL.0 / 3,
            RETRY_TIMEOUT_AND_INTERVAL.1,
        );
        loop {
            let (hosts, members) =
                self.retry_while_unreachable(ctx, |it| Ok((it.read_hosts()?, it.list_members()?)))?;
            let votes = |id| members.iter().any(|it| it.id == id && !it.is_learner);
            let mut voters = hosts.0;
            voters.retain(|_, (node, _)| node.member.is_some_and(votes));
            let majority = members.iter().filter(|it| !it.is_learner).count() / 2 + 1;
            if voters.remove(host).is_none() {
                return Ok(());
            }
            let others = voters.len();
            voters.retain(|name, (_, vtep)| {
                *name != own.name
                    && !own.probe_store_member(
                        &ctx.state_dir,
                        FabricFileName::Certificate,
                        vtep.address,
                    )
            });
            if others - voters.len() >= majority {
                return Ok(());
            }
            if !deadline.sleep_before_retry()? {
                let mut error = Error::conflict(format!(
                    "the store has no majority without `{}`, so nothing has changed",
                    escape_and_truncate(host)
                ));
                for name in voters.keys() {
                    error = error.with_hint(format!(
                        "start the manager `{name}`, or remove it first: netpipe host del {name}"
                    ));
                }
                return Err(error.with_hint(
                    "or cut that host off, and first run this here: netpipe fabric init --recover",
                ));
            }
        }
    }

    /// Whether a removed host of that name may have the key of the current CA.
    pub fn save_removals_and_check_ca_exposure(&self, ctx: &Context, host: &str) -> Result<bool> {
        let (all, ca) = self.retry_while_unreachable(ctx, |admin| {
            Ok((RemovedHosts::read(&admin.kv)?, admin.read_ca_record()?))
        })?;
        // The host may ask this manager before its controller has seen the record.
        removed_hosts::add_to_removed_hosts_file(&ctx.state_dir, &all)?;
        let mut all = all.0.iter();
        Ok(all.any(|(key, record)| record.name == host && ca.holders.contains(key)))
    }

    /// Replaces the CA if a removed host of that name may have its key.
    pub fn rotate_ca_if_exposed_to(
        &self,
        ctx: &Context,
        host: &str,
    ) -> Result<Option<CaRotationOutcome>> {
        let is_lost = self.save_removals_and_check_ca_exposure(ctx, host)?;
        is_lost
            .then(|| self.request_ca_rotation_and_wait(ctx))
            .transpose()
    }

    /// Repeats work while the store does not answer. A removal may cause an election or a replacement of the CA, so
    /// it connects anew with the host's current certificate, as long as the host is a manager.
    pub(super) fn retry_while_unreachable<T>(
        &self,
        ctx: &Context,
        work: impl Fn(&Self) -> Result<T>,
    ) -> Result<T> {
        let deadline = ctx
            .interrupt
            .retry_timer(RETRY_TIMEOUT_AND_INTERVAL.0, RETRY_TIMEOUT_AND_INTERVAL.1);
        let mut anew = None;
        loop {
            match work(anew.as_ref().unwrap_or(self)) {
                Err(error)
                    if error.kind() == ErrorKind::Unreachable
                        && deadline.sleep_before_retry()? =>
                {
                    anew = Self::open_for_command(ctx, "change the fabric")
                        .ok()
                        .or(anew);
                }
                done => return done,
            }
        }
    }
}

/// The hosts without an agent, besides the removed one.
fn remaining_hosts_without_agent(
    hosts: FabricHosts,
    agents: &BTreeMap<String, host::AgentRecord>,
    removed: &str,
) -> Vec<String> {
    let others = hosts.0.into_keys().filter(|name| name != removed);
    others.filter(|name| !agents.contains_key(name)).collect()
}

/// What the administrator of an external etcd has to do, because a removed host keeps the credentials for it.
pub fn change_etcd_credentials_hint(etcd: &SharedStoreConfig) -> String {
    let access = &etcd.access;
    let members = etcd.format_member_urls();
    let user = access.user.as_ref().map(|user| {
        let name = &user.name;
        format!("change the password of the user `{name}` (netpipe kv user passwd {name})")
    });
    let certificate = access.tls.cert.as_ref().map(|path| {
        format!(
            "revoke the client certificate in `{}` and issue a new one",
            path.display()
        )
    });
    let changes = Vec::from_iter(user.into_iter().chain(certificate));
    if changes.is_empty() {
        return format!(
            "the etcd at {members} asks for no credential, so whoever has the removed host can still write to it: \
             block that host in the etcd's firewall, or turn on authentication"
        );
    }
    format!(
        "the removed host still has the credentials for the etcd at {members}: {}; then give the new credentials \
         to each host with `netpipe setup --kv`",
        changes.join(", and ")
    )
}
