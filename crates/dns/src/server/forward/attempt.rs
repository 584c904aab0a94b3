//! Races one query through a list of upstream servers, each with a head start over the next, and
//! picks the best response.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use super::{DNS_PORT, DnsForwarder};
use crate::server::upstream_query::{UpstreamResponse, UpstreamServer};
use crate::{ClientQuotaKey, DnsMessage, UpstreamDnsConfig, UpstreamResponseQuality};
use netpipe_base::lock_ignoring_poison;

const MAX_DELAY_BEFORE_NEXT_SERVER: Duration = Duration::from_secs(1);

/// How long an upstream server counts as unresponsive after a timeout. During that time, the next
/// server is queried after waiting only [`UNRESPONSIVE_SERVER_WAIT`] for this one.
const UNRESPONSIVE_MARK_TTL: Duration = Duration::from_secs(30);
const UNRESPONSIVE_SERVER_WAIT: Duration = Duration::from_millis(200);

/// The host's DNS servers that have recently timed out. Servers queried inside a namespace are not
/// tracked, because each container has a separate Docker server.
#[derive(Default)]
pub(super) struct UnresponsiveServers {
    marked_at: Mutex<HashMap<SocketAddr, Instant>>,
}

impl UnresponsiveServers {
    fn prune_and_check_server_unresponsive(&self, server: UpstreamServer<'_>) -> bool {
        let mut marked_at = lock_ignoring_poison(&self.marked_at);
        marked_at.retain(|_, since| since.elapsed() < UNRESPONSIVE_MARK_TTL);
        server.netns.is_none() && marked_at.contains_key(&server.address)
    }

    /// Marks `server` as unresponsive. An existing mark is not renewed.
    fn mark(&self, server: UpstreamServer<'_>) {
        let mut marked_at = lock_ignoring_poison(&self.marked_at);
        if server.netns.is_none() {
            marked_at.entry(server.address).or_insert_with(Instant::now);
        }
    }

    fn unmark(&self, server: UpstreamServer<'_>) {
        let mut marked_at = lock_ignoring_poison(&self.marked_at);
        if server.netns.is_none() {
            marked_at.remove(&server.address);
        }
    }
}

pub(super) struct ForwardingAttempt<'r> {
    pub(super) forwarder: &'r DnsForwarder,
    pub(super) quota_key: ClientQuotaKey,
    pub(super) query: DnsMessage<'r>,
    pub(super) options: UpstreamDnsConfig,
    /// The time shortly before a client that uses the host's resolver options gives up.
    pub(super) deadline: Instant,
    /// Whether Docker's DNS server cannot reach its upstream, and so times out for all names but
    /// its own.
    pub(super) is_docker_cut_off: bool,
    /// Whether the query must leave through a tenant's exit, from which the host's first DNS server
    /// may be unreachable.
    pub(super) uses_exit: bool,
}

struct ServerWaits {
    /// The time after which the next server is queried too.
    head_start: Duration,
    /// When to give up on this server, if a later server has responded without finding the name.
    deadline: Instant,
}

enum RaceWinner {
    FirstServer(Option<UpstreamResponse>),
    LaterServers(Option<UpstreamResponse>),
}

type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Option<UpstreamResponse>> + Send + 'a>>;

impl ForwardingAttempt<'_> {
    /// Queries the first server, and the later servers once the first has failed or used up its
    /// head start.
    ///
    /// The waits must overlap, because a client waits no longer for netpipe than the host waits for
    /// one server. The future is boxed because the function is recursive.
    pub(super) fn query_servers_staggered<'a>(
        &'a self,
        servers: &'a [UpstreamServer<'a>],
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let (&first, later_servers) = servers.split_first()?;
            let waits = self.choose_head_start_and_deadline(first);
            let mut first_query = pin!(self.query_server(first));
            // This future sends nothing until it is polled.
            let mut later_query = self.query_servers_staggered(later_servers);

            // Give the first server its head start alone. After that, let it race against all later
            // servers. `biased` makes the first server win a tie.
            let winner = match timeout(waits.head_start, &mut first_query).await {
                Ok(response) => RaceWinner::FirstServer(response),
                Err(_elapsed) => tokio::select! {
                    biased;
                    response = &mut first_query => RaceWinner::FirstServer(response),
                    response = &mut later_query => RaceWinner::LaterServers(response),
                },
            };

            match winner {
                RaceWinner::FirstServer(response) if is_definitive_response(response.as_ref()) => {
                    response
                }
                RaceWinner::FirstServer(response) => {
                    choose_better_response(response, later_query.await)
                }
                RaceWinner::LaterServers(response) => {
                    self.await_slower_preferred_server(first, first_query, waits.deadline, response)
                        .await
                }
            }
        })
    }

    fn choose_head_start_and_deadline(&self, server: UpstreamServer<'_>) -> ServerWaits {
        // A server is cut off if queries to it are probably dropped: any server behind a tenant's
        // exit, or a netns server while Docker cannot reach its own upstream.
        let is_cut_off = self.uses_exit || (self.is_docker_cut_off && server.netns.is_some());
        if is_cut_off || self.forwarder.unresponsive.prune_and_check_server_unresponsive(server) {
            let already_expired = Instant::now();
            return ServerWaits { head_start: UNRESPONSIVE_SERVER_WAIT, deadline: already_expired };
        }

        let fifth_of_client_timeout = self.options.timeout / 5;
        ServerWaits {
            head_start: MAX_DELAY_BEFORE_NEXT_SERVER.min(fifth_of_client_timeout),
            deadline: self.deadline,
        }
    }

    /// Returns the best response when the later servers have finished before `server`, whose query
    /// is still running.
    async fn await_slower_preferred_server(
        &self,
        server: UpstreamServer<'_>,
        running_query: impl Future<Output = Option<UpstreamResponse>>,
        deadline: Instant,
        later_response: Option<UpstreamResponse>,
    ) -> Option<UpstreamResponse> {
        if has_found_name(later_response.as_ref()) {
            return later_response;
        }
        if later_response.is_none() {
            return running_query.await;
        }

        // Keep waiting: the server may be slow, but the only one that knows the name.
        let Ok(response) = timeout_at(deadline, running_query).await else {
            self.forwarder.unresponsive.mark(server);
            return later_response;
        };
        choose_better_response(response, later_response)
    }

    /// Queries one server within the client's socket quota. Returns `None` if the server does not
    /// respond, or if the quota evicts the query.
    async fn query_server(&self, server: UpstreamServer<'_>) -> Option<UpstreamResponse> {
        let permit = self.forwarder.sockets.acquire(self.quota_key).await;
        let response = permit.run_until_evicted(server.query(&self.query, &self.options)).await??;
        self.forwarder.unresponsive.unmark(server);
        Some(response)
    }

    /// Falls back to another DNS server on port 53 of `bridge_address`, if the `response` of the
    /// host's servers did not find the name.
    ///
    /// Without netpipe, the client would have queried that server. The wait is short, because that
    /// server answers for its own names at once.
    pub(super) async fn fall_back_to_other_dns_on_bridge_ip(
        &self,
        response: Option<UpstreamResponse>,
        bridge_address: IpAddr,
    ) -> Option<UpstreamResponse> {
        if has_found_name(response.as_ref()) || !crate::is_port_53_bound_on_host(bridge_address) {
            return response;
        }

        let server =
            UpstreamServer { address: SocketAddr::new(bridge_address, DNS_PORT), netns: None };
        // Wait just briefly if there is already a definitive "no such name" to send, and longer if
        // there is nothing usable.
        let wait = if is_definitive_response(response.as_ref()) {
            UNRESPONSIVE_SERVER_WAIT
        } else {
            MAX_DELAY_BEFORE_NEXT_SERVER
        };
        let colocated_response = timeout(wait, self.query_server(server)).await.ok().flatten();

        // A found name wins even over a definitive "no such name", which `choose_better_response`
        // would keep.
        if has_found_name(colocated_response.as_ref()) {
            return colocated_response;
        }
        choose_better_response(response, colocated_response)
    }
}

/// Returns the quality of a response. `None`, for no response, is less than any quality.
fn quality_of(response: Option<&UpstreamResponse>) -> Option<UpstreamResponseQuality> {
    response.map(|(quality, _answer)| *quality)
}

fn has_found_name(response: Option<&UpstreamResponse>) -> bool {
    quality_of(response) == Some(UpstreamResponseQuality::Found)
}

/// Returns whether libc would accept this response without trying another server.
fn is_definitive_response(response: Option<&UpstreamResponse>) -> bool {
    quality_of(response) >= Some(UpstreamResponseQuality::Absent)
}

fn choose_better_response(
    earlier: Option<UpstreamResponse>,
    later: Option<UpstreamResponse>,
) -> Option<UpstreamResponse> {
    let is_later_better = quality_of(later.as_ref()) > quality_of(earlier.as_ref());
    if is_later_better && !is_definitive_response(earlier.as_ref()) { later } else { earlier }
}
