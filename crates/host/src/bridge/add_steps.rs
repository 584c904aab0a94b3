//! Works out the kernel steps that create a Linux bridge, or give it the requested settings that it
//! lacks. `bridge add`, a change with `--exact` and a repair all use them.

use super::linux_bridge::{LinuxBridge, default_mac, read_default_accept_ra};
use super::{
    DesiredBridgeConfig, already_enslaved_error, plan_addresses_and_link_up,
    reject_differing_options, vlan_filtering,
};
use crate::{nic_users, port_state};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::{DEFAULT_MTU, bridge as plan};
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::PERMANENT_BRIDGE_OWNER_MARK;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// Plans creating a Linux bridge, or adding the requested settings that `existing` lacks.
pub(super) fn plan_linux_bridge_add(
    ctx: &Context,
    existing: Option<&LinuxBridge>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut netlink = ctx.open_host_netlink()?;
    let mut steps = plan_bridge_creation_and_settings(ctx, existing, desired)?;
    let current_addresses = existing.map_or(&[][..], |bridge| &bridge.addresses);
    let is_up = existing.is_some_and(|bridge| bridge.link.up);
    steps.extend(plan_addresses_and_link_up(desired, current_addresses, is_up));

    // Turn filtering on before adding ports, which start in the default VLAN.
    if let Some(protocol) = desired.vlans {
        let link = existing.map(|bridge| &bridge.link);
        let ports = existing.map_or(&[][..], |bridge| &bridge.ports);
        let name = &desired.name;
        steps.extend(vlan_filtering::plan_enable(&mut netlink, name, link, ports, Some(protocol))?);
    }

    for port in &desired.ports {
        steps.extend(plan_enslave_port(ctx, &mut netlink, existing, &desired.name, port)?);
    }

    // Set the owner mark last, so that a bridge without a mark can be recognised as left by a
    // crash.
    let current_alias = existing.and_then(|bridge| bridge.link.alias.clone()).unwrap_or_default();
    if current_alias != PERMANENT_BRIDGE_OWNER_MARK {
        steps.push(Step::SetAlias {
            side: NetnsSide::Host,
            name: desired.name.clone(),
            alias: PERMANENT_BRIDGE_OWNER_MARK.into(),
            before: current_alias,
        });
    }
    Ok(steps)
}

fn plan_bridge_creation_and_settings(
    ctx: &Context,
    existing: Option<&LinuxBridge>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mac = desired.mac.unwrap_or_else(|| default_mac(ctx, &desired.name));
    match existing {
        Some(bridge) => {
            check_matches_request(ctx, bridge, desired, mac)?;
        }
        // The MTU is set by a step of its own below, and the owner mark by the caller's last step.
        None => steps.push(Step::AddBridge {
            name: desired.name.clone(),
            mac,
            mtu: None,
            stp: desired.stp,
            creation_mark: None,
        }),
    }

    // Find the value that `accept_ra` has or will start with, so that the bridge can be made to
    // ignore IPv6 router advertisements. A finished bridge is left alone.
    let accept_ra = match existing {
        None => read_default_accept_ra(),
        // A bridge without an owner mark was left unfinished by a crash, so its sysctl may still
        // need setting.
        Some(bridge) if bridge.link.alias.is_none() => {
            sysctl::get(&format!("net/ipv6/conf/{}/accept_ra", desired.name))
        }
        Some(_) => None,
    };
    steps.extend(plan::disable_accept_ra_step(&desired.name, accept_ra.as_deref()));

    // Set the MTU in a separate message. The kernel treats an MTU given at creation as automatic,
    // and adjusts it to the bridge's ports.
    let current_mtu = existing.map_or(DEFAULT_MTU, |bridge| bridge.link.mtu);
    if let Some(desired_mtu) = desired.mtu.filter(|mtu| *mtu != current_mtu) {
        steps.push(Step::build_set_mtu_step(
            NetnsSide::Host,
            &desired.name,
            desired_mtu,
            current_mtu,
        ));
    }
    Ok(steps)
}

fn plan_enslave_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    existing_bridge: Option<&LinuxBridge>,
    bridge_name: &IfName,
    port: &IfName,
) -> Result<Vec<Step>> {
    let port_link = links::require_link(netlink, port)?;
    let mut steps = Vec::from_iter(port_state::plan_port_up(port, &port_link));
    match port_link.master {
        None => {
            nic_users::reject_userspace_ovs_port(ctx, port)?;
            let old_master = None;
            steps.push(Step::build_master_change_step(port, Some(bridge_name), old_master));
        }
        master if master == existing_bridge.map(|bridge| bridge.link.index) => {}
        Some(_) => return Err(already_enslaved_error(ctx, port)),
    }
    Ok(steps)
}

/// Fails if an existing bridge is not netpipe's, or differs from the request. An unfinished bridge
/// has no owner mark, but counts as netpipe's. It is recognised by `planned_mac`, the MAC that this
/// request would give a new bridge, or by `plan::is_half_created`.
fn check_matches_request(
    ctx: &Context,
    bridge: &LinuxBridge,
    desired: &DesiredBridgeConfig,
    planned_mac: Mac,
) -> Result<()> {
    let link = &bridge.link;
    let is_unfinished = plan::is_half_created(link, Some(ctx.store_id()?))
        || (link.alias.is_none() && link.mac == Some(planned_mac));
    if !bridge.is_owned_by_netpipe() && !is_unfinished {
        return Err(Error::conflict(format!(
            "bridge `{}` already exists, and is not managed by netpipe",
            link.name
        ))
        .with_hint("attach to it as it is, or specify another name"));
    }

    // An unfinished bridge may not have its MTU yet.
    let mut differences = Vec::new();
    if let Some(mtu) = desired.mtu
        && mtu != link.mtu
        && !is_unfinished
    {
        differences.push(format!("its MTU is {}, not {mtu}", link.mtu));
    }
    if let Some(mac) = desired.mac.filter(|mac| Some(*mac) != link.mac) {
        differences.push(format!("its MAC is not {mac}"));
    }
    if desired.stp && !link.stp {
        differences.push("it is not running the spanning tree protocol".into());
    }
    // If VLAN filtering is off, that is no difference: it is simply turned on.
    if let Some(desired_protocol) = desired.vlans
        && link.vlan_filtering
        && link.vlan_protocol != desired_protocol
    {
        let current_protocol = link.vlan_protocol;
        differences
            .push(format!("its VLAN protocol is {current_protocol}, not {desired_protocol}"));
    }
    reject_differing_options(&differences)
}
