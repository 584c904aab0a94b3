//! The record of an attachment: what the user asked for, and what netpipe chose, such as the MAC.
//! `detach` and repairs work from it.
//!
//! It is first written as `pending`, before the kernel is touched, so that whoever finds it after a
//! crash can finish or undo the work. Names do not prove that the kernel still has the same
//! objects, so the record also has the boot's ID and the namespace's cookie, which reveal a
//! restarted container.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::discovery_listing::ContainerDiscoveryRecord;
use crate::inherited_settings::SettingsInheritanceRecord;
use crate::iproute_edits::IprouteEdits;
use crate::lease::AttachmentDhcpRecord;
use crate::lifecycle::LifecyclePhase;
use crate::link_ends::{OriginalNicState, VethPeerRecord, format_alias_with_owner_and_old_name};
use crate::nic_link::NicSubinterfaceRecord;
use crate::record::{
    AttachmentId, EngineNetworkMembership, EngineNetworkName, NetnsSide, RECORD_VERSION,
    RecordState, format_owner_mark,
};
use crate::service::BackendRecord;
use crate::stored_format;
use netpipe_base::{Error, Result};
use netpipe_spec::access::record_serde;
use netpipe_spec::guard::GuardSetters;
use netpipe_spec::stateful::StatefulContainer;
use netpipe_spec::{
    AttachLinkOptions, AttachRequest, BridgeOrPortFlag, ComposeIdentity, ComposeName, DnsAlias,
    EngineProgram, IfName, InboundList, IpoibOptions, LinkKind, LinkMode, Mac, MacArg, Mtu,
    NetworkName, OutboundList, OvsdbRemote, PortMapping, PortVlanMode, RouteSpec, StaticAddress,
    StoreId, Sysctl, Target, TenantName, TopologyName, TrafficShape, VlanId,
};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::route::InterfaceRoute;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentRecord {
    // --- Identity and state ---
    pub version: u32,
    #[serde(flatten)]
    pub owner: AttachmentId,
    /// Whether the user chose the interface's name. `None` if unknown, as in an adopted record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub named: Option<bool>,
    /// `Pending` or `Active`. Together with the progress fields below, this gives the `phase`.
    pub state: RecordState,
    /// The kernel's ID of the boot in which the link was last created.
    pub boot_id: String,

    // --- The container and its engine ---
    /// The engine's ID of the container, if netpipe looked the target up in an engine.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub container: Option<String>,
    /// The container's network namespace, as passed in the engine's call. netpipe does not query
    /// that engine.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sandbox: Option<Target>,
    /// The container engine's network that owns this link. If set, that engine decides when the
    /// link is removed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine_network: Option<EngineNetworkMembership>,
    /// The socket of the container's engine. Only this engine can confirm that the container was
    /// removed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    /// The path at which the engine stores its containers' metadata. netpipe treats the container
    /// as existing while that metadata lists the container.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub described_in: Option<PathBuf>,
    /// The resolv.conf of a container that was attached while running, if netpipe listed its DNS
    /// agent in that file.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub resolv_conf: Option<PathBuf>,
    /// The container's DNS settings. Set on Docker networks when the container starts, and
    /// elsewhere if netpipe must forward to DNS servers other than the host's.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub dns: Option<Box<ContainerDnsSettings>>,

    // --- The namespaces and the store that the link belongs to ---
    /// The cookie of the target's network namespace. Zero if unknown.
    pub netns_cookie: u64,
    /// The cookie of the host's network namespace, which holds the host side of the link. Zero if
    /// unknown.
    #[serde(default)]
    pub host_cookie: u64,
    /// The ID of the store, as written in the alias that marks the link as netpipe's. `None` in
    /// records written before stores had IDs.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub store: Option<StoreId>,

    // --- The link: its kind, what it is plugged into, and its ends ---
    pub kind: LinkKind,
    /// The name of the host link that the user attached to, such as a bridge or a NIC. See also
    /// `parent_link`.
    pub link: IfName,
    /// For a port of an Open vSwitch bridge, the address of the switch's database.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ovs_db: Option<OvsdbRemote>,
    /// The VLANs of the attachment's bridge port, or the VLAN on its parent NIC.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<PortVlanMode>,
    /// For a macvlan or ipvlan, its parent link and mode.
    #[serde(rename = "card", skip_serializing_if = "Option::is_none", default)]
    pub nic: Option<NicSubinterfaceRecord>,
    /// Whether netpipe enabled VLAN filtering on a bridge that it did not create, only for the sake
    /// of its attachments.
    #[serde(rename = "filters", skip_serializing_if = "std::ops::Not::not", default)]
    pub enabled_vlan_filtering: bool,
    /// The flags that were requested for the bridge or for this attachment's port, such as hairpin
    /// mode.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub bridge_flags: Vec<BridgeOrPortFlag>,
    /// Whether port security is on. `Some(false)` if the attachment opted out of its network's
    /// default.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub port_security: Option<bool>,
    /// The settings of an IP over InfiniBand link.
    #[serde(skip_serializing_if = "IpoibOptions::is_default", default)]
    pub ipoib: IpoibOptions,
    /// For a veth pair between two targets, the other end.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub peer: Option<VethPeerRecord>,
    /// For a physical NIC, the NIC's state on the host before it moved into the target.
    #[serde(rename = "home", skip_serializing_if = "Option::is_none", default)]
    pub original_nic_state: Option<Box<OriginalNicState>>,
    /// The name of the host's end of the veth pair, for a link on a bridge.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub host_ifname: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub host_mac: Option<Mac>,
    /// The MAC of the interface in the target.
    pub mac: Mac,
    pub mtu: u32,
    /// The link's original MTU, if `mtu` has since been lowered to fit a tunnel or a card.
    /// Otherwise `None`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub asked_mtu: Option<u32>,
    /// Whether the user chose the MTU, which otherwise follows the bridge's MTU. `None` if unknown,
    /// as in an adopted record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_mtu: Option<bool>,
    /// The MTU of the host's veth end, if `mtu` would lower the bridge.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub least_port_mtu: Option<u32>,

    // --- The network, published ports, names, access lists and services ---
    /// The network in which the attachment's addresses are registered. `None` with `--no-register`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub network: Option<NetworkName>,
    /// The settings that the attachment inherited from its network, if that network has a record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub inherited: Option<Box<SettingsInheritanceRecord>>,
    /// The tenant that owns the attachment's network, if any.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<TenantName>,
    /// For a routed link, the name of the veth peer in the tenant's router.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub router_port: Option<IfName>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub publish: Vec<PortMapping>,
    /// On a Docker network, the ports from the label `netpipe.publish`. These ports stay published
    /// when Docker revokes the ports that it published.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub labelled_ports: Vec<PortMapping>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub aliases: Vec<DnsAlias>,
    /// The attachment's inbound access list, which replaces the network's default list, or only
    /// narrows it if it may come from the image.
    #[serde(
        rename = "in",
        with = "record_serde",
        skip_serializing_if = "Option::is_none",
        default
    )]
    pub inbound: Option<InboundList>,
    /// The attachment's outbound access list, which replaces the network's default list, or only
    /// narrows it if it may come from the image.
    #[serde(
        rename = "out",
        with = "record_serde",
        skip_serializing_if = "Option::is_none",
        default
    )]
    pub outbound: Option<OutboundList>,
    /// The container's Compose service, which is automatically a DNS name. For load-balanced
    /// services, see `backend`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub service: Option<DnsAlias>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub compose: Option<Box<ComposeIdentity>>,
    /// The container, if it has volumes and is no replica.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub stateful: Option<Box<StatefulContainer>>,
    /// The container's DNS names that do not lead to it, because another host had them first.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", default)]
    pub withheld_names: BTreeSet<String>,
    /// The services for which the attachment is a backend, and the backend's health.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backend: Option<Box<BackendRecord>>,
    /// What the discovery API shows about the container. Set while the network has a container that
    /// uses discovery, and for a grace period after the last one has left.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub listing: Option<ContainerDiscoveryRecord>,

    // --- Addresses ---
    /// The static and automatically allocated addresses. Leased addresses are in `leasing`.
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    /// The addresses requested with `--reserved`. If such an address already has a reservation, the
    /// attachment uses that reservation, which remains after the attachment is detached.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub reserved: Vec<IpAddr>,
    /// The entries of `addresses` that are still being added. Crash recovery removes them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub adding: Vec<IpNetwork>,
    /// The DHCP and SLAAC settings, and the addresses obtained by them.
    #[serde(skip_serializing_if = "AttachmentDhcpRecord::is_empty", default)]
    pub leasing: AttachmentDhcpRecord,
    /// Whether the address `auto` was requested, so that netpipe allocated addresses.
    #[serde(default)]
    pub auto: bool,
    /// Whether another interface of the target may be in the same subnet.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub same_subnet: bool,

    // --- Routes, sysctls, shaping and firewall ---
    /// The gateways of the attachment's default routes.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Whether `--default-route` was requested, which routes directly to the link for any family
    /// without a gateway.
    #[serde(default)]
    pub default_route: bool,
    /// The metric of the default routes. `None` means netpipe's default.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub metric: Option<u32>,
    #[serde(default)]
    pub routes: Vec<RouteSpec>,
    #[serde(default)]
    pub sysctls: Vec<Sysctl>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub shape: Option<TrafficShape>,
    /// The exceptions to the routes and the shaping, which no repair reverts.
    #[serde(skip_serializing_if = "IprouteEdits::is_empty", default)]
    pub iproute_edits: IprouteEdits,
    /// Whether netpipe may add firewall rules that accept the bridge's traffic (no
    /// `--no-firewall`).
    #[serde(default)]
    pub firewall: bool,
    /// The firewall rules that accept the bridge's traffic for this attachment.
    #[serde(default, with = "stored_format")]
    pub rules: Vec<BridgeAcceptRule>,
    /// Whether the addresses are announced to neighbours, as by gratuitous ARP.
    #[serde(default)]
    pub announce: bool,

    // --- Changes in progress, and the state to restore ---
    /// Set while a repair recreates the link. Crash recovery keeps the record.
    #[serde(default)]
    pub restoring: bool,
    /// Set while the link is being removed. Crash recovery finishes the removal.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub detaching: bool,
    /// The earlier record that this record replaces. In a pending record, this is the previous
    /// attachment, which keeps its addresses and is restored if the replacement does not complete.
    /// In an active record, this is the state before an unfinished in-place update.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<Box<AttachmentRecord>>,
    /// The routes and sysctls that the attachment has replaced in the target.
    #[serde(default)]
    pub saved: SavedNetnsSettings,

    // --- What requested the attachment ---
    /// The topology file or Compose hooks that requested the attachment. `None` for other origins.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    /// Who has set the access lists, the port security and the shaping.
    #[serde(skip_serializing_if = "GuardSetters::is_empty", default)]
    pub guard_setters: GuardSetters,
    /// The attach arguments with which the container requested this link at its start. The link is
    /// removed when a later start no longer requests it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub at_start: Option<String>,
    /// For a link created by `pipework`, the ID of the container that the command was run for, or
    /// an empty string if the target is not a container.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pipework_for: Option<String>,
    /// Whether the container's labels could not be read at its start, in which case its access
    /// lists may be missing.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub labels_unknown: bool,
}

/// The target's state that an attachment has replaced, saved so that `detach` can restore it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNetnsSettings {
    /// The default routes of the target's other links that the attachment replaced.
    #[serde(default, with = "stored_format")]
    pub routes: Vec<InterfaceRoute>,
    /// The namespace-wide sysctls that the attachment changed, with their previous values.
    #[serde(default, deserialize_with = "stored_format::deserialize_raw_sysctls")]
    pub sysctls: Vec<Sysctl>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDnsSettings {
    /// The container's automatic DNS names: its short ID and its hostname. Before Docker has
    /// reported the container's start, the short ID is followed by the container's name, hostname
    /// and aliases. A text that is not a valid DNS name is left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<DnsAlias>,
    /// On a Docker network, the network alias that is the container's Compose service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<DnsAlias>,
    /// The Compose project and service from the container's labels. Also set for a container of
    /// `docker compose run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compose: Option<(ComposeName, ComposeName)>,
    /// The DNS servers that the user set for the container with `--dns`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<IpAddr>,
    /// Whether the container opted out of netpipe's DNS with the label `netpipe.dns=false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// The priority of this link among the container's links (`gw_priority`). `None` means 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i64>,
    /// The container's process ID. netpipe's DNS server finds the container's namespace by it. Set
    /// outside netpipe's engine networks, if netpipe takes the place of Docker's DNS server or of
    /// the container's `--dns` servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process: Option<u32>,
}

/// The sysctl that disables IPv6 on the loopback interface. Unless it is 0, no link in the
/// namespace gets a working IPv6 address.
pub const LO_DISABLE_IPV6_SYSCTL: &str = "net/ipv6/conf/lo/disable_ipv6";

impl AttachmentRecord {
    /// Returns the program that manages the container, for hints.
    pub fn engine_program(&self) -> EngineProgram {
        let socket = self.engine.as_deref().or_else(|| self.peer.as_ref()?.engine.as_deref());
        match self.engine_network.as_ref().map(|network| &network.name) {
            Some(EngineNetworkName::Podman(_)) => EngineProgram::Podman,
            _ => EngineProgram::from_socket_path(socket.unwrap_or_default()),
        }
    }

    /// Returns whether the link accepts IPv6 router advertisements, as the kernel does by default.
    ///
    /// That applies to links made with the `pipework` command, like those of the original script. A
    /// link in a tenant or with port security is an exception, so that a neighbour cannot become
    /// its router.
    pub fn accepts_ra(&self) -> bool {
        self.pipework_for.is_some() && self.tenant.is_none() && !self.has_port_security()
    }

    pub fn port_mtu(&self) -> u32 {
        self.mtu.max(self.least_port_mtu.unwrap_or(0))
    }

    /// Creates a pending record with the settings that are stored exactly as requested. The caller
    /// fills in the fields that depend on the host and the target.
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
            own_mtu: Some(request.mtu.is_some()),
            vlan: request.port_vlan(),
            bridge_flags: request.bridge_flags.clone(),
            port_security: request.wants_port_security(),
            ipoib: request.ipoib_options(),
            publish: request.publish.clone(),
            aliases: request.aliases.clone(),
            // If the target is the host itself and has no inbound list, all inbound traffic is
            // denied.
            inbound: request
                .access_lists()
                .with_inbound_default_deny_if_host(&request.target)
                .inbound,
            outbound: request.outbound.clone(),
            backend: BackendRecord::new_backend_of_services(&request.services).map(Box::new),
            reserved: request.ips_allowed_even_if_reserved(),
            auto: request.wants_auto_address(),
            same_subnet: request.same_subnet,
            gateways: request.all_gateways(),
            default_route: request.default_route,
            metric: request.metric,
            routes: request.routes.clone(),
            sysctls: request.sysctls.clone(),
            shape: request.shape,
            firewall: !request.no_firewall,
            // Announcements are Ethernet frames, which an IPoIB link cannot carry.
            announce: !request.no_announce && kind != LinkKind::Ipoib,
            at_start: request.at_start.clone(),
            guard_setters: request.guard_setters.clone().unwrap_or_default(),
            stateful: request.stateful.clone(),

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
            enabled_vlan_filtering: false,
            peer: None,
            original_nic_state: None,
            host_ifname: None,
            host_mac: None,
            asked_mtu: None,
            least_port_mtu: None,
            network: None,
            inherited: None,
            tenant: None,
            router_port: None,
            labelled_ports: Vec::new(),
            service: None,
            compose: None,
            withheld_names: BTreeSet::new(),
            listing: None,
            addresses: Vec::new(),
            leasing: AttachmentDhcpRecord::default(),
            iproute_edits: IprouteEdits::default(),
            rules: Vec::new(),
            topology: None,
            pipework_for: None,
            labels_unknown: false,

            version: RECORD_VERSION,
            state: RecordState::Pending,
            adding: Vec::new(),
            restoring: false,
            detaching: false,
            replaces: None,
            saved: SavedNetnsSettings::default(),
        }
    }

    /// Returns the `attach` options that describe this attachment, including the values that
    /// netpipe chose.
    pub fn to_link_config(&self) -> AttachLinkOptions {
        let nic = self.nic.as_ref();
        let peer = self.peer.as_ref();
        let dhcp = &self.leasing.options;
        let peer_addresses = peer
            .iter()
            .flat_map(|peer| &peer.addresses)
            .map(|&ip| StaticAddress { ip, gateway: None });
        let mut original_routes = self
            .original_nic_state
            .iter()
            .flat_map(|state| state.routes.iter().chain(&state.tied_routes));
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
            source_macs: nic.map_or_default(|nic| nic.sources.clone()),
            host_shim: nic.is_some_and(|nic| nic.host_shim),
            vlan_filtering: self.enabled_vlan_filtering,
            port_security: self.has_port_security(),
            no_port_security: self.port_security == Some(false),
            peer_ifname: peer.map(|peer| peer.ifname.clone()),
            peer_addresses: peer_addresses.collect(),
            peer_mac: peer.map(|peer| MacArg(peer.mac)),
            // The record does not store `--take-default-route`. The user must have passed it if the
            // NIC had a default route on the host before it moved.
            take_default_route: original_routes.any(RawRoute::is_default),
            pkey: self.ipoib.pkey,
            dhcp_client_id: dhcp.client_id.clone(),
            dhcp_hostname: dhcp.hostname.clone(),
            dhcp_timeout: dhcp.timeout,
            mac: Some(MacArg(self.mac)),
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
            // An IPoIB link never announces its addresses, so there `announce` does not show
            // whether the user passed `--no-announce`.
            no_announce: !self.announce && self.kind != LinkKind::Ipoib,
            no_firewall: !self.firewall,
            // These options only affect how the command runs, and are not stored.
            subnets: Vec::new(),
            no_in: false,
            no_out: false,
            no_probe: false,
            replace: false,
        }
    }

    /// Returns whether the attachment was created in the namespace with this `cookie` during this
    /// boot. Always false if the kernel provides no cookie. The boot ID is needed because cookies
    /// repeat after a reboot.
    pub fn is_in_netns(&self, boot_id: &str, cookie: u64) -> bool {
        cookie != 0 && self.netns_cookie == cookie && self.boot_id == boot_id
    }

    pub fn is_host_target(&self) -> bool {
        self.owner.target == Target::Host
    }

    /// Returns whether the link is still on the host, waiting for the engine to move it into the
    /// container.
    pub fn awaits_engine_move(&self) -> bool {
        self.engine_network.is_some() && self.sandbox.is_none()
    }

    /// Returns the name and MAC of the host's veth end. Fails for a link that has no such end.
    pub fn host_end(&self) -> Result<(&IfName, Mac)> {
        match (&self.host_ifname, self.host_mac) {
            (Some(name), Some(mac)) => Ok((name, mac)),
            _ => Err(Error::failed(format!(
                "the record of `{}` has no host-side interface",
                self.owner
            ))),
        }
    }

    pub fn has_port_security(&self) -> bool {
        self.port_security == Some(true)
    }

    /// Returns the attachment's untagged access VLAN. `None` for a trunk, or without a VLAN.
    pub fn access_vlan(&self) -> Option<VlanId> {
        self.vlan.as_ref()?.access_vlan()
    }

    /// Returns the side, name and MAC of the interface by which the attachment is found and
    /// deleted.
    ///
    /// That is the host's end of a veth pair, or else the interface in the target. The MAC is
    /// `None` if the interface shares its parent's MAC, as an ipvlan does.
    pub fn primary_link(&self) -> (NetnsSide, &IfName, Option<Mac>) {
        match self.host_end() {
            Ok((name, mac)) => (NetnsSide::Host, name, Some(mac)),
            Err(_) => {
                let mac = (!self.shares_parent_mac()).then_some(self.mac);
                (NetnsSide::Target, &self.owner.ifname, mac)
            }
        }
    }

    /// Returns the text that marks the interface as belonging to this attachment. The text is
    /// stored as the alias of the interface that [`AttachmentRecord::primary_link`] names.
    pub fn owner_mark(&self) -> String {
        let mark = format_owner_mark(self.store, &self.owner.to_string());
        match self.kind {
            // A moved NIC's mark includes its name on the host, so that the NIC can get that name
            // back.
            LinkKind::Phys => format_alias_with_owner_and_old_name(&mark, &self.link),
            _ => mark,
        }
    }

    /// Returns the attachment's lifecycle phase, derived from its state and its progress fields.
    pub fn phase(&self) -> LifecyclePhase {
        if self.detaching {
            return LifecyclePhase::Leaving;
        }
        match self.state {
            RecordState::Active if self.replaces.is_some() => LifecyclePhase::Updating,
            RecordState::Active => LifecyclePhase::Active,
            RecordState::Pending if self.replaces.is_some() => LifecyclePhase::Replacing,
            RecordState::Pending if self.restoring => LifecyclePhase::Restoring,
            RecordState::Pending if self.is_adding_addresses() => LifecyclePhase::Extending,
            RecordState::Pending => LifecyclePhase::Pending,
        }
    }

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

    /// Returns the record as it was before an unfinished in-place update, or `None` if no update is
    /// in progress. The link may still have some of the old record's settings.
    pub fn record_before_update(&self) -> Option<&Self> {
        if self.state == RecordState::Active { self.replaces.as_deref() } else { None }
    }

    /// Returns the phase as shown to users: `active`, `pending` or `detaching`.
    pub fn state_label(&self) -> &'static str {
        let word_for_leaving = "detaching";
        self.phase().label(word_for_leaving)
    }

    /// Returns whether a change to the attachment is in progress, or was interrupted.
    pub fn is_unfinished(&self) -> bool {
        self.phase() != LifecyclePhase::Active
    }

    /// Returns whether the attachment is registered in `network` and has `ip` at either end.
    pub fn has_address(&self, network: Option<&NetworkName>, ip: IpAddr) -> bool {
        self.network.as_ref() == network
            && self.addresses_of_both_link_ends().any(|address| address.ip() == ip)
    }

    /// Returns the value that this attachment needs for the namespace-wide sysctl `key`, or `None`
    /// if any value will do.
    ///
    /// A value is needed if the user set it with `--sysctl`. An attachment with IPv6 also needs
    /// IPv6 to be enabled on the loopback interface.
    pub fn required_sysctl_value(&self, key: &str) -> Option<&str> {
        let requested = self.sysctls.iter().find(|sysctl| sysctl.key == key);
        let has_ipv6 =
            self.addresses.iter().any(IpNetwork::is_ipv6) || self.leasing.requests_ipv6();
        let needs_ipv6_on_loopback = key == LO_DISABLE_IPV6_SYSCTL && has_ipv6;

        requested.map(|sysctl| sysctl.value.as_str()).or(needs_ipv6_on_loopback.then_some("0"))
    }
}
