//! The objects of outdated hooks that must go before a new hook can run, and that return if it fails.

use super::object_set::ObjectRequest;
use super::objects::list_named;
use super::project::HookedProject;
use crate::apply::repairs;
use netpipe_base::Result;
use netpipe_context::{Context, Origin};
use netpipe_host::bridge::port;
use netpipe_host::direct_route;
use netpipe_reconcile::{Id, Kind};
use netpipe_registry::hooks::HostObject;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, PortRecord};
use netpipe_registry::single::Single as _;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{TunnelKind, TunnelSpec};

pub(super) enum DisplacedObject {
    /// The hook's tunnel under its former name.
    Tunnel(Box<TunnelRecord>),
    /// The hook's NIC in its former bridge.
    Port(Box<PortRecord>),
    /// A direct route cannot change in place.
    Route(Box<DirectRouteRecord>),
}

/// Whether the kernel could not tell the packets of two tunnels apart.
fn is_same_tunnel(old: &TunnelRecord, spec: &TunnelSpec) -> bool {
    let wanted = spec.encap(None);
    let has_same_ends =
        spec.kind == TunnelKind::Vxlan || spec.remotes().any(|host| old.has_remote(host));
    has_same_ends
        && old.encap.kind == wanted.kind
        && old.encap.id == wanted.id
        && old.encap.port == wanted.port
}

impl DisplacedObject {
    fn find(ctx: &Context, request: &ObjectRequest) -> Result<Option<Self>> {
        let registry = ctx.registry()?;
        Ok(match request {
            ObjectRequest::Tunnel(spec) => {
                let mut all = registry.tunnels()?.into_iter();
                all.find(|old| old.name != spec.name && is_same_tunnel(old, spec))
                    .map(|old| Self::Tunnel(old.into()))
            }
            ObjectRequest::Part(HostObject::Port { bridge, nic }) => {
                let mut all = registry
                    .singles::<PortRecord>(&keys::ports(&ctx.host))?
                    .into_iter()
                    .flatten();
                all.find(|old| old.nic == *nic && old.bridge != *bridge)
                    .map(|old| Self::Port(old.into()))
            }
            ObjectRequest::DirectRoute(route) => {
                let mut all = direct_route::readable(ctx)?.into_iter();
                all.find(|old| old.subnet == route.subnet)
                    .map(|old| Self::Route(old.into()))
            }
            _ => None,
        })
    }

    fn to_object(&self) -> HostObject {
        match self {
            Self::Tunnel(old) => HostObject::Tunnel(old.name.clone()),
            Self::Port(old) => HostObject::Port {
                bridge: old.bridge.clone(),
                nic: old.nic.clone(),
            },
            Self::Route(old) => HostObject::DirectRoute(old.subnet),
        }
    }

    pub fn restore(self, ctx: &Context) -> Result<()> {
        ctx.interrupt.clear();
        match self {
            Self::Tunnel(old) => {
                ctx.registry()?.put_new(&*old)?;
                repairs::repair(
                    ctx,
                    &Id {
                        kind: Kind::Tunnel,
                        key: old.key(),
                    },
                )
                .map(drop)
            }
            Self::Port(old) => {
                let request = port::Request {
                    take: old.moved.is_some(),
                    bridge: old.bridge,
                    nic: old.nic,
                    confirm: None,
                    firewall: false,
                };
                port::add(&ctx.for_origin(Origin::Netpipe), &request).map(drop)
            }
            Self::Route(old) => {
                let request = direct_route::Request {
                    subnet: old.subnet,
                    via: old.via,
                    metric: old.metric,
                    dev: old.pinned.then_some(old.dev),
                    firewall: old.firewall,
                };
                direct_route::add(ctx, &request).map(drop)
            }
        }
    }
}

impl HookedProject {
    /// Removes the object that is in the way of a request, if only outdated hooks of this project use it.
    pub fn displace_object(
        &mut self,
        position: usize,
        request: &ObjectRequest,
    ) -> Result<Option<DisplacedObject>> {
        let Some(displaced) = DisplacedObject::find(&self.ctx, request)? else {
            return Ok(None);
        };
        let object = displaced.to_object();
        if list_named(self.list_valid_others(position)).contains(&object)
            || !self.is_only_user(&object)?
        {
            return Ok(None);
        }

        self.release_object(&object)?;
        self.expire_definitions(position, &object);
        Ok(Some(displaced))
    }
}
