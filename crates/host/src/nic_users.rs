//! Finds what relies on a NIC without being linked to it in the kernel: routing rules, which name it, and the userspace
//! datapath of Open vSwitch, which reads it through a packet socket.

use netpipe_base::{Error, Result, ResultExt as _, command, escape_and_truncate};
use netpipe_context::{Context, links};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_spec::IfName;
use netpipe_sys::ovsdb;
use netpipe_sys::raw_ip_config;
use netpipe_sys::route::policy_routing;
use netpipe_sys::route::routing_rule::RoutingRule;

/// The tap that Open vSwitch creates with its first bridge in userspace (`dpif-netdev`).
const USERSPACE_DATAPATH_LINK: &str = "ovs-netdev";

/// Fails if a userspace bridge of Open vSwitch has the NIC, as a port or in a bond. Such a port has no master.
pub fn reject_userspace_ovs_port(ctx: &Context, nic: &IfName) -> Result<()> {
    if !ctx.has_ovs()
        || links::find(&mut ctx.open_host_netlink()?, &USERSPACE_DATAPATH_LINK.parse()?)?.is_none()
    {
        return Ok(());
    }

    let bridges =
        ctx.connect_ovsdb().and_then(|mut client| ovsdb::list_bridges(&mut client)).map_err(
            |error| error.with_prefix(&format!("cannot tell whether Open vSwitch uses `{nic}`")),
        )?;
    for bridge in &bridges {
        let has_nic = |port: &&ovsdb::OvsPortRow| {
            port.interfaces.iter().any(|interface| interface.name == nic.as_str())
        };
        let Some(port) = bridge.ports_except_local().find(has_nic) else {
            continue;
        };
        let removal = if is_nic_in_recorded_bridge_ports(ctx, &bridge.name, nic)? {
            command!("netpipe bridge port del", bridge.name, nic)
        } else {
            command!("ovs-vsctl del-port", port.name)
        };
        let bridge_name = escape_and_truncate(&bridge.name);
        return Err(Error::conflict(format!(
            "`{nic}` is a port of the Open vSwitch bridge `{bridge_name}`"
        ))
        .with_hint(format!("if the bridge can do without it, remove it first: {removal}")));
    }
    Ok(())
}

fn is_nic_in_recorded_bridge_ports(ctx: &Context, bridge: &str, nic: &IfName) -> Result<bool> {
    let Ok(bridge) = bridge.parse() else {
        return Ok(false);
    };
    let record: Option<BridgeRecord> =
        ctx.registry()?.get_record(&keys::bridge_key(&ctx.host, &bridge))?;
    let config = record.and_then(|record| record.config);
    Ok(config.is_some_and(|config| config.ports.contains(nic)))
}

/// Judges the rules that stop matching when `bridge` takes the addresses of `nic`. A rule for arriving packets is a
/// conflict, because those would silently go elsewhere or pass. The others get a warning.
pub(crate) fn reject_or_warn_of_ip_rules_naming_nic(
    ctx: &Context,
    nic: &IfName,
    bridge: &IfName,
) -> Result<()> {
    let rules = list_policy_routing_rules(ctx)?;
    for rule in rules.iter().filter(|rule| names_link(rule, nic)) {
        if rules.iter().any(|other| is_same_ip_rule_with_bridge_for_nic(rule, other, nic, bridge)) {
            continue;
        }

        let rule_text = describe_policy_routing_rule(rule, nic);
        let listing = if rule.ipv6 { "ip -6 rule" } else { "ip rule" };
        if rule.input.as_deref() == Some(nic.as_str())
            && !rule.is_inverted
            && ip_rule_can_affect_routing(ctx, rule)?
        {
            return Err(Error::conflict(format!(
                "{rule_text} would miss the packets, which then arrive on `{bridge}`"
            ))
            .with_hint(format!("first add the same rule for `{bridge}`; see `{listing}`")));
        }
        ctx.warn_once(format!(
            "{rule_text} does not follow its addresses to `{bridge}`; see `{listing}`"
        ));
    }
    Ok(())
}

/// Warns of the rules that name a NIC which leaves the host. The kernel keeps them for its return.
pub fn warn_of_ip_rules_naming_departing_nic(ctx: &Context, nic: &IfName) -> Result<()> {
    for rule in list_policy_routing_rules(ctx)?.iter().filter(|rule| names_link(rule, nic)) {
        ctx.warn_once(format!(
            "{} stays on the host, without its interface",
            describe_policy_routing_rule(rule, nic)
        ));
    }
    Ok(())
}

fn list_policy_routing_rules(ctx: &Context) -> Result<Vec<RoutingRule>> {
    policy_routing::list_rules_except_tenant_exits(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the routing rules".into())
}

fn names_link(rule: &RoutingRule, link: &IfName) -> bool {
    [&rule.input, &rule.output].into_iter().flatten().any(|name| name == link.as_str())
}

fn describe_policy_routing_rule(rule: &RoutingRule, nic: &IfName) -> String {
    format!("the routing rule {} for `{nic}`", rule.priority.unwrap_or(0))
}

/// Returns whether `other` is `rule` with `bridge` in place of `nic`, at any priority.
fn is_same_ip_rule_with_bridge_for_nic(
    rule: &RoutingRule,
    other: &RoutingRule,
    nic: &IfName,
    bridge: &IfName,
) -> bool {
    let mut twin = rule.clone();
    twin.priority = other.priority;
    for name in [&mut twin.input, &mut twin.output].into_iter().flatten() {
        if name == nic.as_str() {
            *name = bridge.to_string();
        }
    }
    twin == *other
}

/// A rule that selects an empty table lets the packet go on to the next rule.
fn ip_rule_can_affect_routing(ctx: &Context, rule: &RoutingRule) -> Result<bool> {
    let Some(table) = rule.table else {
        return Ok(true);
    };
    let routes = raw_ip_config::list_routes_of_all_links(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    Ok(routes
        .iter()
        .any(|(_, route)| route.table == table && route.destination.is_ipv6() == rule.ipv6))
}
