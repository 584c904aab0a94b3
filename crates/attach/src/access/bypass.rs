//! Finds the networks of an engine on which a container's access lists do not apply.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_containers::EngineClient;
use netpipe_containers::network_settings::ContainerEndpoint;
use netpipe_context::Context;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec, escape_and_truncate};

/// A warning for each of a container's networks that is not netpipe's. `links` are all its attachments.
pub(super) fn format_bypass_warnings(
    endpoints: &[ContainerEndpoint],
    links: &[AttachmentRecord],
) -> Vec<String> {
    let is_netpipes = |endpoint: &&ContainerEndpoint| {
        let mut own = links.iter().filter_map(|link| link.engine_network.as_ref());
        own.any(|own| {
            let name = own.engine_and_name().map(|(_, name)| name);
            own.container == endpoint.id || name == Some(endpoint.network.as_str())
        })
    };
    let describe = |endpoint: &ContainerEndpoint| {
        format!(
            "its access lists have no effect on network `{}`, which is not netpipe's; connect it only to tenants' networks",
            escape_and_truncate(&endpoint.network)
        )
    };
    let foreign = endpoints.iter().filter(|it| !is_netpipes(it));
    foreign.map(describe).collect()
}

/// Whether a link is in a network that has default lists.
pub(super) fn network_has_default_lists(
    networks: &BTreeMap<NetworkName, NetworkSpec>,
    link: &AttachmentRecord,
) -> bool {
    let network = link.network.as_ref().and_then(|name| networks.get(name));
    network.is_some_and(|network| !network.default_access_lists().is_empty())
}

/// The warnings for a link that a command has just given access lists. The caller holds no lock of its target.
pub fn find_bypass_warnings(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let Some(id) = &record.container else {
        return Ok(Vec::new());
    };
    if record.own_access_lists().is_empty() || ctx.origin.is_from_engine() {
        return Ok(Vec::new());
    }

    let socket = record
        .engine
        .as_ref()
        .map(|it| ctx.resolve_engine_socket(it));
    let container =
        EngineClient::from_url(socket.as_deref())?.find_container(id, &ctx.interrupt)?;
    let endpoints = container.endpoints.iter().map(|it| it.id.as_str());
    let ids = endpoints.chain([id.as_str()]).filter(|id| !id.is_empty());
    let links = ctx
        .registry()?
        .find_attachments(&Vec::from_iter(ids.map(AttachmentFilter::EngineId)))?;
    Ok(format_bypass_warnings(&container.endpoints, &links))
}
