//! This host in the underlay network: chooses its address and its path MTU, and publishes them in the store.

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
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_sys::{link, reachability};
use netpipe_tenants::mesh;

/// The maximum number of subnets that a host publishes.
const MAX_PUBLISHED_SUBNETS: usize = 16;

/// The same for its addresses.
const MAX_PUBLISHED_ADDRESSES: usize = 256;

/// The lowest path MTU that is probed. IPv6 needs 1,280 bytes, and few IPv4 paths have less.
const MIN_MTU: u32 = 1000;

/// The highest MTU that is used. Larger packets gain nothing, and tunnels are limited to 64 KiB.
const MAX_MTU: u32 = 9000;

/// The number of ports that are tried when the fabric's WireGuard port is taken.
const MAX_WIREGUARD_PORT_ATTEMPTS: usize = 64;

/// The kinds of link that VPNs make.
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
    NetlinkSocket::open().or_fail_with(|| "cannot open netlink".into())
}

pub fn is_local_address(ip: IpAddr) -> Result<bool> {
    let all = links::list_non_tenant_addresses(&mut open_netlink()?)?;
    Ok(all.iter().any(|address| address.ip.ip() == ip))
}

/// An address behind the default route (RFC 5737, RFC 3849). Only its route is looked up; nothing is sent.
fn default_route_lookup_address(ipv6: bool) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into()
    } else {
        Ipv4Addr::new(203, 0, 113, 255).into()
    }
}

/// The source address of the route to the first routable host in `others`, or else of the default route.
pub fn source_address_towards(others: &[IpAddr], ipv6: bool) -> Result<Option<IpAddr>> {
    let far = default_route_lookup_address(ipv6);
    let mut netlink = open_netlink()?;
    let routes = others
        .iter()
        .chain([&far])
        .filter_map(|to| route_get::lookup_route_to_ip(&mut netlink, *to, None).ok());
    let mut sources = routes
        .filter(|way| !way.is_own)
        .filter_map(|way| way.source);
    Ok(sources.find(|ip| is_routable_unicast(*ip)))
}

/// Whether other hosts could reach this one at `ip`.
pub fn is_routable_unicast(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || names::uplink_supernet(true).contains(ip),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// The addresses of the host's interfaces, except those of container engines' bridges and those inside tenants.
fn list_interface_addresses() -> Result<Vec<IpNetwork>> {
    let mut netlink = open_netlink()?;
    let mut engines = links::list(&mut netlink)?;
    engines.retain(|link| {
        // Docker names the bridge of a network after its id; `br-lan` is the administrator's.
        let is_id = |id: &str| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit());
        let mut stems = ["docker", "podman", "cni"].iter();
        stems.any(|stem| link.name.starts_with(stem))
            || link.name.strip_prefix("br-").is_some_and(is_id)
    });
    let all = links::list_non_tenant_addresses(&mut netlink)?.into_iter();
    let all = all.filter(|address| {
        is_routable_unicast(address.ip.ip())
            && engines.iter().all(|link| link.index != address.link)
    });
    Ok(all.map(|address| address.ip).collect())
}

pub fn addresses_to_publish() -> Result<Vec<IpAddr>> {
    let all: std::collections::BTreeSet<_> = list_interface_addresses()?
        .iter()
        .map(IpNetwork::ip)
        .collect();
    Ok(all.into_iter().take(MAX_PUBLISHED_ADDRESSES).collect())
}

pub fn subnets_to_publish() -> Result<Vec<IpNetwork>> {
    let all = list_interface_addresses()?
        .into_iter()
        .map(|ip| names::build_ip_network(ip.network(), ip.prefix()));
    let all: BTreeSet<_> = all.collect();
    Ok(all.into_iter().take(MAX_PUBLISHED_SUBNETS).collect())
}

/// The address for `fabric init`: the source address of the default route, or the host's only address.
pub fn choose_default_address() -> Result<IpAddr> {
    let all: Vec<_> = list_interface_addresses()?
        .iter()
        .map(IpNetwork::ip)
        .collect();
    for ipv6 in [false, true] {
        let own: Vec<_> = all.iter().filter(|ip| ip.is_ipv6() == ipv6).collect();
        match (source_address_towards(&[], ipv6)?, &own[..]) {
            (Some(ip), _) | (None, &[&ip]) => return Ok(ip),
            (None, []) => {}
            (None, _) => break,
        }
    }
    let has = if all.is_empty() {
        "none".into()
    } else {
        join_with_commas(&all)
    };
    Err(Error::usage(format!(
        "this host has no default route that shows which address other hosts can reach; it has \
         {has}"
    ))
    .with_hint("pass --advertise ADDRESS"))
}

/// The interface that has the address `local`.
fn find_link_by_address(local: IpAddr) -> Result<Option<Link>> {
    let mut netlink = open_netlink()?;
    let held = links::list_addresses(&mut netlink)?
        .into_iter()
        .find(|address| address.ip.ip() == local);
    Ok(held.and_then(|held| link::get_by_index(&mut netlink, held.link).ok().flatten()))
}

/// The MTU of the interface that has the address `local`. `None` for loopback, which is reached through other
/// interfaces.
pub fn mtu_of_link_with_address(local: IpAddr) -> Result<Option<u32>> {
    let link = find_link_by_address(local)?;
    Ok(link.filter(|link| !link.is_loopback()).map(|link| link.mtu))
}

/// The interface to which the host's unencrypted packets keep: a VPN's, or that of a network beside the default
/// route, if it leads to all other hosts. It stays the same while the address or its routes are away.
pub fn choose_pinned_vpn_or_secondary_link(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<IfName>> {
    let kept = membership.fixed.link.clone();
    let is_new = |link: &Link| kept.as_ref().is_none_or(|name| name.as_str() != link.name);
    if membership.fabric.transport == FabricTransport::Wireguard {
        return Ok(None);
    }
    let Some(link) = find_link_by_address(membership.local)?.filter(is_new) else {
        return Ok(kept);
    };
    let mut netlink = open_netlink()?;
    let all = links::list_addresses(&mut netlink)?;
    let own_subnet = all.iter().find(|held| held.ip.ip() == membership.local);
    // The kernel may choose either of two cards in one LAN.
    let mut others = all.iter().filter(|held| held.link != link.index);
    let is_shared =
        own_subnet.is_some_and(|own| others.any(|held| subnets_overlap(held.ip, own.ip)));
    let mut leaves_by = |to| {
        route_get::lookup_route_to_ip(&mut netlink, to, None)
            .ok()
            .map(|way| way.link)
    };
    let is_private = link
        .kind
        .as_deref()
        .is_some_and(|it| VPN_LINK_KINDS.contains(&it))
        || !is_shared
            && leaves_by(default_route_lookup_address(membership.local.is_ipv6()))
                .is_some_and(|it| it != link.index);
    let mut peers = membership.overlay_config().peer_hosts(hosts).peekable();
    let leads_to_all = is_private
        && peers.peek().is_some()
        && peers.all(|(_, vtep)| leaves_by(vtep.address) == Some(link.index));
    Ok(link.name.parse().ok().filter(|_| leads_to_all))
}

/// The WireGuard port of a new host, unless that is the fabric's: the given one, or the next free one.
pub fn choose_wireguard_port(
    ctx: &Context,
    fabric: &FabricRecord,
    given: Option<u16>,
) -> Result<Option<u16>> {
    // VXLAN can share its port with the kernel's other tunnels; a conflict is reported later.
    let Some(usual) = fabric
        .port
        .filter(|_| fabric.transport == FabricTransport::Wireguard)
    else {
        return given.map_or(Ok(None), |_| {
            Err(Error::usage("only WireGuard has a port for each host").with_hint("omit --port"))
        });
    };
    // WireGuard takes its port in both families.
    let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    // A published port is a rule of NAT, and has no socket.
    let records = ctx.registry()?.attachments_publishing_ports()?;
    let published = records.iter().flat_map(|record| &record.publish);
    let published = published.filter(|it| it.protocol == PortProtocol::Udp);
    let is_free = |port: &u16| {
        let bind = |ip: IpAddr| UdpSocket::bind((ip, *port)).err().map(|it| it.kind());
        published.clone().all(|it| !it.host_ports().contains(port))
            && any.iter().all(|ip| bind(*ip) != Some(ErrorKind::AddrInUse))
    };
    let first = given.unwrap_or(usual);
    let mut ports = (first..=given.unwrap_or(u16::MAX)).take(MAX_WIREGUARD_PORT_ATTEMPTS);
    let port = ports.find(is_free).ok_or_else(|| {
        Error::failed(format!("cannot use UDP port {first}: it is in use"))
            .with_hint("pass another --port; `ss -lunp`, `wg` and `netpipe ls` show what uses it")
    })?;
    Ok((port != usual).then_some(port))
}

/// Warns of the hosts whose release knows only the fabric's port. Their agents keep going back to that one.
pub fn warn_if_old_hosts_ignore_custom_port(ctx: &Context, membership: &FabricMembership) {
    let Some(port) = membership.fixed.port else {
        return;
    };
    let hosts = mesh::read_fabric_hosts(ctx).unwrap_or_default();
    let older = hosts
        .0
        .iter()
        .filter(|(name, (_, vtep))| **name != membership.name && vtep.port.is_none());
    let older = Vec::from_iter(older.map(|(name, _)| escape_and_truncate(name)));
    if !older.is_empty() {
        ctx.warn(format!(
            "an earlier netpipe does not know this host's UDP port {port}, and loses packets to it now and then; upgrade {}",
            join_with_commas(&older)
        ));
    }
}

pub fn wireguard_port(membership: &FabricMembership) -> Option<u16> {
    let port = membership.overlay_config().port;
    port.filter(|_| membership.fabric.transport == FabricTransport::Wireguard)
}

/// The host's address in its LAN, if the others see another.
pub fn local_address_behind_nat(membership: &FabricMembership) -> Option<IpAddr> {
    (membership.behind_nat || membership.local != membership.address).then_some(membership.local)
}

pub fn link_mtu_or_default(local: IpAddr) -> Result<u32> {
    Ok(mtu_of_link_with_address(local)?.map_or(1500, |mtu| mtu.min(MAX_MTU)))
}

/// The path MTU: the interface's MTU, unless pings show that the path to a peer has a lower one than both of its
/// ends.
pub fn probe_path_mtu(local: IpAddr, peers: &[(IpAddr, u32)]) -> Result<u32> {
    let own = link_mtu_or_default(local)?;
    let narrow = |&(to, theirs): &(IpAddr, u32)| {
        let passes = |mtu: u32| reachability::measure_unfragmented_rtt(to, mtu).is_some();
        let most = own.min(theirs);
        // Ignore a host that answers no ping at all.
        (!passes(most) && passes(MIN_MTU))
            .then(|| reachability::find_path_mtu(MIN_MTU..most, passes))
    };
    let found = std::thread::scope(|scope| {
        let all: Vec<_> = peers
            .iter()
            .map(|peer| scope.spawn(move || narrow(peer)))
            .collect();
        all.into_iter()
            .filter_map(|thread| thread.join().ok()?)
            .min()
    });
    Ok(found.unwrap_or(own))
}

/// After restoring its address this many times, a host assumes that it is a clone of the other writer.
const MAX_ADDRESS_OVERWRITES: usize = 5;

/// The address and MTU to use: the configured ones if the host has that address, and otherwise those of the route
/// to the other hosts. `None` if there is no such route, or if the host has to wait for its address.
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
    let is_free = |ip: &IpAddr| peers.iter().all(|(theirs, _)| theirs != ip);
    let sample = &peers[..peers.len().min(8)];
    let others = sample
        .iter()
        .map(|(ip, _)| ip)
        .chain(&membership.fabric.managers);
    let others: Vec<_> = others
        .copied()
        .filter(|ip| *ip != membership.address)
        .collect();
    let local = source_address_towards(&others, membership.local.is_ipv6())?.filter(is_free);
    if let Some((local, kept)) = local.zip(membership.fixed.link.as_ref())
        && find_link_by_address(local)?.is_none_or(|link| link.name != kept.as_str())
    {
        return Ok(None);
    }
    let with_mtu = |local| {
        Ok((
            local,
            probe_path_mtu(local, sample)?.min(membership.chosen.1),
        ))
    };
    local.map(with_mtu).transpose()
}

/// The address that this host published last, and how often it had to overwrite another.
#[derive(Default)]
pub struct VtepPublisher(Option<(IpAddr, usize)>);

impl VtepPublisher {
    /// Updates the host's VTEP record if it is out of date.
    pub fn publish(
        &mut self,
        cache: &KvCache,
        membership: &FabricMembership,
        member_fails: bool,
        hears: &BTreeSet<u16>,
        stored: &VtepRecord,
    ) -> Result<()> {
        let subnets = subnets_to_publish()?;
        let addresses = addresses_to_publish()?;
        let change = |vtep: &mut VtepRecord| {
            vtep.addresses.clone_from(&addresses);
            (vtep.address, vtep.mtu, vtep.subnets) =
                (membership.address, membership.mtu, subnets.clone());
            (vtep.behind_nat, vtep.member_fails) = (membership.behind_nat, member_fails);
            (vtep.port, vtep.local) = (
                wireguard_port(membership),
                local_address_behind_nat(membership),
            );
            vtep.hears.clone_from(hears);
        };
        let mut wanted = stored.clone();
        change(&mut wanted);
        if wanted == *stored {
            return Ok(());
        }
        let same = self.0.filter(|(ip, _)| *ip == membership.address);
        let times = same.map_or(0, |(_, times)| times);
        if times >= MAX_ADDRESS_OVERWRITES
            && stored.address != membership.address
            && membership.local != membership.chosen.0
        {
            return Err(Error::conflict(format!(
                "the machine at {} has this host's key: if this one is its clone, run `netpipe fabric leave --force` here",
                stored.address
            )));
        }
        update_record_with_cas(cache, &keys::vtep_key(&membership.name), change)?;
        let times = times + usize::from(stored.address != membership.address);
        self.0 = Some((membership.address, times));
        Ok(())
    }
}
