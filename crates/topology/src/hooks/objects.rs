//! Finds and releases the networks, bridges, tunnels, peers, VLANs, ports and routes of hooks.

use std::slice::from_ref;

use super::object_set::{intersect_objects, subtract_objects, to_network_bridge_or_tunnel};
use super::project::LockedProjectHooks;
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::port;
use netpipe_host::{direct_route, vlan};
use netpipe_registry::compose_hooks::{HookHostObjectId, ProjectHooksRecord, RecordedHook};
use netpipe_spec::{IfName, VlanEdits, VlanId, VlanSet};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::object_claims::{
    self, NetworkBridgeOrTunnelName, ObjectUsageReader, ObjectUser,
};

/// Keeps one project from removing a peer or a VLAN while another begins to use it.
pub(super) fn acquire_hook_objects_file_lock(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(
        &ctx.state_dir,
        "objects",
        "the objects of hooks",
        &ctx.interrupt,
    )
}

pub(super) fn list_objects_of_hooks<'h>(
    hooks: impl IntoIterator<Item = &'h RecordedHook>,
) -> Vec<HookHostObjectId> {
    hooks
        .into_iter()
        .filter(|hook| !hook.expired)
        .flat_map(RecordedHook::objects)
        .cloned()
        .collect()
}

/// Those of the objects that the host has.
pub(super) fn filter_existing_on_host(
    ctx: &Context,
    objects: &[HookHostObjectId],
) -> Result<Vec<HookHostObjectId>> {
    let registry = ctx.registry()?;
    let mut existing = Vec::new();

    for mut object in objects.iter().cloned() {
        let exists = match &mut object {
            HookHostObjectId::DirectRoute(subnet) => direct_route::list_readable_records(ctx)?
                .iter()
                .any(|it| it.subnet == *subnet),
            HookHostObjectId::Tunnel(name) => registry.tunnel(name)?.is_some(),
            HookHostObjectId::Peer { tunnel, address } => registry
                .tunnel(tunnel)?
                .is_some_and(|it| it.has_remote(*address)),
            HookHostObjectId::Network(name) => registry.network(name)?.is_some(),
            HookHostObjectId::Bridge(name) => {
                netpipe_host::bridge::bridge_record::find(ctx, name)?.is_some()
            }
            HookHostObjectId::Port { bridge, nic } => {
                let netlink = &mut ctx.open_host_netlink()?;
                let master = links::find(netlink, nic)?.and_then(|it| it.master);
                links::find(netlink, bridge)?.is_some_and(|it| Some(it.index) == master)
                    || port::list_nic_port_records_of_bridge(ctx, bridge)?
                        .iter()
                        .any(|it| it.nic == *nic)
            }
            HookHostObjectId::Vlans { bridge, port, ids } => {
                *ids = ids.without(&ids.without(&read_port_vlans(ctx, bridge, port)?));
                !ids.is_empty()
            }
        };
        existing.extend(exists.then_some(object));
    }
    Ok(existing)
}

/// The VLANs in a port's record, and those that another program has given it.
fn read_port_vlans(ctx: &Context, bridge: &IfName, port: &IfName) -> Result<VlanSet> {
    let mut ids = vlan::read_recorded_edits_of_port(ctx, bridge, port)?
        .added
        .all_vlans();
    for listed in vlan::list(ctx, None)? {
        if listed.bridge.name == bridge.as_str() && listed.member.name == port.as_str() {
            ids.insert_all(&listed.member.vlans.all_vlans());
        }
    }
    Ok(ids)
}

/// Keeps hooks from removing the peers, VLANs, ports and routes that a command or a topology file has also requested.
pub fn exempt_objects_from_hook_cleanup(
    ctx: &Context,
    requested: &[HookHostObjectId],
) -> Result<()> {
    let parts = Vec::from_iter(
        requested
            .iter()
            .filter(|it| to_network_bridge_or_tunnel(it).is_none())
            .cloned(),
    );
    if parts.is_empty() {
        return Ok(());
    }

    for record in ctx.registry()?.list_hooks()?.into_iter().flatten() {
        if !intersect_objects(&record.objects, &parts).is_empty() {
            let mut project = LockedProjectHooks::lock_and_load(ctx, &record.project)?;
            project.record.objects = subtract_objects(&project.record.objects, &parts);
            project.save()?;
        }
    }
    Ok(())
}

impl LockedProjectHooks {
    /// Fails for an unreadable record, which may name any object.
    pub fn list_other_projects(&self) -> Result<Vec<ProjectHooksRecord>> {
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
    pub fn filter_unshared(&self, objects: &[HookHostObjectId]) -> Result<Vec<HookHostObjectId>> {
        let others = self.list_other_projects()?;
        Ok(subtract_objects(
            objects,
            &list_objects_of_hooks(others.iter().flat_map(|record| &record.hooks)),
        ))
    }

    pub fn as_object_user(&self) -> ObjectUser {
        ObjectUser::Topology(self.record.topology.clone())
    }

    /// Whether hooks have created the object, and only this project's use it.
    pub fn is_only_user(&self, object: &HookHostObjectId) -> Result<bool> {
        match to_network_bridge_or_tunnel(object) {
            Some(shared) => Ok(ObjectUsageReader::new(&self.ctx)
                .read_usage(&shared)?
                .users()
                == [self.as_object_user()]),
            None => Ok(self.record.objects.contains(object)
                && !self.filter_unshared(from_ref(object))?.is_empty()),
        }
    }

    /// Forgets the objects that are gone or belong to a command, and the hooks that name only such objects.
    pub fn untrack_lost_objects(&mut self) -> Result<()> {
        let mut query = ObjectUsageReader::new(&self.ctx);
        let mut held = Vec::new();
        for object in filter_existing_on_host(&self.ctx, &self.record.objects)? {
            let usage = to_network_bridge_or_tunnel(&object)
                .map(|shared| query.read_usage(&shared))
                .transpose()?;
            if usage.is_none_or(|usage| usage.users().contains(&self.as_object_user())) {
                held.push(object);
            }
        }

        self.record.hooks.retain(|hook| {
            hook.target().is_some() || !intersect_objects(hook.objects(), &held).is_empty()
        });
        self.record.objects = held;
        Ok(())
    }

    /// Ends the project's use of an object. Returns whether that has removed it. The caller holds [`acquire_hook_objects_file_lock`].
    pub fn release_object(&self, object: &HookHostObjectId) -> Result<bool> {
        let ctx = &self.ctx;
        if let Some(shared) = to_network_bridge_or_tunnel(object) {
            return self.release_shared(&shared);
        }

        match filter_existing_on_host(ctx, &self.filter_unshared(from_ref(object))?)?.pop() {
            Some(HookHostObjectId::DirectRoute(subnet)) => {
                direct_route::delete_route_to_host_subnet(ctx, subnet)
            }
            Some(HookHostObjectId::Port { bridge, nic }) => port::delete(ctx, &bridge, &nic),
            Some(HookHostObjectId::Peer { tunnel, address })
                if !is_tunnel_used_by_engine(ctx, &tunnel)? =>
            {
                let is_last = ctx
                    .registry()?
                    .tunnel(&tunnel)?
                    .is_some_and(|it| it.encap.remote == Some(address) && it.peers.is_empty());
                Ok(!is_last
                    && netpipe_tenants::guarded_host_tunnel::delete_peer(ctx, &tunnel, address)?)
            }
            Some(HookHostObjectId::Vlans { bridge, port, ids })
                if !is_tunnel_used_by_engine(ctx, &port)? =>
            {
                remove_port_vlans(ctx, &bridge, &port, &ids).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    fn release_shared(&self, object: &NetworkBridgeOrTunnelName) -> Result<bool> {
        let user = self.as_object_user();
        let _lock = object_claims::lock_all_claims_on_host(&self.ctx)?;
        let usage = ObjectUsageReader::new(&self.ctx).read_usage(object)?;
        if !usage.users().contains(&user) {
            return Ok(false);
        }

        let is_creator = usage.recorded.owner.as_ref() == Some(&self.record.topology);
        if let NetworkBridgeOrTunnelName::Network(name) = object
            && usage.is_removed_when_released_by(&user, is_creator)
        {
            stray_links::refuse_network_removal_if_strays(&self.ctx, |other, _| other == name)?;
        }
        object_claims::release_and_delete_if_last_user(&self.ctx, object, &user, is_creator)
    }
}

/// The records of providers and of Docker's networks do not say which peers and VLANs of a tunnel they need.
fn is_tunnel_used_by_engine(ctx: &Context, tunnel: &IfName) -> Result<bool> {
    let users = ObjectUsageReader::new(ctx)
        .read_usage(&NetworkBridgeOrTunnelName::Tunnel(tunnel.clone()))?
        .users();
    Ok(users
        .iter()
        .any(|user| !matches!(user, ObjectUser::Command | ObjectUser::Topology(_))))
}

/// A port that loses its PVID gets the default one back, if it has never left that VLAN.
fn remove_port_vlans(ctx: &Context, bridge: &IfName, port: &IfName, ids: &VlanSet) -> Result<()> {
    let mut edits: VlanEdits = vlan::read_recorded_edits_of_port(ctx, bridge, port)?;
    let loses_pvid = edits.added.pvid.is_some_and(|id| ids.contains(id));
    edits.added.remove(ids);

    if loses_pvid && edits.added.untagged.contains(VlanId::DEFAULT) {
        edits.added.remove(&VlanSet::from_iter([VlanId::DEFAULT]));
        edits.no_default = false;
    }
    vlan::replace_port_vlans(ctx, bridge, port, &edits, false).map(drop)
}
