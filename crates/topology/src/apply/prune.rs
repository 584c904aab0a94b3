//! Removes objects that are no longer in the file.

use super::assess::{by_target, pair};
use super::links::resolved;
use super::survey::Survey;
use super::{Action, Change, Planned, Prune, Report, Sort, shared};
use netpipe_attach::detach::{self, Which, preview};
use netpipe_attach::stray;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::bridge::{ovs_bridge, ovs_owner, port};
use netpipe_host::tunnel as tunnels;
use netpipe_host::vlan;
use netpipe_registry::record::{AttachmentRecord, OWN_BRIDGE, Owner};
use netpipe_spec::{IfName, NetworkName, Target, TopologyName, VlanEdits};
use netpipe_tenants::compose;
use netpipe_tenants::users::{self, ObjectUser, RecordedUsers, SharedObject, UserQuery};

#[derive(Debug, Default)]
pub(super) struct Leaving {
    attachments: Vec<(Target, Which, Vec<AttachmentRecord>)>,
    tunnels: Vec<IfName>,
    /// The bridges and ports whose recorded VLANs go.
    vlans: Vec<(IfName, IfName)>,
    bridges: Vec<IfName>,
    pub networks: Vec<NetworkName>,
    /// Those of the networks that are served, each with whether nothing stays in it. They hold subnets and VLANs,
    /// and have links in their bridges.
    served: Vec<(NetworkName, bool)>,
    /// The objects that stay for other users.
    shared: Vec<(SharedObject, Change)>,
    /// The topology that releases the objects. None if they are removed whoever uses them.
    user: Option<TopologyName>,
}

impl Leaving {
    /// Adds the bridges that are marked as netpipe's and have no record.
    fn add_unrecorded(&mut self, survey: &Survey<'_>) -> Result<()> {
        let all = links::list(&mut survey.ctx.host_netlink()?)?;
        let kept = all.iter().filter(|link| link.is_bridge());
        let kept = kept.filter(|link| link.alias.as_deref() == Some(OWN_BRIDGE));
        let kept = kept.filter_map(|link| link.name.parse().ok());
        self.bridges.extend(kept);
        if survey.ctx.has_switch() {
            let own = ovs_bridge::list(survey.ctx)?.into_iter();
            let own = own.filter(|found| ovs_owner::is_ours(&found.bridge));
            let own = own.filter_map(|found| found.bridge.name.parse().ok());
            self.bridges.extend(own);
        }
        Ok(())
    }
}

pub(super) fn leaving(survey: &Survey<'_>) -> Result<Leaving> {
    let topology = survey.topology;
    if matches!(survey.options.prune, Prune::No | Prune::Settings) {
        return Ok(Leaving::default());
    }
    let all = survey.options.prune == Prune::All;
    let is_meant = |of: Option<&TopologyName>| all || survey.is_own(of);
    let dropped = shared::find_dropped(survey)?;
    let mut leaving = Leaving {
        shared: dropped.shared,
        user: survey.ctx.origin.topology().filter(|_| !all).cloned(),
        attachments: attachments(survey, &is_meant),
        ..Leaving::default()
    };
    let is_named = |name: &IfName| {
        topology.bridges.iter().any(|one| one.name == *name)
            || topology.tunnels.iter().any(|one| one.spec.name == *name)
    };
    for object in dropped.unused {
        match object {
            SharedObject::Tunnel(name) => leaving.tunnels.push(name),
            SharedObject::Bridge(name) => leaving.bridges.push(name),
            SharedObject::Network(name) => leaving.networks.push(name),
        }
    }
    if all {
        leaving.add_unrecorded(survey)?;
    }
    // Earlier releases noted the topology of an Open vSwitch tunnel in a bridge record.
    leaving
        .bridges
        .retain(|name| !leaving.tunnels.contains(name));
    for bridge in &survey.bridges {
        for one in bridge
            .port_vlans
            .iter()
            .filter(|one| is_meant(one.topology.as_ref()))
        {
            if !topology
                .vlans
                .iter()
                .any(|it| it.bridge == bridge.name && it.port == one.port)
            {
                leaving.vlans.push((bridge.name.clone(), one.port.clone()));
            }
        }
    }
    for names in [&mut leaving.tunnels, &mut leaving.bridges] {
        names.retain(|name| !is_named(name));
        names.sort();
        names.dedup();
    }
    let is_served =
        |name: &&NetworkName| survey.network(name).is_some_and(|it| it.spec.is_served());
    let served = leaving.networks.iter().filter(is_served);
    leaving.served = served
        .map(|name| (name.clone(), is_free(survey, &leaving, name)))
        .collect();
    Ok(leaving)
}

/// Whether a network has no attachment that stays for now, and gets none.
fn is_free(survey: &Survey<'_>, leaving: &Leaving, name: &NetworkName) -> bool {
    let mut records = survey.attachments.values().flatten();
    let mut items = survey.topology.attachments.iter();
    !records.any(|one| one.network.as_ref() == Some(name) && !leaving.detaches(&one.owner))
        && !items.any(|item| item.request.network.as_ref() == Some(name))
}

fn attachments(
    survey: &Survey<'_>,
    is_meant: &dyn Fn(Option<&TopologyName>) -> bool,
) -> Vec<(Target, Which, Vec<AttachmentRecord>)> {
    let mut named: Vec<(Target, Vec<usize>)> = Vec::new();
    for (target, items) in by_target(survey.topology) {
        let place = survey.ctx.place(&target, None);
        let name = place.map_or_else(|_| target.clone(), |place| place.target);
        let requests: Vec<_> = items.iter().map(|item| resolved(survey, item)).collect();
        let records = survey.attachments.get(&name).map(Vec::as_slice);
        let records = records.unwrap_or_default();
        let kept = if requests.iter().all(Result::is_ok) {
            let paired = pair(survey, &requests, records);
            paired.into_iter().flatten().collect()
        } else {
            // An invalid request must not cause a removal.
            (0..records.len()).collect()
        };
        named.push((name, kept));
    }
    let mut leaving = Vec::new();
    for (target, records) in &survey.attachments {
        // A container may be named by its name and by its id.
        let kept = named.iter().filter(|(name, _)| name == target);
        let kept: Vec<usize> = kept.flat_map(|(_, kept)| kept).copied().collect();
        let mut gone: Vec<_> = records.iter().enumerate().collect();
        gone.retain(|(at, record)| !kept.contains(at) && is_meant(record.topology.as_ref()));
        if gone.len() == records.len() && gone.len() > 1 {
            let gone = gone.into_iter().map(|(_, record)| record.clone()).collect();
            leaving.push((target.clone(), Which::All, gone));
            continue;
        }
        leaving.extend(gone.into_iter().rev().map(|(_, record)| {
            let which = Which::Named(record.owner.ifname.clone());
            (target.clone(), which, vec![record.clone()])
        }));
    }
    leaving
}

fn removal(sort: Sort, name: &dyn ToString) -> Change {
    Change::new(Action::Remove, sort, name, String::new())
}

fn attachment_change(record: &AttachmentRecord) -> Change {
    let name = format!("{} {}", record.owner.target, record.owner.ifname);
    let what = format!("from {}", record.plug());
    Change::new(Action::Remove, Sort::Attachment, &name, what)
}

impl Leaving {
    fn records(&self) -> impl Iterator<Item = &AttachmentRecord> {
        self.attachments.iter().flat_map(|(.., records)| records)
    }

    pub fn detaches(&self, owner: &Owner) -> bool {
        self.records().any(|one| one.owner == *owner)
    }

    pub fn detaches_from(&self, network: &NetworkName) -> bool {
        self.records()
            .any(|one| one.network.as_ref() == Some(network))
    }

    pub fn goes_early(&self, network: &NetworkName) -> bool {
        self.served(true).any(|name| name == network)
    }

    fn served(&self, early: bool) -> impl Iterator<Item = &NetworkName> {
        let all = self
            .served
            .iter()
            .filter(move |(_, is_free)| *is_free == early);
        all.map(|(name, _)| name)
    }

    fn plain(&self) -> impl Iterator<Item = &NetworkName> {
        let all = self.networks.iter();
        all.filter(|name| self.served.iter().all(|(served, _)| served != *name))
    }

    /// Whether anything is removed before new objects are created.
    pub fn has_early(&self) -> bool {
        !self.attachments.is_empty()
            || !self.tunnels.is_empty()
            || self.served(true).next().is_some()
    }

    /// Removes attachments, tunnels, and the served networks that are free then.
    pub fn early(&self, ctx: &Context, report: &mut Report) {
        for (target, which, records) in &self.attachments {
            let done = ctx.unless_stopped(|| detach::detach(ctx, target, which).map(drop));
            note_all(records.iter().map(attachment_change), done, report);
        }
        for name in &self.tunnels {
            let done = ctx.unless_stopped(|| self.remove(ctx, &SharedObject::Tunnel(name.clone())));
            report.note(removal(Sort::Tunnel, name), done);
        }
        self.remove_networks(ctx, self.served(true), report);
    }

    /// Removes bridges and networks.
    pub fn late(&self, ctx: &Context, report: &mut Report) {
        if report.signal.is_some() {
            return;
        }
        self.remove_networks(ctx, self.served(false), report);
        for (bridge, port) in &self.vlans {
            let done = ctx.unless_stopped(|| remove_vlans(ctx, bridge, port, false));
            report.note(removal(Sort::Vlan, port), done.map(drop));
        }
        for name in &self.bridges {
            let done = ctx.unless_stopped(|| self.remove(ctx, &SharedObject::Bridge(name.clone())));
            report.note(removal(Sort::Bridge, name), done);
        }
        self.remove_networks(ctx, self.plain(), report);
        for (object, change) in &self.shared {
            report.note(
                change.clone(),
                ctx.unless_stopped(|| self.release(ctx, object).map(drop)),
            );
        }

        // A project that is down may have waited for a tunnel to leave its bridge.
        if !(self.tunnels.is_empty() && self.shared.is_empty())
            && let Err(error) = compose::remove_unused(ctx)
        {
            ctx.warn(format!("{error}; `netpipe gc` tries again"));
        }
    }

    fn remove_networks<'n>(
        &self,
        ctx: &Context,
        names: impl Iterator<Item = &'n NetworkName>,
        report: &mut Report,
    ) {
        for name in names {
            let done =
                ctx.unless_stopped(|| self.remove(ctx, &SharedObject::Network(name.clone())));
            report.note(removal(Sort::Network, name), done);
        }
    }

    fn remove(&self, ctx: &Context, object: &SharedObject) -> Result<()> {
        if self.release(ctx, object)? {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "{object} has just got another user, so it stays"
        )))
    }

    /// Returns whether the topology was the object's last user.
    fn release(&self, ctx: &Context, object: &SharedObject) -> Result<bool> {
        let Some(user) = self.user.clone().map(ObjectUser::Topology) else {
            prepare_removal(ctx, object)?;
            return users::remove_object(ctx, object).map(|_| true);
        };

        let _lock = users::lock_users(ctx)?;
        let usage = UserQuery::new(ctx).usage_of(object)?;
        // The survey also knows the owners of tunnels that earlier releases did not record.
        let is_owner =
            usage.recorded.owner == self.user || usage.recorded == RecordedUsers::default();
        let is_last = usage.ends_with(&user, is_owner);
        if is_last {
            prepare_removal(ctx, object)?;
        }
        users::release_object(ctx, object, &user, is_owner).map(|_| is_last)
    }

    /// The removals as commands: those before new objects are created, and those after.
    pub fn commands(&self, ctx: &Context) -> (Vec<Planned>, Vec<Planned>) {
        let mut early = Vec::new();
        for (target, which, records) in &self.attachments {
            let mut commands = Some(preview::commands(ctx, target, which));
            early.extend(records.iter().map(|record| {
                let own = commands.take().unwrap_or_else(|| Ok(Vec::new()));
                (attachment_change(record), own)
            }));
        }
        for name in &self.tunnels {
            early.push((removal(Sort::Tunnel, name), tunnels::dry_run_del(ctx, name)));
        }
        let bridges = self.bridges.iter();
        let bridges = bridges.map(|name| (removal(Sort::Bridge, name), bridge_commands(ctx, name)));
        let network = |name: &NetworkName| {
            let change = removal(Sort::Network, name);
            (change, Ok(vec![format!("netpipe network del {name}")]))
        };
        early.extend(self.served(true).map(network));
        let vlans = self.vlans.iter().map(|(bridge, port)| {
            (
                removal(Sort::Vlan, port),
                remove_vlans(ctx, bridge, port, true),
            )
        });
        let late = self.served(false).map(network).chain(vlans).chain(bridges);
        let shared = self
            .shared
            .iter()
            .map(|(_, change)| (change.clone(), Ok(Vec::new())));
        (
            early,
            late.chain(self.plain().map(network))
                .chain(shared)
                .collect(),
        )
    }
}

/// Reports one result for several changes; only the first carries the error.
fn note_all(changes: impl Iterator<Item = Change>, done: Result<()>, report: &mut Report) {
    let mut error = done.err();
    let failed = error.is_some();
    for change in changes {
        match (failed, error.take()) {
            (false, _) => report.note(change, Ok(())),
            (true, Some(error)) => report.note(change, Err(error)),
            (true, None) => report.changes.push((change, super::Fate::NotBegun)),
        }
    }
}

fn remove_vlans(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    dry_run: bool,
) -> Result<Vec<String>> {
    vlan::replace(ctx, bridge, port, &VlanEdits::default(), dry_run)
}

fn prepare_removal(ctx: &Context, object: &SharedObject) -> Result<()> {
    match object {
        SharedObject::Network(name) => stray::refuse_in(ctx, |other, _| other == name)?,
        SharedObject::Bridge(name) => {
            for record in port::records_of(ctx, name)? {
                port::del(ctx, name, &record.nic)?;
            }
        }
        SharedObject::Tunnel(_) => {}
    }
    Ok(())
}

fn bridge_commands(ctx: &Context, name: &IfName) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for record in port::records_of(ctx, name)? {
        commands.extend(port::preview_del(ctx, name, &record.nic)?);
    }
    commands.push(match ovs_bridge::has(ctx, name)? {
        true => format!("ovs-vsctl --if-exists del-br {name}"),
        false => format!("ip link del {name}"),
    });
    Ok(commands)
}
