//! The one diagnosis of the tunnels of `tunnel add`, for `status` and `trace`.

pub mod compare;
pub mod probe;
pub mod topology;

use std::collections::{BTreeMap, BTreeSet};

use compare::TunnelFault;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::loop_detection::{LOOP_FIX_HINT, LiveBridge, PortWithVlansAndIsolation};
use netpipe_host::tunnel;
use netpipe_lookup::underlay::resolve_for_tunnel_peer;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LinkKind, TunnelKind, VlanId};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fdb, link};
use probe::TunnelProber;
use topology::{TunnelEnd, TunnelTopology};

#[derive(Default)]
pub struct TunnelAndBridgeSnapshot {
    pub site: TunnelTopology,
    /// This host's bridges that have tunnels.
    pub bridges: BTreeMap<IfName, LiveBridge>,
}

impl TunnelAndBridgeSnapshot {
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut seen = Self::default();
        let mut netlink = ctx.open_host_netlink()?;
        let mut own = tunnel::list_recorded_and_unrecorded_ovs(ctx)?;
        own.retain(|it| !it.is_unfinished());
        // A bridge and peers may have been added by hand.
        for record in &mut own {
            let Ok(Some(link)) = link::find(&mut netlink, record.name.as_str()) else {
                continue;
            };
            let master = link
                .master
                .and_then(|it| link::get_by_index(&mut netlink, it).ok()?);
            record.bridge = record.bridge.take().or_else(|| master?.name.parse().ok());
            // UDP is fragmented without being asked, if --mtu is too large for the host's own link.
            let remote = record.remotes().next();
            let path = remote.and_then(|ip| resolve_for_tunnel_peer(&mut netlink, record, ip).ok());
            let below = path.and_then(|it| link::find(&mut netlink, &it.link).ok()?);
            record.fragments |= !record.encap.kind.is_gre()
                && below.is_some_and(|it| record.mtu > record.encap.mtu_over_underlay(it.mtu));
            if record.encap.kind == TunnelKind::Vxlan {
                let mut found =
                    fdb::list_flood_remotes(&mut netlink, link.index).unwrap_or_default();
                found.retain(|ip| !record.has_remote(*ip));
                record.peers.extend(found);
            }
        }
        let names = BTreeSet::from_iter(own.iter().filter_map(|it| it.bridge.as_ref()));
        let live = |name: &IfName| Some((name.clone(), LiveBridge::read(ctx, name.as_str())?));
        seen.bridges = names.into_iter().filter_map(live).collect();
        let all = ctx.registry()?.read_all_hosts_records()?;
        let others = all.tunnels.into_iter().filter(|it| it.host != ctx.host);
        for record in own.into_iter().chain(others) {
            let port = seen
                .find_bridge_port(&record)
                .filter(|_| record.host == ctx.host);
            let vlans = port.map_or_else(|| record.port_vlans(), |it| it.1.vlans.clone());
            seen.site.ends.push(TunnelEnd { record, vlans });
        }
        seen.site.attachments = all.attachments.records;
        seen.site.attachments.retain(|it| {
            matches!(it.kind, LinkKind::Bridge | LinkKind::Ovs)
                && it.vlan.is_some() == it.access_vlan().is_some()
        });
        Ok(seen)
    }

    fn find_bridge_port(
        &self,
        link: &TunnelRecord,
    ) -> Option<(&LiveBridge, &PortWithVlansAndIsolation)> {
        let bridge = self.bridges.get(link.bridge.as_ref()?)?;
        Some(bridge).zip(bridge.uplinks().find(|it| it.name == link.name.as_str()))
    }

    pub fn local_tunnels_per_remote<'a>(&'a self, ctx: &'a Context) -> Vec<TunnelProber<'a>> {
        let site = &self.site;
        let mut all = Vec::new();
        for ours in site.ends.iter().filter(|it| it.record.host == ctx.host) {
            for link in ours.record.per_link_records() {
                all.extend(link.remotes().map(|remote| TunnelProber {
                    site,
                    ours,
                    remote,
                    theirs: site.find_remote_end(ours, remote),
                    port: self.find_bridge_port(&link),
                    interrupt: &ctx.interrupt,
                }));
            }
        }
        all
    }
}

pub fn probe_for_loop(bridge: &LiveBridge, interrupt: &Interrupt) -> Option<TunnelFault> {
    let what = format!(
        "there is a loop: {}",
        bridge.probe_for_loop(true, interrupt)?
    );
    let hint = format!("remove one tunnel or port of the loop; then {LOOP_FIX_HINT}");
    Some(TunnelFault::new(what, hint).with_subject(&bridge.link.name))
}

/// Detects a port that the spanning tree blocks, although no other one carries the VLAN: the tree knows no VLANs.
pub fn find_vlan_cut_off_by_stp(bridge: &LiveBridge, vlan: u16) -> Option<TunnelFault> {
    /// `BR_STATE_BLOCKING` in linux/if_bridge.h.
    const BR_STATE_BLOCKING: u8 = 4;
    let is_blocked = |port: &PortWithVlansAndIsolation| {
        port.link
            .iter()
            .any(|it| it.port_state == Some(BR_STATE_BLOCKING))
    };
    let mut ports = bridge
        .uplinks()
        .filter(|it| it.carries_vlan(VlanId::new(vlan)));
    let name = &bridge.link.name;
    let port = &ports.clone().next()?.name;
    let what = format!(
        "the spanning tree (STP) of `{name}` blocks `{port}`, the only tunnel or uplink of VLAN {vlan}"
    );
    let hint = "carry all VLANs in one tunnel, with --trunk";
    ports.all(is_blocked).then(|| TunnelFault::new(what, hint))
}
