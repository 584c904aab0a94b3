//! The socket at which the agent and commands talk to the DNS server.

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

/// The time for a request and its answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a connection could not be accepted, which is for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The most bytes of a request.
const MAX_REQUEST_BYTES: u64 = 16 << 10;

/// Creates the socket, which only root can use.
pub(super) fn bind(path: &Path) -> io::Result<OwnedFd> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener.into_std()?.into())
}

pub(super) async fn serve(server: &Arc<DnsServer>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(timeout(
                REQUEST_TIMEOUT,
                handle_request(Arc::clone(server), stream),
            ))),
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
    if let DnsControlRequest::Lookups
    | DnsControlRequest::Ended
    | DnsControlRequest::Prepare { .. }
    | DnsControlRequest::Follow(_) = request
    {
        server.names.wait_for_latest_records().await;
    }
    let answer = match request {
        DnsControlRequest::Lookups => serde_json::to_vec(
            &server
                .histories
                .list_resolved_and_refused_names(&server.names.read_lock()),
        ),
        DnsControlRequest::Ended => serde_json::to_vec(&Vec::from_iter(
            server.names.read_lock().ended.iter().map(|it| it.1),
        )),
        DnsControlRequest::Prepare {
            tenant,
            clients,
            list,
        } => {
            for learnt in server
                .histories
                .build_resolved_ip_entries(&tenant, &clients, &list)
            {
                server.learner.write_entries(&tenant, learnt).await;
            }
            return Ok(());
        }
        DnsControlRequest::Follow(cookie) => {
            serde_json::to_vec(&joined.request_container_listener(cookie).await)
        }
        DnsControlRequest::Endpoint(id) => {
            let cookie = joined.update_endpoint(
                &id,
                DockerEndpointFiles::new(&server.settings.state_dir).read(&id),
            );
            serde_json::to_vec(&match cookie {
                Some(cookie) => joined.request_container_listener(cookie).await,
                None => false,
            })
        }
        DnsControlRequest::Claim(project, service) => {
            let owners = &server.names.read_lock().owners;
            owners.record_compose_service(project.as_str(), service.as_str());
            serde_json::to_vec(&())
        }
        DnsControlRequest::FollowAll => {
            server
                .fallbacks
                .tracked_netns_cookies()
                .into_iter()
                .for_each(|it| joined.notify_container_changed(it));
            return Ok(());
        }
        DnsControlRequest::Warnings => serde_json::to_vec(&agent::list_active_warnings()),
        DnsControlRequest::Identity => Ok(server.identity.clone()),
        DnsControlRequest::Restart | DnsControlRequest::Stop | DnsControlRequest::Retire => {
            let _ = server.orders.try_send(request);
            // The connection ends with the process, which is what the client waits for.
            std::mem::forget(stream);
            return Ok(());
        }
    };
    stream.write_all(&answer?).await
}
