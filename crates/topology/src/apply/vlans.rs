//! Compares and applies the VLANs of a file's bridge ports.

use super::survey::Survey;
use super::{Action, Change, Sort};
use netpipe_base::{Kind, Result};
use netpipe_host::vlan;
use netpipe_plan::VlanStep;
use netpipe_spec::topology::VlanItem;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId};

/// The change that a port needs, if any, with all edits that it has afterwards.
pub(super) fn assess(survey: &Survey<'_>, item: &VlanItem) -> Option<(Change, Result<VlanItem>)> {
    let what = format!("in {}: {}", item.bridge, item.edits.added);
    let mut change = Change::new(Action::Add, Sort::Vlan, &item.port, what);
    let recorded = match vlan::recorded(survey.ctx, &item.bridge, &item.port) {
        Ok(recorded) => recorded,
        Err(error) => return Some((change, Err(error))),
    };
    if !recorded.is_empty() {
        change.action = Action::Change;
    }
    let record = survey.bridges.iter().find(|one| one.name == item.bridge);
    let topology = record.and_then(|one| one.vlans_of(&item.port)?.topology.as_ref());
    let mut wanted = item.clone();
    if !survey.prunes(survey.is_own(topology)) {
        // A new PVID replaces the old one, whose tenant's frames would still leave the port.
        let mut kept = recorded.clone();
        let replaced = item.edits.added.pvid.and(recorded.added.pvid);
        kept.added.remove(&replaced.into_iter().collect());
        wanted.edits = kept.and(&item.edits);
    }
    let commands = commands(survey, &wanted);
    let is_done = wanted.edits == recorded && commands.as_ref().is_ok_and(Vec::is_empty);
    (!is_done).then(|| (change, commands.map(|_| wanted)))
}

pub(super) fn commands(survey: &Survey<'_>, item: &VlanItem) -> Result<Vec<String>> {
    let VlanItem {
        bridge,
        port,
        edits,
    } = item;
    let is_in_file = survey.topology.bridges.iter().any(|one| {
        one.name == *bridge && (port == bridge || one.ports.iter().any(|it| it.name == *port))
    });
    match vlan::find_port(survey.ctx, bridge, port) {
        Err(error) if error.kind() == Kind::NotFound && is_in_file => {
            Ok(on_new_port(port, port == bridge, edits))
        }
        found => found.and_then(|_| vlan::replace(survey.ctx, bridge, port, edits, true)),
    }
}

/// The commands for a port that is still to be created.
pub(super) fn on_new_port(port: &IfName, own: bool, edits: &VlanEdits) -> Vec<String> {
    let (port, before) = (port.clone(), PortVlans::access(VlanId::DEFAULT));
    let wanted = edits.apply_to(before.clone(), before.pvid);
    let step = VlanStep::SetPortVlans {
        port,
        own,
        wanted,
        before,
    };
    step.command().lines().map(Into::into).collect()
}
