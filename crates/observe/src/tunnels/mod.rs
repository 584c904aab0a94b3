//! Diagnoses the tunnels that `netpipe tunnel add` creates, for `netpipe status` and
//! `netpipe trace`.
//!
//! Each host records its own side of a tunnel, an *end*, so any host can compare them. An end can
//! send to several addresses, its *remotes*, and a *prober* tests one end towards one remote.

pub mod compare;
mod neighbours;
pub mod probe;
mod remote_host;
pub mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use compare::TunnelFault;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::loop_detection::{
    BridgeForwardingSnapshot, BridgePortForwardingSnapshot, LOOP_FIX_HINT, LoopProbeWait,
};
use netpipe_host::tunnel;
use netpipe_lookup::underlay::resolve_for_tunnel_peer;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LinkKind, OvsdbRemote, TunnelKind, VlanId};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fdb, link};
use probe::TunnelProber;
use topology::{TunnelEnd, TunnelTopology};

/// The tunnels and bridge attachments of all hosts as recorded, and the live state of this host's
/// bridges.
#[derive(Default)]
pub struct TunnelTopologySnapshot {
    pub topology: TunnelTopology,
    /// This host's bridges that have tunnels.
    pub bridges: BTreeMap<IfName, BridgeForwardingSnapshot>,
    /// The database of the tunnels that use Open vSwitch.
    ovsdb: Option<OvsdbRemote>,
}

impl TunnelTopologySnapshot {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut snapshot = Self::default();
        let mut netlink = ctx.open_host_netlink()?;
        let mut local_records = tunnel::list_recorded_and_unrecorded_ovs(ctx)?;
        local_records.retain(|record| !record.is_unfinished());
        for record in &mut local_records {
            complete_record_from_kernel(&mut netlink, record);
        }

        if local_records.iter().any(|record| record.ovs) {
            snapshot.ovsdb = Some(ctx.ovsdb_address());
        }

        let names =
            BTreeSet::from_iter(local_records.iter().filter_map(|record| record.bridge.as_ref()));
        snapshot.bridges =
            BridgeForwardingSnapshot::read_all(ctx, &links::list(&mut netlink)?, &names);

        let all_records = ctx.registry()?.read_all_hosts_records()?;
        let remote_records =
            all_records.tunnels.into_iter().filter(|record| record.host != ctx.host);
        for record in local_records.into_iter().chain(remote_records) {
            // For this host's tunnels, prefer the VLANs of the live bridge port to the recorded
            // ones.
            let vlans = if record.host == ctx.host
                && let Some((_bridge, live_port)) = snapshot.find_bridge_port(&record)
            {
                live_port.vlans.clone()
            } else {
                record.port_vlans()
            };
            snapshot.topology.ends.push(TunnelEnd { record, vlans });
        }

        snapshot.topology.attachments = all_records.attachments.records;
        snapshot.topology.attachments.retain(is_on_bridge_without_trunk);
        snapshot.record_vlans_having_non_tunnel_path(ctx)?;
        Ok(snapshot)
    }

    fn record_vlans_having_non_tunnel_path(&mut self, ctx: &Context) -> Result<()> {
        let topology = &mut self.topology;
        let own_ends = topology.ends.iter().filter(|end| end.record.host == ctx.host);
        let links = own_ends.flat_map(|end| end.record.split_into_record_per_link());
        let tunnel_ports = BTreeSet::from_iter(links.map(|link| link.name.to_string()));
        let records = topology.attachments.iter();
        let records = records.filter(|record| record.owner.host == ctx.host);
        let used = records.filter_map(|record| Some((&record.link, record.access_vlan()?)));

        for bridge in self.bridges.values_mut() {
            bridge.tag_fabric_router_ports_in_snapshot(ctx)?;
        }
        for (name, vlan) in BTreeSet::from_iter(used) {
            if let Some(bridge) = self.bridges.get(name)
                && bridge
                    .list_ports_that_may_loop_in_vlan(Some(vlan))
                    .any(|port| !tunnel_ports.contains(&port.name))
            {
                let vlans = topology.vlans_with_other_path.entry(name.clone());
                vlans.or_default().insert(vlan);
            }
        }
        Ok(())
    }

    fn find_bridge_port(
        &self,
        record: &TunnelRecord,
    ) -> Option<(&BridgeForwardingSnapshot, &BridgePortForwardingSnapshot)> {
        let bridge = self.bridges.get(record.bridge.as_ref()?)?;
        let port = bridge.uplinks().find(|port| port.name == record.name.as_str())?;
        Some((bridge, port))
    }

    pub fn build_prober_per_tunnel_remote<'a>(&'a self, ctx: &'a Context) -> Vec<TunnelProber<'a>> {
        let topology = &self.topology;
        let started_at = Instant::now();
        let mut probers = Vec::new();
        for local_end in topology.ends.iter().filter(|end| end.record.host == ctx.host) {
            // A tunnel may consist of one link for each remote, and each link is a bridge port.
            for link_record in local_end.record.split_into_record_per_link() {
                probers.extend(link_record.remotes().map(|remote| TunnelProber {
                    topology,
                    local_end,
                    remote,
                    remote_end: topology.find_remote_end(local_end, remote),
                    port: self.find_bridge_port(&link_record),
                    started_at,
                    ovsdb: self.ovsdb.as_ref(),
                    interrupt: &ctx.interrupt,
                }));
            }
        }
        probers
    }
}

/// Adds to a local tunnel's record what the user may have configured by hand: its bridge, and the
/// VXLAN peers in its forwarding database. Also notes whether the tunnel fragments its packets.
fn complete_record_from_kernel(netlink: &mut NetlinkSocket, record: &mut TunnelRecord) {
    let Ok(Some(link)) = link::find(netlink, record.name.as_str()) else {
        return;
    };
    if let Some(index) = link.master
        && let Ok(Some(master)) = link::get_by_index(netlink, index)
        && record.bridge.is_none()
    {
        record.bridge = master.name.parse().ok();
    }

    // The outer packets of a UDP tunnel whose MTU is too large for the underlay are fragmented,
    // even if the user did not ask for that.
    if let Some(underlay_mtu) = read_underlay_mtu(netlink, record)
        && !record.encap.kind.is_gre()
        && record.mtu > record.encap.mtu_over_underlay(underlay_mtu)
    {
        record.fragments = true;
    }

    if record.encap.kind == TunnelKind::Vxlan {
        let mut flood_remotes = fdb::list_flood_remotes(netlink, link.index).unwrap_or_default();
        flood_remotes.retain(|ip| !record.has_remote(*ip));
        record.peers.extend(flood_remotes);
    }
}

fn read_underlay_mtu(netlink: &mut NetlinkSocket, record: &TunnelRecord) -> Option<u32> {
    let remote = record.remotes().next()?;
    let path = resolve_for_tunnel_peer(netlink, record, remote).ok()?;
    let Ok(Some(underlay)) = link::find(netlink, &path.link) else {
        return None;
    };
    Some(underlay.mtu)
}

/// Returns whether a container's interface is a bridge port with at most one VLAN, so that it
/// belongs to a single layer 2 segment.
fn is_on_bridge_without_trunk(record: &AttachmentRecord) -> bool {
    let is_trunk = record.vlan.is_some() && record.access_vlan().is_none();
    matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs) && !is_trunk
}

pub fn probe_for_loop(
    bridge: &BridgeForwardingSnapshot,
    interrupt: &Interrupt,
) -> Option<TunnelFault> {
    let found = bridge.probe_for_loop(LoopProbeWait::Long, interrupt)?;
    let detail = format!("there is a loop: {}", found.evidence);
    let hint = found
        .fabric_hint
        .unwrap_or_else(|| format!("remove one tunnel or port of the loop; then {LOOP_FIX_HINT}"));
    Some(TunnelFault::new(detail, hint).with_subject(&bridge.link.name))
}

/// Detects a VLAN whose uplinks are all blocked by the spanning tree. That can happen because STP
/// is unaware of VLANs.
pub fn find_vlan_cut_off_by_stp(
    bridge: &BridgeForwardingSnapshot,
    vlan: u16,
) -> Option<TunnelFault> {
    /// `BR_STATE_BLOCKING` in linux/if_bridge.h.
    const BR_STATE_BLOCKING: u8 = 4;
    let is_blocked = |port: &BridgePortForwardingSnapshot| {
        port.link.as_ref().is_some_and(|link| link.port_state == Some(BR_STATE_BLOCKING))
    };

    let ports: Vec<_> =
        bridge.uplinks().filter(|port| port.carries_vlan(VlanId::new(vlan))).collect();
    let port = &ports.first()?.name;
    if !ports.iter().all(|port| is_blocked(port)) {
        return None;
    }

    let name = &bridge.link.name;
    let detail = format!(
        "the spanning tree (STP) of `{name}` blocks `{port}`, the only tunnel or uplink of VLAN \
             {vlan}"
    );
    let hint = "carry all VLANs in one tunnel, with --trunk";
    Some(TunnelFault::new(detail, hint))
}
