//! The labels `netpipe.service` and `netpipe.publish` on Docker's networks.
//!
//! From Docker 28 on they are known at `Join`, so a mistake fails the start, and a service is recorded before Docker
//! passes the ports that its backends share. With an older Docker, they take effect when it reports the start.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::{Driver, NO_API, ifname, kept, records};
use crate::one_line;
use netpipe_attach::services::backend;
use netpipe_attach::services::offer::{self, Other};
use netpipe_attach::{amend, multihomed, publish};
use netpipe_base::{Error, Kind, Result, locked};
use netpipe_containers::{Container, Starting, created, endpoint};
use netpipe_context::targets::site::Site;
use netpipe_context::undo::done;
use netpipe_context::{Context, agent};
use netpipe_plan::{DevRoute, Step, policy_step};
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::{Place, Wait};
use netpipe_spec::labels::{PUBLISH, add_ports, in_label, is_backend};
use netpipe_spec::{Health, NetworkSpec, Publish, RouteSpec, ServicesAndPorts, Target, shown};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services;

/// A container with labels for services or ports, as `Join` has identified it.
pub(super) struct JoiningContainer {
    pub starting: Starting,
    /// The cookie of its network namespace.
    pub cookie: u64,
    pub offer: Result<ServicesAndPorts>,
    pub is_backend: bool,
}

/// The other links that the container with this id has, or is getting, in the namespace with this cookie.
fn other_links(
    ctx: &Context,
    record: &AttachmentRecord,
    id: &str,
    cookie: u64,
) -> Result<Vec<AttachmentRecord>> {
    let (short, boot_id) = (id.get(..created::SHORT).unwrap_or(id), ctx.boot_id()?);
    let mut links = ctx.registry()?.select(&[Having::ShortId(short)])?;
    links.retain(|link| {
        let is_coming = link.awaits_engine() && link.boot_id == boot_id;
        link.owner != record.owner && (is_coming || link.is_of(boot_id, cookie))
    });
    Ok(links)
}

/// Whether Docker has yet to connect a container to further networks than these and the one that it is connecting.
fn gets_more(found: &Starting, others: &[AttachmentRecord]) -> bool {
    others.iter().filter(|link| link.is_dockers()).count() + 1 < found.naming.user_networks()
}

/// Whether a joining link cannot be a backend, and a later link of its container may become one. Docker connects a
/// container's networks in any order.
pub(super) fn awaits_backend(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkSpec,
    netns: &Netns,
) -> Result<bool> {
    if !record.awaits_engine() || record.dns.is_none() || network.why_unrouted().is_none() {
        return Ok(false);
    }
    let Some(found) = Starting::in_namespace(netns).filter(|it| is_backend(&it.container.labels))
    else {
        return Ok(false);
    };
    let links = other_links(ctx, record, &found.container.id, netns.cookie()?)?;
    Ok(gets_more(&found, &links))
}

/// Gives a joining link its share of the services and ports. An error fails the start of a backend, or of a container
/// with a port on every host. Other containers start without the label's ports.
pub(super) fn join(
    driver: &Driver,
    ctx: &Context,
    record: &AttachmentRecord,
    joining: JoiningContainer,
    delete_ended: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (found, cookie) = (&joining.starting, joining.cookie);
    let is_everywhere = |offer: &ServicesAndPorts| offer.ports.iter().any(|port| port.fabric);
    let is_binding = joining.is_backend || joining.offer.as_ref().is_ok_and(is_everywhere);
    let joined = joining.offer.and_then(|offer| {
        if offer.is_empty() {
            return Ok(());
        }
        let links = other_links(ctx, record, &found.container.id, cookie)?;
        let choose = match gets_more(found, &links) {
            true => offer::share,
            false => offer::last_share,
        };
        let network = offer::network_of(ctx, record)?;
        let own = choose(&offer, &network, &Other::of_records(ctx, &links)?);
        let claimed = services::admit::missing(ctx, record.network.as_ref(), &own.services)?;
        locked(&driver.new_services).insert(records::endpoint_id(record).into(), claimed);
        let attempt = || give(ctx, record, &links, &own, Health::Starting);
        let new = match attempt() {
            // A container that has ended may still have the port.
            Err(error) if error.kind() == Kind::Conflict => {
                delete_ended().and_then(|()| attempt())?
            }
            new => new?,
        };
        offer::retire(ctx, &new, &links);
        // A Docker that is starting listens already, but responds only after it has started its containers.
        let sockets = || Vec::from_iter(endpoint::find(ctx.engine.as_deref()));
        let listens = || kept::awake(&sockets()).next().is_some();
        if new.backend.is_some() && !driver.api_responds.load(Ordering::Relaxed) && !listens() {
            let hint = "specify Docker's socket with `netpipe setup --engine unix:///PATH`";
            let new = agent::set_failure(NO_API, Some(shown(&found.container.name)), hint);
            new.into_iter().for_each(|text| ctx.warn(text));
        }
        Ok(())
    });
    match joined {
        Err(error) if !is_binding => warn(ctx, &found.container.name, &error),
        joined => joined?,
    }
    Ok(())
}

fn warn(ctx: &Context, container: &str, error: &Error) {
    let (name, why) = (shown(container), one_line(error));
    ctx.warn_once(format!(
        "container `{name}` is running, but some of its labels were not applied: {why}"
    ));
}

/// Drops the state of a deleted endpoint. If its container never ran, removes the services that its `Join` created.
pub(super) fn leave(driver: &Driver, ctx: &Context, endpoint: &str, has_run: bool) {
    locked(&driver.lifted).remove(endpoint);
    let claimed = locked(&driver.new_services).remove(endpoint);
    if let Some(claimed) = claimed.filter(|_| !has_run) {
        claimed.undo(ctx);
    }
}

/// Gives a link the services and ports that it lacks of `own`. With new services, it gets this health.
fn give(
    ctx: &Context,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    own: &ServicesAndPorts,
    health: Health,
) -> Result<AttachmentRecord> {
    if own.is_empty() {
        return Ok(record.clone());
    }
    let _lock = ctx.lock_target(&record.owner.target)?;
    let network = offer::network_of(ctx, record)?;
    let addresses = offer::addresses(ctx, &network, &own.services)?;
    let mut now = note(ctx, record, |it| {
        multihomed::add_answers(it, &network);
        if own.services != it.service_names() {
            multihomed::add_service_routes(it, &network, &addresses, others);
        }
    })?;
    if let Some(sandbox) = &now.sandbox {
        let place = Place::in_sandbox(&now.owner.target, sandbox, &Wait::default())?;
        route_answers(ctx, &now, &place)?;
    }
    if !own.services.is_empty() && own.services != now.service_names() {
        now = backend::set(ctx, &now, &own.services, health)?;
    }
    match own.ports.is_empty() {
        true => Ok(now),
        false => set_ports(ctx, &now, &own.ports),
    }
}

/// Replaces the ports that a link has from the label, and keeps those of `-p`.
fn set_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[Publish],
) -> Result<AttachmentRecord> {
    if record.labelled_ports == ports {
        return Ok(record.clone());
    }
    let mut all = record.publish.clone();
    all.retain(|port| !record.labelled_ports.contains(port));
    add_ports(&mut all, ports);
    publish::set(ctx, record, all).map_err(|error| in_label(PUBLISH, error))?;
    note(ctx, record, |it| it.labelled_ports = ports.to_vec())
}

/// Changes fields of the current record that no router depends on.
fn note(
    ctx: &Context,
    record: &AttachmentRecord,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<AttachmentRecord> {
    let after = amend::record_only(ctx, &record.owner, change)?;
    after.ok_or_else(|| Error::not_found("the container has left the network"))
}

/// Adds the routing table for a link's answers and the routes to its services, if Docker has moved the link to this place.
fn route_answers(ctx: &Context, record: &AttachmentRecord, place: &Place) -> Result<()> {
    let mut site = Site::open(ctx, place, |_| Vec::new())?;
    let Some(link) = site.inside.link_with(record.mac) else {
        return Ok(());
    };
    let mut moved = record.clone();
    moved.owner.ifname = link.name.parse()?;
    let steps = policy_step::missing(&moved, &site.inside).into_iter();
    let mut steps = Vec::from_iter(steps.map(Step::Policy));
    for spec in record
        .routes
        .iter()
        .filter(|it| multihomed::leads_to_service(it))
    {
        let (dev, route) = (moved.owner.ifname.clone(), (*spec).into());
        if !site.inside.has_route(&dev, &route) {
            steps.push(Step::AddRoute(DevRoute { dev, route }));
        }
    }
    done(site.executor(ctx).run_all(&steps))
}

/// Removes a backend's routes to its services that lie in the subnets of a joining link, until [`put_back`]. Docker
/// refuses to give a link an address whose subnet has a route (`checkRouteConflict` in libnetwork/osl).
pub(super) fn make_way(
    driver: &Driver,
    ctx: &Context,
    record: &AttachmentRecord,
    place: &Place,
) -> Result<()> {
    let mut site = Site::open(ctx, place, |_| Vec::new())?;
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
            .chain(record.local_address());
        if multihomed::leads_to_service(&spec)
            && own.any(|own| own.contains(route.destination.ip()))
            && let Some(name) = site.inside.name_of(route.link)
        {
            let (dev, route) = (name.parse()?, route.clone());
            lifted.push(DevRoute { dev, route });
        }
    }
    let steps = Vec::from_iter(lifted.iter().cloned().map(Step::DelRoute));
    if !lifted.is_empty() {
        locked(&driver.lifted).insert(records::endpoint_id(record).into(), lifted);
    }
    done(site.executor(ctx).run_all(&steps))
}

/// Restores the routes of [`make_way`], and adds those of the link itself. After a failed `Join`, a repair does that.
pub(super) fn put_back(
    driver: &Driver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let lifted = locked(&driver.lifted).remove(records::endpoint_id(record));
    if lifted.is_none() && record.backend.is_none() && record.labelled_ports.is_empty() {
        return Ok(());
    }
    let place = ifname::place(&sandbox.to_string_lossy())?;
    route_answers(ctx, record, &place)?;
    let steps = Vec::from_iter(lifted.into_iter().flatten().map(Step::AddRoute));
    let mut site = Site::open(ctx, &place, |_| Vec::new())?;
    done(site.executor(ctx).run_all(&steps))
}

/// Moves the labels' effect to the link that is about to get the ports of `-p`. Only a backend can share those, and
/// they may repeat the ports of the label.
pub(super) fn take_over(ctx: &Context, record: &AttachmentRecord, cookie: u64) -> Result<()> {
    let Some(id) = record.short_id().filter(|_| record.backend.is_none()) else {
        return Ok(());
    };
    let links = other_links(ctx, record, id, cookie)?;
    let can_serve = !links.is_empty() && offer::network_of(ctx, record)?.why_unrouted().is_none();
    let is_movable = |link: &&AttachmentRecord| {
        let fits = match link.backend {
            Some(_) => can_serve && link.tenant == record.tenant,
            None => !link.labelled_ports.is_empty(),
        };
        let mut ports = link.publish.iter();
        fits && link.is_dockers() && ports.all(|port| link.labelled_ports.contains(port))
    };
    let Some(former) = links.iter().find(is_movable) else {
        return Ok(());
    };
    let own = ServicesAndPorts {
        services: former.service_names(),
        ports: former.labelled_ports.clone(),
    };
    let health = former.health();
    // The agent finds out when a link that is still joining can have connections.
    let health = health.filter(|_| !record.awaits_engine());
    set_ports(ctx, former, &[])?;
    let new = give(
        ctx,
        record,
        &links,
        &own,
        health.unwrap_or(Health::Starting),
    )?;
    offer::retire(ctx, &new, &links);
    Ok(())
}

/// Applies the labels of a running container: one that `Join` has not identified, or one that has left the network
/// in which it was a backend. It is too late to fail the start, so a refusal is a warning.
pub(super) fn follow(ctx: &Context, found: &Container) -> Result<()> {
    if !found.labels.has_offer() {
        return Ok(());
    }
    let mut labels = found.labels.clone();
    ctx.engine()?
        .remove_image_labels(&mut labels, &ctx.interrupt)?;
    let labels = labels.parse();
    // The agent reports a mistake with the other labels that have no effect.
    let offer = labels.offer.unwrap_or_default();
    let target = Target::Container(found.name.clone());
    let _lock = ctx.lock_target(&target)?;
    for endpoint in found.endpoints.iter().filter(|_| !offer.is_empty()) {
        let mut all = ctx.registry()?.of_target(&target)?.into_iter();
        let Some(record) = all.find(|it| records::endpoint_id(it) == endpoint.id) else {
            continue;
        };
        let links = other_links(ctx, &record, &found.id, record.netns_cookie)?;
        let network = offer::network_of(ctx, &record)?;
        let own = offer::share(&offer, &network, &Other::of_records(ctx, &links)?);
        match give(
            ctx,
            &record,
            &links,
            &own,
            found.check.unwrap_or(Health::Healthy),
        ) {
            Ok(new) if !own.services.is_empty() => offer::retire(ctx, &new, &links),
            Ok(_) => {}
            Err(error) if error.kind() == Kind::Unreachable => return Err(error),
            Err(error) => warn(ctx, &found.name, &error),
        }
    }
    Ok(())
}
