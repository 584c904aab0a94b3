//! Changes the default access lists of a registered network and the exit of its tenant, or adds IPv6, while its containers run.

use super::{network_records, network_update, resolve_request};
use crate::exit;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::keys;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{
    AccessLists, NetworkName, NetworkRequest, NetworkSpec, TenantExitSelector, escape_and_truncate,
};

/// Gives a network that is still as the caller saw it exactly these defaults and this exit, all or nothing.
/// With `ipv6`, it gets a free IPv6 subnet unless it has one. Returns whether it has changed.
/// `update_members` is that of [`network_update::replace_network_and_update_members`].
pub fn store_network_access_lists_exit_ipv6(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: AccessLists,
    exit: Option<TenantExitSelector>,
    ipv6: bool,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<bool> {
    with_error_context(&format!("cannot change network `{name}`"), || {
        lists.check_enforceable_on_link(Some((name, &before.spec)))?;
        let mut request = NetworkRequest::from(before.spec.with_access_lists(lists));
        (request.spec.exit, request.ipv6) = (exit, ipv6);
        let after = NetworkRecord {
            spec: resolve_request::complete_network_spec(
                ctx,
                name,
                request,
                &ctx.registry()?.networks_with_revision()?.1,
            )?,
            ..before.clone()
        };
        if after.spec.subnets != before.spec.subnets {
            reject_ipv6_on_docker_network(ctx, name)?;
        }
        // Unchanged lists are written too, which completes a change that was killed.
        network_update::replace_network_and_update_members(
            ctx,
            name,
            before,
            &after,
            &[],
            update_members,
        )?;
        // A network that was removed with its last Docker network would come back without them.
        network_records::mark_network_permanent(ctx, name)?;
        netpipe_host::setup::sync_cdi_and_podman_networks_or_warn(ctx);
        Ok(after != *before)
    })
}

/// Warns of the access lists and the exit that a network keeps although a repeated command has omitted them.
pub fn warn_of_kept_access_lists_and_exit(
    ctx: &Context,
    name: &NetworkName,
    asked: &NetworkSpec,
    stored: &NetworkSpec,
) -> Result<()> {
    let lists = AccessLists {
        inbound: stored.inbound.clone().filter(|_| asked.inbound.is_none()),
        outbound: stored.outbound.clone().filter(|_| asked.outbound.is_none()),
    };
    let mut kept = lists.to_shell_options();

    if let (Some(tenant), Some(exit), None) = (&stored.tenant, &stored.exit, &asked.exit) {
        if tenant_has_other_networks(ctx, name, stored)? {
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
pub fn reject_removing_shared_exit(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<()> {
    match &spec.tenant {
        Some(tenant) if tenant_has_other_networks(ctx, name, spec)? => {
            exit::validate::reject_conflicting_exit(ctx, tenant, None)
        }
        _ => Ok(()),
    }
}

fn tenant_has_other_networks(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> Result<bool> {
    let all = ctx.registry()?.readable_networks()?;
    Ok(all
        .iter()
        .any(|(other, it)| other != name && it.tenant == spec.tenant))
}

/// A Docker network that asked for this one would stay without IPv6, and release 0.4.0 could start no container in it.
fn reject_ipv6_on_docker_network(ctx: &Context, name: &NetworkName) -> Result<()> {
    let all = ctx
        .registry()?
        .list_records(&keys::all_docker_networks_prefix())?;
    let is_its = |it: &DockerNetworkRecord| it.tenant_network_name().as_ref() == Some(name);
    let Some(docker) = all.into_iter().flatten().find(is_its) else {
        return Ok(());
    };
    let host = escape_and_truncate(&docker.host);
    let hint = "run `docker compose down` on all hosts, set `enable_ipv6: true`, and run `docker compose up`";
    Err(Error::conflict(format!(
        "Docker has created it without IPv6 on host `{host}`"
    ))
    .with_hint(hint))
}
