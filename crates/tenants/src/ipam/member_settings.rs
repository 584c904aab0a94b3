//! Works out how a network's member has to change when its network changes. Does no I/O.
//!
//! *Inherited* settings follow the network, and the member's *own*, which the user gave, stay.
//! `inherited.settings` is the version of the network that the member last saw. An *old* member has
//! no `inherited`, because it was attached before the network was registered, or adopted by a
//! repair. For it, whatever equals the `original` settings in the network's record is inherited.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::multihomed::update_derived_routes_in_record;
use netpipe_registry::inherited_settings::{InheritedNetworkSettings, SettingsInheritanceRecord};
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{IPV6_MIN_MTU, NetworkSpec};

/// Returns `record` with the addresses, routes and port security that the network now provides.
/// `added` has an address for each subnet from [`list_subnets_needing_address`].
pub fn build_updated_attachment_record(
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
    added: &[IpNetwork],
) -> AttachmentRecord {
    let mut updated = record.clone();

    // Docker sets the addresses and routes of its own endpoints.
    if !record.is_docker_endpoint() {
        resize_record_prefixes_to_new_subnets(&mut updated, inherited, network);
        drop_addresses_of_removed_family(&mut updated, inherited, network);
        updated.addresses.extend(added);
        if !added.is_empty() {
            sort_static_addresses_first(&mut updated, inherited, network);
        }
        replace_inherited_gateways_in_record(&mut updated, record, inherited, network);

        // Some routes, such as those for the replies of published ports, are derived from the
        // addresses and gateways, and have to follow them.
        if updated.addresses != record.addresses
            || inherited.settings.default_route_via != network.default_route_via
            || find_obsolete_gateway(record, &inherited.settings, network).is_some()
        {
            let old_network = inherited.settings.spec_with_inherited_subnets_and_gateways(network);
            update_derived_routes_in_record(&mut updated, record, &old_network, network);
        }
    }

    if can_attachment_adopt_tenant_change(record, network) {
        updated.tenant.clone_from(&network.tenant);
    }
    inherit_port_security_into_record(&mut updated, inherited, network);
    updated
}

/// Returns whether the attachment's VLAN has gained a tenant, or has lost it again in a rollback. An
/// attachment never passes from one tenant to another, nor leaves one that it depends on.
pub fn can_attachment_adopt_tenant_change(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> bool {
    let can_follow = match (&record.tenant, &network.tenant) {
        (None, Some(_)) => true,
        (Some(_), None) => record.publish.is_empty() && record.own_access_lists().is_empty(),
        _ => false,
    };
    can_follow && is_attachment_in_network_vlan(record, network)
}

pub(super) fn is_attachment_in_network_vlan(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> bool {
    record.kind.is_kind_with_veth_end_on_host()
        && network.bridge.as_ref() == Some(&record.link)
        && network.vlan.is_some()
        && network.vlan == record.access_vlan()
}

/// Updates the record's port security if its network has turned that on or off. A setting that the
/// user gave for the attachment stays.
fn inherit_port_security_into_record(
    record: &mut AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) {
    if network.port_security == inherited.settings.port_security {
        return;
    }

    // `None` leaves port security at its default.
    if network.port_security {
        record.port_security.get_or_insert(true);
    } else if !inherited.own_port_security && record.port_security == Some(true) {
        record.port_security = None;
    }
}

/// Returns the settings that an attachment has inherited from its network.
///
/// For an old member, whatever equals the network's `original` settings counts as inherited, and the
/// result is `None` if `original` is `None`.
pub fn find_inherited_settings(
    record: &AttachmentRecord,
    original: Option<&InheritedNetworkSettings>,
) -> Option<SettingsInheritanceRecord> {
    if let Some(recorded) = &record.inherited {
        return Some(SettingsInheritanceRecord::clone(recorded));
    }

    let original = original?;
    // An attachment has taken its gateways from the network if the attachment or the network asks
    // for a default route. Any other gateway is the attachment's own.
    let inherits_gateways = original.default_route || record.default_route;
    let mut own_gateways = record.gateways.clone();
    if inherits_gateways {
        own_gateways.retain(|ip| {
            !original.gateways.contains(ip) && !original.default_route_via.contains(ip)
        });
    }
    Some(SettingsInheritanceRecord {
        settings: original.clone(),
        own_addresses: Vec::new(),
        // An old record does not say whether `--subnet` was given, so assume that it was, which
        // keeps the attachment's IP families.
        own_subnets: true,
        own_gateways,
        // If the network offered a default route, yet the attachment has no gateway, that route did
        // not apply to the attachment.
        own_routes: original.default_route && record.gateways.is_empty(),
        own_port_security: record.has_port_security() && !original.port_security,
        former_ips: Vec::new(),
    })
}

/// Returns whether the attachment has last inherited its settings from this version of its network.
pub fn has_inherited_current_network_settings(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> bool {
    let settings = record.inherited.as_ref().map(|inherited| &inherited.settings);
    record.tenant == network.tenant && settings == Some(&InheritedNetworkSettings::from(network))
}

/// Returns the network settings that old members must be assumed to have inherited.
///
/// Call this before the network changes. Returns `None` if `members` has no such attachment.
pub(super) fn settings_inherited_by_old_attachments(
    network: &NetworkRecord,
    members: &[AttachmentRecord],
) -> Option<InheritedNetworkSettings> {
    let old_members = Vec::from_iter(members.iter().filter(|member| member.inherited.is_none()));
    if old_members.is_empty() {
        return None;
    }

    let mut current = InheritedNetworkSettings::from(&network.spec);
    let Some(original) = network.original.as_deref() else {
        return Some(current);
    };
    // The network has been changed before. If an old member has not followed that change yet, the
    // settings from before it still have to be remembered.
    let is_outdated = |member: &AttachmentRecord| {
        has_outdated_inherited_settings(member, original, &network.spec)
    };
    if old_members.into_iter().any(is_outdated) {
        return Some(original.clone());
    }

    // If an attachment had port security before its network enabled the feature, treat port
    // security as the attachment's own setting.
    if !original.port_security {
        current.port_security = false;
    }
    Some(current)
}

/// Returns whether `member` has yet to be updated from the `original` settings to `current`.
fn has_outdated_inherited_settings(
    member: &AttachmentRecord,
    original: &InheritedNetworkSettings,
    current: &NetworkSpec,
) -> bool {
    let inherited = find_inherited_settings(member, Some(original)).unwrap_or_default();
    is_on_old_bridge_or_vlan(member, original, current)
        || preview_updated_attachment_record(member, &inherited, current) != *member
}

pub(super) fn find_containing_subnet(subnets: &[IpNetwork], ip: IpAddr) -> Option<IpNetwork> {
    subnets.iter().copied().find(|subnet| subnet.contains(ip))
}

/// Returns whether an attachment is still on the link and VLAN from which its network has moved.
pub fn is_on_old_bridge_or_vlan(
    record: &AttachmentRecord,
    old: &InheritedNetworkSettings,
    new: &NetworkSpec,
) -> bool {
    let is_in_old = old.host_link() == Some(&record.link) && old.vlan == record.access_vlan();
    is_in_old && (old.bridge != new.bridge || old.parent != new.parent || old.vlan != new.vlan)
}

pub fn includes_ip_family_of(subnets: &[IpNetwork], ip: IpAddr) -> bool {
    subnets.iter().any(|subnet| subnet.is_ipv4() == ip.is_ipv4())
}

/// Returns whether an attachment gains and loses IP families together with its network. An
/// attachment of a container engine never does, because the engine would not learn of the change.
fn follows_network_ip_family_changes(
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
) -> bool {
    // `auto` means that netpipe chooses the address, and `own_subnets` that the user has named the
    // subnets for that.
    record.auto && !inherited.own_subnets && record.engine_network.is_none()
}

/// Returns whether the attachment's link can have IPv6: its MTU is large enough, and no sysctl of
/// its own disables IPv6.
fn member_supports_ipv6(record: &AttachmentRecord) -> bool {
    let disables_ipv6 = record
        .sysctls
        .iter()
        .any(|sysctl| sysctl.key.ends_with("/disable_ipv6") && sysctl.value != "0");
    record.mtu >= IPV6_MIN_MTU && !disables_ipv6
}

pub fn list_subnets_needing_address(
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) -> Vec<IpNetwork> {
    if !follows_network_ip_family_changes(record, inherited) {
        return Vec::new();
    }

    let mut subnets = network.subnets.clone();
    subnets.retain(|subnet| {
        let is_new_family = !includes_ip_family_of(&inherited.settings.subnets, subnet.ip());
        let has_address =
            record.addresses_of_both_link_ends().any(|address| subnet.contains(address.ip()));
        let is_supported = subnet.is_ipv4() || member_supports_ipv6(record);
        is_new_family && is_supported && !has_address
    });
    subnets
}

/// Returns a former gateway of a managed network that lies in one of the attachment's subnets, and
/// that netpipe no longer provides.
pub fn find_obsolete_gateway(
    record: &AttachmentRecord,
    old: &InheritedNetworkSettings,
    network: &NetworkSpec,
) -> Option<IpAddr> {
    old.gateways.iter().copied().find(|ip| {
        network.is_managed()
            && !network.gateways.contains(ip)
            && find_containing_subnet(&record.addresses, *ip).is_some()
    })
}

/// Returns the same record as [`build_updated_attachment_record`], except that each address that is
/// still to be allocated is represented by its subnet.
pub(super) fn preview_updated_attachment_record(
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) -> AttachmentRecord {
    let missing = list_subnets_needing_address(record, inherited, network);
    build_updated_attachment_record(record, inherited, network, &missing)
}

/// Removes the automatic addresses of an IP family that the network no longer has, unless the
/// attachment has no other address, or does not follow its network's IP families.
fn drop_addresses_of_removed_family(
    record: &mut AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) {
    if !follows_network_ip_family_changes(record, inherited) {
        return;
    }

    let mut kept = record.addresses.clone();
    kept.retain(|address| {
        includes_ip_family_of(&network.subnets, address.ip())
            || !was_ip_auto_allocated(record, inherited, address.ip())
    });
    if !kept.is_empty() {
        record.addresses = kept;
    }
}

/// Returns whether `auto` has certainly chosen the attachment's address `ip`.
fn was_ip_auto_allocated(
    record: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    ip: IpAddr,
) -> bool {
    if inherited.own_addresses.contains(&ip) || record.reserved.contains(&ip) {
        return false;
    }
    let Some(subnet) = find_containing_subnet(&inherited.settings.subnets, ip) else {
        return false;
    };

    // `auto` chooses one address per subnet, and an old member does not say which of several
    // addresses it chose.
    let addresses = record.addresses.iter();
    addresses.filter(|address| subnet.contains(address.ip())).count() == 1
}

/// Sorts the addresses as in a new attachment: static addresses first, then the others in the order
/// of the network's subnets.
fn sort_static_addresses_first(
    record: &mut AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) {
    record.addresses.sort_by_key(|address| {
        // Static addresses get the sort key `None`, which sorts before every subnet's index.
        let ip = address.ip();
        if inherited.own_addresses.contains(&ip) {
            return None;
        }
        network.subnets.iter().position(|subnet| subnet.contains(ip))
    });
}

/// Updates the prefix length of each address whose subnet was resized. A prefix length that the
/// user specified is kept, except in a routed network, which allows only its subnet's length.
fn resize_record_prefixes_to_new_subnets(
    record: &mut AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) {
    for address in &mut record.addresses {
        let ip = address.ip();
        let is_automatic = record.auto && !inherited.own_addresses.contains(&ip);
        let old_subnet = find_containing_subnet(&inherited.settings.subnets, ip);

        if (is_automatic || network.is_routed())
            && old_subnet.is_some_and(|old| old.prefix() == address.prefix())
            && let Some(subnet) = find_containing_subnet(&network.subnets, ip)
            && let Ok(resized) = IpNetwork::new(ip, subnet.prefix())
        {
            *address = resized;
        }
    }
}

/// Replaces the gateways that `updated` inherited from the network's old settings with the
/// network's current gateways. The attachment's own gateways stay, and take precedence.
fn replace_inherited_gateways_in_record(
    updated: &mut AttachmentRecord,
    before: &AttachmentRecord,
    inherited: &SettingsInheritanceRecord,
    network: &NetworkSpec,
) {
    // Work out which gateways the network provided before, and which it provides now. It provides
    // them if the attachment asks for a default route, or if the network gives one and the
    // attachment does not get all its routes from its engine (`own_routes`).
    let had_default_route =
        before.default_route || (inherited.settings.default_route && !inherited.own_routes);
    let has_default_route =
        updated.default_route || (network.gives_default_route() && !inherited.own_routes);

    let old_network = inherited.settings.spec_with_inherited_subnets_and_gateways(network);
    let old_gateways = if had_default_route {
        default_gateways_for_attachment_ips(before, &old_network)
    } else {
        Vec::new()
    };
    let new_gateways = if has_default_route {
        default_gateways_for_attachment_ips(updated, network)
    } else {
        Vec::new()
    };
    if old_gateways == new_gateways {
        return;
    }

    let gateways = &mut updated.gateways;
    gateways.retain(|ip| inherited.own_gateways.contains(ip) || !old_gateways.contains(ip));
    for gateway in new_gateways {
        if gateways.iter().all(|ip| ip.is_ipv4() != gateway.is_ipv4()) {
            gateways.push(gateway);
        }
    }
}

fn default_gateways_for_attachment_ips(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> Vec<IpAddr> {
    let addresses = record.addresses.iter();
    addresses.filter_map(|address| network.default_gateway_for(*address)).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use netpipe_spec::comma_list_or_dash;

    /// Returns a tenant's network with the space-separated `gateways`, each written with the prefix
    /// length of its subnet.
    pub fn sample_network(gateways: &str) -> NetworkSpec {
        let mut spec = NetworkSpec { tenant: "acme".parse().ok(), ..NetworkSpec::default() };
        for text in gateways.split(' ') {
            let gateway: IpNetwork = text.parse().unwrap();
            spec.gateways.push(gateway.ip());
            spec.subnets.push(IpNetwork::new(gateway.network(), gateway.prefix()).unwrap());
        }
        spec
    }

    pub fn sample_member(
        network: &NetworkSpec,
        addresses: &str,
    ) -> (AttachmentRecord, SettingsInheritanceRecord) {
        let record = json!({
            "version": 1, "host": "h", "target": "web", "ifname": "eth0", "state": "active", "boot_id": "b",
            "netns_cookie": 1, "kind": "bridge", "link": "br0", "mac": "02:00:00:00:00:02", "mtu": 1500,
            "auto": true, "addresses": Vec::from_iter(addresses.split(' ')), "gateways": network.gateways,
        });
        let record = from_value(record).unwrap();
        let mut inherited = find_inherited_settings(&record, Some(&network.into())).unwrap();
        inherited.own_subnets = false;
        (record, inherited)
    }

    #[test]
    fn a_member_from_an_earlier_release_gains_no_family() {
        let old = sample_network("10.0.0.1/24");
        let (member, _) = sample_member(&old, "10.0.0.2/24");
        let inherited = find_inherited_settings(&member, Some(&(&old).into())).unwrap();
        let new = sample_network("10.0.0.1/24 fd00::1/64");

        assert_eq!(list_subnets_needing_address(&member, &inherited, &new), []);
    }

    #[test]
    fn a_member_gains_ipv6_only_with_auto_no_own_subnets_and_a_large_enough_mtu() {
        let (mut member, mut inherited) =
            sample_member(&sample_network("10.0.0.1/24"), "10.0.0.2/24");
        let network = sample_network("10.0.0.1/24 10.1.0.1/24 fd00::1/64");
        assert_eq!(
            comma_list_or_dash(list_subnets_needing_address(&member, &inherited, &network)),
            "fd00::/64"
        );

        for (auto, own_subnets, mtu) in
            [(false, false, 1500), (true, true, 1500), (true, false, 1279)]
        {
            member.auto = auto;
            member.mtu = mtu;
            inherited.own_subnets = own_subnets;
            assert_eq!(list_subnets_needing_address(&member, &inherited, &network), []);
        }
    }

    #[test]
    fn removing_a_family_drops_only_addresses_that_auto_chose() {
        let old = sample_network("10.0.0.1/24 fd00::1/64");
        for (addresses, kept_count) in [
            ("10.0.0.2/24 fd00::2/64", 1),
            ("10.0.0.2/24 fd00::2/64 fd00::9/64", 3),
            ("fd00::2/64", 1),
        ] {
            let (member, inherited) = sample_member(&old, addresses);
            let updated = preview_updated_attachment_record(
                &member,
                &inherited,
                &sample_network("10.0.0.1/24"),
            );

            assert_eq!(updated.addresses, member.addresses[..kept_count]);
        }
    }

    #[test]
    fn a_change_and_its_reverse_restore_the_record() {
        let old = sample_network("10.0.0.1/24");
        let (member, mut inherited) = sample_member(&old, "10.0.0.2/24");
        let new = sample_network("10.0.1.1/23 fd00::1/64");

        let updated = build_updated_attachment_record(
            &member,
            &inherited,
            &new,
            &["fd00::2/64".parse().unwrap()],
        );

        assert_eq!(comma_list_or_dash(&updated.addresses), "10.0.0.2/23,fd00::2/64");
        assert_eq!(updated.gateways, new.gateways);

        inherited.settings = (&new).into();
        assert_eq!(preview_updated_attachment_record(&updated, &inherited, &old), member);
    }
}
