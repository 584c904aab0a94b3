//! Finds and removes the Docker networks that get their links or addresses from netpipe, for
//! `netpipe setup --undo --all`.
//!
//! Docker calls the agent's plugin to remove such a network, so after the uninstall the user would
//! be stuck with it. The networks are therefore removed while the agent still runs.

use std::fmt;
use std::path::PathBuf;

use netpipe_base::{Error, Result};
use netpipe_containers::engine_socket;
use netpipe_context::{Context, agent};
use netpipe_plugins::docker::mirrored_network;
use netpipe_spec::escape_and_truncate;

pub(super) struct DockerNetworkToRemove {
    socket: PathBuf,
    name: String,
    containers: Vec<String>,
}

impl fmt::Display for DockerNetworkToRemove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Docker's network {}", escape_and_truncate(&self.name))?;
        if !self.containers.is_empty() {
            let names: Vec<_> =
                self.containers.iter().map(|name| escape_and_truncate(name)).collect();
            write!(f, ", which disconnects {}", names.join(", "))?;
        }
        Ok(())
    }
}

/// Returns the sockets at which a Docker daemon is running: among those that the agent knows, or
/// else the one that netpipe finds itself.
fn list_sockets_of_running_docker_daemons(ctx: &Context) -> Vec<PathBuf> {
    let mut sockets =
        agent::query_status(&ctx.state_dir).map_or_else(|_| Vec::new(), |status| status.engines);
    if sockets.is_empty() {
        sockets.extend(engine_socket::find(ctx.engine.as_deref()));
    }

    mirrored_network::running_docker_sockets(&sockets).cloned().collect()
}

fn list_netpipe_networks(ctx: &Context) -> Result<Vec<DockerNetworkToRemove>> {
    let mut networks = Vec::new();
    for socket in &list_sockets_of_running_docker_daemons(ctx) {
        let mut engine = mirrored_network::connect_to_engine(socket)?;
        let names = engine.list_networks_using_plugin(&ctx.interrupt);
        let names = names.ok_or_else(|| Error::unreachable("Docker does not list its networks"))?;
        for name in names {
            networks.push(DockerNetworkToRemove {
                socket: socket.clone(),
                containers: engine.list_containers_in_network(&name, &ctx.interrupt)?,
                name,
            });
        }
    }
    Ok(networks)
}

/// Lists the Docker networks that use netpipe's plugin.
///
/// # Errors
/// A conflict if Docker has netpipe networks that it cannot remove, because Docker or the agent is
/// stopped.
pub(super) fn list_networks_or_fail_if_daemon_down(
    ctx: &Context,
) -> Result<Vec<DockerNetworkToRemove>> {
    let networks = list_netpipe_networks(ctx)?;
    let is_plugin_running =
        agent::query_status(&ctx.state_dir).is_ok_and(|status| status.docker_plugin);
    if !networks.is_empty() && !is_plugin_running {
        let message =
            "Docker can remove its netpipe networks only while the agent's plugin is running";
        return Err(Error::conflict(message).with_hint("run `netpipe setup` first"));
    }

    // A stopped Docker lists nothing, so consult netpipe's own records of its networks.
    let is_docker_stopped = list_sockets_of_running_docker_daemons(ctx).is_empty()
        && mirrored_network::is_docker_installed();
    if is_docker_stopped && !ctx.registry()?.docker_networks()?.is_empty() {
        let message = "Docker has netpipe networks, and cannot remove them while it is stopped";
        return Err(Error::conflict(message).with_hint("start Docker first"));
    }

    Ok(networks)
}

pub(super) fn remove_netpipe_networks(ctx: &Context) -> Result<()> {
    for network in list_netpipe_networks(ctx)? {
        let mut engine = mirrored_network::connect_to_engine(&network.socket)?;
        let name = &network.name;
        for container in &network.containers {
            // Ignore errors: the container may have been removed meanwhile. If it is still
            // connected, removing the network fails below.
            let _ = engine.disconnect_container(name, container, &ctx.interrupt);
        }

        let context = format!("cannot remove Docker's network `{}`", escape_and_truncate(name));
        let removed = engine.remove_network(name, &ctx.interrupt);
        removed.map_err(|error| error.with_prefix(&context))?;
    }
    Ok(())
}
