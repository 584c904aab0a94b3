//! Makes the kernel keep the MTU that somebody has given their bridge at its creation. Such a bridge
//! would fall to 1500 when its last port leaves (`br_mtu_min` in net/bridge/br_if.c), as when a
//! container stops. Only a change marks an MTU as set, so it goes one up and back before the first
//! port joins. Nothing clears that mark: `br_mtu_auto_adjust` returns early once it is set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use netpipe_base::lock_ignoring_poison;
use netpipe_plan::link_kind::{DEFAULT_MTU, bridge::is_created_by_netpipe};
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::IfName;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};

/// A port that each bridge has had, by their indices. While it is still one, the bridge is not empty,
/// so many new ports need only one list of the old ones.
static SEEN_PORTS: Mutex<BTreeMap<u32, u32>> = Mutex::new(BTreeMap::new());

/// Pins the MTU of the bridge with this index, if it is foreign and empty.
pub(crate) fn pin_mtu_of_empty_foreign_bridge(
    host: &mut NetlinkSocket,
    index: u32,
) -> KernelResult<()> {
    if let Some(bridge) = link::get_by_index(host, index)?
        && is_empty_foreign_bridge_with_custom_mtu(host, &bridge)?
        && let Ok(name) = bridge.name.parse()
    {
        link::set_mtu(host, &name, bridge.mtu + 1)?;
        link::set_mtu(host, &name, bridge.mtu)?;
    }
    Ok(())
}

/// Returns `steps` with the pins that running them now would add, for a dry run to show.
pub fn with_mtu_pin_steps_for_dry_run(steps: &[Step]) -> Vec<Step> {
    let mut seen_bridges = BTreeSet::new();
    let mut shown = Vec::new();
    for step in steps {
        let bridge = match step {
            Step::AddVeth(pair) if pair.host_mtu != DEFAULT_MTU => pair.bridge.as_ref(),
            Step::SetMaster { master, .. } => master.as_ref(),
            _ => None,
        };
        if let Some(name) = bridge.filter(|name| seen_bridges.insert(*name))
            && let Some(mtu) = find_mtu_to_pin(name)
        {
            shown.push(Step::build_set_mtu_step(NetnsSide::Host, name, mtu + 1, mtu));
            shown.push(Step::build_set_mtu_step(NetnsSide::Host, name, mtu, mtu + 1));
        }
        shown.push(step.clone());
    }
    shown
}

fn find_mtu_to_pin(name: &IfName) -> Option<u32> {
    let host = &mut NetlinkSocket::open().ok()?;
    let bridge = link::find(host, name.as_str()).ok()??;
    is_empty_foreign_bridge_with_custom_mtu(host, &bridge).ok()?.then_some(bridge.mtu)
}

fn is_empty_foreign_bridge_with_custom_mtu(
    host: &mut NetlinkSocket,
    bridge: &Link,
) -> KernelResult<bool> {
    Ok(bridge.is_bridge()
        && !is_created_by_netpipe(bridge)
        && ![DEFAULT_MTU, u16::MAX.into()].contains(&bridge.mtu)
        && !bridge_has_any_port(host, bridge.index)?)
}

/// The carrier does not tell, because a bridge that has never had a port has one.
fn bridge_has_any_port(host: &mut NetlinkSocket, bridge: u32) -> KernelResult<bool> {
    let seen = lock_ignoring_poison(&SEEN_PORTS).get(&bridge).copied();
    if let Some(index) = seen
        && link::get_by_index(host, index)?.is_some_and(|port| port.master == Some(bridge))
    {
        return Ok(true);
    }
    let ports = link::list_bridge_ports(host, bridge)?;
    cache_first_bridge_port(bridge, &ports);
    Ok(!ports.is_empty())
}

/// Takes the ports of the bridge with this index from a caller that has listed them anyway.
pub fn cache_first_bridge_port(bridge: u32, ports: &[Link]) {
    if let Some(port) = ports.first() {
        lock_ignoring_poison(&SEEN_PORTS).insert(bridge, port.index);
    }
}
