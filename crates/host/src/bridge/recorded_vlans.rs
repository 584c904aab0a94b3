//! Stores and restores the port VLANs in a Linux bridge's record. The VLANs of an absent port stay
//! recorded until the port returns. Callers that change anything hold the bridge's lock.
//!
//! A port's VLAN edits are what `vlan add` and `vlan del` have changed, compared with the bridge's
//! default VLAN.

use super::loop_detection::{self, LoopCheck};
use super::{bridge_record, linux_bridge, vlan_filtering};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, RecordedPortVlans};
use netpipe_spec::{IfName, VlanEdits};

/// Returns the bridge's current record, and a copy in which `port` has the given VLAN edits.
pub(crate) fn bridge_record_with_port_vlan_edits(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    edits: VlanEdits,
) -> Result<(Option<BridgeRecord>, BridgeRecord)> {
    let before = bridge_record::find(ctx, bridge)?;
    let mut after = before
        .clone()
        .unwrap_or_else(|| BridgeRecord::new(&ctx.host, bridge));

    match after
        .port_vlans
        .iter_mut()
        .find(|entry| entry.port == *port)
    {
        Some(entry) => entry.edits = edits,
        None => after.port_vlans.push(RecordedPortVlans {
            port: port.clone(),
            edits,
            topology: ctx.origin.topology_name().cloned(),
        }),
    }
    after.port_vlans.retain(|entry| !entry.edits.is_empty());
    Ok((before, after))
}

/// Plans giving the bridge and its ports their recorded VLANs. On a netpipe bridge, also turns VLAN
/// filtering on if those VLANs need it. `outdated` names a port and the earlier VLAN changes to
/// revert on it.
pub(crate) fn plan_port_vlans(
    ctx: &Context,
    record: &BridgeRecord,
    outdated: Option<(&IfName, &VlanEdits)>,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if record.port_vlans.is_empty() && outdated.is_none() {
        return Ok(steps);
    }
    let Some(bridge) = linux_bridge::find(ctx, &record.name)? else {
        return Ok(steps);
    };

    let netlink = &mut ctx.open_host_netlink()?;
    let default_pvid = bridge.link.default_pvid;
    let memberships = vlan_filtering::list_vlan_memberships(netlink)?;
    let mut needs_filtering = false;
    let mut ports_without_record = Vec::new();
    for link in bridge.ports.iter().chain([&bridge.link]) {
        let Ok(port) = link.name.parse::<IfName>() else {
            continue;
        };
        let is_bridge_itself = link.index == bridge.link.index;

        let membership = memberships.iter().find(|entry| entry.index == link.index);
        let before = membership
            .map(|entry| entry.vlans.clone())
            .unwrap_or_default();
        let mut desired = before.clone();
        if let Some((_, edits)) = outdated.filter(|(name, _)| **name == port) {
            desired = edits.reverted_from(desired, default_pvid);
        }
        if let Some(edits) = find_applicable_edits(ctx, record, &port)? {
            desired = edits.applied_to(desired, default_pvid);
            if !edits.added.is_empty() {
                needs_filtering = true;
            }
        } else if !is_bridge_itself {
            // Collect the ports without recorded VLANs, to check later that enabling VLAN filtering
            // would not cut them off.
            ports_without_record.push(link.clone());
        }

        if desired != before {
            steps.push(Step::Vlan(VlanStep::SetPortVlans {
                port,
                is_bridge_itself,
                desired,
                before,
            }));
        }
    }

    if needs_filtering && bridge.is_owned_by_netpipe() {
        match vlan_filtering::plan_enable(
            netlink,
            &record.name,
            Some(&bridge.link),
            &ports_without_record,
            None,
        ) {
            Ok(enable_steps) => steps.extend(enable_steps),
            // If enabling VLAN filtering would cut off ports, only warn. Failing would keep users
            // from fixing those ports one by one with `vlan add`.
            Err(error) => ctx.warn_once(format!("VLAN filtering stays off: {error}")),
        }
    }
    Ok(steps)
}

/// Returns the VLAN edits recorded for `port`. Ignores them if a bridged tunnel has taken over the
/// name of a removed port.
fn find_applicable_edits<'r>(
    ctx: &Context,
    record: &'r BridgeRecord,
    port: &IfName,
) -> Result<Option<&'r VlanEdits>> {
    let Some(recorded) = record.vlans_of_port(port) else {
        return Ok(None);
    };
    let tunnel = ctx.registry()?.tunnel(port)?;
    if tunnel.is_some_and(|tunnel| tunnel.bridge.is_some()) {
        return Ok(None);
    }
    Ok(Some(&recorded.edits))
}

/// Gives the bridge's ports their recorded VLANs, which a newly added port lacks. With
/// `LoopCheck::Probe`, then fails if the bridge has a forwarding loop.
pub(crate) fn apply_port_vlans_and_probe_for_loop(
    ctx: &Context,
    executor: &mut Executor<'_>,
    bridge: &IfName,
    loop_check: LoopCheck,
) -> Result<()> {
    if let Some(record) = bridge_record::find(ctx, bridge)? {
        executor.run_steps(&plan_port_vlans(ctx, &record, None)?)?;
    }
    match loop_check {
        LoopCheck::Probe => loop_detection::send_probe_and_reject_loop(ctx, bridge),
        LoopCheck::Skip => Ok(()),
    }
}

/// Deletes a port's VLANs from the bridge's record.
pub(crate) fn delete_recorded_vlans_of_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<()> {
    let (before, after) =
        bridge_record_with_port_vlan_edits(ctx, bridge, port, VlanEdits::default())?;
    bridge_record::write_record_then_apply(ctx, before.as_ref(), &after, || Ok(()))
}
