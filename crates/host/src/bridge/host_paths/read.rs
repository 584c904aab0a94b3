//! Reads the host's interfaces, addresses and routes into a `HostNetworkModel`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::gateway_ports::{GatewayPortReader, OvsBridges};
use super::interfaces::{BridgeForwardingSettings, HostInterface, HostInterfaces, InterfaceRole};
use super::simulate::{HostIpConfigEntry, HostIpKind, HostNetworkModel};
use super::tunnel_peers::{find_dropped_peers_leading_to_gateway, read_ovs_remotes};
use crate::ovs_port_owner::{OvsPortOwner, is_netpipe_bridge};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_spec::{IfName, OvsdbRemote, PortVlans, VlanId, VlanProtocol};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::bridge_vlan;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsBridgeRow, OvsdbClient};
use netpipe_sys::raw_ip_config::{self, RawRoute};

const TUNNEL_KINDS: [&str; 6] = ["gre", "gretap", "ip6gre", "ip6gretap", "vxlan", "geneve"];

type LinksByIndex<'a> = HashMap<u32, &'a Link>;

/// The addresses and routes that netpipe was asked to give the host.
#[derive(Default)]
struct RequestedIps {
    addresses: BTreeSet<IpAddr>,
    routes: BTreeSet<IpNetwork>,
}

impl RequestedIps {
    fn read(ctx: &Context) -> Result<Self> {
        let registry = ctx.registry()?;
        let mut requested = Self::default();

        let prefix = keys::one_host_bridges_prefix(&ctx.host);
        let bridges = registry.list_records::<BridgeRecord>(&prefix)?;
        for config in bridges.into_iter().filter_map(|record| record.ok()?.config) {
            let addresses = config.addresses.iter().map(IpNetwork::ip);
            requested.addresses.extend(addresses);
        }
        for tunnel in registry.list_tunnels_with_decode_errors()?.into_iter().flatten() {
            let addresses = tunnel.addresses.iter().map(IpNetwork::ip);
            requested.addresses.extend(addresses);
            requested.routes.extend(&tunnel.routes);
        }
        for (_, network) in registry.list_decodable_networks()? {
            requested.addresses.extend(&network.gateways);
        }
        let prefix = keys::direct_routes_prefix(&ctx.host);
        for route in registry.list_records::<DirectRouteRecord>(&prefix)? {
            requested.routes.extend(route.map(|route| route.subnet));
        }
        Ok(requested)
    }
}

/// Reads what decides the effect of `steps`.
pub(super) fn read_host_network_from_kernel_and_store(
    ctx: &Context,
    steps: &[Step],
) -> Result<HostNetworkModel> {
    let netlink = &mut ctx.open_host_netlink()?;
    let host_links = links::list(netlink)?;
    let mut interfaces = read_interfaces(netlink, &host_links)?;
    let mut ovs = None;
    if let Some(db) = find_relevant_ovsdb(ctx, steps, &host_links) {
        let rows = ovsdb::list_bridges(&mut OvsdbClient::connect(&db, &ctx.interrupt)?)?;
        for bridge in &rows {
            add_ovs_bridge_to_interface_model(&mut interfaces, bridge);
        }
        ovs = Some(OvsBridges { db, rows });
    }

    let requested = RequestedIps::read(ctx)?;
    let network = HostNetworkModel {
        ovs_remotes: ovs.as_ref().map_or_default(|ovs| read_ovs_remotes(&ovs.rows)),
        ..build_network_model_from_ips_and_routes(
            netlink,
            &host_links,
            interfaces,
            ovs.as_ref(),
            Some(&requested),
        )?
    };
    Ok(HostNetworkModel {
        joining_vlans: read_vlans_that_new_ports_will_get(ctx, steps, &host_links)?,
        gateway_peers: find_dropped_peers_leading_to_gateway(
            ctx,
            netlink,
            &host_links,
            &network,
            steps,
        )?,
        ..network
    })
}

fn read_vlans_that_new_ports_will_get(
    ctx: &Context,
    steps: &[Step],
    host_links: &[Link],
) -> Result<BTreeMap<IfName, PortVlans>> {
    let mut vlans_by_port = BTreeMap::new();
    for step in steps {
        let Step::SetMaster { name, master: Some(bridge), .. } = step else {
            continue;
        };
        let link = host_links.iter().find(|link| link.name == bridge.as_str());
        let default_pvid = link.map_or(Some(VlanId::DEFAULT), |link| link.default_pvid);
        let mut vlans = PortVlans::from_default_pvid(default_pvid);

        let key = keys::bridge_key(&ctx.host, bridge);
        let record = ctx.registry()?.get_record::<BridgeRecord>(&key)?;
        if let Some(recorded) = record.as_ref().and_then(|record| record.vlans_of_port(name)) {
            vlans = recorded.edits.port_vlans_with_edits_applied(vlans, default_pvid);
        }
        vlans_by_port.insert(name.clone(), vlans);
    }
    Ok(vlans_by_port)
}

/// Reads only the kernel. Every static address on a link of netpipe's then counts as requested.
pub(super) fn read_host_network_from_kernel_only(
    netlink: &mut NetlinkSocket,
) -> Result<HostNetworkModel> {
    let host_links = links::list(netlink)?;
    let interfaces = read_interfaces(netlink, &host_links)?;
    build_network_model_from_ips_and_routes(netlink, &host_links, interfaces, None, None)
}

/// Returns the database of Open vSwitch if the steps may concern its bridges. A query may hang, so others do without.
fn find_relevant_ovsdb(ctx: &Context, steps: &[Step], host_links: &[Link]) -> Option<OvsdbRemote> {
    let find_link = |name: &str| host_links.iter().find(|link| link.name == name);
    let is_ovs_link = |link: &Link| {
        let is_master = |other: &Link| Some(other.index) == link.master;
        let master = host_links.iter().find(|other| is_master(other));
        is_openvswitch_or_tun_link(master.unwrap_or(link))
    };

    steps.iter().find_map(|step| match step {
        Step::Ovs(
            OvsStep::DelBridge { db, .. }
            | OvsStep::SetBridge { db, .. }
            | OvsStep::AddPort { db, .. }
            | OvsStep::SetPort { db, .. }
            | OvsStep::DelPort { db, .. },
        ) => Some(db.clone()),
        Step::DelAddress { dev, .. } => {
            let is_ovs = find_link(dev.as_str()).is_some_and(is_ovs_link);
            (is_ovs && ctx.has_ovs()).then(|| ctx.ovsdb_address())
        }
        Step::Nic(NicSubinterfaceStep::AddVlan(vlan)) => {
            let is_ovs = find_link(vlan.parent.as_str()).is_some_and(is_ovs_link);
            (is_ovs && ctx.has_ovs()).then(|| ctx.ovsdb_address())
        }
        _ => None,
    })
}

pub(super) fn read_interfaces(
    netlink: &mut NetlinkSocket,
    host_links: &[Link],
) -> Result<HostInterfaces> {
    let by_index = LinksByIndex::from_iter(host_links.iter().map(|link| (link.index, link)));
    let memberships = bridge_vlan::list(netlink)
        .or_fail_with(|| "cannot read the VLANs of bridges".into())?
        .into_iter();
    let mut vlans: HashMap<_, _> = memberships.map(|port| (port.index, port.vlans)).collect();

    let mut interfaces = HostInterfaces::default();
    for link in host_links {
        let interface = HostInterface {
            role: classify_link(link, &by_index),
            master: find_master(link, &by_index).map(|master| master.name.clone()),
            vlans: vlans.remove(&link.index),
            mac: link.mac,
            is_up: link.up,
            has_carrier: link.carrier,
            is_created_by_netpipe: links::has_owner_mark(link),
            is_passed_through: false,
        };
        interfaces.0.insert(link.name.clone(), interface);
    }
    Ok(interfaces)
}

/// Returns the link that takes the frames of `link`. A VRF does not: its members keep their addresses.
fn find_master<'a>(link: &Link, by_index: &LinksByIndex<'a>) -> Option<&'a Link> {
    let master = *by_index.get(&link.master?)?;
    (master.kind.as_deref() != Some("vrf")).then_some(master)
}

fn classify_link(link: &Link, by_index: &LinksByIndex<'_>) -> InterfaceRole {
    let local_peer = link.peer.filter(|_| !link.peer_in_other_netns);
    let peer = local_peer.and_then(|index| by_index.get(&index));
    let is_port = find_master(link, by_index).is_some();
    // The names that Docker, Podman, LXC and systemd-nspawn give.
    let has_guest_name = ["veth", "vb-", "ve-"].iter().any(|start| link.name.starts_with(start));

    match (link.kind.as_deref().unwrap_or_default(), peer, link.vlan) {
        ("bridge" | "bond" | "team", ..) => InterfaceRole::Bridge(BridgeForwardingSettings {
            filters_vlans: link.vlan_filtering,
            protocol: link.vlan_protocol,
            is_paused: false,
        }),
        (_, Some(lower), Some(tag)) => InterfaceRole::Vlan { lower: lower.name.clone(), tag },
        ("macvlan" | "ipvlan", Some(lower), _) => {
            InterfaceRole::Subinterface { lower: lower.name.clone() }
        }
        ("veth", Some(peer), _) if find_master(peer, by_index).is_some() => {
            InterfaceRole::EntersBridge { port: peer.name.clone() }
        }
        // If the host is itself a container, its NIC is a veth too.
        ("veth", ..) if links::has_owner_mark(link) => InterfaceRole::Guest,
        ("veth", None, _) if is_port && has_guest_name => InterfaceRole::Guest,
        ("tun", ..) if is_port => InterfaceRole::Guest,
        (kind, ..) if TUNNEL_KINDS.contains(&kind) => InterfaceRole::Tunnel,
        _ if link.is_loopback() => InterfaceRole::Guest,
        _ => InterfaceRole::Nic,
    }
}

fn add_ovs_bridge_to_interface_model(interfaces: &mut HostInterfaces, bridge: &OvsBridgeRow) {
    for port in &bridge.ports {
        for row in &port.interfaces {
            let entry = interfaces.0.entry(row.name.clone());
            let interface = entry.or_insert_with(|| HostInterface {
                is_up: !port.has_only_host_link_interfaces(),
                ..HostInterface::default()
            });
            interface.vlans = port.to_linux_bridge_vlans();

            if row.name == bridge.name {
                interface.is_created_by_netpipe = is_netpipe_bridge(bridge);
                interface.role = InterfaceRole::Bridge(BridgeForwardingSettings {
                    filters_vlans: true,
                    protocol: VlanProtocol::Dot1q,
                    is_paused: false,
                });
                continue;
            }

            interface.master = Some(bridge.name.clone());
            let owner = OvsPortOwner::from_port(port);
            if row.is_tunnel() {
                interface.role = InterfaceRole::Tunnel;
                interface.is_created_by_netpipe = owner == OvsPortOwner::Netpipe;
            } else if !port.has_only_host_link_interfaces() {
                // A patch port leads to its `peer`.
                let port = row.options.get("peer").unwrap_or(&row.name).clone();
                interface.role = InterfaceRole::EntersBridge { port };
            } else if !matches!(owner, OvsPortOwner::Netpipe | OvsPortOwner::Unknown) {
                interface.role = InterfaceRole::Guest;
            }
        }
    }
}

fn build_network_model_from_ips_and_routes(
    netlink: &mut NetlinkSocket,
    host_links: &[Link],
    interfaces: HostInterfaces,
    ovs: Option<&OvsBridges>,
    requested: Option<&RequestedIps>,
) -> Result<HostNetworkModel> {
    let mut addresses_by_link = BTreeMap::<u32, Vec<InterfaceAddress>>::new();
    for address in links::list_addresses(netlink)? {
        if !address.is_ipv6_link_local() {
            let addresses = addresses_by_link.entry(address.link).or_default();
            addresses.push(address);
        }
    }
    let mut routes_by_link = read_foreign_off_subnet_routes_by_link(netlink, requested)?;

    let mut reader = GatewayPortReader {
        netlink,
        host_links,
        interfaces: &interfaces,
        ovs,
        ports_by_bridge: HashMap::new(),
    };
    let mut entries = Vec::new();
    for link in host_links {
        let addresses = addresses_by_link.remove(&link.index).unwrap_or_default();
        let routes = routes_by_link.remove(&link.index).unwrap_or_default();
        let is_own_link =
            interfaces.get(&link.name).is_some_and(|interface| interface.is_created_by_netpipe);

        for address in &addresses {
            let is_served = |route: &&RawRoute| is_source_of_route(address, &addresses, route);
            let served_routes = Vec::from_iter(routes.iter().filter(is_served));
            let ip = address.ip;
            entries.push(Some(HostIpConfigEntry {
                link: link.name.clone(),
                ip,
                kind: match ip {
                    IpNetwork::V4(ip) if ip.ip().is_link_local() => HostIpKind::Autoconfigured,
                    // An address from DHCPv6 has the prefix length 128.
                    IpNetwork::V6(ip) if address.temporary && ip.prefix() < 128 => {
                        HostIpKind::Autoconfigured
                    }
                    _ => HostIpKind::Address,
                },
                is_requested: requested.map_or(is_own_link, |ips| ips.addresses.contains(&ip.ip())),
                is_vital: address.temporary || !served_routes.is_empty(),
                gateways: Vec::from_iter(served_routes.iter().filter_map(|route| route.gateway)),
                gateway_ports: reader
                    .find_or_probe_ports_leading_to_gateways(link, &served_routes)?,
            }));
        }

        for route in &routes {
            let is_source = |address| is_source_of_route(address, &addresses, route);
            if !addresses.iter().any(is_source) {
                entries.push(Some(HostIpConfigEntry {
                    link: link.name.clone(),
                    ip: route.destination,
                    kind: if route.is_proto_ra() {
                        HostIpKind::AdvertisedRoute
                    } else {
                        HostIpKind::Route
                    },
                    is_requested: false,
                    is_vital: true,
                    gateways: Vec::from_iter(route.gateway),
                    gateway_ports: reader
                        .find_or_probe_ports_leading_to_gateways(link, &[route])?,
                }));
            }
        }
    }

    Ok(HostNetworkModel { interfaces, addresses: entries, ..HostNetworkModel::default() })
}

pub(super) fn list_default_gateways(netlink: &mut NetlinkSocket) -> Result<Vec<IpAddr>> {
    let routes = raw_ip_config::list_routes_of_all_links(netlink)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    let defaults = routes.iter().filter(|(_, route)| route.is_default());
    Ok(defaults.filter_map(|(_, route)| route.gateway).collect())
}

/// Reads each link's routes that lead beyond its own subnets and are not netpipe's. Keeps one for each gateway.
fn read_foreign_off_subnet_routes_by_link(
    netlink: &mut NetlinkSocket,
    requested: Option<&RequestedIps>,
) -> Result<BTreeMap<u32, Vec<RawRoute>>> {
    let all_routes = raw_ip_config::list_routes_of_all_links(netlink)
        .or_fail_with(|| "cannot read the host's routes".into())?;

    let mut routes_by_link = BTreeMap::<u32, Vec<RawRoute>>::new();
    let mut next_hops = BTreeSet::new();
    for (link, route) in all_routes {
        let leads_on = route.is_unicast() && (route.gateway.is_some() || route.is_default());
        let is_requested = requested.is_some_and(|ips| ips.routes.contains(&route.destination));
        // netpipe's routes to a tenant's exit are in other tables.
        if leads_on
            && !is_requested
            && route.table == u32::from(libc::RT_TABLE_MAIN)
            && next_hops.insert((link, route.gateway, route.destination.is_ipv4()))
        {
            routes_by_link.entry(link).or_default().push(route);
        }
    }
    Ok(routes_by_link)
}

/// Returns whether the route's packets may leave from `address`, which is one of its link's `addresses`.
fn is_source_of_route(
    address: &InterfaceAddress,
    addresses: &[InterfaceAddress],
    route: &RawRoute,
) -> bool {
    let reaches_gateway =
        |address: &InterfaceAddress| route.gateway.is_some_and(|ip| address.ip.contains(ip));
    address.ip.is_ipv4() == route.destination.is_ipv4()
        && (reaches_gateway(address) || !addresses.iter().any(reaches_gateway))
}
