//! Answers a query for an external name from a container that has an outbound access list. A
//! referral is a name to which an allowed name's answer has pointed, such as a CNAME's target. The
//! container may resolve that name too.

use std::net::IpAddr;

use super::DnsServer;
use super::forward::ClientUpstreamRoute;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::outbound_policy::{build_allowed_answer_set_elements, domain_matches_query};
use crate::{
    ContainerDnsAttachments, DnsMessage, DnsQueryKind, NamePolicyVerdict, OutboundDnsPolicy,
    QueryAddressesAndTransport, UpstreamResponseQuality,
};
use netpipe_spec::access::DomainPattern;
use netpipe_tenants::access::desired::ResolvedIpOrCnameTarget;
use netpipe_tenants::access::read_host_lan_addresses_by_netlink;

/// A query that netpipe cannot answer itself, and that the client's outbound access lists must
/// allow.
pub(super) struct OutboundFilteredQuery {
    policy: OutboundDnsPolicy,
    /// The queried name in lower case. Empty if the name is not plain text, in which case no list
    /// can contain it.
    name: String,
    pub(super) verdict: NamePolicyVerdict,
    /// The upstream routes to try, in order.
    routes: Vec<ClientUpstreamRoute>,
}

impl OutboundFilteredQuery {
    pub(super) fn new(
        policy: OutboundDnsPolicy,
        name: String,
        client: ClientUpstreamRoute,
        container: Option<&ContainerDnsAttachments>,
    ) -> Self {
        // Docker's DNS server queries the host's servers from the container's address, where the
        // outbound list would block or log each query. Docker's server is therefore tried first
        // only for names that may belong to Docker's networks.
        let uses_docker_dns = client
            .netns_upstreams
            .as_ref()
            .is_some_and(ServersQueriedInsideNetns::uses_docker_dns);
        let is_external_name = || {
            name.contains('.')
                && container.is_some_and(|container| container.cached_foreign_subnets().is_empty())
        };

        let direct = ClientUpstreamRoute {
            netns_upstreams: container.and_then(ContainerDnsAttachments::custom_dns_upstreams),
            ..client.clone()
        };
        let routes = if policy.blocks_docker_dns() {
            vec![direct]
        } else if uses_docker_dns && policy.may_filter_docker_dns_traffic() && is_external_name() {
            let mut docker_only = client;
            docker_only.uses_host_servers = false;
            vec![direct, docker_only]
        } else {
            vec![client]
        };

        Self {
            verdict: policy.verdict_for_name(&name),
            policy,
            name,
            routes,
        }
    }
}

/// Returns whether `addresses` is not empty and all of the addresses count as `lan` in an access
/// list.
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
    /// Resolves the query if the outbound lists allow it, and adds the answer's addresses to the
    /// router's allowed set before returning the answer.
    pub(super) async fn resolve_and_allow_ips(
        &self,
        filtered: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        client_info: QueryAddressesAndTransport,
    ) -> Option<Vec<u8>> {
        let OutboundFilteredQuery { policy, name, .. } = filtered;
        let refuse = |may_exist: bool| {
            self.histories
                .record_query(&self.names.read_lock(), policy, name, !may_exist);
            Some(crate::build_blocked_name_response(query, may_exist))
        };

        // Decide whether the name may be resolved at all.
        let query_kind = crate::classify_query_by_record_type(query);
        let (domains, is_referred) = self.find_allowing_domains(policy, name).await;
        let verdict = if is_referred {
            NamePolicyVerdict::Yes
        } else {
            filtered.verdict
        };

        // Use NXDOMAIN only to refuse A and PTR queries, and an empty answer for other types. The
        // name may still have an allowed LAN address, and musl would apply an NXDOMAIN to the
        // name's IPv4 address as well.
        let may_exist = !matches!(query_kind, DnsQueryKind::Ipv4 | DnsQueryKind::Reverse(_));
        match (verdict, query_kind) {
            (NamePolicyVerdict::Yes, _)
            | (NamePolicyVerdict::InLan, DnsQueryKind::Ipv4 | DnsQueryKind::Ipv6) => {}
            (NamePolicyVerdict::InLan, DnsQueryKind::Reverse(address))
                if are_all_lan_addresses(&[address]) => {}
            (NamePolicyVerdict::InLan, _) => return refuse(may_exist),
            (NamePolicyVerdict::No, _) => return refuse(false),
        }

        let answer = self
            .resolve_by_first_working_route(filtered, query, client_info)
            .await?;

        let addresses = crate::extract_answer_addresses(&answer);
        // If only LAN addresses are allowed, refuse an answer that has any other address. Let an
        // empty answer pass, because the name may have a LAN address of the other IP family.
        if verdict == NamePolicyVerdict::InLan
            && !addresses.is_empty()
            && !are_all_lan_addresses(&addresses)
        {
            return refuse(may_exist);
        }

        // In each attachment's router, allow the answer's addresses, and record its CNAME, SRV and
        // MX targets as names that the client may resolve next.
        let targets = crate::response::extract_cname_srv_mx_targets(&answer);
        // If this name is only allowed because an earlier answer pointed to it, renew that
        // permission too. A client that queries only this name can then keep resolving it.
        let referred_name = (verdict != filtered.verdict).then_some(name);
        let names = targets
            .iter()
            .chain(referred_name)
            .cloned()
            .map(ResolvedIpOrCnameTarget::Name);
        let answers = Vec::from_iter(
            addresses
                .iter()
                .copied()
                .map(ResolvedIpOrCnameTarget::Address)
                .chain(names),
        );

        for (attachment, domains) in policy.attachments.iter().zip(&domains) {
            let entries = build_allowed_answer_set_elements(domains, &attachment.clients, &answers);
            self.resolved_ips_writer
                .write_entries(&attachment.tenant, entries)
                .await?;
        }

        let state = self.names.read_lock();
        // In watch mode, log every name that exists: a program may need to resolve a name to which
        // it never connects.
        let logs_as_refused = policy.has_watch_mode_list()
            && DnsMessage::parse(&answer).is_some_and(|message| message.is_noerror());
        self.histories
            .record_query(&state, policy, name, logs_as_refused);
        self.histories
            .update_client_histories(&state, policy, |history| {
                history.record_response(name, &targets, &addresses);
            });
        Some(answer)
    }

    /// Returns, for each of the client's lists, the domains that match the name, or whose earlier
    /// answers have referred the client to the name. Also returns whether there is such a referral.
    async fn find_allowing_domains(
        &self,
        policy: &OutboundDnsPolicy,
        name: &str,
    ) -> (Vec<Vec<DomainPattern>>, bool) {
        let mut domains_per_list = Vec::new();
        let mut is_referred = false;
        for attachment in &policy.attachments {
            let (matching, others): (Vec<_>, Vec<_>) = attachment
                .list
                .domains()
                .partition(|domain| domain_matches_query(domain, name));
            let candidates = build_allowed_answer_set_elements(
                others,
                &attachment.clients,
                &[ResolvedIpOrCnameTarget::Name(name.to_owned())],
            );
            let referrals = self
                .resolved_ips_writer
                .find_existing_entries(&attachment.tenant, candidates)
                .await;
            if !referrals.is_empty() {
                is_referred = true;
            }

            let mut domains: Vec<_> = matching.into_iter().cloned().collect();
            domains.extend(referrals.into_iter().map(|entry| entry.domain));
            domains_per_list.push(domains);
        }
        (domains_per_list, is_referred)
    }

    /// Tries the query's routes in order until one gives an answer that is not a failure. If there
    /// is none, returns the last failure that arrived.
    async fn resolve_by_first_working_route(
        &self,
        filtered: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        client_info: QueryAddressesAndTransport,
    ) -> Option<Vec<u8>> {
        let mut last_failure = None;
        for route in &filtered.routes {
            match self
                .resolve_via_etc_hosts_or_upstream(query, client_info, route, None)
                .await
            {
                Some(answer) if is_non_failure_response(&answer) => return Some(answer),
                Some(failure) => last_failure = Some(failure),
                None => {}
            }
        }
        last_failure
    }
}
