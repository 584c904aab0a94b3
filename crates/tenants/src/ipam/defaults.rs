//! Changes the default access lists of a registered network and the exit of its tenant, or adds IPv6, while its containers run.

use super::{change, register, served};
use crate::exit;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::while_doing;
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::keys;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{Exit, Lists, NetworkName, NetworkRequest, NetworkSpec, shown};

/// Gives a network that is still as the caller saw it exactly these defaults and this exit, all or nothing.
/// With `ipv6`, it gets a free IPv6 subnet unless it has one. Returns whether it has changed.
/// `update_members` is that of [`change::replace_network`].
pub fn set(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
    exit: Option<Exit>,
    ipv6: bool,
    update_members: &dyn Fn(&Context) -> Result<()>,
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
        change::replace_network(ctx, name, before, &after, &[], update_members)?;
        // A network that was removed with its last Docker network would come back without them.
        register::keep(ctx, name)?;
        netpipe_host::setup::refresh(ctx);
        Ok(after != *before)
    })
}

/// Warns of the access lists and the exit that a network keeps although a repeated command has omitted them.
pub fn warn_of_kept_settings(
    ctx: &Context,
    name: &NetworkName,
    asked: &NetworkSpec,
    stored: &NetworkSpec,
) -> Result<()> {
    let lists = Lists {
        inbound: stored.inbound.clone().filter(|_| asked.inbound.is_none()),
        outbound: stored.outbound.clone().filter(|_| asked.outbound.is_none()),
    };
    let mut kept = lists.options();

    if let (Some(tenant), Some(exit), None) = (&stored.tenant, &stored.exit, &asked.exit) {
        if has_siblings(ctx, name, stored)? {
            ctx.warn(format!(
                "network `{name}` keeps the exit {exit}, which it shares with its tenant's other networks; to \
                 remove it from all: netpipe tenant set {tenant} --no-exit"
            ));
        } else {
            kept.push(format!("--exit {exit}"));
        }
    }
    if !kept.is_empty() {
        let kept = kept.join(" ");
        ctx.warn(format!(
            "network `{name}` keeps {kept}; to remove what the command omits, add --exact"
        ));
    }
    Ok(())
}

/// Refuses `--exact --no-exit` if the tenant's other networks, which `--exact` leaves alone, have an exit.
pub fn refuse_shared_exit(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    match &spec.tenant {
        Some(tenant) if has_siblings(ctx, name, spec)? => {
            exit::admit::refuse_other(ctx, tenant, None)
        }
        _ => Ok(()),
    }
}

fn has_siblings(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<bool> {
    let all = ctx.registry()?.readable_networks()?;
    Ok(all
        .iter()
        .any(|(other, it)| other != name && it.tenant == spec.tenant))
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
