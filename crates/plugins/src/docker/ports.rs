//! Publishes a container's ports for `docker run -p`.
//!
//! For IPv4 and for IPv6, Docker gives one of a container's endpoints the default route and the
//! ports. It chooses again whenever the container joins or leaves a network, so the ports can move
//! while the container runs.
//!
//! Suppose a container gets IPv4 from one network and IPv6 from another. Docker passes all ports to
//! both endpoints, and does not reliably say which family each is meant to handle.
//! `NO_PROXY_6TO4_OPTION` marks an IPv4-only role, but nothing marks an IPv6-only role, and Docker
//! 28 sets the option on whichever endpoint joins second (`sbJoin` in moby's
//! libnetwork/endpoint.go). So netpipe also looks at the container's default routes, which Docker
//! has set by then.
//!
//! Only the backends of one service can publish the same host port.

use std::net::IpAddr;

use serde_json::Value;

use super::endpoint::{
    DockerDriverRequest, not_the_gateway_error, parse_port_bindings,
    retry_conflict_after_endpoint_cleanup,
};
use super::port_bindings::{self, RequestedPort};
use super::{DockerDriver, records, service_labels};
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

/// Docker's option that is true on an IPv4 endpoint if another network has the container's IPv6
/// default route.
const NO_PROXY_6TO4_OPTION: &str = "com.docker.network.driver.private.no_proxy_6to4";

/// Handles `ProgramExternalConnectivity`: records the default routes, and publishes the ports of
/// the address families in which this endpoint has the default route.
///
/// Some cases are special:
/// - netpipe is not the network's gateway: any `-p` is an error.
/// - A port is on an IPv6 address, and the endpoint has none: that is an error or a warning.
/// - The container has exited: nothing is published.
/// - A later network may make the container a service's backend: a port conflict is only a warning.
pub(super) fn program_external_connectivity(
    driver: &DockerDriver,
    ctx: &Context,
    request: DockerDriverRequest,
) -> Result<()> {
    let endpoint = &request.endpoint;
    let bindings = parse_port_bindings(&request)?;
    let options = request.options.unwrap_or_default();

    // netpipe can forward ports only in a network whose gateway it provides.
    let Some((record, network_spec)) = records::find_attachment_and_managed_network(ctx, endpoint)?
    else {
        if bindings.is_empty() {
            return Ok(());
        }
        return Err(not_the_gateway_error());
    };

    let open_netns = || open_container_netns(driver, endpoint, &record);

    let is_flagged_ipv4_only = options.get(NO_PROXY_6TO4_OPTION) == Some(&Value::Bool(true));
    let default_routes =
        EndpointDefaultRoutes::infer(&record, &network_spec, is_flagged_ipv4_only, open_netns);
    let endpoint_ports = select_ports_for_endpoint(&bindings, &record, &default_routes)?;
    if let Some(port) = endpoint_ports.needing_ipv6.first() {
        let error = port_needs_ipv6_error(port);
        // The user has published a port on an IPv6 address, but this network has no IPv6. That
        // fails only if the container is starting, and no network that it joins later can take the
        // port. After a disconnect it is only a warning, because Docker would merely log the error,
        // and the other ports would be lost too.
        if is_container_starting(&record)
            && !may_later_join_ipv6_network(ctx, open_netns().as_ref())
        {
            return Err(error);
        }
        ctx.warn(error.to_string());
    }

    let has_ports = !endpoint_ports.publishable.is_empty();
    if has_ports && has_container_exited(ctx, &record) {
        return Ok(());
    }
    if has_ports && let Some(netns) = open_netns() {
        service_labels::move_services_and_ports_to(ctx, &record, netns.cookie()?)?;
        if service_labels::may_later_link_be_backend(ctx, &record, &network_spec, &netns)? {
            return publish_or_warn_on_conflict(
                ctx,
                endpoint,
                &endpoint_ports.publishable,
                &default_routes.gateways,
            );
        }
    }

    // A conflict may be with an exited container whose endpoint Docker has not deleted.
    retry_conflict_after_endpoint_cleanup(driver, ctx, || {
        publish_ports_and_record_gateways(
            ctx,
            endpoint,
            &endpoint_ports.publishable,
            &default_routes.gateways,
        )
    })
}

fn open_container_netns(
    driver: &DockerDriver,
    endpoint: &str,
    record: &AttachmentRecord,
) -> Option<Netns> {
    let path = match driver.sandboxes.read_netns_path(endpoint) {
        Some(joined_path) => joined_path,
        None => record.sandbox.as_ref()?.netns_path()?,
    };
    Netns::open(&path).ok()
}

/// Returns whether the endpoint's container is still starting: until Docker reports the start, the
/// record does not say where the link was moved.
fn is_container_starting(record: &AttachmentRecord) -> bool {
    record.awaits_engine_move()
}

/// Returns whether the endpoint's container has exited. Docker removes an exited container's
/// endpoints one by one, and passes its ports on to the next endpoint each time.
fn has_container_exited(ctx: &Context, record: &AttachmentRecord) -> bool {
    !is_container_starting(record)
        && matches!(target_state::query_for_record(ctx, record), Ok(TargetState::Gone(_)))
}

/// Publishes an endpoint's ports and records its gateways. On a port conflict, warns and publishes
/// no ports instead of failing.
///
/// Used when the container is a service's backend, but this endpoint's network cannot have
/// backends. Docker may still move the ports to a later endpoint, which can share them with the
/// service's other containers.
fn publish_or_warn_on_conflict(
    ctx: &Context,
    endpoint: &str,
    ports: &[RequestedPort],
    gateways: &[IpAddr],
) -> Result<()> {
    match publish_ports_and_record_gateways(ctx, endpoint, ports, gateways) {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            ctx.warn(format!(
                "{error}; a backend shares its ports only if a routed network of its tenant \
                 gets the default route, so give that network a higher `gw_priority` than the \
                 others"
            ));
            publish_ports_and_record_gateways(ctx, endpoint, &[], gateways)
        }
        result => result,
    }
}

/// Handles `RevokeExternalConnectivity`: removes Docker's ports and default routes from an
/// endpoint's record.
pub fn revoke_external_connectivity(ctx: &Context, endpoint: &str) -> Result<()> {
    if records::find_attachment_and_managed_network(ctx, endpoint)?.is_none() {
        return Ok(());
    }
    publish_ports_and_record_gateways(ctx, endpoint, &[], &[])
}

/// Publishes a running container's ports on an endpoint that got a default route without a driver
/// call.
///
/// After a restart with `live-restore`, Docker 29 has forgotten which endpoints it joined, and
/// makes no such call.
pub(super) fn publish_on_new_default_route_link(
    ctx: &Context,
    container: &Container,
    sandbox: &Target,
) -> Result<()> {
    let Some(netns) = sandbox.netns_path().and_then(|path| Netns::open(&path).ok()) else {
        return Ok(());
    };

    let target = Target::Container(container.name.clone());
    // If Docker moves the default routes again meanwhile, its driver call waits for this lock, and
    // so takes effect last.
    let _lock = ctx.lock_target(&target)?;
    for record in ctx.registry()?.attachments_of_target(&target)? {
        if let Some(routes) = find_unrecorded_default_routes(ctx, &record, &netns)? {
            let ports = select_ports_for_endpoint(&container.ports, &record, &routes)?;
            let endpoint = records::endpoint_id_of_attachment(&record);
            publish_ports_and_record_gateways(ctx, endpoint, &ports.publishable, &routes.gateways)?;
        }
    }
    Ok(())
}

/// Returns the endpoint's default routes, if it can publish ports and has a default route that its
/// record lacks.
fn find_unrecorded_default_routes(
    ctx: &Context,
    record: &AttachmentRecord,
    netns: &Netns,
) -> Result<Option<EndpointDefaultRoutes>> {
    let Some(spec) = records::managed_network_of_attachment(ctx, record)? else {
        return Ok(None);
    };
    let possible_gateways = records::gateways_for_attachment(&spec, record);
    let has_all_gateways = record.gateways.len() >= possible_gateways.len();
    if has_all_gateways
        || !record.are_default_routes_managed_by_docker()
        || !spec.has_outbound_nat()
    {
        return Ok(None);
    }

    let Some(routes) = EndpointDefaultRoutes::read(netns, record, &spec) else {
        return Ok(None);
    };
    let has_new_gateway = routes.gateways.iter().any(|ip| !record.gateways.contains(ip));
    Ok(has_new_gateway.then_some(routes))
}

/// A container's default routes, as seen from one of its endpoints.
struct EndpointDefaultRoutes {
    /// The gateways of the endpoint that have a default route.
    gateways: Vec<IpAddr>,
    /// Whether another link has the container's IPv6 default route.
    ipv6_elsewhere: bool,
}

impl EndpointDefaultRoutes {
    /// Works out which default routes Docker's call is about.
    ///
    /// `is_flagged_ipv4_only` is the value of `NO_PROXY_6TO4_OPTION`. The namespace is opened only
    /// if the endpoint has several gateways, because Docker may then have chosen it for just one of
    /// them.
    fn infer(
        record: &AttachmentRecord,
        spec: &NetworkSpec,
        is_flagged_ipv4_only: bool,
        open_netns: impl Fn() -> Option<Netns>,
    ) -> Self {
        let mut gateways = records::gateways_for_attachment(spec, record);
        // Trust Docker's IPv4-only flag only if the endpoint has an IPv4 gateway.
        if is_flagged_ipv4_only && gateways.iter().any(IpAddr::is_ipv4) {
            gateways.retain(IpAddr::is_ipv4);
            return Self { gateways, ipv6_elsewhere: true };
        }

        // With gateways in both families, the container's real routes show which ones Docker uses.
        if gateways.len() > 1
            && let Some(netns) = open_netns()
            && let Some(actual) = Self::read(&netns, record, spec)
            && !actual.gateways.is_empty()
        {
            gateways = actual.gateways;
        }
        Self { gateways, ipv6_elsewhere: false }
    }

    /// Reads the default routes in `netns`, except those of internal networks. Returns `None` if
    /// the namespace cannot be read, or the endpoint's link is not in it.
    fn read(netns: &Netns, record: &AttachmentRecord, spec: &NetworkSpec) -> Option<Self> {
        let (netns_state, _) = NetnsSnapshot::read(netns, |_| Vec::new()).ok()?;
        let link_index = netns_state.link_by_mac(record.mac)?.index;
        // The default routes of internal networks are recognised by their high metric.
        let (via_endpoint, via_other_links): (Vec<_>, Vec<_>) = netns_state
            .routes
            .iter()
            .filter(|route| route.is_default() && route.metric < INTERNAL_DEFAULT_ROUTE_METRIC)
            .partition(|route| route.link == link_index);

        let mut gateways = records::gateways_for_attachment(spec, record);
        gateways.retain(|ip| via_endpoint.iter().any(|route| route.gateway == Some(*ip)));
        Some(Self {
            gateways,
            ipv6_elsewhere: via_other_links.iter().any(|route| route.destination.is_ipv6()),
        })
    }
}

/// The ports that one endpoint is responsible for. Ports that are left to another network are in
/// neither list.
struct EndpointPorts {
    publishable: Vec<RequestedPort>,
    /// The ports on IPv6 host addresses, if the endpoint has no IPv6 address.
    needing_ipv6: Vec<RequestedPort>,
}

fn select_ports_for_endpoint(
    bindings: &[DockerPortBinding],
    record: &AttachmentRecord,
    routes: &EndpointDefaultRoutes,
) -> Result<EndpointPorts> {
    let has_ipv6_address = record.addresses.iter().any(|address| address.is_ipv6());
    let mut ports = port_bindings::parse_requested_ports(bindings, has_ipv6_address)?;

    let routes_ipv4 = routes.gateways.iter().any(IpAddr::is_ipv4);
    let routes_ipv6 = routes.gateways.iter().any(IpAddr::is_ipv6);
    let takes_only_ipv6 = routes_ipv6 && !routes_ipv4;
    // An endpoint that routes only IPv4 leaves the IPv6 ports to another network. But if it has no
    // IPv6 address and no other link routes IPv6, those ports are kept, so that they are reported
    // as needing IPv6.
    let takes_only_ipv4 =
        routes_ipv4 && !routes_ipv6 && (has_ipv6_address || routes.ipv6_elsewhere);
    if takes_only_ipv6 || takes_only_ipv4 {
        port_bindings::restrict_to_ip_family(&mut ports, takes_only_ipv6);
    }

    let (publishable, needing_ipv6) =
        ports.into_iter().partition(|port| has_ipv6_address || port.covers_ipv4());
    Ok(EndpointPorts { publishable, needing_ipv6 })
}

fn port_needs_ipv6_error(RequestedPort { first, .. }: &RequestedPort) -> Error {
    let address = first.address.map_or_default(|ip| ip.to_string());
    Error::usage(format!(
        "port {}/{} cannot be published at [{address}]: the network has no IPv6, and netpipe \
         does not translate IPv6 to IPv4",
        first.container_port, first.protocol
    ))
    .with_hint("publish it at an IPv4 address, or use a network that was added with --ipv6")
}

/// Returns whether Docker may still connect the container with the network namespace `sandbox` to
/// an IPv6 network, which would then get the IPv6 ports.
///
/// Docker connects a container's networks one by one. Returns `true` if Docker cannot be queried.
fn may_later_join_ipv6_network(ctx: &Context, sandbox: Option<&Netns>) -> bool {
    let container = sandbox.and_then(StartingContainer::find_by_netns_or_none);
    let container = container.map(|starting| starting.container);
    if container.as_ref().is_some_and(|container| container.networks < 2) {
        return false;
    }

    let id = container.as_ref().map(|container| container.id.as_str());
    let engine = ctx.connect_engine().ok();
    let has_ipv6_network =
        engine.and_then(|mut engine| engine.has_ipv6_network(id, &ctx.interrupt));
    has_ipv6_network.unwrap_or(true)
}

/// Publishes an endpoint's ports, and records the default routes that Docker sets, so that a repair
/// can restore them. Does nothing if the endpoint has no record.
fn publish_ports_and_record_gateways(
    ctx: &Context,
    endpoint: &str,
    ports: &[RequestedPort],
    gateways: &[IpAddr],
) -> Result<()> {
    // netpipe's daemon renames the record once it learns the container's name. That may happen
    // before the lock is taken, and the record then has to be looked up again.
    while let Some(record_before_lock) = records::find_endpoint_attachment(ctx, endpoint)? {
        let _lock = ctx.lock_target(&record_before_lock.owner.target)?;
        let Some(record) = ctx.registry()?.attachment(&record_before_lock.owner)? else {
            continue;
        };
        // The record under this name now belongs to another endpoint, so look again.
        if record.engine_network != record_before_lock.engine_network {
            continue;
        }

        let published = port_bindings::choose_host_ports_and_publish(ctx, &record, ports)?;
        return save_gateways_in_attachment_record(ctx, &published, gateways);
    }
    Ok(())
}

fn save_gateways_in_attachment_record(
    ctx: &Context,
    before: &AttachmentRecord,
    gateways: &[IpAddr],
) -> Result<()> {
    let mut after = before.clone();
    after.default_route = !gateways.is_empty();
    after.gateways = gateways.to_vec();
    if after != *before {
        ctx.registry()?.update_attachment(before, &after)?;
    }
    Ok(())
}
