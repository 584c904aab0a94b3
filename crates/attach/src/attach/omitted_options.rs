//! Finds what an attachment has that a request omits, and which differences need a new link.
//!
//! A record has an MTU and a MAC whether or not the user chose them. So each value is compared with
//! its default, or is judged by the record's `own_*` fields.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::addresses::find_previous_auto_ip;
use super::compare::{diff_request_against_record, requests_same_attach_point_and_kind};
use super::facts::AttachDecisionInputs;
use crate::link::names;
use netpipe_registry::inherited_settings::SettingsInheritanceRecord;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AttachRequest, AttachmentDiff, IfName, Mac, NetworkName, NetworkSpec, NicSubinterfaceMode,
};
use netpipe_tenants::ipam::network;

/// Describes the attachment's settings that neither the request nor its network asks for. Access
/// lists, services and traffic shaping are ignored.
pub(super) fn describe_unrequested_settings(
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
) -> Vec<String> {
    let (networks, network) = (facts.networks, facts.find_network(record));
    let record_without_defaults = facts.strip_network_defaults(record);
    let mut diff = AttachmentDiff {
        extras: diff_request_against_record(request, &record_without_defaults).extras,
        ..AttachmentDiff::default()
    };

    // The ordinary comparison cannot tell which addresses `auto` stands for, so find the surplus
    // ones here.
    if request.wants_auto_address() {
        diff.extras.extend(describe_addresses_not_covered_by_auto(request, record, network));
    }
    if request.wants_lease() {
        add_unrequested_default_route_to_diff(&mut diff, request, &record_without_defaults);
    }

    if request.mtu.is_none() && facts.default_mtu.is_some_and(|mtu| mtu != record.mtu) {
        diff.extras.push(format!("it has the MTU {}", record.mtu));
    }

    // Add the options that the ordinary comparison ignores.
    let recorded_config = record.to_link_config();
    diff.add_unrequested_setting_message_if(
        recorded_config.same_subnet && !request.same_subnet,
        "it has --same-subnet",
    );
    diff.add_unrequested_setting_message_if(
        recorded_config.no_announce && !request.no_announce,
        "it has --no-announce",
    );
    diff.add_unrequested_setting_message_if(
        recorded_config.dhcp_timeout.is_some() && request.dhcp_timeout.is_none(),
        "it has a DHCP timeout",
    );

    diff.extras.extend(describe_omissions_needing_new_link(request, record, networks));
    diff.extras
}

fn describe_addresses_not_covered_by_auto(
    request: &AttachRequest,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
) -> Vec<String> {
    let subnets = match network {
        Some(spec) if request.subnets.is_empty() => &spec.subnets,
        _ => &request.subnets,
    };
    // Without known subnets, there is no telling which of the addresses `auto` stands for.
    if subnets.is_empty() {
        return Vec::new();
    }

    let auto_ips =
        subnets.iter().filter_map(|subnet| find_previous_auto_ip(request, record, *subnet));
    let requested_ips: Vec<IpAddr> = request.static_ips_of_both_ends().chain(auto_ips).collect();
    record
        .addresses
        .iter()
        .filter(|address| !requested_ips.contains(&address.ip()))
        .map(|address| format!("it has the address {address}"))
        .collect()
}

fn add_unrequested_default_route_to_diff(
    diff: &mut AttachmentDiff,
    request: &AttachRequest,
    record: &AttachmentRecord,
) {
    if !request.default_route {
        diff.add_diff_message_per_unrequested_item(
            &request.all_gateways(),
            &record.gateways,
            "it has a default route via {}",
        );
    }

    // A request with a metric implies a default route, even without `--default-route`.
    let omits_default = !request.default_route && request.metric.is_none();
    diff.add_unrequested_setting_message_if(
        record.default_route && omits_default,
        "it has a default route",
    );
    diff.add_unrequested_setting_message_if(
        record.metric.is_some() && request.metric.is_none(),
        "its default route has a metric",
    );
}

/// Describes the requested options that the attachment lacks, among those that an extension does not
/// compare, such as `--same-subnet` and `--no-firewall`.
pub(super) fn describe_unmet_minor_options(
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<String> {
    let recorded_config = record.to_link_config();
    let mut diff = AttachmentDiff::default();

    diff.add_conflict_if(
        request.same_subnet && !recorded_config.same_subnet,
        "it lacks --same-subnet",
    );
    diff.add_conflict_if(request.no_announce && record.announce, "it announces its addresses");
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
        !request.ips_allowed_even_if_reserved().is_empty() && !recorded_config.reserved,
        "it lacks --reserved",
    );

    if let Some(inherited) = &record.inherited {
        add_inherited_only_settings_to_diff(&mut diff, request, record, inherited);
    }
    if record.auto {
        add_missing_subnet_conflicts(&mut diff, request, record);
    }
    diff.conflicts
}

/// Adds the requested settings that the attachment has only because its network provides them.
///
/// They look the same today, but would go away if the network changed, whereas the request asks for
/// them in their own right.
fn add_inherited_only_settings_to_diff(
    diff: &mut AttachmentDiff,
    request: &AttachRequest,
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
) {
    let inherits_port_security = record.has_port_security()
        && inherited.settings.port_security
        && !inherited.own_port_security;
    diff.add_conflict_if(
        request.port_security && inherits_port_security,
        "it has port security only from its network",
    );

    // The default route counts as the network's if the network gives one and the route has no
    // metric.
    let inherits_default_route = inherited.settings.default_route && record.metric.is_none();
    let is_inherited_gateway =
        |ip| record.gateways.contains(ip) && !inherited.own_gateways.contains(ip);
    diff.add_conflict_if(
        inherits_default_route && request.gateways.iter().any(is_inherited_gateway),
        "it has its gateway only from its network",
    );
}

fn add_missing_subnet_conflicts(
    diff: &mut AttachmentDiff,
    request: &AttachRequest,
    record: &AttachmentRecord,
) {
    for subnet in &request.subnets {
        let is_in_subnet = |address: &IpNetwork| {
            subnet.contains(address.ip()) && subnet.prefix() == address.prefix()
        };
        diff.add_conflict_if(
            !record.addresses.iter().any(is_in_subnet),
            &format!("it has no address of {subnet}"),
        );
    }
}

/// Describes each setting that is explicit in only one of the request and the record, while the
/// other leaves it to be allocated or inherited.
///
/// An example is `--mtu 1500` for a link that has 1500 by default. The settings' values are not
/// compared.
pub(super) fn describe_explicit_vs_default_settings(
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
    diff.add_conflict_if(record.auto && !request.wants_auto_address(), "its address is automatic");

    if let Some(inherited) = &record.inherited {
        diff.add_conflict_if(
            !inherited.own_gateways.is_empty() && request.all_gateways().is_empty(),
            "it has a gateway of its own",
        );
    }
    diff.conflicts
}

/// Describes the settings that the request omits and that can only be reset to their default by
/// recreating the link.
fn describe_omissions_needing_new_link(
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Vec<String> {
    let dhcp = &record.leasing.options;
    let has_unrequested_no_firewall = !record.firewall && !request.no_firewall;
    let descriptions = [
        describe_if_unrequested("MAC", find_custom_mac(record), request.mac.as_ref()),
        describe_if_unrequested(
            "peer MAC",
            find_custom_peer_mac(record),
            request.peer_mac.as_ref(),
        ),
        describe_if_unrequested(
            "peer interface",
            find_custom_peer_ifname(record),
            request.peer_ifname.as_ref(),
        ),
        describe_if_unrequested(
            "host interface",
            find_custom_host_ifname(record),
            request.host_ifname.as_ref(),
        ),
        // `--mode` appears twice, because it applies to a macvlan or ipvlan as well as to an IPoIB
        // (InfiniBand) link.
        describe_if_unrequested("mode", find_custom_nic_mode(record), request.mode.as_ref()),
        describe_if_unrequested("mode", record.ipoib.mode, request.mode.as_ref()),
        describe_if_unrequested("partition", record.ipoib.pkey, request.pkey.as_ref()),
        describe_if_unrequested(
            "DHCP client id",
            dhcp.client_id.as_ref(),
            request.dhcp_client_id.as_ref(),
        ),
        describe_if_unrequested(
            "DHCP host name",
            dhcp.hostname.as_ref(),
            request.dhcp_hostname.as_ref(),
        ),
        describe_if_unrequested(
            "network",
            find_non_default_network(request, record, networks),
            request.network.as_ref(),
        ),
        has_unrequested_no_firewall.then(|| "it has --no-firewall".into()),
    ];
    descriptions.into_iter().flatten().collect()
}

/// Returns the record's MAC, unless the link would have that MAC by default.
pub(super) fn find_custom_mac(record: &AttachmentRecord) -> Option<Mac> {
    let default_mac = match &record.original_nic_state {
        Some(original_nic) => original_nic.mac,
        None => names::derive_container_side_mac(&record.owner),
    };
    (record.mac != default_mac && !record.shares_parent_mac()).then_some(record.mac)
}

pub(super) fn find_custom_peer_mac(record: &AttachmentRecord) -> Option<Mac> {
    let peer = record.peer.as_ref()?;
    let default_mac = names::derive_container_side_mac(&peer.attachment_id(&record.owner.host));
    (peer.mac != default_mac).then_some(peer.mac)
}

/// Returns the name of a veth pair's peer end, unless it looks like a default name: `ethN` or `npN`.
fn find_custom_peer_ifname(record: &AttachmentRecord) -> Option<&IfName> {
    let name = &record.peer.as_ref()?.ifname;
    let stem = name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
    let is_default = matches!(stem, "eth" | "np");
    (!is_default).then_some(name)
}

pub(super) fn find_custom_host_ifname(record: &AttachmentRecord) -> Option<&IfName> {
    record.host_ifname.as_ref().filter(|name| !names::is_generated_host_ifname(name.as_str()))
}

fn find_custom_nic_mode(record: &AttachmentRecord) -> Option<NicSubinterfaceMode> {
    let default_mode = NicSubinterfaceMode::default_for_link_kind(record.kind);
    record.nic_mode().filter(|mode| Some(*mode) != default_mode)
}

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
pub(super) fn find_non_default_network<'r>(
    request: &AttachRequest,
    record: &'r AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> Option<&'r NetworkName> {
    let name = record.network.as_ref()?;
    if request.port_vlan() != record.vlan || request.link.name != record.link {
        return None;
    }

    let chooses_another = |candidates: &NamedNetworkSpecs| {
        network::choose_network_name_by_link_and_vlan(candidates, request, &record.link)
            .is_ok_and(|default_name| default_name != *name)
    };
    // Also try without registered networks: the attachment may have been created before its link's
    // network was registered.
    let no_networks = &[];
    (chooses_another(networks) && chooses_another(no_networks)).then_some(name)
}

/// Returns whether the attachment can be made to match the request exactly without recreating its
/// link.
pub fn can_change_in_place(
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> bool {
    let wants_firewall = !request.no_firewall;
    only_in_place_options_differ(request, record)
        && requests_same_attach_point_and_kind(request, record)
        && would_choose_same_network(request, record, networks)
        && wants_firewall == record.firewall
        && requests_same_lease_kinds(request, record)
        && describe_omissions_needing_new_link(request, record, networks).is_empty()
}

fn only_in_place_options_differ(request: &AttachRequest, record: &AttachmentRecord) -> bool {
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
    diff == AttachmentDiff::default()
}

/// Returns `false` if the request leaves the network to be chosen, and the choice is not the record's
/// network. `--network` and `--no-register` are compared with the other options.
fn would_choose_same_network(
    request: &AttachRequest,
    record: &AttachmentRecord,
    networks: &NamedNetworkSpecs,
) -> bool {
    if request.network.is_some() || request.no_register {
        return true;
    }
    network::choose_network_name_by_link_and_vlan(networks, request, &record.link).ok()
        == record.network
}

fn requests_same_lease_kinds(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let requested: Vec<_> =
        request.addresses.iter().filter_map(LeaseKind::from_address_spec).collect();
    let recorded = &record.leasing.requested_kinds;
    requested.len() == recorded.len() && requested.iter().all(|kind| recorded.contains(kind))
}
