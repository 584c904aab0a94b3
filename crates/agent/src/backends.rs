//! Follows the services and their backends on other hosts, for the tables of this host's routers.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::inbox::{Inbox, Key};
use crate::members::is_complete;
use netpipe_base::Result;
use netpipe_context::{Context, Purpose, Settings};
use netpipe_reconcile::Kind;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, decode};
use netpipe_registry::service::{ServiceRecord, may_be_backend};
use netpipe_spec::TenantName;
use netpipe_store::Change;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh::services::MeshBackend;
use netpipe_tenants::services::{self, Moved};

enum Changed {
    /// The key of another host's attachment, and its value before and after the change.
    Backend(Vec<u8>, [Option<Vec<u8>>; 2]),
    /// The key and the value of a new service.
    Service(Vec<u8>, Vec<u8>),
    /// It may concern any service.
    Other,
}

/// A context that never waits for the store. During an outage, only the local copy has this host's newest records.
pub(super) fn context(settings: &Settings, cache: &RecordCache) -> Result<Context> {
    let purpose = match cache.is_current() && !cache.is_away() {
        true => Purpose::Report,
        false => Purpose::restore_within(Duration::ZERO),
    };
    settings.context(purpose, Interrupt::default())
}

pub fn start(ctx: &Context, settings: &Settings, cache: &RecordCache, inbox: Arc<Inbox>) {
    let (tell, told) = mpsc::channel();
    let (host, has_fabric) = (ctx.host.clone(), ctx.overlay().is_some());
    let (all, own) = (keys::all_attachments(), keys::attachments(&host));
    let of_services = keys::of_services();
    cache.subscribe(move |change, contents| {
        // After a new list of all records, the reconciler compares every router.
        let Change::Key { key, before, now } = change else {
            return;
        };
        if key.starts_with(&of_services) {
            let _ = tell.send(match (before, now) {
                (None, Some(now)) if keys::parse_service(key).is_some() => {
                    Changed::Service(key.to_vec(), now.to_vec())
                }
                _ => Changed::Other,
            });
        } else if has_fabric
            && key.starts_with(&all)
            && !key.starts_with(&own)
            && before.into_iter().chain(now).any(may_be_backend)
            // A store that was wiped or restored removes no backend.
            && (now.is_some() || is_complete(&host, key, |key| contents.get(key).is_some()))
        {
            let values = [before, now].map(|it| it.map(<[u8]>::to_vec));
            let _ = tell.send(Changed::Backend(key.to_vec(), values));
        }
    });
    let (settings, cache) = (settings.clone(), cache.clone());
    // A thread of its own, so that no other work holds up a change of backends.
    std::thread::spawn(move || {
        while let Ok(first) = told.recv() {
            let all = Vec::from_iter(std::iter::once(first).chain(told.try_iter()));
            if let Err(error) = follow(&settings, &cache, &all) {
                tracing::debug!(%error, "the reconciler is to change these backends");
                inbox.add(Key::Kind(Kind::Router), Duration::ZERO);
            }
        }
    });
}

fn follow(settings: &Settings, cache: &RecordCache, all: &[Changed]) -> Result<()> {
    let ctx = context(settings, cache)?;
    let is_drained = |host: &str| cache.read(|all| all.get(&keys::drain(host)).is_some());
    let mut outcome = Ok(false);
    for (tenant, moved) in moves(all) {
        outcome = outcome.and(services::follow(&ctx, &tenant, &moved, is_drained));
    }
    if all.iter().any(|it| matches!(it, Changed::Other)) {
        services::converge_all(&ctx)?;
    }
    outcome.map(drop)
}

/// The changes of each tenant's services, in their order.
fn moves(changes: &[Changed]) -> BTreeMap<TenantName, Vec<Moved>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for changed in changes {
        match changed {
            Changed::Backend(key, values) => {
                let [before, now] = values.each_ref().map(|value| {
                    MeshBackend::if_healthy(&AttachmentRecord::backend_at(key, value.as_ref()?)?)
                });
                if before == now {
                    continue;
                }
                let left = before.map(|it| (it.tenant.clone(), Moved::Left(it)));
                let joined = now.map(|it| (it.tenant.clone(), Moved::Joined(it)));
                for (tenant, moved) in left.into_iter().chain(joined) {
                    all.entry(tenant).or_default().push(moved);
                }
            }
            Changed::Service(key, value) => {
                let record = decode::<ServiceRecord>(key, value).ok();
                if let Some(((tenant, _), record)) = keys::parse_service(key).zip(record) {
                    let opened = record.addresses.into_iter().map(Moved::Opened);
                    all.entry(tenant).or_default().extend(opened);
                }
            }
            Changed::Other => {}
        }
    }
    all
}
