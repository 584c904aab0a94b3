//! The ports that every host opens, as this host has them: those that it opens, those that it leaves to a local
//! holder, and their part of a tenant's router.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ingress::TABLE;
use super::wanted::transport;
use crate::change::Change;
use crate::mesh::port_claims;
use crate::rules::NAT_TABLE;
use crate::served::{Networks, ServedTenant};
use crate::{lookup, mesh, tables};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::router::{Forward, names};
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::fabric::Hosts;
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::Claims;
use netpipe_spec::{Protocol, ServiceName, TenantName};
use netpipe_sys::firewall::SeenTable;
use netpipe_sys::listeners;
use netpipe_sys::netns::Netns;

const SOCKET: &str = "a socket of this host";

/// A port on every host that something else has on this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    pub protocol: Protocol,
    pub port: u16,
    pub tenant: TenantName,
    pub service: ServiceName,
    pub holder: String,
    /// Whether the service had the port first, so that the holder gets no connections.
    #[serde(default)]
    pub is_open: bool,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (port, protocol, holder) = (self.port, self.protocol, &self.holder);
        let service = format!("service `{}` in tenant `{}`", self.service, self.tenant);
        match self.is_open {
            true => write!(
                f,
                "port {port}/{protocol} leads to {service}, and not to {holder}"
            ),
            false => write!(
                f,
                "port {port}/{protocol} of {service} is taken by {holder}"
            ),
        }
    }
}

/// This host's share of the ports.
#[derive(Debug, Default)]
pub struct Share {
    /// The elements of the host's NAT.
    pub forwards: BTreeSet<Forward>,
    /// Whether NAT lacks one of them.
    pub is_due: bool,
    /// A socket is not named here; [`conflicts`] looks up its process.
    pub conflicts: Vec<Conflict>,
}

impl Share {
    /// `published` are the host's attachments with ports, and `nat` is its table with the elements.
    pub(crate) fn new(
        ctx: &Context,
        served: &Networks,
        published: &[AttachmentRecord],
        nat: Option<&SeenTable>,
    ) -> Result<Self> {
        let (mut claims, mut share) = (port_claims::read(ctx)?, Self::default());
        claims.fill(Claims::of_backends(published));
        if claims.is_empty() {
            return Ok(share);
        }
        let mut sockets = BTreeSet::new();
        for protocol in Protocol::ALL {
            let is_claimed = |port| claims.0.contains_key(&(protocol, port));
            let ports = listeners::get_ports_among(transport(protocol), &is_claimed);
            sockets.extend(ports.into_iter().map(|port| (protocol, port)));
        }
        let is_there = |it: &Forward| nat.is_some_and(|nat| nat.elements.contains(&it.element()));
        for ((protocol, port), (tenant, service)) in claims.0 {
            let forwards = served.to_router(&tenant, protocol, port);
            let has_it = |record: &&AttachmentRecord| {
                let mut own = record.publish.iter().filter(|it| !it.fabric);
                !record.detaching
                    && own.any(|it| it.protocol == protocol && it.host_ports().contains(&port))
            };
            let (holder, is_open) = match published.iter().find(has_it) {
                Some(record) => (Some(port_claims::describe(record)), false),
                // Otherwise any user of the host could close the port.
                None if sockets.contains(&(protocol, port)) => {
                    (Some(SOCKET.to_owned()), forwards.iter().any(is_there))
                }
                None => (None, true),
            };
            if is_open {
                share.is_due |= !forwards.iter().all(is_there);
                share.forwards.extend(forwards);
            }
            share.conflicts.extend(holder.map(|holder| Conflict {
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

    pub fn of_host(ctx: &Context) -> Result<Self> {
        if !exist(ctx)? {
            return Ok(Self::default());
        }
        let (served, nat) = (lookup::networks(ctx)?, tables::read(NAT_TABLE, true)?);
        Self::new(ctx, &served, &ctx.registry()?.published()?, nat.as_ref())
    }
}

/// Whether the fabric or a backend on this host has such a port.
pub fn exist(ctx: &Context) -> Result<bool> {
    Ok(!port_claims::read(ctx)?.is_empty() || ctx.registry()?.has_any(Having::FabricPorts)?)
}

/// The conflicts on this host.
pub fn conflicts(ctx: &Context) -> Result<Vec<Conflict>> {
    let mut all = Share::of_host(ctx)?.conflicts;
    for one in all.iter_mut().filter(|one| one.holder == SOCKET) {
        if let Some((_, words)) =
            listeners::holder(transport(one.protocol), None, one.port..=one.port)
        {
            one.holder = words;
        }
    }
    Ok(all)
}

/// Compares a router's table for these ports. `hosts` is none if the tenant has no such port, and `netns` for a
/// router that is yet to be created.
pub(crate) fn table(
    ctx: &Context,
    ServedTenant {
        served,
        name: tenant,
    }: ServedTenant<'_>,
    netns: Option<&Netns>,
    hosts: Option<&Hosts>,
    is_current: bool,
) -> Result<Option<Change>> {
    let store = ctx.store_id()?;
    let within = Within::Router(names::netns(tenant, store));
    let found = netns.map(|netns| netns.run(|| tables::read(TABLE, false))?);
    let wanted = hosts.and_then(|hosts| served.ingress_table(tenant, hosts, store));
    Ok(match (wanted, found.transpose()?.flatten()) {
        // The kernel may know more hosts.
        (_, Some(_)) if !is_current => None,
        (Some(wanted), found) => tables::change(&within, found, wanted, Vec::new()),
        (None, found) => found.map(|_| {
            let line = format!("no port on every host needs the nftables table `{TABLE}`");
            Change::step(line, &within, RouterStep::DelTable(TABLE, [].into()))
        }),
    })
}

/// The changes of an existing router whose tenant has got its first such port, or has lost its last.
pub(crate) fn plan(ctx: &Context, served: &Networks, tenant: &TenantName) -> Result<Vec<Change>> {
    let Some(netns) = lookup::open_router(ctx, tenant)?.filter(|_| served.overlay.is_some()) else {
        return Ok(Vec::new());
    };
    let is_wanted = port_claims::read(ctx)?.has_tenant(tenant);
    if netns.run(|| tables::read(TABLE, false))??.is_some() == is_wanted {
        return Ok(Vec::new());
    }
    let known = mesh::read(ctx, &[])?;
    let hosts = is_wanted.then_some(&known.mesh.hosts);
    let own = served.tenant(tenant);
    let Some(table) = table(ctx, own, Some(&netns), hosts, known.is_current)? else {
        return Ok(Vec::new());
    };
    let within = Within::Router(names::netns(tenant, ctx.store_id()?));
    let change = if is_wanted {
        Change::add
    } else {
        Change::delete
    };
    let routes = served.ways_back(tenant, &known.mesh.hosts);
    let routes = routes.iter().map(|item| change(&within, item));
    Ok(routes.chain([table]).collect())
}
