//! Keeps commands from cutting the host off. `read` builds a model of the host's network, `decide` judges
//! planned steps on it without I/O, and `refusal` words the error.

pub(super) mod added_vlans;
mod decide;
mod filtering;
mod gateway_ports;
pub mod host_vlans;
mod interfaces;
mod read;
mod refusal;
mod simulate;
#[cfg(test)]
mod tests;
mod tunnel_peers;
mod tunnel_routes;

use std::net::IpAddr;

pub use filtering::check_vlan_filtering;
pub(crate) use filtering::{
    check_vlan_filtering_keeps_host_online, list_uplinked_host_vlans, set_own_vlan_ports_down,
    set_ports_down_if_filtering_cuts_host_off,
};
use interfaces::InterfaceRole;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::{NetnsSide, Step, TunnelStep, VlanStep};
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_spec::IfName;
use simulate::{HostIpConfigEntry, HostIpKind, HostNetworkModel, may_cut_host_off};
pub(crate) use tunnel_routes::{
    reject_routes_overriding_lan_or_default, skip_routes_that_cut_host_off,
};

/// Returns `steps`, with any further steps that keep the host reachable. Fails with a conflict if they would cut off
/// one of the host's addresses or routes.
pub fn guard_steps(ctx: &Context, steps: Vec<Step>) -> Result<Vec<Step>> {
    if !may_cut_host_off(&steps) {
        return Ok(steps);
    }
    add_protective_steps_or_refuse_cut_off(
        &read::read_host_network_from_kernel_and_store(ctx, &steps)?,
        steps,
    )
}

/// Works like [`guard_steps`], for steps that change neither a bridge's MAC nor its NICs.
pub fn reject_steps_that_cut_host_off(ctx: &Context, steps: &[Step]) -> Result<()> {
    tunnel_routes::reject_route_steps_that_cut_host_off(ctx, steps)?;
    if steps.iter().all(|step| is_step_known_to_keep_host_online(ctx, step)) {
        return Ok(());
    }
    guard_steps(ctx, steps.to_vec()).map(drop)
}

/// Returns whether all these links can go without cutting the host off.
pub fn can_delete_links_without_cutting_host_off(ctx: &Context, names: &[IfName]) -> bool {
    let steps = Vec::from_iter(names.iter().map(|name| Step::DelLink {
        side: NetnsSide::Host,
        name: name.clone(),
        mac: None,
        mark: None,
    }));
    guard_steps(ctx, steps).is_ok()
}

fn is_step_known_to_keep_host_online(ctx: &Context, step: &Step) -> bool {
    match (step, &ctx.bulk_change) {
        (_, None) => false,
        (Step::DelLink { name, .. } | Step::Tunnel(TunnelStep::Del { name, .. }), Some(bulk)) => {
            bulk.dispensable_links.contains(name)
        }
        _ => !may_cut_host_off(std::slice::from_ref(step)),
    }
}

/// Works like [`guard_steps`], for steps that a repair may run. A spare NIC that is up before them hears router
/// advertisements, which must not keep it from its recorded use.
pub fn make_repair_steps_keep_host_online(ctx: &Context, steps: Vec<Step>) -> Result<Vec<Step>> {
    if !may_cut_host_off(&steps) {
        return Ok(steps);
    }

    let joins_bridge = |link: &str| {
        let mut steps = steps.iter();
        steps.any(|step| matches!(step, Step::SetMaster { name, master: Some(_), .. } if name.as_str() == link))
    };
    let mut network = read::read_host_network_from_kernel_and_store(ctx, &steps)?;
    for address in &mut network.addresses {
        address.take_if(|address| {
            let link = network.interfaces.get(&address.link);
            matches!(address.kind, HostIpKind::Autoconfigured | HostIpKind::AdvertisedRoute)
                && (link.is_some_and(|link| link.role == InterfaceRole::Nic)
                    || joins_bridge(&address.link))
        });
    }

    let filtering_bridge = steps.iter().find_map(|step| match step {
        Step::Vlan(VlanStep::SetFiltering { bridge, on: true, .. }) => Some(bridge),
        _ => None,
    });
    match filtering_bridge {
        Some(bridge) => {
            filtering::guard_steps_assuming_recorded_ports(ctx, network, bridge, &steps)
        }
        None => add_protective_steps_or_refuse_cut_off(&network, steps),
    }
}

/// Works like [`guard_steps`], for the steps of `bridge port add`.
pub(crate) fn make_port_add_steps_keep_host_online(
    ctx: &Context,
    port: &NicPortRecord,
    steps: Vec<Step>,
) -> Result<Vec<Step>> {
    if !may_cut_host_off(&steps) {
        return Ok(steps);
    }

    let mut network = read::read_host_network_from_kernel_and_store(ctx, &steps)?;
    network.nic_giving_addresses = port.moved.as_ref().map(|_| port.nic.clone());
    add_protective_steps_or_refuse_cut_off(&network, steps)
}

/// Works like [`reject_steps_that_cut_host_off`], for the steps that undo `bridge port add`. What goes back to the NIC needs no
/// protection, and neither does an address that is there for the bridge's guests.
pub(crate) fn check_port_removal_keeps_host_online(
    ctx: &Context,
    port: &NicPortRecord,
    steps: &[Step],
) -> Result<()> {
    if !may_cut_host_off(steps) {
        return Ok(());
    }

    let mut network = read::read_host_network_from_kernel_and_store(ctx, steps)?;
    let default_gateways = read::list_default_gateways(&mut ctx.open_host_netlink()?)?;
    for address in network.addresses.iter_mut().flatten() {
        if address.link != port.bridge.as_str() {
            continue;
        }
        if let Some(moved) = &port.moved
            && ip_entry_moves_back_to_nic(address, moved)
        {
            let is_new_default = |gateway: &IpAddr| {
                default_gateways.contains(gateway)
                    && is_gateway_added_since_move_from_nic(*gateway, moved)
            };
            address.is_requested = true;
            address.is_vital = address.gateways.iter().any(is_new_default);
        }
        address.is_requested |=
            address.kind == HostIpKind::Autoconfigured || is_first_of_subnet(address);
    }
    add_protective_steps_or_refuse_cut_off(&network, steps.to_vec()).map(drop)
}

/// Returns false for a static or leased address that did not come from the NIC.
fn ip_entry_moves_back_to_nic(address: &HostIpConfigEntry, moved: &MovedNicConfig) -> bool {
    address.kind != HostIpKind::Address || moved.addresses.iter().any(|old| old.ip == address.ip)
}

/// Routers with link-local addresses do not count: they advertise themselves to the NIC too.
fn is_gateway_added_since_move_from_nic(gateway: IpAddr, moved: &MovedNicConfig) -> bool {
    let is_link_local = matches!(gateway, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !is_link_local && moved.routes.iter().all(|old| old.gateway != Some(gateway))
}

/// Docker, Podman, libvirt and LXC give their bridges this address, as their guests' gateway.
fn is_first_of_subnet(address: &HostIpConfigEntry) -> bool {
    address.ip.iter().nth(1) == Some(address.ip.ip())
}

fn add_protective_steps_or_refuse_cut_off(
    network: &HostNetworkModel,
    steps: Vec<Step>,
) -> Result<Vec<Step>> {
    network.guard_steps(steps).map_err(|cut_off| refusal::cut_off_error(network, &cut_off))
}
