//! Answers a query for an external name from a container with an outbound access list.
//!
//! The container gets the answer only once its addresses are in the router's nftables set, so the
//! first packet already passes. A name to which an allowed answer points, such as a CNAME's target,
//! is a *referral*, and is allowed too.

use std::net::IpAddr;

use super::DnsServer;
use super::forward::ClientUpstreamRoute;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::outbound_policy::{
    OutboundRestrictedAttachment, build_allowed_answer_set_elements, domain_matches_query,
};
use crate::{
    ContainerDnsAttachments, DnsMessage, DnsQueryKind, DnsQueryOrigin, NamePolicyVerdict,
    OutboundDnsPolicy, UpstreamResponseQuality,
};
use netpipe_spec::access::DomainPattern;
use netpipe_spec::access::is_private_address;
use netpipe_tenants::access::desired::ResolvedDestination;

/// A query that netpipe cannot answer itself, and that the client's outbound access lists must
/// allow.
pub(super) struct OutboundFilteredQuery {
    policy: OutboundDnsPolicy,
    /// The queried name in lower case. Empty if the name is not plain text, in which case no list
    /// can contain it.
    name: String,
    /// The lists' verdict, before referrals are taken into account.
    pub(super) verdict: NamePolicyVerdict,
    routes: Vec<ClientUpstreamRoute>,
}

impl OutboundFilteredQuery {
    pub(super) fn new(
        policy: OutboundDnsPolicy,
        name: String,
        usual_route: ClientUpstreamRoute,
        container: Option<&ContainerDnsAttachments>,
    ) -> Self {
        let routes = choose_upstream_sets_to_try(&policy, &name, usual_route, container);
        Self { verdict: policy.verdict_for_name(&name), policy, name, routes }
    }
}

/// Returns the upstream routes to try, in order. `usual_route` is the route that the client would
/// have without an outbound list.
fn choose_upstream_sets_to_try(
    policy: &OutboundDnsPolicy,
    name: &str,
    usual_route: ClientUpstreamRoute,
    container: Option<&ContainerDnsAttachments>,
) -> Vec<ClientUpstreamRoute> {
    let route_without_docker = ClientUpstreamRoute {
        netns_upstreams: container.and_then(ContainerDnsAttachments::custom_dns_upstreams),
        ..usual_route.clone()
    };
    if policy.blocks_docker_dns() {
        return vec![route_without_docker];
    }

    // Docker's DNS server queries the host's servers from the container's address, where the
    // outbound list would block or log each query. So try Docker's server last for a name that
    // cannot belong to Docker's networks.
    let uses_docker_dns = usual_route
        .netns_upstreams
        .as_ref()
        .is_some_and(ServersQueriedInsideNetns::uses_docker_dns);
    if uses_docker_dns
        && usual_route.network_upstreams.is_none()
        && policy.may_filter_docker_dns_traffic()
        && is_dotted_name_on_netpipe_only_container(name, container)
    {
        let docker_only_route = ClientUpstreamRoute { uses_host_servers: false, ..usual_route };
        return vec![route_without_docker, docker_only_route];
    }
    vec![usual_route]
}

/// Returns whether `name` has a dot, and the container is on no Docker network but netpipe's.
fn is_dotted_name_on_netpipe_only_container(
    name: &str,
    container: Option<&ContainerDnsAttachments>,
) -> bool {
    name.contains('.')
        && container
            .is_some_and(|container| container.cached_non_netpipe_docker_subnets().is_empty())
}

impl DnsServer {
    /// Resolves the query if the outbound lists allow it, and adds the answer's addresses to the
    /// router's allowed set before returning the answer.
    ///
    /// Returns `None` if no upstream server responds, or if a router cannot be updated.
    pub(super) async fn resolve_and_allow_ips(
        &self,
        filtered_query: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        client_info: DnsQueryOrigin,
    ) -> Option<Vec<u8>> {
        let query_kind = crate::classify_query_by_record_type(query);
        // A referral is allowed even if no list has the name.
        let allowing_by_list = self
            .find_listed_domains_allowing_name(&filtered_query.policy, &filtered_query.name)
            .await;
        let has_referral = allowing_by_list.iter().any(|list| list.has_referral);
        let verdict = if has_referral { NamePolicyVerdict::Yes } else { filtered_query.verdict };
        if let Some(refusal) = refusal_before_resolving(verdict, query_kind) {
            return Some(self.record_refusal_and_build_response(filtered_query, query, refusal));
        }

        let answer =
            self.resolve_via_first_working_upstream(filtered_query, query, client_info).await?;
        let contents = AnswerContents::extract(&answer);
        if verdict == NamePolicyVerdict::InLan && contents.has_non_lan_address() {
            let refusal = Refusal::choose_refusal_for_lan_only_name(query_kind);
            return Some(self.record_refusal_and_build_response(filtered_query, query, refusal));
        }

        // Open the routers' firewalls for what the answer contains, before the client sees that
        // answer.
        let mut permissions = contents.list_ips_and_names_to_allow();
        let is_allowed_only_by_referral =
            has_referral && filtered_query.verdict != NamePolicyVerdict::Yes;
        if is_allowed_only_by_referral {
            // The name is allowed only because an earlier answer pointed to it. Renew that
            // permission, so that a client that queries only this name can keep resolving it.
            permissions.push(ResolvedDestination::Name(filtered_query.name.clone()));
        }
        self.allow_resolved_ips_in_router_nft(&allowing_by_list, &permissions).await?;

        self.record_answered_query(filtered_query, &answer, &contents);
        Some(answer)
    }

    async fn find_listed_domains_allowing_name<'p>(
        &self,
        policy: &'p OutboundDnsPolicy,
        name: &str,
    ) -> Vec<AllowingDomains<'p>> {
        let mut allowing = Vec::new();
        for attachment in &policy.attachments {
            let (matching_domains, other_domains): (Vec<_>, Vec<_>) =
                attachment.list.domains().partition(|domain| domain_matches_query(domain, name));
            // A listed domain that does not match the name may still have had an answer that
            // pointed to it, such as a CNAME. The router's set has an entry for the name in that
            // case.
            let possible_referrals = build_allowed_answer_set_elements(
                other_domains,
                &attachment.clients,
                &[ResolvedDestination::Name(name.to_owned())],
            );
            let referrals = self
                .resolved_ips_writer
                .filter_entries_present_in_router_nft(&attachment.tenant, possible_referrals)
                .await;

            let has_referral = !referrals.is_empty();
            let mut domains: Vec<_> = matching_domains.into_iter().cloned().collect();
            domains.extend(referrals.into_iter().map(|entry| entry.domain));
            allowing.push(AllowingDomains { attachment, domains, has_referral });
        }
        allowing
    }

    fn record_refusal_and_build_response(
        &self,
        filtered: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        refusal: Refusal,
    ) -> Vec<u8> {
        let OutboundFilteredQuery { policy, name, .. } = filtered;
        let logs_as_refused = refusal == Refusal::NoSuchName;
        self.histories.record_query(&self.names.read_lock(), policy, name, logs_as_refused);

        let may_exist = refusal == Refusal::EmptyAnswer;
        crate::build_blocked_name_response(query, may_exist)
    }

    /// Writes `permissions` to each attachment's router. Returns `None` after the first failure.
    async fn allow_resolved_ips_in_router_nft(
        &self,
        allowing: &[AllowingDomains<'_>],
        permissions: &[ResolvedDestination],
    ) -> Option<()> {
        for list in allowing {
            let attachment = list.attachment;
            let entries =
                build_allowed_answer_set_elements(&list.domains, &attachment.clients, permissions);
            self.resolved_ips_writer
                .write_entries(&attachment.tenant, entries, attachment.has_record)
                .await?;
        }
        Some(())
    }

    fn record_answered_query(
        &self,
        filtered: &OutboundFilteredQuery,
        answer: &[u8],
        contents: &AnswerContents,
    ) {
        let OutboundFilteredQuery { policy, name, .. } = filtered;
        let state = self.names.read_lock();
        // If a list only logs instead of refusing (watch mode), log every name that exists: a
        // program may need to resolve a name to which it never connects.
        let logs_as_refused = policy.has_log_only_outbound_list()
            && DnsMessage::parse(answer).is_some_and(|message| message.is_noerror());
        self.histories.record_query(&state, policy, name, logs_as_refused);
        self.histories.update_client_histories(&state, policy, |history| {
            history.record_response(name, &contents.targets, &contents.addresses);
        });
    }

    /// Tries the query's routes in order until one gives an answer that is not a failure. If there
    /// is none, returns the last failure that arrived.
    async fn resolve_via_first_working_upstream(
        &self,
        filtered: &OutboundFilteredQuery,
        query: &DnsMessage<'_>,
        client_info: DnsQueryOrigin,
    ) -> Option<Vec<u8>> {
        let mut last_failure = None;
        for route in &filtered.routes {
            let no_local_answer = None;
            match self
                .resolve_via_etc_hosts_or_upstream(query, client_info, route, no_local_answer)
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Refusal {
    /// The response is NXDOMAIN, and the client's history lists the name as refused.
    NoSuchName,
    /// The response has no records. The name is not listed as refused, because it may still have
    /// an allowed address.
    EmptyAnswer,
}

impl Refusal {
    /// Chooses the refusal for a name that may only resolve to LAN addresses.
    ///
    /// Only A and PTR queries get NXDOMAIN, because musl would apply an NXDOMAIN for another type
    /// to the name's IPv4 address as well, which may be allowed.
    fn choose_refusal_for_lan_only_name(query_kind: DnsQueryKind) -> Self {
        match query_kind {
            DnsQueryKind::Ipv4 | DnsQueryKind::Reverse(_) => Self::NoSuchName,
            DnsQueryKind::Ipv6 | DnsQueryKind::Other => Self::EmptyAnswer,
        }
    }
}

struct AllowingDomains<'p> {
    attachment: &'p OutboundRestrictedAttachment,
    /// The domains that match the name, or whose earlier answers have referred the client to it.
    domains: Vec<DomainPattern>,
    /// Whether any of `domains` is there only because an earlier answer for it pointed to the name.
    has_referral: bool,
}

struct AnswerContents {
    addresses: Vec<IpAddr>,
    /// The names to which the answer's CNAME, SRV, MX and similar records point.
    targets: Vec<String>,
}

impl AnswerContents {
    fn extract(answer: &[u8]) -> Self {
        Self {
            addresses: crate::extract_answer_addresses(answer),
            targets: crate::inspect::extract_cname_srv_mx_targets(answer),
        }
    }

    /// Returns whether an address is outside the LAN, or cannot be shown to be inside it. An empty
    /// answer has no such address: the name may have a LAN address of the other IP family.
    fn has_non_lan_address(&self) -> bool {
        !self.addresses.is_empty() && !are_all_lan_addresses(&self.addresses)
    }

    fn list_ips_and_names_to_allow(&self) -> Vec<ResolvedDestination> {
        let addresses = self.addresses.iter().copied().map(ResolvedDestination::Address);
        let names = self.targets.iter().cloned().map(ResolvedDestination::Name);
        addresses.chain(names).collect()
    }
}

/// Returns how to refuse a query, or `None` if it may be sent upstream.
fn refusal_before_resolving(
    verdict: NamePolicyVerdict,
    query_kind: DnsQueryKind,
) -> Option<Refusal> {
    match verdict {
        NamePolicyVerdict::Yes => None,
        NamePolicyVerdict::No => Some(Refusal::NoSuchName),
        NamePolicyVerdict::InLan if is_address_or_lan_ptr_query(query_kind) => None,
        NamePolicyVerdict::InLan => Some(Refusal::choose_refusal_for_lan_only_name(query_kind)),
    }
}

fn is_address_or_lan_ptr_query(query_kind: DnsQueryKind) -> bool {
    match query_kind {
        DnsQueryKind::Ipv4 | DnsQueryKind::Ipv6 => true,
        DnsQueryKind::Reverse(address) => are_all_lan_addresses(&[address]),
        DnsQueryKind::Other => false,
    }
}

fn are_all_lan_addresses(addresses: &[IpAddr]) -> bool {
    addresses.iter().copied().all(is_private_address)
}

/// NXDOMAIN is no failure.
fn is_non_failure_response(answer: &[u8]) -> bool {
    DnsMessage::parse(answer).is_some_and(|answer| {
        answer.rate_upstream_response_quality() > UpstreamResponseQuality::Failed
    })
}
