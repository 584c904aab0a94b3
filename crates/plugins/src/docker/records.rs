//! Finds netpipe's records for the networks and endpoints that Docker's calls name by their IDs.
//!
//! Docker does not tell a driver the container's name. So the record of the endpoint
//! `3f2a9c81d4e7…` starts out under the placeholder `docker-3f2a9c81d4e7`, and is renamed once the
//! container is known.

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, NetworkDriverCall};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::keys;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkMembership, EngineNetworkName};
use netpipe_spec::{IfName, LinkArg, NetworkName, NetworkSpec, Target, escape_and_truncate};
use netpipe_tenants::ipam::network::find;

/// How many characters of an endpoint ID are used in link and target names.
const SHORT_ID_LEN: usize = 12;

fn to_short_id(id: &str) -> Result<&str> {
    let is_hex = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    match id.get(..SHORT_ID_LEN) {
        Some(short_id) if is_hex => Ok(short_id),
        _ => Err(Error::usage(format!("`{}` is not a valid Docker ID", escape_and_truncate(id)))),
    }
}

/// Returns the name that an endpoint's link has on the host, until Docker moves it.
pub fn endpoint_link_name(endpoint: &str) -> Result<IfName> {
    format!("npi{}", to_short_id(endpoint)?).parse()
}

/// Builds the driver call for an endpoint whose container is not known yet, with a placeholder as
/// the container's name.
pub fn driver_call_for_unknown_container(endpoint: &str) -> Result<NetworkDriverCall> {
    Ok(NetworkDriverCall {
        target: Target::Container(format!("docker-{}", to_short_id(endpoint)?)),
        sandbox: None,
        network: EngineNetworkMembership {
            local_address: None,
            name: EngineNetworkName::Docker(None),
            container: endpoint.to_owned(),
            internal: false,
        },
        binds_ports: false,
    })
}

pub fn write_network_record(ctx: &Context, network: &DockerNetworkRecord) -> Result<()> {
    // `to_short_id` is called only to reject a malformed ID.
    to_short_id(&network.id)?;
    let registry = ctx.registry()?;
    let key = keys::docker_network_key(&ctx.host, &network.id);
    registry.upsert_record(registry.get_record(&key)?.as_ref(), network)
}

pub fn load_network_record(ctx: &Context, id: &str) -> Result<DockerNetworkRecord> {
    let key = keys::docker_network_key(&ctx.host, id);
    ctx.registry()?.get_record(&key)?.ok_or_else(|| {
        Error::not_found("this network was created with a different store than netpipe uses now")
            .with_hint("remove it and create it again: docker network rm, docker network create")
    })
}

/// Returns the network that a `net:NAME` link argument names, if netpipe provides its gateway.
pub fn managed_network_named_by_link_arg(
    ctx: &Context,
    link: &LinkArg,
) -> Result<Option<(NetworkName, NetworkSpec)>> {
    let LinkArg::Network(name) = link else {
        return Ok(None);
    };
    let spec = find(ctx, name)?.filter(NetworkSpec::is_managed);
    Ok(spec.map(|spec| (name.clone(), spec)))
}

/// Returns the attachment's network, if netpipe provides its gateway.
pub fn managed_network_of_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let Some(name) = &record.network else {
        return Ok(None);
    };
    Ok(find(ctx, name)?.filter(NetworkSpec::is_managed))
}

/// Returns the next hop of the default route for each of the attachment's addresses.
pub fn gateways_for_attachment(spec: &NetworkSpec, record: &AttachmentRecord) -> Vec<IpAddr> {
    record.addresses.iter().filter_map(|ip| spec.default_gateway_for(*ip)).collect()
}

/// Returns an endpoint's attachment and its network, or `None` unless netpipe provides that
/// network's gateway.
pub fn find_attachment_and_managed_network(
    ctx: &Context,
    endpoint: &str,
) -> Result<Option<(AttachmentRecord, NetworkSpec)>> {
    let Some(record) = find_endpoint_attachment(ctx, endpoint)? else {
        return Ok(None);
    };
    Ok(managed_network_of_attachment(ctx, &record)?.map(|spec| (record, spec)))
}

/// Returns the Docker endpoint ID of an attachment, which is stored in place of a container ID.
/// Returns an empty string if the attachment is not in an engine's network.
pub fn endpoint_id_of_attachment(record: &AttachmentRecord) -> &str {
    let network = record.engine_network.as_ref();
    network.map_or("", |network| &network.container)
}

pub fn find_endpoint_attachment(ctx: &Context, endpoint: &str) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_endpoint = |record: &AttachmentRecord| endpoint_id_of_attachment(record) == endpoint;

    // Until the endpoint's container is known, the record is stored under a placeholder name.
    let unnamed =
        registry.attachments_of_target(&driver_call_for_unknown_container(endpoint)?.target)?;
    if let Some(record) = unnamed.into_iter().find(is_endpoint) {
        return Ok(Some(record));
    }

    let named = registry.find_attachments(&[AttachmentFilter::EngineId(endpoint)])?;
    Ok(named.into_iter().next())
}

pub fn list_endpoint_attachments(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    ctx.registry()?.find_attachments(&[AttachmentFilter::DockerNetwork])
}
