//! The facts about services that only a host's own kernel has, in the form in which it tells other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_context::records::question::Subject;
use netpipe_registry::host;
use netpipe_registry::record::{Owner, VERSION, decode, encode};
use netpipe_spec::TenantName;
use netpipe_sys::conntrack;
use netpipe_tenants::lookup::open_router;
use netpipe_tenants::ports::every_host::{self, Conflict};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    version: u32,
    /// One entry for each backend of the host.
    pub connections: Vec<Open>,
    /// The ports on every host that something else holds on this one.
    pub conflicts: Vec<Conflict>,
}

/// The inbound connections of a backend, whichever address they were made to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Open {
    pub owner: Owner,
    pub open: usize,
}

impl Report {
    fn read(ctx: &Context) -> Result<Self> {
        Ok(Self {
            version: VERSION,
            connections: connections(ctx)?,
            conflicts: every_host::conflicts(ctx)?,
        })
    }
}

/// Counts the connections of this host's backends, with one dump for each router.
pub(super) fn connections(ctx: &Context) -> Result<Vec<Open>> {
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
pub fn answer(ctx: &Context) -> Result<()> {
    let value = encode(&Report::read(ctx)?)?;
    ctx.records.answer(Subject::Services, value)
}

/// The reports of these hosts: this host's from its kernel, and the others' from their agents. A host without an
/// agent is not asked, and one that does not answer in time is missing.
pub fn report(ctx: &Context, hosts: &BTreeSet<String>) -> Result<BTreeMap<String, Report>> {
    let (mut all, mut others) = (BTreeMap::new(), hosts.clone());
    if others.remove(&ctx.host) {
        all.insert(ctx.host.clone(), Report::read(ctx)?);
    }
    if others.is_empty() {
        return Ok(all);
    }
    let agents = host::agents(ctx.records.kv()?)?;
    others.retain(|host| agents.contains_key(host) && !ctx.records.is_offline());
    let answers = ctx.records.ask(Subject::Services, &others, &ctx.interrupt);
    ctx.interrupt.check()?;
    let answers = answers.inspect_err(|error| tracing::info!(%error, "cannot ask other hosts"));
    for (host, value) in answers.unwrap_or_default() {
        if let Ok(report) = decode(&Subject::Services.answer_key(&host), &value) {
            all.insert(host, report);
        }
    }
    Ok(all)
}
