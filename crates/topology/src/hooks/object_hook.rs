//! Runs a Compose hook that adds an object to the host, such as a network, a bridge or a tunnel. An
//! edited hook first gives the existing object its new settings, provided that nobody else uses it.
//!
//! The first object that a hook names is its *subject*. A *part* is a peer, VLANs, a port or a route.

use super::attach_hook::detach_if_recorded;
use super::displaced::restore_host_object_after_hook_error;
use super::object_set::{HostObjectRequest, intersect_objects, subtract_objects};
use super::objects::{
    filter_existing_on_host, list_objects_of_hooks, select_peers_vlans_ports_and_routes,
};
use super::project::LockedProjectHooks;
use crate::apply::ExactObjectRequest;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::{Context, RequestOrigin};
use netpipe_host::tunnel::hosts;
use netpipe_registry::compose_hooks::{HookCommand, HookHostObjectId, RecordedHook};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::guard::Guard;
use netpipe_spec::topology::{BridgeItem, FilePosition};
use netpipe_spec::{IfName, NetworkName, NetworkRequest, TunnelSpec};
use netpipe_tenants::object_claims::{ObjectUsageReader, ObjectUser, SharedObjectName};

impl LockedProjectHooks {
    /// Adds a hook's objects to `self.record.objects`, the list of what the project must release
    /// later.
    ///
    /// - A network, bridge or tunnel: tracked.
    /// - A part that does not exist yet, and that the hook will create: tracked.
    /// - A part that another project tracks too: tracked, because the projects share it.
    /// - A part that exists, but that no other project tracks, as after a plain command: left to
    ///   whoever added it.
    pub fn track_objects_as_owned(&mut self, objects: &[HookHostObjectId]) -> Result<()> {
        let other_projects = self.list_other_projects()?;
        let tracked_by_others =
            Vec::from_iter(other_projects.into_iter().flat_map(|record| record.objects));

        let existing_parts =
            filter_existing_on_host(&self.ctx, &select_peers_vlans_ports_and_routes(objects))?;
        let added_by_commands = subtract_objects(&existing_parts, &tracked_by_others);
        let to_track = subtract_objects(objects, &added_by_commands);

        let untracked = subtract_objects(&to_track, &self.record.objects);
        self.record.objects.extend(untracked);
        Ok(())
    }

    /// Runs the hook's command, normally on behalf of the project.
    pub fn run_hook_command(
        &self,
        request: &HostObjectRequest,
        command: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        // Add a port without the project as its owner, because each edit of the bridge would
        // otherwise prune the port.
        if matches!(request, HostObjectRequest::Part(HookHostObjectId::Port { .. })) {
            return command(&self.ctx.clone_with_request_origin(RequestOrigin::Netpipe));
        }
        command(&self.ctx)
    }

    /// Runs the command of a new or edited hook, after removing any conflicting outdated object.
    /// The hook's subject first gets the new settings, unless others use or define it.
    ///
    /// On failure, the removed object is restored.
    pub fn run_new_or_edited_hook(
        &mut self,
        position: usize,
        request: &HostObjectRequest,
        command: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        let displaced = self.remove_conflicting_object(position, request)?;
        let edit_result = self.apply_edited_object_settings(position, request.clone());
        let result = edit_result.and_then(|()| self.run_hook_command(request, command));
        result.map_err(|error| restore_host_object_after_hook_error(&self.ctx, displaced, error))
    }

    /// Gives an existing object the settings of the request, and expires the hooks that defined it
    /// so far. Omitted settings are removed, but a tunnel may keep its peers and VLANs, and a
    /// network its guards.
    fn apply_edited_object_settings(
        &mut self,
        position: usize,
        request: HostObjectRequest,
    ) -> Result<()> {
        let subject = request.list_objects().swap_remove(0);
        // Leave the object as it is if another current hook defines it too, because the request
        // then only adds to it. Also skip a part.
        if self.is_defined_by_other_hook(position, &subject)
            || matches!(request, HostObjectRequest::Part(_))
        {
            return Ok(());
        }
        if !self.may_change_object(&subject)? {
            return self.remove_dropped_guards(position, &request);
        }

        let replaced_objects = self.expire_other_hooks_for_object(position, &subject);
        match request {
            HostObjectRequest::Network(name, mut network_request) => {
                // Each expired hook has contributed its network to `replaced_objects`, so more than
                // one entry means that the network had several hooks. A second hook may set the
                // network's guards. Keep the current ones, so that they do not lapse until
                // that hook runs.
                let had_several_hooks = replaced_objects.len() > 1;
                if let Some(current) = self.ctx.registry()?.network(&name)?
                    && had_several_hooks
                {
                    for guard in current.list_security_guards_that_are_set() {
                        if !network_request.spec.has_guard(guard)
                            && !network_request.removed_guards.contains(&guard)
                        {
                            network_request.spec.copy_guard_option_from_other_spec(guard, &current);
                        }
                    }
                }
                self.change_network(position, &name, &network_request)
            }
            HostObjectRequest::Bridge(item) => {
                ExactObjectRequest::for_bridge(&self.ctx, *item)?.apply(&self.ctx).map(drop)
            }
            HostObjectRequest::Tunnel(spec) => self.change_tunnel(&spec, &replaced_objects),
            HostObjectRequest::DirectRoute(_) | HostObjectRequest::Part(_) => Ok(()),
        }
    }

    /// Removes from a network that others use the guards that the hook's predecessor has set, and that
    /// `request` omits. With several predecessors, a later hook may still name them.
    fn remove_dropped_guards(
        &mut self,
        position: usize,
        request: &HostObjectRequest,
    ) -> Result<()> {
        let HostObjectRequest::Network(name, network_request) = request else {
            return Ok(());
        };
        let mut guards = self.list_own_guards(name)?;
        guards.retain(|guard| !network_request.spec.has_guard(*guard));

        let subject = HookHostObjectId::Network(name.clone());
        if guards.is_empty() || self.expire_other_hooks_for_object(position, &subject).len() > 1 {
            return Ok(());
        }
        self.remove_unnamed_guards(name, guards)
    }

    pub fn list_own_guards(&self, name: &NetworkName) -> Result<Vec<Guard>> {
        let Some(record) = self.ctx.registry()?.network_record(name)? else {
            return Ok(Vec::new());
        };
        let project = self.ctx.origin.guard_setter();
        let is_own = |guard: &Guard| record.guard_setters.get(*guard) == Some(&project);
        Ok(record.spec.list_security_guards_that_are_set().filter(is_own).collect())
    }

    /// Removes `guards` from a network, except those that a hook on this host still names.
    pub fn remove_unnamed_guards(&self, name: &NetworkName, mut guards: Vec<Guard>) -> Result<()> {
        let subject = HookHostObjectId::Network(name.clone());
        let others = self.list_other_projects()?;
        for hook in others.iter().chain([&self.record]).flat_map(|record| &record.hooks) {
            if !hook.expired && hook.objects().first() == Some(&subject) {
                guards.retain(|guard| !names_guard(hook, *guard));
            }
        }

        // An exit belongs to the whole tenant.
        let networks = self.ctx.registry()?.list_decodable_networks()?;
        let tenant = self.ctx.registry()?.network(name)?.and_then(|spec| spec.tenant);
        if networks.iter().any(|(other, spec)| other != name && spec.tenant == tenant) {
            guards.retain(|guard| *guard != Guard::Exit);
        }
        if guards.is_empty() {
            return Ok(());
        }

        let removal = NetworkRequest {
            is_partial: true,
            removed_guards: guards,
            ..NetworkRequest::default()
        };
        ExactObjectRequest::for_network(&self.ctx, name.clone(), removal)?
            .apply(&self.ctx)
            .map(drop)
    }

    fn is_defined_by_other_hook(&self, position: usize, subject: &HookHostObjectId) -> bool {
        self.list_other_current_hooks(position).any(|hook| hook.objects().first() == Some(subject))
    }

    /// Changes a tunnel to match `spec`, but keeps the peers and VLANs that `spec` does not
    /// mention, unless only expired hooks wanted them.
    fn change_tunnel(
        &self,
        named: &TunnelSpec,
        replaced_objects: &[HookHostObjectId],
    ) -> Result<()> {
        // Drop an object of the expired hooks only if this project tracks it, and no remaining hook
        // names it, in this project or in another.
        let no_longer_named =
            subtract_objects(replaced_objects, &list_objects_of_hooks(&self.record.hooks));
        let tracked = intersect_objects(&no_longer_named, &self.record.objects);
        let mut dropped = self.exclude_objects_of_other_projects(&tracked)?;

        let spec = hosts::update_request_to_current_host_ips(&self.ctx, named)?;
        let current = self.ctx.registry()?.tunnel(&spec.name)?;
        for object in &mut dropped {
            if let (HookHostObjectId::Peer { address, .. }, Some(record)) = (object, &current) {
                let peer = hosts::resolve_peer_ip_from_tunnel_history(&self.ctx, record, *address)?;
                *address = peer.host.map_or(*address, |host| host.address);
            }
        }
        let extended =
            current.and_then(|record| with_existing_peers_and_vlans(&spec, &record, &dropped));
        ExactObjectRequest::for_tunnel(&self.ctx, extended.unwrap_or(spec))?
            .apply(&self.ctx)
            .map(drop)
    }

    /// Changes a network to match the request. If the network's attachments cannot follow the
    /// change and all come from outdated hooks, they are detached first. Later hooks of the run
    /// attach them again.
    fn change_network(
        &mut self,
        position: usize,
        name: &NetworkName,
        request: &NetworkRequest,
    ) -> Result<()> {
        let ctx = &self.ctx.clone();
        let apply_change = || {
            ExactObjectRequest::for_network(ctx, name.clone(), request.clone())?
                .apply(ctx)
                .map(drop)
        };
        let conflict = match apply_change() {
            Err(error) if error.kind() == ErrorKind::Conflict => error,
            result => return result,
        };

        // Detaching can help only if the network has members, and all of them are outdated.
        let members = self.list_attachments_of_outdated_hooks(position, name)?;
        let Some(members) = members.filter(|members| !members.is_empty()) else {
            return Err(conflict);
        };

        for member in members {
            self.reject_losing_guard(&member)?;
            detach_if_recorded(ctx, &member.owner)?;
            self.mark_link_stale(&member.owner);
            self.touched.push(member.owner);
        }
        apply_change()
    }

    /// Returns the network's attachments that come from outdated hooks. Returns `None` if any other
    /// attachment has an address in the network.
    pub fn list_attachments_of_outdated_hooks(
        &self,
        position: usize,
        name: &NetworkName,
    ) -> Result<Option<Vec<AttachmentRecord>>> {
        let mut records = self.list_attachments()?;
        records.retain(|record| {
            record.network.as_ref() == Some(name) && self.is_attachment_outdated(position, record)
        });

        // The network's addresses also show its other attachments, such as those of other projects
        // or hosts.
        let addresses = self.ctx.registry()?.used_addresses(Some(name))?;
        let mut owners =
            addresses.iter().filter_map(|(_, _, address_record)| address_record.owner.as_ref());
        Ok(owners
            .all(|owner| records.iter().any(|record| record.owner == *owner))
            .then_some(records))
    }

    /// Returns whether this project's hooks may change an object, because nobody else uses it.
    ///
    /// A network is shared by all hosts, so the same project on another host does not count as
    /// another user.
    fn may_change_object(&self, subject: &HookHostObjectId) -> Result<bool> {
        let HookHostObjectId::Network(name) = subject else {
            return self.is_only_user(subject);
        };

        let users = ObjectUsageReader::new(&self.ctx)
            .read_usage(&SharedObjectName::Network(name.clone()))?
            .users();
        let is_this_project = |user: &ObjectUser| matches!(user, ObjectUser::Topology(name) if self.is_same_project(name));
        Ok(users.contains(&self.as_object_user()) && users.iter().all(is_this_project))
    }

    /// Marks the other hooks that define the object `subject` as expired, and returns all objects
    /// that they name. If the user later goes back to one of those hooks, it then counts as edited
    /// and is applied again.
    pub fn expire_other_hooks_for_object(
        &mut self,
        position: usize,
        subject: &HookHostObjectId,
    ) -> Vec<HookHostObjectId> {
        let mut objects = Vec::new();
        for (index, hook) in self.record.hooks.iter_mut().enumerate() {
            if index != position && hook.objects().first() == Some(subject) {
                objects.extend_from_slice(hook.objects());
                hook.expired = true;
            }
        }
        objects
    }

    /// Resets the settings of a bridge that no hook defines any more, but that containers or
    /// tunnels still use. Does nothing if the bridge has users other than this project.
    pub fn reset_bridge_settings(&self, name: &IfName) -> Result<()> {
        let settings = netpipe_host::bridge::bridge_record::find(&self.ctx, name)?
            .and_then(|record| record.config);
        let Some(settings) = settings else {
            return Ok(());
        };
        if !self.is_only_user(&HookHostObjectId::Bridge(name.clone()))? {
            return Ok(());
        }

        let item = BridgeItem {
            position: FilePosition::default(),
            name: name.clone(),
            ovs: settings.ovs,
            datapath: settings.datapath,
            addresses: Vec::new(),
            mtu: None,
            mac: None,
            stp: false,
            vlan_protocol: settings.vlans,
            ports: Vec::new(),
        };
        ExactObjectRequest::for_bridge(&self.ctx, item)?.apply(&self.ctx).map(drop)
    }
}

/// A hook is recorded with long options only, as `--name` or `--name=value`.
fn names_guard(hook: &RecordedHook, guard: Guard) -> bool {
    let HookCommand::Host { args, .. } = &hook.request else {
        return false;
    };
    let option = guard.cli_option_that_removes_guard().replace("--no-", "--");
    args.iter().any(|arg| arg.split('=').next() == Some(option.as_str()))
}

/// Adds the tunnel's existing peers and, if its bridge stays the same, its tagged VLANs to the
/// request, except the `dropped` objects. Returns `None` if the resulting request is invalid.
fn with_existing_peers_and_vlans(
    spec: &TunnelSpec,
    record: &TunnelRecord,
    dropped: &[HookHostObjectId],
) -> Option<TunnelSpec> {
    let mut extended = spec.clone();
    let is_kept = |address| {
        let tunnel = spec.name.clone();
        !dropped.contains(&HookHostObjectId::Peer { tunnel, address })
    };
    for address in record.remotes().filter(|address| !address.is_multicast()) {
        if is_kept(address) && spec.remotes().all(|remote| remote != address) {
            extended.peers.push(address);
        }
    }
    let awaited = record.peer_hosts_marked_absent().filter(|host| is_kept(host.address));
    extended.hosts.extend(awaited.cloned());

    let mut tagged = record.vlans.added.tagged.without(&spec.vlans.added.all_vlans());
    for object in dropped {
        if let HookHostObjectId::Vlans { ids, .. } = object {
            tagged.remove_all(ids);
        }
    }
    if spec.bridge == record.bridge {
        extended.vlans.added.add_tagged(&tagged);
    }
    extended.validated().ok()
}
