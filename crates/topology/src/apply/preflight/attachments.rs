//! Checks a file's attachments against their managed networks, and their published ports against
//! all other ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::apply::attachment_plan::{self, group_by_target, match_requests_to_records};
use crate::apply::link_lookup::file_item_to_attach_request;
use crate::apply::prune::PruneSet;
use crate::apply::snapshot::HostRecordsSnapshot;
use netpipe_attach::attach::managed_network;
use netpipe_attach::fabric_port::{self, may_share_host_port};
use netpipe_attach::publish;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_host::address;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::ServiceId;
use netpipe_spec::topology::{AttachmentItem, FileProblems};
use netpipe_spec::{AttachRequest, NetworkName, NetworkSpec, Topology};
use netpipe_tenants::ipam::network;
use netpipe_tenants::{access, services};

/// An attachment from the file, with its request and its existing record, if any.
struct RequestedAttachment<'s> {
    item: &'s AttachmentItem,
    request: AttachRequest,
    record: Option<&'s AttachmentRecord>,
    /// The service that the attachment's published ports belong to, if any.
    service: Option<ServiceId>,
}

/// Checks each of the file's attachments against its network and all other published ports, and
/// adds the failures to `problems`.
pub(super) fn check_networks_and_ports(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    problems: &mut FileProblems,
) -> Result<()> {
    let requested = list_requested_attachments(host_records, problems);
    let port_owners = list_remaining_port_owners(host_records, to_prune, &requested)?;
    let networks = host_records.networks_after_apply();
    let future_host_ips = collect_bridge_tunnel_and_nat_ips(host_records.topology);

    let mut earlier_publishers: Vec<&RequestedAttachment<'_>> = Vec::new();
    for attachment in &requested {
        let result = check_request_fits_network(host_records.ctx, &attachment.request, &networks)
            .and_then(|()| reject_duplicate_ports(attachment, &earlier_publishers))
            .and_then(|()| {
                reject_ports_in_use(host_records, attachment, &port_owners, &future_host_ips)
            });
        problems.ok_or_add(attachment.item.position, &attachment.item.path, result);
        if !attachment.request.publish.is_empty() {
            earlier_publishers.push(attachment);
        }
    }
    Ok(())
}

/// Returns the file's attachments in file order, and adds their usage errors to `problems`. An
/// attachment with any other error, such as a missing link, is skipped here, and fails later
/// together with its target.
fn list_requested_attachments<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
    problems: &mut FileProblems,
) -> Vec<RequestedAttachment<'s>> {
    let mut requested = Vec::new();
    let networks = host_records.networks_after_apply();
    let tenant_of = |request: &AttachRequest| {
        let (_, spec) = networks
            .iter()
            .find(|(name, _)| Some(name) == request.network.as_ref())?;
        spec.tenant.clone()
    };

    for (target, items) in group_by_target(host_records.topology) {
        let name = host_records
            .ctx
            .resolve_target(&target, None)
            .map_or(target, |resolved_target| resolved_target.target);
        let records = host_records
            .attachments
            .get(&name)
            .map_or(&[][..], Vec::as_slice);
        let requests: Vec<_> = items
            .iter()
            .map(|item| file_item_to_attach_request(host_records, item))
            .collect();
        let record_indexes = match_requests_to_records(host_records, &requests, records);

        for ((request, index), item) in requests.into_iter().zip(record_indexes).zip(items) {
            let record = index.and_then(|index| records.get(index));
            let mut request = match request {
                Ok(request) => request,
                Err(error) => {
                    if error.kind() == ErrorKind::Usage {
                        problems.add(item.position, &item.path, error);
                    }
                    continue;
                }
            };

            if let Some(record) = record {
                request.config.services =
                    attachment_plan::desired_services(host_records, &request, record);
            }
            let service = publish::choose_service_owning_ports(&request, tenant_of(&request), None);
            requested.push(RequestedAttachment {
                item,
                request,
                record,
                service,
            });
        }
    }

    requested.sort_by_key(|attachment| attachment.item.position);
    requested
}

/// Returns the existing attachments that keep their published ports. An attachment that the file
/// replaces is omitted, because it will have only the file's ports.
fn list_remaining_port_owners(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    requested: &[RequestedAttachment<'_>],
) -> Result<Vec<AttachmentRecord>> {
    let is_replaced = |attachment: &&RequestedAttachment<'_>| {
        attachment.record.is_some_and(|record| {
            attachment_plan::will_overwrite_conflicting_settings(
                host_records,
                &attachment.request,
                record,
            )
        })
    };
    let replaced: Vec<_> = requested
        .iter()
        .filter(is_replaced)
        .filter_map(|attachment| attachment.record)
        .collect();

    let registry = host_records.ctx.registry()?;
    let mut port_owners = Vec::new();
    for record in registry.attachments_publishing_ports()? {
        let loses_ports = to_prune.will_detach(&record.owner)
            || replaced
                .iter()
                .any(|replaced_record| replaced_record.owner == record.owner);
        // Also skip ports left by a crash or by a removed container, because an attach frees those
        // ports.
        if !loses_ports
            && !record.is_unfinished()
            && !address::is_owner_gone(host_records.ctx, &record.owner)?
        {
            port_owners.push(record);
        }
    }
    Ok(port_owners)
}

/// Returns the addresses that the file's bridges, tunnels and NAT gateways give the host.
fn collect_bridge_tunnel_and_nat_ips(topology: &Topology) -> BTreeSet<IpAddr> {
    let bridges = topology.bridges.iter().flat_map(|item| &item.addresses);
    let tunnels = topology
        .tunnels
        .iter()
        .flat_map(|item| &item.spec.addresses);
    let links = bridges.copied().chain(tunnels.map(|address| address.ip));
    let specs = topology.networks.iter().map(|item| &item.request.spec);
    let gateways = specs
        .filter(|spec| spec.nat)
        .flat_map(|spec| &spec.gateways);
    links
        .map(|address| address.ip())
        .chain(gateways.copied())
        .collect()
}

fn check_request_fits_network(
    ctx: &Context,
    request: &AttachRequest,
    networks: &[(NetworkName, NetworkSpec)],
) -> Result<()> {
    let name = match &request.network {
        _ if request.no_register => None,
        Some(name) => Some(name.clone()),
        None => {
            network::choose_network_name_by_link_and_vlan(networks, request, &request.link.name)
                .ok()
        }
    };

    let network = networks
        .iter()
        .find(|(network_name, _)| Some(network_name) == name.as_ref())
        .map(|(name, spec)| (name, spec));

    // Skip a managed network that could not be completed: its own error has already been reported.
    if network.is_some_and(|(_, spec)| spec.is_managed() && spec.gateways.is_empty()) {
        return Ok(());
    }

    managed_network::check_request_fits_network(request, network)?;
    access::validate::validate_access_lists(ctx, &request.access_lists(), network)?;
    let static_ips = Vec::from_iter(request.static_addresses().map(|address| address.ip));
    services::allocate::check_services_can_be_allocated(
        ctx,
        &request.services,
        network,
        &static_ips,
    )
}

/// Rejects a host port that an `earlier` attachment of the file publishes too, unless the two may
/// share it.
fn reject_duplicate_ports(
    attachment: &RequestedAttachment<'_>,
    earlier: &[&RequestedAttachment<'_>],
) -> Result<()> {
    for mapping in &attachment.request.publish {
        for other in earlier {
            let other_ports = other.request.publish.iter();
            let mut unshared = other_ports.filter(|other_mapping| {
                !may_share_host_port(
                    mapping,
                    attachment.service.as_ref(),
                    other_mapping,
                    other.service.as_ref(),
                )
            });
            if let Some(port) =
                unshared.find_map(|other_mapping| other_mapping.conflicting_host_port(mapping))
            {
                let protocol = mapping.protocol;
                let path = &other.item.path;
                return Err(Error::usage(format!(
                    "port {port}/{protocol} is already published by {path}"
                ))
                .with_hint("publish another port of the host"));
            }
        }
    }
    Ok(())
}

/// Rejects the attachment's new ports if an attachment in `port_owners`, another host, or a program
/// on this host uses them.
fn reject_ports_in_use(
    host_records: &HostRecordsSnapshot<'_>,
    attachment: &RequestedAttachment<'_>,
    port_owners: &[AttachmentRecord],
    future_host_ips: &BTreeSet<IpAddr>,
) -> Result<()> {
    let mut ports = attachment.request.publish.clone();
    let service = attachment.service.as_ref();
    fabric_port::validate_fabric_ports(&ports, service)?;

    // Ports that the attachment already publishes for the same service need no check.
    if let Some(record) = attachment.record
        && record.published_ports_service_id() == attachment.service
    {
        ports.retain(|port| !record.publish.contains(port));
    }

    let own_id = attachment.record.map(|record| &record.owner);
    let other_owners = port_owners
        .iter()
        .filter(|other| Some(&other.owner) != own_id);
    publish::reject_ports_of_other_attachments(host_records.ctx, &ports, service, other_owners)?;

    let mut ports =
        fabric_port::check_ports_against_other_hosts(host_records.ctx, &ports, service)?;
    // An address that the file has yet to create cannot be checked now.
    ports.retain(|port| port.address.is_none_or(|ip| !future_host_ips.contains(&ip)));
    publish::check_host_ip_and_port_available(host_records.ctx, &ports)
}
