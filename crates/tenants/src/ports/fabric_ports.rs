//! Works out which fabric-wide ports this host opens and which it leaves to a local program or
//! container that already uses them, and plans the ports' part of a tenant's router.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::desired::to_l4_protocol;
use super::ingress::TABLE_NAME;
use crate::change_plan::PlannedChange;
use crate::managed_network::{ManagedNetworks, TenantNameAndManagedNetworks};
use crate::mesh::port_claims;
use crate::nft::NAT_TABLE;
use crate::{lookup, mesh, nft_diff};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::{PortForward, names};
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::FabricPortClaims;
use netpipe_spec::{PortProtocol, ServiceName, TenantName};
use netpipe_sys::firewall::NftTableSnapshot;
use netpipe_sys::listeners;
use netpipe_sys::netns::Netns;

const UNNAMED_SOCKET_OWNER_TEXT: &str = "a socket of this host";

/// A port that is published on all hosts of the fabric, but that a local container or program also
/// uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricPortConflict {
    pub protocol: PortProtocol,
    pub port: u16,
    pub tenant: TenantName,
    pub service: ServiceName,
    /// A description of the local attachment or socket that uses the port.
    pub holder: String,
    /// Whether the service had the port first and keeps it. The local container or program then
    /// gets no connections.
    #[serde(default)]
    pub is_open: bool,
}

impl fmt::Display for FabricPortConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port;
        let protocol = self.protocol;
        let local_user = &self.holder;
        let service = format!("service `{}` in tenant `{}`", self.service, self.tenant);
        if self.is_open {
            write!(
                f,
                "port {port}/{protocol} leads to {service}, and not to {local_user}"
            )
        } else {
            write!(
                f,
                "port {port}/{protocol} of {service} is already in use by {local_user}"
            )
        }
    }
}

/// The state, on this host, of the ports that are published on all hosts of the fabric.
#[derive(Debug, Default)]
pub struct LocalFabricPorts {
    /// The port forwards that the host's NAT table needs for the fabric-wide ports.
    pub forwards: BTreeSet<PortForward>,
    /// Whether the host's NAT table lacks any of the `forwards`.
    pub needs_nat_update: bool,
    /// The ports that something else on this host uses. A socket's process is not named here;
    /// [`find_ports_taken_on_this_host`] looks it up.
    pub conflicts: Vec<FabricPortConflict>,
}

impl LocalFabricPorts {
    /// Works out the state of each fabric-wide port. `published` are this host's attachments with
    /// published ports, and `nat` is the host's NAT table, read with its elements.
    pub(crate) fn new(
        ctx: &Context,
        managed_networks: &ManagedNetworks,
        published: &[AttachmentRecord],
        nat: Option<&NftTableSnapshot>,
    ) -> Result<Self> {
        let mut claims = port_claims::read_fabric_port_claims(ctx)?;
        let mut local_ports = Self::default();
        claims.add_unclaimed(FabricPortClaims::from_backends(published));
        if claims.is_empty() {
            return Ok(local_ports);
        }

        // Find the claimed ports to which a local socket is bound.
        let mut bound_ports = BTreeSet::new();
        for protocol in PortProtocol::ALL {
            let is_claimed = |port| claims.0.contains_key(&(protocol, port));
            let ports = listeners::list_bound_ports_matching(to_l4_protocol(protocol), &is_claimed);
            bound_ports.extend(ports.into_iter().map(|port| (protocol, port)));
        }

        let is_in_nat_table = |forward: &PortForward| {
            nat.is_some_and(|nat| nat.elements.contains(&forward.nft_map_element()))
        };
        for ((protocol, port), (tenant, service)) in claims.0 {
            let forwards = managed_networks.port_forwards_to_router(&tenant, protocol, port);
            let publisher = published
                .iter()
                .find(|record| publishes_on_this_host(record, protocol, port));
            let (local_user, is_open) = match publisher {
                Some(record) => (Some(port_claims::describe_attachment(record)), false),
                // Keep a port that is already forwarded to the service: otherwise any user of the
                // host could take the port away from the service by binding a socket.
                None if bound_ports.contains(&(protocol, port)) => (
                    Some(UNNAMED_SOCKET_OWNER_TEXT.to_owned()),
                    forwards.iter().any(is_in_nat_table),
                ),
                None => (None, true),
            };

            if is_open {
                if !forwards.iter().all(is_in_nat_table) {
                    local_ports.needs_nat_update = true;
                }
                local_ports.forwards.extend(forwards);
            }
            if let Some(holder) = local_user {
                local_ports.conflicts.push(FabricPortConflict {
                    protocol,
                    port,
                    tenant,
                    service,
                    holder,
                    is_open,
                });
            }
        }
        Ok(local_ports)
    }

    pub fn read_for_host(ctx: &Context) -> Result<Self> {
        if !has_fabric_ports(ctx)? {
            return Ok(Self::default());
        }

        let managed_networks = lookup::read_managed_networks(ctx)?;
        let nat = nft_diff::read_table(NAT_TABLE, true)?;
        Self::new(
            ctx,
            &managed_networks,
            &ctx.registry()?.attachments_publishing_ports()?,
            nat.as_ref(),
        )
    }
}

/// Returns whether an attachment publishes `port` on this host only.
fn publishes_on_this_host(record: &AttachmentRecord, protocol: PortProtocol, port: u16) -> bool {
    !record.detaching
        && record.publish.iter().any(|mapping| {
            !mapping.fabric && mapping.protocol == protocol && mapping.host_ports().contains(&port)
        })
}

/// Returns whether the fabric, or a backend on this host, has any fabric-wide port.
pub fn has_fabric_ports(ctx: &Context) -> Result<bool> {
    Ok(!port_claims::read_fabric_port_claims(ctx)?.is_empty()
        || ctx
            .registry()?
            .has_matching_attachment(AttachmentFilter::FabricPorts)?)
}

/// Returns the fabric-wide ports that something else on this host uses, naming the process of each
/// socket.
pub fn find_ports_taken_on_this_host(ctx: &Context) -> Result<Vec<FabricPortConflict>> {
    let mut conflicts = LocalFabricPorts::read_for_host(ctx)?.conflicts;
    for conflict in conflicts
        .iter_mut()
        .filter(|conflict| conflict.holder == UNNAMED_SOCKET_OWNER_TEXT)
    {
        if let Some((_, description)) = listeners::find_first_used_port_and_process(
            to_l4_protocol(conflict.protocol),
            None,
            conflict.port..=conflict.port,
        ) {
            conflict.holder = description;
        }
    }
    Ok(conflicts)
}

/// Plans the change to a router's ingress table, which serves the fabric-wide ports. `hosts` is
/// `None` if the tenant has no fabric-wide port, and `netns` is `None` if the router does not exist
/// yet. `is_current` is false if the list of hosts may be stale.
pub(crate) fn plan_ingress_table_change(
    ctx: &Context,
    TenantNameAndManagedNetworks {
        managed_networks,
        name: tenant,
    }: TenantNameAndManagedNetworks<'_>,
    netns: Option<&Netns>,
    hosts: Option<&FabricHosts>,
    is_current: bool,
) -> Result<Option<PlannedChange>> {
    let store = ctx.store_id()?;
    let step_netns = HostOrRouterNetns::Router(names::router_netns_name(tenant, store));
    let existing = match netns {
        Some(netns) => netns.run_inside(|| nft_diff::read_table(TABLE_NAME, false))??,
        None => None,
    };
    let desired =
        hosts.and_then(|hosts| managed_networks.build_ingress_table(tenant, hosts, store));

    Ok(match (desired, existing) {
        // Leave an existing table alone while the host list may be stale: the table may have rules
        // for hosts that the list lacks.
        (_, Some(_)) if !is_current => None,
        (Some(desired), existing) => {
            nft_diff::plan_table_change(&step_netns, existing, desired, Vec::new())
        }
        (None, existing) => existing.map(|_| {
            let description =
                format!("no port on every host needs the nftables table `{TABLE_NAME}`");
            PlannedChange::from_step(
                description,
                &step_netns,
                RouterStep::DelTable(TABLE_NAME, [].into()),
            )
        }),
    })
}

/// Plans the changes to an existing router whose tenant has gained its first fabric-wide port, or
/// lost its last.
pub(crate) fn plan_ingress_setup_or_teardown(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<Vec<PlannedChange>> {
    let Some(netns) = lookup::open_router_netns(ctx, tenant)? else {
        return Ok(Vec::new());
    };
    if managed_networks.overlay.is_none() {
        return Ok(Vec::new());
    }

    let needs_table = port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant);
    let has_table = netns
        .run_inside(|| nft_diff::read_table(TABLE_NAME, false))??
        .is_some();
    if has_table == needs_table {
        return Ok(Vec::new());
    }

    let mesh_snapshot = mesh::read_hosts_and_container_locations(ctx, &[])?;
    let hosts = needs_table.then_some(&mesh_snapshot.mesh.hosts);
    let tenant_networks = managed_networks.for_tenant(tenant);
    let Some(table) = plan_ingress_table_change(
        ctx,
        tenant_networks,
        Some(&netns),
        hosts,
        mesh_snapshot.is_current,
    )?
    else {
        return Ok(Vec::new());
    };

    let step_netns = HostOrRouterNetns::Router(names::router_netns_name(tenant, ctx.store_id()?));
    let plan_route = if needs_table {
        PlannedChange::for_missing_object
    } else {
        PlannedChange::for_extra_object
    };
    let routes = managed_networks.reply_routes_via_ingress_hosts(tenant, &mesh_snapshot.mesh.hosts);
    let routes = routes.iter().map(|route| plan_route(&step_netns, route));
    Ok(routes.chain([table]).collect())
}
