//! The kinds of recorded things, in their order.

use crate::bridging::Bridging;
use crate::object::{Object, Objects, Pruned, objects};
use crate::{attachment, devices, host, orphans, ovs_orphans, records, router};
use netpipe_attach::stray;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::vlan_tracking;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, PortRecord};
use netpipe_spec::TenantName;
use netpipe_tenants::Part;

/// A kind is repaired after those before it, and pruned before them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The claim of a Compose service on bridges, networks and tunnels.
    Claim,
    /// The file of CDI devices.
    Devices,
    Bridge,
    /// It may bring the address that a tunnel sends from.
    Port,
    /// With its peers. It comes before attachments, because it sets the MTU of its bridge.
    Tunnel,
    /// A tunnel of Open vSwitch that an earlier release has made without a record.
    SwitchTunnel,
    /// The transport of a fabric. Its rules keep containers from sending as the host, so it comes before NAT.
    Hub,
    /// The host's NAT. Its rules keep routers from the host, so it comes before them.
    Nat,
    /// The router of a tenant, with the routes to its containers.
    Router,
    /// With its leases.
    Attachment,
    /// The firewall rules that the attachments of one bridge share, and the tables of port security and VLANs.
    Rules,
    /// A direct route, with its firewall rules. It may leave by a port's bridge.
    Route,
    /// A record that is missing, or contradicts another.
    Records,
}

/// Names one object, whether it is recorded or not.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub kind: Kind,
    /// [`Object::key`]
    pub key: Vec<u8>,
}

impl Kind {
    pub const ALL: [Self; 13] = [
        Self::Claim,
        Self::Devices,
        Self::Bridge,
        Self::Port,
        Self::Tunnel,
        Self::SwitchTunnel,
        Self::Hub,
        Self::Nat,
        Self::Router,
        Self::Attachment,
        Self::Rules,
        Self::Route,
        Self::Records,
    ];

    /// Its name in `agent status` and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Claim => "compose",
            Self::Devices => "devices",
            Self::Bridge => "bridge",
            Self::Tunnel | Self::SwitchTunnel => "tunnel",
            Self::Nat => "nat",
            Self::Hub => "fabric",
            Self::Router => "router",
            Self::Attachment => "attachment",
            Self::Rules => "firewall",
            Self::Port => "port",
            Self::Route => "route",
            Self::Records => "record",
        }
    }

    /// The prefix of the records that define its objects on a host, if it has its own.
    pub fn prefix(self, host: &str) -> Option<Vec<u8>> {
        Some(match self {
            Self::Claim => keys::compose(host),
            Self::Devices => keys::networks(),
            Self::Bridge => keys::bridges(host),
            Self::Tunnel => keys::tunnels(host),
            Self::Attachment => keys::attachments(host),
            Self::Port => keys::ports(host),
            Self::Route => keys::direct_routes(host),
            Self::SwitchTunnel
            | Self::Nat
            | Self::Hub
            | Self::Router
            | Self::Rules
            | Self::Records => {
                return None;
            }
        })
    }

    /// Its objects on this host.
    pub fn objects(self, ctx: &Context) -> Result<Objects> {
        let registry = ctx.registry()?;
        let prefix = self.prefix(&ctx.host).unwrap_or_default();
        Ok(match self {
            Self::Claim => objects(registry.each_compose()?),
            Self::Devices => devices::all(ctx),
            Self::Bridge => host::bridges(ctx)?,
            Self::Tunnel => host::tunnels(ctx)?,
            Self::SwitchTunnel => host::switch_tunnels(ctx)?,
            Self::Attachment => attachment::of(registry.attachments()?),
            Self::Nat => router::nat(ctx)?,
            Self::Hub => router::hub(ctx)?,
            Self::Router => router::routers(ctx)?,
            Self::Records => records::all(ctx)?,
            Self::Rules => {
                let mut all = attachment::rules(ctx)?;
                all.extend(objects(Bridging::find(ctx)?.map(Ok)));
                all
            }
            Self::Port => objects(registry.singles::<PortRecord>(&prefix)?),
            Self::Route => objects(registry.singles::<DirectRouteRecord>(&prefix)?),
        })
    }

    /// Whether its objects have anything to prune.
    pub(super) fn is_pruned(self) -> bool {
        use Kind::{Attachment, Claim, Port, Route, Tunnel};
        matches!(self, Claim | Tunnel | Attachment | Port | Route)
    }

    /// Removes the things of this kind that have netpipe's mark and no record: those that
    /// containers use only with `force`.
    pub(super) fn remove_orphans(
        self,
        ctx: &Context,
        force: bool,
        pruned: &mut Pruned,
    ) -> Result<()> {
        match self {
            Self::Router => router::remove_routers(ctx, force, pruned),
            Self::Nat => {
                router::remove_nat(ctx, pruned);
                Ok(())
            }
            Self::Tunnel => orphans::tunnels(ctx, force, pruned),
            // A bridge stays while it has ports, and its rules while it has attachments.
            Self::Bridge => {
                orphans::links(ctx, force, pruned)?;
                ovs_orphans::collect(ctx, force, pruned)?;
                orphans::rules(ctx, pruned)?;
                crate::port_security::remove_unused(ctx, pruned)?;
                pruned
                    .errors
                    .extend(vlan_tracking::update_table(&mut ctx.host_netlink()?).err());
                orphans::addresses(ctx, pruned)
            }
            _ => Ok(()),
        }
    }
}

impl Id {
    /// The host's NAT, and the tenant's router.
    pub fn of_gateway(tenant: Option<TenantName>) -> Vec<Self> {
        let of = |kind, object: &dyn Object| Self {
            kind,
            key: object.key(),
        };
        let router = tenant.map(|name| of(Kind::Router, &Part::Router(name)));
        [of(Kind::Nat, &Part::Nat)]
            .into_iter()
            .chain(router)
            .collect()
    }

    /// The host's table and routes as a member of networks.
    pub fn of_member() -> Self {
        Self {
            kind: Kind::Nat,
            key: Part::Member.key(),
        }
    }

    /// The object as it is recorded now. Of attachments and links without a record, only its own target's are read.
    pub fn find(&self, ctx: &Context) -> Result<Option<Box<dyn Object>>> {
        let all = match keys::parse_attachment(&self.key) {
            Some(owner) => attachment::of(ctx.registry()?.all_of_target(&owner.target)?),
            None => match serde_json::from_slice::<(_, String)>(&self.key) {
                Ok((cookie, _)) => objects(stray::within(ctx, cookie)?.into_iter().map(Ok)),
                Err(_) => self.kind.objects(ctx)?,
            },
        };
        Ok(all.into_iter().find(|object| object.key() == self.key))
    }
}
