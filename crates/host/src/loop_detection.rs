//! Finds a forwarding loop through a Linux or Open vSwitch bridge, by sending broadcasts and
//! checking whether they come back. Unlike `recorded_loops`, this knows where cables lead.
//!
//! A loop needs two ports that lead away from the host in one VLAN: *uplinks*, which do not lead into
//! a container, or a router's port in a VLAN that the fabric carries.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::ovs_port_owner::OvsPortOwner;
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_plan::loops::Path;
use netpipe_plan::router::names;
use netpipe_spec::{
    BridgeOrPortFlag, IfName, NetworkName, PortVlans, VlanId, VlanSet, escape_and_truncate,
};
use netpipe_sys::link::{self, BR_STATE_DISABLED, BR_STATE_FORWARDING, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::segment_probe::{self, ProbeEgress};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{bridge_vlan, ovsdb};

/// The advice that accompanies an error about a loop.
pub const LOOP_FIX_HINT: &str = "join three or more hosts with one tunnel that has several --remote, on every host; or give \
     the bridges --stp";

/// Returns the hint to break a loop by keeping the fabric out of the network's VLAN.
pub(crate) fn format_carried_by_trunk_hint(network: &NetworkName) -> String {
    format!(
        "or keep the fabric out of the VLAN: pass --carried-by trunk to `{}`",
        command!("netpipe network add", network)
    )
}

pub struct ProbedLoop {
    pub evidence: String,
    /// The remedy, if the fabric is one of the paths.
    pub fabric_hint: Option<String>,
}

impl ProbedLoop {
    pub fn into_error(self) -> Error {
        Error::conflict(format!("it would close a loop: {}", self.evidence))
            .with_hint(self.fabric_hint.unwrap_or_else(|| LOOP_FIX_HINT.into()))
    }
}

/// Fails with a conflict if broadcasts loop through the bridge. Succeeds if the bridge runs STP or
/// cannot be probed.
pub fn send_probe_and_reject_loop(ctx: &Context, bridge: &IfName) -> Result<()> {
    // With the spanning tree protocol (STP), the bridge breaks loops itself.
    let found = match BridgeForwardingSnapshot::read(ctx, bridge.as_str()) {
        Some(mut live_bridge) if !live_bridge.link.stp => {
            live_bridge.tag_fabric_router_ports_in_snapshot(ctx)?;
            live_bridge.probe_for_loop(LoopProbeWait::Short, &ctx.interrupt)
        }
        _ => None,
    };

    match found {
        Some(found) => Err(found.into_error()),
        // Ctrl-C may have cut the probe short, and must not pass for the absence of a loop.
        None => ctx.interrupt.fail_if_interrupted(),
    }
}

/// Fails if STP currently blocks a port of a Linux bridge, because turning STP off would then close
/// a loop. No probe would find that loop, because the port starts forwarding only after its timers
/// expire.
pub(crate) fn check_can_disable_stp(ctx: &Context, bridge: &IfName) -> Result<()> {
    let live_bridge = BridgeForwardingSnapshot::read(ctx, bridge.as_str()).unwrap_or_default();
    let mut ports = live_bridge.ports.into_iter().filter_map(|port| port.link);
    match ports.find(|port| port.port_state == Some(BR_STATE_BLOCKING)) {
        Some(port) => Err(Error::conflict(format!(
            "without STP, its blocked port `{}` would close a loop",
            escape_and_truncate(&port.name)
        ))
        .with_hint("keep --stp, or take that port out first")),
        None => Ok(()),
    }
}

const MAX_PROBED_VLANS: usize = 32;

const MAX_NAMED_PORTS: usize = 4;

/// The state of a port that STP blocks (`BR_STATE_BLOCKING` in linux/if_bridge.h).
const BR_STATE_BLOCKING: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoopCheck {
    Probe,
    Skip,
}

impl LoopCheck {
    pub(crate) fn select_probe_mode_if_loop_possible(may_close_loop: bool) -> Self {
        if may_close_loop { Self::Probe } else { Self::Skip }
    }
}

/// How long a loop probe may wait on a busy segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoopProbeWait {
    /// Keep the wait short, for the routine check after a change.
    Short,
    /// Wait longer, because a broadcast storm is suspected.
    Long,
}

/// A snapshot of a bridge's current forwarding state.
#[derive(Default)]
pub struct BridgeForwardingSnapshot {
    /// The bridge's link. For Open vSwitch this is the bridge's internal interface, with `stp`
    /// taken from the database.
    pub link: Link,
    pub ports: Vec<BridgePortForwardingSnapshot>,
    /// The VLANs of Open vSwitch's local port, by which probes enter. `None` if it passes every frame, and on Linux.
    pub local_port_vlans: Option<PortVlans>,
}

/// A bridge port, with the settings that decide which frames it forwards.
#[derive(Default)]
pub struct BridgePortForwardingSnapshot {
    pub name: String,
    /// The port's kernel link. `None` for an Open vSwitch port.
    pub link: Option<Link>,
    /// The port's VLANs. `None` if the port passes all frames unchanged.
    pub vlans: Option<PortVlans>,
    /// Whether the port does not forward to other isolated ports (`protected` in Open vSwitch).
    pub is_isolated: bool,
    /// Whether the port appears to lead into a container, and so is assumed not to be part of a
    /// loop.
    pub is_container: bool,
    /// The network that the fabric carries behind this port of a router; see
    /// [`BridgeForwardingSnapshot::tag_fabric_router_ports_in_snapshot`].
    pub fabric_network: Option<NetworkName>,
}

impl BridgePortForwardingSnapshot {
    fn from_ovs_port(port: &ovsdb::OvsPortRow) -> Self {
        let owner = OvsPortOwner::from_port(port);
        Self {
            name: port.name.clone(),
            link: None,
            vlans: port.to_linux_bridge_vlans(),
            is_isolated: port.protected,
            // A port counts as a container's unless it is a NIC or tunnel that netpipe has added,
            // or its owner is unknown.
            is_container: !matches!(owner, OvsPortOwner::Netpipe | OvsPortOwner::Unknown),
            fabric_network: None,
        }
    }

    fn from_linux_port(port: Link, vlans: Option<PortVlans>) -> Self {
        // A port leads into a container only if it also has netpipe's owner mark or a `veth` name.
        // A peer in another namespace is not enough: if the host is itself a container, its NIC has
        // such a peer too.
        let is_container = port.peer_in_other_netns
            && (links::has_owner_mark(&port) || port.name.starts_with("veth"));
        Self {
            name: port.name.clone(),
            vlans,
            is_isolated: port.flags.contains(&BridgeOrPortFlag::Isolated),
            is_container,
            fabric_network: None,
            link: Some(port),
        }
    }

    fn may_be_in_loop(&self) -> bool {
        let is_uplink = !self.is_container && !names::is_vlan_link_ifname(&self.name);
        self.may_forward() && (is_uplink || self.fabric_network.is_some())
    }

    /// Returns whether the port carries `vlan`. `None` means frames that are in no VLAN.
    pub fn carries_vlan(&self, vlan: Option<VlanId>) -> bool {
        // A port without VLAN settings carries everything. One with settings carries just its
        // listed VLANs, and so not `None`.
        let contains_vlan = |port_vlans: &PortVlans| vlan.is_some_and(|id| port_vlans.contains(id));
        self.vlans.as_ref().is_none_or(contains_vlan)
    }

    /// Returns whether the port forwards frames or is about to. A port that has just come up is in
    /// the disabled state until the kernel notices its carrier, so a disabled port counts if it is
    /// up. An Open vSwitch port always counts.
    pub(crate) fn may_forward(&self) -> bool {
        let is_forwarding = |link: &Link| {
            link.up && matches!(link.port_state, Some(BR_STATE_FORWARDING | BR_STATE_DISABLED))
        };
        self.link.as_ref().is_none_or(is_forwarding)
    }
}

/// A broadcast to send out of one uplink.
#[derive(Clone, Copy)]
struct Probe<'a> {
    port: &'a BridgePortForwardingSnapshot,
    vlan: Option<VlanId>,
}

fn read_vlans_by_port(netlink: &mut NetlinkSocket) -> Option<HashMap<u32, PortVlans>> {
    let memberships = bridge_vlan::list(netlink).ok()?.into_iter();
    Some(memberships.map(|port| (port.index, port.vlans)).collect())
}

impl BridgeForwardingSnapshot {
    /// Reads a Linux or Open vSwitch bridge. Returns `None` if it is missing or cannot be read.
    pub fn read(ctx: &Context, name: &str) -> Option<Self> {
        let mut netlink = ctx.open_host_netlink().ok()?;
        let link = link::find(&mut netlink, name).ok()??;
        if is_openvswitch_or_tun_link(&link) {
            let ovs_bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb().ok()?).ok()?;
            let row = ovs_bridges.iter().find(|row| row.name == name)?;
            return Some(Self::from_ovs_bridge(link, row));
        }

        let mut vlans_by_port = HashMap::new();
        if link.vlan_filtering {
            vlans_by_port = read_vlans_by_port(&mut netlink)?;
        }
        let ports = link::list_bridge_ports(&mut netlink, link.index).ok()?;
        Some(Self::from_linux_bridge(link, ports, &vlans_by_port))
    }

    /// Works like [`Self::read`] for several bridges, with one query of the VLANs and one of Open vSwitch.
    pub fn read_all(
        ctx: &Context,
        host_links: &[Link],
        names: &BTreeSet<&IfName>,
    ) -> BTreeMap<IfName, Self> {
        let links_by_name: HashMap<_, _> =
            host_links.iter().map(|link| (link.name.as_str(), link)).collect();
        let mut ports_by_master = HashMap::<_, Vec<_>>::new();
        for port in host_links {
            ports_by_master.entry(port.master).or_default().push(port);
        }
        let vlans_by_port =
            LazyCell::new(|| read_vlans_by_port(&mut ctx.open_host_netlink().ok()?));
        let ovs_bridges = LazyCell::new(|| {
            let rows = ovsdb::list_bridges(&mut ctx.connect_ovsdb().ok()?).ok()?;
            Some(BTreeMap::from_iter(rows.into_iter().map(|row| (row.name.clone(), row))))
        });

        let read_bridge = |name: &IfName| {
            let link = (*links_by_name.get(name.as_str())?).clone();
            if is_openvswitch_or_tun_link(&link) {
                let row = (*ovs_bridges).as_ref()?.get(name.as_str())?;
                return Some(Self::from_ovs_bridge(link, row));
            }
            let ports = ports_by_master.get(&Some(link.index)).into_iter().flatten();
            let ports = ports.map(|port| (*port).clone()).collect();
            Some(Self::from_linux_bridge(link, ports, (*vlans_by_port).as_ref()?))
        };
        names.iter().filter_map(|name| Some(((*name).clone(), read_bridge(name)?))).collect()
    }

    /// An Open vSwitch bridge appears in the kernel as a plain interface. Its ports and STP setting
    /// have to come from the database.
    fn from_ovs_bridge(mut link: Link, row: &ovsdb::OvsBridgeRow) -> Self {
        link.stp = row.stp;
        let local_port = row.ports.iter().find(|port| port.name == row.name);
        Self {
            link,
            ports: row
                .ports_except_local()
                .map(BridgePortForwardingSnapshot::from_ovs_port)
                .collect(),
            local_port_vlans: local_port.and_then(ovsdb::OvsPortRow::to_linux_bridge_vlans),
        }
    }

    fn from_linux_bridge(
        link: Link,
        ports: Vec<Link>,
        vlans_by_port: &HashMap<u32, PortVlans>,
    ) -> Self {
        // The ports' VLANs matter only if the bridge filters VLANs.
        let with_vlans = |port: Link| {
            let vlans = vlans_by_port.get(&port.index).filter(|_| link.vlan_filtering);
            BridgePortForwardingSnapshot::from_linux_port(port, vlans.cloned())
        };
        Self { ports: ports.into_iter().map(with_vlans).collect(), link, local_port_vlans: None }
    }

    pub fn uplinks(&self) -> impl Iterator<Item = &BridgePortForwardingSnapshot> + Clone {
        self.ports.iter().filter(|port| !port.is_container)
    }

    /// Returns the uplinks that carry `vlan`, and that forward frames or are about to.
    pub fn uplinks_forwarding_vlan(
        &self,
        vlan: Option<VlanId>,
    ) -> impl Iterator<Item = &BridgePortForwardingSnapshot> {
        self.uplinks().filter(move |port| port.may_forward() && port.carries_vlan(vlan))
    }

    /// Returns the ports that can be part of a loop in `vlan`.
    pub fn list_ports_that_may_loop_in_vlan(
        &self,
        vlan: Option<VlanId>,
    ) -> impl Iterator<Item = &BridgePortForwardingSnapshot> {
        let ports = self.ports.iter();
        ports.filter(move |port| port.may_be_in_loop() && port.carries_vlan(vlan))
    }

    /// Notes which routers' ports lead to other hosts, so that probes include them.
    pub fn tag_fabric_router_ports_in_snapshot(&mut self, ctx: &Context) -> Result<()> {
        let is_routers =
            |port: &BridgePortForwardingSnapshot| names::is_vlan_link_ifname(&port.name);
        if ctx.local_fabric_overlay_config().is_some() && self.ports.iter().any(is_routers) {
            for (name, spec) in ctx.registry()?.list_decodable_networks()? {
                if spec.is_carried_by_fabric() {
                    self.tag_fabric_router_port_in_snapshot(&name);
                }
            }
        }
        Ok(())
    }

    fn tag_fabric_router_port_in_snapshot(&mut self, network: &NetworkName) {
        let name = names::vlan_link_ifname(network);
        if let Some(port) = self.ports.iter_mut().find(|port| port.name == name.as_str()) {
            port.fabric_network = Some(network.clone());
        }
    }

    /// Returns the link and VLAN tag with which to send a probe in `vlan` out of `port`. On Open
    /// vSwitch the probe is sent on the bridge's internal interface, and flooded from there.
    pub fn choose_link_and_tag_for_probe<'a>(
        &'a self,
        port: &'a BridgePortForwardingSnapshot,
        vlan: Option<VlanId>,
    ) -> ProbeEgress<'a> {
        // A Linux port that is an untagged member of the VLAN sends its frames without a tag.
        let tag = match (&port.link, &port.vlans) {
            (Some(_), Some(port_vlans)) => vlan.filter(|id| port_vlans.tagged.contains(*id)),
            _ => vlan,
        };
        ProbeEgress {
            // An Open vSwitch port has no `link` here, so the bridge's own interface stands in.
            link: port.link.as_ref().unwrap_or(&self.link),
            tag,
            protocol: self.link.vlan_protocol,
        }
    }

    /// Lists a probe for each uplink and VLAN in which a loop is possible, but at most
    /// `MAX_PROBED_VLANS` for each uplink.
    fn list_probes(&self) -> Vec<Probe<'_>> {
        let vlans = self.vlans_in_probe_order();
        let mut probes = Vec::new();
        for port in self.ports.iter().filter(|port| port.may_be_in_loop()) {
            let loopable_vlans = vlans.iter().filter(|vlan| self.can_loop(port, **vlan));
            for &vlan in loopable_vlans.take(MAX_PROBED_VLANS) {
                probes.push(Probe { port, vlan });
            }
        }
        probes
    }

    /// Lists the VLANs of all ports, by priority: `None`, then the first VLAN of each configured
    /// range, and then the rest.
    ///
    /// The number of probes is limited. With this order, a wide trunk such as `1-4094` does not use
    /// them all up before a lone VLAN 3000 gets its turn.
    fn vlans_in_probe_order(&self) -> Vec<Option<VlanId>> {
        let mut vlan_sets = Vec::new();
        for vlans in self.ports.iter().filter_map(|port| port.vlans.as_ref()) {
            vlan_sets.extend([&vlans.untagged, &vlans.tagged]);
        }

        let ranges = vlan_sets.iter().copied().flat_map(VlanSet::ranges);
        let range_starts = VlanSet::from_iter(ranges.map(|(start, _end)| start));
        let all_vlans = VlanSet::from_iter(vlan_sets.iter().copied().flat_map(VlanSet::ids));
        let other_vlans = all_vlans.without(&range_starts);

        let mut ordered = vec![None];
        ordered.extend(range_starts.ids().chain(other_vlans.ids()).map(Some));
        ordered
    }

    /// Returns whether `port` carries `vlan`, and another uplink can forward that VLAN's frames to it.
    fn can_loop(&self, port: &BridgePortForwardingSnapshot, vlan: Option<VlanId>) -> bool {
        // Two isolated ports do not forward to each other, so they cannot form a loop.
        let forwards_to_port = |other: &BridgePortForwardingSnapshot| {
            other.name != port.name && !(other.is_isolated && port.is_isolated)
        };
        port.carries_vlan(vlan) && self.list_ports_that_may_loop_in_vlan(vlan).any(forwards_to_port)
    }

    pub fn probe_for_loop(&self, wait: LoopProbeWait, interrupt: &Interrupt) -> Option<ProbedLoop> {
        self.send_probes(self.list_probes(), wait, interrupt)
    }

    /// Probes only the VLAN of a network that the fabric carries, unless the bridge runs STP.
    pub fn probe_fabric_vlan(
        &mut self,
        network: &NetworkName,
        vlan: VlanId,
        interrupt: &Interrupt,
    ) -> Option<ProbedLoop> {
        self.tag_fabric_router_port_in_snapshot(network);
        let vlan = Some(vlan);
        let ports = self.list_ports_that_may_loop_in_vlan(vlan);
        let ports = ports.filter(|port| !self.link.stp && self.can_loop(port, vlan));
        let probes = ports.map(|port| Probe { port, vlan }).collect();
        self.send_probes(probes, LoopProbeWait::Short, interrupt)
    }

    fn send_probes(
        &self,
        mut probes: Vec<Probe<'_>>,
        wait: LoopProbeWait,
        interrupt: &Interrupt,
    ) -> Option<ProbedLoop> {
        let expects_storm = wait == LoopProbeWait::Long;
        let egress_link_index = |probe: &Probe<'_>| {
            self.choose_link_and_tag_for_probe(probe.port, probe.vlan).link.index
        };

        // All Open vSwitch ports are probed through one interface, so one probe per VLAN is enough.
        probes.sort_by_key(|probe| probe.vlan);
        probes.dedup_by_key(|probe| (egress_link_index(probe), probe.vlan));

        let egresses = Vec::from_iter(
            probes.iter().map(|probe| self.choose_link_and_tag_for_probe(probe.port, probe.vlan)),
        );
        let looping_index =
            segment_probe::probe_for_broadcast_loop(&egresses, expects_storm, interrupt)?;
        Some(self.describe_loop(probes[looping_index]))
    }

    fn describe_loop(&self, Probe { port, vlan }: Probe<'_>) -> ProbedLoop {
        // The fabric comes first, and then the port whose probe has returned.
        let mut ports = Vec::from_iter(self.list_ports_that_may_loop_in_vlan(vlan));
        ports.sort_by_key(|other| (other.fabric_network.is_none(), other.name != port.name));
        let label = |port: &&BridgePortForwardingSnapshot| match &port.fabric_network {
            Some(network) => Path::Fabric(network).to_string(),
            None => format!("`{}`", escape_and_truncate(&port.name)),
        };
        let mut paths = Vec::from_iter(ports.iter().take(MAX_NAMED_PORTS).map(label));
        if ports.len() > MAX_NAMED_PORTS {
            paths.push("others".into());
        }

        let name = &self.link.name;
        let mut fabric_hint = None;
        if let ([first, other, ..], Some(id)) = (&ports[..], vlan)
            && let Some(network) = &first.fabric_network
        {
            // `vlan del` changes no uplink of Open vSwitch, whose ports have no link here.
            let removal = match other.link {
                Some(_) => command!("netpipe vlan del", name, other.name, id),
                None => command!("netpipe bridge add", name, "… --exact"),
            };
            fabric_hint = Some(format!(
                "lead VLAN {id} to a switch from one host only, and keep it off the others' ports, \
                 as with `{removal}`; {}",
                format_carried_by_trunk_hint(network)
            ));
        }
        let in_vlan = vlan.map_or_default(|id| format!(" in VLAN {id}"));
        ProbedLoop {
            evidence: format!(
                "a broadcast that leaves `{name}`{in_vlan} keeps coming back; its paths are {}",
                paths.join(" and ")
            ),
            fabric_hint,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BridgeForwardingSnapshot, BridgePortForwardingSnapshot, MAX_PROBED_VLANS, PortVlans,
    };

    /// Returns the VLANs that would be probed on a bridge whose ports have these trunks and
    /// isolation flags.
    fn list_probed_vlans(ports: &[(&str, bool)]) -> Vec<u16> {
        let ports = ports.iter().enumerate().map(|(index, (trunk, is_isolated))| {
            BridgePortForwardingSnapshot {
                name: index.to_string(),
                vlans: Some(PortVlans { tagged: trunk.parse().unwrap(), ..PortVlans::default() }),
                is_isolated: *is_isolated,
                ..BridgePortForwardingSnapshot::default()
            }
        });
        let bridge = BridgeForwardingSnapshot {
            ports: ports.collect(),
            ..BridgeForwardingSnapshot::default()
        };
        bridge.list_probes().iter().map(|probe| probe.vlan.unwrap().get()).collect()
    }

    #[test]
    fn only_ports_that_forward_to_each_other_are_probed() {
        // Each port is given as its trunk and whether it is isolated.
        assert!(list_probed_vlans(&[("10", false), ("20", false)]).is_empty());
        assert!(list_probed_vlans(&[("10", true), ("10", true)]).is_empty());
        assert_eq!(list_probed_vlans(&[("10,20", true), ("20,30", false)]), [20, 20]);
        // The two wide trunks reach the limit, and the third port has one VLAN.
        let wide = list_probed_vlans(&[("1-4094", false), ("1-4094", false), ("3000", false)]);
        assert_eq!(wide.len(), 2 * MAX_PROBED_VLANS + 1);
        assert_eq!(wide[..2], [1, 3000]);
    }
}
