//! Decides which of a container's network interfaces gets the services and ports that its labels
//! ask for.
//!
//! A container must be a backend only once in each tenant, and only one link may publish its ports.
//! A backend's ports belong to its service, so both go on the same link.
//!
//! Engines connect a container's networks one at a time. The first suitable link of a tenant gets
//! the services, and the ports if it has outbound NAT. A later one gets neither, unless it takes
//! them over from an internal network. The last link gets whatever no other has taken, so that a
//! label which cannot work is reported.

use std::net::IpAddr;

use crate::services::{backend, health};
use crate::{multihomed, publish};
use netpipe_base::Result;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::merge_published_ports;
use netpipe_spec::{
    AttachRequest, NetworkSpec, PortIndex, PortMapping, ServiceExposureLabels, ServiceName,
    TenantName,
};

/// A summary of another link of the same container.
#[derive(Debug, Default)]
pub struct OtherContainerLink {
    /// The tenant in which the link is a backend, or `None` if it is not a backend.
    backend_in: Option<TenantName>,
    has_outbound_nat: bool,
    /// The ports that the link publishes, or that were assigned to it from the container's label.
    ports: Vec<PortMapping>,
}

impl OtherContainerLink {
    pub fn from_request(request: &AttachRequest, network: &NetworkSpec) -> Self {
        let is_backend = !request.services.is_empty();
        Self {
            backend_in: if is_backend { network.tenant.clone() } else { None },
            has_outbound_nat: network.has_outbound_nat(),
            ports: request.publish.clone(),
        }
    }

    pub fn is_backend_in(&self, network: &NetworkSpec) -> bool {
        self.backend_in.is_some() && self.backend_in == network.tenant
    }

    /// Returns whether this link keeps the container's services when the container gets a new link
    /// in `network`. A backend in the same tenant keeps them, unless only the new link has outbound
    /// NAT.
    fn retains_services_over_new_link(&self, network: &NetworkSpec) -> bool {
        let gives_way = network.has_outbound_nat() && !self.has_outbound_nat;
        self.is_backend_in(network) && !gives_way
    }

    pub fn from_records(ctx: &Context, records: &[AttachmentRecord]) -> Result<Vec<Self>> {
        records.iter().map(|record| Self::from_record(ctx, record)).collect()
    }

    fn from_record(ctx: &Context, record: &AttachmentRecord) -> Result<Self> {
        let is_backend = record.backend.is_some();
        let network = read_network_with_internal_flag(ctx, record)?;
        Ok(Self {
            backend_in: if is_backend { record.tenant.clone() } else { None },
            has_outbound_nat: network.has_outbound_nat(),
            ports: [record.publish.as_slice(), record.labelled_ports.as_slice()].concat(),
        })
    }
}

/// Reads an attachment's network, and marks it as internal if the engine's network is internal.
pub fn read_network_with_internal_flag(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<NetworkSpec> {
    let mut network = match &record.network {
        Some(name) => ctx.registry()?.network(name)?.unwrap_or_default(),
        None => NetworkSpec::default(),
    };
    if let Some(membership) = &record.engine_network
        && membership.internal
    {
        network.internal = true;
    }
    Ok(network)
}

/// Returns the services and ports from a container's labels that its link in `network` should get.
///
/// A link with outbound NAT takes the services over from a link on an internal network, which
/// cannot publish ports.
pub fn select_label_services_and_ports(
    labelled: &ServiceExposureLabels,
    network: &NetworkSpec,
    other_links: &[OtherContainerLink],
) -> ServiceExposureLabels {
    // Services are balanced by the tenant's router, so the network's traffic has to pass through
    // it.
    let is_routed_by_tenant = network.router_bypass_reason().is_none();
    let gets_services = is_routed_by_tenant
        && !other_links.iter().any(|other| other.retains_services_over_new_link(network));

    let ports_may_go_here = gets_services || labelled.services.is_empty();
    let gets_ports = network.has_outbound_nat() && ports_may_go_here;

    ServiceExposureLabels {
        services: if gets_services { labelled.services.clone() } else { Vec::new() },
        ports: if gets_ports {
            // Leave out the ports that an earlier link already has, for example a link in another
            // tenant.
            find_unassigned_services_and_ports(labelled, other_links).ports
        } else {
            Vec::new()
        },
    }
}

/// Returns the part of a container's labelled ports and services that is not yet assigned to any of
/// `links`. The services count as assigned once any link is a backend.
pub fn find_unassigned_services_and_ports(
    labelled: &ServiceExposureLabels,
    links: &[OtherContainerLink],
) -> ServiceExposureLabels {
    let mut unassigned = labelled.clone();
    if links.iter().any(|link| link.backend_in.is_some()) {
        unassigned.services.clear();
    }

    let assigned: PortIndex = links.iter().flat_map(|link| &link.ports).collect();
    unassigned.ports.retain(|port| !assigned.conflicts_with(port));
    unassigned
}

/// Returns the services and ports from a container's labels for its last link: those that
/// `select_label_services_and_ports` selects, plus all that no other link has taken.
///
/// If this link cannot take them either, the network's checks later reject the container with the
/// actual reason.
pub fn select_remaining_services_and_ports(
    labelled: &ServiceExposureLabels,
    network: &NetworkSpec,
    other_links: &[OtherContainerLink],
) -> ServiceExposureLabels {
    let selected = select_label_services_and_ports(labelled, network, other_links);
    let mut unassigned = find_unassigned_services_and_ports(labelled, other_links);
    // This link may get the services although another link has them, for example if that link is in
    // another tenant.
    if !selected.services.is_empty() {
        unassigned.services = selected.services;
    }
    unassigned
}

pub fn list_engine_attachments_in_netns(
    ctx: &Context,
    cookie: u64,
) -> Result<Vec<AttachmentRecord>> {
    let netns = AttachmentFilter::Netns(ctx.boot_id()?, cookie);
    let mut links = ctx.registry()?.find_attachments(&[netns])?;
    links.retain(|link| link.engine_network.is_some());
    Ok(links)
}

/// Adds to a plugin's attach request those services and ports from the container's labels that the
/// new link should get.
///
/// `is_last` says that the engine connects no further network. Returns the container's other links,
/// for `deregister_other_links_as_backends`, or no links if the labels ask for nothing.
pub fn add_services_and_ports_to_request(
    ctx: &Context,
    labelled: &ServiceExposureLabels,
    request: &mut AttachRequest,
    network: &NetworkSpec,
    is_last: bool,
) -> Result<Vec<AttachmentRecord>> {
    if labelled.is_empty() {
        return Ok(Vec::new());
    }

    let mut other_records = list_engine_attachments_in_netns(
        ctx,
        ctx.resolve_target(&request.target, None)?.netns.cookie()?,
    )?;
    // Leave out an earlier record of the very link that is being attached.
    other_records.retain(|link| Some(&link.owner.ifname) != request.ifname.as_ref());

    let other_links = OtherContainerLink::from_records(ctx, &other_records)?;
    let selected = if is_last {
        select_remaining_services_and_ports(labelled, network, &other_links)
    } else {
        select_label_services_and_ports(labelled, network, &other_links)
    };
    if !selected.services.is_empty() {
        request.services = selected.services;
    }
    add_and_check_label_ports(ctx, request, &selected.ports)?;
    Ok(other_records)
}

/// Adds the ports of the label `netpipe.publish` to the request, and checks that the added ones are
/// free. Podman checks the ports of `-p` by binding them, but does not know the label's ports.
fn add_and_check_label_ports(
    ctx: &Context,
    request: &mut AttachRequest,
    label_ports: &[PortMapping],
) -> Result<()> {
    let engine_port_count = request.publish.len();
    merge_published_ports(&mut request.config.publish, label_ports);

    // The merge appends to the engine's ports.
    let mut added_ports = request.publish[engine_port_count..].to_vec();
    // The attach checks fabric ports later, unless they are already open for the service.
    added_ports.retain(|port| !port.fabric);
    // Check as `RequestOrigin::Netpipe`: for an engine that binds its ports itself, the check would
    // not look for conflicting sockets on the host.
    publish::check_host_ip_and_port_available(
        &ctx.clone_with_request_origin(RequestOrigin::Netpipe),
        &added_ports,
    )
}

/// Keeps a container from being a backend twice in one tenant. Removes the services from each of
/// its `others` links that has the same tenant and services as `new_backend`, and that an engine's
/// network or the container's start created.
///
/// A failure is only a warning, because the container is then merely counted twice.
pub fn deregister_other_links_as_backends(
    ctx: &Context,
    new_backend: &AttachmentRecord,
    others: &[AttachmentRecord],
) {
    let is_duplicate_backend = |other: &&AttachmentRecord| {
        let is_from_engine = other.engine_network.is_some() || other.at_start.is_some();
        is_from_engine
            && other.tenant == new_backend.tenant
            && other.service_names() == new_backend.service_names()
    };
    for other in others.iter().filter(is_duplicate_backend) {
        if let Some(other_backend) = &other.backend
            && let Err(error) = backend::set_services(ctx, other, &[], other_backend.health)
        {
            ctx.warn(format!("{} stays a backend: {error}", other.owner));
        }
    }
}

/// Returns the addresses of the `services` that already exist. A new service gets its address
/// later, in the network of its first backend.
pub fn list_service_addresses(
    ctx: &Context,
    network: &NetworkSpec,
    services: &[ServiceName],
) -> Result<Vec<IpAddr>> {
    let Some(tenant) = &network.tenant else {
        return Ok(Vec::new());
    };

    let mut addresses = Vec::new();
    for name in services {
        if let Some(service) = ctx.registry()?.service(tenant, name)? {
            addresses.extend(service.addresses);
        }
    }
    Ok(addresses)
}

/// Sets an attachment's services. If the target has routes on other links, also adds to the record
/// the *reply routes*, which send a backend's replies out of the link on which the requests came
/// in. The following repair installs them.
pub(crate) fn set_services_and_reply_routes(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    services: &[ServiceName],
) -> Result<AttachmentRecord> {
    let network = read_network_with_internal_flag(ctx, record)?;
    let netns_state = &open_target.netns_state;
    let own_link = netns_state.link(&record.owner.ifname).map(|link| link.index);
    // With routes on another link, the container might send its replies out of the wrong one.
    let has_other_links = netns_state.routes.iter().any(|route| Some(route.link) != own_link);
    let service_addresses = list_service_addresses(ctx, &network, services)?;
    let target_records = ctx.registry()?.attachments_of_target(&record.owner.target)?;

    backend::edit_record_and_sync_router(ctx, &record.owner, |record_to_edit| {
        let is_new_backend = record_to_edit.backend.is_none();
        record_to_edit.set_services(services);
        if is_new_backend {
            health::set_initial_backend_health(ctx, open_target.resolved_target, record_to_edit);
            if has_other_links {
                multihomed::add_reply_routes_to_record(record_to_edit, &network);
            }
        }
        if has_other_links {
            multihomed::add_service_routes_to_record(
                record_to_edit,
                &network,
                &service_addresses,
                &target_records,
            );
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::{
        NetworkSpec, OtherContainerLink, ServiceExposureLabels, select_label_services_and_ports,
        select_remaining_services_and_ports,
    };

    fn tenant_network(tenant: &str) -> NetworkSpec {
        NetworkSpec { tenant: tenant.parse().ok(), ..NetworkSpec::default() }
    }

    #[test]
    fn a_container_is_a_backend_once_in_each_tenant() {
        let labelled = ServiceExposureLabels {
            services: vec!["api".parse().unwrap()],
            ports: vec!["80:80".parse().unwrap()],
        };
        let nat_backend = || OtherContainerLink {
            backend_in: "a".parse().ok(),
            has_outbound_nat: true,
            ports: labelled.ports.clone(),
        };
        let internal_backend = OtherContainerLink {
            backend_in: "a".parse().ok(),
            has_outbound_nat: false,
            ports: Vec::new(),
        };

        let external = tenant_network("a");
        let internal = NetworkSpec { internal: true, ..tenant_network("a") };
        let other_tenant = tenant_network("b");
        let layer2 = NetworkSpec { layer2: true, ..tenant_network("a") };
        let count =
            |selected: ServiceExposureLabels| (selected.services.len(), selected.ports.len());

        // Each case has the link's network, the container's other link, and what the link gets when
        // more links follow and when it is the last. What it gets is a number of services and a
        // number of ports.
        for (case, network, other, expected, expected_as_last) in [
            ("the first", &external, None, (1, 1), (1, 1)),
            ("the second", &external, Some(nat_backend()), (0, 0), (0, 0)),
            ("another tenant", &other_tenant, Some(nat_backend()), (1, 0), (1, 0)),
            ("internal", &internal, None, (1, 0), (1, 1)),
            ("after an internal one", &external, Some(internal_backend), (1, 1), (1, 1)),
            ("only layer 2", &layer2, None, (0, 0), (1, 1)),
            ("also layer 2", &layer2, Some(nat_backend()), (0, 0), (0, 0)),
        ] {
            let others = other.as_slice();
            assert_eq!(
                count(select_label_services_and_ports(&labelled, network, others)),
                expected,
                "{case}"
            );
            assert_eq!(
                count(select_remaining_services_and_ports(&labelled, network, others)),
                expected_as_last,
                "{case}"
            );
        }
    }
}
