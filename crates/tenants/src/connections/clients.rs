//! Finds the clients that still have connections to the containers of a drained host.
//!
//! A proxy that uses discovery sends no further requests to a drained container, but keeps its idle
//! connections for minutes. Only the container's own sockets distinguish an idle connection from
//! one with a pending request, so this module reads the sockets too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::netns::Netns;
use netpipe_sys::tcp_connections::{self, AcceptedConnection};

/// How long a connection must carry no data to count as idle, if its client is not waiting for a
/// response.
const IDLE_THRESHOLD: Duration = Duration::from_secs(10);

/// How long a connection must carry no data to count as idle, if it is unknown whether its client
/// is waiting for a response. Proxies keep idle connections for longer than a drain's default
/// timeout.
const UNCERTAIN_IDLE_THRESHOLD: Duration = Duration::from_secs(50);

/// The maximum number of clients that a report lists for one container.
const MAX_REPORTED_CLIENTS: usize = 8;

/// The inbound connections of a backend, counted over all addresses by which clients reach it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackendConnectionCounts {
    pub owner: AttachmentId,
    pub open: usize,
    /// The connections of the backend's first few clients, by client address. Empty unless the host
    /// is drained.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub clients: BTreeMap<IpAddr, OpenAndIdleCounts>,
}

/// The TCP connections of one client to one container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAndIdleCounts {
    pub open: usize,
    pub idle: usize,
    /// Whether the client uses netpipe's discovery to find its servers.
    #[serde(rename = "asks")]
    pub uses_discovery: bool,
}

fn is_connection_idle(connection: &AcceptedConnection) -> bool {
    match connection.awaits_answer {
        Some(true) => false,
        Some(false) => connection.idle_time >= IDLE_THRESHOLD,
        None => connection.idle_time >= UNCERTAIN_IDLE_THRESHOLD,
    }
}

/// Calls `visit` for each health-tracked container on this host, with the connections that matter
/// for a drain: all connections of a backend, and otherwise only those from discovery clients. Each
/// connection is paired with whether its client uses discovery.
fn visit_drain_relevant_tcp_sockets(
    ctx: &Context,
    mut visit: impl FnMut(
        &AttachmentRecord,
        Option<&Netns>,
        Vec<(bool, AcceptedConnection)>,
    ) -> Result<()>,
) -> Result<()> {
    let mut discovery_clients = ctx.registry()?.attachments_with_listing()?;
    discovery_clients.retain(|attachment| {
        attachment
            .listing
            .as_ref()
            .is_some_and(|listing| listing.uses_discovery)
    });

    for record in ctx.registry()?.health_tracked_attachments()? {
        let boot = ctx.boot_id()?;
        let cookie = record.netns_cookie;
        let is_container_netns = |netns: &Netns| {
            netns
                .cookie()
                .is_ok_and(|netns_cookie| record.is_in_netns(boot, netns_cookie))
        };
        let path = ctx.find_netns_path(cookie);
        let netns = path
            .and_then(|path| Netns::open(&path).ok())
            .filter(is_container_netns);

        let mut connections = match &netns {
            Some(netns) => netns
                .run_inside(tcp_connections::list_accepted)?
                .or_fail_with(|| "cannot list a container's connections".into())?,
            None => Vec::new(),
        };

        let has_address =
            |attachment: &AttachmentRecord, ip| attachment.has_address(record.network.as_ref(), ip);
        connections.retain(|connection| {
            has_address(&record, connection.server) && !has_address(&record, connection.client)
        });
        let uses_discovery = |ip| {
            discovery_clients
                .iter()
                .any(|client| has_address(client, ip))
        };
        let mut connections = Vec::from_iter(
            connections
                .into_iter()
                .map(|connection| (uses_discovery(connection.client), connection)),
        );
        connections.retain(|(uses_discovery, _)| *uses_discovery || record.backend.is_some());
        visit(&record, netns.as_ref(), connections)?;
    }
    Ok(())
}

/// Returns the connections that delay this host's drain. `tracked` has the backends' connection
/// counts from their routers' conntrack tables.
pub(super) fn count_connections_blocking_host_drain(
    ctx: &Context,
    tracked: &[BackendConnectionCounts],
) -> Result<Vec<BackendConnectionCounts>> {
    let mut counts = Vec::new();
    visit_drain_relevant_tcp_sockets(ctx, |record, _, connections| {
        let mut clients = BTreeMap::<IpAddr, OpenAndIdleCounts>::new();
        let mut idle_proxy_connections = 0;
        for (uses_discovery, connection) in &connections {
            if *uses_discovery && is_connection_idle(connection) {
                idle_proxy_connections += 1;
            } else if clients.len() < MAX_REPORTED_CLIENTS
                || clients.contains_key(&connection.client)
            {
                let client = clients.entry(connection.client).or_default();
                client.open += 1;
                client.idle += usize::from(is_connection_idle(connection));
                client.uses_discovery = *uses_discovery;
            }
        }

        let tracked = tracked.iter().find(|backend| backend.owner == record.owner);
        // Count at least the discovery clients' sockets: a router that has lost a connection's
        // conntrack entry recreates it only at the next packet.
        let proxy_connections = connections
            .iter()
            .filter(|(uses_discovery, _)| *uses_discovery)
            .count();
        let open = tracked.map_or(connections.len(), |backend| {
            backend.open.max(proxy_connections)
        });
        if open > idle_proxy_connections {
            counts.push(BackendConnectionCounts {
                owner: record.owner.clone(),
                open: open - idle_proxy_connections,
                clients,
            });
        }
        Ok(())
    })?;
    Ok(counts)
}

/// Resets the connections that delay this host's drain, and returns how many were reset.
pub(super) fn close_connections_blocking_host_drain(ctx: &Context) -> Result<usize> {
    let mut count = 0;
    visit_drain_relevant_tcp_sockets(ctx, |_, netns, mut connections| {
        connections.retain(|(uses_discovery, connection)| {
            !(*uses_discovery && is_connection_idle(connection))
        });
        let to_reset = Vec::from_iter(connections.into_iter().map(|(_, connection)| connection));
        if let Some(netns) = netns {
            count += netpipe_exec::connections::reset_tcp_connections(netns, &to_reset)?;
        }
        Ok(())
    })?;
    Ok(count)
}
