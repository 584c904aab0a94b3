//! Answers one query, from netpipe's own names, the host's /etc/hosts, or other servers.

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

/// What is left to do for a query after a look at the names.
enum QueryAction {
    Send(Vec<u8>),
    /// With the answer to give if the engine's server does not know the name.
    Forward(ClientUpstreamRoute, Option<Vec<u8>>),
    /// Sends the answer, unless Docker has one in these subnets.
    Compare(ClientUpstreamRoute, Vec<u8>, Vec<IpNetwork>),
    /// Forwards the query if the client's lists `out` allow that.
    Judge(OutboundFilteredQuery),
}

impl DnsServer {
    /// Answers containers and this host. Other machines on the segment have servers of their own, unless
    /// it is a tenant's.
    pub(super) async fn answer_query(
        &self,
        question: &[u8],
        asker: QueryAddressesAndTransport,
        at: &ListenerNetnsAndAddress,
    ) -> Option<Vec<u8>> {
        self.names.reload_local_copy_if_offline().await;
        // A container's start waits for the probe, and the names may not have that container yet.
        let is_admitted = matches!(at.place, ListenerNetns::Container(_))
            || crate::is_netpipe_detection_query(question);
        if !is_admitted
            && !self
                .names
                .refresh_and_check_client_known(at.tenant(), asker.address)
                .await
        {
            return None;
        }
        let mut next = self.choose_query_action(question, asker, at)?;
        if matches!(&next, QueryAction::Judge(outside) if outside.resolves == NamePolicyVerdict::No)
        {
            // The name may be that of a new container, or in a new list.
            self.names.refresh().await;
            next = self.choose_query_action(question, asker, at)?;
        }
        let query = || DnsMessage::parse(question);
        let answer = match next {
            QueryAction::Send(answer) => Some(answer),
            QueryAction::Forward(client, own) => {
                self.resolve_via_etc_hosts_or_upstream(&query()?, asker, &client, own)
                    .await
            }
            QueryAction::Judge(outside) => {
                self.resolve_and_allow_ips(&outside, &query()?, asker).await
            }
            QueryAction::Compare(client, own, subnets) => {
                let query = query()?;
                let told = self
                    .others
                    .query_docker_dns_within_subnets(&subnets, &query, &client)
                    .await;
                told.and_then(|it| query.adapt_response_to_query(&it, asker.by_tcp))
                    .or(Some(own))
            }
        };
        answer.or_else(|| crate::build_servfail_response(question))
    }

    /// The answer of the host's /etc/hosts or of other servers. Only Docker's server comes before netpipe's `own`.
    pub(super) async fn resolve_via_etc_hosts_or_upstream(
        &self,
        query: &DnsMessage<'_>,
        asker: QueryAddressesAndTransport,
        client: &ClientUpstreamRoute,
        own: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let own = own.or_else(|| {
            client
                .asks_host
                .then(|| self.answer_from_hosts_file(query, asker))?
        });
        let told = match own {
            Some(_) => self.others.query_docker_dns(query, client).await,
            None => self.others.forward(query, client).await,
        };
        let told = told.and_then(|told| query.adapt_response_to_query(&told, asker.by_tcp));
        told.or(own)
    }

    fn choose_query_action(
        &self,
        question: &[u8],
        asker: QueryAddressesAndTransport,
        at: &ListenerNetnsAndAddress,
    ) -> Option<QueryAction> {
        let known = self.names.read_lock();
        let address = asker.address;
        let names = known.names_for_tenant(at.tenant())?;
        let (account, container) = find_client_quota_key_and_container(&known, names, address, at);
        let policy = match &container {
            Some(container) => OutboundDnsPolicy::for_container(&known, container),
            None => OutboundDnsPolicy::for_client_address(&known, at.tenant(), address),
        };
        let view = match &container {
            Some(container) => NamesVisibleToClient::for_container(&known, container),
            None => NamesVisibleToClient::for_address(names, address, asker.server),
        };
        let view = view
            .with_host_liveness(&known.liveness, &known.withheld)
            .with_name_owners(&known.owners);
        // The host may name netpipe as its server, which gives a tenant no names but its own.
        let reply = if account == ClientQuotaKey::Host
            && self.others.is_looped_back_tenant_query(question)
        {
            AnswerOrForwardDecision::Forward
        } else {
            self.answer_locally_and_record_name(&known, &view, container.as_ref(), question, asker)
        };
        let name = (!policy.exits.is_empty()).then(|| crate::lowercase_qname(question));
        if let Some(name) = name
            .as_ref()
            .filter(|_| reply != AnswerOrForwardDecision::Forward)
        {
            self.histories.record_query(&known, &policy, name, false);
        }
        let (own, rivals) = match reply {
            AnswerOrForwardDecision::Answer(answer) => return Some(QueryAction::Send(answer)),
            AnswerOrForwardDecision::AfterDocker(answer)
            | AnswerOrForwardDecision::UnlessDocker(answer, _)
                if policy.blocks_docker_dns() =>
            {
                return Some(QueryAction::Send(answer));
            }
            // The missing record may have a list.
            AnswerOrForwardDecision::Forward
                if known.is_client_record_missing(at.tenant(), address) =>
            {
                return crate::build_servfail_response(question).map(QueryAction::Send);
            }
            AnswerOrForwardDecision::Nothing => return None,
            AnswerOrForwardDecision::AfterDocker(answer) => (Some(answer), None),
            AnswerOrForwardDecision::UnlessDocker(answer, subnets) => {
                (None, Some((answer, subnets)))
            }
            AnswerOrForwardDecision::Forward => (None, None),
        };
        // A container's own server may be netpipe, which then gets its own query back.
        let has_own_servers = container
            .as_ref()
            .is_some_and(ContainerDnsAttachments::has_custom_dns_servers)
            && !self.others.is_looped_back_query(question);
        let is_internal = container.is_none() && names.is_client_on_internal_network(address);
        let client = ClientUpstreamRoute {
            address,
            account,
            sandbox: container
                .as_ref()
                .and_then(ContainerDnsAttachments::netns_upstreams),
            server: view.bridge_listen_address(),
            is_tenants: view.has_tenant_network(),
            asks_host: view.may_use_host_resolvers() && !is_internal && !has_own_servers,
            router: None,
        };
        let client = match &policy.by_exit_of {
            Some(tenant) => self.forwarding_context_via_exit(tenant, &client, container.as_ref()),
            None => client,
        };
        Some(match (rivals, name.filter(|_| own.is_none())) {
            (Some((answer, subnets)), _) => QueryAction::Compare(client, answer, subnets),
            (None, Some(name)) => QueryAction::Judge(OutboundFilteredQuery::new(
                policy,
                name,
                client,
                container.as_ref(),
            )),
            (None, None) => QueryAction::Forward(client, own),
        })
    }

    /// The server's own reply. For a reserved name, only the host's /etc/hosts and the client's engine have a say.
    fn answer_locally_and_record_name(
        &self,
        known: &CachedNamesAndAttachments,
        view: &NamesVisibleToClient<'_>,
        container: Option<&ContainerDnsAttachments>,
        question: &[u8],
        asker: QueryAddressesAndTransport,
    ) -> AnswerOrForwardDecision {
        let reply = crate::answer_from_local_names(view, question, asker);
        let name = crate::lowercase_qname(question);
        let mut reserved = lock_ignoring_poison(&self.reserved);
        if reply != AnswerOrForwardDecision::Forward {
            reserved.record_answered_name(view, &name);
            return match (reply, container.filter(|_| view.has_tenant_network())) {
                // An answer outside the client's networks is that of a public server.
                (AnswerOrForwardDecision::AfterDocker(own), Some(it)) => {
                    AnswerOrForwardDecision::UnlessDocker(own, it.read_connected_subnets(true))
                }
                (reply, _) => reply,
            };
        }
        if !known.has_networks && reserved.may_be_reserved(&name) {
            return crate::build_servfail_response(question).map_or(
                AnswerOrForwardDecision::Nothing,
                AnswerOrForwardDecision::Answer,
            );
        }
        let Some(query) = DnsMessage::parse(question)
            .filter(|_| reserved.is_reserved_for_client(view, &name, read_host_search_domains))
        else {
            return reply;
        };
        let own = view
            .may_use_host_resolvers()
            .then(|| self.answer_from_hosts_file(&query, asker));
        let own = own
            .flatten()
            .unwrap_or_else(|| response::build_nxdomain_response(&query));
        // Docker knows a starting container's names before its record has them.
        let is_starting = known.starting > 0 && !name.starts_with("tasks.");
        let subnets = container.map(|it| it.read_connected_subnets(is_starting));
        match subnets.filter(|all| !all.is_empty()) {
            Some(subnets) => AnswerOrForwardDecision::UnlessDocker(own, subnets),
            None => AnswerOrForwardDecision::Answer(own),
        }
    }

    fn answer_from_hosts_file(
        &self,
        query: &DnsMessage<'_>,
        asker: QueryAddressesAndTransport,
    ) -> Option<Vec<u8>> {
        let mut hosts = lock_ignoring_poison(&self.hosts);
        hosts.reload_if_changed();
        crate::build_hosts_file_response(&hosts, query, asker)
    }

    /// The same client, with only those servers that are asked from inside its tenant. An engine's server and a
    /// server on the host would pass the query on by the host's own route.
    fn forwarding_context_via_exit(
        &self,
        tenant: &TenantName,
        client: &ClientUpstreamRoute,
        container: Option<&ContainerDnsAttachments>,
    ) -> ClientUpstreamRoute {
        let router = lock_ignoring_poison(&self.routers).get(tenant).cloned();
        ClientUpstreamRoute {
            sandbox: container.and_then(ContainerDnsAttachments::custom_dns_upstreams),
            server: None,
            asks_host: client.asks_host && router.is_some(),
            router,
            ..client.clone()
        }
    }
}

/// The client's account, and its container if that is one of this host's.
fn find_client_quota_key_and_container(
    known: &CachedNamesAndAttachments,
    names: &NameTable,
    address: IpAddr,
    at: &ListenerNetnsAndAddress,
) -> (ClientQuotaKey, Option<ContainerDnsAttachments>) {
    if let ListenerNetns::Container(cookie) = at.place {
        return (
            ClientQuotaKey::Container(cookie),
            Some(known.container_by_netns_cookie(cookie)),
        );
    }
    let cookie = names.netns_cookie_by_address(address, &known.joined);
    let container = cookie.map(|cookie| known.container_by_netns_cookie(cookie));
    let container = container.filter(|it| it.has_address(at.tenant(), address));
    // Unless the network is routed, a neighbour can take the address of a container with other tenants.
    let is_proven = names
        .network_containing(address)
        .is_some_and(|it| it.vlan.is_none() && !it.layer2);
    let container = container.map(|it| {
        if is_proven {
            it
        } else {
            it.restricted_to_tenant(at.tenant())
        }
    });
    (names.quota_key_for(address), container)
}
