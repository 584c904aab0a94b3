//! The router of a tenant: a network namespace with a port for each routed container, a leg in each VLAN,
//! and an uplink to the host.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::neighbours;
use super::rules::{TableInputs, router_table};
use crate::mesh::model::Mesh;
use crate::served::{Networks, gateways};
use crate::{exit, transport};
use netpipe_plan::router::port::{port_of, route};
use netpipe_plan::router::{Item, Tunnel, names};
use netpipe_spec::{IfName, Mac, NetworkName, NetworkSpec, StoreId, TenantName, VlanId};
use netpipe_sys::firewall::{NftTable, Term};

/// A veth pair between a router and the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    pub inside: IfName,
    pub inside_mac: Mac,
    pub outside: IfName,
    /// It proves whose link this is until that has its mark.
    pub outside_mac: Mac,
}

impl Pair {
    /// An uplink's usual MTU. The host tells containers if its own outbound path is narrower.
    pub const MTU: u32 = 1500;

    fn new(mark: &str, inside: IfName, outside: IfName) -> Self {
        let mac = |end| Mac::derived(format!("{end} {mark} {outside}").as_bytes());
        Self {
            inside_mac: mac("router"),
            outside_mac: mac("host"),
            inside,
            outside,
        }
    }

    /// A pair whose outside end becomes a port of a bridge, and must not change that bridge's MAC.
    fn for_bridge(mark: &str, name: IfName) -> Self {
        Self {
            outside_mac: Mac::derived_for_port(format!("host {mark} {name}").as_bytes()),
            ..Self::new(mark, name.clone(), name)
        }
    }
}

/// The router's link into the VLAN of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leg {
    pub network: NetworkName,
    pub pair: Pair,
    pub bridge: IfName,
    pub vlan: VlanId,
}

/// A router without the ports of containers, which `port_items` adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Router {
    pub netns: String,
    /// The alias of its links on the host.
    pub mark: String,
    /// None if all its networks are internal.
    pub uplink: Option<Pair>,
    pub legs: Vec<Leg>,
    /// Its links to the other hosts of a fabric. [`Networks::far_items`] has what leads through them.
    pub tunnels: Vec<Tunnel>,
    pub inside: BTreeSet<Item>,
    /// The state of the uplink's end on the host.
    pub outside: BTreeSet<Item>,
    /// The subnets with outbound access.
    pub translated: Vec<IpNetwork>,
    pub table: NftTable,
    /// Its other tables, which have no elements.
    pub guards: Vec<NftTable>,
}

impl Router {
    /// Leaves out the rules that drop VXLAN which the host's table has not marked as checked.
    pub fn trust_tunnels(&mut self) {
        let is_check = |term: &Term| matches!(term, Term::NotPriority(_));
        for table in self.guards.iter_mut().chain([&mut self.table]) {
            for chain in &mut table.chains {
                chain.rules.retain(|rule| !rule.terms.iter().any(is_check));
            }
        }
    }
}

impl Networks {
    /// None for a tenant without networks.
    pub fn router(&self, tenant: &TenantName, store: StoreId) -> Option<Router> {
        let number = *self.tenants.get(tenant)?;
        let mark = names::mark(tenant, store);
        let (mut inside, mut legs) = (BTreeSet::from([Item::Up(names::loopback())]), Vec::new());
        let (mut translated, mut internal) = (Vec::new(), Vec::new());
        let mut tunnels = Vec::new();
        if let Some(overlay) = &self.overlay {
            let (tunnel, state) = overlay.routed(number, store);
            tunnels.push(tunnel);
            inside.extend(state);
        }
        for (network, spec) in self.networks_of(tenant) {
            if spec.internal {
                internal.extend(&spec.subnets);
            } else {
                translated.extend(&spec.subnets);
            }
            let stretched = self.overlay.as_ref().zip(self.segments.get(network));
            let own_bridge = (spec.layer2 || stretched.is_some()).then(|| names::bridge(network));
            if let Some(bridge) = &own_bridge {
                inside.extend(bridge_items(bridge, spec));
                if let Some((overlay, segment)) = stretched {
                    // VXLAN drops frames from its own MAC, so each host has only its own gateway.
                    let (name, vni) = (names::stretch(network), names::vni(number, *segment));
                    inside.extend(port_of(&name, bridge));
                    tunnels.push(overlay.vxlan(name, vni, names::PORT_MAC, store));
                }
            }
            if let Some((bridge, vlan)) = spec.bridge.clone().zip(spec.vlan) {
                let name = names::leg(network);
                match &own_bridge {
                    Some(own) => inside.extend(port_of(&name, own)),
                    None => inside.extend(gateways(spec).flat_map(|ip| on_link(&name, ip))),
                }
                inside.insert(Item::Up(name.clone()));
                legs.push(Leg {
                    network: network.clone(),
                    pair: Pair::for_bridge(&mark, name),
                    bridge,
                    vlan,
                });
            }
            if !spec.is_routed() || spec.layer2 {
                continue;
            }
            let own = spec.gateways.iter();
            inside.extend(own.map(|ip| Item::Address(names::loopback(), (*ip).into())));
            // Packets for free addresses end here, and nobody answers ARP for them.
            inside.extend(spec.subnets.iter().map(|to| route(*to, None, None)));
        }
        let has_ipv6 = translated.iter().chain(&internal).any(IpNetwork::is_ipv6);
        inside.extend(settings(has_ipv6));
        let pair = || Pair::new(&mark, names::uplink_inside(), names::uplink(number));
        let uplink = (!translated.is_empty()).then(pair);
        let mut outside = BTreeSet::new();
        if let Some(pair) = &uplink {
            self.uplink_items(pair, tenant, number, &translated, &mut inside, &mut outside);
        }
        let inputs = TableInputs {
            translated: &translated,
            internal: &internal,
            private: self.uplinks.private(number),
            helpers: &self.helpers,
            overlay: self.overlay.as_ref(),
            limit: self.limit(tenant),
        };
        Some(Router {
            netns: names::netns(tenant, store),
            table: router_table(store, inputs),
            guards: self.guards(tenant, store),
            mark,
            uplink,
            legs,
            tunnels,
            inside,
            outside,
            translated,
        })
    }

    fn uplink_items(
        &self,
        pair: &Pair,
        tenant: &TenantName,
        number: u16,
        subnets: &[IpNetwork],
        inside: &mut BTreeSet<Item>,
        outside: &mut BTreeSet<Item>,
    ) {
        outbound_access(pair, number, subnets, inside, outside);
        let has_ipv4 = subnets.iter().any(IpNetwork::is_ipv4);
        // Containers that have a fabric's jumbo frames keep them as far as the host.
        let mtu = self.overlay.map(|overlay| overlay.inner_mtu());
        let mtu = mtu.unwrap_or_default().max(Pair::MTU);
        inside.insert(Item::Mtu(pair.inside.clone(), mtu));
        outside.insert(Item::Mtu(pair.outside.clone(), mtu));
        let route = self.uplinks.route(number).filter(|_| has_ipv4);
        if self.exits.contains_key(tenant) {
            let families = subnets.iter().map(IpNetwork::is_ipv6);
            inside.extend(families.map(|ipv6| exit::wanted::sealed(&pair.inside, number, ipv6)));
        } else if route.is_some() {
            // The host ignores ARP from a link-local address that a VPN's rules route elsewhere.
            let [host, _] = names::uplink_ends(number, false);
            let neighbour = Item::Neighbour(pair.inside.clone(), host.ip(), pair.outside_mac);
            inside.insert(neighbour);
        }
        outside.extend(route);
    }

    fn guards(&self, tenant: &TenantName, store: StoreId) -> Vec<NftTable> {
        let specs = self.networks_of(tenant).map(|(_, spec)| spec);
        let routed = specs.filter(|spec| spec.is_routed() && !spec.layer2);
        let mut all = Vec::from(neighbours::tables(store, routed));
        let mut names = self.networks_of(tenant).map(|(name, _)| name);
        let is_stretched = names.any(|name| self.segments.contains_key(name));
        let overlay = self.overlay.as_ref().filter(|_| is_stretched);
        all.extend(overlay.map(|overlay| transport::wanted::bridge_table(overlay, store)));
        all
    }

    /// What leads from a tenant's router to the other hosts and their containers.
    pub fn far_items(&self, tenant: &TenantName, mesh: &Mesh) -> Vec<Item> {
        let Some(overlay) = &self.overlay else {
            return Vec::new();
        };
        let mut subnets = self.networks_of(tenant).flat_map(|(_, spec)| &spec.subnets);
        let has_ipv6 = subnets.any(IpNetwork::is_ipv6);
        let mut items = overlay.next_hops(&names::overlay(), &mesh.hosts, has_ipv6);
        for (network, _) in self.networks_of(tenant) {
            // Routed also to layer 2, so that both directions of a connection pass both routers.
            items.extend(mesh.routes(overlay, network).map(Item::Route));
            if self.segments.contains_key(network) {
                items.extend(overlay.floods(&names::stretch(network), &mesh.hosts));
            }
        }
        items
    }
}

/// A network's bridge in the router, which has the gateway.
fn bridge_items(bridge: &IfName, spec: &NetworkSpec) -> Vec<Item> {
    let mut items = vec![
        Item::Bridge(bridge.clone()),
        Item::NoSnooping(bridge.clone()),
        Item::Up(bridge.clone()),
    ];
    items.extend(gateways(spec).flat_map(|ip| on_link(bridge, ip)));
    // The router's rules are for routed packets.
    let filters = [
        "bridge/bridge-nf-call-iptables",
        "bridge/bridge-nf-call-ip6tables",
    ];
    items.extend(filters.map(|key| Item::global(key, "0")));
    items
}

/// An address with the route to its subnet. The kernel adds that only once, so nothing would miss it.
fn on_link(link: &IfName, ip: IpNetwork) -> [Item; 2] {
    let subnet = names::prefixed(ip.network(), ip.prefix());
    [
        Item::Address(link.clone(), ip),
        route(subnet, Some(link), None),
    ]
}

/// A new namespace copies IPv4's settings from the host, so each that matters is set.
fn settings(has_ipv6: bool) -> Vec<Item> {
    let disable_ipv6 = if has_ipv6 { "0" } else { "1" };
    let mut all = vec![
        Item::global("ipv4/ip_forward", "1"),
        // The kernel would look for a socket of the router's own for each packet that only passes.
        Item::global("ipv4/ip_early_demux", "0"),
        Item::global("ipv6/conf/all/disable_ipv6", disable_ipv6),
        Item::global("ipv6/conf/all/forwarding", "1"),
        // While no agent runs, a container asks its next DNS server as soon as it is told so.
        Item::global("ipv4/icmp_ratelimit", "0"),
        Item::global("ipv6/icmp/ratelimit", "0"),
        // A client that has closed its sending side may wait longer than the usual minute for its answer.
        Item::global("netfilter/nf_conntrack_tcp_timeout_close_wait", "3600"),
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
        all.extend(off.map(|name| Item::global(&format!("ipv4/conf/{links}/{name}"), "0")));
        // Neighbour discovery would wait a second for the link-local address.
        all.push(Item::global(&format!("ipv6/conf/{links}/accept_dad"), "0"));
    }
    all
}

fn outbound_access(
    pair: &Pair,
    number: u16,
    subnets: &[IpNetwork],
    inside: &mut BTreeSet<Item>,
    outside: &mut BTreeSet<Item>,
) {
    let has = |ipv6| subnets.iter().any(|subnet| subnet.is_ipv6() == ipv6);
    let on_host = |directory, name, value| Item::of_link(directory, &pair.outside, name, value);
    let disable_ipv6 = if has(true) { "0" } else { "1" };
    inside.insert(Item::Up(pair.inside.clone()));
    outside.extend([
        Item::Up(pair.outside.clone()),
        on_host("ipv4/conf", "forwarding", "1"),
        // For ports at 127.0.0.1. A router forwards nothing to such addresses.
        on_host("ipv4/conf", "route_localnet", "1"),
        on_host("ipv6/conf", "accept_ra", "0"),
        on_host("ipv6/conf", "disable_ipv6", disable_ipv6),
    ]);
    if has(true) {
        // The host asks for neighbours from a link-local address, and this one is usable at once.
        let local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
        let local = names::prefixed(local.into(), 64);
        outside.insert(Item::Address(pair.outside.clone(), local));
        outside.insert(on_host("ipv6/conf", "force_forwarding", "1"));
    }
    let everywhere: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    for all in everywhere.into_iter().filter(|all| has(all.is_ipv6())) {
        let [host, router] = names::uplink_ends(number, all.is_ipv6());
        outside.insert(Item::Address(pair.outside.clone(), host));
        inside.extend(on_link(&pair.inside, router));
        let default = names::prefixed(all, 0);
        inside.insert(route(default, Some(&pair.inside), Some(host.ip())));
    }
}
