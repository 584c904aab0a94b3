//! Reads and changes the record of the ports that every host opens.
//!
//! A port is claimed after its backend's record is written. So an entry without such a record holds nothing, and
//! anybody may remove it. If that was wrong, the backend's host claims it again.

use super::awaited::Awaited;
use netpipe_base::{Error, Kind, Result, now};
use netpipe_context::Context;
use netpipe_context::records::membership::File;
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::{AttachmentRecord, encode};
use netpipe_registry::restored::Restored;
use netpipe_registry::service::Claims;
use netpipe_registry::{host, keys};
use netpipe_spec::{Protocol, shown};

/// The ports that this host opens for its fabric, with one small read. Outside a fabric there are none.
pub fn read(ctx: &Context) -> Result<Claims> {
    if ctx.overlay().is_none() {
        return Ok(Claims::default());
    }
    let (registry, known) = (ctx.registry()?, saved(ctx));
    if ctx.records.is_offline() {
        return Ok(known);
    }
    let mut claims = match registry.claims() {
        Ok((claims, _)) => claims,
        // An unreadable record must not keep NAT and the routers from being repaired.
        Err(error) if error.kind() == Kind::Failed => return Ok(known),
        Err(error) => return Err(error),
    };
    let lost = known.without(&claims);
    if !lost.is_empty() && may_lack_backends(ctx)? {
        claims.fill(lost);
    }
    Ok(claims)
}

fn saved(ctx: &Context) -> Claims {
    let text = File::Ports.find(&ctx.state_dir).ok().flatten();
    let record = text.and_then(|text| serde_json::from_str(&text).ok());
    record.as_ref().map(Claims::of_record).unwrap_or_default()
}

/// Keeps the ports for a boot without the store, and for a restore.
pub fn save(ctx: &Context, claims: &Claims) -> Result<()> {
    if *claims == saved(ctx) || !File::Membership.path(&ctx.state_dir).exists() {
        return Ok(());
    }
    match claims.is_empty() {
        true => File::Ports.remove(&ctx.state_dir),
        false => File::Ports.write(&ctx.state_dir, encode(&claims.record())?),
    }
}

/// Whether the fabric's store was wiped, or is restored and still awaits the records of some host.
fn may_lack_backends(ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    if kv.get(&keys::node(&ctx.host))?.is_none() {
        return Ok(true);
    }
    let restored = kv.get(&keys::restored())?;
    let Some(restored) = restored.as_ref().and_then(Restored::of_pair) else {
        return Ok(false);
    };
    let (mut awaited, agents) = (Awaited::read(&ctx.state_dir, &restored), host::agents(kv)?);
    let is_back = |name: &str| name == ctx.host || agents.contains_key(name);
    awaited.update(&Hosts::read(kv)?, is_back, now());
    Ok(!awaited.is_empty())
}

/// An attachment in words, with its service if it has one.
pub fn describe(record: &AttachmentRecord) -> String {
    let own = format!("`{}` on `{}`", record.owner.target, record.plug());
    match record.sharer() {
        Some((tenant, service)) => {
            format!("{own}, a backend of service `{service}` in tenant `{tenant}`")
        }
        None => own,
    }
}

/// The error for a port that an attachment of some host has.
pub fn taken(protocol: Protocol, port: u16, holder: &AttachmentRecord) -> Error {
    let (host, holder) = (shown(&holder.owner.host), describe(holder));
    Error::conflict(format!(
        "port {port}/{protocol} is taken on host `{host}` by {holder}"
    ))
    .hint("publish another port, or free this one there")
}

/// Refuses more ports than a fabric can have.
pub fn check_count(claims: &Claims) -> Result<()> {
    let (count, most) = (claims.0.len(), Claims::MOST);
    if count <= most {
        return Ok(());
    }
    Err(Error::usage(format!(
        "{count} ports on every host are more than the {most} that a fabric can have"
    ))
    .hint("publish the others without `fabric:`, on the hosts of their containers"))
}

/// Enters the ports of an attachment whose record is written. During an outage, that is left to the agent.
pub fn claim(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let wanted = Claims::of_backends([record]);
    if wanted.is_empty() {
        return Ok(());
    }
    let registry = ctx.registry()?;
    while !ctx.records.is_offline() {
        ctx.interrupt.check()?;
        let (mut claims, as_read) = registry.claims()?;
        let new = wanted.clone().without(&claims);
        if new.is_empty() {
            break;
        }
        if new.0.keys().any(|port| claims.0.contains_key(port)) {
            refuse_backed(&new, &claims, &registry.published_anywhere()?.records)?;
        }
        claims.0.extend(new.0);
        check_count(&claims)?;
        if registry.replace_claims(as_read, &claims)? {
            break;
        }
    }
    Ok(())
}

/// Refuses new ports that the record has for another service, if that has a backend with them.
fn refuse_backed(new: &Claims, claims: &Claims, all: &[AttachmentRecord]) -> Result<()> {
    for record in all {
        let its = Claims::of_backends([record]).0.into_iter();
        let mut held = its.filter(|(port, service)| claims.0.get(port) == Some(service));
        if let Some(((protocol, port), _)) = held.find(|(port, _)| new.0.contains_key(port)) {
            return Err(taken(protocol, port, record));
        }
    }
    Ok(())
}

/// The local backends with ports that the record lacks. None during an outage.
pub fn unclaimed(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut own = registry.published()?;
    own.retain(|record| record.has_fabric_ports() && !record.is_unfinished());
    if own.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }
    let (claims, _) = registry.claims()?;
    own.retain(|record| !Claims::of_backends([record]).without(&claims).is_empty());
    Ok(own)
}

/// Claims the ports of the [`unclaimed`] backends, and fails only after it has tried all.
pub fn claim_again(ctx: &Context) -> Result<()> {
    let outcomes = Vec::from_iter(unclaimed(ctx)?.iter().map(|record| claim(ctx, record)));
    outcomes.into_iter().collect()
}

/// Removes the entries that no backend of any host asks for, and returns them.
pub fn prune(ctx: &Context) -> Result<Claims> {
    while let Some(registry) = ctx.records.current()? {
        ctx.interrupt.check()?;
        let (claims, as_read) = registry.claims()?;
        if claims.is_empty() || ctx.overlay().is_some() && may_lack_backends(ctx)? {
            break;
        }
        let all = registry.published_anywhere()?;
        let mut unused = claims.clone();
        for record in &all.records {
            unused = unused.without(&Claims::of_backends([record]));
        }
        // A record that cannot be read may be such a backend.
        if unused.is_empty() || !all.broken.is_empty() {
            break;
        }
        if registry.replace_claims(as_read, &claims.without(&unused))? {
            return Ok(unused);
        }
    }
    Ok(Claims::default())
}
