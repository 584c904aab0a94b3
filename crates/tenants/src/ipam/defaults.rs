//! Changes the default access lists of a registered network and the exit of its tenant, or adds IPv6, while its containers run.

use super::{network, register, served};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::keys;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{Exit, Lists, NetworkName, NetworkRequest, shown};

/// Gives a network that is still as the caller saw it exactly these defaults and this exit, all or nothing.
/// With `ipv6`, it gets a free IPv6 subnet unless it has one. Returns whether it has changed.
pub fn set(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
    exit: Option<Exit>,
    ipv6: bool,
) -> Result<bool> {
    while_doing(&format!("cannot change network `{name}`"), || {
        lists.check_network(Some((name, &before.spec)))?;
        let mut request = NetworkRequest::from(before.spec.with_lists(lists));
        (request.spec.exit, request.ipv6) = (exit, ipv6);
        let after = NetworkRecord {
            spec: served::complete(ctx, name, request, &ctx.registry()?.networks_now()?.1)?,
            ..before.clone()
        };
        if after.spec.subnets != before.spec.subnets {
            refuse_declared(ctx, name)?;
        }
        // Unchanged lists are written too, which completes a change that was killed.
        network::change(ctx, name, before, &after)?;
        // A network that was removed with its last Docker network would come back without them.
        register::keep(ctx, name)?;
        netpipe_host::setup::refresh(ctx);
        Ok(after != *before)
    })
}

/// A Docker network that asked for this one would stay without IPv6, and release 0.4.0 could start no container in it.
fn refuse_declared(ctx: &Context, name: &NetworkName) -> Result<()> {
    let all = ctx.registry()?.singles(&keys::all_docker_networks())?;
    let is_its = |it: &DockerNetwork| it.declared_name().as_ref() == Some(name);
    let Some(docker) = all.into_iter().flatten().find(is_its) else {
        return Ok(());
    };
    let host = shown(&docker.host);
    let hint = "run `docker compose down` on all hosts, set `enable_ipv6: true`, and run `docker compose up`";
    Err(Error::conflict(format!(
        "Docker has created it without IPv6 on host `{host}`"
    ))
    .hint(hint))
}
