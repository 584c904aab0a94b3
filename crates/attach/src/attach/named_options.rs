//! Lays a request over an existing attachment: a named option gets its value, the other options
//! stay, and addresses are added. Values that the attachment only inherits are not made its own.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::addresses::find_previous_auto_ip;
use super::compare::{
    AttachRequestDiff, diff_request_against_record, requests_same_attach_point_and_kind,
};
use super::facts::AttachDecisionInputs;
use super::omitted_options;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::GuardSetter;
use netpipe_spec::{
    AddressSpec, AttachLinkOptions, AttachRequest, AttachmentDiff, MacArg, Mtu, NetworkSpec,
    RouteSpec,
};

/// Returns the options that the attachment is to have, and how it differs in those that the request
/// names. Returns `None` if the request leads elsewhere, where the old options would make no sense.
pub(super) fn merge_request_with_recorded_options(
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
) -> Option<(AttachRequest, AttachRequestDiff)> {
    let desired = keep_unnamed_options(request, record, facts);
    // The comparison takes the absence of these two options for a value.
    let mut named = request.clone();
    named.svlan = desired.svlan;
    named.no_register = desired.no_register;
    let mut difference = diff_request_against_record(&named, record);
    if requests_other_link_or_network(&named, record, &difference) {
        return None;
    }

    let mut surplus = AttachmentDiff::default();
    let recorded = facts.strip_network_defaults(record).to_link_config();
    surplus.add_unrequested_list_items_to_diff(&desired, &recorded);
    difference.conflicts.extend(surplus.extras);

    // Together with new addresses, options such as `--reserved` concern only those.
    if !difference.adds_addresses() && difference.missing_leases.is_empty() {
        let conflicts = &mut difference.conflicts;
        conflicts.extend(omitted_options::describe_unmet_minor_options(request, record));
        let pins_mtu = request.mtu.is_some() && record.own_mtu == Some(false);
        if pins_mtu && conflicts.is_empty() && facts.requester == GuardSetter::Command {
            conflicts.push("it has no MTU of its own".into());
        }
    }
    Some((desired, difference))
}

/// Returns whether the request is for another link, or for other addresses in another VLAN or
/// network.
fn requests_other_link_or_network(
    request: &AttachRequest,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> bool {
    let changes_network = request.network.is_some() && request.network != record.network;
    let changes_registration = request.no_register != record.network.is_none();
    // `net:NAME` names a network without a VLAN by omitting the VLAN.
    let may_leave_vlan = record.vlan.is_some() && request.port_vlan().is_none();

    let changes_segment = changes_network || changes_registration || changes_vlan(request, record);
    !requests_same_attach_point_and_kind(request, record)
        || (changes_segment && difference.adds_addresses())
        || (changes_network && (request.wants_auto_address() || may_leave_vlan))
}

fn changes_vlan(request: &AttachRequest, record: &AttachmentRecord) -> bool {
    let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
    request.port_vlan().is_some() && (request.port_vlan() != record.vlan || request.svlan != svlan)
}

/// Returns the request with the attachment's addresses, and with its own value of each option that
/// the request does not name. Guards and services are left as requested.
pub fn keep_unnamed_options(
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
) -> AttachRequest {
    let recorded = facts.strip_network_defaults(record).to_link_config();
    let difference = diff_request_against_record(request, record);
    let mut desired = request.clone();

    merge_recorded_routes_into_request(&mut desired, record, &recorded);
    merge_recorded_addresses_into_request(
        &mut desired,
        record,
        facts.find_network(record),
        &difference,
    );
    fill_omitted_link_options_from_record(&mut desired.config, record, &recorded, facts);

    // A metric that netpipe has chosen for an inherited route is chosen again.
    if !desired.gateways.is_empty() || desired.default_route || desired.wants_lease() {
        desired.metric = desired.metric.or(recorded.metric);
    }

    // The network follows from the VLAN, unless the user has chosen it.
    let mut in_old_vlan = desired.clone();
    in_old_vlan.vlan = recorded.vlan;
    in_old_vlan.svlan = recorded.svlan;
    in_old_vlan.trunk = recorded.trunk;
    if request.network.is_none() && !request.no_register {
        desired.network = if changes_vlan(&desired, record) {
            omitted_options::find_non_default_network(&in_old_vlan, record, facts.networks).cloned()
        } else {
            record.network.clone()
        };
        desired.no_register = record.network.is_none() && !difference.adds_addresses();
    }
    desired
}

fn fill_omitted_link_options_from_record(
    options: &mut AttachLinkOptions,
    record: &AttachmentRecord,
    recorded: &AttachLinkOptions,
    facts: &AttachDecisionInputs<'_>,
) {
    if options.port_vlan().is_none() {
        options.vlan = recorded.vlan;
        options.trunk.clone_from(&recorded.trunk);
    }
    let is_default_mtu = facts.default_mtu.is_none_or(|mtu| mtu == record.mtu);
    let own_mtu = Mtu(record.asked_mtu.unwrap_or(record.mtu));
    let own_mtu = record.own_mtu.unwrap_or(!is_default_mtu).then_some(own_mtu);
    let mac = omitted_options::find_custom_mac(record).map(MacArg);
    let peer_mac = omitted_options::find_custom_peer_mac(record).map(MacArg);
    let host_ifname = omitted_options::find_custom_host_ifname(record);

    fill_unset_value_from_record(&mut options.mtu, own_mtu.as_ref());
    fill_unset_value_from_record(&mut options.mac, mac.as_ref());
    fill_unset_value_from_record(&mut options.peer_mac, peer_mac.as_ref());
    fill_unset_value_from_record(&mut options.host_ifname, host_ifname);
    fill_unset_value_from_record(&mut options.svlan, recorded.svlan.as_ref());
    fill_unset_value_from_record(&mut options.mode, recorded.mode.as_ref());
    fill_unset_value_from_record(&mut options.pkey, recorded.pkey.as_ref());
    fill_unset_value_from_record(&mut options.peer_ifname, recorded.peer_ifname.as_ref());
    fill_unset_value_from_record(&mut options.dhcp_timeout, recorded.dhcp_timeout.as_ref());
    fill_unset_value_from_record(&mut options.dhcp_hostname, recorded.dhcp_hostname.as_ref());
    fill_unset_value_from_record(&mut options.dhcp_client_id, recorded.dhcp_client_id.as_ref());

    fill_empty_list_from_record(&mut options.publish, &recorded.publish);
    fill_empty_list_from_record(&mut options.aliases, &recorded.aliases);
    fill_empty_list_from_record(&mut options.sysctls, &recorded.sysctls);
    fill_empty_list_from_record(&mut options.peer_addresses, &recorded.peer_addresses);
    if options.mode == recorded.mode {
        fill_empty_list_from_record(&mut options.source_macs, &recorded.source_macs);
    }

    options.reserved |= recorded.reserved && !options.no_register;
    options.host_shim |= recorded.host_shim;
    options.vlan_filtering |= recorded.vlan_filtering && record.vlan.is_some();
    options.take_default_route |= recorded.take_default_route;
    options.same_subnet |= recorded.same_subnet;
    options.no_announce |= recorded.no_announce;
    options.no_firewall |= recorded.no_firewall;
    options.no_probe |= record.leasing.no_probe;
}

fn fill_unset_value_from_record<T: Clone>(named: &mut Option<T>, recorded: Option<&T>) {
    if named.is_none() {
        *named = recorded.cloned();
    }
}

fn fill_empty_list_from_record<T: Clone>(named: &mut Vec<T>, recorded: &[T]) {
    if named.is_empty() {
        *named = recorded.to_vec();
    }
}

/// Keeps the unnamed routes, and the gateway of each family for which the request has none. All
/// gateways end up in `desired.gateways`.
fn merge_recorded_routes_into_request(
    desired: &mut AttachRequest,
    record: &AttachmentRecord,
    recorded: &AttachLinkOptions,
) {
    let named_gateways = desired.all_gateways();
    let own_gateways = match &record.inherited {
        Some(inherited) => &inherited.own_gateways,
        None => &recorded.gateways,
    };
    let mut gateways = own_gateways.clone();
    gateways.retain(|ip| {
        let mut named = named_gateways.iter();
        named.all(|named| named.is_ipv4() != ip.is_ipv4())
    });
    gateways.extend(&named_gateways);

    // The route to the gateway of a /32 or /128 address comes and goes with that gateway.
    let leads_to = |route: &RouteSpec, gateways: &[IpAddr]| {
        let mut gateways = gateways.iter();
        gateways.any(|ip| *route == RouteSpec::new(IpNetwork::from(*ip), None))
    };
    let mut named_routes = desired.routes.iter();
    let names_routes = named_routes.any(|route| !leads_to(route, &named_gateways));
    let mut routes = recorded.routes.clone();
    routes.retain(|route| {
        let is_kept =
            if leads_to(route, own_gateways) { leads_to(route, &gateways) } else { !names_routes };
        is_kept && !desired.routes.contains(route)
    });

    if names_routes {
        desired.routes.splice(..0, routes);
    } else {
        desired.routes.extend(routes);
    }
    desired.gateways = gateways;
    desired.default_route |= recorded.default_route;
}

/// Adds the attachment's addresses and leases to the request's. An address from `auto` stays one.
fn merge_recorded_addresses_into_request(
    desired: &mut AttachRequest,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    difference: &AttachRequestDiff,
) {
    let named = Vec::from_iter(desired.static_addresses().map(|address| address.ip));
    let named_specs = std::mem::take(&mut desired.addresses);
    let apply_named_prefix = |address: &IpNetwork| {
        let renamed = named.iter().find(|named| named.ip() == address.ip());
        *renamed.unwrap_or(address)
    };

    let own_subnets = list_user_given_subnets_for_auto_ips(record, network);
    let subnets = own_subnets.as_ref().or(network.map(|spec| &spec.subnets));
    let allocated = subnets.into_iter().flatten();
    let allocated = Vec::from_iter(
        allocated.filter_map(|subnet| find_previous_auto_ip(desired, record, *subnet)),
    );
    // A named address is no longer the pool's with another prefix length, or outside that pool.
    let leaves_pool = desired.no_register
        || (desired.port_vlan().is_some() && desired.port_vlan() != record.vlan)
        || (desired.network.is_some() && desired.network != record.network);
    let keeps_auto = record.auto
        && named.iter().all(|address| {
            !allocated.contains(&address.ip())
                || (!leaves_pool && record.addresses.contains(address))
        });

    let mut addresses = Vec::from_iter(record.addresses.iter().map(apply_named_prefix));
    addresses.retain(|address| !(keeps_auto && allocated.contains(&address.ip())));
    addresses.extend(&difference.addresses);
    let addresses = addresses.into_iter();
    desired.addresses = Vec::from_iter(addresses.map(|ip| AddressSpec::Static(ip.into())));

    if keeps_auto || difference.needs_auto_address {
        desired.addresses.push(AddressSpec::Auto);
        fill_empty_list_from_record(&mut desired.subnets, &own_subnets.unwrap_or_default());
    } else {
        desired.subnets.clear();
    }
    for spec in [AddressSpec::Dhcp, AddressSpec::Dhcp6, AddressSpec::Slaac] {
        let is_recorded = LeaseKind::from_address_spec(&spec)
            .is_some_and(|kind| record.leasing.requested_kinds.contains(&kind));
        if is_recorded || named_specs.contains(&spec) {
            desired.addresses.push(spec);
        }
    }
    if desired.addresses.is_empty() {
        desired.addresses.push(AddressSpec::None);
    }
}

/// Returns the subnets that `--subnet` has given to `auto`, which only the addresses still show.
fn list_user_given_subnets_for_auto_ips(
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
) -> Option<Vec<IpNetwork>> {
    let inherited = record.inherited.as_deref();
    let uses_network = network.is_some_and(|spec| !spec.subnets.is_empty())
        && inherited.is_some_and(|inherited| !inherited.own_subnets);
    if !record.auto || uses_network {
        return None;
    }

    let mut subnets = Vec::new();
    for address in &record.addresses {
        let is_static = *address == IpNetwork::from(address.ip())
            || record.reserved.contains(&address.ip())
            || inherited.is_some_and(|inherited| inherited.own_addresses.contains(&address.ip()));
        if let Ok(subnet) = IpNetwork::new(address.network(), address.prefix())
            && !is_static
            && !subnets.contains(&subnet)
        {
            subnets.push(subnet);
        }
    }
    Some(subnets)
}
