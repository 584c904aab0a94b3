//! The router of a tenant: a network namespace with a port for each routed container, a leg in each VLAN,
//! and an uplink to the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::proxy_arp_mac_rewrite;
use super::rules::{RouterTableInputs, build_router_nft_table};
use crate::managed_network::{ManagedNetworks, gateway_addresses};
use crate::mesh::model::Mesh;
use crate::{exit, underlay_firewall};
use netpipe_plan::router::port::{build_route_object, port_master_and_up_objects};
use netpipe_plan::router::{DesiredOverlayLink, NetnsConfigObject, names};
use netpipe_spec::{IfName, Mac, NetworkName, NetworkSpec, StoreId, TenantName, VlanId};
use netpipe_sys::firewall::{NftExpr, NftTable};

/// A veth pair between a router and the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterToHostVethPair {
    pub inside: IfName,
    pub inside_mac: Mac,
    pub outside: IfName,
    /// It proves whose link this is until that has its mark.
    pub outside_mac: Mac,
}

impl RouterToHostVethPair {
    /// An uplink's usual MTU. The host tells containers if its own outbound path is narrower.
    pub const DEFAULT_MTU: u32 = 1500;

    fn new(mark: &str, inside: IfName, outside: IfName) -> Self {
        let mac = |end| Mac::from_seed(format!("{end} {mark} {outside}").as_bytes());
        Self {
            inside_mac: mac("router"),
            outside_mac: mac("host"),
            inside,
            outside,
        }
    }

    /// A pair whose outside end becomes a port of a bridge, and must not change that bridge's MAC.
    fn for_bridge_port(mark: &str, name: IfName) -> Self {
        Self {
            outside_mac: Mac::from_seed_for_bridge_port(format!("host {mark} {name}").as_bytes()),
            ..Self::new(mark, name.clone(), name)
        }
    }
}

/// The router's link into the VLAN of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterVlanLink {
    pub network: NetworkName,
    pub pair: RouterToHostVethPair,
    pub bridge: IfName,
    pub vlan: VlanId,
}

/// A router without the ports of containers, which `desired_objects_for_container_port` adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredRouter {
    pub netns: String,
    /// The alias of its links on the host.
    pub mark: String,
    /// None if all its networks are internal.
    pub uplink: Option<RouterToHostVethPair>,
    pub legs: Vec<RouterVlanLink>,
    /// Its links to the other hosts of a fabric. [`ManagedNetworks::build_remote_routing_objects`] has what leads
    /// through them.
    pub tunnels: Vec<DesiredOverlayLink>,
    pub inside: BTreeSet<NetnsConfigObject>,
    /// The state of the uplink's end on the host.
    pub outside: BTreeSet<NetnsConfigObject>,
    /// The subnets with outbound access.
    pub translated: Vec<IpNetwork>,
    pub table: NftTable,
    /// Its other tables, which have no elements.
    pub guards: Vec<NftTable>,
}

impl DesiredRouter {
    /// Leaves out the rules that drop VXLAN which the host's table has not marked as checked.
    pub fn omit_vxlan_sender_checks(&mut self) {
        let is_check = |term: &NftExpr| matches!(term, NftExpr::NotPriority(_));
        for table in self.guards.iter_mut().chain([&mut self.table]) {
            for chain in &mut table.chains {
                chain.rules.retain(|rule| !rule.terms.iter().any(is_check));
            }
        }
    }
}

impl ManagedNetworks {
    /// None for a tenant without networks.
    pub fn build_desired_router(
        &self,
        tenant: &TenantName,
        store: StoreId,
    ) -> Option<DesiredRouter> {
        let number = *self.tenants.get(tenant)?;
        let mark = names::router_owner_mark(tenant, store);
        let mut inside = BTreeSet::from([NetnsConfigObject::Up(names::lo_ifname())]);
        let mut legs = Vec::new();
        let mut translated = Vec::new();
        let mut internal = Vec::new();
        let mut tunnels = Vec::new();
        if let Some(overlay) = &self.overlay {
            let (tunnel, state) = overlay.desired_routed_vxlan(number, store);
            tunnels.push(tunnel);
            inside.extend(state);
        }
        for (network, spec) in self.networks_of_tenant(tenant) {
            if spec.internal {
                internal.extend(&spec.subnets);
            } else {
                translated.extend(&spec.subnets);
            }
            let stretched = self.overlay.as_ref().zip(self.segments.get(network));
            let own_bridge =
                (spec.layer2 || stretched.is_some()).then(|| names::layer2_bridge_ifname(network));
            if let Some(bridge) = &own_bridge {
                inside.extend(desired_in_router_bridge_objects(bridge, spec));
                if let Some((overlay, segment)) = stretched {
                    // VXLAN drops frames from its own MAC, so each host has only its own gateway.
                    let name = names::layer2_vxlan_ifname(network);
                    let vni = names::tenant_segment_to_vni(number, *segment);
                    inside.extend(port_master_and_up_objects(&name, bridge));
                    tunnels.push(overlay.desired_vxlan(name, vni, names::ROUTER_PORT_MAC, store));
                }
            }
            if let Some((bridge, vlan)) = spec.bridge.clone().zip(spec.vlan) {
                let name = names::vlan_link_ifname(network);
                match &own_bridge {
                    Some(own) => inside.extend(port_master_and_up_objects(&name, own)),
                    None => inside.extend(
                        gateway_addresses(spec).flat_map(|ip| address_and_subnet_route(&name, ip)),
                    ),
                }
                inside.insert(NetnsConfigObject::Up(name.clone()));
                legs.push(RouterVlanLink {
                    network: network.clone(),
                    pair: RouterToHostVethPair::for_bridge_port(&mark, name),
                    bridge,
                    vlan,
                });
            }
            if !spec.is_routed() || spec.layer2 {
                continue;
            }
            let own = spec.gateways.iter();
            inside
                .extend(own.map(|ip| NetnsConfigObject::Address(names::lo_ifname(), (*ip).into())));
            // Packets for free addresses end here, and nobody answers ARP for them.
            inside.extend(
                spec.subnets
                    .iter()
                    .map(|to| build_route_object(*to, None, None)),
            );
        }
        let has_ipv6 = translated.iter().chain(&internal).any(IpNetwork::is_ipv6);
        inside.extend(desired_sysctls(has_ipv6));
        let pair = || {
            RouterToHostVethPair::new(
                &mark,
                names::router_uplink_ifname(),
                names::host_uplink_ifname(number),
            )
        };
        let uplink = (!translated.is_empty()).then(pair);
        let mut outside = BTreeSet::new();
        if let Some(pair) = &uplink {
            self.collect_uplink_objects(
                pair,
                tenant,
                number,
                &translated,
                &mut inside,
                &mut outside,
            );
        }
        let inputs = RouterTableInputs {
            translated: &translated,
            internal: &internal,
            private: self.uplinks.tenant_private_ipv4(number),
            helpers: &self.helpers,
            overlay: self.overlay.as_ref(),
            limit: self.build_connection_limit_chain(tenant),
        };
        Some(DesiredRouter {
            netns: names::router_netns_name(tenant, store),
            table: build_router_nft_table(store, inputs),
            guards: self.build_arp_and_bridge_tables(tenant, store),
            mark,
            uplink,
            legs,
            tunnels,
            inside,
            outside,
            translated,
        })
    }

    fn collect_uplink_objects(
        &self,
        pair: &RouterToHostVethPair,
        tenant: &TenantName,
        number: u16,
        subnets: &[IpNetwork],
        inside: &mut BTreeSet<NetnsConfigObject>,
        outside: &mut BTreeSet<NetnsConfigObject>,
    ) {
        add_desired_uplink_ip_config(pair, number, subnets, inside, outside);
        let has_ipv4 = subnets.iter().any(IpNetwork::is_ipv4);
        // Containers that have a fabric's jumbo frames keep them as far as the host.
        let mtu = self.overlay.map(|overlay| overlay.inner_mtu());
        let mtu = mtu
            .unwrap_or_default()
            .max(RouterToHostVethPair::DEFAULT_MTU);
        inside.insert(NetnsConfigObject::Mtu(pair.inside.clone(), mtu));
        outside.insert(NetnsConfigObject::Mtu(pair.outside.clone(), mtu));
        let route = self
            .uplinks
            .host_route_to_tenant(number)
            .filter(|_| has_ipv4);
        if self.exits.contains_key(tenant) {
            let families = subnets.iter().map(IpNetwork::is_ipv6);
            inside.extend(families.map(|ipv6| {
                exit::desired::kill_switch_multicast_mac_neighbour(&pair.inside, number, ipv6)
            }));
        } else if route.is_some() {
            // The host ignores ARP from a link-local address that a VPN's rules route elsewhere.
            let [host, _] = names::uplink_address_pair(number, false);
            let neighbour =
                NetnsConfigObject::Neighbour(pair.inside.clone(), host.ip(), pair.outside_mac);
            inside.insert(neighbour);
        }
        outside.extend(route);
    }

    fn build_arp_and_bridge_tables(&self, tenant: &TenantName, store: StoreId) -> Vec<NftTable> {
        let specs = self.networks_of_tenant(tenant).map(|(_, spec)| spec);
        let routed = specs.filter(|spec| spec.is_routed() && !spec.layer2);
        let mut all = Vec::from(proxy_arp_mac_rewrite::build_nft_tables(store, routed));
        let mut names = self.networks_of_tenant(tenant).map(|(name, _)| name);
        let is_stretched = names.any(|name| self.segments.contains_key(name));
        let overlay = self.overlay.as_ref().filter(|_| is_stretched);
        all.extend(overlay.map(|overlay| {
            underlay_firewall::desired::build_unverified_vxlan_bridge_table(overlay, store)
        }));
        all
    }

    /// What leads from a tenant's router to the other hosts and their containers.
    pub fn build_remote_routing_objects(
        &self,
        tenant: &TenantName,
        mesh: &Mesh,
    ) -> Vec<NetnsConfigObject> {
        let Some(overlay) = &self.overlay else {
            return Vec::new();
        };
        let mut subnets = self
            .networks_of_tenant(tenant)
            .flat_map(|(_, spec)| &spec.subnets);
        let has_ipv6 = subnets.any(IpNetwork::is_ipv6);
        let mut items =
            overlay.desired_next_hop_entries(&names::routed_vxlan_ifname(), &mesh.hosts, has_ipv6);
        for (network, _) in self.networks_of_tenant(tenant) {
            // Routed also to layer 2, so that both directions of a connection pass both routers.
            items.extend(
                mesh.routes_to_remote_containers(overlay, network)
                    .map(NetnsConfigObject::Route),
            );
            if self.segments.contains_key(network) {
                items.extend(
                    overlay
                        .desired_flood_entries(&names::layer2_vxlan_ifname(network), &mesh.hosts),
                );
            }
        }
        items
    }
}

/// A network's bridge in the router, which has the gateway.
fn desired_in_router_bridge_objects(bridge: &IfName, spec: &NetworkSpec) -> Vec<NetnsConfigObject> {
    let mut items = vec![
        NetnsConfigObject::Bridge(bridge.clone()),
        NetnsConfigObject::NoSnooping(bridge.clone()),
        NetnsConfigObject::Up(bridge.clone()),
    ];
    items.extend(gateway_addresses(spec).flat_map(|ip| address_and_subnet_route(bridge, ip)));
    // The router's rules are for routed packets.
    let filters = [
        "bridge/bridge-nf-call-iptables",
        "bridge/bridge-nf-call-ip6tables",
    ];
    items.extend(filters.map(|key| NetnsConfigObject::new_global_sysctl(key, "0")));
    items
}

/// An address with the route to its subnet. The kernel adds that only once, so nothing would miss it.
fn address_and_subnet_route(link: &IfName, ip: IpNetwork) -> [NetnsConfigObject; 2] {
    let subnet = names::build_ip_network(ip.network(), ip.prefix());
    [
        NetnsConfigObject::Address(link.clone(), ip),
        build_route_object(subnet, Some(link), None),
    ]
}

/// A new namespace copies IPv4's settings from the host, so each that matters is set.
fn desired_sysctls(has_ipv6: bool) -> Vec<NetnsConfigObject> {
    let disable_ipv6 = if has_ipv6 { "0" } else { "1" };
    let mut all = vec![
        NetnsConfigObject::new_global_sysctl("ipv4/ip_forward", "1"),
        // The kernel would look for a socket of the router's own for each packet that only passes.
        NetnsConfigObject::new_global_sysctl("ipv4/ip_early_demux", "0"),
        NetnsConfigObject::new_global_sysctl("ipv6/conf/all/disable_ipv6", disable_ipv6),
        NetnsConfigObject::new_global_sysctl("ipv6/conf/all/forwarding", "1"),
        // While no agent runs, a container asks its next DNS server as soon as it is told so.
        NetnsConfigObject::new_global_sysctl("ipv4/icmp_ratelimit", "0"),
        NetnsConfigObject::new_global_sysctl("ipv6/icmp/ratelimit", "0"),
        // A client that has closed its sending side may wait longer than the usual minute for its answer.
        NetnsConfigObject::new_global_sysctl(
            "netfilter/nf_conntrack_tcp_timeout_close_wait",
            "3600",
        ),
    ];
    for links in ["all", "default"] {
        let off = [
            "arp_filter",
            "arp_ignore",
            "proxy_arp",
            "route_localnet",
            "rp_filter",
            "send_redirects",
        ];
        all.extend(off.map(|name| {
            NetnsConfigObject::new_global_sysctl(&format!("ipv4/conf/{links}/{name}"), "0")
        }));
        // Neighbour discovery would wait a second for the link-local address.
        all.push(NetnsConfigObject::new_global_sysctl(
            &format!("ipv6/conf/{links}/accept_dad"),
            "0",
        ));
    }
    all
}

fn add_desired_uplink_ip_config(
    pair: &RouterToHostVethPair,
    number: u16,
    subnets: &[IpNetwork],
    inside: &mut BTreeSet<NetnsConfigObject>,
    outside: &mut BTreeSet<NetnsConfigObject>,
) {
    let has = |ipv6| subnets.iter().any(|subnet| subnet.is_ipv6() == ipv6);
    let on_host = |directory, name, value| {
        NetnsConfigObject::new_link_sysctl(directory, &pair.outside, name, value)
    };
    let disable_ipv6 = if has(true) { "0" } else { "1" };
    inside.insert(NetnsConfigObject::Up(pair.inside.clone()));
    outside.extend([
        NetnsConfigObject::Up(pair.outside.clone()),
        on_host("ipv4/conf", "forwarding", "1"),
        // For ports at 127.0.0.1. A router forwards nothing to such addresses.
        on_host("ipv4/conf", "route_localnet", "1"),
        on_host("ipv6/conf", "accept_ra", "0"),
        on_host("ipv6/conf", "disable_ipv6", disable_ipv6),
    ]);
    if has(true) {
        // The host asks for neighbours from a link-local address, and this one is usable at once.
        let local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
        let local = names::build_ip_network(local.into(), 64);
        outside.insert(NetnsConfigObject::Address(pair.outside.clone(), local));
        outside.insert(on_host("ipv6/conf", "force_forwarding", "1"));
    }
    let everywhere: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    for all in everywhere.into_iter().filter(|all| has(all.is_ipv6())) {
        let [host, router] = names::uplink_address_pair(number, all.is_ipv6());
        outside.insert(NetnsConfigObject::Address(pair.outside.clone(), host));
        inside.extend(address_and_subnet_route(&pair.inside, router));
        let default = names::build_ip_network(all, 0);
        inside.insert(build_route_object(
            default,
            Some(&pair.inside),
            Some(host.ip()),
        ));
    }
}
