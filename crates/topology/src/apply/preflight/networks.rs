//! Chooses the subnets, VLANs and gateways that a topology file leaves open, before `netpipe apply`
//! changes anything.
//!
//! A choice must also avoid what the rest of the file is about to create. So the networks are
//! completed one at a time, against a list of the existing networks, the ones completed so far, and
//! placeholders for the file's other networks and links. `PruneMode::Settings` is the option
//! `--exact`.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use crate::apply::PruneMode;
use crate::apply::networks::{
    check_ownership_allows_change, is_applied_after_bridges, list_members_given_new_link_or_route,
    specs_match, with_kept_guards_and_excludes,
};
use crate::apply::prune::PruneSet;
use crate::apply::snapshot::HostRecordsSnapshot;
use netpipe_base::{Error, Result};
use netpipe_plan::router::allocation;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::topology::{FileProblems, NetworkItem};
use netpipe_spec::{
    CarriedBy, IfName, NetworkName, NetworkRequest, NetworkSpec, TenantExitSelector, TenantName,
    Topology, VlanId,
};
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
    for item in &mut items {
        fill_omitted_options_from_record(host_records, item);
    }
    copy_exit_to_tenant_specs(&mut items, problems);
    let is_new = |item: &NetworkItem| host_records.find_network(&item.name).is_none();
    items.sort_by_cached_key(|item| (is_applied_after_bridges(host_records, item), is_new(item)));

    // Collect the networks that a choice must avoid: the existing ones, except those that are
    // pruned early, and the file's new ones.
    let mut known_networks = host_records.networks.clone();
    known_networks.retain(|(name, _)| !to_prune.is_network_removed_early(name));
    known_networks
        .extend(items.iter().filter(|item| is_new(item)).map(placeholder_record_for_network));

    for item in &mut items {
        // Drop the network's own placeholder, so that the network does not conflict with itself.
        if is_new(item) {
            known_networks.retain(|(name, _)| *name != item.name);
        }
        // On success, the completed network takes the place of its old record in the list, so that
        // later networks avoid what was chosen for it.
        let result = complete_and_check_spec(host_records, to_prune, item, &known_networks);
        if let Some(spec) =
            problems.ok_or_record_problem(item.position, &format!("networks.{}", item.name), result)
        {
            known_networks.retain(|(name, _)| *name != item.name);
            known_networks.push(spec_to_named_network_record(item.name.clone(), spec.clone()));
            item.request = NetworkRequest {
                is_partial: item.request.is_partial,
                removed_guards: std::mem::take(&mut item.request.removed_guards),
                ..spec.into()
            };
        }
    }
    items
}

/// Completes a request that resets nothing with the options of the network that it may change. A
/// request that takes the network out of its tenant defines it anew.
fn fill_omitted_options_from_record(
    host_records: &HostRecordsSnapshot<'_>,
    item: &mut NetworkItem,
) {
    let Some(record) = host_records.find_network(&item.name) else {
        return;
    };
    let request = &mut item.request;
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    let may_change = is_owned || host_records.options.replace;
    let resets_options = host_records.should_prune_settings(is_owned);
    if request.is_partial || !resets_options {
        request.keep_bridge_and_tenant_of(&record.spec);
    }
    let keeps_tenant = record.spec.tenant.is_none() || record.spec.tenant == request.spec.tenant;

    if request.is_partial || (may_change && keeps_tenant && !resets_options) {
        request.spec = request.spec.with_omitted_options_from_recorded(&record.spec);
    }
}

/// Copies the exit that the file gives a tenant to all of the tenant's networks in the file.
fn copy_exit_to_tenant_specs(items: &mut [NetworkItem], problems: &mut FileProblems) {
    let exits = collect_exits_of_file(items, problems);
    for spec in items.iter_mut().map(|item| &mut item.request.spec) {
        if let Some(tenant) = &spec.tenant {
            spec.exit = exits.get(tenant).cloned();
        }
    }
}

/// Returns the first exit that the file gives each tenant. Adds a problem for each other exit.
fn collect_exits_of_file(
    items: &[NetworkItem],
    problems: &mut FileProblems,
) -> BTreeMap<TenantName, TenantExitSelector> {
    let mut exits = BTreeMap::new();
    for item in items {
        let spec = &item.request.spec;
        let (Some(tenant), Some(exit)) = (&spec.tenant, &spec.exit) else {
            continue;
        };
        let first_exit = exits.entry(tenant.clone()).or_insert_with(|| exit.clone());
        if first_exit != exit {
            let error =
                Error::usage(format!("another network gives this tenant the exit `{first_exit}`"))
                    .with_hint("an exit applies to the whole tenant, so specify it once");
            problems.add(item.position, &format!("networks.{}.exit", item.name), error);
        }
    }
    exits
}

/// Returns whether a tenant's outbound traffic is to leave through a link or address that the file
/// itself creates, and that may therefore not exist yet.
fn is_exit_link_or_ip_in_file(topology: &Topology, exit: &TenantExitSelector) -> bool {
    let is_exit = |link: &HostLinkUse<'_>| {
        exit.link() == Some(link.name)
            || link.addresses.iter().any(|address| exit.addresses().contains(&address.ip()))
    };
    // The first test finds a tunnel that is a bridge port. `list_bridge_and_tunnel_vlans_and_ips` lists such
    // a tunnel under its bridge's name.
    topology.tunnels.iter().any(|tunnel| exit.link() == Some(&tunnel.spec.name))
        || list_bridge_and_tunnel_vlans_and_ips(topology).iter().any(is_exit)
}

/// Wraps `spec` in a record that has nothing else, so that it can stand in a list of existing
/// networks.
fn spec_to_named_network_record(name: NetworkName, spec: NetworkSpec) -> NamedNetworkRecord {
    let record = NetworkRecord {
        segment: None,
        bridge_reports: Default::default(),
        max_connections: None,
        rate: None,
        spec,
        original: None,
        router: None,
        users: Vec::new(),
        engine_exclusions: Vec::new(),
        guard_setters: Default::default(),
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

/// The addresses and the VLAN that an item of the file puts on a link of the host.
struct HostLinkUse<'t> {
    name: &'t IfName,
    vlan: Option<VlanId>,
    addresses: Vec<IpNetwork>,
}

impl HostLinkUse<'_> {
    /// Expresses the use as a network record, because netpipe avoids the subnets and VLANs of existing
    /// networks when it chooses new ones.
    fn into_placeholder_network(self) -> NamedNetworkRecord {
        let spec = NetworkSpec {
            bridge: Some(self.name.clone()),
            vlan: self.vlan,
            subnets: self.addresses,
            ..NetworkSpec::default()
        };
        spec_to_named_network_record(NetworkName::address_space_name_for_host_ips(self.name), spec)
    }
}

/// Returns what the file's bridges and tunnels put on the host's links. A tunnel that is a bridge
/// port counts for its bridge.
fn list_bridge_and_tunnel_vlans_and_ips(topology: &Topology) -> Vec<HostLinkUse<'_>> {
    let bridges = topology.bridges.iter().map(|item| HostLinkUse {
        name: &item.name,
        vlan: None,
        addresses: item.addresses.clone(),
    });
    let tunnels = topology.tunnels.iter().map(|item| HostLinkUse {
        name: item.spec.bridge.as_ref().unwrap_or(&item.spec.name),
        vlan: item.spec.vlan,
        addresses: item.spec.addresses.iter().map(|address| address.ip).collect(),
    });
    bridges.chain(tunnels).collect()
}

fn list_attachment_vlan_uses(topology: &Topology) -> Vec<HostLinkUse<'_>> {
    let requests = topology.attachments.iter().map(|item| &item.request);
    let link_vlans: BTreeSet<_> = requests
        .filter(|request| request.vlan.is_some())
        .map(|request| (&request.link.name, request.vlan))
        .collect();
    link_vlans
        .into_iter()
        .map(|(name, vlan)| HostLinkUse { name, vlan, addresses: Vec::new() })
        .collect()
}

/// Returns placeholder networks for what the file's links use, so that it is not chosen for
/// `request`. VLANs count only if netpipe is to choose the request's VLAN.
fn placeholder_networks_for_links(
    topology: &Topology,
    request: &NetworkRequest,
) -> Vec<NamedNetworkRecord> {
    let mut link_uses = list_bridge_and_tunnel_vlans_and_ips(topology);
    if request.auto_vlan {
        link_uses.extend(list_attachment_vlan_uses(topology));
    } else {
        for link_use in &mut link_uses {
            link_use.vlan = None;
        }
    }
    link_uses.into_iter().map(HostLinkUse::into_placeholder_network).collect()
}

/// Completes one network's spec, given the other `networks`, and runs the checks that are possible
/// before anything is applied.
fn complete_and_check_spec(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    item: &NetworkItem,
    networks: &[NamedNetworkRecord],
) -> Result<NetworkSpec> {
    let spec = complete_spec(host_records, item, networks)?;
    check_spec(host_records, to_prune, item, &spec)?;
    Ok(spec)
}

fn complete_spec(
    host_records: &HostRecordsSnapshot<'_>,
    item: &NetworkItem,
    networks: &[NamedNetworkRecord],
) -> Result<NetworkSpec> {
    let ctx = host_records.ctx;
    let mut request = item.request.clone();
    // A new managed network must not overlap the addresses that the file gives to the host's links.
    if host_records.find_network(&item.name).is_none() && request.spec.is_managed() {
        use_bridge_ip_as_gateway_or_reject(host_records.topology, &mut request)?;
    }

    // A bridge that the file declares is the user's, although it may not exist yet.
    let spec = &mut request.spec;
    let mut declared_bridges = host_records.topology.bridges.iter().map(|bridge| &bridge.name);
    if spec.tenant.is_some()
        && host_records.find_network(&item.name).is_none()
        && let Some(bridge) = declared_bridges.find(|name| spec.bridge.as_ref() == Some(name))
        && *bridge != IfName::default_vlan_bridge()
    {
        spec.carried_by.get_or_insert(CarriedBy::Trunk);
    }

    let needs_choices = request.auto_vlan || request.ipv6 || request.spec.subnets.is_empty();
    if !needs_choices {
        return resolve_request::complete_network_spec(ctx, &item.name, request, networks);
    }
    let link_placeholders = placeholder_networks_for_links(host_records.topology, &request);
    resolve_request::complete_network_spec(
        ctx,
        &item.name,
        request,
        &[networks, &link_placeholders].concat(),
    )
}

/// Runs those checks of a network's creation or change that are possible now.
///
/// - A network that is managed, now or in the file, is checked in full, with two exceptions:
///   pruning has yet to free its addresses, or the file defines its exit, which may not exist yet.
///   The operation itself checks those cases later.
/// - Of any other network that exists already, the members are checked, if the change is allowed at
///   all.
/// - A network whose record matches the file needs no check.
fn check_spec(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    item: &NetworkItem,
    spec: &NetworkSpec,
) -> Result<()> {
    let ctx = host_records.ctx;
    let name = &item.name;

    // A network is applied after the bridges if it is managed, now or in the file.
    let is_managed = is_applied_after_bridges(host_records, item);
    let awaits_exit = spec
        .exit
        .as_ref()
        .is_some_and(|exit| is_exit_link_or_ip_in_file(host_records.topology, exit));
    let can_check_in_full = is_managed && !to_prune.will_detach_from_network(name) && !awaits_exit;

    let Some(record) = host_records.find_network(name) else {
        if item.request.is_partial {
            return Err(Error::failed(format!("another process has removed network `{name}`")));
        }
        if can_check_in_full {
            network::validate_new_network(ctx, name, spec)?;
        }
        return Ok(());
    };
    let desired = with_kept_guards_and_excludes(host_records, item, record, spec)?;
    if specs_match(ctx, &record.spec, &desired) {
        return Ok(());
    }

    if can_check_in_full {
        check_ownership_allows_change(host_records, name, record, &desired)?;
        return check_attachments_tolerate_network_edit(
            host_records,
            to_prune,
            name,
            record,
            &desired,
        );
    }

    // Check an unmanaged network's attachments now too. Otherwise the file's own attachments would
    // leave the network first, and the network's change could then fail.
    if !is_managed && check_ownership_allows_change(host_records, name, record, &desired).is_ok() {
        check_attachments_tolerate_network_edit(host_records, to_prune, name, record, &desired)?;
    }
    Ok(())
}

/// Rejects a network change that the network's attachments could not follow. Attachments that the
/// file moves or prunes are not considered.
fn check_attachments_tolerate_network_edit(
    host_records: &HostRecordsSnapshot<'_>,
    to_prune: &PruneSet,
    name: &NetworkName,
    record: &NetworkRecord,
    desired: &NetworkSpec,
) -> Result<()> {
    let ctx = host_records.ctx;
    let mut leaving_members =
        list_members_given_new_link_or_route(host_records, &record.spec, desired);
    let owners = host_records.attachments.values().flatten().map(|attachment| &attachment.owner);
    leaving_members.extend(owners.filter(|owner| to_prune.will_detach(owner)).cloned());
    let released =
        network_update::validate_network_change(ctx, name, record, desired, &leaving_members)?;

    // With `--exact`, refuse to make a network unmanaged while Docker uses it. The user may simply
    // have forgotten a tenant that was only implied.
    if host_records.options.prune == PruneMode::Settings {
        network_update::reject_unmanaging_if_docker_uses(ctx, name, &record.spec, desired)?;
    }

    // Check the addresses in use only if none of them may still be freed. Moving or pruning
    // attachments frees addresses, and a managed network can reclaim them from stopped containers.
    if leaving_members.is_empty() && !record.spec.is_managed() {
        ctx.registry()?.require_used_addresses_in_subnets(name, desired, &released)?;
        network_update::reclaim_and_check_new_gateway_ips(ctx, name, &record.spec, desired)?;
    }
    Ok(())
}

/// Rejects a subnet that overlaps an address that the topology file gives to a bridge or tunnel.
///
/// `network add` would reject the subnet too, but only after the host has that address.
///
/// One overlap is allowed: a NAT network may contain its own bridge's address, if the prefix
/// lengths match. That address becomes the subnet's gateway, unless the subnet already has a
/// gateway.
fn use_bridge_ip_as_gateway_or_reject(
    topology: &Topology,
    request: &mut NetworkRequest,
) -> Result<()> {
    let spec = &mut request.spec;
    for link in list_bridge_and_tunnel_vlans_and_ips(topology) {
        for address in &link.addresses {
            let Some((subnet, _)) =
                allocation::first_overlapping_subnets(&spec.subnets, &[*address])
            else {
                continue;
            };
            // The one allowed overlap, such as a NAT network `10.0.0.0/24` on a bridge that gets
            // `10.0.0.1/24`.
            let is_own_bridge_address = spec.nat
                && spec.bridge.as_ref() == Some(link.name)
                && address.prefix() == subnet.prefix();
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
