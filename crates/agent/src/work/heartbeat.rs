//! Maintains the lease in a shared store through which other hosts see this agent and its announced
//! services.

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

const RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// How long to wait for a lease renewal. A slower renewal continues in the background.
const RENEW_TIMEOUT: Duration = Duration::from_millis(700);

/// How long a stopping agent waits for its lease to be revoked. If that takes longer, the lease
/// expires by itself.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);

/// A set of announced services, each as its name and address.
pub(super) type AnnouncedServiceAddresses = BTreeSet<(String, SocketAddr)>;

#[derive(Default)]
pub(super) struct AgentLivenessLease(Arc<Mutex<LeaseSession>>);

#[derive(Default)]
struct LeaseSession {
    /// A connection to the store without netpipe's key prefix, because announced services live
    /// outside it.
    kv: Option<Box<dyn Kv>>,
    /// The current lease, or 0 before the first is granted.
    lease: LeaseId,
    /// The key and value of this agent's record.
    agent: Option<(Vec<u8>, Vec<u8>)>,
    /// The services published under this lease, or `None` until the agent's own key is written.
    published: Option<AnnouncedServiceAddresses>,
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

        let remote = ctx
            .records
            .shared_store_config()
            .filter(|_| !ctx.records.is_host_removed());
        let Some(remote) = remote.cloned() else {
            *lock_ignoring_poison(&self.0) = LeaseSession::default();
            return Some(WorkOutcome::Done);
        };

        // Renew on another thread, so that this call can give up while the store hangs.
        let session = Arc::clone(&self.0);
        let host = ctx.host.clone();
        let cache = ctx.records.config().cache.clone();
        let boot_id = ctx.boot_id().ok()?.to_owned();
        let handled_restore_time = ctx
            .fabric_overlay()
            .map(|_| ctx.records.last_handled_restore_time());
        let fence = ctx.records.removal_fence();
        let (result_tx, result_rx) = mpsc::channel();

        std::thread::spawn(move || {
            let mut session = lock_ignoring_poison(&session);
            session.handled_restore_time = handled_restore_time;
            let result = session.renew_and_publish(
                &host,
                &boot_id,
                &remote,
                fence,
                cache.as_ref(),
                &services,
            );
            if result.is_err() {
                // Reconnect next time, because the store's members may have changed.
                session.kv = None;
            }
            drop(session);
            result_tx.send(result)
        });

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

    /// Returns whether a renewal is still waiting for the store.
    pub(super) fn is_renewal_in_flight(&self) -> bool {
        matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }

    /// Revokes the lease, which deletes its keys. Waits at most `REVOKE_TIMEOUT`.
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
    fn renew_and_publish(
        &mut self,
        host: &str,
        boot_id: &str,
        remote: &SharedStoreConfig,
        fence: Option<RemovalFence>,
        cache: Option<&RecordCache>,
        services: &AnnouncedServiceAddresses,
    ) -> Result<()> {
        let with_prefix = |key: &[u8]| [remote.prefix.as_bytes(), key].concat();
        let kv = match &mut self.kv {
            Some(kv) => kv,
            slot => {
                let kv = remote
                    .access
                    .open_store("", with_prefix(&keys::agent_last_write_key(host)))?;
                slot.insert(RemovalFence::wrap_store(fence, kv, &remote.prefix))
            }
        };
        let (key, value) = match &mut self.agent {
            Some(agent) => agent,
            slot => slot.insert(host::build_running_agent_key_value(host, boot_id)?),
        };

        // A new lease is needed at first, and after the old one has expired with all its keys.
        let has_expired = self.lease == 0 || kv.lease_keepalive(self.lease)? == 0;
        if has_expired {
            self.lease = kv.lease_grant(LEASE_TTL_SECS, 0)?.id;
            self.published = None;
        }
        let lease = self.lease;

        // Rewrite the agent's key if it was deleted, or if another boot of this host has asked
        // whether this agent still runs.
        let decode_agent = |value: &[u8]| decode::<AgentRecord>(key, value).unwrap_or_default();
        let needs_rewrite = |contents: &CacheContents| {
            contents
                .get(key)
                .is_none_or(|current| decode_agent(&current).is_probed)
        };
        let cache = cache.filter(|cache| cache.is_current());
        if self.published.is_none() || cache.is_some_and(|cache| cache.read_contents(needs_rewrite))
        {
            // After a store restore, do not write the agent's key before this host has republished
            // its records. Other hosts take the key as the sign that republishing is done.
            if let Some(handled_restore_time) = self.handled_restore_time
                && let Some(restore) = kv.get(&with_prefix(&keys::last_restore_key()))?
                && restore_record::decode_restore_time(Some(restore.value)) != handled_restore_time
            {
                return Ok(());
            }

            let current = kv.get(&with_prefix(key))?;
            // Do not overwrite an agent from another boot. The next process that opens the store
            // checks whether it still runs, and reports or removes it.
            if current
                .as_ref()
                .is_some_and(|current| decode_agent(&current.value).is_from_other_boot(boot_id))
            {
                return Ok(());
            }

            let unchanged = Compare::mod_revision_equals(
                with_prefix(key),
                current.map_or(0, |current| current.mod_revision),
            );
            let put = Op::put_leased(with_prefix(key), value.clone(), lease);
            if !kv.txn(&Txn::when([unchanged]).then([put]))?.succeeded {
                return Ok(());
            }
        }

        let published = self.published.get_or_insert_default();
        publish_service_changes(&**kv, lease, published, services)
    }
}

/// Adds and deletes announcements under `lease`, until `published` equals `services`.
fn publish_service_changes(
    kv: &dyn Kv,
    lease: LeaseId,
    published: &mut AnnouncedServiceAddresses,
    services: &AnnouncedServiceAddresses,
) -> Result<()> {
    for service in published.clone().symmetric_difference(services) {
        let (name, address) = service;
        let address = address.to_string();
        let key = service_announcement::etcd_naming_endpoint_key(name, &address, lease);
        if services.contains(service) {
            let value = service_announcement::etcd_naming_endpoint_json(&address);
            kv.txn(&Txn::unconditional([Op::put_leased(key, value, lease)]))?;
            published.insert(service.clone());
        } else {
            kv.txn(&Txn::unconditional([Op::delete(key)]))?;
            published.remove(service);
        }
    }
    Ok(())
}
