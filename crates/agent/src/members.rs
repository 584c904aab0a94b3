//! Follows the names of the containers on a fabric's other hosts, for the access lists of this host's routers.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::inbox::{Inbox, Key};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_reconcile::Kind;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::{found, keys};
use netpipe_spec::TenantName;
use netpipe_store::Change;
use netpipe_tenants::access::{self, Moved};
use netpipe_tenants::mesh::member::MeshMember;

/// The time in which changes gather that only the reconciler can judge.
const DOUBT: Duration = Duration::from_secs(1);

/// A change of another host's attachment.
struct Changed {
    key: Vec<u8>,
    /// Before and after it.
    values: [Option<Vec<u8>>; 2],
    may_remove: bool,
}

pub fn start(ctx: &Context, cache: &RecordCache, inbox: Arc<Inbox>) -> Result<()> {
    if ctx.overlay().is_none() {
        return Ok(());
    }
    let (tell, told) = mpsc::channel::<Changed>();
    let (all, own) = (keys::all_attachments(), keys::attachments(&ctx.host));
    let (host, router_inbox) = (ctx.host.clone(), Arc::clone(&inbox));
    cache.subscribe(move |change, contents| {
        // After a new list of all records, the reconciler compares every router.
        if let Change::Key { key, before, now } = change
            && key.starts_with(&all)
            && !key.starts_with(&own)
        {
            // The contents have the whole transaction, so a wipe shows before the fabric's keys are told.
            let may_remove = is_complete(&host, key, |key| contents.get(key).is_some());
            if !may_remove {
                router_inbox.add(Key::Kind(Kind::Router), DOUBT);
            }
            let _ = tell.send(Changed {
                key: key.to_vec(),
                values: [before, now].map(|it| it.map(<[u8]>::to_vec)),
                may_remove,
            });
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

/// Whether the store knows the containers of this attachment's host. It does not if it has lost the own host, as
/// after a wipe, or if the other host has yet to give its records back after a restore.
pub(super) fn is_complete(own: &str, attachment: &[u8], has: impl Fn(&[u8]) -> bool) -> bool {
    let host = keys::parse_attachment(attachment).map(|it| it.host);
    knows(own, &host.unwrap_or_default(), has)
}

/// The same for a host.
pub(super) fn knows(own: &str, host: &str, has: impl Fn(&[u8]) -> bool) -> bool {
    let is_back = || has(&keys::agent(host));
    has(&keys::node(own)) && has(&keys::vtep(own)) && (!has(&keys::restored()) || is_back())
}

/// The changes of each tenant's names, in their order.
fn moves(changes: impl Iterator<Item = Changed>) -> BTreeMap<TenantName, Vec<Moved>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for Changed {
        key,
        values,
        may_remove,
    } in changes
    {
        let [before, now] = values.map(|value| {
            let record = found::read(&key, &value?).ok()?;
            Some((record.tenant.clone()?, MeshMember::of_other_host(&record)))
        });
        if before == now {
            continue;
        }
        if let Some((tenant, members)) = before.filter(|_| may_remove) {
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

#[cfg(test)]
mod tests {
    use super::{is_complete, keys};

    #[test]
    fn a_wiped_or_restored_store_removes_no_name() {
        let is_trusted = |all: &[Vec<u8>]| {
            let has = |key: &[u8]| all.iter().any(|it| it == key);
            is_complete("h1", b"/netpipe/v1/attachments/h2/web/eth1", has)
        };
        let all = [
            keys::node("h1"),
            keys::vtep("h1"),
            keys::restored(),
            keys::agent("h2"),
        ];
        let trusted = [0, 1, 2, 3, 4].map(|count| is_trusted(&all[..count]));
        assert_eq!(trusted, [false, false, true, false, true]);
    }
}
