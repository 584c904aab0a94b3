//! Reads and changes the record of the ports that every host opens.
//!
//! A port is claimed after its backend's record is written. So an entry without such a record holds nothing, and
//! anybody may remove it. If that was wrong, the backend's host claims it again.

use super::restore_pending::HostsPendingRepublish;
use netpipe_base::{Error, ErrorKind, Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AttachmentRecord, encode};
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_registry::service::FabricPortClaims;
use netpipe_registry::{host, keys};
use netpipe_spec::{PortProtocol, escape_and_truncate};

/// The ports that this host opens for its fabric, with one small read. Outside a fabric there are none.
pub fn read_fabric_port_claims(ctx: &Context) -> Result<FabricPortClaims> {
    if ctx.fabric_overlay().is_none() {
        return Ok(FabricPortClaims::default());
    }
    let registry = ctx.registry()?;
    let known = read_saved_claims(ctx);
    if ctx.records.is_offline() {
        return Ok(known);
    }
    let mut claims = match registry.read_port_claims() {
        Ok((claims, _)) => claims,
        // An unreadable record must not keep NAT and the routers from being repaired.
        Err(error) if error.kind() == ErrorKind::Failed => return Ok(known),
        Err(error) => return Err(error),
    };
    let lost = known.difference(&claims);
    if !lost.is_empty() && may_store_be_incomplete(ctx)? {
        claims.add_unclaimed(lost);
    }
    Ok(claims)
}

fn read_saved_claims(ctx: &Context) -> FabricPortClaims {
    let text = FabricFileName::Ports
        .read_if_exists(&ctx.state_dir)
        .ok()
        .flatten();
    let record = text.and_then(|text| serde_json::from_str(&text).ok());
    record
        .as_ref()
        .map(FabricPortClaims::from_record)
        .unwrap_or_default()
}

/// Keeps the ports for a boot without the store, and for a restore.
pub fn write_port_claims_file(ctx: &Context, claims: &FabricPortClaims) -> Result<()> {
    if *claims == read_saved_claims(ctx)
        || !FabricFileName::Membership.path(&ctx.state_dir).exists()
    {
        return Ok(());
    }
    if claims.is_empty() {
        FabricFileName::Ports.remove(&ctx.state_dir)
    } else {
        FabricFileName::Ports.write(&ctx.state_dir, encode(&claims.to_record())?)
    }
}

/// Whether the fabric's store was wiped, or is restored and still awaits the records of some host.
fn may_store_be_incomplete(ctx: &Context) -> Result<bool> {
    let kv = ctx.records.kv()?;
    if kv.get(&keys::node_enrolment_key(&ctx.host))?.is_none() {
        return Ok(true);
    }
    let restored = kv.get(&keys::last_restore_key())?;
    let Some(restored) = restored.as_ref().and_then(RestoreRecord::from_key_value) else {
        return Ok(false);
    };
    let mut awaited = HostsPendingRepublish::read(&ctx.state_dir, &restored);
    let agents = host::list_running_agents(kv)?;
    let is_back = |name: &str| name == ctx.host || agents.contains_key(name);
    awaited.drop_resolved_hosts(&FabricHosts::read(kv)?, is_back, unix_now_secs());
    Ok(!awaited.is_empty())
}

/// An attachment in words, with its service if it has one.
pub fn describe_attachment(record: &AttachmentRecord) -> String {
    let own = format!("`{}` on `{}`", record.owner.target, record.link_label());
    match record.published_ports_service_id() {
        Some((tenant, service)) => {
            format!("{own}, a backend of service `{service}` in tenant `{tenant}`")
        }
        None => own,
    }
}

/// The error for a port that an attachment of some host has.
pub fn published_port_taken_error(
    protocol: PortProtocol,
    port: u16,
    holder: &AttachmentRecord,
) -> Error {
    let host = escape_and_truncate(&holder.owner.host);
    let holder = describe_attachment(holder);
    Error::conflict(format!(
        "port {port}/{protocol} is taken on host `{host}` by {holder}"
    ))
    .with_hint("publish another port, or free this one there")
}

/// Refuses more ports than a fabric can have.
pub fn check_fabric_port_limit(claims: &FabricPortClaims) -> Result<()> {
    let count = claims.0.len();
    let most = FabricPortClaims::MAX_PORTS;
    if count <= most {
        return Ok(());
    }
    Err(Error::usage(format!(
        "{count} ports on every host are more than the {most} that a fabric can have"
    ))
    .with_hint("publish the others without `fabric:`, on the hosts of their containers"))
}

/// Enters the ports of an attachment whose record is written. During an outage, that is left to the agent.
pub fn claim_fabric_ports(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let wanted = FabricPortClaims::from_backends([record]);
    if wanted.is_empty() {
        return Ok(());
    }
    let registry = ctx.registry()?;
    while !ctx.records.is_offline() {
        ctx.interrupt.fail_if_interrupted()?;
        let (mut claims, as_read) = registry.read_port_claims()?;
        let new = wanted.clone().difference(&claims);
        if new.is_empty() {
            break;
        }
        if new.0.keys().any(|port| claims.0.contains_key(port)) {
            reject_ports_of_other_service(
                &new,
                &claims,
                &registry.port_publishers_on_all_hosts()?.records,
            )?;
        }
        claims.0.extend(new.0);
        check_fabric_port_limit(&claims)?;
        if registry.replace_port_claims(as_read, &claims)? {
            break;
        }
    }
    Ok(())
}

/// Refuses new ports that the record has for another service, if that has a backend with them.
fn reject_ports_of_other_service(
    new: &FabricPortClaims,
    claims: &FabricPortClaims,
    all: &[AttachmentRecord],
) -> Result<()> {
    for record in all {
        let its = FabricPortClaims::from_backends([record]).0.into_iter();
        let mut held = its.filter(|(port, service)| claims.0.get(port) == Some(service));
        if let Some(((protocol, port), _)) = held.find(|(port, _)| new.0.contains_key(port)) {
            return Err(published_port_taken_error(protocol, port, record));
        }
    }
    Ok(())
}

/// The local backends with ports that the record lacks. None during an outage.
pub fn find_backends_missing_claims(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut own = registry.attachments_publishing_ports()?;
    own.retain(|record| record.has_fabric_ports() && !record.is_unfinished());
    if own.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }
    let (claims, _) = registry.read_port_claims()?;
    own.retain(|record| {
        !FabricPortClaims::from_backends([record])
            .difference(&claims)
            .is_empty()
    });
    Ok(own)
}

/// Claims the ports of the [`find_backends_missing_claims`] backends, and fails only after it has tried all.
pub fn restore_missing_claims(ctx: &Context) -> Result<()> {
    let outcomes = Vec::from_iter(
        find_backends_missing_claims(ctx)?
            .iter()
            .map(|record| claim_fabric_ports(ctx, record)),
    );
    outcomes.into_iter().collect()
}

/// Removes the entries that no backend of any host asks for, and returns them.
pub fn delete_unused_claims(ctx: &Context) -> Result<FabricPortClaims> {
    while let Some(registry) = ctx.records.up_to_date_registry()? {
        ctx.interrupt.fail_if_interrupted()?;
        let (claims, as_read) = registry.read_port_claims()?;
        if claims.is_empty() || ctx.fabric_overlay().is_some() && may_store_be_incomplete(ctx)? {
            break;
        }
        let all = registry.port_publishers_on_all_hosts()?;
        let mut unused = claims.clone();
        for record in &all.records {
            unused = unused.difference(&FabricPortClaims::from_backends([record]));
        }
        // A record that cannot be read may be such a backend.
        if unused.is_empty() || !all.broken.is_empty() {
            break;
        }
        if registry.replace_port_claims(as_read, &claims.difference(&unused))? {
            return Ok(unused);
        }
    }
    Ok(FabricPortClaims::default())
}
