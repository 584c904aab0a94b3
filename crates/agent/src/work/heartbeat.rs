//! Shows the other hosts of a shared store that this host's agent is alive.
//!
//! The agent writes its key, and the services that it announces, under a lease of the store. When the
//! renewals stop, as after a crash, the store deletes those keys by itself.
//!
//! In some situations the key must not be written:
//!
//! - A fabric's store was restored from a backup. The key waits until this host has republished its
//!   records, because the other hosts take it as the sign of that.
//! - An agent from another boot of this host holds the key, and may still be running.
//! - This host was removed from the fabric, and may not write at all. The *removal fence* around
//!   its connection enforces that.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, TryLockError, mpsc};
use std::time::Duration;

use crate::queue::WorkOutcome;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::records::removed_hosts::RemovalFence;
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_registry::cache::RecordCache;
use netpipe_registry::host::{self, AgentRecord};
use netpipe_registry::record::decode;
use netpipe_registry::{keys, restore_record, service_announcement};
use netpipe_store::{CacheContents, Compare, Kv, LeaseId, Op, Txn};

/// The lease's TTL: a dead host's keys disappear this many seconds after its last renewal.
const LEASE_TTL_SECS: i64 = 10;

/// The lease ID that names no lease. Granting it lets the store choose an ID.
const NO_LEASE: LeaseId = 0;

const RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// How long to wait for a lease renewal. A slower renewal continues in the background.
const RENEW_TIMEOUT: Duration = Duration::from_millis(700);

/// How long a stopping agent waits for its lease to be revoked. If that takes longer, the lease
/// expires by itself.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);

pub(super) type AnnouncedServiceAddresses = BTreeSet<(String, SocketAddr)>;

/// The agent's lease. The mutex is held for the whole of a renewal, so a locked mutex shows that
/// one is in flight.
#[derive(Default)]
pub(super) struct AgentLivenessLease(Arc<Mutex<LeaseSession>>);

#[derive(Default)]
struct LeaseSession {
    /// A connection to the store without netpipe's key prefix, because announced services live
    /// outside it.
    kv: Option<Box<dyn Kv>>,
    /// The current lease, or `NO_LEASE` before the first is granted.
    lease: LeaseId,
    /// The key and value of this agent's record.
    agent: Option<(Vec<u8>, Vec<u8>)>,
    /// The services published under this lease, or `None` until the agent's own key is written.
    published: Option<AnnouncedServiceAddresses>,
}

struct Renewal {
    host: String,
    boot_id: String,
    remote: SharedStoreConfig,
    cache: Option<RecordCache>,
    services: AnnouncedServiceAddresses,
    /// On a fabric host, the time of the latest store restore for which this host has republished
    /// its records.
    handled_restore_time: Option<u64>,
}

impl AgentLivenessLease {
    /// Keeps this host registered with exactly `services`, taking a new lease if the old one has
    /// expired. Returns `None` if the store is unreachable or does not respond in time, or if an
    /// earlier renewal is still waiting for it.
    pub(super) fn renew(
        &self,
        ctx: &Context,
        services: AnnouncedServiceAddresses,
    ) -> Option<WorkOutcome> {
        if self.is_renewal_in_flight() {
            return None;
        }

        let store_config =
            ctx.records.shared_store_config().filter(|_| !ctx.records.is_host_removed());
        // If the store is local, or this host was removed from its fabric, there is nobody to show
        // the agent's key to.
        let Some(store_config) = store_config.cloned() else {
            *lock_ignoring_poison(&self.0) = LeaseSession::default();
            return Some(WorkOutcome::Done);
        };

        // Renew on another thread, so that this call can give up while the store hangs.
        let session = Arc::clone(&self.0);
        let renewal = Renewal {
            host: ctx.host.clone(),
            cache: ctx.records.config().cache.clone(),
            boot_id: ctx.boot_id().ok()?.to_owned(),
            handled_restore_time: ctx
                .local_fabric_overlay_config()
                .map(|_| ctx.records.last_handled_restore_time()),
            remote: store_config,
            services,
        };
        let fence = ctx.records.build_removed_host_write_guard();
        let (result_tx, result_rx) = mpsc::channel();

        std::thread::spawn(move || {
            let mut session = lock_ignoring_poison(&session);
            let result = session.renew_lease_and_publish_services(&renewal, fence);
            if result.is_err() {
                // Reconnect next time, because the store's members may have changed.
                session.kv = None;
            }
            drop(session);
            result_tx.send(result)
        });

        // No result in time ends this call with `None`, while the renewal goes on in its thread.
        let error = match result_rx.recv_timeout(RENEW_TIMEOUT).ok()? {
            // An unreachable store is reported under `WorkKey::Store`.
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                tracing::debug!("other hosts do not see this one: {error}");
                return None;
            }
            result => result.err(),
        };

        let warning = "cannot announce this host and its services to the other hosts";
        let hint = "make sure that the store accepts writes";
        if let Some(text) =
            netpipe_context::agent::raise_or_clear_failure_warning(warning, error, hint)
        {
            tracing::warn!("{text}");
        }
        Some(WorkOutcome::Again(RENEW_INTERVAL))
    }

    pub(super) fn is_renewal_in_flight(&self) -> bool {
        matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }

    /// Tries to revoke the lease, which deletes its keys. Waits at most `REVOKE_TIMEOUT`. After a
    /// failed renewal there is no connection, so the lease is left to expire.
    pub(super) fn revoke_lease(&self) {
        let session = Arc::clone(&self.0);
        let (result_tx, result_rx) = mpsc::channel();
        std::thread::spawn(move || {
            let LeaseSession { kv, lease, .. } =
                std::mem::take(&mut *lock_ignoring_poison(&session));
            result_tx.send(kv.map(|kv| kv.lease_revoke(lease).is_ok()))
        });
        let _ = result_rx.recv_timeout(REVOKE_TIMEOUT);
    }
}

impl LeaseSession {
    /// Renews the lease, and writes the agent's key and the announced `services` under it. Writes
    /// nothing while this host has yet to republish after a store restore, or while an agent from
    /// another boot holds the key.
    fn renew_lease_and_publish_services(
        &mut self,
        renewal: &Renewal,
        fence: Option<RemovalFence>,
    ) -> Result<()> {
        let kv = match &mut self.kv {
            Some(kv) => kv,
            slot => slot.insert(renewal.open_store(fence)?),
        };
        let (agent_key, agent_value) = match &mut self.agent {
            Some(agent) => agent,
            slot => {
                slot.insert(host::build_running_agent_key_value(&renewal.host, &renewal.boot_id)?)
            }
        };

        // A new lease is needed at first, and after the old one has expired with all its keys.
        if !keep_lease_alive(&**kv, self.lease)? {
            self.lease = kv.lease_grant(LEASE_TTL_SECS, NO_LEASE)?.id;
            self.published = None;
        }

        // Write the agent's key if this lease does not have it yet, or if it must be rewritten. If
        // that is not possible now, announce no services either.
        let is_key_written =
            self.published.is_some() && !renewal.needs_agent_key_rewrite(agent_key);
        if !is_key_written
            && !renewal.try_write_agent_key(&**kv, self.lease, agent_key, agent_value)?
        {
            return Ok(());
        }

        let published = self.published.get_or_insert_default();
        publish_service_changes(&**kv, self.lease, published, &renewal.services)
    }
}

impl Renewal {
    fn with_prefix(&self, key: &[u8]) -> Vec<u8> {
        [self.remote.prefix.as_bytes(), key].concat()
    }

    /// Connects to the store without netpipe's key prefix, so callers add it through `with_prefix`.
    /// `fence` stops the writes of a removed host.
    fn open_store(&self, fence: Option<RemovalFence>) -> Result<Box<dyn Kv>> {
        let no_prefix = "";
        let last_write_key = self.with_prefix(&keys::host_last_non_record_write_key(&self.host));
        let kv = self.remote.access.open_store(no_prefix, last_write_key)?;
        Ok(RemovalFence::wrap_store_to_block_removed_host(fence, kv, &self.remote.prefix))
    }

    /// Returns whether the cache shows that the agent's key was deleted, or that another boot of this
    /// host has asked whether this agent still runs. Either calls for rewriting the key.
    fn needs_agent_key_rewrite(&self, key: &[u8]) -> bool {
        let Some(cache) = self.cache.as_ref().filter(|cache| cache.is_current()) else {
            return false;
        };
        cache.with_read_locked_contents(|contents: &CacheContents| {
            contents
                .get(key)
                .is_none_or(|current| decode_agent_record_or_default(key, &current).is_probed)
        })
    }

    /// Writes the agent's key under `lease`. Returns `false` if it must not be written now, or has
    /// just changed.
    fn try_write_agent_key(
        &self,
        kv: &dyn Kv,
        lease: LeaseId,
        key: &[u8],
        value: &[u8],
    ) -> Result<bool> {
        // Other hosts take the key as the sign that this host has republished its records.
        if self.must_republish_after_store_restore(kv)? {
            return Ok(false);
        }

        // Do not overwrite an agent from another boot. The next process that opens the store checks
        // whether it still runs, and reports or removes it.
        let current = kv.get(&self.with_prefix(key))?;
        if let Some(current) = &current
            && decode_agent_record_or_default(key, &current.value).is_from_other_boot(&self.boot_id)
        {
            return Ok(false);
        }

        // Write only if the key is still as it was just read. Revision 0 stands for a key that does
        // not exist.
        let unchanged = Compare::mod_revision_equals(
            self.with_prefix(key),
            current.map_or(0, |current| current.mod_revision),
        );
        let put = Op::put_op_with_lease(self.with_prefix(key), value.to_vec(), lease);
        Ok(kv.txn(&Txn::when([unchanged]).then([put]))?.succeeded)
    }

    /// Returns whether the store was restored, and this host has yet to republish its records.
    fn must_republish_after_store_restore(&self, kv: &dyn Kv) -> Result<bool> {
        let Some(handled_restore_time) = self.handled_restore_time else {
            return Ok(false);
        };
        let Some(restore) = kv.get(&self.with_prefix(&keys::last_restore_key()))? else {
            return Ok(false);
        };
        Ok(restore_record::decode_restore_time(Some(restore.value)) != handled_restore_time)
    }
}

/// Renews `lease`. Returns `false` if there is none yet, or it has expired.
fn keep_lease_alive(kv: &dyn Kv, lease: LeaseId) -> Result<bool> {
    if lease == NO_LEASE {
        return Ok(false);
    }
    let remaining_ttl = kv.lease_keepalive(lease)?;
    Ok(remaining_ttl != 0)
}

/// Decodes an agent's record. One that cannot be decoded counts as the default record.
fn decode_agent_record_or_default(key: &[u8], value: &[u8]) -> AgentRecord {
    decode(key, value).unwrap_or_default()
}

/// Adds and deletes announcements under `lease`, until `published` equals `services`.
fn publish_service_changes(
    kv: &dyn Kv,
    lease: LeaseId,
    published: &mut AnnouncedServiceAddresses,
    services: &AnnouncedServiceAddresses,
) -> Result<()> {
    // Visit each service that is in just one of the two sets. `published` follows each write, so it
    // stays accurate after a failure.
    for service in published.clone().symmetric_difference(services) {
        let (name, address) = service;
        let address = address.to_string();
        let key = service_announcement::etcd_naming_endpoint_key(name, &address, lease);
        if services.contains(service) {
            let value = service_announcement::etcd_naming_endpoint_json(&address);
            kv.txn(&Txn::unconditional([Op::put_op_with_lease(key, value, lease)]))?;
            published.insert(service.clone());
        } else {
            kv.txn(&Txn::unconditional([Op::delete(key)]))?;
            published.remove(service);
        }
    }
    Ok(())
}
