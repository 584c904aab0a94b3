//! Finds the bridges or tunnels that need a check of their own, with one read of the kernel for all.
//!
//! Any change of the host's routing may concern any of them, and each check reads whole tables. So
//! only an object whose last check found a difference follows the routing itself.

use std::collections::BTreeSet;
use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use netpipe_context::Context;
use netpipe_reconcile::{ObjectId, ObjectKind, ReconciledObject, WatchKey};
use netpipe_sys::snapshot;

pub(super) const SURVEYED_KINDS: [ObjectKind; 2] = [ObjectKind::Bridge, ObjectKind::Tunnel];

fn list_watch_topics_of_in_sync_object(
    ctx: &Context,
    object: &dyn ReconciledObject,
) -> Vec<WatchKey> {
    let mut topics = object.watch_keys(ctx);
    topics.retain(|topic| *topic != WatchKey::Routing);
    // A deleted address is repaired at once, even while changing routes throttle the survey.
    let settings = topics.iter().filter_map(|topic| match topic {
        WatchKey::Link(name) => Some(WatchKey::LinkSettings(name.clone())),
        _ => None,
    });
    topics.extend(Vec::from_iter(settings));
    topics
}

/// Called when an object's check has found nothing to do.
pub(super) fn move_routing_watch_to_bulk_check(
    shared: &AgentSharedResources,
    ctx: &Context,
    id: &ObjectId,
    object: &dyn ReconciledObject,
) {
    if SURVEYED_KINDS.contains(&id.kind) {
        // Other repairs wait for a survey, so it follows the routing only once it has an object.
        shared.subscribe_key_to_topics(WorkKey::Kind(id.kind), vec![WatchKey::Routing]);
        let topics = list_watch_topics_of_in_sync_object(ctx, object);
        shared.subscribe_key_to_topics(WorkKey::Object(id.clone()), topics);
    }
}

/// Queues those of the `objects` that are new or differ from the host, and those that are gone.
pub(super) fn queue_new_drifted_or_deleted_objects(
    shared: &AgentSharedResources,
    ctx: &Context,
    kind: ObjectKind,
    objects: &[Box<dyn ReconciledObject>],
    is_in_sync: fn(&Context, &dyn ReconciledObject) -> bool,
) {
    // These are queued before any comparison, so that they keep their rank after a boot.
    let mut gone = BTreeSet::from_iter(shared.inbox.subscribed_keys_of_kind(kind));
    let mut settled = Vec::new();
    for object in objects {
        let key = WorkKey::Object(ObjectId { kind, key: object.unique_key() });
        gone.remove(&key);
        if shared.inbox.is_subscribed_to_exactly_these_topics(
            &key,
            &list_watch_topics_of_in_sync_object(ctx, &**object),
        ) {
            settled.push((key, object));
        } else {
            shared.inbox.add(key, Duration::ZERO);
        }
    }
    for key in gone {
        shared.inbox.add(key, Duration::ZERO);
    }

    let _snapshot = snapshot::begin();
    for (key, object) in settled {
        if !is_in_sync(ctx, &**object) {
            shared.inbox.add(key, Duration::ZERO);
        }
    }
}
