//! Completes a file's networks one after the other, each beside those before it.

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

/// The complete networks in the order in which they are applied: registered ones first, since they may give up
/// what a new one needs. One with a mistake stays as it is.
pub(super) fn fill_in_subnets_vlans_and_gateways(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    problems: &mut FileProblems,
) -> Vec<NetworkItem> {
    let mut items = host_records.topology.networks.clone();
    copy_exit_to_tenant_specs(host_records, &mut items, problems);
    let is_new = |item: &NetworkItem| host_records.find_network(&item.name).is_none();
    items.sort_by_cached_key(|item| (is_applied_after_bridges(host_records, item), is_new(item)));
    let mut all = host_records.networks.clone();
    all.retain(|(name, _)| !leaving.is_network_removed_early(name));
    all.extend(
        items
            .iter()
            .filter(|item| is_new(item))
            .map(placeholder_record_for_network),
    );
    for item in &mut items {
        if is_new(item) {
            all.retain(|(name, _)| *name != item.name);
        }
        let done = complete_and_check_spec(host_records, leaving, item, &all);
        if let Some(spec) = problems.ok_or_add(item.spot, &format!("networks.{}", item.name), done)
        {
            all.retain(|(name, _)| *name != item.name);
            all.push(spec_to_named_network_record(
                item.name.clone(),
                spec.clone(),
            ));
            item.request = spec.into();
        }
    }
    items
}

/// Gives all networks of a tenant the exit that one of them names. An exit that the file lacks stays, unless pruning
/// covers all networks that have it.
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
            problems.add(item.spot, &format!("networks.{}.exit", item.name), error);
        }
    }
    for (name, NetworkRecord { spec, topology, .. }) in &host_records.networks {
        let is_covered = host_records.options.prune != PruneMode::Settings
            || items.iter().any(|it| it.name == *name);
        if let Some((tenant, exit)) = spec.tenant.clone().zip(spec.exit.clone())
            && !(is_covered
                && host_records
                    .should_prune_settings(host_records.is_owned_by_topology(topology.as_ref())))
        {
            exits.entry(tenant).or_insert(exit);
        }
    }
    for spec in items.iter_mut().map(|item| &mut item.request.spec) {
        spec.exit = spec.tenant.as_ref().and_then(|it| exits.get(it)).cloned();
    }
}

/// Whether an exit is a link or an address that the file has yet to give the host.
fn is_exit_link_or_ip_in_file(topology: &Topology, exit: &TenantExitSelector) -> bool {
    let mut tunnels = topology.tunnels.iter();
    let is_exit = |(_, NetworkRecord { spec, .. }): &NamedNetworkRecord| {
        let mut own = spec.subnets.iter();
        spec.bridge.as_ref() == exit.link() || own.any(|it| exit.addresses().contains(&it.ip()))
    };
    tunnels.any(|it| Some(&it.spec.name) == exit.link())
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
        kept_off: Vec::new(),
        compose: false,
        topology: None,
        sharing: Default::default(),
    };
    (name, record)
}

/// Stands in for a later network, so that its subnets and its VLAN are not chosen for another.
fn placeholder_record_for_network(item: &NetworkItem) -> NamedNetworkRecord {
    let asked = &item.request.spec;
    let spec = NetworkSpec {
        bridge: asked.bridge.clone(),
        vlan: asked.vlan,
        subnets: asked.subnets.clone(),
        ..NetworkSpec::default()
    };
    spec_to_named_network_record(item.name.clone(), spec)
}

/// The same for the addresses and VLANs that the file's links will have.
fn link_ips_and_vlans_as_fake_networks(
    topology: &Topology,
    vlans: bool,
) -> Vec<NamedNetworkRecord> {
    let bridges = topology.bridges.iter();
    let bridges = bridges.map(|one| (&one.name, None, one.addresses.clone()));
    let tunnels = topology.tunnels.iter().map(|one| {
        let own = one.spec.addresses.iter().map(|address| address.ip);
        let link = one.spec.bridge.as_ref().unwrap_or(&one.spec.name);
        (link, one.spec.vlan.filter(|_| vlans), own.collect())
    });
    let requests = topology.attachments.iter().map(|item| &item.request);
    let ports = requests.filter(|request| vlans && request.vlan.is_some());
    let ports = ports.map(|request| (&request.link.name, request.vlan));
    let ports = ports.collect::<BTreeSet<_>>().into_iter();
    let ports = ports.map(|(link, vlan)| (link, vlan, Vec::new()));
    let all = bridges.chain(tunnels).chain(ports);
    all.map(|(link, vlan, subnets)| {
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

fn complete_and_check_spec(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    item: &NetworkItem,
    all: &[NamedNetworkRecord],
) -> Result<NetworkSpec> {
    let ctx = host_records.ctx;
    let name = &item.name;
    let known = host_records.find_network(&item.name);
    let mut request = item.request.clone();
    if known.is_none() && request.spec.is_managed() {
        use_bridge_ip_as_gateway_or_reject(host_records.topology, &mut request)?;
    }
    let is_open = request.auto_vlan || request.ipv6 || request.spec.subnets.is_empty();
    let spec = if is_open {
        let links = link_ips_and_vlans_as_fake_networks(host_records.topology, request.auto_vlan);
        resolve_request::complete_network_spec(ctx, name, request, &[all, &links].concat())?
    } else {
        resolve_request::complete_network_spec(ctx, name, request, all)?
    };
    // The addresses that pruning frees are still taken, so the operation itself has the last word.
    let may_ask =
        is_applied_after_bridges(host_records, item) && !leaving.will_detach_from_network(name);
    let may_ask = may_ask
        && !spec
            .exit
            .as_ref()
            .is_some_and(|it| is_exit_link_or_ip_in_file(host_records.topology, it));
    let wanted = with_kept_access_lists_and_excludes(host_records, known, &spec);
    match known {
        Some(known) if specs_match(ctx, &known.spec, &wanted) => {}
        Some(known) if may_ask => {
            check_ownership_allows_change(host_records, name, known, &wanted)?;
            check_members_can_follow_edit(host_records, leaving, name, known, &wanted)?;
        }
        // Otherwise the file's own attachments would leave a network that then cannot follow them.
        Some(known)
            if !is_applied_after_bridges(host_records, item)
                && check_ownership_allows_change(host_records, name, known, &wanted).is_ok() =>
        {
            check_members_can_follow_edit(host_records, leaving, name, known, &wanted)?;
        }
        None if may_ask => network::validate_new_network(ctx, name, &spec)?,
        _ => {}
    }
    Ok(spec)
}

/// Refuses a change of a network that its members could not follow, apart from those that the file moves or prunes.
fn check_members_can_follow_edit(
    host_records: &HostRecordsSnapshot<'_>,
    leaving: &PruneSet,
    name: &NetworkName,
    known: &NetworkRecord,
    wanted: &NetworkSpec,
) -> Result<()> {
    let ctx = host_records.ctx;
    let mut moving = list_members_given_new_link_or_route(host_records, &known.spec, wanted);
    let owners = host_records
        .attachments
        .values()
        .flatten()
        .map(|it| &it.owner);
    moving.extend(owners.filter(|it| leaving.will_detach(it)).cloned());
    let released = network_update::validate_network_change(ctx, name, known, wanted, &moving)?;
    // A command easily omits a tenant that was only implied.
    if host_records.options.prune == PruneMode::Settings {
        network_update::reject_unmanaging_if_docker_uses(ctx, name, &known.spec, wanted)?;
    }

    // Pruning frees addresses, and so does a served network, whose stopped containers make way.
    if moving.is_empty() && !known.spec.is_managed() {
        ctx.registry()?
            .require_addresses_in_subnets(name, wanted, &released)?;
        network_update::reclaim_and_check_new_gateway_ips(ctx, name, &known.spec, wanted)?;
    }
    Ok(())
}

/// Treats the addresses of the file's bridges and tunnels as `network add` will, when the host has them.
fn use_bridge_ip_as_gateway_or_reject(
    topology: &Topology,
    request: &mut NetworkRequest,
) -> Result<()> {
    let spec = &mut request.spec;
    for (_, NetworkRecord { spec: link, .. }) in
        link_ips_and_vlans_as_fake_networks(topology, false)
    {
        for own in &link.subnets {
            let Some((subnet, _)) = allocation::first_overlapping_subnets(&spec.subnets, &[*own])
            else {
                continue;
            };
            if !spec.nat || spec.bridge != link.bridge || own.prefix() != subnet.prefix() {
                return Err(Error::conflict(format!(
                    "subnet {subnet} overlaps a network of the host, which gets the address {own} in this file"
                ))
                .with_hint("specify another subnet, or none"));
            }
            if spec.gateway_for(subnet).is_none() {
                spec.gateways.push(own.ip());
            }
        }
    }
    Ok(())
}
