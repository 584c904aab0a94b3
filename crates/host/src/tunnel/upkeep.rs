//! Tunnels in `check --repair` and `gc`.

use std::net::IpAddr;

use super::{bare_record, holder, lock_bridge_of, ovs_tunnel};
use crate::bridge::recorded_vlans::settle_ports;
use crate::lifecycle::{self, Resource};
use crate::subnets;
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::messages::not_so;
use netpipe_context::undo::{done, run_or_undo};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::{LanStep, Step, TunnelStep, tunnel as plan};
use netpipe_registry::keys;
use netpipe_registry::lifecycle::Lifecycle;
use netpipe_registry::record::decode;
use netpipe_registry::tunnel::{TunnelRecord, peer_link};
use netpipe_resolve::underlay::{self, Source};
use netpipe_spec::{IfName, VlanEdits};
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::tunnel::{self, SeenTunnel};
use netpipe_sys::{bridge_vlan, fdb};

/// The steps that bring the host to `record`, and take away what only `earlier` has set up on its links.
pub(super) fn steps(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: &TunnelRecord,
    record: &TunnelRecord,
) -> Result<Vec<Step>> {
    match record.ovs {
        true => ovs_tunnel::steps(ctx, earlier, record, false),
        false => Ok(plan::steps(
            earlier,
            record,
            &underlay::have_links(netlink, record)?,
        )),
    }
}

/// Describes how the kernel differs from the record, by the steps that a repair would run.
pub fn drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    lifecycle::refuse_elsewhere(ctx, record)?;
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
    let mut netlink = ctx.host_netlink()?;
    let name = &record.name;
    let mut lines = broken_links(ctx, &mut netlink, record)?;
    if lines.is_empty() {
        let routes = subnets::restore(&mut netlink, name, &record.addresses)?;
        let mut steps = steps(ctx, &mut netlink, record, record)?;
        steps.retain(|step| !matches!(step, Step::Lan(LanStep::SetAdmin { .. })));
        lines.extend(steps.iter().chain(&routes).map(not_so));
    }
    lines.extend(subnets::unusable(&mut netlink, name, &record.addresses)?);
    match underlay::source(&mut netlink, record)? {
        Source::Recorded => {}
        Source::Moved { from, to } => {
            lines.push(format!(
                "it sends from {from}, but the host's address is {to}"
            ));
        }
        Source::Lost(local) => lines.push(lost(local)),
    }
    Ok(lines)
}

fn broken_links(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<Vec<String>> {
    if record.ovs {
        let ports = ovs_tunnel::ports_of(ctx, record)?.into_iter();
        return Ok(ports
            .filter_map(|port| Some(format!("Open vSwitch: {}", port.error?)))
            .collect());
    }
    let links = record
        .links()
        .into_iter()
        .zip(underlay::have_links(netlink, record)?);
    let broken = links.filter(|(link, have)| !plan::is_as_recorded(link, have));
    let lines = broken.map(|(TunnelRecord { name, .. }, have)| match have.tunnel {
        None => format!("the link `{name}` is missing"),
        Some(_) => format!("the link `{name}` has other ends than recorded"),
    });
    Ok(lines.collect())
}

/// Whether a link belongs to the mesh of this name.
fn is_peer_link(found: &SeenTunnel, mesh: &str) -> bool {
    found
        .encap
        .remote
        .is_some_and(|peer| peer_link(mesh, peer) == found.link.name)
}

fn lost(local: IpAddr) -> String {
    format!("it sends from {local}, which is no address of this host")
}

/// The names of the tunnels that have netpipe's mark but no record, not even an unreadable one.
pub fn unrecorded(ctx: &Context) -> Result<Vec<String>> {
    let records = ctx.registry()?.each_tunnel()?.into_iter();
    let unreadable: Vec<_> = records.filter_map(|one| Some(one.err()?.0)).collect();
    let found = tunnel::list(&mut ctx.host_netlink()?);
    let mut names = Vec::new();
    for found in found.or_failed(|| "cannot list tunnels".into())? {
        let owns = |name: &String| *name == found.link.name || is_peer_link(&found, name);
        if !unreadable.iter().any(owns) && holder::is_unrecorded(ctx, &found)? {
            names.push(found.link.name);
        }
    }
    Ok(names)
}

/// Deletes the link if it still has no record, and returns whether it did.
pub fn remove_unrecorded(ctx: &Context, name: &IfName) -> Result<bool> {
    let _lock = ctx.lock_tunnel(name)?;
    let cannot = || format!("cannot look up the link `{name}`");
    let mut netlink = ctx.host_netlink()?;
    let found = match tunnel::find(&mut netlink, name.as_str()).or_failed(cannot)? {
        Some(found) if holder::is_unrecorded(ctx, &found)? => found,
        _ => return Ok(false),
    };
    let step = Step::Tunnel(TunnelStep::Del {
        name: name.clone(),
        mark: found.link.alias,
        group: 0,
    });
    done(Executor::new(&mut netlink, None, &ctx.interrupt).run_all(&[step])).map(|()| true)
}

/// Records a marked tunnel that has no record: as the host remembers it, or else as the kernel has it.
pub fn adopt(ctx: &Context, name: &IfName) -> Result<()> {
    let _lock = ctx.lock_tunnel(name)?;
    let cannot = || format!("cannot look up the link `{name}`");
    let mut netlink = ctx.host_netlink()?;
    let found = match tunnel::find(&mut netlink, name.as_str()).or_failed(cannot)? {
        Some(found) if holder::is_unrecorded(ctx, &found)? => found,
        _ => return Ok(()),
    };
    let tunnels = tunnel::list(&mut netlink).or_failed(cannot)?;
    if tunnels
        .iter()
        .any(|mesh| is_peer_link(&found, &mesh.link.name))
    {
        // It is recorded together with the mesh's first link.
        return Ok(());
    }
    let key = keys::tunnel(&ctx.host, name);
    if let Some(value) = ctx.records.journal_records().get(&key) {
        return ctx
            .registry()?
            .put_new(&decode::<TunnelRecord>(&key, value)?);
    }
    let all = links::list(&mut netlink)?;
    let named = |index: Option<u32>| -> Option<IfName> {
        let link = all.iter().find(|link| Some(link.index) == index)?;
        link.name.parse().ok()
    };
    let mut addresses = links::addresses(&mut netlink)?;
    addresses.retain(|one| one.link == found.link.index && !one.link_scope && !one.temporary);
    let mut peers = fdb::list(&mut netlink, found.link.index).unwrap_or_default();
    peers.retain(|peer| Some(*peer) != found.encap.remote && !peer.is_multicast());
    let further = tunnels
        .iter()
        .filter(|one| is_peer_link(one, name.as_str()));
    peers.extend(further.filter_map(|one| one.encap.remote));
    let mut vlans = VlanEdits::default();
    if let Some(bridge) = all
        .iter()
        .find(|it| Some(it.index) == found.link.master && it.vlan_filtering)
    {
        let now = bridge_vlan::get(&mut netlink, found.link.index).or_failed(cannot)?;
        vlans = vlans.after_command(&now.all(), &now, bridge.default_pvid);
    }
    ctx.registry()?.put_new(&TunnelRecord {
        dev: named(found.dev),
        mac: found.link.mac,
        mtu: found.link.mtu,
        fragments: found.fragments,
        bridge: named(found.link.master),
        vlans,
        addresses: addresses.iter().map(|one| one.ip).collect(),
        peers,
        ..bare_record(ctx, name, found.encap)?
    })
}

impl Resource for TunnelRecord {
    const REMOVED: &'static str = "removed, to finish an interrupted command";
    const OUTLASTS_BOOT: bool = true;

    fn lifecycle(&self) -> Lifecycle {
        self.as_lifecycle()
    }

    fn with_lifecycle(&self, lifecycle: Lifecycle) -> Self {
        Self {
            state: lifecycle.state,
            removing: lifecycle.leaving,
            boot_id: lifecycle.boot_id,
            host_cookie: lifecycle.host_cookie,
            ..self.clone()
        }
    }

    fn name(&self) -> String {
        format!("tunnel {}", self.name)
    }

    fn lock(&self, ctx: &Context) -> Result<Vec<Lock>> {
        Ok(vec![ctx.lock_tunnel(&self.name)?])
    }

    fn lock_more(&self, ctx: &Context) -> Result<Option<Lock>> {
        lock_bridge_of(ctx, self.bridge.as_ref())
    }

    fn finish(&self, ctx: &Context, executor: &mut Executor<'_>, is_new: bool) -> Result<()> {
        self.bridge
            .iter()
            .try_for_each(|bridge| settle_ports(ctx, executor, bridge, is_new))
    }

    fn make(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let mut record = self.clone();
        // A pending record is judged as it was written.
        if !self.is_unfinished()
            && let Source::Moved { to, .. } = underlay::source(netlink, self)?
        {
            record.encap.local = Some(to);
        }
        steps(ctx, netlink, &record, &record)
    }

    fn unmake(&self, ctx: &Context, _netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        teardown_steps(ctx, self)
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        let _bridge = self.lock_more(ctx)?;
        let record = renewed(ctx, netlink, self)?;
        if record != *self {
            ctx.registry()?.swap(self, &record)?;
        }
        let steps = steps(ctx, netlink, &record, &record)?;
        run_or_undo(ctx, netlink, &steps).map_err(|error| holder::name(ctx, &record, error))?;
        if let Some(why) = broken_links(ctx, netlink, &record)?.pop() {
            return Err(
                Error::failed(why).hint(format!("recreate it: netpipe tunnel del {}", self.name))
            );
        }
        let routes = subnets::restore(netlink, &record.name, &record.addresses)?;
        run_or_undo(ctx, netlink, &routes)?;
        crate::direct_route::admit(ctx, &record.name);
        match underlay::source(netlink, &record)? {
            Source::Lost(local) => Err(Error::failed(lost(local)).hint(
                "give the host that address again, or repeat `netpipe tunnel add` with --exact",
            )),
            _ => Ok(()),
        }
    }

    fn abandoned(
        &self,
        ctx: &Context,
        _netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        lifecycle::refuse_elsewhere(ctx, self).map(|()| None)
    }

    fn forget(&self, ctx: &Context) -> Result<()> {
        ctx.registry()?.forget_tunnel(self)
    }
}

pub fn known(ctx: &Context, name: &IfName) -> Result<Option<TunnelRecord>> {
    let Some(record) = ctx.registry()?.tunnel(name)? else {
        return Ok(None);
    };
    Ok(lifecycle::recover(ctx, &mut ctx.host_netlink()?, &record)?.remaining())
}

/// The record from which its links are recreated: with this boot's id, the host's address, and the
/// bridge's current MTU, which removing the tunnel restores.
pub(super) fn renewed(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<TunnelRecord> {
    let bridge = record
        .bridge
        .as_ref()
        .map(|name| links::find(netlink, name));
    let lowered = plan::lowered(bridge.transpose()?.flatten().as_ref(), record.mtu);
    // A bridge MTU from an earlier boot is stale.
    let same_boot = record.boot_id == ctx.boot_id()?;
    let noted = record.bridge_mtu.filter(|_| same_boot);
    let mut after = TunnelRecord {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        bridge_mtu: noted.or(lowered),
        ..record.clone()
    };
    if let Source::Moved { to, .. } = underlay::source(netlink, record)? {
        after.encap.local = Some(to);
    }
    Ok(after)
}

pub fn teardown_steps(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for version in record.with_replaced() {
        steps.extend(plan_teardown(ctx, version)?);
    }
    Ok(steps)
}

pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    if record.ovs {
        return ovs_tunnel::teardown(ctx, record);
    }
    // A bridge with foreign ports stays anyway. One with recorded attachments is removed with the
    // last of them.
    let used = match &record.bridge {
        Some(name) => ctx.registry()?.link_is_used_on_machine(name)?,
        None => false,
    };
    Ok(plan::teardown(record, used))
}
