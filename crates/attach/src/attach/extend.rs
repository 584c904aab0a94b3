//! Plans adding addresses or leases to an attachment. The record lists them separately, so that
//! recovery after a crash removes only those. A router or a shim needs steps outside the target
//! too, to learn the way to a new address.

use ipnetwork::IpNetwork;

use super::addresses::{check_gateways_and_mtu, choose_and_validate_ips, outside_subnet_warnings};
use super::compare::AttachRequestDiff;
use super::managed_network;
use crate::link::{displaced_config, nic, nic_side, steps};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{Step, lease, link_kind, update};
use netpipe_registry::record::{AttachmentRecord, RecordState};
use netpipe_spec::{AttachRequest, LinkKind};

pub struct PlannedAddressAdditions {
    /// The record with the additions, in the state `Pending`.
    pub pending: AttachmentRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

pub fn plan_address_additions(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> Result<PlannedAddressAdditions> {
    let networks = ctx.registry()?.list_decodable_networks()?;
    let spec = match &record.network {
        Some(name) => ctx.registry()?.network(name)?,
        None => None,
    };
    // Do not look up a physical NIC on the host: it has been moved into the target.
    let attach_point = if difference.adds_addresses() && record.kind != LinkKind::Phys {
        let cached_link = None;
        nic::resolve_request_attach_point(ctx, &mut open_target.host_netlink, request, cached_link)?
    } else {
        AttachPoint::Nothing
    };

    // Choose the new addresses. Name the interface, so that the overlap check does not count it as
    // another link.
    let mut named_request = request.clone();
    named_request.ifname = Some(record.owner.ifname.clone());
    let added = choose_and_validate_ips(
        ctx,
        open_target,
        &named_request,
        difference,
        record,
        &attach_point,
        &networks,
    )?;
    let mut pending = copy_record_with_added_addresses(record, request, difference, &added);

    check_gateways_and_mtu(&pending)?;
    let network = record.network.as_ref().zip(spec.as_ref());
    managed_network::check_addresses_fit_network(&pending, network)?;
    policy_routing_step::reject_route_held_by_other_link(&pending, &open_target.netns_state)?;

    let mut steps =
        plan_static_address_steps(open_target, &attach_point, record, &pending, &added)?;

    steps.extend(lease::plan_dhcp_or_slaac_requests(
        &pending,
        &difference.missing_leases,
        &open_target.netns_state,
    ));

    // Save the routes and sysctl values that the steps replace, so that a detach can restore them.
    pending.saved = displaced_config::merge_saved_netns_settings(
        &record.saved,
        displaced_config::collect_settings_overwritten_by_steps(&pending, &steps),
    );
    Ok(PlannedAddressAdditions {
        warnings: outside_subnet_warnings(network, &added),
        pending,
        steps,
    })
}

/// `pending` is `record` with the `added` addresses.
fn plan_static_address_steps(
    open_target: &mut OpenTarget<'_>,
    attach_point: &AttachPoint,
    record: &AttachmentRecord,
    pending: &AttachmentRecord,
    added: &[IpNetwork],
) -> Result<Vec<Step>> {
    // The attachment's routes already exist, so the target needs no route steps.
    let no_default_routes = &[];
    let mut target_steps = steps::plan_addresses_and_routes(
        pending,
        no_default_routes,
        added,
        &open_target.netns_state,
    )?;
    target_steps.retain(|step| !matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    let host_steps = update::plan_host_side_attachment_update(Some(record), pending)?;
    let shim_steps = nic_side::plan_shim_routes(&mut open_target.host_netlink, pending, added)?;

    let mut steps = Vec::new();
    if let AttachPoint::Router(router) = attach_point {
        reject_addresses_in_new_subnets(record, added)?;
        steps.extend(link_kind::routed::plan_router_port_config(pending, router, added)?);
    }
    steps.extend(host_steps);
    steps.extend(target_steps);
    steps.extend(shim_steps);
    Ok(steps)
}

fn copy_record_with_added_addresses(
    record: &AttachmentRecord,
    request: &AttachRequest,
    difference: &AttachRequestDiff,
    added: &[IpNetwork],
) -> AttachmentRecord {
    let mut pending = record.clone();
    pending.state = RecordState::Pending;
    add_addresses_to_record(&mut pending, request, difference, added);

    pending.reserved.retain(|ip| record.has_address(record.network.as_ref(), *ip));
    pending.reserved.extend(request.ips_allowed_even_if_reserved());

    add_leases_to_record(&mut pending, request, difference);
    pending
}

fn add_addresses_to_record(
    record: &mut AttachmentRecord,
    request: &AttachRequest,
    difference: &AttachRequestDiff,
    added: &[IpNetwork],
) {
    record.addresses.extend(added);
    // Crash recovery removes the addresses that are still in `adding`.
    record.adding = added.to_vec();

    if let Some(inherited) = &mut record.inherited {
        // If the attachment already has an `auto` address, mark the added addresses as explicitly
        // requested, so that they are not mistaken for allocated ones.
        if record.auto {
            inherited.own_addresses.extend(added.iter().map(IpNetwork::ip));
        }
        if difference.needs_auto_address {
            inherited.own_subnets = !request.subnets.is_empty();
        }
    }
    record.auto |= difference.needs_auto_address;
}

fn add_leases_to_record(
    record: &mut AttachmentRecord,
    request: &AttachRequest,
    difference: &AttachRequestDiff,
) {
    let leasing = &mut record.leasing;
    if leasing.requested_kinds.is_empty() {
        leasing.options = request.dhcp_options();
    }
    leasing.no_probe |= request.no_probe;
    leasing.requested_kinds.extend(&difference.missing_leases);
    leasing.adding.clone_from(&difference.missing_leases);
}

/// Fails if an added address is outside the subnets of the record's addresses. A routed attachment
/// has routes only for those subnets.
fn reject_addresses_in_new_subnets(record: &AttachmentRecord, added: &[IpNetwork]) -> Result<()> {
    for ip in added {
        let is_in_known_subnet = record.addresses.iter().any(|existing| existing.contains(ip.ip()));
        if !is_in_known_subnet {
            return Err(Error::conflict(format!(
                "`{}` has no routes for the subnet of {ip}",
                record.owner.ifname
            ))
            .with_hint("repeat the command with all its addresses and options, and --exact"));
        }
    }
    Ok(())
}
