//! Lists the containers of this host's running engines, for the upkeep of name claims.

use std::path::PathBuf;

use netpipe_base::Result;
use netpipe_containers::{EngineClient, ListedContainer, engine_socket, engine_status};
use netpipe_context::Context;

pub(super) struct EngineContainerListing {
    pub client: EngineClient,
    pub containers: Vec<ListedContainer>,
}

pub(super) fn list_containers_by_engine(
    ctx: &Context,
    sockets: &[PathBuf],
) -> Result<Vec<EngineContainerListing>> {
    let mut engines = Vec::new();
    for socket in sockets {
        if engine_status::is_engine_running(socket) {
            let mut client = EngineClient::from_url(Some(&socket.display().to_string()))?;
            let containers = client.list_containers(&[], &ctx.interrupt)?;
            engines.push(EngineContainerListing { client, containers });
        }
    }
    Ok(engines)
}

/// Returns the sockets of the engines that a command can ask.
pub fn list_default_engine_sockets(ctx: &Context) -> Vec<PathBuf> {
    let mut sockets = engine_socket::sockets_to_watch(ctx.engine.as_deref()).unwrap_or_default();
    let selected = engine_socket::find(ctx.engine.as_deref()).ok();
    let selected = selected.filter(|socket| !sockets.contains(socket));
    sockets.extend(selected);
    sockets
}
