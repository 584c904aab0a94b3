//! The records of Compose services whose provider is netpipe: their claims on a bridge, a network and a
//! tunnel, and their reserved addresses. `topology::provider` brings a service up. Taking it down is
//! here, because a detach finishes that.
//!
//! Every change holds `lock_all_claims_on_host`, so services that start in parallel see complete records.

pub mod addresses;
pub mod claims;
pub mod release;

use crate::object_claims::{
    ObjectUsageReader, ObjectUser, SharedObjectName, lock_all_claims_on_host,
};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::keys;
use netpipe_spec::ComposeName;

pub fn find_service_record(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Option<ComposeServiceRecord>> {
    let key = keys::compose_service_key(&ctx.host, project, service);
    ctx.registry()?.get_record(&key)
}

/// Returns a service's record. Fails if the service is up in another network namespace of this host.
pub fn find_service_or_reject_other_netns(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
) -> Result<Option<ComposeServiceRecord>> {
    match find_service_record(ctx, project, service)? {
        Some(record) if ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? => {
            Err(Error::conflict("it is up in another network namespace of this host")
                .with_hint("take it down from there: `docker compose down`"))
        }
        record => Ok(record),
    }
}

/// Writes a service's record. The stored one is read again, because the repair of a bridge changes it
/// without the lock.
pub fn save_service_record(ctx: &Context, record: &ComposeServiceRecord) -> Result<()> {
    let stored = find_service_record(ctx, &record.project, &record.service)?;
    if stored.as_ref() == Some(record) {
        return Ok(());
    }
    ctx.registry()?.upsert_record(stored.as_ref(), record)
}

/// Lists this host's services for display, and warns about unreadable records. An object whose creator
/// has left counts as created by its first user.
pub fn list_services_of_all_projects(ctx: &Context) -> Result<Vec<ComposeServiceRecord>> {
    let mut usage_reader = ObjectUsageReader::new(ctx);
    let mut records = Vec::new();
    for result in ctx.registry()?.list_compose_records()? {
        let Ok(mut record) = result.inspect_err(|error| ctx.warn(error.to_string())) else {
            continue;
        };

        let user = ObjectUser::from(&record);
        let mut is_heir = |object| {
            usage_reader.read_usage(&object).is_ok_and(|usage| {
                usage.recorded.sharing.inherited && usage.users().first() == Some(&user)
            })
        };
        if let Some(claim) = &mut record.bridge {
            claim.created |= is_heir(SharedObjectName::Bridge(claim.name.clone()));
        }
        if let Some(claim) = &mut record.network {
            claim.created |= is_heir(SharedObjectName::Network(claim.name.clone()));
        }
        if let Some(claim) = &mut record.tunnel {
            claim.created |= is_heir(SharedObjectName::Tunnel(claim.name.clone()));
        }
        records.push(record);
    }
    Ok(records)
}

/// Removes the objects that services had to leave at `down`, and that are no longer in use.
pub fn delete_all_stopped_service_leftovers(ctx: &Context) -> Result<()> {
    let records = ctx.registry()?.list_compose_records()?;
    for record in records.into_iter().flatten() {
        if record.leaving {
            delete_stopped_service_leftovers(&ctx.to_uninterruptible(), &record)?;
        }
    }
    Ok(())
}

/// Takes down a service whose `down` or first `up` has not finished. Returns whether that has removed
/// its record. `listed_record` may have been read without the lock.
pub fn delete_stopped_service_leftovers(
    ctx: &Context,
    listed_record: &ComposeServiceRecord,
) -> Result<bool> {
    let _lock = lock_all_claims_on_host(ctx)?;
    let Some(record) = find_service_record(ctx, &listed_record.project, &listed_record.service)?
    else {
        return Ok(false);
    };
    if !record.is_unfinished() || ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? {
        return Ok(false);
    }
    Ok(release::release_all_resources_of_service(ctx, record)?.still_in_use.is_empty())
}
