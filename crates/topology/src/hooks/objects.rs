//! Finds and releases the networks, bridges, tunnels, peers, VLANs, ports and routes of hooks.

use std::slice::from_ref;

use super::object_set::{intersect_objects, subtract_objects, to_shared};
use super::project::HookedProject;
use netpipe_attach::stray;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::port;
use netpipe_host::{direct_route, vlan};
use netpipe_registry::hooks::{HookRecord, HostObject, RecordedHook};
use netpipe_spec::{IfName, VlanEdits, VlanId, VlanSet};
use netpipe_sys::lock::{self, Lock};
use netpipe_tenants::users::{self, ObjectUser, SharedObject, UserQuery};

/// Keeps one project from removing a peer or a VLAN while another begins to use it.
pub(super) fn lock_objects(ctx: &Context) -> Result<Lock> {
    lock::take(
        &ctx.state_dir,
        "objects",
        "the objects of hooks",
        &ctx.interrupt,
    )
}

pub(super) fn list_named<'h>(hooks: impl IntoIterator<Item = &'h RecordedHook>) -> Vec<HostObject> {
    hooks
        .into_iter()
        .filter(|hook| !hook.expired)
        .flat_map(RecordedHook::objects)
        .cloned()
        .collect()
}

/// Those of the objects that the host has.
pub(super) fn filter_existing(ctx: &Context, objects: &[HostObject]) -> Result<Vec<HostObject>> {
    let registry = ctx.registry()?;
    let mut existing = Vec::new();

    for mut object in objects.iter().cloned() {
        let exists = match &mut object {
            HostObject::DirectRoute(subnet) => direct_route::readable(ctx)?
                .iter()
                .any(|it| it.subnet == *subnet),
            HostObject::Tunnel(name) => registry.tunnel(name)?.is_some(),
            HostObject::Peer { tunnel, address } => registry
                .tunnel(tunnel)?
                .is_some_and(|it| it.has_remote(*address)),
            HostObject::Network(name) => registry.network(name)?.is_some(),
            HostObject::Bridge(name) => netpipe_host::bridge::owner::of(ctx, name)?.is_some(),
            HostObject::Port { bridge, nic } => {
                let netlink = &mut ctx.host_netlink()?;
                let master = links::find(netlink, nic)?.and_then(|it| it.master);
                links::find(netlink, bridge)?.is_some_and(|it| Some(it.index) == master)
                    || port::records_of(ctx, bridge)?
                        .iter()
                        .any(|it| it.nic == *nic)
            }
            HostObject::Vlans { bridge, port, ids } => {
                *ids = ids.without(&ids.without(&read_vlans(ctx, bridge, port)?));
                !ids.is_empty()
            }
        };
        existing.extend(exists.then_some(object));
    }
    Ok(existing)
}

/// The VLANs in a port's record, and those that another program has given it.
fn read_vlans(ctx: &Context, bridge: &IfName, port: &IfName) -> Result<VlanSet> {
    let mut ids = vlan::recorded(ctx, bridge, port)?.added.all();
    for listed in vlan::list(ctx, None)? {
        if listed.bridge.name == bridge.as_str() && listed.member.name == port.as_str() {
            ids.insert_all(&listed.member.vlans.all());
        }
    }
    Ok(ids)
}

/// Keeps hooks from removing the peers, VLANs, ports and routes that a command or a topology file has also requested.
pub fn disown_objects(ctx: &Context, requested: &[HostObject]) -> Result<()> {
    let parts = Vec::from_iter(
        requested
            .iter()
            .filter(|it| to_shared(it).is_none())
            .cloned(),
    );
    if parts.is_empty() {
        return Ok(());
    }

    for record in ctx.registry()?.list_hooks()?.into_iter().flatten() {
        if !intersect_objects(&record.objects, &parts).is_empty() {
            let mut project = HookedProject::lock(ctx, &record.project)?;
            project.record.objects = subtract_objects(&project.record.objects, &parts);
            project.save()?;
        }
    }
    Ok(())
}

impl HookedProject {
    /// Fails for an unreadable record, which may name any object.
    pub fn list_other_projects(&self) -> Result<Vec<HookRecord>> {
        let mut records = self
            .ctx
            .registry()?
            .list_hooks()?
            .into_iter()
            .collect::<Result<Vec<_>>>()?;
        records.retain(|record| record.project != self.record.project);
        Ok(records)
    }

    /// Those of the objects that the hooks of no other project name.
    pub fn filter_unshared(&self, objects: &[HostObject]) -> Result<Vec<HostObject>> {
        let others = self.list_other_projects()?;
        Ok(subtract_objects(
            objects,
            &list_named(others.iter().flat_map(|record| &record.hooks)),
        ))
    }

    pub fn as_user(&self) -> ObjectUser {
        ObjectUser::Topology(self.record.topology.clone())
    }

    /// Whether hooks have created the object, and only this project's use it.
    pub fn is_only_user(&self, object: &HostObject) -> Result<bool> {
        match to_shared(object) {
            Some(shared) => {
                Ok(UserQuery::new(&self.ctx).usage_of(&shared)?.users() == [self.as_user()])
            }
            None => Ok(self.record.objects.contains(object)
                && !self.filter_unshared(from_ref(object))?.is_empty()),
        }
    }

    /// Forgets the objects that are gone or belong to a command, and the hooks that name only such objects.
    pub fn forget_lost_objects(&mut self) -> Result<()> {
        let mut query = UserQuery::new(&self.ctx);
        let mut held = Vec::new();
        for object in filter_existing(&self.ctx, &self.record.objects)? {
            let usage = to_shared(&object)
                .map(|shared| query.usage_of(&shared))
                .transpose()?;
            if usage.is_none_or(|usage| usage.users().contains(&self.as_user())) {
                held.push(object);
            }
        }

        self.record.hooks.retain(|hook| {
            hook.target().is_some() || !intersect_objects(hook.objects(), &held).is_empty()
        });
        self.record.objects = held;
        Ok(())
    }

    /// Ends the project's use of an object. Returns whether that has removed it. The caller holds [`lock_objects`].
    pub fn release_object(&self, object: &HostObject) -> Result<bool> {
        let ctx = &self.ctx;
        if let Some(shared) = to_shared(object) {
            return self.release_shared(&shared);
        }

        match filter_existing(ctx, &self.filter_unshared(from_ref(object))?)?.pop() {
            Some(HostObject::DirectRoute(subnet)) => direct_route::del(ctx, subnet),
            Some(HostObject::Port { bridge, nic }) => port::del(ctx, &bridge, &nic),
            Some(HostObject::Peer { tunnel, address }) if !has_engine_user(ctx, &tunnel)? => {
                let is_last = ctx
                    .registry()?
                    .tunnel(&tunnel)?
                    .is_some_and(|it| it.encap.remote == Some(address) && it.peers.is_empty());
                Ok(!is_last && netpipe_tenants::tunnel::del_peer(ctx, &tunnel, address)?)
            }
            Some(HostObject::Vlans { bridge, port, ids }) if !has_engine_user(ctx, &port)? => {
                remove_vlans(ctx, &bridge, &port, &ids).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    fn release_shared(&self, object: &SharedObject) -> Result<bool> {
        let user = self.as_user();
        let _lock = users::lock_users(&self.ctx)?;
        let usage = UserQuery::new(&self.ctx).usage_of(object)?;
        if !usage.users().contains(&user) {
            return Ok(false);
        }

        let is_creator = usage.recorded.owner.as_ref() == Some(&self.record.topology);
        if let SharedObject::Network(name) = object
            && usage.ends_with(&user, is_creator)
        {
            stray::refuse_in(&self.ctx, |other, _| other == name)?;
        }
        users::release_object(&self.ctx, object, &user, is_creator)
    }
}

/// The records of providers and of Docker's networks do not say which peers and VLANs of a tunnel they need.
fn has_engine_user(ctx: &Context, tunnel: &IfName) -> Result<bool> {
    let users = UserQuery::new(ctx)
        .usage_of(&SharedObject::Tunnel(tunnel.clone()))?
        .users();
    Ok(users
        .iter()
        .any(|user| !matches!(user, ObjectUser::Command | ObjectUser::Topology(_))))
}

/// A port that loses its PVID gets the default one back, if it has never left that VLAN.
fn remove_vlans(ctx: &Context, bridge: &IfName, port: &IfName, ids: &VlanSet) -> Result<()> {
    let mut edits: VlanEdits = vlan::recorded(ctx, bridge, port)?;
    let loses_pvid = edits.added.pvid.is_some_and(|id| ids.contains(id));
    edits.added.remove(ids);

    if loses_pvid && edits.added.untagged.contains(VlanId::DEFAULT) {
        edits.added.remove(&VlanSet::from_iter([VlanId::DEFAULT]));
        edits.no_default = false;
    }
    vlan::replace(ctx, bridge, port, &edits, false).map(drop)
}
