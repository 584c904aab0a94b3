//! Finds a container's attachments without a search of all records, which a review would do for each container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_registry::{attachment_list, keys};
use netpipe_store::CacheContents;

/// The attachments in the cache, by the short ids of their containers.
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
        let mut all = lock_ignoring_poison(&self.0);
        let new: Vec<_> = match event {
            RecordCacheEvent::Listed => {
                all.clear();
                let own = keys::one_host_attachments_prefix(host);
                let records = contents
                    .iter_prefix(&own)
                    .flat_map(|it| attachment_list::decode_attachment(it.0, &it.1));
                records
                    .filter_map(|it| record_to_container_and_attachment_id(&it))
                    .collect()
            }
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(record)) => {
                if let Some((id, owner)) = record
                    .before
                    .get()
                    .and_then(record_to_container_and_attachment_id)
                    && all
                        .get_mut(&id)
                        .is_some_and(|it| it.remove(&owner) && it.is_empty())
                {
                    all.remove(&id);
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
        for (id, owner) in new {
            all.entry(id).or_default().insert(owner);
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
                .filter(|it| it.short_container_id() == Some(id))
        };
        let is_cached =
            ctx.records.purpose() == StoreAccessMode::Report && !ctx.records.is_offline();
        match is_cached
            .then(|| owners.iter().map(read).collect())
            .flatten()
        {
            Some(all) => Ok(all),
            // The store is unreachable, or a record has just been renamed.
            None => registry.find_attachments(&[AttachmentFilter::ShortId(id)]),
        }
    }
}
