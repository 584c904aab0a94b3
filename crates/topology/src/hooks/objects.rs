//! Finds and releases the networks, bridges, tunnels, peers, VLANs, ports and routes that Compose
//! hooks have added.
//!
//! What a deleted hook has added should go, unless somebody else needs it:
//!
//! - A network, bridge or tunnel, called a *whole object* here, lists its users in its own record.
//!   The project just gives up its claim.
//! - Any other object is a *part*, and has no such list. The hook records of all other projects are
//!   searched for it.
//!
//! A project *tracks* the objects that it must release, in `self.record.objects`. If a plain command
//! asks for a tracked part too, `exempt_objects_from_hook_cleanup` makes the projects forget that
//! part.

use std::net::IpAddr;
use std::slice::from_ref;

use super::object_set::{intersect_objects, subtract_objects, to_network_bridge_or_tunnel};
use super::project::LockedProjectHooks;
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::port;
use netpipe_host::tunnel::hosts::resolve_peer_ip_from_tunnel_history;
use netpipe_host::{direct_route, vlan};
use netpipe_registry::compose_hooks::{HookHostObjectId, ProjectHooksRecord, RecordedHook};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, TunnelSpec, VlanEdits, VlanId, VlanSet};
use netpipe_sys::lock::{self, FileLock};
use netpipe_tenants::object_claims::{self, ObjectUsageReader, ObjectUser, SharedObjectName};

/// Takes the lock that prevents one project from removing a peer or a VLAN while another project
/// starts using it.
pub(super) fn acquire_hook_objects_file_lock(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, "objects", "the objects of hooks", &ctx.interrupt)
}

/// Keeps hooks and other commands from changing an existing bridge or tunnel while a command merges
/// its options over the record. A hook already holds this lock.
pub fn lock_hook_objects_if_recorded(
    ctx: &Context,
    object: HookHostObjectId,
) -> Result<Option<FileLock>> {
    // The command itself reports an unreadable record.
    let recorded = filter_existing_on_host(ctx, &[object]).unwrap_or_default();
    if recorded.is_empty() {
        return Ok(None);
    }
    acquire_hook_objects_file_lock(ctx).map(Some)
}

/// Returns the objects that the hooks name, without those of expired hooks.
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

pub(super) fn select_peers_vlans_ports_and_routes(
    objects: &[HookHostObjectId],
) -> Vec<HookHostObjectId> {
    objects.iter().filter(|object| to_network_bridge_or_tunnel(object).is_none()).cloned().collect()
}

/// Returns the objects that exist on the host, which for most kinds means that they have a record.
/// A set of VLANs is reduced to the VLANs that exist.
pub(super) fn filter_existing_on_host(
    ctx: &Context,
    objects: &[HookHostObjectId],
) -> Result<Vec<HookHostObjectId>> {
    let registry = ctx.registry()?;
    let mut existing = Vec::new();

    for mut object in objects.iter().cloned() {
        if let HookHostObjectId::Vlans { bridge, port, ids } = &mut object {
            let port_vlans = read_port_vlans(ctx, bridge, port)?;
            *ids = ids.ids().filter(|id| port_vlans.contains(*id)).collect();
        }

        let exists = match &object {
            HookHostObjectId::DirectRoute(subnet) => direct_route::list_readable_records(ctx)?
                .iter()
                .any(|route| route.subnet == *subnet),
            HookHostObjectId::Tunnel(name) => registry.tunnel(name)?.is_some(),
            HookHostObjectId::Peer { tunnel, address } => match registry.tunnel(tunnel)? {
                Some(record) => resolve_peer_ip_from_tunnel_history(ctx, &record, *address)?
                    .is_peer_of_tunnel(&record),
                None => false,
            },
            HookHostObjectId::Network(name) => registry.network(name)?.is_some(),
            HookHostObjectId::Bridge(name) => {
                netpipe_host::bridge::bridge_record::find(ctx, name)?.is_some()
            }
            HookHostObjectId::Port { bridge, nic } => {
                is_current_or_recorded_port(ctx, bridge, nic)?
            }
            HookHostObjectId::Vlans { ids, .. } => !ids.is_empty(),
        };
        if exists {
            existing.push(object);
        }
    }
    Ok(existing)
}

fn is_current_or_recorded_port(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<bool> {
    let netlink = &mut ctx.open_host_netlink()?;
    let master = links::find(netlink, nic)?.and_then(|link| link.master);
    if links::find(netlink, bridge)?.is_some_and(|link| Some(link.index) == master) {
        return Ok(true);
    }

    let records = port::list_nic_port_records_of_bridge(ctx, bridge)?;
    Ok(records.iter().any(|record| record.nic == *nic))
}

/// Returns a port's VLANs: the recorded VLANs, and any that another program has added.
fn read_port_vlans(ctx: &Context, bridge: &IfName, port: &IfName) -> Result<VlanSet> {
    let mut ids = vlan::read_recorded_edits_of_port(ctx, bridge, port)?.added.all_vlans();
    // `None` lists the VLANs of all bridges.
    for listed in vlan::list(ctx, None)? {
        if listed.bridge.name == bridge.as_str() && listed.member.name == port.as_str() {
            ids.insert_all(&listed.member.vlans.all_vlans());
        }
    }
    Ok(ids)
}

/// Stops Compose hooks from later removing the tunnel peers, VLANs, ports and routes in
/// `requested`, because a command or a topology file now needs them too.
pub fn exempt_objects_from_hook_cleanup(
    ctx: &Context,
    requested: &[HookHostObjectId],
) -> Result<()> {
    let parts = select_peers_vlans_ports_and_routes(requested);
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

/// Adds to a command's request the tunnel's peers and tagged VLANs that a project's hooks name, with
/// a warning, because that project would lose its connection.
pub fn keep_peers_and_vlans_of_hooks(
    ctx: &Context,
    tunnel: &TunnelRecord,
    spec: &mut TunnelSpec,
) -> Result<()> {
    let keeps_trunk = spec.vlans.no_default && spec.bridge == tunnel.bridge;
    for record in ctx.registry()?.list_hooks()? {
        let record = record?;
        let warn_of = |kept: String| {
            ctx.warn(format!(
                "tunnel `{}` keeps {kept} for the hooks of project `{}`",
                tunnel.name, record.project
            ));
        };

        for object in list_objects_of_hooks(&record.hooks) {
            match object {
                HookHostObjectId::Peer { tunnel: name, address } if name == tunnel.name => {
                    let peer = resolve_peer_ip_from_tunnel_history(ctx, tunnel, address)?;
                    match peer.peer() {
                        _ if !peer.is_peer_of_tunnel(tunnel) => {}
                        Some(address) if spec.remotes().all(|ip| ip != address) => {
                            spec.peers.push(address);
                            warn_of(format!("the peer {address}"));
                        }
                        Some(_) => {}
                        None => spec.hosts.extend(peer.host),
                    }
                }
                HookHostObjectId::Vlans { port, ids, .. } if port == tunnel.name && keeps_trunk => {
                    let omitted = tunnel.vlans.added.tagged.without(&spec.vlans.added.all_vlans());
                    let kept = VlanSet::from_iter(omitted.ids().filter(|id| ids.contains(*id)));
                    if !kept.is_empty() {
                        spec.vlans.added.add_tagged(&kept);
                        warn_of(format!("the VLANs {kept}"));
                    }
                }
                _ => {}
            }
        }
    }
    Ok(())
}

impl LockedProjectHooks {
    /// Returns the hook records of the other projects. Fails if a record is unreadable, because it
    /// may name any object.
    pub fn list_other_projects(&self) -> Result<Vec<ProjectHooksRecord>> {
        let mut records =
            self.ctx.registry()?.list_hooks()?.into_iter().collect::<Result<Vec<_>>>()?;
        records.retain(|record| record.project != self.record.project);
        Ok(records)
    }

    pub fn exclude_objects_of_other_projects(
        &self,
        objects: &[HookHostObjectId],
    ) -> Result<Vec<HookHostObjectId>> {
        let others = self.list_other_projects()?;
        Ok(subtract_objects(
            objects,
            &list_objects_of_hooks(others.iter().flat_map(|record| &record.hooks)),
        ))
    }

    pub fn as_object_user(&self) -> ObjectUser {
        ObjectUser::Topology(self.record.topology.clone())
    }

    /// Returns whether this project's hooks are the only user of the object.
    pub fn is_only_user(&self, object: &HookHostObjectId) -> Result<bool> {
        match to_network_bridge_or_tunnel(object) {
            Some(whole_object) => {
                Ok(ObjectUsageReader::new(&self.ctx).read_usage(&whole_object)?.users()
                    == [self.as_object_user()])
            }
            // A peer, port, route or set of VLANs must be among this project's recorded objects,
            // and be named by no other project's hooks.
            None => Ok(self.record.objects.contains(object)
                && !self.exclude_objects_of_other_projects(from_ref(object))?.is_empty()),
        }
    }

    /// Stops tracking objects that no longer exist or that the project no longer uses, and drops
    /// the hooks that name only such objects.
    pub fn untrack_lost_objects(&mut self) -> Result<()> {
        let mut usage_reader = ObjectUsageReader::new(&self.ctx);
        let mut still_used = Vec::new();
        for object in filter_existing_on_host(&self.ctx, &self.record.objects)? {
            let is_still_used = match to_network_bridge_or_tunnel(&object) {
                Some(whole_object) => {
                    usage_reader.read_usage(&whole_object)?.users().contains(&self.as_object_user())
                }
                // A peer, port, route or set of VLANs has no list of users, so it counts as used
                // while it exists.
                None => true,
            };
            // Only its hook can take the project's guard from another's network.
            let has_own_guard = matches!(&object, HookHostObjectId::Network(name) if !self.list_own_guards(name)?.is_empty());
            if is_still_used || has_own_guard {
                still_used.push(object);
            }
        }

        // Keep the hooks for containers, and those that still name a tracked object.
        self.record.hooks.retain(|hook| {
            let is_for_containers = hook.target().is_some();
            is_for_containers || !intersect_objects(hook.objects(), &still_used).is_empty()
        });
        self.record.objects = still_used;
        Ok(())
    }

    /// Ends the project's use of an object. Returns whether the object was removed as a result. The
    /// caller must hold [`acquire_hook_objects_file_lock`].
    pub fn release_object(&self, object: &HookHostObjectId) -> Result<bool> {
        let ctx = &self.ctx;
        if let Some(whole_object) = to_network_bridge_or_tunnel(object) {
            return self.release_network_bridge_or_tunnel(&whole_object);
        }

        // Remove the part only if it still exists and no other project's hooks name it. A set of
        // VLANs may shrink, but the filters yield at most one object.
        let unshared = self.exclude_objects_of_other_projects(from_ref(object))?;
        match filter_existing_on_host(ctx, &unshared)?.pop() {
            Some(HookHostObjectId::Peer { tunnel, address }) => self.remove_peer(&tunnel, address),
            Some(part) => remove_route_port_or_vlans_if_safe(ctx, part),
            None => Ok(false),
        }
    }

    /// Removes the peer that a hook has named as `named`, if that is safe. Returns whether it did.
    fn remove_peer(&self, name: &IfName, named: IpAddr) -> Result<bool> {
        let ctx = &self.ctx;
        let Some(record) = ctx.registry()?.tunnel(name)? else {
            return Ok(false);
        };
        let peer = resolve_peer_ip_from_tunnel_history(ctx, &record, named)?;
        let address = peer.host.as_ref().map_or(named, |host| host.address);

        // A hook may name the same host by another of its addresses.
        let others = self.list_other_projects()?;
        let projects = others.iter().chain([&self.record]);
        for object in list_objects_of_hooks(projects.flat_map(|project| &project.hooks)) {
            if let HookHostObjectId::Peer { tunnel, address } = object
                && (tunnel == *name && address != named && peer.host.is_some())
                && resolve_peer_ip_from_tunnel_history(ctx, &record, address)?.host == peer.host
            {
                return Ok(false);
            }
        }

        // The tunnel keeps its last remote host, and the host that has an absent one's address.
        let is_needed = match peer.peer() {
            Some(_) => record.encap.remote == Some(address) && record.peers.is_empty(),
            None => {
                record.has_remote(address)
                    || (record.is_waiting_for_absent_hosts() && record.hosts.len() == 1)
            }
        };
        if is_needed || is_tunnel_used_by_engine(ctx, name)? {
            return Ok(false);
        }
        netpipe_tenants::guarded_host_tunnel::delete_peer(ctx, name, address)
    }

    /// Takes the project off the users of a network, bridge or tunnel. Returns whether that has
    /// removed the object.
    fn release_network_bridge_or_tunnel(&self, object: &SharedObjectName) -> Result<bool> {
        let user = self.as_object_user();
        let _lock = object_claims::lock_all_claims_on_host(&self.ctx)?;
        let usage = ObjectUsageReader::new(&self.ctx).read_usage(object)?;
        if !usage.users().contains(&user) {
            return Ok(false);
        }

        let is_creator = usage.recorded.owner.as_ref() == Some(&self.record.topology);
        // If the release would delete a network, refuse that while the network has stray links,
        // which no record accounts for.
        if let SharedObjectName::Network(name) = object
            && usage.is_removed_when_released_by(&user, is_creator)
        {
            stray_links::refuse_network_removal_if_strays(&self.ctx, |other, _| other == name)?;
        }
        object_claims::release_and_delete_if_last_user(&self.ctx, object, &user, is_creator)
    }
}

/// Removes a route, port or set of VLANs, if that is safe. Returns whether it did.
fn remove_route_port_or_vlans_if_safe(ctx: &Context, part: HookHostObjectId) -> Result<bool> {
    match part {
        HookHostObjectId::DirectRoute(subnet) => {
            direct_route::delete_route_to_host_subnet(ctx, subnet)
        }
        HookHostObjectId::Port { bridge, nic } => port::delete(ctx, &bridge, &nic),
        HookHostObjectId::Vlans { bridge, port, ids } => {
            // The port may be a tunnel, whose VLANs a Docker network or a Compose provider may
            // need.
            if is_tunnel_used_by_engine(ctx, &port)? {
                return Ok(false);
            }
            remove_vlans_from_bridge_port(ctx, &bridge, &port, &ids)?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Returns whether the tunnel has a user other than commands and topologies, such as a Compose
/// provider or a Docker network.
///
/// Their records do not say which peers and VLANs they need, so no peer or VLAN of such a tunnel
/// may be removed.
fn is_tunnel_used_by_engine(ctx: &Context, tunnel: &IfName) -> Result<bool> {
    let users =
        ObjectUsageReader::new(ctx).read_usage(&SharedObjectName::Tunnel(tunnel.clone()))?.users();
    Ok(users.iter().any(|user| !matches!(user, ObjectUser::Command | ObjectUser::Topology(_))))
}

/// Removes VLANs from a port.
///
/// If the port loses its PVID, the VLAN for its untagged frames, and is still an untagged member of
/// the default VLAN, then the default VLAN becomes its PVID again.
fn remove_vlans_from_bridge_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    ids: &VlanSet,
) -> Result<()> {
    let mut edits: VlanEdits = vlan::read_recorded_edits_of_port(ctx, bridge, port)?;
    let loses_pvid = edits.added.pvid.is_some_and(|id| ids.contains(id));
    edits.added.remove(ids);

    if loses_pvid && edits.added.untagged.contains(VlanId::DEFAULT) {
        // Without any edit of the default VLAN, the port has it as its untagged PVID.
        edits.added.remove(&VlanSet::from_iter([VlanId::DEFAULT]));
        edits.no_default = false;
    }

    let dry_run = false;
    vlan::replace_port_vlans(ctx, bridge, port, &edits, dry_run).map(drop)
}
