//! Creates, removes and lists tunnels between hosts. Each is recorded, so that a repair can
//! recreate it after a reboot.

pub mod amend;
mod draft;
pub mod exact;
mod key_conflict;
mod link_changes;
mod mtu;
pub mod ovs_tunnel;
mod peer;
mod port_mtu;
mod reconcile;
mod transition;
mod validate;

pub use peer::{
    PeerRemovalCommandLine, add as add_peer, delete as delete_peer,
    format_peer_removals_for_other_hosts, list as list_peers,
};
pub use reconcile::{adopt_unrecorded, delete_own_unrecorded_tunnel, find_drift, list_unrecorded};

use crate::bridge::{self, ovs_bridge};
use crate::lifecycle::{self, RecordedPortRouteOrTunnel as _, WriteFirewallGuardsFn};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::messages::{
    plan_to_shell_commands, steps_to_shell_commands, with_error_context,
};
use netpipe_context::{Context, links};
use netpipe_registry::record::{RECORD_VERSION, RecordState};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelEncapParams, TunnelKind, TunnelSpec, VlanEdits};
use netpipe_sys::lock::FileLock;
use netpipe_sys::tunnel::{self, KernelTunnel};
use ovs_tunnel::OvsTunnelPort;

#[derive(Debug)]
pub struct TunnelAddOutcome {
    pub record: TunnelRecord,
    pub made: bool,
}

#[derive(Debug, Default)]
pub struct TunnelListEntry {
    pub record: Option<TunnelRecord>,
    pub found: Option<KernelTunnel>,
    /// Set for an Open vSwitch tunnel, which has no kernel link.
    pub port: Option<OvsTunnelPort>,
}

impl TunnelListEntry {
    pub fn name(&self) -> &str {
        match (&self.record, &self.found, &self.port) {
            (Some(record), ..) => record.name.as_str(),
            (None, Some(found), _) => &found.link.name,
            (None, None, Some(port)) => &port.name,
            (None, None, None) => "",
        }
    }
}

/// The validated request, and whether it is for Open vSwitch.
fn validate_spec_and_detect_ovs(ctx: &Context, spec: &TunnelSpec) -> Result<(TunnelSpec, bool)> {
    let mut spec = spec.clone();
    spec.bridge = spec
        .bridge
        .map(|name| ctx.canonical_link_name(&name))
        .transpose()?;
    let ovs = match &spec.bridge {
        Some(bridge) => ovs_bridge::name_refers_to_ovs(ctx, bridge)?,
        None => false,
    };
    // Open vSwitch's gre carries Ethernet frames.
    if ovs && spec.kind == TunnelKind::Gre {
        spec.kind = TunnelKind::Gretap;
    }
    let spec = spec.validated()?;
    if ovs {
        with_error_context(&cannot_add_tunnel_error_prefix(&spec), || {
            ovs_tunnel::reject_unsupported_options(&spec)
        })?;
    }
    Ok((spec, ovs))
}

fn cannot_add_tunnel_error_prefix(spec: &TunnelSpec) -> String {
    format!("cannot add tunnel `{}`", spec.name)
}

/// Creates a tunnel, or gives an existing one the parts, peers and VLANs that it lacks.
///
/// # Errors
/// A conflict if the name, key or VNI is taken, or if the existing tunnel differs. After any other
/// error nothing is changed.
pub fn add(
    ctx: &Context,
    spec: &TunnelSpec,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let (spec, ovs) = &validate_spec_and_detect_ovs(ctx, spec)?;
    transition::await_or_finish_pending_change(ctx, &spec.name, write_guards)?;
    if let Some(name) = &spec.bridge {
        bridge::repair::recreate_if_missing(ctx, name)?;
    }
    let added = with_error_context(&cannot_add_tunnel_error_prefix(spec), || {
        lock_and_add(ctx, spec, *ovs, write_guards)
    })?;
    port_mtu::lower_attachment_mtus(ctx, &added.record);
    crate::direct_route::enable_forwarding_on_new_link(ctx, &spec.name);
    warn_of_firewall_and_networkd(ctx, spec, &added.record);
    Ok(added)
}

/// Warns about the firewalls and network managers that would hinder the tunnel.
fn warn_of_firewall_and_networkd(ctx: &Context, spec: &TunnelSpec, record: &TunnelRecord) {
    if !spec.routes.is_empty() {
        crate::firewall_check::warn_nat_networks_unreachable_by_route(ctx);
    }
    let own = [(spec.name.as_str(), record.encap.link_kind())];
    if let Some(advice) =
        crate::network_manager::advice_for_catch_all_network_file(&own).filter(|_| !record.ovs)
    {
        ctx.warn(advice.to_string());
    }
    crate::firewall_check::warn_of_blocking_rules(ctx, |survey| {
        let name = spec.name.as_str();
        survey.check_tunnel(name, &record.encap, &record.peers)?;
        spec.routes
            .iter()
            .try_for_each(|subnet| survey.check_routed_subnet(name, *subnet))?;
        spec.bridge
            .iter()
            .filter(|_| !record.ovs)
            .try_for_each(|bridge| survey.check_bridge(bridge.as_str(), &[]))
    });
}

fn lock_and_add(
    ctx: &Context,
    spec: &TunnelSpec,
    ovs: bool,
    write_guards: WriteFirewallGuardsFn,
) -> Result<TunnelAddOutcome> {
    let _lock = ctx.lock_tunnel(&spec.name)?;
    if ovs {
        ovs_tunnel::adopt_if_unrecorded(ctx, &spec.name)?;
    }
    let known = reconcile::load_and_recover(ctx, &spec.name)?;
    let _bridge = lock_bridge_if_any(ctx, spec.bridge.as_ref())?;
    let mut netlink = ctx.open_host_netlink()?;
    if let Some(record) = known {
        draft::check_matches_request(&record, spec)?;
        let amendment = amend::PeerAndVlanChange::new(
            ctx,
            &record,
            amend::with_requested_peers_and_vlans(&record, spec),
        )?;
        return amendment.apply(ctx, write_guards);
    }
    let drafted = draft::reclaim_ips_and_plan_tunnel(ctx, &mut netlink, spec, ovs, false)?;
    let record = lifecycle::install_with_firewall_guards(
        ctx,
        &mut netlink,
        None,
        &drafted.record,
        &drafted.steps,
        write_guards,
    )
    .map_err(|error| key_conflict::add_key_used_in_other_netns_hint(ctx, &drafted.record, error))?;
    if let Some(name) = &record.bridge {
        bridge::recorded_vlans::delete_recorded_vlans_of_port(ctx, name, &record.name)?;
    }
    drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
    Ok(TunnelAddOutcome { record, made: true })
}

/// The commands that [`add`] would run. With `anew`, an existing tunnel is ignored.
pub fn dry_run_add(ctx: &Context, spec: &TunnelSpec, anew: bool) -> Result<Vec<String>> {
    let (spec, ovs) = &validate_spec_and_detect_ovs(ctx, spec)?;
    plan_to_shell_commands(&cannot_add_tunnel_error_prefix(spec), || {
        let known = if ovs {
            find(ctx, &spec.name)?
        } else {
            ctx.registry()?.tunnel(&spec.name)?
        };
        if let Some(record) = known.filter(|_| !anew) {
            draft::check_matches_request(&record, spec)?;
            return amend::PeerAndVlanChange::new(
                ctx,
                &record,
                amend::with_requested_peers_and_vlans(&record, spec),
            )?
            .plan_steps(ctx);
        }
        let drafted = draft::reclaim_ips_and_plan_tunnel(
            ctx,
            &mut ctx.open_host_netlink()?,
            spec,
            *ovs,
            anew,
        )?;
        drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
        Ok(drafted.steps)
    })
}

/// netpipe's tunnels on this host, with those of [`ovs_tunnel::list_unrecorded`] if Open vSwitch answers.
pub fn list_recorded_and_unrecorded_ovs(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let unrecorded = ovs_tunnel::list_unrecorded(ctx).unwrap_or_default();
    Ok([ctx.registry()?.tunnels()?, unrecorded].concat())
}

/// One of [`list_recorded_and_unrecorded_ovs`].
pub fn find(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    match ctx.registry()?.tunnel(name)? {
        None => Ok(ovs_tunnel::list_unrecorded(ctx)?
            .into_iter()
            .find(|one| one.name == *name)),
        found => Ok(found),
    }
}

/// Refuses the tunnel of a network without a VLAN if it exists as a trunk that drops such frames.
pub fn reject_tagged_only_trunk(ctx: &Context, spec: &TunnelSpec) -> Result<()> {
    let trunk = ctx
        .registry()?
        .tunnel(&spec.name)?
        .and_then(|it| it.vlans.as_trunk());
    match trunk.filter(|it| it.native().is_none() && spec.vlans.is_empty()) {
        None => Ok(()),
        Some(trunk) => Err(Error::conflict(format!(
            "the tunnel `{}` carries only the VLANs {trunk}",
            spec.name
        ))
        .with_hint("specify the options `vlan` and `trunk`, or another key or VNI")),
    }
}

/// Refuses the name of a mesh's link, which only commands about the whole tunnel may change.
pub(crate) fn reject_mesh_peer_link(ctx: &Context, name: &IfName) -> Result<()> {
    let mut all = ctx.registry()?.tunnels()?.into_iter();
    let mesh = all.find(|one| one.name != *name && one.has_link(name.as_str()));
    mesh.map_or(Ok(()), |TunnelRecord { name: mesh, .. }| {
        Err(
            Error::conflict(format!("`{name}` is a part of the tunnel `{mesh}`")).with_hint(
                format!("specify `{mesh}`; for its hosts, see `netpipe tunnel peer list {mesh}`"),
            ),
        )
    })
}

/// Finishes the part of a killed change or removal that concerns attachments, before a repair takes the tunnel's lock.
pub fn resume_interrupted_command(
    ctx: &Context,
    record: &TunnelRecord,
    write_guards: WriteFirewallGuardsFn,
) -> Result<()> {
    if record.removing {
        lifecycle::reject_record_of_other_netns(ctx, record)?;
        port_mtu::raise_attachment_mtus(ctx, record);
    }
    if record.replaces.is_some() {
        transition::await_or_finish_pending_change(ctx, &record.name, write_guards)?;
    }
    Ok(())
}

pub fn find_request_mismatch(record: &TunnelRecord, spec: &TunnelSpec) -> Option<Error> {
    draft::check_matches_request(record, spec).err()
}

/// Removes a tunnel that netpipe created, and returns whether it existed.
///
/// # Errors
/// A conflict if the tunnel is not netpipe's, or the step that failed.
pub fn delete(ctx: &Context, name: &IfName) -> Result<bool> {
    with_error_context(&format!("cannot remove tunnel `{name}`"), || {
        let _change = ctx.lock_link_changes()?;
        let Some(record) = mark_for_removal(ctx, name)? else {
            return Ok(false);
        };
        port_mtu::raise_attachment_mtus(ctx, &record);

        let netlink = &mut ctx.open_host_netlink()?;
        let _lock = ctx.lock_tunnel(name)?;
        // A repair may have finished the removal meanwhile.
        if let Some(record) = ctx
            .registry()?
            .tunnel(name)?
            .filter(|record| record.removing)
        {
            lifecycle::remove_port_route_or_tunnel(ctx, netlink, &record)?;
        }

        if let Some(bridge) = &record.bridge {
            if !record.ovs
                && links::find(netlink, bridge)?.is_some_and(|link| link.mtu == record.mtu)
            {
                bridge::mtu::recompute_and_set_kernel_bridge_mtu(ctx, bridge)?;
            }
            bridge::mtu::disable_accept_ra_again(ctx, bridge, record.mtu)?;
            bridge::bridge_record::delete_if_auto_bridge_gone(ctx, bridge)?;
        }
        Ok(true)
    })
}

fn mark_for_removal(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let _lock = ctx.lock_tunnel(name)?;
    if ctx.registry()?.tunnel(name)?.is_none() {
        reject_foreign_tunnel(ctx, name)?;
        ovs_tunnel::adopt_if_unrecorded(ctx, name)?;
    }
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };
    lifecycle::reject_record_of_other_netns(ctx, &record)?;

    let _bridge = lock_bridge_if_any(ctx, record.bridge.as_ref())?;
    let leaving = record.with_lifecycle(record.lifecycle().to_leaving());
    ctx.registry()?.update_record(&record, &leaving)?;
    Ok(Some(leaving))
}

pub fn dry_run_delete(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let Some(record) = find(ctx, name)? else {
        return reject_foreign_tunnel(ctx, name).map(|()| Vec::new());
    };
    let steps = reconcile::plan_teardown_of_old_and_new_links(ctx, &record)?;
    Ok(steps_to_shell_commands(&steps, ""))
}

fn reject_foreign_tunnel(ctx: &Context, name: &IfName) -> Result<()> {
    reject_mesh_peer_link(ctx, name)?;
    let found = tunnel::find(&mut ctx.open_host_netlink()?, name.as_str());
    match found.or_fail_with(|| format!("cannot look up the link `{name}`"))? {
        None => ovs_tunnel::reject_foreign_port(ctx, name),
        Some(found) if key_conflict::is_own_unrecorded_tunnel(ctx, &found)? => {
            Err(Error::conflict("it has lost its record").with_hint("`netpipe gc` removes it"))
        }
        Some(_) if tunnel::is_fallback_device(name.as_str()) => Err(Error::conflict(
            "it is the kernel's own, which carries nothing and cannot be removed",
        )),
        Some(_) => Err(Error::conflict("it is not netpipe's, so it stays")
            .with_hint(format!("remove it yourself: ip link del {name}"))),
    }
}

/// All tunnels of the host, with a warning for each unreadable record.
pub fn list_recorded_and_foreign(ctx: &Context) -> Result<Vec<TunnelListEntry>> {
    let found = tunnel::list(&mut ctx.open_host_netlink()?);
    let mut found = found.or_fail_with(|| "cannot list tunnels".into())?;
    // The kernel's tunnels are listed even if Open vSwitch does not answer.
    let mut ports = ovs_tunnel::list(ctx).unwrap_or_else(|error| {
        ctx.warn(format!("without those of Open vSwitch: {error}"));
        Vec::new()
    });
    let mut all = Vec::new();
    for record in ctx.registry()?.tunnel_record_results()? {
        match record {
            Ok(record) => {
                let links = record.per_link_records();
                let is_link = |one: &mut KernelTunnel| {
                    links
                        .iter()
                        .any(|link| one.link.alias == Some(link.owner_mark()))
                };
                let is_port = |one: &mut OvsTunnelPort| one.owned && record.has_link(&one.name);
                let own = Vec::from_iter(found.extract_if(.., is_link));
                let own_ports = Vec::from_iter(ports.extract_if(.., is_port));
                let is_whole = own.len() + own_ports.len() == links.len();
                all.push(TunnelListEntry {
                    found: own
                        .into_iter()
                        .find(|one| is_whole && one.link.alias == Some(record.owner_mark())),
                    port: own_ports
                        .into_iter()
                        .find(|one| is_whole && one.name == record.name.as_str()),
                    record: Some(record),
                });
            }
            Err((_, error)) => ctx.warn(error.to_string()),
        }
    }
    all.extend(found.into_iter().map(|found| TunnelListEntry {
        found: Some(found),
        ..TunnelListEntry::default()
    }));
    all.extend(ports.into_iter().map(|port| TunnelListEntry {
        port: Some(port),
        ..TunnelListEntry::default()
    }));
    all.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(all)
}

pub fn require_recorded_or_foreign_tunnel(ctx: &Context, name: &IfName) -> Result<TunnelListEntry> {
    // Here an unreadable record is an error, not a warning.
    ctx.registry()?.tunnel(name)?;
    let found = list_recorded_and_foreign(ctx)?
        .into_iter()
        .find(|one| one.name() == name.as_str());
    found.ok_or_else(|| {
        Error::not_found(format!("there is no tunnel `{name}`"))
            .with_hint("see `netpipe tunnel list`")
    })
}

fn lock_bridge_if_any(ctx: &Context, bridge: Option<&IfName>) -> Result<Option<FileLock>> {
    bridge.map(|bridge| ctx.lock_bridge(bridge)).transpose()
}

/// The record of an active tunnel that has only its ends.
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
        removing: false,
        replaces: None,
        topology: None,
        sharing: Default::default(),
    })
}

/// The context with the tunnel's own switch.
fn context_with_tunnel_ovs_db(ctx: &Context, record: &TunnelRecord) -> Context {
    let mut own = ctx.clone();
    own.ovs_db = record.ovs_db.clone().or(own.ovs_db);
    own
}
