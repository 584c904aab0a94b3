//! Finds the links whose recorded MTUs no longer suit their bridge or NIC, as after its card has
//! changed. A repair stores the fitted record first, and then makes the kernel match it as usual.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::mtu_limits::{self, BridgeMtuSnapshot};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_plan::mtu::tunnel::{
    set_tunnel_port_mtu_ignoring_bound_dev, set_tunnel_port_mtu_in_record,
    tunnel_record_to_mtu_limit,
};
use netpipe_plan::mtu::{BridgeMtuControl, MtuLimits, record_with_new_mtu};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IPV6_MIN_MTU, IfName, LinkKind};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb;

/// The remedy for a VXLAN tunnel whose link stays bound to its `--dev`.
pub const RIGID_TUNNEL_ADVICE: &str =
    "use another bridge, or pass --remote and --local instead of --dev";

/// One reading of a bridge, with which all of its attachments can be compared.
pub struct AttachmentMtuComparer {
    limits: MtuLimits,
    is_held_down: bool,
    ports: HashSet<String>,
}

impl AttachmentMtuComparer {
    /// Reads the attachment's bridge. Returns `None` if it has none, or the bridge is missing.
    pub fn read(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        if !record.kind.is_kind_with_veth_end_on_host() {
            return Ok(None);
        }
        let bridge = BridgeMtuSnapshot::read_mtus_using_given_ovsdb(
            ctx,
            &record.link,
            record.ovs_db.as_ref(),
        )?;
        bridge.map(|bridge| Self::new(ctx, &bridge)).transpose()
    }

    /// Reads like [`Self::read`], but spares the store. What it finds must be confirmed with `read`.
    pub fn read_approximate_bridge_mtu_limits(
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Result<Option<Self>> {
        if record.kind != LinkKind::Bridge {
            return Self::read(ctx, record);
        }
        let netlink = &mut ctx.open_host_netlink()?;
        let Some(link) = links::find(netlink, &record.link)?.filter(Link::is_bridge) else {
            return Ok(None);
        };
        let ports = mtu_limits::list_ports(netlink, &link)?;
        Self::new(ctx, &BridgeMtuSnapshot::from_links(ctx, &link, ports)?).map(Some)
    }

    /// Returns what [`Self::refit`] does, for a caller that has no other attachment to compare. The cost
    /// does not grow with the ports of a Linux bridge.
    pub fn compute_record_if_mtu_must_change(
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        record: &AttachmentRecord,
    ) -> Result<Option<AttachmentRecord>> {
        if record.kind != LinkKind::Bridge {
            return Ok(Self::read(ctx, record)?.and_then(|fit| fit.refit(record)));
        }
        let Some(link) = links::find(netlink, &record.link)?.filter(Link::is_bridge) else {
            return Ok(None);
        };
        let port = links::find(netlink, record.host_end()?.0)?;
        let plugged_port = port.filter(|port| port.master == Some(link.index));

        // Most links fit, which the limits that the command has already read can show.
        let limits = mtu_limits::read_cached_bridge_mtu_limits(ctx, netlink, &link)?;
        let estimate = Self {
            is_held_down: !limits.cards.is_empty() && link.mtu < limits.default_mtus().bridge,
            limits,
            ports: plugged_port.iter().map(|port| port.name.clone()).collect(),
        };
        if estimate.refit(record).is_none() {
            return Ok(None);
        }

        let mut ports = mtu_limits::list_ports_that_determine_bridge_mtu(ctx, netlink, &link)?;
        ports.extend(plugged_port);
        let bridge = BridgeMtuSnapshot::from_links_and_records(ctx, &link, ports)?;
        Ok(Self::new(ctx, &bridge)?.refit(record))
    }

    fn new(ctx: &Context, bridge: &BridgeMtuSnapshot) -> Result<Self> {
        Ok(Self {
            limits: bridge.to_limits_for_one_link(),
            is_held_down: bridge.is_held_down(ctx)?,
            ports: bridge.ports.iter().map(|port| port.name.clone()).collect(),
        })
    }

    /// Returns the record with the MTUs that its link should have now, or `None` if they fit.
    pub fn refit(&self, record: &AttachmentRecord) -> Option<AttachmentRecord> {
        let mut mtu = self.limits.choose_mtu_for_running_link(record);
        if check_attachment_accepts_mtu(record, mtu).is_err() {
            mtu = record.mtu;
        }
        let mut fitted = record_with_new_mtu(&self.limits, record, mtu);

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
pub fn attachment_mtu_may_need_change(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(bridge) = links::find(&mut ctx.open_host_netlink()?, &record.link)? else {
        return Ok(false);
    };
    if bridge.mtu <= record.mtu || record.asked_mtu.is_none() {
        return Ok(bridge.mtu < record.mtu);
    }
    let explains_mtu = |tunnel: &TunnelRecord| {
        tunnel.bridge.as_ref() == Some(&record.link) && tunnel.mtu == record.mtu
    };
    Ok(!ctx.registry()?.cached_tunnel_records()?.iter().any(explains_mtu))
}

/// Returns the limits for a router's existing `port`, if it is about to join its bridge or holds it
/// down.
pub fn read_limits_if_port_may_resize(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    port: &Link,
) -> Result<Option<MtuLimits>> {
    let Some(link) = attach_point.host_link() else {
        return Ok(None);
    };
    if link.is_bridge() && port.master != Some(link.index) {
        return mtu_limits::read_for_recreated_link(ctx, netlink, attach_point).map(Some);
    }
    if port.mtu != link.mtu {
        return Ok(None);
    }

    let bridge = if let AttachPoint::Ovs(switch) = attach_point {
        BridgeMtuSnapshot::read_mtus_using_given_ovsdb(ctx, &switch.name, Some(&switch.db))?
    } else {
        let ports = mtu_limits::list_ports_that_determine_bridge_mtu(ctx, netlink, link)?;
        Some(BridgeMtuSnapshot::from_links(ctx, link, ports)?)
    };
    Ok(match bridge {
        Some(bridge) if bridge.is_held_down(ctx)? => Some(bridge.to_limits_for_one_link()),
        _ => None,
    })
}

/// Returns the names of netpipe's ports that keep a bridge below the MTU of its cards.
pub fn list_own_ports_lowering_bridge_mtu(ctx: &Context) -> Result<HashSet<String>> {
    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let mut ports_by_master: HashMap<_, Vec<_>> = HashMap::new();
    for port in &host_links {
        if let Some(master) = port.master {
            ports_by_master.entry(master).or_default().push(port);
        }
    }

    let mut bridges = Vec::new();
    for link in host_links.iter().filter(|link| link.is_bridge()) {
        let ports = ports_by_master.remove(&link.index).unwrap_or_default();
        if own_ports_may_lower_bridge_mtu(link, &ports) {
            let ports = ports.into_iter().cloned().collect();
            bridges.push(BridgeMtuSnapshot::from_links(ctx, link, ports)?);
        }
    }
    // The switch's own objects report that it does not answer.
    bridges.extend(read_ovs_bridges_with_suspect_low_mtu(ctx, &host_links).unwrap_or_default());

    let mut names = HashSet::new();
    for bridge in bridges {
        if bridge.is_held_down(ctx)? {
            let mtu = bridge.to_limits().default_mtus().bridge;
            let ports = bridge.ports.into_iter();
            let narrow_ports = ports.filter(|port| links::has_owner_mark(port) && port.mtu < mtu);
            names.extend(narrow_ports.map(|port| port.name));
        }
    }
    Ok(names)
}

/// Reads the Open vSwitch bridges that netpipe's ports may hold down.
fn read_ovs_bridges_with_suspect_low_mtu(
    ctx: &Context,
    host_links: &[Link],
) -> Result<Vec<BridgeMtuSnapshot>> {
    if !host_links.iter().any(is_openvswitch_or_tun_link) || !ctx.has_ovs() {
        return Ok(Vec::new());
    }
    let links_by_name: HashMap<_, _> = host_links.iter().map(|link| (&link.name, link)).collect();

    let mut switches = Vec::new();
    for row in ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)? {
        let ports: Vec<_> = row
            .ports_except_local()
            .filter_map(|port| links_by_name.get(&port.name).copied())
            .collect();
        if let Some(link) = links_by_name.get(&row.name)
            && own_ports_may_lower_bridge_mtu(link, &ports)
        {
            switches.extend(BridgeMtuSnapshot::read(ctx, &row.name.parse()?)?);
        }
    }
    Ok(switches)
}

fn own_ports_may_lower_bridge_mtu(bridge: &Link, ports: &[&Link]) -> bool {
    let is_wider_card = |port: &&Link| !links::has_owner_mark(port) && port.mtu > bridge.mtu;
    ports.iter().any(is_wider_card) && ports.iter().any(|port| links::has_owner_mark(port))
}

/// Gives the tunnel's link an MTU that does not resize its Linux bridge, if the kernel allows that.
pub(crate) fn fit_tunnel_record_mtu_to_bridge(
    ctx: &Context,
    bridge: &BridgeMtuSnapshot,
    record: &mut TunnelRecord,
) -> Result<()> {
    let mut limits = bridge.to_limits();
    let is_rigid = tunnel_record_to_mtu_limit(record).is_rigid;
    if record.dev.is_some()
        && (bridge.is_foreign() || bridge.carries_host_traffic_to_nic(ctx)?)
        && (!is_rigid || are_peers_routed_through_tunnel_dev(ctx, record)?)
    {
        // The bridge's other tunnels with `--dev` are widened in their turn.
        for tunnel in &mut limits.tunnels {
            tunnel.is_rigid = false;
        }
        set_tunnel_port_mtu_ignoring_bound_dev(&limits, record);
    } else {
        set_tunnel_port_mtu_in_record(&limits, record);
    }
    Ok(())
}

/// Returns whether the host's routes lead to each of the tunnel's peers through its `--dev` anyway.
fn are_peers_routed_through_tunnel_dev(ctx: &Context, record: &TunnelRecord) -> Result<bool> {
    // A link-local address means nothing without its interface (`vxlan_config_validate`).
    let mut endpoints = record.remotes().chain(record.encap.local);
    if endpoints.any(|ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())) {
        return Ok(false);
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let mut find_paths = |dev| {
        let pathless = TunnelRecord { dev, paths: Vec::new(), ..record.clone() };
        compare_recorded_paths_with_routes(netlink, &pathless).map(|current| current.paths)
    };
    let paths = find_paths(record.dev.clone())?;
    Ok(!paths.is_empty()
        && paths.len() == record.remotes().count()
        && paths.iter().all(|path| !path.is_unbound())
        && paths == find_paths(None)?)
}

/// Reads the tunnel's bridge, without the tunnel's stored record. Returns `None` if there is none.
pub(crate) fn read_bridge_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Option<BridgeMtuSnapshot>> {
    let Some(name) = record.bridge.as_ref().filter(|_| !record.ovs) else {
        return Ok(None);
    };
    let mut bridge = BridgeMtuSnapshot::read(ctx, name)?;
    if let Some(bridge) = &mut bridge {
        bridge.tunnels.retain(|tunnel| tunnel.name != record.name);
    }
    Ok(bridge)
}

/// Describes a tunnel whose link keeps its bridge below the MTU of the bridge's cards.
pub(crate) fn describe_tunnel_lowering_bridge_mtu(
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
    if !ports.iter().any(|port| !links::has_owner_mark(port) && port.mtu > record.port_mtu()) {
        return Ok(None);
    }

    let bridge = BridgeMtuSnapshot::from_links(ctx, &link, ports)?;
    let mut fitted = record.clone();
    fit_tunnel_record_mtu_to_bridge(ctx, &bridge, &mut fitted)?;
    let is_cause = fitted.port_mtu() > record.port_mtu() && bridge.is_held_down(ctx)?;
    Ok(is_cause
        .then(|| format!("its link's MTU of {} holds that of `{name}` down", record.port_mtu())))
}

/// Returns the tunnels, with their bridges, that hold a bridge down and whose links no repair can
/// widen.
pub fn list_unfixable_tunnels_lowering_bridge_mtu(
    ctx: &Context,
) -> Result<Vec<(TunnelRecord, IfName)>> {
    let mut tunnels = ctx.registry()?.tunnels()?;
    tunnels.retain(|tunnel| !tunnel.ovs && tunnel_record_to_mtu_limit(tunnel).is_rigid);
    if tunnels.is_empty() {
        return Ok(Vec::new());
    }
    let ports = list_own_ports_lowering_bridge_mtu(ctx)?;
    tunnels.retain(|tunnel| ports.contains(tunnel.name.as_str()));
    tunnels.retain(|tunnel| !are_peers_routed_through_tunnel_dev(ctx, tunnel).unwrap_or(false));
    let with_bridge = |tunnel: TunnelRecord| tunnel.bridge.clone().map(|bridge| (tunnel, bridge));
    Ok(tunnels.into_iter().filter_map(with_bridge).collect())
}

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

    if record.static_and_leased_addresses().iter().any(IpNetwork::is_ipv6) {
        return Err(Error::failed(format!(
            "it has IPv6 addresses, which need an MTU of {IPV6_MIN_MTU}"
        )));
    }
    Ok(())
}
