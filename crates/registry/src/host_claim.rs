//! Makes sure that no two machines use the same host name in a shared store, where they would
//! remove each other's records. `claim_host_name` registers a name with the machine's ID.
//!
//! A cloned virtual machine has the same ID, but another boot ID. An agent's key from another boot
//! means that this machine has just rebooted, or that the original is still running;
//! `evict_agent_unless_alive` finds out which.

use std::time::{Duration, Instant};

use crate::host::{AgentRecord, HostMachineIdRecord};
use crate::record::{RECORD_VERSION, decode, encode};
use crate::restore_record::RestoreRecord;
use crate::{host_records, keys};
use netpipe_base::{Error, Result, command};
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn};

/// The time without a lease renewal after which an agent counts as dead. Agents renew their leases
/// every 3 seconds.
const AGENT_LEASE_OVERDUE_SECS: i64 = 7;

/// How long to wait for a running agent to answer a liveness probe.
const AGENT_PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

const AGENT_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(30);

pub struct HostNameClaimant<'a> {
    pub host: &'a str,
    /// The machine's ID from `sys::boot::hashed_machine_id`. `None` if the machine has no ID.
    pub machine: Option<String>,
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

        let machine = next_pair();
        let agent = next_pair();
        let last_write = next_pair();
        let last_restore = next_pair();

        Ok(Self {
            machine,
            agent,
            position: last_write.map_or(0, |pair| pair.mod_revision),
            revision,
            restored: last_restore.as_ref().and_then(RestoreRecord::from_key_value),
        })
    }

    /// Reads the registration from an embedded store, in which every change is this host's.
    pub fn read_registration_from_embedded_store(kv: &dyn Kv, host: &str) -> Result<Self> {
        let revision = kv.range(&RangeRequest::for_key(keys::host_last_write_key(host)))?.revision;
        Ok(Self { machine: None, agent: None, position: revision, revision, restored: None })
    }

    /// Returns the time of the store's last restore, or 0 if the store was never restored.
    pub fn restored_at(&self) -> u64 {
        self.restored.map_or(0, |restored| restored.at)
    }

    /// Returns whether the claimant can use the host name without writing to the store.
    ///
    /// That is so if the claimant's machine owns the name (or has no machine ID), and no agent from
    /// another boot is registered under the name. After `false`, `claim_host_name` has work to do.
    /// Fails if another machine owns the name.
    /// Unlike `claim_host_name`, this method does not contact the store.
    pub fn can_use_name_without_new_claim(&self, claimant: &HostNameClaimant<'_>) -> Result<bool> {
        let needs_claim = self.check_name_ownership(claimant)? == NameOwnership::Unclaimed;
        Ok(!needs_claim && decode_agent_if_from_other_boot(self.agent.as_ref(), claimant).is_none())
    }

    fn check_name_ownership(&self, claimant: &HostNameClaimant<'_>) -> Result<NameOwnership> {
        let Some(machine_id) = &claimant.machine else {
            return Ok(NameOwnership::ClaimantHasNoId);
        };
        let Some(stored) = &self.machine else {
            return Ok(NameOwnership::Unclaimed);
        };

        let owner = decode::<HostMachineIdRecord>(&stored.key, &stored.value)?;
        if owner.machine != *machine_id {
            return Err(name_taken_error(claimant, &stored.key));
        }
        Ok(NameOwnership::Claimant)
    }

    /// Permanently registers the host name as belonging to the claimant's machine, unless the
    /// machine has no ID. Also deletes the key of a dead agent from another boot.
    ///
    /// # Errors
    /// A conflict if another machine owns the name, or if another boot of this machine is still
    /// running.
    pub fn claim_host_name(&self, kv: &dyn Kv, claimant: &HostNameClaimant<'_>) -> Result<()> {
        let ownership = self.check_name_ownership(claimant)?;
        if let Some((pair, agent)) = decode_agent_if_from_other_boot(self.agent.as_ref(), claimant)
            && evict_agent_unless_alive(kv, pair, agent, claimant)? == AgentStatus::Alive
        {
            return Err(cloned_machine_error(claimant.host));
        }

        if ownership != NameOwnership::Unclaimed {
            return Ok(());
        }
        let Some(machine) = claimant.machine.clone() else {
            return Ok(());
        };

        let key = keys::host_machine_id_key(claimant.host);
        let version = RECORD_VERSION;
        let value = encode(&HostMachineIdRecord { version, machine })?;
        let if_unclaimed = Txn::when([Compare::key_missing_txn_guard(key.clone())]);
        if !kv.txn(&if_unclaimed.then([Op::put(key, value)]))?.succeeded {
            // Another process claimed the name first. Fail unless it did so for this machine.
            Self::read(kv, claimant.host)?.check_name_ownership(claimant)?;
        }
        Ok(())
    }
}

/// Who owns a host name that no other machine owns.
#[derive(PartialEq, Eq)]
enum NameOwnership {
    Claimant,
    Unclaimed,
    /// The claimant's machine has no ID, so it uses the name without owning it.
    ClaimantHasNoId,
}

fn name_taken_error(claimant: &HostNameClaimant<'_>, machine_key: &[u8]) -> Error {
    let HostNameClaimant { host, prefix, .. } = claimant;
    let key = format!("{prefix}{}", String::from_utf8_lossy(machine_key));
    // The suggested key already starts with the prefix, so `kv del` must not add it again.
    let delete = command!("netpipe kv del")
        .append_literal_if(!prefix.is_empty(), "--kv-prefix ''")
        .operand(&key);

    Error::conflict(format!("another host has the name `{host}` in this store"))
        .with_hint("give this host another name: --host-name NAME (NETPIPE_HOST)")
        .with_hint(format!("if this host replaces it: {delete}"))
        .with_hint(format!(
            "or, to start without its records, on another host: {}",
            command!("netpipe host del").operand(host)
        ))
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

/// Decodes an agent's record, and returns it with its `pair` if the agent is from a different boot
/// than the claimant. A missing or undecodable record gives `None`.
fn decode_agent_if_from_other_boot<'p>(
    pair: Option<&'p KeyValue>,
    claimant: &HostNameClaimant<'_>,
) -> Option<(&'p KeyValue, AgentRecord)> {
    let pair = pair?;
    let agent: AgentRecord = decode(&pair.key, &pair.value).ok()?;
    agent.is_from_other_boot(claimant.boot).then_some((pair, agent))
}

/// Whether the agent that is registered under the host name, with another boot ID, still runs.
#[derive(PartialEq, Eq)]
enum AgentStatus {
    Alive,
    /// The agent's key has been deleted or replaced.
    Gone,
}

/// Deletes the key of another boot's agent, unless that agent is still running.
///
/// The lease alone is no proof: a lease outlasts a power cut, and a restarted store renews all
/// leases. So this function *probes* the agent: it sets the flag `is_probed` in the agent's record,
/// which a running agent clears by rewriting the record. The outcomes are:
///
/// - The lease is overdue, as when the machine has been off for a while. The key is deleted without
///   a probe: `Gone`.
/// - The lease is fresh but nobody answers, as after a quick reboot. The key is deleted at the
///   deadline: `Gone`.
/// - The agent answers, as when this machine is a clone of a running one. The key stays: `Alive`.
/// - The key disappears during the wait, or is rewritten from the claimant's boot. Nothing is left
///   to delete: `Gone`.
fn evict_agent_unless_alive(
    kv: &dyn Kv,
    agent_pair: &KeyValue,
    agent: AgentRecord,
    claimant: &HostNameClaimant<'_>,
) -> Result<AgentStatus> {
    let probe = if is_lease_fresh(kv, agent_pair)? {
        let deadline = Instant::now() + AGENT_PROBE_TIMEOUT;
        Probe { revision: mark_agent_as_probed(kv, agent_pair, agent)?, deadline }
    } else {
        // An agent that has stopped renewing its lease gets no time to answer.
        Probe { revision: agent_pair.mod_revision, deadline: Instant::now() }
    };
    await_agent_probe_answer_or_evict(kv, &agent_pair.key, &probe, claimant)
}

struct Probe {
    /// The revision of the agent's key before any answer.
    revision: Revision,
    deadline: Instant,
}

fn is_lease_fresh(kv: &dyn Kv, agent_pair: &KeyValue) -> Result<bool> {
    let with_keys = false;
    let lease = kv.lease_time_to_live(agent_pair.lease, with_keys)?;
    // `ttl` is the number of seconds left, or -1 if the lease does not exist. A renewal resets
    // `ttl` to `granted_ttl`, so the difference is the time since the last renewal.
    Ok(lease.ttl > 0 && lease.granted_ttl - lease.ttl < AGENT_LEASE_OVERDUE_SECS)
}

/// Sets the flag `is_probed` in the agent's record, and returns the revision of that write. If the
/// flag is already set, or the record has changed meanwhile, returns the revision of `agent_pair`.
fn mark_agent_as_probed(
    kv: &dyn Kv,
    agent_pair: &KeyValue,
    agent: AgentRecord,
) -> Result<Revision> {
    // If the flag is set, another process is already probing the agent, and one answer serves both
    // processes.
    if agent.is_probed {
        return Ok(agent_pair.mod_revision);
    }

    // The flagged record keeps the agent's lease, so that the key still expires if the agent is
    // dead.
    let value = encode(&agent.with_liveness_probe_flag_set())?;
    let put = Op::put_op_with_lease(agent_pair.key.clone(), value, agent_pair.lease);
    let unchanged = Compare::mod_revision_equals(agent_pair.key.clone(), agent_pair.mod_revision);
    let response = kv.txn(&Txn::when([unchanged]).then([put]))?;
    Ok(if response.succeeded { response.revision } else { agent_pair.mod_revision })
}

/// Waits until the agent answers or its `key` disappears. At the deadline, deletes the key.
fn await_agent_probe_answer_or_evict(
    kv: &dyn Kv,
    key: &[u8],
    probe: &Probe,
    claimant: &HostNameClaimant<'_>,
) -> Result<AgentStatus> {
    loop {
        let stored = kv.get(key)?;
        let Some((current, agent)) = decode_agent_if_from_other_boot(stored.as_ref(), claimant)
        else {
            return Ok(AgentStatus::Gone);
        };
        // A new revision counts as an answer only if the probe flag is clear: another process may
        // have written its own probe first.
        if current.mod_revision != probe.revision && !agent.is_probed {
            return Ok(AgentStatus::Alive);
        }

        // The agent has not answered in time. Delete its key, unless the key has changed since the
        // read above: that may be a late answer, which the next round examines.
        if Instant::now() >= probe.deadline {
            let unchanged = Compare::mod_revision_equals(key, current.mod_revision);
            let eviction = Txn::when([unchanged]).then([Op::delete(key)]);
            if kv.txn(&eviction)?.succeeded {
                return Ok(AgentStatus::Gone);
            }
        }
        std::thread::sleep(AGENT_PROBE_POLL_INTERVAL);
    }
}
