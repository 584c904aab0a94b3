//! Forwards the DNS queries that netpipe cannot answer itself: first to the *netns servers* (the
//! engine's or `--dns`, queried from inside the client's namespace), then to the host's servers.
//!
//! An upstream server may pass a query back to netpipe. Each is therefore sent with a new random
//! ID. One that comes in with that ID and question has *looped back*, and skips the same servers.

mod attempt;

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::limits;
use super::upstream_query::{UpstreamResponse, UpstreamServer};
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::network_servers::NetworkUpstreams;
use crate::quota::PerClientQuota;
use crate::{ClientQuotaKey, DnsMessage, UpstreamDnsConfig, UpstreamResponseQuality};
use attempt::{ForwardingAttempt, UnresponsiveServers};
use netpipe_base::lock_ignoring_poison;

const DNS_PORT: u16 = 53;

/// How long to wait for Docker's DNS server to answer for one of its own names. Clients wait 5 s in
/// all, which leaves time for netpipe's answer.
const DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for Docker's DNS server to resolve a name that netpipe also knows. The timeout
/// is short because, if the name exists only on other hosts, Docker forwards the query to external
/// servers.
const SHORT_DOCKER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The servers of the client's network, which stand in for the host's.
    pub network_upstreams: Option<NetworkUpstreams>,
    /// The tenant's router, from whose namespace the host's DNS servers are queried. `Some` only if
    /// the tenant has an exit.
    pub router: Option<ServersQueriedInsideNetns>,
}

pub struct DnsForwarder {
    sockets: PerClientQuota<ClientQuotaKey>,
    in_flight: InFlightQueryMap,
    unresponsive: UnresponsiveServers,
}

impl DnsForwarder {
    pub fn new() -> Self {
        Self {
            sockets: limits::new_upstream_socket_quota(),
            in_flight: Mutex::default(),
            unresponsive: UnresponsiveServers::default(),
        }
    }

    pub async fn forward(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let mut selection = ServerSelection::select_all_allowed_upstreams(route);
        // An engine's server would ask the host's servers, so it only gets what may be the name of
        // one of its containers.
        if route.network_upstreams.is_some() {
            if !crate::lowercase_qname(query.bytes()).contains('.')
                && let Some(answer) = self.query_docker_dns(query, route).await
            {
                return Some(answer);
            }
            selection.has_netns_servers = false;
        }
        let (_quality, answer) = self.forward_deduplicated(query, route, selection).await?;
        Some(answer)
    }

    /// Returns the response of the DNS server in the client's namespace, usually Docker's, if that
    /// server knows the name. The host's servers are not queried.
    pub async fn query_docker_dns(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let lookup = async {
            let (quality, answer) = self.query_netns_servers(query, route).await?;
            if quality == UpstreamResponseQuality::Found {
                return Some(answer);
            }

            // An empty answer does not show whether Docker knows the name, because Docker has no
            // IPv6 address for most of its names. So send an A query to find out.
            let a_query_bytes = crate::copy_as_type_a_query(query)?;
            let a_query = DnsMessage::parse(&a_query_bytes)?;
            let (a_quality, _answer) = self.query_netns_servers(&a_query, route).await?;
            (a_quality == UpstreamResponseQuality::Found).then_some(answer)
        };
        timeout(DOCKER_LOOKUP_TIMEOUT, lookup).await.ok()?
    }

    /// Returns the response of Docker's DNS server if it resolves the name to an IPv4 address in
    /// one of `subnets`.
    pub async fn query_docker_dns_for_ip_in_subnets(
        &self,
        subnets: &[IpNetwork],
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
    ) -> Option<Vec<u8>> {
        let lookup = async {
            let type_a_copy = crate::copy_as_type_a_query(query);
            let a_query = DnsMessage::parse(type_a_copy.as_deref().unwrap_or(query.bytes()))?;
            let (_quality, a_answer) = self.query_netns_servers(&a_query, route).await?;
            if !has_address_in_subnets(&a_answer, subnets) {
                return None;
            }
            if type_a_copy.is_none() {
                return Some(a_answer);
            }

            // The A query was only a check, so now send the client's own query.
            let (_quality, answer) = self.query_netns_servers(query, route).await?;
            Some(answer)
        };
        timeout(SHORT_DOCKER_LOOKUP_TIMEOUT, lookup).await.ok()?
    }

    /// Returns whether a received query is one that netpipe itself has forwarded for a tenant.
    pub fn is_looped_back_tenant_query(&self, query_bytes: &[u8]) -> bool {
        self.matches_in_flight_query(query_bytes, |pending| pending.is_from_tenant)
    }

    /// Returns whether a received query is one that netpipe itself has forwarded.
    pub fn is_looped_back_query(&self, query_bytes: &[u8]) -> bool {
        self.matches_in_flight_query(query_bytes, |_| true)
    }

    /// Returns whether an in-flight query that satisfies `predicate` has the same question and
    /// message ID as the received query.
    fn matches_in_flight_query(
        &self,
        query_bytes: &[u8],
        predicate: impl Fn(&InFlightQuery) -> bool,
    ) -> bool {
        let Some(query) = DnsMessage::parse(query_bytes) else {
            return false;
        };
        let in_flight = lock_ignoring_poison(&self.in_flight);
        let Some(same_question) = in_flight.get(&query.deduplication_key()) else {
            return false;
        };
        same_question.iter().any(|pending| predicate(pending) && pending.id == query.id())
    }

    async fn query_netns_servers(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
    ) -> Option<UpstreamResponse> {
        let selection = ServerSelection::select_only_netns_upstreams(route);
        self.forward_deduplicated(query, route, selection).await
    }

    /// Forwards `query`, or waits for the response to the client's identical query that is already
    /// in flight.
    async fn forward_deduplicated(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
        selection: ServerSelection,
    ) -> Option<UpstreamResponse> {
        let waiter = self.join_or_add_in_flight_query(query, route, selection)?;
        let in_flight_query = &waiter.query;
        let send_query = || self.query_upstreams(query, route, in_flight_query);
        in_flight_query.response.get_or_init(send_query).await.clone()
    }

    /// Joins the in-flight query with the same question, client and servers, or adds a new one.
    /// Returns `None` if no upstream server is left to try.
    fn join_or_add_in_flight_query(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
        mut selection: ServerSelection,
    ) -> Option<InFlightWaiter<'_>> {
        let key = query.deduplication_key();
        let mut in_flight = lock_ignoring_poison(&self.in_flight);
        let same_question = in_flight.get(&key).map_or_default(Vec::as_slice);

        // A query with the ID of an in-flight query is netpipe's own, looped back.
        if let Some(original) = same_question.iter().find(|other| other.id == query.id()) {
            selection = selection.without_looping_servers(original.selection);
        }
        if selection.is_empty() {
            return None;
        }

        // Share a query only with the same client and for the same servers, because other clients
        // may be entitled to other answers.
        let client = ClientIdentity::from_client_upstream_route(route);
        let identical = same_question
            .iter()
            .find(|other| other.client == client && other.selection == selection);
        let in_flight_query = if let Some(identical) = identical {
            Arc::clone(identical)
        } else {
            let added = Arc::new(InFlightQuery::new(route, selection));
            in_flight.entry(key.clone()).or_default().push(Arc::clone(&added));
            added
        };
        Some(InFlightWaiter { in_flight: &self.in_flight, key, query: in_flight_query })
    }

    async fn query_upstreams(
        &self,
        query: &DnsMessage<'_>,
        route: &ClientUpstreamRoute,
        in_flight_query: &InFlightQuery,
    ) -> Option<UpstreamResponse> {
        let selection = in_flight_query.selection;
        let outgoing_bytes = query.copy_with_id(in_flight_query.id);
        // Through a tenant's exit, a server on the host itself cannot be used.
        let has_exit = route.router.is_some();
        let resolver_config = match &route.network_upstreams {
            Some(network) => read_resolver_config_for_network_servers(network, has_exit),
            None if has_exit => UpstreamDnsConfig::read_non_local_servers(),
            None => UpstreamDnsConfig::read(),
        };
        let servers = selection.list_servers(route, &resolver_config);

        let attempt = ForwardingAttempt {
            forwarder: self,
            quota_key: route.quota_key,
            query: DnsMessage::parse(&outgoing_bytes)?,
            deadline: deadline_before_client_timeout(&resolver_config),
            is_docker_cut_off: in_flight_query.is_docker_cut_off(&resolver_config),
            uses_exit: has_exit && selection.has_host_servers,
            options: resolver_config,
        };
        let response = attempt.query_servers_staggered(&servers).await;

        // Another DNS server, such as dnsmasq, may listen on the host's address on the client's
        // bridge, and know names that the host's servers do not.
        let may_fall_back = selection.has_host_servers && route.quota_key != ClientQuotaKey::Host;
        if may_fall_back && let Some(bridge_address) = route.server {
            return attempt.fall_back_to_other_dns_on_bridge_ip(response, bridge_address).await;
        }
        response
    }
}

fn read_resolver_config_for_network_servers(
    network: &NetworkUpstreams,
    has_exit: bool,
) -> UpstreamDnsConfig {
    let addresses = network.servers.iter();
    let mut config = UpstreamDnsConfig {
        servers: addresses.map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect(),
        ..UpstreamDnsConfig::read()
    };
    if has_exit {
        config.drop_local_servers(|ip| network.find_netns_to_query_server_from(ip).is_some());
    }
    config
}

fn has_address_in_subnets(answer: &[u8], subnets: &[IpNetwork]) -> bool {
    let is_inside = |ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*ip));
    crate::extract_answer_addresses(answer).iter().any(is_inside)
}

/// Returns the time at which 90% of the host's resolver timeout will have passed. A client that
/// uses the host's resolver options is then still waiting.
fn deadline_before_client_timeout(options: &UpstreamDnsConfig) -> Instant {
    Instant::now() + options.timeout * 9 / 10
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct ServerSelection {
    has_netns_servers: bool,
    has_host_servers: bool,
}

impl ServerSelection {
    fn select_all_allowed_upstreams(route: &ClientUpstreamRoute) -> Self {
        Self {
            has_netns_servers: route.netns_upstreams.is_some(),
            has_host_servers: route.uses_host_servers,
        }
    }

    fn select_only_netns_upstreams(route: &ClientUpstreamRoute) -> Self {
        Self { has_netns_servers: route.netns_upstreams.is_some(), has_host_servers: false }
    }

    fn is_empty(self) -> bool {
        !self.has_netns_servers && !self.has_host_servers
    }

    /// Narrows the selection for a query that netpipe has sent to the `original` servers, and that
    /// has come back to netpipe.
    fn without_looping_servers(self, original: Self) -> Self {
        if original.has_netns_servers {
            // Docker may have passed the query back because netpipe is its upstream. The host's
            // servers can still answer.
            Self { has_netns_servers: false, ..self }
        } else {
            // The host lists netpipe as a DNS server, so the query would loop again.
            Self { has_netns_servers: false, has_host_servers: false }
        }
    }

    /// Lists the selected servers in the order in which they are tried.
    fn list_servers<'r>(
        self,
        route: &'r ClientUpstreamRoute,
        options: &UpstreamDnsConfig,
    ) -> Vec<UpstreamServer<'r>> {
        let mut servers = Vec::new();
        if self.has_netns_servers
            && let Some(upstreams) = &route.netns_upstreams
        {
            for ip in &upstreams.servers {
                servers.push(UpstreamServer {
                    address: SocketAddr::new(*ip, DNS_PORT),
                    netns: Some(upstreams),
                });
            }
        }
        if self.has_host_servers {
            for &address in &options.servers {
                let network = route.network_upstreams.as_ref();
                let near = network
                    .and_then(|network| network.find_netns_to_query_server_from(address.ip()));
                servers.push(UpstreamServer { address, netns: near.or(route.router.as_ref()) });
            }
        }
        servers
    }
}

/// Identifies a client. The address alone is not enough, because tenants' addresses may overlap.
#[derive(PartialEq, Eq)]
struct ClientIdentity {
    quota_key: ClientQuotaKey,
    address: IpAddr,
}

impl ClientIdentity {
    fn from_client_upstream_route(route: &ClientUpstreamRoute) -> Self {
        Self { quota_key: route.quota_key, address: route.address }
    }
}

/// A query that is waiting for upstream servers. If the client repeats the query, the repeat waits
/// for the same response.
///
/// Repeats therefore give an attacker no further IDs to guess (RFC 5452 section 5), and a
/// forwarding loop through other servers ends here.
struct InFlightQuery {
    client: ClientIdentity,
    is_from_tenant: bool,
    selection: ServerSelection,
    /// The random message ID with which the query was sent upstream.
    id: u16,
    /// Set when forwarding has ended: to `None` if no server has responded.
    response: OnceCell<Option<UpstreamResponse>>,
}

impl InFlightQuery {
    fn new(route: &ClientUpstreamRoute, selection: ServerSelection) -> Self {
        Self {
            client: ClientIdentity::from_client_upstream_route(route),
            is_from_tenant: route.is_in_tenant,
            selection,
            // `RandomState` is seeded with the kernel's random bytes, so the ID is unpredictable.
            id: RandomState::new().hash_one(()) as u16,
            response: OnceCell::new(),
        }
    }

    /// Returns whether Docker's DNS server cannot reach the host's first server, while netpipe can
    /// query that server for the client.
    fn is_docker_cut_off(&self, options: &UpstreamDnsConfig) -> bool {
        let has_both_groups = self.selection.has_netns_servers && self.selection.has_host_servers;
        if !self.is_from_tenant || !has_both_groups {
            return false;
        }
        options.servers.first().is_some_and(is_unreachable_from_tenants)
    }
}

/// Returns whether tenants cannot reach a DNS server, because it is link-local, as in some clouds,
/// or on the host itself.
///
/// Docker queries any non-loopback server from the container's namespace, where the router or the
/// host drops those packets.
fn is_unreachable_from_tenants(server: &SocketAddr) -> bool {
    let ip = server.ip();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    // Binding an address succeeds only if the host has that address, unless the sysctl
    // `ip_nonlocal_bind` is set.
    let is_on_host = || !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok();
    is_link_local || is_on_host()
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
