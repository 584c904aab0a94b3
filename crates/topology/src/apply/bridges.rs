//! The part of `netpipe apply` that compares bridges and their ports in the file, the records and the
//! kernel.
//!
//! The file's settings are normally just added. An *exact* change, as with `--prune`, also removes
//! what the file omits. An address that a container gives up in the same file is *deferred* until the
//! containers have been changed.
//!
//! A *plain port* is only a name in the bridge's record, and its `take_address` is `None`. A *NIC
//! port* has options, and a record of its own.

use std::net::IpAddr;

use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::{Error, NsenterPrefix, Result, command};
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::{Context, links};
use netpipe_host::bridge::change::{self, PlannedBridgeChange};
use netpipe_host::bridge::{self, DesiredBridgeConfig, port};
use netpipe_host::{lifecycle, ownership};
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{AttachRequest, IfName, VlanProtocol, join_with_commas};

#[derive(Debug)]
pub(super) struct BridgeTask {
    name: IfName,
    /// The settings to give to the bridge. These are all of its settings if it is created or has an
    /// `exact_change`, and otherwise only those that its record lacks. `None` if nothing is missing.
    settings: Option<DesiredBridgeConfig>,
    /// The addresses that are added only after the file's attachments have released them.
    pub deferred_addresses: Option<DesiredBridgeConfig>,
    /// The NIC ports to add, because they are new, changed, or not set up since the last boot.
    ports: Vec<port::NicPortAddRequest>,
    /// The planned reconfiguration, if pruning removes settings from the existing bridge.
    exact_change: Option<PlannedBridgeChange>,
    /// The ports in the bridge's record that are no longer in the file and no longer exist on the
    /// host.
    vanished_ports: Vec<IfName>,
    /// The ports that pruning removes, each as the request that would restore it.
    pruned_ports: Vec<port::NicPortAddRequest>,
    /// The bridge and NIC ports whose kernel state differs from their records.
    repairs: PendingRepairs,
    /// The equivalent commands, for a dry run.
    pub commands: Vec<String>,
}

/// Plans the change that a bridge needs. Returns `None` if the bridge is unchanged.
pub(super) fn plan_creation_or_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
) -> Option<(ResourceChange, Result<BridgeTask>)> {
    let action = if host_records.is_bridge_to_be_created(&item.name) {
        ChangeAction::Add
    } else {
        ChangeAction::Change
    };

    let mut description = Vec::from_iter(item.ovs.then(|| "of Open vSwitch".to_owned()));
    if !item.addresses.is_empty() {
        description.push(format!("with {}", join_with_commas(&item.addresses)));
    }
    let mut change =
        ResourceChange::new(action, ResourceKind::Bridge, &item.name, description.join(" "));

    let task = build_bridge_task(host_records, item);
    if let Ok(task) = &task {
        // The bridge is unchanged if there is nothing to run, to record or to repair, as when the
        // same file is applied a second time.
        if task.commands.is_empty() && task.exact_change.is_none() && task.repairs.is_empty() {
            return None;
        }

        change.reasons.clone_from(&task.repairs.reasons);
        change
            .reasons
            .extend(task.pruned_ports.iter().map(|port| format!("it has the port `{}`", port.nic)));
        change.reasons.extend(task.exact_change.iter().flat_map(|exact| exact.reasons.clone()));
    }
    Some((change, task))
}

/// Works out everything that one bridge of the file needs. The task starts with all of the file's
/// settings, as for a new bridge, and is reduced if the bridge has a record.
fn build_bridge_task(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
) -> Result<BridgeTask> {
    let ctx = host_records.ctx;
    let name = &item.name;
    let record = host_records.bridges.iter().find(|record| record.name == *name);
    if let Some(awaited) = ownership::find_unavailable_bridge_taken_by_manager(ctx, name)? {
        return Err(awaited.to_error());
    }

    let mut task = BridgeTask {
        name: name.clone(),
        settings: Some(DesiredBridgeConfig::from(item)),
        deferred_addresses: None,
        ports: Vec::new(),
        exact_change: None,
        vanished_ports: Vec::new(),
        pruned_ports: list_ports_to_prune(host_records, item)?,
        repairs: PendingRepairs::default(),
        commands: Vec::new(),
    };

    // If pruning applies to this bridge and changes it, reconfigure the bridge with all of the
    // file's settings. Otherwise add only what its record lacks.
    let is_owned =
        record.is_some_and(|record| host_records.is_owned_by_topology(record.topology.as_ref()));
    let mut exact_config = build_exact_config(item, record);
    if host_records.should_prune_settings(is_owned) {
        task.exact_change = plan_exact_bridge_reconfiguration(host_records, &exact_config, record)?;
    } else if (is_owned || host_records.options.replace)
        && let Some(merged) = merge_file_options_over_recorded(ctx, exact_config.clone(), record)?
    {
        exact_config = merged;
        task.exact_change = plan_exact_bridge_reconfiguration(host_records, &exact_config, record)?;
    }
    if task.exact_change.is_some() {
        task.settings = Some(exact_config);
    } else if let Some(record) = record {
        reduce_task_to_missing_settings(host_records, item, record, &exact_config, &mut task)?;
    }

    if let Some(settings) = &mut task.settings {
        task.deferred_addresses = split_off_ips_still_held_by_attachments(host_records, settings);
    }
    if !item.ports.is_empty() {
        plan_nic_port_adds_and_repairs(ctx, item, &mut task)?;
    }
    task.commands = dry_run_commands(ctx, &task)?;
    Ok(task)
}

/// Merges the file's options over the bridge's, if that replaces a value. Only pruning removes
/// addresses and ports, or restores the default VLAN protocol.
fn merge_file_options_over_recorded(
    ctx: &Context,
    mut named: DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
) -> Result<Option<DesiredBridgeConfig>> {
    if let Some(recorded) = record.and_then(|record| record.config.as_ref()) {
        named.addresses.retain(|ip| !recorded.addresses.contains(ip));
        named.addresses = [&recorded.addresses[..], &named.addresses].concat();
        named.ports.retain(|port| !recorded.ports.contains(port));
        named.ports = [&recorded.ports[..], &named.ports].concat();
        if named.vlans == Some(VlanProtocol::default()) {
            named.vlans = recorded.vlans.or(named.vlans);
        }
    }
    change::fill_in_recorded_options_if_changing(ctx, &named)
}

/// Returns the part of a desired configuration that the recorded configuration lacks, or `None` if
/// nothing is missing.
fn options_missing_from_record(
    recorded: &RecordedBridgeConfig,
    mut additions: DesiredBridgeConfig,
) -> Option<DesiredBridgeConfig> {
    additions.addresses.retain(|ip| !recorded.addresses.contains(ip));
    additions.ports.retain(|port| !recorded.ports.contains(port));
    additions.mtu.take_if(|mtu| recorded.mtu == Some(*mtu));
    additions.mac.take_if(|mac| recorded.mac == Some(*mac));
    additions.vlans.take_if(|vlans| recorded.vlans == Some(*vlans));
    additions.datapath.take_if(|kind| recorded.datapath == Some(*kind));
    if recorded.stp {
        additions.stp = false;
    }

    let sets_value =
        additions.mtu.is_some() || additions.mac.is_some() || additions.datapath.is_some();
    let adds_items = !additions.addresses.is_empty() || !additions.ports.is_empty();
    (sets_value || adds_items || additions.stp || additions.vlans.is_some()).then_some(additions)
}

/// Plans the reconfiguration that gives a bridge exactly `exact_config`, except for addresses that
/// attachments have yet to release. Returns `None` if the bridge needs no reconfiguration.
fn plan_exact_bridge_reconfiguration(
    host_records: &HostRecordsSnapshot<'_>,
    exact_config: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
) -> Result<Option<PlannedBridgeChange>> {
    let mut config = exact_config.clone();
    config
        .addresses
        .retain(|ip| !will_attachment_release_ip(host_records, &exact_config.name, ip.ip()));

    let Some(exact) = change::reclaim_ips_and_plan_change(host_records.ctx, &config)? else {
        return Ok(None);
    };
    // If the kernel needs no command, the change would only rewrite the record. Skip that if the
    // file merely spells out what the bridge has anyway.
    if exact.commands.is_empty() && only_restates_current_settings(host_records, &config, record)? {
        return Ok(None);
    }
    Ok(Some(exact))
}

/// Reduces the task to the settings that the bridge's record lacks, and to repairs. Leaves the task
/// unchanged if the bridge must be created as the file says.
fn reduce_task_to_missing_settings(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
    record: &BridgeRecord,
    exact_config: &DesiredBridgeConfig,
    task: &mut BridgeTask,
) -> Result<()> {
    let ctx = host_records.ctx;
    let Some(recorded) = &record.config else {
        return Ok(());
    };
    // Ignore the recorded settings if the file asks for a Linux bridge where the record has an Open
    // vSwitch bridge, or the reverse.
    if recorded.ovs != item.ovs {
        return Ok(());
    }

    // Settings cannot always be added to the existing record. The bridge may have been deleted, or
    // may have been created automatically by an attach. If the file changes such a bridge, the
    // bridge is created from the file's settings and its record is replaced.
    let additions = options_missing_from_record(recorded, DesiredBridgeConfig::from(item));
    let exists = !host_records.is_bridge_to_be_created(&item.name);
    let is_created_anew = if let Some(additions) = &additions {
        !exists || !bridge::is_existing_permanent_bridge(ctx, additions)?
    } else {
        // The file adds nothing. The bridge is still created anew if it is missing, and pruning
        // would remove something from its record.
        !exists
            && host_records.should_prune_settings_of(record.topology.as_ref())
            && change::omits_recorded_option(recorded, exact_config)
    };
    if is_created_anew {
        return Ok(());
    }

    task.vanished_ports = list_recorded_nics_missing_on_host(ctx, item, recorded)?;
    task.settings = additions;

    // Read the record again, because applying the file's VLANs may have changed it since the
    // snapshot.
    let current_record = bridge::bridge_record::find(ctx, &item.name)?;
    task.repairs.queue_repair_if_drifted(
        ctx,
        ObjectKind::Bridge,
        current_record.as_ref().unwrap_or(record),
    )?;
    Ok(())
}

/// Moves the addresses that attachments have yet to release from `additions` into a separate
/// change. Returns `None` if there are no such addresses.
fn split_off_ips_still_held_by_attachments(
    host_records: &HostRecordsSnapshot<'_>,
    additions: &mut DesiredBridgeConfig,
) -> Option<DesiredBridgeConfig> {
    let (deferred, immediate): (Vec<_>, _) = std::mem::take(&mut additions.addresses)
        .into_iter()
        .partition(|ip| will_attachment_release_ip(host_records, &additions.name, ip.ip()));
    additions.addresses = immediate;
    if deferred.is_empty() {
        return None;
    }

    // Leave the MTU and MAC out of the deferred change: a tunnel may have lowered the MTU by then.
    Some(DesiredBridgeConfig { addresses: deferred, mtu: None, mac: None, ..additions.clone() })
}

/// Returns whether an attachment on the bridge has the address `ip` now, but will lose it when the
/// file is applied.
fn will_attachment_release_ip(
    host_records: &HostRecordsSnapshot<'_>,
    bridge: &IfName,
    ip: IpAddr,
) -> bool {
    let has_ip = |record: &AttachmentRecord| {
        record.link == *bridge && record.addresses.iter().any(|address| address.ip() == ip)
    };

    let mut records = host_records.attachments.values().flatten();
    records.any(|record| has_ip(record) && will_attachment_lose_ip(host_records, record, ip))
}

/// Returns whether applying the file takes `ip` from the attachment, by changing or pruning it.
fn will_attachment_lose_ip(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    let target_requests: Vec<_> = host_records
        .topology
        .attachments
        .iter()
        .map(|item| &item.request)
        .filter(|request| canonicalize_netns_path(&request.target) == record.owner.target)
        .collect();
    if target_requests.iter().any(|request| may_request_end_up_with_ip(request, ip)) {
        return false;
    }

    // No request for this target keeps the address. The attachment loses it if the file's request
    // replaces the attachment, or if pruning removes what the file omits.
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    let may_be_replaced = !target_requests.is_empty() && (is_owned || host_records.options.replace);
    may_be_replaced || host_records.should_prune_settings(is_owned)
}

/// Returns whether a request could end up with `ip`: it names that address, or lets netpipe choose
/// one, which may be the same.
fn may_request_end_up_with_ip(request: &AttachRequest, ip: IpAddr) -> bool {
    request.wants_auto_address() || request.static_addresses().any(|address| address.ip.ip() == ip)
}

fn list_recorded_nics_missing_on_host(
    ctx: &Context,
    item: &BridgeItem,
    recorded: &RecordedBridgeConfig,
) -> Result<Vec<IfName>> {
    let mut vanished = Vec::new();
    for nic in &recorded.ports {
        let is_named = item.ports.iter().any(|port| port.name == *nic);
        if !is_named && links::find(&mut ctx.open_host_netlink()?, nic)?.is_none() {
            vanished.push(nic.clone());
        }
    }
    Ok(vanished)
}

/// Returns the bridge's NIC ports that belong to the topology but are no longer in the file, each
/// as the request that would restore it.
///
/// A port from `bridge port add` is usually the host's uplink, so it stays even with `--prune=all`.
fn list_ports_to_prune(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
) -> Result<Vec<port::NicPortAddRequest>> {
    if !host_records.options.prune.removes_objects() {
        return Ok(Vec::new());
    }

    let mut records = port::list_nic_port_records_of_bridge(host_records.ctx, &item.name)?;
    records.retain(|record| {
        host_records.is_owned_by_topology(record.topology.as_ref())
            && item.ports.iter().all(|port| port.name != record.nic)
    });

    // A record's `moved` is set if the bridge has taken over the NIC's addresses.
    let requests = records.into_iter().map(|record| port::NicPortAddRequest {
        bridge: record.bridge,
        nic: record.nic,
        take_addresses: record.moved.is_some(),
        confirm_seconds: None,
        check_firewall: false,
    });
    Ok(requests.collect())
}

fn plan_nic_port_adds_and_repairs(
    ctx: &Context,
    item: &BridgeItem,
    task: &mut BridgeTask,
) -> Result<()> {
    let records = port::list_nic_port_records_of_bridge(ctx, &item.name)?;
    for port in &item.ports {
        if let Some(record) = records.iter().find(|record| record.nic == port.name) {
            task.repairs.queue_repair_if_drifted(ctx, ObjectKind::Port, record)?;
            // If the port is recorded with the same choice about taking over the NIC's addresses,
            // and has been set up since the last boot, then at most a repair is needed.
            let is_recorded_as_desired = port.take_address == Some(record.moved.is_some());
            if is_recorded_as_desired && lifecycle::is_record_active_in_this_boot(ctx, record)? {
                continue;
            }
        }

        // A port without options is added along with the bridge's other settings, so only a port
        // with options needs a request of its own.
        if let Some(take_address) = port.take_address {
            task.ports.push(port::NicPortAddRequest {
                bridge: item.name.clone(),
                nic: port.name.clone(),
                take_addresses: take_address,
                confirm_seconds: port.confirm,
                check_firewall: true,
            });
        }
    }
    Ok(())
}

/// Returns whether the file differs from the bridge's record only by stating settings that the
/// bridge already has. `export` writes such settings, for example an MTU that a tunnel caused. They
/// are not recorded, because that would make them permanent.
fn only_restates_current_settings(
    host_records: &HostRecordsSnapshot<'_>,
    config: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
) -> Result<bool> {
    let Some(recorded) = record.and_then(|record| record.config.as_ref()) else {
        return Ok(false);
    };
    let link = links::find(&mut host_records.ctx.open_host_netlink()?, &config.name)?;

    // The file only restates the settings if it removes nothing from the record, and its MTU is
    // either the recorded one or the bridge's actual one. With `--exact`, even a restated setting
    // is recorded.
    let has_exact_option = host_records.options.prune == PruneMode::Settings;
    let removes_nothing = !change::omits_recorded_option(recorded, config);
    let keeps_mtu = config.mtu == recorded.mtu || config.mtu == link.map(|link| link.mtu);
    Ok(!has_exact_option && removes_nothing && keeps_mtu)
}

/// Builds the full configuration for a bridge whose settings are pruned.
///
/// If a port in the bridge's record is now listed in the file with options, it stays in `ports`, so
/// that pruning does not take it out of the bridge.
fn build_exact_config(item: &BridgeItem, record: Option<&BridgeRecord>) -> DesiredBridgeConfig {
    let mut config = DesiredBridgeConfig::from(item);
    if let Some(recorded) = record.and_then(|record| record.config.as_ref()) {
        let staying = item
            .ports
            .iter()
            .filter(|port| port.take_address.is_some() && recorded.ports.contains(&port.name));
        config.ports.extend(staying.map(|port| port.name.clone()));
    }
    config
}

fn dry_run_commands(ctx: &Context, task: &BridgeTask) -> Result<Vec<String>> {
    let mut commands = list_bridge_dry_run_commands(ctx, task)?;
    let changes_bridge = !commands.is_empty() || !task.repairs.is_empty();

    let mut follow_up_commands = task.repairs.dry_run_commands(ctx)?;
    for request in &task.ports {
        match port::dry_run_add(ctx, request) {
            Ok(port_commands) => follow_up_commands.extend(port_commands),
            // Planning the port can fail because the bridge's other changes have not been applied yet.
            Err(_) if changes_bridge => {
                follow_up_commands.push(request.to_shell_command());
            }
            Err(error) => return Err(error),
        }
    }
    for command in follow_up_commands {
        if !commands.contains(&command) {
            commands.push(command);
        }
    }

    if let Some(deferred) = &task.deferred_addresses {
        commands.extend(list_deferred_address_dry_run_commands(deferred));
    }
    Ok(commands)
}

fn list_bridge_dry_run_commands(ctx: &Context, task: &BridgeTask) -> Result<Vec<String>> {
    let name = &task.name;
    let port_del_command =
        |nic: &IfName| command!("netpipe bridge port del", name, nic).to_string();

    let mut commands = Vec::new();
    commands.extend(task.pruned_ports.iter().map(|port| port_del_command(&port.nic)));
    if let Some(exact) = &task.exact_change {
        commands.extend(exact.commands.iter().cloned());
    } else if let Some(settings) = &task.settings {
        commands.extend(bridge::dry_run_add(ctx, settings)?);
    }
    commands.extend(task.vanished_ports.iter().map(port_del_command));
    Ok(commands)
}

/// Fails if the task's repair of the bridge would fail.
///
/// This check is for a dry run alone: a real apply repairs what it can before it fails.
pub(super) fn check_repairable(
    host_records: &HostRecordsSnapshot<'_>,
    task: &BridgeTask,
) -> Result<()> {
    if !task.repairs.has_object_of_kind(ObjectKind::Bridge) {
        return Ok(());
    }

    // Before the repair, the apply removes the vanished ports, and may create a port that is itself
    // a bridge.
    let ignores_port = |port: &IfName| {
        task.vanished_ports.contains(port) || host_records.is_bridge_to_be_created(port)
    };
    bridge::repair::check_repairable(host_records.ctx, &task.name, ignores_port)
        .map_err(|error| error.with_prefix(&format!("cannot repair bridge {}", task.name)))
}

fn list_deferred_address_dry_run_commands(deferred: &DesiredBridgeConfig) -> Vec<String> {
    let existing_addresses = [];
    let is_bridge_up = true;
    let steps = bridge::plan_addresses_and_link_up(deferred, &existing_addresses, is_bridge_up);

    steps_to_shell_commands(&steps, NsenterPrefix::NONE)
}

/// Carries out a bridge's task. If that fails, the ports that it has pruned are added again.
pub(super) fn apply_planned_bridge_change(ctx: &Context, task: &BridgeTask) -> Result<()> {
    // Remove pruned ports first: the bridge may have adopted their MAC and MTU, and a new port may
    // lead into the same LAN.
    let mut pruned_ports = task.pruned_ports.iter();
    let removal_result = pruned_ports
        .try_for_each(|request| port::delete(ctx, &request.bridge, &request.nic).map(drop));
    removal_result
        .and_then(|()| create_or_update_bridge(ctx, task))
        .map_err(|error| restore_pruned_ports_on_error(ctx, &task.pruned_ports, error))
}

/// Adds the pruned ports back after a failed change. Returns `error`, with a hint for each port
/// that could not be restored.
fn restore_pruned_ports_on_error(
    ctx: &Context,
    ports: &[port::NicPortAddRequest],
    mut error: Error,
) -> Error {
    for request in ports {
        // The change may have failed because of Ctrl-C. Clear the pending signal, which would
        // otherwise stop the restoration too.
        ctx.interrupt.clear_received_signal();
        if let Err(restore_error) = port::add(ctx, request) {
            error = error.with_hint(format!(
                "the port `{}` could not be restored: {restore_error}",
                request.nic
            ));
        }
    }
    error
}

/// Creates or updates the bridge and its ports. The record is changed before the repair, which
/// would otherwise restore settings that are being removed.
fn create_or_update_bridge(ctx: &Context, task: &BridgeTask) -> Result<()> {
    if let Some(settings) = &task.settings {
        // A reconfiguration gives the bridge all of its settings, so no separate repair of the
        // bridge follows.
        if task.exact_change.is_some() {
            return change::create_or_reconfigure_bridge(ctx, settings, || {
                add_and_repair_nic_ports(ctx, task)
            })
            .map(drop);
        }
        bridge::add(ctx, settings)?;
    }

    for nic in &task.vanished_ports {
        port::delete(ctx, &task.name, nic)?;
    }
    task.repairs.repair_objects_of_kind(ctx, ObjectKind::Bridge)?;
    add_and_repair_nic_ports(ctx, task)
}

fn add_and_repair_nic_ports(ctx: &Context, task: &BridgeTask) -> Result<()> {
    for request in &task.ports {
        port::add(ctx, request)?;
    }
    task.repairs.repair_objects_of_kind(ctx, ObjectKind::Port)
}
