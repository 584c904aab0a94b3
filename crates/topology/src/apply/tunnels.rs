//! Compares and applies a file's tunnels.

use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, ResourceChange, ResourceKind};
use netpipe_base::Result;
use netpipe_context::{Context, messages};
use netpipe_host::tunnel as tunnels;
use netpipe_host::tunnel::amend::{self, PeerAndVlanChange};
use netpipe_host::tunnel::exact;
use netpipe_host::vlan;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::TunnelItem;
use netpipe_spec::{TunnelSpec, VlanEdits, join_with_commas};

/// A tunnel as the file defines it.
#[derive(Debug)]
pub(super) struct TunnelTask {
    spec: TunnelSpec,
    /// Whether the recorded tunnel loses the settings that `spec` lacks.
    is_exact: bool,
    /// Set if it is recorded as the file defines it, so that it is repaired before it is extended.
    repairs: Option<PendingRepairs>,
}

fn describe_tunnel(spec: &TunnelSpec) -> String {
    let first = spec.remote.or(spec.group).or(spec.local);
    format!(
        "{} to {}",
        spec.kind,
        join_with_commas(first.iter().chain(&spec.peers))
    )
}

/// The change that a tunnel needs, if any.
pub(super) fn plan_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &TunnelItem,
) -> Option<(ResourceChange, Result<TunnelTask>)> {
    let name = &item.spec.name;
    let mut change = ResourceChange::new(
        ChangeAction::Add,
        ResourceKind::Tunnel,
        name,
        describe_tunnel(&item.spec),
    );
    let wanted = TunnelTask {
        spec: item.spec.clone(),
        is_exact: false,
        repairs: None,
    };
    let Some(record) = host_records
        .tunnels
        .iter()
        .find(|record| record.name == *name)
    else {
        return Some((change, Ok(wanted)));
    };
    change.action = ChangeAction::Change;
    plan_existing_tunnel_change(host_records, item, record, wanted, change)
}

/// The change that a recorded tunnel needs.
fn plan_existing_tunnel_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &TunnelItem,
    record: &TunnelRecord,
    mut wanted: TunnelTask,
    mut change: ResourceChange,
) -> Option<(ResourceChange, Result<TunnelTask>)> {
    let own = host_records.is_owned_by_topology(record.topology.as_ref());
    let doing = format!("cannot change tunnel `{}`", item.spec.name);
    let difference = tunnels::find_request_mismatch(record, &wanted.spec);
    let contradicts = difference.is_some();
    change
        .reasons
        .extend(difference.iter().map(ToString::to_string));
    if let Some(difference) = difference.filter(|_| !own && !host_records.options.replace) {
        let error = difference
            .with_prefix(&doing)
            .with_hint("this topology does not own it, so `apply` also needs --replace");
        return Some((change, Err(error)));
    }
    if contradicts && !host_records.should_prune_settings(own) {
        wanted.spec = with_existing_peers_and_vlans(host_records.ctx, record, &item.spec);
    }

    if contradicts || host_records.should_prune_settings(own) {
        match exact::build_new_record_if_options_differ(host_records.ctx, record, &wanted.spec) {
            Ok(planned) => {
                change.reasons = planned.map(|planned| planned.reasons).unwrap_or_default();
            }
            // Its new bridge may be still to come. Any other error returns with the commands, or with the change.
            Err(_) if contradicts => {}
            Err(error) => return Some((change, Err(error.with_prefix(&doing)))),
        }
        if !change.reasons.is_empty() {
            wanted.is_exact = true;
            return Some((change, Ok(wanted)));
        }
    }

    let after = amend::with_requested_peers_and_vlans(record, &wanted.spec);
    let new = after.peers.iter().filter(|ip| !record.peers.contains(ip));
    change
        .reasons
        .extend(new.map(|ip| format!("it has no peer {ip}")));
    if after.vlans != record.vlans {
        change
            .reasons
            .push(format!("its VLANs are {}", record.vlans.added));
    }
    let mut repairs = PendingRepairs::default();
    if let Err(error) = repairs.add_if_drifted(host_records.ctx, ObjectKind::Tunnel, record) {
        return Some((change, Err(error)));
    }
    change.reasons.extend(repairs.reasons.iter().cloned());
    if record.is_unfinished() {
        // A repair might roll it back; adding it recovers the record, and then makes it.
        change
            .reasons
            .push(format!("it is {}", record.state_label()))
    } else {
        wanted.repairs = Some(repairs)
    }
    (!change.reasons.is_empty()).then_some((change, Ok(wanted)))
}

/// The request with the peers and tagged VLANs that only pruning removes, if it can have them.
fn with_existing_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> TunnelSpec {
    let extended = amend::with_requested_peers_and_vlans(record, spec);
    let mut kept = spec.clone();
    kept.peers.extend(extended.peers);
    if kept.vlans.is_empty() {
        kept.vlans = extended.vlans;
    } else {
        kept.vlans.added.tagged = extended.vlans.added.tagged;
    }

    let unrecorded = vlan::list_unrecorded_port_vlans(ctx)
        .unwrap_or_default()
        .into_iter();
    for (.., vlans) in unrecorded.filter(|(_, port, _)| *port == record.name) {
        kept.vlans.added.add(&vlans.tagged, false);
    }
    let kept = kept
        .validated()
        .ok()
        .filter(|kept| kept.bridge == record.bridge);
    kept.unwrap_or_else(|| spec.clone())
}

pub(super) fn apply_planned_tunnel_change(ctx: &Context, wanted: &TunnelTask) -> Result<()> {
    if wanted.is_exact {
        return netpipe_tenants::guarded_host_tunnel::apply_exact_options(ctx, &wanted.spec)
            .map(drop);
    }
    if let Some(repairs) = &wanted.repairs {
        repairs.repair_objects_of_kind(ctx, ObjectKind::Tunnel)?;
    }
    netpipe_tenants::guarded_host_tunnel::add_with_container_drop_rules(ctx, &wanted.spec).map(drop)
}

/// The commands for a tunnel whose bridge is still to be created.
fn dry_run_with_future_bridge(ctx: &Context, wanted: &TunnelTask) -> Result<Vec<String>> {
    let TunnelSpec { name, .. } = &wanted.spec;
    let alone = TunnelSpec {
        bridge: None,
        vlan: None,
        vlans: VlanEdits::default(),
        peers: Vec::new(),
        ..wanted.spec.clone()
    };
    let mut commands = tunnels::dry_run_add(ctx, &alone, wanted.is_exact)?;
    let bridge = wanted.spec.bridge.as_ref();
    commands.extend(bridge.map(|bridge| format!("ip link set {name} master {bridge}")));
    let vlan = wanted.spec.vlan;
    commands
        .extend(vlan.map(|vlan| format!("bridge vlan add dev {name} vid {vlan} pvid untagged")));
    Ok(commands)
}

pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    wanted: &TunnelTask,
) -> Result<Vec<String>> {
    let ctx = host_records.ctx;
    let name = &wanted.spec.name;
    let mut commands = Vec::new();
    let spec = &wanted.spec;
    let mut bridges = host_records.topology.bridges.iter();
    let coming = bridges.find(|it| {
        Some(&it.name) == spec.bridge.as_ref() && host_records.is_bridge_to_be_created(&it.name)
    });
    let known = host_records.tunnels.iter().find(|one| one.name == *name);
    if let Some(record) = known.filter(|_| wanted.is_exact) {
        if coming.is_none() {
            return messages::with_error_context(&format!("cannot change tunnel `{name}`"), || {
                let planned = exact::build_new_record_if_options_differ(ctx, record, spec)?;
                planned.map_or(Ok(Vec::new()), |planned| {
                    planned.dry_run_commands(ctx, record)
                })
            });
        }
        commands.extend(tunnels::dry_run_delete(ctx, name)?);
    }

    match (known.filter(|_| wanted.repairs.is_some()), coming) {
        (Some(record), _) => {
            let steps = PeerAndVlanChange::new(
                ctx,
                record,
                amend::with_requested_peers_and_vlans(record, spec),
            )?
            .plan_steps(ctx)?;
            commands.extend(messages::steps_to_shell_commands(&steps, ""));
        }
        (None, None) => commands.extend(tunnels::dry_run_add(ctx, spec, wanted.is_exact)?),
        (None, Some(bridge)) => {
            commands.extend(if bridge.ovs {
                vec![format!(
                    "ovs-vsctl add-port {} {name} -- set Interface {name} type={}",
                    bridge.name, spec.kind
                )]
            } else {
                dry_run_with_future_bridge(ctx, wanted)?
            });
            commands.extend(super::vlans::dry_run_for_new_port(name, false, &spec.vlans));
            commands.extend(
                spec.peers
                    .iter()
                    .map(|ip| format!("netpipe tunnel peer add {name} {ip}")),
            );
        }
    }
    Ok(commands)
}
