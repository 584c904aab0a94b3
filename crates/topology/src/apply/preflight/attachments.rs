//! Checks a topology file's attachments before `netpipe apply` changes anything: each must fit its
//! network, and its published ports must be free. What counts is the state after the apply, so a
//! port of an attachment that is pruned is no conflict.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use crate::apply::attachment_decision::{choose_attachment_change_mode, gives_up_ports};
use crate::apply::attachment_plan::{group_by_target, match_requests_to_records};
use crate::apply::link_lookup::file_item_to_attach_request;
use crate::apply::prune::PruneSet;
use crate::apply::snapshot::HostRecordsSnapshot;
use netpipe_attach::attach::{decision, managed_network};
use netpipe_attach::fabric_port::{self, may_share_host_port};
use netpipe_attach::port_clashes::PublishedPorts;
use netpipe_attach::publish;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_host::address;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::ServiceId;
use netpipe_spec::topology::{AttachmentItem, FileProblems};
use netpipe_spec::{
    AttachRequest, NetworkName, NetworkSpec, PortIndex, PortMapping, Target, Topology,
};
use netpipe_tenants::ipam::network;
use netpipe_tenants::{access, services};

struct RequestedAttachment<'s> {
    item: &'s AttachmentItem,
    request: AttachRequest,
    record: Option<&'s AttachmentRecord>,
    /// The service that the attachment's published ports belong to, if any.
    service: Option<ServiceId>,
}

pub(super) fn check_networks_and_ports(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    problems: &mut FileProblems,
) -> Result<()> {
    let requested = list_requested_attachments(host_records, problems);
    let port_owners = list_attachments_keeping_their_ports(host_records, to_prune, &requested)?;
    let published = PublishedPorts::new(&port_owners);
    let networks = host_records.networks_after_apply();
    let future_host_ips = collect_bridge_tunnel_and_nat_ips(host_records.topology);

    // Stop at each attachment's first problem. A clash within the file is reported for the later of
    // the two attachments.
    let mut earlier_ports = PortIndex::default();
    for attachment in &requested {
        let result = check_request_fits_network(host_records.ctx, &attachment.request, &networks)
            .and(add_ports_rejecting_duplicates_in_file(attachment, &mut earlier_ports))
            .and_then(|()| {
                reject_ports_in_use(host_records, attachment, &published, &future_host_ips)
            });
        problems.ok_or_record_problem(attachment.item.position, &attachment.item.path, result);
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
    let networks = host_records.networks_after_apply();

    let mut requested = Vec::new();
    // Pair each request with its existing record, in the same way as the planner will.
    for (target, items) in group_by_target(host_records.topology) {
        let records = records_of_target(host_records, target);
        let requests: Vec<_> =
            items.iter().map(|item| file_item_to_attach_request(host_records, item)).collect();
        let record_indexes = match_requests_to_records(host_records, &requests, records);

        for (position, request) in requests.into_iter().enumerate() {
            let item = items[position];
            let record = record_indexes[position].map(|index| &records[index]);
            match request {
                Ok(request) => requested.push(RequestedAttachment::new(
                    host_records,
                    &networks,
                    item,
                    request,
                    record,
                )),
                Err(error) if error.kind() == ErrorKind::Usage => {
                    problems.add(item.position, &item.path, error);
                }
                Err(_) => {}
            }
        }
    }

    requested.sort_by_key(|attachment| attachment.item.position);
    requested
}

/// Returns a target's existing attachments. They are recorded under the target's canonical name, if
/// the target can be resolved.
fn records_of_target<'s>(
    host_records: &'s HostRecordsSnapshot<'_>,
    target: Target,
) -> &'s [AttachmentRecord] {
    let wait = None;
    let canonical_target = match host_records.ctx.resolve_target(&target, wait) {
        Ok(resolved_target) => resolved_target.target,
        Err(_) => target,
    };
    host_records.attachments.get(&canonical_target).map_or_default(Vec::as_slice)
}

impl<'s> RequestedAttachment<'s> {
    /// Sets the services that the request's attachment will be a backend of, and finds the service
    /// that its published ports belong to.
    fn new(
        host_records: &HostRecordsSnapshot<'_>,
        networks: &[(NetworkName, NetworkSpec)],
        item: &'s AttachmentItem,
        mut request: AttachRequest,
        record: Option<&'s AttachmentRecord>,
    ) -> Self {
        if let Some(record) = record {
            let mode = choose_attachment_change_mode(host_records, &request, record);
            request.config.services = decision::choose_services(&request, record, mode);
        }

        let network = request.network.as_ref().and_then(|name| find_network(networks, name));
        let tenant = network.and_then(|(_, spec)| spec.tenant.clone());
        let service = publish::choose_service_owning_ports(&request, tenant, None);
        Self { item, request, record, service }
    }
}

fn find_network<'n>(
    networks: &'n [(NetworkName, NetworkSpec)],
    wanted: &NetworkName,
) -> Option<(&'n NetworkName, &'n NetworkSpec)> {
    let (name, spec) = networks.iter().find(|(name, _)| name == wanted)?;
    Some((name, spec))
}

/// Returns the network in which the request's addresses will be registered, if that is known.
fn network_name_of_request(
    request: &AttachRequest,
    networks: &[(NetworkName, NetworkSpec)],
) -> Option<NetworkName> {
    if request.no_register {
        return None;
    }
    if let Some(name) = &request.network {
        return Some(name.clone());
    }
    network::choose_network_name_by_link_and_vlan(networks, request, &request.link.name).ok()
}

/// Returns the existing attachments that keep their published ports. An attachment that the file
/// replaces is omitted, because it will have only the file's ports.
fn list_attachments_keeping_their_ports(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    requested: &[RequestedAttachment<'_>],
) -> Result<Vec<AttachmentRecord>> {
    let is_replaced = |attachment: &&RequestedAttachment<'_>| {
        attachment
            .record
            .is_some_and(|record| gives_up_ports(host_records, &attachment.request, record))
    };
    let replaced_ids: HashSet<_> = requested
        .iter()
        .filter(is_replaced)
        .filter_map(|attachment| Some(&attachment.record?.owner))
        .collect();

    let registry = host_records.ctx.registry()?;
    let mut port_owners = Vec::new();
    for record in registry.attachments_publishing_ports()? {
        let loses_ports =
            to_prune.will_detach(&record.owner) || replaced_ids.contains(&record.owner);
        // Keep an attachment unless the apply prunes or replaces it. Also skip ports left by a
        // crash or by a removed container, because an attach frees those ports.
        if !loses_ports
            && !record.is_unfinished()
            && !address::is_owning_attachment_gone(host_records.ctx, &record.owner)?
        {
            port_owners.push(record);
        }
    }
    Ok(port_owners)
}

fn collect_bridge_tunnel_and_nat_ips(topology: &Topology) -> BTreeSet<IpAddr> {
    let bridge_addresses = topology.bridges.iter().flat_map(|item| &item.addresses);
    let tunnel_addresses = topology.tunnels.iter().flat_map(|item| &item.spec.addresses);
    let link_addresses =
        bridge_addresses.copied().chain(tunnel_addresses.map(|address| address.ip));
    let specs = topology.networks.iter().map(|item| &item.request.spec);
    let gateways = specs.filter(|spec| spec.nat).flat_map(|spec| &spec.gateways);
    link_addresses.map(|address| address.ip()).chain(gateways.copied()).collect()
}

/// Checks the request's options, access lists and services against its network. `networks` are the
/// networks as they will be after the apply.
fn check_request_fits_network(
    ctx: &Context,
    request: &AttachRequest,
    networks: &[(NetworkName, NetworkSpec)],
) -> Result<()> {
    let network =
        network_name_of_request(request, networks).and_then(|name| find_network(networks, &name));

    // A network with a tenant or NAT gets its gateways before this check, so it lacks them only if
    // choosing them has failed. Skip such a network, because that error has already been reported.
    if network.is_some_and(|(_, spec)| spec.is_managed() && spec.gateways.is_empty()) {
        return Ok(());
    }

    managed_network::check_request_fits_network(request, network)?;
    access::validate::validate_access_lists(
        ctx,
        &request.access_lists(),
        &request.config,
        network,
    )?;
    let static_ips = Vec::from_iter(request.static_addresses().map(|address| address.ip));
    services::allocate::check_services_can_be_allocated(
        ctx,
        &request.services,
        network,
        &static_ips,
    )
}

/// Adds the attachment's ports to those of the `earlier` attachments of the file. Leaves out and
/// rejects a host port that one of them publishes too, unless the two may share it.
fn add_ports_rejecting_duplicates_in_file<'a, 's>(
    attachment: &'a RequestedAttachment<'s>,
    earlier: &mut PortIndex<&'a RequestedAttachment<'s>>,
) -> Result<()> {
    let mut first_clash = None;
    for mapping in &attachment.request.publish {
        let clash = earlier.find_conflicts(*mapping).find(|conflict| {
            let other_service = conflict.owner.service.as_ref();
            !may_share_host_port(
                mapping,
                attachment.service.as_ref(),
                &conflict.mapping,
                other_service,
            )
        });
        match clash {
            Some(clash) => first_clash = first_clash.or(Some(clash)),
            None => earlier.insert(*mapping, attachment),
        }
    }

    let Some(clash) = first_clash else {
        return Ok(());
    };
    Err(Error::usage(format!(
        "port {}/{} is already published by {}",
        clash.port, clash.mapping.protocol, clash.owner.item.path
    ))
    .with_hint("publish another port of the host"))
}

/// Rejects the attachment's new ports if an attachment in `published`, another host, or a program
/// on this host uses them.
fn reject_ports_in_use(
    host_records: &HostRecordsSnapshot<'_>,
    attachment: &RequestedAttachment<'_>,
    published: &PublishedPorts<'_>,
    future_host_ips: &BTreeSet<IpAddr>,
) -> Result<()> {
    let ctx = host_records.ctx;
    let service = attachment.service.as_ref();
    fabric_port::validate_fabric_ports(&attachment.request.publish, service)?;

    // Check this host's other attachments first. Ports that the attachment has already need no
    // check.
    let new_ports = list_newly_published_ports(attachment);
    let own_id = attachment.record.map(|record| &record.owner);
    published.reject_ports_of_others(ctx, own_id, &new_ports, service)?;

    let mut ports_to_probe =
        fabric_port::check_ports_against_other_hosts(ctx, &new_ports, service)?;
    // A port on an address that the file has yet to give the host cannot be probed now.
    ports_to_probe.retain(|port| port.address.is_none_or(|ip| !future_host_ips.contains(&ip)));
    publish::check_host_ip_and_port_available(ctx, &ports_to_probe)
}

/// Returns the requested ports, except those that the attachment already publishes for the same
/// service.
fn list_newly_published_ports(attachment: &RequestedAttachment<'_>) -> Vec<PortMapping> {
    let mut ports = attachment.request.publish.clone();
    if let Some(record) = attachment.record
        && record.id_of_service_owning_published_ports() == attachment.service
    {
        let recorded: HashSet<&PortMapping> = record.publish.iter().collect();
        ports.retain(|port| !recorded.contains(port));
    }
    ports
}
