//! Handles published ports (`docker run -p`). For each address family, Docker chooses one endpoint
//! of a container for outbound access, and gives it the default route and the ports.
//!
//! Docker passes all ports to each of these endpoints. With `NO_PROXY_6TO4_OPTION`, Docker 29 flags
//! the endpoint that lacks IPv6 but not the endpoint that lacks IPv4, and Docker 28 flags whichever
//! joins second (`sbJoin` in moby's libnetwork/endpoint.go). Docker has set the default routes by
//! then, so netpipe reads the address family from those routes.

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

/// Docker's option that is true on an IPv4 endpoint if another network has the container's IPv6
/// default route.
const NO_PROXY_6TO4_OPTION: &str = "com.docker.network.driver.private.no_proxy_6to4";

/// Handles `ProgramExternalConnectivity`: records the default routes, and publishes the ports of
/// the address families in which this endpoint has the default route.
pub(super) fn program_external_connectivity(
    driver: &DockerDriver,
    ctx: &Context,
    request: NetworkOrEndpointRequest,
) -> Result<()> {
    let endpoint = &request.endpoint;
    let mut options = request.options.unwrap_or_default();
    let bindings: Option<Vec<DockerPortBinding>> =
        deserialize_request(&options.remove(PORTMAP_OPTION).unwrap_or_default())?;
    let bindings = bindings.unwrap_or_default();

    let Some((record, spec)) = records::find_attachment_and_managed_network(ctx, endpoint)? else {
        if bindings.is_empty() {
            return Ok(());
        }
        let message = "ports cannot be published: the gateway of this network is not this host";
        let hint = "omit them: the container has an address of its own in the network";
        return Err(Error::usage(message).with_hint(hint));
    };

    let open_sandbox = || {
        let joined_path = driver.sandboxes.read_netns_path(endpoint);
        Netns::open(&joined_path.or_else(|| record.sandbox.as_ref().and_then(Target::netns_path))?)
            .ok()
    };

    // Find the address families in which this endpoint has the default route.
    let mut gateways = records::gateways_for_attachment(&spec, &record);
    let is_flagged = options.get(NO_PROXY_6TO4_OPTION) == Some(&Value::Bool(true));
    let ipv6_elsewhere = is_flagged && gateways.iter().any(IpAddr::is_ipv4);
    if ipv6_elsewhere {
        gateways.retain(IpAddr::is_ipv4);
    } else if gateways.len() > 1
        && let Some(routes) =
            open_sandbox().and_then(|netns| EndpointDefaultRoutes::read(&netns, &record, &spec))
        && !routes.gateways.is_empty()
    {
        gateways = routes.gateways;
    }

    let (ports, unpublishable) =
        partition_publishable_ports(&bindings, &record, &gateways, ipv6_elsewhere)?;
    if let Some(port) = unpublishable.first() {
        let error = port_needs_ipv6_error(port);
        // An IPv6 port cannot be published here. Fail only if the container is starting, and no
        // network that it joins later can take the port. After a disconnect, only warn: Docker
        // would merely log the error, and the other ports would be lost too.
        if record.awaits_engine_move() && !may_later_join_ipv6_network(ctx, open_sandbox().as_ref())
        {
            return Err(error);
        }
        ctx.warn(error.to_string());
    }

    // Move the services and ports from the container's labels to this endpoint, since it gets the
    // `-p` ports.
    if !ports.is_empty() {
        if has_container_exited(ctx, &record) {
            return Ok(());
        }
        if let Some(netns) = open_sandbox() {
            service_labels::move_services_and_ports_to(ctx, &record, netns.cookie()?)?;
            if service_labels::may_later_link_be_backend(ctx, &record, &spec, &netns)? {
                return publish_or_warn_on_conflict(ctx, endpoint, &ports, &gateways);
            }
        }
    }

    retry_after_deleting_stale(driver, ctx, || {
        publish_ports_and_record_gateways(ctx, endpoint, &ports, &gateways)
    })
}

/// Returns whether the endpoint's container has exited. Docker removes an exited container's
/// endpoints one by one, and passes its ports on to the next endpoint each time.
fn has_container_exited(ctx: &Context, record: &AttachmentRecord) -> bool {
    !record.awaits_engine_move()
        && matches!(
            target_state::query_for_record(ctx, record),
            Ok(TargetState::Gone(_))
        )
}

/// Publishes an endpoint's ports and records its gateways. On a port conflict, warns and publishes
/// no ports instead of failing. This suits an endpoint that cannot be a service backend: Docker may
/// still move the ports to a later endpoint, which can share them with the other backends.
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
/// call. After a restart with `live-restore`, Docker 29 has forgotten which endpoints it joined,
/// and makes no such call.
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
    // If Docker moves the default routes again meanwhile, its driver call waits for this lock, and
    // so takes effect last.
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
        let has_new_gateway = routes
            .gateways
            .iter()
            .any(|ip| !record.gateways.contains(ip));
        if !has_new_gateway {
            continue;
        }

        let (ports, _) = partition_publishable_ports(
            &container.ports,
            &record,
            &routes.gateways,
            routes.ipv6_elsewhere,
        )?;
        let endpoint = records::endpoint_id_of_attachment(&record);
        publish_ports_and_record_gateways(ctx, endpoint, &ports, &routes.gateways)?;
    }
    Ok(())
}

/// A container's default routes, as seen from one of its endpoints.
struct EndpointDefaultRoutes {
    /// The gateways of the endpoint that have a default route.
    gateways: Vec<IpAddr>,
    /// Whether another link has the container's IPv6 default route.
    ipv6_elsewhere: bool,
}

impl EndpointDefaultRoutes {
    /// Reads the default routes in `netns`, except those of internal networks. Returns `None` if
    /// the namespace cannot be read, or the endpoint's link is not in it.
    fn read(netns: &Netns, record: &AttachmentRecord, spec: &NetworkSpec) -> Option<Self> {
        let (netns_state, _) = NetnsSnapshot::read(netns, |_| Vec::new()).ok()?;
        let link = netns_state.link_by_mac(record.mac)?.index;
        let (via_endpoint, via_other_links): (Vec<_>, Vec<_>) = netns_state
            .routes
            .iter()
            .filter(|route| route.is_default() && route.metric < INTERNAL_DEFAULT_ROUTE_METRIC)
            .partition(|route| route.link == link);

        let mut gateways = records::gateways_for_attachment(spec, record);
        gateways.retain(|ip| via_endpoint.iter().any(|route| route.gateway == Some(*ip)));
        Some(Self {
            gateways,
            ipv6_elsewhere: via_other_links
                .iter()
                .any(|route| route.destination.is_ipv6()),
        })
    }
}

/// Splits Docker's bindings into the ports that an endpoint with default routes via `gateways` can
/// publish, and the ports that it cannot because they need IPv6 and it has no IPv6 address. Ports
/// that are left to another network are in neither list. `ipv6_elsewhere` means that another
/// network has the IPv6 default route.
fn partition_publishable_ports(
    bindings: &[DockerPortBinding],
    record: &AttachmentRecord,
    gateways: &[IpAddr],
    ipv6_elsewhere: bool,
) -> Result<(Vec<RequestedPort>, Vec<RequestedPort>)> {
    let has_ipv6 = record.addresses.iter().any(|address| address.is_ipv6());
    let mut ports = port_bindings::parse_requested_ports(bindings, has_ipv6)?;

    let routes_ipv4 = gateways.iter().any(IpAddr::is_ipv4);
    let routes_ipv6 = gateways.iter().any(IpAddr::is_ipv6);
    if routes_ipv6 && !routes_ipv4 {
        port_bindings::restrict_to_ip_family(&mut ports, true);
    } else if routes_ipv4 && !routes_ipv6 && (has_ipv6 || ipv6_elsewhere) {
        port_bindings::restrict_to_ip_family(&mut ports, false);
    }

    let is_publishable = |port: &RequestedPort| has_ipv6 || port.first.covers_ip_family(false);
    Ok(ports.into_iter().partition(is_publishable))
}

fn port_needs_ipv6_error(RequestedPort { first, .. }: &RequestedPort) -> Error {
    let address = first.address.map(|ip| ip.to_string()).unwrap_or_default();
    Error::usage(format!(
        "port {}/{} cannot be published at [{address}]: the network has no IPv6, and netpipe \
         does not translate IPv6 to IPv4",
        first.container_port, first.protocol
    ))
    .with_hint("publish it at an IPv4 address, or use a network that was added with --ipv6")
}

/// Returns whether Docker may still connect the container in `sandbox` to an IPv6 network, which
/// would then get the IPv6 ports. Docker connects a container's networks one by one. Returns `true`
/// if Docker cannot be queried.
fn may_later_join_ipv6_network(ctx: &Context, sandbox: Option<&Netns>) -> bool {
    let container = sandbox.and_then(StartingContainer::find_by_netns_or_none);
    let container = container.map(|starting| starting.container);
    if container
        .as_ref()
        .is_some_and(|container| container.networks < 2)
    {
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
    // Loop, because the agent may rename the record before the lock is taken.
    while let Some(unlocked) = records::find_endpoint_attachment(ctx, endpoint)? {
        let _lock = ctx.lock_target(&unlocked.owner.target)?;
        let current = ctx.registry()?.attachment(&unlocked.owner)?;
        if let Some(record) =
            current.filter(|current| current.engine_network == unlocked.engine_network)
        {
            let before = port_bindings::choose_host_ports_and_publish(ctx, &record, ports)?;
            let mut after = before.clone();
            after.default_route = !gateways.is_empty();
            after.gateways = gateways.to_vec();
            if after != before {
                ctx.registry()?.update_attachment(&before, &after)?;
            }
            break;
        }
    }
    Ok(())
}
