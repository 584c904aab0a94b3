//! Tells the neighbours when a foreign bridge gets another MAC because a NIC joins or leaves it. Only the
//! outcome shows that, since netlink does not say whether a bridge's MAC is fixed.

use super::plan_address_announcement;
use crate::bridge::linux_bridge;
use netpipe_base::Result;
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

pub(super) fn change_ports_then_announce_new_mac<T>(
    ctx: &Context,
    bridge: &IfName,
    change_ports: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let before = links::find(&mut ctx.open_host_netlink()?, bridge)?
        .filter(|link| link.is_bridge() && !linux_bridge::is_created_by_netpipe(link));
    let outcome = change_ports()?;

    if let Some(before) = before
        && let Err(error) = announce_if_mac_differs(ctx, &before)
    {
        ctx.warn(error.to_string());
    }
    Ok(outcome)
}

fn announce_if_mac_differs(ctx: &Context, before: &Link) -> Result<()> {
    let netlink = &mut ctx.open_host_netlink()?;
    let bridge = links::find(netlink, &before.name.parse()?)?;
    let Some(bridge) = bridge.filter(|bridge| bridge.mac != before.mac) else {
        return Ok(());
    };

    let addresses = links::list_addresses(netlink)?;
    let mut steps = Vec::new();
    for link in links::list(netlink)? {
        let is_vlan_of_bridge = link.vlan.is_some() && link.peer == Some(bridge.index);
        if (link.index == bridge.index || is_vlan_of_bridge) && link.up && link.mac == bridge.mac {
            let on_link = addresses.iter().filter(|other| other.link == link.index);
            let ips = on_link.map(|address| address.ip.ip()).collect();
            steps.extend(plan_address_announcement(&link.name.parse()?, link.mac, ips));
        }
    }
    run_steps_or_roll_back(ctx, netlink, &steps)
}
