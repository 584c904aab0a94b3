//! The open connections and port conflicts of a host's services. Only its own kernel has them, so it reports them to others.

mod clients;

pub use clients::BackendConnectionCounts;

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
    /// One entry for each backend of the host.
    pub connections: Vec<BackendConnectionCounts>,
    /// The ports on every host that something else holds on this one.
    pub conflicts: Vec<FabricPortConflict>,
    /// On a drained host, the containers whose connections hold up the drain.
    pub awaited: Option<Vec<BackendConnectionCounts>>,
    /// The number of connections that it has closed on request, or why it could not.
    pub closed: Option<std::result::Result<usize, String>>,
}

impl HostConnectionCountsReport {
    fn collect_and_close_if_requested(ctx: &Context, subject: HostQueryKind) -> Result<Self> {
        let is_drained = ctx.registry()?.drained_hosts()?.contains_key(&ctx.host);
        let closed = (is_drained && subject == HostQueryKind::Close)
            .then(|| clients::close_connections_blocking_host_drain(ctx));
        let in_words = |error: Error| [&[error.to_string()], error.hints()].concat().join("; ");
        let connections = count_backend_connections(ctx)?;
        let awaited =
            is_drained.then(|| clients::count_connections_blocking_host_drain(ctx, &connections));
        Ok(Self {
            version: RECORD_VERSION,
            // On a kernel that lists no sockets, all tracked connections count.
            awaited: awaited.and_then(Result::ok),
            closed: closed.map(|it| it.map_err(in_words)),
            connections,
            conflicts: fabric_ports::find_ports_taken_on_this_host(ctx)?,
        })
    }
}

/// Counts the connections of this host's backends, with one dump for each router.
pub fn count_backend_connections(ctx: &Context) -> Result<Vec<BackendConnectionCounts>> {
    let mut routers = BTreeMap::new();
    let mut all = Vec::new();
    for record in ctx.registry()?.local_backends()? {
        let Some(tenant) = &record.tenant else {
            continue;
        };
        if !routers.contains_key(tenant) {
            routers.insert(tenant.clone(), count_router_flows_by_server(ctx, tenant)?);
        }
        let own = record.static_and_leased_addresses().into_iter();
        let open = own.filter_map(|held| routers.get(tenant)?.get(&held.ip()));
        all.push(BackendConnectionCounts {
            open: open.sum(),
            owner: record.owner.clone(),
            clients: BTreeMap::new(),
        });
    }
    Ok(all)
}

fn count_router_flows_by_server(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<BTreeMap<IpAddr, usize>> {
    let Some(router) = open_router_netns(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let counted = router.run_inside(conntrack::count_open_flows_by_server)?;
    counted.or_fail_with(|| format!("cannot list the connections of tenant `{tenant}`"))
}

/// Writes this host's report to the store, for the hosts that have asked for it.
pub fn close_if_asked_and_publish_report(ctx: &Context, subject: HostQueryKind) -> Result<()> {
    let value = encode(&HostConnectionCountsReport::collect_and_close_if_requested(
        ctx, subject,
    )?)?;
    ctx.records.publish_query_response(subject, value)
}

/// The reports of these hosts: this host's from its kernel, and the others' from their agents. A host without an
/// agent is not asked, and one that does not answer in time is missing.
pub fn ask_hosts_to_count_or_close_flows(
    ctx: &Context,
    subject: HostQueryKind,
    hosts: &BTreeSet<String>,
) -> Result<BTreeMap<String, HostConnectionCountsReport>> {
    let mut all = BTreeMap::new();
    let mut others = hosts.clone();
    if others.remove(&ctx.host) {
        all.insert(
            ctx.host.clone(),
            HostConnectionCountsReport::collect_and_close_if_requested(ctx, subject)?,
        );
    }
    if others.is_empty() {
        return Ok(all);
    }
    let agents = host::list_running_agents(ctx.records.kv()?)?;
    others.retain(|host| agents.contains_key(host) && !ctx.records.is_offline());
    let answers = ctx
        .records
        .publish_query_and_wait(subject, &others, &ctx.interrupt);
    ctx.interrupt.fail_if_interrupted()?;
    let answers = answers.inspect_err(|error| tracing::info!(%error, "cannot ask other hosts"));
    for (host, value) in answers.unwrap_or_default() {
        if let Ok(report) = decode(&subject.response_key(&host), &value) {
            all.insert(host, report);
        }
    }
    Ok(all)
}
