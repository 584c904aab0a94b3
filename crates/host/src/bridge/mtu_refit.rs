//! Finds the links whose recorded MTUs no longer suit their bridge or NIC, as after its card has
//! changed. A repair stores the fitted record first, and then makes the kernel match it as usual.

use std::collections::{HashMap, HashSet};

use ipnetwork::IpNetwork;

use super::mtu_limits::{self, BridgeAndPortMtus};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_plan::mtu::{BridgeMtuControl, MtuLimits, MtuSubject, choose_mtus, resize_record};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IPV6_MIN_MTU, IfName, LinkKind};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// One reading of a bridge, with which all of its attachments can be compared.
pub struct BridgeMtuFit {
    limits: MtuLimits,
    is_held_down: bool,
    ports: HashSet<String>,
}

impl BridgeMtuFit {
    /// Reads the attachment's bridge. Returns `None` if it has none, or the bridge is missing.
    pub fn read(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        if !record.kind.has_host_end() {
            return Ok(None);
        }
        let bridge = BridgeAndPortMtus::read_in_db(ctx, &record.link, record.ovs_db.as_ref())?;
        bridge.map(|bridge| Self::new(ctx, &bridge)).transpose()
    }

    /// Reads like [`Self::read`], but spares the store. What it finds must be confirmed with `read`.
    pub fn read_quickly(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        if record.kind != LinkKind::Bridge {
            return Self::read(ctx, record);
        }
        let netlink = &mut ctx.open_host_netlink()?;
        let Some(link) = links::find(netlink, &record.link)?.filter(Link::is_bridge) else {
            return Ok(None);
        };
        let ports = mtu_limits::list_ports(netlink, &link)?;
        Self::new(ctx, &BridgeAndPortMtus::from_links(ctx, &link, ports)?).map(Some)
    }

    /// Reads like [`Self::read_quickly`], but for this attachment alone, with the limits that the
    /// command has already read. Returns `None` if there is no such Linux bridge.
    pub fn estimate(
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        let Some(link) = links::find(netlink, &record.link)?.filter(Link::is_bridge) else {
            return Ok(None);
        };
        let limits = mtu_limits::read_once_per_command(ctx, &link, || {
            let ports = mtu_limits::list_ports(netlink, &link)?;
            Ok(BridgeAndPortMtus::from_links(ctx, &link, ports)?.to_limits_for_one_link())
        })?;
        let port = links::find(netlink, record.host_end()?.0)?;
        let plugged_port = port.filter(|port| port.master == Some(link.index));
        Ok(Some(Self {
            is_held_down: !limits.cards.is_empty() && link.mtu < limits.default_mtus().bridge,
            limits,
            ports: plugged_port.into_iter().map(|port| port.name).collect(),
        }))
    }

    fn new(ctx: &Context, bridge: &BridgeAndPortMtus) -> Result<Self> {
        Ok(Self {
            limits: bridge.to_limits_for_one_link(),
            is_held_down: bridge.is_held_down(ctx)?,
            ports: bridge.ports.iter().map(|port| port.name.clone()).collect(),
        })
    }

    /// Returns the record with the MTUs that its link should have now, or `None` if they fit.
    pub fn refit(&self, record: &AttachmentRecord) -> Option<AttachmentRecord> {
        let mut mtu = self.limits.running_link_mtu(record);
        if check_attachment_accepts_mtu(record, mtu).is_err() {
            mtu = record.mtu;
        }
        let mut fitted = resize_record(&self.limits, record, mtu);

        // A port that is to be plugged in again must not resize somebody else's bridge.
        let is_plugged = self.ports.contains(record.host_ifname.as_ref()?.as_str());
        let joins_foreign_bridge = !is_plugged && self.limits.bridge != BridgeMtuControl::Netpipe;
        // A lowered port would hold the bridge down once its card has grown again.
        if is_plugged && !self.limits.cards.is_empty() && fitted.port_mtu() < record.port_mtu() {
            fitted.least_port_mtu = Some(record.port_mtu());
        }
        let needs_change = mtu != record.mtu
            || (self.is_held_down && fitted.port_mtu() > record.port_mtu())
            || (joins_foreign_bridge && fitted.port_mtu() != record.port_mtu());
        needs_change.then_some(fitted)
    }
}

/// Returns whether the MTU of the attachment's bridge suggests a closer look. This needs no list of
/// the bridge's ports, and so misses a bridge that they hold down.
pub fn may_need_refit(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(bridge) = links::find(&mut ctx.open_host_netlink()?, &record.link)? else {
        return Ok(false);
    };
    if bridge.mtu <= record.mtu || record.asked_mtu.is_none() {
        return Ok(bridge.mtu < record.mtu);
    }
    let explains_mtu = |tunnel: &TunnelRecord| {
        tunnel.bridge.as_ref() == Some(&record.link) && tunnel.mtu == record.mtu
    };
    Ok(!mtu_limits::list_readable_tunnels(ctx)?
        .iter()
        .any(explains_mtu))
}

/// Returns the names of netpipe's ports that keep a Linux bridge below the MTU of its cards.
pub fn list_ports_holding_bridges_down(ctx: &Context) -> Result<HashSet<String>> {
    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let mut ports_by_master: HashMap<_, Vec<_>> = HashMap::new();
    for port in &host_links {
        if let Some(master) = port.master {
            ports_by_master
                .entry(master)
                .or_default()
                .push(port.clone());
        }
    }

    let mut names = HashSet::new();
    for link in host_links.iter().filter(|link| link.is_bridge()) {
        let ports = ports_by_master.remove(&link.index).unwrap_or_default();
        let is_wider_card = |port: &Link| !links::has_owner_mark(port) && port.mtu > link.mtu;
        if !ports.iter().any(is_wider_card) || !ports.iter().any(links::has_owner_mark) {
            continue;
        }
        let bridge = BridgeAndPortMtus::from_links(ctx, link, ports)?;
        if bridge.is_held_down(ctx)? {
            let mtu = bridge.to_limits().default_mtus().bridge;
            let ports = bridge.ports.into_iter();
            let narrow_ports = ports.filter(|port| links::has_owner_mark(port) && port.mtu < mtu);
            names.extend(narrow_ports.map(|port| port.name));
        }
    }
    Ok(names)
}

/// Gives the tunnel's link an MTU that does not resize its Linux bridge.
pub(crate) fn fit_tunnel_port(limits: &MtuLimits, record: &mut TunnelRecord) {
    if record.ovs {
        return;
    }
    let subject = MtuSubject::Tunnel {
        limit: mtu_limits::tunnel_to_limit(record),
        can_fragment: true,
    };
    let port_mtu = choose_mtus(limits, subject, Some(record.mtu)).port;
    record.least_port_mtu = (port_mtu > record.mtu).then_some(port_mtu);
    // The host and the machines behind the bridge's cards send frames of the port's size. VXLAN and
    // Geneve answer those with ICMP (`skb_tunnel_check_pmtu`), but GRE would drop them silently.
    if record.least_port_mtu.is_some() && record.encap.kind.is_gre() && !record.encap.is_over_ipv6()
    {
        record.fragments = true;
    }
}

/// Reads the tunnel's bridge, without the tunnel's stored record. Returns `None` if there is none.
pub(crate) fn read_bridge_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Option<BridgeAndPortMtus>> {
    let Some(name) = record.bridge.as_ref().filter(|_| !record.ovs) else {
        return Ok(None);
    };
    let mut bridge = BridgeAndPortMtus::read(ctx, name)?;
    if let Some(bridge) = &mut bridge {
        bridge.tunnels.retain(|tunnel| tunnel.name != record.name);
    }
    Ok(bridge)
}

/// Describes a tunnel whose link keeps its bridge below the MTU of the bridge's cards.
pub(crate) fn describe_narrow_tunnel_port(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Option<String>> {
    let Some(name) = record.bridge.as_ref().filter(|_| !record.ovs) else {
        return Ok(None);
    };
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, name)?.filter(|link| link.mtu <= record.port_mtu())
    else {
        return Ok(None);
    };
    let ports = mtu_limits::list_ports(netlink, &link)?;
    if !ports
        .iter()
        .any(|port| !links::has_owner_mark(port) && port.mtu > record.port_mtu())
    {
        return Ok(None);
    }

    let bridge = BridgeAndPortMtus::from_links(ctx, &link, ports)?;
    let mut fitted = record.clone();
    fit_tunnel_port(&bridge.to_limits(), &mut fitted);
    let is_cause = fitted.port_mtu() > record.port_mtu() && bridge.is_held_down(ctx)?;
    Ok(is_cause.then(|| {
        format!(
            "its link's MTU of {} holds that of `{name}` down",
            record.port_mtu()
        )
    }))
}

/// Returns the tunnels, with their bridges, that hold a bridge down and whose links no repair can
/// widen.
pub fn list_rigid_narrow_tunnels(ctx: &Context) -> Result<Vec<(TunnelRecord, IfName)>> {
    let mut tunnels = mtu_limits::list_readable_tunnels(ctx)?;
    tunnels.retain(|tunnel| !tunnel.ovs && mtu_limits::tunnel_to_limit(tunnel).is_rigid);
    if tunnels.is_empty() {
        return Ok(Vec::new());
    }
    let ports = list_ports_holding_bridges_down(ctx)?;
    tunnels.retain(|tunnel| ports.contains(tunnel.name.as_str()));
    let with_bridge = |tunnel: TunnelRecord| tunnel.bridge.clone().map(|bridge| (tunnel, bridge));
    Ok(tunnels.into_iter().filter_map(with_bridge).collect())
}

/// Fails if `mtu` is too small for the attachment's IPv6 addresses or sysctls.
pub fn check_attachment_accepts_mtu(record: &AttachmentRecord, mtu: u32) -> Result<()> {
    if mtu >= IPV6_MIN_MTU {
        return Ok(());
    }

    // Look for an IPv6 sysctl of this interface, such as `net/ipv6/conf/eth0/accept_ra`.
    let link_infix = format!("/{}/", record.owner.ifname);
    let mut keys = record.sysctls.iter().map(|setting| &setting.key);
    if keys.any(|key| key.starts_with("net/ipv6/") && key.contains(&link_infix)) {
        return Err(Error::failed(format!(
            "it has IPv6 settings, which need an MTU of {IPV6_MIN_MTU}"
        )));
    }

    if record
        .static_and_leased_addresses()
        .iter()
        .any(IpNetwork::is_ipv6)
    {
        return Err(Error::failed(format!(
            "it has IPv6 addresses, which need an MTU of {IPV6_MIN_MTU}"
        )));
    }
    Ok(())
}
