//! Takes one DNS query from its arrival to its answer. Start at `DnsServer::answer_query`.
//!
//! Under the lock of the names, the name yields an `DnsQueryDecision`, and the client's
//! outbound lists and exit turn that into a `QueryAction`. The action, which may wait for other
//! servers, is carried out without that lock.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::DnsServer;
use super::cached_names::NameCacheContents;
use super::forward::ClientUpstreamRoute;
use super::query_histories::read_host_search_domains;
use super::restricted_query::OutboundFilteredQuery;
use super::serve::{DnsListenerLocation, ListenerNetns};
use crate::network_servers::NetworkUpstreams;
use crate::reserved_names::NeverForwardedNames;
use crate::{
    ClientQuotaKey, ContainerDnsAttachments, DnsMessage, DnsQueryDecision, DnsQueryOrigin,
    NamePolicyVerdict, NameTable, NamesVisibleToClient, OutboundDnsPolicy, response,
};
use netpipe_base::lock_ignoring_poison;
use netpipe_spec::TenantName;

/// What remains to be done for a query, once the client's outbound lists have been applied.
enum QueryAction {
    Send(Vec<u8>),
    Forward {
        route: ClientUpstreamRoute,
        /// The answer to send if the engine's DNS server does not know the name.
        local_answer: Option<Vec<u8>>,
    },
    /// Send `local_answer`, unless Docker's DNS server has an address in one of `subnets`.
    CompareWithDocker {
        route: ClientUpstreamRoute,
        local_answer: Vec<u8>,
        subnets: Vec<IpNetwork>,
    },
    CheckOutboundLists(OutboundFilteredQuery),
}

/// A query, and what the server knows about its client while it holds the lock of the names.
struct LocalLookup<'a> {
    query_bytes: &'a [u8],
    client_info: DnsQueryOrigin,
    client: &'a IdentifiedClient,
    state: &'a NameCacheContents,
    tenant: Option<&'a TenantName>,
    /// All names of `tenant`, or of the networks without a tenant.
    names: &'a NameTable,
    view: NamesVisibleToClient<'a>,
}

impl DnsServer {
    /// Answers a query from a container or from this host. Returns `None` if the query gets no
    /// response.
    pub(super) async fn answer_query(
        &self,
        query_bytes: &[u8],
        client_info: DnsQueryOrigin,
        listener: &DnsListenerLocation,
    ) -> Option<Vec<u8>> {
        self.names.reload_local_copy_if_offline().await;
        if !self.should_respond_to_client(query_bytes, client_info.address, listener).await {
            return None;
        }

        let mut action = self.choose_query_action(query_bytes, client_info, listener)?;
        if action.is_denied_by_outbound_list() {
            // Refresh before refusing: the name may belong to a new container, or be in a new
            // outbound list.
            self.names.refresh().await;
            action = self.choose_query_action(query_bytes, client_info, listener)?;
        }

        let answer = self.run_query_action(action, query_bytes, client_info).await;
        answer.or_else(|| crate::build_servfail_response(query_bytes))
    }

    /// Returns whether to respond to the client at `address`. Other machines on the segment are
    /// ignored, because they have their own DNS servers, unless the segment is a tenant's.
    async fn should_respond_to_client(
        &self,
        query_bytes: &[u8],
        address: IpAddr,
        listener: &DnsListenerLocation,
    ) -> bool {
        // Always answer the detection probe: a container's start waits for it, and the container
        // may not be among the names yet.
        let is_inside_container = matches!(listener.netns, ListenerNetns::Container(_));
        if is_inside_container || crate::is_netpipe_detection_query(query_bytes) {
            return true;
        }

        self.names.refresh_and_check_client_known(listener.tenant(), address).await
    }

    /// Returns `None` if the query gets no response.
    fn choose_query_action(
        &self,
        query_bytes: &[u8],
        client_info: DnsQueryOrigin,
        listener: &DnsListenerLocation,
    ) -> Option<QueryAction> {
        let state = self.names.read_lock();
        let tenant = listener.tenant();
        let names = state.names_for_tenant(tenant)?;
        let client = IdentifiedClient::find(&state, names, client_info.address, listener);
        let policy = client.outbound_policy(&state, tenant, client_info.address);
        let view = client.visible_names(&state, names, client_info);
        let lookup = LocalLookup {
            query_bytes,
            client_info,
            client: &client,
            state: &state,
            tenant,
            names,
            view,
        };

        let decision = self.answer_locally_and_remember_name(&lookup);
        if decision != DnsQueryDecision::Forward {
            self.record_answer_in_history(&lookup, &policy);
        }
        self.apply_outbound_policy_to_decision(decision, &lookup, policy)
    }

    /// Answers from netpipe's own names. Also remembers an answered name, so that it is not
    /// forwarded to a public server after its container has stopped.
    fn answer_locally_and_remember_name(&self, lookup: &LocalLookup<'_>) -> DnsQueryDecision {
        // A tenant's looped-back query seems to come from the host. Answering it from the host's
        // view would show the tenant names from outside the tenant, so forward it again.
        let is_from_host = lookup.client.quota_key == ClientQuotaKey::Host;
        if is_from_host && self.forwarder.is_looped_back_tenant_query(lookup.query_bytes) {
            return DnsQueryDecision::Forward;
        }

        let decision =
            crate::answer_from_local_names(&lookup.view, lookup.query_bytes, lookup.client_info);
        let name = crate::lowercase_qname(lookup.query_bytes);
        let mut reserved = lock_ignoring_poison(&self.reserved);
        if decision == DnsQueryDecision::Forward {
            return self.decide_forwarding_unless_name_reserved(lookup, &reserved, &name);
        }

        reserved.record_answered_name(&lookup.view, &name);
        limit_docker_override_to_own_subnets(decision, lookup)
    }

    fn decide_forwarding_unless_name_reserved(
        &self,
        lookup: &LocalLookup<'_>,
        reserved: &NeverForwardedNames,
        name: &str,
    ) -> DnsQueryDecision {
        // Until the networks have been loaded, the client's tenant is unknown. So fail for a name
        // that is reserved in any tenant.
        let are_networks_loaded = lookup.state.has_networks;
        if !are_networks_loaded && reserved.may_be_reserved_in_any_tenant(name) {
            return match crate::build_servfail_response(lookup.query_bytes) {
                Some(failure) => DnsQueryDecision::Answer(failure),
                None => DnsQueryDecision::Nothing,
            };
        }

        if let Some(query) = DnsMessage::parse(lookup.query_bytes)
            && reserved.must_not_forward_name_for_client(
                &lookup.view,
                name,
                read_host_search_domains,
            )
        {
            return self.answer_reserved_name(lookup, &query, name);
        }
        DnsQueryDecision::Forward
    }

    /// Answers for a name that has no record but must not be forwarded, such as a stopped
    /// container's. Only the host's /etc/hosts and the client's engine may still resolve it.
    fn answer_reserved_name(
        &self,
        lookup: &LocalLookup<'_>,
        query: &DnsMessage<'_>,
        name: &str,
    ) -> DnsQueryDecision {
        let hosts_file_answer = if lookup.view.may_use_host_resolvers() {
            self.answer_from_hosts_file(query, lookup.client_info)
        } else {
            None
        };
        let local_answer = hosts_file_answer
            .unwrap_or_else(|| response::build_short_lived_nxdomain_response(query));
        // A client that is no local container has no engine to ask.
        let Some(container) = &lookup.client.container else {
            return DnsQueryDecision::Answer(local_answer);
        };

        // Let Docker answer with an address in one of the container's other networks. Docker also
        // knows a starting container's names before netpipe's record has them. While a container is
        // starting, therefore, accept Docker's answers in netpipe's subnets too.
        let is_any_container_starting = lookup.state.starting > 0;
        let include_netpipe_subnets = is_any_container_starting
            && !name.starts_with("tasks.")
            && !lookup
                .view
                .name_tables()
                .any(|names| names.is_engine_name_owned_by_other_host(name));
        let subnets = container.read_connected_subnets(include_netpipe_subnets);
        if subnets.is_empty() {
            DnsQueryDecision::Answer(local_answer)
        } else {
            DnsQueryDecision::UnlessDocker(local_answer, subnets)
        }
    }

    /// Adds a locally handled query to the client's history, which is kept only for a client with
    /// an outbound list.
    fn record_answer_in_history(&self, lookup: &LocalLookup<'_>, policy: &OutboundDnsPolicy) {
        if has_outbound_list(policy) {
            let name = crate::lowercase_qname(lookup.query_bytes);
            let is_refused = false;
            self.histories.record_query(lookup.state, policy, &name, is_refused);
        }
    }

    /// Applies the client's `policy` to a decision. Returns `None` if the query gets no response.
    fn apply_outbound_policy_to_decision(
        &self,
        decision: DnsQueryDecision,
        lookup: &LocalLookup<'_>,
        policy: OutboundDnsPolicy,
    ) -> Option<QueryAction> {
        match decision {
            DnsQueryDecision::Nothing => None,
            DnsQueryDecision::Answer(answer) => Some(QueryAction::Send(answer)),
            // Docker's server is blocked for this client, so it cannot override the local answer.
            DnsQueryDecision::AfterDocker(answer) | DnsQueryDecision::UnlessDocker(answer, _)
                if policy.blocks_docker_dns() =>
            {
                Some(QueryAction::Send(answer))
            }
            DnsQueryDecision::AfterDocker(answer) => Some(QueryAction::Forward {
                route: self.choose_upstream_servers_for_client(lookup, &policy),
                local_answer: Some(answer),
            }),
            DnsQueryDecision::UnlessDocker(local_answer, subnets) => {
                Some(QueryAction::CompareWithDocker {
                    route: self.choose_upstream_servers_for_client(lookup, &policy),
                    local_answer,
                    subnets,
                })
            }
            DnsQueryDecision::Forward => self.choose_forwarding_action(lookup, policy),
        }
    }

    /// Chooses how to forward a query that has no local answer. Returns `None` if the query gets no
    /// response.
    fn choose_forwarding_action(
        &self,
        lookup: &LocalLookup<'_>,
        policy: OutboundDnsPolicy,
    ) -> Option<QueryAction> {
        // Fail instead of forwarding: the client's record has not arrived yet, and may have an
        // outbound list.
        let address = lookup.client_info.address;
        if lookup.state.is_client_record_missing(lookup.tenant, address) {
            return crate::build_servfail_response(lookup.query_bytes).map(QueryAction::Send);
        }

        let route = self.choose_upstream_servers_for_client(lookup, &policy);
        if !has_outbound_list(&policy) {
            return Some(QueryAction::Forward { route, local_answer: None });
        }

        let name = crate::lowercase_qname(lookup.query_bytes);
        let container = lookup.client.container.as_ref();
        let filtered = OutboundFilteredQuery::new(policy, name, route, container);
        Some(QueryAction::CheckOutboundLists(filtered))
    }

    fn choose_upstream_servers_for_client(
        &self,
        lookup: &LocalLookup<'_>,
        policy: &OutboundDnsPolicy,
    ) -> ClientUpstreamRoute {
        let address = lookup.client_info.address;
        let container = lookup.client.container.as_ref();
        let view = &lookup.view;

        // A looped-back query shows that the container's `--dns` server is netpipe itself. Such a
        // query must go to the host's servers, as if the container had no `--dns` servers.
        let has_custom_servers = container
            .is_some_and(ContainerDnsAttachments::has_custom_dns_servers)
            && !self.forwarder.is_looped_back_query(lookup.query_bytes);
        let is_internal_non_container =
            container.is_none() && lookup.names.is_client_on_internal_network(address);

        // The route lists the places that may be asked: `netns_upstreams` from inside the
        // container's namespace, and the host's own servers if `uses_host_servers` is set. The
        // host's servers are ruled out for an internal network, and by `--dns` servers.
        let network_upstreams = if has_custom_servers {
            None
        } else {
            self.find_upstreams_configured_on_network(lookup)
        };
        let route = ClientUpstreamRoute {
            address,
            quota_key: lookup.client.quota_key,
            netns_upstreams: container.and_then(ContainerDnsAttachments::netns_upstreams),
            server: view.bridge_listen_address().filter(|_| network_upstreams.is_none()),
            is_in_tenant: view.has_tenant_network(),
            uses_host_servers: (view.may_use_host_resolvers() || network_upstreams.is_some())
                && !is_internal_non_container
                && !has_custom_servers,
            network_upstreams,
            router: None,
        };
        match &policy.exit_tenant {
            Some(tenant) => self.restrict_route_to_exit(tenant, &route, container),
            None => route,
        }
    }

    fn find_upstreams_configured_on_network(
        &self,
        lookup: &LocalLookup<'_>,
    ) -> Option<NetworkUpstreams> {
        let listed = lookup.view.find_client_network_dns_servers(lookup.client_info.address)?;
        let find_netns = || {
            let container = lookup.client.container.as_ref();
            container
                .and_then(ContainerDnsAttachments::find_netns)
                .or_else(|| lock_ignoring_poison(&self.routers).get(lookup.tenant?).cloned())
        };
        let netns = (!listed.near.is_empty()).then(find_netns).flatten();
        Some(NetworkUpstreams::new(listed, netns))
    }

    /// Restricts `route` to the servers that can be queried from inside a tenant that has an exit.
    ///
    /// An engine's DNS server, or a server on the host, would pass the query on through the host's
    /// own route and bypass the exit.
    fn restrict_route_to_exit(
        &self,
        tenant: &TenantName,
        route: &ClientUpstreamRoute,
        container: Option<&ContainerDnsAttachments>,
    ) -> ClientUpstreamRoute {
        let router = lock_ignoring_poison(&self.routers).get(tenant).cloned();
        ClientUpstreamRoute {
            netns_upstreams: container.and_then(ContainerDnsAttachments::custom_dns_upstreams),
            server: None,
            uses_host_servers: route.uses_host_servers && router.is_some(),
            router,
            ..route.clone()
        }
    }

    /// Carries out `action`. Returns `None` if that yields no answer.
    async fn run_query_action(
        &self,
        action: QueryAction,
        query_bytes: &[u8],
        client_info: DnsQueryOrigin,
    ) -> Option<Vec<u8>> {
        match action {
            QueryAction::Send(answer) => Some(answer),
            QueryAction::Forward { route, local_answer } => {
                let query = DnsMessage::parse(query_bytes)?;
                self.resolve_via_etc_hosts_or_upstream(&query, client_info, &route, local_answer)
                    .await
            }
            QueryAction::CheckOutboundLists(filtered) => {
                let query = DnsMessage::parse(query_bytes)?;
                self.resolve_and_allow_ips(&filtered, &query, client_info).await
            }
            QueryAction::CompareWithDocker { route, local_answer, subnets } => {
                let query = DnsMessage::parse(query_bytes)?;
                let docker_answer = self
                    .forwarder
                    .query_docker_dns_for_ip_in_subnets(&subnets, &query, &route)
                    .await;
                fit_answer_id_and_size_to_client(docker_answer, &query, client_info)
                    .or(Some(local_answer))
            }
        }
    }

    /// Resolves a query through the host's /etc/hosts or upstream servers. If there is a
    /// `local_answer`, only an answer from Docker's DNS server overrides it.
    pub(super) async fn resolve_via_etc_hosts_or_upstream(
        &self,
        query: &DnsMessage<'_>,
        client_info: DnsQueryOrigin,
        route: &ClientUpstreamRoute,
        local_answer: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let fallback_answer = if local_answer.is_none() && route.uses_host_servers {
            self.answer_from_hosts_file(query, client_info)
        } else {
            local_answer
        };

        let upstream_answer = if fallback_answer.is_some() {
            self.forwarder.query_docker_dns(query, route).await
        } else {
            self.forwarder.forward(query, route).await
        };
        fit_answer_id_and_size_to_client(upstream_answer, query, client_info).or(fallback_answer)
    }

    fn answer_from_hosts_file(
        &self,
        query: &DnsMessage<'_>,
        client_info: DnsQueryOrigin,
    ) -> Option<Vec<u8>> {
        let mut hosts = lock_ignoring_poison(&self.hosts);
        hosts.reload_if_changed();
        crate::build_hosts_file_response(&hosts, query, client_info)
    }
}

impl QueryAction {
    fn is_denied_by_outbound_list(&self) -> bool {
        match self {
            Self::CheckOutboundLists(filtered) => filtered.verdict == NamePolicyVerdict::No,
            _ => false,
        }
    }
}

struct IdentifiedClient {
    quota_key: ClientQuotaKey,
    /// The client's attachments, if it is a container on this host.
    container: Option<ContainerDnsAttachments>,
}

impl IdentifiedClient {
    fn find(
        state: &NameCacheContents,
        names: &NameTable,
        address: IpAddr,
        listener: &DnsListenerLocation,
    ) -> Self {
        if let ListenerNetns::Container(cookie) = listener.netns {
            return Self {
                quota_key: ClientQuotaKey::Container(cookie),
                container: Some(state.container_by_netns_cookie(cookie)),
            };
        }

        let container = find_container_by_address(state, names, address, listener.tenant());
        Self { quota_key: names.quota_key_for_client_address(address), container }
    }

    fn outbound_policy(
        &self,
        state: &NameCacheContents,
        tenant: Option<&TenantName>,
        address: IpAddr,
    ) -> OutboundDnsPolicy {
        match &self.container {
            Some(container) => OutboundDnsPolicy::for_container(state, container),
            None => OutboundDnsPolicy::for_client_address(state, tenant, address),
        }
    }

    fn visible_names<'a>(
        &'a self,
        state: &'a NameCacheContents,
        names: &'a NameTable,
        client_info: DnsQueryOrigin,
    ) -> NamesVisibleToClient<'a> {
        let view = match &self.container {
            Some(container) => NamesVisibleToClient::for_container(state, container),
            None => {
                NamesVisibleToClient::for_address(names, client_info.address, client_info.server)
            }
        };
        view.with_host_liveness(&state.liveness, &state.excluded_hosts)
            .with_name_owner_history(&state.owners)
    }
}

fn find_container_by_address(
    state: &NameCacheContents,
    names: &NameTable,
    address: IpAddr,
    tenant: Option<&TenantName>,
) -> Option<ContainerDnsAttachments> {
    let cookie = names.netns_cookie_by_address(address, &state.joined)?;
    let container = state.container_by_netns_cookie(cookie);
    if !container.has_address(tenant, address) {
        return None;
    }

    // In a VLAN or a layer 2 network, a neighbour can spoof the address of a container that is in
    // other tenants too, so show only this tenant's names. In a routed network, the source address
    // can be trusted.
    let is_address_verified = names
        .network_containing(address)
        .is_some_and(|network| network.vlan.is_none() && !network.layer2);
    if is_address_verified { Some(container) } else { Some(container.restricted_to_tenant(tenant)) }
}

/// For a container in a tenant, lets Docker override a local answer only with an address in the
/// container's own subnets: any other address would come from a public server.
fn limit_docker_override_to_own_subnets(
    decision: DnsQueryDecision,
    lookup: &LocalLookup<'_>,
) -> DnsQueryDecision {
    let Some(container) = &lookup.client.container else {
        return decision;
    };
    match decision {
        DnsQueryDecision::AfterDocker(local_answer) if lookup.view.has_tenant_network() => {
            let include_netpipe_subnets = true;
            let subnets = container.read_connected_subnets(include_netpipe_subnets);
            DnsQueryDecision::UnlessDocker(local_answer, subnets)
        }
        unchanged => unchanged,
    }
}

/// Returns whether an outbound access list applies to the client. `policy.attachments` has just the
/// attachments with such a list.
fn has_outbound_list(policy: &OutboundDnsPolicy) -> bool {
    !policy.attachments.is_empty()
}

/// Gives an upstream server's answer the ID and size that the client expects. Returns `None` if
/// there is no answer, or if it is for another question.
fn fit_answer_id_and_size_to_client(
    upstream_answer: Option<Vec<u8>>,
    query: &DnsMessage<'_>,
    client_info: DnsQueryOrigin,
) -> Option<Vec<u8>> {
    query.fit_response_id_and_size_to_query(&upstream_answer?, client_info.by_tcp)
}
