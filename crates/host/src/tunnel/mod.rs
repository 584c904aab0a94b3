//! Creates, removes and lists tunnels between hosts. Each is recorded, so that a repair can
//! recreate it after a reboot.

pub mod choice;
mod draft;
mod holder;
pub mod ovs_tunnel;
mod peer;
mod port_mtu;
mod upkeep;

pub use peer::{add as add_peer, del as del_peer, list as peers};
pub use upkeep::{adopt, drift, remove_unrecorded, unrecorded};

use crate::lifecycle;
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::{commands, planned, while_doing};
use netpipe_plan::{Step, tunnel as plan};
use netpipe_registry::record::State;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay;
use netpipe_spec::{IfName, TunnelSpec};
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;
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
    /// Set for an Open vSwitch tunnel, which has neither a record nor a kernel link.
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

/// Creates a tunnel, or the missing parts of an identical one.
///
/// # Errors
/// A conflict if the name, key or VNI is taken, or if the existing tunnel differs. After any other
/// error nothing is changed.
pub fn add(ctx: &Context, spec: &TunnelSpec) -> Result<Added> {
    let doing = format!("cannot add tunnel `{}`", spec.name);
    let added = add_inner(ctx, spec).map_err(|error| error.while_doing(&doing))?;
    if let Some(bridge) = &spec.bridge {
        port_mtu::fit(ctx, bridge, spec.vlan, added.record.mtu);
    }
    crate::direct_route::admit(ctx, &spec.name);
    if !spec.routes.is_empty() {
        crate::firewall::warn_of_routes_to_nat(ctx);
    }
    let own = [(spec.name.as_str(), added.record.encap.link_kind())];
    if let Some(advice) = crate::manager::catch_all(&own) {
        ctx.warn(advice.to_string());
    }
    crate::firewall::warn(ctx, |survey| {
        let (name, record) = (spec.name.as_str(), &added.record);
        survey.tunnel(name, &record.encap, &record.peers)?;
        spec.routes
            .iter()
            .try_for_each(|subnet| survey.route(name, *subnet))?;
        spec.bridge
            .iter()
            .try_for_each(|bridge| survey.bridge(bridge.as_str(), &[]))
    });
    Ok(added)
}

fn add_inner(ctx: &Context, spec: &TunnelSpec) -> Result<Added> {
    let _lock = ctx.lock_tunnel(&spec.name)?;
    let known = upkeep::known(ctx, &spec.name)?;
    let _bridge = lock_bridge_of(ctx, spec.bridge.as_ref())?;
    let mut netlink = ctx.host_netlink()?;
    if let Some(record) = known {
        draft::check_equal(&record, spec)?;
        let (record, made) = upkeep::complete(ctx, &mut netlink, &record)?;
        return Ok(Added { record, made });
    }
    let drafted = draft::new(ctx, &mut netlink, spec)?;
    let steps = plan::steps(&drafted.record, &drafted.have);
    let record = install(ctx, &mut netlink, &steps, &drafted.record)?;
    drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
    Ok(Added { record, made: true })
}

pub fn dry_run(ctx: &Context, spec: &TunnelSpec) -> Result<Vec<String>> {
    preview(ctx, spec, false)
}

/// The commands that [`add`] would run. With `anew`, an existing tunnel is ignored.
pub fn preview(ctx: &Context, spec: &TunnelSpec, anew: bool) -> Result<Vec<String>> {
    let doing = format!("cannot add tunnel `{}`", spec.name);
    planned(&doing, || {
        let mut netlink = ctx.host_netlink()?;
        if anew {
            let drafted = draft::anew(ctx, &mut netlink, spec)?;
            return Ok(plan::steps(&drafted.record, &drafted.have));
        }
        if let Some(record) = ctx.registry()?.tunnel(&spec.name)? {
            draft::check_equal(&record, spec)?;
            let have = underlay::have(&mut netlink, &record)?;
            return Ok(plan::steps(&record, &have));
        }
        let drafted = draft::new(ctx, &mut netlink, spec)?;
        drafted.warnings.into_iter().for_each(|text| ctx.warn(text));
        Ok(plan::steps(&drafted.record, &drafted.have))
    })
}

pub fn restore(ctx: &Context, record: &TunnelRecord) -> Result<()> {
    let _lock = ctx.lock_tunnel(&record.name)?;
    let _bridge = lock_bridge_of(ctx, record.bridge.as_ref())?;
    let mut netlink = ctx.host_netlink()?;
    let have = underlay::have(&mut netlink, record)?;
    let pending = TunnelRecord {
        state: State::Pending,
        removing: false,
        ..record.clone()
    };
    let steps = plan::steps(&pending, &have);
    install(ctx, &mut netlink, &steps, &pending).map(drop)
}

fn install(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    steps: &[Step],
    pending: &TunnelRecord,
) -> Result<TunnelRecord> {
    lifecycle::install(ctx, netlink, None, pending, steps)
        .map_err(|error| holder::name(ctx, pending, error))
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
        let _lock = ctx.lock_tunnel(name)?;
        match ctx.registry()?.tunnel(name)? {
            Some(record) => {
                lifecycle::remove(ctx, &mut ctx.host_netlink()?, &record).map(|()| true)
            }
            None => {
                refuse_foreign(ctx, name)?;
                ovs_tunnel::del(ctx, name)
            }
        }
    })
}

pub fn dry_run_del(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        refuse_foreign(ctx, name)?;
        let port = ovs_tunnel::teardown(ctx, name)?;
        let steps = port.map(|(_, steps)| steps).unwrap_or_default();
        return Ok(commands(&steps, ""));
    };
    let steps = upkeep::teardown_steps(ctx, &record)?;
    Ok(commands(&steps, ""))
}

fn refuse_foreign(ctx: &Context, name: &IfName) -> Result<()> {
    let found = tunnel::find(&mut ctx.host_netlink()?, name.as_str());
    match found.or_failed(|| format!("cannot look up the link `{name}`"))? {
        None => Ok(()),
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
    let mut all = Vec::new();
    for record in ctx.registry()?.each_tunnel()? {
        match record {
            Ok(record) => {
                let own = |one: &SeenTunnel| one.link.alias.as_ref() == Some(&record.mark());
                let at = found.iter().position(own);
                let found = at.map(|at| found.swap_remove(at));
                all.push(Listed {
                    record: Some(record),
                    found,
                    port: None,
                });
            }
            Err((_, error)) => ctx.warn(error.to_string()),
        }
    }
    all.extend(found.into_iter().map(|found| Listed {
        found: Some(found),
        ..Listed::default()
    }));
    // The kernel's tunnels are listed even if Open vSwitch does not answer.
    match ovs_tunnel::list(ctx) {
        Ok(ports) => all.extend(ports.into_iter().map(|port| Listed {
            port: Some(port),
            ..Listed::default()
        })),
        Err(error) => ctx.warn(format!("without those of Open vSwitch: {error}")),
    }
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
