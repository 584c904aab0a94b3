//! Finds out whether a link name refers to an Open vSwitch bridge, and reads what netpipe needs to
//! know about it.
//!
//! A query to its database may hang, and most hosts have no Open vSwitch at all, so it is sent only
//! if the name or the kind of link suggests such a bridge.

use std::env;
use std::net::IpAddr;
use std::path::PathBuf;

use netpipe_base::{Error, Result};
use netpipe_spec::{
    IfName, LinkKind, LinkSpec, OvsDatapath, OvsdbRemote, TunnelKind, VLAN_TAG_BYTES,
    name_starts_with_ovs,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsBridgeQueryResult, OvsBridgeRow, OvsInterfaceRow, OvsdbClient};
use netpipe_sys::route::route_get;
use netpipe_sys::signal::Interrupt;

/// The default directory of Open vSwitch's sockets (ovs-vsctl(8), `--db`).
const DEFAULT_OVS_RUNDIR: &str = "/var/run/openvswitch";

/// Returns the database's address: `configured` (from `--ovs-db`), else `db.sock` in `OVS_RUNDIR`,
/// else `db.sock` in the default directory.
pub fn resolve_db_address(configured: Option<&OvsdbRemote>) -> OvsdbRemote {
    if let Some(remote) = configured {
        return remote.clone();
    }
    let directory = env::var_os("OVS_RUNDIR").filter(|name| !name.is_empty());
    let directory = directory.map_or_else(|| PathBuf::from(DEFAULT_OVS_RUNDIR), PathBuf::from);
    OvsdbRemote::Unix(directory.join("db.sock"))
}

/// Returns whether there is an Open vSwitch database to ask: the user has named one, or the default
/// socket exists.
pub fn is_db_given_or_present(configured: Option<&OvsdbRemote>) -> bool {
    match (configured, resolve_db_address(configured)) {
        (None, OvsdbRemote::Unix(path)) => path.exists(),
        _ => true,
    }
}

#[derive(Debug, Clone, Copy)]
pub struct OvsdbConnectOptions<'a> {
    /// The database address from `--ovs-db`, if given.
    pub configured_address: Option<&'a OvsdbRemote>,
    pub interrupt: &'a Interrupt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridge {
    pub db: OvsdbRemote,
    pub name: IfName,
    /// The bridge's row in the database, without its ports, or `None` if the bridge is yet to be
    /// created.
    pub row: Option<OvsBridgeRow>,
    /// The host link with the bridge's name, if there is one.
    pub link: Option<Link>,
    /// The bridge's datapath type, or `None` for Open vSwitch's default.
    pub datapath_type: Option<String>,
    /// The bridge's effective MTU in bytes, including the limits of its tunnels, if known.
    pub mtu: Option<u32>,
}

impl OvsBridge {
    pub fn is_userspace(&self) -> bool {
        self.datapath_type.as_deref() == Some(OvsDatapath::Netdev.as_str())
    }
}

/// Returns whether it is worth asking Open vSwitch about this name.
///
/// It is if the user wrote `ovs:`, if no link has the name and it has Open vSwitch's prefix, or if
/// the link looks like a bridge's own port and there is a database.
fn may_be_ovs_bridge(
    spec: &LinkSpec,
    host_link: Option<&Link>,
    options: &OvsdbConnectOptions<'_>,
) -> bool {
    match (spec.kind, host_link) {
        (Some(LinkKind::Ovs), _) => true,
        (None, None) => name_starts_with_ovs(&spec.name),
        (None, Some(link)) => {
            is_openvswitch_or_tun_link(link) && is_db_given_or_present(options.configured_address)
        }
        (Some(_), _) => false,
    }
}

/// Resolves `spec` to an Open vSwitch bridge, or returns `None` if the name does not refer to one.
///
/// `host_link` is the host's link of that name.
pub fn resolve_link_spec_as_bridge(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    host_link: Option<&Link>,
    options: &OvsdbConnectOptions<'_>,
) -> Result<Option<OvsBridge>> {
    let LinkSpec { kind, name } = spec;
    if !may_be_ovs_bridge(spec, host_link, options) {
        return Ok(None);
    }

    let db = resolve_db_address(options.configured_address);
    let mut client = OvsdbClient::connect(&db, options.interrupt)?;
    let facts = ovsdb::query_bridge_and_datapaths(&mut client, name.as_str())?;

    // The name belongs to another kind of link. That is an error only if `ovs:` was specified.
    if facts.bridge.is_none()
        && let Some(link) = host_link
    {
        if kind.is_none() {
            return Ok(None);
        }
        let kind = link.kind.as_deref().unwrap_or("network interface");
        return Err(Error::conflict(format!("`{name}` is a {kind}, not an Open vSwitch bridge"))
            .with_hint("specify an Open vSwitch bridge, or a new name to create one"));
    }

    let link_mtu = host_link.map(|link| link.mtu);
    let tunnel_mtu = if facts.tunnels && facts.bridge.is_some() {
        find_min_tunnel_mtu(netlink, &mut client, name)?
    } else {
        None
    };
    Ok(Some(OvsBridge {
        db,
        name: name.clone(),
        datapath_type: existing_or_default_datapath_type(&facts)?,
        row: facts.bridge,
        link: host_link.cloned(),
        mtu: link_mtu.into_iter().chain(tunnel_mtu).min(),
    }))
}

/// Returns the smallest MTU of a bridge's tunnels, in bytes. Open vSwitch silently drops larger
/// packets.
fn find_min_tunnel_mtu(
    netlink: &mut NetlinkSocket,
    client: &mut OvsdbClient,
    name: &IfName,
) -> Result<Option<u32>> {
    let bridges = ovsdb::list_bridges(client)?;
    let matching_bridges = bridges.iter().filter(|bridge| bridge.name == name.as_str());
    let interfaces = matching_bridges
        .flat_map(|bridge| bridge.ports_except_local())
        .flat_map(|port| &port.interfaces);
    Ok(interfaces.filter_map(|interface| compute_tunnel_mtu(netlink, interface)).min())
}

/// Returns a tunnel interface's MTU in bytes, leaving room for a VLAN tag. Returns `None` if the
/// interface is not a tunnel, has no fixed remote address, or there is no route to that address.
pub fn compute_tunnel_mtu(netlink: &mut NetlinkSocket, interface: &OvsInterfaceRow) -> Option<u32> {
    let kind = interface_type_to_tunnel_kind(&interface.kind)?;
    let remote: IpAddr = interface.options.get("remote_ip")?.parse().ok()?;
    let route = route_get::lookup_route_to_ip(netlink, remote, None).ok()?;
    let underlay = link::get_by_index(netlink, route.link).ok()??;

    let keys = ["key", "in_key", "out_key"];
    let has_key = kind.is_gre() && keys.iter().any(|key| interface.options.contains_key(*key));
    let overhead = kind.overhead(remote.is_ipv6(), has_key) + VLAN_TAG_BYTES;
    Some(route.path_mtu(underlay.mtu).saturating_sub(overhead))
}

pub fn interface_type_to_tunnel_kind(kind: &str) -> Option<TunnelKind> {
    match kind {
        "gre" | "ip6gre" => Some(TunnelKind::Gretap),
        "vxlan" => Some(TunnelKind::Vxlan),
        "geneve" => Some(TunnelKind::Geneve),
        _ => None,
    }
}

/// Returns whether the link may be a bridge's own port, in the kernel datapath (`openvswitch`) or
/// the userspace datapath (`tun`).
pub fn is_openvswitch_or_tun_link(link: &Link) -> bool {
    matches!(link.kind.as_deref(), Some("openvswitch" | "tun"))
}

/// Returns the bridge's datapath type, or the type to use if the bridge is yet to be created.
fn existing_or_default_datapath_type(facts: &OvsBridgeQueryResult) -> Result<Option<String>> {
    match &facts.bridge {
        Some(bridge) => Ok(Some(bridge.datapath_type.clone()).filter(|kind| !kind.is_empty())),
        None => choose_datapath_type(facts, None),
    }
}

/// Chooses the datapath type for a new bridge: the requested type, else the kernel datapath if it
/// is available, else the userspace datapath.
///
/// `None` means Open vSwitch's default, the kernel datapath.
pub fn choose_datapath_type(
    facts: &OvsBridgeQueryResult,
    requested: Option<OvsDatapath>,
) -> Result<Option<String>> {
    let is_supported =
        |kind: OvsDatapath| facts.datapath_types.iter().any(|name| name == kind.as_str());
    match requested {
        // If ovs-vswitchd has never run, it has not reported its datapath types, so accept the
        // request unchecked.
        _ if facts.datapath_types.is_empty() => Ok(requested.map(|kind| kind.as_str().to_owned())),
        Some(kind) if !is_supported(kind) => Err(Error::failed(format!(
            "this Open vSwitch has no datapath of type {kind}"
        ))
        .with_hint(match kind {
            OvsDatapath::System => {
                "kernel has no Open vSwitch support: modprobe openvswitch, and restart ovs-vswitchd"
            }
            OvsDatapath::Netdev => "see `ovs-vsctl get Open_vSwitch . datapath_types`",
        })),
        Some(kind) => Ok(Some(kind.as_str().to_owned())),
        None if is_supported(OvsDatapath::System) => Ok(None),
        None => Ok(Some(OvsDatapath::Netdev.as_str().to_owned())),
    }
}
