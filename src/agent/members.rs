//! Follows the names of the containers on a fabric's other hosts, for the access lists of this host's routers.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::inbox::{Inbox, Key};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::router::access::{self, Moved};
use crate::reconcile::Kind;
use crate::registry::cache::RecordCache;
use crate::registry::{found, keys};
use crate::router::access::Member;
use crate::spec::TenantName;
use netpipe_store::Change;

/// The key of an attachment, with its value before and after a change.
type Changed = (Vec<u8>, [Option<Vec<u8>>; 2]);

pub fn start(ctx: &Context, cache: &RecordCache, inbox: Arc<Inbox>) -> Result<()> {
    if ctx.overlay().is_none() {
        return Ok(());
    }
    let (tell, told) = mpsc::channel::<Changed>();
    let (all, own) = (keys::all_attachments(), keys::attachments(&ctx.host));
    cache.subscribe(move |change, _| {
        // After a new list of all records, the reconciler compares every router.
        if let Change::Key { key, before, now } = change
            && key.starts_with(&all)
            && !key.starts_with(&own)
        {
            let _ = tell.send((key.to_vec(), [before, now].map(|it| it.map(<[u8]>::to_vec))));
        }
    });
    let (state_dir, store) = (ctx.state_dir.clone(), ctx.store_id()?);
    // A thread of its own, because it may wait for a lock, which must not hold up a route.
    std::thread::spawn(move || {
        while let Ok(first) = told.recv() {
            for (tenant, moved) in moves(std::iter::once(first).chain(told.try_iter())) {
                match access::follow((&state_dir, store), &tenant, &moved) {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => tracing::debug!(%error, "the reconciler is to add these names"),
                }
                inbox.add(Key::Kind(Kind::Router), Duration::ZERO);
            }
        }
    });
    Ok(())
}

/// The changes of each tenant's names, in their order.
fn moves(changes: impl Iterator<Item = Changed>) -> BTreeMap<TenantName, Vec<Moved>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, values) in changes {
        let [before, now] = values.map(|value| {
            let record = found::read(&key, &value?).ok()?;
            Some((record.tenant.clone()?, Member::of_other_host(&record)))
        });
        if before == now {
            continue;
        }
        if let Some((tenant, members)) = before {
            let left = members
                .into_iter()
                .map(|(ip, it)| Moved::Left(ip, it.owner));
            all.entry(tenant).or_default().extend(left);
        }
        if let Some((tenant, members)) = now {
            let held = members.into_iter().map(|(ip, it)| Moved::Held(ip, it));
            all.entry(tenant).or_default().extend(held);
        }
    }
    all
}
