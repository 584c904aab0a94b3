//! Reads what limits the MTUs on a bridge: its own MTU, its cards and its tunnels. The decisions are
//! in `netpipe_plan::mtu`.

use std::collections::HashSet;

use super::{addresses, bridge_record, ownership};
use crate::address::probe_segment;
use crate::ovs_port_owner::is_netpipe_bridge;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::{Context, links};
use netpipe_exec::mtu_pin;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_lookup::ovs::{compute_tunnel_mtu, is_openvswitch_or_tun_link};
use netpipe_plan::mtu::tunnel::tunnel_record_to_mtu_limit;
use netpipe_plan::mtu::{BridgeMtuControl, DEFAULT_MTU, MtuLimits, TunnelMtuLimit};
use netpipe_registry::tunnel::{TunnelRecord, is_tunnel_owner_mark};
use netpipe_spec::{IfName, OvsdbRemote};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb;

/// The inputs that determine the MTUs on a bridge. A dry run edits the public fields to simulate a
/// change.
pub struct BridgeMtuSnapshot {
    pub(super) name: IfName,
    pub(super) link: Link,
    /// The MTU that the user has set on the bridge. `None` if the MTU follows the ports.
    pub(crate) configured_mtu: Option<u32>,
    pub(crate) ports: Vec<Link>,
    /// The bridge's tunnels, except those that are being removed.
    pub(crate) tunnels: Vec<TunnelRecord>,
    /// The tunnels that no record puts in this bridge, such as one that was added like a NIC.
    other_tunnels: Vec<TunnelMtuLimit>,
    control: BridgeMtuControl,
}

impl BridgeMtuSnapshot {
    pub fn read(ctx: &Context, name: &IfName) -> Result<Option<Self>> {
        // Each change of a bridge's tunnels or cards reads it here.
        ctx.bridge_mtu_limits.borrow_mut().clear();
        ctx.bridge_port_samples.clear();
        let netlink = &mut ctx.open_host_netlink()?;
        let Some(link) = links::find(netlink, name)? else {
            return Ok(None);
        };
        let tunnels = list_readable_tunnels(ctx, &link)?;
        let found = if link.is_bridge() {
            let ports = list_ports(netlink, &link)?;
            Some(Self::from_linux_bridge(ctx, link, ports, tunnels)?)
        } else {
            Self::read_ovs_bridge(ctx, netlink, link, tunnels)?
        };
        let Some(mut bridge) = found else {
            return Ok(None);
        };
        bridge.load_configured_mtu(ctx)?;
        Ok(Some(bridge))
    }

    /// Reads like [`Self::read`], from the Open vSwitch database `db` if one is given.
    pub fn read_mtus_using_given_ovsdb(
        ctx: &Context,
        name: &IfName,
        db: Option<&OvsdbRemote>,
    ) -> Result<Option<Self>> {
        let Some(db) = db else {
            return Self::read(ctx, name);
        };
        let mut ovs_ctx = ctx.clone();
        ovs_ctx.ovs_db = Some(db.clone());
        Self::read(&ovs_ctx, name)
    }

    /// Takes a Linux bridge and its ports, and reads only those records that the links do not make
    /// needless. A tunnel whose link is missing may be overlooked.
    pub fn from_links(ctx: &Context, link: &Link, ports: Vec<Link>) -> Result<Self> {
        let tunnels = if ports.iter().any(is_tunnel_link) {
            list_readable_tunnels(ctx, link)?
        } else {
            Vec::new()
        };
        Self::from_links_and_tunnels(ctx, link, ports, tunnels)
    }

    /// Takes a Linux bridge and its ports, and reads all records.
    pub(super) fn from_links_and_records(
        ctx: &Context,
        link: &Link,
        ports: Vec<Link>,
    ) -> Result<Self> {
        let mut bridge =
            Self::from_linux_bridge(ctx, link.clone(), ports, list_readable_tunnels(ctx, link)?)?;
        bridge.load_configured_mtu(ctx)?;
        Ok(bridge)
    }

    fn from_links_and_tunnels(
        ctx: &Context,
        link: &Link,
        ports: Vec<Link>,
        tunnels: Vec<TunnelRecord>,
    ) -> Result<Self> {
        let mut bridge = Self::from_linux_bridge(ctx, link.clone(), ports, tunnels)?;

        let has_usual_mtu =
            link.mtu == DEFAULT_MTU || bridge.tunnels.iter().any(|tunnel| tunnel.mtu == link.mtu);
        if bridge.is_foreign() {
            return Ok(bridge);
        }
        if has_usual_mtu && bridge.cards().all(|card| card.mtu == link.mtu) {
            bridge.configured_mtu = Some(link.mtu);
        } else {
            bridge.load_configured_mtu(ctx)?;
        }
        Ok(bridge)
    }

    fn from_linux_bridge(
        ctx: &Context,
        link: Link,
        ports: Vec<Link>,
        tunnels: Vec<TunnelRecord>,
    ) -> Result<Self> {
        let is_own = !ownership::is_foreign(ctx, &link)?;
        let tunnel_links = ports.iter().filter(|port| is_tunnel_link(port));
        let tunnel_mtus = tunnel_links.map(|port| (port.name.clone(), port.mtu)).collect();
        Self::new(link, ports, tunnels, tunnel_mtus, is_own)
    }

    fn read_ovs_bridge(
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        link: Link,
        mut tunnels: Vec<TunnelRecord>,
    ) -> Result<Option<Self>> {
        if !ctx.has_ovs() || !is_openvswitch_or_tun_link(&link) {
            return Ok(None);
        }
        let rows = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
        let Some(row) = rows.iter().find(|row| row.name == link.name) else {
            return Ok(None);
        };

        let system_ports =
            row.ports_except_local().filter(|port| port.has_only_host_link_interfaces());
        let names: HashSet<_> = system_ports.map(|port| &port.name).collect();
        let mut ports = links::list(netlink)?;
        ports.retain(|port| names.contains(&port.name));

        // Such a tunnel has no MTU of its own, and carries what its path allows now.
        let mut tunnel_mtus = Vec::new();
        for port in row.ports_except_local() {
            let interfaces = port.interfaces.iter();
            let mtu =
                interfaces.filter_map(|interface| compute_tunnel_mtu(netlink, interface)).min();
            tunnel_mtus.extend(mtu.map(|mtu| (port.name.clone(), mtu)));
        }
        for tunnel in tunnels.iter_mut().filter(|tunnel| tunnel.ovs) {
            let own_ports = tunnel_mtus.iter().filter(|(name, _)| tunnel.has_link(name));
            tunnel.mtu = own_ports.map(|(_, mtu)| *mtu).min().unwrap_or(tunnel.mtu);
        }
        Self::new(link, ports, tunnels, tunnel_mtus, is_netpipe_bridge(row)).map(Some)
    }

    /// `tunnel_mtus` has the name and MTU of each port that is a tunnel.
    fn new(
        link: Link,
        ports: Vec<Link>,
        mut tunnels: Vec<TunnelRecord>,
        mut tunnel_mtus: Vec<(String, u32)>,
        is_own: bool,
    ) -> Result<Self> {
        let name: IfName = link.name.parse()?;
        let recorded_links: HashSet<_> = tunnels
            .iter()
            .flat_map(TunnelRecord::split_into_record_per_link)
            .map(|tunnel_link| tunnel_link.name.to_string())
            .collect();
        tunnel_mtus.retain(|(port, _)| !recorded_links.contains(port));
        tunnels.retain(|tunnel| !tunnel.removing);
        let to_limit = |(_, mtu)| TunnelMtuLimit { mtu, vlan: None, is_rigid: link.is_bridge() };
        let other_tunnels = tunnel_mtus.into_iter().map(to_limit).collect();

        let narrowest_port = ports.iter().map(|port| port.mtu).min();
        let control = match narrowest_port {
            _ if is_own => BridgeMtuControl::Netpipe,
            Some(mtu) if mtu != link.mtu => BridgeMtuControl::ForeignFixed,
            _ => BridgeMtuControl::ForeignPorts,
        };
        let mut bridge =
            Self { name, link, configured_mtu: None, ports, tunnels, other_tunnels, control };
        let follows_card = control == BridgeMtuControl::ForeignPorts && bridge.has_nic_port();
        if !is_own && !follows_card {
            bridge.configured_mtu = Some(bridge.link.mtu);
        }
        Ok(bridge)
    }

    fn load_configured_mtu(&mut self, ctx: &Context) -> Result<()> {
        if !self.is_foreign()
            && let Some(config) = bridge_record::find(ctx, &self.name)?.and_then(|record| record.config)
            && config.mtu.is_some()
            // A bridge that has taken over a NIC's addresses stands in for that NIC, and has its MTU.
            && !bridge_record::bridge_has_taken_over_nic_addresses(ctx, &self.name)?
        {
            self.configured_mtu = config.mtu;
        }
        Ok(())
    }

    pub(crate) fn is_foreign(&self) -> bool {
        self.control != BridgeMtuControl::Netpipe
    }

    /// Returns the ports that netpipe has not created, which are taken to be NICs.
    fn cards(&self) -> impl Iterator<Item = &Link> {
        self.ports.iter().filter(|port| !links::has_owner_mark(port))
    }

    pub(crate) fn has_nic_port(&self) -> bool {
        self.cards().next().is_some()
    }

    /// Returns the limits for a change of the whole bridge.
    pub(crate) fn to_limits(&self) -> MtuLimits {
        // Without a configured MTU or a card, only a Linux bridge rises to the MTU of its tunnels.
        let is_bare_switch = !self.link.is_bridge() && !self.has_nic_port();
        let tunnels = self.tunnels.iter().map(tunnel_record_to_mtu_limit);
        MtuLimits {
            uplink: self.configured_mtu.or(is_bare_switch.then_some(DEFAULT_MTU)),
            cards: self.cards().map(|card| card.mtu).collect(),
            tunnels: tunnels.chain(self.other_tunnels.iter().copied()).collect(),
            bridge: self.control,
        }
    }

    /// Returns the limits for one link, which must not outgrow the bridge's other containers just
    /// because a tunnel is wide.
    pub fn to_limits_for_one_link(&self) -> MtuLimits {
        let mut limits = self.to_limits();
        if limits.cards.is_empty() && !limits.tunnels.is_empty() {
            limits.uplink.get_or_insert(self.link.mtu.max(DEFAULT_MTU));
        }
        limits
    }

    /// Returns whether netpipe's ports keep the bridge below the MTU that its owner or the host's
    /// own traffic should have.
    pub(crate) fn is_held_down(&self, ctx: &Context) -> Result<bool> {
        let mut own_ports = self.ports.iter().filter(|port| links::has_owner_mark(port));
        Ok(self.has_nic_port()
            && self.link.mtu < self.to_limits().default_mtus().bridge
            && own_ports.any(|port| port.mtu == self.link.mtu)
            && (self.is_foreign() || self.carries_host_traffic_to_nic(ctx)?))
    }

    /// Returns whether the host reaches a card through this bridge.
    pub(crate) fn carries_host_traffic_to_nic(&self, ctx: &Context) -> Result<bool> {
        Ok(self.has_nic_port()
            && !addresses::list_bridge_ips_in_kernel(ctx, &self.name)?.is_empty())
    }

    /// Fails if a port with the MTU `port_mtu`, which `subject` describes, would lower a bridge that
    /// is somebody else's or carries the host's traffic.
    pub(crate) fn reject_port_lowering_protected_bridge_mtu(
        &self,
        ctx: &Context,
        subject: &str,
        port_mtu: u32,
    ) -> Result<()> {
        let Self { name, link, .. } = self;
        let is_protected = match self.control {
            _ if port_mtu >= link.mtu => false,
            BridgeMtuControl::Netpipe => self.carries_host_traffic_to_nic(ctx)?,
            BridgeMtuControl::ForeignPorts => true,
            BridgeMtuControl::ForeignFixed => false,
        };
        if !is_protected {
            return Ok(());
        }

        let lower = if self.is_foreign() {
            command!("ip link set", name, "mtu", port_mtu)
        } else {
            command!(
                "ip link set",
                self.cards().next().map_or(&link.name, |card| &card.name),
                "mtu",
                port_mtu
            )
        };
        Err(Error::conflict(format!(
            "{subject} has the MTU {port_mtu}, which would lower that of `{name}` from {}",
            link.mtu
        ))
        .with_hint(format!("if that is meant, first run: {lower}")))
    }
}

/// Returns the limits for a new link on `attach_point`.
pub fn read_for_new_link(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
) -> Result<MtuLimits> {
    let bridge = match attach_point {
        AttachPoint::Bridge(RequestedBridge::Existing(link)) => {
            let ports = list_ports(netlink, link)?;
            probe_segment::cache_whether_ports_reach_unknown_hosts(ctx, link, &ports)?;
            Some(BridgeMtuSnapshot::from_links(ctx, link, ports)?)
        }
        AttachPoint::Ovs(switch) if switch.row.is_some() => {
            let is_own = switch.row.as_ref().is_some_and(is_netpipe_bridge);
            if is_own && switch.mtu == Some(DEFAULT_MTU) {
                None
            } else {
                BridgeMtuSnapshot::read_mtus_using_given_ovsdb(ctx, &switch.name, Some(&switch.db))?
            }
        }
        _ => None,
    };
    Ok(match bridge {
        Some(bridge) => bridge.to_limits_for_one_link(),
        None => MtuLimits::from_attach_point(attach_point),
    })
}

/// Like [`read_for_new_link`], but lists a Linux bridge's ports only once for all links that a repair
/// recreates, and counts the recorded tunnels that have yet to return.
pub fn read_for_recreated_link(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
) -> Result<MtuLimits> {
    let AttachPoint::Bridge(RequestedBridge::Existing(link)) = attach_point else {
        return read_for_new_link(ctx, netlink, attach_point);
    };
    read_cached_bridge_mtu_limits(ctx, netlink, link)
}

/// Returns the limits for one link on the Linux bridge `link`, with all its recorded tunnels.
pub(super) fn read_cached_bridge_mtu_limits(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    link: &Link,
) -> Result<MtuLimits> {
    let key = (link.index, link.mtu);
    if let Some(limits) = ctx.bridge_mtu_limits.borrow().get(&key) {
        return Ok(limits.clone());
    }

    let ports = list_ports_that_determine_bridge_mtu(ctx, netlink, link)?;
    // A card settles whether to probe. Without one, any of the other ports may.
    if !ports.iter().all(links::has_owner_mark) {
        probe_segment::cache_whether_ports_reach_unknown_hosts(ctx, link, &ports)?;
    }
    let tunnels = list_readable_tunnels(ctx, link)?;
    let limits = BridgeMtuSnapshot::from_links_and_tunnels(ctx, link, ports, tunnels)?
        .to_limits_for_one_link();
    ctx.bridge_mtu_limits.borrow_mut().insert(key, limits.clone());
    Ok(limits)
}

/// Fails if the port for a requested MTU would raise that of somebody else's bridge.
pub fn reject_port_raising_foreign_bridge_mtu(
    limits: &MtuLimits,
    bridge: &IfName,
    requested: Option<u32>,
) -> Result<()> {
    match requested.zip(limits.max_port_mtu()) {
        Some((mtu, bridge_mtu)) if mtu > bridge_mtu => Err(Error::conflict(format!(
            "an MTU of {mtu} would raise that of `{bridge}` from {bridge_mtu}, and netpipe has not \
             created that bridge"
        ))
        .with_hint(format!(
            "if that is meant, first run: {}",
            command!("ip link set", bridge, "mtu", mtu)
        ))),
        _ => Ok(()),
    }
}

/// Lists the tunnels that are recorded in `bridge`, under any of its names. A tunnel whose record
/// cannot be read still counts with the MTU of its link.
fn list_readable_tunnels(ctx: &Context, bridge: &Link) -> Result<Vec<TunnelRecord>> {
    let is_here = |tunnel: &&TunnelRecord| {
        tunnel.bridge.as_ref().is_some_and(|name| bridge.has_name(name.as_str()))
    };
    let tunnels = ctx.registry()?.cached_tunnel_records()?;
    Ok(tunnels.iter().filter(is_here).cloned().collect())
}

fn is_tunnel_link(port: &Link) -> bool {
    port.alias.as_deref().is_some_and(is_tunnel_owner_mark)
}

pub(crate) fn list_ports(netlink: &mut NetlinkSocket, bridge: &Link) -> Result<Vec<Link>> {
    let ports = link::list_bridge_ports(netlink, bridge.index)
        .or_fail_with(|| format_port_lookup_failure(bridge))?;
    mtu_pin::cache_first_bridge_port(bridge.index, &ports);
    Ok(ports)
}

/// Returns those ports of a Linux bridge that determine its MTU, mostly without listing them all.
pub(super) fn list_ports_that_determine_bridge_mtu(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &Link,
) -> Result<Vec<Link>> {
    let ports = ctx
        .bridge_port_samples
        .read(netlink, bridge)
        .or_fail_with(|| format_port_lookup_failure(bridge))?;
    mtu_pin::cache_first_bridge_port(bridge.index, &ports);
    Ok(ports)
}

fn format_port_lookup_failure(bridge: &Link) -> String {
    format!("cannot look up the ports of `{}`", bridge.name)
}
