//! Finds a container's attachments without a search of all records, which a review would do for each container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use netpipe_base::{Result, locked};
use netpipe_context::{Context, Purpose};
use netpipe_registry::change::{CacheEvent, RecordChange};
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::{found, keys};
use netpipe_store::Contents;

/// The attachments in the cache, by the short ids of their containers.
#[derive(Default)]
pub(super) struct LinksById(Mutex<BTreeMap<String, BTreeSet<Owner>>>);

fn entry_of(record: &AttachmentRecord) -> Option<(String, Owner)> {
    Some((record.short_id()?.into(), record.owner.clone()))
}

impl LinksById {
    pub(super) fn follow_cache(&self, event: &CacheEvent<'_>, contents: &Contents, host: &str) {
        let mut all = locked(&self.0);
        let new: Vec<_> = match event {
            CacheEvent::Listed => {
                all.clear();
                let own = keys::attachments(host);
                let records = contents
                    .prefix(&own)
                    .flat_map(|it| found::read(it.0, &it.1));
                records.filter_map(|it| entry_of(&it)).collect()
            }
            CacheEvent::Changed(_, RecordChange::OwnAttachment(record)) => {
                if let Some((id, owner)) = record.before.get().and_then(entry_of)
                    && all
                        .get_mut(&id)
                        .is_some_and(|it| it.remove(&owner) && it.is_empty())
                {
                    all.remove(&id);
                }
                Vec::from_iter(record.now.get().and_then(entry_of))
            }
            _ => return,
        };
        for (id, owner) in new {
            all.entry(id).or_default().insert(owner);
        }
    }

    pub(super) fn name(&self, id: &str) -> Option<String> {
        Some(locked(&self.0).get(id)?.first()?.target.to_string())
    }

    pub(super) fn find_records(&self, ctx: &Context, id: &str) -> Result<Vec<AttachmentRecord>> {
        let registry = ctx.registry()?;
        let owners = locked(&self.0).get(id).cloned().unwrap_or_default();
        let read = |owner| {
            registry
                .attachment(owner)
                .ok()?
                .filter(|it| it.short_id() == Some(id))
        };
        let is_cached = ctx.records.purpose() == Purpose::Report && !ctx.records.is_offline();
        match is_cached
            .then(|| owners.iter().map(read).collect())
            .flatten()
        {
            Some(all) => Ok(all),
            // The store is unreachable, or a record has just been renamed.
            None => registry.select(&[Having::ShortId(id)]),
        }
    }
}
