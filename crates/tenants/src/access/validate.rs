//! Decides whether access lists can be enforced. Every way to give a list asks here first.

use netpipe_base::{Error, Result};
use netpipe_context::{Context, agent};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{AccessLists, NetworkName, NetworkSpec};

/// Refuses lists where they cannot hold, and warns about older hosts of the fabric. Changes nothing.
pub fn validate_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    network: Option<(&NetworkName, &NetworkSpec)>,
) -> Result<()> {
    if lists.is_empty() {
        return Ok(());
    }
    lists.check_enforceable_on_link(network)?;
    lists
        .lint_warnings()
        .into_iter()
        .for_each(|it| ctx.warn_once(it));
    reject_outdated_agent(ctx, "access lists")?;
    // This host enforces the lists whatever the others run, so a failed read does not stop a container.
    for host in find_hosts_on_older_release(ctx).unwrap_or_default() {
        ctx.warn_once(format!(
            "host `{}` runs an earlier release of netpipe, which ignores the access lists of its \
             containers; upgrade that host",
            netpipe_spec::escape_and_truncate(&host)
        ));
    }
    Ok(())
}

/// The same for the defaults that a network is about to get. `before` is the network as it is now.
pub(crate) fn validate_network_default_lists(
    ctx: &Context,
    name: &NetworkName,
    before: Option<&NetworkSpec>,
    spec: &NetworkSpec,
) -> Result<()> {
    if spec.has_access_lists() && !before.is_some_and(NetworkSpec::has_access_lists_or_exit) {
        FabricHosts::require_access_list_support(&find_hosts_on_older_release(ctx)?, name)?;
    }
    validate_access_lists(ctx, &spec.default_access_lists(), Some((name, spec)))
}

/// The other hosts of the fabric whose release does not know access lists.
pub fn find_hosts_on_older_release(ctx: &Context) -> Result<Vec<String>> {
    if ctx.fabric_overlay().is_none() {
        return Ok(Vec::new());
    }
    let mut older = FabricHosts::read(ctx.records.kv()?)?.hosts_on_old_release();
    older.retain(|host| *host != ctx.host);
    Ok(older)
}

/// Fails if this host's agent is of an earlier release, which does not know `feature`.
pub(crate) fn reject_outdated_agent(ctx: &Context, feature: &str) -> Result<()> {
    if !agent::is_agent_0_2_or_older_running(&ctx.state_dir) {
        return Ok(());
    }
    let why = format!(
        "the agent of this host is of an earlier release, which does not support {feature}"
    );
    Err(Error::conflict(why).with_hint("restart it: systemctl restart netpipe-agent"))
}
