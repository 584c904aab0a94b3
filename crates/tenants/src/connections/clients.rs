//! Who still has connections to the containers of a drained host.
//!
//! A proxy that uses discovery sends no further request to a drained container, but keeps its idle connections for
//! minutes. Only the container's own sockets tell those from the ones with a request, so these are read too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::netns::Netns;
use netpipe_sys::tcp_connections::{self, AcceptedConnection};

/// A connection is idle after this time without data, unless it awaits an answer.
const IDLE_THRESHOLD: Duration = Duration::from_secs(10);

/// The same if it may await one. Proxies keep idle connections for longer than a drain's usual timeout.
const UNCERTAIN_IDLE_THRESHOLD: Duration = Duration::from_secs(50);

/// The most clients that a report names for one container.
const MAX_REPORTED_CLIENTS: usize = 8;

/// The inbound connections of a backend, whichever address they were made to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackendConnectionCounts {
    pub owner: AttachmentId,
    pub open: usize,
    /// Only for a drain: its first clients.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub clients: BTreeMap<IpAddr, OpenAndIdleCounts>,
}

/// The TCP connections of one client to one container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAndIdleCounts {
    pub open: usize,
    pub idle: usize,
    /// Whether it is an asker.
    pub asks: bool,
}

fn is_connection_idle(one: &AcceptedConnection) -> bool {
    let is_over = |awaits: bool| !awaits && one.quiet >= IDLE_THRESHOLD;
    one.awaits_answer
        .map_or(one.quiet >= UNCERTAIN_IDLE_THRESHOLD, is_over)
}

/// Calls `each` for the followed containers of this host, with the connections that a drain is about: all of a backend's,
/// and otherwise those of askers. Each connection comes with whether its client is an asker.
fn visit_drain_relevant_tcp_sockets(
    ctx: &Context,
    mut each: impl FnMut(
        &AttachmentRecord,
        Option<&Netns>,
        Vec<(bool, AcceptedConnection)>,
    ) -> Result<()>,
) -> Result<()> {
    let mut askers = ctx.registry()?.attachments_with_listing()?;
    askers.retain(|it| it.listing.as_ref().is_some_and(|listing| listing.asks));
    for record in ctx.registry()?.health_tracked_attachments()? {
        let boot = ctx.boot_id()?;
        let cookie = record.netns_cookie;
        let is_its = |it: &Netns| {
            it.cookie()
                .is_ok_and(|found| record.is_in_netns(boot, found))
        };
        let path = ctx.find_netns_path(cookie);
        let netns = path.and_then(|it| Netns::open(&it).ok()).filter(is_its);
        let all = (netns.as_ref()).map_or(Ok(Ok(Vec::new())), |it| {
            it.run_inside(tcp_connections::list_accepted)
        })?;
        let mut all = all.or_fail_with(|| "cannot list a container's connections".into())?;
        let has = |holder: &AttachmentRecord, ip| holder.has_address(record.network.as_ref(), ip);
        all.retain(|it| has(&record, it.server) && !has(&record, it.client));
        let asks = |ip| askers.iter().any(|asker| has(asker, ip));
        let mut all = Vec::from_iter(all.into_iter().map(|it| (asks(it.client), it)));
        all.retain(|(asks, _)| *asks || record.backend.is_some());
        each(&record, netns.as_ref(), all)?;
    }
    Ok(())
}

/// The connections that hold up this host's drain. `tracked` has those of the backends, as their routers count them.
pub(super) fn count_connections_blocking_host_drain(
    ctx: &Context,
    tracked: &[BackendConnectionCounts],
) -> Result<Vec<BackendConnectionCounts>> {
    let mut all = Vec::new();
    visit_drain_relevant_tcp_sockets(ctx, |record, _, connections| {
        let mut clients = BTreeMap::<IpAddr, OpenAndIdleCounts>::new();
        let mut let_go = 0;
        for (asks, one) in &connections {
            if *asks && is_connection_idle(one) {
                let_go += 1;
            } else if clients.len() < MAX_REPORTED_CLIENTS || clients.contains_key(&one.client) {
                let client = clients.entry(one.client).or_default();
                client.open += 1;
                client.idle += usize::from(is_connection_idle(one));
                client.asks = *asks;
            }
        }
        let tracked = tracked.iter().find(|it| it.owner == record.owner);
        // A router that has lost a connection's entry makes a new one only at the next packet.
        let of_askers = connections.iter().filter(|(asks, _)| *asks).count();
        let open = tracked.map_or(connections.len(), |it| it.open.max(of_askers));
        all.extend((open > let_go).then(|| BackendConnectionCounts {
            owner: record.owner.clone(),
            open: open - let_go,
            clients,
        }));
        Ok(())
    })?;
    Ok(all)
}

/// Closes the connections that hold up this host's drain, and returns their number.
pub(super) fn close_connections_blocking_host_drain(ctx: &Context) -> Result<usize> {
    let mut count = 0;
    visit_drain_relevant_tcp_sockets(ctx, |_, netns, mut connections| {
        connections.retain(|(asks, one)| !(*asks && is_connection_idle(one)));
        let all = Vec::from_iter(connections.into_iter().map(|(_, it)| it));
        count += netns.map_or(Ok(0), |it| {
            netpipe_exec::connections::reset_tcp_connections(it, &all)
        })?;
        Ok(())
    })?;
    Ok(count)
}
