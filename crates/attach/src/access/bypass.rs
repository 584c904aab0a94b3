//! Warns when a container has a second way in or out that its access lists do not cover.
//!
//! An *access list* such as `5432 from app` says which clients may connect to a container, or where
//! it may connect. netpipe enforces it on its own networks. If the container `db` is also on
//! Docker's default network `bridge`, then any neighbour there can still reach it, and so
//! *bypasses* the list.
//!
//! The engine reports one *endpoint* for each network that the container is on. Each endpoint that
//! does not correspond to one of netpipe's attachments gets a warning.

use std::collections::BTreeMap;

use netpipe_base::Result;
use netpipe_containers::EngineClient;
use netpipe_containers::network_settings::ContainerEndpoint;
use netpipe_context::Context;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec, escape_and_truncate};

/// Returns a warning for each of the container's networks on which the attachment's own access
/// lists do not apply.
///
/// The caller must not hold the target's lock, because this asks the container engine. Returns no
/// warnings if the request comes from an engine.
pub fn find_bypass_warnings(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let Some(id) = &record.container else {
        return Ok(Vec::new());
    };
    // Without lists there is nothing to bypass. And an engine that has called netpipe may keep the
    // container locked until the call ends, so it cannot be asked now.
    if record.own_access_lists().is_empty() || ctx.origin.is_from_engine() {
        return Ok(Vec::new());
    }

    let socket = record
        .engine
        .as_ref()
        .map(|engine| ctx.resolve_engine_socket(engine));
    let container =
        EngineClient::from_url(socket.as_deref())?.find_container(id, &ctx.interrupt)?;

    // Find the container's attachments, which are recorded under its id or an endpoint's id.
    let endpoint_ids = container
        .endpoints
        .iter()
        .map(|endpoint| endpoint.id.as_str());
    let ids = endpoint_ids
        .chain([id.as_str()])
        .filter(|id| !id.is_empty());
    let links = ctx
        .registry()?
        .find_attachments(&Vec::from_iter(ids.map(AttachmentFilter::EngineId)))?;
    Ok(format_bypass_warnings(&container.endpoints, &links))
}

/// Returns a warning for each of a container's networks that netpipe does not manage. `links` are
/// all attachments of the container.
pub(super) fn format_bypass_warnings(
    endpoints: &[ContainerEndpoint],
    links: &[AttachmentRecord],
) -> Vec<String> {
    let describe = |endpoint: &ContainerEndpoint| {
        format!(
            "its access lists have no effect on network `{}`, which is not managed by netpipe; \
             connect it only to tenants' networks",
            escape_and_truncate(&endpoint.network)
        )
    };
    endpoints
        .iter()
        .filter(|endpoint| !is_managed_by_netpipe(endpoint, links))
        .map(describe)
        .collect()
}

/// Returns whether one of the attachments `links` is the link of this endpoint.
fn is_managed_by_netpipe(endpoint: &ContainerEndpoint, links: &[AttachmentRecord]) -> bool {
    let mut memberships = links.iter().filter_map(|link| link.engine_network.as_ref());
    memberships.any(|membership| {
        let network_name = membership.engine_and_name().map(|(_engine, name)| name);
        // `container` is the id that the engine passed to netpipe, which may be an endpoint's id.
        membership.container == endpoint.id || network_name == Some(endpoint.network.as_str())
    })
}

/// Returns whether an attachment is in a network that has default access lists.
pub(super) fn network_has_default_lists(
    networks: &BTreeMap<NetworkName, NetworkSpec>,
    link: &AttachmentRecord,
) -> bool {
    let network = link.network.as_ref().and_then(|name| networks.get(name));
    network.is_some_and(|network| !network.default_access_lists().is_empty())
}
