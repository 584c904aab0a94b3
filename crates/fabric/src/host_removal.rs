//! Removes a host from the fabric, and revokes its access.
//!
//! The host may still run, or be switched on again, so a *removal record* first bans its key. A
//! manager has the CA's key, so the CA may have to be replaced after its removal. A voter's forced
//! removal first checks that the other voters have a majority without it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::admin::FabricAdminClient;
use crate::ca_rotation::CaRotationOutcome;
use netpipe_base::{Error, ErrorKind, Result, command, unix_now_secs};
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

/// How long a command retries while the store changes its voters.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a forced removal waits for the other voters to have a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of old removal records that one removal prunes.
const MAX_PRUNED_REMOVAL_RECORDS: usize = 16;

impl FabricAdminClient {
    /// Removes a host from the fabric, and returns whether it was a member. `delete_records`
    /// deletes the host's records. The removal is recorded first, so that an interrupted call shows
    /// in `fabric status` and a repeated call finishes it.
    pub fn remove_host(
        &self,
        host: &str,
        delete_records: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        if let Some(node) =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(host))?
        {
            self.kv.txn(&Txn::unconditional(
                self.record_ca_key_holder_and_plan_removal(host, &node)?,
            ))?;
            fault_injection::inject_if_due("the record of the removal")?;
        }

        self.remove_host_allowing_rejoin(host, delete_records)
    }

    /// Removes a host like `remove_host`, but writes no removal record, so the host may join again
    /// with the same key.
    pub(super) fn remove_host_allowing_rejoin(
        &self,
        host: &str,
        delete_records: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        let node: Option<NodeRecord> =
            fabric::get_and_decode_by_key(&self.kv, &keys::node_enrolment_key(host))?;
        if let Some(node) = &node {
            self.revoke_host_access(node.key)?;
        }
        fault_injection::inject_if_due("the revocation")?;

        delete_records(&self.registry_with_empty_host_name())?;
        let ops =
            [keys::node_enrolment_key(host), keys::vtep_key(host), keys::drained_host_key(host)]
                .map(Op::delete);
        self.kv.txn(&Txn::unconditional(ops))?;

        // Revoke again: the host may have recreated its user meanwhile by repeating its join. See
        // `FabricAdminClient::grant_host_access`.
        if let Some(node) = &node {
            self.revoke_host_access(node.key)?;
        }
        Ok(node.is_some())
    }

    fn registry_with_empty_host_name(&self) -> Registry<'_> {
        Registry::new(&self.kv, "")
    }

    /// Prepares a host's removal. If the host is a manager, first records that it holds the CA's
    /// key. Returns the store operations that write its removal record and prune old removal
    /// records.
    fn record_ca_key_holder_and_plan_removal(
        &self,
        host: &str,
        node: &NodeRecord,
    ) -> Result<Vec<Op>> {
        if node.manager {
            self.update_ca_record(|record| {
                record.holders.insert(node.key);
            })?;
        }

        // The host's address is optional in the removal record, so an unreadable VTEP record does
        // not stop the removal.
        let vtep = fabric::get_and_decode_by_key::<VtepRecord>(&self.kv, &keys::vtep_key(host));
        let record = HostRemovalRecord {
            version: RECORD_VERSION,
            name: host.into(),
            address: vtep.ok().flatten().map(|vtep| vtep.address),
            at: unix_now_secs(),
        };

        // The list of removed hosts has a size limit, so delete some of the oldest entries beyond
        // it.
        let excess_keys = RemovedHosts::read(&self.kv)?
            .drop_oldest_host_removals_over_limit()
            .into_iter()
            .take(MAX_PRUNED_REMOVAL_RECORDS);
        let prune_ops = excess_keys.map(|key| Op::delete(keys::removed_host_key(key)));
        let put = Op::put(keys::removed_host_key(node.key), encode(&record)?);
        Ok(prune_ops.chain([put]).collect())
    }

    /// Removes a host whose agent was not running when `host_records` was read. If the agent has
    /// started since, falls back to a forced removal, because the host's access is already revoked
    /// by the time this is detected. Returns the remaining hosts that have no running agent.
    pub fn remove_stopped_host(
        &self,
        ctx: &Context,
        host: &str,
        host_records: &HostRecordsToRemove,
    ) -> Result<Vec<String>> {
        let hosts = self.read_hosts()?;
        let agents = host::list_running_agents(&self.kv)?;

        match self.remove_host(host, |registry| {
            registry.record_addresses_of_departing_host(host)?;
            registry.delete_host_records(host, host_records)
        }) {
            // A conflict means that the host's agent has started in the meantime.
            Err(error) if error.kind() == ErrorKind::Conflict => self.force_remove_host(ctx, host),
            result => {
                result?;
                // If the host was a manager, make the store's servers reject its manager
                // certificate too.
                self.retry_while_unreachable(ctx, |admin| {
                    admin.revoke_removed_managers(&RemovedHosts::read(&admin.kv)?)
                })?;
                Ok(remaining_hosts_without_agent(hosts, &agents, host))
            }
        }
    }

    /// Removes a host that may still be running. The other hosts drop its packets before its
    /// addresses are freed. Returns the hosts that do not drop them yet, because their agents are
    /// stopped.
    pub fn force_remove_host(&self, ctx: &Context, host: &str) -> Result<Vec<String>> {
        self.require_quorum_without_host(ctx, host)?;

        // Read the running agents first, because agents restart when a voter is removed.
        let hosts = self.read_hosts()?;
        let agents = host::list_running_agents(&self.kv)?;

        self.retry_while_unreachable(ctx, |admin| {
            // The host's records are deleted last, below, after its removal has been published.
            admin
                .remove_host(host, |registry| registry.record_addresses_of_departing_host(host))?;
            admin.revoke_removed_managers(&RemovedHosts::read(&admin.kv)?)?;

            // Revoke the agent's lease, which also deletes the host's announced services.
            if let Some(agent) = admin.kv.get(&keys::running_agent_key(host))? {
                match admin.kv.lease_revoke(agent.lease) {
                    Ok(_) | Err(KvError::LeaseNotFound) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            admin.delete_host_records(&admin.registry_with_empty_host_name(), host)
        })?;
        Ok(remaining_hosts_without_agent(hosts, &agents, host))
    }

    /// If `host` is a voter, fails unless the other voters have a quorum to remove it without its
    /// help. Retries briefly, because an earlier removal may still be changing the voters.
    fn require_quorum_without_host(&self, ctx: &Context, host: &str) -> Result<()> {
        // With an external etcd, no host of the fabric is a voter.
        if !self.runs_own_store {
            return Ok(());
        }
        let Some(membership) = &ctx.membership else {
            return Ok(());
        };
        let retry_timer =
            ctx.interrupt.new_interruptible_retry_timer(QUORUM_TIMEOUT, RETRY_INTERVAL);

        loop {
            let (hosts, members) = self.retry_while_unreachable(ctx, |admin| {
                Ok((admin.read_hosts()?, admin.list_members()?))
            })?;
            let is_voter = |id| members.iter().any(|member| member.id == id && !member.is_learner);
            let mut voters = hosts.0;
            voters.retain(|_, (node, _)| node.member.is_some_and(is_voter));
            // `host` itself counts towards the size of the majority, because it votes until it is
            // removed.
            let majority = members.iter().filter(|member| !member.is_learner).count() / 2 + 1;
            // A host without a vote can be removed without endangering the majority.
            let Some(_removed_voter) = voters.remove(host) else {
                return Ok(());
            };

            let mut unresponsive = Vec::new();
            for (name, (_, endpoint)) in &voters {
                // This host's own member is taken to respond, without a probe.
                let responds = *name == membership.name
                    || membership.can_store_member_serve_read(
                        &ctx.state_dir,
                        FabricFileName::Certificate,
                        endpoint.address,
                    );
                if !responds {
                    unresponsive.push(name);
                }
            }
            if voters.len() - unresponsive.len() >= majority {
                return Ok(());
            }
            if !retry_timer.sleep_before_retry()? {
                return Err(no_majority_error(host, &unresponsive));
            }
        }
    }

    /// Saves the list of removed hosts to a local file. Returns whether a removed host named `host`
    /// may have the current CA's key.
    pub fn save_removals_and_check_ca_exposure(&self, ctx: &Context, host: &str) -> Result<bool> {
        let (removed, ca) = self.retry_while_unreachable(ctx, |admin| {
            Ok((RemovedHosts::read(&admin.kv)?, admin.read_ca_record()?))
        })?;

        // Save the removals now, because the removed host may contact this manager before its
        // controller has seen the record.
        removed_hosts::add_to_removed_hosts_file(&ctx.state_dir, &removed)?;
        Ok(removed.0.iter().any(|(key, record)| record.name == host && ca.holders.contains(key)))
    }

    /// Rotates the CA if a removed host named `host` may have the CA's key. Returns `None` if no
    /// rotation is needed.
    pub fn rotate_ca_if_removed_host_has_key(
        &self,
        ctx: &Context,
        host: &str,
    ) -> Result<Option<CaRotationOutcome>> {
        if !self.save_removals_and_check_ca_exposure(ctx, host)? {
            return Ok(None);
        }
        self.rotate_ca(ctx).map(Some)
    }

    /// Retries `work` while the store is unreachable. A removal may cause an election or a CA
    /// rotation, so each retry reconnects with the host's current certificate, as long as the host
    /// is still a manager.
    pub(super) fn retry_while_unreachable<T>(
        &self,
        ctx: &Context,
        work: impl Fn(&Self) -> Result<T>,
    ) -> Result<T> {
        let retry_timer =
            ctx.interrupt.new_interruptible_retry_timer(RETRY_TIMEOUT, RETRY_INTERVAL);
        let mut reconnected = None;
        loop {
            let result = work(reconnected.as_ref().unwrap_or(self));
            let is_unreachable =
                result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unreachable);
            if !is_unreachable || !retry_timer.sleep_before_retry()? {
                return result;
            }
            // If reconnecting fails, the next attempt uses the previous client. The text names the
            // action for the error message.
            if let Ok(admin) = Self::open_for_command(ctx, "change the fabric") {
                reconnected = Some(admin);
            }
        }
    }
}

fn no_majority_error(host: &str, unresponsive: &[&String]) -> Error {
    let mut error = Error::conflict(format!(
        "the store has no majority without `{}`, so nothing has changed",
        escape_and_truncate(host)
    ));
    for name in unresponsive {
        error = error.with_hint(format!(
            "start the manager `{name}`, or remove it first: {}",
            command!("netpipe host del").operand(name)
        ));
    }
    error.with_hint("or cut that host off, and first run this here: netpipe fabric init --recover")
}

fn remaining_hosts_without_agent(
    hosts: FabricHosts,
    agents: &BTreeMap<String, host::AgentRecord>,
    removed: &str,
) -> Vec<String> {
    hosts.0.into_keys().filter(|name| name != removed && !agents.contains_key(name)).collect()
}

/// Returns the instructions for the administrator of an external etcd, whose credentials a removed
/// host still has.
pub fn change_etcd_credentials_hint(etcd: &SharedStoreConfig) -> String {
    let access = &etcd.access;
    let members = etcd.format_member_urls();
    let user = access.user.as_ref().map(|user| {
        let name = &user.name;
        format!(
            "change the password of the user `{name}` ({})",
            command!("netpipe kv user passwd").operand(name)
        )
    });
    let certificate = access.tls.cert.as_ref().map(|path| {
        format!("revoke the client certificate in `{}` and issue a new one", path.display())
    });
    let changes = Vec::from_iter(user.into_iter().chain(certificate));

    if changes.is_empty() {
        return format!(
            "the etcd at {members} requires no credentials, so whoever has the removed host can \
             still write to it: block that host in the etcd's firewall, or turn on \
             authentication"
        );
    }

    format!(
        "the removed host still has the credentials for the etcd at {members}: {}; then \
         remove unknown hosts, and pass the new credentials to `netpipe fabric init --kv` on a \
         manager, from which all hosts fetch them",
        changes.join(", and ")
    )
}
