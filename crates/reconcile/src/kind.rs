//! The kinds of things that netpipe checks and repairs, and the order in which it does so.
//!
//! `netpipe gc` goes through the kinds backwards. It *prunes* objects that have a record but are
//! abandoned, and removes *orphans*, which have netpipe's owner mark but no record.

use crate::bridge_defaults::ReconciledBridgeDefaults;
use crate::link_local::LinkLocalAddressesObject;
use crate::object::{PruneReport, ReconciledObject, ReconciledObjects, box_as_reconciled_objects};
use crate::tunnel_firewall::TunnelFirewallObject;
use crate::{attachment, cdi_devices, host_network, orphans, ovs_orphans, record_problems, router};
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::vlan_notrack;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, NicPortRecord};
use netpipe_registry::record::AttachmentId;
use netpipe_spec::{IfName, TenantName};
use netpipe_tenants::ConvergeComponentId;

/// A kind of reconciled object. Kinds are repaired in the order listed here, and pruned in the
/// reverse order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    /// A Compose claim: the record that a Compose service uses certain bridges, networks and
    /// tunnels.
    Claim,
    /// The files through which container engines offer netpipe's networks: the Container Device
    /// Interface (CDI) spec file, and the files of Podman's networks.
    Devices,
    /// A bridge that has a record.
    Bridge,
    /// A NIC that is a port of a bridge. It is repaired before tunnels, because it may provide a
    /// tunnel's source address. So may a VLAN interface that a bridge's filtering would cut off.
    Port,
    /// A tunnel with its peers. It is repaired before attachments, because it sets the MTU of its
    /// bridge.
    Tunnel,
    /// An Open vSwitch tunnel that has lost its record.
    SwitchTunnel,
    /// The network namespace and links that carry the fabric's traffic between hosts. Its rules
    /// stop containers from sending with the host's address, so it is repaired before NAT.
    Hub,
    /// The host's NAT, and what the host needs as a member of tenants' networks. NAT's rules block
    /// tenants' routers from the host's services, so it is repaired before the routers.
    Nat,
    /// The router of a tenant, with the routes to its containers.
    Router,
    /// An attachment with its DHCP leases.
    Attachment,
    /// The firewall rules that the attachments of one bridge share, and the nftables tables for
    /// port security and VLANs.
    Rules,
    /// A direct route with its firewall rules. It is repaired after NIC ports, because it may leave
    /// through a port's bridge.
    Route,
    /// A store record that is missing, or that contradicts another record.
    Records,
}

/// Identifies one reconciled object, whether or not it has a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    pub kind: ObjectKind,
    /// The object's [`ReconciledObject::unique_key`].
    pub key: Vec<u8>,
}

impl ObjectKind {
    /// All kinds, in the order of repair.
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

    /// Returns the kind's name in `netpipe agent status` and in metrics. These names are for users,
    /// so some differ from the variants' names, and both kinds of tunnel share one.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Claim => "compose",
            Self::Devices => "devices",
            Self::Bridge => "bridge",
            Self::Port => "port",
            Self::Tunnel | Self::SwitchTunnel => "tunnel",
            Self::Hub => "fabric",
            Self::Nat => "nat",
            Self::Router => "router",
            Self::Attachment => "attachment",
            Self::Rules => "firewall",
            Self::Route => "route",
            Self::Records => "record",
        }
    }

    /// Returns the store key prefix of the records that define this kind's objects on `host`, or
    /// `None` if the kind has no records of its own.
    pub fn store_key_prefix(self, host: &str) -> Option<Vec<u8>> {
        match self {
            Self::Claim => Some(keys::one_host_compose_prefix(host)),
            Self::Devices => Some(keys::networks_prefix()),
            Self::Bridge => Some(keys::one_host_bridges_prefix(host)),
            Self::Port => Some(keys::host_nic_ports_prefix(host)),
            Self::Tunnel => Some(keys::one_host_tunnels_prefix(host)),
            Self::Attachment => Some(keys::one_host_attachments_prefix(host)),
            Self::Route => Some(keys::direct_routes_prefix(host)),
            Self::SwitchTunnel
            | Self::Hub
            | Self::Nat
            | Self::Router
            | Self::Rules
            | Self::Records => None,
        }
    }

    pub fn list_objects(self, ctx: &Context) -> Result<ReconciledObjects> {
        let registry = ctx.registry()?;
        Ok(match self {
            Self::Claim => box_as_reconciled_objects(registry.list_compose_records()?),
            Self::Devices => cdi_devices::list_spec_file_object(ctx),
            Self::Bridge => host_network::list_bridge_objects(ctx)?,
            Self::Port => {
                let prefix = keys::host_nic_ports_prefix(&ctx.host);
                let mut objects =
                    box_as_reconciled_objects(registry.list_records::<NicPortRecord>(&prefix)?);
                objects.extend(crate::late_vlans::list_objects(ctx)?);
                objects
            }
            Self::Tunnel => host_network::list_tunnel_objects(ctx)?,
            Self::SwitchTunnel => host_network::list_unrecorded_ovs_tunnels(ctx)?,
            Self::Hub => router::list_fabric_hub_objects(ctx)?,
            Self::Nat => router::list_nat_and_host_member_objects(ctx)?,
            Self::Router => router::list_router_objects(ctx)?,
            Self::Attachment => {
                attachment::attachments_to_reconciled_objects(registry.attachments()?)
            }
            Self::Rules => list_shared_rule_objects(ctx)?,
            Self::Route => {
                let prefix = keys::direct_routes_prefix(&ctx.host);
                box_as_reconciled_objects(registry.list_records::<DirectRouteRecord>(&prefix)?)
            }
            Self::Records => record_problems::list_store_inconsistencies(ctx)?,
        })
    }

    pub(super) fn is_prunable(self) -> bool {
        use ObjectKind::{Attachment, Claim, Port, Route, Tunnel};
        matches!(self, Claim | Tunnel | Attachment | Port | Route)
    }

    /// Removes the objects of this kind that have netpipe's owner mark but no record, or that
    /// nothing needs.
    ///
    /// `Bridge` also covers attachments' links, firewall rules and addresses. Objects that
    /// containers still use are only removed with `force`.
    pub(super) fn remove_orphans(
        self,
        ctx: &Context,
        force: bool,
        report: &mut PruneReport,
    ) -> Result<()> {
        match self {
            Self::Bridge => remove_orphan_links_rules_and_addresses(ctx, force, report),
            Self::Tunnel => orphans::remove_orphan_tunnels(ctx, force, report),
            Self::Nat => {
                router::remove_unused_nat(ctx, report);
                Ok(())
            }
            Self::Router => router::remove_unused_routers(ctx, force, report),
            _ => Ok(()),
        }
    }
}

fn list_shared_rule_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let mut objects = attachment::list_port_security_and_bridge_rules(ctx)?;
    objects.extend(crate::driver_bridges::DriverBridgesObject::new_if_in_use(ctx)?);
    if let Some(bridge_settings) = ReconciledBridgeDefaults::new_if_needed(ctx)? {
        objects.push(Box::new(bridge_settings));
    }
    if let Some(addresses) = LinkLocalAddressesObject::new_if_needed(ctx)? {
        objects.push(Box::new(addresses));
    }
    if let Some(tunnel_firewall) = TunnelFirewallObject::new_if_outdated(ctx)? {
        objects.push(Box::new(tunnel_firewall));
    }
    Ok(objects)
}

fn remove_orphan_links_rules_and_addresses(
    ctx: &Context,
    force: bool,
    report: &mut PruneReport,
) -> Result<()> {
    orphans::remove_orphan_links(ctx, force, report)?;
    ovs_orphans::remove_orphans_in_all_ovsdbs(ctx, force, report)?;

    // The rules come after the links, because a bridge is kept while it has ports, and its rules
    // while it has attachments.
    orphans::remove_orphan_firewall_rules(ctx, report)?;
    crate::port_security::remove_unused_tables(ctx, report)?;
    crate::driver_bridges::remove_unused_isolation(ctx, report);
    // Update the table that exempts bridged VLANs from connection tracking. A failure is reported,
    // and does not stop the last step.
    if let Err(error) = vlan_notrack::sync_nft_table_with_bridges(&mut ctx.open_host_netlink()?) {
        report.errors.push(error);
    }

    orphans::free_orphan_addresses(ctx, report)
}

impl ObjectId {
    pub fn for_nat_and_router(tenant: Option<TenantName>) -> Vec<Self> {
        let mut ids =
            vec![Self { kind: ObjectKind::Nat, key: ConvergeComponentId::Nat.unique_key() }];
        if let Some(name) = tenant {
            ids.push(Self {
                kind: ObjectKind::Router,
                key: ConvergeComponentId::Router(name).unique_key(),
            });
        }
        ids
    }

    /// Returns the ID of the table and routes that the host needs as a member of tenants' networks.
    pub fn for_host_tenant_membership() -> Self {
        Self {
            kind: ObjectKind::Nat,
            // This object has the same kind as the host's NAT, and differs from it by its key.
            key: ConvergeComponentId::Member.unique_key(),
        }
    }

    /// Loads the object from its current record, or returns `None` if it no longer exists. For an
    /// attachment, reads only the records of its target. For a stray link, searches only the host
    /// and the link's namespace.
    pub fn load_object(&self, ctx: &Context) -> Result<Option<Box<dyn ReconciledObject>>> {
        let candidates = match ParsedKey::parse(&self.key) {
            ParsedKey::Attachment(attachment_id) => {
                let list = ctx.registry()?.attachment_list_of_target(&attachment_id.target)?;
                attachment::attachments_to_reconciled_objects(list)
            }
            ParsedKey::StrayLink { netns_cookie } => {
                let strays =
                    stray_links::find_stray_links_on_host_and_one_netns(ctx, netns_cookie)?;
                box_as_reconciled_objects(strays.into_iter().map(Ok))
            }
            ParsedKey::BridgeRules(bridge) => {
                attachment::list_firewall_objects_of_bridge(ctx, bridge)?
            }
            ParsedKey::Other => self.kind.list_objects(ctx)?,
        };

        Ok(candidates.into_iter().find(|object| object.unique_key() == self.key))
    }
}

/// What an object's unique key says about where to find the object.
enum ParsedKey {
    /// The key is the store key of this attachment's record.
    Attachment(AttachmentId),
    /// The key of a link without a record, which is the JSON pair `[netns_cookie, owner_mark]`. The
    /// cookie is the kernel's ID of the link's namespace, or `None` for the host.
    StrayLink {
        netns_cookie: Option<u64>,
    },
    BridgeRules(IfName),
    /// The object can only be found by listing all objects of its kind.
    Other,
}

impl ParsedKey {
    fn parse(key: &[u8]) -> Self {
        if let Some(attachment_id) = keys::parse_attachment_id(key) {
            return Self::Attachment(attachment_id);
        }
        if let Some(name) = key.strip_prefix(attachment::BRIDGE_RULES_LABEL_PREFIX.as_bytes())
            && let Ok(bridge) = String::from_utf8_lossy(name).parse()
        {
            return Self::BridgeRules(bridge);
        }
        match serde_json::from_slice::<(Option<u64>, String)>(key) {
            Ok((netns_cookie, _owner_mark)) => Self::StrayLink { netns_cookie },
            Err(_) => Self::Other,
        }
    }
}
