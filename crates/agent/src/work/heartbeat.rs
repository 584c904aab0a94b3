//! The lease in a shared store under which other hosts see this agent and its services.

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

/// The time after which others know that a host is gone, in seconds.
const LEASE_TTL_SECS: i64 = 10;

const RENEW_INTERVAL: Duration = Duration::from_secs(3);

/// How long a renewal is waited for; it goes on by itself after that.
const RENEW_TIMEOUT: Duration = Duration::from_millis(700);

/// How long the agent waits at its end for the lease to be revoked; otherwise it expires.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(700);

/// Names of services with their addresses.
pub(super) type AnnouncedServiceAddresses = BTreeSet<(String, SocketAddr)>;

#[derive(Default)]
pub(super) struct AgentLivenessLease(Arc<Mutex<LeaseSession>>);

#[derive(Default)]
struct LeaseSession {
    /// The whole store: services are not below netpipe's prefix.
    kv: Option<Box<dyn Kv>>,
    lease: LeaseId,
    /// The key and value of this agent.
    agent: Option<(Vec<u8>, Vec<u8>)>,
    /// The services under this lease; `None` until the agent's key is.
    published: Option<AnnouncedServiceAddresses>,
    /// In a fabric, the time of the last restore that the host has given its records back to.
    given_back: Option<u64>,
}

impl AgentLivenessLease {
    /// Keeps this host registered, with exactly these services; takes a new lease when one expires.
    /// None if the store does not answer in time.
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
        let session = Arc::clone(&self.0);
        let host = ctx.host.clone();
        let cache = ctx.records.config().cache.clone();
        let boot = ctx.boot_id().ok()?.to_owned();
        let given_back = ctx
            .fabric_overlay()
            .map(|_| ctx.records.last_handled_restore_time());
        let fence = ctx.records.removal_fence();
        let (done, renewed) = mpsc::channel();
        std::thread::spawn(move || {
            let mut session = lock_ignoring_poison(&session);
            session.given_back = given_back;
            let renewed =
                session.renew_and_publish(&host, &boot, &remote, fence, cache.as_ref(), &services);
            if renewed.is_err() {
                // The members may be others by now.
                session.kv = None;
            }
            drop(session);
            done.send(renewed)
        });
        let error = match renewed.recv_timeout(RENEW_TIMEOUT).ok()? {
            // The store's silence is reported under a key of its own.
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                tracing::debug!("other hosts do not see this one: {error}");
                return None;
            }
            renewed => renewed.err(),
        };
        let what = "cannot announce this host and its services to the other hosts";
        netpipe_context::agent::raise_or_clear_failure_warning(
            what,
            error,
            "make sure that the store accepts writes",
        )
        .inspect(|text| tracing::warn!("{text}"));
        Some(WorkOutcome::Again(RENEW_INTERVAL))
    }

    /// Whether a renewal is waiting for the store.
    pub(super) fn is_renewal_in_flight(&self) -> bool {
        matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }

    pub(super) fn revoke_lease(&self) {
        let session = Arc::clone(&self.0);
        let (done, revoked) = mpsc::channel();
        std::thread::spawn(move || {
            let LeaseSession { kv, lease, .. } =
                std::mem::take(&mut *lock_ignoring_poison(&session));
            done.send(kv.map(|kv| kv.lease_revoke(lease).is_ok()))
        });
        let _ = revoked.recv_timeout(REVOKE_TIMEOUT);
    }
}

impl LeaseSession {
    fn renew_and_publish(
        &mut self,
        host: &str,
        boot: &str,
        remote: &SharedStoreConfig,
        fence: Option<RemovalFence>,
        cache: Option<&RecordCache>,
        services: &AnnouncedServiceAddresses,
    ) -> Result<()> {
        let whole = |key: &[u8]| [remote.prefix.as_bytes(), key].concat();
        let kv = match &mut self.kv {
            Some(kv) => kv,
            none => {
                let kv = remote
                    .access
                    .open_store("", whole(&keys::agent_last_write_key(host)))?;
                none.insert(RemovalFence::wrap_store(fence, kv, &remote.prefix))
            }
        };
        let (key, value) = match &mut self.agent {
            Some(agent) => agent,
            none => none.insert(host::build_running_agent_key_value(host, boot)?),
        };
        if self.lease == 0 || kv.lease_keepalive(self.lease)? == 0 {
            (self.lease, self.published) = (kv.lease_grant(LEASE_TTL_SECS, 0)?.id, None);
        }
        let lease = self.lease;
        let write = |op| kv.txn(&Txn::unconditional([op]));
        // The key may be gone, or another boot of this host may ask whether this one still runs.
        let read = |value: &[u8]| decode::<AgentRecord>(key, value).unwrap_or_default();
        let is_due = |all: &CacheContents| all.get(key).is_none_or(|now| read(&now).asked);
        let cache = cache.filter(|cache| cache.is_current());
        if self.published.is_none() || cache.is_some_and(|cache| cache.read_contents(is_due)) {
            // The key tells other hosts that a restored store has this host's records again.
            if let Some(given_back) = self.given_back
                && let Some(restore) = kv.get(&whole(&keys::last_restore_key()))?
                && restore_record::decode_restore_time(Some(restore.value)) != given_back
            {
                return Ok(());
            }
            let now = kv.get(&whole(key))?;
            // Whoever opens the store finds out whether that agent runs, and reports or removes it.
            if now
                .as_ref()
                .is_some_and(|now| read(&now.value).is_from_other_boot(boot))
            {
                return Ok(());
            }
            let same =
                Compare::mod_revision_equals(whole(key), now.map_or(0, |now| now.mod_revision));
            let put = Op::put_leased(whole(key), value.clone(), lease);
            if !kv.txn(&Txn::when([same]).then([put]))?.succeeded {
                return Ok(());
            }
        }
        let published = self.published.get_or_insert_default();
        for one in published.clone().symmetric_difference(services) {
            let name = &one.0;
            let address = one.1.to_string();
            let key = service_announcement::etcd_naming_endpoint_key(name, &address, lease);
            if services.contains(one) {
                write(Op::put_leased(
                    key,
                    service_announcement::etcd_naming_endpoint_json(&address),
                    lease,
                ))?;
                published.insert(one.clone());
            } else {
                write(Op::delete(key))?;
                published.remove(one);
            }
        }
        Ok(())
    }
}
