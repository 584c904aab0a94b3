//! Gives the host the VLANs that it needs on a bridge whose manager knows nothing of netpipe's filtering.
//!
//! NetworkManager leaves such a bridge itself in no VLAN, and any manager may create `br0.20` at any time. The
//! memberships that are added only keep what passes without filtering. `added_vlans` notes them.

use std::collections::HashMap;

use super::added_vlans::VlansAutoAddedForHost;
use super::interfaces::{HostInterface, HostInterfaces, InterfaceRole};
use super::simulate::HostNetworkModel;
use super::{added_vlans, read};
use crate::bridge::bridge_record;
use netpipe_base::{Result, command};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::{Step, VlanStep};
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId, escape_and_truncate};
use netpipe_sys::link::Link;

/// If one of the steps turns VLAN filtering on, inserts before it those that keep the host's frames passing.
pub fn insert_host_vlan_steps_before_filtering(ctx: &Context, steps: &mut Vec<Step>) -> Result<()> {
    let Some((position, bridge)) = find_step_that_enables_vlan_filtering(steps) else {
        return Ok(());
    };
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, bridge)?.filter(|link| link.supports_vlan_filtering)
    else {
        return Ok(());
    };

    let network = read::read_host_network_from_kernel_only(netlink)?;
    let additions =
        network.plan_host_vlans(bridge, &read_recorded_vlan_edits_of_bridge(ctx, bridge)?);
    if !links::has_owner_mark(&link) {
        added_vlans::save_vlans_about_to_be_added(ctx, &link, &additions)?;
    }
    steps.splice(position..position, additions);
    Ok(())
}

fn find_step_that_enables_vlan_filtering(steps: &[Step]) -> Option<(usize, &IfName)> {
    let mut steps = steps.iter().enumerate();
    steps.find_map(|(position, step)| match step {
        Step::Vlan(VlanStep::SetFiltering { bridge, on: true, .. }) => Some((position, bridge)),
        _ => None,
    })
}

/// Returns a warning if the steps turn filtering on between others' ports. A bridge that does not filter learns no
/// tags, so nothing shows which VLANs those ports use.
pub fn describe_ports_losing_tags(ctx: &Context, steps: &[Step]) -> Result<Option<String>> {
    let Some((_, bridge)) = find_step_that_enables_vlan_filtering(steps) else {
        return Ok(None);
    };
    let netlink = &mut ctx.open_host_netlink()?;
    if links::find(netlink, bridge)?.is_none_or(|link| links::has_owner_mark(&link)) {
        return Ok(None);
    }

    let host_links = links::list(netlink)?;
    let interfaces = read::read_interfaces(netlink, &host_links)?;
    let ports = interfaces.ports_of(bridge.as_str());
    let ports = Vec::from_iter(ports.filter(|(_, port)| !port.is_created_by_netpipe));
    let guest = ports.iter().find(|(_, port)| port.role == InterfaceRole::Guest);
    // The tags of a lone uplink are for the host, which keeps them.
    let Some((example, _)) = guest.or(ports.get(1)) else {
        return Ok(None);
    };
    let quote = |name: &str| format!("`{}`", escape_and_truncate(name));
    let names = Vec::from_iter(ports.iter().map(|(name, _)| quote(name))).join(", ");
    Ok(Some(format!(
        "with VLAN filtering, `{bridge}` drops the tagged frames of {names} in VLANs that they have not \
         joined; add each VLAN in use to each port that carries it, as in `{}`",
        command!("netpipe vlan add", bridge, example, "30")
    )))
}

/// Returns what `vlan add` and `vlan del` have done to the bridge itself.
pub(super) fn read_recorded_vlan_edits_of_bridge(
    ctx: &Context,
    bridge: &IfName,
) -> Result<VlanEdits> {
    let record = bridge_record::find(ctx, bridge)?;
    let edits = record.and_then(|record| Some(record.vlans_of_port(bridge)?.edits.clone()));
    Ok(edits.unwrap_or_default())
}

/// Lists the VLANs of the bridge's attachments and tunnels that have any.
pub(super) fn list_recorded_port_vlans(ctx: &Context, bridge: &IfName) -> Result<Vec<PortVlans>> {
    let registry = ctx.registry()?;
    let mut memberships = Vec::new();
    for record in registry.find_attachments_on_link(bridge, |record| record.vlan.is_some())? {
        memberships.extend(record.vlan.as_ref().map(PortVlans::from));
    }
    for tunnel in registry.list_tunnels_with_decode_errors()?.into_iter().flatten() {
        if tunnel.bridge.as_ref() == Some(bridge) {
            memberships.extend(tunnel.port_vlans());
        }
    }
    Ok(memberships)
}

impl HostNetworkModel {
    /// Plans the memberships that the bridge itself lacks for the host. A VLAN in `recorded` may be meant to stay on
    /// the host, and so may any on netpipe's own bridge: only the user opens those to the LAN.
    pub(super) fn plan_host_vlans(&self, name: &IfName, recorded: &VlanEdits) -> Vec<Step> {
        let Some(bridge) = self.interfaces.get(name.as_str()) else {
            return Vec::new();
        };
        let InterfaceRole::Bridge(forwarding) = &bridge.role else {
            return Vec::new();
        };

        let mut after = self.interfaces.clone();
        // The manager may not have given its bridge an address yet, but the user may want the host out of the LAN.
        let may_get_address = !bridge.is_created_by_netpipe && !recorded.no_default;
        let mut addresses = self.addresses.iter().flatten();
        if may_get_address || addresses.any(|address| address.link == name.as_str()) {
            after.simulate_bridge_joining_untagged_vlan(name.as_str());
        }
        for interface in self.interfaces.0.values() {
            if let InterfaceRole::Vlan { lower, tag: (vlan, protocol) } = &interface.role
                && lower == name.as_str()
                && *protocol == forwarding.protocol
                && !(bridge.is_created_by_netpipe
                    || interface.is_created_by_netpipe
                    || recorded.added.contains(*vlan))
            {
                after.simulate_bridge_joining_tagged_vlan(lower, *vlan);
            }
        }
        self.interfaces.plan_vlan_changes(&after, name.as_str())
    }
}

impl HostInterfaces {
    fn list_uplinks(&self, bridge: &str) -> Vec<(String, PortVlans)> {
        let is_uplink =
            |port: &HostInterface| port.role != InterfaceRole::Guest && !port.is_created_by_netpipe;
        let uplinks = self.ports_of(bridge).filter(|(_, port)| is_uplink(port));
        uplinks.map(|(name, port)| (name.clone(), port.vlans.clone().unwrap_or_default())).collect()
    }

    fn vlans_mut(&mut self, link: &str) -> Option<&mut PortVlans> {
        Some(self.0.get_mut(link)?.vlans.get_or_insert_default())
    }

    /// Puts a bridge that has no PVID into the VLAN of its uplink's untagged frames.
    fn simulate_bridge_joining_untagged_vlan(&mut self, bridge: &str) {
        let native = self.list_uplinks(bridge).iter().find_map(|(_, vlans)| vlans.pvid);
        let vlan = native.unwrap_or(VlanId::DEFAULT);
        if let Some(vlans) = self.vlans_mut(bridge)
            && vlans.pvid.is_none()
            && !vlans.contains(vlan)
        {
            vlans.untagged.insert(vlan);
            vlans.pvid = Some(vlan);
        }
    }

    /// Adds a VLAN that the bridge lacks to it and, unless one has it, to the uplinks of its untagged frames. Waits
    /// while there is no such uplink.
    fn simulate_bridge_joining_tagged_vlan(&mut self, bridge: &str, vlan: VlanId) {
        let bridge_vlans =
            self.get(bridge).and_then(|bridge| bridge.vlans.clone()).unwrap_or_default();
        let mut uplinks = self.list_uplinks(bridge);
        let is_carried = uplinks.iter().any(|(_, vlans)| vlans.contains(vlan));
        uplinks.retain(|(_, vlans)| !is_carried && vlans.pvid == bridge_vlans.pvid);
        if bridge_vlans.contains(vlan) || (uplinks.is_empty() && !is_carried) {
            return;
        }

        for member in uplinks.iter().map(|(name, _)| name.as_str()).chain([bridge]) {
            if let Some(vlans) = self.vlans_mut(member) {
                vlans.tagged.insert(vlan);
            }
        }
    }

    fn plan_vlan_changes(&self, after: &Self, bridge: &str) -> Vec<Step> {
        let plan_change = |((name, old), new): ((&String, &HostInterface), &HostInterface)| {
            let before = old.vlans.clone().unwrap_or_default();
            let desired = new.vlans.clone().filter(|vlans| *vlans != before)?;
            Some(Step::Vlan(VlanStep::SetPortVlans {
                port: name.parse().ok()?,
                is_bridge_itself: name == bridge,
                desired,
                before,
            }))
        };
        self.0.iter().zip(after.0.values()).filter_map(plan_change).collect()
    }
}

/// A VLAN interface that has appeared on a foreign bridge after `--vlan-filtering` took effect.
pub struct FilteredOutHostVlanLink {
    pub interface: String,
    pub bridge: IfName,
    pub vlan: VlanId,
}

pub fn list_host_vlan_links_blocked_by_filtering(
    ctx: &Context,
) -> Result<Vec<FilteredOutHostVlanLink>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let host_links = links::list(netlink)?;
    let is_foreign_and_filters = |link: &&Link| link.vlan_filtering && !links::has_owner_mark(link);
    let bridges = host_links.iter().filter(is_foreign_and_filters);
    let bridges: HashMap<_, _> = bridges.map(|bridge| (bridge.index, bridge)).collect();

    let mut candidates = Vec::new();
    for link in &host_links {
        if let Some((vlan, protocol)) = link.vlan
            && let Some(bridge) = link.peer.and_then(|index| bridges.get(&index))
            && protocol == bridge.vlan_protocol
            && !link.peer_in_other_netns
            && !links::has_owner_mark(link)
        {
            candidates.push((link, *bridge, vlan));
        }
    }
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    let interfaces = read::read_interfaces(netlink, &host_links)?;
    let mut late_vlans = Vec::new();
    for (link, bridge_link, vlan) in candidates {
        if interfaces
            .get(&bridge_link.name)
            .and_then(|bridge| bridge.vlans.as_ref())
            .is_none_or(|vlans| !vlans.contains(vlan))
            && let Ok(bridge) = bridge_link.name.parse()
            && !read_recorded_vlan_edits_of_bridge(ctx, &bridge)?.added.contains(vlan)
            && added_vlans::is_filtering_for_attachments(ctx, &bridge)?
            && may_add_vlan_to_lan_uplink(ctx, bridge_link, vlan)?
        {
            let interface = link.name.clone();
            late_vlans.push(FilteredOutHostVlanLink { interface, bridge, vlan });
        }
    }
    Ok(late_vlans)
}

/// A new interface in the VLAN of netpipe's ports may be there only to reach those, so it must not lead them to the
/// LAN. One that the host had when filtering began has merely returned.
fn may_add_vlan_to_lan_uplink(ctx: &Context, bridge: &Link, vlan: VlanId) -> Result<bool> {
    let ports = list_recorded_port_vlans(ctx, &bridge.name.parse()?)?;
    Ok(!ports.iter().any(|port| port.contains(vlan))
        || VlansAutoAddedForHost::read(ctx, bridge)?.needed_by_host.contains(vlan))
}

impl FilteredOutHostVlanLink {
    pub fn plan_repair(&self, ctx: &Context) -> Result<Vec<Step>> {
        let netlink = &mut ctx.open_host_netlink()?;
        let host_links = links::list(netlink)?;
        let before = read::read_interfaces(netlink, &host_links)?;
        let mut after = before.clone();
        after.simulate_bridge_joining_tagged_vlan(self.bridge.as_str(), self.vlan);
        Ok(before.plan_vlan_changes(&after, self.bridge.as_str()))
    }

    pub fn add_vlan(&self, ctx: &Context) -> Result<()> {
        let _lock = ctx.lock_bridge(&self.bridge)?;
        let netlink = &mut ctx.open_host_netlink()?;
        let steps = self.plan_repair(ctx)?;
        if let Some(bridge) = links::find(netlink, &self.bridge)? {
            added_vlans::save_vlans_about_to_be_added(ctx, &bridge, &steps)?;
        }
        run_steps_or_roll_back(ctx, netlink, &steps)
    }
}
