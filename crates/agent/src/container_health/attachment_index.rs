//! An index from container IDs to attachments, so that the health tracker need not search all
//! records for each container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_registry::{attachment_list, keys};
use netpipe_store::CacheContents;

/// The IDs of the cached attachments, keyed by the short ID of their container.
#[derive(Default)]
pub(super) struct AttachmentsByContainerId(Mutex<BTreeMap<String, BTreeSet<AttachmentId>>>);

fn record_to_container_and_attachment_id(
    record: &AttachmentRecord,
) -> Option<(String, AttachmentId)> {
    Some((record.short_container_id()?.into(), record.owner.clone()))
}

impl AttachmentsByContainerId {
    pub(super) fn apply_cache_event(
        &self,
        event: &RecordCacheEvent<'_>,
        contents: &CacheContents,
        host: &str,
    ) {
        let mut index = lock_ignoring_poison(&self.0);
        let added: Vec<_> = match event {
            RecordCacheEvent::Listed => {
                index.clear();
                let prefix = keys::one_host_attachments_prefix(host);
                let records = contents
                    .iter_prefix(&prefix)
                    .flat_map(|entry| attachment_list::decode_attachment(entry.0, &entry.1));
                records
                    .filter_map(|record| record_to_container_and_attachment_id(&record))
                    .collect()
            }
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(record)) => {
                if let Some((id, owner)) = record
                    .before
                    .get()
                    .and_then(record_to_container_and_attachment_id)
                    && index
                        .get_mut(&id)
                        .is_some_and(|owners| owners.remove(&owner) && owners.is_empty())
                {
                    index.remove(&id);
                }
                Vec::from_iter(
                    record
                        .now
                        .get()
                        .and_then(record_to_container_and_attachment_id),
                )
            }
            _ => return,
        };

        for (id, owner) in added {
            index.entry(id).or_default().insert(owner);
        }
    }

    pub(super) fn container_name(&self, id: &str) -> Option<String> {
        Some(
            lock_ignoring_poison(&self.0)
                .get(id)?
                .first()?
                .target
                .to_string(),
        )
    }

    pub(super) fn find_records(&self, ctx: &Context, id: &str) -> Result<Vec<AttachmentRecord>> {
        let registry = ctx.registry()?;
        let owners = lock_ignoring_poison(&self.0)
            .get(id)
            .cloned()
            .unwrap_or_default();
        let read = |owner| {
            registry
                .attachment(owner)
                .ok()?
                .filter(|record| record.short_container_id() == Some(id))
        };

        let is_cached =
            ctx.records.purpose() == StoreAccessMode::Report && !ctx.records.is_offline();
        match is_cached
            .then(|| owners.iter().map(read).collect())
            .flatten()
        {
            Some(records) => Ok(records),
            // Search all records if the cache cannot be used, as while the store is unreachable, or
            // if an indexed record was just renamed.
            None => registry.find_attachments(&[AttachmentFilter::ShortId(id)]),
        }
    }
}
