//! Creates, removes and lists tunnels between hosts. Each is recorded, so that a repair can
//! recreate it after a reboot.

pub mod amend;
mod draft;
pub mod exact;
mod holder;
mod link_changes;
mod mesh;
mod mtu;
pub mod ovs_tunnel;
mod peer;
mod port_mtu;
mod transition;
mod upkeep;

pub use peer::{PeerRemoval, add as add_peer, del as del_peer, list as peers, list_peer_removals};
pub use upkeep::{adopt, drift, remove_unrecorded, unrecorded};

use crate::bridge::{self, ovs_bridge};
use crate::lifecycle::{self, Resource as _, WriteGuards};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::messages::{commands, planned, while_doing};
use netpipe_context::{Context, links};
use netpipe_registry::record::{State, VERSION};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Encap, IfName, TunnelKind, TunnelSpec, VlanEdits};
use netpipe_sys::lock::Lock;
use netpipe_sys::tunnel::{self, SeenTunnel};
use ovs_tunnel::TunnelPort;

#[derive(Debug)]
pub struct Added {
    pub record: TunnelRecord,
    pub made: bool,
}

#[derive(Debug, Default)]
pub struct Listed {
    pub record: Option<TunnelRecord>,
    pub found: Option<SeenTunnel>,
    /// Set for an Open vSwitch tunnel, which has no kernel link.
    pub port: Option<TunnelPort>,
}

impl Listed {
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
fn resolve(ctx: &Context, spec: &TunnelSpec) -> Result<(TunnelSpec, bool)> {
    let mut spec = spec.clone();
    spec.bridge = spec.bridge.map(|name| ctx.link_name(&name)).transpose()?;
    let ovs = match &spec.bridge {
        Some(bridge) => ovs_bridge::is_meant(ctx, bridge)?,
        None => false,
    };
    // Open vSwitch's gre carries Ethernet frames.
    if ovs && spec.kind == TunnelKind::Gre {
        spec.kind = TunnelKind::Gretap;
    }
    let spec = spec.validated()?;
    if ovs {
        while_doing(&doing(&spec), || ovs_tunnel::check(&spec))?;
    }
    Ok((spec, ovs))
}

fn doing(spec: &TunnelSpec) -> String {
    format!("cannot add tunnel `{}`", spec.name)
}

/// Creates a tunnel, or gives an existing one the parts, peers and VLANs that it lacks.
///
/// # Errors
/// A conflict if the name, key or VNI is taken, or if the existing tunnel differs. After any other
/// error nothing is changed.
pub fn add(ctx: &Context, spec: &TunnelSpec, write_guards: WriteGuards) -> Result<Added> {
    let (spec, ovs) = &resolve(ctx, spec)?;
    transition::resume_change(ctx, &spec.name, write_guards)?;
    if let Some(name) = &spec.bridge {
        bridge::repair::revive(ctx, name)?;
    }
    let added = while_doing(&doing(spec), || add_inner(ctx, spec, *ovs, write_guards))?;
    port_mtu::fit(ctx, &added.record);
    crate::direct_route::admit(ctx, &spec.name);
    warn_of_host_settings(ctx, spec, &added.record);
    Ok(added)
}

/// Warns about the firewalls and network managers that would hinder the tunnel.
fn warn_of_host_settings(ctx: &Context, spec: &TunnelSpec, record: &TunnelRecord) {
    if !spec.routes.is_empty() {
        crate::firewall::warn_of_routes_to_nat(ctx);
    }
    let own = [(spec.name.as_str(), record.encap.link_kind())];
    if let Some(advice) = crate::manager::catch_all(&own).filter(|_| !record.ovs) {
        ctx.warn(advice.to_string());
    }
    crate::firewall::warn(ctx, |survey| {
        let name = spec.name.as_str();
        survey.tunnel(name, &record.encap, &record.peers)?;
        spec.routes
            .iter()
            .try_for_each(|subnet| survey.route(name, *subnet))?;
        spec.bridge
            .iter()
            .filter(|_| !record.ovs)
            .try_for_each(|bridge| survey.bridge(bridge.as_str(), &[]))
    });
}

fn add_inner(
    ctx: &Context,
    spec: &TunnelSpec,
    ovs: bool,
    write_guards: WriteGuards,
) -> Result<Added> {
    let _lock = ctx.lock_tunnel(&spec.name)?;
    if ovs {
        ovs_tunnel::adopt(ctx, &spec.name)?;
    }
    let known = upkeep::known(ctx, &spec.name)?;
    let _bridge = lock_bridge_of(ctx, spec.bridge.as_ref())?;
    let mut netlink = ctx.host_netlink()?;
    if let Some(record) = known {
        draft::check_equal(&record, spec)?;
        let amendment = amend::Amendment::new(ctx, &record, amend::extended(&record, spec))?;
        return amendment.run(ctx, write_guards);
    }
    let drafted = draft::new(ctx, &mut netlink, spec, ovs, false)?;
    let record = lifecycle::install_guarded(
        ctx,
        &mut netlink,
        None,
        &drafted.record,
        &drafted.steps,
        write_guards,
    )
    .map_err(|error| holder::name(ctx, &drafted.record, error))?;
    if let Some(name) = &record.bridge {
        bridge::recorded_vlans::forget(ctx, name, &record.name)?;
    }
    drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
    Ok(Added { record, made: true })
}

/// The commands that [`add`] would run. With `anew`, an existing tunnel is ignored.
pub fn preview(ctx: &Context, spec: &TunnelSpec, anew: bool) -> Result<Vec<String>> {
    let (spec, ovs) = &resolve(ctx, spec)?;
    planned(&doing(spec), || {
        let known = match ovs {
            true => find(ctx, &spec.name)?,
            false => ctx.registry()?.tunnel(&spec.name)?,
        };
        if let Some(record) = known.filter(|_| !anew) {
            draft::check_equal(&record, spec)?;
            return amend::Amendment::new(ctx, &record, amend::extended(&record, spec))?.steps(ctx);
        }
        let drafted = draft::new(ctx, &mut ctx.host_netlink()?, spec, *ovs, anew)?;
        drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
        Ok(drafted.steps)
    })
}

/// netpipe's tunnels on this host, with those of [`ovs_tunnel::unrecorded`] if Open vSwitch answers.
pub fn records(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let unrecorded = ovs_tunnel::unrecorded(ctx).unwrap_or_default();
    Ok([ctx.registry()?.tunnels()?, unrecorded].concat())
}

/// One of [`records`].
pub fn find(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    match ctx.registry()?.tunnel(name)? {
        None => Ok(ovs_tunnel::unrecorded(ctx)?
            .into_iter()
            .find(|one| one.name == *name)),
        found => Ok(found),
    }
}

/// Refuses the tunnel of a network without a VLAN if it exists as a trunk that drops such frames.
pub fn refuse_trunk(ctx: &Context, spec: &TunnelSpec) -> Result<()> {
    let trunk = ctx
        .registry()?
        .tunnel(&spec.name)?
        .and_then(|it| it.vlans.trunk());
    match trunk.filter(|it| it.native().is_none() && spec.vlans.is_empty()) {
        None => Ok(()),
        Some(trunk) => Err(Error::conflict(format!(
            "the tunnel `{}` carries only the VLANs {trunk}",
            spec.name
        ))
        .hint("specify the options `vlan` and `trunk`, or another key or VNI")),
    }
}

/// Refuses the name of a mesh's link, which only commands about the whole tunnel may change.
pub(crate) fn refuse_peer_link(ctx: &Context, name: &IfName) -> Result<()> {
    let mut all = ctx.registry()?.tunnels()?.into_iter();
    let mesh = all.find(|one| one.name != *name && one.has_link(name.as_str()));
    mesh.map_or(Ok(()), |TunnelRecord { name: mesh, .. }| {
        Err(
            Error::conflict(format!("`{name}` is a part of the tunnel `{mesh}`")).hint(format!(
                "specify `{mesh}`; for its hosts, see `netpipe tunnel peer list {mesh}`"
            )),
        )
    })
}

/// Finishes the part of a killed change or removal that concerns attachments, before a repair takes the tunnel's lock.
pub fn resume_command(
    ctx: &Context,
    record: &TunnelRecord,
    write_guards: WriteGuards,
) -> Result<()> {
    if record.removing {
        lifecycle::refuse_elsewhere(ctx, record)?;
        port_mtu::release_ports(ctx, record);
    }
    if record.replaces.is_some() {
        transition::resume_change(ctx, &record.name, write_guards)?;
    }
    Ok(())
}

pub fn difference(record: &TunnelRecord, spec: &TunnelSpec) -> Option<Error> {
    draft::check_equal(record, spec).err()
}

/// Removes a tunnel that netpipe created, and returns whether it existed.
///
/// # Errors
/// A conflict if the tunnel is not netpipe's, or the step that failed.
pub fn del(ctx: &Context, name: &IfName) -> Result<bool> {
    while_doing(&format!("cannot remove tunnel `{name}`"), || {
        let _change = ctx.lock_link_changes()?;
        let Some(record) = mark_for_removal(ctx, name)? else {
            return Ok(false);
        };
        port_mtu::release_ports(ctx, &record);

        let netlink = &mut ctx.host_netlink()?;
        let _lock = ctx.lock_tunnel(name)?;
        // A repair may have finished the removal meanwhile.
        if let Some(record) = ctx
            .registry()?
            .tunnel(name)?
            .filter(|record| record.removing)
        {
            lifecycle::remove(ctx, netlink, &record)?;
        }

        if let Some(bridge) = &record.bridge {
            if !record.ovs
                && links::find(netlink, bridge)?.is_some_and(|link| link.mtu == record.mtu)
            {
                bridge::mtu::resize_bridge(ctx, bridge)?;
            }
            bridge::mtu::restore_ra_guard(ctx, bridge, record.mtu)?;
            bridge::owner::forget_automatic(ctx, bridge)?;
        }
        Ok(true)
    })
}

fn mark_for_removal(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let _lock = ctx.lock_tunnel(name)?;
    if ctx.registry()?.tunnel(name)?.is_none() {
        refuse_foreign(ctx, name)?;
        ovs_tunnel::adopt(ctx, name)?;
    }
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };
    lifecycle::refuse_elsewhere(ctx, &record)?;

    let _bridge = lock_bridge_of(ctx, record.bridge.as_ref())?;
    let leaving = record.with_lifecycle(record.lifecycle().leaving());
    ctx.registry()?.swap(&record, &leaving)?;
    Ok(Some(leaving))
}

pub fn dry_run_del(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let Some(record) = find(ctx, name)? else {
        return refuse_foreign(ctx, name).map(|()| Vec::new());
    };
    let steps = upkeep::teardown_steps(ctx, &record)?;
    Ok(commands(&steps, ""))
}

fn refuse_foreign(ctx: &Context, name: &IfName) -> Result<()> {
    refuse_peer_link(ctx, name)?;
    let found = tunnel::find(&mut ctx.host_netlink()?, name.as_str());
    match found.or_failed(|| format!("cannot look up the link `{name}`"))? {
        None => ovs_tunnel::refuse_foreign(ctx, name),
        Some(found) if holder::is_unrecorded(ctx, &found)? => {
            Err(Error::conflict("it has lost its record").hint("`netpipe gc` removes it"))
        }
        Some(_) if tunnel::is_kernels_own(name.as_str()) => Err(Error::conflict(
            "it is the kernel's own, which carries nothing and cannot be removed",
        )),
        Some(_) => Err(Error::conflict("it is not netpipe's, so it stays")
            .hint(format!("remove it yourself: ip link del {name}"))),
    }
}

/// All tunnels of the host, with a warning for each unreadable record.
pub fn list(ctx: &Context) -> Result<Vec<Listed>> {
    let found = tunnel::list(&mut ctx.host_netlink()?);
    let mut found = found.or_failed(|| "cannot list tunnels".into())?;
    // The kernel's tunnels are listed even if Open vSwitch does not answer.
    let mut ports = ovs_tunnel::list(ctx).unwrap_or_else(|error| {
        ctx.warn(format!("without those of Open vSwitch: {error}"));
        Vec::new()
    });
    let mut all = Vec::new();
    for record in ctx.registry()?.each_tunnel()? {
        match record {
            Ok(record) => {
                let links = record.links();
                let is_link = |one: &mut SeenTunnel| {
                    links.iter().any(|link| one.link.alias == Some(link.mark()))
                };
                let is_port = |one: &mut TunnelPort| one.owned && record.has_link(&one.name);
                let own = Vec::from_iter(found.extract_if(.., is_link));
                let own_ports = Vec::from_iter(ports.extract_if(.., is_port));
                let is_whole = own.len() + own_ports.len() == links.len();
                all.push(Listed {
                    found: own
                        .into_iter()
                        .find(|one| is_whole && one.link.alias == Some(record.mark())),
                    port: own_ports
                        .into_iter()
                        .find(|one| is_whole && one.name == record.name.as_str()),
                    record: Some(record),
                });
            }
            Err((_, error)) => ctx.warn(error.to_string()),
        }
    }
    all.extend(found.into_iter().map(|found| Listed {
        found: Some(found),
        ..Listed::default()
    }));
    all.extend(ports.into_iter().map(|port| Listed {
        port: Some(port),
        ..Listed::default()
    }));
    all.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(all)
}

pub fn show(ctx: &Context, name: &IfName) -> Result<Listed> {
    // Here an unreadable record is an error, not a warning.
    ctx.registry()?.tunnel(name)?;
    let found = list(ctx)?
        .into_iter()
        .find(|one| one.name() == name.as_str());
    found.ok_or_else(|| {
        Error::not_found(format!("there is no tunnel `{name}`")).hint("see `netpipe tunnel list`")
    })
}

fn lock_bridge_of(ctx: &Context, bridge: Option<&IfName>) -> Result<Option<Lock>> {
    bridge.map(|bridge| ctx.lock_bridge(bridge)).transpose()
}

/// The record of an active tunnel that has only its ends.
fn bare_record(ctx: &Context, name: &IfName, encap: Encap) -> Result<TunnelRecord> {
    Ok(TunnelRecord {
        version: VERSION,
        host: ctx.host.clone(),
        name: name.clone(),
        state: State::Active,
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
fn context_of(ctx: &Context, record: &TunnelRecord) -> Context {
    let mut own = ctx.clone();
    own.ovs_db = record.ovs_db.clone().or(own.ovs_db);
    own
}
