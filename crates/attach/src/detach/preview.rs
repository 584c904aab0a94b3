//! Previews a detach as commands, with the same checks and order. Each step is planned for the
//! state that the previous ones would leave.

use super::Which;
use crate::change::remove;
use crate::detach;
use crate::link::{displaced, nic_side, steps};
use netpipe_base::{Error, Result};
use netpipe_context::messages::{self, while_doing};
use netpipe_context::targets::target_state::{self, Presence, TargetState};
use netpipe_context::{Context, links};
use netpipe_host::bridge::ovs_bridge::Switched;
use netpipe_host::bridge::{filtering, host_bridge};
use netpipe_plan::kind::{ovs, phys};
use netpipe_plan::nic_step::NicStep;
use netpipe_plan::{PhysStep, Side, Step, teardown, veth_step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::{IfName, LinkKind, Target};
use netpipe_sys::firewall::{self, BridgeRule};
use netpipe_sys::link::Link;

/// The steps a detach would run, as commands. Nothing is changed.
pub fn commands(ctx: &Context, target: &Target, which: &Which) -> Result<Vec<String>> {
    while_doing(&format!("cannot detach `{target}`"), || {
        let (own, veths) = detach::far_ends(ctx, target, which)?;
        let mut commands = match own {
            true => inner(ctx, target, which)?,
            false => Vec::new(),
        };
        for owner in veths {
            commands.extend(inner(ctx, &owner.target, &Which::Named(owner.ifname))?);
        }
        if commands.is_empty() {
            detach::refuse_mistaken(ctx, target, which)?;
        }
        Ok(commands)
    })
}

fn inner(ctx: &Context, target: &Target, which: &Which) -> Result<Vec<String>> {
    let found = ctx.place(target, None);
    let name = detach::canonical(ctx, target, &found)?;
    let (found, records) = detach::judged(ctx, found, &name, which)?;
    let Some(presence) = detach::presence(&found, &records) else {
        return found.map(|_| Vec::new());
    };
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let mut preview = Preview::new(ctx, presence, &name, &records)?;
    let mut steps = preview.unplug(ctx)?;
    for record in &records {
        steps.extend(preview.give_back(ctx, record)?);
    }
    let enter = match presence {
        Presence::Here(place) => place.enter(),
        Presence::Gone | Presence::Unknown => String::new(),
    };
    Ok(messages::commands(&steps, &enter))
}

/// The predicted state of host and target.
struct Preview<'a> {
    /// The contents of the target, if it exists.
    inside: Option<Inside>,
    doomed: Vec<Link>,
    remaining: Vec<AttachmentRecord>,
    /// The ports in Open vSwitch.
    switched: Switched,
    links: Vec<Link>,
    records: &'a [AttachmentRecord],
    done: usize,
}

/// Refuses work that must be done inside a target whose engine is unreachable.
fn refuse_inside(records: &[AttachmentRecord]) -> Result<()> {
    if records.iter().any(displaced::is_missed) {
        return Err(Error::unreachable(
            "the engine does not answer, so what was replaced inside the target cannot be put back",
        )
        .hint("repeat the command when the engine is up"));
    }
    match records.iter().all(|record| record.host_end().is_ok()) {
        true => Ok(()),
        false => Err(remove::unreachable_link()),
    }
}

impl<'a> Preview<'a> {
    fn new(
        ctx: &Context,
        presence: Presence<'_>,
        name: &Target,
        records: &'a [AttachmentRecord],
    ) -> Result<Self> {
        if matches!(presence, Presence::Unknown) {
            refuse_inside(records)?;
        }
        let remaining = ctx.registry()?.all_of_target(name)?.records;
        let settings = || remaining.iter().flat_map(displaced::settings);
        let mut doomed = Vec::new();
        let inside = match presence {
            Presence::Here(place) => {
                let (mut inside, _) = Inside::read(&place.netns, |_| settings().collect())?;
                // A detach deletes all links before it restores anything.
                let boot_id = ctx.boot_id()?;
                let cookie = inside.cookie;
                let own = |record: &&AttachmentRecord| record.is_of(boot_id, cookie);
                for record in records.iter().filter(own) {
                    doomed.extend(inside.link(&record.owner.ifname).cloned());
                    inside.forget(&record.owner.ifname);
                }
                Some(inside)
            }
            Presence::Gone | Presence::Unknown => None,
        };
        Ok(Self {
            inside,
            doomed,
            remaining,
            switched: Switched::read(ctx, records)?,
            links: links::list(&mut ctx.host_netlink()?)?,
            records,
            done: 0,
        })
    }

    fn unplug(&mut self, ctx: &Context) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for record in self.records {
            steps.extend(self.stranded(ctx, record)?);
            let (side, name, mac) = record.handle();
            let is_its =
                |link: &Link| is_named(link, name) && link.is_proven(mac, Some(&record.mark()));
            let there = match side {
                Side::Host => self.links.iter().any(is_its),
                Side::Target => self.doomed.iter().any(is_its),
            };
            if self.switched.has_port(record) {
                steps.extend(ovs::plug_out(record));
            }
            if there {
                let leaving = teardown::leave(record)?.into_iter();
                // The Open vSwitch port was handled above.
                steps.extend(leaving.filter(|step| !matches!(step, Step::Ovs(_))));
            }
            if side == Side::Host {
                self.links.retain(|link| !is_its(link));
            }
        }
        Ok(steps)
    }

    /// The steps for what outlived the target: a NIC that the kernel returned, or a veth pair's far
    /// end.
    fn stranded(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let boot_id = ctx.boot_id()?;
        let mut there = self.inside.iter();
        if there.any(|inside| record.is_of(boot_id, inside.cookie)) {
            return Ok(Vec::new());
        }
        if let Some(far) = record.far()
            && let TargetState::Here(place) = target_state::of(ctx, &far)?
        {
            return Ok(vec![veth_step::far(&place.enter(), teardown::link(&far))]);
        }
        let mark = record.mark();
        let is_it = |link: &&Link| link.alias.as_ref() == Some(&mark);
        let Some(found) = self.links.iter().find(is_it) else {
            return Ok(Vec::new());
        };
        if record.kind != LinkKind::Phys {
            return Ok(Vec::new());
        }
        let mut nic = phys::nic(record)?;
        nic.ifname = found.name.parse()?;
        let steps = [PhysStep::GoHome(nic.clone()), PhysStep::Unmark(nic)];
        // These run on the host, so they need no prefix.
        let here = |step| veth_step::far("", Step::Phys(Box::new(step)));
        Ok(steps.map(here).into())
    }

    /// The steps that restore what a veth pair displaced at its far end.
    fn restore_far(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let Some(far) = record.far().filter(|far| !far.saved.sysctls.is_empty()) else {
            return Ok(Vec::new());
        };
        let TargetState::Here(place) = target_state::of(ctx, &far)? else {
            return Ok(Vec::new());
        };
        let (inside, _) = Inside::read(&place.netns, |_| displaced::settings(&far))?;
        let steps = teardown::restore(&far, &displaced::shared_settings(ctx, &far)?, &inside);
        let enter = place.enter();
        let steps = steps.into_iter();
        Ok(steps.map(|step| veth_step::far(&enter, step)).collect())
    }

    /// The steps that follow the deletion of an attachment's link. Updates the predicted state for
    /// the next one.
    fn give_back(&mut self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        let mut steps = Self::restore_far(ctx, record)?;
        steps.extend(self.restore(ctx.boot_id()?, record));
        self.done += 1;
        if record.filters {
            let gone = self.records.get(..self.done).unwrap_or_default();
            let mut host = ctx.host_netlink()?;
            steps.extend(filtering::last_user(ctx, &mut host, record, gone)?);
        }
        let owners: Vec<_> = self.records.iter().map(|record| &record.owner).collect();
        let gone = owners.get(..self.done).unwrap_or_default();
        if record.nic.is_some() {
            let addresses = links::addresses(&mut ctx.host_netlink()?)?;
            let leaving = nic_side::leaving(ctx, record, gone, &self.links, &addresses)?;
            self.forget(&leaving);
            steps.extend(leaving);
        } else if ctx.registry()?.are_only_users(gone, &record.link)? {
            steps.extend(self.last_user(ctx, record)?);
        }
        self.remaining.retain(|other| other.owner != record.owner);
        for heir in &mut self.remaining {
            heir.saved = displaced::inherited(heir, record);
        }
        Ok(steps)
    }

    /// Drops the links that these steps delete from the predicted state.
    fn forget(&mut self, steps: &[Step]) {
        for step in steps {
            let (Step::DelLink { name, .. } | Step::Nic(NicStep::DelUnusedVlan { name, .. })) =
                step
            else {
                continue;
            };
            self.links.retain(|link| !is_named(link, name));
        }
    }

    /// The steps that restore what the attachment displaced.
    fn restore(&mut self, boot_id: &str, record: &AttachmentRecord) -> Vec<Step> {
        let of_now = |now: &&AttachmentRecord| now.owner == record.owner;
        let record = self.remaining.iter().find(of_now).unwrap_or(record);
        let inside = self.inside.as_mut();
        let Some(inside) = inside.filter(|inside| record.is_of(boot_id, inside.cookie)) else {
            return Vec::new();
        };
        let shared = displaced::shared_among(&self.remaining, record);
        let steps = teardown::restore(record, &shared, inside);
        steps::foresee(inside, &steps);
        steps
    }

    /// The steps for a bridge's last user: removing its rules unless other attachments need them,
    /// and the bridge if it is automatic and unused.
    fn last_user(&self, ctx: &Context, record: &AttachmentRecord) -> Result<Vec<Step>> {
        if record.kind == LinkKind::Ovs {
            let gone = self.records.get(..self.done).unwrap_or_default();
            let unused = self.switched.is_unused(record, gone);
            let last = ovs::last_user(record).filter(|_| unused);
            return Ok(last.into_iter().collect());
        }
        let bridge = self.links.iter().find(|link| is_named(link, &record.link));
        let mut steps = teardown::last_user(record, self.rules(record, bridge)?);
        let addresses = links::addresses(&mut ctx.host_netlink()?)?;
        steps.retain(|step| match step {
            Step::DelUnusedBridge { mac, mark, .. } => bridge.is_some_and(|bridge| {
                teardown::is_unused(bridge, *mac, mark, &self.links, &addresses)
            }),
            _ => true,
        });
        Ok(steps)
    }

    fn rules(&self, record: &AttachmentRecord, bridge: Option<&Link>) -> Result<Vec<BridgeRule>> {
        let needs_rules = |port: &Link| {
            bridge.is_some_and(|bridge| port.master == Some(bridge.index))
                && port
                    .alias
                    .as_deref()
                    .is_some_and(host_bridge::is_attachments)
        };
        match self.links.iter().any(needs_rules) {
            true => Ok(Vec::new()),
            false => firewall::owned(Some(record.link.as_str())),
        }
    }
}

fn is_named(link: &Link, name: &IfName) -> bool {
    link.name == name.as_str()
}
