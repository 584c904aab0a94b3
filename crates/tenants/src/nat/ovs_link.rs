//! Sets the link of a foreign Open vSwitch bridge up for a NAT gateway, and down again after the last one.
//!
//! Open vSwitch creates that link down, at each boot, and nobody else may ever set it up. So NAT does,
//! once for each link. If it is down after that, the administrator wants it so.

use ipnetwork::IpNetwork;

use crate::change_plan::PlannedChange;
use crate::managed_network::nat::HostNatConfig;
use netpipe_base::Result;
use netpipe_context::links;
use netpipe_host::migrate;
use netpipe_host::nat_undo::{NatUndoState, OvsGatewayLink};
use netpipe_host::ovs_port_owner::is_netpipe_bridge;
use netpipe_host::ownership::UnavailableForeignLink;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::{HostIpConfigStep, NetnsSide, Step};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Plans nothing for any other bridge. `addresses` are those of the link, and `old_state` is the state
/// before the plan.
pub(super) fn plan_link_up(
    bridge: &AttachPoint,
    addresses: &[IpNetwork],
    old_state: &NatUndoState,
    undo_state: &mut NatUndoState,
) -> Result<Option<Step>> {
    let AttachPoint::Ovs(switch) = bridge else {
        return Ok(None);
    };
    let is_foreign = switch.row.as_ref().is_some_and(|row| !is_netpipe_bridge(row));
    let Some(link) = switch.link.as_ref().filter(|_| is_foreign) else {
        return Ok(None);
    };

    let name = &switch.name;
    let known = old_state.ovs_links.get(name).filter(|known| known.index == link.index);
    if !link.up && (known.is_some() || migrate::has_nat_gateway(old_state, name, addresses)) {
        return Err(UnavailableForeignLink::Down(name.clone()).to_error());
    }

    let noted = known.copied().unwrap_or(OvsGatewayLink { index: link.index, was_down: !link.up });
    undo_state.ovs_links.insert(name.clone(), noted);
    Ok((!link.up).then(|| Step::build_link_up_step(NetnsSide::Host, name)))
}

/// Plans setting down the links that NAT has set up and needs no more, unless the host has come to use them.
pub(super) fn plan_links_down(
    host: &mut NetlinkSocket,
    nat: &HostNatConfig,
    old_state: &NatUndoState,
    undo_state: &mut NatUndoState,
) -> Result<Vec<PlannedChange>> {
    let is_obsolete = |name: &IfName, _: &mut OvsGatewayLink| !nat.has_gateway_on_bridge(name);

    let mut changes = Vec::new();
    for (name, noted) in undo_state.ovs_links.extract_if(.., is_obsolete) {
        let is_still_up = |link: Link| link.index == noted.index && link.up;
        if noted.was_down
            && links::find(host, &name)?.is_some_and(is_still_up)
            && !is_used_by_host(host, &name, noted.index, old_state)?
        {
            let description = format!("no network needs `{name}` to be up");
            let step = Step::Lan(HostIpConfigStep::SetAdmin { name, up: false });
            changes.push(PlannedChange::new(description, vec![step]));
        }
    }
    Ok(changes)
}

fn is_used_by_host(
    host: &mut NetlinkSocket,
    name: &IfName,
    index: u32,
    old_state: &NatUndoState,
) -> Result<bool> {
    let has_own_address = links::list_addresses(host)?.iter().any(|address| {
        address.link == index
            && !address.is_ipv6_link_local()
            && !old_state.addresses.contains(&(name.clone(), address.ip))
    });
    let builds_on_link = |link: &Link| {
        if link.index == index {
            link.master.is_some()
        } else {
            link.peer == Some(index) && !link.peer_in_other_netns
        }
    };
    Ok(has_own_address || links::list(host)?.iter().any(builds_on_link))
}
