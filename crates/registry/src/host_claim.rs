//! What a host asks a shared store first: whether it may have its name, and how far the store has its
//! changes.

use std::time::{Duration, Instant};

use crate::host::{AgentRecord, HostMachineIdRecord};
use crate::record::{RECORD_VERSION, decode, encode};
use crate::restore_record::RestoreRecord;
use crate::{host_records, keys};
use netpipe_base::{Error, Result};
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn};

/// An agent renews its lease every 3 seconds. After so many without, it has ended.
const AGENT_LEASE_OVERDUE_SECS: i64 = 7;

/// The time in which an agent that runs answers a question.
const AGENT_PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

const AGENT_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The machine and the boot that want a host's name.
pub struct HostNameClaimant<'a> {
    pub host: &'a str,
    /// See `sys::boot::hashed_machine_id`.
    pub machine: Option<String>,
    pub boot: &'a str,
    /// What all keys of the store begin with.
    pub prefix: &'a str,
}

pub struct StoredHostRegistration {
    machine: Option<KeyValue>,
    agent: Option<KeyValue>,
    /// The revision of the host's last change; 0 if the store has none.
    pub position: Revision,
    pub revision: Revision,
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
        let (revision, found) =
            host_records::read_ranges_atomically(kv, keys.map(RangeRequest::for_key))?;
        let mut found = found.into_iter();
        let mut next = || found.next()?.kvs.into_iter().next();
        Ok(Self {
            machine: next(),
            agent: next(),
            position: next().map_or(0, |mark| mark.mod_revision),
            revision,
            restored: next().as_ref().and_then(RestoreRecord::from_key_value),
        })
    }

    /// The entry in an embedded store, all of whose changes are the host's.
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

    /// The time of the store's last restore; 0 if there was none.
    pub fn restored_at(&self) -> u64 {
        self.restored.map_or(0, |restored| restored.at)
    }

    /// Whether [`StoredHostRegistration::claim_host_name`] has nothing to do.
    pub fn is_claimed_by(&self, claimant: &HostNameClaimant<'_>) -> Result<bool> {
        let has_name = self.check_name_ownership(claimant)?;
        Ok(has_name && decode_other_boot_agent(self.agent.as_ref(), claimant).is_none())
    }

    fn check_name_ownership(&self, claimant: &HostNameClaimant<'_>) -> Result<bool> {
        let (Some(own), Some(found)) = (&claimant.machine, &self.machine) else {
            return Ok(claimant.machine.is_none());
        };
        if decode::<HostMachineIdRecord>(&found.key, &found.value)?.machine == *own {
            return Ok(true);
        }
        let HostNameClaimant { host, prefix, .. } = claimant;
        let key = format!("{prefix}{}", String::from_utf8_lossy(&found.key));
        let whole = if prefix.is_empty() {
            ""
        } else {
            "--kv-prefix '' "
        };
        Err(
            Error::conflict(format!("another host has the name `{host}` in this store"))
                .with_hint("give this host another name: --host-name NAME (NETPIPE_HOST)")
                .with_hint(format!(
                    "if this host replaces it: netpipe kv del {whole}{key}"
                ))
                .with_hint(format!(
                    "or, to start without its records, on another host: netpipe host del {host}"
                )),
        )
    }

    /// Takes the name for a machine, which keeps it.
    ///
    /// # Errors
    /// A conflict if another machine has it, or another boot of this machine that still runs.
    pub fn claim_host_name(&self, kv: &dyn Kv, claimant: &HostNameClaimant<'_>) -> Result<()> {
        let has_name = self.check_name_ownership(claimant)?;
        if let Some((pair, agent)) = decode_other_boot_agent(self.agent.as_ref(), claimant)
            && probe_or_evict_agent(kv, pair, agent, claimant)?
        {
            return Err(Error::conflict(format!(
                "host `{}` is running already, in another boot: this machine is a clone of it",
                claimant.host
            ))
            .with_hint(
                "give the clone another name and an empty state directory: --host-name NAME \
                 (NETPIPE_HOST)",
            )
            .with_hint("if the clone replaces that machine, shut that one down first"));
        }
        let Some(machine) = claimant.machine.clone().filter(|_| !has_name) else {
            return Ok(());
        };
        let key = keys::host_machine_id_key(claimant.host);
        let version = RECORD_VERSION;
        let own = encode(&HostMachineIdRecord { version, machine })?;
        let free = Txn::when([Compare::key_missing(key.clone())]);
        if !kv.txn(&free.then([Op::put(key, own)]))?.succeeded {
            Self::read(kv, claimant.host)?.check_name_ownership(claimant)?;
        }
        Ok(())
    }
}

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

/// Whether the agent of another boot runs; if not, its key goes. Its lease does not tell: it outlasts a
/// power cut, and a store that starts again renews all leases. So the agent is asked to write its key anew.
fn probe_or_evict_agent(
    kv: &dyn Kv,
    pair: &KeyValue,
    agent: AgentRecord,
    claimant: &HostNameClaimant<'_>,
) -> Result<bool> {
    let when = |revision| Txn::when([Compare::mod_revision_equals(pair.key.clone(), revision)]);
    let lease = kv.lease_time_to_live(pair.lease, false)?;
    let mut asked = pair.mod_revision;
    let mut end = Instant::now();
    if lease.ttl > 0 && lease.granted_ttl - lease.ttl < AGENT_LEASE_OVERDUE_SECS {
        end += AGENT_PROBE_TIMEOUT;
        if !agent.asked {
            let question = encode(&agent.with_liveness_probe())?;
            let put = Op::put_leased(pair.key.clone(), question, pair.lease);
            let answer = kv.txn(&when(asked).then([put]))?;
            asked = if answer.succeeded {
                answer.revision
            } else {
                asked
            };
        }
    }
    loop {
        let now = kv.get(&pair.key)?;
        let Some((now, agent)) = decode_other_boot_agent(now.as_ref(), claimant) else {
            return Ok(false);
        };
        // Another process may have put the question just before this one.
        if now.mod_revision != asked && !agent.asked {
            return Ok(true);
        }
        let delete = when(now.mod_revision).then([Op::delete(pair.key.clone())]);
        if Instant::now() >= end && kv.txn(&delete)?.succeeded {
            return Ok(false);
        }
        std::thread::sleep(AGENT_PROBE_POLL_INTERVAL);
    }
}
