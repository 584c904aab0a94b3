//! Published ports (`docker run -p`). For each address family, Docker chooses one endpoint of a container for
//! outbound access, and gives it the default route and the ports.
//!
//! Docker passes all ports to each of these endpoints. Docker 29 marks the one that lacks IPv6, but not the one
//! that lacks IPv4, and Docker 28 marks whichever joins second (`sbJoin` in moby's libnetwork/endpoint.go). Docker
//! has set the default routes by then, so those tell the family.

use std::net::IpAddr;

use serde_json::Value;

use super::endpoint::{NetworkOrEndpointRequest, retry_after_deleting_stale};
use super::port_bindings::{self, RequestedPort};
use super::{DockerDriver, deserialize_request, records, service_labels};
use netpipe_attach::multihomed::INTERNAL_DEFAULT_ROUTE_METRIC;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::Container;
use netpipe_containers::StartingContainer;
use netpipe_containers::ports::DockerPortBinding;
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkSpec, Target};
use netpipe_sys::netns::Netns;

const PORTMAP_OPTION: &str = "com.docker.network.portmap";

/// On an endpoint with IPv4, true if another network has the container's default route for IPv6.
const NO_PROXY_6TO4_OPTION: &str = "com.docker.network.driver.private.no_proxy_6to4";

/// `ProgramExternalConnectivity`: records the default routes, and publishes all ports or none.
pub(super) fn program_external_connectivity(
    driver: &DockerDriver,
    ctx: &Context,
    call: NetworkOrEndpointRequest,
) -> Result<()> {
    let endpoint = &call.endpoint;
    let mut options = call.options.unwrap_or_default();
    let asked: Option<Vec<DockerPortBinding>> =
        deserialize_request(&options.remove(PORTMAP_OPTION).unwrap_or_default())?;
    let asked = asked.unwrap_or_default();
    let Some((record, spec)) = records::find_attachment_and_managed_network(ctx, endpoint)? else {
        if asked.is_empty() {
            return Ok(());
        }
        let why = "ports cannot be published: the gateway of this network is not this host";
        let hint = "leave them out: the container has an address of its own in the network";
        return Err(Error::usage(why).with_hint(hint));
    };
    let sandbox = || {
        let joined = driver.sandboxes.read_netns_path(endpoint);
        Netns::open(&joined.or_else(|| record.sandbox.as_ref().and_then(Target::netns_path))?).ok()
    };
    let mut gateways = records::gateways_for_attachment(&spec, &record);
    let is_marked = options.get(NO_PROXY_6TO4_OPTION) == Some(&Value::Bool(true));
    let shares = is_marked && gateways.iter().any(IpAddr::is_ipv4);
    if shares {
        gateways.retain(IpAddr::is_ipv4);
    } else if gateways.len() > 1
        && let Some(routes) =
            sandbox().and_then(|netns| EndpointDefaultRoutes::read(&netns, &record, &spec))
        && !routes.own.is_empty()
    {
        gateways = routes.own;
    }
    let (ports, closed) = partition_publishable_ports(&asked, &record, &gateways, shares)?;
    if let Some(port) = closed.first() {
        let error = port_needs_ipv6_error(port);
        // After a disconnect, Docker only logs an error, and the other ports would be lost too.
        if record.awaits_engine_move() && !may_later_join_ipv6_network(ctx, sandbox().as_ref()) {
            return Err(error);
        }
        ctx.warn(error.to_string());
    }
    if !ports.is_empty() && has_container_exited(ctx, &record) {
        return Ok(());
    }
    if !ports.is_empty()
        && let Some(netns) = sandbox()
    {
        service_labels::move_services_and_ports_to(ctx, &record, netns.cookie()?)?;
        if service_labels::may_later_link_be_backend(ctx, &record, &spec, &netns)? {
            return publish_or_warn_on_conflict(ctx, endpoint, &ports, &gateways);
        }
    }
    retry_after_deleting_stale(driver, ctx, || {
        publish_ports_and_record_gateways(ctx, endpoint, &ports, &gateways)
    })
}

/// Docker takes the endpoints of an ended container away one by one, and passes its ports on to the next each time.
fn has_container_exited(ctx: &Context, record: &AttachmentRecord) -> bool {
    !record.awaits_engine_move()
        && matches!(
            target_state::query_for_record(ctx, record),
            Ok(TargetState::Gone(_))
        )
}

/// [`publish_ports_and_record_gateways`] for an endpoint that cannot share ports, and may have them only until the next one
/// joins.
fn publish_or_warn_on_conflict(
    ctx: &Context,
    endpoint: &str,
    ports: &[RequestedPort],
    gateways: &[IpAddr],
) -> Result<()> {
    match publish_ports_and_record_gateways(ctx, endpoint, ports, gateways) {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            ctx.warn(format!(
                "{error}; a backend shares its ports only if a routed network of its tenant gets the default \
                 route, so give that network a higher `gw_priority` than the others"
            ));
            publish_ports_and_record_gateways(ctx, endpoint, &[], gateways)
        }
        done => done,
    }
}

/// `RevokeExternalConnectivity`: removes Docker's ports and default routes from an endpoint's record.
pub fn revoke_external_connectivity(ctx: &Context, endpoint: &str) -> Result<()> {
    if records::find_attachment_and_managed_network(ctx, endpoint)?.is_none() {
        return Ok(());
    }
    publish_ports_and_record_gateways(ctx, endpoint, &[], &[])
}

/// Publishes a running container's ports on an endpoint that has got a default route without a call. After a
/// restart with `live-restore`, Docker 29 has forgotten which endpoints it has joined, and makes none.
pub(super) fn publish_on_new_default_route_link(
    ctx: &Context,
    container: &Container,
    sandbox: &Target,
) -> Result<()> {
    let Some(netns) = sandbox
        .netns_path()
        .and_then(|path| Netns::open(&path).ok())
    else {
        return Ok(());
    };
    let target = Target::Container(container.name.clone());
    // If Docker moves the routes again meanwhile, its call waits for this lock and has the last word.
    let _lock = ctx.lock_target(&target)?;
    for record in ctx.registry()?.attachments_of_target(&target)? {
        let Some(spec) = records::managed_network_of_attachment(ctx, &record)? else {
            continue;
        };
        let is_complete =
            record.gateways.len() >= records::gateways_for_attachment(&spec, &record).len();
        if is_complete || !record.is_routed_by_docker() || !spec.has_outbound_nat() {
            continue;
        }
        let Some(routes) = EndpointDefaultRoutes::read(&netns, &record, &spec) else {
            continue;
        };
        if routes.own.iter().any(|ip| !record.gateways.contains(ip)) {
            let (ports, _) = partition_publishable_ports(
                &container.ports,
                &record,
                &routes.own,
                routes.ipv6_elsewhere,
            )?;
            publish_ports_and_record_gateways(
                ctx,
                records::endpoint_id_of_attachment(&record),
                &ports,
                &routes.own,
            )?;
        }
    }
    Ok(())
}

/// A container's default routes, as seen from one of its endpoints.
struct EndpointDefaultRoutes {
    /// The gateways of the endpoint that have a default route.
    own: Vec<IpAddr>,
    ipv6_elsewhere: bool,
}

impl EndpointDefaultRoutes {
    /// None if the endpoint's link is not in this namespace.
    fn read(netns: &Netns, record: &AttachmentRecord, spec: &NetworkSpec) -> Option<Self> {
        let (inside, _) = NetnsSnapshot::read(netns, |_| Vec::new()).ok()?;
        let link = inside.link_by_mac(record.mac)?.index;
        let defaults = inside.routes.iter().filter(|route| route.is_default());
        let outbound = defaults.filter(|route| route.metric < INTERNAL_DEFAULT_ROUTE_METRIC);
        let (here, others): (Vec<_>, Vec<_>) = outbound.partition(|route| route.link == link);
        let mut own = records::gateways_for_attachment(spec, record);
        own.retain(|ip| here.iter().any(|route| route.gateway == Some(*ip)));
        Some(Self {
            own,
            ipv6_elsewhere: others.iter().any(|route| route.destination.is_ipv6()),
        })
    }
}

/// The ports of an endpoint that has the default routes by `gateways`, and those that stay closed because no
/// network has the route for IPv6. With `ipv6_elsewhere`, another network has it.
fn partition_publishable_ports(
    asked: &[DockerPortBinding],
    record: &AttachmentRecord,
    gateways: &[IpAddr],
    ipv6_elsewhere: bool,
) -> Result<(Vec<RequestedPort>, Vec<RequestedPort>)> {
    let has_ipv6 = record.addresses.iter().any(|own| own.is_ipv6());
    let mut ports = port_bindings::parse_requested_ports(asked, has_ipv6)?;
    let routes = |ipv6| gateways.iter().any(|ip| ip.is_ipv6() == ipv6);
    match (routes(false), routes(true)) {
        (false, true) => port_bindings::restrict_to_ip_family(&mut ports, true),
        (true, false) if has_ipv6 || ipv6_elsewhere => {
            port_bindings::restrict_to_ip_family(&mut ports, false);
        }
        _ => {}
    }
    let is_open = |port: &RequestedPort| has_ipv6 || port.first.covers_ip_family(false);
    Ok(ports.into_iter().partition(is_open))
}

fn port_needs_ipv6_error(RequestedPort { first, .. }: &RequestedPort) -> Error {
    let address = first.address.map(|ip| ip.to_string()).unwrap_or_default();
    Error::usage(format!(
        "port {}/{} cannot be published at [{address}]: the network has no IPv6, and netpipe does not \
         translate IPv6 to IPv4",
        first.port, first.protocol
    ))
    .with_hint("publish it at an IPv4 address, or use a network that was added with --ipv6")
}

/// Whether Docker may still connect the container in this namespace to a network with IPv6, which then gets
/// the ports of that family. Docker connects a container's networks one by one.
fn may_later_join_ipv6_network(ctx: &Context, sandbox: Option<&Netns>) -> bool {
    let container = sandbox.and_then(StartingContainer::find_by_netns_or_none);
    let container = container.map(|starting| starting.container);
    if container.as_ref().is_some_and(|known| known.networks < 2) {
        return false;
    }
    let id = container.as_ref().map(|known| known.id.as_str());
    let engine = ctx.connect_engine().ok();
    let answer = engine.and_then(|mut engine| engine.has_ipv6_network(id, &ctx.interrupt));
    answer.unwrap_or(true)
}

/// Publishes an endpoint's ports, and records the default routes that Docker sets, for a repair.
fn publish_ports_and_record_gateways(
    ctx: &Context,
    endpoint: &str,
    ports: &[RequestedPort],
    gateways: &[IpAddr],
) -> Result<()> {
    // The agent may rename the record meanwhile.
    while let Some(seen) = records::find_endpoint_attachment(ctx, endpoint)? {
        let _lock = ctx.lock_target(&seen.owner.target)?;
        let now = ctx.registry()?.attachment(&seen.owner)?;
        if let Some(record) = now.filter(|now| now.engine_network == seen.engine_network) {
            let before = port_bindings::choose_host_ports_and_publish(ctx, &record, ports)?;
            let mut after = before.clone();
            (after.default_route, after.gateways) = (!gateways.is_empty(), gateways.to_vec());
            if after != before {
                ctx.registry()?.update_attachment(&before, &after)?;
            }
            break;
        }
    }
    Ok(())
}
