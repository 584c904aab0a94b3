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

/// The planned change to one tunnel.
#[derive(Debug)]
pub(super) struct TunnelTask {
    spec: TunnelSpec,
    /// Whether the recorded tunnel loses the settings that `spec` omits.
    is_exact: bool,
    /// The repairs to run before the tunnel is extended. Set only if the record agrees with the
    /// file.
    repairs: Option<PendingRepairs>,
}

fn describe_tunnel(spec: &TunnelSpec) -> String {
    let first_address = spec.remote.or(spec.group).or(spec.local);
    format!(
        "{} to {}",
        spec.kind,
        join_with_commas(first_address.iter().chain(&spec.peers))
    )
}

/// Plans the change that a tunnel needs. Returns `None` if the tunnel is unchanged.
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
    let task = TunnelTask {
        spec: item.spec.clone(),
        is_exact: false,
        repairs: None,
    };

    let Some(record) = host_records
        .tunnels
        .iter()
        .find(|record| record.name == *name)
    else {
        return Some((change, Ok(task)));
    };
    change.action = ChangeAction::Change;
    plan_existing_tunnel_change(host_records, item, record, task, change)
}

/// Plans the change for a tunnel that has a record. Returns `None` if the tunnel is unchanged.
fn plan_existing_tunnel_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &TunnelItem,
    record: &TunnelRecord,
    mut task: TunnelTask,
    mut change: ResourceChange,
) -> Option<(ResourceChange, Result<TunnelTask>)> {
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    let prunes_settings = host_records.should_prune_settings(is_owned);
    let error_prefix = format!("cannot change tunnel `{}`", item.spec.name);
    let difference = tunnels::find_request_mismatch(record, &task.spec);
    let contradicts = difference.is_some();

    // If the file conflicts with the tunnel's record, fail unless this topology owns the tunnel or
    // `--replace` is given.
    if let Some(difference) = difference {
        change.reasons.push(difference.to_string());
        if !is_owned && !host_records.options.replace {
            let error = difference
                .with_prefix(&error_prefix)
                .with_hint("this topology does not own it, so `apply` also needs --replace");
            return Some((change, Err(error)));
        }
        if !prunes_settings {
            task.spec = with_existing_peers_and_vlans(host_records.ctx, record, &item.spec);
        }
    }

    // Give the tunnel exactly the task's settings, if they differ from the record.
    if contradicts || prunes_settings {
        match exact::build_new_record_if_options_differ(host_records.ctx, record, &task.spec) {
            Ok(planned) => {
                change.reasons = planned.map(|planned| planned.reasons).unwrap_or_default();
            }
            // Ignore the error for now: the tunnel's new bridge may not exist yet. Any other error
            // recurs when the commands are planned or the change is applied.
            Err(_) if contradicts => {}
            Err(error) => return Some((change, Err(error.with_prefix(&error_prefix)))),
        }
        if !change.reasons.is_empty() {
            task.is_exact = true;
            return Some((change, Ok(task)));
        }
    }

    // No setting has to be changed or removed, so plan only to add missing peers and VLANs, and to
    // repair the tunnel.
    change
        .reasons
        .extend(describe_missing_peers_and_vlans(record, &task.spec));

    let mut repairs = PendingRepairs::default();
    if let Err(error) = repairs.add_if_drifted(host_records.ctx, ObjectKind::Tunnel, record) {
        return Some((change, Err(error)));
    }
    change.reasons.extend(repairs.reasons.iter().cloned());
    if record.is_unfinished() {
        // Do not repair a tunnel whose last operation was interrupted, because a repair might roll
        // that operation back. Adding the tunnel again recovers the record, and then creates the
        // tunnel.
        change
            .reasons
            .push(format!("it is {}", record.state_label()));
    } else {
        task.repairs = Some(repairs);
    }

    (!change.reasons.is_empty()).then_some((change, Ok(task)))
}

/// Describes the peers and VLANs that `spec` adds to the recorded tunnel.
fn describe_missing_peers_and_vlans(record: &TunnelRecord, spec: &TunnelSpec) -> Vec<String> {
    let after = amend::with_requested_peers_and_vlans(record, spec);
    let new_peers = after.peers.iter().filter(|ip| !record.peers.contains(ip));
    let mut reasons = Vec::from_iter(new_peers.map(|ip| format!("it has no peer {ip}")));
    if after.vlans != record.vlans {
        reasons.push(format!("its VLANs are {}", record.vlans.added));
    }
    reasons
}

/// Adds the tunnel's existing peers and tagged VLANs to the request, because only pruning removes
/// them. Returns the unchanged request if the result would be invalid or the bridge changes.
fn with_existing_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> TunnelSpec {
    let extended = amend::with_requested_peers_and_vlans(record, spec);
    let mut merged = spec.clone();
    merged.peers.extend(extended.peers);
    if merged.vlans.is_empty() {
        merged.vlans = extended.vlans;
    } else {
        merged.vlans.added.tagged = extended.vlans.added.tagged;
    }

    let unrecorded = vlan::list_unrecorded_port_vlans(ctx)
        .unwrap_or_default()
        .into_iter();
    for (.., vlans) in unrecorded.filter(|(_, port, _)| *port == record.name) {
        merged.vlans.added.add(&vlans.tagged, false);
    }

    match merged.validated() {
        Ok(merged) if merged.bridge == record.bridge => merged,
        _ => spec.clone(),
    }
}

pub(super) fn apply_planned_tunnel_change(ctx: &Context, task: &TunnelTask) -> Result<()> {
    if task.is_exact {
        return netpipe_tenants::guarded_host_tunnel::apply_exact_options(ctx, &task.spec)
            .map(drop);
    }
    if let Some(repairs) = &task.repairs {
        repairs.repair_objects_of_kind(ctx, ObjectKind::Tunnel)?;
    }
    netpipe_tenants::guarded_host_tunnel::add_with_container_drop_rules(ctx, &task.spec).map(drop)
}

/// Returns the dry-run commands for a tunnel whose bridge has yet to be created.
fn dry_run_with_future_bridge(ctx: &Context, task: &TunnelTask) -> Result<Vec<String>> {
    let TunnelSpec { name, .. } = &task.spec;
    let without_bridge = TunnelSpec {
        bridge: None,
        vlan: None,
        vlans: VlanEdits::default(),
        peers: Vec::new(),
        ..task.spec.clone()
    };
    let mut commands = tunnels::dry_run_add(
        ctx,
        &without_bridge,
        tunnels::ExistingTunnelPolicy::ignore_if(task.is_exact),
    )?;

    if let Some(bridge) = &task.spec.bridge {
        commands.push(format!("ip link set {name} master {bridge}"));
    }
    if let Some(vlan) = task.spec.vlan {
        commands.push(format!(
            "bridge vlan add dev {name} vid {vlan} pvid untagged"
        ));
    }
    Ok(commands)
}

pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    task: &TunnelTask,
) -> Result<Vec<String>> {
    let ctx = host_records.ctx;
    let name = &task.spec.name;
    let mut commands = Vec::new();
    let spec = &task.spec;

    let mut bridges = host_records.topology.bridges.iter();
    let new_bridge = bridges.find(|bridge| {
        Some(&bridge.name) == spec.bridge.as_ref()
            && host_records.is_bridge_to_be_created(&bridge.name)
    });
    let existing = host_records
        .tunnels
        .iter()
        .find(|record| record.name == *name);

    // An exact change happens in place, unless the tunnel moves to a bridge that does not exist yet.
    if task.is_exact
        && let Some(record) = existing
    {
        if new_bridge.is_none() {
            return messages::with_error_context(&format!("cannot change tunnel `{name}`"), || {
                let planned = exact::build_new_record_if_options_differ(ctx, record, spec)?;
                planned.map_or(Ok(Vec::new()), |planned| {
                    planned.dry_run_commands(ctx, record)
                })
            });
        }
        commands.extend(tunnels::dry_run_delete(ctx, name)?);
    }

    // Show the additions to an existing tunnel, or else the tunnel's creation.
    match (existing, new_bridge) {
        (Some(record), _) if task.repairs.is_some() => {
            let steps = PeerAndVlanChange::new(
                ctx,
                record,
                amend::with_requested_peers_and_vlans(record, spec),
            )?
            .plan_steps(ctx)?;
            commands.extend(messages::steps_to_shell_commands(&steps, ""));
        }
        (_, None) => commands.extend(tunnels::dry_run_add(
            ctx,
            spec,
            tunnels::ExistingTunnelPolicy::ignore_if(task.is_exact),
        )?),
        (_, Some(bridge)) => {
            commands.extend(if bridge.ovs {
                vec![format!(
                    "ovs-vsctl add-port {} {name} -- set Interface {name} type={}",
                    bridge.name, spec.kind
                )]
            } else {
                dry_run_with_future_bridge(ctx, task)?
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
