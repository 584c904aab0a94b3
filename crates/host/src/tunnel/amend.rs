//! Changes the peers and the VLANs of an existing tunnel.

use super::{Added, holder, lock_bridge_of, mesh, mtu, ovs_tunnel, port_mtu, upkeep};
use crate::bridge::{loops, repair};
use crate::lifecycle::WriteGuards;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{commit_or_undo, run_or_undo};
use netpipe_exec::{Executor, fault};
use netpipe_plan::{Step, TunnelStep, tunnel as plan};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, VlanEdits};

/// The record with the request's further peers and VLANs.
pub fn extended(record: &TunnelRecord, spec: &TunnelSpec) -> TunnelRecord {
    let mut after = record.clone();
    for host in spec.remotes() {
        if !after.has_remote(host) {
            after.peers.push(host);
        }
    }
    // A port of Open vSwitch without a list carries every VLAN, tagged.
    if !record.ovs
        || record.vlans.no_default
        || spec.vlans.no_default
        || !spec.vlans.added.untagged.is_empty()
    {
        after.vlans = record.vlans.and(&spec.vlans);
    }
    after
}

/// A checked change of a tunnel.
pub struct Amendment {
    before: TunnelRecord,
    /// The peers and VLANs that the tunnel loses unless it keeps them: the recorded ones, and any that
    /// the command names.
    pub outdated: TunnelRecord,
    after: TunnelRecord,
    warnings: Vec<String>,
}

impl Amendment {
    pub fn new(ctx: &Context, before: &TunnelRecord, mut after: TunnelRecord) -> Result<Self> {
        let netlink = &mut ctx.host_netlink()?;
        let mut warnings = mesh::check(ctx, netlink, Some(before), &after)?;
        warnings.extend(mtu::adjust(ctx, netlink, before, &mut after)?);
        Ok(Self {
            before: before.clone(),
            outdated: before.clone(),
            after: upkeep::renewed(ctx, netlink, &after)?,
            warnings,
        })
    }

    pub fn steps(&self, ctx: &Context) -> Result<Vec<Step>> {
        let rest = upkeep::steps(ctx, &mut ctx.host_netlink()?, &self.outdated, &self.after)?;
        Ok([self.removals(ctx), rest].concat())
    }

    fn removals(&self, ctx: &Context) -> Vec<Step> {
        let Self {
            outdated, after, ..
        } = self;
        if outdated.is_mesh() {
            let gone = outdated
                .links()
                .into_iter()
                .filter(|link| !after.has_link(link.name.as_str()));
            let delete = |link| match after.ovs {
                true => ovs_tunnel::delete(ctx, &link),
                false => plan::delete(&link),
            };
            return gone.map(delete).collect();
        }
        let gone = outdated
            .peers
            .iter()
            .filter(|host| !after.peers.contains(host));
        let name = || after.name.clone();
        gone.map(|&host| Step::Tunnel(TunnelStep::DelPeer { name: name(), host }))
            .collect()
    }

    /// Links go before the record changes, and come after it, so a crash leaves none without a record.
    /// The caller holds the locks of the tunnel and its bridge.
    pub(super) fn run(self, ctx: &Context, write_guards: WriteGuards) -> Result<Added> {
        let (before, after) = (&self.before, &self.after);
        let (registry, steps) = (ctx.registry()?, self.steps(ctx)?);
        let (removals, rest) = steps.split_at(self.removals(ctx).len());
        let grows = after.remotes().any(|host| !before.has_remote(host))
            || !after.vlans.added.all().is_within(&before.vlans.added.all());
        let mut netlink = ctx.host_netlink()?;
        let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
        let mut is_written = false;
        let done = executor.run(removals).and_then(|()| {
            if before != after {
                registry.swap(before, after)?;
                is_written = true;
                fault::point("the record")?;
            }
            write_guards(ctx)?;
            executor.run(rest)?;
            after
                .bridge
                .iter()
                .filter(|_| grows)
                .try_for_each(|bridge| loops::refuse(ctx, bridge))
        });
        let restore = || {
            if is_written {
                registry.swap(after, before)?;
            }
            // A deletion has no inverse.
            let deletes = |step: &Step| matches!(step, Step::Tunnel(TunnelStep::Del { .. }));
            if removals.is_empty() && !rest.iter().any(deletes) {
                return Ok(());
            }
            let (ctx, netlink) = (&ctx.uninterruptible(), &mut ctx.host_netlink()?);
            let deleted = upkeep::steps(ctx, netlink, before, before)?;
            run_or_undo(ctx, netlink, &deleted)
        };
        commit_or_undo(executor, done, restore).map_err(|error| holder::name(ctx, after, error))?;
        let made = !steps.is_empty() || before.peers != after.peers;
        self.warnings.into_iter().for_each(|text| ctx.warn(text));
        Ok(Added {
            record: self.after,
            made,
        })
    }
}

/// For a change that leaves the ends of a tunnel alone.
pub(crate) const KEEP_GUARDS: WriteGuards = |_| Ok(());

/// Locks a tunnel, and makes the change that `draft` derives from its record.
pub fn change(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteGuards,
    draft: impl FnOnce(&TunnelRecord) -> Result<Amendment>,
) -> Result<Added> {
    if let Some(bridge) = ctx.registry()?.tunnel(name)?.and_then(|it| it.bridge) {
        repair::revive(ctx, &bridge)?;
    }
    let changed = {
        let _lock = ctx.lock_tunnel(name)?;
        ovs_tunnel::adopt(ctx, name)?;
        let record = upkeep::known(ctx, name)?.ok_or_else(|| missing(name))?;
        if record.replaces.is_some() {
            return Err(
                Error::conflict(format!("a command that changed `{name}` did not finish"))
                    .hint("`netpipe check --repair` finishes it"),
            );
        }
        let _bridge = lock_bridge_of(ctx, record.bridge.as_ref())?;
        draft(&record)?.run(ctx, write_guards)?
    };
    if changed.record.asked_mtu.is_some() {
        port_mtu::fit(ctx, &changed.record);
    }
    Ok(changed)
}

/// Lowers the MTU for a tag if the port is a tunnel that has joined the bridge like any other link.
pub(crate) fn fit_plain_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    vlans: VlanEdits,
) -> Result<()> {
    let Some(before) = ctx.registry()?.tunnel(port)? else {
        return Ok(());
    };
    let mut joined = TunnelRecord {
        bridge: Some(bridge.clone()),
        vlans,
        ..before.clone()
    };
    if let Some(warning) = mesh::describe_shared_learning(&joined) {
        ctx.warn(warning);
    }
    mtu::adjust(ctx, &mut ctx.host_netlink()?, &before, &mut joined)?;
    if joined.mtu != before.mtu {
        change(ctx, port, KEEP_GUARDS, |record| {
            let mut after = record.clone();
            (after.mtu, after.asked_mtu) = (joined.mtu, joined.asked_mtu);
            Amendment::new(ctx, record, after)
        })?;
        port_mtu::fit(ctx, &joined);
    }
    Ok(())
}

pub(super) fn missing(name: &IfName) -> Error {
    Error::not_found(format!("there is no tunnel `{name}` of netpipe's"))
        .hint("see `netpipe tunnel list`")
}
