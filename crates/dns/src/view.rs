//! Resolves names from the point of view of one client, which sees only the names of its own
//! networks and tenants.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;

use crate::container::{ContainerDnsAttachments, DnsAttachment};
use crate::name_owners::NameOwnerHistory;
use crate::name_table::hash_to_u64;
use crate::{ExcludedBackendHosts, HostLiveness, NameRecord, NameTable, NameTablesByTenant};

/// One client's view of the names: those of its own networks, and of the networks that it can reach
/// from them.
pub struct NamesVisibleToClient<'v> {
    /// The client's networks, in the order in which they are searched.
    scopes: Vec<NetworkScope<'v>>,
    /// The client's container. `None` if the client is known only by its address.
    container: Option<&'v ContainerDnsAttachments>,
    liveness: Option<&'v HostLiveness>,
    excluded_hosts: Option<&'v ExcludedBackendHosts>,
    owners: Option<&'v NameOwnerHistory>,
}

/// The names that a client can see through one of its networks.
struct NetworkScope<'v> {
    names: &'v NameTable,
    /// The client's subnet or, in a tenant, its address.
    client_subnet: IpNetwork,
    /// The client's attachment to this network. `None` if the client is known only by its address.
    link: Option<&'v DnsAttachment>,
    /// Whether the client also sees the names of other networks. A client in a tenant sees all of
    /// the tenant's networks. Any other client sees all networks without a tenant, if the host is
    /// in its subnet and may route for it.
    sees_other_networks: bool,
    is_internal: bool,
}

/// The records that a name resolves to for one client.
pub(super) struct MatchingNameRecords<'v> {
    pub(super) records: Vec<&'v NameRecord>,
    /// Whether the name is the bare name of containers in networks other than the client's. Such a
    /// match must not hide a name that the engine's DNS server knows.
    pub(super) is_in_other_network: bool,
    /// Whether the name was found in one of the client's Docker networks, where Docker's order of
    /// networks decides.
    is_in_docker_network: bool,
}

impl<'v> NetworkScope<'v> {
    fn for_subnet(names: &'v NameTable, client_subnet: IpNetwork) -> Self {
        Self {
            names,
            client_subnet,
            link: None,
            sees_other_networks: true,
            is_internal: names
                .network_containing(client_subnet.ip())
                .is_some_and(|network| network.internal),
        }
    }

    fn for_attachment(directory: &'v NameTablesByTenant, link: &'v DnsAttachment) -> Option<Self> {
        let names = directory.names_for_tenant(link.tenant.as_ref())?;
        let is_in_link_subnet = |server: &IpNetwork| {
            link.addresses
                .iter()
                .any(|address| server.contains(address.ip()))
        };
        let mut servers = names.servers.iter();
        let server =
            servers.find(|(bridge, server)| *bridge == link.bridge && is_in_link_subnet(server));
        let client_subnet = server.map(|(_, server)| server).or(link.addresses.first());

        let scope = Self::for_subnet(names, *client_subnet?);
        Some(Self {
            link: Some(link),
            sees_other_networks: link.tenant.is_some() || server.is_some(),
            is_internal: scope.is_internal || link.is_internal,
            ..scope
        })
    }

    /// Returns the owners that `name` has had in this network, or in the client's Compose project.
    fn find_owners_of_name(&self, history: &NameOwnerHistory, name: &str) -> Vec<String> {
        let client_ip = self.client_subnet.ip();
        let link = self
            .link
            .or_else(|| self.names.local_attachment_by_address(client_ip));
        let containing = self
            .names
            .networks
            .iter()
            .find(|(_, spec)| spec.subnets.iter().any(|subnet| subnet.contains(client_ip)));
        let network = link
            .and_then(|link| link.network.as_ref())
            .or(containing.map(|(name, _)| name));
        let Some(network) = network else {
            return Vec::new();
        };

        let project = link.and_then(|link| link.project.as_deref());
        history.find_owners_of_name(name, self.names.tenant(), network.as_str(), project)
    }

    /// Looks up the lower-case `name` among the services, and then in the client's own network.
    fn find_in_own_network(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        // A service is visible in all networks of its tenant, and takes precedence over any answer
        // from Docker.
        if let Some(records) = self.names.find_service_records(name) {
            return Some(MatchingNameRecords {
                records,
                is_in_other_network: false,
                is_in_docker_network: false,
            });
        }

        let records = self.names.find_in_client_network(name, self.client_subnet);
        Some(MatchingNameRecords {
            records: self.filter_visible_records(records)?,
            is_in_other_network: false,
            is_in_docker_network: self.link.is_some_and(|link| link.is_docker_endpoint),
        })
    }

    fn is_in_client_network(&self, record: &NameRecord) -> bool {
        let client_network = self.link.and_then(|link| link.network.as_ref());
        let networks = client_network.zip(record.network.as_ref());
        networks.is_some_and(|(client_network, record_network)| {
            client_network.as_str().eq_ignore_ascii_case(record_network)
        })
    }

    /// Keeps the records that the client may see and can reach. Returns `None` if none remains.
    fn filter_visible_records(
        &self,
        mut records: Vec<&'v NameRecord>,
    ) -> Option<Vec<&'v NameRecord>> {
        records.retain(|record| self.sees_other_networks || self.is_in_client_network(record));
        records.retain(|record| !self.names.is_same_subnet_other_segment(record, self.link));
        (!records.is_empty()).then_some(records)
    }
}

impl<'v> NamesVisibleToClient<'v> {
    /// Returns the names visible to a client that is not a container on this host, such as a
    /// machine in a tenant's VLAN.
    pub fn for_address(names: &'v NameTable, client: IpAddr, server: IpNetwork) -> Self {
        let client_subnet = names.tenant().map_or(server, |_| client.into());
        Self {
            scopes: vec![NetworkScope::for_subnet(names, client_subnet)],
            container: None,
            liveness: None,
            excluded_hosts: None,
            owners: None,
        }
    }

    pub fn for_container(
        directory: &'v NameTablesByTenant,
        container: &'v ContainerDnsAttachments,
    ) -> Self {
        let mut scopes: Vec<_> = container
            .links
            .iter()
            .filter_map(|link| NetworkScope::for_attachment(directory, link))
            .collect();

        // Search the networks in Docker's order (`Endpoint.Less` in libnetwork/sandbox.go).
        scopes.sort_by_key(|scope| {
            let priority = scope.link.map(|link| link.priority);
            let network = scope.link.and_then(|link| link.network.as_ref());
            let is_dual_stack = scope.link.is_some_and(|link| {
                let has_family = |ipv6| {
                    link.addresses
                        .iter()
                        .any(|address| address.is_ipv6() == ipv6)
                };
                link.is_docker_endpoint && has_family(false) && has_family(true)
            });
            (
                Reverse(priority),
                scope.is_internal,
                !is_dual_stack,
                network,
            )
        });

        Self {
            scopes,
            container: Some(container),
            liveness: None,
            excluded_hosts: None,
            owners: None,
        }
    }

    /// Makes the view omit replicas on dead hosts, and enables resolving `tasks.SERVICE` names.
    #[must_use]
    pub fn with_host_liveness(
        mut self,
        liveness: &'v HostLiveness,
        excluded_hosts: &'v ExcludedBackendHosts,
    ) -> Self {
        self.liveness = Some(liveness);
        self.excluded_hosts = Some(excluded_hosts);
        self
    }

    /// Makes the view consult the history of who has owned each name in the client's networks or
    /// Compose project, so that such a name is not resolved to another owner's container.
    #[must_use]
    pub fn with_name_owners(mut self, owners: &'v NameOwnerHistory) -> Self {
        self.owners = Some(owners);
        self
    }

    /// Returns the hashes of the owners that a name has had in the client's networks or Compose
    /// project.
    fn owner_hashes_for_name(&self, name: &str) -> Vec<u64> {
        let Some(history) = self.owners else {
            return Vec::new();
        };
        let mut owners: Vec<_> = self
            .scopes
            .iter()
            .flat_map(|scope| scope.find_owners_of_name(history, name))
            .collect();

        // If the client's own project has had the name, ignore other former owners in the same
        // network.
        let mut projects = self
            .scopes
            .iter()
            .filter_map(|scope| scope.link?.project.as_ref());
        if let Some(own_project) = projects.find(|project| owners.contains(project)) {
            owners.retain(|owner| owner == own_project);
        }
        owners.into_iter().map(hash_to_u64).collect()
    }

    /// Resolves `tasks.SERVICE` in the first of the client's tenants that has the service.
    pub(super) fn resolve_tasks_name(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        let mut scopes = self.scopes.iter();
        Some(MatchingNameRecords {
            records: scopes
                .find_map(|scope| self.excluded_hosts?.resolve_tasks_name(scope.names, name))?,
            is_in_other_network: false,
            is_in_docker_network: false,
        })
    }

    /// Returns whether the client has networks and all of them are internal.
    pub fn has_only_internal_networks(&self) -> bool {
        !self.scopes.is_empty() && self.scopes.iter().all(|scope| scope.is_internal)
    }

    /// Returns whether any of the client's networks has outbound access through this host. On other
    /// networks a firewall may block the client's DNS, and the host's servers would bypass that
    /// firewall.
    pub fn may_use_host_resolvers(&self) -> bool {
        self.scopes
            .iter()
            .any(|scope| scope.sees_other_networks && !scope.is_internal)
    }

    /// Returns the name table of each of the client's networks.
    pub(super) fn name_tables(&self) -> impl Iterator<Item = &'v NameTable> {
        self.scopes.iter().map(|scope| scope.names)
    }

    /// Returns the name tables of the client's networks, except LANs with an external router or
    /// DHCP server, which have their own DNS server.
    pub(super) fn name_tables_excluding_lans(&self) -> impl Iterator<Item = &'v NameTable> {
        self.scopes
            .iter()
            .filter(|scope| {
                !scope
                    .link
                    .is_some_and(|link| link.has_external_router_or_dhcp(&scope.names.servers))
            })
            .map(|scope| scope.names)
    }

    pub fn has_tenant_network(&self) -> bool {
        self.scopes
            .iter()
            .any(|scope| scope.names.tenant().is_some())
    }

    /// Returns the address at which netpipe's DNS server listens on one of the client's bridges.
    pub fn bridge_listen_address(&self) -> Option<IpAddr> {
        self.scopes
            .iter()
            .find(|scope| scope.sees_other_networks && scope.names.tenant().is_none())
            .map(|scope| scope.client_subnet.ip())
    }

    /// Returns whether the client's engine has a DNS server, or the client has `--dns` servers.
    pub(super) fn has_engine_or_custom_dns(&self) -> bool {
        self.container
            .is_some_and(|container| container.netns_upstreams().is_some())
    }

    /// Returns whether `name` has a dot and is a container's name or alias, so that it may also be
    /// a public domain.
    pub(super) fn is_dotted_container_name(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        name.contains('.')
            && self
                .scopes
                .iter()
                .any(|scope| scope.names.has_container_name(&name))
    }

    /// Resolves a name for this client. As in Docker, only the first of the client's networks that
    /// has the name contributes records.
    pub(super) fn find(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();

        let in_own_networks = self
            .scopes
            .iter()
            .filter_map(|scope| scope.find_in_own_network(&name));
        let in_other_networks = self
            .scopes
            .iter()
            .filter_map(|scope| self.find_in_any_network(scope, &name));
        self.choose_best_live_match(in_own_networks)
            .or_else(|| self.choose_best_live_match(in_other_networks))
    }

    /// Looks up the lower-case `name` in all networks that are visible through `scope`. If the name
    /// has had owners in the client's networks, only their containers count.
    fn find_in_any_network(
        &self,
        scope: &NetworkScope<'v>,
        name: &str,
    ) -> Option<MatchingNameRecords<'v>> {
        let mut records = scope.names.find(name, Some(scope.client_subnet))?;
        let owners = self.owner_hashes_for_name(name);
        records.retain(|record| owners.is_empty() || owners.contains(&record.interface.owner));
        let records = scope.filter_visible_records(records)?;

        // Decide whether the engine's DNS server may know a closer container of this name. A
        // tenant's networks all reach each other, so in a tenant that is only possible if the
        // client is also in a non-netpipe Docker network.
        let has_foreign_network = || {
            self.container
                .is_some_and(|container| !container.read_foreign_docker_subnets().is_empty())
        };
        let is_in_other_network = scope.names.has_container_name(name)
            && (scope.names.tenant().is_none() || has_foreign_network());
        Some(MatchingNameRecords {
            records,
            is_in_other_network,
            is_in_docker_network: false,
        })
    }

    /// Returns the subnets of the client's non-netpipe Docker networks, where a container with the
    /// same name may take precedence over `matches`.
    pub(super) fn competing_docker_subnets(
        &self,
        matches: &MatchingNameRecords<'_>,
    ) -> Vec<IpNetwork> {
        match self.container {
            Some(container) if matches.is_in_docker_network => container.cached_foreign_subnets(),
            _ => Vec::new(),
        }
    }

    /// Chooses the first candidate that is certainly reachable, or else the first candidate, and
    /// removes its records on dead hosts. If all its hosts seem dead, keeps the records anyway:
    /// those containers may still answer, and the same name in a later network is a different
    /// service.
    fn choose_best_live_match(
        &self,
        candidates: impl Iterator<Item = MatchingNameRecords<'v>>,
    ) -> Option<MatchingNameRecords<'v>> {
        let now = Instant::now();
        let is_live = |record: &&NameRecord| {
            self.liveness
                .is_none_or(|liveness| !liveness.is_dead(&record.host, now))
        };
        let may_be_unreachable = |matches: &MatchingNameRecords<'_>| {
            matches.is_in_other_network
                && matches.records.iter().all(|record| record.tenant.is_none())
        };

        let mut best = candidates.min_by_key(may_be_unreachable)?;
        if best.records.iter().any(is_live) {
            best.records.retain(is_live);
        }
        Some(best)
    }

    /// Returns the name of the container that has `address`, and the name by which the client knows
    /// its network.
    pub(super) fn reverse_lookup(&self, address: IpAddr) -> Option<(&'v str, Option<&'v str>)> {
        let candidates = self.scopes.iter().filter_map(|scope| {
            let record = scope.names.reverse_lookup(address, scope.link)?;
            let link = scope.link.filter(|_| scope.is_in_client_network(record));
            (scope.sees_other_networks || link.is_some()).then_some((record, link))
        });

        let (record, link) = candidates.min_by_key(|(_, link)| link.is_none())?;
        let engine_network_name = link.and_then(|link| link.engine_network_name.as_deref());
        Some((
            record.name_in_original_case(),
            engine_network_name.or(record.network.as_deref()),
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
        for (network, third_octet, host) in [("a", 1, "h2"), ("b", 2, "h1")] {
            let mut record = NameRecord::sample("db", network, [10, 0, third_octet, 5].into());
            record.host = host.into();
            names.add_or_remove_record(MapEditKind::Add, record);
        }

        let mut liveness = HostLiveness::new("h1");
        let now = Instant::now();
        let earlier = now.checked_sub(std::time::Duration::from_secs(5));
        liveness.set_agent_present("h1", true, earlier.unwrap());
        assert!(liveness.is_dead("h2", now));

        let scopes = ["10.0.1.1/24", "10.0.2.1/24"]
            .map(|subnet| NetworkScope::for_subnet(&names, subnet.parse().unwrap()));
        let view = NamesVisibleToClient {
            scopes: scopes.into(),
            container: None,
            liveness: Some(&liveness),
            excluded_hosts: None,
            owners: None,
        };

        assert_eq!(view.find("db").unwrap().records[0].host, "h2");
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
