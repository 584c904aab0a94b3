//! Applies the labels `netpipe.service` and `netpipe.publish` to containers on Docker networks.
//!
//! The labels belong to the container, but netpipe records services and ports on a link. So
//! everything in the labels, the *offer*, is divided up, and each link gets its *share*: a service
//! goes on a link whose traffic passes netpipe's router. Docker connects the networks one by one and
//! in any order, so a share sometimes has to move to a later link.
//!
//! The labels are applied at three moments:
//! - `apply_service_and_port_labels_at_join`: from Docker 28 on, the labels are known at `Join`. An invalid label then
//!   fails the start, and a service is recorded before Docker passes the ports that its
//!   backends share.
//! - `move_services_and_ports_to`: Docker gives the `-p` ports to another link, and the share
//!   follows them.
//! - `apply_to_running_container`: Docker reports the start of a container that `Join` did not
//!   identify, as with an older Docker.
//!
//! In a link's record, `publish` has all its ports, and `labelled_ports` those from the label.

use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::{API_UNREACHABLE_WARNING, DockerDriver, ifname, mirrored_network, records};
use crate::format_error_line;
use netpipe_attach::services::backend;
use netpipe_attach::services::service_labels::{self, OtherContainerLink};
use netpipe_attach::{multihomed, publish, record_update};
use netpipe_base::{Error, ErrorKind, Result, lock_ignoring_poison};
use netpipe_containers::{Container, StartingContainer, engine_socket, runc_init};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, agent};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{InterfaceRoute, Step};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::{
    PUBLISH_LABEL, declares_service_backend, merge_published_ports, prefix_error_with_label,
};
use netpipe_spec::{
    BackendHealth, NetworkSpec, PortMapping, RouteSpec, ServiceExposureLabels, Target,
    escape_and_truncate,
};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services;

/// A container with service or port labels that was identified at `Join`.
pub(super) struct JoiningContainer {
    pub starting: StartingContainer,
    pub cookie: u64,
    pub offer: Result<ServiceExposureLabels>,
}

/// Returns the records of the links of the container `container_id`, other than `record`.
///
/// These are the links in the network namespace with the kernel ID `netns_cookie`, and the links
/// that Docker has yet to move there. Records from an earlier run of the container are left out.
fn list_other_attachments(
    ctx: &Context,
    record: &AttachmentRecord,
    container_id: &str,
    netns_cookie: u64,
) -> Result<Vec<AttachmentRecord>> {
    let short_id = container_id.get(..runc_init::SHORT_ID_LEN).unwrap_or(container_id);
    let boot_id = ctx.boot_id()?;
    let mut other_links =
        ctx.registry()?.find_attachments(&[AttachmentFilter::ShortId(short_id)])?;

    other_links.retain(|link| {
        let awaits_move = link.awaits_engine_move() && link.boot_id == boot_id;
        link.owner != record.owner && (awaits_move || link.is_in_netns(boot_id, netns_cookie))
    });
    Ok(other_links)
}

/// Returns whether Docker will connect the container to more networks, beyond those of
/// `other_links` and the network that it is joining now.
fn will_join_more_networks(starting: &StartingContainer, other_links: &[AttachmentRecord]) -> bool {
    let other_network_count = other_links.iter().filter(|link| link.is_docker_endpoint()).count();
    // The `+ 1` is the network that is being joined now.
    other_network_count + 1 < starting.network_aliases.user_defined_network_count()
}

/// Returns whether a joining link cannot be a service backend, but a later link of its container
/// might be. Docker connects a container's networks in any order.
pub(super) fn may_later_link_be_backend(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkSpec,
    netns: &Netns,
) -> Result<bool> {
    // `Join` records DNS names only for a container that it has identified.
    let is_identified_and_joining = record.awaits_engine_move() && record.dns.is_some();
    if !is_identified_and_joining || can_have_backends(network) {
        return Ok(false);
    }

    let Some(starting) = StartingContainer::find_by_netns_or_none(netns)
        .filter(|starting| declares_service_backend(&starting.container.labels))
    else {
        return Ok(false);
    };
    let other_links = list_other_attachments(ctx, record, &starting.container.id, netns.cookie()?)?;
    Ok(will_join_more_networks(&starting, &other_links))
}

/// Returns whether the network's traffic passes netpipe's router, which does the load balancing.
fn can_have_backends(network: &NetworkSpec) -> bool {
    network.router_bypass_reason().is_none()
}

/// Registers the services and publishes the ports from the container's labels that belong on a
/// joining link.
///
/// An error fails the start. `delete_exited_endpoints` is called after a conflict, before a second
/// attempt.
pub(super) fn apply_service_and_port_labels_at_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    joining: JoiningContainer,
    delete_exited_endpoints: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let starting = &joining.starting;
    let offer = &joining.offer?;
    if offer.is_empty() {
        return Ok(());
    }

    let other_links = list_other_attachments(ctx, record, &starting.container.id, joining.cookie)?;
    let share = choose_services_and_ports_for_link(ctx, record, starting, &other_links, offer)?;
    remember_new_services(driver, ctx, record, &share)?;

    let try_to_add_share =
        || add_services_and_ports(ctx, record, &other_links, &share, BackendHealth::Starting);
    let updated = match try_to_add_share() {
        // An exited container may still hold the port, so delete stale endpoints and retry.
        Err(error) if error.kind() == ErrorKind::Conflict => {
            delete_exited_endpoints()?;
            try_to_add_share()?
        }
        updated => updated?,
    };
    // Another link may have had these services until now.
    service_labels::deregister_other_links_as_backends(ctx, &updated, &other_links);

    // A new backend gets connections only once Docker's API has reported on its container.
    if updated.backend.is_some() && !driver.api_responds.load(Ordering::Relaxed) {
        warn_if_docker_not_listening(ctx, &starting.container.name);
    }
    Ok(())
}

/// Chooses the part of `offer` that goes on a joining link. The container's last link also takes all
/// that no earlier link has taken.
fn choose_services_and_ports_for_link(
    ctx: &Context,
    record: &AttachmentRecord,
    starting: &StartingContainer,
    other_links: &[AttachmentRecord],
    offer: &ServiceExposureLabels,
) -> Result<ServiceExposureLabels> {
    let network = service_labels::read_network_with_internal_flag(ctx, record)?;
    let other_links_with_networks = OtherContainerLink::from_records(ctx, other_links)?;
    Ok(if will_join_more_networks(starting, other_links) {
        service_labels::select_label_services_and_ports(offer, &network, &other_links_with_networks)
    } else {
        service_labels::select_remaining_services_and_ports(
            offer,
            &network,
            &other_links_with_networks,
        )
    })
}

/// Notes which services of `share` do not exist yet, so that they can be deleted if the container
/// fails to start.
fn remember_new_services(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    share: &ServiceExposureLabels,
) -> Result<()> {
    let new_services =
        services::allocate::find_missing_services(ctx, record.network.as_ref(), &share.services)?;
    let endpoint = records::endpoint_id_of_attachment(record);
    lock_ignoring_poison(&driver.new_services).insert(endpoint.into(), new_services);
    Ok(())
}

/// Warns if nothing listens on Docker's socket, because the new service backend `container` then
/// gets no connections.
///
/// A Docker daemon that is still starting causes no warning: it already listens, although it
/// responds only after it has started its containers.
fn warn_if_docker_not_listening(ctx: &Context, container: &str) {
    let sockets = Vec::from_iter(engine_socket::find(ctx.engine.as_deref()));
    let is_listening = mirrored_network::running_docker_sockets(&sockets).next().is_some();
    if is_listening {
        return;
    }

    let hint = "specify Docker's socket with `netpipe setup --engine unix:///PATH`";
    let warning = agent::raise_or_clear_failure_warning(
        API_UNREACHABLE_WARNING,
        Some(escape_and_truncate(container)),
        hint,
    );
    if let Some(text) = warning {
        ctx.warn(text);
    }
}

fn warn_labels_not_applied(ctx: &Context, container: &str, error: &Error) {
    let name = escape_and_truncate(container);
    let reason = format_error_line(error);
    ctx.warn_once(format!(
        "container `{name}` is running, but some of its labels were not applied: {reason}"
    ));
}

/// Drops the driver's state for a deleted endpoint. If the endpoint's container never ran, also
/// removes the services that its `Join` created.
pub(super) fn drop_state_and_failed_start_services(
    driver: &DockerDriver,
    ctx: &Context,
    endpoint: &str,
    has_run: bool,
) {
    lock_ignoring_poison(&driver.displaced_routes).remove(endpoint);
    let new_services = lock_ignoring_poison(&driver.new_services).remove(endpoint);
    if !has_run && let Some(new_services) = new_services {
        new_services.remove_if_unused(ctx);
    }
}

/// Gives a link the services and labelled ports in `share`, with the routes that they need. If the
/// services of the link change, its health is set to `health`.
fn add_services_and_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    other_links: &[AttachmentRecord],
    share: &ServiceExposureLabels,
    health: BackendHealth,
) -> Result<AttachmentRecord> {
    if share.is_empty() {
        return Ok(record.clone());
    }

    let _lock = ctx.lock_target(&record.owner.target)?;
    let network = service_labels::read_network_with_internal_flag(ctx, record)?;
    let addresses = service_labels::list_service_addresses(ctx, &network, &share.services)?;
    // Record the routes first: those that send replies back through this link, and those to the
    // services' addresses.
    let mut updated = edit_stored_attachment_fields(ctx, record, |stored| {
        multihomed::add_reply_routes_to_record(stored, &network);
        if share.services != stored.service_names() {
            multihomed::add_service_routes_to_record(stored, &network, &addresses, other_links);
        }
    })?;

    // If the container is already running, add the new routes at once. A joining link gets its
    // routes after Docker has moved it.
    if let Some(sandbox) = &updated.sandbox {
        let resolved_target = ResolvedTarget::from_engine_netns_path_or_pid(
            &updated.owner.target,
            sandbox,
            &ContainerWaitOptions::default(),
        )?;
        add_reply_and_service_routes(ctx, &updated, &resolved_target)?;
    }

    if !share.services.is_empty() && share.services != updated.service_names() {
        updated = backend::set_services(ctx, &updated, &share.services, health)?;
    }
    if share.ports.is_empty() {
        Ok(updated)
    } else {
        publish_label_ports(ctx, &updated, &share.ports)
    }
}

fn publish_label_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[PortMapping],
) -> Result<AttachmentRecord> {
    if record.labelled_ports == ports {
        return Ok(record.clone());
    }

    let mut published = record.publish.clone();
    let old_ports: HashSet<&PortMapping> = record.labelled_ports.iter().collect();
    published.retain(|port| !old_ports.contains(port));
    merge_published_ports(&mut published, ports);
    publish::replace_published_ports(ctx, record, published)
        .map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))?;
    edit_stored_attachment_fields(ctx, record, |stored| stored.labelled_ports = ports.to_vec())
}

/// Applies `change` to the stored attachment record, without updating any router. Use it only for
/// fields that no router depends on.
fn edit_stored_attachment_fields(
    ctx: &Context,
    record: &AttachmentRecord,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<AttachmentRecord> {
    let updated = record_update::update_attachment_record_only(ctx, &record.owner, change)?;
    updated.ok_or_else(|| Error::not_found("the container has left the network"))
}

fn open_container_netns_target<'a>(
    ctx: &Context,
    resolved_target: &'a ResolvedTarget,
) -> Result<OpenTarget<'a>> {
    OpenTarget::open(ctx, resolved_target, |_| Vec::new())
}

/// Adds the routing table for a link's replies and the routes to its services, if Docker has moved
/// the link into `resolved_target`.
fn add_reply_and_service_routes(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut open_target = open_container_netns_target(ctx, resolved_target)?;
    let Some(link) = open_target.netns_state.link_by_mac(record.mac) else {
        return Ok(());
    };

    // Docker has renamed the link, and the record may not have the new name yet.
    let mut record_with_current_name = record.clone();
    record_with_current_name.owner.ifname = link.name.parse()?;
    let steps = policy_routing_step::plan_route_and_rule_additions(
        &record_with_current_name,
        &open_target.netns_state,
    )
    .into_iter();
    let mut steps = Vec::from_iter(steps.map(Step::Policy));
    for spec in record.routes.iter().filter(|route| multihomed::is_host_route_to_service_ip(route))
    {
        let dev = record_with_current_name.owner.ifname.clone();
        let route = (*spec).into();
        if !open_target.netns_state.has_route(&dev, &route) {
            steps.push(Step::AddRoute(InterfaceRoute { dev, route }));
        }
    }

    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))
}

/// Removes a backend's routes to service addresses that lie in the subnets of a joining link, until
/// `restore_service_routes` puts them back.
///
/// Docker refuses to give a link an address whose subnet already has a route (`checkRouteConflict`
/// in libnetwork/osl).
pub(super) fn remove_service_routes_during_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut open_target = open_container_netns_target(ctx, resolved_target)?;
    let mut displaced = Vec::new();
    for route in &open_target.netns_state.routes {
        let spec = RouteSpec {
            metric: Some(route.metric),
            ..RouteSpec::new(route.destination, route.gateway)
        };
        // The joining link will have its recorded addresses, and perhaps one more from Docker's own
        // IPAM driver.
        let mut addresses = record.addresses.iter().copied().chain(record.engine_local_address());
        if multihomed::is_host_route_to_service_ip(&spec)
            && addresses.any(|address| address.contains(route.destination.ip()))
            && let Some(name) = open_target.netns_state.link_name(route.link)
        {
            let dev = name.parse()?;
            let route = route.clone();
            displaced.push(InterfaceRoute { dev, route });
        }
    }

    let steps = Vec::from_iter(displaced.iter().cloned().map(Step::DelRoute));
    if !displaced.is_empty() {
        lock_ignoring_poison(&driver.displaced_routes)
            .insert(records::endpoint_id_of_attachment(record).into(), displaced);
    }
    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))
}

/// Restores the routes that [`remove_service_routes_during_join`] removed, and adds the link's own
/// routes. After a failed `Join`, the agent's repair restores the removed routes instead.
pub(super) fn restore_service_routes(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let displaced = lock_ignoring_poison(&driver.displaced_routes)
        .remove(records::endpoint_id_of_attachment(record));
    if displaced.is_none() && record.backend.is_none() && record.labelled_ports.is_empty() {
        return Ok(());
    }

    let resolved_target = ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?;
    add_reply_and_service_routes(ctx, record, &resolved_target)?;
    let steps = Vec::from_iter(displaced.into_iter().flatten().map(Step::AddRoute));
    let mut open_target = open_container_netns_target(ctx, &resolved_target)?;
    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))
}

/// Moves the services and ports from a container's labels to the link that is about to get its `-p`
/// ports.
///
/// Several containers can publish the same host port only on links that are backends of one
/// service. Also, a `-p` port may repeat a port from the label, and the two would conflict on
/// different links. `cookie` is the kernel's ID of the container's network namespace.
pub(super) fn move_services_and_ports_to(
    ctx: &Context,
    record: &AttachmentRecord,
    cookie: u64,
) -> Result<()> {
    if record.backend.is_some() {
        return Ok(());
    }
    let Some(id) = record.short_container_id() else {
        return Ok(());
    };

    let other_links = list_other_attachments(ctx, record, id, cookie)?;
    let Some(source_link) = find_link_with_movable_services(ctx, record, &other_links)? else {
        return Ok(());
    };

    let share = ServiceExposureLabels {
        services: source_link.service_names(),
        ports: source_link.labelled_ports.clone(),
    };
    // Do not pass the backend's health on to a link that is still joining. The agent sets the
    // health once the link can accept connections.
    let health = match source_link.backend_health() {
        Some(health) if !record.awaits_engine_move() => health,
        _ => BackendHealth::Starting,
    };

    // Take the labelled ports off the old link first, so that they do not conflict on the new one.
    let no_ports = [];
    publish_label_ports(ctx, source_link, &no_ports)?;
    let updated = add_services_and_ports(ctx, record, &other_links, &share, health)?;
    service_labels::deregister_other_links_as_backends(ctx, &updated, &other_links);
    Ok(())
}

/// Finds the Docker endpoint whose services or labelled ports can move to `record`. A link that has
/// `-p` ports keeps its services and labelled ports.
fn find_link_with_movable_services<'a>(
    ctx: &Context,
    record: &AttachmentRecord,
    other_links: &'a [AttachmentRecord],
) -> Result<Option<&'a AttachmentRecord>> {
    if other_links.is_empty() {
        return Ok(None);
    }
    let network = service_labels::read_network_with_internal_flag(ctx, record)?;

    for link in other_links {
        // Services can move only to a network of the same tenant whose traffic passes netpipe's
        // router. A link with only labelled ports has no such restriction.
        let has_movable_share = if link.backend.is_some() {
            can_have_backends(&network) && link.tenant == record.tenant
        } else {
            !link.labelled_ports.is_empty()
        };
        let labelled: HashSet<&PortMapping> = link.labelled_ports.iter().collect();
        let has_only_labelled_ports = link.publish.iter().all(|port| labelled.contains(port));
        if has_movable_share && link.is_docker_endpoint() && has_only_labelled_ports {
            return Ok(Some(link));
        }
    }
    Ok(None)
}

/// Applies the service and port labels of a container that is already running.
///
/// This is needed if `Join` did not identify the container, or if it has left the network in which
/// it was a service backend. It is too late to fail the start, so a failure to apply a label is
/// only a warning, unless its kind is `Unreachable`.
pub(super) fn apply_to_running_container(ctx: &Context, container: &Container) -> Result<()> {
    if !container.labels.has_services_or_ports() {
        return Ok(());
    }

    // Labels that the container has merely inherited from its image do not count.
    let mut labels = container.labels.clone();
    ctx.connect_engine()?.remove_image_labels(&mut labels, &ctx.interrupt)?;
    let labels = labels.parse();
    // Ignore invalid labels here: the agent reports them along with other labels that have no
    // effect.
    let offer = labels.service_exposure.unwrap_or_default();

    let target = Target::Container(container.name.clone());
    let _lock = ctx.lock_target(&target)?;
    if offer.is_empty() {
        return Ok(());
    }

    for endpoint in &container.endpoints {
        let mut attachments = ctx.registry()?.attachments_of_target(&target)?.into_iter();
        let Some(record) =
            attachments.find(|record| records::endpoint_id_of_attachment(record) == endpoint.id)
        else {
            continue;
        };

        let other_links = list_other_attachments(ctx, &record, &container.id, record.netns_cookie)?;
        let network = service_labels::read_network_with_internal_flag(ctx, &record)?;
        let share = service_labels::select_label_services_and_ports(
            &offer,
            &network,
            &OtherContainerLink::from_records(ctx, &other_links)?,
        );

        // A container without a health check counts as healthy.
        let health = container.health.unwrap_or(BackendHealth::Healthy);
        match add_services_and_ports(ctx, &record, &other_links, &share, health) {
            Ok(updated) if !share.services.is_empty() => {
                service_labels::deregister_other_links_as_backends(ctx, &updated, &other_links);
            }
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
            Err(error) => warn_labels_not_applied(ctx, &container.name, &error),
        }
    }
    Ok(())
}
