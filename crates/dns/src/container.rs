//! What the DNS server knows about a container on this host that sends it a query: its attachments
//! (`links`), its upstream servers, and its *foreign* subnets, those of networks that are not
//! netpipe's.
//!
//! A container is identified by its netns cookie, so containers that share a namespace count as
//! one. Its attachments may belong to several engines and tenants.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};

use crate::multimap::{MapEditKind, MultiMap};
use crate::netns_upstreams::{EngineDnsServerLocator, ServersQueriedInsideNetns};
use crate::segment_id::SegmentId;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::{IfName, NetworkName, OutboundList, Target, TenantName};

/// The part of a local attachment's record that the DNS server needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsAttachment {
    pub(super) target: Target,
    pub(super) tenant: Option<TenantName>,
    pub(super) network: Option<NetworkName>,
    pub(super) project: Option<String>,
    /// The container engine's name for the network. `None` if no engine has connected the
    /// attachment.
    pub(super) engine_network_name: Option<String>,
    /// The host's link that the attachment is on, which need not be a bridge.
    pub(super) bridge: IfName,
    pub(super) segment: Option<SegmentId>,
    pub(super) addresses: Vec<IpNetwork>,
    gateways: Vec<IpAddr>,
    has_leases: bool,
    /// The container's ID, if Podman or a CNI runtime has connected it.
    pub(super) plugin_id: Option<String>,
    /// Whether the engine's network is internal, without access to the outside.
    pub(super) is_internal: bool,
    /// The endpoint's `gw_priority` in Docker.
    pub(super) priority: i64,
    /// Whether the attachment is an endpoint of a Docker network. Docker's DNS server then knows
    /// the network's other containers on this host.
    pub(super) is_docker_endpoint: bool,
    /// Whether the attachment belongs to a container, as opposed to a named namespace or the host.
    is_container: bool,
    /// The attachment's own outbound access list. `None` means that the network's default applies.
    pub(super) outbound: Option<OutboundList>,
    /// The container's foreign subnets. `cached_non_netpipe_docker_subnets` uses the cache of the first
    /// attachment.
    foreign_subnets: ForeignSubnetCache,
    /// Where to forward the container's queries for names that netpipe does not serve. `None` if
    /// the record names no DNS server of the container or its engine.
    forward: Option<ForwardingTarget>,
    servers: Vec<IpAddr>,
    pub(super) network_servers: Vec<IpAddr>,
    /// The attachment's namespace, if the record has a path to it.
    netns: Option<ServersQueriedInsideNetns>,
    /// Whether netpipe's DNS server replaces Docker's embedded server for this container.
    replaces_docker: bool,
}

/// How long the subnets of a container's non-netpipe networks are cached. Reading them with
/// [`ContainerDnsAttachments::read_non_netpipe_docker_subnets`] takes longer than answering a query.
const FOREIGN_SUBNET_CACHE_TTL: Duration = Duration::from_secs(1);

/// The cached subnets of a container's non-netpipe networks, and when they were read. Always
/// compares as equal, so that it does not affect the comparison of attachments.
#[derive(Debug, Clone, Default)]
struct ForeignSubnetCache(Arc<Mutex<Option<TimestampedSubnets>>>);

type TimestampedSubnets = (Instant, Vec<IpNetwork>);

impl PartialEq for ForeignSubnetCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ForeignSubnetCache {}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ForwardingTarget {
    /// DNS servers that are queried from inside the container's namespace.
    Servers(ServersQueriedInsideNetns),
    /// The engine's DNS server, which is looked up in the container's resolv.conf.
    ResolvConf(EngineDnsServerLocator),
}

impl DnsAttachment {
    pub(super) fn from_record(record: &AttachmentRecord) -> Self {
        let engine_network = record.engine_network.as_ref();
        let dns = record.dns.as_ref();
        let engine_and_name = engine_network.and_then(|network| network.engine_and_name());
        // Prefer the servers that the record names. Otherwise the engine's server has to be looked
        // up in the container's `resolv.conf`.
        let from_resolv_conf =
            || EngineDnsServerLocator::from_record(record).map(ForwardingTarget::ResolvConf);
        let forward = ServersQueriedInsideNetns::from_record(record)
            .map(ForwardingTarget::Servers)
            .or_else(from_resolv_conf);

        Self {
            target: record.owner.target.clone(),
            tenant: record.tenant.clone(),
            network: record.network.clone(),
            project: record.compose_project_and_service().map(|(project, _)| project.to_owned()),
            engine_network_name: engine_and_name.map(|(_, name)| name.to_owned()),
            bridge: record.link.clone(),
            segment: SegmentId::from_record(record),
            addresses: record.static_and_leased_addresses(),
            gateways: record.gateways.clone(),
            has_leases: !record.leasing.requested_kinds.is_empty(),
            plugin_id: match engine_network {
                Some(network) if !record.is_docker_endpoint() => Some(network.container.clone()),
                _ => None,
            },
            is_internal: engine_network.is_some_and(|network| network.internal),
            priority: dns.and_then(|dns| dns.priority).unwrap_or_default(),
            is_docker_endpoint: record.is_docker_endpoint(),
            is_container: record.container.is_some() || engine_network.is_some(),
            foreign_subnets: ForeignSubnetCache::default(),
            outbound: record.outbound.clone(),
            network_servers: record.network_dns_servers().to_vec(),
            netns: ServersQueriedInsideNetns::for_recorded_netns(record),
            servers: dns.map_or_default(|dns| dns.servers.clone()),
            replaces_docker: match &forward {
                // `refused` means that the container has opted out with `netpipe.dns=false`.
                Some(ForwardingTarget::Servers(_)) => dns.is_some_and(|dns| !dns.refused),
                Some(ForwardingTarget::ResolvConf(_)) => true,
                None => false,
            },
            forward,
        }
    }

    /// Creates the attachment for an endpoint that Docker has just moved into a sandbox, and whose
    /// record does not name the container yet.
    ///
    /// `dns` is `None` if the container's DNS settings are unknown.
    pub(super) fn from_starting_docker_endpoint(
        record: &AttachmentRecord,
        upstreams: ServersQueriedInsideNetns,
        dns: Option<&ContainerDnsSettings>,
    ) -> Self {
        let compose = dns.and_then(|dns| dns.compose.as_ref());
        Self {
            project: compose.map(|(project, _)| project.to_string()),
            forward: Some(ForwardingTarget::Servers(upstreams)),
            servers: dns.map_or_default(|dns| dns.servers.clone()),
            replaces_docker: dns.is_some_and(|dns| !dns.refused),
            ..Self::from_record(record)
        }
    }

    /// Returns whether the attachment seems to be in a LAN that something else serves: it has no
    /// tenant, and either uses DHCP or has only gateways that are not this host.
    pub(super) fn has_external_router_or_dhcp(
        &self,
        host_addresses: &[(IfName, IpNetwork)],
    ) -> bool {
        let is_host_address =
            |gateway: &IpAddr| host_addresses.iter().any(|(_, address)| address.ip() == *gateway);
        let has_other_router =
            !self.gateways.is_empty() && !self.gateways.iter().any(is_host_address);
        self.tenant.is_none() && (self.has_leases || has_other_router)
    }

    /// Returns whether `name` is the hostname of a container that netpipe has connected itself.
    pub(super) fn has_hostname(&self, name: &str) -> bool {
        matches!(&self.forward, Some(ForwardingTarget::ResolvConf(locator)) if locator.is_container_hostname(name))
    }

    /// Returns this attachment's upstream servers. If the record names none, looks the engine's
    /// server up in `resolv.conf`.
    fn netns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        match self.forward.as_ref()? {
            ForwardingTarget::Servers(upstreams) => Some(upstreams.clone()),
            ForwardingTarget::ResolvConf(locator) => locator.find_engine_dns_upstream(),
        }
    }
}

fn list_ipv4_addresses_with_ifname() -> Vec<(IpNetwork, String)> {
    let to_address_and_ifname = |interface: InterfaceAddress| {
        let ip = interface.address?.as_sockaddr_in()?.ip();
        let mask = interface.netmask?.as_sockaddr_in()?.ip();
        let address = IpNetwork::with_netmask(ip.into(), mask.into()).ok()?;
        Some((address, interface.interface_name))
    };
    getifaddrs().into_iter().flatten().filter_map(to_address_and_ifname).collect()
}

/// The attachments recorded in this boot, by the cookie of their network namespace.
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
        self.attachments_by_netns_cookie().keys().copied()
    }

    pub fn has_any_container(&self) -> bool {
        self.attachments_by_netns_cookie().values().flatten().any(|link| link.is_container)
    }

    fn attachments_by_netns_cookie(&self) -> &BTreeMap<u64, Vec<Arc<DnsAttachment>>> {
        let Self(multimap) = self;
        &multimap.0
    }

    /// Returns the attachments in the namespace with this cookie. An unknown cookie yields a
    /// container without attachments.
    pub fn get_container(&self, cookie: u64) -> ContainerDnsAttachments {
        let links = self.attachments_by_netns_cookie().get(&cookie).cloned().unwrap_or_default();
        ContainerDnsAttachments { links, hides_engine: false }
    }
}

/// A container's attachments. The attachments that have a record come first, because they have the
/// most reliable DNS settings.
#[derive(Debug, Default)]
pub struct ContainerDnsAttachments {
    pub(super) links: Vec<Arc<DnsAttachment>>,
    /// Whether the engine's DNS server must not be used, because it knows names of another tenant
    /// that the client must not see.
    hides_engine: bool,
}

impl ContainerDnsAttachments {
    /// Adds the attachments in `joined`, which are endpoints that Docker has just connected. Skips
    /// those that have a record by now.
    pub(super) fn add_unrecorded_docker_endpoints(&mut self, joined: Self) {
        for link in joined.links {
            let is_same = |other: &Arc<DnsAttachment>| {
                other.bridge == link.bridge
                    && other.addresses == link.addresses
                    && other.tenant == link.tenant
            };
            if !self.links.iter().any(is_same) {
                self.links.push(link);
            }
        }
    }

    /// Keeps only the container's attachments in `tenant`, or those without a tenant if it is
    /// `None`.
    #[must_use]
    pub fn restricted_to_tenant(mut self, tenant: Option<&TenantName>) -> Self {
        let mut other_links = self.links.iter().filter(|link| link.tenant.as_ref() != tenant);
        // If an engine has connected the container to another tenant too, the engine's DNS server
        // knows names of that tenant, and would reveal them.
        self.hides_engine =
            other_links.any(|link| link.tenant.is_some() && link.engine_network_name.is_some());
        self.links.retain(|link| link.tenant.as_ref() == tenant);
        self
    }

    /// Returns whether the container has `address` in `tenant`, or outside any tenant if that is
    /// `None`.
    pub fn has_address(&self, tenant: Option<&TenantName>, address: IpAddr) -> bool {
        self.links
            .iter()
            .filter(|link| link.tenant.as_ref() == tenant)
            .flat_map(|link| &link.addresses)
            .any(|link_address| link_address.ip() == address)
    }

    /// Returns the container's own DNS servers, or its engine's, with the namespace from which to
    /// query them. `custom_dns_upstreams` returns just the former.
    ///
    /// Returns `None` if there are none, or if they are the engine's and would reveal another
    /// tenant's names.
    pub fn netns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        let upstreams = self.links.iter().find_map(|link| link.netns_upstreams())?;
        // The container's own `--dns` servers reveal nothing, unless Docker's server relays to
        // them.
        let bypasses_engine = self.has_custom_dns_servers() && !upstreams.uses_docker_dns();
        if self.hides_engine && !bypasses_engine {
            return None;
        }
        Some(upstreams)
    }

    /// Returns the subnets of the container's other Docker networks, which netpipe does not manage.
    /// Docker's DNS server may know the names of containers in those subnets.
    ///
    /// Docker tells a driver nothing about other networks, so this looks for interfaces whose IPv4
    /// addresses netpipe does not know.
    pub(super) fn read_non_netpipe_docker_subnets(&self) -> Vec<IpNetwork> {
        self.read_non_netpipe_subnets_in_netns(
            self.netns_upstreams().filter(ServersQueriedInsideNetns::uses_docker_dns),
        )
    }

    /// Returns the IPv4 subnets of the container's non-netpipe networks, whichever engine runs the
    /// container. With `include_netpipe`, adds the subnets of its netpipe networks.
    pub(super) fn read_connected_subnets(&self, include_netpipe: bool) -> Vec<IpNetwork> {
        let mut subnets = self.read_non_netpipe_subnets_in_netns(self.netns_upstreams());
        if include_netpipe {
            subnets.extend(self.links.iter().flat_map(|link| &link.addresses));
        }
        subnets
    }

    /// Returns the IPv4 subnets of the interfaces that have no address known to netpipe.
    /// `upstreams` only serves to enter the container's namespace; without it, the result is empty.
    fn read_non_netpipe_subnets_in_netns(
        &self,
        upstreams: Option<ServersQueriedInsideNetns>,
    ) -> Vec<IpNetwork> {
        let addresses = upstreams
            .and_then(|upstreams| upstreams.run_in_netns(list_ipv4_addresses_with_ifname))
            .unwrap_or_default();

        // An interface counts as known if one of its addresses is a loopback address or belongs to
        // an attachment. All addresses of such an interface are left out, not just that one.
        let is_known_ip = |ip: IpAddr| {
            ip.is_loopback()
                || self
                    .links
                    .iter()
                    .flat_map(|link| &link.addresses)
                    .any(|address| address.ip() == ip)
        };
        let known_interfaces: BTreeSet<_> = addresses
            .iter()
            .filter(|(address, _)| is_known_ip(address.ip()))
            .map(|(_, name)| name)
            .collect();
        addresses
            .iter()
            .filter(|(_, name)| !known_interfaces.contains(name))
            .map(|(subnet, _)| *subnet)
            .collect()
    }

    /// Returns the container's foreign Docker subnets, from a cache that is at most a second old.
    pub fn cached_non_netpipe_docker_subnets(&self) -> Vec<IpNetwork> {
        let Some(link) = self.links.first() else {
            return Vec::new();
        };

        let mut cache = lock_ignoring_poison(&link.foreign_subnets.0);
        cache.take_if(|(time, _)| time.elapsed() > FOREIGN_SUBNET_CACHE_TTL);
        let (_, subnets) =
            cache.get_or_insert_with(|| (Instant::now(), self.read_non_netpipe_docker_subnets()));
        subnets.clone()
    }

    /// Returns the container's namespace, whichever servers come with it.
    pub(super) fn find_netns(&self) -> Option<ServersQueriedInsideNetns> {
        self.links.iter().find_map(|link| match &link.forward {
            Some(ForwardingTarget::Servers(upstreams)) => Some(upstreams.clone()),
            Some(ForwardingTarget::ResolvConf(locator)) => locator.find_netns(),
            None => link.netns.clone(),
        })
    }

    /// Returns whether the container was given DNS servers with `--dns`, so that the host's servers
    /// must not be used for it.
    pub fn has_custom_dns_servers(&self) -> bool {
        self.custom_dns_upstreams().is_some()
    }

    /// Returns the container's `--dns` servers, to be queried from its namespace without going
    /// through Docker's DNS server.
    pub fn custom_dns_upstreams(&self) -> Option<ServersQueriedInsideNetns> {
        let (upstreams, servers) = self.links.iter().find_map(|link| match &link.forward {
            Some(ForwardingTarget::Servers(upstreams)) => Some((upstreams, &link.servers)),
            _ => None,
        })?;
        (!servers.is_empty())
            .then(|| ServersQueriedInsideNetns { servers: servers.clone(), ..upstreams.clone() })
    }

    /// Returns Docker's embedded DNS server as the container's upstream, if netpipe should replace
    /// that server in the container's namespace.
    ///
    /// `is_needed` overrides the setting `netpipe.dns=false`. It is true if the container's tenant
    /// has an exit, or if its outbound access list depends on netpipe's DNS server.
    pub fn docker_upstream_to_replace(&self, is_needed: bool) -> Option<ServersQueriedInsideNetns> {
        self.links
            .iter()
            .filter(|link| link.replaces_docker || is_needed)
            .filter_map(|link| link.netns_upstreams())
            .find(ServersQueriedInsideNetns::uses_docker_dns)
    }

    /// Returns the locator of the container's `resolv.conf`, if netpipe lists its own DNS server in
    /// that file.
    ///
    /// The file is written after the attachment's record. Until it is, the result of
    /// `docker_upstream_to_replace` is not final.
    pub fn find_netpipe_edited_resolv_conf(&self) -> Option<&EngineDnsServerLocator> {
        self.links.iter().find_map(|link| match &link.forward {
            Some(ForwardingTarget::ResolvConf(locator)) => Some(locator),
            _ => None,
        })
    }
}
