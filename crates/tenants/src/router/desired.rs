//! Computes what a tenant's router should look like. Of a veth pair to the host, `inside` is the
//! router's end and `outside` the host's.
//!
//! A routed network has its gateway on the loopback, and a VLAN on a veth pair into the host's
//! bridge. A layer 2 network, or one *stretched* across hosts, has it on a bridge in the router.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::proxy_arp_mac_rewrite;
use super::rules::{RouterTableInputs, build_router_nft_table};
use crate::managed_network::{ManagedNetworks, gateway_addresses};
use crate::mesh::model::Mesh;
use crate::{exit, underlay_firewall, uplink_seal};
use netpipe_plan::mtu::DEFAULT_MTU;
use netpipe_plan::mtu::routed::RoutedMtuSubject;
use netpipe_plan::router::port::{build_route_object, desired_config_for_bridged_port};
use netpipe_plan::router::{DesiredOverlayLink, LocalOverlayConfig, NetnsConfigObject, names};
use netpipe_plan::shaping::compute_link_rate_limit_qdiscs;
use netpipe_spec::{IfName, Mac, Mtu, NetworkName, NetworkSpec, StoreId, TenantName, VlanId};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::NftTable;
use netpipe_sys::qdisc::SharedRateLimit;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterToHostVethPair {
    pub inside: IfName,
    pub inside_mac: Mac,
    pub outside: IfName,
    /// The MAC of the host's end. It identifies the link as netpipe's until the link has its owner
    /// mark.
    pub outside_mac: Mac,
}

impl RouterToHostVethPair {
    /// Creates a pair whose MACs are derived from the owner mark and the name of the host's end, so
    /// that they are the same each time.
    fn new(owner_mark: &str, inside: IfName, outside: IfName) -> Self {
        let mac = |end| Mac::from_seed(format!("{end} {owner_mark} {outside}").as_bytes());
        Self { inside_mac: mac("router"), outside_mac: mac("host"), inside, outside }
    }

    /// Creates a pair whose host end becomes a bridge port. That end's MAC is chosen so that it
    /// does not change the bridge's MAC.
    fn for_bridge_port(owner_mark: &str, name: IfName) -> Self {
        Self {
            outside_mac: Mac::from_seed_for_bridge_port(
                format!("host {owner_mark} {name}").as_bytes(),
            ),
            ..Self::new(owner_mark, name.clone(), name)
        }
    }
}

/// A router's veth pair into the bridge VLAN of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterVlanLink {
    pub network: NetworkName,
    pub pair: RouterToHostVethPair,
    pub bridge: IfName,
    pub vlan: VlanId,
    /// Whether the router's end has the gateway's addresses, and is no port of a bridge there.
    pub is_gateway: bool,
    /// The network's `--mtu`.
    pub mtu: Option<Mtu>,
}

/// The desired state of a router, without the containers' ports, which
/// `desired_objects_for_container_port` adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredRouter {
    pub netns: String,
    /// The owner mark that the router's links on the host have as their alias.
    pub mark: String,
    /// The veth pair to the host. `None` if all of the tenant's networks are internal.
    pub uplink: Option<RouterToHostVethPair>,
    /// The limit on what each end of the uplink sends.
    pub rate_limit: Option<SharedRateLimit>,
    pub vlan_links: Vec<RouterVlanLink>,
    /// The router's tunnels to the other hosts of a fabric.
    /// [`ManagedNetworks::build_routes_to_remote_containers`] returns the routes and entries that use
    /// them.
    pub tunnels: Vec<DesiredOverlayLink>,
    /// The desired state inside the router's namespace.
    pub inside: BTreeSet<NetnsConfigObject>,
    /// The desired state of the uplink's end on the host.
    pub outside: BTreeSet<NetnsConfigObject>,
    /// The tenant's subnets that have outbound access through NAT.
    pub translated: Vec<IpNetwork>,
    /// The router's main nftables table, without its set elements.
    pub table: NftTable,
    /// The router's small tables for ARP, neighbours and bridged frames, which have rules but no
    /// set elements.
    pub rules_only_tables: Vec<NftTable>,
}

#[derive(Default)]
struct NetworkParts {
    inside: BTreeSet<NetnsConfigObject>,
    tunnels: Vec<DesiredOverlayLink>,
    vlan_links: Vec<RouterVlanLink>,
}

impl ManagedNetworks {
    fn build_router_config_for_networks(
        &self,
        tenant: &TenantName,
        tenant_number: u16,
        owner_mark: &str,
        store: StoreId,
    ) -> NetworkParts {
        let mut parts = NetworkParts::default();
        // In a fabric, one VXLAN link carries the routed traffic of all the tenant's networks.
        if let Some(overlay) = &self.overlay {
            let (tunnel, objects) = overlay.desired_routed_vxlan(tenant_number, store);
            parts.tunnels.push(tunnel);
            parts.inside.extend(objects);
        }

        for (network, spec) in self.networks_of_tenant(tenant) {
            // A network is stretched if this host is in a fabric and the network has a segment
            // number. Like a layer 2 network, it has a bridge in the router.
            let stretched = self.overlay.as_ref().zip(self.segments.get(network));
            let router_bridge =
                (spec.layer2 || stretched.is_some()).then(|| names::layer2_bridge_ifname(network));
            if let Some(bridge) = &router_bridge {
                parts.inside.extend(desired_in_router_bridge_objects(bridge, spec));
            }
            if let Some(bridge) = &router_bridge
                && let Some((overlay, &segment)) = stretched
            {
                let vni = names::tenant_segment_to_vni(tenant_number, segment);
                parts.add_desired_layer2_vxlan(network, bridge, vni, overlay, store);
            }

            parts.add_desired_vlan_link(network, spec, router_bridge.as_ref(), owner_mark);
            // `is_routed` only means that the network has no bridge on the host, which also holds
            // with `--layer2`.
            if spec.is_routed() && !spec.layer2 {
                parts.add_desired_gateways_and_blackholes(spec);
            }
        }
        parts
    }

    /// Builds the desired state of a tenant's router. Returns `None` if the tenant has no networks.
    pub fn build_desired_router(
        &self,
        tenant: &TenantName,
        store: StoreId,
    ) -> Option<DesiredRouter> {
        let tenant_number = *self.tenants.get(tenant)?;
        let mark = names::router_owner_mark(tenant, store);
        let NetworkParts { mut inside, tunnels, vlan_links } =
            self.build_router_config_for_networks(tenant, tenant_number, &mark, store);
        inside.insert(NetnsConfigObject::Up(names::lo_ifname()));

        let mut translated = Vec::new();
        let mut internal = Vec::new();
        let mut behind_own_router = Vec::new();
        for (_, spec) in self.networks_of_tenant(tenant) {
            let has_own_router = |subnet: &&IpNetwork| {
                spec.default_gateway_for(**subnet) != spec.gateway_for(**subnet)
            };
            behind_own_router.extend(spec.subnets.iter().filter(has_own_router));
            if spec.internal {
                internal.extend(&spec.subnets);
            } else {
                translated.extend(&spec.subnets);
            }
        }

        let has_ipv6 = translated.iter().chain(&internal).any(IpNetwork::is_ipv6);
        inside.extend(desired_sysctls(has_ipv6));

        let new_uplink = || {
            RouterToHostVethPair::new(
                &mark,
                names::router_uplink_ifname(),
                names::host_uplink_ifname(tenant_number),
            )
        };
        let uplink = (!translated.is_empty()).then(new_uplink);
        let mut outside = BTreeSet::new();
        if let Some(pair) = &uplink {
            let objects =
                self.build_desired_uplink_config(pair, tenant, tenant_number, &translated);
            inside.extend(objects.inside);
            outside = objects.outside;
        }

        let inputs = RouterTableInputs {
            translated: &translated,
            internal: &internal,
            behind_own_router: &behind_own_router,
            private: self.snat_range.tenant_private_ipv4(tenant_number),
            helpers: &self.helpers,
            overlay: self.overlay.as_ref(),
            limit: self.build_connection_limit_chain(tenant),
        };
        let rate = self.rates.get(tenant);
        Some(DesiredRouter {
            netns: names::router_netns_name(tenant, store),
            table: build_router_nft_table(store, inputs),
            rules_only_tables: self.build_arp_and_bridge_tables(tenant, store),
            mark,
            uplink,
            rate_limit: rate
                .map(|rate| compute_link_rate_limit_qdiscs(*rate, self.choose_uplink_mtu())),
            vlan_links,
            tunnels,
            inside,
            outside,
            translated,
        })
    }

    fn choose_uplink_mtu(&self) -> u32 {
        self.overlay.map_or(DEFAULT_MTU, |overlay| overlay.choose_mtu(RoutedMtuSubject::Uplink))
    }

    fn build_desired_uplink_config(
        &self,
        pair: &RouterToHostVethPair,
        tenant: &TenantName,
        tenant_number: u16,
        outbound_subnets: &[IpNetwork],
    ) -> UplinkObjects {
        let mut objects = UplinkObjects::with_ip_config(pair, tenant_number, outbound_subnets);

        let mtu = self.choose_uplink_mtu();
        objects.inside.insert(NetnsConfigObject::Mtu(pair.inside.clone(), mtu));
        objects.outside.insert(NetnsConfigObject::Mtu(pair.outside.clone(), mtu));

        // The host needs a route to the address that stands for the tenant, if that is a private
        // IPv4 address. A link-local one needs no route.
        let has_ipv4 = outbound_subnets.iter().any(IpNetwork::is_ipv4);
        let host_route =
            if has_ipv4 { self.snat_range.host_route_to_tenant(tenant_number) } else { None };

        // The router sends its frames for the host to a multicast MAC, which the host accepts only
        // while it has NAT's table, or the exit's table if the tenant has an exit.
        for subnet in outbound_subnets {
            let uplink = &pair.inside;
            objects.inside.insert(if self.exits.contains_key(tenant) {
                exit::desired::kill_switch_multicast_mac_neighbour(
                    uplink,
                    tenant_number,
                    subnet.is_ipv6(),
                )
            } else {
                uplink_seal::build_router_neighbour_entry_for_host(
                    uplink,
                    tenant_number,
                    IpFamily::from_ip(subnet.ip()),
                )
            });
        }
        objects.outside.extend(host_route);
        objects
    }

    /// Builds the router's `rules_only_tables`: those for proxy ARP in the routed networks and,
    /// with a stretched network, the one that checks the senders of VXLAN frames.
    fn build_arp_and_bridge_tables(&self, tenant: &TenantName, store: StoreId) -> Vec<NftTable> {
        let routed_networks = self
            .networks_of_tenant(tenant)
            .map(|(_, spec)| spec)
            .filter(|spec| spec.is_routed() && !spec.layer2);
        let mut tables = Vec::from(proxy_arp_mac_rewrite::build_nft_tables(store, routed_networks));

        let has_stretched_network =
            self.networks_of_tenant(tenant).any(|(name, _)| self.segments.contains_key(name));
        if has_stretched_network && let Some(overlay) = &self.overlay {
            tables.push(underlay_firewall::desired::build_unverified_vxlan_bridge_table(
                overlay, store,
            ));
        }
        tables
    }

    /// Returns the routes, neighbour entries and FDB entries that lead from a tenant's router to
    /// the other hosts and their containers.
    pub fn build_routes_to_remote_containers(
        &self,
        tenant: &TenantName,
        mesh: &Mesh,
    ) -> Vec<NetnsConfigObject> {
        let Some(overlay) = &self.overlay else {
            return Vec::new();
        };

        let has_ipv6 = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets)
            .any(IpNetwork::is_ipv6);
        let mut objects =
            overlay.desired_next_hop_entries(&names::routed_vxlan_ifname(), &mesh.hosts, has_ipv6);

        for (network, _) in self.networks_of_tenant(tenant) {
            // Add routes for layer 2 networks too, so that both directions of a connection pass
            // through both routers.
            objects.extend(
                mesh.routes_to_remote_containers(overlay, network).map(NetnsConfigObject::Route),
            );
            // A stretched network also floods frames for unknown MACs to all other hosts.
            if self.segments.contains_key(network) {
                objects.extend(
                    overlay
                        .desired_flood_entries(&names::layer2_vxlan_ifname(network), &mesh.hosts),
                );
            }
        }
        objects
    }
}

impl NetworkParts {
    /// Adds the router's link into a network's VLAN, if the network has a VLAN. The link gets the
    /// gateway addresses, unless it becomes a port of `router_bridge`.
    fn add_desired_vlan_link(
        &mut self,
        network: &NetworkName,
        spec: &NetworkSpec,
        router_bridge: Option<&IfName>,
        owner_mark: &str,
    ) {
        let (Some(host_bridge), Some(vlan)) = (&spec.bridge, spec.vlan) else {
            return;
        };

        let name = names::vlan_link_ifname(network);
        match router_bridge {
            Some(router_bridge) => {
                self.inside.extend(desired_config_for_bridged_port(&name, router_bridge));
            }
            None => self
                .inside
                .extend(gateway_addresses(spec).flat_map(|ip| address_and_subnet_route(&name, ip))),
        }
        self.inside.insert(NetnsConfigObject::Up(name.clone()));
        self.vlan_links.push(RouterVlanLink {
            network: network.clone(),
            pair: RouterToHostVethPair::for_bridge_port(owner_mark, name),
            bridge: host_bridge.clone(),
            is_gateway: router_bridge.is_none(),
            mtu: spec.mtu,
            vlan,
        });
    }

    fn add_desired_layer2_vxlan(
        &mut self,
        network: &NetworkName,
        bridge: &IfName,
        vni: u32,
        overlay: &LocalOverlayConfig,
        store: StoreId,
    ) {
        let name = names::layer2_vxlan_ifname(network);
        self.inside.extend(desired_config_for_bridged_port(&name, bridge));
        // Give the link the MAC that every host's gateway has. VXLAN drops frames from its own MAC,
        // so containers see only their local gateway.
        let tunnel = overlay.desired_vxlan(name, vni, names::ROUTER_PORT_MAC, store);
        self.tunnels.push(tunnel);
    }

    fn add_desired_gateways_and_blackholes(&mut self, spec: &NetworkSpec) {
        for &gateway in &spec.gateways {
            self.inside.insert(NetnsConfigObject::Address(names::lo_ifname(), gateway.into()));
        }
        // Add a blackhole route for each subnet, so that the router drops packets for unassigned
        // addresses and does not answer ARP for them.
        for &subnet in &spec.subnets {
            let no_link = None;
            let no_gateway = None;
            self.inside.insert(build_route_object(subnet, no_link, no_gateway));
        }
    }
}

/// Returns the desired state of a network's bridge inside the router, which has the gateway
/// address.
fn desired_in_router_bridge_objects(bridge: &IfName, spec: &NetworkSpec) -> Vec<NetnsConfigObject> {
    let mut objects = vec![
        NetnsConfigObject::Bridge(bridge.clone()),
        NetnsConfigObject::NoSnooping(bridge.clone()),
        NetnsConfigObject::Up(bridge.clone()),
    ];
    objects.extend(gateway_addresses(spec).flat_map(|ip| address_and_subnet_route(bridge, ip)));

    // Turn off br_netfilter, because the router's rules are meant for routed packets only.
    let filters = ["bridge/bridge-nf-call-iptables", "bridge/bridge-nf-call-ip6tables"];
    objects.extend(filters.map(|key| NetnsConfigObject::new_global_sysctl(key, "0")));
    objects
}

/// Returns an address and the route to its subnet. The route is listed explicitly because the
/// kernel adds it only once, so its loss would otherwise go unnoticed.
fn address_and_subnet_route(link: &IfName, ip: IpNetwork) -> [NetnsConfigObject; 2] {
    let subnet = names::build_ip_network(ip.network(), ip.prefix());
    [NetnsConfigObject::Address(link.clone(), ip), build_route_object(subnet, Some(link), None)]
}

/// Returns the router's sysctls. A new namespace copies its IPv4 sysctls from the host, so every
/// sysctl that matters is set explicitly.
fn desired_sysctls(has_ipv6: bool) -> Vec<NetnsConfigObject> {
    let disable_ipv6 = if has_ipv6 { "0" } else { "1" };
    let mut sysctls = vec![
        NetnsConfigObject::new_global_sysctl("ipv4/ip_forward", "1"),
        // Disable early demux: it would look up a local socket for each packet, although most
        // packets are only forwarded.
        NetnsConfigObject::new_global_sysctl("ipv4/ip_early_demux", "0"),
        NetnsConfigObject::new_global_sysctl("ipv6/conf/all/disable_ipv6", disable_ipv6),
        NetnsConfigObject::new_global_sysctl("ipv6/conf/all/forwarding", "1"),
        // Do not rate-limit ICMP errors: while no agent runs, "port unreachable" makes a container
        // try its next DNS server at once.
        NetnsConfigObject::new_global_sysctl("ipv4/icmp_ratelimit", "0"),
        NetnsConfigObject::new_global_sysctl("ipv6/icmp/ratelimit", "0"),
        // Track half-closed TCP connections for an hour. A client that has closed its sending side
        // may wait longer than the default of one minute for its response.
        NetnsConfigObject::new_global_sysctl(
            "netfilter/nf_conntrack_tcp_timeout_close_wait",
            "3600",
        ),
    ];

    for scope in ["all", "default"] {
        let disabled_sysctls = [
            "arp_filter",
            "arp_ignore",
            "proxy_arp",
            "route_localnet",
            "rp_filter",
            "send_redirects",
        ];
        sysctls.extend(disabled_sysctls.map(|name| {
            NetnsConfigObject::new_global_sysctl(&format!("ipv4/conf/{scope}/{name}"), "0")
        }));
        // Disable duplicate address detection. It would delay neighbour discovery by a second,
        // until the link-local address is usable.
        sysctls.push(NetnsConfigObject::new_global_sysctl(
            &format!("ipv6/conf/{scope}/accept_dad"),
            "0",
        ));
    }
    sysctls
}

struct UplinkObjects {
    inside: BTreeSet<NetnsConfigObject>,
    outside: BTreeSet<NetnsConfigObject>,
}

impl UplinkObjects {
    fn with_ip_config(
        pair: &RouterToHostVethPair,
        tenant_number: u16,
        subnets: &[IpNetwork],
    ) -> Self {
        let has_ipv4 = subnets.iter().any(IpNetwork::is_ipv4);
        let has_ipv6 = subnets.iter().any(IpNetwork::is_ipv6);
        let mut objects = Self {
            inside: BTreeSet::from([NetnsConfigObject::Up(pair.inside.clone())]),
            outside: desired_host_end_settings(&pair.outside, has_ipv6),
        };

        if has_ipv4 {
            objects.add_desired_ips_and_default_route(
                pair,
                tenant_number,
                Ipv4Addr::UNSPECIFIED.into(),
            );
        }
        if has_ipv6 {
            objects.add_desired_ips_and_default_route(
                pair,
                tenant_number,
                Ipv6Addr::UNSPECIFIED.into(),
            );
        }
        objects
    }

    fn add_desired_ips_and_default_route(
        &mut self,
        pair: &RouterToHostVethPair,
        tenant_number: u16,
        unspecified: IpAddr,
    ) {
        let [host_address, router_address] =
            names::uplink_address_pair(tenant_number, IpFamily::from_ip(unspecified));
        self.outside.insert(NetnsConfigObject::Address(pair.outside.clone(), host_address));
        self.inside.extend(address_and_subnet_route(&pair.inside, router_address));
        let default_destination = names::build_ip_network(unspecified, 0);
        self.inside.insert(build_route_object(
            default_destination,
            Some(&pair.inside),
            Some(host_address.ip()),
        ));
    }
}

/// Returns the settings of the uplink's end on the host, `link`, that do not depend on the tenant's
/// number.
fn desired_host_end_settings(link: &IfName, has_ipv6: bool) -> BTreeSet<NetnsConfigObject> {
    let sysctl =
        |directory, name, value| NetnsConfigObject::new_link_sysctl(directory, link, name, value);

    let disable_ipv6 = if has_ipv6 { "0" } else { "1" };
    let mut objects = BTreeSet::from([
        NetnsConfigObject::Up(link.clone()),
        sysctl("ipv4/conf", "forwarding", "1"),
        uplink_seal::build_drop_l2_multicast_unicast_sysctl(link),
        // Ports that are published on 127.0.0.1 need `route_localnet`. It is safe because a router
        // forwards nothing to loopback addresses.
        sysctl("ipv4/conf", "route_localnet", "1"),
        sysctl("ipv6/conf", "accept_ra", "0"),
        sysctl("ipv6/conf", "disable_ipv6", disable_ipv6),
    ]);
    if has_ipv6 {
        // The host sends neighbour solicitations from a link-local address. Give it a static one,
        // which is usable at once.
        let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
        let link_local = names::build_ip_network(link_local.into(), 64);
        objects.insert(NetnsConfigObject::Address(link.clone(), link_local));
        objects.insert(sysctl("ipv6/conf", "force_forwarding", "1"));
    }
    objects
}
