//! The part of `netpipe gc` that removes netpipe's firewall rules for bridges that no attachment
//! uses.

use std::collections::BTreeSet;

use super::{lock_link_if_unused, run_step_without_rollback};
use crate::object::PruneReport;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::linux_bridge;
use netpipe_plan::Step;
use netpipe_spec::IfName;
use netpipe_sys::firewall;
use netpipe_sys::netlink::NetlinkSocket;

pub fn remove_orphan_firewall_rules(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let rules = firewall::list_own_bridge_accept_rules(None)?;
    let bridges: BTreeSet<_> = rules.into_iter().map(|rule| rule.bridge).collect();

    for bridge in bridges {
        ctx.interrupt.fail_if_interrupted()?;
        match remove_accept_rules_of_unused_bridge(ctx, &mut netlink, bridge.as_str()) {
            Ok(count) => {
                for _ in 0..count {
                    report.actions.push(format!("rule for {bridge}: removed"));
                }
            }
            Err(error) => report.errors.push(error),
        }
    }
    Ok(())
}

/// Removes the firewall rules of a bridge that no attachment uses, and returns how many were
/// removed.
fn remove_accept_rules_of_unused_bridge(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &str,
) -> Result<usize> {
    let name: IfName = bridge.parse()?;
    let Some(_lock) =
        lock_link_if_unused(ctx, &name, || bridge_has_attachments(ctx, netlink, &name))?
    else {
        return Ok(0);
    };

    let rules = firewall::list_own_bridge_accept_rules(Some(bridge))?;
    let count = rules.len();
    run_step_without_rollback(ctx, netlink, Step::DelRules(rules)).map(|()| count)
}

/// Returns whether an attachment needs the bridge's firewall rules. The rules' mark names no store,
/// so the bridge's ports are checked for attachments of other stores.
fn bridge_has_attachments(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<bool> {
    Ok(ctx.registry()?.link_is_used_on_machine(name)?
        || linux_bridge::has_attachment_ports(netlink, name.as_str())?)
}
