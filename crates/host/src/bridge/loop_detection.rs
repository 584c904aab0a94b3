//! Finds a running loop through a bridge, of Linux or Open vSwitch, with broadcasts that come back.

use super::ovs_port_owner::OvsPortOwner;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::may_be_internal_port;
use netpipe_spec::{BridgeOrPortFlag, IfName, PortVlans, VlanId, VlanSet, escape_and_truncate};
use netpipe_sys::link::{self, BR_STATE_DISABLED, BR_STATE_FORWARDING, Link};
use netpipe_sys::segment_probe::{self, ProbeLinkAndVlanTag};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{bridge_vlan, ovsdb};

pub const LOOP_FIX_HINT: &str = "join three or more hosts with one tunnel that has several --remote, on every host; \
    or give the bridges --stp";

/// The most VLANs that are probed on one port.
const MAX_PROBED_VLANS: usize = 32;

/// The state of a port that STP blocks (`BR_STATE_BLOCKING` in linux/if_bridge.h).
const BR_STATE_BLOCKING: u8 = 4;

/// A bridge as it forwards now.
#[derive(Default)]
pub struct LiveBridge {
    /// Of Open vSwitch, the bridge's own interface, with the switch's `stp`.
    pub link: Link,
    pub ports: Vec<PortWithVlansAndIsolation>,
}

#[derive(Default)]
pub struct PortWithVlansAndIsolation {
    pub name: String,
    /// None in Open vSwitch.
    pub link: Option<Link>,
    /// None if it passes all frames as they are.
    pub vlans: Option<PortVlans>,
    pub is_isolated: bool,
    pub is_container: bool,
}

impl PortWithVlansAndIsolation {
    /// Whether it is in a VLAN. None stands for the frames that are in no VLAN.
    pub fn carries_vlan(&self, vlan: Option<VlanId>) -> bool {
        let has = |own: &PortVlans| vlan.is_some_and(|id| own.contains(id));
        self.vlans.as_ref().is_none_or(has)
    }

    /// A port that has just come up is disabled until the kernel has noticed its carrier.
    fn may_forward(&self) -> bool {
        let may = |it: &Link| {
            it.up && matches!(it.port_state, Some(BR_STATE_FORWARDING | BR_STATE_DISABLED))
        };
        self.link.as_ref().is_none_or(may)
    }
}

/// Fails with a conflict if broadcasts circle through the bridge. A bridge that cannot be probed passes.
pub fn send_probe_and_reject_loop(ctx: &Context, bridge: &IfName) -> Result<()> {
    let live = LiveBridge::read(ctx, bridge.as_str()).filter(|it| !it.link.stp);
    match live.and_then(|it| it.probe_for_loop(false, &ctx.interrupt)) {
        Some(proof) => {
            Err(Error::conflict(format!("it would close a loop: {proof}")).with_hint(LOOP_FIX_HINT))
        }
        None => ctx.interrupt.fail_if_interrupted(),
    }
}

/// Refuses to turn STP off while it blocks a port of a Linux bridge. No probe would find that loop, because the port
/// forwards only when its timers have run out.
pub(super) fn check_can_disable_stp(ctx: &Context, bridge: &IfName) -> Result<()> {
    let live = LiveBridge::read(ctx, bridge.as_str()).unwrap_or_default();
    let mut ports = live.ports.into_iter().filter_map(|port| port.link);
    match ports.find(|port| port.port_state == Some(BR_STATE_BLOCKING)) {
        Some(port) => Err(Error::conflict(format!(
            "without STP, its blocked port `{}` would close a loop",
            escape_and_truncate(&port.name)
        ))
        .with_hint("keep --stp, or take that port out first")),
        None => Ok(()),
    }
}

impl LiveBridge {
    pub fn read(ctx: &Context, name: &str) -> Option<Self> {
        let mut netlink = ctx.open_host_netlink().ok()?;
        let mut link = link::find(&mut netlink, name).ok()??;
        if may_be_internal_port(&link) {
            let all = ovsdb::list_bridges(&mut ctx.connect_ovsdb().ok()?).ok()?;
            let bridge = all.iter().find(|it| it.name == name)?;
            link.stp = bridge.stp;
            let ports =
                Vec::from_iter(
                    bridge
                        .ports_except_local()
                        .map(|port| PortWithVlansAndIsolation {
                            name: port.name.clone(),
                            link: None,
                            vlans: port.to_linux_bridge_vlans(),
                            is_isolated: port.protected,
                            is_container: !matches!(
                                OvsPortOwner::from_port(port),
                                OvsPortOwner::Netpipe | OvsPortOwner::Unknown
                            ),
                        }),
                );
            return Some(Self { link, ports });
        }
        let vlans = link.vlan_filtering.then(|| bridge_vlan::list(&mut netlink));
        let vlans = vlans.transpose().ok()?.unwrap_or_default();
        let ports = link::list_bridge_ports(&mut netlink, link.index)
            .ok()?
            .into_iter();
        let ports = Vec::from_iter(ports.map(|port| {
            let own = vlans.iter().find(|it| it.index == port.index);
            PortWithVlansAndIsolation {
                name: port.name.clone(),
                vlans: own.map(|it| it.vlans.clone()),
                is_isolated: port.flags.contains(&BridgeOrPortFlag::Isolated),
                // The NIC of a host that is a container itself is a veth too.
                is_container: port.peer_elsewhere
                    && (links::has_owner_mark(&port) || port.name.starts_with("veth")),
                link: Some(port),
            }
        }));
        Some(Self { link, ports })
    }

    /// The ports that may lead to other hosts.
    pub fn uplinks(&self) -> impl Iterator<Item = &PortWithVlansAndIsolation> + Clone {
        self.ports.iter().filter(|port| !port.is_container)
    }

    /// The uplinks that pass a VLAN's frames now.
    pub fn uplinks_forwarding_vlan(
        &self,
        vlan: Option<VlanId>,
    ) -> impl Iterator<Item = &PortWithVlansAndIsolation> {
        self.uplinks()
            .filter(move |port| port.may_forward() && port.carries_vlan(vlan))
    }

    /// How a broadcast of a VLAN gets out by a port. Open vSwitch floods it from its own interface.
    pub fn probe_egress<'a>(
        &'a self,
        port: &'a PortWithVlansAndIsolation,
        vlan: Option<VlanId>,
    ) -> ProbeLinkAndVlanTag<'a> {
        let own = port.link.as_ref().and(port.vlans.as_ref());
        ProbeLinkAndVlanTag {
            link: port.link.as_ref().unwrap_or(&self.link),
            tag: vlan.filter(|id| own.is_none_or(|it| it.tagged.contains(*id))),
            protocol: self.link.vlan_protocol,
        }
    }

    /// Each uplink with the VLANs in which another one forwards to it.
    fn ports_and_vlans_to_probe(&self) -> Vec<(&PortWithVlansAndIsolation, Option<VlanId>)> {
        let sets = self.ports.iter().flat_map(|port| &port.vlans);
        let sets = sets.flat_map(|it| [&it.untagged, &it.tagged]);
        // Of a wide trunk, the VLANs that some port names come first.
        let named = VlanSet::from_iter(sets.clone().flat_map(VlanSet::ranges).map(|it| it.0));
        let rest = VlanSet::from_iter(sets.flat_map(VlanSet::ids)).without(&named);
        let mut all = Vec::new();
        for port in self.uplinks().filter(|port| port.may_forward()) {
            let feeds = |it: &PortWithVlansAndIsolation| {
                it.name != port.name && !(it.is_isolated && port.is_isolated)
            };
            let vlans = [None]
                .into_iter()
                .chain(named.ids().chain(rest.ids()).map(Some));
            let vlans = vlans.filter(|vlan| {
                port.carries_vlan(*vlan) && self.uplinks_forwarding_vlan(*vlan).any(feeds)
            });
            all.extend(vlans.take(MAX_PROBED_VLANS).map(|vlan| (port, vlan)));
        }
        all
    }

    /// Probes for a loop, and describes the proof.
    pub fn probe_for_loop(&self, expects_storm: bool, interrupt: &Interrupt) -> Option<String> {
        let mut all = self.ports_and_vlans_to_probe();
        all.sort_by_key(|(_, vlan)| *vlan);
        all.dedup_by_key(|(port, vlan)| (self.probe_egress(port, *vlan).link.index, *vlan));
        let outlets = Vec::from_iter(
            all.iter()
                .map(|(port, vlan)| self.probe_egress(port, *vlan)),
        );
        let (port, vlan) =
            all[segment_probe::probe_for_broadcast_loop(&outlets, expects_storm, interrupt)?];
        let by = port.link.as_ref().map(|it| format!(" by `{}`", it.name));
        let vlan = vlan.map(|id| format!(" in VLAN {id}")).unwrap_or_default();
        let name = &self.link.name;
        let by = by.unwrap_or_default();
        Some(format!(
            "a broadcast that leaves `{name}`{by}{vlan} keeps coming back"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::{LiveBridge, MAX_PROBED_VLANS, PortVlans, PortWithVlansAndIsolation};

    /// The VLANs that are probed on ports with these trunks and isolation.
    fn list_probed_vlans(ports: &[(&str, bool)]) -> Vec<u16> {
        let ports =
            ports
                .iter()
                .enumerate()
                .map(|(nth, (trunk, is_isolated))| PortWithVlansAndIsolation {
                    name: nth.to_string(),
                    vlans: Some(PortVlans {
                        tagged: trunk.parse().unwrap(),
                        ..PortVlans::default()
                    }),
                    is_isolated: *is_isolated,
                    ..PortWithVlansAndIsolation::default()
                });
        let bridge = LiveBridge {
            ports: ports.collect(),
            ..LiveBridge::default()
        };
        bridge
            .ports_and_vlans_to_probe()
            .iter()
            .map(|it| it.1.unwrap().get())
            .collect()
    }

    #[test]
    fn only_ports_that_forward_to_each_other_are_probed() {
        assert!(list_probed_vlans(&[("10", false), ("20", false)]).is_empty());
        assert!(list_probed_vlans(&[("10", true), ("10", true)]).is_empty());
        assert_eq!(
            list_probed_vlans(&[("10,20", true), ("20,30", false)]),
            [20, 20]
        );
        let wide = list_probed_vlans(&[("1-4094", false), ("1-4094", false), ("3000", false)]);
        assert_eq!(wide.len(), 2 * MAX_PROBED_VLANS + 1);
        assert_eq!(wide[..2], [1, 3000]);
    }
}
