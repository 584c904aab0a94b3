//! The DNS names of one tenant's containers, indexed by name and by address.
//!
//! A name can have several addresses, and not all of them are of use to the client:
//! `NameTable::find` chooses. Outside tenants, two segments, such as two VLANs of a bridge, may use
//! the same addresses.

mod local_clients;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;

use crate::container::DnsAttachment;
use crate::multimap::{MapEditKind, MultiMap};
use crate::name_owners::project_or_container_name;
use crate::name_record::{NameRecord, NameRecordInterface};
use crate::segment_id::SegmentId;
use crate::services::ServiceNameTable;
pub use local_clients::ClientQuotaKey;
use local_clients::LocalClient;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};

const DOCKER_HOST_DNS_NAME: &str = "host.docker.internal";
const PODMAN_HOST_DNS_NAME: &str = "host.containers.internal";

/// The hash of a container's host and target.
type ContainerHash = u64;
/// The hash of the name of an interface in a container.
type InterfaceNameHash = u64;

pub(super) fn hash_to_u64(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The names of one tenant, or of all networks without a tenant, on all hosts that share a store.
/// Records are added and removed one at a time.
#[derive(Debug, Default)]
pub struct NameTable {
    tenant: Option<TenantName>,
    pub(super) networks: BTreeMap<NetworkName, NetworkSpec>,
    pub(super) services: ServiceNameTable,
    /// Only filled for a tenant.
    by_container: MultiMap<ContainerHash, Arc<NameRecord>>,
    /// For each container, the hashes of the interfaces whose default route a later attachment has
    /// replaced.
    displaced: MultiMap<ContainerHash, InterfaceNameHash>,
    by_name: MultiMap<String, Arc<NameRecord>>,
    by_address: MultiMap<IpAddr, Arc<NameRecord>>,
    /// The names that a container has at its engine, but that belong to another host.
    withheld: MultiMap<String, ()>,
    /// The names of netpipe's networks, by the names that this host's engines use for them. Another
    /// host may use the same names for other networks.
    networks_by_engine_name: MultiMap<String, String>,
    /// This host's attachments, by address.
    clients: MultiMap<IpAddr, LocalClient>,
    /// The layer 2 segments on which this host has attachments.
    local_segments: MultiMap<SegmentId, ()>,
    /// The addresses on which netpipe's DNS server listens, each with its bridge.
    pub servers: Vec<(IfName, IpNetwork)>,
}

/// How well a container's interface suits a client. The lowest rank wins, and earlier fields weigh
/// more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InterfaceRank<'r> {
    /// Ranks the interface in the client's own network first, because `false` sorts before `true`.
    is_outside_client_network: bool,
    lacks_default_route: bool,
    /// The metric of the interface's default route.
    metric: Option<u32>,
    /// Breaks ties, because Docker gives the default route to the first network by name.
    network: Option<&'r str>,
}

fn network_contains_ip(network: &NetworkSpec, address: IpAddr) -> bool {
    network.subnets.iter().any(|subnet| subnet.contains(address))
}

impl NameTable {
    pub(super) fn new_for_tenant(tenant: TenantName) -> Self {
        Self { tenant: Some(tenant), ..Self::default() }
    }

    pub fn tenant(&self) -> Option<&TenantName> {
        self.tenant.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.networks.is_empty()
            && self.by_name.0.is_empty()
            && self.clients.0.is_empty()
            && self.services.is_empty()
    }

    pub fn network_containing(&self, address: IpAddr) -> Option<&NetworkSpec> {
        self.networks.values().find(|network| network_contains_ip(network, address))
    }

    /// Adds or removes the names of an attachment. `host` is the name of this host.
    pub(super) fn add_or_remove_attachment(
        &mut self,
        edit: MapEditKind,
        record: &AttachmentRecord,
        host: &str,
    ) {
        // If the attachment is a veth pair between two containers or namespaces, register the
        // peer's name too. The record's aliases and service belong only to the first end, so clear
        // them for the peer.
        if let Some(mut peer) = record.attachment_seen_from_veth_peer() {
            peer.aliases.clear();
            peer.service = None;
            peer.dns = None;
            peer.compose = None;
            self.add_or_remove_interface_names(edit, &peer, host);
        }

        self.add_or_remove_interface_names(edit, record, host);
        for name in &record.withheld_names {
            self.withheld.add_or_remove(edit, name, ());
        }
        self.services.add_or_remove_backend(edit, record);
        if record.owner.host == host {
            self.add_or_remove_local_client(edit, record);
        }
    }

    fn add_or_remove_interface_names(
        &mut self,
        edit: MapEditKind,
        attachment: &AttachmentRecord,
        host: &str,
    ) {
        // `original_name` is the target's own name as it is spelt. `names` has all the names that
        // it answers to, including aliases.
        let mut original_name = attachment.target_dns_name();
        let mut names = attachment.dns_names_except_withheld();
        // `netpipe attach host` has connected this host itself. Its own containers find it under
        // the names that Docker and Podman use for the host.
        if attachment.is_host_target() && attachment.owner.host == host {
            original_name = Some(DOCKER_HOST_DNS_NAME);
            names.extend([DOCKER_HOST_DNS_NAME, PODMAN_HOST_DNS_NAME].map(String::from));
        }
        let own_name_lowercase = original_name.map(str::to_ascii_lowercase);

        // Describe the interface, so that a lookup can later choose among a container's interfaces.
        // Only an interface with a default route has a metric.
        let has_default_route = attachment.default_route || !attachment.gateways.is_empty();
        let interface = NameRecordInterface {
            container: hash_to_u64((&attachment.owner.host, &attachment.owner.target)),
            owner: hash_to_u64(project_or_container_name(attachment)),
            name: hash_to_u64(&attachment.owner.ifname),
            metric: has_default_route.then(|| attachment.metric.unwrap_or_default()),
        };
        let network = attachment.network.as_ref();
        let segment = SegmentId::from_record(attachment)
            .map(|segment| Arc::new((segment, attachment.static_and_leased_addresses())));

        for address in attachment.static_and_leased_addresses() {
            for name in &names {
                let is_alias = Some(name) != own_name_lowercase.as_ref();
                let record = NameRecord {
                    name: name.clone(),
                    network: network.map(|network| network.as_str().to_ascii_lowercase()),
                    address: address.ip(),
                    host: attachment.owner.host.clone(),
                    tenant: self.tenant.clone(),
                    alias_of: is_alias.then(|| attachment.owner.target.to_string()),
                    is_service: false,
                    is_behind_router: attachment.router_port.is_some(),
                    interface,
                    segment: segment.clone(),
                    // Keep the original spelling only for the container's own name, and only if it
                    // differs from the lower-case one.
                    original_case: original_name
                        .filter(|original| !is_alias && original != name)
                        .map(Into::into),
                };
                self.add_or_remove_record(edit, record);
            }
        }

        // Note the interfaces that have lost their default route to this attachment. `saved.routes`
        // are the default routes that the attachment has replaced.
        if self.tenant.is_some() {
            for route in &attachment.saved.routes {
                self.displaced.add_or_remove(edit, &interface.container, hash_to_u64(&route.dev));
            }
        }
    }

    pub(super) fn add_or_remove_record(&mut self, edit: MapEditKind, record: NameRecord) {
        let record = Arc::new(record);
        if self.tenant.is_some() {
            let container = &record.interface.container;
            self.by_container.add_or_remove(edit, container, Arc::clone(&record));
        }
        self.by_name.add_or_remove(edit, &record.name, Arc::clone(&record));
        self.by_address.add_or_remove(edit, &record.address, Arc::clone(&record));
    }

    /// Returns all records that can appear in answers: those of services, and those of containers
    /// whose name no service shadows.
    pub fn list_answerable_name_records(&self) -> impl Iterator<Item = &NameRecord> {
        let services = self.services.names().filter_map(|name| self.find_service_records(name));
        let containers = self
            .by_name
            .0
            .values()
            .flatten()
            .map(Arc::as_ref)
            .filter(|record| self.find_service_records(&record.name).is_none());
        services.flatten().chain(containers)
    }

    /// Returns the records of the service called `name`, which must be in lower case and without a
    /// network suffix.
    pub(super) fn find_service_records(&self, name: &str) -> Option<Vec<&NameRecord>> {
        Some(self.services.find(name, self.has_container_name(name))?.iter().collect())
    }

    /// Returns whether `record` is in one of the client's subnets but on another segment, so that
    /// the client could not reach it.
    pub(super) fn is_same_subnet_other_segment(
        &self,
        record: &NameRecord,
        client: Option<&DnsAttachment>,
    ) -> bool {
        // If the client or either segment is unknown, assume that the address is reachable.
        let Some(client) = client else {
            return false;
        };
        let Some(client_segment) = &client.segment else {
            return false;
        };
        let Some((segment, addresses)) = record.segment.as_deref() else {
            return false;
        };

        let is_in_client_subnet = |address: &IpNetwork| {
            client.addresses.iter().any(|subnet| subnet.contains(address.ip()))
        };
        let is_segment_on_this_host = self.local_segments.0.contains_key(segment);
        addresses.iter().any(is_in_client_subnet)
            && client_segment.is_different_segment(segment, is_segment_on_this_host)
    }

    /// Returns the record for a reverse lookup of `address`. Looks for a service if no container
    /// has the address.
    ///
    /// Skips records that are in the client's subnet but on another segment. Among the rest,
    /// prefers a container's own name to an alias, and then the first by host and name.
    pub fn reverse_lookup(
        &self,
        address: IpAddr,
        client: Option<&DnsAttachment>,
    ) -> Option<&NameRecord> {
        let Some(records) = self.by_address.0.get(&address) else {
            return self.services.reverse_lookup(address);
        };
        records
            .iter()
            .map(Arc::as_ref)
            .filter(|record| !self.is_same_subnet_other_segment(record, client))
            .min_by_key(|record| (record.alias_of.is_some(), &record.host, &record.name))
    }

    fn records_with_name<'t>(
        &'t self,
        name: &str,
    ) -> impl Iterator<Item = &'t NameRecord> + Clone + use<'t> {
        let records = self.by_name.0.get(name);
        records.into_iter().flatten().map(Arc::as_ref)
    }

    /// Returns whether an engine would answer the lower-case `name`, which may have a network
    /// suffix, with a container that must not have it.
    pub(super) fn is_engine_name_owned_by_other_host(&self, name: &str) -> bool {
        let before_network = name.rsplit_once('.').and_then(|(bare_name, network)| {
            let is_network = self.networks_by_engine_name.0.contains_key(network);
            is_network.then_some(bare_name)
        });
        let mut candidates = before_network.into_iter().chain([name]);
        candidates.any(|name| self.withheld.0.contains_key(name))
    }

    /// Returns whether a container has the name or alias `name`, which must be in lower case and
    /// without a network suffix.
    pub(super) fn has_container_name(&self, name: &str) -> bool {
        self.by_name.0.contains_key(name)
    }

    /// Returns the records of the lower-case `name`, in both IP families, that are in the same
    /// network as `client_subnet`.
    pub(super) fn find_in_client_network(
        &self,
        name: &str,
        client_subnet: IpNetwork,
    ) -> Vec<&NameRecord> {
        let records = self.records_with_name(name);
        if let Some(network) = self.network_containing(client_subnet.ip()) {
            return records.filter(|record| network_contains_ip(network, record.address)).collect();
        }

        // The table may know no network with the client's subnet, as outside tenants. A network
        // then counts as the client's if the name has an address there that lies in that subnet.
        let in_subnet = records.clone().filter(|record| client_subnet.contains(record.address));
        let networks: BTreeSet<_> = in_subnet.map(|record| &record.network).collect();
        records.filter(|record| networks.contains(&record.network)).collect()
    }

    /// Returns the records of a name, or `None` if it is unknown. A service takes precedence over
    /// containers.
    ///
    /// If a container's name has an address in the client's network, returns only that network's
    /// records: another network may be unreachable, or belong to another project.
    pub fn find(&self, name: &str, client_subnet: Option<IpNetwork>) -> Option<Vec<&NameRecord>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(service) = self.find_service_records(&name) {
            return Some(service);
        }

        // A container whose whole name matches wins over reading the name as `<NAME>.<NETWORK>`.
        let Some(records) = self.by_name.0.get(&name) else {
            return self.find_with_network_suffix(&name);
        };
        let every_record = || records.iter().map(Arc::as_ref).collect();
        let Some(client_subnet) = client_subnet else {
            return Some(every_record());
        };

        // Prefer the addresses in the client's own network. Failing that, a tenant's client gets
        // those that work through the router, and any other client gets all of them.
        let in_network = self.find_in_client_network(&name, client_subnet);
        Some(if !in_network.is_empty() {
            in_network
        } else if self.tenant.is_some() {
            self.find_records_reachable_via_router(records, client_subnet)
        } else {
            every_record()
        })
    }

    /// Looks up a name of the form `NAME.NETWORK`. Tries each dot as the separator, because both
    /// parts may contain dots.
    fn find_with_network_suffix(&self, name: &str) -> Option<Vec<&NameRecord>> {
        let mut dots = name.match_indices('.');
        dots.find_map(|(index, _)| self.find_in_network(&name[..index], &name[index + 1..]))
    }

    /// Returns the addresses at which the containers of `records` can answer a client in another of
    /// the tenant's networks, which reaches them through the router.
    fn find_records_reachable_via_router(
        &self,
        records: &[Arc<NameRecord>],
        client_subnet: IpNetwork,
    ) -> Vec<&NameRecord> {
        let containers =
            BTreeSet::from_iter(records.iter().map(|record| record.interface.container));
        let client_network = self.network_containing(client_subnet.ip());
        containers
            .into_iter()
            .flat_map(|container| {
                self.find_container_records_client_reaches(container, client_network)
            })
            .collect()
    }

    /// Returns the addresses at which a tenant's container can answer clients in `client_network`.
    ///
    /// Those are its addresses in that network, or else those of the interface with its default
    /// route. The router drops a reply that leaves through another interface.
    fn find_container_records_client_reaches(
        &self,
        container: ContainerHash,
        client_network: Option<&NetworkSpec>,
    ) -> Vec<&NameRecord> {
        let mut records: Vec<_> =
            self.by_container.0.get(&container).into_iter().flatten().map(Arc::as_ref).collect();

        let displaced = self.displaced.0.get(&container);
        let best_record = records.iter().min_by_key(|record| {
            let is_in_client_network =
                client_network.is_some_and(|network| network_contains_ip(network, record.address));
            let NameRecordInterface { name: ifname_hash, metric, .. } = record.interface;
            let is_displaced =
                displaced.is_some_and(|interfaces| interfaces.contains(&ifname_hash));
            let metric = if is_displaced { None } else { metric };
            InterfaceRank {
                is_outside_client_network: !is_in_client_network,
                lacks_default_route: metric.is_none(),
                metric,
                network: record.network.as_deref(),
            }
        });
        let best_interface = best_record.map(|record| record.interface);

        // An interface has a record for each of its names, so keep one record per address.
        records.retain(|record| Some(record.interface) == best_interface);
        records.sort_by_key(|record| record.address);
        records.dedup_by_key(|record| record.address);
        records
    }

    /// Returns the records of `name` in `network`, which is an engine's name for a network or else
    /// netpipe's name.
    fn find_in_network(&self, name: &str, network: &str) -> Option<Vec<&NameRecord>> {
        let netpipe_names = self.networks_by_engine_name.0.get(network);
        let is_named_by_engine =
            |candidate: &String| netpipe_names.is_some_and(|names| names.contains(candidate));
        self.find_in_matching_networks(name, &is_named_by_engine)
            .or_else(|| self.find_in_matching_networks(name, &|candidate| candidate == network))
    }

    /// Returns the records of `name` in the networks whose netpipe name `network_matches` accepts.
    /// A service in such a network takes precedence over containers.
    fn find_in_matching_networks(
        &self,
        name: &str,
        network_matches: &dyn Fn(&String) -> bool,
    ) -> Option<Vec<&NameRecord>> {
        let service = self.find_service_records(name);
        if service.is_some() && self.services.is_service_in_network(name, network_matches) {
            return service;
        }

        let records: Vec<_> = self
            .records_with_name(name)
            .filter(|record| record.network.as_ref().is_some_and(network_matches))
            .collect();
        (!records.is_empty()).then_some(records)
    }
}

#[cfg(test)]
mod tests {
    use super::{MapEditKind, NameRecord, NameTable};

    impl NameRecord {
        pub fn sample(name: &str, network: &str, address: std::net::IpAddr) -> Self {
            Self {
                name: name.into(),
                network: Some(network.into()),
                address,
                host: "h1".into(),
                tenant: None,
                alias_of: None,
                is_service: false,
                is_behind_router: false,
                interface: super::NameRecordInterface::default(),
                segment: None,
                original_case: None,
            }
        }
    }

    fn sample_record(name: &str, network: &str, address: &str) -> NameRecord {
        NameRecord::sample(name, network, address.parse().unwrap())
    }

    fn sample_name_table() -> NameTable {
        let mut names = NameTable::default();
        names.add_or_remove_record(MapEditKind::Add, sample_record("web", "lab", "10.0.0.5"));
        names.add_or_remove_record(MapEditKind::Add, sample_record("web", "br0.10", "10.1.0.5"));
        names.add_or_remove_record(MapEditKind::Add, sample_record("db", "lab", "fd00::6"));
        names.add_or_remove_record(MapEditKind::Add, sample_record("my.app", "br0.10", "10.1.0.7"));

        let engine_name = "lan".into();
        let netpipe_name = "br0.10".into();
        names.networks_by_engine_name.add_or_remove(MapEditKind::Add, &engine_name, netpipe_name);
        names
    }

    #[test]
    fn a_shared_address_resolves_to_the_remaining_container_after_a_removal() {
        let mut names = sample_name_table();
        let address = "10.0.0.5".parse().unwrap();
        names.add_or_remove_record(MapEditKind::Add, sample_record("app", "blue", "10.0.0.5"));
        assert_eq!(names.reverse_lookup(address, None).unwrap().name, "app");

        names.add_or_remove_record(MapEditKind::Remove, sample_record("app", "blue", "10.0.0.5"));
        assert_eq!(names.reverse_lookup(address, None).unwrap().name, "web");
        assert_eq!(names.find("app", None), None);

        names.add_or_remove_record(MapEditKind::Remove, sample_record("web", "lab", "10.0.0.5"));
        assert_eq!(names.reverse_lookup(address, None), None);
    }

    #[test]
    fn a_name_is_found_with_its_network_or_without() {
        let names = sample_name_table();
        let lookup = |name: &str, client_subnet: Option<&str>| {
            let client_subnet = client_subnet.map(|client_subnet| client_subnet.parse().unwrap());
            let records = names.find(name, client_subnet)?;
            Some(
                records
                    .iter()
                    .map(|record| record.address.to_string())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };

        // A bare name prefers the client's own network.
        assert_eq!(lookup("Web.", None).unwrap(), "10.0.0.5 10.1.0.5");
        assert_eq!(lookup("web", Some("10.1.0.1/24")).unwrap(), "10.1.0.5");
        assert_eq!(lookup("web", Some("10.2.0.1/24")).unwrap(), "10.0.0.5 10.1.0.5");

        // A suffix selects the network, by netpipe's name or by the engine's.
        assert_eq!(lookup("web.br0.10", None).unwrap(), "10.1.0.5");
        assert_eq!(lookup("web.lan", None).unwrap(), "10.1.0.5");
        assert_eq!(lookup("my.app.br0.10", None).unwrap(), "10.1.0.7");
        assert_eq!(lookup("db.lab", None).unwrap(), "fd00::6");

        for unknown in ["nosuch", "web.nosuch", "db.lan", "example.com", ""] {
            assert_eq!(lookup(unknown, None), None, "{unknown}");
        }
    }
}
