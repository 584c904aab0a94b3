//! This host's containers as DNS clients. A container is its network namespace, identified by the cookie, so
//! it has the links of all its tenants and engines, and includes the containers that share the namespace.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};

use crate::multimap::{MapEditKind, MultiMap};
use crate::netns_upstreams::{EngineDnsServerLocator, ServersQueriedInsideNetns};
use crate::segment_id::SegmentId;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::record::{AttachmentRecord, ContainerDnsNamesAndServers};
use netpipe_spec::{IfName, NetworkName, OutboundList, Target, TenantName};

/// What DNS needs to know of an attachment of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsAttachment {
    pub(super) target: Target,
    pub(super) tenant: Option<TenantName>,
    pub(super) network: Option<NetworkName>,
    /// The Compose project of its container.
    pub(super) project: Option<String>,
    /// The engine's name for the network.
    pub(super) engines_name: Option<String>,
    pub(super) bridge: IfName,
    pub(super) seat: Option<SegmentId>,
    pub(super) addresses: Vec<IpNetwork>,
    gateways: Vec<IpAddr>,
    has_leases: bool,
    /// The id of its container, if Podman or a CNI runtime has connected it.
    pub(super) plugin_id: Option<String>,
    /// Whether the engine keeps the network from the outside.
    pub(super) is_internal: bool,
    /// Its `gw_priority` in Docker.
    pub(super) priority: i64,
    /// Whether it is on one of Docker's networks, so that Docker's server knows the neighbours on this host.
    pub(super) is_dockers: bool,
    /// Whether it is a container's, and not that of a named namespace or of the host.
    is_containers: bool,
    /// Its own list `out`.
    pub(super) outbound: Option<OutboundList>,
    foreign: ForeignSubnetCache,
    forward: Option<ForwardingTarget>,
    /// The container's own servers (`--dns`).
    servers: Vec<IpAddr>,
    /// Whether netpipe takes the place of Docker's server.
    replaces_docker: bool,
}

/// How long a list of [foreign subnets](ContainerDnsAttachments::read_foreign_docker_subnets) is used. Reading it takes longer
/// than an answer.
const FOREIGN_SUBNET_CACHE_TTL: Duration = Duration::from_secs(1);

/// The last such list of the link's container, and when it was read. It is no part of the link's identity.
#[derive(Debug, Clone, Default)]
struct ForeignSubnetCache(Arc<Mutex<Option<TimestampedSubnets>>>);

type TimestampedSubnets = (Instant, Vec<IpNetwork>);

impl PartialEq for ForeignSubnetCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ForeignSubnetCache {}

/// Where the container's other names go.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ForwardingTarget {
    To(ServersQueriedInsideNetns),
    Listed(EngineDnsServerLocator),
}

impl DnsAttachment {
    pub(super) fn from_record(record: &AttachmentRecord) -> Self {
        let engines = record.engine_network.as_ref();
        let dns = record.dns.as_ref();
        let name = engines.and_then(|it| it.engine_and_name());
        let listed = || EngineDnsServerLocator::from_record(record).map(ForwardingTarget::Listed);
        let forward = ServersQueriedInsideNetns::from_record(record)
            .map(ForwardingTarget::To)
            .or_else(listed);
        Self {
            target: record.owner.target.clone(),
            tenant: record.tenant.clone(),
            network: record.network.clone(),
            project: record
                .compose_project_and_service()
                .map(|(project, _)| project.to_owned()),
            engines_name: name.map(|(_, name)| name.to_owned()),
            bridge: record.link.clone(),
            seat: SegmentId::from_record(record),
            addresses: record.static_and_leased_addresses(),
            gateways: record.gateways.clone(),
            has_leases: !record.leasing.asks.is_empty(),
            plugin_id: engines
                .filter(|_| !record.is_docker_endpoint())
                .map(|it| it.container.clone()),
            is_internal: engines.is_some_and(|it| it.internal),
            priority: dns.and_then(|dns| dns.priority).unwrap_or_default(),
            is_dockers: record.is_docker_endpoint(),
            is_containers: record.container.is_some() || engines.is_some(),
            foreign: ForeignSubnetCache::default(),
            outbound: record.outbound.clone(),
            servers: dns.map(|dns| dns.servers.clone()).unwrap_or_default(),
            replaces_docker: match &forward {
                Some(ForwardingTarget::To(_)) => dns.is_some_and(|dns| !dns.refused),
                other => other.is_some(),
            },
            forward,
        }
    }

    /// A link that Docker has just moved into a sandbox, and whose record does not name the container yet.
    /// `dns` is none if the container's settings are not known.
    pub(super) fn from_joined_endpoint(
        record: &AttachmentRecord,
        sandbox: ServersQueriedInsideNetns,
        dns: Option<&ContainerDnsNamesAndServers>,
    ) -> Self {
        let compose = dns.and_then(|dns| dns.compose.as_ref());
        Self {
            project: compose.map(|(project, _)| project.to_string()),
            forward: Some(ForwardingTarget::To(sandbox)),
            servers: dns.map(|dns| dns.servers.clone()).unwrap_or_default(),
            replaces_docker: dns.is_some_and(|dns| !dns.refused),
            ..Self::from_record(record)
        }
    }

    /// Whether another machine than this host is its router or DHCP server. `servers` has the host's addresses.
    pub(super) fn has_external_router_or_dhcp(&self, servers: &[(IfName, IpNetwork)]) -> bool {
        let is_hosts = |gateway: &IpAddr| servers.iter().any(|(_, own)| own.ip() == *gateway);
        let has_other_router = !self.gateways.is_empty() && !self.gateways.iter().any(is_hosts);
        self.tenant.is_none() && (self.has_leases || has_other_router)
    }

    fn netns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        match self.forward.as_ref()? {
            ForwardingTarget::To(sandbox) => Some(sandbox.clone()),
            ForwardingTarget::Listed(started) => started.find_engine_dns_upstream(),
        }
    }
}

/// The recorded links of this boot, by the cookie of their namespace.
#[derive(Debug, Default)]
pub struct AttachmentsByNetns(MultiMap<u64, Arc<DnsAttachment>>);

impl AttachmentsByNetns {
    pub fn add_or_remove_record(&mut self, edit: MapEditKind, record: &AttachmentRecord) {
        self.add_or_remove_attachment(
            edit,
            record.netns_cookie,
            Arc::new(DnsAttachment::from_record(record)),
        );
    }

    pub(super) fn add_or_remove_attachment(
        &mut self,
        edit: MapEditKind,
        cookie: u64,
        link: Arc<DnsAttachment>,
    ) {
        self.0.add_or_remove(edit, &cookie, link);
    }

    pub fn netns_cookies(&self) -> impl Iterator<Item = u64> {
        self.0.0.keys().copied()
    }

    pub fn has_any_container(&self) -> bool {
        self.0.0.values().flatten().any(|link| link.is_containers)
    }

    pub fn get_container(&self, cookie: u64) -> ContainerDnsAttachments {
        let links = self.0.0.get(&cookie).cloned().unwrap_or_default();
        ContainerDnsAttachments {
            links,
            hides_engine: false,
        }
    }
}

/// A container's links. The recorded ones come first, because they know its settings best.
#[derive(Debug, Default)]
pub struct ContainerDnsAttachments {
    pub(super) links: Vec<Arc<DnsAttachment>>,
    /// Whether its engine's server knows names that the client must not get.
    hides_engine: bool,
}

impl ContainerDnsAttachments {
    /// Adds the links that Docker has joined, unless they are recorded by now.
    pub(super) fn merge_attachments(&mut self, joined: Self) {
        for link in joined.links {
            let is_same = |it: &Arc<DnsAttachment>| {
                it.bridge == link.bridge
                    && it.addresses == link.addresses
                    && it.tenant == link.tenant
            };
            if !self.links.iter().any(is_same) {
                self.links.push(link);
            }
        }
    }

    /// Leaves only its links in one tenant, or those without a tenant.
    #[must_use]
    pub fn restricted_to_tenant(mut self, tenant: Option<&TenantName>) -> Self {
        let mut others = self.links.iter().filter(|it| it.tenant.as_ref() != tenant);
        self.hides_engine = others.any(|it| it.tenant.is_some() && it.engines_name.is_some());
        self.links.retain(|it| it.tenant.as_ref() == tenant);
        self
    }

    /// Whether it has an address in a tenant, or without one.
    pub fn has_address(&self, tenant: Option<&TenantName>, address: IpAddr) -> bool {
        let links = self.links.iter().filter(|it| it.tenant.as_ref() == tenant);
        let mut addresses = links.flat_map(|link| &link.addresses);
        addresses.any(|own| own.ip() == address)
    }

    /// Where its own servers, or its engine's, are asked.
    pub fn netns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        let sandbox = self.links.iter().find_map(|link| link.netns_upstreams());
        sandbox.filter(|it| {
            !self.hides_engine || self.has_custom_dns_servers() && !it.uses_docker_dns()
        })
    }

    /// The subnets of its networks that are not netpipe's, and whose names Docker's server may know. Docker tells a
    /// driver nothing about other networks, so this looks for interfaces with only unknown IPv4 addresses.
    pub(super) fn read_foreign_docker_subnets(&self) -> Vec<IpNetwork> {
        self.read_foreign_subnets_in_netns(
            self.netns_upstreams()
                .filter(ServersQueriedInsideNetns::uses_docker_dns),
        )
    }

    /// The same with any engine, and perhaps with the subnets of netpipe's networks.
    pub(super) fn read_connected_subnets(&self, with_own: bool) -> Vec<IpNetwork> {
        let mut all = self.read_foreign_subnets_in_netns(self.netns_upstreams());
        all.extend(
            self.links
                .iter()
                .filter(|_| with_own)
                .flat_map(|link| &link.addresses),
        );
        all
    }

    fn read_foreign_subnets_in_netns(
        &self,
        sandbox: Option<ServersQueriedInsideNetns>,
    ) -> Vec<IpNetwork> {
        let held = |it: InterfaceAddress| {
            let [ip, mask] = [it.address?, it.netmask?].map(|it| Some(it.as_sockaddr_in()?.ip()));
            let own = IpNetwork::with_netmask(ip?.into(), mask?.into()).ok()?;
            Some((own, it.interface_name))
        };
        let read = || Vec::from_iter(getifaddrs().into_iter().flatten().filter_map(held));
        let all = sandbox
            .and_then(|it| it.run_in_netns(read))
            .unwrap_or_default();
        let is_known = |ip: IpAddr| {
            let mut own = self.links.iter().flat_map(|link| &link.addresses);
            ip.is_loopback() || own.any(|own| own.ip() == ip)
        };
        let known = all.iter().filter(|(own, _)| is_known(own.ip()));
        let known = BTreeSet::from_iter(known.map(|(_, name)| name));
        let foreign = all.iter().filter(|(_, name)| !known.contains(name));
        foreign.map(|(subnet, _)| *subnet).collect()
    }

    /// Its foreign subnets, as they were at most a second ago.
    pub fn cached_foreign_subnets(&self) -> Vec<IpNetwork> {
        let Some(link) = self.links.first() else {
            return Vec::new();
        };
        let mut last = lock_ignoring_poison(&link.foreign.0);
        last.take_if(|(time, _)| time.elapsed() > FOREIGN_SUBNET_CACHE_TTL);
        let (_, subnets) =
            last.get_or_insert_with(|| (Instant::now(), self.read_foreign_docker_subnets()));
        subnets.clone()
    }

    /// Whether it was given servers (`--dns`), so that the host's are not for it.
    pub fn has_custom_dns_servers(&self) -> bool {
        self.custom_dns_upstreams().is_some()
    }

    /// Those servers, to be asked from its namespace without Docker's server in between.
    pub fn custom_dns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        let (sandbox, servers) = self.links.iter().find_map(|link| match &link.forward {
            Some(ForwardingTarget::To(sandbox)) => Some((sandbox, &link.servers)),
            _ => None,
        })?;
        (!servers.is_empty()).then(|| ServersQueriedInsideNetns {
            servers: servers.clone(),
            ..sandbox.clone()
        })
    }

    /// Its sandbox, if netpipe is to answer there in the place of Docker's server. With `is_needed`, which a
    /// list `out` causes, `netpipe.dns=false` does not count.
    pub fn docker_upstream_to_replace(&self, is_needed: bool) -> Option<ServersQueriedInsideNetns> {
        let wanted = self
            .links
            .iter()
            .filter(|link| link.replaces_docker || is_needed);
        wanted
            .filter_map(|link| link.netns_upstreams())
            .find(ServersQueriedInsideNetns::uses_docker_dns)
    }

    /// Its resolv.conf, if netpipe lists its server there. [`Self::docker_upstream_to_replace`] depends on that file,
    /// which is written after the record.
    pub fn managed_resolv_conf(&self) -> Option<&EngineDnsServerLocator> {
        self.links.iter().find_map(|link| match &link.forward {
            Some(ForwardingTarget::Listed(started)) => Some(started),
            _ => None,
        })
    }
}
