//! Brings a host's tunnels in line with those in a topology file, for `netpipe apply`.
//!
//! What happens to a tunnel depends on how it differs from the file:
//!
//! - It has no record: it is added (`Add`).
//! - The file just lists another peer or VLAN, or the kernel no longer matches the record: the
//!   tunnel is repaired, and gets what it lacks (`Extend`).
//! - A setting contradicts the file: the tunnel is changed (`Exact`), provided that this topology
//!   owns it or the user has passed `--replace`.
//!
//! What a tunnel has beyond the file, such as a peer from `netpipe tunnel peer add`, stays unless
//! the apply *prunes settings*. That is an `Exact` change too.

use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, ResourceChange, ResourceKind};
use netpipe_base::{NsenterPrefix, Result, command};
use netpipe_context::{Context, messages};
use netpipe_host::tunnel as tunnels;
use netpipe_host::tunnel::amend::{self, TunnelAmendment};
use netpipe_host::tunnel::exact;
use netpipe_host::vlan;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::{BridgeItem, TunnelItem};
use netpipe_spec::{TunnelSpec, VlanEdits, join_with_commas};

#[derive(Debug)]
pub(super) struct TunnelTask {
    spec: TunnelSpec,
    mode: TunnelChangeMode,
}

#[derive(Debug)]
enum TunnelChangeMode {
    /// Adds a tunnel that has no record, or whose last operation was interrupted.
    Add,
    /// Gives the recorded tunnel exactly the task's settings, and removes any others.
    Exact,
    /// Runs these repairs, and then adds the missing peers and VLANs. The record agrees with the file.
    Extend(PendingRepairs),
}

impl TunnelTask {
    pub fn as_new_tunnel(&self) -> Option<&TunnelSpec> {
        matches!(self.mode, TunnelChangeMode::Add).then_some(&self.spec)
    }

    fn is_exact(&self) -> bool {
        matches!(self.mode, TunnelChangeMode::Exact)
    }

    /// Returns how a dry run of `tunnel add` treats the existing tunnel. An exact change ignores
    /// it, because the change takes its place.
    fn existing_tunnel_policy(&self) -> tunnels::ExistingTunnelPolicy {
        tunnels::ExistingTunnelPolicy::ignore_existing_tunnel_if_replaced(self.is_exact())
    }
}

fn describe_tunnel(spec: &TunnelSpec) -> String {
    let first_address = spec.remote_ip_or_absent_host_fallback().or(spec.group).or(spec.local);
    format!("{} to {}", spec.kind, join_with_commas(first_address.iter().chain(&spec.peers)))
}

/// Plans the change that a tunnel needs. Returns `None` if the tunnel is unchanged.
///
/// Otherwise returns the change as it is shown to the user, with the task that makes it, or the
/// reason why it cannot be made.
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
    let Some(record) = find_tunnel_record(host_records, &item.spec) else {
        let task = TunnelTask { spec: item.spec.clone(), mode: TunnelChangeMode::Add };
        return Some((change, Ok(task)));
    };

    change.action = ChangeAction::Change;
    let task = plan_existing_tunnel_change(host_records, item, record, &mut change.reasons);
    if task.is_ok() && change.reasons.is_empty() {
        return None;
    }
    Some((change, task))
}

fn find_tunnel_record<'r>(
    host_records: &'r HostRecordsSnapshot<'_>,
    spec: &TunnelSpec,
) -> Option<&'r TunnelRecord> {
    host_records.tunnels.iter().find(|record| record.name == spec.name)
}

/// Plans the change for a tunnel that has a record. Adds the differences that it finds to `reasons`,
/// even if it then fails.
fn plan_existing_tunnel_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &TunnelItem,
    record: &TunnelRecord,
    reasons: &mut Vec<String>,
) -> Result<TunnelTask> {
    let ctx = host_records.ctx;
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    let prunes_settings = host_records.should_prune_settings(is_owned);
    let error_prefix = format!("cannot change tunnel `{}`", item.spec.name);

    let may_change = is_owned || host_records.options.replace;
    let mut spec = item.spec.clone();
    if may_change && !prunes_settings && !record.is_unfinished() {
        spec = tunnels::keep_unnamed_options(ctx, record, &spec)
            .map_err(|error| error.with_prefix(&error_prefix))?;
    }
    if let Some(conflict) = tunnels::find_request_mismatch(record, &spec) {
        if !may_change {
            reasons.push(conflict.to_string());
            return Err(conflict
                .with_prefix(&error_prefix)
                .with_hint("this topology does not own it, so `apply` also needs --replace"));
        }
        // An exact change removes what `spec` lacks. So unless settings are pruned, add the
        // tunnel's present peers and VLANs to `spec`.
        if !prunes_settings {
            spec = with_existing_peers_and_vlans(ctx, record, &spec);
        }
        // Ignore an error for now: the tunnel's new bridge may not exist yet. Any other error recurs
        // when the commands are planned or the change is applied.
        reasons.extend(
            describe_exact_change(ctx, record, &spec)
                .unwrap_or_else(|_| vec![conflict.to_string()]),
        );
    } else if prunes_settings {
        // Nothing contradicts the file, but the tunnel may have extra settings, which pruning
        // removes.
        reasons.extend(
            describe_exact_change(ctx, record, &spec)
                .map_err(|error| error.with_prefix(&error_prefix))?,
        );
    }

    // If no setting has to be changed or removed, the tunnel may still lack a peer or a VLAN, or
    // need a repair.
    let mode = if reasons.is_empty() {
        plan_adding_missing_peers_and_vlans(ctx, record, &spec, reasons)?
    } else {
        TunnelChangeMode::Exact
    };
    Ok(TunnelTask { spec, mode })
}

/// Describes the settings that must be changed or removed for the tunnel to match `spec` exactly.
fn describe_exact_change(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> Result<Vec<String>> {
    let planned = exact::build_new_record_if_options_differ(ctx, record, spec)?;
    Ok(planned.map_or_default(|planned| planned.reasons))
}

/// Plans only to add missing peers and VLANs, and to repair the tunnel. Adds what it finds to
/// `reasons`.
fn plan_adding_missing_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
    reasons: &mut Vec<String>,
) -> Result<TunnelChangeMode> {
    reasons.extend(describe_missing_peers_and_vlans(record, spec));
    let mut repairs = PendingRepairs::default();
    repairs.queue_repair_if_drifted(ctx, ObjectKind::Tunnel, record)?;
    reasons.extend(repairs.reasons.iter().cloned());

    // Do not repair a tunnel whose last operation was interrupted, because a repair might roll that
    // operation back. Adding the tunnel again recovers the record, and then creates the tunnel.
    if record.is_unfinished() {
        reasons.push(format!("it is {}", record.state_label()));
        return Ok(TunnelChangeMode::Add);
    }
    Ok(TunnelChangeMode::Extend(repairs))
}

fn describe_missing_peers_and_vlans(record: &TunnelRecord, spec: &TunnelSpec) -> Vec<String> {
    let after = amend::with_requested_peers_and_vlans(record, spec);
    let new_peers = after.remotes().filter(|ip| !record.has_remote(*ip));
    let mut reasons = Vec::from_iter(new_peers.map(|ip| format!("it has no peer {ip}")));
    if after.vlans != record.vlans {
        reasons.push(format!("its VLANs are {}", record.vlans.added));
    }
    reasons
}

/// Returns `spec` with the tunnel's existing peers and tagged VLANs added, because only pruning
/// removes them.
///
/// Returns `spec` as it is if the result would be invalid, or if the tunnel moves to another
/// bridge.
fn with_existing_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> TunnelSpec {
    let extended = amend::with_requested_peers_and_vlans(record, spec);
    let mut merged = spec.clone();
    merged.peers.extend(extended.peers);
    merged.hosts.extend(record.peer_hosts_marked_absent().cloned());
    // If the file says nothing about VLANs, keep all of the tunnel's. Otherwise the file's settings
    // apply, but with the tagged VLANs of both.
    if merged.vlans.is_empty() {
        merged.vlans = extended.vlans;
    } else {
        merged.vlans.added.tagged = extended.vlans.added.tagged;
    }

    // Also keep the tagged VLANs that the tunnel's port has in the kernel without a record.
    for (_bridge, port, vlans) in vlan::list_unrecorded_port_vlans(ctx).unwrap_or_default() {
        if port == record.name {
            merged.vlans.added.add_tagged(&vlans.tagged);
        }
    }

    match merged.validated() {
        Ok(merged) if merged.bridge == record.bridge => merged,
        _ => spec.clone(),
    }
}

pub(super) fn apply_planned_tunnel_change(ctx: &Context, task: &TunnelTask) -> Result<()> {
    if task.is_exact() {
        return netpipe_tenants::guarded_host_tunnel::create_or_reconfigure_guarded_tunnel(
            ctx, &task.spec,
        )
        .map(drop);
    }
    let mut spec = task.spec.clone();
    if let TunnelChangeMode::Extend(repairs) = &task.mode
        && !repairs.is_empty()
    {
        repairs.repair_objects_of_kind(ctx, ObjectKind::Tunnel)?;
        // The repair may have followed a host away from an address in `spec`.
        spec = tunnels::hosts::update_request_to_current_host_ips(ctx, &spec)?;
    }
    // Adding a tunnel that exists already gives it the missing peers and VLANs.
    netpipe_tenants::guarded_host_tunnel::add_tunnel_with_container_drop_rules(ctx, &spec).map(drop)
}

/// Returns the commands that a dry run prints for `task`. The tunnel's bridge need not exist yet if
/// the file defines it.
pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    task: &TunnelTask,
) -> Result<Vec<String>> {
    let ctx = host_records.ctx;
    let spec = &task.spec;
    let new_bridge = find_bridge_to_be_created(host_records, spec);

    // A change to a recorded tunnel is planned against its record. The remaining cases go on to the
    // commands that create the tunnel.
    let mut commands = Vec::new();
    if let Some(record) = find_tunnel_record(host_records, spec) {
        match task.mode {
            TunnelChangeMode::Extend(_) => {
                return dry_run_adding_peers_and_vlans(ctx, record, spec);
            }
            TunnelChangeMode::Exact if new_bridge.is_none() => {
                return dry_run_exact_change(ctx, record, spec);
            }
            // A tunnel that moves to a bridge that does not exist yet is deleted and created again.
            TunnelChangeMode::Exact => commands.extend(tunnels::dry_run_delete(ctx, &spec.name)?),
            TunnelChangeMode::Add => {}
        }
    }

    commands.extend(match new_bridge {
        Some(bridge) => dry_run_add_to_new_bridge(ctx, task, bridge)?,
        None => tunnels::dry_run_add(ctx, spec, task.existing_tunnel_policy())?,
    });
    Ok(commands)
}

fn find_bridge_to_be_created<'r>(
    host_records: &'r HostRecordsSnapshot<'_>,
    spec: &TunnelSpec,
) -> Option<&'r BridgeItem> {
    let name = spec.bridge.as_ref()?;
    if !host_records.is_bridge_to_be_created(name) {
        return None;
    }
    host_records.topology.bridges.iter().find(|bridge| bridge.name == *name)
}

fn dry_run_adding_peers_and_vlans(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> Result<Vec<String>> {
    let extended = amend::with_requested_peers_and_vlans(record, spec);
    let mut steps =
        tunnels::hosts::plan_update_to_current_endpoint_ips(ctx, record)?.unwrap_or_default();
    steps.extend(TunnelAmendment::new(ctx, record, extended)?.plan_steps(ctx)?);
    Ok(messages::steps_to_shell_commands(&steps, NsenterPrefix::NONE))
}

fn dry_run_exact_change(
    ctx: &Context,
    record: &TunnelRecord,
    spec: &TunnelSpec,
) -> Result<Vec<String>> {
    let name = &spec.name;
    messages::with_error_context(&format!("cannot change tunnel `{name}`"), || {
        match exact::build_new_record_if_options_differ(ctx, record, spec)? {
            Some(planned) => planned.dry_run_commands(ctx, record),
            None => Ok(Vec::new()),
        }
    })
}

fn dry_run_add_to_new_bridge(
    ctx: &Context,
    task: &TunnelTask,
    bridge: &BridgeItem,
) -> Result<Vec<String>> {
    let spec = &task.spec;
    let name = &spec.name;
    let mut commands = if bridge.ovs {
        vec![
            command!(
                "ovs-vsctl add-port",
                bridge.name,
                name,
                "-- set Interface",
                name,
                format!("type={}", spec.kind)
            )
            .to_string(),
        ]
    } else {
        dry_run_add_to_new_linux_bridge(ctx, task)?
    };

    let is_bridge_itself = false;
    commands.extend(super::vlans::dry_run_for_new_port(name, is_bridge_itself, &spec.vlans));
    commands.extend(
        spec.peers.iter().map(|ip| command!("netpipe tunnel peer add", name, ip).to_string()),
    );
    Ok(commands)
}

/// Returns the commands that create the tunnel's link and plug it into a Linux bridge that has yet
/// to be created.
fn dry_run_add_to_new_linux_bridge(ctx: &Context, task: &TunnelTask) -> Result<Vec<String>> {
    let TunnelSpec { name, .. } = &task.spec;
    // The bridge cannot be looked up yet. So plan the tunnel without it, and write the commands
    // that join the bridge by hand. The caller adds those for the further VLANs and the peers.
    let without_bridge = TunnelSpec {
        bridge: None,
        vlan: None,
        vlans: VlanEdits::default(),
        peers: Vec::new(),
        ..task.spec.clone()
    };
    let mut commands = tunnels::dry_run_add(ctx, &without_bridge, task.existing_tunnel_policy())?;

    if let Some(bridge) = &task.spec.bridge {
        commands.push(command!("ip link set", name, "master", bridge).to_string());
    }
    if let Some(vlan) = task.spec.vlan {
        commands
            .push(command!("bridge vlan add dev", name, "vid", vlan, "pvid untagged").to_string());
    }
    Ok(commands)
}
