//! Implements `netpipe tunnel add`, `del` and `list`, for GRE, VXLAN and Geneve tunnels between
//! hosts.
//!
//! A tunnel is recorded, so that a repair recreates it, and lowers the MTUs of its bridge's
//! attachments. A kernel VXLAN tunnel reaches all peers with one link. The other kinds, and tunnels
//! on Open vSwitch, need a link or port per peer. A tunnel without a record is one of these:
//! - *Foreign*: it lacks the owner mark. It is listed, but never removed.
//! - *Unrecorded*: it has this host's mark, as after the store was lost. An Open vSwitch tunnel
//!   gets a record when a command changes it. A kernel tunnel is left to `netpipe gc`.

pub mod amend;
mod delete_together;
mod draft;
mod dry_run;
pub mod exact;
mod footprint;
mod group;
mod history_file;
mod host_ends;
pub mod hosts;
mod key_conflict;
mod link_changes;
mod mtu;
mod named_options;
pub mod ovs_tunnel;
mod peer;
mod port_mtu;
mod reconcile;
mod transition;
mod unrecorded;
mod validate;

pub use delete_together::delete_together;
pub use draft::predict_record;
pub use dry_run::{dry_run_add, dry_run_delete};
pub use group::add_group;
pub use named_options::{keep_unnamed_options, tunnel_matches_all_given_options};
pub use peer::{add as add_peer, delete as delete_peer, list as list_peers};
pub use reconcile::{
    find_drift, find_missing_foreign_bridge_of_tunnel, is_local_address_missing,
    is_tunnel_nftables_table_outdated,
};
pub use unrecorded::{adopt_unrecorded, delete_own_unrecorded_tunnel, list_unrecorded};

use crate::bridge::{self, ovs_bridge};
use crate::lifecycle::{self, HostLifecycleRecord as _, WriteFirewallGuardsFn};
use crate::tunnel_firewall;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::messages::with_error_context;
use netpipe_context::{Context, links};
use netpipe_registry::record::{RECORD_VERSION, RecordState};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelEncapParams, TunnelKind, TunnelSpec, VlanEdits};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::tunnel::{self, KernelTunnel};
use ovs_tunnel::OvsTunnelPort;

/// How planning treats a tunnel or link that already has the requested name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingTunnelPolicy {
    /// Plan only what the existing tunnel lacks, and fail if another link or port has the name.
    Respect,
    /// Plan as if the name were unused, because the existing tunnel is being replaced.
    Ignore,
}

impl ExistingTunnelPolicy {
    pub fn ignore_existing_tunnel_if_replaced(is_replaced: bool) -> Self {
        if is_replaced { Self::Ignore } else { Self::Respect }
    }
}

#[derive(Debug)]
pub struct TunnelAddOutcome {
    pub record: TunnelRecord,
    /// Whether the tunnel was created or changed. False if it already matched the request.
    pub changed: bool,
}

/// One row of `tunnel list`: a tunnel's record, its live state, or both.
#[derive(Debug, Default)]
pub struct TunnelListEntry {
    /// `None` for a tunnel that netpipe has no record of.
    pub record: Option<TunnelRecord>,
    /// The tunnel's kernel link, or the first link if the tunnel has one link per peer. `None` for
    /// Open vSwitch, or if one of the recorded links is missing.
    pub kernel_tunnel: Option<KernelTunnel>,
    /// The port of an Open vSwitch tunnel. `None` for a kernel tunnel, or if one of the recorded
    /// ports is missing.
    pub ovs_port: Option<OvsTunnelPort>,
}

impl TunnelListEntry {
    pub fn name(&self) -> &str {
        match (&self.record, &self.kernel_tunnel, &self.ovs_port) {
            (Some(record), ..) => record.name.as_str(),
            (None, Some(kernel_tunnel), _) => &kernel_tunnel.link.name,
            (None, None, Some(port)) => &port.name,
            (None, None, None) => "",
        }
    }
}

/// Creates a tunnel. If the tunnel exists, adds the links, peers and VLANs that it lacks.
///
/// # Errors
/// Returns a conflict if the name, key or VNI is in use, or if the existing tunnel has other
/// options. If a step fails, the earlier steps are rolled back.
pub fn add(
    ctx: &Context,
    spec: &TunnelSpec,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let ValidatedRequest { spec, is_ovs } = &normalise_and_validate(ctx, spec)?;
    // Another command may be changing this tunnel, or may have been killed while doing so.
    transition::await_or_finish_pending_change(ctx, &spec.name, write_guards)?;
    // The bridge may be missing, as after a reboot. Recreating it takes the bridge's lock, so that
    // comes before `lock_and_add`.
    if let Some(bridge_name) = &spec.bridge {
        bridge::repair::recreate_if_missing(ctx, bridge_name)?;
    }

    let outcome = with_error_context(&cannot_add_tunnel_error_prefix(spec), || {
        lock_and_add(ctx, spec, *is_ovs, write_guards)
    })?;

    adapt_mtus_and_forwarding_to_tunnel(ctx, spec, &outcome.record);
    hosts::record_peer_hosts_of_tunnels_or_warn(ctx);
    Ok(outcome)
}

fn lock_and_add(
    ctx: &Context,
    spec: &TunnelSpec,
    is_ovs: bool,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let _tunnel_lock = ctx.lock_tunnel(&spec.name)?;
    // An Open vSwitch tunnel that has lost its record gets one, and so counts as existing below.
    if is_ovs {
        ovs_tunnel::adopt_if_unrecorded(ctx, &spec.name)?;
    }
    let existing_record = reconcile::load_and_recover(ctx, &spec.name)?;
    let _bridge_lock = lock_bridge_if_any(ctx, spec.bridge.as_ref())?;
    let mut netlink = ctx.open_host_netlink()?;

    if let Some(record) = existing_record {
        draft::check_matches_request(&record, spec)?;
        let after = amend::with_requested_peers_and_vlans(&record, spec);
        let amendment = amend::TunnelAmendment::new(ctx, &record, after)?;
        return amendment.apply(ctx, write_guards);
    }

    let planned_bridge = None;
    let tunnel_draft = draft::reclaim_ips_and_plan_tunnel(
        ctx,
        &mut netlink,
        spec,
        is_ovs,
        ExistingTunnelPolicy::Respect,
        planned_bridge,
    )?;
    let previous_record = None;
    let creation = lifecycle::install_after_writing_firewall_rules(
        ctx,
        &mut netlink,
        previous_record,
        &tunnel_draft.record,
        &tunnel_draft.steps,
        write_guards,
    );
    Ok(TunnelAddOutcome {
        record: clear_stale_vlans_after_tunnel_creation(ctx, tunnel_draft, creation)?,
        changed: true,
    })
}

/// Completes the `creation` of a new tunnel, or its error, while its locks are still held.
fn clear_stale_vlans_after_tunnel_creation(
    ctx: &Context,
    tunnel_draft: draft::TunnelDraft,
    creation: Result<TunnelRecord>,
) -> Result<TunnelRecord> {
    let record = creation.map_err(|error| {
        key_conflict::add_key_used_in_other_netns_hint(ctx, &tunnel_draft.record, error)
    })?;

    // Forget any VLANs that were recorded for an earlier bridge port of this name.
    if let Some(bridge_name) = &record.bridge {
        bridge::recorded_vlans::delete_recorded_vlans_of_port(ctx, bridge_name, &record.name)?;
    }

    for warning in tunnel_draft.warnings {
        ctx.warn(warning);
    }
    Ok(record)
}

/// Fits the host to an added tunnel. The caller must hold no lock.
fn adapt_mtus_and_forwarding_to_tunnel(ctx: &Context, spec: &TunnelSpec, record: &TunnelRecord) {
    port_mtu::lower_attachment_mtus(ctx, record);
    crate::direct_route::enable_forwarding_on_new_link(ctx, &spec.name);
    warn_of_firewall_and_networkd(ctx, spec, record);
}

fn warn_of_firewall_and_networkd(ctx: &Context, spec: &TunnelSpec, record: &TunnelRecord) {
    tunnel_firewall::warn_if_kernel_cannot_filter_vxlan_peers(ctx, record);
    if !spec.routes.is_empty() {
        crate::firewall_check::warn_nat_networks_unreachable_by_route(ctx);
    }

    // Skip the warning about systemd-networkd for an Open vSwitch tunnel, which has no kernel link
    // of this name.
    let tunnel_links = [(spec.name.as_str(), record.encap.link_kind())];
    let advice = netpipe_lookup::network_manager::advice_for_catch_all_network_file(&tunnel_links);
    if let Some(advice) = advice
        && !record.ovs
    {
        ctx.warn(advice.to_string());
    }

    crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
        let name = spec.name.as_str();
        collector.check_tunnel(name, &record.encap, &record.peers)?;
        for subnet in &spec.routes {
            collector.collect_rules_blocking_routed_subnet(name, *subnet)?;
        }
        if let Some(bridge) = &spec.bridge
            && !record.ovs
        {
            // The containers' subnets are not known here, hence the empty list.
            collector.check_bridge(bridge.as_str(), &[])?;
        }
        Ok(())
    });
}

struct ValidatedRequest {
    spec: TunnelSpec,
    is_ovs: bool,
}

/// Validates a request, after replacing the bridge's name with its canonical name and, for Open
/// vSwitch, the kind `gre` with `gretap`.
fn normalise_and_validate(ctx: &Context, spec: &TunnelSpec) -> Result<ValidatedRequest> {
    let mut spec = spec.clone();
    spec.bridge = spec.bridge.map(|name| ctx.canonical_link_name(&name)).transpose()?;

    let is_ovs = match &spec.bridge {
        Some(bridge) => ovs_bridge::name_refers_to_ovs(ctx, bridge)?,
        None => false,
    };

    // The `gre` port type of Open vSwitch carries Ethernet frames, like the kernel's `gretap`.
    if is_ovs && spec.kind == TunnelKind::Gre {
        spec.kind = TunnelKind::Gretap;
    }

    let spec = spec.validated()?;
    if is_ovs {
        with_error_context(&cannot_add_tunnel_error_prefix(&spec), || {
            ovs_tunnel::reject_unsupported_options(&spec)
        })?;
    }

    Ok(ValidatedRequest { spec, is_ovs })
}

fn cannot_add_tunnel_error_prefix(spec: &TunnelSpec) -> String {
    format!("cannot add tunnel `{}`", spec.name)
}

/// Returns the error that `add` would report because the request contradicts the record, or `None`
/// if the two agree.
pub fn find_request_mismatch(record: &TunnelRecord, spec: &TunnelSpec) -> Option<Error> {
    draft::check_matches_request(record, spec).err()
}

/// Fails if a request without VLANs names an existing trunk tunnel that has no native (untagged)
/// VLAN.
pub fn reject_tagged_only_trunk(ctx: &Context, spec: &TunnelSpec) -> Result<()> {
    let trunk = ctx.registry()?.tunnel(&spec.name)?.and_then(|record| record.vlans.as_trunk());

    match trunk {
        Some(trunk) if trunk.native().is_none() && spec.vlans.is_empty() => Err(Error::conflict(
            format!("the tunnel `{}` carries only the VLANs {trunk}", spec.name),
        )
        .with_hint("specify the options `vlan` and `trunk`, or another key or VNI")),
        _ => Ok(()),
    }
}

/// Removes a tunnel that netpipe created, and returns whether it existed.
///
/// The record's `removing` flag is set first, so that a killed removal can be finished. Then the
/// containers' MTUs are raised, the links and the record are deleted, and the bridge's own MTU is
/// restored.
///
/// # Errors
/// Returns a conflict if netpipe did not create the tunnel, or else the error of the step that
/// failed.
pub fn delete(ctx: &Context, name: &IfName) -> Result<bool> {
    with_error_context(&cannot_remove_tunnel_error_prefix(name), || {
        let _link_changes_lock = ctx.lock_bridge_and_tunnel_changes()?;
        let Some(record) = mark_for_removal(ctx, name)? else {
            return Ok(false);
        };
        // Containers must be locked before the tunnel is, so their MTUs are raised here, between
        // setting the record's `removing` flag and deleting the links.
        port_mtu::raise_attachment_mtus(ctx, &record);

        let netlink = &mut ctx.open_host_netlink()?;
        let _tunnel_lock = ctx.lock_tunnel(name)?;
        finish_marked_removal(ctx, netlink, &record)?;
        Ok(true)
    })
}

/// Sets the `removing` flag in the tunnel's stored record, and returns the record. Returns `None`
/// if there is no such tunnel.
fn mark_for_removal(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let _tunnel_lock = ctx.lock_tunnel(name)?;
    // A tunnel without a record must not be removed, unless it is netpipe's on Open vSwitch.
    // In that case it gets a record now.
    if ctx.registry()?.tunnel(name)?.is_none() {
        reject_foreign_tunnel(ctx, name)?;
        ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
    }

    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };
    lifecycle::reject_record_of_other_netns(ctx, &record)?;

    let _bridge_lock = lock_bridge_if_any(ctx, record.bridge.as_ref())?;
    check_removal_keeps_host_online(ctx, &record)?;
    let marked_record = record.with_lifecycle(record.lifecycle().with_removal_flag_set());
    ctx.registry()?.update_record(&record, &marked_record)?;
    Ok(Some(marked_record))
}

/// Fails if the host depends on the tunnel, unless its removal has begun and has to be finished.
fn check_removal_keeps_host_online(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    if record.removing || (record.ovs && !ctx.has_ovs()) {
        return Ok(());
    }
    let steps = reconcile::plan_teardown_of_old_and_new_links(ctx, record)?;
    bridge::host_paths::reject_steps_that_cut_host_off(ctx, &steps)
}

/// Removes the links and the record of a tunnel that is marked for removal, unless a repair has
/// done so meanwhile. The caller holds the tunnel's lock.
fn finish_marked_removal(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    marked: &TunnelRecord,
) -> Result<()> {
    let current_record = ctx.registry()?.tunnel(&marked.name)?;
    if let Some(record) = current_record
        && record.removing
    {
        lifecycle::remove_port_route_or_tunnel(ctx, netlink, &record)?;
    }

    match &marked.bridge {
        Some(bridge) => restore_bridge_after_removal(ctx, netlink, bridge, marked),
        None => Ok(()),
    }
}

/// Undoes a removed tunnel's effect on its bridge's MTU. Also deletes the record of an
/// automatically created bridge that no longer exists.
fn restore_bridge_after_removal(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    removed: &TunnelRecord,
) -> Result<()> {
    // If the bridge has exactly the tunnel's MTU, the tunnel was probably what held it down.
    let has_tunnel_mtu = !removed.ovs
        && links::find(netlink, bridge)?.is_some_and(|link| link.mtu == removed.port_mtu());
    if has_tunnel_mtu {
        bridge::mtu::recompute_and_set_kernel_bridge_mtu(ctx, bridge)?;
    }

    // A tunnel with an MTU too small for IPv6 has reset the bridge's IPv6 sysctls.
    bridge::mtu::disable_accept_ra_again(ctx, bridge, removed.port_mtu())?;
    bridge::bridge_record::delete_if_auto_bridge_gone(ctx, bridge)?;
    Ok(())
}

fn cannot_remove_tunnel_error_prefix(name: &IfName) -> String {
    format!("cannot remove tunnel `{name}`")
}

fn reject_foreign_tunnel(ctx: &Context, name: &IfName) -> Result<()> {
    reject_mesh_peer_link(ctx, name)?;

    let lookup = tunnel::find(&mut ctx.open_host_netlink()?, name.as_str());
    match lookup.or_fail_with(|| format!("cannot look up the link `{name}`"))? {
        // The kernel has no tunnel of this name, but Open vSwitch may.
        None => ovs_tunnel::reject_foreign_port(ctx, name),
        Some(kernel_tunnel) if key_conflict::is_own_unrecorded_tunnel(ctx, &kernel_tunnel)? => {
            Err(Error::conflict("it has lost its record").with_hint("`netpipe gc` removes it"))
        }
        Some(_) if tunnel::is_fallback_device(name.as_str()) => Err(Error::conflict(
            "it is the kernel's fallback device, which carries no traffic and cannot be removed",
        )),
        Some(_) => Err(Error::conflict("it is not managed by netpipe, so it was not removed")
            .with_hint(format!("remove it yourself: {}", command!("ip link del", name)))),
    }
}

/// Lists all tunnels of the host, whoever created them. Warns about each unreadable record.
pub fn list_recorded_and_foreign(ctx: &Context) -> Result<Vec<TunnelListEntry>> {
    let mut kernel_tunnels = tunnel::list(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot list tunnels".into())?;
    // An unreachable Open vSwitch causes only a warning, so that the kernel's tunnels are still
    // listed.
    let mut ports = ovs_tunnel::list(ctx).unwrap_or_else(|error| {
        ctx.warn(format!("Open vSwitch tunnels are not listed: {error}"));
        Vec::new()
    });

    let mut entries = Vec::new();
    for record in ctx.registry()?.list_tunnels_with_decode_errors()? {
        match record {
            Ok(record) => {
                entries.push(extract_tunnel_links_into_list_entry(
                    record,
                    &mut kernel_tunnels,
                    &mut ports,
                ));
            }
            Err((_, error)) => ctx.warn(error.to_string()),
        }
    }

    for kernel_tunnel in kernel_tunnels {
        entries.push(TunnelListEntry {
            kernel_tunnel: Some(kernel_tunnel),
            ..TunnelListEntry::default()
        });
    }
    for port in ports {
        entries.push(TunnelListEntry { ovs_port: Some(port), ..TunnelListEntry::default() });
    }

    entries.sort_by(|a, b| a.name().cmp(b.name()));
    Ok(entries)
}

/// Removes a recorded tunnel's links from `kernel_tunnels` and `ports`, and returns its list entry.
fn extract_tunnel_links_into_list_entry(
    record: TunnelRecord,
    kernel_tunnels: &mut Vec<KernelTunnel>,
    ports: &mut Vec<OvsTunnelPort>,
) -> TunnelListEntry {
    let link_records = record.split_into_record_per_link();
    // A kernel link is recognised by the alias that netpipe gave it. An Open vSwitch port must be
    // netpipe's (`owned`), and have one of the record's names.
    let is_recorded_link = |tunnel: &mut KernelTunnel| {
        link_records.iter().any(|link| tunnel.link.alias == Some(link.owner_mark()))
    };
    let is_recorded_port = |port: &mut OvsTunnelPort| port.owned && record.has_link(&port.name);
    let matching_tunnels: Vec<_> = kernel_tunnels.extract_if(.., is_recorded_link).collect();
    let matching_ports: Vec<_> = ports.extract_if(.., is_recorded_port).collect();

    // If any link of the tunnel is missing, the entry shows just the record.
    let has_all_links = matching_tunnels.len() + matching_ports.len() == link_records.len();
    if !has_all_links {
        return TunnelListEntry { record: Some(record), ..TunnelListEntry::default() };
    }

    // A tunnel may have one link per peer. Show the link that has the tunnel's own name.
    let kernel_tunnel =
        matching_tunnels.into_iter().find(|tunnel| tunnel.link.alias == Some(record.owner_mark()));
    let ovs_port = matching_ports.into_iter().find(|port| port.name == record.name.as_str());
    TunnelListEntry { record: Some(record), kernel_tunnel, ovs_port }
}

pub fn require_recorded_or_foreign_tunnel(ctx: &Context, name: &IfName) -> Result<TunnelListEntry> {
    // Read the record first, so that an unreadable record is an error. Listing all tunnels would
    // only warn about it.
    ctx.registry()?.tunnel(name)?;

    let entry =
        list_recorded_and_foreign(ctx)?.into_iter().find(|entry| entry.name() == name.as_str());
    entry.ok_or_else(|| {
        Error::not_found(format!("no such tunnel: {name}")).with_hint("see `netpipe tunnel list`")
    })
}

/// Lists this host's recorded tunnels, plus the tunnels from [`ovs_tunnel::list_unrecorded`] if
/// Open vSwitch is reachable.
pub fn list_recorded_and_unrecorded_ovs(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let unrecorded = ovs_tunnel::list_unrecorded(ctx).unwrap_or_default();
    Ok([ctx.registry()?.tunnels()?, unrecorded].concat())
}

/// Finds a tunnel by name among this host's recorded tunnels and unrecorded Open vSwitch tunnels.
pub fn find(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    match ctx.registry()?.tunnel(name)? {
        None => {
            Ok(ovs_tunnel::list_unrecorded(ctx)?.into_iter().find(|record| record.name == *name))
        }
        recorded => Ok(recorded),
    }
}

/// Fails if `name` is a secondary link of a tunnel that has one link per peer (a mesh). Such a link
/// may be changed only by a command that names the whole tunnel.
pub(crate) fn reject_mesh_peer_link(ctx: &Context, name: &IfName) -> Result<()> {
    let tunnels = ctx.registry()?.cached_tunnel_records()?;
    let mesh_record =
        tunnels.iter().find(|record| record.name != *name && record.has_link(name.as_str()));
    let Some(TunnelRecord { name: mesh, .. }) = mesh_record else {
        return Ok(());
    };

    Err(Error::conflict(format!("`{name}` is a part of the tunnel `{mesh}`")).with_hint(format!(
        "specify `{mesh}`; for its hosts, see `{}`",
        command!("netpipe tunnel peer list", mesh)
    )))
}

/// Resumes the work of a killed command. Finishes a pending change of the tunnel, or raises the
/// attachments' MTUs if the tunnel is being removed.
///
/// Call this before locking the tunnel: it locks the attached containers and namespaces, and those
/// locks must be taken first.
pub fn resume_interrupted_command(
    ctx: &Context,
    record: &TunnelRecord,
    write_guards: WriteFirewallGuardsFn,
) -> Result<()> {
    if record.removing {
        lifecycle::reject_record_of_other_netns(ctx, record)?;
        port_mtu::raise_attachment_mtus(ctx, record);
    }
    // `replaces` holds the tunnel's previous settings while a change is unfinished.
    if record.replaces.is_some() {
        transition::await_or_finish_pending_change(ctx, &record.name, write_guards)?;
    }
    Ok(())
}

fn lock_bridge_if_any(ctx: &Context, bridge: Option<&IfName>) -> Result<Option<FileLock>> {
    bridge.map(|bridge| ctx.lock_bridge(bridge)).transpose()
}

fn build_minimal_record(
    ctx: &Context,
    name: &IfName,
    encap: TunnelEncapParams,
) -> Result<TunnelRecord> {
    Ok(TunnelRecord {
        version: RECORD_VERSION,
        host: ctx.host.clone(),
        name: name.clone(),
        state: RecordState::Active,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        store: ctx.store_id()?,
        chosen_local: None,
        encap,
        dev: None,
        mac: None,
        mtu: 0,
        own_mtu: None,
        least_port_mtu: None,
        asked_mtu: None,
        fragments: false,
        ovs: false,
        ovs_db: None,
        bridge: None,
        vlan: None,
        vlans: VlanEdits::default(),
        bridge_mtu: None,
        addresses: Vec::new(),
        routes: Vec::new(),
        peers: Vec::new(),
        hosts: Vec::new(),
        paths: Vec::new(),
        removing: false,
        replaces: None,
        topology: None,
        sharing: Default::default(),
    })
}

fn context_with_tunnel_ovs_db(ctx: &Context, record: &TunnelRecord) -> Context {
    let mut tunnel_ctx = ctx.clone();
    tunnel_ctx.ovs_db = record.ovs_db.clone().or(tunnel_ctx.ovs_db);
    tunnel_ctx
}
