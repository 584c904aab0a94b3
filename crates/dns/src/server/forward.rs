//! Questions that the DNS server passes on to other servers.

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

/// The time in which Docker answers for a name of its own. Clients wait 5 s for netpipe's answer after it.
const DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a name that netpipe knows too. Docker asks outside servers about one that only other hosts have.
const SHORT_DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest time for which a server is asked alone.
const MAX_DELAY_BEFORE_NEXT_SERVER: Duration = Duration::from_secs(1);

/// How long a server that was waited for in vain gets no more than a [`UNRESPONSIVE_SERVER_WAIT`].
const UNRESPONSIVE_MARK_TTL: Duration = Duration::from_secs(30);
const UNRESPONSIVE_SERVER_WAIT: Duration = Duration::from_millis(200);

/// A client whose question is passed on.
#[derive(Clone)]
pub struct ClientUpstreamRoute {
    pub address: IpAddr,
    /// The host's address on its bridge, where another server may listen too.
    pub server: Option<IpAddr>,
    pub is_tenants: bool,
    pub account: ClientQuotaKey,
    /// Where its engine's server, or its own, answer for it.
    pub sandbox: Option<ServersQueriedInsideNetns>,
    /// Whether the host's servers are for it: it has none of its own, and a way outside through this host.
    pub asks_host: bool,
    /// The router from which the host's servers are asked, if its tenant has an exit.
    pub router: Option<ServersQueriedInsideNetns>,
}

/// The servers that get a question; Docker's comes first.
#[derive(Clone, Copy, PartialEq, Eq)]
struct UpstreamSelection {
    docker: bool,
    host: bool,
}

/// A question that is with other servers. A client that asks it again waits for the same answer. So
/// a forger has one id to hit (RFC 5452 section 5), and a loop through other servers ends here.
struct InFlightQuery {
    /// Tenants have the same addresses, but not the same accounts.
    client: (ClientQuotaKey, IpAddr),
    is_tenants: bool,
    route: UpstreamSelection,
    /// The id under which it was sent.
    id: u16,
    told: OnceCell<Option<UpstreamResponse>>,
}

/// The flights by [`DnsMessage::deduplication_key`].
type InFlightQueryMap = Mutex<HashMap<Vec<u8>, Vec<Arc<InFlightQuery>>>>;

/// One of those who wait for a flight.
struct InFlightWaiter<'f> {
    flights: &'f InFlightQueryMap,
    key: Vec<u8>,
    flight: Arc<InFlightQuery>,
}

impl Drop for InFlightWaiter<'_> {
    fn drop(&mut self) {
        let mut flights = lock_ignoring_poison(self.flights);
        // The map has the other reference.
        let is_over = self.flight.told.initialized() || Arc::strong_count(&self.flight) <= 2;
        if is_over && let Some(alike) = flights.get_mut(&self.key) {
            alike.retain(|other| !Arc::ptr_eq(other, &self.flight));
            if alike.is_empty() {
                flights.remove(&self.key);
            }
        }
    }
}

pub struct DnsForwarder {
    sockets: PerClientQuota<ClientQuotaKey>,
    flights: InFlightQueryMap,
    /// The host's servers that were waited for in vain, and when.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
}

impl DnsForwarder {
    pub fn new() -> Self {
        Self {
            sockets: limits::new_upstream_socket_quota(),
            flights: Mutex::default(),
            silent: Mutex::default(),
        }
    }

    /// The answer of Docker's server in the client's sandbox, or else of the host's servers.
    pub async fn forward(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let told = self
            .forward_deduplicated(query, client, client.asks_host)
            .await;
        told.map(|(_, answer)| answer)
    }

    /// Docker's answer, if the name is one of its own.
    pub async fn query_docker_dns(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let asked = async {
            let (verdict, answer) = self.forward_deduplicated(query, client, false).await?;
            if verdict == UpstreamResponseQuality::Found {
                return Some(answer);
            }
            // It has no IPv6 address of most of its names, and may say the same of unknown ones.
            let for_ipv4 = crate::copy_as_type_a_query(query)?;
            let (verdict, _) = self
                .forward_deduplicated(&DnsMessage::parse(&for_ipv4)?, client, false)
                .await?;
            (verdict == UpstreamResponseQuality::Found).then_some(answer)
        };
        timeout(DOCKER_LOOKUP_TIMEOUT, asked).await.ok()?
    }

    /// Docker's answer, if the name has an IPv4 address in one of these subnets there.
    pub async fn query_docker_dns_within_subnets(
        &self,
        subnets: &[IpNetwork],
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let asked = async {
            let for_ipv4 = crate::copy_as_type_a_query(query);
            let first = DnsMessage::parse(for_ipv4.as_deref().unwrap_or(query.bytes()))?;
            let (_, answer) = self.forward_deduplicated(&first, client, false).await?;
            let is_inside = |ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*ip));
            crate::extract_answer_addresses(&answer)
                .into_iter()
                .find(is_inside)?;
            match for_ipv4 {
                Some(_) => Some(self.forward_deduplicated(query, client, false).await?.1),
                None => Some(answer),
            }
        };
        timeout(SHORT_DOCKER_LOOKUP_TIMEOUT, asked).await.ok()?
    }

    async fn forward_deduplicated(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
        host: bool,
    ) -> Option<UpstreamResponse> {
        let docker = client.sandbox.is_some();
        let waiting =
            self.join_or_add_in_flight_query(query, client, UpstreamSelection { docker, host })?;
        let flight = &waiting.flight;
        let told = flight.told.get_or_init(|| async {
            let sent = query.copy_with_id(flight.id);
            let router = client.router.as_ref();
            let options = router.map_or_else(UpstreamDnsConfig::read, |_| {
                UpstreamDnsConfig::read_non_local_servers()
            });
            let sandbox = client.sandbox.as_ref().filter(|_| flight.route.docker);
            let dockers = sandbox.into_iter().flat_map(|it| &it.servers);
            let dockers = dockers.map(|ip| (SocketAddr::new(*ip, DNS_PORT), sandbox));
            let hosts = options.servers.iter().filter(|_| flight.route.host);
            let peers = dockers.chain(hosts.map(|at| (*at, router)));
            let peers = peers.map(|(address, sandbox)| UpstreamServer { address, sandbox });
            let peers: Vec<_> = peers.collect();
            let round = ForwardingAttempt {
                forwarder: self,
                account: client.account,
                query: DnsMessage::parse(&sent)?,
                due: Instant::now() + options.timeout * 9 / 10,
                is_docker_cut_off: flight.is_tenants
                    && flight.route.host
                    && sandbox.is_some()
                    && options
                        .servers
                        .first()
                        .is_some_and(is_unreachable_from_tenants),
                is_by_exit: router.is_some() && flight.route.host,
                options,
            };
            let told = round.query_servers_staggered(&peers).await;
            if flight.route.host
                && client.account != ClientQuotaKey::Host
                && let Some(server) = client.server
            {
                return round.fall_back_to_colocated_server(told, server).await;
            }
            told
        });
        told.await.clone()
    }

    /// Whether a question is one that netpipe has passed on for a tenant.
    pub fn is_looped_back_tenant_query(&self, question: &[u8]) -> bool {
        self.matches_in_flight_query(question, |flight| flight.is_tenants)
    }

    /// Whether a question is one that netpipe has passed on.
    pub fn is_looped_back_query(&self, question: &[u8]) -> bool {
        self.matches_in_flight_query(question, |_| true)
    }

    fn matches_in_flight_query(
        &self,
        question: &[u8],
        is_meant: impl Fn(&InFlightQuery) -> bool,
    ) -> bool {
        DnsMessage::parse(question).is_some_and(|query| {
            let flights = lock_ignoring_poison(&self.flights);
            let mut alike = flights
                .get(&query.deduplication_key())
                .into_iter()
                .flatten();
            alike.any(|flight| is_meant(flight) && flight.id == query.id())
        })
    }

    /// The flight that answers a question; none if no server is left for it.
    fn join_or_add_in_flight_query(
        &self,
        query: &DnsMessage<'_>,
        client: &ClientUpstreamRoute,
        mut route: UpstreamSelection,
    ) -> Option<InFlightWaiter<'_>> {
        let is_tenants = client.is_tenants;
        let client = (client.account, client.address);
        let key = query.deduplication_key();
        let mut flights = lock_ignoring_poison(&self.flights);
        let alike = flights.get(&key).map_or(&[][..], Vec::as_slice);
        // With the id of a flight it is netpipe's own question. Docker passes that back if netpipe
        // is its server; otherwise the host names netpipe as one of its own.
        if let Some(own) = alike.iter().find(|flight| flight.id == query.id()) {
            route.docker = false;
            route.host &= own.route.docker;
        }
        if !route.docker && !route.host {
            return None;
        }
        let is_same = |it: &&Arc<InFlightQuery>| it.client == client && it.route == route;
        let flight = alike.iter().find(is_same).cloned().unwrap_or_else(|| {
            let flight = Arc::new(InFlightQuery {
                client,
                is_tenants,
                route,
                // Its keys are the kernel's random bytes.
                id: RandomState::new().hash_one(()) as u16,
                told: OnceCell::new(),
            });
            let alike = flights.entry(key.clone()).or_default();
            alike.push(Arc::clone(&flight));
            flight
        });
        Some(InFlightWaiter {
            flights: &self.flights,
            key,
            flight,
        })
    }

    fn is_server_unresponsive(&self, peer: UpstreamServer<'_>) -> bool {
        let mut silent = lock_ignoring_poison(&self.silent);
        silent.retain(|_, since| since.elapsed() < UNRESPONSIVE_MARK_TTL);
        peer.sandbox.is_none() && silent.contains_key(&peer.address)
    }

    /// Each container has its own server of Docker's, so these are not remembered.
    fn set_server_unresponsive(&self, peer: UpstreamServer<'_>, is_silent: bool) {
        let mut silent = lock_ignoring_poison(&self.silent);
        match (peer.sandbox, is_silent) {
            (Some(_), _) => {}
            (None, true) => {
                silent.entry(peer.address).or_insert_with(Instant::now);
            }
            (None, false) => {
                silent.remove(&peer.address);
            }
        }
    }
}

/// One question on its way through the servers.
struct ForwardingAttempt<'r> {
    forwarder: &'r DnsForwarder,
    account: ClientQuotaKey,
    query: DnsMessage<'r>,
    options: UpstreamDnsConfig,
    /// Shortly before a client with the host's options gives up.
    due: Instant,
    /// Whether Docker's server waits in vain for any name but its own.
    is_docker_cut_off: bool,
    /// Whether the query takes a tenant's exit, which may not lead to the host's first server.
    is_by_exit: bool,
}

/// Whether a server is link-local, as in some clouds, or the host itself. Docker asks it from the
/// container's namespace, unless it is on the loopback, and a tenant's packets for it are dropped.
fn is_unreachable_from_tenants(server: &SocketAddr) -> bool {
    let ip = server.ip();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_link_local || !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok()
}

type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Option<UpstreamResponse>> + Send + 'a>>;

fn upstream_response_quality(told: Option<&UpstreamResponse>) -> Option<UpstreamResponseQuality> {
    told.map(|(verdict, _)| *verdict)
}

/// Whether libc asks no further server after it.
fn is_definitive_response(told: Option<&UpstreamResponse>) -> bool {
    upstream_response_quality(told) >= Some(UpstreamResponseQuality::Absent)
}

/// The answer of the earlier server, unless it leaves the question to the later ones.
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
    async fn query_server(&self, peer: UpstreamServer<'_>) -> Option<UpstreamResponse> {
        let place = self.forwarder.sockets.acquire(self.account).await;
        let told = place
            .run_until_evicted(peer.query(&self.query, &self.options))
            .await??;
        self.forwarder.set_server_unresponsive(peer, false);
        Some(told)
    }

    /// The answer of the host's servers, unless only a server that shares netpipe's address has the
    /// name: without netpipe, the client would have asked that one. It knows its own names at once.
    async fn fall_back_to_colocated_server(
        &self,
        told: Option<UpstreamResponse>,
        server: IpAddr,
    ) -> Option<UpstreamResponse> {
        if upstream_response_quality(told.as_ref()) == Some(UpstreamResponseQuality::Found)
            || !crate::is_port_53_bound_on_host(server)
        {
            return told;
        }
        let address = SocketAddr::new(server, DNS_PORT);
        let sandbox = None;
        let patience = if is_definitive_response(told.as_ref()) {
            UNRESPONSIVE_SERVER_WAIT
        } else {
            MAX_DELAY_BEFORE_NEXT_SERVER
        };
        let other = timeout(
            patience,
            self.query_server(UpstreamServer { address, sandbox }),
        )
        .await;
        let other = other.ok().flatten();
        match upstream_response_quality(other.as_ref()) {
            Some(UpstreamResponseQuality::Found) => other,
            _ => choose_better_response(told, other),
        }
    }

    /// Asks the first server, and the others once it has failed or had its head start. A client waits
    /// no longer for netpipe than the host waits for one server, so these times have to overlap.
    fn query_servers_staggered<'a>(
        &'a self,
        peers: &'a [UpstreamServer<'a>],
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let (&first, others) = peers.split_first()?;
            let is_cut_off = self.is_by_exit || self.is_docker_cut_off && first.sandbox.is_some();
            let (head_start, due) = if is_cut_off || self.forwarder.is_server_unresponsive(first) {
                (UNRESPONSIVE_SERVER_WAIT, Instant::now())
            } else {
                (
                    MAX_DELAY_BEFORE_NEXT_SERVER.min(self.options.timeout / 5),
                    self.due,
                )
            };
            let mut own = pin!(self.query_server(first));
            let mut later = self.query_servers_staggered(others);
            let told = match timeout(head_start, &mut own).await {
                Ok(told) => told,
                Err(_) => tokio::select! {
                    biased;
                    told = &mut own => told,
                    later = &mut later => return match upstream_response_quality(later.as_ref()) {
                        Some(UpstreamResponseQuality::Found) => later,
                        None => own.await,
                        // The first may be slow, and the only one that knows the name.
                        Some(_) => match timeout_at(due, own).await {
                            Ok(told) => choose_better_response(told, later),
                            Err(_) => {
                                self.forwarder.set_server_unresponsive(first, true);
                                later
                            }
                        },
                    },
                },
            };
            if is_definitive_response(told.as_ref()) {
                told
            } else {
                choose_better_response(told, later.await)
            }
        })
    }
}
