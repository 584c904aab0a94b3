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

use super::Server;
use crate::Sandboxes;
use netpipe_context::agent::{self, DnsRequest};

/// The time for a request and its answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// The pause after a connection could not be accepted, which is for lack of descriptors.
const PAUSE: Duration = Duration::from_secs(1);

/// The most bytes of a request.
const LONGEST: u64 = 16 << 10;

/// Creates the socket, which only root can use.
pub(super) fn bind(path: &Path) -> io::Result<OwnedFd> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener.into_std()?.into())
}

pub(super) async fn serve(server: &Arc<Server>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(timeout(
                PATIENCE,
                answer(Arc::clone(server), stream),
            ))),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn answer(server: Arc<Server>, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    (&mut stream)
        .take(LONGEST)
        .read_to_end(&mut request)
        .await?;
    let (request, joined) = (
        serde_json::from_slice(&request)?,
        server.names.read().joined.clone(),
    );
    if let DnsRequest::Lookups
    | DnsRequest::Ended
    | DnsRequest::Prepare { .. }
    | DnsRequest::Follow(_) = request
    {
        server.names.catch_up().await;
    }
    let answer = match request {
        DnsRequest::Lookups => serde_json::to_vec(&server.histories.report(&server.names.read())),
        DnsRequest::Ended => serde_json::to_vec(&Vec::from_iter(
            server.names.read().ended.iter().map(|it| it.1),
        )),
        DnsRequest::Prepare {
            tenant,
            clients,
            list,
        } => {
            for learnt in server.histories.to_learn(&tenant, &clients, &list) {
                server.learner.learn(&tenant, learnt).await;
            }
            return Ok(());
        }
        DnsRequest::Follow(cookie) => serde_json::to_vec(&joined.is_answered_in(cookie).await),
        DnsRequest::Endpoint(id) => {
            let cookie = joined.set(&id, Sandboxes::new(&server.settings.state_dir).read(&id));
            serde_json::to_vec(&match cookie {
                Some(cookie) => joined.is_answered_in(cookie).await,
                None => false,
            })
        }
        DnsRequest::Claim(project, service) => {
            let owners = &server.names.read().owners;
            owners.note_compose_service(project.as_str(), service.as_str());
            serde_json::to_vec(&())
        }
        DnsRequest::FollowAll => {
            server
                .fallbacks
                .cookies()
                .into_iter()
                .for_each(|it| joined.notify(it));
            return Ok(());
        }
        DnsRequest::Warnings => serde_json::to_vec(&agent::warnings()),
        DnsRequest::Identity => Ok(server.identity.clone()),
        DnsRequest::Restart | DnsRequest::Stop | DnsRequest::Retire => {
            let _ = server.orders.try_send(request);
            // The connection ends with the process, which is what the client waits for.
            std::mem::forget(stream);
            return Ok(());
        }
    };
    stream.write_all(&answer?).await
}
