//! A host's first checks on a shared store: whether the host may use its name, and up to which
//! revision the store has the host's changes.

use std::time::{Duration, Instant};

use crate::host::{AgentRecord, HostMachineIdRecord};
use crate::record::{RECORD_VERSION, decode, encode};
use crate::restore_record::RestoreRecord;
use crate::{host_records, keys};
use netpipe_base::{Error, Result};
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn};

/// The time without a lease renewal after which an agent counts as dead. Agents renew their leases
/// every 3 seconds.
const AGENT_LEASE_OVERDUE_SECS: i64 = 7;

/// How long to wait for a running agent to answer a liveness probe.
const AGENT_PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

const AGENT_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The machine and boot that want to use a host name.
pub struct HostNameClaimant<'a> {
    pub host: &'a str,
    /// The machine's ID from `sys::boot::hashed_machine_id`. `None` if the machine has no ID.
    pub machine: Option<String>,
    /// The kernel's ID of the current boot.
    pub boot: &'a str,
    /// The prefix of all of netpipe's keys in the store (`--kv-prefix`).
    pub prefix: &'a str,
}

/// What the store knows about one host name, read at a single revision.
pub struct StoredHostRegistration {
    /// The record of the machine that has claimed the name.
    machine: Option<KeyValue>,
    /// The record of the agent that runs under the name.
    agent: Option<KeyValue>,
    /// The revision of the host's last change in the store, or 0 if the store has no change from
    /// the host.
    pub position: Revision,
    /// The store's revision at the time of the read.
    pub revision: Revision,
    /// The store's last restore from a backup, if any.
    pub restored: Option<RestoreRecord>,
}

impl StoredHostRegistration {
    pub fn read(kv: &dyn Kv, host: &str) -> Result<Self> {
        let keys = [
            keys::host_machine_id_key(host),
            keys::running_agent_key(host),
            keys::host_last_write_key(host),
            keys::last_restore_key(),
        ];
        let (revision, responses) =
            host_records::read_ranges_atomically(kv, keys.map(RangeRequest::for_key))?;
        let mut responses = responses.into_iter();
        let mut next_pair = || responses.next()?.kvs.into_iter().next();

        Ok(Self {
            machine: next_pair(),
            agent: next_pair(),
            position: next_pair().map_or(0, |pair| pair.mod_revision),
            revision,
            restored: next_pair().as_ref().and_then(RestoreRecord::from_key_value),
        })
    }

    /// Reads the registration from an embedded store, in which every change is this host's.
    pub fn read_embedded(kv: &dyn Kv, host: &str) -> Result<Self> {
        let revision = kv
            .range(&RangeRequest::for_key(keys::host_last_write_key(host)))?
            .revision;
        Ok(Self {
            machine: None,
            agent: None,
            position: revision,
            revision,
            restored: None,
        })
    }

    /// Returns the time of the store's last restore, or 0 if the store was never restored.
    pub fn restored_at(&self) -> u64 {
        self.restored.map_or(0, |restored| restored.at)
    }

    /// Returns whether the host name needs no further claiming. That is so if the claimant's
    /// machine owns the name (or has no machine ID), and no agent from another boot is registered
    /// under the name. Fails if another machine owns the name.
    pub fn is_claimed_by(&self, claimant: &HostNameClaimant<'_>) -> Result<bool> {
        let has_name = self.check_name_ownership(claimant)?;
        Ok(has_name && decode_other_boot_agent(self.agent.as_ref(), claimant).is_none())
    }

    /// Returns `true` if the claimant's machine owns the name or has no machine ID, and `false` if
    /// the name is unclaimed. Fails if another machine owns the name.
    fn check_name_ownership(&self, claimant: &HostNameClaimant<'_>) -> Result<bool> {
        let (Some(machine_id), Some(stored)) = (&claimant.machine, &self.machine) else {
            return Ok(claimant.machine.is_none());
        };
        if decode::<HostMachineIdRecord>(&stored.key, &stored.value)?.machine == *machine_id {
            return Ok(true);
        }

        let HostNameClaimant { host, prefix, .. } = claimant;
        let key = format!("{prefix}{}", String::from_utf8_lossy(&stored.key));
        let prefix_option = if prefix.is_empty() {
            ""
        } else {
            "--kv-prefix '' "
        };
        Err(
            Error::conflict(format!("another host has the name `{host}` in this store"))
                .with_hint("give this host another name: --host-name NAME (NETPIPE_HOST)")
                .with_hint(format!(
                    "if this host replaces it: netpipe kv del {prefix_option}{key}"
                ))
                .with_hint(format!(
                    "or, to start without its records, on another host: netpipe host del {host}"
                )),
        )
    }

    /// Permanently registers the host name as belonging to the claimant's machine, unless the
    /// machine has no ID. Also deletes the key of a dead agent from another boot.
    ///
    /// # Errors
    /// A conflict if another machine owns the name, or if another boot of this machine is still
    /// running.
    pub fn claim_host_name(&self, kv: &dyn Kv, claimant: &HostNameClaimant<'_>) -> Result<()> {
        let has_name = self.check_name_ownership(claimant)?;
        if let Some((pair, agent)) = decode_other_boot_agent(self.agent.as_ref(), claimant) {
            let is_running = probe_or_evict_agent(kv, pair, agent, claimant)?;
            if is_running {
                return Err(cloned_machine_error(claimant.host));
            }
        }

        if has_name {
            return Ok(());
        }
        let Some(machine) = claimant.machine.clone() else {
            return Ok(());
        };

        let key = keys::host_machine_id_key(claimant.host);
        let version = RECORD_VERSION;
        let value = encode(&HostMachineIdRecord { version, machine })?;
        let if_unclaimed = Txn::when([Compare::key_missing(key.clone())]);
        if !kv.txn(&if_unclaimed.then([Op::put(key, value)]))?.succeeded {
            // Another process claimed the name first. Fail unless it did so for this machine.
            Self::read(kv, claimant.host)?.check_name_ownership(claimant)?;
        }
        Ok(())
    }
}

fn cloned_machine_error(host: &str) -> Error {
    let message = format!(
        "host `{host}` is already running, with another boot ID: this machine is a clone of it"
    );
    Error::conflict(message)
        .with_hint(
            "give the clone another name and an empty state directory: --host-name NAME \
             (NETPIPE_HOST)",
        )
        .with_hint("if the clone replaces that machine, shut that one down first")
}

/// Decodes an agent's record, and returns it if the agent runs in another boot than the claimant.
fn decode_other_boot_agent<'p>(
    pair: Option<&'p KeyValue>,
    claimant: &HostNameClaimant<'_>,
) -> Option<(&'p KeyValue, AgentRecord)> {
    let pair = pair?;
    let agent: AgentRecord = decode(&pair.key, &pair.value).ok()?;
    agent
        .is_from_other_boot(claimant.boot)
        .then_some((pair, agent))
}

/// Returns whether the agent of another boot is still running, and deletes its key if it is not.
///
/// The lease alone is no proof: a lease outlasts a power cut, and a restarted store renews all
/// leases. So this function marks the agent's key, and waits for the agent to rewrite it.
fn probe_or_evict_agent(
    kv: &dyn Kv,
    pair: &KeyValue,
    agent: AgentRecord,
    claimant: &HostNameClaimant<'_>,
) -> Result<bool> {
    let if_unchanged =
        |revision| Txn::when([Compare::mod_revision_equals(pair.key.clone(), revision)]);
    let lease = kv.lease_time_to_live(pair.lease, false)?;
    let mut probe_revision = pair.mod_revision;
    let mut deadline = Instant::now();

    // Probe the agent only if it has renewed its lease recently. Otherwise evict it at once.
    let is_lease_fresh = lease.ttl > 0 && lease.granted_ttl - lease.ttl < AGENT_LEASE_OVERDUE_SECS;
    if is_lease_fresh {
        deadline += AGENT_PROBE_TIMEOUT;
        if !agent.is_probed {
            let probe = encode(&agent.with_liveness_probe())?;
            let put = Op::put_leased(pair.key.clone(), probe, pair.lease);
            let response = kv.txn(&if_unchanged(probe_revision).then([put]))?;
            if response.succeeded {
                probe_revision = response.revision;
            }
        }
    }

    // Wait until the agent answers or its key disappears. At the deadline, delete the key.
    loop {
        let current = kv.get(&pair.key)?;
        let Some((current, agent)) = decode_other_boot_agent(current.as_ref(), claimant) else {
            return Ok(false);
        };
        // A new revision counts as an answer only if the probe flag is clear: another process may
        // have written its own probe first.
        if current.mod_revision != probe_revision && !agent.is_probed {
            return Ok(true);
        }

        if Instant::now() >= deadline {
            let delete = if_unchanged(current.mod_revision).then([Op::delete(pair.key.clone())]);
            if kv.txn(&delete)?.succeeded {
                return Ok(false);
            }
        }
        std::thread::sleep(AGENT_PROBE_POLL_INTERVAL);
    }
}
