//! The names that one client sees.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;

use crate::container::{ContainerDnsAttachments, DnsAttachment};
use crate::name_owners::NameOwnerHistory;
use crate::name_table::hash_to_u64;
use crate::{ExcludedBackendHosts, HostLiveness, NameRecord, NameTable, NameTablesByTenant};

pub struct NamesVisibleToClient<'v> {
    /// In the order in which they are searched.
    scopes: Vec<NetworkScope<'v>>,
    container: Option<&'v ContainerDnsAttachments>,
    liveness: Option<&'v HostLiveness>,
    withheld: Option<&'v ExcludedBackendHosts>,
    owners: Option<&'v NameOwnerHistory>,
}

/// The names that a client has through one of its networks.
struct NetworkScope<'v> {
    names: &'v NameTable,
    /// The client's subnet, or in a tenant its address.
    near: IpNetwork,
    link: Option<&'v DnsAttachment>,
    /// Whether it has the names of the other networks too: all of its tenant's, or all without a tenant if the
    /// host is in its subnet and may route.
    is_wide: bool,
    is_internal: bool,
}

/// The addresses of a name.
pub(super) struct MatchingNameRecords<'v> {
    pub(super) all: Vec<&'v NameRecord>,
    /// Whether it is the bare name of containers in other networks, which must not hide one of the engine's names.
    pub(super) is_far: bool,
    /// Whether it is a name on one of the client's networks of Docker's, where Docker's order of networks decides.
    is_dockers: bool,
}

impl<'v> NetworkScope<'v> {
    fn for_subnet(names: &'v NameTable, near: IpNetwork) -> Self {
        Self {
            names,
            near,
            link: None,
            is_wide: true,
            is_internal: names
                .network_containing(near.ip())
                .is_some_and(|it| it.internal),
        }
    }

    fn for_attachment(directory: &'v NameTablesByTenant, link: &'v DnsAttachment) -> Option<Self> {
        let names = directory.names_for_tenant(link.tenant.as_ref())?;
        let is_own = |server: &IpNetwork| link.addresses.iter().any(|it| server.contains(it.ip()));
        let mut servers = names.servers.iter();
        let server = servers.find(|(bridge, server)| *bridge == link.bridge && is_own(server));
        let near = server.map(|(_, server)| server).or(link.addresses.first());
        let scope = Self::for_subnet(names, *near?);
        Some(Self {
            link: Some(link),
            is_wide: link.tenant.is_some() || server.is_some(),
            is_internal: scope.is_internal || link.is_internal,
            ..scope
        })
    }

    fn is_in_client_network(&self, one: &NameRecord) -> bool {
        let own = self.link.and_then(|link| link.network.as_ref());
        let both = own.zip(one.network.as_ref());
        both.is_some_and(|(own, its)| own.as_str().eq_ignore_ascii_case(its))
    }

    fn filter_visible_records(&self, mut all: Vec<&'v NameRecord>) -> Option<Vec<&'v NameRecord>> {
        all.retain(|one| self.is_wide || self.is_in_client_network(one));
        all.retain(|one| !self.names.is_same_subnet_other_segment(one, self.link));
        (!all.is_empty()).then_some(all)
    }
}

impl<'v> NamesVisibleToClient<'v> {
    /// The view of a client that is no container of this host, such as a machine of a tenant's VLAN.
    pub fn for_address(names: &'v NameTable, client: IpAddr, server: IpNetwork) -> Self {
        let near = names.tenant().map_or(server, |_| client.into());
        Self {
            scopes: vec![NetworkScope::for_subnet(names, near)],
            container: None,
            liveness: None,
            withheld: None,
            owners: None,
        }
    }

    pub fn for_container(
        directory: &'v NameTablesByTenant,
        container: &'v ContainerDnsAttachments,
    ) -> Self {
        let links = container.links.iter();
        let mut scopes: Vec<_> = links
            .filter_map(|link| NetworkScope::for_attachment(directory, link))
            .collect();
        // Docker's order (`Endpoint.Less` in libnetwork/sandbox.go).
        scopes.sort_by_key(|scope| {
            let priority = scope.link.map(|link| link.priority);
            let network = scope.link.and_then(|link| link.network.as_ref());
            let has_both = scope.link.is_some_and(|link| {
                let has = |ipv6| link.addresses.iter().any(|it| it.is_ipv6() == ipv6);
                link.is_dockers && has(false) && has(true)
            });
            (Reverse(priority), scope.is_internal, !has_both, network)
        });
        Self {
            scopes,
            container: Some(container),
            liveness: None,
            withheld: None,
            owners: None,
        }
    }

    /// Leaves the replicas of dead hosts out, and adds the names `tasks.SERVICE`.
    #[must_use]
    pub fn with_host_liveness(
        mut self,
        liveness: &'v HostLiveness,
        withheld: &'v ExcludedBackendHosts,
    ) -> Self {
        (self.liveness, self.withheld) = (Some(liveness), Some(withheld));
        self
    }

    /// Keeps the names of the client's networks and project from leading to other owners.
    #[must_use]
    pub fn with_name_owners(mut self, owners: &'v NameOwnerHistory) -> Self {
        self.owners = Some(owners);
        self
    }

    /// The hashes of the owners that a name has had in the client's networks or project.
    fn owner_hashes_for_name(&self, name: &str) -> Vec<u64> {
        let each = self.scopes.iter().filter_map(|scope| {
            let link = scope
                .link
                .or_else(|| scope.names.local_attachment_by_address(scope.near.ip()));
            let mut all = scope.names.networks.iter();
            let around =
                all.find(|(_, it)| it.subnets.iter().any(|it| it.contains(scope.near.ip())));
            let network = link
                .and_then(|it| it.network.as_ref())
                .or(around.map(|it| it.0))?;
            let project = link.and_then(|it| it.project.as_deref());
            Some(self.owners?.find_owners_of_name(
                name,
                scope.names.tenant(),
                network.as_str(),
                project,
            ))
        });
        let mut all = Vec::from_iter(each.flatten());
        // A name of the client's project does not follow a former neighbour.
        let mut projects = self
            .scopes
            .iter()
            .filter_map(|it| it.link?.project.as_ref());
        if let Some(own) = projects.find(|it| all.contains(it)) {
            all.retain(|it| it == own);
        }
        all.into_iter().map(hash_to_u64).collect()
    }

    /// The first of the client's tenants that has the service answers.
    pub(super) fn resolve_tasks_name(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        let mut scopes = self.scopes.iter();
        Some(MatchingNameRecords {
            all: scopes.find_map(|scope| self.withheld?.resolve_tasks_name(scope.names, name))?,
            is_far: false,
            is_dockers: false,
        })
    }

    /// Whether all of the client's networks are internal.
    pub fn has_only_internal_networks(&self) -> bool {
        !self.scopes.is_empty() && self.scopes.iter().all(|scope| scope.is_internal)
    }

    /// Whether one of the client's networks leads outside through this host. On any other network, a firewall
    /// may keep the client from DNS, and the host's servers would be a way around it.
    pub fn may_use_host_resolvers(&self) -> bool {
        self.scopes
            .iter()
            .any(|scope| scope.is_wide && !scope.is_internal)
    }

    /// The names of each of the client's networks.
    pub(super) fn name_tables(&self) -> impl Iterator<Item = &'v NameTable> {
        self.scopes.iter().map(|scope| scope.names)
    }

    /// The same without the names that the client has through somebody else's LAN, which has its own DNS server.
    pub(super) fn name_tables_excluding_lans(&self) -> impl Iterator<Item = &'v NameTable> {
        let scopes = self.scopes.iter();
        let outside = scopes.filter(|it| {
            !it.link
                .is_some_and(|link| link.has_external_router_or_dhcp(&it.names.servers))
        });
        outside.map(|scope| scope.names)
    }

    pub fn has_tenant_network(&self) -> bool {
        let mut scopes = self.scopes.iter();
        scopes.any(|scope| scope.names.tenant().is_some())
    }

    /// netpipe's address on a bridge of the client's.
    pub fn bridge_listen_address(&self) -> Option<IpAddr> {
        let mut scopes = self.scopes.iter();
        let plain = scopes.find(|scope| scope.is_wide && scope.names.tenant().is_none());
        plain.map(|scope| scope.near.ip())
    }

    /// Whether the client's engine has a server, or the client has servers of its own.
    pub(super) fn has_engine_or_custom_dns(&self) -> bool {
        self.container
            .is_some_and(|it| it.netns_upstreams().is_some())
    }

    /// Whether a container's name or alias has a dot, so that it may be a public domain too.
    pub(super) fn is_dotted_container_name(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        name.contains('.')
            && self
                .scopes
                .iter()
                .any(|scope| scope.names.has_container_name(&name))
    }

    /// As in Docker, the first of the client's networks that has the name answers alone.
    pub(super) fn find(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let near = self.scopes.iter().filter_map(|scope| {
            // A service is in all networks of its tenant, and comes before any answer of Docker's.
            let service = scope.names.find_service_records(&name);
            let is_dockers = service.is_none() && scope.link.is_some_and(|link| link.is_dockers);
            let all = service.or_else(|| {
                scope.filter_visible_records(scope.names.find_in_client_network(&name, scope.near))
            })?;
            Some(MatchingNameRecords {
                all,
                is_far: false,
                is_dockers,
            })
        });
        let others = self.scopes.iter().filter_map(|scope| {
            let mut all = scope.names.find(&name, Some(scope.near))?;
            let owners = self.owner_hashes_for_name(&name);
            all.retain(|one| owners.is_empty() || owners.contains(&one.interface.owner));
            let all = scope.filter_visible_records(all)?;
            // The networks of a tenant reach each other, so only a network of Docker's own can be nearer.
            let is_far = scope.names.has_container_name(&name)
                && (scope.names.tenant().is_none()
                    || self
                        .container
                        .is_some_and(|it| !it.read_foreign_docker_subnets().is_empty()));
            Some(MatchingNameRecords {
                all,
                is_far,
                is_dockers: false,
            })
        });
        self.choose_best_live_match(near)
            .or_else(|| self.choose_best_live_match(others))
    }

    /// The subnets of the client's other networks of Docker's. A container there may have the same name, and come first.
    pub(super) fn competing_docker_subnets(
        &self,
        found: &MatchingNameRecords<'_>,
    ) -> Vec<IpNetwork> {
        let container = self.container.filter(|_| found.is_dockers);
        container
            .map(ContainerDnsAttachments::cached_foreign_subnets)
            .unwrap_or_default()
    }

    /// The first, without its dead containers. If all seem dead, they may yet answer, and the same name in a later
    /// network is another service.
    fn choose_best_live_match(
        &self,
        candidates: impl Iterator<Item = MatchingNameRecords<'v>>,
    ) -> Option<MatchingNameRecords<'v>> {
        let now = Instant::now();
        let is_live =
            |one: &&NameRecord| self.liveness.is_none_or(|it| !it.is_dead(&one.host, now));
        let may_be_unreachable = |found: &MatchingNameRecords<'_>| {
            found.is_far && found.all.iter().all(|one| one.tenant.is_none())
        };
        let mut best = candidates.min_by_key(may_be_unreachable)?;
        if best.all.iter().any(is_live) {
            best.all.retain(is_live);
        }
        Some(best)
    }

    /// The container with an address, and its network as the client calls it.
    pub(super) fn reverse_lookup(&self, address: IpAddr) -> Option<(&'v str, Option<&'v str>)> {
        let all = self.scopes.iter().filter_map(|scope| {
            let one = scope.names.reverse_lookup(address, scope.link)?;
            let link = scope.link.filter(|_| scope.is_in_client_network(one));
            (scope.is_wide || link.is_some()).then_some((one, link))
        });
        let (one, link) = all.min_by_key(|(_, link)| link.is_none())?;
        let engines = link.and_then(|link| link.engines_name.as_deref());
        Some((
            one.name_in_original_case(),
            engines.or(one.network.as_deref()),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MapEditKind;

    #[test]
    fn a_name_stays_in_its_network_when_its_host_seems_dead() {
        let mut names = NameTable::default();
        for (network, third, host) in [("a", 1, "h2"), ("b", 2, "h1")] {
            let mut named = NameRecord::sample("db", network, [10, 0, third, 5].into());
            named.host = host.into();
            names.add_or_remove_record(MapEditKind::Add, named);
        }
        let mut liveness = HostLiveness::new("h1");
        let now = Instant::now();
        let earlier = now.checked_sub(std::time::Duration::from_secs(5));
        liveness.set_agent_present("h1", true, earlier.unwrap());
        assert!(liveness.is_dead("h2", now));
        let scopes = ["10.0.1.1/24", "10.0.2.1/24"]
            .map(|it| NetworkScope::for_subnet(&names, it.parse().unwrap()));
        let view = NamesVisibleToClient {
            scopes: scopes.into(),
            container: None,
            liveness: Some(&liveness),
            withheld: None,
            owners: None,
        };
        assert_eq!(view.find("db").unwrap().all[0].host, "h2");
    }

    #[test]
    fn a_container_without_links_does_not_ask_the_host() {
        let directory = NameTablesByTenant::default();
        let container = ContainerDnsAttachments::default();
        assert!(
            !NamesVisibleToClient::for_container(&directory, &container).may_use_host_resolvers()
        );
    }
}
