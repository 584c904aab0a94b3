//! This host's Open vSwitch, found as its own tools find it, and what a name means to it.

use std::env;
use std::net::IpAddr;
use std::path::PathBuf;

use netpipe_base::{Error, Result};
use netpipe_spec::{
    IfName, LinkKind, LinkSpec, OvsDatapath, OvsdbRemote, TunnelKind, has_ovs_prefix,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{
    self, OvsBridgeAndDatapathTypes, OvsBridgeRow, OvsInterfaceRow, OvsdbClient,
};
use netpipe_sys::route::route_get;
use netpipe_sys::signal::Interrupt;

/// Where the sockets of Open vSwitch are (ovs-vsctl(8), `--db`).
const DEFAULT_OVS_RUNDIR: &str = "/var/run/openvswitch";

/// The database: `given` (`--ovs-db`), else `db.sock` in OVS_RUNDIR, else the usual one.
pub fn resolve_db_address(given: Option<&OvsdbRemote>) -> OvsdbRemote {
    if let Some(remote) = given {
        return remote.clone();
    }
    let directory = env::var_os("OVS_RUNDIR").filter(|name| !name.is_empty());
    let directory = directory.map_or_else(|| PathBuf::from(DEFAULT_OVS_RUNDIR), PathBuf::from);
    OvsdbRemote::Unix(directory.join("db.sock"))
}

pub fn is_db_given_or_present(given: Option<&OvsdbRemote>) -> bool {
    match (given, resolve_db_address(given)) {
        (None, OvsdbRemote::Unix(path)) => path.exists(),
        _ => true,
    }
}

#[derive(Debug, Clone, Copy)]
pub struct OvsdbAddressAndInterrupt<'a> {
    pub given: Option<&'a OvsdbRemote>,
    pub interrupt: &'a Interrupt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridge {
    pub db: OvsdbRemote,
    pub name: IfName,
    /// Its row in the database, without the ports; none if it is to be created.
    pub found: Option<OvsBridgeRow>,
    pub link: Option<Link>,
    /// The type of its datapath; none for the switch's own choice.
    pub datapath_type: Option<String>,
    /// The largest packet that fits through it, in bytes, if that is known.
    pub mtu: Option<u32>,
}

impl OvsBridge {
    pub fn is_userspace(&self) -> bool {
        self.datapath_type.as_deref() == Some(OvsDatapath::Netdev.as_str())
    }
}

fn may_be_ovs_bridge(
    spec: &LinkSpec,
    found: Option<&Link>,
    access: &OvsdbAddressAndInterrupt<'_>,
) -> bool {
    match (spec.kind, found) {
        (Some(LinkKind::Ovs), _) => true,
        (None, None) => has_ovs_prefix(&spec.name),
        (None, Some(link)) => may_be_internal_port(link) && is_db_given_or_present(access.given),
        (Some(_), _) => false,
    }
}

/// Finds the Open vSwitch bridge of `spec`, where the host has the link `found`. The inner error is
/// that link, if it does not belong to the switch. A switch is queried only for names that may
/// belong to it, because it may hang.
pub fn resolve_link_spec_as_bridge(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    found: Option<Link>,
    access: &OvsdbAddressAndInterrupt<'_>,
) -> Result<Result<OvsBridge, Option<Link>>> {
    let LinkSpec { kind, name } = spec;
    if !may_be_ovs_bridge(spec, found.as_ref(), access) {
        return Ok(Err(found));
    }
    let db = resolve_db_address(access.given);
    let mut client = OvsdbClient::connect(&db, access.interrupt)?;
    let facts = ovsdb::query_bridge_and_datapaths(&mut client, name.as_str())?;
    match (&facts.bridge, &found) {
        (None, Some(link)) if kind.is_some() => {
            let kind = link.kind.as_deref().unwrap_or("network interface");
            Err(
                Error::conflict(format!("`{name}` is a {kind}, not an Open vSwitch bridge"))
                    .with_hint("name one, or a new name to create one"),
            )
        }
        (None, Some(_)) => Ok(Err(found)),
        (Some(_), _) | (None, None) => {
            let mtu = found.as_ref().map(|link| link.mtu);
            let tunnels = if facts.tunnels && facts.bridge.is_some() {
                find_min_tunnel_mtu(netlink, &mut client, name)?
            } else {
                None
            };
            Ok(Ok(OvsBridge {
                db,
                name: name.clone(),
                datapath_type: resolve_datapath_type(&facts)?,
                found: facts.bridge,
                link: found,
                mtu: mtu.into_iter().chain(tunnels).min(),
            }))
        }
    }
}

/// The bytes of a VLAN's tag: a frame of a port in a VLAN keeps it in the tunnel.
pub const VLAN_TAG_BYTES: u32 = 4;

/// The largest packet that fits through every tunnel of a bridge: the switch silently drops larger
/// ones.
fn find_min_tunnel_mtu(
    netlink: &mut NetlinkSocket,
    client: &mut OvsdbClient,
    name: &IfName,
) -> Result<Option<u32>> {
    let bridges = ovsdb::list_bridges(client)?;
    let ports = bridges.iter().filter(|bridge| bridge.name == name.as_str());
    let interfaces = ports
        .flat_map(|bridge| bridge.ports_except_local())
        .flat_map(|port| &port.interfaces);
    Ok(interfaces
        .filter_map(|interface| compute_tunnel_mtu(netlink, interface))
        .min())
}

/// The largest packet that fits through a tunnel, in bytes; none if it is no tunnel, or there
/// is no way to its other end.
pub fn compute_tunnel_mtu(netlink: &mut NetlinkSocket, interface: &OvsInterfaceRow) -> Option<u32> {
    let kind = interface_type_to_tunnel_kind(&interface.kind)?;
    let remote: IpAddr = interface.options.get("remote_ip")?.parse().ok()?;
    let way = route_get::lookup_route_to_ip(netlink, remote, None).ok()?;
    let below = link::get_by_index(netlink, way.link).ok()??;
    let keys = ["key", "in_key", "out_key"];
    let keyed = kind.is_gre() && keys.iter().any(|key| interface.options.contains_key(*key));
    let cost = kind.overhead(remote.is_ipv6(), keyed) + VLAN_TAG_BYTES;
    let mtu = below.mtu.min(way.mtu.unwrap_or(u32::MAX));
    Some(mtu.saturating_sub(cost))
}

pub fn interface_type_to_tunnel_kind(kind: &str) -> Option<TunnelKind> {
    match kind {
        "gre" | "ip6gre" => Some(TunnelKind::Gretap),
        "vxlan" => Some(TunnelKind::Vxlan),
        "geneve" => Some(TunnelKind::Geneve),
        _ => None,
    }
}

pub fn may_be_internal_port(link: &Link) -> bool {
    matches!(link.kind.as_deref(), Some("openvswitch" | "tun"))
}

/// The kind of the bridge's datapath, or that for one which is to be made.
fn resolve_datapath_type(facts: &OvsBridgeAndDatapathTypes) -> Result<Option<String>> {
    match &facts.bridge {
        Some(bridge) => Ok(Some(bridge.datapath_type.clone()).filter(|kind| !kind.is_empty())),
        None => choose_datapath_type(facts, None),
    }
}

/// The kind of datapath for a new bridge: the one asked for, else the kernel's where there
/// is one.
pub fn choose_datapath_type(
    facts: &OvsBridgeAndDatapathTypes,
    asked: Option<OvsDatapath>,
) -> Result<Option<String>> {
    let has = |kind: OvsDatapath| facts.datapath_types.iter().any(|has| has == kind.as_str());
    match asked {
        // A daemon that has never run has not said what it can do.
        _ if facts.datapath_types.is_empty() => Ok(asked.map(|kind| kind.as_str().to_owned())),
        Some(kind) if !has(kind) => Err(Error::failed(format!(
            "this Open vSwitch has no datapath of type {kind}"
        ))
        .with_hint(match kind {
            OvsDatapath::System => {
                "kernel has no Open vSwitch support: modprobe openvswitch, and restart ovs-vswitchd"
            }
            OvsDatapath::Netdev => "see `ovs-vsctl get Open_vSwitch . datapath_types`",
        })),
        Some(kind) => Ok(Some(kind.as_str().to_owned())),
        None if has(OvsDatapath::System) => Ok(None),
        None => Ok(Some(OvsDatapath::Netdev.as_str().to_owned())),
    }
}
