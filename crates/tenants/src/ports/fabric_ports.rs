//! Works out which of the fabric-wide ports this host can open, and plans the routers' ingress
//! tables. No host knows the others' sockets, so each decides for itself. A local container keeps
//! its port, and so does a program that has bound it before the port was opened.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::desired::to_l4_protocol;
use super::ingress::TABLE_NAME;
use crate::change_plan::PlannedChange;
use crate::managed_network::{ManagedNetworks, TenantNetworksView};
use crate::mesh::port_claims;
use crate::nft::NAT_TABLE;
use crate::{lookup, mesh, nft_diff};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::{PortForward, names};
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::FabricPortClaims;
use netpipe_spec::{PortProtocol, ServiceName, TenantName};
use netpipe_sys::firewall::NftTableSnapshot;
use netpipe_sys::listeners;
use netpipe_sys::netns::Netns;

/// The `holder` of a conflict with a socket whose process has not been looked up yet.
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
            write!(f, "port {port}/{protocol} leads to {service}, and not to {local_user}")
        } else {
            write!(f, "port {port}/{protocol} of {service} is already in use by {local_user}")
        }
    }
}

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
    /// `publishers` are this host's attachments with published ports, and `nat_table` is the host's
    /// NAT table, read with its elements.
    pub(crate) fn new(
        ctx: &Context,
        managed_networks: &ManagedNetworks,
        publishers: &[AttachmentRecord],
        nat_table: Option<&NftTableSnapshot>,
    ) -> Result<Self> {
        // The claims say which tenant's service has each fabric-wide port.
        let mut claims = port_claims::read_fabric_port_claims(ctx)?;
        let mut local_ports = Self::default();
        // A backend on this host may have a port that the store does not list yet, as during an
        // outage.
        claims.merge_claims_for_unclaimed_ports(FabricPortClaims::port_claims_of_backends(
            publishers,
        ));
        if claims.is_empty() {
            return Ok(local_ports);
        }

        let bound_ports = find_bound_ports(&claims);
        let is_in_nat_table = |forward: &PortForward| {
            nat_table
                .is_some_and(|nat_table| nat_table.elements.contains(&forward.nft_map_element()))
        };

        let FabricPortClaims(service_by_port) = claims;
        for ((protocol, port), (tenant, service)) in service_by_port {
            let forwards = managed_networks.port_forwards_to_router(&tenant, protocol, port);
            let local_user = LocalPortUser::find(publishers, &bound_ports, protocol, port);
            let is_open = match local_user {
                None => true,
                Some(LocalPortUser::Attachment(_)) => false,
                // Keep a port that is already forwarded to the service: otherwise any user of the
                // host could take the port away from the service by binding a socket.
                Some(LocalPortUser::Socket) => forwards.iter().any(is_in_nat_table),
            };

            if is_open {
                local_ports.needs_nat_update |= !forwards.iter().all(is_in_nat_table);
                local_ports.forwards.extend(forwards);
            }
            if let Some(local_user) = local_user {
                local_ports.conflicts.push(FabricPortConflict {
                    protocol,
                    port,
                    tenant,
                    service,
                    holder: local_user.describe(),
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
        let with_elements = true;
        let nat = nft_diff::read_table(NAT_TABLE, with_elements)?;
        Self::new(
            ctx,
            &managed_networks,
            &ctx.registry()?.attachments_publishing_ports()?,
            nat.as_ref(),
        )
    }
}

enum LocalPortUser<'r> {
    Attachment(&'r AttachmentRecord),
    Socket,
}

impl<'r> LocalPortUser<'r> {
    /// Finds what else uses `port` on this host. An attachment that publishes the port takes
    /// precedence over a bound socket.
    fn find(
        publishers: &'r [AttachmentRecord],
        bound_ports: &BTreeSet<(PortProtocol, u16)>,
        protocol: PortProtocol,
        port: u16,
    ) -> Option<Self> {
        let mut records = publishers.iter();
        if let Some(record) = records.find(|record| publishes_on_this_host(record, protocol, port))
        {
            return Some(Self::Attachment(record));
        }
        bound_ports.contains(&(protocol, port)).then_some(Self::Socket)
    }

    fn describe(&self) -> String {
        match self {
            Self::Attachment(record) => port_claims::describe_attachment(record),
            Self::Socket => UNNAMED_SOCKET_OWNER_TEXT.to_owned(),
        }
    }
}

fn find_bound_ports(FabricPortClaims(claims): &FabricPortClaims) -> BTreeSet<(PortProtocol, u16)> {
    let mut bound_ports = BTreeSet::new();
    for protocol in PortProtocol::ALL {
        let is_claimed = |port| claims.contains_key(&(protocol, port));
        let ports = listeners::list_bound_ports_matching(to_l4_protocol(protocol), &is_claimed);
        bound_ports.extend(ports.into_iter().map(|port| (protocol, port)));
    }
    bound_ports
}

fn publishes_on_this_host(record: &AttachmentRecord, protocol: PortProtocol, port: u16) -> bool {
    !record.detaching
        && record.publish.iter().any(|mapping| {
            !mapping.fabric && mapping.protocol == protocol && mapping.host_ports().contains(&port)
        })
}

/// Returns whether the fabric, or a backend on this host, has any fabric-wide port.
pub fn has_fabric_ports(ctx: &Context) -> Result<bool> {
    Ok(!port_claims::read_fabric_port_claims(ctx)?.is_empty()
        || ctx.registry()?.has_matching_attachment(AttachmentFilter::FabricPorts)?)
}

/// Returns the fabric-wide ports that something else on this host uses, naming the process of each
/// socket.
pub fn find_ports_taken_on_this_host(ctx: &Context) -> Result<Vec<FabricPortConflict>> {
    let mut conflicts = LocalFabricPorts::read_for_host(ctx)?.conflicts;
    for conflict in
        conflicts.iter_mut().filter(|conflict| conflict.holder == UNNAMED_SOCKET_OWNER_TEXT)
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

/// Plans the change to a router's ingress table, which serves the fabric-wide ports.
///
/// `hosts` is `None` if the tenant has no fabric-wide port, and `netns` is `None` if the router
/// does not exist yet.
pub(crate) fn plan_ingress_table_change(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    netns: Option<&Netns>,
    hosts: Option<&FabricHosts>,
    is_host_list_current: bool,
) -> Result<Option<PlannedChange>> {
    let store = ctx.store_id()?;
    let existing = match netns {
        Some(netns) => read_ingress_chains(netns)?,
        None => None,
    };
    // Leave an existing table alone while the host list may be stale: the table may have rules for
    // hosts that the list lacks.
    if existing.is_some() && !is_host_list_current {
        return Ok(None);
    }

    let step_netns = RouterStepNetns::Router(names::router_netns_name(tenant.name, store));
    let managed_networks = tenant.managed_networks;
    let desired =
        hosts.and_then(|hosts| managed_networks.build_ingress_table(tenant.name, hosts, store));
    let Some(desired) = desired else {
        return Ok(existing.is_some().then(|| plan_table_deletion(&step_netns)));
    };

    let translated_subnets = Vec::new();
    Ok(nft_diff::plan_table_change(&step_netns, existing, desired, translated_subnets))
}

/// Reads a router's ingress table, which has no set elements. Returns `None` if it is missing.
fn read_ingress_chains(netns: &Netns) -> Result<Option<NftTableSnapshot>> {
    let with_elements = false;
    netns.run_inside(|| nft_diff::read_table(TABLE_NAME, with_elements))?
}

fn plan_table_deletion(netns: &RouterStepNetns) -> PlannedChange {
    let description = format!("no port on every host needs the nftables table `{TABLE_NAME}`");
    // The empty set stands for the table's elements: the ingress table has none.
    let step = RouterStep::DelTable(TABLE_NAME, BTreeSet::new());
    PlannedChange::from_step(description, netns, step)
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
    let has_table = read_ingress_chains(&netns)?.is_some();
    if has_table == needs_table {
        return Ok(Vec::new());
    }

    // The empty slice asks for no network's container locations: the list of hosts is enough.
    let mesh_snapshot = mesh::read_hosts_and_container_locations(ctx, &[])?;
    let hosts = needs_table.then_some(&mesh_snapshot.mesh.hosts);
    let tenant_networks = managed_networks.for_tenant(tenant);
    let Some(table_change) = plan_ingress_table_change(
        ctx,
        tenant_networks,
        Some(&netns),
        hosts,
        mesh_snapshot.is_current,
    )?
    else {
        return Ok(Vec::new());
    };

    // The routes that lead replies back to the other hosts come and go together with the table.
    let step_netns = RouterStepNetns::Router(names::router_netns_name(tenant, ctx.store_id()?));
    let plan_route = if needs_table {
        PlannedChange::change_adding_missing_netns_object
    } else {
        PlannedChange::change_deleting_extra_netns_object
    };
    let routes = managed_networks.reply_routes_via_ingress_hosts(tenant, &mesh_snapshot.mesh.hosts);
    let routes = routes.iter().map(|route| plan_route(&step_netns, route));
    Ok(routes.chain([table_change]).collect())
}
