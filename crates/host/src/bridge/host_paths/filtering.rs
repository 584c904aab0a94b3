//! Guards the start of VLAN filtering, and keeps a bridge's VLANs apart while a repair has to leave it off.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::gateway_ports::gateways_fail_to_answer_probe;
use super::interfaces::{HostInterface, InterfaceRole};
use super::simulate::{HostIpConfigEntry, HostIpKind, HostNetworkModel};
use super::{add_protective_steps_or_refuse_cut_off, host_vlans, read, refusal};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_plan::{HostIpConfigStep, Step, VlanStep};
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanSet};
use netpipe_sys::netlink::NetlinkSocket;

/// Fails if turning on a bridge's VLAN filtering, after the steps `earlier`, would cut the host off.
pub fn check_vlan_filtering(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    earlier: &[Step],
) -> Result<()> {
    if kernel_lacks_vlan_filtering_support(netlink, bridge)? {
        return Ok(());
    }
    let mut steps = earlier.to_vec();
    steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(bridge)));
    add_protective_steps_or_refuse_cut_off(
        &read_network_assuming_vlan_links_get_ips(netlink)?,
        steps,
    )
    .map(drop)
}

/// On such a kernel, the step that turns filtering on reports the true reason.
fn kernel_lacks_vlan_filtering_support(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<bool> {
    Ok(links::find(netlink, bridge)?.is_some_and(|link| !link.supports_vlan_filtering))
}

/// Works like [`check_vlan_filtering`], for steps that will pass [`host_vlans::insert_host_vlan_steps_before_filtering`].
pub(crate) fn check_vlan_filtering_keeps_host_online(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<()> {
    let additions = read::read_host_network_from_kernel_only(netlink)?
        .plan_host_vlans(bridge, &VlanEdits::default());
    check_vlan_filtering(netlink, bridge, &additions)
}

/// Works like [`check_vlan_filtering_keeps_host_online`], for a repair. Before it refuses, it calls [`set_own_vlan_ports_down`].
pub(crate) fn set_ports_down_if_filtering_cuts_host_off(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<()> {
    if kernel_lacks_vlan_filtering_support(netlink, bridge)? {
        return Ok(());
    }
    let network = read_network_assuming_vlan_links_get_ips(netlink)?;
    let mut steps = network
        .plan_host_vlans(bridge, &host_vlans::read_recorded_vlan_edits_of_bridge(ctx, bridge)?);
    steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(bridge)));
    match guard_steps_assuming_recorded_ports(ctx, network, bridge, &steps) {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            set_own_vlan_ports_down(ctx, netlink, bridge)?;
            Err(error
                .with_hint(format!("until then, the ports in the VLANs of `{bridge}` stay down")))
        }
        result => result.map(drop),
    }
}

/// During a boot, a repair may run before the network manager has given its VLAN interfaces their addresses.
fn read_network_assuming_vlan_links_get_ips(
    netlink: &mut NetlinkSocket,
) -> Result<HostNetworkModel> {
    let mut network = read::read_host_network_from_kernel_only(netlink)?;
    for (name, interface) in &network.interfaces.0 {
        let is_vlan = matches!(interface.role, InterfaceRole::Vlan { .. });
        if is_vlan && !interface.is_created_by_netpipe {
            network.addresses.push(Some(HostIpConfigEntry {
                link: name.clone(),
                ip: IpAddr::from(Ipv4Addr::UNSPECIFIED).into(),
                kind: HostIpKind::Awaited,
                is_requested: false,
                is_vital: false,
                gateways: Vec::new(),
                gateway_ports: Vec::new(),
            }));
        }
    }
    Ok(network)
}

/// Guards a repair's `steps`, which turn filtering on. The recorded ports count as present: they may be why the host
/// is in a VLAN that the uplink lacks, and they cannot return before filtering does.
pub(super) fn guard_steps_assuming_recorded_ports(
    ctx: &Context,
    mut network: HostNetworkModel,
    bridge: &IfName,
    steps: &[Step],
) -> Result<Vec<Step>> {
    for (number, vlans) in
        host_vlans::list_recorded_port_vlans(ctx, bridge)?.into_iter().enumerate()
    {
        let port = HostInterface {
            role: InterfaceRole::Guest,
            master: Some(bridge.to_string()),
            vlans: Some(vlans),
            is_up: true,
            ..HostInterface::default()
        };
        // No link's name has a space.
        network.interfaces.0.insert(format!("returning port {number}"), port);
    }

    loop {
        let cut_off = match network.guard_steps(steps.to_vec()) {
            Ok(steps) => return Ok(steps),
            Err(cut_off) => cut_off,
        };

        // A gateway that answers on no present port may be behind a returning one.
        let address = &cut_off.address;
        let may_return = address.is_vital
            && address.gateway_ports.is_empty()
            && links::find(&mut ctx.open_host_netlink()?, &address.link.parse()?)?
                .is_some_and(|link| gateways_fail_to_answer_probe(&link, address, &ctx.interrupt));
        if !may_return {
            return Err(refusal::cut_off_error(&network, &cut_off));
        }
        for other in network.addresses.iter_mut().flatten() {
            if *other == *address {
                other.is_vital = false;
            }
        }
    }
}

/// Sets down netpipe's ports in the VLANs of a bridge that does not filter, because they would all hear each other.
/// Their repairs set them up again once it filters.
pub(crate) fn set_own_vlan_ports_down(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
) -> Result<()> {
    let network = read::read_host_network_from_kernel_only(netlink)?;
    let Some(link) = links::find(netlink, bridge)?.filter(|link| !link.vlan_filtering) else {
        return Ok(());
    };

    let default_vlans = PortVlans::from_default_pvid(link.default_pvid);
    let mut steps = Vec::new();
    for port in network.list_vlan_ports_safe_to_set_down(bridge.as_str(), &default_vlans) {
        let name = port.parse()?;
        steps.push(Step::Lan(HostIpConfigStep::SetAdmin { name, up: false }));
    }
    run_steps_or_roll_back(ctx, netlink, &steps)
}

impl HostNetworkModel {
    /// Leaves out the ports that the host may need: its own, that of a gateway, and a tunnel in one of its VLANs.
    fn list_vlan_ports_safe_to_set_down<'a>(
        &'a self,
        bridge: &'a str,
        default_vlans: &PortVlans,
    ) -> Vec<&'a String> {
        let own_vlans = self.interfaces.get(bridge).and_then(|bridge| bridge.vlans.as_ref());
        let host_vlans = own_vlans.map_or_default(PortVlans::all_vlans);

        let mut needed = BTreeSet::new();
        for interface in self.interfaces.0.values() {
            if let InterfaceRole::EntersBridge { port } = &interface.role {
                needed.insert(port);
            }
        }
        needed.extend(self.addresses.iter().flatten().flat_map(|address| &address.gateway_ports));

        let mut names = Vec::new();
        for (name, port) in self.interfaces.ports_of(bridge) {
            let Some(vlans) = port.vlans.as_ref().filter(|vlans| *vlans != default_vlans) else {
                continue;
            };
            let is_needed = needed.contains(name)
                || (port.role != InterfaceRole::Guest
                    && host_vlans.ids().any(|id| vlans.contains(id)));
            if port.is_created_by_netpipe && port.is_up && !is_needed {
                names.push(name);
            }
        }
        names
    }
}

/// Lists the VLANs in which the host's VLAN interfaces reach other machines through a foreign port of `bridge`, and
/// through none of netpipe's tunnels.
pub(crate) fn list_uplinked_host_vlans(
    netlink: &mut NetlinkSocket,
    bridge: &str,
) -> Result<VlanSet> {
    let host_links = links::list(netlink)?;
    let interfaces = read::read_interfaces(netlink, &host_links)?;

    let mut uplinked = VlanSet::default();
    let mut tunnelled = VlanSet::default();
    for link in host_links.iter().filter(|link| link.vlan.is_some()) {
        for path in interfaces.list_frame_paths_from_link(&link.name) {
            if let Some(hop) = path.via.iter().find(|hop| hop.link == bridge)
                && let Some((vlan, _)) = hop.tags.first()
                && let Some(exit) = interfaces.get(&path.exit.link)
                && exit.role != InterfaceRole::Guest
            {
                let vlans = if exit.is_created_by_netpipe { &mut tunnelled } else { &mut uplinked };
                vlans.insert(*vlan);
            }
        }
    }
    Ok(uplinked.without(&tunnelled))
}
