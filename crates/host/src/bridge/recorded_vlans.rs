//! The VLANs in a Linux bridge's record. Those of a port that is away wait for its return. Callers that
//! change anything hold the bridge's lock.

use super::{bridge_record, linux_bridge, loop_detection, vlan_filtering};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, RecordedPortVlans};
use netpipe_spec::{IfName, VlanEdits};

/// The bridge's record, and the same with other edits for one port.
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
    match after.port_vlans.iter_mut().find(|one| one.port == *port) {
        Some(known) => known.edits = edits,
        None => after.port_vlans.push(RecordedPortVlans {
            port: port.clone(),
            edits,
            topology: ctx.origin.topology_name().cloned(),
        }),
    }
    after.port_vlans.retain(|one| !one.edits.is_empty());
    Ok((before, after))
}

/// The steps that give the ports their recorded VLANs. A command names its port, with the edits that
/// no longer hold.
pub(crate) fn plan_port_vlans(
    ctx: &Context,
    record: &BridgeRecord,
    outdated: Option<(&IfName, &VlanEdits)>,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if record.port_vlans.is_empty() && outdated.is_none() {
        return Ok(steps);
    }
    let Some(mut bridge) = linux_bridge::find(ctx, &record.name)? else {
        return Ok(steps);
    };
    let netlink = &mut ctx.open_host_netlink()?;
    let default = bridge.link.default_pvid;
    let members = vlan_filtering::list_vlan_memberships(netlink)?;
    let mut needs_filtering = false;
    for link in std::mem::take(&mut bridge.ports)
        .into_iter()
        .chain([bridge.link.clone()])
    {
        let (Ok(port), own) = (link.name.parse::<IfName>(), link.index == bridge.link.index) else {
            continue;
        };
        let member = members.iter().find(|one| one.index == link.index);
        let before = member.map(|one| one.vlans.clone()).unwrap_or_default();
        let mut wanted = before.clone();
        if let Some((_, edits)) = outdated.filter(|(name, _)| **name == port) {
            wanted = edits.reverted_from(wanted, default);
        }
        match record.vlans_of_port(&port) {
            // A tunnel may have taken the name of a port that is gone.
            Some(recorded)
                if ctx
                    .registry()?
                    .tunnel(&port)?
                    .is_none_or(|it| it.bridge.is_none()) =>
            {
                wanted = recorded.edits.applied_to(wanted, default);
                needs_filtering |= !recorded.edits.added.is_empty();
            }
            // Filtering must not cut these off.
            _ => bridge.ports.extend((!own).then_some(link)),
        }
        if wanted != before {
            steps.push(Step::Vlan(VlanStep::SetPortVlans {
                port,
                own,
                wanted,
                before,
            }));
        }
    }
    if needs_filtering && bridge.is_owned_by_netpipe() {
        match vlan_filtering::plan_enable(
            netlink,
            &record.name,
            Some(&bridge.link),
            &bridge.ports,
            None,
        ) {
            Ok(more) => steps.extend(more),
            // Only warn: `vlan add` is how users fix the ports that would be cut off, one by one.
            Err(error) => ctx.warn_once(format!("VLAN filtering stays off: {error}")),
        }
    }
    Ok(steps)
}

/// Gives the ports that have just joined their VLANs. With `probes`, fails if the bridge has a loop then.
pub(crate) fn apply_port_vlans_and_probe_for_loop(
    ctx: &Context,
    executor: &mut Executor<'_>,
    bridge: &IfName,
    probes: bool,
) -> Result<()> {
    if let Some(record) = bridge_record::find(ctx, bridge)? {
        executor.run_steps(&plan_port_vlans(ctx, &record, None)?)?;
    }
    if probes {
        loop_detection::send_probe_and_reject_loop(ctx, bridge)
    } else {
        Ok(())
    }
}

/// Drops the record of a port that has left the bridge.
pub(crate) fn delete_recorded_vlans_of_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<()> {
    let (before, after) =
        bridge_record_with_port_vlan_edits(ctx, bridge, port, VlanEdits::default())?;
    bridge_record::write_record_then_apply(ctx, before.as_ref(), &after, || Ok(()))
}
