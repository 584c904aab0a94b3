//! Plans connecting a target to a Linux bridge, which is created if it is missing.
//!
//! Such an *automatic* bridge goes away with its last user. Its owner mark is set in a separate
//! step, before which the command may be killed. So the bridge is created in a special link group,
//! by which the next command recognises it as half created and finishes the job.

use super::{DEFAULT_MTU, LinkPlanInput, plan_host_to_target_veth_pair};
use crate::step::vlan_step::VlanStep;
use crate::{NetnsSide, Step, port_security};
use netpipe_base::Result;
use netpipe_lookup::attach_point::{RequestedBridge, is_mark_of_netpipe_created_bridge};
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_spec::{IPV6_MIN_MTU, IfName, Mac, PortVlans, StoreId, Sysctl, VlanId};
use netpipe_sys::link::{Link, MulticastSnooping};

/// Returns whether netpipe created a bridge, and so may change its settings.
pub fn is_created_by_netpipe(bridge: &Link) -> bool {
    bridge.alias.as_deref().is_some_and(is_mark_of_netpipe_created_bridge)
}

/// Returns whether multicast snooping on the bridge can cut ports off. Once a querier exists, the
/// bridge withholds neighbour discovery from ports that do not receive the queries
/// (`br_multicast_querier_exists` in net/bridge/br_private.h).
pub fn has_risky_mcast_snooping(bridge: &Link) -> bool {
    match bridge.snooping {
        MulticastSnooping::Off | MulticastSnooping::PerVlan => false,
        MulticastSnooping::Passive => true,
        MulticastSnooping::Querying => bridge.vlan_filtering,
    }
}

pub fn plan_disabling_risky_mcast_snooping(bridge: &Link) -> Option<Step> {
    let name = bridge.name.parse().ok()?;
    (is_created_by_netpipe(bridge) && has_risky_mcast_snooping(bridge))
        .then_some(Step::SetSnooping { name, on: false })
}

/// Derives a new bridge's MAC from its name and from `owner`, the attachment, tunnel or host that
/// creates it. Without an explicit MAC, a bridge takes the lowest MAC of its ports, and changes it
/// when that port is removed.
pub fn derive_bridge_mac(owner: &str, bridge: &IfName) -> Mac {
    Mac::from_seed(format!("bridge {bridge} {owner}").as_bytes())
}

/// Plans creating a bridge that is deleted with its last attachment or tunnel. `owner` seeds the
/// bridge's MAC, and `accept_ra` is the value of that sysctl with which a new link starts.
pub fn create_bridge_steps(
    name: &IfName,
    store: Option<StoreId>,
    owner: &str,
    mtu: Option<u32>,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let mtu = mtu.filter(|mtu| *mtu != DEFAULT_MTU);
    let mac = derive_bridge_mac(owner, name);
    let mark = auto_bridge_owner_mark(store);

    let mut steps = vec![Step::AddBridge {
        name: name.clone(),
        mac,
        mtu,
        stp: false,
        creation_mark: Some(mark.clone()),
    }];

    // The kernel gives a link no IPv6, and so no `accept_ra` sysctl, if its MTU is too small.
    let has_ipv6 = mtu.is_none_or(|mtu| mtu >= IPV6_MIN_MTU);
    if has_ipv6 {
        steps.extend(disable_accept_ra_step(name, accept_ra));
    }
    steps.extend([
        Step::build_set_alias_and_clear_group_step(NetnsSide::Host, name, mark),
        Step::build_link_up_step(NetnsSide::Host, name),
    ]);
    steps
}

/// Returns whether a command created this bridge, but was killed before it set the alias that
/// identifies the bridge as netpipe's.
pub fn is_half_created(bridge: &Link, store: Option<StoreId>) -> bool {
    bridge.is_own_link_still_lacking_alias(Some(&auto_bridge_owner_mark(store)))
}

/// Plans finishing a bridge that a killed command left half created. Returns no steps for any other
/// bridge.
pub fn plan_finishing_half_created_bridge(
    bridge: &Link,
    store: Option<StoreId>,
    accept_ra: Option<&str>,
) -> Result<Vec<Step>> {
    if !is_half_created(bridge, store) {
        return Ok(Vec::new());
    }

    let name: IfName = bridge.name.parse()?;
    let mut steps: Vec<_> = disable_accept_ra_step(&name, accept_ra).into_iter().collect();
    steps.push(Step::build_set_alias_and_clear_group_step(
        NetnsSide::Host,
        &name,
        auto_bridge_owner_mark(store),
    ));
    if !bridge.up {
        steps.push(Step::build_link_up_step(NetnsSide::Host, &name));
    }
    Ok(steps)
}

/// Plans disabling `accept_ra` on a host link, so that a container cannot pose as the host's
/// router. Returns `None` if `accept_ra` is already 0 or the host has no IPv6.
pub fn disable_accept_ra_step(name: &IfName, accept_ra: Option<&str>) -> Option<Step> {
    let before = accept_ra.filter(|value| *value != "0")?;
    let setting = Sysctl::new(format!("net/ipv6/conf/{name}/accept_ra"), "0");
    Some(Step::build_set_sysctl_step(NetnsSide::Host, setting, before))
}

fn vlan_filtering_and_pvid(bridge: &RequestedBridge) -> (bool, Option<VlanId>) {
    match bridge {
        // A new bridge gets the kernel's defaults (`br_vlan_init` in net/bridge/br_vlan.c).
        RequestedBridge::Missing(_) => (false, VlanId::new(1)),
        RequestedBridge::Existing(link) => (link.vlan_filtering, link.default_pvid),
    }
}

/// Plans connecting the target to the bridge, without addresses. The bridge and its port come up
/// before the target's end, so that the bridge forwards the target's announcements.
pub fn attach_steps(input: &LinkPlanInput<'_>, bridge: &RequestedBridge) -> Result<Vec<Step>> {
    let record = input.record;
    let owner = record.owner.to_string();
    let (host_ifname, _) = record.host_end()?;

    let mut steps = Vec::new();
    let (name, master) = match bridge {
        RequestedBridge::Missing(name) => {
            steps.extend(create_bridge_steps(name, record.store, &owner, None, input.accept_ra));
            (name.clone(), None)
        }
        RequestedBridge::Existing(link) => {
            steps.extend(plan_finishing_half_created_bridge(link, record.store, input.accept_ra)?);
            (link.name.parse()?, Some(link.index))
        }
    };

    let (has_vlan_filtering, default_pvid) = vlan_filtering_and_pvid(bridge);
    if record.vlan.is_some() && !has_vlan_filtering {
        steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(&name)));
    }
    if let RequestedBridge::Existing(link) = bridge
        && record.vlan.is_some()
    {
        steps.extend(plan_disabling_risky_mcast_snooping(link));
    }
    if !input.rules.is_empty() {
        steps.push(Step::AddRules(input.rules.to_vec()));
    }

    steps.push(plan_host_to_target_veth_pair(record, Some(name.clone()), master)?);
    for flag in &record.bridge_flags {
        let bridge_has_flag =
            matches!(bridge, RequestedBridge::Existing(link) if link.flags.contains(flag));
        if flag.is_port_flag() {
            steps.push(Step::build_enable_bridge_flag_step(host_ifname, *flag));
        } else if !bridge_has_flag {
            steps.push(Step::build_enable_bridge_flag_step(&name, *flag));
        }
    }

    // Set the port's VLANs while the target's end is still down, so that no frame passes in the
    // default VLAN.
    if let Some(vlan) = &record.vlan {
        steps.push(Step::Vlan(VlanStep::SetPortVlans {
            port: host_ifname.clone(),
            is_bridge_itself: false,
            desired: vlan.into(),
            before: PortVlans::from_default_pvid(default_pvid),
        }));
    }

    steps.push(Step::build_owner_alias_step(NetnsSide::Host, host_ifname, record.owner_mark()));
    steps.extend(port_security::plan_port_filter_then_link_up(record));
    Ok(steps)
}
