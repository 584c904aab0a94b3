//! The underlay of a tunnel: the route to the other host, the source address, and the largest
//! packet that passes; and the tunnel's state in the kernel.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, ResultExt};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, TunnelKind, TunnelSpec};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;
use netpipe_sys::tunnel::KernelTunnel;
use netpipe_sys::{bridge_vlan, fdb, route, sysctl, tunnel};

/// The state of a tunnel in the kernel.
#[derive(Debug, Clone, Default)]
pub struct TunnelKernelState {
    /// The tunnel, marked as this one or still in the group it is made in.
    pub tunnel: Option<KernelTunnel>,
    /// The index of the device that packets are to leave by.
    pub dev: Option<u32>,
    pub bridge: Option<Link>,
    pub addresses: Vec<IpNetwork>,
    pub routes: Vec<IpNetwork>,
    /// The further hosts that get what is for everybody.
    pub peers: Vec<IpAddr>,
    /// None unless it is a port of its bridge.
    pub vlans: Option<PortVlans>,
    /// The host's `accept_ra` for a link that is made now, if it has IPv6.
    pub accept_ra: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayInterface {
    pub local: Option<IpAddr>,
    pub link: String,
    pub mtu: u32,
}

/// The underlay of a requested tunnel.
pub fn resolve_for_tunnel_spec(
    netlink: &mut NetlinkSocket,
    spec: &TunnelSpec,
) -> Result<UnderlayInterface> {
    let cannot = || "cannot look up the underlay".to_owned();
    let dev = spec
        .dev
        .as_ref()
        .map(|dev| require_underlay_link(netlink, dev));
    let dev = dev.transpose()?;
    let addresses = addr::list(netlink).or_fail_with(cannot)?;
    let holder = |ip: IpAddr| addresses.iter().find(|held| held.ip.ip() == ip);
    if let Some(local) = spec.local
        && holder(local).is_none()
    {
        return Err(
            Error::not_found(format!("--local `{local}` is no address of this host"))
                .with_hint("see `ip address`"),
        );
    }
    let dev_index = dev.as_ref().map(|dev| dev.index);
    let way = match (spec.remote, spec.group) {
        (Some(remote), _) => Some(find_route_to_remote(netlink, remote, dev.as_ref())?),
        // A group is reached by the device; the way tells the address it is sent from.
        (None, Some(group)) => route_get::lookup_route_to_ip(netlink, group, dev_index).ok(),
        (None, None) => None,
    };
    let by_local = spec
        .local
        .and_then(holder)
        .map(|held: &InterfaceAddress| held.link);
    let index = dev_index.or(way.map(|way| way.link)).or(by_local);
    let link = match (dev, index) {
        (Some(dev), _) => Some(dev),
        (None, Some(index)) => link::get_by_index(netlink, index).or_fail_with(cannot)?,
        (None, None) => None,
    };
    let link = link.ok_or_else(|| Error::failed("the link below the tunnel no longer exists"))?;
    let source = way.and_then(|way| way.source);
    check_geneve_source(spec, source)?;
    let of_way = way.and_then(|way| way.mtu).unwrap_or(u32::MAX);
    Ok(UnderlayInterface {
        local: spec.local.or(source),
        link: link.name,
        mtu: link.mtu.min(of_way),
    })
}

/// The path of a recorded tunnel to one host.
pub fn resolve_for_tunnel_peer(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
    host: IpAddr,
) -> Result<UnderlayInterface> {
    let dev = record
        .dev
        .as_ref()
        .map(|dev| require_underlay_link(netlink, dev))
        .transpose()?;
    let way = find_route_to_remote(netlink, host, dev.as_ref())?;
    let link = link::get_by_index(netlink, way.link).ok().flatten();
    let link = link.ok_or_else(|| Error::failed("the link below the tunnel no longer exists"))?;
    Ok(UnderlayInterface {
        local: way.source,
        link: link.name,
        mtu: link.mtu.min(way.mtu.unwrap_or(u32::MAX)),
    })
}

fn require_underlay_link(netlink: &mut NetlinkSocket, dev: &IfName) -> Result<Link> {
    link::find(netlink, dev.as_str())
        .or_fail_with(|| format!("cannot look up the link `{dev}`"))?
        .ok_or_else(|| {
            Error::not_found(format!("there is no link `{dev}` on this host")).with_hint(
                "--dev specifies the outgoing link of the tunnel's packets; see `ip link`",
            )
        })
}

fn find_route_to_remote(
    netlink: &mut NetlinkSocket,
    remote: IpAddr,
    dev: Option<&Link>,
) -> Result<route_get::RouteLookupResult> {
    let by = dev.map(|dev| format!(" dev {}", dev.name));
    let by = by.unwrap_or_default();
    let found = route_get::lookup_route_to_ip(netlink, remote, dev.map(|dev| dev.index))
        .or_fail_with(|| format!("there is no route to {remote}{by}"))
        .map_err(|error| error.with_hint(format!("see `ip route get {remote}{by}`")))?;
    if found.is_own {
        Err(Error::usage(format!(
            "the remote end {remote} is an address of this host"
        ))
        .with_hint("specify the other host's address"))
    } else {
        Ok(found)
    }
}

/// The kernel lets the route choose the address that Geneve is sent from.
fn check_geneve_source(spec: &TunnelSpec, source: Option<IpAddr>) -> Result<()> {
    match (spec.local, source) {
        (Some(local), Some(source)) if spec.kind == TunnelKind::Geneve && local != source => {
            Err(Error::usage(format!(
                "a geneve tunnel to this remote is sent from {source}, not from {local}"
            ))
            .with_hint("the route decides: leave --local out, or give the route another `src`"))
        }
        _ => Ok(()),
    }
}

/// Whether a link was made for the record.
fn was_link_created_for_tunnel(record: &TunnelRecord, link: &Link) -> bool {
    match link.alias.as_deref() {
        Some(alias) => alias == record.owner_mark(),
        None => link.group == record.creation_group(),
    }
}

/// The state of each of [`TunnelRecord::per_link_records`].
pub fn read_kernel_state_per_tunnel_link(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<TunnelKernelState>> {
    record
        .per_link_records()
        .iter()
        .map(|link| read_first_tunnel_link_state(netlink, link))
        .collect()
}

/// The state of a tunnel's first link.
pub fn read_first_tunnel_link_state(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelKernelState> {
    let name = &record.name;
    let cannot = || format!("cannot look up the tunnel `{name}`");
    let mut have = TunnelKernelState {
        accept_ra: sysctl::get("net/ipv6/conf/default/accept_ra"),
        ..TunnelKernelState::default()
    };
    if let Some(dev) = &record.dev {
        let found = link::find(netlink, dev.as_str()).or_fail_with(cannot)?;
        have.dev = found.map(|found| found.index);
    }
    if let Some(bridge) = &record.bridge {
        let found = link::find(netlink, bridge.as_str()).or_fail_with(cannot)?;
        have.bridge = found
            .map(|found| require_link_is_bridge(bridge, found))
            .transpose()?;
    }
    let Some(link) = link::find(netlink, name.as_str()).or_fail_with(cannot)? else {
        return Ok(have);
    };
    if !was_link_created_for_tunnel(record, &link) {
        return Err(foreign_link_error(&link));
    }
    have.tunnel = tunnel::find(netlink, name.as_str()).or_fail_with(cannot)?;
    let addresses = addr::list(netlink).or_fail_with(cannot)?;
    let own = addresses.iter().filter(|held| held.link == link.index);
    have.addresses = own.map(|held| held.ip).collect();
    if !record.routes.is_empty() {
        let routes = route::list_main_table(netlink).or_fail_with(cannot)?;
        let own = routes.iter().filter(|route| route.link == link.index);
        have.routes = own.map(|route| route.destination).collect();
    }
    if have
        .bridge
        .as_ref()
        .is_some_and(|bridge| link.master == Some(bridge.index))
    {
        have.vlans = Some(bridge_vlan::get_port_vlans(netlink, link.index).or_fail_with(cannot)?);
    }
    if record.encap.kind == TunnelKind::Vxlan {
        have.peers = fdb::list_flood_remotes(netlink, link.index).or_fail_with(cannot)?;
    }
    Ok(have)
}

fn require_link_is_bridge(bridge: &IfName, found: Link) -> Result<Link> {
    if found.is_bridge() {
        return Ok(found);
    }
    let kind = found.kind.as_deref().unwrap_or("network interface");
    let other = Error::conflict(format!("`{bridge}` is a {kind}, not a bridge"));
    Err(other.with_hint("see `netpipe bridge list`"))
}

pub fn foreign_link_error(link: &Link) -> Error {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    Error::conflict(format!(
        "there is a link `{}`, a {kind}, and it is not this tunnel",
        link.name
    ))
    .with_hint("specify another name, or remove that link if nothing needs it")
}

/// How a tunnel's local address stands to the host's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAddressStatus {
    Recorded,
    /// The tunnel follows the host, and is to send from another address.
    Moved {
        from: IpAddr,
        to: IpAddr,
    },
    /// The host lacks the address, and no other one may take its place.
    Lost(IpAddr),
}

pub fn detect_moved_or_lost_source_ip(
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<SourceAddressStatus> {
    let kept = record.encap.to_kernel_form();
    let Some(local) = kept.local.filter(|ip| !ip.is_unspecified()) else {
        return Ok(SourceAddressStatus::Recorded);
    };
    let cannot = || "cannot look up the underlay".to_owned();
    let held = addr::list(netlink).or_fail_with(cannot)?;
    let held: Vec<IpAddr> = held.iter().map(|one| one.ip.ip()).collect();
    let mut index = |name: &IfName| Some(link::find(netlink, name.as_str()).ok()??.index);
    let dev = record.dev.as_ref().and_then(&mut index);
    let own = index(&record.name);
    let way = record
        .encap
        .remote
        .and_then(|to| route_get::lookup_route_to_ip(netlink, to, dev).ok());
    let way = way.filter(|way| !way.is_own && Some(way.link) != own);
    let routed = way.and_then(|way| way.source);
    Ok(decide_source_address_change(
        local,
        record.chosen_local,
        &held,
        routed,
    ))
}

/// Peers send to the address that the tunnel had at first, so it returns to that one when it can,
/// and leaves any other only when it must.
fn decide_source_address_change(
    local: IpAddr,
    chosen: Option<IpAddr>,
    held: &[IpAddr],
    routed: Option<IpAddr>,
) -> SourceAddressStatus {
    let candidates = [chosen, Some(local), chosen.and(routed)];
    let mut candidates = candidates.into_iter().flatten();
    match candidates.find(|ip| held.contains(ip)) {
        Some(to) if to == local => SourceAddressStatus::Recorded,
        Some(to) => SourceAddressStatus::Moved { from: local, to },
        None => SourceAddressStatus::Lost(local),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::{SourceAddressStatus, decide_source_address_change};

    #[test]
    fn a_tunnel_follows_the_host_unless_its_address_was_given() {
        let [a, b] = [10, 11].map(|last| IpAddr::from([192, 0, 2, last]));
        let moved = |from, to| SourceAddressStatus::Moved { from, to };
        assert_eq!(
            decide_source_address_change(a, Some(a), &[a, b], Some(b)),
            SourceAddressStatus::Recorded
        );
        assert_eq!(
            decide_source_address_change(a, Some(a), &[b], Some(b)),
            moved(a, b)
        );
        assert_eq!(
            decide_source_address_change(b, Some(a), &[a, b], Some(b)),
            moved(b, a)
        );
        assert_eq!(
            decide_source_address_change(a, Some(a), &[b], None),
            SourceAddressStatus::Lost(a)
        );
        assert_eq!(
            decide_source_address_change(a, None, &[b], Some(b)),
            SourceAddressStatus::Lost(a)
        );
    }
}
