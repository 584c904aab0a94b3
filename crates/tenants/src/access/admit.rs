//! Decides whether access lists can be enforced. Every way to give a list asks here first.

use netpipe_base::{Error, Result};
use netpipe_context::{Context, agent};
use netpipe_registry::fabric::Hosts;
use netpipe_spec::{Lists, NetworkName, NetworkSpec};

/// Refuses lists where they cannot hold, and warns about older hosts of the fabric. Changes nothing.
pub fn admit(
    ctx: &Context,
    lists: &Lists,
    network: Option<(&NetworkName, &NetworkSpec)>,
) -> Result<()> {
    if lists.is_empty() {
        return Ok(());
    }
    lists.check_network(network)?;
    lists.doubts().into_iter().for_each(|it| ctx.warn_once(it));
    refuse_outdated_agent(ctx, "access lists")?;
    // This host enforces the lists whatever the others run, so a failed read does not stop a container.
    for host in older_hosts(ctx).unwrap_or_default() {
        ctx.warn_once(format!(
            "host `{}` runs an earlier release of netpipe, which ignores the access lists of its \
             containers; upgrade that host",
            netpipe_spec::shown(&host)
        ));
    }
    Ok(())
}

/// The same for the defaults that a network is about to get. `before` is the network as it is now.
pub(crate) fn admit_defaults(
    ctx: &Context,
    name: &NetworkName,
    before: Option<&NetworkSpec>,
    spec: &NetworkSpec,
) -> Result<()> {
    if spec.has_lists() && !before.is_some_and(NetworkSpec::is_restricted) {
        Hosts::refuse_defaults(&older_hosts(ctx)?, name)?;
    }
    admit(ctx, &spec.lists(), Some((name, spec)))
}

/// The other hosts of the fabric whose release does not know access lists.
pub fn older_hosts(ctx: &Context) -> Result<Vec<String>> {
    if ctx.overlay().is_none() {
        return Ok(Vec::new());
    }
    let mut older = Hosts::read(ctx.records.kv()?)?.of_earlier_release();
    older.retain(|host| *host != ctx.host);
    Ok(older)
}

/// Fails if this host's agent is of an earlier release, which does not know `feature`.
pub(crate) fn refuse_outdated_agent(ctx: &Context, feature: &str) -> Result<()> {
    if !agent::is_outdated(&ctx.state_dir) {
        return Ok(());
    }
    let why = format!(
        "the agent of this host is of an earlier release, which does not support {feature}"
    );
    Err(Error::conflict(why).hint("restart it: systemctl restart netpipe-agent"))
}
