//! The kinds of recorded things, in their order.

use crate::bridge_defaults::SnoopingAndConntrackObject;
use crate::object::{PruneReport, ReconciledObject, ReconciledObjects, box_as_reconciled_objects};
use crate::{attachment, cdi_devices, host_network, orphans, ovs_orphans, record_problems, router};
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::vlan_notrack;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, NicPortRecord};
use netpipe_spec::TenantName;
use netpipe_tenants::ConvergeComponentId;

/// A kind is repaired after those before it, and pruned before them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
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
pub struct ObjectId {
    pub kind: ObjectKind,
    /// [`ReconciledObject::unique_key`]
    pub key: Vec<u8>,
}

impl ObjectKind {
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
    pub fn as_str(self) -> &'static str {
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
    pub fn store_key_prefix(self, host: &str) -> Option<Vec<u8>> {
        Some(match self {
            Self::Claim => keys::one_host_compose_prefix(host),
            Self::Devices => keys::networks_prefix(),
            Self::Bridge => keys::one_host_bridges_prefix(host),
            Self::Tunnel => keys::one_host_tunnels_prefix(host),
            Self::Attachment => keys::one_host_attachments_prefix(host),
            Self::Port => keys::host_nic_ports_prefix(host),
            Self::Route => keys::direct_routes_prefix(host),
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
    pub fn list_objects(self, ctx: &Context) -> Result<ReconciledObjects> {
        let registry = ctx.registry()?;
        let prefix = self.store_key_prefix(&ctx.host).unwrap_or_default();
        Ok(match self {
            Self::Claim => box_as_reconciled_objects(registry.list_compose_records()?),
            Self::Devices => cdi_devices::list_spec_file_object(ctx),
            Self::Bridge => host_network::list_bridge_objects(ctx)?,
            Self::Tunnel => host_network::list_tunnel_objects(ctx)?,
            Self::SwitchTunnel => host_network::list_unrecorded_ovs_tunnels(ctx)?,
            Self::Attachment => {
                attachment::attachments_to_reconciled_objects(registry.attachments()?)
            }
            Self::Nat => router::list_nat_and_host_member_objects(ctx)?,
            Self::Hub => router::list_fabric_hub_objects(ctx)?,
            Self::Router => router::list_router_objects(ctx)?,
            Self::Records => record_problems::list_store_inconsistencies(ctx)?,
            Self::Rules => {
                let mut all = attachment::list_port_security_and_bridge_rules(ctx)?;
                all.extend(box_as_reconciled_objects(
                    SnoopingAndConntrackObject::new_if_needed(ctx)?.map(Ok),
                ));
                all
            }
            Self::Port => {
                box_as_reconciled_objects(registry.list_records::<NicPortRecord>(&prefix)?)
            }
            Self::Route => {
                box_as_reconciled_objects(registry.list_records::<DirectRouteRecord>(&prefix)?)
            }
        })
    }

    /// Whether its objects have anything to prune.
    pub(super) fn is_prunable(self) -> bool {
        use ObjectKind::{Attachment, Claim, Port, Route, Tunnel};
        matches!(self, Claim | Tunnel | Attachment | Port | Route)
    }

    /// Removes the things of this kind that have netpipe's mark and no record: those that
    /// containers use only with `force`.
    pub(super) fn remove_orphans(
        self,
        ctx: &Context,
        force: bool,
        pruned: &mut PruneReport,
    ) -> Result<()> {
        match self {
            Self::Router => router::remove_unused_routers(ctx, force, pruned),
            Self::Nat => {
                router::remove_unused_nat(ctx, pruned);
                Ok(())
            }
            Self::Tunnel => orphans::remove_orphan_tunnels(ctx, force, pruned),
            // A bridge stays while it has ports, and its rules while it has attachments.
            Self::Bridge => {
                orphans::remove_orphan_links(ctx, force, pruned)?;
                ovs_orphans::remove_orphans_in_all_ovsdbs(ctx, force, pruned)?;
                orphans::remove_orphan_firewall_rules(ctx, pruned)?;
                crate::port_security::remove_unused_tables(ctx, pruned)?;
                pruned.errors.extend(
                    vlan_notrack::sync_nft_table_with_bridges(&mut ctx.open_host_netlink()?).err(),
                );
                orphans::free_orphan_addresses(ctx, pruned)
            }
            _ => Ok(()),
        }
    }
}

impl ObjectId {
    /// The host's NAT, and the tenant's router.
    pub fn for_nat_and_router(tenant: Option<TenantName>) -> Vec<Self> {
        let of = |kind, object: &dyn ReconciledObject| Self {
            kind,
            key: object.unique_key(),
        };
        let router = tenant.map(|name| of(ObjectKind::Router, &ConvergeComponentId::Router(name)));
        [of(ObjectKind::Nat, &ConvergeComponentId::Nat)]
            .into_iter()
            .chain(router)
            .collect()
    }

    /// The host's table and routes as a member of networks.
    pub fn for_host_member() -> Self {
        Self {
            kind: ObjectKind::Nat,
            key: ConvergeComponentId::Member.unique_key(),
        }
    }

    /// The object as it is recorded now. Of attachments and links without a record, only its own target's are read.
    pub fn load_object(&self, ctx: &Context) -> Result<Option<Box<dyn ReconciledObject>>> {
        let all = match keys::parse_attachment_id(&self.key) {
            Some(owner) => attachment::attachments_to_reconciled_objects(
                ctx.registry()?.attachment_list_of_target(&owner.target)?,
            ),
            None => match serde_json::from_slice::<(_, String)>(&self.key) {
                Ok((cookie, _)) => box_as_reconciled_objects(
                    stray_links::find_in_host_and_netns(ctx, cookie)?
                        .into_iter()
                        .map(Ok),
                ),
                Err(_) => self.kind.list_objects(ctx)?,
            },
        };
        Ok(all
            .into_iter()
            .find(|object| object.unique_key() == self.key))
    }
}
