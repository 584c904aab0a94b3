//! Checks a file's attachments against their served networks, and their ports against all others.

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

/// An attachment of the file, and its record.
struct RequestedAttachment<'s> {
    item: &'s AttachmentItem,
    request: AttachRequest,
    record: Option<&'s AttachmentRecord>,
    /// The service that its ports belong to.
    service: Option<ServiceId>,
}

pub(super) fn check_networks_and_ports(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    problems: &mut FileProblems,
) -> Result<()> {
    let all = list_requested_attachments(host_records, problems);
    let holders = list_remaining_port_owners(host_records, leaving, &all)?;
    let networks = host_records.networks_after_apply();
    let coming = collect_bridge_tunnel_and_nat_ips(host_records.topology);
    let mut earlier: Vec<&RequestedAttachment<'_>> = Vec::new();
    for one in &all {
        let checked = check_request_fits_network(host_records.ctx, &one.request, &networks)
            .and_then(|()| reject_duplicate_ports(one, &earlier))
            .and_then(|()| reject_ports_in_use(host_records, one, &holders, &coming));
        problems.ok_or_add(one.item.spot, &one.item.path, checked);
        earlier.extend((!one.request.publish.is_empty()).then_some(one));
    }
    Ok(())
}

/// In the order of the file. One whose link is missing fails with its target, and is left out here.
fn list_requested_attachments<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
    problems: &mut FileProblems,
) -> Vec<RequestedAttachment<'s>> {
    let mut all = Vec::new();
    let networks = host_records.networks_after_apply();
    let tenant_of = |request: &AttachRequest| {
        let mut all = networks.iter();
        let (_, spec) = all.find(|(name, _)| Some(name) == request.network.as_ref())?;
        spec.tenant.clone()
    };
    for (target, items) in group_by_target(host_records.topology) {
        let name = host_records
            .ctx
            .resolve_target(&target, None)
            .map_or(target, |place| place.target);
        let records = host_records
            .attachments
            .get(&name)
            .map_or(&[][..], Vec::as_slice);
        let requests: Vec<_> = items
            .iter()
            .map(|item| file_item_to_attach_request(host_records, item))
            .collect();
        let pairs = match_requests_to_records(host_records, &requests, records);
        for ((request, at), item) in requests.into_iter().zip(pairs).zip(items) {
            let record = at.and_then(|at| records.get(at));
            match request {
                Ok(mut request) => {
                    if let Some(record) = record {
                        request.config.services =
                            attachment_plan::desired_services(host_records, &request, record);
                    }
                    all.push(RequestedAttachment {
                        item,
                        service: publish::choose_service_owning_ports(
                            &request,
                            tenant_of(&request),
                            None,
                        ),
                        request,
                        record,
                    });
                }
                Err(error) if error.kind() == ErrorKind::Usage => {
                    problems.add(item.spot, &item.path, error);
                }
                Err(_) => {}
            }
        }
    }
    all.sort_by_key(|one| one.item.spot);
    all
}

/// The attachments that keep their ports. One that the file makes anew has only those of the file.
fn list_remaining_port_owners(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    all: &[RequestedAttachment<'_>],
) -> Result<Vec<AttachmentRecord>> {
    let is_remade = |one: &&RequestedAttachment<'_>| {
        one.record.is_some_and(|it| {
            attachment_plan::will_overwrite_conflicting_settings(host_records, &one.request, it)
        })
    };
    let remade: Vec<_> = all
        .iter()
        .filter(is_remade)
        .filter_map(|one| one.record)
        .collect();
    let mut holders = Vec::new();
    for record in host_records
        .ctx
        .registry()?
        .attachments_publishing_ports()?
    {
        let goes = leaving.will_detach(&record.owner)
            || remade.iter().any(|one| one.owner == record.owner);
        // An attach frees what a crash or a removed container has left.
        if !goes
            && !record.is_unfinished()
            && !address::is_owner_gone(host_records.ctx, &record.owner)?
        {
            holders.push(record);
        }
    }
    Ok(holders)
}

/// The addresses that the file gives the host.
fn collect_bridge_tunnel_and_nat_ips(topology: &Topology) -> BTreeSet<IpAddr> {
    let bridges = topology.bridges.iter().flat_map(|one| &one.addresses);
    let tunnels = topology.tunnels.iter().flat_map(|one| &one.spec.addresses);
    let links = bridges.copied().chain(tunnels.map(|address| address.ip));
    let specs = topology.networks.iter().map(|one| &one.request.spec);
    let gateways = specs
        .filter(|spec| spec.nat)
        .flat_map(|spec| &spec.gateways);
    links.map(|own| own.ip()).chain(gateways.copied()).collect()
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
    match networks
        .iter()
        .find(|(known, _)| Some(known) == name.as_ref())
    {
        // It has a mistake of its own.
        Some((_, spec)) if spec.is_managed() && spec.gateways.is_empty() => Ok(()),
        found => {
            let network = found.map(|(name, spec)| (name, spec));
            managed_network::check_request_fits_network(request, network)?;
            access::validate::validate_access_lists(ctx, &request.access_lists(), network)?;
            let own = Vec::from_iter(request.static_addresses().map(|address| address.ip));
            services::allocate::check_services_can_be_allocated(
                ctx,
                &request.services,
                network,
                &own,
            )
        }
    }
}

fn reject_duplicate_ports(
    asked: &RequestedAttachment<'_>,
    earlier: &[&RequestedAttachment<'_>],
) -> Result<()> {
    for one in &asked.request.publish {
        for other in earlier {
            let theirs = other.request.publish.iter();
            let mut unshared = theirs.filter(|it| {
                !may_share_host_port(one, asked.service.as_ref(), it, other.service.as_ref())
            });
            if let Some(port) = unshared.find_map(|it| it.conflicting_host_port(one)) {
                let protocol = one.protocol;
                let path = &other.item.path;
                return Err(Error::usage(format!(
                    "port {port}/{protocol} is published by {path} already"
                ))
                .with_hint("publish another port of the host"));
            }
        }
    }
    Ok(())
}

fn reject_ports_in_use(
    host_records: &HostRecordsSnapshot<'_>,
    one: &RequestedAttachment<'_>,
    holders: &[AttachmentRecord],
    coming: &BTreeSet<IpAddr>,
) -> Result<()> {
    let mut ports = one.request.publish.clone();
    let service = one.service.as_ref();
    fabric_port::validate_fabric_ports(&ports, service)?;
    let known = one
        .record
        .filter(|own| own.published_ports_service_id() == one.service);
    ports.retain(|port| !known.is_some_and(|own| own.publish.contains(port)));
    let others = holders.iter();
    publish::reject_ports_of_other_attachments(
        host_records.ctx,
        &ports,
        service,
        others.filter(|it| one.record.is_none_or(|own| own.owner != it.owner)),
    )?;
    let mut ports =
        fabric_port::check_ports_against_other_hosts(host_records.ctx, &ports, service)?;
    ports.retain(|port| port.address.is_none_or(|ip| !coming.contains(&ip)));
    publish::check_host_ip_and_port_available(host_records.ctx, &ports)
}
