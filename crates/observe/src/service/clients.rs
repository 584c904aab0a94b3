//! Who still has connections to the containers of a drained host.
//!
//! A proxy that uses discovery sends no further request to a drained container, but keeps its idle connections for
//! minutes. Only the container's own sockets tell those from the ones with a request, so these are read too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Open;
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::accepted::{self, Accepted};
use netpipe_sys::netns::Netns;

/// A connection is idle after this time without data, unless it awaits an answer.
const QUIET: Duration = Duration::from_secs(10);

/// The most clients that a report names for one container.
const MOST: usize = 8;

/// The TCP connections of one client to one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    pub address: IpAddr,
    pub open: usize,
    pub idle: usize,
}

/// The connections of a container that a drain is about: all of a backend's, and otherwise those of askers.
struct Held {
    record: AttachmentRecord,
    /// Each with whether its client is an asker.
    connections: Vec<(Accepted, bool)>,
}

fn namespace(ctx: &Context, record: &AttachmentRecord) -> Option<Netns> {
    let netns = Netns::open(ctx.namespaces().get(&record.netns_cookie)?).ok()?;
    record
        .is_of(ctx.boot_id().ok()?, netns.cookie().ok()?)
        .then_some(netns)
}

fn held(ctx: &Context) -> Result<Vec<Held>> {
    let mut askers = ctx.registry()?.listings()?;
    askers.retain(|it| it.listing.as_ref().is_some_and(|listing| listing.asks));
    let addresses = |record: &AttachmentRecord| {
        BTreeSet::from_iter(record.own_addresses().iter().map(|it| it.ip()))
    };
    let mut all = Vec::new();
    for record in ctx.registry()?.own_followed()? {
        let listed = namespace(ctx, &record)
            .map(|it| it.run(accepted::list))
            .transpose()?;
        let cannot = || format!("cannot list the connections of `{}`", record.owner.target);
        let listed = listed.transpose().or_failed(cannot)?.unwrap_or_default();
        let near = askers
            .iter()
            .filter(|it| it.tenant == record.tenant && it.network == record.network);
        let (own, askers) = (
            addresses(&record),
            BTreeSet::from_iter(near.flat_map(addresses)),
        );
        let inbound = listed
            .into_iter()
            .filter(|it| own.contains(&it.server) && !own.contains(&it.client));
        let each = inbound.map(|it| (askers.contains(&it.client), it));
        let each = each.filter(|(asks, _)| *asks || record.backend.is_some());
        let connections = each.map(|(asks, it)| (it, asks)).collect();
        all.push(Held {
            record,
            connections,
        });
    }
    Ok(all)
}

/// The connections that hold up this host's drain. `tracked` has those of the backends, as their routers count them.
pub(super) fn awaited(ctx: &Context, tracked: &[Open]) -> Result<Vec<Open>> {
    let open = |Held {
                    record,
                    connections,
                }| {
        let (mut clients, mut let_go) = (BTreeMap::new(), 0);
        for (
            Accepted {
                client: address,
                quiet,
                awaits_answer,
                ..
            },
            asks,
        ) in connections
        {
            let is_idle = quiet >= QUIET && !awaits_answer;
            if is_idle && asks {
                let_go += 1;
                continue;
            }
            let client = clients.entry(address).or_insert(Client {
                address,
                open: 0,
                idle: 0,
            });
            client.open += 1;
            client.idle += usize::from(is_idle);
        }
        let mut clients = Vec::from_iter(clients.into_values());
        let accepted = clients.iter().map(|it| it.open).sum();
        clients.sort_by_key(|it| std::cmp::Reverse(it.open));
        clients.truncate(MOST);
        let tracked = tracked.iter().find(|it| it.owner == record.owner);
        Open {
            open: tracked.map_or(accepted, |it| it.open.saturating_sub(let_go)),
            owner: record.owner,
            clients,
        }
    };
    Ok(held(ctx)?
        .into_iter()
        .map(open)
        .filter(|it| it.open > 0)
        .collect())
}

/// Closes the connections that this host's drain is about, and returns their number.
pub(super) fn close(ctx: &Context) -> Result<usize> {
    let mut count = 0;
    for Held {
        record,
        connections,
    } in held(ctx)?
    {
        let all = Vec::from_iter(connections.into_iter().map(|(it, _)| it));
        if let Some(netns) = namespace(ctx, &record).filter(|_| !all.is_empty()) {
            count += netpipe_exec::connections::close(&netns, &all)?;
        }
    }
    Ok(count)
}
