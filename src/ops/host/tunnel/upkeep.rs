//! Tunnels in `check --repair` and `gc`.

use super::ovs_tunnel::{self, TunnelPort};
use super::{holder, lock_bridge_of};
use crate::error::{Context as _, Error, Kind, Result};
use crate::exec::Executor;
use crate::ops::Context;
use crate::ops::context::messages::not_so;
use crate::ops::context::undo::run_or_undo;
use crate::ops::host::lifecycle::{self, Resource};
use crate::plan::{Step, TunnelStep, tunnel as plan};
use crate::reconcile::gc::Outcome;
use crate::registry::lifecycle::Lifecycle;
use crate::registry::tunnel::TunnelRecord;
use crate::resolve::underlay::{self, Have};
use crate::spec::{IfName, TunnelKind};
use crate::sys::lock::Lock;
use crate::sys::netlink::NetlinkSocket;
use crate::sys::tunnel;

#[derive(Debug)]
pub struct Checked {
    pub name: String,
    pub kind: Option<TunnelKind>,
    /// The record's state; none for an Open vSwitch tunnel.
    pub state: Option<&'static str>,
    pub drift: Vec<String>,
    pub repair: Option<Result<()>>,
}

/// Checks all tunnels of this host, and repairs them if `fix` is set. Also returns the error if
/// Open vSwitch does not answer, because its tunnels are then unchecked.
pub fn check(ctx: &Context, fix: bool) -> Result<(Vec<Checked>, Option<Error>)> {
    let mut all = Vec::new();
    for record in ctx.registry()?.each_tunnel()? {
        ctx.interrupt.check()?;
        all.push(match record {
            Ok(record) => one(ctx, &record, fix)?,
            Err((name, error)) => Checked {
                name,
                kind: None,
                state: None,
                drift: vec![error.to_string()],
                repair: fix.then_some(Err(error)),
            },
        });
    }
    match ovs_tunnel::list(ctx) {
        Ok(ports) => all.extend(ports.into_iter().filter_map(|port| of_switch(port, fix))),
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
        Err(error) => return Ok((all, Some(error))),
    }
    Ok((all, None))
}

/// Checks an Open vSwitch tunnel. Its database is the only record, so netpipe reports its error but
/// cannot repair it.
fn of_switch(port: TunnelPort, fix: bool) -> Option<Checked> {
    if !port.owned {
        return None;
    }
    let drift = port.error.map(|error| format!("Open vSwitch: {error}"));
    let drift: Vec<_> = drift.into_iter().collect();
    let refused = |why: &String| {
        let hint = format!("recreate it: netpipe tunnel del {}", port.name);
        Err(Error::failed(why.clone()).hint(hint))
    };
    Some(Checked {
        repair: drift.first().filter(|_| fix).map(refused),
        name: port.name,
        kind: Some(port.encap.kind),
        state: None,
        drift,
    })
}

fn one(ctx: &Context, record: &TunnelRecord, fix: bool) -> Result<Checked> {
    let drift = match look(ctx, record) {
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
        Err(error) => vec![error.to_string()],
        Ok(drift) => drift,
    };
    let mut checked = Checked {
        name: record.name.to_string(),
        kind: Some(record.encap.kind),
        state: Some(record.state_word()),
        drift,
        repair: None,
    };
    if fix && (record.is_unfinished() || !checked.drift.is_empty()) {
        checked.repair = match lifecycle::repair(ctx, record) {
            Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
            repaired => Some(repaired),
        };
    }
    Ok(checked)
}

fn look(ctx: &Context, record: &TunnelRecord) -> Result<Vec<String>> {
    lifecycle::refuse_elsewhere(ctx, record)?;
    let have = underlay::have(&mut ctx.host_netlink()?, record)?;
    Ok(drift(record, &have))
}

/// Describes how the kernel differs from the record, by the steps that a repair would run.
fn drift(record: &TunnelRecord, have: &Have) -> Vec<String> {
    let name = &record.name;
    if have.tunnel.is_none() {
        return vec![format!("the link `{name}` is missing")];
    }
    if !plan::is_as_recorded(record, have) {
        return vec![format!("the link `{name}` has other ends than recorded")];
    }
    plan::steps(record, have).iter().map(not_so).collect()
}

/// Recovers tunnel records, and removes tunnels that have netpipe's mark but no record.
pub fn collect(ctx: &Context, outcome: &mut Outcome) -> Result<()> {
    let mut unreadable = Vec::new();
    let mut records = Vec::new();
    for record in ctx.registry()?.each_tunnel()? {
        // An unreadable record cannot be checked: it stays, with its link.
        records.push(record.map_err(|(name, error)| {
            unreadable.push(name);
            error
        }));
    }
    lifecycle::gc(ctx, records, outcome)?;
    let found = tunnel::list(&mut ctx.host_netlink()?);
    for found in found.or_failed(|| "cannot list tunnels".into())? {
        ctx.interrupt.check()?;
        let name = &found.link.name;
        if !unreadable.contains(name) && holder::is_unrecorded(ctx, &found)? {
            let removed = name.parse().and_then(|name| remove_unrecorded(ctx, &name));
            outcome.note(format!("link {name}: removed, it has no record"), removed);
        }
    }
    Ok(())
}

/// Deletes the link if it still has no record, and returns whether it did.
fn remove_unrecorded(ctx: &Context, name: &IfName) -> Result<bool> {
    let _lock = ctx.lock_tunnel(name)?;
    let cannot = || format!("cannot look up the link `{name}`");
    let mut netlink = ctx.host_netlink()?;
    let Some(found) = tunnel::find(&mut netlink, name.as_str()).or_failed(cannot)? else {
        return Ok(false);
    };
    if !holder::is_unrecorded(ctx, &found)? {
        return Ok(false);
    }
    let step = Step::Tunnel(TunnelStep::Del {
        name: name.clone(),
        mark: found.link.alias,
        group: 0,
    });
    let failed = Executor::new(&mut netlink, None, &ctx.interrupt).run_all(&[step]);
    match failed.into_iter().next() {
        None => Ok(true),
        Some((_, error)) => Err(error),
    }
}

impl Resource for TunnelRecord {
    const REMOVED: &'static str = "removed, as an interrupted command had begun";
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
        Ok(plan::steps(self, &underlay::have(netlink, self)?))
    }

    fn unmake(&self, ctx: &Context, _netlink: &mut NetlinkSocket) -> Result<Vec<Step>> {
        teardown_steps(ctx, self)
    }

    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()> {
        let _bridge = self.lock_more(ctx)?;
        complete(ctx, netlink, self).map(drop)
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
    let record = renewed(ctx, record, &have)?;
    let steps = plan::steps(&record, &have);
    run_or_undo(ctx, netlink, &steps).map_err(|error| holder::name(ctx, &record, error))?;
    Ok((record, !steps.is_empty()))
}

/// Updates the record before its link is recreated: with this boot's id, and with the bridge's
/// current MTU, which removing the tunnel restores.
fn renewed(ctx: &Context, record: &TunnelRecord, have: &Have) -> Result<TunnelRecord> {
    let lowered = plan::lowered(have.bridge.as_ref(), record.mtu);
    // A bridge MTU from an earlier boot is stale.
    let same_boot = record.boot_id == ctx.boot_id()?;
    let noted = record.bridge_mtu.filter(|_| same_boot);
    let after = TunnelRecord {
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        bridge_mtu: noted.or(lowered),
        ..record.clone()
    };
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
