//! The names and addresses of attached containers, indexed both ways.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;

use crate::container::DnsAttachment;
use crate::joined_endpoints::JoinedDockerEndpoints;
use crate::multimap::{MapEditKind, MultiMap};
use crate::name_owners::project_or_container_name;
use crate::name_record::{InterfaceHashesAndMetric, NameRecord};
use crate::segment_id::SegmentId;
use crate::services::ServiceNameTable;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, TenantName};

/// The names by which Docker and Podman let containers find their host.
const DOCKER_HOST_DNS_NAME: &str = "host.docker.internal";
const PODMAN_HOST_DNS_NAME: &str = "host.containers.internal";

pub(super) fn hash_to_u64(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The names of one tenant, or of all networks without one, on all hosts that share a store. Records are
/// added and removed one by one.
#[derive(Debug, Default)]
pub struct NameTable {
    tenant: Option<TenantName>,
    /// The tenant's networks.
    pub(super) networks: BTreeMap<NetworkName, NetworkSpec>,
    pub(super) services: ServiceNameTable,
    /// The addresses of each container of the tenant.
    by_container: MultiMap<u64, Arc<NameRecord>>,
    /// The interfaces of each, whose default route a later attachment has taken.
    displaced: MultiMap<u64, u64>,
    by_name: MultiMap<String, Arc<NameRecord>>,
    by_address: MultiMap<IpAddr, Arc<NameRecord>>,
    /// netpipe's networks by the names that this host's engines have for them. Another host may mean
    /// other networks by these names.
    of_engines: MultiMap<String, String>,
    /// The attachments of this host.
    clients: MultiMap<IpAddr, LocalClient>,
    seats: MultiMap<SegmentId, ()>,
    /// The addresses at which netpipe answers, each with its bridge.
    pub servers: Vec<(IfName, IpNetwork)>,
}

/// The one that a question or a connection counts against. More addresses give nobody more of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientQuotaKey {
    Host,
    /// A container on one of this host's bridges or routers, by the hash of its tenant and target.
    Container(u64),
    /// All others in a tenant's subnets together, such as the machines of a VLAN, by the tenant's hash.
    Tenant(u64),
    /// All other containers together.
    Elsewhere,
    /// All addresses that no attachment has.
    Stranger,
}

/// An attachment of this host, as one who asks.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LocalClient {
    link: IfName,
    is_tagged: bool,
    account: ClientQuotaKey,
    is_internal: bool,
    /// That of its namespace; none until Docker has reported it.
    cookie: Option<u64>,
    /// Docker's id of the link.
    endpoint: Option<String>,
    /// Only in a tenant, where it may have a list.
    own: Option<Arc<DnsAttachment>>,
}

/// The engine's name for the network of an attachment, and netpipe's.
fn engine_and_netpipe_network_names(record: &AttachmentRecord) -> Option<(String, String)> {
    let (_, engines) = record.engine_network.as_ref()?.engine_and_name()?;
    let own = record.network.as_ref()?.as_str();
    Some((engines.to_ascii_lowercase(), own.to_ascii_lowercase()))
}

fn network_contains_ip(network: &NetworkSpec, address: IpAddr) -> bool {
    network
        .subnets
        .iter()
        .any(|subnet| subnet.contains(address))
}

impl NameTable {
    pub(super) fn new_for_tenant(tenant: TenantName) -> Self {
        Self {
            tenant: Some(tenant),
            ..Self::default()
        }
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

    /// The tenant's network that has an address.
    pub fn network_containing(&self, address: IpAddr) -> Option<&NetworkSpec> {
        self.networks
            .values()
            .find(|network| network_contains_ip(network, address))
    }

    /// Adds or removes the names of an attachment; `host` is this host.
    pub(super) fn add_or_remove_attachment(
        &mut self,
        edit: MapEditKind,
        record: &AttachmentRecord,
        host: &str,
    ) {
        if let Some(mut far) = record.peer_view() {
            far.aliases.clear();
            (far.service, far.dns, far.compose) = (None, None, None);
            self.add_or_remove_interface_names(edit, &far, host);
        }
        self.add_or_remove_interface_names(edit, record, host);
        self.services.add_or_remove_backend(edit, record);
        if record.owner.host != host {
            return;
        }
        if let Some((engines, own)) = engine_and_netpipe_network_names(record) {
            self.of_engines.add_or_remove(edit, &engines, own);
        }
        let seat = SegmentId::from_record(record);
        if let Some(seat) = &seat {
            self.seats.add_or_remove(edit, seat, ());
        }
        let of_engine = record.engine_network.as_ref();
        let client = LocalClient {
            link: record.link.clone(),
            is_tagged: seat.is_some_and(|it| it.segment.vlan.is_some()),
            account: ClientQuotaKey::Container(hash_to_u64((&self.tenant, &record.owner.target))),
            is_internal: of_engine.is_some_and(|it| it.internal),
            cookie: (!record.awaits_engine_move()).then_some(record.netns_cookie),
            endpoint: of_engine.map(|it| it.container.clone()),
            own: self
                .tenant
                .is_some()
                .then(|| Arc::new(DnsAttachment::from_record(record))),
        };
        for address in record.static_and_leased_addresses() {
            self.clients
                .add_or_remove(edit, &address.ip(), client.clone());
        }
    }

    fn add_or_remove_interface_names(
        &mut self,
        edit: MapEditKind,
        end: &AttachmentRecord,
        host: &str,
    ) {
        let mut written = end.target_dns_name();
        let mut names = end.dns_names();
        if end.is_host_target() && end.owner.host == host {
            written = Some(DOCKER_HOST_DNS_NAME);
            names.extend([DOCKER_HOST_DNS_NAME, PODMAN_HOST_DNS_NAME].map(String::from));
        }
        let own = written.map(str::to_ascii_lowercase);
        let has_default = end.default_route || !end.gateways.is_empty();
        let interface = InterfaceHashesAndMetric {
            container: hash_to_u64((&end.owner.host, &end.owner.target)),
            owner: hash_to_u64(project_or_container_name(end)),
            name: hash_to_u64(&end.owner.ifname),
            metric: has_default.then(|| end.metric.unwrap_or_default()),
        };
        let network = end.network.as_ref();
        let seat = SegmentId::from_record(end)
            .map(|seat| Arc::new((seat, end.static_and_leased_addresses())));
        for address in end.static_and_leased_addresses() {
            for name in &names {
                let is_alias = Some(name) != own.as_ref();
                let named = NameRecord {
                    name: name.clone(),
                    network: network.map(|network| network.as_str().to_ascii_lowercase()),
                    address: address.ip(),
                    host: end.owner.host.clone(),
                    tenant: self.tenant.clone(),
                    alias_of: is_alias.then(|| end.owner.target.to_string()),
                    is_service: false,
                    interface,
                    seat: seat.clone(),
                    written: written.filter(|it| !is_alias && it != name).map(Into::into),
                };
                self.add_or_remove_record(edit, named);
            }
        }
        if self.tenant.is_some() {
            for taken in &end.saved.routes {
                self.displaced
                    .add_or_remove(edit, &interface.container, hash_to_u64(&taken.dev));
            }
        }
    }

    pub(super) fn add_or_remove_record(&mut self, edit: MapEditKind, named: NameRecord) {
        let named = Arc::new(named);
        if self.tenant.is_some() {
            let container = &named.interface.container;
            self.by_container
                .add_or_remove(edit, container, Arc::clone(&named));
        }
        self.by_name
            .add_or_remove(edit, &named.name, Arc::clone(&named));
        self.by_address
            .add_or_remove(edit, &named.address, Arc::clone(&named));
    }

    /// All names that are answered: those of services, and those of containers that no service hides.
    pub fn all_records(&self) -> impl Iterator<Item = &NameRecord> {
        let services = self
            .services
            .names()
            .filter_map(|name| self.find_service_records(name));
        let containers = self.by_name.0.values().flatten().map(Arc::as_ref);
        let containers = containers.filter(|one| self.find_service_records(&one.name).is_none());
        services.flatten().chain(containers)
    }

    /// The addresses of the service that answers to a name in lower case, without a network.
    pub(super) fn find_service_records(&self, name: &str) -> Option<Vec<&NameRecord>> {
        Some(
            self.services
                .find(name, self.has_container_name(name))?
                .iter()
                .collect(),
        )
    }

    /// Whether a container is on another segment, although a client would look for it on its own.
    pub(super) fn is_same_subnet_other_segment(
        &self,
        one: &NameRecord,
        client: Option<&DnsAttachment>,
    ) -> bool {
        let all = client.and_then(|link| Some((link, link.seat.as_ref()?, one.seat.as_deref()?)));
        all.is_some_and(|(link, own, (its, addresses))| {
            let mut subnets = link.addresses.iter();
            subnets.any(|own| addresses.iter().any(|it| own.contains(it.ip())))
                && own.is_different_segment(its, self.seats.0.contains_key(its))
        })
    }

    /// Separate segments may have the same address: the client's has it then, or else the first by host and name.
    pub fn reverse_lookup(
        &self,
        address: IpAddr,
        client: Option<&DnsAttachment>,
    ) -> Option<&NameRecord> {
        let Some(all) = self.by_address.0.get(&address) else {
            return self.services.reverse_lookup(address);
        };
        let all = all.iter().map(Arc::as_ref);
        let all = all.filter(|one| !self.is_same_subnet_other_segment(one, client));
        all.min_by_key(|named| (named.alias_of.is_some(), &named.host, &named.name))
    }

    /// Only a container that reaches a server on its own bridge counts: on a bridge without an
    /// address, or in a VLAN, another container may have the same one.
    fn local_client_by_address(&self, address: IpAddr) -> Option<&LocalClient> {
        let all = self.clients.0.get(&address)?.iter().filter(|client| {
            let mut servers = self.servers.iter();
            self.tenant.is_some()
                || servers
                    .any(|(bridge, server)| *bridge == client.link && server.contains(address))
        });
        all.max_by_key(|client| (!client.is_tagged, client.endpoint.is_some()))
    }

    pub fn quota_key_for(&self, address: IpAddr) -> ClientQuotaKey {
        match self.local_client_by_address(address) {
            _ if self.servers.iter().any(|(_, own)| own.ip() == address) => ClientQuotaKey::Host,
            Some(client) => client.account,
            None if self.tenant.is_some() => ClientQuotaKey::Tenant(hash_to_u64(&self.tenant)),
            None if self.by_address.0.contains_key(&address) => ClientQuotaKey::Elsewhere,
            None => ClientQuotaKey::Stranger,
        }
    }

    /// Whether this host's attachment with an address is in an engine's internal network.
    pub fn is_client_on_internal_network(&self, address: IpAddr) -> bool {
        self.local_client_by_address(address)
            .is_some_and(|it| it.is_internal)
    }

    /// This host's link of the tenant that has an address.
    pub(super) fn local_attachment_by_address(&self, address: IpAddr) -> Option<&DnsAttachment> {
        self.local_client_by_address(address)?.own.as_deref()
    }

    /// The cookie of the container of this host that has an address.
    pub fn netns_cookie_by_address(
        &self,
        address: IpAddr,
        joined: &JoinedDockerEndpoints,
    ) -> Option<u64> {
        let client = self.local_client_by_address(address)?;
        client
            .cookie
            .or_else(|| joined.netns_cookie(client.endpoint.as_ref()?))
    }

    /// The addresses of this host's containers that reach netpipe on their bridge.
    pub fn local_client_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.clients.0.keys().copied();
        all.filter(|address| self.local_client_by_address(*address).is_some())
    }

    /// Whether a container has this name or alias, in lower case and without a network.
    pub(super) fn has_container_name(&self, name: &str) -> bool {
        self.by_name.0.contains_key(name)
    }

    /// The addresses that a name in lower case has in the network of a client's subnet, of both families.
    pub(super) fn find_in_client_network(&self, name: &str, near: IpNetwork) -> Vec<&NameRecord> {
        let all = self.by_name.0.get(name).into_iter().flatten();
        let all = all.map(Arc::as_ref);
        if let Some(own) = self.network_containing(near.ip()) {
            return all
                .filter(|one| network_contains_ip(own, one.address))
                .collect();
        }
        let is_near = all.clone().filter(|one| near.contains(one.address));
        let networks: BTreeSet<_> = is_near.map(|one| &one.network).collect();
        all.filter(|one| networks.contains(&one.network)).collect()
    }

    /// The addresses of a name; `None` if it is unknown. If the name has an address in the client's
    /// subnet, returns only that network's: another network may be unreachable, or another project's.
    pub fn find(&self, name: &str, near: Option<IpNetwork>) -> Option<Vec<&NameRecord>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(service) = self.find_service_records(&name) {
            return Some(service);
        }
        let Some(all) = self.by_name.0.get(&name) else {
            // Names of containers and of networks may both have dots.
            let mut dots = name.match_indices('.');
            return dots.find_map(|(at, _)| self.find_in_network(&name[..at], &name[at + 1..]));
        };
        let own = near.map(|near| self.find_in_client_network(&name, near));
        if let Some(own) = own.filter(|own| !own.is_empty()) {
            return Some(own);
        }
        let Some(near) = near.filter(|_| self.tenant.is_some()) else {
            return Some(all.iter().map(Arc::as_ref).collect());
        };
        let containers: BTreeSet<_> = all.iter().map(|one| one.interface.container).collect();
        let own = self.network_containing(near.ip());
        let each = containers.into_iter();
        Some(
            each.flat_map(|one| self.reachable_container_addresses(one, own))
                .collect(),
        )
    }

    /// The addresses at which a tenant's container answers clients of a network: its own there, or else those
    /// of the interface with its default route. The router drops a reply that leaves by another interface.
    fn reachable_container_addresses(
        &self,
        container: u64,
        clients: Option<&NetworkSpec>,
    ) -> Vec<&NameRecord> {
        let all = self.by_container.0.get(&container).into_iter().flatten();
        let mut all: Vec<_> = all.map(Arc::as_ref).collect();
        let displaced = self.displaced.0.get(&container);
        let best = all.iter().min_by_key(|one| {
            let is_near = clients.is_some_and(|network| network_contains_ip(network, one.address));
            let InterfaceHashesAndMetric { name, metric, .. } = one.interface;
            let metric = metric.filter(|_| !displaced.is_some_and(|all| all.contains(&name)));
            // Docker gives the default route to the first network by name.
            (!is_near, metric.is_none(), metric, one.network.as_deref())
        });
        let best = best.map(|one| one.interface);
        all.retain(|one| Some(one.interface) == best);
        all.sort_by_key(|one| one.address);
        all.dedup_by_key(|one| one.address);
        all
    }

    fn find_in_network(&self, name: &str, network: &str) -> Option<Vec<&NameRecord>> {
        let all = self.by_name.0.get(name).into_iter().flatten();
        let all = all.map(Arc::as_ref);
        let within = |is_meant: &dyn Fn(&String) -> bool| {
            let service = self.find_service_records(name);
            if service.is_some() && self.services.is_service_in_network(name, is_meant) {
                return service;
            }
            let is_in = |one: &&NameRecord| one.network.as_ref().is_some_and(is_meant);
            Some(all.clone().filter(is_in).collect::<Vec<_>>()).filter(|found| !found.is_empty())
        };
        let of_engine = self.of_engines.0.get(network);
        let is_engines = |own: &String| of_engine.is_some_and(|all| all.contains(own));
        within(&is_engines).or_else(|| within(&|own| own == network))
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
                interface: super::InterfaceHashesAndMetric::default(),
                seat: None,
                written: None,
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
        names.add_or_remove_record(
            MapEditKind::Add,
            sample_record("my.app", "br0.10", "10.1.0.7"),
        );
        let engines = "lan".into();
        let own = "br0.10".into();
        names
            .of_engines
            .add_or_remove(MapEditKind::Add, &engines, own);
        names
    }

    #[test]
    fn an_address_that_two_have_stays_with_the_one_that_is_left() {
        let mut names = sample_name_table();
        let address = "10.0.0.5".parse().unwrap();
        names.add_or_remove_record(MapEditKind::Add, sample_record("app", "blue", "10.0.0.5"));
        assert_eq!(names.reverse_lookup(address, None).unwrap().name, "app");
        names.add_or_remove_record(
            MapEditKind::Remove,
            sample_record("app", "blue", "10.0.0.5"),
        );
        assert_eq!(names.reverse_lookup(address, None).unwrap().name, "web");
        assert_eq!(names.find("app", None), None);
        names.add_or_remove_record(MapEditKind::Remove, sample_record("web", "lab", "10.0.0.5"));
        assert_eq!(names.reverse_lookup(address, None), None);
    }

    #[test]
    fn a_name_is_found_with_its_network_or_without() {
        let names = sample_name_table();
        let found = |name: &str, near: Option<&str>| {
            let near = near.map(|near| near.parse().unwrap());
            let all = names.find(name, near)?;
            Some(
                all.iter()
                    .map(|one| one.address.to_string())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        assert_eq!(found("Web.", None).unwrap(), "10.0.0.5 10.1.0.5");
        assert_eq!(found("web", Some("10.1.0.1/24")).unwrap(), "10.1.0.5");
        assert_eq!(
            found("web", Some("10.2.0.1/24")).unwrap(),
            "10.0.0.5 10.1.0.5"
        );
        assert_eq!(found("web.br0.10", None).unwrap(), "10.1.0.5");
        assert_eq!(found("web.lan", None).unwrap(), "10.1.0.5");
        assert_eq!(found("my.app.br0.10", None).unwrap(), "10.1.0.7");
        assert_eq!(found("db.lab", None).unwrap(), "fd00::6");
        for unknown in ["nosuch", "web.nosuch", "db.lan", "example.com", ""] {
            assert_eq!(found(unknown, None), None, "{unknown}");
        }
    }
}
