//! Decides which service gets a port that is published on every host of a fabric. The store has one
//! record of these *claims*, which is changed by compare-and-swap.
//!
//! A port is claimed after its backend's record is written, so a claim without one is stale, and
//! any host may remove it. If a live claim is removed by mistake, its host claims the port again.

use super::restore_pending::HostsPendingRepublish;
use netpipe_base::{Error, ErrorKind, Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::records::membership::FabricFileName;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AttachmentRecord, encode};
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_registry::service::FabricPortClaims;
use netpipe_registry::{Registry, host, keys};
use netpipe_spec::{PortProtocol, escape_and_truncate};

/// Returns the fabric-wide ports that this host must open, normally with one small store read.
/// Outside a fabric there are none.
pub fn read_fabric_port_claims(ctx: &Context) -> Result<FabricPortClaims> {
    if ctx.local_fabric_overlay_config().is_none() {
        return Ok(FabricPortClaims::default());
    }

    let registry = ctx.registry()?;
    let saved = read_saved_claims(ctx);
    if ctx.records.is_offline() {
        return Ok(saved);
    }

    let mut claims = match registry.read_port_claims() {
        Ok((claims, _)) => claims,
        // An unreadable record gives `Failed`. It must not prevent the repair of NAT and the
        // routers, so use the saved claims.
        Err(error) if error.kind() == ErrorKind::Failed => return Ok(saved),
        Err(error) => return Err(error),
    };

    // Keep the saved claims that a wiped or restored store may have lost.
    let missing_from_store = saved.difference(&claims);
    if !missing_from_store.is_empty() && may_store_be_incomplete(ctx)? {
        claims.merge_claims_for_unclaimed_ports(missing_from_store);
    }
    Ok(claims)
}

fn read_saved_claims(ctx: &Context) -> FabricPortClaims {
    let text = FabricFileName::Ports.read_if_exists(&ctx.state_dir).ok().flatten();
    let record = text.and_then(|text| serde_json::from_str(&text).ok());
    record.as_ref().map_or_default(FabricPortClaims::from_record)
}

/// Saves the port claims in the state directory. They are needed after a store restore, and if the
/// host boots while the store is unreachable.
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

/// Returns whether the fabric's store was wiped, or was restored and some host has not yet
/// republished its records.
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
    let has_republished = |name: &str| name == ctx.host || agents.contains_key(name);
    awaited.stop_waiting_for_resolved_hosts(
        &FabricHosts::read(kv)?,
        has_republished,
        unix_now_secs(),
    );
    Ok(!awaited.is_empty())
}

/// Reserves the fabric-wide ports of an attachment for its service, in the store. The attachment's
/// record must have been written. During a store outage this does nothing, and the agent reserves
/// the ports later.
pub fn claim_fabric_ports(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let requested = FabricPortClaims::port_claims_of_backends([record]);
    if requested.is_empty() {
        return Ok(());
    }

    let registry = ctx.registry()?;
    while !ctx.records.is_offline() {
        ctx.interrupt.fail_if_interrupted()?;
        if try_write_port_claims_to_store(&registry, &requested)? {
            break;
        }
    }
    Ok(())
}

/// Adds `requested` to the stored port claims. Returns `false` if another process changed those
/// between the read and the write.
fn try_write_port_claims_to_store(
    registry: &Registry<'_>,
    requested: &FabricPortClaims,
) -> Result<bool> {
    let (mut stored, revision) = registry.read_port_claims()?;
    // The `missing` ports are either free, or claimed for another service.
    let missing = requested.clone().difference(&stored);
    if missing.is_empty() {
        return Ok(true);
    }

    let FabricPortClaims(missing_ports) = &missing;
    if missing_ports.keys().any(|port| stored.0.contains_key(port)) {
        let publishers = registry.port_publishers_on_all_hosts()?.records;
        reject_ports_of_other_service(&missing, &stored, &publishers)?;
    }

    // If another service still has one of the ports, none of its backends publishes that port any
    // more, so its entry is overwritten.
    stored.0.extend(missing.0);
    check_fabric_port_limit(&stored)?;
    registry.replace_port_claims_if_unchanged(revision, &stored)
}

/// Rejects the `wanted` ports that `stored` assigns to another service, if a backend of that
/// service among `publishers` still publishes them.
fn reject_ports_of_other_service(
    FabricPortClaims(wanted): &FabricPortClaims,
    FabricPortClaims(stored): &FabricPortClaims,
    publishers: &[AttachmentRecord],
) -> Result<()> {
    for record in publishers {
        let FabricPortClaims(published) = FabricPortClaims::port_claims_of_backends([record]);
        for (port, service) in published {
            let is_claimed_by_publisher = stored.get(&port) == Some(&service);
            if is_claimed_by_publisher && wanted.contains_key(&port) {
                let (protocol, number) = port;
                return Err(published_port_taken_error(protocol, number, record));
            }
        }
    }
    Ok(())
}

/// Returns the local backends whose fabric-wide ports are missing from the store's claims. Empty
/// during a store outage.
pub fn find_backends_missing_claims(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut backends = registry.attachments_publishing_ports()?;
    backends.retain(|record| record.has_fabric_ports() && !record.is_unfinished());
    if backends.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }

    let (claims, _) = registry.read_port_claims()?;
    backends.retain(|record| {
        !FabricPortClaims::port_claims_of_backends([record]).difference(&claims).is_empty()
    });
    Ok(backends)
}

/// Claims the ports of the backends from [`find_backends_missing_claims`]. Tries every backend
/// before returning the first error.
pub fn restore_missing_claims(ctx: &Context) -> Result<()> {
    let mut outcome = Ok(());
    for record in find_backends_missing_claims(ctx)? {
        let result = claim_fabric_ports(ctx, &record);
        outcome = outcome.and(result);
    }
    outcome
}

/// Removes the port claims that no backend on any host publishes, and returns them. Removes nothing
/// while the store is unreachable or may be incomplete.
pub fn delete_unused_claims(ctx: &Context) -> Result<FabricPortClaims> {
    while let Some(registry) = ctx.records.up_to_date_registry()? {
        ctx.interrupt.fail_if_interrupted()?;
        let (claims, revision) = registry.read_port_claims()?;
        if claims.is_empty()
            || (ctx.local_fabric_overlay_config().is_some() && may_store_be_incomplete(ctx)?)
        {
            break;
        }

        let publishers = registry.port_publishers_on_all_hosts()?;
        let mut unused = claims.clone();
        for record in &publishers.records {
            unused = unused.difference(&FabricPortClaims::port_claims_of_backends([record]));
        }

        // Remove nothing if a record is unreadable: it may be a backend that needs one of the
        // ports.
        if unused.is_empty() || !publishers.unreadable.is_empty() {
            break;
        }
        if registry.replace_port_claims_if_unchanged(revision, &claims.difference(&unused))? {
            return Ok(unused);
        }
    }
    Ok(FabricPortClaims::default())
}

pub fn describe_attachment(record: &AttachmentRecord) -> String {
    let attachment = format!("`{}` on `{}`", record.owner.target, record.link_name_for_display());
    match record.id_of_service_owning_published_ports() {
        Some((tenant, service)) => {
            format!("{attachment}, a backend of service `{service}` in tenant `{tenant}`")
        }
        None => attachment,
    }
}

/// Returns the error for a port that the attachment `publisher`, on any host, already publishes.
pub fn published_port_taken_error(
    protocol: PortProtocol,
    port: u16,
    publisher: &AttachmentRecord,
) -> Error {
    let host = escape_and_truncate(&publisher.owner.host);
    let publisher = describe_attachment(publisher);
    Error::conflict(format!("port {port}/{protocol} is taken on host `{host}` by {publisher}"))
        .with_hint("publish another port, or free this one there")
}

pub fn check_fabric_port_limit(claims: &FabricPortClaims) -> Result<()> {
    let FabricPortClaims(service_by_port) = claims;
    let count = service_by_port.len();
    let limit = FabricPortClaims::MAX_PORTS;
    if count <= limit {
        return Ok(());
    }
    Err(Error::usage(format!(
        "{count} ports on every host are more than the {limit} that a fabric can have"
    ))
    .with_hint("publish the others without `fabric:`, on the hosts of their containers"))
}
