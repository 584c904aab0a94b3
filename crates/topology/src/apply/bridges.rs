//! Compares and applies a file's bridges, each with its ports.

use std::net::IpAddr;

use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, PruneMode, ResourceChange, ResourceKind};
use netpipe_base::{Error, Result};
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::{Context, links};
use netpipe_host::bridge::change::{self, PlannedBridgeChange};
use netpipe_host::bridge::{self, DesiredBridgeConfig, port};
use netpipe_host::lifecycle;
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_reconcile::ObjectKind;
use netpipe_registry::bridge::{BridgeRecord, RecordedBridgeConfig};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{AttachRequest, IfName, join_with_commas};

/// The work for one bridge.
#[derive(Debug)]
pub(super) struct BridgeTask {
    name: IfName,
    /// What the file has and the bridge's record lacks.
    more: Option<DesiredBridgeConfig>,
    /// The addresses that it gets once the file's attachments have given them up.
    pub later: Option<DesiredBridgeConfig>,
    /// The ports that have no record yet, or none that can be repaired.
    ports: Vec<port::NicPortAddRequest>,
    /// Set if pruning changes the existing bridge; `more` then has all its options.
    exact: Option<PlannedBridgeChange>,
    /// Plain ports that neither the file nor the host has any more.
    gone: Vec<IfName>,
    /// The ports that pruning removes, each as the request that restores it.
    pruned: Vec<port::NicPortAddRequest>,
    repairs: PendingRepairs,
    pub commands: Vec<String>,
}

/// The change that a bridge needs, if any.
pub(super) fn plan_creation_or_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
) -> Option<(ResourceChange, Result<BridgeTask>)> {
    let action = if host_records.is_bridge_to_be_created(&item.name) {
        ChangeAction::Add
    } else {
        ChangeAction::Change
    };
    let mut what = Vec::from_iter(item.ovs.then(|| "of Open vSwitch".to_owned()));
    if !item.addresses.is_empty() {
        what.push(format!("with {}", join_with_commas(&item.addresses)));
    }
    let mut change = ResourceChange::new(action, ResourceKind::Bridge, &item.name, what.join(" "));
    let wanted = build_bridge_task(host_records, item);
    if let Ok(wanted) = &wanted {
        if wanted.commands.is_empty() && wanted.exact.is_none() && wanted.repairs.is_empty() {
            return None;
        }
        change.reasons.clone_from(&wanted.repairs.reasons);
        change.reasons.extend(
            wanted
                .pruned
                .iter()
                .map(|port| format!("it has the port `{}`", port.nic)),
        );
        change
            .reasons
            .extend(wanted.exact.iter().flat_map(|exact| exact.reasons.clone()));
    }
    Some((change, wanted))
}

/// The part of a request that the record lacks, if there is one.
fn options_missing_from_record(
    made: &RecordedBridgeConfig,
    mut more: DesiredBridgeConfig,
) -> Option<DesiredBridgeConfig> {
    more.addresses.retain(|ip| !made.addresses.contains(ip));
    more.ports.retain(|port| !made.ports.contains(port));
    more.mtu.take_if(|mtu| made.mtu == Some(*mtu));
    more.mac.take_if(|mac| made.mac == Some(*mac));
    more.vlans.take_if(|vlans| made.vlans == Some(*vlans));
    more.datapath.take_if(|kind| made.datapath == Some(*kind));
    more.stp &= !made.stp;
    let sets = more.mtu.is_some() || more.mac.is_some() || more.datapath.is_some();
    let adds = !more.addresses.is_empty() || !more.ports.is_empty();
    (sets || adds || more.stp || more.vlans.is_some()).then_some(more)
}

fn build_bridge_task(
    host_records: &HostRecordsSnapshot<'_>,
    item: &BridgeItem,
) -> Result<BridgeTask> {
    let ctx = host_records.ctx;
    let name = &item.name;
    let record = host_records
        .bridges
        .iter()
        .find(|record| record.name == *name);
    let mut wanted = BridgeTask {
        name: name.clone(),
        more: Some(DesiredBridgeConfig::from(item)),
        later: None,
        ports: Vec::new(),
        exact: None,
        gone: Vec::new(),
        pruned: list_ports_to_prune(host_records, item)?,
        repairs: PendingRepairs::default(),
        commands: Vec::new(),
    };
    let own =
        record.is_some_and(|record| host_records.is_owned_by_topology(record.topology.as_ref()));
    let all_options = build_exact_request(item, record);
    if host_records.should_prune_settings(own) {
        let mut now = all_options.clone();
        now.addresses
            .retain(|ip| !will_attachment_release_ip(host_records, name, ip.ip()));
        wanted.exact = change::reclaim_ips_and_plan_change(ctx, &now)?;
        if wanted
            .exact
            .as_ref()
            .is_some_and(|exact| exact.commands.is_empty())
            && only_restates_current_settings(host_records, &now, record)?
        {
            wanted.exact = None;
        }
    }

    if wanted.exact.is_some() {
        wanted.more = Some(all_options);
    } else if let Some(record) = record
        && let Some(made) = record.made.as_ref().filter(|made| made.ovs == item.ovs)
    {
        let more = options_missing_from_record(made, DesiredBridgeConfig::from(item));
        // A missing or automatic bridge that the file changes is made as the file says, and
        // recorded anew.
        let keeps_record = match &more {
            Some(more) => {
                !host_records.is_bridge_to_be_created(name)
                    && bridge::is_existing_permanent_bridge(ctx, more)?
            }
            None => {
                !host_records.is_bridge_to_be_created(name)
                    || !host_records.should_prune_settings(own)
                    || change::describe_options_not_in_request(made, &all_options).is_empty()
            }
        };
        if keeps_record {
            wanted.gone = list_vanished_ports(ctx, item, made)?;
            wanted.more = more;
            // The file's VLANs may have changed the record since the survey.
            let now = bridge::bridge_record::find(ctx, name)?;
            wanted.repairs.add_if_drifted(
                ctx,
                ObjectKind::Bridge,
                now.as_ref().unwrap_or(record),
            )?;
        }
    }
    if let Some(more) = &mut wanted.more {
        let all = std::mem::take(&mut more.addresses).into_iter();
        let (addresses, now): (Vec<_>, _) =
            all.partition(|ip| will_attachment_release_ip(host_records, name, ip.ip()));
        more.addresses = now;
        // A tunnel may have lowered the MTU by then.
        wanted.later = (!addresses.is_empty()).then(|| DesiredBridgeConfig {
            addresses,
            mtu: None,
            mac: None,
            ..more.clone()
        });
    }
    if !item.ports.is_empty() {
        plan_nic_port_adds_and_repairs(ctx, item, &mut wanted)?;
    }
    wanted.commands = dry_run_commands(ctx, &wanted)?;
    Ok(wanted)
}

/// Whether an attachment on the bridge has an address that the file takes from it.
fn will_attachment_release_ip(
    host_records: &HostRecordsSnapshot<'_>,
    bridge: &IfName,
    ip: IpAddr,
) -> bool {
    let has = |record: &&AttachmentRecord| {
        record.link == *bridge && record.addresses.iter().any(|own| own.ip() == ip)
    };
    let mut records = host_records.attachments.values().flatten().filter(has);
    records.any(|record| {
        let all = host_records
            .topology
            .attachments
            .iter()
            .map(|item| &item.request);
        let all =
            all.filter(|request| canonicalize_netns_path(&request.target) == record.owner.target);
        let requests: Vec<_> = all.collect();
        let keeps = |request: &&AttachRequest| {
            request.wants_auto_address() || request.static_addresses().any(|own| own.ip.ip() == ip)
        };
        let own = host_records.is_owned_by_topology(record.topology.as_ref());
        let may_change = !requests.is_empty() && (own || host_records.options.replace);
        (may_change || host_records.should_prune_settings(own)) && !requests.iter().any(keeps)
    })
}

fn list_vanished_ports(
    ctx: &Context,
    item: &BridgeItem,
    made: &RecordedBridgeConfig,
) -> Result<Vec<IfName>> {
    let mut gone = Vec::new();
    for nic in &made.ports {
        let is_named = item.ports.iter().any(|port| port.name == *nic);
        if !is_named && links::find(&mut ctx.open_host_netlink()?, nic)?.is_none() {
            gone.push(nic.clone());
        }
    }
    Ok(gone)
}

/// A port of `bridge port add` is usually the host's uplink, so it stays even with `--prune=all`.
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

    let requests = records.into_iter().map(|record| port::NicPortAddRequest {
        bridge: record.bridge,
        nic: record.nic,
        take: record.moved.is_some(),
        confirm: None,
        firewall: false,
    });
    Ok(requests.collect())
}

fn plan_nic_port_adds_and_repairs(
    ctx: &Context,
    item: &BridgeItem,
    wanted: &mut BridgeTask,
) -> Result<()> {
    let records = port::list_nic_port_records_of_bridge(ctx, &item.name)?;
    for port in &item.ports {
        if let Some(record) = records.iter().find(|record| record.nic == port.name) {
            wanted
                .repairs
                .add_if_drifted(ctx, ObjectKind::Port, record)?;
            let is_same = port.take == Some(record.moved.is_some());
            if is_same && lifecycle::is_record_active_in_this_boot(ctx, record)? {
                continue;
            }
        }
        wanted
            .ports
            .extend(port.take.map(|take| port::NicPortAddRequest {
                bridge: item.name.clone(),
                nic: port.name.clone(),
                take,
                confirm: port.confirm,
                firewall: true,
            }));
    }
    Ok(())
}

/// Whether a file only adds to the record what the bridge has anyway. `export` writes that, such as a tunnel's MTU,
/// and recording it would pin it.
fn only_restates_current_settings(
    host_records: &HostRecordsSnapshot<'_>,
    request: &DesiredBridgeConfig,
    record: Option<&BridgeRecord>,
) -> Result<bool> {
    let Some(made) = record.and_then(|record| record.made.as_ref()) else {
        return Ok(false);
    };
    let link = links::find(&mut host_records.ctx.open_host_netlink()?, &request.name)?;
    Ok(host_records.options.prune != PruneMode::Settings
        && change::describe_options_not_in_request(made, request).is_empty()
        && (request.mtu == made.mtu || request.mtu == link.map(|link| link.mtu)))
}

/// The request for a pruned bridge. A plain port stays in the bridge when the file gives it more options.
fn build_exact_request(item: &BridgeItem, record: Option<&BridgeRecord>) -> DesiredBridgeConfig {
    let mut request = DesiredBridgeConfig::from(item);
    if let Some(made) = record.and_then(|record| record.made.as_ref()) {
        let staying = item
            .ports
            .iter()
            .filter(|port| port.take.is_some() && made.ports.contains(&port.name));
        request.ports.extend(staying.map(|port| port.name.clone()));
    }
    request
}

fn dry_run_commands(ctx: &Context, wanted: &BridgeTask) -> Result<Vec<String>> {
    let name = &wanted.name;
    let mut all = Vec::new();
    for port::NicPortAddRequest { nic, .. } in &wanted.pruned {
        all.push(format!("netpipe bridge port del {name} {nic}"));
    }
    all.extend(match (&wanted.exact, &wanted.more) {
        (Some(exact), _) => exact.commands.clone(),
        (None, Some(more)) => bridge::dry_run_add(ctx, more)?,
        (None, None) => Vec::new(),
    });
    let gone = wanted.gone.iter();
    all.extend(gone.map(|nic| format!("netpipe bridge port del {name} {nic}")));
    let mut repairs = wanted.repairs.dry_run_commands(ctx)?;
    let is_changed = !all.is_empty() || !wanted.repairs.is_empty();
    for request in &wanted.ports {
        match port::dry_run_add(ctx, request) {
            Ok(more) => repairs.extend(more),
            // The preview fails because the bridge is not yet as it will be.
            Err(_) if is_changed => repairs.push(format!(
                "netpipe bridge port add {name} {}{}",
                request.nic,
                if request.take { " --take-address" } else { "" }
            )),
            Err(error) => return Err(error),
        }
    }
    for command in repairs {
        if !all.contains(&command) {
            all.push(command);
        }
    }
    if let Some(later) = &wanted.later {
        all.extend(steps_to_shell_commands(
            &bridge::plan_addresses_and_link_up(later, &[], true),
            "",
        ));
    }
    Ok(all)
}

pub(super) fn apply_planned_bridge_change(ctx: &Context, wanted: &BridgeTask) -> Result<()> {
    // These leave first: the bridge may have their MAC and MTU, and a new port may lead into the same LAN.
    let mut pruned = wanted.pruned.iter();
    let removed = pruned.try_for_each(|it| port::delete(ctx, &it.bridge, &it.nic).map(drop));
    removed
        .and_then(|()| create_or_update_bridge(ctx, wanted))
        .map_err(|error| restore_pruned_ports_on_error(ctx, &wanted.pruned, error))
}

fn restore_pruned_ports_on_error(
    ctx: &Context,
    ports: &[port::NicPortAddRequest],
    mut error: Error,
) -> Error {
    for request in ports {
        ctx.interrupt.clear_received_signal();
        if let Err(why) = port::add(ctx, request) {
            error = error.with_hint(format!(
                "the port `{}` could not be restored: {why}",
                request.nic
            ));
        }
    }
    error
}

/// The record changes before the repair, which would else restore what is about to go.
fn create_or_update_bridge(ctx: &Context, wanted: &BridgeTask) -> Result<()> {
    if let Some(more) = &wanted.more {
        if wanted.exact.is_some() {
            return change::create_or_reconfigure_bridge_then(ctx, more, || {
                add_and_repair_nic_ports(ctx, wanted)
            })
            .map(drop);
        }
        bridge::add(ctx, more)?;
    }
    for nic in &wanted.gone {
        port::delete(ctx, &wanted.name, nic)?;
    }
    wanted
        .repairs
        .repair_objects_of_kind(ctx, ObjectKind::Bridge)?;
    add_and_repair_nic_ports(ctx, wanted)
}

fn add_and_repair_nic_ports(ctx: &Context, wanted: &BridgeTask) -> Result<()> {
    for request in &wanted.ports {
        port::add(ctx, request)?;
    }
    wanted.repairs.repair_objects_of_kind(ctx, ObjectKind::Port)
}
