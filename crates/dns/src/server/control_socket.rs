//! The Unix socket on which netpipe's commands and the agent talk to the DNS server, for example to
//! learn that it has caught up with the records. Each connection carries one JSON request and at
//! most one reply.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::DnsServer;
use crate::{DockerEndpointFiles, JoinedDockerEndpoints};
use netpipe_context::agent::{self, DnsControlRequest};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

const MAX_REQUEST_BYTES: u64 = 16 << 10;

pub(super) fn bind(path: &Path) -> io::Result<OwnedFd> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener.into_std()?.into())
}

pub(super) async fn serve(server: &Arc<DnsServer>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let handler = handle_connection(Arc::clone(server), stream);
                tokio::spawn(timeout(REQUEST_TIMEOUT, handler));
            }
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

enum Reply {
    Send(Vec<u8>),
    Close,
    /// Keep the connection open until the process exits, which is what the client waits for.
    CloseAtExit,
}

impl Reply {
    fn json(value: &impl Serialize) -> io::Result<Self> {
        Ok(Self::Send(serde_json::to_vec(value)?))
    }
}

async fn handle_connection(server: Arc<DnsServer>, mut stream: UnixStream) -> io::Result<()> {
    let mut request_bytes = Vec::new();
    (&mut stream).take(MAX_REQUEST_BYTES).read_to_end(&mut request_bytes).await?;
    let request = serde_json::from_slice(&request_bytes)?;

    match run_request(&server, request).await? {
        Reply::Send(bytes) => stream.write_all(&bytes).await?,
        Reply::Close => {}
        Reply::CloseAtExit => std::mem::forget(stream),
    }
    Ok(())
}

/// Carries out a request. Fails only if the reply cannot be serialised.
async fn run_request(server: &DnsServer, request: DnsControlRequest) -> io::Result<Reply> {
    let endpoints = server.names.read_lock().joined.clone();
    if needs_latest_records(&request) {
        server.names.wait_for_latest_records().await;
    }

    match request {
        DnsControlRequest::Lookups => list_looked_up_names(server),
        DnsControlRequest::Ended => list_last_owners_of_freed_addresses(server),
        DnsControlRequest::Warnings => Reply::json(&agent::list_active_warnings()),
        DnsControlRequest::Identity => Ok(Reply::Send(server.identity.clone())),
        // `clients` are about to get the outbound list `list`. Add the addresses that they have
        // already resolved, and that the list allows, to the tenant's firewall.
        DnsControlRequest::Prepare { tenant, clients, list } => {
            let histories = &server.histories;
            let writer = &server.resolved_ips_writer;
            for entries in histories.build_allow_entries_for_resolved_ips(&tenant, &clients, &list)
            {
                let has_record = true;
                writer.write_entries(&tenant, entries, has_record).await;
            }
            Ok(Reply::Close)
        }
        DnsControlRequest::Follow(cookie) => {
            let is_listening = endpoints.request_dns_listener_in_container(cookie).await;
            Reply::json(&is_listening)
        }
        DnsControlRequest::Endpoint(id) => {
            let is_listening = reload_docker_endpoint_from_file(server, &endpoints, &id).await;
            Reply::json(&is_listening)
        }
        DnsControlRequest::FollowAll => {
            queue_resync_of_dns_blocked_containers(server, &endpoints);
            Ok(Reply::Close)
        }
        DnsControlRequest::Claim(project, service) => {
            let state = server.names.read_lock();
            state.owners.record_compose_service(project.as_str(), service.as_str());
            Reply::json(&())
        }
        // Each of these ends the process. `Retire` also returns the containers to their engines'
        // DNS servers.
        DnsControlRequest::Restart | DnsControlRequest::Stop | DnsControlRequest::Retire => {
            let _ = server.shutdown_requests.try_send(request);
            Ok(Reply::CloseAtExit)
        }
    }
}

fn needs_latest_records(request: &DnsControlRequest) -> bool {
    matches!(
        request,
        DnsControlRequest::Lookups
            | DnsControlRequest::Ended
            | DnsControlRequest::Prepare { .. }
            | DnsControlRequest::Follow(_)
    )
}

fn list_looked_up_names(server: &DnsServer) -> io::Result<Reply> {
    let state = server.names.read_lock();
    Reply::json(&server.histories.list_resolved_and_refused_names(&state))
}

fn list_last_owners_of_freed_addresses(server: &DnsServer) -> io::Result<Reply> {
    let state = server.names.read_lock();
    let records = state.last_owners.iter().map(|(_address, record)| record);
    Reply::json(&Vec::from_iter(records))
}

/// Rereads the state file of the endpoint `id`, and reloads its container. Returns whether the
/// server now listens inside that container.
async fn reload_docker_endpoint_from_file(
    server: &DnsServer,
    endpoints: &JoinedDockerEndpoints,
    id: &str,
) -> bool {
    let file = DockerEndpointFiles::new(&server.settings.state_dir).read(id);
    let Some(cookie) = endpoints.update_endpoint(id, file) else {
        return false;
    };
    endpoints.request_dns_listener_in_container(cookie).await
}

/// Schedules a reload of every container in which netpipe has blocked or hidden other DNS servers.
fn queue_resync_of_dns_blocked_containers(server: &DnsServer, endpoints: &JoinedDockerEndpoints) {
    for cookie in server.fallbacks.tracked_netns_cookies() {
        endpoints.notify_container_changed(cookie);
    }
}
