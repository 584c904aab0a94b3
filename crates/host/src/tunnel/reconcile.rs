//! Tunnels in `check --repair` and `gc`.

use std::net::IpAddr;

use super::{build_minimal_record, key_conflict, lock_bridge_if_any, ovs_tunnel};
use crate::address_drift;
use crate::bridge::recorded_vlans::apply_port_vlans_and_probe_for_loop;
use crate::lifecycle::{self, RecordedPortRouteOrTunnel};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::messages::describe_drift_fixed_by_step;
use netpipe_context::undo::{first_failed_step_error, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::underlay::{self, SourceAddressStatus};
use netpipe_plan::{HostIpConfigStep, Step, TunnelStep, tunnel as plan};
use netpipe_registry::keys;
use netpipe_registry::lifecycle::RecordLifecycle;
use netpipe_registry::record::decode;
use netpipe_registry::tunnel::{TunnelRecord, peer_link_name};
use netpipe_spec::{IfName, VlanEdits};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::tunnel::{self, KernelTunnel};
use netpipe_sys::{bridge_vlan, fdb};

/// The steps that bring the host to `record`, and take away what only `earlier` has set up on its links.
pub(super) fn plan_converge_to_record(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: &TunnelRecord,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    if record.ovs {
        ovs_tunnel::plan_create_or_update_ports(ctx, earlier, record, false)
    } else {
        Ok(plan::converge_all_links_steps(
            earlier,
            record,
            &underlay::read_kernel_state_per_tunnel_link(netlink, record)?,
        ))
    }
}

/// Describes how the kernel differs from the record, by the steps that a repair would run.
pub fn find_drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    lifecycle::reject_record_of_other_netns(ctx, record)?;
    // The command may still be running.
    if record.replaces.is_some()
        && let Ok(_change) = ctx.lock_link_changes()
    {
        let now = ctx.registry()?.tunnel(&record.name)?;
        return now.map_or(Ok(Vec::new()), |now| describe_drift(ctx, &now));
    }
    describe_drift(ctx, record)
}

fn describe_drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    if record.replaces.is_some() {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }
    let mut netlink = ctx.open_host_netlink()?;
    let name = &record.name;
    let mut lines = describe_broken_links(ctx, &mut netlink, record)?;
    if lines.is_empty() {
        let routes =
            address_drift::plan_missing_subnet_routes(&mut netlink, name, &record.addresses)?;
        let mut steps = plan_converge_to_record(ctx, &mut netlink, record, record)?;
        steps.retain(|step| !matches!(step, Step::Lan(HostIpConfigStep::SetAdmin { .. })));
        lines.extend(
            steps
                .iter()
                .chain(&routes)
                .map(describe_drift_fixed_by_step),
        );
    }
    lines.extend(address_drift::describe_dad_failures(
        &mut netlink,
        name,
        &record.addresses,
    )?);
    match underlay::detect_moved_or_lost_source_ip(&mut netlink, record)? {
        SourceAddressStatus::Recorded => {}
        SourceAddressStatus::Moved { from, to } => {
            lines.push(format!(
                "it sends from {from}, but the host's address is {to}"
            ));
        }
        SourceAddressStatus::Lost(local) => lines.push(format_lost_local_address(local)),
    }
    Ok(lines)
}

fn describe_broken_links(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    if record.ovs {
        let ports = ovs_tunnel::list_ports_of_tunnel(ctx, record)?.into_iter();
        return Ok(ports
            .filter_map(|port| Some(format!("Open vSwitch: {}", port.error?)))
            .collect());
    }
    let links =
        record
            .per_link_records()
            .into_iter()
            .zip(underlay::read_kernel_state_per_tunnel_link(
                netlink, record,
            )?);
    let broken = links.filter(|(link, have)| !plan::link_matches_record(link, have));
    let lines = broken.map(|(TunnelRecord { name, .. }, have)| match have.tunnel {
        None => format!("the link `{name}` is missing"),
        Some(_) => format!("the link `{name}` has other ends than recorded"),
    });
    Ok(lines.collect())
}

/// Whether a link belongs to the mesh of this name.
fn is_mesh_peer_link(found: &KernelTunnel, mesh: &str) -> bool {
    found
        .encap
        .remote
        .is_some_and(|peer| peer_link_name(mesh, peer) == found.link.name)
}

fn format_lost_local_address(local: IpAddr) -> String {
    format!("it sends from {local}, which is no address of this host")
}

/// The names of the tunnels that have netpipe's mark but no record, not even an unreadable one.
pub fn list_unrecorded(ctx: &Context) -> Result<Vec<String>> {
    let records = ctx.registry()?.tunnel_record_results()?.into_iter();
    let unreadable: Vec<_> = records.filter_map(|one| Some(one.err()?.0)).collect();
    let found = tunnel::list(&mut ctx.open_host_netlink()?);
    let mut names = Vec::new();
    for found in found.or_fail_with(|| "cannot list tunnels".into())? {
        let owns = |name: &String| *name == found.link.name || is_mesh_peer_link(&found, name);
        if !unreadable.iter().any(owns) && key_conflict::is_own_unrecorded_tunnel(ctx, &found)? {
            names.push(found.link.name);
        }
    }
    Ok(names)
}

/// Deletes the link if it still has no record, and returns whether it did.
pub fn delete_own_unrecorded_tunnel(ctx: &Context, name: &IfName) -> Result<bool> {
    let _lock = ctx.lock_tunnel(name)?;
    let cannot = || format!("cannot look up the link `{name}`");
    let mut netlink = ctx.open_host_netlink()?;
    let found = match tunnel::find(&mut netlink, name.as_str()).or_fail_with(cannot)? {
        Some(found) if key_conflict::is_own_unrecorded_tunnel(ctx, &found)? => found,
        _ => return Ok(false),
    };
    let step = Step::Tunnel(TunnelStep::Del {
        name: name.clone(),
        mark: found.link.alias,
        group: 0,
    });
    first_failed_step_error(
        Executor::new(&mut netlink, None, &ctx.interrupt).run_steps_best_effort(&[step]),
    )
    .map(|()| true)
}

/// Records a marked tunnel that has no record: as the host remembers it, or else as the kernel has it.
pub fn adopt_unrecorded(ctx: &Context, name: &IfName) -> Result<()> {
    let _lock = ctx.lock_tunnel(name)?;
    let cannot = || format!("cannot look up the link `{name}`");
    let mut netlink = ctx.open_host_netlink()?;
    let found = match tunnel::find(&mut netlink, name.as_str()).or_fail_with(cannot)? {
        Some(found) if key_conflict::is_own_unrecorded_tunnel(ctx, &found)? => found,
        _ => return Ok(()),
    };
    let tunnels = tunnel::list(&mut netlink).or_fail_with(cannot)?;
    if tunnels
        .iter()
        .any(|mesh| is_mesh_peer_link(&found, &mesh.link.name))
    {
        // It is recorded together with the mesh's first link.
        return Ok(());
    }
    let key = keys::tunnel_key(&ctx.host, name);
    if let Some(value) = ctx.records.journal_records().get(&key) {
        return ctx
            .registry()?
            .insert_record(&decode::<TunnelRecord>(&key, value)?);
    }
    let all = links::list(&mut netlink)?;
    let named = |index: Option<u32>| -> Option<IfName> {
        let link = all.iter().find(|link| Some(link.index) == index)?;
        link.name.parse().ok()
    };
    let mut addresses = links::list_addresses(&mut netlink)?;
    addresses.retain(|one| one.link == found.link.index && !one.link_scope && !one.temporary);
    let mut peers = fdb::list_flood_remotes(&mut netlink, found.link.index).unwrap_or_default();
    peers.retain(|peer| Some(*peer) != found.encap.remote && !peer.is_multicast());
    let further = tunnels
        .iter()
        .filter(|one| is_mesh_peer_link(one, name.as_str()));
    peers.extend(further.filter_map(|one| one.encap.remote));
    let mut vlans = VlanEdits::default();
    if let Some(bridge) = all
        .iter()
        .find(|it| Some(it.index) == found.link.master && it.vlan_filtering)
    {
        let now =
            bridge_vlan::get_port_vlans(&mut netlink, found.link.index).or_fail_with(cannot)?;
        vlans = vlans.updated_for_vlan_command(&now.all_vlans(), &now, bridge.default_pvid);
    }
    ctx.registry()?.insert_record(&TunnelRecord {
        dev: named(found.dev),
        mac: found.link.mac,
        mtu: found.link.mtu,
        fragments: found.fragments,
        bridge: named(found.link.master),
        vlans,
        addresses: addresses.iter().map(|one| one.ip).collect(),
        peers,
        ..build_minimal_record(ctx, name, found.encap)?
    })
}

impl RecordedPortRouteOrTunnel for TunnelRecord {
    const REMOVED_MESSAGE: &'static str = "removed, to finish an interrupted command";
    const REUSES_RECORD_AFTER_REBOOT: bool = true;

    fn lifecycle(&self) -> RecordLifecycle {
        self.as_lifecycle()
    }

    fn with_lifecycle(&self, lifecycle: RecordLifecycle) -> Self {
        Self {
            state: lifecycle.state,
            removing: lifecycle.leaving,
            boot_id: lifecycle.boot_id,
            host_cookie: lifecycle.host_cookie,
            ..self.clone()
        }
    }

    fn display_name(&self) -> String {
        format!("tunnel {}", self.name)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<FileLock>> {
        Ok(vec![ctx.lock_tunnel(&self.name)?])
    }

    fn lock_for_removal(&self, ctx: &Context) -> Result<Option<FileLock>> {
        lock_bridge_if_any(ctx, self.bridge.as_ref())
    }

    fn finish_install(
        &self,
        ctx: &Context,
        executor: &mut Executor<'_>,
        is_new: bool,
    ) -> Result<()> {
        self.bridge.iter().try_for_each(|bridge| {
            apply_port_vlans_and_probe_for_loop(ctx, executor, bridge, is_new)
        })
    }

    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let mut record = self.clone();
        // A pending record is judged as it was written.
        if !self.is_unfinished()
            && let SourceAddressStatus::Moved { to, .. } =
                underlay::detect_moved_or_lost_source_ip(netlink, self)?
        {
            record.encap.local = Some(to);
        }
        plan_converge_to_record(ctx, netlink, &record, &record)
    }

    fn plan_deletion(&self, ctx: &Context, _netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        plan_teardown_of_old_and_new_links(ctx, self)
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        let _bridge = self.lock_for_removal(ctx)?;
        let record = record_with_current_boot_and_local_ip(ctx, netlink, self)?;
        if record != *self {
            ctx.registry()?.update_record(self, &record)?;
        }
        let steps = plan_converge_to_record(ctx, netlink, &record, &record)?;
        run_steps_or_roll_back(ctx, netlink, &steps)
            .map_err(|error| key_conflict::add_key_used_in_other_netns_hint(ctx, &record, error))?;
        if let Some(why) = describe_broken_links(ctx, netlink, &record)?.pop() {
            return Err(Error::failed(why)
                .with_hint(format!("recreate it: netpipe tunnel del {}", self.name)));
        }
        let routes =
            address_drift::plan_missing_subnet_routes(netlink, &record.name, &record.addresses)?;
        run_steps_or_roll_back(ctx, netlink, &routes)?;
        crate::direct_route::enable_forwarding_on_new_link(ctx, &record.name);
        match underlay::detect_moved_or_lost_source_ip(netlink, &record)? {
            SourceAddressStatus::Lost(local) => {
                Err(Error::failed(format_lost_local_address(local)).with_hint(
                    "give the host that address again, or repeat `netpipe tunnel add` with --exact",
                ))
            }
            _ => Ok(()),
        }
    }

    fn gc_reason(
        &self,
        ctx: &Context,
        _netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        lifecycle::reject_record_of_other_netns(ctx, self).map(|()| None)
    }

    fn delete_record(&self, ctx: &Context) -> Result<()> {
        ctx.registry()?.delete_tunnel(self)
    }
}

pub fn load_and_recover(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };
    Ok(
        lifecycle::finish_or_undo_interrupted_record(ctx, &mut ctx.open_host_netlink()?, &record)?
            .into_remaining_record(),
    )
}

/// The record from which its links are recreated: with this boot's id, the host's address, and the
/// bridge's current MTU, which removing the tunnel restores.
pub(super) fn record_with_current_boot_and_local_ip(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelRecord> {
    let bridge = record
        .bridge
        .as_ref()
        .map(|name| links::find(netlink, name));
    let lowered = plan::bridge_mtu_if_too_large(bridge.transpose()?.flatten().as_ref(), record.mtu);
    // A bridge MTU from an earlier boot is stale.
    let same_boot = record.boot_id == ctx.boot_id()?;
    let noted = record.bridge_mtu.filter(|_| same_boot);
    let mut after = TunnelRecord {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        bridge_mtu: noted.or(lowered),
        ..record.clone()
    };
    if let SourceAddressStatus::Moved { to, .. } =
        underlay::detect_moved_or_lost_source_ip(netlink, record)?
    {
        after.encap.local = Some(to);
    }
    Ok(after)
}

pub fn plan_teardown_of_old_and_new_links(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for version in record.current_and_replaced() {
        steps.extend(plan_teardown(ctx, version)?);
    }
    Ok(steps)
}

pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    if record.ovs {
        return ovs_tunnel::plan_teardown(ctx, record);
    }
    // A bridge with foreign ports stays anyway. One with recorded attachments is removed with the
    // last of them.
    let used = match &record.bridge {
        Some(name) => ctx.registry()?.link_is_used_on_machine(name)?,
        None => false,
    };
    Ok(plan::delete_links_and_bridge_steps(record, used))
}
