//! Diagnoses the tunnels that `netpipe tunnel add` creates. `status` and `trace` share this code.

pub mod compare;
pub mod probe;
pub mod topology;

use std::collections::{BTreeMap, BTreeSet};

use compare::TunnelFault;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::loop_detection::{
    LOOP_FIX_HINT, LiveBridge, LoopProbeWait, PortWithVlansAndIsolation,
};
use netpipe_host::tunnel;
use netpipe_lookup::underlay::resolve_for_tunnel_peer;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LinkKind, TunnelKind, VlanId};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fdb, link};
use probe::TunnelProber;
use topology::{TunnelEnd, TunnelTopology};

/// The tunnels and bridge attachments of all hosts as recorded, and the live state of this host's
/// bridges.
#[derive(Default)]
pub struct TunnelAndBridgeSnapshot {
    pub topology: TunnelTopology,
    /// This host's bridges that have tunnels.
    pub bridges: BTreeMap<IfName, LiveBridge>,
}

impl TunnelAndBridgeSnapshot {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut snapshot = Self::default();
        let mut netlink = ctx.open_host_netlink()?;
        let mut local_records = tunnel::list_recorded_and_unrecorded_ovs(ctx)?;
        local_records.retain(|record| !record.is_unfinished());

        // Add each local tunnel's bridge and peers from the kernel. The record lacks them if they
        // were configured by hand.
        for record in &mut local_records {
            let Ok(Some(link)) = link::find(&mut netlink, record.name.as_str()) else {
                continue;
            };
            let master = link
                .master
                .and_then(|index| link::get_by_index(&mut netlink, index).ok()?);
            record.bridge = record.bridge.take().or_else(|| master?.name.parse().ok());

            // Mark a UDP tunnel as fragmenting if its MTU is too large for the host's underlay
            // link. Its outer packets are then fragmented even if the user did not ask for that.
            let remote = record.remotes().next();
            let path = remote.and_then(|ip| resolve_for_tunnel_peer(&mut netlink, record, ip).ok());
            let underlay = path.and_then(|path| link::find(&mut netlink, &path.link).ok()?);
            let exceeds_underlay_mtu = !record.encap.kind.is_gre()
                && underlay
                    .is_some_and(|link| record.mtu > record.encap.mtu_over_underlay(link.mtu));
            if exceeds_underlay_mtu {
                record.fragments = true;
            }

            if record.encap.kind == TunnelKind::Vxlan {
                let mut flood_remotes =
                    fdb::list_flood_remotes(&mut netlink, link.index).unwrap_or_default();
                flood_remotes.retain(|ip| !record.has_remote(*ip));
                record.peers.extend(flood_remotes);
            }
        }

        let names = BTreeSet::from_iter(
            local_records
                .iter()
                .filter_map(|record| record.bridge.as_ref()),
        );
        let read_bridge =
            |name: &IfName| Some((name.clone(), LiveBridge::read(ctx, name.as_str())?));
        snapshot.bridges = names.into_iter().filter_map(read_bridge).collect();

        // Add the tunnel ends of all hosts. For this host's ends, take the VLANs from the live
        // port.
        let all_records = ctx.registry()?.read_all_hosts_records()?;
        let remote_records = all_records
            .tunnels
            .into_iter()
            .filter(|record| record.host != ctx.host);
        for record in local_records.into_iter().chain(remote_records) {
            let port = if record.host == ctx.host {
                snapshot.find_bridge_port(&record)
            } else {
                None
            };
            let vlans = match port {
                Some((_bridge, live_port)) => live_port.vlans.clone(),
                None => record.port_vlans(),
            };
            snapshot.topology.ends.push(TunnelEnd { record, vlans });
        }

        // Keep the attachments on bridges, except those with a VLAN trunk.
        snapshot.topology.attachments = all_records.attachments.records;
        snapshot.topology.attachments.retain(|record| {
            matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
                && record.vlan.is_some() == record.access_vlan().is_some()
        });
        Ok(snapshot)
    }

    fn find_bridge_port(
        &self,
        link: &TunnelRecord,
    ) -> Option<(&LiveBridge, &PortWithVlansAndIsolation)> {
        let bridge = self.bridges.get(link.bridge.as_ref()?)?;
        Some(bridge).zip(
            bridge
                .uplinks()
                .find(|port| port.name == link.name.as_str()),
        )
    }

    /// Returns a prober for each remote address of each of this host's tunnels.
    pub fn local_tunnels_per_remote<'a>(&'a self, ctx: &'a Context) -> Vec<TunnelProber<'a>> {
        let topology = &self.topology;
        let mut probers = Vec::new();
        for local_end in topology
            .ends
            .iter()
            .filter(|end| end.record.host == ctx.host)
        {
            for link in local_end.record.per_link_records() {
                probers.extend(link.remotes().map(|remote| TunnelProber {
                    topology,
                    local_end,
                    remote,
                    remote_end: topology.find_remote_end(local_end, remote),
                    port: self.find_bridge_port(&link),
                    interrupt: &ctx.interrupt,
                }));
            }
        }
        probers
    }
}

pub fn probe_for_loop(bridge: &LiveBridge, interrupt: &Interrupt) -> Option<TunnelFault> {
    let detail = format!(
        "there is a loop: {}",
        bridge.probe_for_loop(LoopProbeWait::Long, interrupt)?
    );
    let hint = format!("remove one tunnel or port of the loop; then {LOOP_FIX_HINT}");
    Some(TunnelFault::new(detail, hint).with_subject(&bridge.link.name))
}

/// Detects a VLAN whose uplinks are all blocked by the spanning tree. That can happen because STP
/// is unaware of VLANs.
pub fn find_vlan_cut_off_by_stp(bridge: &LiveBridge, vlan: u16) -> Option<TunnelFault> {
    /// `BR_STATE_BLOCKING` in linux/if_bridge.h.
    const BR_STATE_BLOCKING: u8 = 4;
    let is_blocked = |port: &PortWithVlansAndIsolation| {
        port.link
            .iter()
            .any(|link| link.port_state == Some(BR_STATE_BLOCKING))
    };

    let mut ports = bridge
        .uplinks()
        .filter(|port| port.carries_vlan(VlanId::new(vlan)));
    let name = &bridge.link.name;
    let port = &ports.clone().next()?.name;
    let detail = format!(
        "the spanning tree (STP) of `{name}` blocks `{port}`, the only tunnel or uplink of VLAN \
         {vlan}"
    );
    let hint = "carry all VLANs in one tunnel, with --trunk";
    ports
        .all(is_blocked)
        .then(|| TunnelFault::new(detail, hint))
}
