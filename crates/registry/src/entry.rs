//! What a host asks a shared store first: whether it may have its name, and how far the store has its
//! changes.

use std::time::{Duration, Instant};

use crate::host::{AgentRecord, HostRecord};
use crate::record::{VERSION, decode, encode};
use crate::restored::Restored;
use crate::{keys, own};
use netpipe_base::{Error, Result};
use netpipe_store::{Compare, KeyValue, Kv, Op, RangeRequest, Revision, Txn};

/// An agent renews its lease every 3 seconds. After so many without, it has ended.
const OVERDUE: i64 = 7;

/// The time in which an agent that runs answers a question.
const ANSWER: Duration = Duration::from_millis(1500);

const LOOK: Duration = Duration::from_millis(30);

/// The machine and the boot that want a host's name.
pub struct Claimant<'a> {
    pub host: &'a str,
    /// See `sys::boot::machine`.
    pub machine: Option<String>,
    pub boot: &'a str,
    /// What all keys of the store begin with.
    pub prefix: &'a str,
}

pub struct Entry {
    machine: Option<KeyValue>,
    agent: Option<KeyValue>,
    /// The revision of the host's last change; 0 if the store has none.
    pub position: Revision,
    pub revision: Revision,
    pub restored: Option<Restored>,
}

impl Entry {
    pub fn read(kv: &dyn Kv, host: &str) -> Result<Self> {
        let keys = [
            keys::host(host),
            keys::agent(host),
            keys::mark(host),
            keys::restored(),
        ];
        let (revision, found) = own::read_all(kv, keys.map(RangeRequest::key))?;
        let mut found = found.into_iter();
        let mut next = || found.next()?.kvs.into_iter().next();
        Ok(Self {
            machine: next(),
            agent: next(),
            position: next().map_or(0, |mark| mark.mod_revision),
            revision,
            restored: next().as_ref().and_then(Restored::of_pair),
        })
    }

    /// The entry in an embedded store, all of whose changes are the host's.
    pub fn of_embedded(kv: &dyn Kv, host: &str) -> Result<Self> {
        let revision = kv.range(&RangeRequest::key(keys::mark(host)))?.revision;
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

    /// Whether [`Entry::claim`] has nothing to do.
    pub fn is_of(&self, claimant: &Claimant<'_>) -> Result<bool> {
        let has_name = self.has_name(claimant)?;
        Ok(has_name && of_other_boot(self.agent.as_ref(), claimant).is_none())
    }

    fn has_name(&self, claimant: &Claimant<'_>) -> Result<bool> {
        let (Some(own), Some(found)) = (&claimant.machine, &self.machine) else {
            return Ok(claimant.machine.is_none());
        };
        if decode::<HostRecord>(&found.key, &found.value)?.machine == *own {
            return Ok(true);
        }
        let Claimant { host, prefix, .. } = claimant;
        let key = format!("{prefix}{}", String::from_utf8_lossy(&found.key));
        let whole = if prefix.is_empty() {
            ""
        } else {
            "--kv-prefix '' "
        };
        Err(
            Error::conflict(format!("another host has the name `{host}` in this store"))
                .hint("give this host another name: --host-name NAME (NETPIPE_HOST)")
                .hint(format!(
                    "if this host replaces it: netpipe kv del {whole}{key}"
                ))
                .hint(format!(
                    "or, to start without its records, on another host: netpipe host del {host}"
                )),
        )
    }

    /// Takes the name for a machine, which keeps it.
    ///
    /// # Errors
    /// A conflict if another machine has it, or another boot of this machine that still runs.
    pub fn claim(&self, kv: &dyn Kv, claimant: &Claimant<'_>) -> Result<()> {
        let has_name = self.has_name(claimant)?;
        if let Some((pair, agent)) = of_other_boot(self.agent.as_ref(), claimant)
            && runs(kv, pair, agent, claimant)?
        {
            return Err(Error::conflict(format!(
                "host `{}` is running already, in another boot: this machine is a clone of it",
                claimant.host
            ))
            .hint(
                "give the clone another name and an empty state directory: --host-name NAME \
                 (NETPIPE_HOST)",
            )
            .hint("if the clone replaces that machine, shut that one down first"));
        }
        let Some(machine) = claimant.machine.clone().filter(|_| !has_name) else {
            return Ok(());
        };
        let (key, version) = (keys::host(claimant.host), VERSION);
        let own = encode(&HostRecord { version, machine })?;
        let free = Txn::when([Compare::missing(key.clone())]);
        if !kv.txn(&free.then([Op::put(key, own)]))?.succeeded {
            Self::read(kv, claimant.host)?.has_name(claimant)?;
        }
        Ok(())
    }
}

fn of_other_boot<'p>(
    pair: Option<&'p KeyValue>,
    claimant: &Claimant<'_>,
) -> Option<(&'p KeyValue, AgentRecord)> {
    let pair = pair?;
    let agent: AgentRecord = decode(&pair.key, &pair.value).ok()?;
    agent.is_of_other(claimant.boot).then_some((pair, agent))
}

/// Whether the agent of another boot runs; if not, its key goes. Its lease does not tell: it outlasts a
/// power cut, and a store that starts again renews all leases. So the agent is asked to write its key anew.
fn runs(kv: &dyn Kv, pair: &KeyValue, agent: AgentRecord, claimant: &Claimant<'_>) -> Result<bool> {
    let when = |revision| Txn::when([Compare::mod_revision(pair.key.clone(), revision)]);
    let lease = kv.lease_time_to_live(pair.lease, false)?;
    let (mut asked, mut end) = (pair.mod_revision, Instant::now());
    if lease.ttl > 0 && lease.granted_ttl - lease.ttl < OVERDUE {
        end += ANSWER;
        if !agent.asked {
            let question = encode(&agent.with_question())?;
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
        let Some((now, agent)) = of_other_boot(now.as_ref(), claimant) else {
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
        std::thread::sleep(LOOK);
    }
}
