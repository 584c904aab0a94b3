//! Keeps the new holder of an address apart from the hosts that still know its previous one.
//!
//! Such a host would admit the new container under the old one's names, and send it the old one's clients. So this
//! host's router blocks all packets between the address and that host until the host has applied the release.
//! docs/design/access.md has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::change::Plan;
use crate::mesh::blocked::{Blocked, Since, read, write};
use crate::{lookup, mesh, router, services};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::pretend;
use netpipe_registry::applied::Progress;
use netpipe_registry::freed::Freed;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, decode};
use netpipe_registry::{found, keys};
use netpipe_spec::{TenantName, shown};
use netpipe_store::Revision;

/// The revision that each host has applied which has reported at all. A restore deletes the reports.
const ANY: Revision = 1;

/// The previous holder of an address, and the revision at which a host has forgotten it.
fn previous(
    ctx: &Context,
    record: &AttachmentRecord,
    tenant: &TenantName,
    ip: IpAddr,
) -> Result<Option<(Freed, Revision)>> {
    if !ctx.records.is_offline() {
        // A restored store may lack the release, and no host has applied anything of it at first.
        let lost = ctx.records.awaits_hosts()?.then(|| (Freed::default(), ANY));
        return Ok(ctx.registry()?.freed(tenant, ip)?.or(lost));
    }
    // No other host hears of what passes from one container to another during an outage.
    let stored = |key: Vec<u8>| Some((ctx.records.before_outage(&key).ok()?.remove(&key)?, key));
    let holder = || {
        let (value, key) = stored(keys::address(record.network.as_ref()?, ip))?;
        let (value, key) = stored(keys::attachment(
            &decode::<AddressRecord>(&key, &value).ok()?.owner?,
        ))?;
        found::read(&key, &value).ok()
    };
    Ok(holder().map(|it| (Freed::of(&it), Revision::MAX)))
}

/// The other hosts that have not applied a revision: their names by their numbers.
fn behind(ctx: &Context, progress: &Progress, revision: Revision) -> Result<BTreeMap<u16, String>> {
    let hosts = mesh::hosts(ctx)?.0.into_iter();
    let behind =
        hosts.filter(|(name, _)| *name != ctx.host && progress.of(name).members < revision);
    Ok(behind
        .map(|(name, (node, _))| (node.number, name))
        .collect())
}

fn told(ip: IpAddr, host: &str) -> String {
    format!(
        "{ip} is cut off from host `{}` until that host learns that the address has a new holder",
        shown(host)
    )
}

/// A host with an agent catches up in a moment.
fn warn(ctx: &Context, ip: IpAddr, progress: &Progress, hosts: &BTreeMap<u16, String>) {
    for host in hosts.values().filter(|it| !progress.has_agent(it)) {
        ctx.warn_once(format!("{}; see `netpipe fabric status`", told(ip, host)));
    }
}

/// The blocks of addresses that are in use on this host, in words.
pub fn list(ctx: &Context) -> Result<Vec<String>> {
    let (mut lines, hosts) = (Vec::new(), mesh::hosts(ctx)?.0);
    for (tenant, blocked) in read(ctx)? {
        for record in ctx.registry()?.select(&[Having::Tenant(&tenant)])? {
            let own = record.in_tenant();
            for (ip, numbers) in own.filter_map(|(_, ip)| blocked.get_key_value(&ip)) {
                for (name, (node, _)) in &hosts {
                    let line = || format!("in tenant `{tenant}`, {}", told(*ip, name));
                    lines.extend(numbers.contains_key(&node.number).then(line));
                }
            }
        }
    }
    Ok(lines)
}

/// Blocks the reused addresses of new attachments, before their links exist.
pub(crate) fn block(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let mut new = Vec::new();
    for record in records.iter().filter(|_| ctx.overlay().is_some()) {
        let kept = Vec::from_iter(record.replaces.iter().flat_map(|it| it.in_tenant()));
        for (tenant, ip) in record.in_tenant().filter(|it| !kept.contains(it)) {
            let previous = previous(ctx, record, tenant, ip)?;
            let Some((holder, revision)) = previous.filter(|(it, _)| !it.is_back_as(record)) else {
                continue;
            };
            let progress = Progress::read(ctx.records.kv()?)?;
            if holder.host != ctx.host && progress.of(&ctx.host).members < revision {
                services::converge_all(ctx)?;
            }
            let hosts = behind(ctx, &progress, revision)?;
            // An engine has not told the container's names yet, so it may be the previous holder.
            if !record.awaits_engine() {
                warn(ctx, ip, &progress, &hosts);
            }
            new.extend(hosts.into_keys().map(|host| (tenant, ip, host)));
        }
    }
    if new.is_empty() {
        return Ok(false);
    }
    let since = match ctx.records.is_offline() {
        true => Since::Outage,
        false => Since::Release,
    };
    change(ctx, |all| {
        for (tenant, ip, host) in new {
            hosts_of(all, tenant, ip).entry(host).or_insert(since);
        }
        Ok(())
    })?;
    // A host may have caught up meanwhile, and the agent would not look again.
    lift(ctx).map(|_| true)
}

fn hosts_of<'b>(
    all: &'b mut Blocked,
    tenant: &TenantName,
    ip: IpAddr,
) -> &'b mut BTreeMap<u16, Since> {
    let addresses = all.entry(tenant.clone()).or_default();
    addresses.entry(ip).or_default()
}

/// Unblocks an address whose holder has turned out to be the previous one, once an engine has told its names.
pub(crate) fn renamed(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let (blocked, mut back) = (read(ctx)?, Vec::new());
    for (tenant, ip) in record.in_tenant() {
        if !blocked.get(tenant).is_some_and(|it| it.contains_key(&ip)) {
            continue;
        }
        match previous(ctx, record, tenant, ip)? {
            Some((holder, _)) if holder.is_back_as(record) => back.push((tenant, ip)),
            Some((_, revision)) => {
                let progress = Progress::read(ctx.records.kv()?)?;
                warn(ctx, ip, &progress, &behind(ctx, &progress, revision)?);
            }
            None => {}
        }
    }
    let stays = |since: Since| ctx.records.is_offline() && since == Since::Release;
    let unblock = |all: &mut Blocked| {
        for (tenant, ip) in &back {
            hosts_of(all, tenant, *ip).retain(|_, since| stays(*since));
        }
        Ok(())
    };
    Ok(!back.is_empty() && change(ctx, unblock)?)
}

/// Unblocks the hosts that have caught up or were removed.
pub fn lift(ctx: &Context) -> Result<bool> {
    if read(ctx)?.is_empty() {
        return Ok(false);
    }
    let Some(current) = ctx.records.current()? else {
        return Ok(false);
    };
    change(ctx, |all| {
        let progress = Progress::read(ctx.records.kv()?)?;
        for (tenant, addresses) in all {
            for (ip, hosts) in addresses {
                let revision = current.freed(tenant, *ip)?.map_or(ANY, |it| it.1);
                let behind = behind(ctx, &progress, revision)?;
                hosts.retain(|host, _| behind.contains_key(host));
            }
        }
        Ok(())
    })
}

/// Changes the file, and then the routers that differ from it.
fn change(ctx: &Context, edit: impl FnOnce(&mut Blocked) -> Result<()>) -> Result<bool> {
    let _lock = ctx.lock_routes()?;
    let before = read(ctx)?;
    let mut all = before.clone();
    edit(&mut all)?;
    all.retain(|_, addresses| {
        addresses.retain(|_, hosts| !hosts.is_empty());
        !addresses.is_empty()
    });
    if !pretend::is_on() {
        write(ctx, &all, all != before)?;
    }
    if all == before || pretend::is_on() {
        return Ok(false);
    }
    let served = lookup::networks(ctx)?;
    let forwards = served.forwards(&ctx.registry()?.published()?);
    let mut changes = Vec::new();
    for tenant in BTreeSet::from_iter(before.keys().chain(all.keys())) {
        changes.extend(router::compare::existing_table(
            ctx, &served, tenant, &forwards,
        )?);
    }
    Plan::from(changes).run(ctx, None).map(|_| true)
}
