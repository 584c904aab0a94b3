//! The record of an attachment, and its conversion from and to the options of a request.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::discovery_listing::ContainerDiscoveryRecord;
use crate::inherited_settings::InheritedAndOwnSettings;
use crate::lease::DhcpConfigAndLeases;
use crate::lifecycle::LifecyclePhase;
use crate::link_ends::{OriginalNicState, VethPeerRecord, format_alias_with_owner_and_old_name};
use crate::nic_link::MacvlanOrIpvlanRecord;
use crate::record::{
    AttachmentId, EngineNetworkMembership, NetnsSide, RECORD_VERSION, RecordState,
    format_owner_mark,
};
use crate::service::BackendRecord;
use crate::stored_format;
use netpipe_base::{Error, Result};
use netpipe_spec::access::record_serde;
use netpipe_spec::{
    AttachLinkOptions, AttachRequest, BridgeOrPortFlag, ComposeIdentity, ComposeName, DnsAlias,
    IfName, InboundList, IpoibOptions, LinkKind, LinkMode, LiteralOrHashedMac, Mac, Mtu,
    NetworkName, OutboundList, OvsdbRemote, PortMapping, PortVlanMode, RouteSpec, StaticAddress,
    StoreId, Sysctl, Target, TenantName, TopologyName, TrafficShape, VlanId,
};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::route::RouteWithIfName;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRoutesAndSysctls {
    /// Default routes of other links in the target.
    #[serde(default, with = "stored_format")]
    pub routes: Vec<RouteWithIfName>,
    /// Settings of the whole namespace with their values before.
    #[serde(default, deserialize_with = "stored_format::deserialize_raw_sysctls")]
    pub sysctls: Vec<Sysctl>,
}

/// What a container's engine says about its DNS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDnsNamesAndServers {
    /// The names that the engine gives it automatically: its short id and its hostname.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<DnsAlias>,
    /// The alias that is its Compose service, on a network of Docker's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<DnsAlias>,
    /// The Compose project and service whose labels it has, also for a container of `docker compose run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compose: Option<(ComposeName, ComposeName)>,
    /// Its own servers (`--dns`).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<IpAddr>,
    /// Whether it has the label `netpipe.dns=false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// The priority of this link among its others (`gw_priority`), if that is not 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i64>,
    /// Its process, if it has Docker's server and nothing else leads the agent to its namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentRecord {
    pub version: u32,
    #[serde(flatten)]
    pub owner: AttachmentId,
    /// Whether the user chose the interface's name; earlier releases did not say.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub named: Option<bool>,
    pub state: RecordState,
    pub boot_id: String,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub container: Option<String>,
    /// The container's namespace, as given in the engine's call. netpipe does not query that engine.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sandbox: Option<Target>,
    /// The engine's network that owns this link. That engine asks for its removal.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine_network: Option<EngineNetworkMembership>,
    /// The socket of the container's engine. Only this engine can confirm that the container was removed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    /// Where the engine stores its containers' metadata. The container exists while it is listed there.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub described_in: Option<PathBuf>,
    /// The resolv.conf of a container that was attached while it ran, if the agent is listed there.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub resolv_conf: Option<PathBuf>,
    /// Set on Docker's networks once the container runs, and elsewhere if it has DNS servers of its own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub dns: Option<Box<ContainerDnsNamesAndServers>>,
    pub netns_cookie: u64,
    /// The cookie of the host's own namespace, where its links are; zero if not known.
    #[serde(default)]
    pub host_cookie: u64,
    /// The store's id in the link's mark; none in records that are older than these ids.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub store: Option<StoreId>,
    pub kind: LinkKind,
    pub link: IfName,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ovs_db: Option<OvsdbRemote>,
    /// The VLANs of its port, or of the NIC that it is on.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<PortVlanMode>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    #[serde(rename = "card")]
    pub nic: Option<MacvlanOrIpvlanRecord>,
    /// Whether the bridge is foreign and has VLAN filtering only for netpipe's attachments.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub filters: bool,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub bridge_flags: Vec<BridgeOrPortFlag>,
    /// False if it has declined its network's default.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub port_security: Option<bool>,
    #[serde(skip_serializing_if = "IpoibOptions::is_default", default)]
    pub ipoib: IpoibOptions,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub peer: Option<VethPeerRecord>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub home: Option<Box<OriginalNicState>>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub host_ifname: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub host_mac: Option<Mac>,
    pub mac: Mac,
    pub mtu: u32,
    /// The MTU that it was made with, if a tunnel on its bridge needs a smaller one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub asked_mtu: Option<u32>,
    /// Whether the user chose the MTU, which otherwise follows the bridge; earlier releases did not say.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_mtu: Option<bool>,
    /// The least MTU of the host's end, if a smaller one would cost the bridge its IPv6 addresses.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub least_port_mtu: Option<u32>,
    /// The network its addresses belong to, unless they are not registered.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub network: Option<NetworkName>,
    /// What it has taken from that network, if the network is registered.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub inherited: Option<Box<InheritedAndOwnSettings>>,
    /// The tenant of that network.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<TenantName>,
    /// The other end of a routed link, in the tenant's router.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub router_port: Option<IfName>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub publish: Vec<PortMapping>,
    /// On a network of Docker's, the ports of the label `netpipe.publish`. They stay when Docker revokes its own.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub labelled_ports: Vec<PortMapping>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub aliases: Vec<DnsAlias>,
    /// Its own list of who may connect to it, which replaces its network's.
    #[serde(
        rename = "in",
        with = "record_serde",
        skip_serializing_if = "Option::is_none",
        default
    )]
    pub inbound: Option<InboundList>,
    /// The same for where it may connect outside its tenant.
    #[serde(
        rename = "out",
        with = "record_serde",
        skip_serializing_if = "Option::is_none",
        default
    )]
    pub outbound: Option<OutboundList>,
    /// The container's Compose service, which is automatically a DNS name.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub service: Option<DnsAlias>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub compose: Option<Box<ComposeIdentity>>,
    /// The services that it is a backend of, and its health.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backend: Option<Box<BackendRecord>>,
    /// What discovery shows of its container, while its network has an asker.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub listing: Option<ContainerDiscoveryRecord>,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    /// The addresses that may be reservations, which it borrows and returns when it is detached.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub reserved: Vec<IpAddr>,
    /// The entries of `addresses` that are still being added. Crash recovery removes them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub adding: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "DhcpConfigAndLeases::is_empty", default)]
    pub leasing: DhcpConfigAndLeases,
    #[serde(default)]
    pub auto: bool,
    /// Whether another interface of the target may be in the same subnet.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub same_subnet: bool,
    /// The default routes it carries, by their gateway.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Whether it carries default routes to the link itself, where no gateway says so.
    #[serde(default)]
    pub default_route: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub metric: Option<u32>,
    #[serde(default)]
    pub routes: Vec<RouteSpec>,
    #[serde(default)]
    pub sysctls: Vec<Sysctl>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub shape: Option<TrafficShape>,
    #[serde(default)]
    pub firewall: bool,
    #[serde(default, with = "stored_format")]
    pub rules: Vec<BridgeAcceptRule>,
    #[serde(default)]
    pub announce: bool,
    /// Set while a repair recreates the link. Crash recovery keeps the record.
    #[serde(default)]
    pub restoring: bool,
    /// Set while the link is being removed. Crash recovery finishes the removal.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub detaching: bool,
    /// The previous attachment: it returns unless this one is completed, and holds its addresses
    /// until then. In an active record, it is the state before an unfinished change in place.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<Box<AttachmentRecord>>,
    #[serde(default)]
    pub saved: SavedRoutesAndSysctls,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    /// The request made at the container's start. The link is removed when a start no longer makes it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub at_start: Option<String>,
    /// For a link of `pipework`, the id of the container that the command was run for; empty for another target.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pipework_for: Option<String>,
    /// Whether the container's labels could not be read at its start, so that it may lack its access lists.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub labels_unknown: bool,
}

/// Without it the kernel gives no link of the namespace an IPv6 address that works.
pub const LO_DISABLE_IPV6_SYSCTL: &str = "net/ipv6/conf/lo/disable_ipv6";

impl AttachmentRecord {
    /// Whether the link keeps the kernel's default of following router advertisements, as pipework's links do. In a
    /// guarded network, a neighbour must not become its router that way.
    pub fn accepts_ra(&self) -> bool {
        self.pipework_for.is_some() && self.tenant.is_none() && !self.has_port_security()
    }

    /// The MTU of the host's end.
    pub fn port_mtu(&self) -> u32 {
        self.mtu.max(self.least_port_mtu.unwrap_or(0))
    }

    /// A pending record with everything that is stored as requested. The caller fills in what
    /// depends on the host and the target.
    pub fn new(
        request: &AttachRequest,
        owner: AttachmentId,
        kind: LinkKind,
        mac: Mac,
        mtu: u32,
    ) -> Self {
        Self {
            named: Some(request.ifname.is_some()),
            link: request.link.name.clone(),
            vlan: request.port_vlan(),
            bridge_flags: request.bridge_flags.clone(),
            port_security: request.wants_port_security(),
            ipoib: request.ipoib_options(),
            publish: request.publish.clone(),
            aliases: request.aliases.clone(),
            inbound: request
                .access_lists()
                .with_host_default_deny(&request.target)
                .inbound,
            outbound: request.outbound.clone(),
            backend: BackendRecord::from_service_names(&request.services).map(Box::new),
            reserved: request.requested_reserved_ips(),
            auto: request.wants_auto_address(),
            same_subnet: request.same_subnet,
            gateways: request.all_gateways(),
            default_route: request.default_route,
            metric: request.metric,
            routes: request.routes.clone(),
            sysctls: request.sysctls.clone(),
            shape: request.shape,
            firewall: !request.no_firewall,
            // netpipe can only send Ethernet frames.
            announce: !request.no_announce && kind != LinkKind::Ipoib,
            at_start: request.at_start.clone(),

            // Chosen or found for this request.
            owner,
            kind,
            mac,
            mtu,
            boot_id: String::new(),
            container: None,
            sandbox: None,
            engine_network: None,
            engine: None,
            described_in: None,
            resolv_conf: None,
            dns: None,
            netns_cookie: 0,
            host_cookie: 0,
            store: None,
            ovs_db: None,
            nic: None,
            filters: false,
            peer: None,
            home: None,
            host_ifname: None,
            host_mac: None,
            asked_mtu: None,
            own_mtu: Some(request.mtu.is_some()),
            least_port_mtu: None,
            network: None,
            inherited: None,
            tenant: None,
            router_port: None,
            labelled_ports: Vec::new(),
            service: None,
            compose: None,
            listing: None,
            addresses: Vec::new(),
            leasing: DhcpConfigAndLeases::default(),
            rules: Vec::new(),
            topology: None,
            pipework_for: None,
            labels_unknown: false,

            // The progress of the change.
            version: RECORD_VERSION,
            state: RecordState::Pending,
            adding: Vec::new(),
            restoring: false,
            detaching: false,
            replaces: None,
            saved: SavedRoutesAndSysctls::default(),
        }
    }

    /// The options that describe the attachment, with the values that netpipe chose for it.
    pub fn to_link_config(&self) -> AttachLinkOptions {
        let nic = self.nic.as_ref();
        let peer = self.peer.as_ref();
        let dhcp = &self.leasing.told;
        let far = peer.iter().flat_map(|peer| &peer.addresses);
        let far = far.map(|&ip| StaticAddress { ip, gateway: None });
        let home = self.home.iter();
        let mut moved = home.flat_map(|home| home.routes.iter().chain(&home.beside));
        let ipoib_mode = self.ipoib.mode.map(LinkMode::Ipoib);
        AttachLinkOptions {
            reserved: !self.reserved.is_empty(),
            ifname: Some(self.owner.ifname.clone()),
            host_ifname: self.host_ifname.clone(),
            vlan: self.access_vlan(),
            trunk: match &self.vlan {
                Some(PortVlanMode::Trunk(trunk)) => Some(trunk.clone()),
                _ => None,
            },
            svlan: nic.and_then(|nic| nic.svlan),
            mode: self.nic_mode().map(LinkMode::Nic).or(ipoib_mode),
            source_macs: nic.map(|nic| nic.sources.clone()).unwrap_or_default(),
            host_shim: nic.is_some_and(|nic| nic.host_shim),
            vlan_filtering: self.filters,
            port_security: self.has_port_security(),
            no_port_security: self.port_security == Some(false),
            peer_ifname: peer.map(|peer| peer.ifname.clone()),
            peer_addresses: far.collect(),
            peer_mac: peer.map(|peer| LiteralOrHashedMac(peer.mac)),
            take_default_route: moved.any(RawRoute::is_default),
            pkey: self.ipoib.pkey,
            dhcp_client_id: dhcp.client_id.clone(),
            dhcp_hostname: dhcp.hostname.clone(),
            dhcp_timeout: dhcp.timeout,
            mac: Some(LiteralOrHashedMac(self.mac)),
            mtu: Some(Mtu(self.mtu)),
            gateways: self.gateways.clone(),
            default_route: self.default_route,
            metric: self.metric,
            routes: self.routes.clone(),
            sysctls: self.sysctls.clone(),
            publish: self.publish.clone(),
            aliases: self.aliases.clone(),
            services: self.service_names(),
            inbound: self.inbound.clone(),
            outbound: self.outbound.clone(),
            network: self.network.clone(),
            no_register: self.network.is_none(),
            same_subnet: self.same_subnet,
            no_announce: !self.announce && self.kind != LinkKind::Ipoib,
            no_firewall: !self.firewall,
            // These only steer the command.
            subnets: Vec::new(),
            no_probe: false,
            replace: false,
        }
    }

    /// Whether it was made in the namespace that has this cookie under this boot. A kernel
    /// that gives no cookie cannot tell, and another boot gives the same ones again.
    pub fn is_in_netns(&self, boot_id: &str, cookie: u64) -> bool {
        cookie != 0 && self.netns_cookie == cookie && self.boot_id == boot_id
    }

    /// Whether it makes the host itself a member of a network.
    pub fn is_host_target(&self) -> bool {
        self.owner.target == Target::Host
    }

    /// Whether its link is left on the host, for an engine that moves it into the container.
    pub fn awaits_engine_move(&self) -> bool {
        self.engine_network.is_some() && self.sandbox.is_none()
    }

    pub fn host_end(&self) -> Result<(&IfName, Mac)> {
        match (&self.host_ifname, self.host_mac) {
            (Some(name), Some(mac)) => Ok((name, mac)),
            _ => Err(Error::failed(format!(
                "the record of `{}` names no end on the host",
                self.owner
            ))),
        }
    }

    pub fn has_port_security(&self) -> bool {
        self.port_security == Some(true)
    }

    /// The one VLAN that it is in without a tag, if it has one of its own.
    pub fn access_vlan(&self) -> Option<VlanId> {
        self.vlan.as_ref()?.access_vlan()
    }

    /// The end by which its link is found and deleted: the name, the MAC it was made with
    /// if that is its own, and the side it is on. That is the host's end of a pair, and else
    /// the link inside the target.
    pub fn primary_link(&self) -> (NetnsSide, &IfName, Option<Mac>) {
        match self.host_end() {
            Ok((name, mac)) => (NetnsSide::Host, name, Some(mac)),
            Err(_) => {
                let own = Some(self.mac).filter(|_| !self.shares_parent_mac());
                (NetnsSide::Target, &self.owner.ifname, own)
            }
        }
    }

    /// The mark of ownership, stored as the alias of the end that [`AttachmentRecord::primary_link`] names.
    pub fn owner_mark(&self) -> String {
        let mark = format_owner_mark(self.store, &self.owner.to_string());
        match self.kind {
            LinkKind::Phys => format_alias_with_owner_and_old_name(&mark, &self.link),
            _ => mark,
        }
    }

    /// The phase of its lifecycle, derived from the state and the progress fields.
    pub fn phase(&self) -> LifecyclePhase {
        match self.state {
            _ if self.detaching => LifecyclePhase::Leaving,
            RecordState::Active if self.replaces.is_some() => LifecyclePhase::Updating,
            RecordState::Active => LifecyclePhase::Active,
            RecordState::Pending if self.replaces.is_some() => LifecyclePhase::Replacing,
            RecordState::Pending if self.restoring => LifecyclePhase::Restoring,
            RecordState::Pending if self.is_adding_addresses() => LifecyclePhase::Extending,
            RecordState::Pending => LifecyclePhase::Pending,
        }
    }

    /// A copy in the state `Active`, with the progress fields cleared.
    #[must_use]
    pub fn to_active(&self) -> Self {
        let mut active = self.clone();
        active.state = RecordState::Active;
        active.adding.clear();
        active.leasing.adding.clear();
        active.restoring = false;
        active.detaching = false;
        active.replaces = None;
        active
    }

    /// The record before an unfinished change in place. The link may still have some of its settings.
    pub fn record_before_update(&self) -> Option<&Self> {
        self.replaces
            .as_deref()
            .filter(|_| self.state == RecordState::Active)
    }

    pub fn state_label(&self) -> &'static str {
        self.phase().label("detaching")
    }

    pub fn is_unfinished(&self) -> bool {
        self.phase() != LifecyclePhase::Active
    }

    pub fn has_address(&self, network: Option<&NetworkName>, ip: IpAddr) -> bool {
        self.network.as_ref() == network && self.all_addresses().any(|own| own.ip() == ip)
    }

    /// The value this attachment needs a setting of the whole namespace to have: what the
    /// user asked for, or what its own addresses need.
    pub fn required_sysctl_value(&self, key: &str) -> Option<&str> {
        let asked = self.sysctls.iter().find(|setting| setting.key == key);
        let has_ipv6 =
            self.addresses.iter().any(IpNetwork::is_ipv6) || self.leasing.requests_ipv6();
        let own = key == LO_DISABLE_IPV6_SYSCTL && has_ipv6;
        asked
            .map(|setting| setting.value.as_str())
            .or(own.then_some("0"))
    }
}
