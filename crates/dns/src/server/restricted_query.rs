//! Answers a query for an outside name from a container that has a list `out`.

use std::net::IpAddr;

use super::DnsServer;
use super::forward::ClientUpstreamRoute;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::outbound_policy::{build_allowed_answer_set_elements, domain_matches_query};
use crate::{
    ContainerDnsAttachments, DnsMessage, DnsQueryKind, NamePolicyVerdict, OutboundDnsPolicy,
    QueryAddressesAndTransport, UpstreamResponseQuality,
};
use netpipe_tenants::access::desired::ResolvedIpOrCnameTarget;
use netpipe_tenants::access::read_host_lan_addresses_by_netlink;

/// A query that netpipe has no own answer for.
pub(super) struct OutboundFilteredQuery {
    policy: OutboundDnsPolicy,
    /// In lower case; empty if no list could have it.
    name: String,
    pub(super) resolves: NamePolicyVerdict,
    /// The routes to try, in turn.
    routes: Vec<ClientUpstreamRoute>,
}

impl OutboundFilteredQuery {
    pub(super) fn new(
        policy: OutboundDnsPolicy,
        name: String,
        client: ClientUpstreamRoute,
        container: Option<&ContainerDnsAttachments>,
    ) -> Self {
        // Docker's server asks the host's servers from the container's address, where the list would stop or note
        // each query. It comes first only for names that may be its own.
        let is_dockers = client
            .sandbox
            .as_ref()
            .is_some_and(ServersQueriedInsideNetns::uses_docker_dns);
        let is_outside = || {
            name.contains('.') && container.is_some_and(|it| it.cached_foreign_subnets().is_empty())
        };
        let direct = ClientUpstreamRoute {
            sandbox: container.and_then(ContainerDnsAttachments::custom_dns_upstreams),
            ..client.clone()
        };
        let routes = if policy.blocks_docker_dns() {
            vec![direct]
        } else if is_dockers && policy.may_filter_docker_dns_traffic() && is_outside() {
            let mut inside = client;
            inside.asks_host = false;
            vec![direct, inside]
        } else {
            vec![client]
        };
        Self {
            resolves: policy.verdict_for_name(&name),
            policy,
            name,
            routes,
        }
    }
}

/// Whether there are addresses, and all are in `lan`.
fn are_all_lan_addresses(addresses: &[IpAddr]) -> bool {
    !addresses.is_empty()
        && read_host_lan_addresses_by_netlink()
            .is_ok_and(|lan| addresses.iter().all(|ip| lan.contains(*ip)))
}

fn is_non_failure_response(answer: &[u8]) -> bool {
    DnsMessage::parse(answer)
        .is_some_and(|answer| answer.classify_response() > UpstreamResponseQuality::Failed)
}

impl DnsServer {
    /// The answer's addresses are in the router before the client has them.
    pub(super) async fn resolve_and_allow_ips(
        &self,
        outside: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        asker: QueryAddressesAndTransport,
    ) -> Option<Vec<u8>> {
        let OutboundFilteredQuery { policy, name, .. } = outside;
        let refuse = |may_exist: bool| {
            self.histories
                .record_query(&self.names.read_lock(), policy, name, !may_exist);
            Some(crate::build_blocked_name_response(query, may_exist))
        };
        let subject = crate::classify_query_by_record_type(query);
        let mut resolves = outside.resolves;
        // For each list, the domains that cover the name, or whose answers have led the client to it.
        let mut domains = Vec::new();
        for exit in &policy.exits {
            let (own, others): (Vec<_>, Vec<_>) = exit
                .list
                .domains()
                .partition(|it| domain_matches_query(it, name));
            let asked = build_allowed_answer_set_elements(
                others,
                &exit.clients,
                &[ResolvedIpOrCnameTarget::Name(name.clone())],
            );
            let leading = self
                .learner
                .find_existing_entries(&exit.tenant, asked)
                .await;
            resolves = if leading.is_empty() {
                resolves
            } else {
                NamePolicyVerdict::Yes
            };
            domains.push(Vec::from_iter(
                own.into_iter()
                    .cloned()
                    .chain(leading.into_iter().map(|it| it.domain)),
            ));
        }
        // A name in `lan` has other records too. musl would take "no such name" for its IPv4 address as well.
        let may_exist = !matches!(subject, DnsQueryKind::Ipv4 | DnsQueryKind::Reverse(_));
        match (resolves, subject) {
            (NamePolicyVerdict::Yes, _)
            | (NamePolicyVerdict::InLan, DnsQueryKind::Ipv4 | DnsQueryKind::Ipv6) => {}
            (NamePolicyVerdict::InLan, DnsQueryKind::Reverse(address))
                if are_all_lan_addresses(&[address]) => {}
            (NamePolicyVerdict::InLan, _) => return refuse(may_exist),
            (NamePolicyVerdict::No, _) => return refuse(false),
        }
        let mut answer: Option<Vec<u8>> = None;
        for client in &outside.routes {
            answer = self
                .resolve_via_etc_hosts_or_upstream(query, asker, client, None)
                .await
                .or(answer);
            if answer.as_deref().is_some_and(is_non_failure_response) {
                break;
            }
        }
        let answer = answer?;
        let addresses = crate::extract_answer_addresses(&answer);
        // An empty answer stays as it is, because the name may have a LAN address of the other family.
        if resolves == NamePolicyVerdict::InLan
            && !addresses.is_empty()
            && !are_all_lan_addresses(&addresses)
        {
            return refuse(may_exist);
        }
        let targets = crate::response::extract_cname_srv_mx_targets(&answer);
        // A client that asks only for a target keeps the right to.
        let led = (resolves != outside.resolves).then_some(name);
        let names = targets
            .iter()
            .chain(led)
            .cloned()
            .map(ResolvedIpOrCnameTarget::Name);
        let told = Vec::from_iter(
            addresses
                .iter()
                .copied()
                .map(ResolvedIpOrCnameTarget::Address)
                .chain(names),
        );
        for (exit, domains) in policy.exits.iter().zip(&domains) {
            let learnt = build_allowed_answer_set_elements(domains, &exit.clients, &told);
            self.learner.write_entries(&exit.tenant, learnt).await?;
        }
        let known = self.names.read_lock();
        // A program may need a name to which it never connects.
        let is_needed = policy.has_watch_mode_list()
            && DnsMessage::parse(&answer).is_some_and(|it| it.is_noerror());
        self.histories.record_query(&known, policy, name, is_needed);
        self.histories
            .update_client_histories(&known, policy, |it| {
                it.record_response(name, &targets, &addresses);
            });
        Some(answer)
    }
}
