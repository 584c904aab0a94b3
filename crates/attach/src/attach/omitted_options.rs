//! Compares an attachment with the defaults of the options that a request omits.
//!
//! An *extra* is a setting that the attachment has and the request omits. A *conflict* is a setting
//! that does not match the request. Both are collected as sentences for the user.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::addresses::find_previous_auto_ip;
use super::compare::{diff_request_against_record, format_old_and_new_link};
use super::managed_network;
use crate::link::{names, nic};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::mtu::find_default_attachment_mtu;
use netpipe_plan::link_kind::{self, DEFAULT_MTU};
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AttachRequest, AttachmentDiff, LinkKind, NetworkName, NetworkSpec, NicSubinterfaceMode,
};
use netpipe_tenants::ipam::network;

/// Describes the attachment's settings that neither the request nor its network asks for. Access
/// lists, services and traffic shaping are ignored.
pub fn describe_unrequested_settings(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Vec<String> {
    // Compare the request with the record, without what the network added to the record.
    let network = networks
        .iter()
        .find(|(name, _)| Some(name) == record.network.as_ref())
        .map(|(_, spec)| spec);
    let stripped = managed_network::copy_without_network_defaults(
        ctx,
        record,
        network,
        networks.iter().map(|(_, spec)| spec),
    );
    let mut diff = AttachmentDiff {
        extras: diff_request_against_record(request, &stripped).extras,
        ..AttachmentDiff::default()
    };

    if request.wants_auto_address() {
        diff.extras
            .extend(describe_addresses_beyond_auto(request, record, network));
    }
    if request.wants_lease() {
        add_default_route_extras(&mut diff, request, &stripped);
    }

    // Ignore a failure to look up the link here: it is reported when the attachment is changed or
    // repaired.
    if request.mtu.is_none() && find_default_mtu(ctx, record).is_ok_and(|mtu| mtu != record.mtu) {
        diff.extras.push(format!("it has the MTU {}", record.mtu));
    }

    // Add the options that the ordinary comparison ignores.
    let recorded_config = record.to_link_config();
    diff.add_extra_if(
        recorded_config.same_subnet && !request.same_subnet,
        "it has --same-subnet",
    );
    diff.add_extra_if(
        recorded_config.no_announce && !request.no_announce,
        "it has --no-announce",
    );
    diff.add_extra_if(
        recorded_config.dhcp_timeout.is_some() && request.dhcp_timeout.is_none(),
        "it has a DHCP timeout",
    );

    diff.extras
        .extend(describe_extras_needing_new_link(request, record, networks));
    diff.extras
}

/// Describes the record's addresses that are neither requested nor the result of `auto`.
fn describe_addresses_beyond_auto(
    request: &AttachRequest,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
) -> Vec<String> {
    let subnets = match network {
        Some(spec) if request.subnets.is_empty() => &spec.subnets,
        _ => &request.subnets,
    };
    if subnets.is_empty() {
        return Vec::new();
    }

    let auto_ips = subnets
        .iter()
        .filter_map(|subnet| find_previous_auto_ip(request, record, *subnet));
    let requested_ips: Vec<IpAddr> = request.static_ips_of_both_ends().chain(auto_ips).collect();
    record
        .addresses
        .iter()
        .filter(|address| !requested_ips.contains(&address.ip()))
        .map(|address| format!("it has the address {address}"))
        .collect()
}

/// Adds the record's default route settings that a DHCP request omits to `diff`.
fn add_default_route_extras(
    diff: &mut AttachmentDiff,
    request: &AttachRequest,
    record: &AttachmentRecord,
) {
    if !request.default_route {
        diff.add_unrequested_as_extras(
            &request.all_gateways(),
            &record.gateways,
            "it has a default route via {}",
        );
    }

    let omits_default = !request.default_route && request.metric.is_none();
    diff.add_extra_if(
        record.default_route && omits_default,
        "it has a default route",
    );
    diff.add_extra_if(
        record.metric.is_some() && request.metric.is_none(),
        "its default route has a metric",
    );
}

/// Describes the requested options that the attachment lacks, among those that `attach` compares
/// only with `--exact`, such as `--same-subnet` and `--no-firewall`.
pub fn describe_unmet_minor_options(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<String> {
    let recorded_config = record.to_link_config();
    let mut diff = AttachmentDiff::default();

    diff.add_conflict_if(
        request.same_subnet && !recorded_config.same_subnet,
        "it lacks --same-subnet",
    );
    diff.add_conflict_if(
        request.no_announce && record.announce,
        "it announces its addresses",
    );
    diff.add_conflict_if(
        request.no_firewall && !recorded_config.no_firewall,
        "it lacks --no-firewall",
    );
    diff.add_conflict_if(
        request.no_port_security && record.port_security.is_none(),
        "it is not exempt from port security",
    );
    diff.add_conflict_if(
        request.dhcp_timeout.is_some() && request.dhcp_timeout != recorded_config.dhcp_timeout,
        "it has another DHCP timeout",
    );
    diff.add_conflict_if(
        !request.requested_reserved_ips().is_empty() && !recorded_config.reserved,
        "it lacks --reserved",
    );

    // Add the requested settings that the attachment only inherits from its network.
    if let Some(inherited) = &record.inherited {
        diff.add_conflict_if(
            request.port_security
                && record.has_port_security()
                && inherited.settings.port_security
                && !inherited.own_port_security,
            "it has port security only from its network",
        );
        let is_inherited =
            |ip| record.gateways.contains(ip) && !inherited.own_gateways.contains(ip);
        diff.add_conflict_if(
            inherited.settings.default_route
                && record.metric.is_none()
                && request.gateways.iter().any(is_inherited),
            "it has its gateway only from its network",
        );
    }

    // Add each requested subnet in which an `auto` attachment has no address.
    let auto_subnets = if record.auto {
        request.subnets.as_slice()
    } else {
        &[]
    };
    for subnet in auto_subnets {
        let is_in_subnet = |address: &IpNetwork| {
            subnet.contains(address.ip()) && subnet.prefix() == address.prefix()
        };
        diff.add_conflict_if(
            !record.addresses.iter().any(is_in_subnet),
            &format!("it has no address of {subnet}"),
        );
    }
    diff.conflicts
}

/// Describes each setting that is explicit in only one of the request and the record, while the
/// other leaves it to be allocated or inherited. The settings' values are not compared.
pub fn describe_setting_origin_mismatches(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<String> {
    let mut diff = AttachmentDiff::default();
    diff.add_conflict_if(
        record.own_mtu == Some(true) && request.mtu.is_none(),
        "it has an MTU of its own",
    );
    diff.add_conflict_if(
        record.own_mtu == Some(false) && request.mtu.is_some(),
        "it has no MTU of its own",
    );
    diff.add_conflict_if(
        record.auto && !request.wants_auto_address(),
        "its address is automatic",
    );

    if let Some(inherited) = &record.inherited {
        diff.add_conflict_if(
            inherited.own_port_security && !request.port_security,
            "it has port security of its own",
        );
        diff.add_conflict_if(
            !inherited.own_gateways.is_empty() && request.all_gateways().is_empty(),
            "it has a gateway of its own",
        );
    }
    diff.conflicts
}

/// Describes the settings that the request omits and that can only be reset to their default by
/// recreating the link.
fn describe_extras_needing_new_link(
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Vec<String> {
    // Collect the recorded settings that differ from their defaults.
    let default_mac = record.original_nic_state.as_ref().map_or_else(
        || names::derive_target_mac(&record.owner),
        |original_nic| original_nic.mac,
    );
    let has_custom_mac = record.mac != default_mac && !record.shares_parent_mac();

    let peer = record.peer.as_ref();
    let custom_peer_ifname = peer.map(|peer| &peer.ifname).filter(|name| {
        let stem = name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
        !matches!(stem, "eth" | "np")
    });
    let peer_with_custom_mac = peer.filter(|peer| {
        peer.mac != names::derive_target_mac(&peer.attachment_id(&record.owner.host))
    });

    let custom_host_ifname = record
        .host_ifname
        .as_ref()
        .filter(|name| !names::is_generated_host_ifname(name.as_str()));
    let mode = record
        .nic_mode()
        .filter(|mode| Some(*mode) != NicSubinterfaceMode::default_for_link_kind(record.kind));
    let dhcp_options = &record.leasing.options;

    let network = find_non_default_network(request, record, networks);

    // Describe those that the request omits.
    let descriptions = [
        describe_if_unrequested(
            "MAC",
            has_custom_mac.then_some(record.mac),
            request.mac.as_ref(),
        ),
        describe_if_unrequested(
            "peer MAC",
            peer_with_custom_mac.map(|peer| peer.mac),
            request.peer_mac.as_ref(),
        ),
        describe_if_unrequested(
            "peer interface",
            custom_peer_ifname,
            request.peer_ifname.as_ref(),
        ),
        describe_if_unrequested(
            "host interface",
            custom_host_ifname,
            request.host_ifname.as_ref(),
        ),
        describe_if_unrequested("mode", mode, request.mode.as_ref()),
        describe_if_unrequested("mode", record.ipoib.mode, request.mode.as_ref()),
        describe_if_unrequested("partition", record.ipoib.pkey, request.pkey.as_ref()),
        describe_if_unrequested(
            "DHCP client id",
            dhcp_options.client_id.as_ref(),
            request.dhcp_client_id.as_ref(),
        ),
        describe_if_unrequested(
            "DHCP host name",
            dhcp_options.hostname.as_ref(),
            request.dhcp_hostname.as_ref(),
        ),
        describe_if_unrequested("network", network, request.network.as_ref()),
        (!record.firewall && !request.no_firewall).then(|| "it has --no-firewall".into()),
    ];
    descriptions.into_iter().flatten().collect()
}

/// Describes a setting that the record has and the request omits. Returns `None` in other cases.
fn describe_if_unrequested<T: std::fmt::Display, A>(
    setting: &str,
    recorded: Option<T>,
    requested: Option<&A>,
) -> Option<String> {
    match (recorded, requested) {
        (Some(recorded), None) => Some(format!("it has the {setting} {recorded}")),
        _ => None,
    }
}

/// Returns the record's network if the request, on the same link and VLAN, would choose another.
fn find_non_default_network<'r>(
    request: &AttachRequest,
    record: &'r AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Option<&'r NetworkName> {
    let name = record.network.as_ref()?;
    if request.port_vlan() != record.vlan || request.link.name != record.link {
        return None;
    }

    let is_default_among = |candidates: &NamedNetworkSpecs| {
        network::choose_network_name_by_link_and_vlan(candidates, request, &record.link)
            .ok()
            .is_none_or(|default_name| default_name == *name)
    };
    // Also try without registered networks: the attachment may have been created before its link's
    // network was registered.
    let is_default = is_default_among(networks) || is_default_among(&[]);
    (!is_default).then_some(name)
}

/// Returns whether the attachment can be made to match the request exactly without recreating its
/// link.
pub fn can_change_in_place(
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> bool {
    // Copy the options that can change in place into the record. A difference in any other option,
    // including options added in future, then shows up in the diff and needs a new link.
    let mut changed = record.clone();
    changed.mtu = request.mtu.map_or(record.mtu, |mtu| mtu.0);
    changed.gateways = request.all_gateways();
    changed.default_route = request.default_route;
    changed.metric = request.metric;
    changed.port_security = request.wants_port_security();
    changed.routes.clone_from(&request.routes);
    changed.publish.clone_from(&request.publish);
    changed.aliases.clone_from(&request.aliases);
    let mut diff = AttachmentDiff::default();
    diff.add_option_differences(request, &changed.to_link_config());

    // Check what the option comparison does not cover: the link, the leases, the network and the
    // firewall.
    let (recorded_link, requested_link) = format_old_and_new_link(request, record);
    let keeps_link =
        recorded_link == requested_link && request.link.kind.is_none_or(|kind| kind == record.kind);

    let requested_leases: Vec<_> = request
        .addresses
        .iter()
        .filter_map(LeaseKind::from_address_spec)
        .collect();
    let recorded_leases = &record.leasing.requested_kinds;
    let keeps_leases = requested_leases.len() == recorded_leases.len()
        && requested_leases
            .iter()
            .all(|kind| recorded_leases.contains(kind));

    let default_network =
        network::choose_network_name_by_link_and_vlan(networks, request, &record.link).ok();
    let keeps_network =
        request.network.is_some() || request.no_register || default_network == record.network;
    let keeps_firewall = request.no_firewall != record.firewall;

    diff == AttachmentDiff::default()
        && keeps_link
        && keeps_network
        && keeps_firewall
        && keeps_leases
        && describe_extras_needing_new_link(request, record, networks).is_empty()
}

/// Returns the MTU that an attachment would have without `--mtu`: its current MTU, unless the user
/// chose that MTU.
pub(super) fn find_default_mtu(ctx: &Context, record: &AttachmentRecord) -> Result<u32> {
    let may_be_explicit = record.mtu != DEFAULT_MTU && record.asked_mtu.is_none();
    if !record.own_mtu.unwrap_or(may_be_explicit) {
        return Ok(record.mtu);
    }
    if let Some(original_nic) = &record.original_nic_state {
        return Ok(original_nic.mtu);
    }
    if record.kind == LinkKind::Veth {
        return Ok(DEFAULT_MTU);
    }

    if !record.kind.has_host_end() {
        let attach_point =
            nic::resolve_recorded_attach_point(ctx, &mut ctx.open_host_netlink()?, record)?;
        return Ok(link_kind::choose_link_mtu(&attach_point, None));
    }

    // Do not use the bridge's current MTU, because this port may have lowered it.
    let default = find_default_attachment_mtu(ctx, &record.link)?.unwrap_or(record.mtu);
    if record.own_mtu.is_none() && default != record.mtu {
        // A record from an earlier release does not say whether its MTU was explicit. If a
        // neighbour has the same MTU, assume that it was inherited.
        let neighbours = ctx.registry()?.attachments_on_link(&record.link)?;
        if neighbours
            .iter()
            .any(|neighbour| neighbour.owner != record.owner && neighbour.mtu == record.mtu)
        {
            return Ok(record.mtu);
        }
    }
    Ok(default)
}
