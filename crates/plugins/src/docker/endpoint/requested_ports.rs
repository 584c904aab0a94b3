//! The `-p` options in Docker's calls, and their refusal where netpipe is not the gateway.

use serde_json::Value;

use super::DockerDriverRequest;
use crate::docker::deserialize_request;
use netpipe_base::{Error, Result};
use netpipe_containers::StartingContainer;
use netpipe_containers::ports::DockerPortBinding;
use netpipe_context::Context;
use netpipe_spec::NetworkName;
use netpipe_sys::netns::Netns;

const PORTMAP_OPTION: &str = "com.docker.network.portmap";

pub fn parse_port_bindings(request: &DockerDriverRequest) -> Result<Vec<DockerPortBinding>> {
    // Docker may send `null` or leave the option out if there are no ports.
    let options = request.options.as_ref();
    let portmap = options.and_then(|options| options.get(PORTMAP_OPTION));
    let bindings: Option<Vec<DockerPortBinding>> =
        deserialize_request(portmap.unwrap_or(&Value::Null))?;
    Ok(bindings.unwrap_or_default())
}

pub fn not_the_gateway_error() -> Error {
    Error::usage("ports cannot be published: the gateway of this network is not this host")
        .with_hint("omit them: the container has an address of its own in the network")
}

/// Refuses `-p` at the `Join` of a plain network that gives no default route, unless another network
/// may publish the ports. Docker would ignore them, because it offers ports only to a gateway.
pub(super) fn reject_ports_without_gateway(
    ctx: &Context,
    request: &DockerDriverRequest,
    network: &NetworkName,
    sandbox: &str,
) -> Result<()> {
    if parse_port_bindings(request)?.is_empty() {
        return Ok(());
    }

    let netns = Netns::open(sandbox.as_ref()).ok();
    match netns.and_then(|netns| StartingContainer::find_by_netns_or_none(&netns)) {
        Some(starting) if starting.network_aliases.is_only_in_named_network(network.as_str()) => {
            return Err(not_the_gateway_error());
        }
        Some(_) => {}
        // Before Docker 28, the container's namespace does not exist yet.
        None => ctx.warn(format!(
            "network `{network}` publishes no ports, so a container's -p needs another network"
        )),
    }
    Ok(())
}
