//! Lists the hosts that share a store, and their agents.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_context::{Context, agent};
use netpipe_registry::host::{self, AgentRecord};
use netpipe_tenants::drain;

/// Returns all hosts that the store knows, including drained hosts and this host. Each host name
/// maps to the record of the host's agent, or to `None` if no agent runs there.
pub fn list_with_agents(ctx: &Context) -> Result<BTreeMap<String, Option<AgentRecord>>> {
    let kv = ctx.records.kv()?;
    let mut hosts: BTreeMap<_, _> =
        host::list_host_names(kv)?.into_iter().map(|name| (name, None)).collect();
    hosts.extend(drain::list_drained_hosts(ctx)?.into_keys().map(|name| (name, None)));

    let agents = host::list_running_agents(kv)?;
    hosts.extend(agents.into_iter().map(|(name, agent)| (name, Some(agent))));

    // With an embedded store, the store does not show whether the local agent is running, so query
    // the agent directly.
    let local_agent = hosts.entry(ctx.host.clone()).or_default();
    if local_agent.is_none()
        && !ctx.records.is_shared()
        && let Ok(status) = agent::query_status(&ctx.state_dir)
    {
        *local_agent = Some(AgentRecord::new(status.since, status.version));
    }
    Ok(hosts)
}
