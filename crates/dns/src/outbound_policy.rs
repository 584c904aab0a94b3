//! The outside names that a container's lists `out` let it resolve.

use std::net::IpAddr;

use crate::container::{ContainerDnsAttachments, DnsAttachment};
use crate::directory::NameTablesByTenant;
use crate::name_table::NameTable;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{DomainPattern, OutboundDestination};
use netpipe_spec::{OutboundList, TenantName};
use netpipe_tenants::access::desired::{AllowedDnsAnswer, ResolvedIpOrCnameTarget};

/// A link with a list `out`, its own or its network's.
#[derive(Debug, Clone)]
pub struct AttachmentWithOutboundList {
    pub tenant: TenantName,
    pub clients: Vec<IpAddr>,
    pub list: OutboundList,
    is_internal: bool,
}

/// The host that a query for a service is about: `example.com` for `_http._tcp.example.com` (RFC 2782).
pub fn strip_srv_prefix(name: &str) -> &str {
    match Vec::from_iter(name.splitn(3, '.'))[..] {
        [service, "_tcp" | "_udp" | "_tls", host] if service.starts_with('_') => host,
        _ => name,
    }
}

pub fn domain_matches_query(domain: &DomainPattern, name: &str) -> bool {
    domain.matches_name(name) || domain.matches_name(strip_srv_prefix(name))
}

/// The elements that note for these domains what an answer has told a link with these `clients` addresses.
pub fn build_allowed_answer_set_elements<'d>(
    domains: impl IntoIterator<Item = &'d DomainPattern>,
    clients: &[IpAddr],
    told: &[ResolvedIpOrCnameTarget],
) -> Vec<AllowedDnsAnswer> {
    let mut all = Vec::new();
    for domain in domains {
        for told in told {
            let own = clients.iter().filter(|client| match told {
                ResolvedIpOrCnameTarget::Address(address) => client.is_ipv4() == address.is_ipv4(),
                ResolvedIpOrCnameTarget::Name(_) => clients.first() == Some(client),
            });
            all.extend(own.map(|&client| AllowedDnsAnswer {
                domain: domain.clone(),
                client,
                told: told.clone(),
            }));
        }
    }
    all
}

impl AttachmentWithOutboundList {
    fn verdict_for_name(&self, name: &str) -> NamePolicyVerdict {
        if !self.list.restricts_dns_lookups()
            || self
                .list
                .domains()
                .any(|domain| domain_matches_query(domain, name))
        {
            NamePolicyVerdict::Yes
        } else if self
            .list
            .entries
            .iter()
            .any(|entry| entry.to == OutboundDestination::Lan)
        {
            NamePolicyVerdict::InLan
        } else {
            NamePolicyVerdict::No
        }
    }
}

/// Whether a name resolves, from the strictest answer to the most lenient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamePolicyVerdict {
    No,
    /// Only if all its addresses are in `lan`.
    InLan,
    Yes,
}

/// The lists of all links of a container.
#[derive(Debug, Clone, Default)]
pub struct OutboundDnsPolicy {
    pub exits: Vec<AttachmentWithOutboundList>,
    /// Whether a link without a list may lead outside.
    has_open_link: bool,
    /// The tenant whose exit the container's queries have to take.
    pub by_exit_of: Option<TenantName>,
}

fn tenant_has_exit(names: &NameTable) -> bool {
    names.networks.values().any(|it| it.exit.is_some())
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

    /// The policy of the one link with an address, for a container whose namespace is not known yet.
    pub fn for_client_address(
        directory: &NameTablesByTenant,
        tenant: Option<&TenantName>,
        client: IpAddr,
    ) -> Self {
        let mut policy = Self::default();
        let names = directory.names_for_tenant(tenant);
        match names.and_then(|names| names.local_attachment_by_address(client)) {
            Some(link) => policy.add_attachment(directory, link),
            // A machine in a VLAN has no record.
            None => {
                policy.by_exit_of = tenant
                    .filter(|_| names.is_some_and(tenant_has_exit))
                    .cloned();
            }
        }
        policy
    }

    /// The policy that a link had before it was removed.
    pub fn for_removed_attachment(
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
        let is_internal = link.is_internal || network.is_some_and(|it| it.internal);
        if self.by_exit_of.is_none() && !is_internal && names.is_some_and(tenant_has_exit) {
            self.by_exit_of.clone_from(&link.tenant);
        }
        let list = OutboundList::effective_list(
            link.outbound.as_ref(),
            network.and_then(|it| it.outbound.as_ref()),
        );
        match link.tenant.as_ref().zip(list) {
            Some((tenant, list)) => self.exits.push(AttachmentWithOutboundList {
                tenant: tenant.clone(),
                clients: link.addresses.iter().map(|own| own.ip()).collect(),
                list,
                is_internal,
            }),
            None => self.has_open_link |= !is_internal,
        }
    }

    /// `name` is in lower case. An internal link opens nothing that another link's list closes.
    pub fn verdict_for_name(&self, name: &str) -> NamePolicyVerdict {
        let best = |is_internal: bool| {
            let exits = self.exits.iter().filter(|it| it.is_internal == is_internal);
            exits.map(|exit| exit.verdict_for_name(name)).max()
        };
        let listed = best(false).or_else(|| best(true));
        listed
            .filter(|_| !self.has_open_link)
            .unwrap_or(NamePolicyVerdict::Yes)
    }

    /// Whether a list lets names resolve only because it has `watch`.
    pub fn has_watch_mode_list(&self) -> bool {
        self.exits.iter().any(|exit| exit.list.watch)
    }

    /// Whether Docker's server is closed in the container, to netpipe too.
    pub fn blocks_docker_dns(&self) -> bool {
        self.by_exit_of.is_some()
            || self
                .exits
                .iter()
                .any(|exit| exit.list.restricts_dns_lookups())
    }

    /// Whether netpipe has to answer in the container, whatever `netpipe.dns` says.
    pub fn needs_netpipe_dns(&self) -> bool {
        self.by_exit_of.is_some() || self.exits.iter().any(|exit| exit.list.needs_netpipe_dns())
    }

    /// Whether the router may stop or note the queries that Docker's server sends from the container's address.
    pub fn may_filter_docker_dns_traffic(&self) -> bool {
        let allows_all = |exit: &AttachmentWithOutboundList| {
            let mut entries = exit.list.entries.iter();
            entries.any(|entry| entry.to == OutboundDestination::Any && entry.ports.is_none())
        };
        !self.exits.iter().all(allows_all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A list that starts with `!` is that of an internal link.
    fn policy_from_lists(lists: &[&str]) -> OutboundDnsPolicy {
        let exit = |list: &&str| AttachmentWithOutboundList {
            tenant: "acme".parse().unwrap(),
            clients: vec![[10, 0, 0, 2].into(), "fd00::2".parse().unwrap()],
            list: list.trim_start_matches('!').parse().unwrap(),
            is_internal: list.starts_with('!'),
        };
        OutboundDnsPolicy {
            exits: lists.iter().map(exit).collect(),
            ..OutboundDnsPolicy::default()
        }
    }

    #[test]
    fn a_name_resolves_if_a_link_that_leads_outside_allows_it() {
        for (lists, wanted) in [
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
                wanted,
                "{lists:?}"
            );
        }
        let mut open = policy_from_lists(&["none"]);
        open.has_open_link = true;
        assert_eq!(open.verdict_for_name("api.test"), NamePolicyVerdict::Yes);
    }

    #[test]
    fn an_address_is_learnt_for_each_entry_that_covers_the_name() {
        let exit = &policy_from_lists(&["api.test:443, *.test:80, other.test"]).exits[0];
        let told = ResolvedIpOrCnameTarget::Address([192, 0, 2, 7].into());
        let domains = exit.list.domains();
        let all = build_allowed_answer_set_elements(
            domains.filter(|it| domain_matches_query(it, "api.test")),
            &exit.clients,
            &[told],
        );
        let text = |it: &AllowedDnsAnswer| format!("{} {}", it.domain, it.client);
        assert_eq!(
            Vec::from_iter(all.iter().map(text)),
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
