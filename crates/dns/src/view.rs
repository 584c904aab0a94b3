//! Resolves names from the point of view of one client, with one *scope* for each of its networks.
//!
//! The client's own networks are searched first, in Docker's order, and then those to which it can
//! be routed. Other tenants' names stay invisible. The engine's DNS server knows networks that are
//! not netpipe's, so a match also says whether that server might know a closer container.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Instant;

use ipnetwork::IpNetwork;

use crate::container::{ContainerDnsAttachments, DnsAttachment};
use crate::name_owners::NameOwnerHistory;
use crate::name_table::hash_to_u64;
use crate::network_servers::ListedNetworkServers;
use crate::{ExcludedBackendHosts, HostLiveness, NameRecord, NameTable, NameTablesByTenant};
use netpipe_spec::NetworkName;

/// One client's view of the names: those of its own networks, and of the networks that it can reach
/// from them.
pub struct NamesVisibleToClient<'v> {
    /// The client's networks, in the order in which they are searched.
    scopes: Vec<NetworkScope<'v>>,
    /// The client's container. `None` if the client is known only by its address.
    container: Option<&'v ContainerDnsAttachments>,
    /// Which hosts seem dead. With `None`, no record is left out for that reason.
    liveness: Option<&'v HostLiveness>,
    /// The hosts whose containers are left out of `tasks.SERVICE`. With `None`, such names are not
    /// resolved.
    excluded_hosts: Option<&'v ExcludedBackendHosts>,
    /// Which Compose projects or containers have had each name before. With `None`, any container
    /// may answer to a name.
    owners: Option<&'v NameOwnerHistory>,
}

struct NetworkScope<'v> {
    names: &'v NameTable,
    /// An address, with a prefix length, that identifies the client's network in `names`. In a
    /// routed network without a tenant, it is the address at which netpipe's DNS server listens.
    address_in_network: IpNetwork,
    /// The client's attachment to this network. `None` if the client is known only by its address.
    attachment: Option<&'v DnsAttachment>,
    /// Whether the network is in a tenant, or the host is in its subnet and may route for it. The
    /// client then also sees the other networks in `names`.
    is_routed: bool,
    is_internal: bool,
}

/// The sort key that puts a container's networks in Docker's order (`Endpoint.Less` in
/// libnetwork/sandbox.go). Earlier fields take precedence, and `false` comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SearchOrder<'v> {
    /// The endpoint's `gw_priority`. The highest comes first.
    priority: Reverse<Option<i64>>,
    is_internal: bool,
    lacks_dual_stack: bool,
    network: Option<&'v NetworkName>,
}

struct ReverseMatch<'v> {
    record: &'v NameRecord,
    /// The client's attachment to the record's network. `None` if the client is not in it.
    attachment: Option<&'v DnsAttachment>,
}

pub(super) struct MatchingNameRecords<'v> {
    pub(super) records: Vec<&'v NameRecord>,
    /// Whether the engine's DNS server may know a closer container of this name, whose answer this
    /// match must not hide. Set only for a container's bare name found in another network.
    pub(super) engine_may_shadow: bool,
    /// Whether the name was found in one of the client's Docker networks, where Docker's order of
    /// networks decides.
    is_in_docker_network: bool,
}

impl<'v> NamesVisibleToClient<'v> {
    /// Returns the names visible to a client that is not a container on this host, such as a
    /// machine in a tenant's VLAN.
    pub fn for_address(names: &'v NameTable, client: IpAddr, server: IpNetwork) -> Self {
        // A tenant's router serves many networks, so the client's address identifies its network.
        // Outside tenants, the server address that the client has queried identifies the network.
        let address_in_network: IpNetwork =
            if names.tenant().is_some() { client.into() } else { server };
        Self {
            scopes: vec![NetworkScope::containing(names, address_in_network)],
            container: None,
            liveness: None,
            excluded_hosts: None,
            owners: None,
        }
    }

    pub fn for_container(
        tables: &'v NameTablesByTenant,
        container: &'v ContainerDnsAttachments,
    ) -> Self {
        let mut scopes: Vec<_> = container
            .links
            .iter()
            .filter_map(|attachment| NetworkScope::for_attachment(tables, attachment))
            .collect();

        scopes.sort_by_key(NetworkScope::network_lookup_sort_key);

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

    /// Makes lookups consult the history of which Compose project or container has had each name.
    /// While the client's `db` is stopped, `db` then does not resolve to another project's
    /// container.
    #[must_use]
    pub fn with_name_owner_history(mut self, owners: &'v NameOwnerHistory) -> Self {
        self.owners = Some(owners);
        self
    }

    /// Resolves a name for this client. As in Docker, only the first of the client's networks that
    /// has the name contributes records.
    pub(super) fn find(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();

        let in_own_networks =
            self.scopes.iter().filter_map(|scope| scope.find_in_own_network(&name));
        if let Some(matches) = self.choose_best_live_match(in_own_networks) {
            return Some(matches);
        }

        let in_other_networks =
            self.scopes.iter().filter_map(|scope| self.find_in_any_network(scope, &name));
        self.choose_best_live_match(in_other_networks)
    }

    /// Looks up the lower-case `name` in all networks that are visible through `scope`. If a
    /// Compose project or container has had the name in the client's networks before, only its
    /// records count.
    fn find_in_any_network(
        &self,
        scope: &NetworkScope<'v>,
        name: &str,
    ) -> Option<MatchingNameRecords<'v>> {
        let mut records = scope.names.find(name, Some(scope.address_in_network))?;
        let owners = self.owner_hashes_for_name(name);
        records.retain(|record| owners.is_empty() || owners.contains(&record.interface.owner));
        let records = scope.filter_visible_records(records)?;

        Some(MatchingNameRecords {
            records,
            engine_may_shadow: self.engine_may_know_closer_container(scope, name),
            is_in_docker_network: false,
        })
    }

    /// Returns whether the engine's DNS server may know a closer container called `name`.
    ///
    /// A tenant's networks all reach each other, so in a tenant that is only possible if the client
    /// is also in a Docker network that is not netpipe's.
    fn engine_may_know_closer_container(&self, scope: &NetworkScope<'v>, name: &str) -> bool {
        // Only a container's bare name can be shadowed. A name with a network suffix, for example,
        // cannot.
        if !scope.names.has_container_name(name) {
            return false;
        }
        if scope.names.tenant().is_none() {
            return true;
        }
        self.container
            .is_some_and(|container| !container.read_non_netpipe_docker_subnets().is_empty())
    }

    /// Chooses the first candidate that is certainly reachable, or else the first candidate, and
    /// removes its records on dead or unconnected hosts.
    ///
    /// If all its hosts seem dead, keeps the records anyway: those containers may still answer, and
    /// the same name in a later network is a different service.
    fn choose_best_live_match(
        &self,
        candidates: impl Iterator<Item = MatchingNameRecords<'v>>,
    ) -> Option<MatchingNameRecords<'v>> {
        let now = Instant::now();
        let mut best = first_preferred_or_first(candidates, |matches| {
            !matches.are_records_in_unrouted_other_network()
        })?;
        let Some(liveness) = self.liveness else {
            return Some(best);
        };

        let is_unconnected = |host| {
            self.excluded_hosts.is_some_and(|hosts| hosts.is_remote_host_without_fabric(host))
        };
        let is_live = |record: &&'v NameRecord| {
            let is_out_of_reach = record.is_behind_router && is_unconnected(&record.host);
            !is_out_of_reach && !liveness.is_dead(&record.host, now)
        };
        if best.records.iter().any(is_live) {
            best.records.retain(is_live);
        }
        Some(best)
    }

    /// Returns a hash for each Compose project or container that has had `name` in the client's
    /// networks or Compose project.
    fn owner_hashes_for_name(&self, name: &str) -> Vec<u64> {
        let Some(history) = self.owners else {
            return Vec::new();
        };
        let mut owners: Vec<_> =
            self.scopes.iter().flat_map(|scope| scope.find_owners_of_name(history, name)).collect();

        // If the client's own project has had the name, ignore other former owners in the same
        // network.
        let mut projects =
            self.scopes.iter().filter_map(|scope| scope.attachment?.project.as_ref());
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
            engine_may_shadow: false,
            is_in_docker_network: false,
        })
    }

    /// Returns the client's own addresses in its tenant, if `name` is its hostname. An engine lists
    /// that name in /etc/hosts only on its own networks, and many programs look it up at their start.
    ///
    /// No other client gets the name, so it can neither hide another's nor satisfy an access list.
    pub(super) fn find_client_ips_for_own_hostname(&self, name: &str) -> Option<&'v [IpNetwork]> {
        let name = name.trim_end_matches('.');
        if name.is_empty() || name.contains('.') {
            return None;
        }
        let attachments = self.scopes.iter().filter_map(|scope| scope.attachment);
        let mut in_tenant = attachments.filter(|attachment| attachment.tenant.is_some());
        let named = in_tenant.find(|attachment| attachment.has_hostname(name))?;
        Some(&named.addresses)
    }

    pub fn has_only_internal_networks(&self) -> bool {
        !self.scopes.is_empty() && self.scopes.iter().all(|scope| scope.is_internal)
    }

    /// Returns whether any of the client's networks has outbound access through this host.
    ///
    /// On other networks a firewall may block the client's DNS, and the host's servers would bypass
    /// that firewall.
    pub fn may_use_host_resolvers(&self) -> bool {
        self.scopes.iter().any(|scope| scope.is_routed && !scope.is_internal)
    }

    /// Returns the `--dns` servers of the first of the client's networks that has any. A client that
    /// is itself such a server gets none, so that it can ask netpipe in turn.
    pub(super) fn find_client_network_dns_servers(
        &self,
        client: IpAddr,
    ) -> Option<ListedNetworkServers> {
        let mut scopes = self.scopes.iter().filter(|scope| !scope.is_internal);
        scopes.find_map(|scope| {
            let servers = match scope.names.network_containing(scope.address_in_network.ip()) {
                Some(network) => &network.dns,
                None => &scope.attachment?.network_servers,
            };
            let addresses = scope.attachment.iter().flat_map(|link| &link.addresses);
            let mut own_ips = addresses.map(IpNetwork::ip).chain([client]);
            if servers.is_empty() || own_ips.any(|ip| servers.contains(&ip)) {
                return None;
            }

            let is_in_tenant = scope.names.tenant().is_some();
            let mut near = servers.clone();
            near.retain(|ip| !is_in_tenant || scope.names.network_containing(*ip).is_some());
            Some(ListedNetworkServers { servers: servers.clone(), near, is_in_tenant })
        })
    }

    pub(super) fn name_tables(&self) -> impl Iterator<Item = &'v NameTable> {
        self.scopes.iter().map(|scope| scope.names)
    }

    /// Returns the name tables of the client's networks, except LANs with an external router or
    /// DHCP server, which have their own DNS server.
    pub(super) fn name_tables_except_external_lans(&self) -> impl Iterator<Item = &'v NameTable> {
        self.scopes
            .iter()
            .filter(|scope| {
                !scope.attachment.is_some_and(|attachment| {
                    attachment.has_external_router_or_dhcp(&scope.names.servers)
                })
            })
            .map(|scope| scope.names)
    }

    pub fn has_tenant_network(&self) -> bool {
        self.scopes.iter().any(|scope| scope.names.tenant().is_some())
    }

    /// Returns the address at which netpipe's DNS server listens on one of the client's bridges.
    pub fn bridge_listen_address(&self) -> Option<IpAddr> {
        self.scopes
            .iter()
            .find(|scope| scope.is_routed && scope.names.tenant().is_none())
            .map(|scope| scope.address_in_network.ip())
    }

    pub(super) fn has_engine_or_custom_dns(&self) -> bool {
        self.container.is_some_and(|container| container.netns_upstreams().is_some())
    }

    /// Returns whether `name` has a dot and is a container's name or alias, so that it may also be
    /// a public domain.
    pub(super) fn is_dotted_container_name(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        name.contains('.') && self.scopes.iter().any(|scope| scope.names.has_container_name(&name))
    }

    /// Returns the subnets of the client's Docker networks that are not netpipe's, where a
    /// container with the same name may take precedence over `matches`.
    pub(super) fn docker_subnets_that_may_shadow_match(
        &self,
        matches: &MatchingNameRecords<'_>,
    ) -> Vec<IpNetwork> {
        match self.container {
            Some(container) if matches.is_in_docker_network => {
                container.cached_non_netpipe_docker_subnets()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the name of the container that has `address`, and the name by which the client knows
    /// its network. Prefers a container in one of the client's own networks.
    pub(super) fn reverse_lookup(&self, address: IpAddr) -> Option<(&'v str, Option<&'v str>)> {
        let candidates = self.scopes.iter().filter_map(|scope| scope.reverse_lookup(address));
        let ReverseMatch { record, attachment } =
            first_preferred_or_first(candidates, |found| found.attachment.is_some())?;

        let engine_network_name =
            attachment.and_then(|attachment| attachment.engine_network_name.as_deref());
        Some((record.name_in_original_case(), engine_network_name.or(record.network.as_deref())))
    }
}

impl MatchingNameRecords<'_> {
    /// Returns whether the records are containers in other networks, and no tenant routes there.
    fn are_records_in_unrouted_other_network(&self) -> bool {
        self.engine_may_shadow && self.records.iter().all(|record| record.tenant.is_none())
    }
}

impl<'v> NetworkScope<'v> {
    fn containing(names: &'v NameTable, address_in_network: IpNetwork) -> Self {
        let network = names.network_containing(address_in_network.ip());
        Self {
            names,
            address_in_network,
            attachment: None,
            is_routed: true,
            is_internal: network.is_some_and(|network| network.internal),
        }
    }

    /// Returns the scope of an attachment's network. `None` if the attachment has no address, or
    /// its tenant is unknown.
    fn for_attachment(
        tables: &'v NameTablesByTenant,
        attachment: &'v DnsAttachment,
    ) -> Option<Self> {
        let names = tables.names_for_tenant(attachment.tenant.as_ref())?;
        // Outside tenants, a network counts as routed only if the DNS server listens on an address
        // in it. Without such an address, the client's own address identifies the network.
        let listen_address = find_listen_address(names, attachment);
        let address_in_network = listen_address.or(attachment.addresses.first().copied())?;

        let scope = Self::containing(names, address_in_network);
        Some(Self {
            attachment: Some(attachment),
            is_routed: attachment.tenant.is_some() || listen_address.is_some(),
            is_internal: scope.is_internal || attachment.is_internal,
            ..scope
        })
    }

    fn network_lookup_sort_key(&self) -> SearchOrder<'v> {
        SearchOrder {
            priority: Reverse(self.attachment.map(|attachment| attachment.priority)),
            is_internal: self.is_internal,
            lacks_dual_stack: !self.attachment.is_some_and(is_dual_stack_docker_endpoint),
            network: self.attachment.and_then(|attachment| attachment.network.as_ref()),
        }
    }

    /// Returns the Compose projects and containers that have had `name` in this network, or in the
    /// client's Compose project.
    fn find_owners_of_name(&self, history: &NameOwnerHistory, name: &str) -> Vec<String> {
        let client_ip = self.address_in_network.ip();
        let attachment =
            self.attachment.or_else(|| self.names.local_attachment_by_address(client_ip));
        let network_by_subnet = self
            .names
            .networks
            .iter()
            .find(|(_, spec)| spec.subnets.iter().any(|subnet| subnet.contains(client_ip)));
        let network = attachment
            .and_then(|attachment| attachment.network.as_ref())
            .or(network_by_subnet.map(|(name, _)| name));
        let Some(network) = network else {
            return Vec::new();
        };

        let project = attachment.and_then(|attachment| attachment.project.as_deref());
        history.find_owners_of_name(name, self.names.tenant(), network.as_str(), project)
    }

    fn find_in_own_network(&self, name: &str) -> Option<MatchingNameRecords<'v>> {
        // A service is visible in all networks of its tenant, and takes precedence over any answer
        // from Docker.
        if let Some(records) = self.names.find_service_records(name) {
            return Some(MatchingNameRecords {
                records,
                engine_may_shadow: false,
                is_in_docker_network: false,
            });
        }

        let records = self.names.find_in_client_network(name, self.address_in_network);
        Some(MatchingNameRecords {
            records: self.filter_visible_records(records)?,
            engine_may_shadow: false,
            is_in_docker_network: self
                .attachment
                .is_some_and(|attachment| attachment.is_docker_endpoint),
        })
    }

    /// Returns whether `record` is in the network of this scope's attachment. Always false for a
    /// client that is known only by its address.
    fn is_in_client_network(&self, record: &NameRecord) -> bool {
        let client_network = self.attachment.and_then(|attachment| attachment.network.as_ref());
        let (Some(client_network), Some(record_network)) = (client_network, &record.network) else {
            return false;
        };
        client_network.as_str().eq_ignore_ascii_case(record_network)
    }

    /// Returns the record of `address`, if the client may see it through this network.
    fn reverse_lookup(&self, address: IpAddr) -> Option<ReverseMatch<'v>> {
        let record = self.names.reverse_lookup(address, self.attachment)?;
        if self.is_in_client_network(record) {
            return Some(ReverseMatch { record, attachment: self.attachment });
        }
        self.is_routed.then_some(ReverseMatch { record, attachment: None })
    }

    /// Keeps the records that the client may see and can reach. Returns `None` if none remains.
    fn filter_visible_records(
        &self,
        mut records: Vec<&'v NameRecord>,
    ) -> Option<Vec<&'v NameRecord>> {
        // A client in an unrouted network sees only that network. No client sees an address that is
        // in its own subnet but on another segment, such as another VLAN.
        records.retain(|record| self.is_routed || self.is_in_client_network(record));
        records.retain(|record| !self.names.is_same_subnet_other_segment(record, self.attachment));
        (!records.is_empty()).then_some(records)
    }
}

fn find_listen_address(names: &NameTable, attachment: &DnsAttachment) -> Option<IpNetwork> {
    for (bridge, listen_address) in &names.servers {
        let is_in_subnet = |address: &IpNetwork| listen_address.contains(address.ip());
        if *bridge == attachment.bridge && attachment.addresses.iter().any(is_in_subnet) {
            return Some(*listen_address);
        }
    }
    None
}

fn is_dual_stack_docker_endpoint(attachment: &DnsAttachment) -> bool {
    attachment.is_docker_endpoint
        && attachment.addresses.iter().any(IpNetwork::is_ipv4)
        && attachment.addresses.iter().any(IpNetwork::is_ipv6)
}

fn first_preferred_or_first<T>(
    candidates: impl Iterator<Item = T>,
    is_preferred: impl Fn(&T) -> bool,
) -> Option<T> {
    // `false` is the lesser key, and `min_by_key` returns the first of equal candidates.
    candidates.min_by_key(|candidate| !is_preferred(candidate))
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
            .map(|subnet| NetworkScope::containing(&names, subnet.parse().unwrap()));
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
