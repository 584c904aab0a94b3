//! Compares a tunnel with its record, repairs it, and plans its teardown.
//!
//! The kernel can drift away from a record: a reboot removes the link, or the host gets a new
//! address by DHCP while the tunnel still sends from the old one. A repair plans the tunnel again,
//! and runs whatever steps are missing.

use std::net::IpAddr;

use super::{ExistingTunnelPolicy, key_conflict, list_unrecorded, lock_bridge_if_any, ovs_tunnel};
use crate::address_drift;
use crate::bridge::recorded_vlans::apply_port_vlans_and_probe_for_loop;
use crate::bridge::{host_paths, ovs_bridge, vlan_filtering};
use crate::lifecycle::{self, HostLifecycleRecord};
use crate::loop_detection::LoopCheck;
use crate::ownership::{self, UnavailableForeignLink};
use crate::tunnel_firewall;
use netpipe_base::{Error, Result, command};
use netpipe_context::messages::describe_drift_fixed_by_step;
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::peer_paths::{Detour, compare_recorded_paths_with_routes};
use netpipe_lookup::underlay::{self, SourceAddressStatus};
use netpipe_plan::{HostIpConfigStep, Step, tunnel as plan};
use netpipe_registry::lifecycle::RecordLifecycle;
use netpipe_registry::tunnel::{PeerPath, TunnelRecord};
use netpipe_spec::IfName;
use netpipe_sys::firewall::NftFamily;
use netpipe_sys::link::Link;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

/// Plans making the host match `record`, and removing from its links whatever only `old_record`
/// configured.
pub(super) fn plan_converge_to_record(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    old_record: &TunnelRecord,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    if record.ovs {
        ovs_tunnel::plan_create_or_update_ports(
            ctx,
            old_record,
            record,
            ExistingTunnelPolicy::Respect,
        )
    } else {
        let states = underlay::read_kernel_state_per_tunnel_link(netlink, record)?;
        let bridge = states.first().and_then(|state| state.bridge.as_ref());
        save_tunnel_bridge_owner_or_reject_awaited(ctx, record, bridge)?;
        // Filtering went off beneath a plugged-in trunk on purpose. A bridge that its manager has just
        // created again has merely lost it.
        if let Some(bridge) = bridge
            && record.port_vlans().is_some()
            && states.iter().any(|state| state.vlans.is_some())
            && ownership::is_foreign(ctx, bridge)?
        {
            vlan_filtering::require_enabled_if_foreign(netlink, bridge)?;
        }
        Ok(plan::plan_converging_all_tunnel_links(old_record, record, &states))
    }
}

/// Fails if the tunnel's plan would create a foreign bridge.
pub(super) fn save_tunnel_bridge_owner_or_reject_awaited(
    ctx: &Context,
    record: &TunnelRecord,
    bridge: Option<&Link>,
) -> Result<()> {
    match (&record.bridge, bridge) {
        (None, _) => Ok(()),
        (Some(name), None) => ownership::claim_link_name_unless_foreign_awaited(ctx, name),
        (Some(_), Some(bridge)) => ownership::detect_and_save_link_owner(ctx, bridge),
    }
}

fn plan_missing_parts(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    // With equal old and new records, the plan removes no peers, VLANs or routes.
    let old_record = record;
    plan_converge_to_record(ctx, netlink, old_record, record)
}

fn has_pending_change(record: &TunnelRecord) -> bool {
    record.replaces.is_some()
}

/// Describes how the kernel differs from the record, based on the steps that a repair would run.
/// The list is empty if nothing differs.
pub fn find_drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    lifecycle::reject_record_of_other_netns(ctx, record)?;

    // The command that is changing the tunnel may still be running. Wait for its lock, then read
    // the record again.
    if has_pending_change(record)
        && let Ok(_link_changes_lock) = ctx.lock_bridge_and_tunnel_changes()
    {
        return match ctx.registry()?.tunnel(&record.name)? {
            Some(current_record) => describe_drift(ctx, &current_record),
            None => Ok(Vec::new()),
        };
    }
    describe_drift(ctx, record)
}

/// Returns the wait of a finished tunnel whose foreign bridge is missing.
pub fn find_missing_foreign_bridge_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Option<UnavailableForeignLink>> {
    let Some(bridge) = &record.bridge else {
        return Ok(None);
    };
    if record.is_unfinished()
        || has_pending_change(record)
        || links::find(&mut ctx.open_host_netlink()?, bridge)?.is_some()
    {
        return Ok(None);
    }

    let awaited = ownership::find_awaited_link_if_saved_as_foreign(ctx, bridge)?;
    // A bridge of Open vSwitch has no link while ovs-vswitchd is stopped.
    let tunnel_ctx = super::context_with_tunnel_ovs_db(ctx, record);
    if awaited.is_some() && record.ovs && ovs_bridge::exists(&tunnel_ctx, bridge)? {
        return Ok(None);
    }
    Ok(awaited)
}

/// Returns whether the host lacks the tunnel's source address, as before its network manager has run.
pub fn is_local_address_missing(ctx: &Context, record: &TunnelRecord) -> Result<bool> {
    let status = underlay::detect_moved_or_lost_source_ip(&mut ctx.open_host_netlink()?, record)?;
    Ok(matches!(status, SourceAddressStatus::Lost(_)))
}

/// Returns one line for each difference between the record and the host, without taking a lock.
fn describe_drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    if has_pending_change(record) {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }

    let mut problems = super::host_ends::describe_stale_ends(ctx, record)?;
    if !record.is_waiting_for_absent_hosts() {
        problems.extend(describe_drift_of_links(ctx, record)?);
    }
    Ok(problems)
}

fn describe_drift_of_links(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    let mut netlink = ctx.open_host_netlink()?;
    let name = &record.name;
    let mut problems = describe_broken_links(ctx, &mut netlink, record)?;
    // If a link is missing or has other endpoints, there is no point in listing each setting that
    // it lacks.
    if problems.is_empty() {
        problems = describe_missing_settings(ctx, &mut netlink, record)?;
        problems
            .extend(crate::bridge::mtu_refit::describe_tunnel_lowering_bridge_mtu(ctx, record)?);
    }

    problems.extend(address_drift::describe_dad_failures(&mut netlink, name, &record.addresses)?);

    let current = compare_recorded_paths_with_routes(&mut netlink, record)?;
    let is_recorded = |path: &&PeerPath| {
        record.allowed_egress_path_to_peer(path.peer).is_some_and(|old| old.links == path.links)
    };
    if let Some(path) = current.paths.iter().find(|path| !is_recorded(path)) {
        problems.push(format!("its record lacks the interface that leads to {}", path.peer));
    }
    problems.extend(current.detours.first().map(describe_peer_routed_via_wrong_link));
    let record = &TunnelRecord { paths: current.paths, ..record.clone() };

    // Compare the address from which the tunnel sends with the host's addresses now. The host may
    // have moved to another one, as after a new DHCP lease, or have lost it without a replacement.
    match underlay::detect_moved_or_lost_source_ip(&mut netlink, record)? {
        SourceAddressStatus::Recorded => {}
        SourceAddressStatus::Moved { from, to } => {
            problems.push(format!("it sends from {from}, but the host's address is {to}"));
        }
        SourceAddressStatus::Lost(local) => problems.push(format_lost_local_address(local)),
    }
    Ok(problems)
}

/// Returns one line for each step that a repair would run on the tunnel's existing links.
fn describe_missing_settings(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    let route_steps =
        address_drift::plan_missing_subnet_routes(netlink, &record.name, &record.addresses)?;
    let mut steps = plan_missing_parts(ctx, netlink, record)?;
    // `SetAdmin` only keeps a link down while it joins its bridge, so it stands for no difference.
    steps.retain(|step| !matches!(step, Step::Lan(HostIpConfigStep::SetAdmin { .. })));

    Ok(steps.iter().chain(&route_steps).map(describe_drift_fixed_by_step).collect())
}

/// Describes the kernel links that are missing or have other endpoints. For an Open vSwitch tunnel,
/// describes the errors that its existing ports report.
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

    let kernel_states = underlay::read_kernel_state_per_tunnel_link(netlink, record)?;
    let mut problems = Vec::new();
    for (link, kernel_state) in record.split_into_record_per_link().iter().zip(&kernel_states) {
        if plan::link_matches_record(link, kernel_state) {
            continue;
        }
        let name = &link.name;
        problems.push(match kernel_state.tunnel {
            None => format!("the link `{name}` is missing"),
            Some(_) => format!("the endpoints of link `{name}` differ from the record"),
        });
    }
    Ok(problems)
}

fn describe_peer_routed_via_wrong_link(detour: &Detour) -> String {
    let Detour { peer, route_link, recorded_links } = detour;
    let expected = if recorded_links.is_empty() {
        "the network of the tunnel's address".into()
    } else {
        format!("`{}`", recorded_links.join("` or `"))
    };
    format!("it sends nothing to {peer}, whose route leaves through `{route_link}`, not {expected}")
}

fn format_lost_local_address(local: IpAddr) -> String {
    format!("it sends from {local}, which is not an address of this host")
}

impl HostLifecycleRecord for TunnelRecord {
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

    fn check_reserved(&self, ctx: &Context, later: &[&Self]) -> Result<()> {
        crate::recorded_loops::reject_loop_ignoring_later_tunnels(ctx, None, self, later)
    }

    fn prepare_install(&self, ctx: &Context) -> Result<()> {
        tunnel_firewall::sync_table(ctx)
    }

    /// Restores the recorded VLANs of the bridge's ports, and probes for a loop if the tunnel is
    /// new.
    fn finish_install(
        &self,
        ctx: &Context,
        executor: &mut Executor<'_>,
        is_new: bool,
    ) -> Result<()> {
        match self.bridge.as_ref().filter(|_| !self.is_waiting_for_absent_hosts()) {
            Some(bridge) => apply_port_vlans_and_probe_for_loop(
                ctx,
                executor,
                bridge,
                LoopCheck::select_probe_mode_if_loop_possible(is_new),
            ),
            None => Ok(()),
        }
    }

    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let mut record = self.clone();
        // If the host's address has changed, use the new one as the tunnel's local address. Skip
        // this for an unfinished record, which must be compared with the kernel exactly as it was
        // written.
        if !self.is_unfinished()
            && let SourceAddressStatus::Moved { to, .. } =
                underlay::detect_moved_or_lost_source_ip(netlink, self)?
        {
            record.encap.local = Some(to);
        }
        let mut steps = plan_missing_parts(ctx, netlink, &record)?;
        if !self.is_unfinished() {
            host_paths::skip_routes_that_cut_host_off(netlink, &self.name, &mut steps)?;
        }
        Ok(steps)
    }

    fn plan_deletion(&self, ctx: &Context, _netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        plan_teardown_of_old_and_new_links(ctx, self)
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        let _bridge_lock = lock_bridge_if_any(ctx, self.bridge.as_ref())?;
        // Update the record first, so that the links are recreated with the host's present address.
        let resized = super::mtu::recompute_mtu_if_all_links_missing(ctx, netlink, self)?;
        let updated_record = record_with_current_boot_and_local_ip(ctx, netlink, &resized)?;
        if updated_record != *self {
            ctx.registry()?.update_record(self, &updated_record)?;
        }
        tunnel_firewall::sync_table(ctx)?;
        if self.is_waiting_for_absent_hosts() {
            return Ok(());
        }

        let mut steps = plan_missing_parts(ctx, netlink, &updated_record)?;
        let route_refusal =
            host_paths::skip_routes_that_cut_host_off(netlink, &self.name, &mut steps)?;
        for step in &steps {
            if let Step::Vlan(netpipe_plan::VlanStep::SetFiltering { bridge, .. }) = step {
                host_paths::set_ports_down_if_filtering_cuts_host_off(ctx, netlink, bridge)?;
            }
        }
        host_paths::host_vlans::insert_host_vlan_steps_before_filtering(ctx, &mut steps)?;
        let mut executor = Executor::new(netlink, None, &ctx.interrupt);
        let mut outcome = executor.run_steps(&steps);
        if outcome.is_ok() && !steps.is_empty() {
            outcome = crate::recorded_loops::probe_repaired_tunnel_for_recorded_loop(
                ctx,
                &updated_record,
            );
        }
        keep_or_roll_back_steps(executor, outcome, || Ok(())).map_err(|error| {
            key_conflict::add_key_used_in_other_netns_hint(ctx, &updated_record, error)
        })?;
        // If a link is still missing or wrong after the steps, the repair cannot fix it.
        if let Some(problem) = describe_broken_links(ctx, netlink, &updated_record)?.pop() {
            return Err(Error::failed(problem)
                .with_hint(format!("recreate it: {}", command!("netpipe tunnel del", self.name))));
        }

        let route_steps = address_drift::plan_missing_subnet_routes(
            netlink,
            &updated_record.name,
            &updated_record.addresses,
        )?;
        run_steps_or_roll_back(ctx, netlink, &route_steps)?;
        crate::direct_route::enable_forwarding_on_new_link(ctx, &updated_record.name);

        if let Some(detour) =
            compare_recorded_paths_with_routes(netlink, &updated_record)?.detours.first()
        {
            return Err(Error::failed(describe_peer_routed_via_wrong_link(detour)).with_hint(
                "restore the route, or repeat `netpipe tunnel add` with --exact and another --local",
            ));
        }

        // The links are restored, but cannot work while the host lacks their source address.
        match underlay::detect_moved_or_lost_source_ip(netlink, &updated_record)? {
            SourceAddressStatus::Lost(local) => {
                Err(Error::failed(format_lost_local_address(local)).with_hint(
                    "give the host that address again, or repeat `netpipe tunnel add` with --exact",
                ))
            }
            _ => route_refusal.map_or(Ok(()), Err),
        }
    }

    fn gc_reason(
        &self,
        ctx: &Context,
        _netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        // `gc` never removes an active tunnel. It only reports an error if the record was written
        // in another network namespace.
        lifecycle::reject_record_of_other_netns(ctx, self)?;
        Ok(None)
    }

    fn delete_record(&self, ctx: &Context) -> Result<()> {
        ctx.registry()?.delete_tunnel(self)?;
        tunnel_firewall::sync_table_or_warn(ctx);
        Ok(())
    }
}

/// Reads the tunnel's record, after finishing or undoing an interrupted creation or removal.
/// Returns `None` if no record remains.
pub fn load_and_recover(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };

    Ok(lifecycle::finish_or_undo_interrupted_record(ctx, &mut ctx.open_host_netlink()?, &record)?
        .into_remaining_record())
}

/// Returns a copy of the record in which the facts about the host are up to date:
///
/// - The boot ID, and the cookie that identifies the host's network namespace.
/// - The paths to the peers, and the MTU of the tunnel's link.
/// - The local address, if the host's source address has changed.
/// - `bridge_mtu`, the bridge's MTU from before the tunnel lowered it. A value from this boot is
///   kept. Otherwise it is the bridge's present MTU, if that is larger than the tunnel's.
pub(super) fn record_with_current_boot_and_local_ip(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelRecord> {
    let bridge = match &record.bridge {
        Some(name) => links::find(netlink, name)?,
        None => None,
    };
    let record = &super::mtu::build_record_with_mtu_fitted_to_bridge(ctx, record)?;
    let current_bridge_mtu = plan::bridge_mtu_if_too_large(bridge.as_ref(), record.port_mtu());

    let is_same_boot = record.boot_id == ctx.boot_id()?;
    let recorded_bridge_mtu = if is_same_boot { record.bridge_mtu } else { None };

    let mut after = TunnelRecord {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        bridge_mtu: recorded_bridge_mtu.or(current_bridge_mtu),
        paths: compare_recorded_paths_with_routes(netlink, record)?.paths,
        ..record.clone()
    };
    if let SourceAddressStatus::Moved { to, .. } =
        underlay::detect_moved_or_lost_source_ip(netlink, &after)?
    {
        after.encap.local = Some(to);
        after.paths = compare_recorded_paths_with_routes(netlink, &after)?.paths;
    }
    after.prune_hosts_and_set_record_version();
    Ok(after)
}

/// Plans removing the tunnel's links, including those of the old record during an unfinished
/// change.
pub fn plan_teardown_of_old_and_new_links(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for version in record.this_and_replaced_tunnel_record() {
        steps.extend(plan_teardown(ctx, version)?);
    }
    Ok(steps)
}

/// Plans removing the tunnel's links or ports, and an automatically created bridge that is left
/// unused.
pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    if record.ovs {
        return ovs_tunnel::plan_teardown(ctx, record);
    }

    // Keep a bridge that has recorded attachments: it is removed with the last attachment. A bridge
    // with ports that netpipe did not add is kept in any case.
    let is_bridge_used = match &record.bridge {
        Some(name) => ctx.registry()?.link_is_used_on_machine(name)?,
        None => false,
    };
    Ok(plan::plan_deleting_tunnel_and_unused_bridge(record, is_bridge_used))
}

/// Returns whether a repair should write the tunnels' nftables table. A tunnel whose record is lost
/// or unreadable keeps its rules.
pub fn is_tunnel_nftables_table_outdated(ctx: &Context) -> Result<bool> {
    Ok(match tunnel_firewall::plan_table_change(ctx)? {
        None => false,
        Some(tunnel_firewall::TableChange::Create(_)) => NftFamily::Inet.is_supported(),
        Some(_) => {
            let records = ctx.registry()?.list_tunnels_with_decode_errors()?;
            records.iter().all(Result::is_ok) && list_unrecorded(ctx)?.is_empty()
        }
    })
}
