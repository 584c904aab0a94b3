//! Forwards DNS queries to upstream servers.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout, timeout_at};

use super::limits;
use super::upstream_query::{UpstreamResponse, UpstreamServer};
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::quota::PerClientQuota;
use crate::{ClientQuotaKey, DnsMessage, UpstreamDnsConfig, UpstreamResponseQuality};
use netpipe_base::lock_ignoring_poison;

const DNS_PORT: u16 = 53;

/// How long to wait for Docker's DNS server to answer for one of its own names. Clients wait 5 s in
/// all, which leaves time for netpipe's answer.
const DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for Docker's DNS server to resolve a name that netpipe also knows. The timeout
/// is short because, if the name exists only on other hosts, Docker forwards the query to external
/// servers.
const SHORT_DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum time to wait for one upstream server before also querying the next.
const MAX_DELAY_BEFORE_NEXT_SERVER: Duration = Duration::from_secs(1);

/// How long an upstream server counts as unresponsive after a timeout. During that time, the next
/// server is queried after waiting only [`UNRESPONSIVE_SERVER_WAIT`] for this one.
const UNRESPONSIVE_MARK_TTL: Duration = Duration::from_secs(30);
const UNRESPONSIVE_SERVER_WAIT: Duration = Duration::from_millis(200);

/// A client whose query is forwarded, and the upstream servers that may be used for it.
#[derive(Clone)]
pub struct ClientUpstreamRoute {
    pub address: IpAddr,
    /// The host's address on the client's bridge, where another DNS server may listen too.
    pub server: Option<IpAddr>,
    pub is_in_tenant: bool,
    pub quota_key: ClientQuotaKey,
    /// The engine's DNS server or the client's `--dns` servers, with the namespace from which to
    /// query them.
    pub netns_upstreams: Option<ServersQueriedInsideNetns>,
    /// Whether the host's DNS servers may be used: the client has no `--dns` servers, and has
    /// outbound access through this host.
    pub uses_host_servers: bool,
    /// The tenant's router, from whose namespace the host's DNS servers are queried. `Some` only if
    /// the client's tenant has an exit, such as a VPN, for its outbound traffic.
    pub router: Option<ServersQueriedInsideNetns>,
}

/// Which upstream servers get a query. `docker` means the servers that are queried inside the
/// client's namespace: its engine's, or its `--dns` servers. They are queried before the host's.
#[derive(Clone, Copy, PartialEq, Eq)]
struct UpstreamSelection {
    docker: bool,
    host: bool,
}

/// A query that is waiting for upstream servers. If the client repeats the query, the repeat waits
/// for the same response. An attacker therefore has only one ID to guess (RFC 5452 section 5), and
/// a forwarding loop through other servers ends here.
struct InFlightQuery {
    /// The client's quota key and address. The key is needed because tenants' addresses may
    /// overlap.
    client: (ClientQuotaKey, IpAddr),
    is_from_tenant: bool,
    route: UpstreamSelection,
    /// The random message ID with which the query was sent upstream.
    id: u16,
    response: OnceCell<Option<UpstreamResponse>>,
}

/// The in-flight queries, by [`DnsMessage::deduplication_key`].
type InFlightQueryMap = Mutex<HashMap<Vec<u8>, Vec<Arc<InFlightQuery>>>>;

/// A task's handle on an in-flight query. Dropping it removes the query from the map if the query
/// is answered or has no other waiter.
struct InFlightWaiter<'f> {
    in_flight: &'f InFlightQueryMap,
    key: Vec<u8>,
    query: Arc<InFlightQuery>,
}

impl Drop for InFlightWaiter<'_> {
    fn drop(&mut self) {
        let mut in_flight = lock_ignoring_poison(self.in_flight);
        // A reference count of 2 means that only this waiter and the map are left.
        let is_over = self.query.response.initialized() || Arc::strong_count(&self.query) <= 2;
        if is_over && let Some(same_question) = in_flight.get_mut(&self.key) {
            same_question.retain(|other| !Arc::ptr_eq(other, &self.query));
            if same_question.is_empty() {
                in_flight.remove(&self.key);
            }
        }
    }
}

pub struct DnsForwarder {
    /// Limits the sockets that each client's queries have open to upstream servers.
    sockets: PerClientQuota<ClientQuotaKey>,
    in_flight: InFlightQueryMap,
    /// The host's DNS servers that have timed out, and when they did.
    unresponsive: Mutex<HashMap<SocketAddr, Instant>>,
}

impl DnsForwarder {
    pub fn new() -> Self {
        Self {
            sockets: limits::new_upstream_socket_quota(),
            in_flight: Mutex::default(),
            unresponsive: Mutex::default(),
        }
    }

    /// Returns the best response of the servers in the client's namespace and, if the client may
    /// use them, of the host's servers.
    pub async fn forward(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let response = self
            .forward_deduplicated(query, client, client.uses_host_servers)
            .await;
        response.map(|(_, answer)| answer)
    }

    /// Returns the response of the DNS server in the client's namespace, usually Docker's, if that
    /// server knows the name. The host's servers are not queried.
    pub async fn query_docker_dns(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let lookup = async {
            let (quality, answer) = self.forward_deduplicated(query, client, false).await?;
            if quality == UpstreamResponseQuality::Found {
                return Some(answer);
            }

            // An empty answer does not show whether Docker knows the name, because Docker has no
            // IPv6 address for most of its names. So send an A query to find out.
            let a_query = crate::copy_as_type_a_query(query)?;
            let (quality, _) = self
                .forward_deduplicated(&DnsMessage::parse(&a_query)?, client, false)
                .await?;
            (quality == UpstreamResponseQuality::Found).then_some(answer)
        };
        timeout(DOCKER_LOOKUP_TIMEOUT, lookup).await.ok()?
    }

    /// Returns the response of Docker's DNS server if it resolves the name to an IPv4 address in
    /// one of `subnets`.
    pub async fn query_docker_dns_within_subnets(
        &self,
        subnets: &[IpNetwork],
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let lookup = async {
            let a_query = crate::copy_as_type_a_query(query);
            let first = DnsMessage::parse(a_query.as_deref().unwrap_or(query.bytes()))?;
            let (_, answer) = self.forward_deduplicated(&first, client, false).await?;
            let is_inside = |ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*ip));
            if !crate::extract_answer_addresses(&answer)
                .iter()
                .any(is_inside)
            {
                return None;
            }
            if a_query.is_none() {
                return Some(answer);
            }

            // The A query was only a check, so now send the client's own query.
            let (_, answer) = self.forward_deduplicated(query, client, false).await?;
            Some(answer)
        };
        timeout(SHORT_DOCKER_LOOKUP_TIMEOUT, lookup).await.ok()?
    }

    /// Forwards `query`, or waits for the response to the client's identical query that is already
    /// in flight.
    async fn forward_deduplicated(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
        use_host_servers: bool,
    ) -> Option<UpstreamResponse> {
        let use_docker = client.netns_upstreams.is_some();
        let waiter = self.join_or_add_in_flight_query(
            query,
            client,
            UpstreamSelection {
                docker: use_docker,
                host: use_host_servers,
            },
        )?;
        let pending = &waiter.query;
        let send_query = || self.query_upstreams(query, client, pending);
        pending.response.get_or_init(send_query).await.clone()
    }

    /// Sends `query` to the upstream servers that `pending` selects, and returns the best response.
    async fn query_upstreams(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
        pending: &InFlightQuery,
    ) -> Option<UpstreamResponse> {
        let sent = query.copy_with_id(pending.id);
        let router = client.router.as_ref();
        let options = match router {
            Some(_) => UpstreamDnsConfig::read_non_local_servers(),
            None => UpstreamDnsConfig::read(),
        };
        let netns_upstreams = if pending.route.docker {
            client.netns_upstreams.as_ref()
        } else {
            None
        };

        // List the servers in the order in which they are tried.
        let mut servers = Vec::new();
        if let Some(upstreams) = netns_upstreams {
            for ip in &upstreams.servers {
                servers.push(UpstreamServer {
                    address: SocketAddr::new(*ip, DNS_PORT),
                    netns: Some(upstreams),
                });
            }
        }
        if pending.route.host {
            for &address in &options.servers {
                servers.push(UpstreamServer {
                    address,
                    netns: router,
                });
            }
        }

        let attempt = ForwardingAttempt {
            forwarder: self,
            quota_key: client.quota_key,
            query: DnsMessage::parse(&sent)?,
            deadline: Instant::now() + options.timeout * 9 / 10,
            is_docker_cut_off: pending.is_from_tenant
                && pending.route.host
                && netns_upstreams.is_some()
                && options
                    .servers
                    .first()
                    .is_some_and(is_unreachable_from_tenants),
            uses_exit: router.is_some() && pending.route.host,
            options,
        };
        let response = attempt.query_servers_staggered(&servers).await;

        let may_fall_back = pending.route.host && client.quota_key != ClientQuotaKey::Host;
        match client.server {
            Some(server) if may_fall_back => {
                attempt
                    .fall_back_to_colocated_server(response, server)
                    .await
            }
            _ => response,
        }
    }

    /// Returns whether a received query is one that netpipe itself has forwarded for a tenant.
    pub fn is_looped_back_tenant_query(&self, question: &[u8]) -> bool {
        self.matches_in_flight_query(question, |pending| pending.is_from_tenant)
    }

    /// Returns whether a received query is one that netpipe itself has forwarded.
    pub fn is_looped_back_query(&self, question: &[u8]) -> bool {
        self.matches_in_flight_query(question, |_| true)
    }

    fn matches_in_flight_query(
        &self,
        question: &[u8],
        predicate: impl Fn(&InFlightQuery) -> bool,
    ) -> bool {
        DnsMessage::parse(question).is_some_and(|query| {
            let in_flight = lock_ignoring_poison(&self.in_flight);
            let mut same_question = in_flight
                .get(&query.deduplication_key())
                .into_iter()
                .flatten();
            same_question.any(|pending| predicate(pending) && pending.id == query.id())
        })
    }

    /// Joins the in-flight query with the same question and client, or adds a new one. Returns
    /// `None` if no upstream server is left to try.
    fn join_or_add_in_flight_query(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
        mut route: UpstreamSelection,
    ) -> Option<InFlightWaiter<'_>> {
        let is_from_tenant = client.is_in_tenant;
        let client = (client.quota_key, client.address);
        let key = query.deduplication_key();
        let mut in_flight = lock_ignoring_poison(&self.in_flight);
        let same_question = in_flight.get(&key).map_or(&[][..], Vec::as_slice);

        // A query with the ID of an in-flight query is netpipe's own, looped back. Either Docker
        // has passed it back because netpipe is its upstream, or the host lists netpipe as a DNS
        // server. Skip the servers that would loop again.
        if let Some(original) = same_question
            .iter()
            .find(|pending| pending.id == query.id())
        {
            route.docker = false;
            route.host = route.host && original.route.docker;
        }
        if !route.docker && !route.host {
            return None;
        }

        let is_same = |other: &&Arc<InFlightQuery>| other.client == client && other.route == route;
        let pending = if let Some(existing) = same_question.iter().find(is_same) {
            Arc::clone(existing)
        } else {
            let pending = Arc::new(InFlightQuery {
                client,
                is_from_tenant,
                route,
                // `RandomState` is seeded with the kernel's random bytes, so the ID is unpredictable.
                id: RandomState::new().hash_one(()) as u16,
                response: OnceCell::new(),
            });
            in_flight
                .entry(key.clone())
                .or_default()
                .push(Arc::clone(&pending));
            pending
        };
        Some(InFlightWaiter {
            in_flight: &self.in_flight,
            key,
            query: pending,
        })
    }

    fn is_server_unresponsive(&self, server: UpstreamServer<'_>) -> bool {
        let mut unresponsive = lock_ignoring_poison(&self.unresponsive);
        unresponsive.retain(|_, since| since.elapsed() < UNRESPONSIVE_MARK_TTL);
        server.netns.is_none() && unresponsive.contains_key(&server.address)
    }

    /// Marks one of the host's servers as unresponsive, or clears the mark. Servers queried inside
    /// a namespace are not tracked, because each container has a separate Docker server.
    fn set_server_unresponsive(&self, server: UpstreamServer<'_>, is_unresponsive: bool) {
        let mut unresponsive = lock_ignoring_poison(&self.unresponsive);
        match (server.netns, is_unresponsive) {
            (Some(_), _) => {}
            (None, true) => {
                unresponsive
                    .entry(server.address)
                    .or_insert_with(Instant::now);
            }
            (None, false) => {
                unresponsive.remove(&server.address);
            }
        }
    }
}

/// The state for forwarding one query through a list of upstream servers.
struct ForwardingAttempt<'r> {
    forwarder: &'r DnsForwarder,
    quota_key: ClientQuotaKey,
    query: DnsMessage<'r>,
    options: UpstreamDnsConfig,
    /// The time shortly before a client that uses the host's resolver options gives up.
    deadline: Instant,
    /// Whether Docker's DNS server cannot reach its upstream, and so times out for all names but
    /// its own.
    is_docker_cut_off: bool,
    /// Whether the query must leave through a tenant's exit (its own outbound link or address),
    /// from which the host's first DNS server may be unreachable.
    uses_exit: bool,
}

/// Returns whether tenants cannot reach a DNS server, because it is link-local, as in some clouds,
/// or on the host itself. Docker queries any non-loopback server from the container's namespace,
/// where the router or the host drops those packets.
fn is_unreachable_from_tenants(server: &SocketAddr) -> bool {
    let ip = server.ip();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    // Binding an address succeeds only if the host has that address.
    let is_on_host = || !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok();
    is_link_local || is_on_host()
}

type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Option<UpstreamResponse>> + Send + 'a>>;

fn upstream_response_quality(
    response: Option<&UpstreamResponse>,
) -> Option<UpstreamResponseQuality> {
    response.map(|(quality, _)| *quality)
}

/// Returns whether libc would accept this response without trying another server.
fn is_definitive_response(response: Option<&UpstreamResponse>) -> bool {
    upstream_response_quality(response) >= Some(UpstreamResponseQuality::Absent)
}

/// Returns the earlier server's response, unless it is inconclusive and the later server's response
/// is better.
fn choose_better_response(
    earlier: Option<UpstreamResponse>,
    later: Option<UpstreamResponse>,
) -> Option<UpstreamResponse> {
    if is_definitive_response(earlier.as_ref())
        || upstream_response_quality(earlier.as_ref()) >= upstream_response_quality(later.as_ref())
    {
        earlier
    } else {
        later
    }
}

impl ForwardingAttempt<'_> {
    async fn query_server(&self, server: UpstreamServer<'_>) -> Option<UpstreamResponse> {
        let permit = self.forwarder.sockets.acquire(self.quota_key).await;
        let response = permit
            .run_until_evicted(server.query(&self.query, &self.options))
            .await??;
        self.forwarder.set_server_unresponsive(server, false);
        Some(response)
    }

    /// Falls back to another DNS server at netpipe's listen address `server`, if the `response` of
    /// the host's servers did not find the name. Without netpipe, the client would have queried
    /// that server. The wait is short, because that server answers for its own names at once.
    async fn fall_back_to_colocated_server(
        &self,
        response: Option<UpstreamResponse>,
        server: IpAddr,
    ) -> Option<UpstreamResponse> {
        if upstream_response_quality(response.as_ref()) == Some(UpstreamResponseQuality::Found)
            || !crate::is_port_53_bound_on_host(server)
        {
            return response;
        }

        let address = SocketAddr::new(server, DNS_PORT);
        let wait = if is_definitive_response(response.as_ref()) {
            UNRESPONSIVE_SERVER_WAIT
        } else {
            MAX_DELAY_BEFORE_NEXT_SERVER
        };
        let colocated_response = timeout(
            wait,
            self.query_server(UpstreamServer {
                address,
                netns: None,
            }),
        )
        .await;
        let colocated_response = colocated_response.ok().flatten();

        match upstream_response_quality(colocated_response.as_ref()) {
            Some(UpstreamResponseQuality::Found) => colocated_response,
            _ => choose_better_response(response, colocated_response),
        }
    }

    /// Queries the first server, and the remaining servers once the first has failed or used up its
    /// head start. The waits must overlap, because a client waits no longer for netpipe than the
    /// host waits for one server.
    fn query_servers_staggered<'a>(
        &'a self,
        servers: &'a [UpstreamServer<'a>],
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let (&first, others) = servers.split_first()?;
            // A server that probably will not answer gets only a short head start, and is not
            // waited for once a later server has responded.
            let is_cut_off = self.uses_exit || (self.is_docker_cut_off && first.netns.is_some());
            let (head_start, deadline) =
                if is_cut_off || self.forwarder.is_server_unresponsive(first) {
                    (UNRESPONSIVE_SERVER_WAIT, Instant::now())
                } else {
                    (
                        MAX_DELAY_BEFORE_NEXT_SERVER.min(self.options.timeout / 5),
                        self.deadline,
                    )
                };

            let mut first_query = pin!(self.query_server(first));
            let mut later = self.query_servers_staggered(others);
            // The future `later` sends nothing until it is polled, which happens after the head
            // start.
            let response = match timeout(head_start, &mut first_query).await {
                Ok(response) => response,
                Err(_) => tokio::select! {
                    biased;
                    response = &mut first_query => response,
                    later = &mut later => return match upstream_response_quality(later.as_ref()) {
                        Some(UpstreamResponseQuality::Found) => later,
                        None => first_query.await,
                        // Keep waiting for the first server: it may be slow, but the only server
                        // that knows the name.
                        Some(_) => match timeout_at(deadline, first_query).await {
                            Ok(response) => choose_better_response(response, later),
                            Err(_) => {
                                self.forwarder.set_server_unresponsive(first, true);
                                later
                            }
                        },
                    },
                },
            };

            if is_definitive_response(response.as_ref()) {
                response
            } else {
                choose_better_response(response, later.await)
            }
        })
    }
}
