//! Decides which connections `netpipe host drain` has to wait for.
//!
//! A *proxy*, a client that finds its servers through discovery, sends no further requests to a
//! drained container, yet keeps its idle connections open. Only the container's own sockets show
//! which are idle, so they are listed. Other clients may use an idle connection again.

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

const MAX_REPORTED_CLIENTS: usize = 8;

/// The inbound connections of a backend, counted over all addresses by which clients reach it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackendConnectionCounts {
    pub owner: AttachmentId,
    pub open: usize,
    /// The connections of the backend's first few clients, by client address. Empty unless the host
    /// is drained.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub clients: BTreeMap<IpAddr, ClientConnectionCounts>,
}

/// The TCP connections of one client to one container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientConnectionCounts {
    pub open: usize,
    pub idle: usize,
    /// Whether the client uses netpipe's discovery to find its servers.
    #[serde(rename = "asks")]
    pub uses_discovery: bool,
}

/// Returns the connections that delay this host's drain. `tracked` has the backends' connection
/// counts from their routers' conntrack tables.
pub(super) fn count_connections_blocking_host_drain(
    ctx: &Context,
    tracked: &[BackendConnectionCounts],
) -> Result<Vec<BackendConnectionCounts>> {
    let mut counts = Vec::new();
    visit_drain_relevant_tcp_sockets(ctx, |record, _, connections| {
        let tracked_backend = tracked.iter().find(|backend| backend.owner == record.owner);
        let open = count_connections_drain_waits_for(&connections, tracked_backend);
        if open > 0 {
            counts.push(BackendConnectionCounts {
                owner: record.owner.clone(),
                open,
                clients: count_connections_per_client_capped(&connections),
            });
        }
        Ok(())
    })?;
    Ok(counts)
}

/// Returns how many connections of one container the drain waits for: all but the idle ones of
/// proxies. `tracked` is conntrack's count, if the container is a backend.
fn count_connections_drain_waits_for(
    connections: &[ClientConnection],
    tracked: Option<&BackendConnectionCounts>,
) -> usize {
    let from_proxies =
        connections.iter().filter(|connection| connection.client_uses_discovery).count();
    let idle_from_proxies =
        connections.iter().filter(|connection| connection.is_idle_proxy_connection()).count();

    let total = match tracked {
        // Count at least the proxies' sockets: a router that has lost a connection's conntrack
        // entry recreates it only at the next packet.
        Some(backend) => backend.open.max(from_proxies),
        None => connections.len(),
    };
    total.saturating_sub(idle_from_proxies)
}

/// Resets the connections that delay this host's drain, and returns how many were reset.
pub(super) fn close_connections_blocking_host_drain(ctx: &Context) -> Result<usize> {
    let mut count = 0;
    visit_drain_relevant_tcp_sockets(ctx, |_, netns, connections| {
        let to_reset: Vec<_> = connections
            .into_iter()
            .filter(|connection| !connection.is_idle_proxy_connection())
            .map(|connection| connection.socket)
            .collect();
        if let Some(netns) = netns {
            count += netpipe_exec::connections::reset_tcp_connections(netns, &to_reset)?;
        }
        Ok(())
    })?;
    Ok(count)
}

fn is_connection_idle(connection: &AcceptedConnection) -> bool {
    match connection.awaits_answer {
        Some(true) => false,
        Some(false) => connection.idle_time >= IDLE_THRESHOLD,
        None => connection.idle_time >= UNCERTAIN_IDLE_THRESHOLD,
    }
}

struct ClientConnection {
    socket: AcceptedConnection,
    client_uses_discovery: bool,
}

impl ClientConnection {
    /// Returns whether a proxy keeps the connection only for reuse. A drain does not wait for such
    /// a connection.
    fn is_idle_proxy_connection(&self) -> bool {
        self.client_uses_discovery && is_connection_idle(&self.socket)
    }
}

fn open_attachment_netns(ctx: &Context, record: &AttachmentRecord, boot_id: &str) -> Option<Netns> {
    let path = ctx.find_netns_path_by_cookie(record.netns_cookie)?;
    let netns = Netns::open(&path).ok()?;
    let cookie = netns.cookie().ok()?;
    record.is_in_netns(boot_id, cookie).then_some(netns)
}

/// Calls `visit` for each container on this host that is a backend or is listed in discovery, with
/// the connections that matter for a drain. If the container's namespace cannot be found, `visit`
/// gets `None` and no connections. Only one namespace is open at a time.
fn visit_drain_relevant_tcp_sockets(
    ctx: &Context,
    mut visit: impl FnMut(&AttachmentRecord, Option<&Netns>, Vec<ClientConnection>) -> Result<()>,
) -> Result<()> {
    let mut proxies = ctx.registry()?.list_discovery_attachments_of_all_hosts()?;
    proxies.retain(uses_discovery);

    for record in ctx.registry()?.health_tracked_attachments()? {
        let netns = open_attachment_netns(ctx, &record, ctx.boot_id()?);
        let sockets = match &netns {
            Some(netns) => netns
                .run_inside(tcp_connections::list_accepted)?
                .or_fail_with(|| "cannot list a container's connections".into())?,
            None => Vec::new(),
        };

        let connections = select_drain_relevant_connections(&record, sockets, &proxies);
        visit(&record, netns.as_ref(), connections)?;
    }
    Ok(())
}

fn uses_discovery(attachment: &AttachmentRecord) -> bool {
    attachment.listing.as_ref().is_some_and(|listing| listing.uses_discovery)
}

/// Returns the connections of `server` that matter for a drain: all inbound connections of a
/// backend, and otherwise only those from `proxies`.
fn select_drain_relevant_connections(
    server: &AttachmentRecord,
    sockets: Vec<AcceptedConnection>,
    proxies: &[AttachmentRecord],
) -> Vec<ClientConnection> {
    let has_address =
        |attachment: &AttachmentRecord, ip| attachment.has_address(server.network.as_ref(), ip);

    let mut connections = Vec::new();
    for socket in sockets {
        // Skip a connection that has arrived through another network, or that the container has
        // opened to itself.
        let is_inbound = has_address(server, socket.server) && !has_address(server, socket.client);
        if !is_inbound {
            continue;
        }
        let client_uses_discovery = proxies.iter().any(|proxy| has_address(proxy, socket.client));
        if client_uses_discovery || server.backend.is_some() {
            connections.push(ClientConnection { socket, client_uses_discovery });
        }
    }
    connections
}

fn count_connections_per_client_capped(
    connections: &[ClientConnection],
) -> BTreeMap<IpAddr, ClientConnectionCounts> {
    let mut clients = BTreeMap::<IpAddr, ClientConnectionCounts>::new();
    for connection in connections {
        let ip = connection.socket.client;
        let is_reported = clients.len() < MAX_REPORTED_CLIENTS || clients.contains_key(&ip);
        if is_reported && !connection.is_idle_proxy_connection() {
            let counts = clients.entry(ip).or_default();
            counts.open += 1;
            counts.idle += usize::from(is_connection_idle(&connection.socket));
            counts.uses_discovery = connection.client_uses_discovery;
        }
    }
    clients
}
