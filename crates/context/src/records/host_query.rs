//! Asks the agents of other hosts through the shared store, which is the only thing that all hosts can reach.
//!
//! Each host has one key for its question and one for its answer on each [`HostQueryKind`], and all expire. Nothing is
//! written unless somebody asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::RecordStore;
use netpipe_base::Result;
use netpipe_registry::keys;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_store::{KeyRange, KvCache, KvCacheEvent, Op, Txn};
use netpipe_sys::signal::Interrupt;

/// How long the store and the answers are waited for.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// How soon a signal ends that wait.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The lifetime of the keys, in seconds.
const KEY_TTL_SECS: i64 = 15;

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum HostQueryKind {
    /// The traffic that the access lists have denied.
    #[default]
    Denied,
    /// The connections of the backends, and the ports that are taken.
    Services,
    /// The same, after a drained host has closed the connections that its drain waits for.
    Close,
    /// The problems that the host finds on itself.
    Health,
}

impl HostQueryKind {
    pub fn response_key(self, host: &str) -> Vec<u8> {
        match self {
            Self::Denied => keys::query_response_key(host),
            Self::Services => keys::backends_response_key(host),
            Self::Close => keys::drain_close_response_key(host),
            Self::Health => keys::health_response_key(host),
        }
    }

    /// A list of services is of use without a host's answer, so it waits less.
    fn response_timeout(self) -> Duration {
        match self {
            Self::Denied | Self::Close | Self::Health => QUERY_TIMEOUT,
            Self::Services => Duration::from_secs(2),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct HostQuery {
    version: u32,
    #[serde(default)]
    subject: HostQueryKind,
    /// The hosts that are to answer.
    hosts: BTreeSet<String>,
}

/// The subject of a key that was just written, if that is a question to this host.
pub fn decode_request_sent_to_this_host(
    host: &str,
    key: &[u8],
    value: &[u8],
) -> Option<HostQueryKind> {
    let question =
        keys::is_outgoing_host_query_key(key).then(|| decode::<HostQuery>(key, value))?;
    let question = question.ok().filter(|it| it.hosts.contains(host));
    question.map(|it| it.subject)
}

enum ResponseWatchEvent {
    /// The watch is in place, so no answer can be missed.
    Listening,
    Answer(String, Vec<u8>),
}

impl RecordStore {
    /// The answers of those of these hosts that give one in time. Any answer that is written from now on counts, so
    /// one answer serves all who ask at the same time.
    pub fn publish_query_and_wait(
        &self,
        subject: HostQueryKind,
        hosts: &BTreeSet<String>,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, Vec<u8>>> {
        self.publish_query_and_wait_unless_lost(subject, hosts, interrupt, &|_| false)
    }

    /// The same, but a host is no longer waited for once it `is_lost`.
    pub fn publish_query_and_wait_unless_lost(
        &self,
        subject: HostQueryKind,
        hosts: &BTreeSet<String>,
        interrupt: &Interrupt,
        is_lost: &dyn Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut answers = BTreeMap::new();
        let Some(remote) = self.shared_store_config().filter(|_| !hosts.is_empty()) else {
            return Ok(answers);
        };
        let location = remote.to_store_location(keys::agent_last_write_key(&self.config.host));
        let cache = KvCache::start(
            location,
            [KeyRange::from_prefix(
                keys::all_hosts_marks_and_queries_prefix(),
            )],
        )?;
        let awaited = hosts
            .iter()
            .map(|host| (subject.response_key(host), host.clone()));
        let awaited = BTreeMap::from_iter(awaited);
        let (tell, heard) = mpsc::channel();
        cache.subscribe(move |change, _| match change {
            KvCacheEvent::Listed => drop(tell.send(ResponseWatchEvent::Listening)),
            KvCacheEvent::Key { key, now, .. } => {
                if let Some((host, value)) = awaited.get(key).zip(now) {
                    let _ = tell.send(ResponseWatchEvent::Answer(host.clone(), value.to_vec()));
                }
            }
            KvCacheEvent::Lost | KvCacheEvent::Resumed => {}
        });
        let question = encode(&HostQuery {
            version: RECORD_VERSION,
            subject,
            hosts: hosts.clone(),
        })?;
        let mut end = Instant::now() + QUERY_TIMEOUT;
        let mut has_asked = false;
        while hosts
            .iter()
            .any(|it| !answers.contains_key(it) && !is_lost(it))
            && Instant::now() < end
        {
            interrupt.fail_if_interrupted()?;
            match heard.recv_timeout(INTERRUPT_POLL_INTERVAL) {
                Ok(ResponseWatchEvent::Listening) if !has_asked => {
                    self.put_expiring_key(
                        keys::outgoing_host_query_key(&self.config.host),
                        question.clone(),
                    )?;
                    (end, has_asked) = (Instant::now() + subject.response_timeout(), true);
                }
                Ok(ResponseWatchEvent::Answer(host, value)) => drop(answers.insert(host, value)),
                _ => {}
            }
        }
        Ok(answers)
    }

    pub fn publish_query_response(&self, subject: HostQueryKind, value: Vec<u8>) -> Result<()> {
        self.put_expiring_key(subject.response_key(&self.config.host), value)
    }

    /// Writes a key that expires.
    fn put_expiring_key(&self, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
        let kv = self.open_unjournaled_store()?;
        let lease = kv.lease_grant(KEY_TTL_SECS, 0)?.id;
        kv.txn(&Txn::unconditional([Op::put_leased(key, value, lease)]))?;
        Ok(())
    }
}
