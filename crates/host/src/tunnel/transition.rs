//! Takes a tunnel from one record to another, all or nothing.
//!
//! The new record is written first, and holds the old one until links and attachments have followed. So a repair
//! finishes a killed change, and a failed change is undone by the same code with the records swapped.

use std::collections::BTreeSet;

use super::{context_of, holder, link_changes, ovs_tunnel, upkeep};
use crate::address::of_link::{self, Stage};
use crate::bridge::recorded_vlans::{self, settle_ports};
use crate::bridge::{addresses, filtering, mtu, owner, repair};
use crate::lifecycle::{self, WriteGuards};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::undo::{commit_or_undo, run_or_undo};
use netpipe_exec::{Executor, fault};
use netpipe_registry::single::Single as _;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::IfName;
use netpipe_sys::lock::Lock;

#[derive(Clone, Copy)]
struct TunnelTransition<'a> {
    ctx: &'a Context,
    before: &'a TunnelRecord,
    after: &'a TunnelRecord,
    write_guards: WriteGuards,
    run: TransitionRun,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransitionRun {
    First,
    /// After a crash. A signal leaves the change to the next repair.
    Resumed,
    /// It restores even what a new request would be refused for.
    Undo,
}

/// Changes a tunnel to the record that `draft` derives from its present one, and returns that. Returns none if there
/// is no tunnel or no draft. The caller holds no lock.
pub(super) fn change_tunnel(
    ctx: &Context,
    name: &IfName,
    write_guards: WriteGuards,
    draft: impl FnOnce(&TunnelRecord) -> Result<Option<TunnelRecord>>,
) -> Result<Option<TunnelRecord>> {
    let _change = ctx.lock_link_changes()?;
    finish_killed_change(ctx, name, write_guards)?;
    let lock = ctx.lock_tunnel(name)?;
    ovs_tunnel::adopt(ctx, name)?;
    let Some(before) = upkeep::known(ctx, name)? else {
        return Ok(None);
    };
    let Some(after) = draft(&before)? else {
        return Ok(None);
    };

    ctx.interrupt.check()?;
    let transition = TunnelTransition {
        ctx,
        before: &before,
        after: &after,
        write_guards,
        run: TransitionRun::First,
    };
    transition.write_record(&before)?;
    transition.finish_or_undo(lock)?;
    Ok(Some(after))
}

/// Waits for a running change. Finishes a killed one, or undoes it if it fails. The caller holds no lock.
pub(super) fn resume_change(ctx: &Context, name: &IfName, write_guards: WriteGuards) -> Result<()> {
    if ctx
        .registry()?
        .tunnel(name)?
        .is_none_or(|record| record.replaces.is_none())
    {
        return Ok(());
    }
    let _change = ctx.lock_link_changes()?;
    finish_killed_change(ctx, name, write_guards)
}

fn finish_killed_change(ctx: &Context, name: &IfName, write_guards: WriteGuards) -> Result<()> {
    let lock = ctx.lock_tunnel(name)?;
    if let Some(mut after) = ctx
        .registry()?
        .tunnel(name)?
        .filter(|record| !record.removing)
        && let Some(before) = after.replaces.take()
    {
        lifecycle::refuse_elsewhere(ctx, &after)?;
        TunnelTransition {
            ctx,
            before: &before,
            after: &after,
            write_guards,
            run: TransitionRun::Resumed,
        }
        .finish_or_undo(lock)?;
    }
    Ok(())
}

fn changed_meanwhile() -> Error {
    Error::conflict("another command has changed it meanwhile").hint("repeat the command")
}

/// The bridges whose MTU may change with the tunnel.
pub(super) fn list_resized_bridges<'r>(
    before: &'r TunnelRecord,
    after: &'r TunnelRecord,
) -> BTreeSet<&'r IfName> {
    let bridges = before.bridge.iter().chain(&after.bridge);
    bridges
        .filter(|_| before.mtu != after.mtu || before.bridge != after.bridge)
        .collect()
}

impl TunnelTransition<'_> {
    fn write_record(self, present: &TunnelRecord) -> Result<()> {
        let changing = TunnelRecord {
            replaces: Some(Box::new(self.before.clone())),
            ..self.after.clone()
        };
        self.ctx.registry()?.swap(present, &changing)
    }

    /// The stored record, if it still belongs to this change.
    fn read_record(self) -> Result<Option<TunnelRecord>> {
        let record = self.ctx.registry()?.tunnel(&self.after.name)?;
        Ok(record.filter(|record| {
            record == self.after
                || !record.removing && record.replaces.as_deref() == Some(self.before)
        }))
    }

    fn finish_or_undo(self, lock: Lock) -> Result<()> {
        let outcome = fault::point("the record").and_then(|()| self.change_links());
        drop(lock);
        let Err(error) = outcome.and_then(|()| self.resize_and_commit()) else {
            return Ok(());
        };

        if self.run == TransitionRun::Resumed {
            self.ctx.interrupt.check()?;
        }
        let error = holder::name(self.ctx, self.after, error);
        self.ctx.interrupt.clear();
        Err(match self.undo() {
            Ok(()) => error.hint("the previous tunnel has been restored"),
            Err(why) => error
                .hint(format!("the previous tunnel could not be restored: {why}"))
                .hint("run `netpipe check --repair`"),
        })
    }

    fn undo(self) -> Result<()> {
        let lock = self.ctx.lock_tunnel(&self.after.name)?;
        let back = Self {
            before: self.after,
            after: self.before,
            run: TransitionRun::Undo,
            ..self
        };
        back.write_record(&self.read_record()?.ok_or_else(changed_meanwhile)?)?;
        back.change_links()?;
        drop(lock);

        back.resize_and_commit()
    }

    fn lock_bridges(self) -> Result<Vec<Lock>> {
        let names = self
            .before
            .bridge
            .iter()
            .chain(&self.after.bridge)
            .collect();
        Ok(self
            .ctx
            .lock_links(&mut self.ctx.host_netlink()?, &names)?
            .0)
    }

    fn change_links(self) -> Result<()> {
        let Self {
            ctx, before, after, ..
        } = self;
        if let Some(bridge) = &after.bridge {
            repair::revive(ctx, bridge)?;
        }
        let _bridges = self.lock_bridges()?;
        // The guards cover both records, so an undo needs no others.
        if self.run != TransitionRun::Undo {
            if before.addresses != after.addresses {
                of_link::admit_listed(ctx, &after.host_addresses(), Stage::Recorded)?;
            }
            (self.write_guards)(ctx)?;
        }

        let may_close_loop = self.run != TransitionRun::Undo
            && (before.bridge != after.bridge
                || before.encap.id != after.encap.id
                || before.port_vlans() != after.port_vlans()
                || after.remotes().any(|host| !before.has_remote(host)));
        let mut steps = link_changes::plan_steps(ctx, before, after)?;
        if self.run == TransitionRun::Resumed && !after.ovs {
            steps.extend(addresses::plan_promotion_reset(
                &after.name,
                &before.addresses,
            ));
        }
        let mut netlink = ctx.host_netlink()?;
        let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
        let outcome = executor.run(&steps).and_then(|()| match &after.bridge {
            Some(bridge) => settle_ports(ctx, &mut executor, bridge, may_close_loop),
            // The kernel deletes a link's routes with its last IPv4 address.
            None => executor.run(&upkeep::steps(ctx, &mut ctx.host_netlink()?, after, after)?),
        });
        commit_or_undo(executor, outcome, || Ok(()))
    }

    fn resize_and_commit(self) -> Result<()> {
        let Self {
            ctx, before, after, ..
        } = self;
        for bridge in list_resized_bridges(before, after) {
            mtu::follow_limits(&context_of(ctx, after), bridge, before.mtu)?;
        }

        let _lock = ctx.lock_tunnel(&after.name)?;
        let _bridges = self.lock_bridges()?;
        let record = self.read_record()?.ok_or_else(changed_meanwhile)?;
        self.clean_up_bridges()?;
        ctx.registry()?.swap(
            &record,
            &TunnelRecord {
                replaces: None,
                ..record.clone()
            },
        )
    }

    /// Removes what the bridges had only for the earlier settings.
    fn clean_up_bridges(self) -> Result<()> {
        let Self {
            ctx, before, after, ..
        } = self;
        if let Some(bridge) = &before.bridge {
            let mut steps = Vec::new();
            let own_filtering = owner::of(ctx, bridge)?.and_then(|record| record.made?.vlans);
            if before.port_vlans().is_some() && own_filtering.is_none() {
                steps.extend(filtering::plan_turning_off(ctx, bridge)?);
            }
            steps.extend(link_changes::plan_leaving_bridge(ctx, before, after)?);
            run_or_undo(ctx, &mut ctx.host_netlink()?, &steps)?;
            owner::forget_automatic(ctx, bridge)?;
        }

        if let Some(bridge) = &after.bridge {
            recorded_vlans::forget(ctx, bridge, &after.name)?;
        }
        let mut resized = list_resized_bridges(before, after).into_iter();
        resized.try_for_each(|bridge| mtu::forget_saved_mtus(ctx, bridge))
    }
}
