//! Applies one object of a service as a topology. They go one by one, because only those that the project
//! alone uses may be pruned, and because the first failure ends the `up`.

use crate::apply::{self, ApplyOptions, ChangeAction, ChangeResult, PruneMode, ResourceKind};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_plugins::compose::ProviderMessage;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_spec::topology::{BridgeItem, FilePosition, NetworkItem, TunnelItem};
use netpipe_spec::{ComposeName, DeclaredNetworkResources, Topology};
use netpipe_tenants::compose_provider::claims::{self, ObservedBridge};
use netpipe_tenants::compose_provider::find_service_or_reject_other_netns;
use netpipe_tenants::ipam::resolve_request::complete_network_spec;
use netpipe_tenants::object_claims::SharedObjectName;

pub(super) const CHANGE_FOR_ALL_USERS_HINT: &str =
    "change it for all its users: add --exact to its line of `netpipe compose up --dry-run`";

/// Creates `object`, or adds what it lacks. If `is_edited`, also changes and removes its settings.
pub(super) fn apply_object(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
    object: &SharedObjectName,
    is_edited: bool,
) -> Result<Option<ProviderMessage>> {
    ctx.interrupt.fail_if_interrupted()?;
    let mut topology = build_topology(ctx, record, declared, object)?;
    let mut options = ApplyOptions::default();
    if is_edited {
        options.prune = PruneMode::Settings;
        options.replace = true;
    } else if let (Some(item), Some(claim)) = (topology.bridges.first_mut(), &record.bridge)
        && let Some(existing) = claims::find_claimed_bridge(ctx, claim)?
    {
        if !claims::is_bridge_deleted_with_last_service(ctx, claim)? {
            return require_bridge_has_ips_and_ports(&existing, item).map(|()| None);
        }
        // A tunnel may have lowered the MTU.
        item.mtu = None;
    }

    let topology = apply::resolve_fileless_topology(ctx, topology, &options)?;
    let report = apply::apply(ctx, &topology, &options, &|_, _| {})?;
    let Some((change, result)) = report.changes.into_iter().next() else {
        return Ok(None);
    };
    let is_new = change.action == ChangeAction::Add;
    if let ChangeResult::Failed(error) = result {
        // `apply` would advise --replace, which a service does not have.
        let contradicts_object = !is_new && !is_edited && change.kind != ResourceKind::Bridge;
        if contradicts_object && error.kind() == ErrorKind::Conflict {
            return Err(error.replace_hints(CHANGE_FOR_ALL_USERS_HINT));
        }
        return Err(error);
    }

    let verb = if is_new { "made" } else { "changed" };
    Ok(Some(ProviderMessage::Info(format!("{verb} {object}"))))
}

/// Returns whether `object` has everything that the service declares.
pub(super) fn object_already_matches_declaration(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
    object: &SharedObjectName,
) -> Result<bool> {
    let options = ApplyOptions::default();
    let topology = apply::resolve_fileless_topology(
        ctx,
        build_topology(ctx, record, declared, object)?,
        &options,
    )?;
    Ok(apply::plan(ctx, &topology, &options)?.changes.is_empty())
}

fn build_topology(
    ctx: &Context,
    record: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
    object: &SharedObjectName,
) -> Result<Topology> {
    let position = FilePosition::default();
    let mut topology = Topology::default();
    match object {
        SharedObjectName::Bridge(_) => {
            if let (Some(bridge), Some(claim)) = (&declared.bridge, &record.bridge) {
                let item = bridge.options.clone().into_validated_topology_bridge(&bridge.link)?;
                topology.bridges.push(BridgeItem { ovs: claim.ovs, ..item });
            }
        }
        SharedObjectName::Network(_) => {
            if let Some((name, spec)) = declared.network.clone() {
                topology.networks.push(NetworkItem { position, name, request: spec.into() });
            }
        }
        SharedObjectName::Tunnel(_) => {
            if let Some(named) = &declared.tunnel {
                let spec =
                    netpipe_host::tunnel::hosts::update_request_to_current_host_ips(ctx, named)?;
                topology.tunnels.push(TunnelItem { position, spec });
            }
        }
    }
    Ok(topology)
}

/// Gives the declared bridge its primary name, which the service's record uses.
pub(super) fn resolve_bridge_altname(
    ctx: &Context,
    mut declared: DeclaredNetworkResources,
) -> Result<DeclaredNetworkResources> {
    let names = [
        declared.bridge.as_mut().map(|bridge| &mut bridge.link.name),
        declared.network.as_mut().and_then(|(_, spec)| spec.bridge.as_mut()),
        declared.tunnel.as_mut().and_then(|spec| spec.bridge.as_mut()),
    ];
    for name in names.into_iter().flatten() {
        *name = ctx.canonical_link_name(name)?;
    }
    Ok(declared)
}

/// Lets a VLAN keep the bridge and tenant that the service omits, unless the service has created it.
pub(super) fn inherit_omitted_bridge_and_tenant(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &mut DeclaredNetworkResources,
) -> Result<()> {
    if (declared.implies_bridge || declared.implies_tenant)
        && let Some((name, _)) = &declared.network
        && let Some(recorded) = ctx.registry()?.network(name)?
    {
        let as_creator = (SharedObjectName::Network(name.clone()), true);
        let is_creator = match find_service_or_reject_other_netns(ctx, project, service)? {
            Some(record) => {
                claims::list_claims_in_removal_order(ctx, &record)?.contains(&as_creator)
            }
            None => false,
        };
        if !is_creator {
            declared.keep_bridge_and_tenant_of(&recorded);
        }
    }
    Ok(())
}

/// Gives the network the form that its record will have, because the service's record is compared with that.
pub(super) fn complete_network(
    ctx: &Context,
    mut declared: DeclaredNetworkResources,
) -> Result<DeclaredNetworkResources> {
    if let Some((name, spec)) = &mut declared.network {
        if spec.tenant.is_some() {
            let (_, networks) = ctx.registry()?.list_networks_with_store_revision()?;
            *spec = complete_network_spec(ctx, name, spec.clone().into(), &networks)?;
        } else if let Some(recorded) = ctx.registry()?.network(name)? {
            spec.adopt_recorded_order_of_equal_lists(&recorded);
        }
    }
    Ok(declared)
}

/// Rejects somebody else's bridge if it lacks a declared address or port, which `down` could not remove again.
fn require_bridge_has_ips_and_ports(existing: &ObservedBridge, item: &BridgeItem) -> Result<()> {
    let name = &item.name;
    let reject = |lacking: String, remedy| {
        let message = format!("the bridge `{name}` already existed, and has no {lacking}");
        Err(Error::conflict(message)
            .with_hint(format!("add it with `{remedy}`, or specify another bridge")))
    };

    if let Some(ip) = item.addresses.iter().find(|ip| !existing.addresses.contains(ip)) {
        return reject(format!("address {ip}"), command!("ip address add", ip, "dev", name));
    }
    let mut ports = item.ports.iter().map(|port| &port.name);
    if let Some(port) = ports.find(|port| !existing.ports.contains(&port.to_string())) {
        return reject(format!("port `{port}`"), command!("netpipe bridge port add", name, port));
    }
    Ok(())
}
