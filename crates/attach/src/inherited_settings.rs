//! Works out what a container's interface should look like after its network has been changed.
//!
//! A member's record keeps a copy of the settings that it *inherited*, so a copy that no longer
//! equals the network shows that the member is behind. The functions here compute the updated
//! record in memory, and leave the store and the kernel to their callers. A network that has moved
//! to another bridge or VLAN cannot be followed in place, so its members are left as they are.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link::{mtu, nic};
use crate::multihomed;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::address::{self, ip_and_mac_in_use, neighbour_probe};
use netpipe_plan::update::find_freed_addresses;
use netpipe_registry::inherited_settings::InheritedNetworkSettings;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_registry::segment::Segment;
use netpipe_spec::{AddressRange, LinkKind, NetworkName, NetworkSpec, join_with_commas};
use netpipe_tenants::ipam::{member_settings, network};

/// Reads the record of the network that an attachment is in.
///
/// Returns `None` if there is no such record or it is unreadable, for example because a newer
/// release wrote it, so that a repair can continue.
pub(crate) fn read_attachment_network_record(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Option<NetworkRecord> {
    let name = record.network.as_ref()?;
    ctx.registry().ok()?.network_record(name).ok()?
}

/// Returns the record that an attachment in `network` should have.
///
/// `None` means that there is nothing to update in place: the record is up to date, its inherited
/// settings are unknown, or the network has moved to another bridge or VLAN. In a new subnet, the
/// subnet itself is a placeholder for the address that `auto` will choose.
pub(crate) fn plan_record_matching_network(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<Option<AttachmentRecord>> {
    copy_record_with_network_settings(
        ctx,
        record,
        network,
        &list_subnets_needing_address(record, network),
    )
}

pub(crate) fn list_subnets_needing_address(
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Vec<IpNetwork> {
    // If the member's record has no copy of the settings that it inherited, `network.original`
    // supplies them.
    let inherited = member_settings::find_inherited_settings(record, network.original.as_deref());
    inherited.map_or_default(|inherited| {
        member_settings::list_subnets_needing_address(record, &inherited, &network.spec)
    })
}

/// Returns a copy of the attachment's record with the network's current settings, and with
/// `added_addresses` for new subnets. Returns `None` if nothing changes, if the inherited settings
/// are unknown, or if the network has moved to another bridge or VLAN.
fn copy_record_with_network_settings(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
    added_addresses: &[IpNetwork],
) -> Result<Option<AttachmentRecord>> {
    let spec = &network.spec;
    let current_settings = InheritedNetworkSettings::from(spec);
    // Without knowing what the attachment once inherited, there is no telling the network's
    // settings from those that the user chose, so the record stays as it is.
    let Some(mut inherited) =
        member_settings::find_inherited_settings(record, network.original.as_deref())
    else {
        return Ok(None);
    };
    let is_up_to_date = inherited.settings == current_settings
        && !member_settings::can_attachment_adopt_tenant_change(record, spec);
    if is_up_to_date || is_on_old_bridge_or_vlan(ctx, record, network)? {
        return Ok(None);
    }

    let mut updated =
        member_settings::build_updated_attachment_record(record, &inherited, spec, added_addresses);
    // The network has turned port security off, but another network on the same bridge and VLAN may
    // still rely on it. In that case the attachment keeps it.
    let loses_port_security = record.has_port_security() && !updated.has_port_security();
    if loses_port_security && other_network_requires_port_security(ctx, record)? {
        updated.port_security = record.port_security;
    }

    // A new gateway matters even if the record stays the same, because an attachment without routes
    // still uses the gateway as its DNS server.
    let has_obsolete_gateway =
        || member_settings::find_obsolete_gateway(record, &inherited.settings, spec).is_some();
    let has_new_mtu = inherited.settings.mtu != spec.mtu && record.follows_network_mtu();
    let has_new_dns = inherited.settings.dns != spec.dns;
    if updated == *record && !has_new_mtu && !has_new_dns && !has_obsolete_gateway() {
        return Ok(None);
    }

    // Store the network's current settings as the new copy, which marks the member as up to date.
    avoid_default_route_clashes(ctx, record, &mut updated, added_addresses)?;
    inherited.settings = current_settings;
    let freed = find_freed_addresses(record, &updated);
    let former_ips = &mut inherited.former_ips;
    former_ips.retain(|ip| !member_settings::includes_ip_family_of(added_addresses, *ip));
    former_ips.extend(freed.iter().map(IpNetwork::ip));
    updated.inherited = Some(Box::new(inherited));
    if has_new_mtu {
        mtu::set_record_mtus_from_network_mtu(ctx, &mut updated);
    }
    Ok(Some(updated))
}

fn other_network_requires_port_security(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let networks = ctx.registry()?.list_decodable_networks()?;
    let link_names = &ctx.records.link_names;
    Ok(networks
        .iter()
        .filter(|(name, _)| Some(name) != record.network.as_ref())
        .any(|(_, other)| link_names.is_on_port_security_network(record, other)))
}

/// Adjusts the metric and gateways of `updated`, so that a new default route does not displace the
/// default route of another interface. That would break the other interface's connections.
fn avoid_default_route_clashes(
    ctx: &Context,
    record: &AttachmentRecord,
    updated: &mut AttachmentRecord,
    added_addresses: &[IpNetwork],
) -> Result<()> {
    let backup_metric = multihomed::BACKUP_DEFAULT_ROUTE_METRIC;
    let read_target_records = || ctx.registry()?.attachments_of_target(&record.owner.target);

    if updated.gateways.is_empty() {
        // The attachment has no gateway, so drop the metric that ranked its default route below
        // another interface's. This also happens if `default_route` leaves it a direct route.
        if updated.metric == Some(backup_metric) {
            updated.metric = None;
        }
    } else if record.gateways.is_empty() {
        // The attachment gains its first gateway. If the container has a default route already, the
        // backup metric ranks the new route below that one. The search includes this attachment's
        // own stored record, so its own `default_route` counts too.
        let target_records = read_target_records()?;
        if target_records.iter().any(|other| other.default_route || !other.gateways.is_empty()) {
            updated.metric.get_or_insert(backup_metric);
        }
    } else if !added_addresses.is_empty() {
        // The attachment had a default route, and may gain one for another address family.
        let target_records = read_target_records()?;
        updated
            .gateways
            .retain(|gateway| !gateway_displaces_default_route(record, *gateway, &target_records));
    }
    Ok(())
}

/// Returns whether the gateway of a newly added address family would replace another interface's
/// default route. A metric cannot prevent that, because the metric applies to both families.
fn gateway_displaces_default_route(
    record: &AttachmentRecord,
    gateway: IpAddr,
    others: &[AttachmentRecord],
) -> bool {
    let has_gateway_of_family = |attachment: &AttachmentRecord| {
        attachment.gateways.iter().any(|ip| ip.is_ipv4() == gateway.is_ipv4())
    };
    !has_gateway_of_family(record)
        && others.iter().any(|other| {
            other.owner != record.owner
                && other.metric == record.metric
                && has_gateway_of_family(other)
        })
}

/// Updates a record in memory to match its stored network. Writes nothing, so the caller must
/// reserve any new addresses. `lost_races` counts how often another process was faster at that.
///
/// # Errors
/// Fails if a subnet has no free address, and while address probes are queued. In the latter case,
/// the caller must send the probes and try again.
pub(crate) fn merge_network_into_record(
    ctx: &Context,
    record: &mut AttachmentRecord,
    lost_races: u32,
) -> Result<()> {
    let Some(network) = read_attachment_network_record(ctx, record) else {
        return Ok(());
    };
    let mut pool = network.spec.clone();
    pool.subnets = list_subnets_needing_address(record, &network);

    let added = choose_free_ip_per_new_subnet(ctx, record, &pool, lost_races)?;
    if let Some(updated) = copy_record_with_network_settings(ctx, record, &network, &added)? {
        *record = updated;
    }
    Ok(())
}

/// Updates a record in memory to match its stored network, for a link that is being recreated.
///
/// If the shared store is unreachable and the record would need a new address, leaves the record
/// unchanged so that the container can still start.
pub(crate) fn merge_network_for_link_rebuild(
    ctx: &Context,
    record: &mut AttachmentRecord,
) -> Result<()> {
    let needs_address = |network| !list_subnets_needing_address(record, &network).is_empty();
    if ctx.records.is_offline()
        && read_attachment_network_record(ctx, record).is_some_and(needs_address)
    {
        return Ok(());
    }
    let lost_races = 0;
    merge_network_into_record(ctx, record, lost_races)
}

/// Chooses an address in each subnet of `pool_spec`, and prefers the member's former ones.
fn choose_free_ip_per_new_subnet(
    ctx: &Context,
    record: &AttachmentRecord,
    pool_spec: &NetworkSpec,
    lost_races: u32,
) -> Result<Vec<IpNetwork>> {
    let Some(name) = &record.network else {
        return Ok(Vec::new());
    };

    // A rollback has reserved the former addresses, unless the member was just then giving them up.
    let mut reserved = Vec::new();
    for address in list_former_addresses(record, pool_spec) {
        if ctx.registry()?.is_attachment_sole_owner_of_ip(record, address.ip())? {
            reserved.push(address);
        }
    }
    if reserved.len() == pool_spec.subnets.len() {
        return Ok(reserved);
    }
    choose_and_probe_free_ips(ctx, record, name, pool_spec, lost_races)
}

fn list_former_addresses(record: &AttachmentRecord, pool_spec: &NetworkSpec) -> Vec<IpNetwork> {
    let find_former = |subnet: &IpNetwork| {
        let former_ips = &record.inherited.as_ref()?.former_ips;
        let ip = former_ips.iter().find(|ip| subnet.contains(**ip))?;
        IpNetwork::new(*ip, subnet.prefix()).ok()
    };
    pool_spec.subnets.iter().filter_map(find_former).collect()
}

/// Narrows the ranges of `pool_spec` to the member's former addresses, where they allow those.
fn copy_pool_narrowed_to_former_ips(
    record: &AttachmentRecord,
    pool_spec: &NetworkSpec,
) -> NetworkSpec {
    let mut narrowed = pool_spec.clone();
    let ranges = &mut narrowed.ranges;
    for address in list_former_addresses(record, pool_spec) {
        let is_in_subnet = |range: &AddressRange| address.contains(range.first);
        if !ranges.iter().any(is_in_subnet)
            || ranges.iter().any(|range| range.contains(address.ip()))
        {
            ranges.retain(|range| !is_in_subnet(range));
            ranges.push(address.ip().into());
        }
    }
    narrowed
}

/// Finds a free address in each subnet of `pool_spec`. Where a probe is possible and allowed, also
/// checks that no neighbour uses these addresses.
fn choose_and_probe_free_ips(
    ctx: &Context,
    record: &AttachmentRecord,
    name: &NetworkName,
    pool_spec: &NetworkSpec,
    lost_races: u32,
) -> Result<Vec<IpNetwork>> {
    // Several networks can share one segment, and an address must be unique on all of it.

    let registry = ctx.registry()?;
    let networks = registry.list_decodable_networks()?;
    let mut other_spaces = address::list_segment_address_spaces(
        ctx,
        &networks,
        Segment::from_attachment(record).as_ref(),
        None,
    )?;
    other_spaces.retain(|space| space != name);

    // Collect the addresses that are taken although no address space records them.
    let mut host = ctx.open_host_netlink()?;
    let mut used_ips = record.gateways.clone();
    used_ips.extend(ctx.probes.addresses_in_use());
    for (other_name, other_spec) in &networks {
        if other_spaces.contains(other_name) {
            used_ips.extend(&other_spec.gateways);
        }
    }
    // A routed network lies behind its tenant's router, so the host's own addresses are not
    // excluded there.
    if record.kind != LinkKind::Routed {
        used_ips.extend(ip_and_mac_in_use::list_host_and_gateway_ips(ctx, &mut host)?);
    }

    let pool = AddressPool {
        sibling_spaces: &other_spaces,
        // A restored store may still lack the addresses of other hosts, which are usually low ones.
        from_top: ctx.records.is_awaiting_hosts_after_restore()?,
        ..AddressPool::new(name, pool_spec, &used_ips)
    };
    let former_pool = AddressPool {
        network: &copy_pool_narrowed_to_former_ips(record, pool_spec),
        reusing_owner: Some(&record.owner),
        ..pool
    };
    let chosen = if former_pool.network != pool_spec
        && let Ok(former) = former_pool.choose_one_free_ip_per_subnet(&registry, lost_races)
    {
        former
    } else {
        pool.choose_one_free_ip_per_subnet(&registry, lost_races)?
    };

    // Skip the probe if the attach point cannot be resolved, as for a NIC that has moved off the
    // host.
    if let Ok(attach_point) = nic::resolve_recorded_attach_point(ctx, &mut host, record) {
        neighbour_probe::reject_ips_taken_before_restore(
            ctx,
            &mut host,
            record,
            &attach_point,
            chosen.iter().map(IpNetwork::ip),
        )?;
    }
    Ok(chosen)
}

/// Returns whether the network has moved to another bridge or VLAN without this member, as can
/// happen after a killed `apply`.
pub(crate) fn is_on_old_bridge_or_vlan(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<bool> {
    let inherited = member_settings::find_inherited_settings(record, network.original.as_deref());
    let has_moved = |spec: &NetworkSpec| {
        let inherited = inherited.as_ref();
        inherited.is_some_and(|inherited| {
            member_settings::is_on_old_bridge_or_vlan(record, &inherited.settings, spec)
        })
    };
    // Check again with alternative names resolved: the network may just use another name for the
    // same bridge.
    Ok(has_moved(&network.spec)
        && has_moved(&network::resolve_bridge_altname(ctx, network.spec.clone())?))
}

/// Describes what changes for a member when it is updated to match its network, such as
/// `the gateway 10.0.0.2`.
pub(crate) fn describe_inherited_changes(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> String {
    let mut parts = Vec::new();
    let had_ip = |ip| before.addresses.iter().any(|address| address.ip() == ip);
    for address in &after.addresses {
        if before.addresses.contains(address) {
            continue;
        }
        // The member had this IP before, with another prefix length, so it is a real address and
        // not a placeholder.
        if had_ip(address.ip()) {
            parts.push(format!("the address {address}"));
        } else {
            // `plan_record_matching_network` uses the subnet in place of an address to be chosen.
            parts.push(format!("an address in {address}"));
        }
    }
    for address in find_freed_addresses(before, after) {
        parts.push(format!("no address in place of {address}"));
    }

    match &after.tenant {
        tenant if *tenant == before.tenant => {}
        Some(tenant) => parts.push(format!("the tenant {tenant}")),
        None => parts.push("no tenant".into()),
    }
    match after.gateways.as_slice() {
        gateways if gateways == before.gateways => {}
        [] => parts.push("no default route".into()),
        gateways => parts.extend(gateways.iter().map(|ip| format!("the gateway {ip}"))),
    }
    if after.port_security != before.port_security {
        let negation = if after.has_port_security() { "" } else { "no " };
        parts.push(format!("{negation}port security"));
    }

    if after.follows_network_mtu()
        && after.last_inherited_network_mtu() != before.last_inherited_network_mtu()
    {
        parts.push(format!("the MTU {}", after.mtu));
    }
    match after.network_dns_servers() {
        servers if servers == before.network_dns_servers() => {}
        [] => parts.push("the default DNS servers".into()),
        servers => parts.extend(servers.iter().map(|ip| format!("the DNS server {ip}"))),
    }

    // With no other difference, what changed is the network's gateway, the member's DNS server.
    if parts.is_empty() {
        return "the new gateway".into();
    }
    join_with_commas(parts)
}
