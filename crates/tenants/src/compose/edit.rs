//! Changes a Compose service from its recorded options to edited ones.
//!
//! The record has both sets of options until the edit is complete. The undo, after a failure or a crash, is the same
//! edit in the other direction.

use std::net::IpAddr;

use super::up::{self, Up, bridge_request};
use super::{down, with_link_names};
use crate::ipam::change::admit_change;
use crate::users::{ObjectUser, SharedObject, UserQuery, leave_to_last_user, objects_of_service};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::fault;
use netpipe_host::bridge::{self, NewBridge};
use netpipe_host::tunnel;
use netpipe_registry::compose::ComposeRecord;
use netpipe_registry::record::{NetworkRecord, State};
use netpipe_spec::{NetworkName, NetworkSpec, Segment, listed};

const DOWN_FIRST: &str = "take the project down first: docker compose down";

/// What an edit needs from the crates above this one.
pub trait ProviderSupport {
    /// Reads the options in a service's record.
    fn parse_options(&self, asked: &[String]) -> Result<Segment>;

    /// Changes a network together with its members.
    fn change_network(
        &self,
        ctx: &Context,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()>;
}

/// Whether a service's options change in more than its reserved addresses.
pub fn is_edited(known: &ComposeRecord, wanted: &Segment) -> bool {
    let is_of_object = |option: &&String| !option.starts_with("address=");
    known
        .asked
        .iter()
        .filter(is_of_object)
        .ne(wanted.asked.iter().filter(is_of_object))
}

/// Applies an edit, all or nothing. The caller holds the lock.
pub(super) fn apply_edit(
    ctx: &Context,
    support: &dyn ProviderSupport,
    known: &ComposeRecord,
    wanted: &Segment,
) -> Result<Up> {
    let from = &read_former_options(ctx, support, known)?;
    let to = &with_link_names(ctx, wanted.clone())?;
    let edit = ServiceEdit {
        ctx,
        support,
        from,
        to,
    };
    edit.check_objects(known)?;

    let mut record = known.clone();
    record.edit = Some(wanted.asked.clone());
    if known.leaving {
        record.leaving = false;
        record.state = State::Pending;
    }
    ctx.registry()?.swap(known, &record)?;

    fault::point("the mark of the edit").and_then(|()| edit.run(record)).map_err(|error| {
        let ctx = &ctx.uninterruptible();
        let undo = ServiceEdit { ctx, support, from: to, to: from };
        match undo.restore_service(known) {
            Ok(()) => error.hint("the service keeps its previous options"),
            Err(why) => error.hint(format!("the edit could not be undone ({why}): run `netpipe check --repair`, or `docker compose down`")),
        }
    })
}

/// Returns a service whose edit was killed to its recorded options. The caller holds the lock.
pub(super) fn undo_edit(
    ctx: &Context,
    support: &dyn ProviderSupport,
    record: ComposeRecord,
) -> Result<ComposeRecord> {
    let Some(edited) = &record.edit else {
        return Ok(record);
    };
    let from = &with_link_names(ctx, support.parse_options(edited)?)?;
    let to = &read_former_options(ctx, support, &record)?;
    Ok(ServiceEdit {
        ctx,
        support,
        from,
        to,
    }
    .run(record)?
    .record)
}

/// The recorded options, with the addresses that `auto` has chosen, and without what `down` has removed.
fn read_former_options(
    ctx: &Context,
    support: &dyn ProviderSupport,
    record: &ComposeRecord,
) -> Result<Segment> {
    let mut former = with_link_names(ctx, support.parse_options(&record.asked)?)?;
    former.asked.clone_from(&record.asked);
    if let Some(((name, spec), claim)) = former.network.as_mut().zip(record.network.as_ref())
        && *name == claim.name
    {
        spec.clone_from(&claim.spec);
    }
    if record.leaving {
        former.bridge.take_if(|_| record.bridge.is_none());
        former.network.take_if(|_| record.network.is_none());
        former.tunnel.take_if(|_| record.tunnel.is_none());
        former.addresses.clear();
    }

    if let Some((name, _)) = &former.network {
        let mut held = ctx.registry()?.reservations_for(record, name)?;
        held.retain(|(ip, _)| former.addresses.iter().all(|fixed| fixed.ip != Some(*ip)));
        for auto in former
            .addresses
            .iter_mut()
            .filter(|address| address.ip.is_none())
        {
            let position = held.iter().position(|(_, label)| *label == auto.label);
            auto.ip = position.map(|position| held.remove(position).0);
        }
    }
    Ok(former)
}

/// The bridge that a service asks for, in a form that can be compared. `up` reports invalid options.
fn requested_bridge(segment: &Segment) -> Option<NewBridge> {
    let asked = segment.bridge.as_ref()?;
    bridge_request(asked, asked.is_ovs()).ok()
}

/// Ignores the order of the lists that a service's record has only sorted.
fn has_same_options(object: &SharedObject, one: &Segment, other: &Segment) -> bool {
    let sorted_bridge = |segment| {
        let mut bridge = requested_bridge(segment)?;
        bridge.addresses.sort();
        bridge.ports.sort();
        Some(bridge)
    };
    let sorted_tunnel = |segment: &Segment| {
        let mut tunnel = segment.tunnel.clone()?;
        tunnel.peers.extend(tunnel.remote.take());
        tunnel.peers.sort();
        tunnel.addresses.sort_by_key(|address| address.ip);
        tunnel.routes.sort();
        Some(tunnel)
    };

    match object {
        SharedObject::Bridge(_) => sorted_bridge(one) == sorted_bridge(other),
        SharedObject::Network(_) => one.network == other.network,
        SharedObject::Tunnel(_) => sorted_tunnel(one) == sorted_tunnel(other),
    }
}

struct ServiceEdit<'a> {
    ctx: &'a Context,
    support: &'a dyn ProviderSupport,
    from: &'a Segment,
    to: &'a Segment,
}

impl ServiceEdit<'_> {
    /// Whether the service gives an object up, and does not change it in place.
    fn drops_object(&self, record: &ComposeRecord, object: &SharedObject) -> bool {
        let is_ovs = |segment| requested_bridge(segment).map(|bridge| bridge.ovs);
        let drops_bridge = record.bridge.as_ref().is_some_and(|claim| {
            let changes_kind =
                is_ovs(self.from) != is_ovs(self.to) && is_ovs(self.to) != Some(claim.ovs);
            changes_kind || self.to.bridge_name() != Some(&claim.name)
        });
        match object {
            SharedObject::Bridge(_) => drops_bridge,
            SharedObject::Network(name) => {
                self.to.network.as_ref().is_none_or(|(new, _)| new != name)
            }
            // A bridge cannot be removed while a tunnel is its port.
            SharedObject::Tunnel(name) => {
                drops_bridge || self.to.tunnel.as_ref().is_none_or(|new| new.name != *name)
            }
        }
    }

    /// The users for whom an object must stay as it is.
    fn find_other_users(
        &self,
        record: &ComposeRecord,
        object: &SharedObject,
    ) -> Result<Vec<ObjectUser>> {
        let usage = UserQuery::new(self.ctx).usage_of(object)?;
        if !usage.is_temporary() {
            return Ok(vec![ObjectUser::Command]);
        }

        let mut others = usage.users();
        others.retain(|user| !matches!(user, ObjectUser::Provider { project, .. } if *project == record.project));
        // The project's services may each ask for their own addresses on a bridge, or VLANs on a tunnel.
        for sibling in super::others(self.ctx, record)? {
            let user = ObjectUser::from(&sibling);
            if sibling.project != record.project || !usage.users().contains(&user) {
                continue;
            }
            let its = read_former_options(self.ctx, self.support, &sibling)?;
            let only_names_it = matches!(object, SharedObject::Bridge(name)
                if requested_bridge(&its) == Some(NewBridge { compose: true, ..NewBridge::plain(name) }));
            if !only_names_it
                && !has_same_options(object, &its, self.from)
                && !has_same_options(object, &its, self.to)
            {
                others.push(user);
            }
        }
        Ok(others)
    }

    /// Refuses what is known to fail, before any traffic is disturbed.
    fn check_objects(&self, record: &ComposeRecord) -> Result<()> {
        let removable = super::removable_objects(self.ctx, record)?;
        for (object, _) in objects_of_service(record) {
            if self.drops_object(record, &object) {
                if removable.contains(&object) {
                    self.refuse_attachments(record, &object)?;
                }
            } else if !has_same_options(&object, self.from, self.to) {
                self.check_change(record, &object)?;
            }
        }
        Ok(())
    }

    fn refuse_attachments(&self, record: &ComposeRecord, object: &SharedObject) -> Result<()> {
        let is_used = match object {
            SharedObject::Bridge(name) => self.ctx.is_link_used(name)?,
            SharedObject::Network(name) => {
                let taken = self.ctx.registry()?.taken(Some(name))?;
                taken.iter().any(|(.., held)| held.owner.is_some())
            }
            SharedObject::Tunnel(_) => false,
        };
        if !is_used {
            return Ok(());
        }

        let hint = if record.leaving {
            "see `netpipe list`; detach them"
        } else {
            DOWN_FIRST
        };
        Err(Error::conflict(format!(
            "the new options remove {object}, which has attachments"
        ))
        .hint(hint))
    }

    fn check_change(&self, record: &ComposeRecord, object: &SharedObject) -> Result<()> {
        let ctx = self.ctx;
        let others = self.find_other_users(record, object)?;
        if others.is_empty() {
            let siblings = UserQuery::new(ctx)
                .usage_of(object)?
                .users_besides(&record.into());
            if !siblings.is_empty() {
                ctx.warn(format!(
                    "the edit of {object} also affects {}, whose options must agree",
                    listed(&siblings)
                ));
            }
        }

        let is_fulfilled = match (object, &self.to.network, &self.to.tunnel) {
            (SharedObject::Network(name), Some((_, spec)), _) => {
                let differing = ctx
                    .registry()?
                    .network_record(name)?
                    .filter(|known| known.spec != *spec);
                match differing {
                    None => return Ok(()),
                    Some(known) if others.is_empty() => {
                        return admit_change(ctx, name, &known, spec, &[])
                            .map(drop)
                            .map_err(|error| error.hint(format!("or {DOWN_FIRST}")));
                    }
                    Some(_) => false,
                }
            }
            _ if others.is_empty() => return Ok(()),
            (SharedObject::Tunnel(_), _, Some(spec)) => {
                tunnel::preview(ctx, spec, false).is_ok_and(|steps| steps.is_empty())
            }
            // `up` never changes such a bridge, and checks that it has what the service needs.
            _ if others == [ObjectUser::Command]
                && record.bridge.as_ref().is_some_and(|claim| !claim.made) =>
            {
                true
            }
            _ => self.wanted_bridge(record).is_some_and(|wanted| {
                bridge::dry_run(ctx, &wanted).is_ok_and(|steps| steps.is_empty())
            }),
        };

        let others = listed(&others);
        if is_fulfilled {
            ctx.warn(format!(
                "{object} stays as it is, because it also belongs to {others}"
            ));
            return Ok(());
        }
        Err(Error::conflict(format!("the new options change {object}, which also belongs to {others}"))
            .hint("change it for all its users: add --exact to its line of `netpipe compose up --dry-run`")
            .hint("or remove its other users first"))
    }

    fn wanted_bridge(&self, record: &ComposeRecord) -> Option<NewBridge> {
        Some(NewBridge {
            ovs: record.bridge.as_ref()?.ovs,
            ..requested_bridge(self.to)?
        })
    }

    fn run(&self, mut record: ComposeRecord) -> Result<Up> {
        // A bridge that a reboot has removed gets another index, which its repair writes into the claim.
        if let Some(claim) = &record.bridge {
            bridge::repair::revive(self.ctx, &claim.name)?;
        }
        record = super::find(self.ctx, &record.project, &record.service)?.unwrap_or(record);

        let (record, removed) = down::release_dropped(self.ctx, &record, |object| {
            self.drops_object(&record, object)
        })?;

        // The bridge comes first, because the others depend on it.
        let mut changed = Vec::new();
        for (object, made) in objects_of_service(&record).into_iter().rev() {
            self.ctx.interrupt.check()?;
            if !has_same_options(&object, self.from, self.to)
                && self.find_other_users(&record, &object)?.is_empty()
            {
                if !made {
                    // Its creator would take the changed object for somebody else's.
                    leave_to_last_user(self.ctx, &object)?;
                }
                self.change_object(&record, &object)?;
                changed.push(object.to_string());
            }
        }

        let completed = up::complete_edit(self.ctx, &record, self.to)?;
        Ok(Up {
            changed,
            removed,
            ..completed
        })
    }

    fn change_object(&self, record: &ComposeRecord, object: &SharedObject) -> Result<()> {
        match object {
            SharedObject::Bridge(name) => {
                // A missing bridge is created later, under a claim that says so.
                if let Some(wanted) = self.wanted_bridge(record)
                    && super::is_there(self.ctx, name)?
                {
                    bridge::change::set_exactly(self.ctx, &wanted)?;
                }
            }
            SharedObject::Network(name) => {
                if let Some((_, spec)) = &self.to.network {
                    self.change_network(record, name, spec)?;
                }
            }
            SharedObject::Tunnel(_) => {
                if let Some(spec) = &self.to.tunnel {
                    crate::tunnel::set_exactly(self.ctx, spec)?;
                }
            }
        }
        Ok(())
    }

    fn change_network(
        &self,
        record: &ComposeRecord,
        name: &NetworkName,
        spec: &NetworkSpec,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let Some(before) = registry.network_record(name)? else {
            return Ok(());
        };

        let fits = |ip: IpAddr| {
            spec.subnets.iter().any(|subnet| subnet.contains(ip)) && !spec.gateways.contains(&ip)
        };
        for (ip, _) in registry.reservations_for(record, name)? {
            if !fits(ip) {
                registry.free_for(record, name, ip)?;
            }
        }

        let after = NetworkRecord {
            spec: spec.clone(),
            ..before.clone()
        };
        self.support.change_network(self.ctx, name, &before, &after)
    }

    /// Runs this edit as the undo of a failed one, which found the service as `before`.
    fn restore_service(&self, before: &ComposeRecord) -> Result<()> {
        let Some(record) = super::find(self.ctx, &before.project, &before.service)? else {
            return Ok(());
        };
        let restored = self.run(record)?.record;
        if before.leaving {
            down::leaving(self.ctx, &restored)?;
        }
        Ok(())
    }
}
