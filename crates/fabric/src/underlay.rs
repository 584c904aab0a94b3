//! This host in the *underlay*, the existing network that carries the fabric's tunnels: chooses its
//! address and its path MTU, and publishes them in the store. They go into the host's *VTEP*
//! (tunnel endpoint) record.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnetwork::IpNetwork;

use crate::admin::update_record_with_cas;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, links};
use netpipe_plan::router::names;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, VtepRecord};
use netpipe_registry::keys;
use netpipe_spec::{
    FabricTransport, IfName, PortProtocol, escape_and_truncate, join_with_commas, subnets_overlap,
};
use netpipe_store::KvCache;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_sys::{link, reachability};
use netpipe_tenants::mesh;

/// The maximum number of subnets that a host publishes.
const MAX_PUBLISHED_SUBNETS: usize = 16;

/// The maximum number of addresses that a host publishes.
const MAX_PUBLISHED_ADDRESSES: usize = 256;

/// The lowest path MTU that is probed. IPv6 needs 1,280 bytes, and few IPv4 paths allow less.
const MIN_MTU: u32 = 1000;

/// The highest MTU that is used. Larger packets gain nothing, and tunnels are limited to 64 KiB.
const MAX_MTU: u32 = 9000;

/// The MTU that is assumed if the interface's MTU is unknown.
const DEFAULT_MTU: u32 = 1500;

/// The maximum number of other hosts towards which a new address and its path MTU are determined.
const MAX_SAMPLED_PEERS: usize = 8;

/// The number of ports to try when the fabric's WireGuard port is taken.
const MAX_WIREGUARD_PORT_ATTEMPTS: usize = 64;

/// The link kinds that VPN software creates.
const VPN_LINK_KINDS: [&str; 7] = [
    "wireguard",
    "tun",
    "ovpn",
    "ovpn-dco",
    "xfrm",
    "vti",
    "vti6",
];

fn open_netlink() -> Result<NetlinkSocket> {
    NetlinkSocket::open().or_fail_with(|| "cannot open a netlink socket".into())
}

pub fn is_local_address(ip: IpAddr) -> Result<bool> {
    let addresses = links::list_non_tenant_addresses(&mut open_netlink()?)?;
    Ok(addresses.iter().any(|address| address.ip.ip() == ip))
}

/// Returns a documentation address (RFC 5737, RFC 3849) that only the default route matches. Only
/// its route is looked up; nothing is sent.
fn default_route_lookup_address(ipv6: bool) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into()
    } else {
        Ipv4Addr::new(203, 0, 113, 255).into()
    }
}

/// Returns the source address of the route to the first routable host in `others`, or else of the
/// default route.
pub fn source_address_towards(others: &[IpAddr], ipv6: bool) -> Result<Option<IpAddr>> {
    let default_destination = default_route_lookup_address(ipv6);
    let mut netlink = open_netlink()?;
    Ok(others
        .iter()
        .chain([&default_destination])
        .filter_map(|destination| {
            route_get::lookup_route_to_ip(&mut netlink, *destination, None).ok()
        })
        .filter(|route| !route.is_local)
        .filter_map(|route| route.source)
        .find(|ip| is_routable_unicast(*ip)))
}

/// Returns whether `ip` is an address at which other hosts could reach this host.
pub fn is_routable_unicast(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => {
            v6.is_unicast_link_local() || names::uplink_supernet(IpFamily::V6).contains(ip)
        }
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// Returns whether a link's name is that of a container engine's bridge.
fn is_engine_bridge(link: &Link) -> bool {
    const DOCKER_SHORT_ID_LEN: usize = 12;

    // Docker names a network's bridge `br-` plus its ID; a name like `br-lan` belongs to the
    // administrator.
    let is_id = |id: &str| {
        id.len() == DOCKER_SHORT_ID_LEN && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let has_engine_prefix = ["docker", "podman", "cni"]
        .iter()
        .any(|prefix| link.name.starts_with(prefix));
    has_engine_prefix || link.name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the host's routable addresses, except those on container engines' bridges and those
/// inside tenants.
fn list_interface_addresses() -> Result<Vec<IpNetwork>> {
    let mut netlink = open_netlink()?;
    let mut engine_bridges = links::list(&mut netlink)?;
    engine_bridges.retain(is_engine_bridge);

    Ok(links::list_non_tenant_addresses(&mut netlink)?
        .into_iter()
        .filter(|address| {
            is_routable_unicast(address.ip.ip())
                && engine_bridges.iter().all(|link| link.index != address.link)
        })
        .map(|address| address.ip)
        .collect())
}

pub fn addresses_to_publish() -> Result<Vec<IpAddr>> {
    let addresses: std::collections::BTreeSet<_> = list_interface_addresses()?
        .iter()
        .map(IpNetwork::ip)
        .collect();
    Ok(addresses
        .into_iter()
        .take(MAX_PUBLISHED_ADDRESSES)
        .collect())
}

pub fn subnets_to_publish() -> Result<Vec<IpNetwork>> {
    let subnets: BTreeSet<_> = list_interface_addresses()?
        .into_iter()
        .map(|ip| names::build_ip_network(ip.network(), ip.prefix()))
        .collect();
    Ok(subnets.into_iter().take(MAX_PUBLISHED_SUBNETS).collect())
}

/// Chooses the address for `fabric init`: the source address of the default route, or else the
/// host's only address.
pub fn choose_default_address() -> Result<IpAddr> {
    let addresses: Vec<_> = list_interface_addresses()?
        .iter()
        .map(IpNetwork::ip)
        .collect();

    for ipv6 in [false, true] {
        let family_addresses: Vec<_> = addresses.iter().filter(|ip| ip.is_ipv6() == ipv6).collect();
        match (source_address_towards(&[], ipv6)?, &family_addresses[..]) {
            (Some(ip), _) | (None, &[&ip]) => return Ok(ip),
            (None, []) => {}
            (None, _) => break,
        }
    }

    let available = if addresses.is_empty() {
        "none".into()
    } else {
        join_with_commas(&addresses)
    };
    Err(Error::usage(format!(
        "this host has no default route that shows which address other hosts can reach; it has \
         {available}"
    ))
    .with_hint("pass --advertise ADDRESS"))
}

/// Returns the interface that has the address `local`.
fn find_link_by_address(local: IpAddr) -> Result<Option<Link>> {
    let mut netlink = open_netlink()?;
    let address = links::list_addresses(&mut netlink)?
        .into_iter()
        .find(|address| address.ip.ip() == local);
    Ok(address.and_then(|address| {
        link::get_by_index(&mut netlink, address.link)
            .ok()
            .flatten()
    }))
}

/// Returns the MTU of the interface that has the address `local`. Returns `None` if no interface
/// has it, and for loopback, whose addresses are reached through other interfaces.
pub fn mtu_of_link_with_address(local: IpAddr) -> Result<Option<u32>> {
    let link = find_link_by_address(local)?;
    Ok(link.filter(|link| !link.is_loopback()).map(|link| link.mtu))
}

/// Chooses the interface to which the host's unencrypted fabric packets are pinned, or `None` for
/// no pinning, as with WireGuard. It must have the host's address, lead to all other hosts, and
/// either be a VPN interface or not carry the default route. An earlier choice is kept while the
/// address or its routes are missing.
pub fn choose_pinned_vpn_or_secondary_link(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<IfName>> {
    let pinned = membership.fixed.link.clone();
    let is_new = |link: &Link| {
        pinned
            .as_ref()
            .is_none_or(|name| name.as_str() != link.name)
    };
    if membership.fabric.transport == FabricTransport::Wireguard {
        return Ok(None);
    }
    let Some(link) = find_link_by_address(membership.local)?.filter(is_new) else {
        return Ok(pinned);
    };

    let mut netlink = open_netlink()?;
    let addresses = links::list_addresses(&mut netlink)?;
    let local_address = addresses
        .iter()
        .find(|address| address.ip.ip() == membership.local);
    // Do not pin one of two NICs in the same subnet, because the kernel may choose either.
    let mut other_links_addresses = addresses
        .iter()
        .filter(|address| address.link != link.index);
    let shares_subnet = local_address.is_some_and(|local| {
        other_links_addresses.any(|address| subnets_overlap(address.ip, local.ip))
    });

    let mut egress_link = |destination| {
        route_get::lookup_route_to_ip(&mut netlink, destination, None)
            .ok()
            .map(|route| route.link)
    };
    let is_vpn = link
        .kind
        .as_deref()
        .is_some_and(|kind| VPN_LINK_KINDS.contains(&kind));
    if !is_vpn {
        let default_destination = default_route_lookup_address(membership.local.is_ipv6());
        let is_secondary = !shares_subnet
            && egress_link(default_destination).is_some_and(|index| index != link.index);
        if !is_secondary {
            return Ok(None);
        }
    }

    // Pin the link only if the routes to all other hosts use it.
    let mut peers = membership.overlay_config().peer_hosts(hosts).peekable();
    let has_peers = peers.peek().is_some();
    let leads_to_all =
        has_peers && peers.all(|(_, vtep)| egress_link(vtep.address) == Some(link.index));
    Ok(if leads_to_all {
        link.name.parse().ok()
    } else {
        None
    })
}

/// Chooses a new host's WireGuard port: the `requested` port, or else the first free port starting
/// at the fabric's port. Returns `None` if the fabric's port is chosen, or if the fabric does not
/// use WireGuard.
pub fn choose_wireguard_port(
    ctx: &Context,
    fabric: &FabricRecord,
    requested: Option<u16>,
) -> Result<Option<u16>> {
    // Only WireGuard needs a free port. VXLAN can share its port with the kernel's other tunnels,
    // and a conflict is reported later.
    let (FabricTransport::Wireguard, Some(fabric_port)) = (fabric.transport, fabric.port) else {
        if requested.is_some() {
            return Err(
                Error::usage("only WireGuard has a port for each host").with_hint("omit --port")
            );
        }
        return Ok(None);
    };

    // Test both address families, because WireGuard binds its port in both.
    let wildcards = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    // Check the published ports too: they are NAT rules, and may have no socket.
    let records = ctx.registry()?.attachments_publishing_ports()?;
    let published = records.iter().flat_map(|record| &record.publish);
    let published = published.filter(|mapping| mapping.protocol == PortProtocol::Udp);
    let is_free = |port: &u16| {
        let bind = |ip: IpAddr| UdpSocket::bind((ip, *port)).err().map(|error| error.kind());
        published
            .clone()
            .all(|mapping| !mapping.host_ports().contains(port))
            && wildcards
                .iter()
                .all(|ip| bind(*ip) != Some(ErrorKind::AddrInUse))
    };

    let first = requested.unwrap_or(fabric_port);
    let mut ports = (first..=requested.unwrap_or(u16::MAX)).take(MAX_WIREGUARD_PORT_ATTEMPTS);
    let port = ports.find(is_free).ok_or_else(|| {
        Error::failed(format!("cannot use UDP port {first}: it is in use"))
            .with_hint("pass another --port; `ss -lunp`, `wg` and `netpipe ls` show what uses it")
    })?;
    Ok((port != fabric_port).then_some(port))
}

/// Warns if this host has its own WireGuard port and other hosts run a release that knows only the
/// fabric's port. Their agents keep switching back to the fabric's port.
pub fn warn_if_old_hosts_ignore_custom_port(ctx: &Context, membership: &FabricMembership) {
    let Some(port) = membership.fixed.port else {
        return;
    };

    let hosts = mesh::read_fabric_hosts(ctx).unwrap_or_default();
    let old_hosts = hosts
        .0
        .iter()
        .filter(|(name, (_, vtep))| **name != membership.name && vtep.port.is_none());
    let old_hosts = Vec::from_iter(old_hosts.map(|(name, _)| escape_and_truncate(name)));
    if !old_hosts.is_empty() {
        ctx.warn(format!(
            "an earlier netpipe does not know this host's UDP port {port}, and intermittently \
             loses packets to it; upgrade {}",
            join_with_commas(&old_hosts)
        ));
    }
}

pub fn wireguard_port(membership: &FabricMembership) -> Option<u16> {
    let port = membership.overlay_config().port;
    port.filter(|_| membership.fabric.transport == FabricTransport::Wireguard)
}

/// Returns the host's LAN address, if the host is behind NAT or the other hosts see a different
/// address.
pub fn local_address_behind_nat(membership: &FabricMembership) -> Option<IpAddr> {
    (membership.behind_nat || membership.local != membership.address).then_some(membership.local)
}

pub fn link_mtu_or_default(local: IpAddr) -> Result<u32> {
    Ok(mtu_of_link_with_address(local)?.map_or(DEFAULT_MTU, |mtu| mtu.min(MAX_MTU)))
}

/// Returns the path MTU: the interface's MTU, unless pings show that the path to a peer has a lower
/// MTU than both of its ends. `peers` holds each peer's address and MTU.
pub fn probe_path_mtu(local: IpAddr, peers: &[(IpAddr, u32)]) -> Result<u32> {
    let link_mtu = link_mtu_or_default(local)?;
    let probe_narrower_path = |&(peer_ip, peer_mtu): &(IpAddr, u32)| {
        let passes = |mtu: u32| reachability::measure_unfragmented_rtt(peer_ip, mtu).is_some();
        let max_mtu = link_mtu.min(peer_mtu);
        // Require the smallest probe to pass, so that a host which answers no ping at all is
        // ignored.
        (!passes(max_mtu) && passes(MIN_MTU))
            .then(|| reachability::find_path_mtu(MIN_MTU..max_mtu, passes))
    };

    let narrowest = std::thread::scope(|scope| {
        let threads: Vec<_> = peers
            .iter()
            .map(|peer| scope.spawn(move || probe_narrower_path(peer)))
            .collect();
        threads
            .into_iter()
            .filter_map(|thread| thread.join().ok()?)
            .min()
    });
    Ok(narrowest.unwrap_or(link_mtu))
}

/// How many times a host overwrites a different address in its published record. After that, it
/// assumes that a clone of this machine is writing the same record.
const MAX_ADDRESS_OVERWRITES: usize = 5;

/// Returns the underlay address and MTU that the host should use. Prefers the originally chosen
/// address, then the current one, if the host still has it. Otherwise takes both values from the
/// route to the other hosts. Returns `None` if there is no usable route, or if the host must wait
/// for its pinned address to return.
pub fn desired_address_and_mtu(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<(IpAddr, u32)>> {
    for (local, mtu) in [membership.chosen, (membership.local, membership.mtu)] {
        if is_local_address(local)? {
            let limit = mtu_of_link_with_address(local)?;
            return Ok(Some((local, mtu.min(limit.unwrap_or(mtu)))));
        }
    }
    if membership.fixed.is_given {
        return Ok(None);
    }

    let peers = membership
        .overlay_config()
        .peer_hosts(hosts)
        .filter(|(_, vtep)| !vtep.behind_nat);
    let peers: Vec<_> = peers.map(|(_, vtep)| (vtep.address, vtep.mtu)).collect();
    let is_free = |ip: &IpAddr| peers.iter().all(|(peer_ip, _)| peer_ip != ip);
    let sample = &peers[..peers.len().min(MAX_SAMPLED_PEERS)];
    let others = sample
        .iter()
        .map(|(ip, _)| ip)
        .chain(&membership.fabric.managers);
    let others: Vec<_> = others
        .copied()
        .filter(|ip| *ip != membership.address)
        .collect();

    // The new address must be free, and on the pinned link if there is one.
    let source = source_address_towards(&others, membership.local.is_ipv6())?;
    let Some(local) = source.filter(is_free) else {
        return Ok(None);
    };
    if let Some(pinned) = &membership.fixed.link
        && find_link_by_address(local)?.is_none_or(|link| link.name != pinned.as_str())
    {
        return Ok(None);
    }

    let (_, chosen_mtu) = membership.chosen;
    let mtu = probe_path_mtu(local, sample)?.min(chosen_mtu);
    Ok(Some((local, mtu)))
}

/// Publishes the host's tunnel endpoint (VTEP) record. Holds the address that was published last,
/// and how often publishing it overwrote a different address.
#[derive(Default)]
pub struct VtepPublisher(Option<(IpAddr, usize)>);

impl VtepPublisher {
    /// Updates the host's VTEP record if it is out of date.
    pub fn publish(
        &mut self,
        cache: &KvCache,
        membership: &FabricMembership,
        member_fails: bool,
        reachable_hosts: &BTreeSet<u16>,
        stored: &VtepRecord,
    ) -> Result<()> {
        let subnets = subnets_to_publish()?;
        let addresses = addresses_to_publish()?;
        let change = |vtep: &mut VtepRecord| {
            vtep.addresses.clone_from(&addresses);
            vtep.subnets.clone_from(&subnets);
            vtep.address = membership.address;
            vtep.mtu = membership.mtu;
            vtep.behind_nat = membership.behind_nat;
            vtep.member_fails = member_fails;
            vtep.port = wireguard_port(membership);
            vtep.local = local_address_behind_nat(membership);
            vtep.reachable_hosts.clone_from(reachable_hosts);
        };

        let mut desired = stored.clone();
        change(&mut desired);
        if desired == *stored {
            return Ok(());
        }

        // Stop competing with another machine that keeps writing its own address into this record.
        let previous = self.0.filter(|(ip, _)| *ip == membership.address);
        let overwrites = previous.map_or(0, |(_, overwrites)| overwrites);
        let is_overwrite = stored.address != membership.address;
        let (chosen_address, _) = membership.chosen;
        let has_changed_address = membership.local != chosen_address;
        if overwrites >= MAX_ADDRESS_OVERWRITES && is_overwrite && has_changed_address {
            return Err(Error::conflict(format!(
                "the machine at {} has this host's key: if this one is its clone, run `netpipe \
                 fabric leave --force` here",
                stored.address
            )));
        }

        update_record_with_cas(cache, &keys::vtep_key(&membership.name), change)?;
        let overwrites = overwrites + usize::from(is_overwrite);
        self.0 = Some((membership.address, overwrites));
        Ok(())
    }
}
