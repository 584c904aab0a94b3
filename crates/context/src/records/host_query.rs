//! Asks the agents of other hosts a question, such as how healthy their host is.
//!
//! Hosts cannot always reach each other, so the shared store serves as the mailbox. The asker
//! writes one key, and each agent that it names answers under its own key for that `HostQueryKind`.
//! A host that stays silent is missing from the result. All these keys expire.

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

/// How long to wait for the store, and then for the responses.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);

const KEY_TTL_SECS: i64 = 15;

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum HostQueryKind {
    /// The traffic that the access lists have denied.
    #[default]
    Denied,
    /// The backends' connection counts, and the port conflicts.
    Services,
    /// Like `Services`, but a drained host (one that takes no new connections) first closes the
    /// connections that its drain is waiting for.
    Close,
    /// The results of the host's own health checks.
    Health,
}

impl HostQueryKind {
    pub fn response_key(self, host: &str) -> Vec<u8> {
        match self {
            Self::Denied => keys::denied_traffic_response_key(host),
            Self::Services => keys::backends_query_response_key(host),
            Self::Close => keys::drain_close_response_key(host),
            Self::Health => keys::health_response_key(host),
        }
    }

    /// Returns how long to wait for responses. The wait for `Services` is shorter, because the list
    /// of services is useful without the other hosts' responses.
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
    hosts: BTreeSet<String>,
}

/// Decodes a key that was just written. Returns the kind of query if the key is a query addressed
/// to `host`.
pub fn decode_request_sent_to_this_host(
    host: &str,
    key: &[u8],
    value: &[u8],
) -> Option<HostQueryKind> {
    if !keys::is_outgoing_host_query_key(key) {
        return None;
    }

    let query = decode::<HostQuery>(key, value).ok()?;
    query.hosts.contains(host).then_some(query.subject)
}

enum ResponseWatchEvent {
    /// The watch is established, so no response can be missed.
    Listening,
    Response(String, Vec<u8>),
}

/// Returns a channel that reports when `cache` is listening, and each response from one of `hosts`.
fn subscribe_to_responses(
    cache: &KvCache,
    subject: HostQueryKind,
    hosts: &BTreeSet<String>,
) -> mpsc::Receiver<ResponseWatchEvent> {
    let host_by_response_key: BTreeMap<_, _> =
        hosts.iter().map(|host| (subject.response_key(host), host.clone())).collect();

    let (sender, events) = mpsc::channel();
    cache.subscribe(move |change, _| match change {
        KvCacheEvent::Listed => {
            let _ = sender.send(ResponseWatchEvent::Listening);
        }
        KvCacheEvent::Key { key, after, .. } => {
            if let Some(host) = host_by_response_key.get(key)
                && let Some(value) = after
            {
                let _ = sender.send(ResponseWatchEvent::Response(host.clone(), value.to_vec()));
            }
        }
        KvCacheEvent::Lost | KvCacheEvent::Resumed => {}
    });
    events
}

fn is_any_host_response_outstanding(
    hosts: &BTreeSet<String>,
    responses: &BTreeMap<String, Vec<u8>>,
    is_lost: &dyn Fn(&str) -> bool,
) -> bool {
    hosts.iter().any(|host| !responses.contains_key(host) && !is_lost(host))
}

impl RecordStore {
    /// Sends a query to `hosts`, and returns the responses that arrive in time, by host. Any
    /// response written from now on counts, so one response serves all concurrent queries. Without
    /// a shared store, returns no responses.
    pub fn publish_query_and_wait(
        &self,
        subject: HostQueryKind,
        hosts: &BTreeSet<String>,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, Vec<u8>>> {
        self.query_hosts_and_await_those_not_lost(subject, hosts, interrupt, &|_| false)
    }

    pub fn query_hosts_and_await_those_not_lost(
        &self,
        subject: HostQueryKind,
        hosts: &BTreeSet<String>,
        interrupt: &Interrupt,
        is_lost: &dyn Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut responses = BTreeMap::new();
        if hosts.is_empty() {
            return Ok(responses);
        }
        let Some(remote) = self.shared_store_config() else {
            return Ok(responses);
        };

        // Watch the response keys first. The query is sent only once the watch is established.
        let location =
            remote.to_store_location(keys::host_last_non_record_write_key(&self.config.host));
        let cache = KvCache::start(
            location,
            [KeyRange::from_prefix(keys::all_hosts_marks_and_queries_prefix())],
        )?;

        let events = subscribe_to_responses(&cache, subject, hosts);

        let query = encode(&HostQuery { version: RECORD_VERSION, subject, hosts: hosts.clone() })?;
        let mut unsent_query = Some(query);
        // The first deadline is for the watch, and the second for the responses.
        let mut deadline = Instant::now() + QUERY_TIMEOUT;
        while is_any_host_response_outstanding(hosts, &responses, is_lost)
            && Instant::now() < deadline
        {
            interrupt.fail_if_interrupted()?;
            match events.recv_timeout(INTERRUPT_POLL_INTERVAL) {
                Ok(ResponseWatchEvent::Listening) => {
                    if let Some(query) = unsent_query.take() {
                        self.put_expiring_key(
                            keys::outgoing_host_query_key(&self.config.host),
                            query,
                        )?;
                        deadline = Instant::now() + subject.response_timeout();
                    }
                }
                Ok(ResponseWatchEvent::Response(host, value)) => {
                    responses.insert(host, value);
                }
                Err(_) => {}
            }
        }
        Ok(responses)
    }

    pub fn publish_query_response(&self, subject: HostQueryKind, value: Vec<u8>) -> Result<()> {
        self.put_expiring_key(subject.response_key(&self.config.host), value)
    }

    fn put_expiring_key(&self, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
        let kv = self.open_unjournaled_store()?;
        let let_store_choose_id = 0;
        let lease = kv.lease_grant(KEY_TTL_SECS, let_store_choose_id)?.id;
        kv.txn(&Txn::unconditional([Op::put_op_with_lease(key, value, lease)]))?;
        Ok(())
    }
}
