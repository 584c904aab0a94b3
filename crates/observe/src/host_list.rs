//! The hosts of a store, and their agents.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_context::{Context, agent};
use netpipe_registry::host::{self, AgentRecord};
use netpipe_tenants::drain;

/// The store's hosts, each with its agent if one is running.
pub fn list_with_agents(ctx: &Context) -> Result<BTreeMap<String, Option<AgentRecord>>> {
    let kv = ctx.records.kv()?;
    let mut all: BTreeMap<_, _> = host::list_host_names(kv)?
        .into_iter()
        .map(|name| (name, None))
        .collect();
    all.extend(
        drain::list_drained_hosts(ctx)?
            .into_keys()
            .map(|name| (name, None)),
    );
    let agents = host::list_running_agents(kv)?;
    all.extend(agents.into_iter().map(|(name, agent)| (name, Some(agent))));
    // With an embedded store the agent holds no lease, so ask it directly.
    let own = all.entry(ctx.host.clone()).or_default();
    if own.is_none()
        && !ctx.records.is_shared()
        && let Ok(status) = agent::query_status(&ctx.state_dir)
    {
        *own = Some(AgentRecord::new(status.since, status.version));
    }
    Ok(all)
}
