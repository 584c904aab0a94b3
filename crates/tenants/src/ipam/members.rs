//! Decides what a member's record becomes when its network has changed. No I/O.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_registry::inherited::{Inheritance, MemberSettings};
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::NetworkSpec;

/// What a member has taken from its network. Releases up to 0.5.0 did not record that, so whatever equals the
/// network's `original` settings counts as taken. None if such a member's network has never changed.
pub fn find_inheritance(
    record: &AttachmentRecord,
    original: Option<&MemberSettings>,
) -> Option<Inheritance> {
    if let Some(recorded) = &record.inherited {
        return Some(Inheritance::clone(recorded));
    }

    let original = original?;
    let takes_gateways = original.default_route || record.default_route;
    let mut own_gateways = record.gateways.clone();
    own_gateways.retain(|ip| !takes_gateways || !original.gateways.contains(ip));
    Some(Inheritance {
        settings: original.clone(),
        own_addresses: Vec::new(),
        own_gateways,
        own_routes: original.default_route && record.gateways.is_empty(),
        own_port_security: record.has_port_security() && !original.port_security,
    })
}

/// The settings that the members from releases up to 0.5.0 have, before a network changes; none without such members.
pub(super) fn choose_original(
    network: &NetworkRecord,
    members: &[AttachmentRecord],
) -> Option<MemberSettings> {
    let mut unrecorded = members
        .iter()
        .filter(|it| it.inherited.is_none())
        .peekable();
    unrecorded.peek()?;
    let mut current = MemberSettings::from(&network.spec);
    let Some(original) = network.original.as_deref() else {
        return Some(current);
    };

    let lags = |member: &AttachmentRecord| {
        let inherited = find_inheritance(member, Some(original)).unwrap_or_default();
        is_left_behind(member, original, &network.spec)
            || inherit_settings(member, &inherited, &network.spec) != *member
    };
    if unrecorded.any(lags) {
        return Some(original.clone());
    }
    // Port security that a member had before its network stays its own.
    current.port_security &= original.port_security;
    Some(current)
}

pub(super) fn find_subnet(subnets: &[IpNetwork], ip: IpAddr) -> Option<IpNetwork> {
    subnets.iter().copied().find(|subnet| subnet.contains(ip))
}

/// Whether a member is still in the bridge and VLAN that its network has left.
pub fn is_left_behind(record: &AttachmentRecord, old: &MemberSettings, new: &NetworkSpec) -> bool {
    let is_in_old = old.bridge.as_ref() == Some(&record.link) && old.vlan == record.access_vlan();
    is_in_old && (old.bridge != new.bridge || old.vlan != new.vlan)
}

/// The record with the prefix lengths, gateways and port security that the network gives now.
pub fn inherit_settings(
    record: &AttachmentRecord,
    inherited: &Inheritance,
    network: &NetworkSpec,
) -> AttachmentRecord {
    let mut updated = record.clone();

    // Docker sets the addresses and routes of its own endpoints.
    if !record.is_dockers() {
        inherit_prefixes(&mut updated, inherited, network);
        inherit_gateways(&mut updated, record, inherited, network);
    }

    if network.port_security && !inherited.settings.port_security {
        updated.port_security.get_or_insert(true);
    }
    if !network.port_security && inherited.settings.port_security && !inherited.own_port_security {
        updated.port_security.take_if(|is_on| *is_on);
    }
    updated
}

/// A prefix length that the user has typed stays, except in a routed network, which allows only its own.
fn inherit_prefixes(record: &mut AttachmentRecord, inherited: &Inheritance, network: &NetworkSpec) {
    for address in &mut record.addresses {
        let ip = address.ip();
        let is_automatic = record.auto && !inherited.own_addresses.contains(&ip);
        let old_subnet = find_subnet(&inherited.settings.subnets, ip);

        if (is_automatic || network.is_routed())
            && old_subnet.is_some_and(|old| old.prefix() == address.prefix())
            && let Some(subnet) = find_subnet(&network.subnets, ip)
            && let Ok(resized) = IpNetwork::new(ip, subnet.prefix())
        {
            *address = resized;
        }
    }
}

fn inherit_gateways(
    updated: &mut AttachmentRecord,
    before: &AttachmentRecord,
    inherited: &Inheritance,
    network: &NetworkSpec,
) {
    let list_offered = |record: &AttachmentRecord, spec: &NetworkSpec, is_default: bool| {
        let is_wanted = record.default_route || is_default && !inherited.own_routes;
        let addresses = record.addresses.iter().filter(|_| is_wanted);
        Vec::from_iter(addresses.filter_map(|address| spec.gateway_for(*address)))
    };
    let old_network = inherited.settings.apply_addressing(network);
    let old = list_offered(before, &old_network, inherited.settings.default_route);
    let new = list_offered(updated, network, network.gives_default_route());
    if old == new {
        return;
    }

    let gateways = &mut updated.gateways;
    gateways.retain(|ip| inherited.own_gateways.contains(ip) || !old.contains(ip));
    for gateway in new {
        if gateways.iter().all(|ip| ip.is_ipv4() != gateway.is_ipv4()) {
            gateways.push(gateway);
        }
    }
}
