//! Tunnels in `check --repair` and `gc`.

use std::net::IpAddr;

use super::{holder, lock_bridge_of};
use crate::lifecycle::{self, Resource};
use crate::subnets;
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::messages::not_so;
use netpipe_context::undo::{done, run_or_undo};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::{Step, TunnelStep, tunnel as plan};
use netpipe_registry::keys;
use netpipe_registry::lifecycle::Lifecycle;
use netpipe_registry::record::{State, VERSION, decode};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay::{self, Have, Source};
use netpipe_spec::IfName;
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{fdb, tunnel};

/// Describes how the kernel differs from the record, by the steps that a repair would run.
pub fn drift(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    lifecycle::refuse_elsewhere(ctx, record)?;
    let mut netlink = ctx.host_netlink()?;
    let have = underlay::have(&mut netlink, record)?;
    let name = &record.name;
    let mut lines = if have.tunnel.is_none() {
        vec![format!("the link `{name}` is missing")]
    } else if !plan::is_as_recorded(record, &have) {
        vec![format!("the link `{name}` has other ends than recorded")]
    } else {
        let routes = subnets::restore(&mut netlink, name, &record.addresses)?;
        let steps = plan::steps(record, &have);
        steps.iter().chain(&routes).map(not_so).collect()
    };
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
        if !unreadable.contains(&found.link.name) && holder::is_unrecorded(ctx, &found)? {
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
    ctx.registry()?.put_new(&TunnelRecord {
        version: VERSION,
        host: ctx.host.clone(),
        name: name.clone(),
        state: State::Active,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        store: ctx.store_id()?,
        chosen_local: None,
        dev: named(found.dev),
        mac: found.link.mac,
        mtu: found.link.mtu,
        bridge: named(found.link.master),
        vlan: None,
        bridge_mtu: None,
        addresses: addresses.iter().map(|one| one.ip).collect(),
        routes: Vec::new(),
        peers,
        removing: false,
        topology: None,
        encap: found.encap,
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

    fn make(&self, _ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        let mut record = self.clone();
        // A pending record is judged as it was written.
        if !self.is_unfinished()
            && let Source::Moved { to, .. } = underlay::source(netlink, self)?
        {
            record.encap.local = Some(to);
        }
        Ok(plan::steps(&record, &underlay::have(netlink, self)?))
    }

    fn unmake(&self, ctx: &Context, _netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        teardown_steps(ctx, self)
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        let _bridge = self.lock_more(ctx)?;
        let (record, _) = complete(ctx, netlink, self)?;
        let routes = subnets::restore(netlink, &record.name, &record.addresses)?;
        run_or_undo(ctx, netlink, &routes)?;
        crate::direct_route::admit(ctx, &record.name);
        match underlay::source(netlink, &record)? {
            Source::Lost(local) => Err(Error::failed(lost(local))
                .hint("give the host that address again, or create the tunnel again")),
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

/// Creates a tunnel's missing parts. Returns the updated record and whether anything was missing.
/// The caller also holds the bridge's lock.
pub fn complete(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &TunnelRecord,
) -> Result<(TunnelRecord, bool)> {
    let have = underlay::have(netlink, record)?;
    let source = underlay::source(netlink, record)?;
    let record = renewed(ctx, record, &have, source)?;
    let steps = plan::steps(&record, &have);
    run_or_undo(ctx, netlink, &steps).map_err(|error| holder::name(ctx, &record, error))?;
    Ok((record, !steps.is_empty()))
}

/// Updates the record before its link is recreated: with this boot's id, the host's address, and the
/// bridge's current MTU, which removing the tunnel restores.
fn renewed(
    ctx: &Context,
    record: &TunnelRecord,
    have: &Have,
    source: Source,
) -> Result<TunnelRecord> {
    let lowered = plan::lowered(have.bridge.as_ref(), record.mtu);
    // A bridge MTU from an earlier boot is stale.
    let same_boot = record.boot_id == ctx.boot_id()?;
    let noted = record.bridge_mtu.filter(|_| same_boot);
    let mut after = TunnelRecord {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        bridge_mtu: noted.or(lowered),
        ..record.clone()
    };
    if let Source::Moved { to, .. } = source {
        after.encap.local = Some(to);
    }
    if after != *record {
        ctx.registry()?.swap(record, &after)?;
    }
    Ok(after)
}

pub fn teardown_steps(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    // A bridge with foreign ports stays anyway. One with recorded attachments is removed with the
    // last of them.
    let used = match &record.bridge {
        Some(name) => ctx.registry()?.link_is_used_on_machine(name)?,
        None => false,
    };
    Ok(plan::teardown(record, used))
}
