//! Reports how many connections a host's containers have. Only that host's kernel knows, so another
//! host writes a query into the store, and the agent writes a report back.

mod clients;

pub use clients::BackendConnectionCounts;
pub(crate) use clients::ClientConnectionCounts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::lookup::open_router_netns;
use crate::ports::fabric_ports::{self, FabricPortConflict};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_context::records::host_query::HostQueryKind;
use netpipe_registry::host;
use netpipe_registry::record::{RECORD_VERSION, decode, encode};
use netpipe_spec::TenantName;
use netpipe_sys::conntrack;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostConnectionCountsReport {
    version: u32,
    pub connections: Vec<BackendConnectionCounts>,
    /// The ports that are published on all hosts, but that something else uses too on this host.
    pub conflicts: Vec<FabricPortConflict>,
    /// On a drained host, the containers whose connections delay the drain. `None` if the host is
    /// not drained or cannot list sockets.
    pub awaited: Option<Vec<BackendConnectionCounts>>,
    /// How many connections the host has closed on request, or the error message. `None` if no
    /// closing was requested or the host is not drained.
    pub closed: Option<std::result::Result<usize, String>>,
}

impl HostConnectionCountsReport {
    /// A `Close` query first closes the connections that delay the host's drain.
    fn close_if_asked_and_count_connections(
        ctx: &Context,
        query_kind: HostQueryKind,
    ) -> Result<Self> {
        let is_drained = ctx.registry()?.drained_hosts()?.contains_key(&ctx.host);
        let closed = if is_drained && query_kind == HostQueryKind::Close {
            Some(
                clients::close_connections_blocking_host_drain(ctx)
                    .map_err(|error| join_error_message_and_hints(&error)),
            )
        } else {
            None
        };

        let connections = count_backend_connections(ctx)?;
        // If the kernel cannot list sockets, report `None`, so that the drain waits for all tracked
        // connections.
        let awaited = if is_drained {
            clients::count_connections_blocking_host_drain(ctx, &connections).ok()
        } else {
            None
        };

        Ok(Self {
            version: RECORD_VERSION,
            awaited,
            closed,
            connections,
            conflicts: fabric_ports::find_ports_taken_on_this_host(ctx)?,
        })
    }
}

fn join_error_message_and_hints(error: &Error) -> String {
    let mut parts = vec![error.to_string()];
    parts.extend_from_slice(error.hints());
    parts.join("; ")
}

/// Counts the connections of this host's backends, with one conntrack dump for each router.
pub fn count_backend_connections(ctx: &Context) -> Result<Vec<BackendConnectionCounts>> {
    let mut flows_by_tenant = BTreeMap::new();
    let mut counts = Vec::new();
    for record in ctx.registry()?.local_backends()? {
        let Some(tenant) = &record.tenant else {
            continue;
        };
        if !flows_by_tenant.contains_key(tenant) {
            flows_by_tenant.insert(tenant.clone(), count_router_flows_by_server(ctx, tenant)?);
        }

        let addresses = record.static_and_leased_addresses().into_iter();
        let flow_counts =
            addresses.filter_map(|address| flows_by_tenant.get(tenant)?.get(&address.ip()));
        counts.push(BackendConnectionCounts {
            open: flow_counts.sum(),
            owner: record.owner.clone(),
            clients: BTreeMap::new(),
        });
    }
    Ok(counts)
}

fn count_router_flows_by_server(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<BTreeMap<IpAddr, usize>> {
    let Some(router) = open_router_netns(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let counts = router.run_inside(conntrack::count_open_flows_by_server)?;
    counts.or_fail_with(|| format!("cannot list the connections of tenant `{tenant}`"))
}

/// Closes the connections that delay a drain if the query asks for that, and writes this host's
/// report to the store for the querying hosts.
pub fn close_if_asked_and_publish_report(ctx: &Context, query_kind: HostQueryKind) -> Result<()> {
    let report = HostConnectionCountsReport::close_if_asked_and_count_connections(ctx, query_kind)?;
    ctx.records.publish_query_response(query_kind, encode(&report)?)
}

/// Returns the connection reports of `hosts`: this host's from its kernel, and the other hosts'
/// from their agents. A host without an agent, or one that does not answer in time, is missing from
/// the result.
pub fn ask_hosts_to_count_or_close_flows(
    ctx: &Context,
    query_kind: HostQueryKind,
    hosts: &BTreeSet<String>,
) -> Result<BTreeMap<String, HostConnectionCountsReport>> {
    let mut reports = BTreeMap::new();
    let mut others = hosts.clone();
    if others.remove(&ctx.host) {
        reports.insert(
            ctx.host.clone(),
            HostConnectionCountsReport::close_if_asked_and_count_connections(ctx, query_kind)?,
        );
    }
    if others.is_empty() {
        return Ok(reports);
    }

    let agents = host::list_running_agents(ctx.records.kv()?)?;
    others.retain(|host| agents.contains_key(host));
    if ctx.records.is_offline() {
        // No host can answer without the store.
        others.clear();
    }
    let result = ctx.records.publish_query_and_wait(query_kind, &others, &ctx.interrupt);
    ctx.interrupt.fail_if_interrupted()?;

    let responses = match result {
        Ok(responses) => responses,
        Err(error) => {
            tracing::info!(%error, "cannot query other hosts");
            return Ok(reports);
        }
    };
    for (host, value) in responses {
        if let Ok(report) = decode(&query_kind.response_key(&host), &value) {
            reports.insert(host, report);
        }
    }
    Ok(reports)
}
