//! Answers one query from netpipe's own names, the host's /etc/hosts, or upstream servers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::DnsServer;
use super::forward::ClientUpstreamRoute;
use super::name_cache::CachedNamesAndAttachments;
use super::query_histories::read_host_search_domains;
use super::restricted_query::OutboundFilteredQuery;
use super::serve::{ListenerNetns, ListenerNetnsAndAddress};
use crate::{
    AnswerOrForwardDecision, ClientQuotaKey, ContainerDnsAttachments, DnsMessage,
    NamePolicyVerdict, NameTable, NamesVisibleToClient, OutboundDnsPolicy,
    QueryAddressesAndTransport, response,
};
use netpipe_base::lock_ignoring_poison;
use netpipe_spec::TenantName;

/// What to do with a query after looking it up in netpipe's own names.
enum QueryAction {
    Send(Vec<u8>),
    /// Forward the query. Holds the local answer to send if the engine's DNS server does not know
    /// the name.
    Forward(ClientUpstreamRoute, Option<Vec<u8>>),
    /// Send this local answer, unless Docker's DNS server has an address in one of these subnets.
    CompareWithDocker(ClientUpstreamRoute, Vec<u8>, Vec<IpNetwork>),
    /// Forward the query if the client's outbound access lists allow the name.
    CheckOutboundLists(OutboundFilteredQuery),
}

impl DnsServer {
    /// Answers a query from a container or from this host. Queries from other machines on the
    /// segment are ignored, because they have their own DNS servers, unless the segment is a
    /// tenant's.
    pub(super) async fn answer_query(
        &self,
        question: &[u8],
        client_info: QueryAddressesAndTransport,
        listener: &ListenerNetnsAndAddress,
    ) -> Option<Vec<u8>> {
        self.names.reload_local_copy_if_offline().await;
        // Always answer the detection probe: a container's start waits for it, and the container
        // may not be among the names yet.
        let is_always_allowed = matches!(listener.netns, ListenerNetns::Container(_))
            || crate::is_netpipe_detection_query(question);
        if !is_always_allowed
            && !self
                .names
                .refresh_and_check_client_known(listener.tenant(), client_info.address)
                .await
        {
            return None;
        }

        // Decide what to do with the query, and then do it.
        let mut action = self.choose_query_action(question, client_info, listener)?;
        let is_refused = match &action {
            QueryAction::CheckOutboundLists(filtered) => filtered.verdict == NamePolicyVerdict::No,
            _ => false,
        };
        if is_refused {
            // Refresh before refusing: the name may belong to a new container, or be in a new
            // access list.
            self.names.refresh().await;
            action = self.choose_query_action(question, client_info, listener)?;
        }

        let query = || DnsMessage::parse(question);
        let answer = match action {
            QueryAction::Send(answer) => Some(answer),
            QueryAction::Forward(route, local_answer) => {
                self.resolve_via_etc_hosts_or_upstream(&query()?, client_info, &route, local_answer)
                    .await
            }
            QueryAction::CheckOutboundLists(filtered) => {
                self.resolve_and_allow_ips(&filtered, &query()?, client_info)
                    .await
            }
            QueryAction::CompareWithDocker(route, local_answer, subnets) => {
                let query = query()?;
                let upstream_answer = self
                    .forwarder
                    .query_docker_dns_within_subnets(&subnets, &query, &route)
                    .await;
                upstream_answer
                    .and_then(|answer| query.adapt_response_to_query(&answer, client_info.by_tcp))
                    .or(Some(local_answer))
            }
        };
        answer.or_else(|| crate::build_servfail_response(question))
    }

    /// Resolves a query through the host's /etc/hosts or upstream servers. If there is a
    /// `local_answer`, only an answer from Docker's DNS server overrides it.
    pub(super) async fn resolve_via_etc_hosts_or_upstream(
        &self,
        query: &DnsMessage<'_>,
        client_info: QueryAddressesAndTransport,
        route: &ClientUpstreamRoute,
        local_answer: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let local_answer = match local_answer {
            None if route.uses_host_servers => self.answer_from_hosts_file(query, client_info),
            local_answer => local_answer,
        };

        let upstream_answer = match local_answer {
            Some(_) => self.forwarder.query_docker_dns(query, route).await,
            None => self.forwarder.forward(query, route).await,
        };
        let upstream_answer = upstream_answer.and_then(|upstream_answer| {
            query.adapt_response_to_query(&upstream_answer, client_info.by_tcp)
        });
        upstream_answer.or(local_answer)
    }

    /// Looks the query up in netpipe's own names, and decides what remains to be done. Returns
    /// `None` if the query gets no response.
    fn choose_query_action(
        &self,
        question: &[u8],
        client_info: QueryAddressesAndTransport,
        listener: &ListenerNetnsAndAddress,
    ) -> Option<QueryAction> {
        // Identify the client, its outbound policy, and the names that it may see.
        let state = self.names.read_lock();
        let address = client_info.address;
        let names = state.names_for_tenant(listener.tenant())?;
        let (quota_key, container) =
            find_client_quota_key_and_container(&state, names, address, listener);

        let policy = match &container {
            Some(container) => OutboundDnsPolicy::for_container(&state, container),
            None => OutboundDnsPolicy::for_client_address(&state, listener.tenant(), address),
        };
        let view = match &container {
            Some(container) => NamesVisibleToClient::for_container(&state, container),
            None => NamesVisibleToClient::for_address(names, address, client_info.server),
        };
        let view = view
            .with_host_liveness(&state.liveness, &state.excluded_hosts)
            .with_name_owners(&state.owners);

        // If the host uses netpipe as its DNS server, a tenant's forwarded query comes back from
        // the host. Forward it again, so that the tenant does not see names outside the tenant.
        let reply = if quota_key == ClientQuotaKey::Host
            && self.forwarder.is_looped_back_tenant_query(question)
        {
            AnswerOrForwardDecision::Forward
        } else {
            self.answer_locally_and_record_name(
                &state,
                &view,
                container.as_ref(),
                question,
                client_info,
            )
        };

        // Only a client with an outbound list needs the name, for its history and for the check.
        let name = (!policy.attachments.is_empty()).then(|| crate::lowercase_qname(question));
        if let Some(name) = &name
            && reply != AnswerOrForwardDecision::Forward
        {
            self.histories.record_query(&state, &policy, name, false);
        }

        // Return early for the cases that need no upstream server.
        let reply = match reply {
            AnswerOrForwardDecision::Nothing => return None,
            AnswerOrForwardDecision::Answer(answer) => return Some(QueryAction::Send(answer)),
            AnswerOrForwardDecision::AfterDocker(answer)
            | AnswerOrForwardDecision::UnlessDocker(answer, _)
                if policy.blocks_docker_dns() =>
            {
                return Some(QueryAction::Send(answer));
            }
            // Fail instead of forwarding: the client's record has not arrived yet, and may have an
            // outbound list.
            AnswerOrForwardDecision::Forward
                if state.is_client_record_missing(listener.tenant(), address) =>
            {
                return crate::build_servfail_response(question).map(QueryAction::Send);
            }
            reply => reply,
        };

        // Ignore the container's `--dns` servers for a query that netpipe itself has forwarded. In
        // that case the `--dns` server is netpipe, so the query must go to the host's servers.
        let container = container.as_ref();
        let has_custom_servers = container
            .is_some_and(ContainerDnsAttachments::has_custom_dns_servers)
            && !self.forwarder.is_looped_back_query(question);
        let is_internal = container.is_none() && names.is_client_on_internal_network(address);
        let route = ClientUpstreamRoute {
            address,
            quota_key,
            netns_upstreams: container.and_then(ContainerDnsAttachments::netns_upstreams),
            server: view.bridge_listen_address(),
            is_in_tenant: view.has_tenant_network(),
            uses_host_servers: view.may_use_host_resolvers() && !is_internal && !has_custom_servers,
            router: None,
        };
        let route = match &policy.exit_tenant {
            Some(tenant) => self.forwarding_context_via_exit(tenant, &route, container),
            None => route,
        };

        Some(match (reply, name) {
            (AnswerOrForwardDecision::UnlessDocker(answer, subnets), _) => {
                QueryAction::CompareWithDocker(route, answer, subnets)
            }
            (AnswerOrForwardDecision::AfterDocker(answer), _) => {
                QueryAction::Forward(route, Some(answer))
            }
            (_, Some(name)) => {
                let filtered = OutboundFilteredQuery::new(policy, name, route, container);
                QueryAction::CheckOutboundLists(filtered)
            }
            (_, None) => QueryAction::Forward(route, None),
        })
    }

    /// Answers from netpipe's own names, and remembers each answered name as reserved, so that it
    /// is never forwarded later. A reserved name without a record is looked up only in the host's
    /// /etc/hosts and by the client's engine.
    fn answer_locally_and_record_name(
        &self,
        state: &CachedNamesAndAttachments,
        view: &NamesVisibleToClient<'_>,
        container: Option<&ContainerDnsAttachments>,
        question: &[u8],
        client_info: QueryAddressesAndTransport,
    ) -> AnswerOrForwardDecision {
        let reply = crate::answer_from_local_names(view, question, client_info);
        let name = crate::lowercase_qname(question);
        let mut reserved = lock_ignoring_poison(&self.reserved);

        if reply != AnswerOrForwardDecision::Forward {
            reserved.record_answered_name(view, &name);
            return match (reply, container) {
                // Accept Docker's answer only within the client's networks: any other address would
                // come from a public server.
                (AnswerOrForwardDecision::AfterDocker(local_answer), Some(container))
                    if view.has_tenant_network() =>
                {
                    AnswerOrForwardDecision::UnlessDocker(
                        local_answer,
                        container.read_connected_subnets(true),
                    )
                }
                (reply, _) => reply,
            };
        }

        if !state.has_networks && reserved.may_be_reserved(&name) {
            return crate::build_servfail_response(question).map_or(
                AnswerOrForwardDecision::Nothing,
                AnswerOrForwardDecision::Answer,
            );
        }

        let Some(query) = DnsMessage::parse(question) else {
            return reply;
        };
        if !reserved.is_reserved_for_client(view, &name, read_host_search_domains) {
            return reply;
        }

        let hosts_file_answer = if view.may_use_host_resolvers() {
            self.answer_from_hosts_file(&query, client_info)
        } else {
            None
        };
        let local_answer =
            hosts_file_answer.unwrap_or_else(|| response::build_nxdomain_response(&query));

        // Docker knows a starting container's names before netpipe's record has them. While a
        // container is starting, therefore, accept Docker's answers in netpipe's subnets too.
        let is_starting = state.starting > 0 && !name.starts_with("tasks.");
        let subnets = container.map(|container| container.read_connected_subnets(is_starting));
        match subnets.filter(|subnets| !subnets.is_empty()) {
            Some(subnets) => AnswerOrForwardDecision::UnlessDocker(local_answer, subnets),
            None => AnswerOrForwardDecision::Answer(local_answer),
        }
    }

    fn answer_from_hosts_file(
        &self,
        query: &DnsMessage<'_>,
        client_info: QueryAddressesAndTransport,
    ) -> Option<Vec<u8>> {
        let mut hosts = lock_ignoring_poison(&self.hosts);
        hosts.reload_if_changed();
        crate::build_hosts_file_response(&hosts, query, client_info)
    }

    /// Restricts `route` to the servers that can be queried from inside the tenant, which has an
    /// exit (its own address or link for outbound traffic). An engine's DNS server, or a server on
    /// the host, would pass the query on through the host's own route and bypass the exit.
    fn forwarding_context_via_exit(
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
}

/// Returns the client's quota key, and its container if the client is a container on this host.
fn find_client_quota_key_and_container(
    state: &CachedNamesAndAttachments,
    names: &NameTable,
    address: IpAddr,
    listener: &ListenerNetnsAndAddress,
) -> (ClientQuotaKey, Option<ContainerDnsAttachments>) {
    if let ListenerNetns::Container(cookie) = listener.netns {
        return (
            ClientQuotaKey::Container(cookie),
            Some(state.container_by_netns_cookie(cookie)),
        );
    }

    let cookie = names.netns_cookie_by_address(address, &state.joined);
    let container = cookie
        .map(|cookie| state.container_by_netns_cookie(cookie))
        .filter(|container| container.has_address(listener.tenant(), address));

    // Outside routed networks, a neighbour can spoof the address of a container that is in other
    // tenants too, so show only this tenant's names.
    let is_address_verified = names
        .network_containing(address)
        .is_some_and(|network| network.vlan.is_none() && !network.layer2);
    let container = container.map(|container| {
        if is_address_verified {
            container
        } else {
            container.restricted_to_tenant(listener.tenant())
        }
    });
    (names.quota_key_for(address), container)
}
