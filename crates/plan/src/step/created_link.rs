//! Finds the steps that create a host link which starts without an IPv6 link-local address.

use super::nic_subinterface_step::NicSubinterfaceStep;
use crate::link_local::{find_host_link_affected_by_step, find_link_gaining_address};
use crate::router::names;
use crate::{NetnsSide, OvsStep, RouterStep, Step};
use netpipe_base::command;
use netpipe_spec::{IPV6_MIN_MTU, IfName};

/// Open vSwitch keeps a bridge's owner mark in its database. The bridge's link shows its owner by
/// this interface group, "npov" in ASCII.
pub const OVS_BRIDGE_GROUP: u32 = 0x6e70_6f76;

/// Returns the link that `step` creates, unless its MTU is too small for IPv6.
pub fn find_ipv6_capable_link_created_by_step(step: &Step) -> Option<&IfName> {
    let (name, mtu) = match step {
        Step::AddBridge { name, mtu, .. } => (name, *mtu),
        Step::AddVeth(pair) => (&pair.host_ifname, Some(pair.host_mtu)),
        Step::Ovs(OvsStep::AddBridge { bridge, .. }) => (&bridge.name, bridge.mtu),
        Step::Nic(NicSubinterfaceStep::AddVlan(vlan)) => (&vlan.name, None),
        Step::Router(_, step) => match &**step {
            RouterStep::AddPort { side: NetnsSide::Host, name, mtu, .. }
                if names::is_vlan_link_ifname(name.as_str()) =>
            {
                (name, Some(*mtu))
            }
            _ => return None,
        },
        _ => return None,
    };
    mtu.is_none_or(|mtu| mtu >= IPV6_MIN_MTU).then_some(name)
}

/// Returns the commands for what the executor does to the link that `step` creates.
pub(super) fn format_new_link_setup_commands(step: &Step) -> Vec<String> {
    let mut commands = Vec::new();
    if let Step::Ovs(OvsStep::AddBridge { bridge, .. }) = step {
        commands.push(command!("ip link set", bridge.name, "group", OVS_BRIDGE_GROUP).to_string());
    }
    if let Some(name) = find_ipv6_capable_link_created_by_step(step) {
        commands.push(command!("ip link set", name, "addrgenmode none").to_string());
    }
    commands
}

/// Returns the commands with which the executor closes a link after `step`, because `plan` creates
/// that link and gives it no address.
pub(super) fn format_sysctls_for_addressless_link(step: &Step, plan: &[Step]) -> Vec<String> {
    let name = match step {
        Step::Ovs(OvsStep::AddBridge { bridge, .. }) => &bridge.name,
        Step::SetAlias { name, .. } | Step::Nic(NicSubinterfaceStep::Mark { name, .. })
            if find_host_link_affected_by_step(step).is_some() =>
        {
            name
        }
        _ => return Vec::new(),
    };
    let is_in_plan =
        |find: fn(&Step) -> Option<&IfName>| plan.iter().any(|other| find(other) == Some(name));
    if !is_in_plan(find_ipv6_capable_link_created_by_step) || is_in_plan(find_link_gaining_address)
    {
        return Vec::new();
    }
    vec![
        command!("sysctl -w").quoted(&format!("net/ipv4/conf/{name}/rp_filter=2")).into(),
        command!("sysctl -w").quoted(&format!("net/ipv6/conf/{name}/disable_ipv6=1")).into(),
    ]
}
