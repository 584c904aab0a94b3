//! Decides whether `netpipe bridge port add` can go ahead, and writes down what it will move.
//!
//! With `--take-address`, a mistake can take the host off the network, so the checks come first.
//! The record lists everything that moves and the bridge's original settings, so that the move can
//! be reversed.
//!
//! A *pinned* direct route keeps the addresses from moving, and an *adopted* one moves like any
//! other route. Any other follows the addresses through its own record, and is left out of the
//! port's.

use std::collections::BTreeSet;

use super::{NicPortAddRequest, network_managers};
use crate::bridge::{host_paths, linux_bridge, ovs_bridge};
use crate::{direct_route, lifecycle, nic_users};
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::{Context, links};
use netpipe_plan::Step;
use netpipe_plan::bridge_port::{
    NicPortSnapshot, list_copyable_sysctl_keys, list_sysctls_to_copy, nic_routes_to_move,
};
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, MovedNicConfig, NicPortRecord};
use netpipe_registry::record::RECORD_VERSION;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::arp_probe::NeighbourQuery;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::{self, RawAddress, RawRoute};
use netpipe_sys::sysctl;

pub(super) fn read_links_of_record(
    ctx: &Context,
    record: &NicPortRecord,
) -> Result<NicPortSnapshot> {
    let netlink = &mut ctx.open_host_netlink()?;
    read_bridge_and_nic(ctx, netlink, &record.bridge, &record.nic)
}

/// Reads the two links with their addresses and neighbours, the host's routes, and the bridge's sysctls.
///
/// A missing link is not an error, but is `None` in the snapshot.
pub fn read_bridge_and_nic(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    nic: &IfName,
) -> Result<NicPortSnapshot> {
    let error_message = || format!("cannot look up `{bridge}` and `{nic}`");
    let bridge_link = link::find(netlink, bridge.as_str()).or_fail_with(error_message)?;
    let nic_link = link::find(netlink, nic.as_str()).or_fail_with(error_message)?;

    // Keep the addresses of these two links, and the routes of all links except the kernel's own
    // local and multicast ones.
    let link_indices = [&bridge_link, &nic_link].map(|link| link.as_ref().map(|link| link.index));
    let mut addresses =
        raw_ip_config::list_addresses_of_all_links(netlink).or_fail_with(error_message)?;
    addresses.retain(|(link, _)| link_indices.contains(&Some(*link)));
    let mut routes =
        raw_ip_config::list_routes_of_all_links(netlink).or_fail_with(error_message)?;
    routes.retain(|(_, route)| !route.is_kernel_local_or_multicast());

    let mut neighbours =
        raw_ip_config::list_static_neighbours(netlink).or_fail_with(error_message)?;
    neighbours.retain(|(link, _)| link_indices.contains(&Some(*link)));

    let sysctl_keys = list_copyable_sysctl_keys(bridge.as_str()).into_iter();
    let bridge_sysctls =
        sysctl_keys.filter_map(|key| sysctl::get(&key).map(|value| Sysctl::new(key, value)));
    // List the direct routes that the port's record must leave out, because they follow the
    // addresses through their own records.
    let separately_recorded = direct_route::list_readable_records(ctx)?
        .into_iter()
        .filter(|route| !route.pinned && !route.adopted)
        .map(|route| route.to_raw_route());

    Ok(NicPortSnapshot {
        is_bridge_managed: network_managers::detect_link_manager(bridge_link.as_ref())
            .manager()
            .is_some(),
        bridge: bridge_link,
        nic: nic_link,
        addresses,
        routes,
        neighbours,
        has_ip_forward: sysctl::get("net/ipv4/ip_forward").is_some_and(|value| value != "0"),
        bridge_sysctls: bridge_sysctls.collect(),
        separately_recorded: separately_recorded.collect(),
    })
}

/// Validates the request and builds a new port record. A repair accepts whatever addresses the NIC
/// has after a reboot, even none.
pub fn build_port_record(
    ctx: &Context,
    request: &NicPortAddRequest,
    snapshot: &NicPortSnapshot,
    is_repair: bool,
) -> Result<NicPortRecord> {
    let bridge = require_bridge(ctx, request, snapshot)?;
    let nic = require_usable_nic(request, snapshot)?;
    let was_port = nic.master == Some(bridge.index);
    if let Some(master) = nic.master
        && !was_port
    {
        return fail_as_nic_has_other_master(ctx, nic, master);
    }
    reject_nic_recorded_in_other_bridge(ctx, request)?;
    if !was_port {
        nic_users::reject_userspace_ovs_port(ctx, &request.nic)?;
    }

    // Either the NIC's addresses move to the bridge, or it must have none that would stop working.
    let moved = if request.take_addresses {
        check_take_address_request(ctx, request, snapshot, bridge, nic, is_repair)?;
        if !is_repair && !was_port {
            nic_users::reject_or_warn_of_ip_rules_naming_nic(ctx, &request.nic, &request.bridge)?;
            check_bridge_answers_for_ipv6_proxies(snapshot, bridge, nic)?;
        }
        Some(collect_nic_ip_config_to_move(ctx, request, snapshot, bridge, nic)?)
    } else {
        reject_nic_with_addresses(snapshot, nic, was_port)?;
        None
    };

    Ok(NicPortRecord {
        version: RECORD_VERSION,
        host: ctx.host.clone(),
        bridge: request.bridge.clone(),
        nic: request.nic.clone(),
        lifecycle: lifecycle::new_pending_lifecycle(ctx)?,
        nic_mac: nic.mac,
        nic_up: nic.up,
        was_port,
        moved,
        topology: ctx.origin.topology_name().cloned(),
    })
}

fn require_bridge<'a>(
    ctx: &Context,
    request: &NicPortAddRequest,
    snapshot: &'a NicPortSnapshot,
) -> Result<&'a Link> {
    let name = &request.bridge;
    let bridge = snapshot.bridge.as_ref().ok_or_else(|| {
        Error::not_found(format!("no such bridge: {name}"))
            .with_hint(format!("create it first: {}", command!("netpipe bridge add", name)))
    })?;

    if bridge.is_bridge() {
        return Ok(bridge);
    }
    let remedy = format!(
        "if netpipe created it, run `{}` and repeat its other ports; otherwise `{}`; neither moves \
         addresses",
        command!("netpipe bridge add", format!("ovs:{name}"), "--port", request.nic),
        command!("ovs-vsctl add-port", name, request.nic)
    );
    ovs_bridge::reject_ovs_bridge(ctx, name, &remedy)?;
    Err(linux_bridge::wrong_link_kind_error(name, bridge, "a bridge")
        .with_hint("the bridge comes first, then the interface"))
}

pub(super) fn require_usable_nic<'a>(
    request: &NicPortAddRequest,
    snapshot: &'a NicPortSnapshot,
) -> Result<&'a Link> {
    let name = &request.nic;
    let nic = snapshot.nic.as_ref().ok_or_else(|| {
        Error::not_found(format!("no such link on this host: {name}")).with_hint("see `ip link`")
    })?;

    let conflict_error = |reason: &str| Error::conflict(format!("`{name}` {reason}"));
    if nic.is_bridge() {
        let error = conflict_error("is a bridge, and a bridge cannot be a port of another");
        return Err(error.with_hint("join two bridges by a veth pair, a port of each"));
    }
    if name.as_str() == "lo" {
        return Err(conflict_error("is the loopback, which cannot be a port"));
    }
    if links::has_owner_mark(nic) {
        return Err(conflict_error("is netpipe's own link").with_hint("see `netpipe list`"));
    }
    Ok(nic)
}

/// Always fails, because the NIC is a port of the link with the index `master_index`.
fn fail_as_nic_has_other_master<T>(ctx: &Context, nic: &Link, master_index: u32) -> Result<T> {
    let master = link::get_by_index(&mut ctx.open_host_netlink()?, master_index);
    let master_name = master.ok().flatten().map_or("?".into(), |link| link.name);
    let hint = build_port_removal_hint(ctx, &nic.name, "remove it from the bridge first");
    Err(Error::conflict(format!("`{}` is already a port of `{master_name}`", nic.name))
        .with_hint(hint))
}

/// Fails if an active record of this boot has the NIC as a port of another bridge. Unlike
/// `fail_as_nic_has_other_master`, this goes by netpipe's records, not by the kernel.
///
/// The repairs of two such records would keep taking the NIC from each other.
fn reject_nic_recorded_in_other_bridge(ctx: &Context, request: &NicPortAddRequest) -> Result<()> {
    let records = ctx.registry()?.list_records(&keys::host_nic_ports_prefix(&ctx.host))?;
    for other in records.into_iter().flatten() {
        let NicPortRecord { bridge, nic, .. } = &other;
        if *nic == request.nic
            && *bridge != request.bridge
            && lifecycle::is_record_active_in_this_boot(ctx, &other)?
        {
            let message = format!("`{nic}` is recorded as a port of `{bridge}`");
            let hint = format!(
                "remove it from the bridge first: {}",
                command!("netpipe bridge port del", bridge, nic)
            );
            return Err(Error::conflict(message).with_hint(hint));
        }
    }
    Ok(())
}

/// Fails if the NIC has addresses and is not a port yet: addresses stop working on a bridge port,
/// whose frames go to the bridge.
fn reject_nic_with_addresses(snapshot: &NicPortSnapshot, nic: &Link, was_port: bool) -> Result<()> {
    let addresses: Vec<_> = snapshot
        .nic_addresses_to_move()
        .into_iter()
        .map(|address| address.ip.to_string())
        .collect();
    if addresses.is_empty() || was_port {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "`{}` has {}, which would not work any more on a port",
        nic.name,
        addresses.join(" and ")
    ))
    .with_hint("move it to the bridge with --take-address, or remove it"))
}

fn check_take_address_request(
    ctx: &Context,
    request: &NicPortAddRequest,
    snapshot: &NicPortSnapshot,
    bridge: &Link,
    nic: &Link,
    is_repair: bool,
) -> Result<()> {
    // After a reboot the NIC may have no addresses, and then a repair has nothing to move.
    if is_repair && snapshot.nic_addresses_to_move().is_empty() {
        return Ok(());
    }
    check_can_move_addresses(ctx, request, bridge)?;

    // In a repair, or if a network manager configures the bridge, the bridge may already have the
    // addresses. So skip the check for duplicates.
    if is_repair || snapshot.is_bridge_managed {
        return Ok(());
    }

    // The NIC must have something to move, and the bridge must have none of it yet. Link-local IPv6
    // addresses do not count, because they are merely copied.
    let mut addresses = snapshot
        .addresses_on_link(Some(nic))
        .into_iter()
        .filter(|address| !address.is_ipv6_link_local())
        .peekable();
    if addresses.peek().is_none() {
        return Err(Error::conflict(format!("`{}` has no address", nic.name))
            .with_hint("leave --take-address out"));
    }
    match addresses.find(|address| has_address(snapshot, bridge, address)) {
        Some(duplicate) => Err(address_already_on_bridge_error(bridge, duplicate)),
        None => Ok(()),
    }
}

/// Fails if the NIC answers for IPv6 proxy entries and the bridge would not. That takes the link's own `forwarding`
/// (`ndisc_recv_ns` in net/ipv6/ndisc.c), which is not copied.
fn check_bridge_answers_for_ipv6_proxies(
    snapshot: &NicPortSnapshot,
    bridge: &Link,
    nic: &Link,
) -> Result<()> {
    let key_of = |link: &str, name: &str| format!("net/ipv6/conf/{link}/{name}");
    let is_on = |link, name| sysctl::get(&key_of(link, name)).is_some_and(|value| value != "0");
    let mut entries = snapshot.neighbours_on_link(Some(nic)).into_iter();
    let is_proxy = entries.any(|entry| entry.mac.is_none() && entry.ip.is_ipv6())
        && is_on(&nic.name, "forwarding")
        && (is_on(&nic.name, "proxy_ndp") || is_on("all", "proxy_ndp"));
    let bridge_key = key_of(&bridge.name, "forwarding");
    if !is_proxy || sysctl::get(&bridge_key).as_deref() != Some("0") {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "`{}` would not answer for the IPv6 proxy entries of `{}`, because its forwarding is off",
        bridge.name, nic.name
    ))
    .with_hint(format!(
        "first run `{}`, which drops the advertised default routes of links without accept_ra=2",
        command!("sysctl -w", format!("{bridge_key}=1"))
    )))
}

fn has_address(snapshot: &NicPortSnapshot, link: &Link, address: &RawAddress) -> bool {
    snapshot.addresses_on_link(Some(link)).iter().any(|link_address| link_address.is_same(address))
}

/// Collects the addresses, routes and sysctls that move from the NIC to the bridge, together with
/// the bridge's original settings. Fails if a route cannot be moved.
fn collect_nic_ip_config_to_move(
    ctx: &Context,
    request: &NicPortAddRequest,
    snapshot: &NicPortSnapshot,
    bridge: &Link,
    nic: &Link,
) -> Result<MovedNicConfig> {
    let nic_addresses = snapshot.addresses_on_link(Some(nic)).into_iter().cloned();
    let (mut copied_addresses, moved_addresses): (Vec<_>, Vec<_>) =
        nic_addresses.partition(|address| address.is_ipv6_link_local());
    copied_addresses.retain(|address| !has_address(snapshot, bridge, address));

    // The routes to the NIC's own subnets are kept apart from the others, such as the default
    // route.
    let (subnet_routes, other_routes) = nic_routes_to_move(snapshot);
    reject_multipath_routes(nic, &other_routes)?;
    reject_if_direct_route_pinned_to_link(ctx, &request.nic)?;

    // For each sysctl that will change, save the bridge's present value, so that it can be
    // restored.
    let new_sysctls = list_sysctls_to_copy(&bridge.name, &nic.name, sysctl::get);
    let mut old_sysctls = snapshot.bridge_sysctls.clone();
    old_sysctls.retain(|old| new_sysctls.iter().any(|new| new.key == old.key));

    Ok(MovedNicConfig {
        bridge_mac: bridge.mac,
        bridge_mtu: bridge.mtu,
        bridge_up: bridge.up,
        nic_mtu: Some(nic.mtu),
        saved: old_sysctls,
        settings: new_sysctls,
        addresses: moved_addresses,
        copied: copied_addresses,
        routes: other_routes,
        connected: subnet_routes,
        neighbours: snapshot.neighbours_on_link(Some(nic)).into_iter().copied().collect(),
    })
}

fn check_can_move_addresses(
    ctx: &Context,
    request: &NicPortAddRequest,
    bridge: &Link,
) -> Result<()> {
    let name = &request.bridge;
    if !linux_bridge::is_created_by_netpipe(bridge) {
        return Err(Error::conflict(format!(
            "bridge `{name}` is not managed by netpipe, and its MAC would have to change"
        ))
        .with_hint(format!(
            "use a bridge that `netpipe bridge add` created; or move the addresses yourself, and \
             then: {}",
            command!("netpipe bridge port add", name, request.nic)
        )));
    }

    if bridge.stp {
        return Err(Error::conflict(format!(
            "bridge `{name}` runs the spanning tree, and a new port does not forward for 30 \
             seconds"
        ))
        .with_hint(format!(
            "turn it off: {}",
            command!("ip link set", name, "type bridge stp_state 0")
        )));
    }

    // A bridge has one MAC, so it can stand in for only one NIC.
    let other_moved_nic = super::list_nic_port_records_of_bridge(ctx, name)?
        .into_iter()
        .find(|other| other.nic != request.nic && other.moved.is_some());
    match other_moved_nic {
        None => Ok(()),
        Some(other) => Err(Error::conflict(format!(
            "bridge `{name}` already has the addresses of `{}`",
            other.nic
        ))
        .with_hint(format!(
            "return them first: {}",
            command!("netpipe bridge port del", name, other.nic)
        ))),
    }
}

fn address_already_on_bridge_error(bridge: &Link, RawAddress { ip, .. }: &RawAddress) -> Error {
    let name = &bridge.name;
    Error::conflict(format!("`{name}` has the address {ip} as well"))
        .with_hint(format!("remove one: {}", command!("ip address del", ip, "dev", name)))
}

/// Fails if a route's next hops may be shared with other interfaces, as for most routes with
/// several next hops or a next-hop object.
fn reject_multipath_routes(nic: &Link, routes: &[RawRoute]) -> Result<()> {
    let Some(multipath_route) = routes.iter().find(|route| route.shared) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "the route `{multipath_route} dev {}` has several next hops or a next-hop object",
        nic.name
    ))
    .with_hint("netpipe does not move such a route: remove it first, and add it again afterwards"))
}

/// Fails if the user has named `dev` as the interface of a direct route. The route could not follow
/// the addresses of `dev` to another link.
pub fn reject_if_direct_route_pinned_to_link(ctx: &Context, dev: &IfName) -> Result<()> {
    let routes = direct_route::list_readable_records(ctx)?;
    let is_pinned_to_link = |record: &&DirectRouteRecord| record.pinned && record.dev == *dev;
    match routes.iter().find(is_pinned_to_link) {
        None => Ok(()),
        Some(DirectRouteRecord { subnet, .. }) => {
            Err(Error::conflict(format!("the direct route to {subnet} must use `{dev}`"))
                .with_hint(format!(
                    "remove it first, and add it again afterwards: {}",
                    command!("netpipe direct-route del", subnet)
                )))
        }
    }
}

/// Returns `advice`, followed by the command that removes an interface from its bridge. That is netpipe's command for a
/// recorded port or a netpipe bridge, because `ip link` would not move the interface's addresses back. `ip link` has no
/// guard either, so it is not offered if the host needs the port.
pub fn build_port_removal_hint(ctx: &Context, nic: &str, advice: &str) -> String {
    if let Some(bridge) = find_netpipe_managed_bridge_of_nic(ctx, nic) {
        return format!("{advice}: {}", command!("netpipe bridge port del", bridge, nic));
    }
    match find_master_that_host_needs(ctx, nic) {
        Some(master) => {
            format!("the host needs `{nic}` in `{master}`, so attach to `{master}` itself")
        }
        None => format!("{advice}: {}", command!("ip link set", nic, "nomaster")),
    }
}

/// Returns the master of `nic`, if releasing `nic` would cut the host off.
fn find_master_that_host_needs(ctx: &Context, nic: &str) -> Option<IfName> {
    let mut netlink = ctx.open_host_netlink().ok()?;
    let port = link::find(&mut netlink, nic).ok()??;
    let master: IfName = link::get_by_index(&mut netlink, port.master?).ok()??.name.parse().ok()?;
    let new_master = None;
    let release = Step::build_master_change_step(&nic.parse().ok()?, new_master, Some(&master));
    host_paths::reject_steps_that_cut_host_off(ctx, &[release]).is_err().then_some(master)
}

/// Returns the bridge of `nic`, if netpipe created that bridge or has a record of the port.
fn find_netpipe_managed_bridge_of_nic(ctx: &Context, nic: &str) -> Option<IfName> {
    let mut netlink = ctx.open_host_netlink().ok()?;
    let port = link::find(&mut netlink, nic).ok()??;
    let bridge = link::get_by_index(&mut netlink, port.master?).ok()??;
    let name: IfName = bridge.name.parse().ok()?;

    let records = super::list_nic_port_records_of_bridge(ctx, &name).ok()?;
    let is_recorded = records.iter().any(|record| record.nic.as_str() == nic);
    (is_recorded || linux_bridge::is_created_by_netpipe(&bridge)).then_some(name)
}

/// Builds an ARP or neighbour discovery query for each gateway of the NIC's routes.
///
/// A query's source is an address of the NIC in the gateway's subnet, or else any that it has in
/// the gateway's family. A gateway is skipped if the NIC has no address of that family.
pub fn build_gateway_probes(
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
) -> Vec<NeighbourQuery> {
    let nic_addresses: Vec<_> = snapshot
        .addresses_on_link(snapshot.nic.as_ref())
        .into_iter()
        .chain(&moved.copied)
        .collect();
    let gateways: BTreeSet<_> = moved.routes.iter().filter_map(|route| route.gateway).collect();
    let mut queries = Vec::new();
    for neighbour in gateways {
        let in_subnet = nic_addresses.iter().find(|address| address.ip.contains(neighbour));
        let in_family =
            nic_addresses.iter().find(|address| address.ip.is_ipv4() == neighbour.is_ipv4());
        if let Some(address) = in_subnet.or(in_family) {
            queries.push(NeighbourQuery { neighbour, source: address.ip.ip() });
        }
    }
    queries
}
