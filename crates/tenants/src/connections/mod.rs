//! The open connections and port conflicts of a host's services. Only its own kernel has them, so it reports them to others.

mod clients;

pub use clients::Open;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::lookup::open_router;
use crate::ports::every_host::{self, Conflict};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::Context;
use netpipe_context::records::question::Subject;
use netpipe_registry::host;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_spec::TenantName;
use netpipe_sys::conntrack;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    version: u32,
    /// One entry for each backend of the host.
    pub connections: Vec<Open>,
    /// The ports on every host that something else holds on this one.
    pub conflicts: Vec<Conflict>,
    /// On a drained host, the containers whose connections hold up the drain.
    pub awaited: Option<Vec<Open>>,
    /// The number of connections that it has closed on request, or why it could not.
    pub closed: Option<std::result::Result<usize, String>>,
}

impl Report {
    fn read(ctx: &Context, subject: Subject) -> Result<Self> {
        let is_drained = ctx.registry()?.drains()?.contains_key(&ctx.host);
        let closed = (is_drained && subject == Subject::Close).then(|| clients::close(ctx));
        let in_words = |error: Error| [&[error.to_string()], error.hints()].concat().join("; ");
        let connections = count_open(ctx)?;
        let awaited = is_drained.then(|| clients::awaited(ctx, &connections));
        Ok(Self {
            version: VERSION,
            // On a kernel that lists no sockets, all tracked connections count.
            awaited: awaited.and_then(Result::ok),
            closed: closed.map(|it| it.map_err(in_words)),
            connections,
            conflicts: every_host::conflicts(ctx)?,
        })
    }
}

/// Counts the connections of this host's backends, with one dump for each router.
pub fn count_open(ctx: &Context) -> Result<Vec<Open>> {
    let (mut routers, mut all) = (BTreeMap::new(), Vec::new());
    for record in ctx.registry()?.own_backends()? {
        let Some(tenant) = &record.tenant else {
            continue;
        };
        if !routers.contains_key(tenant) {
            routers.insert(tenant.clone(), in_router(ctx, tenant)?);
        }
        let own = record.own_addresses().into_iter();
        let open = own.filter_map(|held| routers.get(tenant)?.get(&held.ip()));
        all.push(Open {
            open: open.sum(),
            owner: record.owner.clone(),
            clients: BTreeMap::new(),
        });
    }
    Ok(all)
}

fn in_router(ctx: &Context, tenant: &TenantName) -> Result<BTreeMap<IpAddr, usize>> {
    let Some(router) = open_router(ctx, tenant)? else {
        return Ok(BTreeMap::new());
    };
    let counted = router.run(conntrack::open_connections)?;
    counted.or_failed(|| format!("cannot list the connections of tenant `{tenant}`"))
}

/// Writes this host's report to the store, for the hosts that have asked for it.
pub fn answer(ctx: &Context, subject: Subject) -> Result<()> {
    let value = encode(&Report::read(ctx, subject)?)?;
    ctx.records.answer(subject, value)
}

/// The reports of these hosts: this host's from its kernel, and the others' from their agents. A host without an
/// agent is not asked, and one that does not answer in time is missing.
pub fn gather_reports(
    ctx: &Context,
    subject: Subject,
    hosts: &BTreeSet<String>,
) -> Result<BTreeMap<String, Report>> {
    let (mut all, mut others) = (BTreeMap::new(), hosts.clone());
    if others.remove(&ctx.host) {
        all.insert(ctx.host.clone(), Report::read(ctx, subject)?);
    }
    if others.is_empty() {
        return Ok(all);
    }
    let agents = host::agents(ctx.records.kv()?)?;
    others.retain(|host| agents.contains_key(host) && !ctx.records.is_offline());
    let answers = ctx.records.ask(subject, &others, &ctx.interrupt);
    ctx.interrupt.check()?;
    let answers = answers.inspect_err(|error| tracing::info!(%error, "cannot ask other hosts"));
    for (host, value) in answers.unwrap_or_default() {
        if let Ok(report) = decode(&subject.answer_key(&host), &value) {
            all.insert(host, report);
        }
    }
    Ok(all)
}
