//! Updates the routers and the host after a change of attachments that publish ports.

use std::collections::BTreeSet;

use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::gateway_update::{ALL_NETWORKS_FATAL, converge_hub_then_apply_changes};
use crate::ports::desired::attachment_publishes_ports;
use crate::ports::{fabric_ports, reservation_sockets};
use crate::{host_member, lookup, nat, nft_diff, router};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;

/// Updates the port forwards of `records`, and of the attachments that they replace. The routers
/// are updated before the host, so that the host forwards nothing to a port that a router does not
/// know yet.
pub(super) fn converge_port_forwards(ctx: &Context, records: &[&AttachmentRecord]) -> Result<bool> {
    let publishing_records: Vec<_> = records
        .iter()
        .filter(|record| attachment_publishes_ports(record))
        .flat_map(|record| [Some(*record), record.replaces.as_deref()])
        .flatten()
        .collect();
    let tenants = BTreeSet::from_iter(publishing_records.iter().map(|record| &record.tenant));
    if tenants.is_empty() {
        return Ok(false);
    }

    let _lock = ctx.lock_routes()?;
    let managed_networks = lookup::read_managed_networks(ctx)?;
    let published = ctx.registry()?.attachments_publishing_ports()?;
    let forwards = managed_networks.build_port_forwards(&published);

    let mut changes = Vec::new();
    for tenant in tenants.into_iter().flatten() {
        // A port that is published on every host of a fabric needs extra rules, with which the
        // router answers through the host that the client has connected to.
        if publishing_records.iter().any(|record| record.has_fabric_ports()) {
            changes.extend(fabric_ports::plan_ingress_setup_or_teardown(
                ctx,
                &managed_networks,
                tenant,
            )?);
        }
        changes.extend(router::compare::plan_main_nft_table_if_router_exists(
            ctx,
            &managed_networks,
            tenant,
            &forwards,
        )?);
    }

    // Update the sockets that reserve the ports on the host, and plan the DNAT for containers that
    // reach a published port through the host's address.
    reservation_sockets::sync_sockets_with_published_ports(ctx, &published)?;
    let with_elements = false;
    // The `host-gateway` DNAT matters only if the host is itself a member of a tenant's network.
    // The table `host_member::desired::TABLE_NAME` exists in that case.
    if nft_diff::read_table(host_member::desired::TABLE_NAME, with_elements)?.is_some() {
        changes.extend(host_member::compare::plan_host_gateway_dnat_changes(ctx, &[])?.changes);
    }

    // A router's new nftables rules may depend on the host's rules for the hub, so converge the hub
    // before writing a table.
    let changed = if changes.iter().any(PlannedChange::writes_nft_table) {
        converge_hub_then_apply_changes(ctx, changes, ALL_NETWORKS_FATAL)?
    } else {
        ConvergePlan::from(changes).apply(ctx, ALL_NETWORKS_FATAL)?
    };
    let nat_plan = nat::compare::plan_published_port_changes(
        ctx,
        &managed_networks,
        &published,
        forwards.host,
    )?;
    let nat_changed = nat_plan.apply(ctx, ALL_NETWORKS_FATAL)?;
    Ok(changed || nat_changed)
}
