//! This host's Open vSwitch, found as its own tools find it, and what a name means to it.

use std::env;
use std::net::IpAddr;
use std::path::PathBuf;

use netpipe_base::{Error, Result};
use netpipe_spec::{Datapath, IfName, LinkKind, LinkSpec, OvsdbRemote, TunnelKind, is_ovs_name};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, Bridge, Client, Facts, Interface};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::way;

/// Where the sockets of Open vSwitch are (ovs-vsctl(8), `--db`).
const RUNDIR: &str = "/var/run/openvswitch";

/// The database: `given` (`--ovs-db`), else `db.sock` in OVS_RUNDIR, else the usual one.
pub fn find(given: Option<&OvsdbRemote>) -> OvsdbRemote {
    if let Some(remote) = given {
        return remote.clone();
    }
    let directory = env::var_os("OVS_RUNDIR").filter(|name| !name.is_empty());
    let directory = directory.map_or_else(|| PathBuf::from(RUNDIR), PathBuf::from);
    OvsdbRemote::Unix(directory.join("db.sock"))
}

pub fn is_there(given: Option<&OvsdbRemote>) -> bool {
    match (given, find(given)) {
        (None, OvsdbRemote::Unix(path)) => path.exists(),
        _ => true,
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Access<'a> {
    pub given: Option<&'a OvsdbRemote>,
    pub interrupt: &'a Interrupt,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridge {
    pub db: OvsdbRemote,
    pub name: IfName,
    /// Its row in the database, without the ports; none if it is to be created.
    pub found: Option<Bridge>,
    pub link: Option<Link>,
    /// The type of its datapath; none for the switch's own choice.
    pub datapath_type: Option<String>,
    /// The largest packet that fits through it, in bytes, if that is known.
    pub mtu: Option<u32>,
}

impl OvsBridge {
    pub fn is_userspace(&self) -> bool {
        self.datapath_type.as_deref() == Some(Datapath::Netdev.word())
    }
}

fn may_be_switchs(spec: &LinkSpec, found: Option<&Link>, access: &Access<'_>) -> bool {
    match (spec.kind, found) {
        (Some(LinkKind::Ovs), _) => true,
        (None, None) => is_ovs_name(&spec.name),
        (None, Some(link)) => may_be_local(link) && is_there(access.given),
        (Some(_), _) => false,
    }
}

/// Finds the Open vSwitch bridge of `spec`, where the host has the link `found`. The inner error is
/// that link, if it does not belong to the switch. A switch is queried only for names that may
/// belong to it, because it may hang.
pub fn attach_point(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    found: Option<Link>,
    access: &Access<'_>,
) -> Result<Result<OvsBridge, Option<Link>>> {
    let LinkSpec { kind, name } = spec;
    if !may_be_switchs(spec, found.as_ref(), access) {
        return Ok(Err(found));
    }
    let db = find(access.given);
    let mut client = Client::connect(&db, access.interrupt)?;
    let facts = ovsdb::facts(&mut client, name.as_str())?;
    match (&facts.bridge, &found) {
        (None, Some(link)) if kind.is_some() => {
            let kind = link.kind.as_deref().unwrap_or("network interface");
            Err(
                Error::conflict(format!("`{name}` is a {kind}, not an Open vSwitch bridge"))
                    .hint("name one, or a new name to create one"),
            )
        }
        (None, Some(_)) => Ok(Err(found)),
        (Some(_), _) | (None, None) => {
            let mtu = found.as_ref().map(|link| link.mtu);
            let tunnels = match facts.tunnels && facts.bridge.is_some() {
                true => largest_through_tunnels(netlink, &mut client, name)?,
                false => None,
            };
            Ok(Ok(OvsBridge {
                db,
                name: name.clone(),
                datapath_type: datapath_of(&facts)?,
                found: facts.bridge,
                link: found,
                mtu: mtu.into_iter().chain(tunnels).min(),
            }))
        }
    }
}

/// The bytes of a VLAN's tag: a frame of a port in a VLAN keeps it in the tunnel.
pub const TUNNEL_TAG: u32 = 4;

/// The largest packet that fits through every tunnel of a bridge: the switch silently drops larger
/// ones.
fn largest_through_tunnels(
    netlink: &mut NetlinkSocket,
    client: &mut Client,
    name: &IfName,
) -> Result<Option<u32>> {
    let bridges = ovsdb::bridges(client)?;
    let ports = bridges.iter().filter(|bridge| bridge.name == name.as_str());
    let interfaces = ports
        .flat_map(|bridge| bridge.others())
        .flat_map(|port| &port.interfaces);
    Ok(interfaces
        .filter_map(|interface| through_tunnel(netlink, interface))
        .min())
}

/// The largest packet that fits through a tunnel, in bytes; none if it is no tunnel, or there
/// is no way to its other end.
pub fn through_tunnel(netlink: &mut NetlinkSocket, interface: &Interface) -> Option<u32> {
    let kind = tunnel_kind(&interface.kind)?;
    let remote: IpAddr = interface.options.get("remote_ip")?.parse().ok()?;
    let way = way::get(netlink, remote, None).ok()?;
    let below = link::get_by_index(netlink, way.link).ok()??;
    let keys = ["key", "in_key", "out_key"];
    let keyed = kind.is_gre() && keys.iter().any(|key| interface.options.contains_key(*key));
    let cost = kind.overhead(remote.is_ipv6(), keyed) + TUNNEL_TAG;
    let mtu = below.mtu.min(way.mtu.unwrap_or(u32::MAX));
    Some(mtu.saturating_sub(cost))
}

pub fn tunnel_kind(kind: &str) -> Option<TunnelKind> {
    match kind {
        "gre" | "ip6gre" => Some(TunnelKind::Gretap),
        "vxlan" => Some(TunnelKind::Vxlan),
        "geneve" => Some(TunnelKind::Geneve),
        _ => None,
    }
}

pub fn may_be_local(link: &Link) -> bool {
    matches!(link.kind.as_deref(), Some("openvswitch" | "tun"))
}

/// The kind of the bridge's datapath, or that for one which is to be made.
fn datapath_of(facts: &Facts) -> Result<Option<String>> {
    match &facts.bridge {
        Some(bridge) => Ok(Some(bridge.datapath_type.clone()).filter(|kind| !kind.is_empty())),
        None => datapath(facts, None),
    }
}

/// The kind of datapath for a new bridge: the one asked for, else the kernel's where there
/// is one.
pub fn datapath(facts: &Facts, asked: Option<Datapath>) -> Result<Option<String>> {
    let has = |kind: Datapath| facts.datapath_types.iter().any(|has| has == kind.word());
    match asked {
        // A daemon that has never run has not said what it can do.
        _ if facts.datapath_types.is_empty() => Ok(asked.map(|kind| kind.word().to_owned())),
        Some(kind) if !has(kind) => Err(Error::failed(format!(
            "this Open vSwitch has no datapath of type {kind}"
        ))
        .hint(match kind {
            Datapath::System => {
                "kernel has no Open vSwitch support: modprobe openvswitch, and restart ovs-vswitchd"
            }
            Datapath::Netdev => "see `ovs-vsctl get Open_vSwitch . datapath_types`",
        })),
        Some(kind) => Ok(Some(kind.word().to_owned())),
        None if has(Datapath::System) => Ok(None),
        None => Ok(Some(Datapath::Netdev.word().to_owned())),
    }
}
