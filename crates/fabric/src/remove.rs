//! Removes a host from the fabric, and revokes what it has.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::admin::Admin;
use crate::rotate::Rotated;
use netpipe_base::{Error, Kind, Result, now};
use netpipe_context::records::membership::File;
use netpipe_context::records::removed;
use netpipe_context::{Context, Remote};
use netpipe_exec::fault;
use netpipe_registry::fabric::{self, Hosts, NodeRecord, VtepRecord};
use netpipe_registry::record::{VERSION, encode};
use netpipe_registry::retire::Estate;
use netpipe_registry::trust::{RemovalRecord, Removed};
use netpipe_registry::{Registry, host, keys};
use netpipe_spec::shown;
use netpipe_store::{Kv as _, KvError, Op, Txn};

/// How long a command repeats its work while the store changes its voters, and the pause between two attempts.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(100));

/// The most old removals that one removal deletes.
const MAX_TRIMMED: usize = 16;

impl Admin {
    /// Removes a host from the fabric; `free` handles its records. The first step records the removal, so that an
    /// interrupted call shows in `fabric status`, and a repeated call finishes it. Returns whether the host was in the fabric.
    pub fn remove_host(
        &self,
        host: &str,
        free: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        if let Some(node) = fabric::one(&self.kv, &keys::node(host))? {
            self.kv.txn(&Txn::all(self.record_removal(host, &node)?))?;
            fault::point("the record of the removal")?;
        }
        self.deregister(host, free)
    }

    /// The same without a record of the removal.
    pub(super) fn deregister(
        &self,
        host: &str,
        free: impl FnOnce(&Registry<'_>) -> Result<()>,
    ) -> Result<bool> {
        let node: Option<NodeRecord> = fabric::one(&self.kv, &keys::node(host))?;
        node.iter().try_for_each(|node| self.revoke(node.key))?;
        fault::point("the revocation")?;
        free(&Registry::new(&self.kv, ""))?;
        let ops = [keys::node(host), keys::vtep(host), keys::drain(host)].map(Op::delete);
        self.kv.txn(&Txn::all(ops))?;
        // The host may have had its user made again meanwhile, by repeating its join. See `Admin::grant`.
        node.iter().try_for_each(|node| self.revoke(node.key))?;
        Ok(node.is_some())
    }

    fn record_removal(&self, host: &str, node: &NodeRecord) -> Result<Vec<Op>> {
        if node.manager {
            self.change_ca(|record| _ = record.holders.insert(node.key))?;
        }
        let vtep = fabric::one::<VtepRecord>(&self.kv, &keys::vtep(host));
        let record = RemovalRecord {
            version: VERSION,
            name: host.into(),
            address: vtep.ok().flatten().map(|vtep| vtep.address),
            at: now(),
        };
        let oldest = Removed::read(&self.kv)?
            .trim()
            .into_iter()
            .take(MAX_TRIMMED);
        let oldest = oldest.map(|key| Op::delete(keys::removal(key)));
        let put = Op::put(keys::removal(node.key), encode(&record)?);
        Ok(oldest.chain([put]).collect())
    }

    /// Removes a host whose agent did not run when `estate` was read. If the agent has started since, the host is
    /// already revoked when that shows, so it is expelled and not left half removed.
    pub fn remove_stopped(
        &self,
        ctx: &Context,
        host: &str,
        estate: &Estate,
    ) -> Result<Vec<String>> {
        let (hosts, agents) = (self.hosts()?, host::agents(&self.kv)?);
        match self.remove_host(host, |registry| registry.retire(host, estate)) {
            Err(error) if error.kind() == Kind::Conflict => self.expel(ctx, host),
            removed => {
                removed?;
                self.patiently(ctx, |admin| {
                    admin.revoke_managers(&Removed::read(&admin.kv)?)
                })?;
                Ok(silent(hosts, &agents, host))
            }
        }
    }

    /// Removes a host that may still run. The other hosts drop its packets before its addresses become free.
    /// Returns those that do not, because their agents are stopped.
    pub fn expel(&self, ctx: &Context, host: &str) -> Result<Vec<String>> {
        self.await_majority_without(ctx, host)?;
        // Agents start again when a voter goes, so look first.
        let (hosts, agents) = (self.hosts()?, host::agents(&self.kv)?);
        self.patiently(ctx, |admin| {
            admin.remove_host(host, |_| Ok(()))?;
            admin.revoke_managers(&Removed::read(&admin.kv)?)?;
            // Its services are under the same lease.
            let lease = admin.kv.get(&keys::agent(host))?.map(|pair| pair.lease);
            match lease.map(|lease| admin.kv.lease_revoke(lease)) {
                Some(Err(error)) if !matches!(error, KvError::LeaseNotFound) => Err(error.into()),
                _ => admin.retire(&Registry::new(&admin.kv, ""), host),
            }
        })?;
        Ok(silent(hosts, &agents, host))
    }

    /// Fails unless the other voters can take a voter out of the store without its help. Waits a little, because
    /// an earlier removal may still be changing the voters.
    fn await_majority_without(&self, ctx: &Context, host: &str) -> Result<()> {
        let Some(own) = ctx.membership.as_ref().filter(|_| self.has_members) else {
            return Ok(());
        };
        let deadline = ctx.interrupt.deadline(PATIENCE.0 / 3, PATIENCE.1);
        loop {
            let (hosts, members) = self.patiently(ctx, |it| Ok((it.hosts()?, it.members()?)))?;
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
                    && !own.member_answers(&ctx.state_dir, File::Certificate, vtep.address)
            });
            if others - voters.len() >= majority {
                return Ok(());
            }
            if !deadline.wait()? {
                let mut error = Error::conflict(format!(
                    "the store has no majority without `{}`, so nothing has changed",
                    shown(host)
                ));
                for name in voters.keys() {
                    error = error.hint(format!(
                        "start the manager `{name}`, or remove it first: netpipe host del {name}"
                    ));
                }
                return Err(error.hint(
                    "or cut that host off, and first run this here: netpipe fabric init --recover",
                ));
            }
        }
    }

    /// Whether a removed host of that name may have the key of the current CA.
    pub fn has_lost_ca_to(&self, ctx: &Context, host: &str) -> Result<bool> {
        let (all, ca) =
            self.patiently(ctx, |admin| Ok((Removed::read(&admin.kv)?, admin.ca()?)))?;
        // The host may ask this manager before its controller has seen the record.
        removed::learn(&ctx.state_dir, &all)?;
        let mut all = all.0.iter();
        Ok(all.any(|(key, record)| record.name == host && ca.holders.contains(key)))
    }

    /// Replaces the CA if a removed host of that name may have its key.
    pub fn take_ca_from(&self, ctx: &Context, host: &str) -> Result<Option<Rotated>> {
        let is_lost = self.has_lost_ca_to(ctx, host)?;
        is_lost
            .then(|| self.rotate_ca_when_possible(ctx))
            .transpose()
    }

    /// Repeats work while the store does not answer. A removal may cause an election or a replacement of the CA, so
    /// it connects anew with the host's current certificate, as long as the host is a manager.
    pub(super) fn patiently<T>(
        &self,
        ctx: &Context,
        work: impl Fn(&Self) -> Result<T>,
    ) -> Result<T> {
        let (deadline, mut anew) = (ctx.interrupt.deadline(PATIENCE.0, PATIENCE.1), None);
        loop {
            match work(anew.as_ref().unwrap_or(self)) {
                Err(error) if error.kind() == Kind::Unreachable && deadline.wait()? => {
                    anew = Self::for_command(ctx, "change the fabric").ok().or(anew);
                }
                done => return done,
            }
        }
    }
}

/// The hosts without an agent, besides the removed one.
fn silent(
    hosts: Hosts,
    agents: &BTreeMap<String, host::AgentRecord>,
    removed: &str,
) -> Vec<String> {
    let others = hosts.0.into_keys().filter(|name| name != removed);
    others.filter(|name| !agents.contains_key(name)).collect()
}

/// What the administrator of an external etcd has to do, because a removed host keeps the credentials for it.
pub fn credentials_to_change(etcd: &Remote) -> String {
    let (access, members) = (&etcd.access, etcd.members());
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
