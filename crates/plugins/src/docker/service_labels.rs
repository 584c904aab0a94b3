//! The labels `netpipe.service` and `netpipe.publish` on Docker's networks.
//!
//! From Docker 28 on they are known at `Join`, so a mistake fails the start, and a service is recorded before Docker
//! passes the ports that its backends share. With an older Docker, they take effect when it reports the start.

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
use netpipe_context::undo::first_failed_step_error;
use netpipe_context::{Context, agent};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{RouteWithIfName, Step};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::{
    PUBLISH_LABEL, declares_service_backend, merge_published_ports, prefix_error_with_label,
};
use netpipe_spec::{
    BackendHealth, NetworkSpec, PortMapping, RouteSpec, ServicesAndPorts, Target,
    escape_and_truncate,
};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services;

/// A container with labels for services or ports, as `Join` has identified it.
pub(super) struct JoiningContainer {
    pub starting: StartingContainer,
    /// The cookie of its network namespace.
    pub cookie: u64,
    pub offer: Result<ServicesAndPorts>,
    pub is_backend: bool,
}

/// The other links that the container with this id has, or is getting, in the namespace with this cookie.
fn list_other_attachments(
    ctx: &Context,
    record: &AttachmentRecord,
    id: &str,
    cookie: u64,
) -> Result<Vec<AttachmentRecord>> {
    let short = id.get(..runc_init::SHORT_ID_LEN).unwrap_or(id);
    let boot_id = ctx.boot_id()?;
    let mut links = ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::ShortId(short)])?;
    links.retain(|link| {
        let is_coming = link.awaits_engine_move() && link.boot_id == boot_id;
        link.owner != record.owner && (is_coming || link.is_in_netns(boot_id, cookie))
    });
    Ok(links)
}

/// Whether Docker has yet to connect a container to further networks than these and the one that it is connecting.
fn will_join_more_networks(found: &StartingContainer, others: &[AttachmentRecord]) -> bool {
    others
        .iter()
        .filter(|link| link.is_docker_endpoint())
        .count()
        + 1
        < found.naming.user_defined_network_count()
}

/// Whether a joining link cannot be a backend, and a later link of its container may become one. Docker connects a
/// container's networks in any order.
pub(super) fn may_later_link_be_backend(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkSpec,
    netns: &Netns,
) -> Result<bool> {
    if !record.awaits_engine_move()
        || record.dns.is_none()
        || network.router_bypass_reason().is_none()
    {
        return Ok(false);
    }
    let Some(found) = StartingContainer::find_by_netns_or_none(netns)
        .filter(|it| declares_service_backend(&it.container.labels))
    else {
        return Ok(false);
    };
    let links = list_other_attachments(ctx, record, &found.container.id, netns.cookie()?)?;
    Ok(will_join_more_networks(&found, &links))
}

/// Gives a joining link its share of the services and ports. An error fails the start of a backend, or of a container
/// with a port on every host. Other containers start without the label's ports.
pub(super) fn apply_at_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    joining: JoiningContainer,
    delete_ended: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let found = &joining.starting;
    let cookie = joining.cookie;
    let is_everywhere = |offer: &ServicesAndPorts| offer.ports.iter().any(|port| port.fabric);
    let is_binding = joining.is_backend || joining.offer.as_ref().is_ok_and(is_everywhere);
    let joined = joining.offer.and_then(|offer| {
        if offer.is_empty() {
            return Ok(());
        }
        let links = list_other_attachments(ctx, record, &found.container.id, cookie)?;
        let choose = if will_join_more_networks(found, &links) {
            service_labels::select_for_link
        } else {
            service_labels::select_remainder_for_last_link
        };
        let network = service_labels::read_network_with_internal_flag(ctx, record)?;
        let own = choose(
            &offer,
            &network,
            &OtherContainerLink::from_records(ctx, &links)?,
        );
        let claimed =
            services::allocate::find_missing_services(ctx, record.network.as_ref(), &own.services)?;
        lock_ignoring_poison(&driver.new_services)
            .insert(records::endpoint_id_of_attachment(record).into(), claimed);
        let attempt = || add_services_and_ports(ctx, record, &links, &own, BackendHealth::Starting);
        let new = match attempt() {
            // A container that has ended may still have the port.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                delete_ended().and_then(|()| attempt())?
            }
            new => new?,
        };
        service_labels::deregister_other_links_as_backends(ctx, &new, &links);
        // A Docker that is starting listens already, but responds only after it has started its containers.
        let sockets = || Vec::from_iter(engine_socket::find(ctx.engine.as_deref()));
        let listens = || {
            mirrored_network::running_docker_sockets(&sockets())
                .next()
                .is_some()
        };
        if new.backend.is_some() && !driver.api_responds.load(Ordering::Relaxed) && !listens() {
            let hint = "specify Docker's socket with `netpipe setup --engine unix:///PATH`";
            let new = agent::raise_or_clear_failure_warning(
                API_UNREACHABLE_WARNING,
                Some(escape_and_truncate(&found.container.name)),
                hint,
            );
            new.into_iter().for_each(|text| ctx.warn(text));
        }
        Ok(())
    });
    match joined {
        Err(error) if !is_binding => warn_labels_not_applied(ctx, &found.container.name, &error),
        joined => joined?,
    }
    Ok(())
}

fn warn_labels_not_applied(ctx: &Context, container: &str, error: &Error) {
    let name = escape_and_truncate(container);
    let why = format_error_line(error);
    ctx.warn_once(format!(
        "container `{name}` is running, but some of its labels were not applied: {why}"
    ));
}

/// Drops the state of a deleted endpoint. If its container never ran, removes the services that its `Join` created.
pub(super) fn drop_state_and_failed_start_services(
    driver: &DockerDriver,
    ctx: &Context,
    endpoint: &str,
    has_run: bool,
) {
    lock_ignoring_poison(&driver.lifted).remove(endpoint);
    let claimed = lock_ignoring_poison(&driver.new_services).remove(endpoint);
    if let Some(claimed) = claimed.filter(|_| !has_run) {
        claimed.remove_if_unused(ctx);
    }
}

/// Gives a link the services and ports that it lacks of `own`. With new services, it gets this health.
fn add_services_and_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    own: &ServicesAndPorts,
    health: BackendHealth,
) -> Result<AttachmentRecord> {
    if own.is_empty() {
        return Ok(record.clone());
    }
    let _lock = ctx.lock_target(&record.owner.target)?;
    let network = service_labels::read_network_with_internal_flag(ctx, record)?;
    let addresses = service_labels::list_service_addresses(ctx, &network, &own.services)?;
    let mut now = edit_stored_attachment_fields(ctx, record, |it| {
        multihomed::add_reply_routes_to_record(it, &network);
        if own.services != it.service_names() {
            multihomed::add_service_routes_to_record(it, &network, &addresses, others);
        }
    })?;
    if let Some(sandbox) = &now.sandbox {
        let place = ResolvedTarget::from_sandbox(
            &now.owner.target,
            sandbox,
            &ContainerWaitOptions::default(),
        )?;
        add_reply_and_service_routes(ctx, &now, &place)?;
    }
    if !own.services.is_empty() && own.services != now.service_names() {
        now = backend::set_services(ctx, &now, &own.services, health)?;
    }
    if own.ports.is_empty() {
        Ok(now)
    } else {
        publish_label_ports(ctx, &now, &own.ports)
    }
}

/// Replaces the ports that a link has from the label, and keeps those of `-p`.
fn publish_label_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[PortMapping],
) -> Result<AttachmentRecord> {
    if record.labelled_ports == ports {
        return Ok(record.clone());
    }
    let mut all = record.publish.clone();
    all.retain(|port| !record.labelled_ports.contains(port));
    merge_published_ports(&mut all, ports);
    publish::replace_published_ports(ctx, record, all)
        .map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))?;
    edit_stored_attachment_fields(ctx, record, |it| it.labelled_ports = ports.to_vec())
}

/// Changes fields of the current record that no router depends on.
fn edit_stored_attachment_fields(
    ctx: &Context,
    record: &AttachmentRecord,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<AttachmentRecord> {
    let after = record_update::update_attachment_record_only(ctx, &record.owner, change)?;
    after.ok_or_else(|| Error::not_found("the container has left the network"))
}

/// Adds the routing table for a link's answers and the routes to its services, if Docker has moved the link to this place.
fn add_reply_and_service_routes(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut site = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    let Some(link) = site.inside.link_by_mac(record.mac) else {
        return Ok(());
    };
    let mut moved = record.clone();
    moved.owner.ifname = link.name.parse()?;
    let steps =
        policy_routing_step::plan_route_and_rule_additions(&moved, &site.inside).into_iter();
    let mut steps = Vec::from_iter(steps.map(Step::Policy));
    for spec in record
        .routes
        .iter()
        .filter(|it| multihomed::is_host_route_to_service_ip(it))
    {
        let dev = moved.owner.ifname.clone();
        let route = (*spec).into();
        if !site.inside.has_route(&dev, &route) {
            steps.push(Step::AddRoute(RouteWithIfName { dev, route }));
        }
    }
    first_failed_step_error(site.executor(ctx).run_steps_best_effort(&steps))
}

/// Removes a backend's routes to its services that lie in the subnets of a joining link, until
/// [`restore_service_routes`]. Docker refuses to give a link an address whose subnet has a route (`checkRouteConflict`
/// in libnetwork/osl).
pub(super) fn remove_service_routes_during_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut site = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    let mut lifted = Vec::new();
    for route in &site.inside.routes {
        let spec = RouteSpec {
            metric: Some(route.metric),
            ..RouteSpec::new(route.destination, route.gateway)
        };
        let mut own = record
            .addresses
            .iter()
            .copied()
            .chain(record.engine_local_address());
        if multihomed::is_host_route_to_service_ip(&spec)
            && own.any(|own| own.contains(route.destination.ip()))
            && let Some(name) = site.inside.link_name(route.link)
        {
            let dev = name.parse()?;
            let route = route.clone();
            lifted.push(RouteWithIfName { dev, route });
        }
    }
    let steps = Vec::from_iter(lifted.iter().cloned().map(Step::DelRoute));
    if !lifted.is_empty() {
        lock_ignoring_poison(&driver.lifted)
            .insert(records::endpoint_id_of_attachment(record).into(), lifted);
    }
    first_failed_step_error(site.executor(ctx).run_steps_best_effort(&steps))
}

/// Restores the routes of [`remove_service_routes_during_join`], and adds those of the link itself. After a failed
/// `Join`, a repair does that.
pub(super) fn restore_service_routes(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let lifted =
        lock_ignoring_poison(&driver.lifted).remove(records::endpoint_id_of_attachment(record));
    if lifted.is_none() && record.backend.is_none() && record.labelled_ports.is_empty() {
        return Ok(());
    }
    let place = ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?;
    add_reply_and_service_routes(ctx, record, &place)?;
    let steps = Vec::from_iter(lifted.into_iter().flatten().map(Step::AddRoute));
    let mut site = OpenTarget::open(ctx, &place, |_| Vec::new())?;
    first_failed_step_error(site.executor(ctx).run_steps_best_effort(&steps))
}

/// Moves the labels' effect to the link that is about to get the ports of `-p`. Only a backend can share those, and
/// they may repeat the ports of the label.
pub(super) fn move_services_and_ports_to(
    ctx: &Context,
    record: &AttachmentRecord,
    cookie: u64,
) -> Result<()> {
    let Some(id) = record
        .short_container_id()
        .filter(|_| record.backend.is_none())
    else {
        return Ok(());
    };
    let links = list_other_attachments(ctx, record, id, cookie)?;
    let can_serve = !links.is_empty()
        && service_labels::read_network_with_internal_flag(ctx, record)?
            .router_bypass_reason()
            .is_none();
    let is_movable = |link: &&AttachmentRecord| {
        let fits = match link.backend {
            Some(_) => can_serve && link.tenant == record.tenant,
            None => !link.labelled_ports.is_empty(),
        };
        let mut ports = link.publish.iter();
        fits && link.is_docker_endpoint() && ports.all(|port| link.labelled_ports.contains(port))
    };
    let Some(former) = links.iter().find(is_movable) else {
        return Ok(());
    };
    let own = ServicesAndPorts {
        services: former.service_names(),
        ports: former.labelled_ports.clone(),
    };
    let health = former.backend_health();
    // The agent finds out when a link that is still joining can have connections.
    let health = health.filter(|_| !record.awaits_engine_move());
    publish_label_ports(ctx, former, &[])?;
    let new = add_services_and_ports(
        ctx,
        record,
        &links,
        &own,
        health.unwrap_or(BackendHealth::Starting),
    )?;
    service_labels::deregister_other_links_as_backends(ctx, &new, &links);
    Ok(())
}

/// Applies the labels of a running container: one that `Join` has not identified, or one that has left the network
/// in which it was a backend. It is too late to fail the start, so a refusal is a warning.
pub(super) fn apply_to_running_container(ctx: &Context, found: &Container) -> Result<()> {
    if !found.labels.has_services_or_ports() {
        return Ok(());
    }
    let mut labels = found.labels.clone();
    ctx.connect_engine()?
        .remove_image_labels(&mut labels, &ctx.interrupt)?;
    let labels = labels.parse();
    // The agent reports a mistake with the other labels that have no effect.
    let offer = labels.offer.unwrap_or_default();
    let target = Target::Container(found.name.clone());
    let _lock = ctx.lock_target(&target)?;
    for endpoint in found.endpoints.iter().filter(|_| !offer.is_empty()) {
        let mut all = ctx.registry()?.attachments_of_target(&target)?.into_iter();
        let Some(record) = all.find(|it| records::endpoint_id_of_attachment(it) == endpoint.id)
        else {
            continue;
        };
        let links = list_other_attachments(ctx, &record, &found.id, record.netns_cookie)?;
        let network = service_labels::read_network_with_internal_flag(ctx, &record)?;
        let own = service_labels::select_for_link(
            &offer,
            &network,
            &OtherContainerLink::from_records(ctx, &links)?,
        );
        match add_services_and_ports(
            ctx,
            &record,
            &links,
            &own,
            found.check.unwrap_or(BackendHealth::Healthy),
        ) {
            Ok(new) if !own.services.is_empty() => {
                service_labels::deregister_other_links_as_backends(ctx, &new, &links);
            }
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
            Err(error) => warn_labels_not_applied(ctx, &found.name, &error),
        }
    }
    Ok(())
}
