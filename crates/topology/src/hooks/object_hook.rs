//! Runs a hook that adds objects to the host. An edited hook first changes the object of its predecessor.

use super::object_set::{ObjectRequest, intersect_objects, subtract_objects, to_shared};
use super::objects::{filter_existing, list_named};
use super::project::HookedProject;
use crate::apply::ExactObject;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::direct_route;
use netpipe_registry::hooks::HostObject;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::{BridgeItem, Spot};
use netpipe_spec::{IfName, TunnelKind, TunnelSpec};

impl HookedProject {
    /// Notes which of a hook's objects are the project's to release: those that the hook will create, and those that
    /// it shares with another project's hooks.
    pub fn claim_objects(&mut self, named: &[HostObject]) -> Result<()> {
        let parts = Vec::from_iter(named.iter().filter(|it| to_shared(it).is_none()).cloned());
        let of_hooks = Vec::from_iter(
            self.list_other_projects()?
                .into_iter()
                .flat_map(|record| record.objects),
        );
        let of_commands = subtract_objects(&filter_existing(&self.ctx, &parts)?, &of_hooks);

        let new = subtract_objects(&subtract_objects(named, &of_commands), &self.record.objects);
        self.record.objects.extend(new);
        Ok(())
    }

    /// Prepares for a hook that is not in the record yet. If it is an edit of an object that only this project uses,
    /// that object gets exactly the new settings.
    pub fn apply_edit(&mut self, position: usize, request: ObjectRequest) -> Result<()> {
        let ctx = &self.ctx.clone();
        let subject = request.list_objects().swap_remove(0);
        if let ObjectRequest::Tunnel(spec) = &request {
            self.remove_renamed_tunnel(position, spec)?;
        }
        let only_adds = self
            .list_valid_others(position)
            .any(|hook| hook.objects().first() == Some(&subject));
        if only_adds || matches!(request, ObjectRequest::Part(_)) || !self.is_only_user(&subject)? {
            return Ok(());
        }

        // The predecessor must count as an edit too, if the user goes back to it.
        let mut replaced = Vec::new();
        for (other, hook) in self.record.hooks.iter_mut().enumerate() {
            if other != position && hook.objects().first() == Some(&subject) {
                replaced.extend_from_slice(hook.objects());
                hook.expired = true;
            }
        }

        let object = match request {
            ObjectRequest::Network(name, request) => ExactObject::for_network(ctx, name, *request)?,
            ObjectRequest::Bridge(item) => ExactObject::for_bridge(ctx, *item)?,
            ObjectRequest::Tunnel(spec) => {
                let unnamed = subtract_objects(&replaced, &list_named(&self.record.hooks));
                let dropped =
                    self.filter_unshared(&intersect_objects(&unnamed, &self.record.objects))?;
                let current = ctx.registry()?.tunnel(&spec.name)?;
                let extended =
                    current.and_then(|record| keep_other_parts(&spec, &record, &dropped));
                ExactObject::for_tunnel(ctx, extended.unwrap_or(*spec))?
            }
            ObjectRequest::DirectRoute(request) => return replace_route(ctx, &request),
            ObjectRequest::Part(_) => return Ok(()),
        };
        object.apply(ctx).map(drop)
    }

    /// An outdated tunnel blocks one of another name if the kernel could not tell their packets apart.
    fn remove_renamed_tunnel(&self, position: usize, spec: &TunnelSpec) -> Result<()> {
        let wanted = spec.clone().validated()?.encap(None);
        let valid = list_named(self.list_valid_others(position));

        for old in self.ctx.registry()?.tunnels()? {
            let object = HostObject::Tunnel(old.name.clone());
            let has_same_ends =
                spec.kind == TunnelKind::Vxlan || spec.remotes().any(|host| old.has_remote(host));
            let has_same_id = old.encap.kind == wanted.kind
                && old.encap.id == wanted.id
                && old.encap.port == wanted.port;
            if old.name != spec.name
                && has_same_ends
                && has_same_id
                && !valid.contains(&object)
                && self.is_only_user(&object)?
            {
                self.release_object(&object)?;
            }
        }
        Ok(())
    }

    /// Removes the settings of a bridge that no hook defines any more, but that containers or tunnels still use.
    pub fn reset_bridge(&self, name: &IfName) -> Result<()> {
        let settings =
            netpipe_host::bridge::owner::of(&self.ctx, name)?.and_then(|record| record.made);
        let Some(settings) = settings else {
            return Ok(());
        };
        if !self.is_only_user(&HostObject::Bridge(name.clone()))? {
            return Ok(());
        }

        let item = BridgeItem {
            spot: Spot::default(),
            name: name.clone(),
            ovs: settings.ovs,
            datapath: settings.datapath,
            addresses: Vec::new(),
            mtu: None,
            mac: None,
            stp: false,
            vlans: settings.vlans,
            ports: Vec::new(),
        };
        ExactObject::for_bridge(&self.ctx, item)?
            .apply(&self.ctx)
            .map(drop)
    }
}

/// The request with the tunnel's peers and tagged VLANs, except the `dropped` ones; none if it cannot have them.
fn keep_other_parts(
    spec: &TunnelSpec,
    record: &TunnelRecord,
    dropped: &[HostObject],
) -> Option<TunnelSpec> {
    let mut extended = spec.clone();
    for address in record.remotes().filter(|address| !address.is_multicast()) {
        let peer = HostObject::Peer {
            tunnel: spec.name.clone(),
            address,
        };
        if !dropped.contains(&peer) && spec.remotes().all(|named| named != address) {
            extended.peers.push(address);
        }
    }

    let mut tagged = record.vlans.added.tagged.without(&spec.vlans.added.all());
    for object in dropped {
        if let HostObject::Vlans { ids, .. } = object {
            tagged.remove_all(ids);
        }
    }
    if spec.bridge == record.bridge {
        extended.vlans.added.add(&tagged, false);
    }
    extended.validated().ok()
}

/// A direct route cannot change in place.
fn replace_route(ctx: &Context, request: &direct_route::Request) -> Result<()> {
    let Some(old) = direct_route::readable(ctx)?
        .into_iter()
        .find(|it| it.subnet == request.subnet)
    else {
        return Ok(());
    };
    direct_route::del(ctx, old.subnet)?;
    let Err(error) = direct_route::add(ctx, request) else {
        return Ok(());
    };

    ctx.interrupt.clear();
    let earlier = direct_route::Request {
        subnet: old.subnet,
        via: old.via,
        metric: old.metric,
        dev: old.pinned.then_some(old.dev),
        firewall: old.firewall,
    };
    Err(match direct_route::add(ctx, &earlier) {
        Ok(_) => error,
        Err(why) => error.hint(format!("the previous route could not be restored: {why}")),
    })
}
