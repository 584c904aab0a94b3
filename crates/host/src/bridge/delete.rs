//! Implements `netpipe bridge del`, which removes a bridge only if it is netpipe's and nothing
//! depends on it.

use super::linux_bridge::{self, LinuxBridge, find};
use super::{bridge_record, ovs_bridge, port};
use crate::port_state;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::messages::with_error_context;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::format_owner_mark;
use netpipe_spec::{IfName, OWNER_MARK_PREFIX};
use netpipe_sys::firewall;
use netpipe_sys::link::Link;

/// Removes a Linux or Open vSwitch bridge that netpipe created, and returns whether the bridge or
/// its recorded options existed.
pub fn delete(ctx: &Context, name: &IfName, ovs: bool) -> Result<bool> {
    with_error_context(&format!("cannot remove bridge `{name}`"), || {
        let _lock = ctx.lock_bridge(name)?;
        reject_if_used_by_attachment_or_network(ctx, name)?;

        if ovs { ovs_bridge::delete(ctx, name) } else { delete_linux_bridge(ctx, name) }
    })
}

/// Removes those of netpipe's Linux bridges among `names` that have no ports and no users, with one
/// deletion in the kernel, and returns their names. The others need [`delete`]. The caller has
/// checked that the host needs none of them.
///
/// The records go last, so that repeating a killed prune still finds all these bridges.
pub fn delete_unused_bridges_in_batch<'n>(
    ctx: &Context,
    names: &[&'n IfName],
) -> Result<Vec<&'n IfName>> {
    let host = &mut ctx.open_host_netlink()?;
    let _locks = ctx.lock_links(host, &names.iter().copied().collect())?;

    let snapshot = ctx.records.take_snapshot()?;
    let mut empty = Vec::new();
    let mut candidates = Vec::new();
    let mut records = Vec::new();
    for &name in names {
        if let Ok(Some(bridge)) = find_own_bridge_if_unused(ctx, name)
            && let Ok(record) = bridge_record::find(ctx, name)
        {
            empty.push(name);
            let is_same = move |link: &Link| {
                link.index == bridge.link.index && link.alias == bridge.link.alias
            };
            candidates.push((name.clone(), is_same));
            records.extend(record);
        }
    }
    drop(snapshot);
    if empty.is_empty() {
        return Ok(empty);
    }

    // A store that takes no write must fail the removal before the kernel changes.
    if let Some(record) = records.first() {
        ctx.registry()?.update_record_without_sync(record, record)?;
    }

    let mut rules = firewall::list_own_bridge_accept_rules(None)?;
    rules.retain(|rule| empty.iter().any(|name| name.as_str() == rule.bridge.as_str()));
    let rule_steps = Vec::from_iter((!rules.is_empty()).then_some(Step::DelRules(rules)));

    let mut executor = Executor::new(host, None, &ctx.interrupt);
    let mut outcome = executor.run_steps(&rule_steps).and_then(|()| {
        // Deleting the rules may have taken long.
        let names = links::filter_link_names_still_owned(&mut ctx.open_host_netlink()?, candidates);
        if names.len() < empty.len() {
            return Err(Error::conflict("a bridge has changed in the meantime"));
        }
        executor.run_steps(&[Step::DelLinks { names }])
    });
    // Deleted links cannot be restored, so a late signal must not keep their records.
    if outcome.is_err() && empty.iter().all(|name| matches!(find(ctx, name), Ok(None))) {
        outcome = Ok(());
    }
    keep_or_roll_back_steps(executor, outcome, || Ok(()))?;
    ctx.registry()?.delete_records(&records)?;
    Ok(empty)
}

fn find_own_bridge_if_unused(ctx: &Context, name: &IfName) -> Result<Option<LinuxBridge>> {
    reject_if_used_by_attachment_or_network(ctx, name)?;
    require_no_tunnel_ports(ctx, name)?;
    if !port::list_nic_port_records_of_bridge(ctx, name)?.is_empty() {
        return Ok(None);
    }
    Ok(find(ctx, name)?.filter(|bridge| bridge.is_owned_by_netpipe() && bridge.ports.is_empty()))
}

/// Works like [`delete`], but leaves a Linux bridge that the host needs to the host, without netpipe's
/// mark, rules and record.
pub fn delete_or_disown(ctx: &Context, name: &IfName, ovs: bool) -> Result<()> {
    let refusal = match delete(ctx, name, ovs) {
        Err(error) if error.kind() == ErrorKind::Conflict && !ovs => error,
        result => return result.map(drop),
    };

    let _lock = ctx.lock_bridge(name)?;
    let bridge = find(ctx, name)?.filter(LinuxBridge::is_owned_by_netpipe);
    let Some(mark) = bridge.and_then(|bridge| bridge.link.alias) else {
        return Err(refusal);
    };
    let removal = Step::DelLink {
        side: NetnsSide::Host,
        name: name.clone(),
        mac: None,
        mark: Some(mark.clone()),
    };
    let cut_off = match super::host_paths::reject_steps_that_cut_host_off(ctx, &[removal]) {
        Err(error) if error.kind() == ErrorKind::Conflict => error,
        _ => return Err(refusal),
    };

    let mut steps = Vec::from_iter(plan_bridge_firewall_rule_removal(name)?);
    steps.push(Step::SetAlias {
        side: NetnsSide::Host,
        name: name.clone(),
        alias: String::new(),
        before: mark,
    });
    bridge_record::delete_record_then_bridge(ctx, name, || {
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
    })?;
    ctx.warn(format!("bridge `{name}` stays, and netpipe no longer creates it at boot: {cut_off}"));
    Ok(())
}

fn plan_bridge_firewall_rule_removal(bridge: &IfName) -> Result<Option<Step>> {
    let rules = firewall::list_own_bridge_accept_rules(Some(bridge.as_str()))?;
    Ok((!rules.is_empty()).then_some(Step::DelRules(rules)))
}

fn reject_if_used_by_attachment_or_network(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.is_link_used_by_any_attachment(name)? {
        return Err(Error::conflict("attachments use it")
            .with_hint("see `netpipe list`; detach them first"));
    }

    for (network, spec) in ctx.registry()?.list_decodable_networks()? {
        if spec.is_managed() && spec.bridge.as_ref() == Some(name) {
            return Err(Error::conflict(format!("the gateway of network `{network}` is on it"))
                .with_hint(format!(
                    "remove that first: {}",
                    command!("netpipe network del", network)
                )));
        }
    }
    Ok(())
}

/// The caller holds the bridge's lock.
fn delete_linux_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    // A port added with `--take-address` has moved the host's own addresses to the bridge. Deleting
    // the bridge would take those addresses with it.
    port::require_no_moved_addresses(ctx, name)?;
    let mut steps = Vec::from_iter(plan_bridge_firewall_rule_removal(name)?);

    let bridge = find(ctx, name)?;
    let leaving;
    if let Some(bridge) = &bridge {
        let is_unfinished = linux_bridge::is_half_created(ctx, &bridge.link, name);
        // The bridge may belong to someone else, for example if the user has deleted netpipe's
        // bridge and created another of the same name.
        if !bridge.is_owned_by_netpipe() && !is_unfinished {
            return delete_record_of_now_foreign_bridge(ctx, name);
        }
        require_no_tunnel_ports(ctx, name)?;
        reject_unrecorded_container_ports(ctx, bridge)?;

        // Release the remaining ports instead of deleting them: they are not netpipe's.
        leaving = Vec::from_iter(bridge.ports.iter().filter_map(|port| port.name.parse().ok()));
        for port in &leaving {
            let new_master = None;
            steps.push(Step::build_master_change_step(port, new_master, Some(name)));
        }
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: name.clone(),
            // An unfinished bridge has no owner mark, so its MAC identifies it.
            mac: if is_unfinished { bridge.link.mac } else { None },
            mark: bridge.link.alias.clone(),
        });
    } else {
        leaving = list_ports_of_lost_bridge(ctx, name)?;
    }
    let ports_down = port_state::plan_ports_down(ctx, name, &leaving)?;
    super::host_paths::reject_steps_that_cut_host_off(ctx, &[&steps[..], &ports_down].concat())?;

    // Only the record says which ports were found down, so they go down before it is deleted.
    let mut host = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut host, None, &ctx.interrupt);
    let mut had_record = false;
    let outcome = executor.run_steps(&ports_down).and_then(|()| {
        had_record =
            bridge_record::delete_record_then_bridge(ctx, name, || executor.run_steps(&steps))?;
        Ok(())
    });
    keep_or_roll_back_steps(executor, outcome, || Ok(()))?;
    port::delete_nic_port_records_of_bridge(ctx, name)?;
    Ok(had_record || bridge.is_some())
}

/// Lists the recorded ports that a bridge has left behind when it vanished during this boot.
fn list_ports_of_lost_bridge(ctx: &Context, bridge: &IfName) -> Result<Vec<IfName>> {
    let boot_id = ctx.boot_id()?;
    let config = bridge_record::find(ctx, bridge)?.and_then(|record| record.config);
    let config = config.filter(|config| config.boot_id == boot_id);

    let mut ports = Vec::new();
    for port in config.map_or_default(|config| config.ports) {
        let link = links::find(&mut ctx.open_host_netlink()?, &port)?;
        if link.is_some_and(|link| link.master.is_none()) {
            ports.push(port);
        }
    }
    Ok(ports)
}

/// Deletes the record of a bridge whose name now belongs to a bridge that is not netpipe's.
///
/// # Errors
/// Returns a conflict if no options were recorded for the bridge.
fn delete_record_of_now_foreign_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    let is_recorded = bridge_record::find(ctx, name)?
        .is_some_and(|record| record.has_bridge_config_or_topology());
    let had_options = if is_recorded { bridge_record::delete(ctx, name)? } else { false };
    if !had_options {
        let removal =
            Step::DelLink { side: NetnsSide::Host, name: name.clone(), mac: None, mark: None };
        return Err(ovs_bridge::foreign_bridge_error(ctx, removal, &command!("ip link del", name)));
    }

    ctx.warn(format!(
        "the existing bridge `{name}` is not managed by netpipe, so it was not removed"
    ));
    Ok(true)
}

fn require_no_tunnel_ports(ctx: &Context, bridge: &IfName) -> Result<()> {
    let tunnels = ctx.registry()?.tunnels()?;
    let tunnel = tunnels.iter().find(|record| record.bridge.as_ref() == Some(bridge));
    let Some(tunnel) = tunnel else {
        return Ok(());
    };

    Err(Error::conflict(format!("the tunnel `{}` is its port", tunnel.name))
        .with_hint(format!("remove that first: {}", command!("netpipe tunnel del", tunnel.name))))
}

/// Fails if a port of the bridge has another store's owner mark, or has netpipe's mark and leads
/// into a container. The caller has checked that no recorded attachment uses the bridge.
fn reject_unrecorded_container_ports(ctx: &Context, bridge: &LinuxBridge) -> Result<()> {
    // A port's owner mark contains the ID of the store that made it. Formatting a mark with an
    // empty remainder gives the prefix of this store's marks.
    let own_mark_prefix = format_owner_mark(Some(ctx.store_id()?), "");
    let has_port_of_other_store =
        bridge.ports.iter().filter_map(|port| port.alias.as_deref()).any(|alias| {
            alias.starts_with(OWNER_MARK_PREFIX) && !alias.starts_with(&own_mark_prefix)
        });
    if has_port_of_other_store {
        let name = &bridge.link.name;
        return Err(Error::conflict("attachments of another state directory use it").with_hint(
            format!(
                "detach them with that --state-dir; to list them: {}",
                command!("netpipe bridge show", name)
            ),
        ));
    }

    // Look for a port that netpipe made for a container, and that has outlived its record.
    let container_port =
        bridge.ports.iter().find(|port| port.peer_in_other_netns && links::has_owner_mark(port));
    let Some(port) = container_port else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "its port `{}` leads into a container, and has no record",
        netpipe_spec::escape_and_truncate(&port.name)
    ))
    .with_hint("`netpipe check --repair` records it; `netpipe gc --force` removes it"))
}
