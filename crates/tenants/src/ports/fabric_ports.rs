//! The ports that every host opens, as this host has them: those that it opens, those that it leaves to a local
//! holder, and their part of a tenant's router.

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

/// A port on every host that something else has on this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricPortConflict {
    pub protocol: PortProtocol,
    pub port: u16,
    pub tenant: TenantName,
    pub service: ServiceName,
    pub holder: String,
    /// Whether the service had the port first, so that the holder gets no connections.
    #[serde(default)]
    pub is_open: bool,
}

impl fmt::Display for FabricPortConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port;
        let protocol = self.protocol;
        let holder = &self.holder;
        let service = format!("service `{}` in tenant `{}`", self.service, self.tenant);
        if self.is_open {
            write!(
                f,
                "port {port}/{protocol} leads to {service}, and not to {holder}"
            )
        } else {
            write!(
                f,
                "port {port}/{protocol} of {service} is taken by {holder}"
            )
        }
    }
}

/// This host's share of the ports.
#[derive(Debug, Default)]
pub struct LocalFabricPorts {
    /// The elements of the host's NAT.
    pub forwards: BTreeSet<PortForward>,
    /// Whether NAT lacks one of them.
    pub is_due: bool,
    /// A socket is not named here; [`find_ports_taken_on_this_host`] looks up its process.
    pub conflicts: Vec<FabricPortConflict>,
}

impl LocalFabricPorts {
    /// `published` are the host's attachments with ports, and `nat` is its table with the elements.
    pub(crate) fn new(
        ctx: &Context,
        managed_networks: &ManagedNetworks,
        published: &[AttachmentRecord],
        nat: Option<&NftTableSnapshot>,
    ) -> Result<Self> {
        let mut claims = port_claims::read_fabric_port_claims(ctx)?;
        let mut share = Self::default();
        claims.add_unclaimed(FabricPortClaims::from_backends(published));
        if claims.is_empty() {
            return Ok(share);
        }
        let mut sockets = BTreeSet::new();
        for protocol in PortProtocol::ALL {
            let is_claimed = |port| claims.0.contains_key(&(protocol, port));
            let ports = listeners::list_bound_ports_matching(to_l4_protocol(protocol), &is_claimed);
            sockets.extend(ports.into_iter().map(|port| (protocol, port)));
        }
        let is_there =
            |it: &PortForward| nat.is_some_and(|nat| nat.elements.contains(&it.nft_map_element()));
        for ((protocol, port), (tenant, service)) in claims.0 {
            let forwards = managed_networks.port_forwards_to_router(&tenant, protocol, port);
            let has_it = |record: &&AttachmentRecord| {
                let mut own = record.publish.iter().filter(|it| !it.fabric);
                !record.detaching
                    && own.any(|it| it.protocol == protocol && it.host_ports().contains(&port))
            };
            let (holder, is_open) = match published.iter().find(has_it) {
                Some(record) => (Some(port_claims::describe_attachment(record)), false),
                // Otherwise any user of the host could close the port.
                None if sockets.contains(&(protocol, port)) => (
                    Some(UNNAMED_SOCKET_OWNER_TEXT.to_owned()),
                    forwards.iter().any(is_there),
                ),
                None => (None, true),
            };
            if is_open {
                share.is_due |= !forwards.iter().all(is_there);
                share.forwards.extend(forwards);
            }
            share
                .conflicts
                .extend(holder.map(|holder| FabricPortConflict {
                    protocol,
                    port,
                    tenant,
                    service,
                    holder,
                    is_open,
                }));
        }
        Ok(share)
    }

    pub fn read_for_host(ctx: &Context) -> Result<Self> {
        if !has_fabric_ports(ctx)? {
            return Ok(Self::default());
        }
        let served = lookup::read_managed_networks(ctx)?;
        let nat = nft_diff::read_table(NAT_TABLE, true)?;
        Self::new(
            ctx,
            &served,
            &ctx.registry()?.attachments_publishing_ports()?,
            nat.as_ref(),
        )
    }
}

/// Whether the fabric or a backend on this host has such a port.
pub fn has_fabric_ports(ctx: &Context) -> Result<bool> {
    Ok(!port_claims::read_fabric_port_claims(ctx)?.is_empty()
        || ctx
            .registry()?
            .has_matching_attachment(AttachmentFilter::FabricPorts)?)
}

/// The conflicts on this host.
pub fn find_ports_taken_on_this_host(ctx: &Context) -> Result<Vec<FabricPortConflict>> {
    let mut all = LocalFabricPorts::read_for_host(ctx)?.conflicts;
    for one in all
        .iter_mut()
        .filter(|one| one.holder == UNNAMED_SOCKET_OWNER_TEXT)
    {
        if let Some((_, words)) = listeners::find_first_used_port_and_process(
            to_l4_protocol(one.protocol),
            None,
            one.port..=one.port,
        ) {
            one.holder = words;
        }
    }
    Ok(all)
}

/// Compares a router's table for these ports. `hosts` is none if the tenant has no such port, and `netns` for a
/// router that is yet to be created.
pub(crate) fn plan_ingress_table_change(
    ctx: &Context,
    TenantNameAndManagedNetworks {
        served,
        name: tenant,
    }: TenantNameAndManagedNetworks<'_>,
    netns: Option<&Netns>,
    hosts: Option<&FabricHosts>,
    is_current: bool,
) -> Result<Option<PlannedChange>> {
    let store = ctx.store_id()?;
    let within = HostOrRouterNetns::Router(names::router_netns_name(tenant, store));
    let found = netns.map(|netns| netns.run_inside(|| nft_diff::read_table(TABLE_NAME, false))?);
    let wanted = hosts.and_then(|hosts| served.build_ingress_table(tenant, hosts, store));
    Ok(match (wanted, found.transpose()?.flatten()) {
        // The kernel may know more hosts.
        (_, Some(_)) if !is_current => None,
        (Some(wanted), found) => nft_diff::plan_table_change(&within, found, wanted, Vec::new()),
        (None, found) => found.map(|_| {
            let line = format!("no port on every host needs the nftables table `{TABLE_NAME}`");
            PlannedChange::from_step(line, &within, RouterStep::DelTable(TABLE_NAME, [].into()))
        }),
    })
}

/// The changes of an existing router whose tenant has got its first such port, or has lost its last.
pub(crate) fn plan_ingress_setup_or_teardown(
    ctx: &Context,
    managed_networks: &ManagedNetworks,
    tenant: &TenantName,
) -> Result<Vec<PlannedChange>> {
    let Some(netns) =
        lookup::open_router_netns(ctx, tenant)?.filter(|_| managed_networks.overlay.is_some())
    else {
        return Ok(Vec::new());
    };
    let is_wanted = port_claims::read_fabric_port_claims(ctx)?.has_tenant(tenant);
    if netns
        .run_inside(|| nft_diff::read_table(TABLE_NAME, false))??
        .is_some()
        == is_wanted
    {
        return Ok(Vec::new());
    }
    let known = mesh::read_hosts_and_container_locations(ctx, &[])?;
    let hosts = is_wanted.then_some(&known.mesh.hosts);
    let own = managed_networks.for_tenant(tenant);
    let Some(table) = plan_ingress_table_change(ctx, own, Some(&netns), hosts, known.is_current)?
    else {
        return Ok(Vec::new());
    };
    let within = HostOrRouterNetns::Router(names::router_netns_name(tenant, ctx.store_id()?));
    let change = if is_wanted {
        PlannedChange::for_missing_object
    } else {
        PlannedChange::for_extra_object
    };
    let routes = managed_networks.reply_routes_via_ingress_hosts(tenant, &known.mesh.hosts);
    let routes = routes.iter().map(|item| change(&within, item));
    Ok(routes.chain([table]).collect())
}
