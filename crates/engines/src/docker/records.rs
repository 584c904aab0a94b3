//! Finds the records of Docker's networks and endpoints by Docker's ids.

use std::net::IpAddr;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, DriverCall};
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::keys;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, EngineNetwork, EngineNetworkName};
use netpipe_spec::{IfName, LinkArg, NetworkName, NetworkSpec, Target, shown};
use netpipe_tenants::ipam::network::find;

/// The length of the endpoint id's prefix in names.
const SHORT: usize = 12;

fn short(id: &str) -> Result<&str> {
    let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let short = id.get(..SHORT).filter(|_| is_id);
    short.ok_or_else(|| Error::usage(format!("`{}` is no id of Docker's", shown(id))))
}

/// An endpoint's link name on the host, until Docker moves it.
pub fn link_name(endpoint: &str) -> Result<IfName> {
    format!("npi{}", short(endpoint)?).parse()
}

/// Docker's call for an endpoint whose container is not known yet.
pub fn called(endpoint: &str) -> Result<DriverCall> {
    Ok(DriverCall {
        target: Target::Container(format!("docker-{}", short(endpoint)?)),
        sandbox: None,
        network: EngineNetwork {
            local_address: None,
            name: EngineNetworkName::Docker(None),
            container: endpoint.to_owned(),
            internal: false,
        },
        binds_ports: false,
    })
}

pub fn write_network(ctx: &Context, network: &DockerNetwork) -> Result<()> {
    short(&network.id)?;
    let registry = ctx.registry()?;
    let key = keys::docker_network(&ctx.host, &network.id);
    registry.replace(registry.single(&key)?.as_ref(), network)
}

pub fn network(ctx: &Context, id: &str) -> Result<DockerNetwork> {
    let key = keys::docker_network(&ctx.host, id);
    ctx.registry()?.single(&key)?.ok_or_else(|| {
        Error::not_found("this network was created with another store than netpipe uses now")
            .hint("remove it and create it again: docker network rm, docker network create")
    })
}

/// The served network that a link names.
pub fn served_network(ctx: &Context, link: &LinkArg) -> Result<Option<(NetworkName, NetworkSpec)>> {
    let LinkArg::Network(name) = link else {
        return Ok(None);
    };
    let spec = find(ctx, name)?.filter(NetworkSpec::is_served);
    Ok(spec.map(|spec| (name.clone(), spec)))
}

/// The network of an attachment, if it is served.
pub fn served_by(ctx: &Context, record: &AttachmentRecord) -> Result<Option<NetworkSpec>> {
    let spec = record.network.as_ref().map(|name| find(ctx, name));
    Ok(spec.transpose()?.flatten().filter(NetworkSpec::is_served))
}

/// The gateways of a served network for an attachment's addresses.
pub fn gateways(spec: &NetworkSpec, record: &AttachmentRecord) -> Vec<IpAddr> {
    let addresses = record.addresses.iter();
    addresses.filter_map(|ip| spec.gateway_for(*ip)).collect()
}

/// The attachment of an endpoint in a served network, and that network.
pub fn served(ctx: &Context, endpoint: &str) -> Result<Option<(AttachmentRecord, NetworkSpec)>> {
    let Some(record) = attachment(ctx, endpoint)? else {
        return Ok(None);
    };
    Ok(served_by(ctx, &record)?.map(|spec| (record, spec)))
}

pub fn endpoint_id(record: &AttachmentRecord) -> &str {
    let network = record.engine_network.as_ref();
    network.map_or("", |network| &network.container)
}

/// The attachment of an endpoint.
pub fn attachment(ctx: &Context, endpoint: &str) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_endpoint = |record: &AttachmentRecord| endpoint_id(record) == endpoint;
    // Until its container is known, it has a placeholder name.
    let new = registry.of_target(&called(endpoint)?.target)?;
    if let Some(new) = new.into_iter().find(is_endpoint) {
        return Ok(Some(new));
    }
    let named = registry.select(&[Having::EngineId(endpoint)])?;
    Ok(named.into_iter().next())
}

/// The attachments of all endpoints on this host.
pub fn attachments(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    ctx.registry()?.select(&[Having::DockerNetwork])
}
