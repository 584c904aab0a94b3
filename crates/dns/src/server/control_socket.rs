//! The Unix socket on which the agent and commands send control requests to the DNS server.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::DnsServer;
use crate::DockerEndpointFiles;
use netpipe_context::agent::{self, DnsControlRequest};

/// The time limit for reading a control request and writing its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum size of a control request, in bytes.
const MAX_REQUEST_BYTES: u64 = 16 << 10;

/// Binds the control socket, with permissions that let only its owner use it.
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
                let request = handle_request(Arc::clone(server), stream);
                tokio::spawn(timeout(REQUEST_TIMEOUT, request));
            }
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn handle_request(server: Arc<DnsServer>, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    (&mut stream)
        .take(MAX_REQUEST_BYTES)
        .read_to_end(&mut request)
        .await?;
    let request = serde_json::from_slice(&request)?;

    let joined = server.names.read_lock().joined.clone();
    let needs_latest_records = matches!(
        request,
        DnsControlRequest::Lookups
            | DnsControlRequest::Ended
            | DnsControlRequest::Prepare { .. }
            | DnsControlRequest::Follow(_)
    );
    if needs_latest_records {
        server.names.wait_for_latest_records().await;
    }

    let answer = match request {
        DnsControlRequest::Lookups => {
            let state = server.names.read_lock();
            serde_json::to_vec(&server.histories.list_resolved_and_refused_names(&state))
        }
        DnsControlRequest::Ended => {
            let state = server.names.read_lock();
            let records = state.last_owners.iter().map(|(_, record)| record);
            serde_json::to_vec(&Vec::from_iter(records))
        }
        DnsControlRequest::Prepare {
            tenant,
            clients,
            list,
        } => {
            for entries in server
                .histories
                .build_resolved_ip_entries(&tenant, &clients, &list)
            {
                server
                    .resolved_ips_writer
                    .write_entries(&tenant, entries)
                    .await;
            }
            return Ok(());
        }
        DnsControlRequest::Follow(cookie) => {
            serde_json::to_vec(&joined.request_container_listener(cookie).await)
        }
        DnsControlRequest::Endpoint(id) => {
            let file = DockerEndpointFiles::new(&server.settings.state_dir).read(&id);
            let is_listening = match joined.update_endpoint(&id, file) {
                Some(cookie) => joined.request_container_listener(cookie).await,
                None => false,
            };
            serde_json::to_vec(&is_listening)
        }
        DnsControlRequest::Claim(project, service) => {
            let owners = &server.names.read_lock().owners;
            owners.record_compose_service(project.as_str(), service.as_str());
            serde_json::to_vec(&())
        }
        DnsControlRequest::FollowAll => {
            for cookie in server.fallbacks.tracked_netns_cookies() {
                joined.notify_container_changed(cookie);
            }
            return Ok(());
        }
        DnsControlRequest::Warnings => serde_json::to_vec(&agent::list_active_warnings()),
        DnsControlRequest::Identity => Ok(server.identity.clone()),
        DnsControlRequest::Restart | DnsControlRequest::Stop | DnsControlRequest::Retire => {
            let _ = server.shutdown_requests.try_send(request);
            // Leak the stream, so that it closes only when the process exits, which is what the
            // client waits for.
            std::mem::forget(stream);
            return Ok(());
        }
    };
    stream.write_all(&answer?).await
}
