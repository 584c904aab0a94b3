//! Finds out how a tunnel's packets get to the other host, and what state the tunnel is in.
//!
//! The host's route to the remote address supplies what the user has not specified: the outgoing
//! link, the source address, and the MTU from which the tunnel's own is derived.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, ResultExt, command};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, TunnelKind, TunnelSpec};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::route::route_get;
use netpipe_sys::tunnel::KernelTunnel;
use netpipe_sys::{bridge_vlan, fdb, route, sysctl, tunnel};

#[derive(Debug, Clone, Default)]
pub struct TunnelKernelState {
    pub tunnel: Option<KernelTunnel>,
    /// The interface index of the underlay device, if the record names one and it exists.
    pub dev: Option<u32>,
    /// The bridge that the tunnel should be a port of, if the record names one and it exists.
    pub bridge: Option<Link>,
    pub addresses: Vec<IpNetwork>,
    /// The destinations of the routes through the tunnel. Read only if the record has routes.
    pub routes: Vec<IpNetwork>,
    /// The additional VXLAN peers that receive flooded (broadcast, multicast and unknown unicast)
    /// frames.
    pub peers: Vec<IpAddr>,
    /// The tunnel's VLANs, or `None` if it is not a port of its bridge.
    pub vlans: Option<PortVlans>,
    /// The host's default `accept_ra` for a newly created link, or `None` if the host has no IPv6.
    pub accept_ra: Option<String>,
}

/// The host link that carries a tunnel's outer packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayInterface {
    /// The source address of the outer packets, if known.
    pub local: Option<IpAddr>,
    pub link: String,
    /// The MTU in bytes towards the remote host: the lower of the link's and the route's.
    pub mtu: u32,
}

pub fn resolve_for_tunnel_spec(
    netlink: &mut NetlinkSocket,
    spec: &TunnelSpec,
) -> Result<UnderlayInterface> {
    let error_message = || "cannot look up the underlay".to_owned();
    // The links and addresses that the user has named with `--dev` and `--local` have to exist.
    let dev = spec.dev.as_ref().map(|dev| require_underlay_link(netlink, dev));
    let dev = dev.transpose()?;

    let addresses = match spec.local {
        Some(_) => addr::list(netlink).or_fail_with(error_message)?,
        None => Vec::new(),
    };
    let find_address = |ip: IpAddr| addresses.iter().find(|address| address.ip.ip() == ip);
    if let Some(local) = spec.local
        && find_address(local).is_none()
    {
        return Err(Error::not_found(format!("--local `{local}` is not an address of this host"))
            .with_hint("see `ip address`"));
    }

    let dev_index = dev.as_ref().map(|dev| dev.index);
    let route = match (spec.remote_ip_or_absent_host_fallback(), spec.group) {
        (Some(remote), _) => Some(find_route_to_remote(netlink, remote, dev.as_ref())?),
        // A multicast group is reached through the device. The route is needed only for the source
        // address.
        (None, Some(group)) => route_get::lookup_route_to_ip(netlink, group, dev_index).ok(),
        (None, None) => None,
    };

    let link_index_of_local =
        spec.local.and_then(find_address).map(|address: &InterfaceAddress| address.link);

    let link = if dev.is_some() {
        dev
    } else if let Some(index) = route.map(|route| route.link).or(link_index_of_local) {
        link::get_by_index(netlink, index).or_fail_with(error_message)?
    } else {
        None
    };
    let link = link.ok_or_else(|| Error::failed("the tunnel's underlay link no longer exists"))?;

    let route_source = route.and_then(|route| route.source);
    reject_geneve_source_unlike_route(spec, route_source)?;
    Ok(UnderlayInterface {
        local: spec.local.or(route_source),
        link: link.name,
        mtu: route.map_or(link.mtu, |route| route.path_mtu(link.mtu)),
    })
}

pub fn resolve_for_tunnel_peer(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    remote_host: IpAddr,
) -> Result<UnderlayInterface> {
    let dev = record.dev.as_ref().map(|dev| require_underlay_link(netlink, dev)).transpose()?;
    let route = find_route_to_remote(netlink, remote_host, dev.as_ref())?;
    let link = link::get_by_index(netlink, route.link).ok().flatten();
    let link = link.ok_or_else(|| Error::failed("the tunnel's underlay link no longer exists"))?;
    Ok(UnderlayInterface { local: route.source, link: link.name, mtu: route.path_mtu(link.mtu) })
}

fn require_underlay_link(netlink: &mut NetlinkSocket, dev: &IfName) -> Result<Link> {
    link::find(netlink, dev.as_str())
        .or_fail_with(|| format!("cannot look up the link `{dev}`"))?
        .ok_or_else(|| {
            Error::not_found(format!("no such link on this host: {dev}")).with_hint(
                "--dev specifies the outgoing link of the tunnel's packets; see `ip link`",
            )
        })
}

/// Returns the host's route to `remote`, through `dev` if that is given. Fails if there is none, or
/// if `remote` is this host itself.
fn find_route_to_remote(
    netlink: &mut NetlinkSocket,
    remote: IpAddr,
    dev: Option<&Link>,
) -> Result<route_get::RouteLookupResult> {
    let dev_suffix = dev.map(|dev| format!(" dev {}", dev.name));
    let dev_suffix = dev_suffix.unwrap_or_default();
    let route = route_get::lookup_route_to_ip(netlink, remote, dev.map(|dev| dev.index))
        .or_fail_with(|| format!("there is no route to {remote}{dev_suffix}"))
        .map_err(|error| {
            let command = command!("ip route get", remote).option("dev", dev.map(|dev| &dev.name));
            error.with_hint(format!("see `{command}`"))
        })?;

    if route.is_local {
        Err(Error::usage(format!("the remote end {remote} is an address of this host"))
            .with_hint("specify the other host's address"))
    } else {
        Ok(route)
    }
}

/// Rejects a `--local` address for Geneve that differs from the route's source address, because the
/// kernel always sends Geneve packets from the route's source address.
fn reject_geneve_source_unlike_route(spec: &TunnelSpec, source: Option<IpAddr>) -> Result<()> {
    match (spec.local, source) {
        (Some(local), Some(source)) if spec.kind == TunnelKind::Geneve && local != source => {
            Err(Error::usage(format!(
                "a geneve tunnel to this remote is sent from {source}, not from {local}"
            ))
            .with_hint(
                "the route selects the source: omit --local, or give the route another `src`",
            ))
        }
        _ => Ok(()),
    }
}

/// Returns whether `link` was created for this tunnel record.
///
/// The alias that identifies the link as this tunnel's is set after the link is created. Until
/// then, the link is recognised by the link group in which it was created.
fn was_link_created_for_tunnel(record: &TunnelRecord, link: &Link) -> bool {
    match link.alias.as_deref() {
        Some(alias) => alias == record.owner_mark(),
        None => link.group == record.interface_group_marking_new_link(),
    }
}

/// Reads the kernel's state of each of a tunnel's links, in the order of
/// [`TunnelRecord::split_into_record_per_link`].
pub fn read_kernel_state_per_tunnel_link(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<TunnelKernelState>> {
    // Each per-link record describes a tunnel with a single link, so reading its first link reads
    // all of it.
    record
        .split_into_record_per_link()
        .iter()
        .map(|link_record| read_first_tunnel_link_state(netlink, link_record))
        .collect()
}

/// Reads the kernel's state of a tunnel's first link. Fails if another link has the tunnel's name.
pub fn read_first_tunnel_link_state(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelKernelState> {
    let name = &record.name;
    let error_message = || format!("cannot look up the tunnel `{name}`");
    let mut state = TunnelKernelState {
        accept_ra: sysctl::get("net/ipv6/conf/default/accept_ra"),
        ..TunnelKernelState::default()
    };

    if let Some(dev) = record.bound_underlay_device() {
        let host_link = link::find(netlink, dev.as_str()).or_fail_with(error_message)?;
        state.dev = host_link.map(|host_link| host_link.index);
    }
    if let Some(bridge) = &record.bridge {
        let host_link = link::find(netlink, bridge.as_str()).or_fail_with(error_message)?;
        state.bridge =
            host_link.map(|host_link| require_link_is_bridge(bridge, host_link)).transpose()?;
    }

    // A missing tunnel link is no error, and leaves `state.tunnel` as `None`. A link of that name
    // that belongs to somebody else is an error.
    let Some(link) = link::find(netlink, name.as_str()).or_fail_with(error_message)? else {
        return Ok(state);
    };
    if !was_link_created_for_tunnel(record, &link) {
        return Err(link_name_taken_by_non_tunnel_error(&link));
    }

    state.tunnel = tunnel::find(netlink, name.as_str()).or_fail_with(error_message)?;
    read_tunnel_ips_routes_vlans_peers(netlink, record, &link, &mut state)
        .or_fail_with(error_message)?;
    Ok(state)
}

/// Fills in the addresses, routes, VLANs and peers of the tunnel's `link`. The caller must have
/// looked up `state.bridge` already.
fn read_tunnel_ips_routes_vlans_peers(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    link: &Link,
    state: &mut TunnelKernelState,
) -> KernelResult<()> {
    let addresses = addr::list_on_link(netlink, link.index)?;
    state.addresses = addresses.iter().map(|address| address.ip).collect();

    if !record.routes.is_empty() {
        let routes = route::list_on_link(netlink, link.index)?;
        state.routes = routes.iter().map(|route| route.destination).collect();
    }
    // VLANs are a property of a bridge port, so read them only if the tunnel really is a port of
    // its bridge.
    if let Some(bridge) = &state.bridge
        && link.master == Some(bridge.index)
    {
        state.vlans = Some(bridge_vlan::get_port_vlans(netlink, link.index)?);
    }
    if record.encap.kind == TunnelKind::Vxlan {
        state.peers = fdb::list_flood_remotes(netlink, link.index)?;
    }
    Ok(())
}

fn require_link_is_bridge(bridge: &IfName, link: Link) -> Result<Link> {
    if link.is_bridge() {
        return Ok(link);
    }
    let kind = link.kind.as_deref().unwrap_or("network interface");
    let error = Error::conflict(format!("`{bridge}` is a {kind}, not a bridge"));
    Err(error.with_hint("see `netpipe bridge list`"))
}

pub fn link_name_taken_by_non_tunnel_error(link: &Link) -> Error {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    Error::conflict(format!(
        "link `{}` already exists as a {kind}, and is not this tunnel",
        link.name
    ))
    .with_hint("specify another name, or remove that link if nothing needs it")
}

/// Whether the host still has the source address that a tunnel uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAddressStatus {
    /// The tunnel's recorded source address is still right, or it has no fixed one.
    Recorded,
    /// The host's address has changed, and the tunnel should send from the new address.
    Moved { from: IpAddr, to: IpAddr },
    /// The host no longer has this address, and no other address may replace it.
    Lost(IpAddr),
}

pub fn detect_moved_or_lost_source_ip(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<SourceAddressStatus> {
    let encap = record.encap.to_kernel_form();
    // A tunnel without a fixed source address lets the kernel choose one for each packet, so it has
    // none to lose.
    let Some(local) = encap.local.filter(|ip| !ip.is_unspecified()) else {
        return Ok(SourceAddressStatus::Recorded);
    };

    let error_message = || "cannot look up the underlay".to_owned();
    let host_addresses = addr::list(netlink).or_fail_with(error_message)?;
    let host_ips: Vec<IpAddr> = host_addresses.iter().map(|address| address.ip.ip()).collect();

    let route_source = find_route_source_ip(netlink, record);
    Ok(decide_source_address_change(local, record.chosen_local, &host_ips, route_source))
}

/// Returns the source address of the host's route to the remote end, unless that route is local or
/// leaves the tunnel's path.
fn find_route_source_ip(netlink: &mut NetlinkSocket, record: &TunnelRecord) -> Option<IpAddr> {
    let dev_index = record.dev.as_ref().and_then(|dev| find_link_index(netlink, dev));
    let remote = record.encap.remote?;
    let route = route_get::lookup_route_to_ip(netlink, remote, dev_index).ok()?;
    let link = link::get_by_index(netlink, route.link).ok()??;

    // A multicast group is reached through `--dev`.
    let is_on_path = !record.is_not_multicast_tunnel()
        || record.allowed_egress_path_to_peer(remote)?.allows(&link.name);
    route.source.filter(|_| is_on_path && !route.is_local)
}

fn find_link_index(netlink: &mut NetlinkSocket, name: &IfName) -> Option<u32> {
    let Ok(Some(link)) = link::find(netlink, name.as_str()) else {
        return None;
    };
    Some(link.index)
}

/// Chooses a tunnel's source address: the first of these that is among `host_ips`.
///
/// 1. `first_chosen`, the address that netpipe first chose, because peers send to it. It is `None` if
///    the user specified the address.
/// 2. `current`, the address that the tunnel has now.
/// 3. `route_source`, unless the user specified the address.
fn decide_source_address_change(
    current: IpAddr,
    first_chosen: Option<IpAddr>,
    host_ips: &[IpAddr],
    route_source: Option<IpAddr>,
) -> SourceAddressStatus {
    let is_user_specified = first_chosen.is_none();
    let replacement = if is_user_specified { None } else { route_source };

    let mut candidates = [first_chosen, Some(current), replacement].into_iter().flatten();
    match candidates.find(|ip| host_ips.contains(ip)) {
        Some(to) if to == current => SourceAddressStatus::Recorded,
        Some(to) => SourceAddressStatus::Moved { from: current, to },
        None => SourceAddressStatus::Lost(current),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{SourceAddressStatus, decide_source_address_change};

    #[test]
    fn a_tunnel_follows_the_host_unless_its_address_was_given() {
        // The arguments are the current address, the first chosen one, the host's addresses, and
        // the route's source.
        let [old, new] = [10, 11].map(|last| IpAddr::from([192, 0, 2, last]));
        let moved = |from, to| SourceAddressStatus::Moved { from, to };

        // The tunnel keeps its address while the host has it.
        assert_eq!(
            decide_source_address_change(old, Some(old), &[old, new], Some(new)),
            SourceAddressStatus::Recorded
        );

        // It follows the route to a new address, and returns once the original address is back.
        assert_eq!(
            decide_source_address_change(old, Some(old), &[new], Some(new)),
            moved(old, new)
        );
        assert_eq!(
            decide_source_address_change(new, Some(old), &[old, new], Some(new)),
            moved(new, old)
        );

        // The address is lost if there is no route, or if the user has specified the address.
        assert_eq!(
            decide_source_address_change(old, Some(old), &[new], None),
            SourceAddressStatus::Lost(old)
        );
        assert_eq!(
            decide_source_address_change(old, None, &[new], Some(new)),
            SourceAddressStatus::Lost(old)
        );
    }
}
