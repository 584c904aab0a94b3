//! Refuses a change after which the records of all hosts would have a loop; see `plan::loops`.
//!
//! A command checks before it writes its record, and again before it changes the kernel. So of two
//! commands that race on different hosts, at least one sees the other.

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_plan::loops::{
    Loop, Path, RecordedLayer2Topology, fabric_vlan_of, tunnel_records_forward_alike,
};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::fabric::{FabricHosts, VtepRecord};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::record::{NetworkRecord, decode};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_registry::{Registry, keys};
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, VlanSet, escape_and_truncate, join_with_commas,
};
use netpipe_store::{Kv, RangeRequest, prefix_range_end};

use crate::loop_detection::{
    BridgeForwardingSnapshot, LOOP_FIX_HINT, format_carried_by_trunk_hint,
    send_probe_and_reject_loop,
};

/// Reads the paths between all hosts, except for which bridges run STP.
fn read_tunnels_and_fabric(kv: &dyn Kv) -> Result<RecordedLayer2Topology> {
    let registry = Registry::new(kv, "");
    let mut paths = RecordedLayer2Topology::default();
    for record in registry.tunnels_of_all_hosts()? {
        paths.set_tunnel(record);
    }
    paths.set_fabric_hosts(&FabricHosts::read(kv)?);
    if !paths.fabric_hosts.is_empty() {
        for (name, spec) in registry.list_decodable_networks()? {
            paths.update_network_fabric_vlan(&name, &spec);
        }
    }
    Ok(paths)
}

/// Returns false if the records know of no path that could lead back to this host. That spares a
/// single host with many tunnels from reading them all for each.
fn may_have_recorded_path_back_to_host(ctx: &Context) -> Result<bool> {
    if ctx.local_fabric_overlay_config().is_some() {
        return Ok(true);
    }
    let prefix = keys::every_host_tunnels_prefix();
    let own_prefix = keys::one_host_tunnels_prefix(&ctx.host);
    let after_own =
        RangeRequest::for_range(prefix_range_end(&own_prefix), prefix_range_end(&prefix));
    for others in [RangeRequest::for_range(prefix, own_prefix), after_own] {
        if !ctx.records.kv()?.range(&others.with_limit(1))?.kvs.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a tunnel is its bridge's only recorded way to other hosts, and so in no loop.
fn is_only_inter_host_path_of_its_bridge(ctx: &Context, tunnel: &TunnelRecord) -> Result<bool> {
    let registry = ctx.registry()?;
    let is_beside =
        |other: &TunnelRecord| other.bridge == tunnel.bridge && other.name != tunnel.name;
    let is_in_fabric = |(_, spec): &(NetworkName, NetworkSpec)| {
        spec.bridge == tunnel.bridge && spec.is_carried_by_fabric()
    };
    Ok(!registry.cached_tunnel_records()?.iter().any(is_beside)
        && !registry.cached_decodable_networks()?.iter().any(is_in_fabric))
}

fn read_recorded_stp_bridges(kv: &dyn Kv, paths: &mut RecordedLayer2Topology) -> Result<()> {
    let registry = Registry::new(kv, "");
    let records = registry.list_records::<BridgeRecord>(&keys::all_bridges_prefix())?;
    for record in records.into_iter().flatten() {
        if record.config.is_some_and(|config| config.stp) {
            paths.stp_bridges.insert((record.host, record.name));
        }
    }
    Ok(())
}

/// Notes the bridges that run STP. Of a foreign bridge, only its own host knows that.
fn read_stp_bridges(ctx: &Context, paths: &mut RecordedLayer2Topology) -> Result<()> {
    read_recorded_stp_bridges(ctx.records.kv()?, paths)?;
    let own_loops = paths.find_loops(&ctx.host).into_iter();
    let mut bridges = Vec::from_iter(own_loops.map(|found| found.bridge.clone()));
    bridges.dedup();
    for name in bridges {
        if BridgeForwardingSnapshot::read(ctx, name.as_str()).is_some_and(|bridge| bridge.link.stp)
        {
            paths.stp_bridges.insert((ctx.host.clone(), name));
        }
    }
    Ok(())
}

pub fn list_recorded_loops_through_this_host(ctx: &Context) -> Result<Vec<RecordedLoop>> {
    if !may_have_recorded_path_back_to_host(ctx)? {
        return Ok(Vec::new());
    }
    let mut paths = read_tunnels_and_fabric(ctx.records.kv()?)?;
    if !paths.find_loops(&ctx.host).is_empty() {
        read_stp_bridges(ctx, &mut paths)?;
    }
    let mut loops = paths.find_loops(&ctx.host);
    loops.retain(|found| found.tunnel.host == ctx.host);
    let describe = |found: &Loop<'_>| RecordedLoop {
        bridge: found.bridge.to_string(),
        has_fabric: matches!(found.other, Path::Fabric(_)),
        description: found.to_string(),
        hint: list_remedies(found).join("; "),
    };
    Ok(loops.iter().map(describe).collect())
}

pub struct RecordedLoop {
    pub bridge: String,
    /// Whether the fabric is one of the paths, and has therefore stepped back.
    pub has_fabric: bool,
    pub description: String,
    pub hint: String,
}

/// Fails if the change of a tunnel from `before` to `after` closes a loop. The store may have either.
pub(crate) fn check_tunnel(
    ctx: &Context,
    before: Option<&TunnelRecord>,
    after: &TunnelRecord,
) -> Result<()> {
    reject_loop_ignoring_later_tunnels(ctx, before, after, &[])
}

/// Works like [`check_tunnel`], as if the `later` tunnels had no records yet.
pub(crate) fn reject_loop_ignoring_later_tunnels(
    ctx: &Context,
    before: Option<&TunnelRecord>,
    after: &TunnelRecord,
    later: &[&TunnelRecord],
) -> Result<()> {
    let keeps_path = before.is_some_and(|before| tunnel_records_forward_alike(before, after));
    if after.bridge.is_none()
        || keeps_path
        || !may_have_recorded_path_back_to_host(ctx)?
        || (before.is_none() && is_only_inter_host_path_of_its_bridge(ctx, after)?)
    {
        return Ok(());
    }
    let mut old_paths = read_tunnels_and_fabric(ctx.records.kv()?)?;
    for record in later {
        old_paths.remove_tunnel(&record.host, &record.name);
    }
    for name in ctx.pruned_tunnels() {
        old_paths.remove_tunnel(&after.host, name);
    }
    let mut paths = old_paths.clone();
    paths.set_tunnel(after.clone());
    match before {
        Some(before) => old_paths.set_tunnel(before.clone()),
        None => old_paths.remove_tunnel(&after.host, &after.name),
    }
    if paths.find_new_loop(&old_paths, &ctx.host).is_none() {
        return Ok(());
    }

    read_stp_bridges(ctx, &mut paths)?;
    let Some(found) = paths.find_new_loop(&old_paths, &ctx.host) else {
        return Ok(());
    };
    Err(tunnel_loop_error(&found))
}

/// Fails if a tunnel of a file would close a loop with one of its `networks`, before either exists.
pub fn reject_tunnel_loop_with_planned_networks(
    ctx: &Context,
    record: TunnelRecord,
    networks: &[(&NetworkName, &NetworkSpec)],
) -> Result<()> {
    let mut old_paths = read_tunnels_and_fabric(ctx.records.kv()?)?;
    old_paths.set_tunnel(record);
    let mut paths = old_paths.clone();
    for (name, network) in networks {
        paths.update_network_fabric_vlan(name, network);
    }
    match paths.find_new_loop(&old_paths, &ctx.host) {
        Some(found) => Err(tunnel_loop_error(&found)),
        None => Ok(()),
    }
}

/// Fails if a tunnel that a repair has just plugged in has closed a recorded loop. The probe has the
/// last word, because VLANs or STP that were set by hand may keep that loop open.
pub(crate) fn probe_repaired_tunnel_for_recorded_loop(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<()> {
    if let Some(bridge) = &record.bridge
        && list_recorded_loops_through_this_host(ctx)?
            .iter()
            .any(|found| found.bridge == bridge.as_str())
    {
        send_probe_and_reject_loop(ctx, bridge)?;
    }
    Ok(())
}

/// Fails if the change of a network from `before` to `after` closes a loop. The store may have either.
pub fn reject_network_change_closing_loop(
    ctx: &Context,
    name: &NetworkName,
    before: Option<&NetworkSpec>,
    after: &NetworkSpec,
) -> Result<()> {
    if !change_puts_new_vlan_on_fabric(before, after) {
        return Ok(());
    }
    let mut paths = read_tunnels_and_fabric(ctx.records.kv()?)?;
    paths.fabric_vlans.remove(name);
    let old_paths = paths.clone();
    paths.update_network_fabric_vlan(name, after);
    reject_new_loop(&old_paths, &paths, &ctx.host)?;
    reject_vlan_with_ports_on_two_other_hosts(ctx, name, after, &paths)?;

    if let Some(bridge) = &after.bridge
        && paths.has_several_fabric_vlans_on_bridge(bridge)
    {
        read_recorded_stp_bridges(ctx.records.kv()?, &mut paths)?;
        reject_gateway_blocked_by_stp(&paths, bridge)?;
    }
    Ok(())
}

/// Fails if two other hosts have a port in the network's VLAN. They may lead to one switch, and only
/// a probe from one of them would tell.
fn reject_vlan_with_ports_on_two_other_hosts(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    paths: &RecordedLayer2Topology,
) -> Result<()> {
    let other_hosts = Vec::from_iter(paths.fabric_hosts.keys().filter(|host| **host != ctx.host));
    let Some((bridge, vlan)) = fabric_vlan_of(spec).filter(|_| other_hosts.len() > 1) else {
        return Ok(());
    };

    let records = ctx.registry()?.list_records::<BridgeRecord>(&keys::all_bridges_prefix())?;
    let mut ports = Vec::new();
    for record in records.iter().flatten() {
        if record.name == bridge
            && other_hosts.contains(&&record.host)
            && let Some(port) = record.find_port_in_vlan(vlan)
        {
            ports.push(format!("`{port}` on `{}`", escape_and_truncate(&record.host)));
        }
    }
    if ports.len() < 2 {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "it may close a loop: VLAN {vlan} of `{bridge}` leaves through {}",
        join_with_commas(ports)
    ))
    .with_hint(
        "if they lead to different switches, keep the VLAN on one of them, repeat this command, and \
         give it back to the others",
    )
    .with_hint(format_carried_by_trunk_hint(name)))
}

/// Fails if STP, once this host's `bridge` runs it, would block a gateway. Recorded STP stays.
pub(crate) fn reject_enabling_stp_if_it_blocks_gateway(
    ctx: &Context,
    bridge: &IfName,
) -> Result<()> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(());
    }
    let mut paths = read_tunnels_and_fabric(ctx.records.kv()?)?;
    read_recorded_stp_bridges(ctx.records.kv()?, &mut paths)?;
    if paths.stp_bridges.insert((ctx.host.clone(), bridge.clone())) {
        reject_gateway_blocked_by_stp(&paths, bridge)?;
    }
    Ok(())
}

fn reject_gateway_blocked_by_stp(paths: &RecordedLayer2Topology, bridge: &IfName) -> Result<()> {
    let Some([first, second]) = paths.find_host_pair_that_stp_would_cut_off(bridge) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "the spanning tree protocol (STP) of `{bridge}` on `{first}` and `{second}` would take two \
         VLANs of the fabric for a loop, and block a gateway"
    ))
    .with_hint("keep --stp on one host only: repeat `netpipe bridge add` without it, with --exact")
    .with_hint("or give each VLAN its own --bridge"))
}

pub fn change_puts_new_vlan_on_fabric(before: Option<&NetworkSpec>, after: &NetworkSpec) -> bool {
    let place = fabric_vlan_of(after);
    place.is_some() && place != before.and_then(fabric_vlan_of)
}

/// Fails if `host` closes a loop by joining the fabric with `host_records`. The store may have them.
pub fn reject_fabric_join_closing_loop(
    kv: &dyn Kv,
    host: &str,
    vtep: &VtepRecord,
    host_records: &KeyValueMap,
) -> Result<()> {
    let mut paths = read_tunnels_and_fabric(kv)?;
    for (name, spec) in Registry::new(kv, host).list_decodable_networks()? {
        paths.update_network_fabric_vlan(&name, &spec);
    }
    let mut old_paths = paths.clone();
    old_paths.fabric_hosts.remove(host);

    let address = (!vtep.behind_nat).then_some(vtep.address);
    paths.fabric_hosts.insert(host.to_owned(), address);
    for (key, value) in host_records {
        if let Some((name, record)) = NetworkRecord::from_key_value(key, value) {
            paths.update_network_fabric_vlan(&name, &record.spec);
        } else if key.starts_with(&keys::one_host_tunnels_prefix(host))
            && let Ok(record) = decode::<TunnelRecord>(key, value)
        {
            // A loop of tunnels alone is not the join's doing.
            old_paths.set_tunnel(record.clone());
            paths.set_tunnel(record);
        }
    }
    reject_new_loop(&old_paths, &paths, host)?;

    let stp_bridges = host_records.iter().filter_map(|(key, value)| {
        let is_bridge = key.starts_with(&keys::all_bridges_prefix());
        let record = is_bridge.then(|| decode::<BridgeRecord>(key, value).ok())??;
        record.config?.stp.then_some(record.name)
    });
    for bridge in stp_bridges {
        read_recorded_stp_bridges(kv, &mut paths)?;
        paths.stp_bridges.insert((host.to_owned(), bridge.clone()));
        reject_gateway_blocked_by_stp(&paths, &bridge)?;
    }
    Ok(())
}

fn reject_new_loop(
    before: &RecordedLayer2Topology,
    after: &RecordedLayer2Topology,
    host: &str,
) -> Result<()> {
    let found = after.find_new_loop(before, host);
    found.map_or(Ok(()), |found| Err(loop_error(&found)))
}

fn loop_error(found: &Loop<'_>) -> Error {
    let error = Error::conflict(format!("it would close a loop: {found}"));
    list_remedies(found).into_iter().fold(error, Error::with_hint)
}

/// Returns the error for a tunnel that has yet to get the looping VLAN.
fn tunnel_loop_error(found: &Loop<'_>) -> Error {
    let Path::Fabric(network) = found.other else {
        return loop_error(found);
    };
    loop_error(found)
        .replace_hints(format!(
            "the fabric carries VLAN {}, so give the tunnel a --trunk without it",
            found.vlan
        ))
        .with_hint(format_carried_by_trunk_hint(network))
}

fn list_remedies(found: &Loop<'_>) -> Vec<String> {
    let Loop { bridge, vlan, tunnel, .. } = *found;
    let Path::Fabric(network) = found.other else {
        return vec![LOOP_FIX_HINT.to_owned()];
    };

    let vlans = tunnel.vlans.added.all_vlans();
    let is_last = vlans == VlanSet::from_iter([vlan]);
    let removal = if tunnel.vlan.is_some() || (tunnel.ovs && is_last) {
        command!("netpipe tunnel del", tunnel.name).to_string()
    } else if vlans.contains(vlan) {
        command!("netpipe vlan del", bridge, tunnel.name, vlan).to_string()
    } else {
        "repeat `netpipe tunnel add` with a --trunk that lacks it".to_owned()
    };
    vec![
        format!(
            "take VLAN {vlan} off the tunnels of all hosts, as on `{}`: {removal}",
            tunnel.host
        ),
        format_carried_by_trunk_hint(network),
    ]
}
