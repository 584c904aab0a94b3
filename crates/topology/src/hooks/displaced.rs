//! Makes room on the host for an edited Compose hook, and puts the old object back if the hook
//! fails.
//!
//! A network that the user has renamed in its hook looks new, and would fail because the old one still has
//! the subnet. So the conflicting object is *displaced*, provided that it is *outdated*: no current hook
//! of the project requests it, and nobody else uses it. `position` is the new hook's index in the
//! project's record.

use std::iter::once;

use super::attach_hook::parse_hook_args;
use super::object_set::HostObjectRequest;
use super::objects::{acquire_hook_objects_file_lock, list_objects_of_hooks};
use super::project::LockedProjectHooks;
use crate::apply::repairs;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, RequestOrigin};
use netpipe_host::bridge::port;
use netpipe_host::direct_route;
use netpipe_plan::router::allocation::{reject_shared_vlan, reject_subnet_or_vlan_conflict};
use netpipe_reconcile::{ObjectId, ObjectKind};
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_registry::keyed_record::KeyedRecord as _;
use netpipe_registry::port::{DirectRouteRecord, NicPortRecord};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_registry::{Registry, keys};
use netpipe_spec::{LinkArg, LinkKind, NetworkName, NetworkSpec, TunnelKind, TunnelSpec};
use netpipe_tenants::ipam::network;

/// An existing host object that conflicts with a new hook, with the data needed to restore it.
pub(super) enum HostObjectReplacedByHook {
    /// The hook's network, still registered under its former name.
    Network(NetworkName, Box<NetworkSpec>),
    /// The hook's tunnel, still existing under its former name.
    Tunnel(Box<TunnelRecord>),
    /// The hook's NIC, still a port of its former bridge.
    Port(Box<NicPortRecord>),
    /// The old direct route to the hook's subnet, which cannot be changed in place.
    Route(Box<DirectRouteRecord>),
}

impl LockedProjectHooks {
    /// Removes the host object and the links that conflict with a request, if only outdated hooks
    /// of this project use them.
    ///
    /// Returns the removed object, so that it can be restored. The caller must hold
    /// [`acquire_hook_objects_file_lock`].
    pub fn remove_conflicting_object(
        &mut self,
        position: usize,
        request: &HostObjectRequest,
    ) -> Result<Option<HostObjectReplacedByHook>> {
        self.detach_outdated_links_from_new_ports(position, request)?;
        match HostObjectReplacedByHook::find_conflicting(&self.ctx, request)? {
            Some(displaced) => self.remove_object_if_outdated(position, displaced),
            None => Ok(None),
        }
    }

    /// Detaches the outdated links that keep a NIC from becoming one of the request's bridge ports.
    fn detach_outdated_links_from_new_ports(
        &mut self,
        position: usize,
        request: &HostObjectRequest,
    ) -> Result<()> {
        let new_ports = request.list_bridge_ports();
        for record in self.list_attachments()? {
            // A NIC is occupied if it was moved into a container, or directly carries a macvlan or ipvlan.
            let occupies_nic = record.kind == LinkKind::Phys
                || (record.nic_mode().is_some() && record.vlan.is_none());
            if occupies_nic
                && new_ports.contains(&&record.link)
                && self.is_attachment_outdated(position, &record)
            {
                self.detach_conflicting_link(position, &record)?;
            }
        }
        Ok(())
    }

    /// Removes the NIC of an `attach` hook from the bridge that an outdated hook added it to.
    ///
    /// This is the counterpart of `remove_conflicting_object` for hooks that attach containers, and
    /// takes the lock itself.
    pub fn remove_conflicting_bridge_port(
        &mut self,
        position: usize,
    ) -> Result<Option<HostObjectReplacedByHook>> {
        let Some(hook) = self.record.hooks[position].as_attach() else {
            return Ok(None);
        };
        let args = parse_hook_args(hook)?;
        let LinkArg::Link(link) = &args.link else {
            return Ok(None);
        };
        // A hook with a VLAN does not conflict, because a bridge port can still carry a VLAN
        // interface.
        if args.options.vlan.is_some() {
            return Ok(None);
        }

        let Some(displaced) =
            HostObjectReplacedByHook::find_conflicting_port(&self.ctx, |old| old.nic == link.name)?
        else {
            return Ok(None);
        };

        let _lock = acquire_hook_objects_file_lock(&self.ctx)?;
        self.remove_object_if_outdated(position, displaced)
    }

    /// Removes `displaced`, together with a network's outdated members, and returns it. Returns
    /// `None` and removes nothing if a current hook or anyone else still uses the object.
    fn remove_object_if_outdated(
        &mut self,
        position: usize,
        displaced: HostObjectReplacedByHook,
    ) -> Result<Option<HostObjectReplacedByHook>> {
        let object_id = displaced.to_object();
        if list_objects_of_hooks(self.list_other_current_hooks(position)).contains(&object_id)
            || !self.is_only_user(&object_id)?
        {
            return Ok(None);
        }

        // A network can go only if all of its members, the attachments in it, are outdated too.
        // `None` means that one of them is not.
        if let HookHostObjectId::Network(name) = &object_id {
            let Some(members) = self.list_attachments_of_outdated_hooks(position, name)? else {
                return Ok(None);
            };
            for member in members {
                self.detach_conflicting_link(position, &member)?;
            }
        }

        self.release_object(&object_id)?;
        self.expire_other_hooks_for_object(position, &object_id);
        Ok(Some(displaced))
    }
}

/// Restores the object that a hook displaced before failing with `error`. If restoring fails too,
/// adds a hint to the error.
pub(super) fn restore_host_object_after_hook_error(
    ctx: &Context,
    displaced: Option<HostObjectReplacedByHook>,
    error: Error,
) -> Error {
    match displaced.map(|object| object.restore(ctx)) {
        Some(Err(restore_error)) => error.with_hint(format!(
            "the previous hook's object could not be restored: {restore_error}"
        )),
        _ => error,
    }
}

impl HostObjectReplacedByHook {
    fn find_conflicting(ctx: &Context, request: &HostObjectRequest) -> Result<Option<Self>> {
        let registry = ctx.registry()?;
        Ok(match request {
            HostObjectRequest::Network(name, request) => {
                Self::find_conflicting_network(registry, name, &request.spec)?
            }
            HostObjectRequest::Tunnel(spec) => Self::find_conflicting_tunnel(registry, spec)?,
            HostObjectRequest::Part(HookHostObjectId::Port { bridge, nic }) => {
                Self::find_conflicting_port(ctx, |old| old.nic == *nic && old.bridge != *bridge)?
            }
            HostObjectRequest::DirectRoute(route) => {
                let mut routes = direct_route::list_readable_records(ctx)?.into_iter();
                routes.find(|old| old.subnet == route.subnet).map(|old| Self::Route(old.into()))
            }
            _ => None,
        })
    }

    fn find_conflicting_network(
        registry: Registry<'_>,
        name: &NetworkName,
        spec: &NetworkSpec,
    ) -> Result<Option<Self>> {
        let (_revision, networks) = registry.list_networks_with_store_revision()?;
        for (old_name, record) in networks {
            // Skip a network that stores a limit. A tenant's limit is deleted with its last
            // network, and no hook would restore it.
            if old_name == *name || record.max_connections.is_some() || record.rate.is_some() {
                continue;
            }

            let old = || once((&old_name, &record.spec));
            let check = reject_subnet_or_vlan_conflict(spec, old())
                .and_then(|()| reject_shared_vlan(spec, old()));
            if check.is_err_and(|error| error.kind() == netpipe_base::ErrorKind::Conflict) {
                return Ok(Some(Self::Network(old_name, record.spec.into())));
            }
        }
        Ok(None)
    }

    /// Returns a tunnel with another name whose packets the kernel could not tell from those of
    /// `spec`.
    fn find_conflicting_tunnel(registry: Registry<'_>, spec: &TunnelSpec) -> Result<Option<Self>> {
        let mut tunnels = registry.tunnels()?.into_iter();
        let conflicting = tunnels.find(|old| old.name != spec.name && tunnels_conflict(old, spec));
        Ok(conflicting.map(|old| Self::Tunnel(old.into())))
    }

    fn find_conflicting_port(
        ctx: &Context,
        conflicts: impl Fn(&NicPortRecord) -> bool,
    ) -> Result<Option<Self>> {
        let records = ctx.registry()?.list_records(&keys::host_nic_ports_prefix(&ctx.host))?;
        Ok(records.into_iter().flatten().find(conflicts).map(|old| Self::Port(old.into())))
    }

    fn to_object(&self) -> HookHostObjectId {
        match self {
            Self::Network(name, _) => HookHostObjectId::Network(name.clone()),
            Self::Tunnel(old) => HookHostObjectId::Tunnel(old.name.clone()),
            Self::Port(old) => {
                HookHostObjectId::Port { bridge: old.bridge.clone(), nic: old.nic.clone() }
            }
            Self::Route(old) => HookHostObjectId::DirectRoute(old.subnet),
        }
    }

    fn restore(self, ctx: &Context) -> Result<()> {
        // The hook may have failed because of a signal, which must not interrupt the restoration
        // too.
        ctx.interrupt.clear_received_signal();
        match self {
            Self::Network(name, spec) => network::add(ctx, &name, *spec).map(drop),
            Self::Tunnel(old) => {
                // Put the record back, and let a repair build the tunnel from it.
                ctx.registry()?.insert_record(&*old)?;
                repairs::reconcile_object_with_record(
                    ctx,
                    &ObjectId { kind: ObjectKind::Tunnel, key: old.key() },
                )
                .map(drop)
            }
            Self::Port(old) => {
                let request = port::NicPortAddRequest {
                    // `moved` is set if the bridge had taken over the NIC's addresses.
                    take_addresses: old.moved.is_some(),
                    bridge: old.bridge,
                    nic: old.nic,
                    confirm_seconds: None,
                    check_firewall: false,
                };
                port::add(&ctx.clone_with_request_origin(RequestOrigin::Netpipe), &request)
                    .map(drop)
            }
            Self::Route(old) => {
                let request = direct_route::DirectRouteRequest {
                    subnet: old.subnet,
                    via: old.via,
                    metric: old.metric,
                    // Name the route's link again only if the record has it pinned.
                    dev: old.pinned.then_some(old.dev),
                    firewall: old.firewall,
                };
                direct_route::add_route_to_host_subnet(ctx, &request).map(drop)
            }
        }
    }
}

/// Returns whether the kernel could not distinguish the packets of the old tunnel and the requested
/// tunnel.
fn tunnels_conflict(old: &TunnelRecord, spec: &TunnelSpec) -> bool {
    let new_encap = spec.encap(None);
    // The kernel picks a VXLAN tunnel by VNI and port alone, whichever host a packet comes from.
    let has_same_endpoints =
        spec.kind == TunnelKind::Vxlan || spec.remotes().any(|host| old.has_remote(host));
    has_same_endpoints
        && old.encap.kind == new_encap.kind
        && old.encap.id == new_encap.id
        && old.encap.port == new_encap.port
}
