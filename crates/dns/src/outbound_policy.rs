//! Decides which external names a container may resolve, given its outbound access lists.
//!
//! A container that could look up any name could leak data in the queries themselves. So a name
//! resolves only if the list of an attachment that leads outside allows it. Queries also have to
//! take the exit of the container's tenant, if that has one.

use std::net::IpAddr;

use crate::container::{ContainerDnsAttachments, DnsAttachment};
use crate::directory::NameTablesByTenant;
use crate::name_table::NameTable;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{DomainPattern, OutboundDestination};
use netpipe_spec::{OutboundList, TenantName};
use netpipe_tenants::access::desired::{AllowedDnsAnswer, ResolvedDestination};

#[derive(Debug, Clone, Default)]
pub struct OutboundDnsPolicy {
    pub attachments: Vec<OutboundRestrictedAttachment>,
    /// Whether the container has a routed attachment without an outbound list that may reach the
    /// outside.
    has_open_link: bool,
    /// Whether a label or an option has set a list, which then binds such an attachment too.
    has_own_list: bool,
    /// The tenant whose exit the container's queries must take.
    pub exit_tenant: Option<TenantName>,
}

impl OutboundDnsPolicy {
    pub fn for_container(
        directory: &NameTablesByTenant,
        container: &ContainerDnsAttachments,
    ) -> Self {
        let mut policy = Self::default();
        for link in &container.links {
            policy.add_attachment(directory, link);
        }
        policy
    }

    /// Returns the policy of the single attachment that has the address `client`, for a container
    /// whose namespace is not known yet.
    pub fn for_client_address(
        directory: &NameTablesByTenant,
        tenant: Option<&TenantName>,
        client: IpAddr,
    ) -> Self {
        let mut policy = Self::default();
        let names = directory.names_for_tenant(tenant);
        match names.and_then(|names| names.local_attachment_by_address(client)) {
            Some(link) => policy.add_attachment(directory, link),
            None => {
                if let Some((tenant, names)) = tenant.zip(names) {
                    policy.add_policy_for_client_without_record(tenant, names, client);
                }
            }
        }
        policy
    }

    /// Adds a client without a record, such as a machine behind a trunk, or a borrowed address.
    fn add_policy_for_client_without_record(
        &mut self,
        tenant: &TenantName,
        names: &NameTable,
        client: IpAddr,
    ) {
        self.exit_tenant = tenant_has_exit(names).then(|| tenant.clone());

        // A link-local source passes port security and the router's source check, but shows neither
        // the container nor its network, so it could evade the lists of both.
        let is_anonymous = matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let network = names.network_containing(client);
        let list = match network {
            _ if is_anonymous => Some(OutboundList::NONE),
            Some(network) => network.outbound.clone(),
            None => None,
        };
        self.attachments.extend(list.map(|list| OutboundRestrictedAttachment {
            tenant: tenant.clone(),
            clients: vec![client],
            list,
            is_internal: network.is_some_and(|network| network.internal),
            has_record: false,
        }));
    }

    pub fn policy_for_removed_attachment(
        directory: &NameTablesByTenant,
        record: &AttachmentRecord,
    ) -> Self {
        let mut policy = Self::default();
        policy.add_attachment(directory, &DnsAttachment::from_record(record));
        policy
    }

    fn add_attachment(&mut self, directory: &NameTablesByTenant, link: &DnsAttachment) {
        let names = directory.names_for_tenant(link.tenant.as_ref());
        let network = names.and_then(|names| names.networks.get(link.network.as_ref()?));
        let is_internal = link.is_internal || network.is_some_and(|network| network.internal);
        if self.exit_tenant.is_none() && !is_internal && names.is_some_and(tenant_has_exit) {
            self.exit_tenant.clone_from(&link.tenant);
        }

        let list = match network {
            Some(network) => network.effective_outbound_list(link.outbound.as_ref()),
            None => link.outbound.clone(),
        };
        if let Some((tenant, list)) = link.tenant.as_ref().zip(list) {
            self.attachments.push(OutboundRestrictedAttachment {
                tenant: tenant.clone(),
                clients: link.addresses.iter().map(|address| address.ip()).collect(),
                list,
                is_internal,
                has_record: true,
            });
            self.has_own_list |= link.outbound.is_some();
        } else if !is_internal {
            self.has_open_link |=
                network.is_some_and(|network| network.router_bypass_reason().is_none());
        }
    }

    /// Returns the verdict for the lower-case `name`.
    ///
    /// A network's default does not bind a routed attachment without a list. The lists of
    /// internal attachments only count if no other attachment has a list, so they never allow a
    /// name that another list blocks.
    pub fn verdict_for_name(&self, name: &str) -> NamePolicyVerdict {
        if self.has_open_link && !self.has_own_list {
            return NamePolicyVerdict::Yes;
        }

        let (internal, external): (Vec<_>, Vec<_>) =
            self.attachments.iter().partition(|attachment| attachment.is_internal);
        let deciding = if external.is_empty() { internal } else { external };
        let most_lenient =
            deciding.iter().map(|attachment| attachment.verdict_for_name(name)).max();
        most_lenient.unwrap_or(NamePolicyVerdict::Yes)
    }

    /// Returns whether any outbound list is in `watch` mode, and so lets names resolve that it
    /// would otherwise refuse.
    pub fn has_log_only_outbound_list(&self) -> bool {
        self.attachments.iter().any(|attachment| attachment.list.watch)
    }

    /// Returns whether Docker's DNS server is blocked in the container, even for netpipe's
    /// forwarded queries.
    ///
    /// Docker's server would bypass the tenant's exit, and resolve names that a list refuses.
    pub fn blocks_docker_dns(&self) -> bool {
        self.exit_tenant.is_some()
            || self.attachments.iter().any(|attachment| attachment.list.restricts_dns_lookups())
    }

    /// Returns whether netpipe's DNS server must answer in the container, regardless of the
    /// `netpipe.dns` label.
    pub fn needs_netpipe_dns(&self) -> bool {
        self.exit_tenant.is_some()
            || self.attachments.iter().any(|attachment| attachment.list.needs_netpipe_dns())
    }

    /// Returns whether the router may drop or log the queries that Docker's DNS server sends from
    /// the container's address.
    pub fn may_filter_docker_dns_traffic(&self) -> bool {
        let allows_all = |attachment: &OutboundRestrictedAttachment| {
            attachment
                .list
                .entries
                .iter()
                .any(|entry| entry.to == OutboundDestination::Any && entry.ports.is_none())
        };
        !self.attachments.iter().all(allows_all)
    }
}

/// Whether a name may be resolved, ordered from the strictest verdict to the most lenient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamePolicyVerdict {
    No,
    /// The name may be resolved only if all its addresses are in `lan`.
    InLan,
    Yes,
}

/// An attachment with an outbound access list, either its own or its network's default.
#[derive(Debug, Clone)]
pub struct OutboundRestrictedAttachment {
    pub tenant: TenantName,
    pub clients: Vec<IpAddr>,
    pub list: OutboundList,
    is_internal: bool,
    /// Without a record, a client can choose any number of addresses, so none may cost memory.
    pub has_record: bool,
}

impl OutboundRestrictedAttachment {
    fn verdict_for_name(&self, name: &str) -> NamePolicyVerdict {
        let is_listed = || self.list.domains().any(|domain| domain_matches_query(domain, name));
        let allows_lan =
            || self.list.entries.iter().any(|entry| entry.to == OutboundDestination::Lan);

        if !self.list.restricts_dns_lookups() || is_listed() {
            NamePolicyVerdict::Yes
        } else if allows_lan() {
            NamePolicyVerdict::InLan
        } else {
            NamePolicyVerdict::No
        }
    }
}

/// Strips the service and protocol from an SRV name: returns `example.com` for
/// `_http._tcp.example.com` (RFC 2782).
pub fn strip_srv_prefix(name: &str) -> &str {
    match Vec::from_iter(name.splitn(3, '.'))[..] {
        [service, "_tcp" | "_udp" | "_tls", host] if service.starts_with('_') => host,
        _ => name,
    }
}

pub fn domain_matches_query(domain: &DomainPattern, name: &str) -> bool {
    domain.matches_name(name) || domain.matches_name(strip_srv_prefix(name))
}

/// Builds the entries that make an attachment's outbound list allow the addresses and names in the
/// DNS `answers` that it has received. `clients` are the attachment's own addresses.
///
/// An answered address gets one entry per domain and client address of the same IP family. An
/// answered name gets one entry per domain, for the first client address.
pub fn build_allowed_answer_set_elements<'d>(
    domains: impl IntoIterator<Item = &'d DomainPattern>,
    clients: &[IpAddr],
    answers: &[ResolvedDestination],
) -> Vec<AllowedDnsAnswer> {
    let first_client = clients.first().copied();
    let mut entries = Vec::new();
    for domain in domains {
        for answer in answers {
            let matching_clients = clients.iter().filter(|&&client| match answer {
                ResolvedDestination::Address(address) => client.is_ipv4() == address.is_ipv4(),
                ResolvedDestination::Name(_) => Some(client) == first_client,
            });
            entries.extend(matching_clients.map(|&client| AllowedDnsAnswer {
                domain: domain.clone(),
                client,
                answer: answer.clone(),
            }));
        }
    }
    entries
}

fn tenant_has_exit(names: &NameTable) -> bool {
    names.networks.values().any(|network| network.exit.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a policy from outbound lists. A list that starts with `!` belongs to an internal
    /// attachment.
    fn policy_from_lists(lists: &[&str]) -> OutboundDnsPolicy {
        let attachment = |list: &&str| OutboundRestrictedAttachment {
            has_record: true,
            tenant: "acme".parse().unwrap(),
            clients: vec![[10, 0, 0, 2].into(), "fd00::2".parse().unwrap()],
            list: list.trim_start_matches('!').parse().unwrap(),
            is_internal: list.starts_with('!'),
        };
        OutboundDnsPolicy {
            attachments: lists.iter().map(attachment).collect(),
            ..OutboundDnsPolicy::default()
        }
    }

    #[test]
    fn a_name_resolves_if_a_link_that_leads_outside_allows_it() {
        for (lists, expected) in [
            (&[][..], NamePolicyVerdict::Yes),
            (&["none"], NamePolicyVerdict::No),
            (&["watch"], NamePolicyVerdict::Yes),
            (&["internet:443"], NamePolicyVerdict::Yes),
            (&["api.test:443"], NamePolicyVerdict::Yes),
            (&["*.api.test, 0.0.0.0/0"], NamePolicyVerdict::No),
            (&["lan:22"], NamePolicyVerdict::InLan),
            (&["none", "*.test"], NamePolicyVerdict::Yes),
            (&["none", "!any"], NamePolicyVerdict::No),
            (&["!none"], NamePolicyVerdict::No),
        ] {
            assert_eq!(
                policy_from_lists(lists).verdict_for_name("api.test"),
                expected,
                "{lists:?}"
            );
        }

        let mut open = policy_from_lists(&["none"]);
        open.has_open_link = true;
        assert_eq!(open.verdict_for_name("api.test"), NamePolicyVerdict::Yes);
        open.has_own_list = true;
        assert_eq!(open.verdict_for_name("api.test"), NamePolicyVerdict::No);
    }

    #[test]
    fn an_address_is_learnt_for_each_entry_that_covers_the_name() {
        let attachment =
            &policy_from_lists(&["api.test:443, *.test:80, other.test"]).attachments[0];
        let answer = ResolvedDestination::Address([192, 0, 2, 7].into());
        let domains = attachment.list.domains();
        let entries = build_allowed_answer_set_elements(
            domains.filter(|domain| domain_matches_query(domain, "api.test")),
            &attachment.clients,
            &[answer],
        );

        let text = |entry: &AllowedDnsAnswer| format!("{} {}", entry.domain, entry.client);
        assert_eq!(
            Vec::from_iter(entries.iter().map(text)),
            ["api.test 10.0.0.2", "*.test 10.0.0.2"]
        );
    }

    #[test]
    fn a_name_covers_the_queries_for_its_services() {
        let resolves = |name| {
            policy_from_lists(&["api.test:80"]).verdict_for_name(name) == NamePolicyVerdict::Yes
        };
        assert!(resolves("_http._tcp.api.test"));
        assert!(
            !["secret._tcp.api.test", "_a._b.api.test", "_http._tcp.test"]
                .into_iter()
                .any(resolves)
        );
    }
}
