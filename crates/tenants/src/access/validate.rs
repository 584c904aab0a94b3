//! Checks whether access lists can be enforced, before they are set.
//!
//! A user who passes `--in '5432 from api'` relies on all other clients being kept out, so a list
//! must not be accepted and then ignored. That could happen on a link that is not in a tenant's
//! routed network, or with an older release of netpipe, either in this host's agent (netpipe's
//! daemon) or on another host of the fabric.

use netpipe_base::{Error, Result};
use netpipe_context::{Context, agent};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{AccessLists, NetworkName, NetworkSpec};

/// Rejects access lists that cannot be enforced on the link, or by this host's agent. Warns about
/// dubious entries, and about fabric hosts whose release ignores access lists. Changes nothing.
pub fn validate_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    network: Option<(&NetworkName, &NetworkSpec)>,
) -> Result<()> {
    if lists.is_empty() {
        return Ok(());
    }

    lists.check_enforceable_on_link(network)?;
    for warning in lists.lint_warnings() {
        ctx.warn_once(warning);
    }
    reject_outdated_agent(ctx, "access lists")?;

    // Ignore a failure to read the other hosts' releases: this host enforces the lists in any case,
    // so the container may start.
    for host in find_hosts_on_older_release(ctx).unwrap_or_default() {
        ctx.warn_once(format!(
            "host `{}` runs an earlier release of netpipe, which ignores the access lists of its \
             containers; upgrade that host",
            netpipe_spec::escape_and_truncate(&host)
        ));
    }
    Ok(())
}

/// Validates the default access lists that a network is about to get. `before` is the network's
/// current spec, if it exists.
pub(crate) fn validate_network_default_lists(
    ctx: &Context,
    name: &NetworkName,
    before: Option<&NetworkSpec>,
    spec: &NetworkSpec,
) -> Result<()> {
    // A network's default lists have to hold on every host. So all hosts must support them when the
    // network first gets one.
    if spec.has_access_lists() && !before.is_some_and(NetworkSpec::has_access_lists_or_exit) {
        FabricHosts::require_access_list_support(&find_hosts_on_older_release(ctx)?, name)?;
    }
    validate_access_lists(ctx, &spec.default_access_lists(), Some((name, spec)))
}

/// Returns the other hosts of the fabric whose release does not support access lists.
pub fn find_hosts_on_older_release(ctx: &Context) -> Result<Vec<String>> {
    if ctx.fabric_overlay().is_none() {
        return Ok(Vec::new());
    }
    let mut older = FabricHosts::read(ctx.records.kv()?)?.hosts_on_old_release();
    older.retain(|host| *host != ctx.host);
    Ok(older)
}

/// Fails if this host's agent is from release 0.2 or earlier, which does not support `feature`.
pub(crate) fn reject_outdated_agent(ctx: &Context, feature: &str) -> Result<()> {
    if !agent::is_agent_0_2_or_older_running(&ctx.state_dir) {
        return Ok(());
    }
    let message =
        format!("the agent of this host runs an earlier release, which does not support {feature}");
    Err(Error::conflict(message).with_hint("restart it: systemctl restart netpipe-agent"))
}
