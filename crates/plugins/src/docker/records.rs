//! Finds the records of Docker's networks and endpoints by Docker's ids.

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, NetworkDriverCall};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::keys;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkMembership, EngineNetworkName};
use netpipe_spec::{IfName, LinkArg, NetworkName, NetworkSpec, Target, escape_and_truncate};
use netpipe_tenants::ipam::network::find;

/// The length of the endpoint id's prefix in names.
const SHORT_ID_LEN: usize = 12;

fn to_short_id(id: &str) -> Result<&str> {
    let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let short = id.get(..SHORT_ID_LEN).filter(|_| is_id);
    short.ok_or_else(|| {
        Error::usage(format!(
            "`{}` is no id of Docker's",
            escape_and_truncate(id)
        ))
    })
}

/// An endpoint's link name on the host, until Docker moves it.
pub fn endpoint_link_name(endpoint: &str) -> Result<IfName> {
    format!("npi{}", to_short_id(endpoint)?).parse()
}

/// Docker's call for an endpoint whose container is not known yet.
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
    to_short_id(&network.id)?;
    let registry = ctx.registry()?;
    let key = keys::docker_network_key(&ctx.host, &network.id);
    registry.upsert_record(registry.get_record(&key)?.as_ref(), network)
}

pub fn load_network_record(ctx: &Context, id: &str) -> Result<DockerNetworkRecord> {
    let key = keys::docker_network_key(&ctx.host, id);
    ctx.registry()?.get_record(&key)?.ok_or_else(|| {
        Error::not_found("this network was created with another store than netpipe uses now")
            .with_hint("remove it and create it again: docker network rm, docker network create")
    })
}

/// The served network that a link names.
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

/// The network of an attachment, if it is served.
pub fn managed_network_of_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<NetworkSpec>> {
    let spec = record.network.as_ref().map(|name| find(ctx, name));
    Ok(spec.transpose()?.flatten().filter(NetworkSpec::is_managed))
}

/// The gateways of a served network for an attachment's addresses.
pub fn gateways_for_attachment(spec: &NetworkSpec, record: &AttachmentRecord) -> Vec<IpAddr> {
    let addresses = record.addresses.iter();
    addresses.filter_map(|ip| spec.gateway_for(*ip)).collect()
}

/// The attachment of an endpoint in a served network, and that network.
pub fn find_attachment_and_managed_network(
    ctx: &Context,
    endpoint: &str,
) -> Result<Option<(AttachmentRecord, NetworkSpec)>> {
    let Some(record) = find_endpoint_attachment(ctx, endpoint)? else {
        return Ok(None);
    };
    Ok(managed_network_of_attachment(ctx, &record)?.map(|spec| (record, spec)))
}

pub fn endpoint_id_of_attachment(record: &AttachmentRecord) -> &str {
    let network = record.engine_network.as_ref();
    network.map_or("", |network| &network.container)
}

/// The attachment of an endpoint.
pub fn find_endpoint_attachment(ctx: &Context, endpoint: &str) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_endpoint = |record: &AttachmentRecord| endpoint_id_of_attachment(record) == endpoint;
    // Until its container is known, it has a placeholder name.
    let new =
        registry.attachments_of_target(&driver_call_for_unknown_container(endpoint)?.target)?;
    if let Some(new) = new.into_iter().find(is_endpoint) {
        return Ok(Some(new));
    }
    let named = registry.find_attachments(&[AttachmentFilter::EngineId(endpoint)])?;
    Ok(named.into_iter().next())
}

/// The attachments of all endpoints on this host.
pub fn list_endpoint_attachments(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    ctx.registry()?
        .find_attachments(&[AttachmentFilter::DockerNetwork])
}
