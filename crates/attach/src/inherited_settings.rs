//! Compares an attachment's record with the current settings of its network.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::link::nic;
use crate::multihomed;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::address::{self, ip_and_mac_in_use, neighbour_probe};
use netpipe_plan::update::find_freed_addresses;
use netpipe_registry::inherited_settings::InheritedNetworkSettings;
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_registry::segment::Segment;
use netpipe_spec::{LinkKind, NetworkSpec, join_with_commas};
use netpipe_tenants::ipam::{member_settings, network};

/// An attachment's registered network. One that a newer release has written does not stop a repair.
pub(crate) fn read_attachment_network_record(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Option<NetworkRecord> {
    let name = record.network.as_ref()?;
    ctx.registry().ok()?.network_record(name).ok()?
}

/// The record that a member of `network` should have, or none if it is up to date. A new subnet stands in for the
/// address that `auto` will choose in it.
pub(crate) fn plan_record_matching_network(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<Option<AttachmentRecord>> {
    plan_updated_record_with_new_ips(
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
    let inherited = member_settings::find_inherited_settings(record, network.original.as_deref());
    inherited.map_or_else(Vec::new, |it| {
        member_settings::list_subnets_needing_address(record, &it, &network.spec)
    })
}

fn plan_updated_record_with_new_ips(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
    added: &[IpNetwork],
) -> Result<Option<AttachmentRecord>> {
    let spec = &network.spec;
    let settings = InheritedNetworkSettings::from(spec);
    let inherited = member_settings::find_inherited_settings(record, network.original.as_deref());
    let Some(mut inherited) = inherited.filter(|it| it.settings != settings) else {
        return Ok(None);
    };
    if is_on_old_bridge_or_vlan(ctx, record, network)? {
        return Ok(None);
    }

    let mut updated =
        member_settings::build_updated_attachment_record(record, &inherited, spec, added);
    if record.has_port_security() && !updated.has_port_security() {
        // Another network in the same bridge and VLAN may still ask for it.
        let all = ctx.registry()?.readable_networks()?;
        let mut others = all
            .iter()
            .filter(|(name, _)| Some(name) != record.network.as_ref());
        if others.any(|(_, other)| {
            ctx.records
                .link_names
                .is_on_port_security_network(record, other)
        }) {
            updated.port_security = record.port_security;
        }
    }
    // A member without routes still has the gateway as its DNS server.
    if updated == *record
        && member_settings::find_obsolete_gateway(record, &inherited.settings, spec).is_none()
    {
        return Ok(None);
    }

    if updated.gateways.is_empty() {
        updated
            .metric
            .take_if(|it| *it == multihomed::BACKUP_DEFAULT_ROUTE_METRIC);
    } else if record.gateways.is_empty() {
        let others = ctx
            .registry()?
            .attachments_of_target(&record.owner.target)?;
        // Taking the default route from another interface would cut that one's connections.
        if others
            .iter()
            .any(|it| it.default_route || !it.gateways.is_empty())
        {
            updated
                .metric
                .get_or_insert(multihomed::BACKUP_DEFAULT_ROUTE_METRIC);
        }
    } else if !added.is_empty() {
        let others = ctx
            .registry()?
            .attachments_of_target(&record.owner.target)?;
        updated
            .gateways
            .retain(|gateway| !gateway_displaces_default_route(record, *gateway, &others));
    }

    inherited.settings = settings;
    updated.inherited = Some(Box::new(inherited));
    Ok(Some(updated))
}

/// Whether the gateway of a new family would replace another interface's default route. A metric cannot prevent
/// that, because it applies to both families.
fn gateway_displaces_default_route(
    record: &AttachmentRecord,
    gateway: IpAddr,
    others: &[AttachmentRecord],
) -> bool {
    let has_family = |it: &AttachmentRecord| {
        it.gateways
            .iter()
            .any(|ip| ip.is_ipv4() == gateway.is_ipv4())
    };
    !has_family(record)
        && others.iter().any(|other| {
            other.owner != record.owner && other.metric == record.metric && has_family(other)
        })
}

/// How `auto` chooses a member's addresses in a new family.
#[derive(Default)]
pub(crate) struct FormerIpsAndRetryCount<'a> {
    /// The addresses that it had before a change that is being undone.
    pub former: &'a [IpNetwork],
    /// How often another process was faster.
    pub lost: u32,
}

/// Brings a record up to date with its stored network. Writes nothing, so the caller reserves new addresses.
///
/// # Errors
/// Also while probes are due: the caller has them sent, and tries again.
pub(crate) fn merge_network_into_record(
    ctx: &Context,
    record: &mut AttachmentRecord,
    choice: &FormerIpsAndRetryCount<'_>,
) -> Result<()> {
    let Some(network) = read_attachment_network_record(ctx, record) else {
        return Ok(());
    };
    let mut pool = network.spec.clone();
    pool.subnets = list_subnets_needing_address(record, &network);

    let added = choose_free_ip_per_new_subnet(ctx, record, &pool, choice)?;
    if let Some(updated) = plan_updated_record_with_new_ips(ctx, record, &network, &added)? {
        *record = updated;
    }
    Ok(())
}

/// The same for a link that is recreated. A container starts without the shared store too, but gets no new address.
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
    merge_network_into_record(ctx, record, &FormerIpsAndRetryCount::default())
}

/// A free address in each subnet of `network`.
fn choose_free_ip_per_new_subnet(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkSpec,
    choice: &FormerIpsAndRetryCount<'_>,
) -> Result<Vec<IpNetwork>> {
    let Some(name) = record
        .network
        .as_ref()
        .filter(|_| !network.subnets.is_empty())
    else {
        return Ok(Vec::new());
    };
    let mut former = choice.former.to_vec();
    former.retain(|own| network.subnets.iter().any(|it| it.contains(own.ip())));
    if choice.lost == 0 && !former.is_empty() {
        return Ok(former);
    }

    let registry = ctx.registry()?;
    let networks = registry.readable_networks()?;
    let mut beside = address::list_segment_address_spaces(
        ctx,
        &networks,
        Segment::from_attachment(record).as_ref(),
        None,
    )?;
    beside.retain(|space| space != name);

    let mut host = ctx.open_host_netlink()?;
    let mut used = record.gateways.clone();
    used.extend(ctx.probes.addresses_in_use());
    for (_, other) in networks.iter().filter(|(name, _)| beside.contains(name)) {
        used.extend(&other.gateways);
    }
    if record.kind != LinkKind::Routed {
        used.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx, &mut host,
        )?);
    }

    let pool = AddressPool {
        beside: &beside,
        from_top: ctx.records.is_awaiting_hosts_after_restore()?,
        ..AddressPool::new(name, network, &used)
    };
    let chosen = pool.find_free_addresses(&registry, choice.lost)?;

    // A NIC that is not on the host cannot probe.
    if let Ok(link) = nic::resolve_recorded_attach_point(ctx, &mut host, record) {
        neighbour_probe::reject_ips_taken_before_restore(
            ctx,
            &mut host,
            record,
            &link,
            chosen.iter().map(IpNetwork::ip),
        )?;
    }
    Ok(chosen)
}

/// Whether the network has moved to another bridge or VLAN without this member, as after a killed `apply`.
pub(crate) fn is_on_old_bridge_or_vlan(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<bool> {
    let inherited = member_settings::find_inherited_settings(record, network.original.as_deref());
    let has_left = |spec: &NetworkSpec| {
        let inherited = inherited.as_ref();
        inherited
            .is_some_and(|it| member_settings::is_on_old_bridge_or_vlan(record, &it.settings, spec))
    };
    // The network may only have another name for the same bridge.
    Ok(has_left(&network.spec)
        && has_left(&network::resolve_bridge_altname(ctx, network.spec.clone())?))
}

/// What a member gets by following its network, such as `the gateway 10.0.0.2`.
pub(crate) fn describe_inherited_changes(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> String {
    let mut parts = Vec::new();
    for address in after
        .addresses
        .iter()
        .filter(|it| !before.addresses.contains(it))
    {
        if before.addresses.iter().any(|it| it.ip() == address.ip()) {
            parts.push(format!("the address {address}"));
        } else {
            parts.push(format!("an address in {address}"));
        }
    }
    for address in find_freed_addresses(before, after) {
        parts.push(format!("no address in place of {address}"));
    }
    match after.gateways.as_slice() {
        same if same == before.gateways => {}
        [] => parts.push("no default route".into()),
        gateways => parts.extend(gateways.iter().map(|ip| format!("the gateway {ip}"))),
    }
    if after.port_security != before.port_security {
        let negation = if after.has_port_security() { "" } else { "no " };
        parts.push(format!("{negation}port security"));
    }
    if parts.is_empty() {
        return "the new gateway".into();
    }
    join_with_commas(parts)
}
