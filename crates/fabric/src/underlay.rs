//! Works out how the other hosts of a fabric reach this one: at which address, on which port, and
//! with which MTU. Changes of the underlay, as by DHCP, are followed and published.
//!
//! Unencrypted tunnels that run through a VPN must not move to the open network when the VPN goes
//! down. So they are *pinned* to one interface.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::admin::update_record_with_cas;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::wireguard_port;
use netpipe_context::{Context, links};
use netpipe_plan::mtu::routed::choose_underlay_mtu;
use netpipe_plan::router::names;
use netpipe_registry::fabric::{FabricHosts, FabricRecord, VtepRecord};
use netpipe_registry::keys;
use netpipe_spec::{FabricTransport, IfName, join_with_commas, subnets_overlap};
use netpipe_store::KvCache;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_sys::{link, reachability};

const MAX_PUBLISHED_SUBNETS: usize = 16;

const MAX_PUBLISHED_ADDRESSES: usize = 256;

/// The lowest path MTU that is probed. IPv6 needs 1,280 bytes, and few IPv4 paths allow less.
const MIN_MTU: u32 = 1000;

/// The maximum number of other hosts towards which a new address and its path MTU are determined.
const MAX_SAMPLED_PEERS: usize = 8;

/// The link kinds that VPN software creates.
const VPN_LINK_KINDS: [&str; 7] = ["wireguard", "tun", "ovpn", "ovpn-dco", "xfrm", "vti", "vti6"];

/// How many times a host overwrites a different address in its published record. After that, it
/// assumes that a clone of this machine is writing the same record.
const MAX_ADDRESS_OVERWRITES: usize = 5;

fn open_netlink() -> Result<NetlinkSocket> {
    NetlinkSocket::open().or_fail_with(|| "cannot open a netlink socket".into())
}

pub fn is_local_address(ip: IpAddr) -> Result<bool> {
    let addresses = links::list_non_tenant_addresses(&mut open_netlink()?)?;
    Ok(addresses.iter().any(|address| address.ip.ip() == ip))
}

/// Returns a documentation address (RFC 5737, RFC 3849) that only the default route matches. Only
/// its route is looked up; nothing is sent.
fn sample_ip_matching_only_default_route(ipv6: bool) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into()
    } else {
        Ipv4Addr::new(203, 0, 113, 255).into()
    }
}

/// Returns the source address of the route to the first routable host in `others`, or else of the
/// default route.
pub fn source_address_towards(others: &[IpAddr], ipv6: bool) -> Result<Option<IpAddr>> {
    let default_destination = sample_ip_matching_only_default_route(ipv6);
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
    let is_reserved = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => {
            // netpipe uses this subnet between a host and its tenants' routers.
            let is_router_uplink = names::uplink_supernet(IpFamily::V6).contains(ip);
            v6.is_unicast_link_local() || is_router_uplink
        }
    };
    !(is_reserved || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

fn is_engine_bridge(link: &Link) -> bool {
    const DOCKER_SHORT_ID_LEN: usize = 12;

    // Docker names a network's bridge `br-` plus its ID; a name like `br-lan` belongs to the
    // administrator.
    let is_id = |id: &str| {
        id.len() == DOCKER_SHORT_ID_LEN && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let has_engine_prefix =
        ["docker", "podman", "cni"].iter().any(|prefix| link.name.starts_with(prefix));
    has_engine_prefix || link.name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the host's routable addresses, except those on container engines' bridges and those
/// inside tenants.
fn list_routable_non_container_addresses() -> Result<Vec<IpNetwork>> {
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

/// Returns the host's addresses for its VTEP record, sorted and limited in number.
pub fn addresses_to_publish() -> Result<Vec<IpAddr>> {
    let addresses: BTreeSet<_> =
        list_routable_non_container_addresses()?.iter().map(IpNetwork::ip).collect();
    Ok(addresses.into_iter().take(MAX_PUBLISHED_ADDRESSES).collect())
}

/// Returns the host's subnets for its VTEP record, sorted and limited in number.
pub fn subnets_to_publish() -> Result<Vec<IpNetwork>> {
    let subnets: BTreeSet<_> = list_routable_non_container_addresses()?
        .into_iter()
        .map(|ip| names::build_ip_network(ip.network(), ip.prefix()))
        .collect();
    Ok(subnets.into_iter().take(MAX_PUBLISHED_SUBNETS).collect())
}

/// Chooses the address for `fabric init`: the source address of the default route, or else the
/// host's only address. IPv6 is considered only if IPv4 offers no address.
pub fn choose_default_underlay_address() -> Result<IpAddr> {
    let addresses: Vec<_> =
        list_routable_non_container_addresses()?.iter().map(IpNetwork::ip).collect();

    // Try IPv4 first. The empty list of other hosts makes the lookup use the default route.
    for ipv6 in [false, true] {
        if let Some(source) = source_address_towards(&[], ipv6)? {
            return Ok(source);
        }

        let family_addresses: Vec<_> = addresses.iter().filter(|ip| ip.is_ipv6() == ipv6).collect();
        if let [only_address] = family_addresses[..] {
            return Ok(*only_address);
        }
        if !family_addresses.is_empty() {
            // The choice is ambiguous, so the user must make it.
            break;
        }
    }

    let available = if addresses.is_empty() { "none".into() } else { join_with_commas(&addresses) };
    Err(Error::usage(format!(
        "this host has no default route that shows which address other hosts can reach; it has \
         {available}"
    ))
    .with_hint("pass --advertise ADDRESS"))
}

fn find_link_by_address(local: IpAddr) -> Result<Option<Link>> {
    let mut netlink = open_netlink()?;
    let address =
        links::list_addresses(&mut netlink)?.into_iter().find(|address| address.ip.ip() == local);
    Ok(address.and_then(|address| link::get_by_index(&mut netlink, address.link).ok().flatten()))
}

/// Returns the MTU of the interface that has the address `local`. Returns `None` if no interface
/// has it, and for loopback, whose addresses are reached through other interfaces.
pub fn mtu_of_link_with_address(local: IpAddr) -> Result<Option<u32>> {
    let link = find_link_by_address(local)?;
    Ok(link.filter(|link| !link.is_loopback()).map(|link| link.mtu))
}

/// Chooses the interface to which the host's unencrypted fabric packets are pinned, or `None` for
/// no pinning.
///
/// The candidate is the interface that has the host's source address. The first case that applies
/// decides:
/// - The fabric uses WireGuard: its packets are encrypted, so nothing is pinned.
/// - No interface has the address, as when the VPN is down: the earlier choice stays.
/// - The candidate is pinned already: it stays, even while its routes are missing.
/// - The candidate is a VPN's, or a second NIC without the default route, and leads to all other
///   hosts: it is pinned.
/// - Otherwise nothing is pinned.
pub fn choose_pinned_vpn_or_secondary_link(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<IfName>> {
    if membership.fabric.transport == FabricTransport::Wireguard {
        return Ok(None);
    }

    let earlier_choice = membership.fixed.link.clone();
    let Some(link) = find_link_by_address(membership.local)? else {
        return Ok(earlier_choice);
    };
    if let Some(name) = &earlier_choice
        && name.as_str() == link.name
    {
        return Ok(earlier_choice);
    }

    let mut netlink = open_netlink()?;
    let addresses = links::list_addresses(&mut netlink)?;
    let should_pin = is_vpn_link(&link)
        || is_non_default_route_link_in_own_subnet(
            &mut netlink,
            &link,
            membership.local,
            &addresses,
        );
    if !should_pin || !do_routes_to_all_peers_use_link(&mut netlink, &link, membership, hosts) {
        return Ok(None);
    }
    Ok(link.name.parse().ok())
}

fn is_vpn_link(link: &Link) -> bool {
    link.kind.as_deref().is_some_and(|kind| VPN_LINK_KINDS.contains(&kind))
}

/// Returns whether `link`, which has the address `local`, is alone in its subnet while another
/// interface carries the default route. `addresses` are those of all interfaces.
fn is_non_default_route_link_in_own_subnet(
    netlink: &mut NetlinkSocket,
    link: &Link,
    local: IpAddr,
    addresses: &[InterfaceAddress],
) -> bool {
    // Do not pin one of two NICs in the same subnet, because the kernel may choose either.
    if shares_subnet_with_other_link(link, local, addresses) {
        return false;
    }

    let default_destination = sample_ip_matching_only_default_route(local.is_ipv6());
    find_egress_link(netlink, default_destination).is_some_and(|index| index != link.index)
}

fn shares_subnet_with_other_link(
    link: &Link,
    local: IpAddr,
    addresses: &[InterfaceAddress],
) -> bool {
    let Some(local_address) = addresses.iter().find(|address| address.ip.ip() == local) else {
        return false;
    };
    addresses
        .iter()
        .any(|other| other.link != link.index && subnets_overlap(other.ip, local_address.ip))
}

/// Returns whether the fabric has other hosts, and the routes to all of them use `link`.
fn do_routes_to_all_peers_use_link(
    netlink: &mut NetlinkSocket,
    link: &Link,
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> bool {
    let mut peers = membership.overlay_config().peer_hosts(hosts).peekable();
    let has_peers = peers.peek().is_some();
    has_peers
        && peers.all(|(_node, vtep)| find_egress_link(netlink, vtep.address) == Some(link.index))
}

fn find_egress_link(netlink: &mut NetlinkSocket, destination: IpAddr) -> Option<u32> {
    let any_link = None;
    let route = route_get::lookup_route_to_ip(netlink, destination, any_link).ok()?;
    Some(route.link)
}

/// Chooses a new host's WireGuard port: the `requested` port, or else the first free port starting
/// at the fabric's port. Returns `None` if the host needs no port of its own: either the fabric's
/// port is chosen, or the fabric does not use WireGuard.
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

    // Ports that containers publish on this host count as taken.
    let records = ctx.registry()?.attachments_publishing_ports()?;
    let published: Vec<_> = records.iter().flat_map(|record| &record.publish).collect();

    let first = requested.unwrap_or(fabric_port);
    let last = requested.unwrap_or(u16::MAX);
    let Some(port) = wireguard_port::find_free(first..=last, &published) else {
        return Err(Error::failed(format!("cannot use UDP port {first}: it is in use")).with_hint(
            "pass another --port; `ss -lunp`, `wg` and `netpipe ls` show what uses it",
        ));
    };
    Ok((port != fabric_port).then_some(port))
}

/// Returns the host's WireGuard port, or `None` if the fabric does not use WireGuard.
pub fn wireguard_port(membership: &FabricMembership) -> Option<u16> {
    let port = membership.overlay_config().port;
    port.filter(|_| membership.fabric.transport == FabricTransport::Wireguard)
}

/// Returns the host's LAN address, if the host is behind NAT or the other hosts see a different
/// address.
pub fn local_address_behind_nat(membership: &FabricMembership) -> Option<IpAddr> {
    (membership.behind_nat || membership.local != membership.address).then_some(membership.local)
}

/// Returns the underlay MTU that the interface with the address `local` allows.
pub fn link_mtu_or_default(local: IpAddr) -> Result<u32> {
    Ok(choose_underlay_mtu(mtu_of_link_with_address(local)?))
}

/// Returns the path MTU: the interface's MTU, unless pings show that the path to a peer has a lower
/// MTU than both of its ends. `peers` holds each peer's address and MTU.
pub fn probe_path_mtu(local: IpAddr, peers: &[(IpAddr, u32)]) -> Result<u32> {
    let link_mtu = link_mtu_or_default(local)?;
    // Probe one peer. The result is `None` unless its path is narrower than both ends.
    let probe_narrower_path = |&(peer_ip, peer_mtu): &(IpAddr, u32)| {
        let passes = |mtu: u32| reachability::measure_unfragmented_rtt(peer_ip, mtu).is_some();
        let max_mtu = link_mtu.min(peer_mtu);
        // Require the smallest probe to pass, so that a host which answers no ping at all is
        // ignored.
        (!passes(max_mtu) && passes(MIN_MTU))
            .then(|| reachability::find_path_mtu(MIN_MTU..max_mtu, passes))
    };

    let narrowest = std::thread::scope(|scope| {
        let threads: Vec<_> =
            peers.iter().map(|peer| scope.spawn(move || probe_narrower_path(peer))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()?).min()
    });
    Ok(narrowest.unwrap_or(link_mtu))
}

/// Returns the underlay address and MTU that the host should use, or `None` if there is none.
///
/// The first case that applies decides:
/// - The host has its originally chosen address: it uses that one, or returns to it.
/// - The host still has its current address: it stays there.
/// - Both are gone, and `--advertise` named the address: `None`, so the host waits for it.
/// - Both are gone, as after a new DHCP lease: the route to the other hosts gives the new values.
pub fn desired_address_and_mtu(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<(IpAddr, u32)>> {
    let original = membership.chosen;
    let current = (membership.local, membership.mtu);
    for (local, saved_mtu) in [original, current] {
        if is_local_address(local)? {
            // The interface's MTU may have been lowered since the MTU was saved.
            let mtu = match mtu_of_link_with_address(local)? {
                Some(link_mtu) => saved_mtu.min(link_mtu),
                None => saved_mtu,
            };
            return Ok(Some((local, mtu)));
        }
    }

    let must_keep_address = membership.fixed.is_given;
    if must_keep_address {
        return Ok(None);
    }
    choose_new_address_and_mtu(membership, hosts)
}

/// Returns the source address and the path MTU of the route to the other hosts. Returns `None` if
/// there is no route, or if its address is another host's or is not on the pinned interface.
fn choose_new_address_and_mtu(
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<Option<(IpAddr, u32)>> {
    let peers: Vec<_> = membership
        .overlay_config()
        .peer_hosts(hosts)
        .filter(|(_node, vtep)| !vtep.behind_nat)
        .map(|(_node, vtep)| (vtep.address, vtep.mtu))
        .collect();
    let sampled_peers = &peers[..peers.len().min(MAX_SAMPLED_PEERS)];

    // Ask the kernel for its source address towards those hosts or the managers. The managers'
    // addresses may include this host's old one, which is dropped.
    let mut destinations: Vec<IpAddr> = sampled_peers.iter().map(|(ip, _mtu)| *ip).collect();
    destinations.extend(&membership.fabric.managers);
    destinations.retain(|ip| *ip != membership.address);
    let Some(local) = source_address_towards(&destinations, membership.local.is_ipv6())? else {
        return Ok(None);
    };

    let belongs_to_peer = peers.iter().any(|(ip, _mtu)| *ip == local);
    if belongs_to_peer {
        return Ok(None);
    }
    // If the fabric's packets are restricted to one interface, do not move to an address on
    // another, such as from a VPN to the open network.
    if let Some(pinned) = &membership.fixed.link
        && find_link_by_address(local)?.is_none_or(|link| link.name != pinned.as_str())
    {
        return Ok(None);
    }

    // The MTU does not rise above the one that `init` or `join` was given or has detected.
    let (_, original_mtu) = membership.chosen;
    let mtu = probe_path_mtu(local, sampled_peers)?.min(original_mtu);
    Ok(Some((local, mtu)))
}

#[derive(Default)]
pub struct VtepPublisher {
    /// The address that was published last.
    last_address: Option<IpAddr>,
    /// How many times publishing `last_address` overwrote a different address.
    overwrites: usize,
}

impl VtepPublisher {
    /// Updates the host's VTEP record if it differs from `stored`, the store's version.
    /// `member_fails` reports that this host's server of the store does not work.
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
        // `change` is applied twice: to a copy, to see whether anything differs, and then to the
        // record in the store.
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

        // Count how often this host has had to replace another address in the record. The count
        // starts again when the host's own address changes.
        let is_same_address = self.last_address == Some(membership.address);
        let earlier_overwrites = if is_same_address { self.overwrites } else { 0 };
        let is_overwrite = stored.address != membership.address;

        // Stop competing with another machine that keeps writing its own address into this record.
        // Only a machine that has left its original address gives way, because it may be the clone.
        let is_competing = is_overwrite && earlier_overwrites >= MAX_ADDRESS_OVERWRITES;
        let (original_address, _) = membership.chosen;
        let may_be_clone = membership.local != original_address;
        if is_competing && may_be_clone {
            return Err(Error::conflict(format!(
                "the machine at {} has this host's key: if this one is its clone, run `netpipe \
                 fabric leave --force` here",
                stored.address
            )));
        }

        update_record_with_cas(cache, &keys::vtep_key(&membership.name), change)?;
        self.last_address = Some(membership.address);
        self.overwrites = earlier_overwrites + usize::from(is_overwrite);
        Ok(())
    }
}
