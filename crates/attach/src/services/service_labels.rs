//! Chooses the links that get the services and ports in a container's labels.
//!
//! Engines connect a container's networks one by one. The container is a backend once in each tenant, and one link
//! has the ports. A backend's ports belong to its service, so both are on the same link.

use std::net::IpAddr;

use crate::services::{backend, health};
use crate::{multihomed, publish};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::{PUBLISH_LABEL, merge_published_ports};
use netpipe_spec::{
    AttachRequest, NetworkSpec, PortMapping, ServiceName, ServicesAndPorts, Target, TenantName,
};
use netpipe_sys::syslog;

/// Another link of the same container.
#[derive(Debug, Default)]
pub struct OtherContainerLink {
    /// The tenant in which it is a backend.
    backend_in: Option<TenantName>,
    has_way_out: bool,
    ports: Vec<PortMapping>,
}

impl OtherContainerLink {
    pub fn from_request(request: &AttachRequest, network: &NetworkSpec) -> Self {
        let is_backend = !request.services.is_empty();
        Self {
            backend_in: network.tenant.clone().filter(|_| is_backend),
            has_way_out: network.has_outbound_nat(),
            ports: request.publish.clone(),
        }
    }

    pub fn is_backend_in(&self, network: &NetworkSpec) -> bool {
        self.backend_in.is_some() && self.backend_in == network.tenant
    }

    pub fn from_records(ctx: &Context, all: &[AttachmentRecord]) -> Result<Vec<Self>> {
        let each = all.iter().map(|record| {
            Ok(Self {
                backend_in: record.tenant.clone().filter(|_| record.backend.is_some()),
                has_way_out: read_network_with_internal_flag(ctx, record)?.has_outbound_nat(),
                ports: [record.publish.as_slice(), record.labelled_ports.as_slice()].concat(),
            })
        });
        each.collect()
    }
}

/// The network of an attachment, which is also internal if the engine's network is.
pub fn read_network_with_internal_flag(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<NetworkSpec> {
    let mut network = match &record.network {
        Some(name) => ctx.registry()?.network(name)?.unwrap_or_default(),
        None => NetworkSpec::default(),
    };
    network.internal |= record.engine_network.as_ref().is_some_and(|it| it.internal);
    Ok(network)
}

/// The part of an offer that a link in `network` gets. A link with outbound access takes the services from an
/// internal one, which cannot have ports.
pub fn select_for_link(
    offer: &ServicesAndPorts,
    network: &NetworkSpec,
    others: &[OtherContainerLink],
) -> ServicesAndPorts {
    let is_preferred = |other: &OtherContainerLink| {
        other.is_backend_in(network) && (other.has_way_out || !network.has_outbound_nat())
    };
    let serves = network.router_bypass_reason().is_none() && !others.iter().any(is_preferred);
    let publishes = network.has_outbound_nat() && (serves || offer.services.is_empty());
    ServicesAndPorts {
        services: Vec::from_iter(offer.services.iter().filter(|_| serves).cloned()),
        ports: if publishes {
            find_unassigned_services_and_ports(offer, others).ports
        } else {
            Vec::new()
        },
    }
}

/// The part of an offer that none of these links has.
pub fn find_unassigned_services_and_ports(
    offer: &ServicesAndPorts,
    links: &[OtherContainerLink],
) -> ServicesAndPorts {
    let mut left = offer.clone();
    if links.iter().any(|link| link.backend_in.is_some()) {
        left.services.clear();
    }
    let held = || links.iter().flat_map(|link| &link.ports);
    left.ports
        .retain(|port| held().all(|other| other.conflicting_host_port(port).is_none()));
    left
}

/// [`select_for_link`] for a container's last link. It also gets all that no link can have, so that the checks of its
/// network refuse the container with the cause.
pub fn select_remainder_for_last_link(
    offer: &ServicesAndPorts,
    network: &NetworkSpec,
    others: &[OtherContainerLink],
) -> ServicesAndPorts {
    let own = select_for_link(offer, network, others);
    let mut left = find_unassigned_services_and_ports(offer, others);
    if !own.services.is_empty() {
        left.services = own.services;
    }
    left
}

/// The attachments that engines' networks have in the network namespace with this cookie.
pub fn list_engine_attachments_in_netns(
    ctx: &Context,
    cookie: u64,
) -> Result<Vec<AttachmentRecord>> {
    let netns = AttachmentFilter::Netns(ctx.boot_id()?, cookie);
    let mut links = ctx.registry()?.find_attachments(&[netns])?;
    links.retain(|link| link.engine_network.is_some());
    Ok(links)
}

/// Adds its share of an offer to the request of a plugin. Returns the container's other links, for
/// [`deregister_other_links_as_backends`].
pub fn add_services_and_ports_to_request(
    ctx: &Context,
    offer: &ServicesAndPorts,
    request: &mut AttachRequest,
    network: &NetworkSpec,
    is_last: bool,
) -> Result<Vec<AttachmentRecord>> {
    if offer.is_empty() {
        return Ok(Vec::new());
    }
    let mut links = list_engine_attachments_in_netns(
        ctx,
        ctx.resolve_target(&request.target, None)?.netns.cookie()?,
    )?;
    links.retain(|link| Some(&link.owner.ifname) != request.ifname.as_ref());
    let choose = if is_last {
        select_remainder_for_last_link
    } else {
        select_for_link
    };
    let own = choose(
        offer,
        network,
        &OtherContainerLink::from_records(ctx, &links)?,
    );
    if !own.services.is_empty() {
        request.services = own.services;
    }
    let bound = request.publish.len();
    merge_published_ports(&mut request.config.publish, &own.ports);
    // Podman binds the ports of `-p` to find out whether they are free, but it does not know those of a label.
    let mut labelled = request.publish[bound..].to_vec();
    // The attach checks a port on every host, unless the service has it already.
    labelled.retain(|port| !port.fabric);
    publish::check_host_ip_and_port_available(&ctx.for_origin(RequestOrigin::Netpipe), &labelled)?;
    Ok(links)
}

/// Connects a container with its offer. As on Docker's networks, one that is no backend starts without its label's
/// ports if they cannot be published.
pub fn connect_or_retry_without_ports<T>(
    ctx: &Context,
    target: &Target,
    offer: &ServicesAndPorts,
    mut connect: impl FnMut(&ServicesAndPorts) -> Result<T>,
) -> Result<T> {
    let is_optional = offer.services.is_empty() && !offer.ports.is_empty();
    match connect(offer) {
        Err(error)
            if is_optional && matches!(error.kind(), ErrorKind::Usage | ErrorKind::Conflict) =>
        {
            connect(&ServicesAndPorts::default()).inspect(|_| {
                let warning =
                    format!("the label {PUBLISH_LABEL} of `{target}` has no effect: {error}");
                syslog::send_warning(&warning);
                ctx.warn(warning);
            })
        }
        done => done,
    }
}

/// Takes the services from a container's other links in the tenant of a new backend. A failure is a warning,
/// because the container then only counts twice.
pub fn deregister_other_links_as_backends(
    ctx: &Context,
    new: &AttachmentRecord,
    others: &[AttachmentRecord],
) {
    let is_rival = |other: &&AttachmentRecord| {
        let is_engines = other.engine_network.is_some() || other.at_start.is_some();
        is_engines && other.tenant == new.tenant && other.service_names() == new.service_names()
    };
    for other in others.iter().filter(is_rival) {
        if let Some(own) = &other.backend
            && let Err(error) = backend::set_services(ctx, other, &[], own.health)
        {
            ctx.warn(format!("{} stays a backend: {error}", other.owner));
        }
    }
}

/// The addresses of those services that exist. The others will get theirs in the network of their first backend.
pub fn list_service_addresses(
    ctx: &Context,
    network: &NetworkSpec,
    services: &[ServiceName],
) -> Result<Vec<IpAddr>> {
    let mut all = Vec::new();
    for (tenant, name) in network.tenant.iter().cycle().zip(services) {
        let found = ctx.registry()?.service(tenant, name)?;
        all.extend(found.into_iter().flat_map(|it| it.addresses));
    }
    Ok(all)
}

/// Changes the services of an attachment. A new backend with further links gets the routes for its answers, which the
/// repair then adds.
pub(crate) fn set_services_and_reply_routes(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    services: &[ServiceName],
) -> Result<AttachmentRecord> {
    let network = read_network_with_internal_flag(ctx, record)?;
    let inside = &open_target.inside;
    let own = inside.link(&record.owner.ifname).map(|link| link.index);
    let has_others = inside.routes.iter().any(|route| Some(route.link) != own);
    let addresses = list_service_addresses(ctx, &network, services)?;
    let others = ctx
        .registry()?
        .attachments_of_target(&record.owner.target)?;
    backend::edit_record_and_sync_router(ctx, &record.owner, |now| {
        let is_new = now.backend.is_none();
        now.set_services(services);
        if is_new {
            health::set_initial_status(ctx, open_target.place, now);
        }
        if is_new && has_others {
            multihomed::add_reply_routes_to_record(now, &network);
        }
        if has_others {
            multihomed::add_service_routes_to_record(now, &network, &addresses, &others);
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::{
        NetworkSpec, OtherContainerLink, ServicesAndPorts, select_for_link,
        select_remainder_for_last_link,
    };

    fn tenant_network(tenant: &str, internal: bool, layer2: bool) -> NetworkSpec {
        NetworkSpec {
            tenant: tenant.parse().ok(),
            internal,
            layer2,
            ..NetworkSpec::default()
        }
    }

    #[test]
    fn a_container_is_a_backend_once_in_each_tenant() {
        let offer = ServicesAndPorts {
            services: vec!["api".parse().unwrap()],
            ports: vec!["80:80".parse().unwrap()],
        };
        let backend = |has_way_out: bool| OtherContainerLink {
            backend_in: "a".parse().ok(),
            has_way_out,
            ports: offer.ports[..usize::from(has_way_out)].to_vec(),
        };
        let open = tenant_network("a", false, false);
        let inner = tenant_network("a", true, false);
        let far = tenant_network("b", false, false);
        let flat = tenant_network("a", false, true);
        let count = |it: ServicesAndPorts| (it.services.len(), it.ports.len());
        for (case, network, other, own, as_last) in [
            ("the first", &open, None, (1, 1), (1, 1)),
            ("the second", &open, Some(backend(true)), (0, 0), (0, 0)),
            ("another tenant", &far, Some(backend(true)), (1, 0), (1, 0)),
            ("internal", &inner, None, (1, 0), (1, 1)),
            (
                "after an internal one",
                &open,
                Some(backend(false)),
                (1, 1),
                (1, 1),
            ),
            ("only layer 2", &flat, None, (0, 0), (1, 1)),
            ("also layer 2", &flat, Some(backend(true)), (0, 0), (0, 0)),
        ] {
            let others = other.as_slice();
            assert_eq!(
                count(select_for_link(&offer, network, others)),
                own,
                "{case}"
            );
            assert_eq!(
                count(select_remainder_for_last_link(&offer, network, others)),
                as_last,
                "{case}"
            );
        }
    }
}
