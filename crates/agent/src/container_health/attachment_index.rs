//! Finds a container's attachments by the container's ID, which is how an engine's event names it.
//! The index follows the agent's cache, and falls back on a search of all records whenever it
//! cannot be trusted.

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
pub(super) struct AttachmentsByContainerId(Mutex<AttachmentIndex>);

type AttachmentIndex = BTreeMap<String, BTreeSet<AttachmentId>>;

fn add_to_index(index: &mut AttachmentIndex, record: &AttachmentRecord) {
    if let Some(id) = record.short_container_id() {
        index.entry(id.into()).or_default().insert(record.owner.clone());
    }
}

fn remove_from_index(index: &mut AttachmentIndex, record: &AttachmentRecord) {
    if let Some(id) = record.short_container_id()
        && let Some(owners) = index.get_mut(id)
    {
        owners.remove(&record.owner);
        if owners.is_empty() {
            index.remove(id);
        }
    }
}

impl AttachmentsByContainerId {
    pub(super) fn apply_cache_event(
        &self,
        event: &RecordCacheEvent<'_>,
        contents: &CacheContents,
        host: &str,
    ) {
        let mut index = lock_ignoring_poison(&self.0);
        match event {
            RecordCacheEvent::Listed => {
                index.clear();
                let prefix = keys::one_host_attachments_prefix(host);
                let records = contents
                    .iter_prefix(&prefix)
                    .flat_map(|(key, value)| attachment_list::decode_attachment(key, &value));
                for record in records {
                    add_to_index(&mut index, &record);
                }
            }
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(change)) => {
                if let Some(record) = change.before.get() {
                    remove_from_index(&mut index, record);
                }
                if let Some(record) = change.now.get() {
                    add_to_index(&mut index, record);
                }
            }
            _ => {}
        }
    }

    pub(super) fn container_name(&self, id: &str) -> Option<String> {
        Some(lock_ignoring_poison(&self.0).get(id)?.first()?.target.to_string())
    }

    pub(super) fn find_attachments_of_container(
        &self,
        ctx: &Context,
        id: &str,
    ) -> Result<Vec<AttachmentRecord>> {
        let registry = ctx.registry()?;
        let owners = lock_ignoring_poison(&self.0).get(id).cloned().unwrap_or_default();
        let read = |owner| {
            registry
                .attachment(owner)
                .ok()?
                .filter(|record| record.short_container_id() == Some(id))
        };

        let is_cached =
            ctx.records.purpose() == StoreAccessMode::Report && !ctx.records.is_offline();
        if is_cached && let Some(records) = owners.iter().map(read).collect::<Option<Vec<_>>>() {
            return Ok(records);
        }

        // Search all records if the cache cannot be used, as while the store is unreachable, or if
        // an indexed record was just renamed.
        registry.find_attachments(&[AttachmentFilter::ShortId(id)])
    }
}
