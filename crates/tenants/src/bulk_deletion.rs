//! Removes many networks, bridges or tunnels together, after one read of their users.

use crate::object_claims::{self, ObjectUsage, ObjectUsageReader, SharedObjectName as Object};
use crate::object_usage::query::SharedObjectRecord;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::{bridge, tunnel};
use netpipe_registry::engine_records::MAX_NETWORKS_PER_DELETION;

/// Removes those of the `objects` that `is_unused` accepts and that need nothing unusual, and adds
/// their results to `results`. The caller removes the others one by one, even after an error, and
/// then updates NAT and what [`netpipe_context::BulkChange`] defers.
pub fn delete_unused_networks_and_links(
    ctx: &Context,
    objects: &[Object],
    is_unused: impl Fn(&Object, &ObjectUsage) -> bool,
    results: &mut Vec<(Object, Result<()>)>,
) -> Result<()> {
    let _lock = object_claims::lock_all_claims_on_host(ctx)?;
    let snapshot = ctx.records.take_snapshot()?;
    let mut usage_reader = ObjectUsageReader::new(ctx);
    let mut unused = Vec::new();
    for object in objects {
        if let Ok(record) = SharedObjectRecord::find(ctx, object)
            && let Ok(usage) = usage_reader.read_usage_for_record(object, record.as_ref())
            && is_unused(object, &usage)
        {
            unused.push((object, record));
        }
    }
    drop(snapshot);

    let bulk = ctx.bulk_change.as_deref();
    let is_dispensable = |name| bulk.is_some_and(|bulk| bulk.dispensable_links.contains(name));
    let mut tunnels = Vec::new();
    let mut bridges = Vec::new();
    let mut networks = Vec::new();
    for (object, record) in &unused {
        match (object, record) {
            (Object::Tunnel(name), _) if is_dispensable(name) => tunnels.push(name),
            (Object::Bridge(name), _) if is_dispensable(name) => bridges.push(name),
            // An unmanaged network is only a record.
            (_, Some(SharedObjectRecord::Network(name, network))) if !network.spec.is_managed() => {
                networks.push((name, &**network));
            }
            _ => {}
        }
    }

    if !tunnels.is_empty() {
        for (name, result) in tunnel::delete_together(ctx, &tunnels)? {
            results.push((Object::Tunnel(name.clone()), result));
        }
    }
    if !bridges.is_empty() {
        for name in bridge::delete_unused_bridges_in_batch(ctx, &bridges)? {
            results.push((Object::Bridge(name.clone()), Ok(())));
        }
    }
    if let Some(engine_records) = &usage_reader.all_hosts_records
        && let Some(registry) = ctx.records.up_to_date_registry()?
    {
        for batch in networks.chunks(MAX_NETWORKS_PER_DELETION) {
            ctx.interrupt.fail_if_interrupted()?;
            if registry.delete_networks_if_unused(batch, engine_records)? {
                let deleted = batch.iter().map(|&(name, _)| Object::Network(name.clone()));
                results.extend(deleted.map(|object| (object, Ok(()))));
            }
        }
    }
    Ok(())
}
