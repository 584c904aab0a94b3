//! Fills in the subnets, VLANs and gateways of a file's networks one at a time, each taking the
//! earlier networks into account.

use std::collections::{BTreeMap, BTreeSet};

use crate::apply::PruneMode;
use crate::apply::networks::{
    check_ownership_allows_change, is_applied_after_bridges, list_members_given_new_link_or_route,
    specs_match, with_kept_access_lists_and_excludes,
};
use crate::apply::prune::PruneSet;
use crate::apply::snapshot::HostRecordsSnapshot;
use netpipe_base::{Error, Result};
use netpipe_plan::router::allocation;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::topology::{FileProblems, NetworkItem};
use netpipe_spec::{NetworkName, NetworkRequest, NetworkSpec, TenantExitSelector, Topology};
use netpipe_tenants::ipam::{network, network_update, resolve_request};

type NamedNetworkRecord = (NetworkName, NetworkRecord);

/// Returns the file's networks with their missing subnets, VLANs and gateways filled in. A network
/// with an error is returned unchanged.
///
/// The result is in the order of application, starting with the networks that are applied before
/// the bridges. Within each group, registered networks come first, because they may release a
/// subnet or VLAN that a new network needs.
pub(super) fn fill_in_subnets_vlans_and_gateways(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    problems: &mut FileProblems,
) -> Vec<NetworkItem> {
    let mut items = host_records.topology.networks.clone();
    copy_exit_to_tenant_specs(host_records, &mut items, problems);
    let is_new = |item: &NetworkItem| host_records.find_network(&item.name).is_none();
    items.sort_by_cached_key(|item| (is_applied_after_bridges(host_records, item), is_new(item)));

    let mut networks = host_records.networks.clone();
    networks.retain(|(name, _)| !to_prune.is_network_removed_early(name));
    networks.extend(
        items
            .iter()
            .filter(|item| is_new(item))
            .map(placeholder_record_for_network),
    );

    for item in &mut items {
        if is_new(item) {
            networks.retain(|(name, _)| *name != item.name);
        }
        let result = complete_and_check_spec(host_records, to_prune, item, &networks);
        if let Some(spec) =
            problems.ok_or_add(item.position, &format!("networks.{}", item.name), result)
        {
            networks.retain(|(name, _)| *name != item.name);
            networks.push(spec_to_named_network_record(
                item.name.clone(),
                spec.clone(),
            ));
            item.request = spec.into();
        }
    }
    items
}

/// Copies each tenant's exit (the link or source addresses for its outbound traffic) to all of the
/// tenant's networks in the file. If the file specifies no exit, the recorded exit is kept, unless
/// it is pruned from every network that has it.
fn copy_exit_to_tenant_specs(
    host_records: &HostRecordsSnapshot<'_>,
    items: &mut [NetworkItem],
    problems: &mut FileProblems,
) {
    let mut exits = BTreeMap::new();
    for item in items.iter() {
        let spec = &item.request.spec;
        let Some((tenant, exit)) = spec.tenant.clone().zip(spec.exit.as_ref()) else {
            continue;
        };
        let first = exits.entry(tenant).or_insert_with(|| exit.clone());
        if first != exit {
            let error = Error::usage(format!(
                "another network gives this tenant the exit `{first}`"
            ))
            .with_hint("an exit applies to the whole tenant, so specify it once");
            problems.add(
                item.position,
                &format!("networks.{}.exit", item.name),
                error,
            );
        }
    }

    // Keep each recorded exit that is not pruned. The file's exits take precedence.
    for (name, NetworkRecord { spec, topology, .. }) in &host_records.networks {
        let is_covered = host_records.options.prune != PruneMode::Settings
            || items.iter().any(|item| item.name == *name);
        let is_pruned = is_covered && host_records.should_prune_settings_of(topology.as_ref());
        if !is_pruned && let Some((tenant, exit)) = spec.tenant.clone().zip(spec.exit.clone()) {
            exits.entry(tenant).or_insert(exit);
        }
    }

    for spec in items.iter_mut().map(|item| &mut item.request.spec) {
        spec.exit = spec
            .tenant
            .as_ref()
            .and_then(|tenant| exits.get(tenant))
            .cloned();
    }
}

/// Returns whether a tenant's outbound traffic is to leave through a link or address that the file
/// itself creates, and that may therefore not exist yet.
fn is_exit_link_or_ip_in_file(topology: &Topology, exit: &TenantExitSelector) -> bool {
    let mut tunnels = topology.tunnels.iter();
    let is_exit = |(_, NetworkRecord { spec, .. }): &NamedNetworkRecord| {
        let mut subnets = spec.subnets.iter();
        spec.bridge.as_ref() == exit.link()
            || subnets.any(|subnet| exit.addresses().contains(&subnet.ip()))
    };
    tunnels.any(|tunnel| Some(&tunnel.spec.name) == exit.link())
        || link_ips_and_vlans_as_fake_networks(topology, false)
            .iter()
            .any(is_exit)
}

fn spec_to_named_network_record(name: NetworkName, spec: NetworkSpec) -> NamedNetworkRecord {
    let record = NetworkRecord {
        segment: None,
        max_connections: None,
        spec,
        original: None,
        router: None,
        users: Vec::new(),
        engine_exclusions: Vec::new(),
        compose: false,
        topology: None,
        sharing: Default::default(),
    };
    (name, record)
}

/// Returns a placeholder record for a network that is completed later, so that its subnets and VLAN
/// are not chosen for another network.
fn placeholder_record_for_network(item: &NetworkItem) -> NamedNetworkRecord {
    let requested = &item.request.spec;
    let spec = NetworkSpec {
        bridge: requested.bridge.clone(),
        vlan: requested.vlan,
        subnets: requested.subnets.clone(),
        ..NetworkSpec::default()
    };
    spec_to_named_network_record(item.name.clone(), spec)
}

/// Returns placeholder network records for the addresses and, with `include_vlans`, the VLANs that
/// the file's links will have, so that these are not chosen for a network.
fn link_ips_and_vlans_as_fake_networks(
    topology: &Topology,
    include_vlans: bool,
) -> Vec<NamedNetworkRecord> {
    let bridges = topology
        .bridges
        .iter()
        .map(|item| (&item.name, None, item.addresses.clone()));
    let tunnels = topology.tunnels.iter().map(|item| {
        let addresses = item.spec.addresses.iter().map(|address| address.ip);
        let link = item.spec.bridge.as_ref().unwrap_or(&item.spec.name);
        let vlan = if include_vlans { item.spec.vlan } else { None };
        (link, vlan, addresses.collect())
    });
    let ports = topology
        .attachments
        .iter()
        .map(|item| &item.request)
        .filter(|request| include_vlans && request.vlan.is_some())
        .map(|request| (&request.link.name, request.vlan))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(|(link, vlan)| (link, vlan, Vec::new()));

    bridges
        .chain(tunnels)
        .chain(ports)
        .map(|(link, vlan, subnets)| {
            let spec = NetworkSpec {
                bridge: Some(link.clone()),
                vlan,
                subnets,
                ..NetworkSpec::default()
            };
            spec_to_named_network_record(NetworkName::for_host_addresses(link), spec)
        })
        .collect()
}

/// Completes one network's spec, given the other `networks`, and runs the checks that are possible
/// before anything is applied.
fn complete_and_check_spec(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    item: &NetworkItem,
    networks: &[NamedNetworkRecord],
) -> Result<NetworkSpec> {
    let ctx = host_records.ctx;
    let name = &item.name;
    let record = host_records.find_network(&item.name);
    let mut request = item.request.clone();
    if record.is_none() && request.spec.is_managed() {
        use_bridge_ip_as_gateway_or_reject(host_records.topology, &mut request)?;
    }

    let needs_choices = request.auto_vlan || request.ipv6 || request.spec.subnets.is_empty();
    let spec = if needs_choices {
        let links = link_ips_and_vlans_as_fake_networks(host_records.topology, request.auto_vlan);
        resolve_request::complete_network_spec(ctx, name, request, &[networks, &links].concat())?
    } else {
        resolve_request::complete_network_spec(ctx, name, request, networks)?
    };

    // Skip checks that depend on addresses that pruning has yet to free, or on an exit that the
    // file has yet to create. The operation itself checks those cases later.
    let is_after_bridges = is_applied_after_bridges(host_records, item);
    let awaits_exit = spec
        .exit
        .as_ref()
        .is_some_and(|exit| is_exit_link_or_ip_in_file(host_records.topology, exit));
    let can_check_now =
        is_after_bridges && !to_prune.will_detach_from_network(name) && !awaits_exit;

    let desired = with_kept_access_lists_and_excludes(host_records, record, &spec);
    match record {
        Some(record) if specs_match(ctx, &record.spec, &desired) => {}
        Some(record) if can_check_now => {
            check_ownership_allows_change(host_records, name, record, &desired)?;
            check_members_can_follow_edit(host_records, to_prune, name, record, &desired)?;
        }
        // Check now that the network's attachments can follow the change. Otherwise the file's own
        // attachments would leave the network first, and the network's change could then fail.
        Some(record)
            if !is_after_bridges
                && check_ownership_allows_change(host_records, name, record, &desired).is_ok() =>
        {
            check_members_can_follow_edit(host_records, to_prune, name, record, &desired)?;
        }
        None if can_check_now => network::validate_new_network(ctx, name, &spec)?,
        _ => {}
    }
    Ok(spec)
}

/// Rejects a network change that the network's attachments could not follow. Attachments that the
/// file moves or prunes are not considered.
fn check_members_can_follow_edit(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    name: &NetworkName,
    record: &NetworkRecord,
    desired: &NetworkSpec,
) -> Result<()> {
    let ctx = host_records.ctx;
    let mut moved = list_members_given_new_link_or_route(host_records, &record.spec, desired);
    let owners = host_records
        .attachments
        .values()
        .flatten()
        .map(|attachment| &attachment.owner);
    moved.extend(owners.filter(|owner| to_prune.will_detach(owner)).cloned());
    let released = network_update::validate_network_change(ctx, name, record, desired, &moved)?;

    // With `--exact`, refuse to make a network unmanaged while Docker uses it. The user may simply
    // have forgotten a tenant that was only implied.
    if host_records.options.prune == PruneMode::Settings {
        network_update::reject_unmanaging_if_docker_uses(ctx, name, &record.spec, desired)?;
    }

    // Check the addresses in use only if none of them may still be freed. Moving or pruning
    // attachments frees addresses, and a managed network can reclaim them from stopped containers.
    if moved.is_empty() && !record.spec.is_managed() {
        ctx.registry()?
            .require_addresses_in_subnets(name, desired, &released)?;
        network_update::reclaim_and_check_new_gateway_ips(ctx, name, &record.spec, desired)?;
    }
    Ok(())
}

/// Rejects a subnet that overlaps an address that the topology file gives to a bridge or tunnel.
/// `network add` would reject it too, but only after the host has that address.
///
/// One overlap is allowed: a NAT network may contain its own bridge's address, if the prefix
/// lengths match. That address becomes the subnet's gateway, unless the subnet already has a
/// gateway.
fn use_bridge_ip_as_gateway_or_reject(
    topology: &Topology,
    request: &mut NetworkRequest,
) -> Result<()> {
    let spec = &mut request.spec;
    for (_, NetworkRecord { spec: link, .. }) in
        link_ips_and_vlans_as_fake_networks(topology, false)
    {
        for address in &link.subnets {
            let Some((subnet, _)) =
                allocation::first_overlapping_subnets(&spec.subnets, &[*address])
            else {
                continue;
            };
            let is_own_bridge_address =
                spec.nat && spec.bridge == link.bridge && address.prefix() == subnet.prefix();
            if !is_own_bridge_address {
                return Err(Error::conflict(format!(
                    "subnet {subnet} overlaps a network of the host, which gets the address \
                     {address} in this file"
                ))
                .with_hint("specify another subnet, or none"));
            }
            if spec.gateway_for(subnet).is_none() {
                spec.gateways.push(address.ip());
            }
        }
    }
    Ok(())
}
