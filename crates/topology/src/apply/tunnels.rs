//! Compares and applies a file's tunnels.

use super::repairs::Repairs;
use super::survey::Survey;
use super::{Action, Change, Sort};
use netpipe_base::Result;
use netpipe_context::{Context, messages};
use netpipe_host::tunnel as tunnels;
use netpipe_host::tunnel::amend::{self, Amendment};
use netpipe_host::tunnel::exact;
use netpipe_host::vlan;
use netpipe_reconcile::Kind;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::TunnelItem;
use netpipe_spec::{TunnelSpec, VlanEdits, listed};

/// A tunnel as the file defines it.
#[derive(Debug)]
pub(super) struct Wanted {
    spec: TunnelSpec,
    /// Whether the recorded tunnel loses the settings that `spec` lacks.
    is_exact: bool,
    /// Set if it is recorded as the file defines it, so that it is repaired before it is extended.
    repairs: Option<Repairs>,
}

fn described(spec: &TunnelSpec) -> String {
    let first = spec.remote.or(spec.group).or(spec.local);
    format!(
        "{} to {}",
        spec.kind,
        listed(first.iter().chain(&spec.peers))
    )
}

/// The change that a tunnel needs, if any.
pub(super) fn assess(survey: &Survey<'_>, item: &TunnelItem) -> Option<(Change, Result<Wanted>)> {
    let name = &item.spec.name;
    let mut change = Change::new(Action::Add, Sort::Tunnel, name, described(&item.spec));
    let wanted = Wanted {
        spec: item.spec.clone(),
        is_exact: false,
        repairs: None,
    };
    let Some(record) = survey.tunnels.iter().find(|record| record.name == *name) else {
        return Some((change, Ok(wanted)));
    };
    change.action = Action::Change;
    compare_tunnel(survey, item, record, wanted, change)
}

/// The change that a recorded tunnel needs.
fn compare_tunnel(
    survey: &Survey<'_>,
    item: &TunnelItem,
    record: &TunnelRecord,
    mut wanted: Wanted,
    mut change: Change,
) -> Option<(Change, Result<Wanted>)> {
    let own = survey.is_own(record.topology.as_ref());
    let doing = format!("cannot change tunnel `{}`", item.spec.name);
    let difference = tunnels::difference(record, &wanted.spec);
    let contradicts = difference.is_some();
    change
        .reasons
        .extend(difference.iter().map(ToString::to_string));
    if let Some(difference) = difference.filter(|_| !own && !survey.options.replace) {
        let error = difference
            .while_doing(&doing)
            .hint("this topology does not own it, so `apply` also needs --replace");
        return Some((change, Err(error)));
    }
    if contradicts && !survey.prunes(own) {
        wanted.spec = keep_peers_and_vlans(survey.ctx, record, &item.spec);
    }

    if contradicts || survey.prunes(own) {
        match exact::plan_change(survey.ctx, record, &wanted.spec) {
            Ok(planned) => {
                change.reasons = planned.map(|planned| planned.reasons).unwrap_or_default();
            }
            // Its new bridge may be still to come. Any other error returns with the commands, or with the change.
            Err(_) if contradicts => {}
            Err(error) => return Some((change, Err(error.while_doing(&doing)))),
        }
        if !change.reasons.is_empty() {
            wanted.is_exact = true;
            return Some((change, Ok(wanted)));
        }
    }

    let after = amend::extended(record, &wanted.spec);
    let new = after.peers.iter().filter(|ip| !record.peers.contains(ip));
    change
        .reasons
        .extend(new.map(|ip| format!("it has no peer {ip}")));
    if after.vlans != record.vlans {
        change
            .reasons
            .push(format!("its VLANs are {}", record.vlans.added));
    }
    let mut repairs = Repairs::default();
    if let Err(error) = repairs.compare(survey.ctx, Kind::Tunnel, record) {
        return Some((change, Err(error)));
    }
    change.reasons.extend(repairs.reasons.iter().cloned());
    match record.is_unfinished() {
        // A repair might roll it back; adding it recovers the record, and then makes it.
        true => change
            .reasons
            .push(format!("it is {}", record.state_word())),
        false => wanted.repairs = Some(repairs),
    }
    (!change.reasons.is_empty()).then_some((change, Ok(wanted)))
}

/// The request with the peers and tagged VLANs that only pruning removes, if it can have them.
fn keep_peers_and_vlans(ctx: &Context, record: &TunnelRecord, spec: &TunnelSpec) -> TunnelSpec {
    let extended = amend::extended(record, spec);
    let mut kept = spec.clone();
    kept.peers.extend(extended.peers);
    if kept.vlans.is_empty() {
        kept.vlans = extended.vlans;
    } else {
        kept.vlans.added.tagged = extended.vlans.added.tagged;
    }

    let unrecorded = vlan::unrecorded(ctx).unwrap_or_default().into_iter();
    for (.., vlans) in unrecorded.filter(|(_, port, _)| *port == record.name) {
        kept.vlans.added.add(&vlans.tagged, false);
    }
    let kept = kept
        .validated()
        .ok()
        .filter(|kept| kept.bridge == record.bridge);
    kept.unwrap_or_else(|| spec.clone())
}

pub(super) fn make(ctx: &Context, wanted: &Wanted) -> Result<()> {
    if wanted.is_exact {
        return netpipe_tenants::tunnel::set_exactly(ctx, &wanted.spec).map(drop);
    }
    if let Some(repairs) = &wanted.repairs {
        repairs.run(ctx, Kind::Tunnel)?;
    }
    netpipe_tenants::tunnel::add(ctx, &wanted.spec).map(drop)
}

/// The commands for a tunnel whose bridge is still to be created.
fn without_bridge(ctx: &Context, wanted: &Wanted) -> Result<Vec<String>> {
    let TunnelSpec { name, .. } = &wanted.spec;
    let alone = TunnelSpec {
        bridge: None,
        vlan: None,
        vlans: VlanEdits::default(),
        peers: Vec::new(),
        ..wanted.spec.clone()
    };
    let mut commands = tunnels::preview(ctx, &alone, wanted.is_exact)?;
    let bridge = wanted.spec.bridge.as_ref();
    commands.extend(bridge.map(|bridge| format!("ip link set {name} master {bridge}")));
    let vlan = wanted.spec.vlan;
    commands
        .extend(vlan.map(|vlan| format!("bridge vlan add dev {name} vid {vlan} pvid untagged")));
    Ok(commands)
}

pub(super) fn commands(survey: &Survey<'_>, wanted: &Wanted) -> Result<Vec<String>> {
    let ctx = survey.ctx;
    let name = &wanted.spec.name;
    let mut commands = Vec::new();
    let spec = &wanted.spec;
    let mut bridges = survey.topology.bridges.iter();
    let coming =
        bridges.find(|it| Some(&it.name) == spec.bridge.as_ref() && survey.is_coming(&it.name));
    let known = survey.tunnels.iter().find(|one| one.name == *name);
    if let Some(record) = known.filter(|_| wanted.is_exact) {
        if coming.is_none() {
            return messages::while_doing(&format!("cannot change tunnel `{name}`"), || {
                let planned = exact::plan_change(ctx, record, spec)?;
                planned.map_or(Ok(Vec::new()), |planned| planned.preview(ctx, record))
            });
        }
        commands.extend(tunnels::dry_run_del(ctx, name)?);
    }

    match (known.filter(|_| wanted.repairs.is_some()), coming) {
        (Some(record), _) => {
            let steps = Amendment::new(ctx, record, amend::extended(record, spec))?.steps(ctx)?;
            commands.extend(messages::commands(&steps, ""));
        }
        (None, None) => commands.extend(tunnels::preview(ctx, spec, wanted.is_exact)?),
        (None, Some(bridge)) => {
            commands.extend(match bridge.ovs {
                true => vec![format!(
                    "ovs-vsctl add-port {} {name} -- set Interface {name} type={}",
                    bridge.name, spec.kind
                )],
                false => without_bridge(ctx, wanted)?,
            });
            commands.extend(super::vlans::on_new_port(name, false, &spec.vlans));
            commands.extend(
                spec.peers
                    .iter()
                    .map(|ip| format!("netpipe tunnel peer add {name} {ip}")),
            );
        }
    }
    Ok(commands)
}
