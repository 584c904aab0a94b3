//! Decides which deletions of networks, reservations and services can be repeated in another store:
//! those on whose records nothing there depends. Does no I/O.

use std::collections::BTreeSet;

use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, decode};
use netpipe_registry::service::{FabricPortsRecord, ServiceRecord};
use netpipe_spec::{LinkArg, NetworkName};

pub(super) type KeySet = BTreeSet<Vec<u8>>;

/// Removes from `doomed` what the `users`, or those of the `common` records that stay, depend on.
/// `common` has networks, addresses and services, and `users` has records of hosts.
pub(super) fn exclude_used_records_from_deletion(
    doomed: &mut KeySet,
    common: &KeyValueMap,
    users: &KeyValueMap,
) {
    exclude_used_services_from_deletion(doomed, common, users);

    let mut used_networks = KeySet::new();
    for (key, value) in users {
        used_networks
            .extend(find_network_used_by_record(key, value).as_ref().map(keys::network_key));
    }
    for (key, value) in common {
        if !doomed.contains(key) {
            used_networks.extend(find_network_of_address(key, value));
        }
    }

    // A network that stays keeps its reservations, or its users could get those addresses.
    let spared_networks = &used_networks & &*doomed;
    for (key, value) in common {
        let network = find_network_of_address(key, value);
        let is_in_spared_network =
            network.is_some_and(|network| spared_networks.contains(&network));
        if spared_networks.contains(key) || (is_in_spared_network && is_reservation(key, value)) {
            doomed.remove(key);
        }
    }
}

fn exclude_used_services_from_deletion(
    doomed: &mut KeySet,
    common: &KeyValueMap,
    users: &KeyValueMap,
) {
    let backends =
        users.iter().filter_map(|(key, value)| AttachmentRecord::decode_if_backend(key, value));
    for backend in backends {
        for (tenant, name) in backend.service_ids() {
            doomed.remove(&keys::service_key(&tenant, &name));
        }
    }

    // One record has the ports of all services, so it goes only together with all of them.
    let ports_key = keys::fabric_ports_key();
    let ports = common.get(&ports_key);
    if let Some(Ok(record)) = ports.map(|value| decode::<FabricPortsRecord>(&ports_key, value)) {
        let ports = record.ports.iter();
        let mut listed: KeySet = ports
            .map(|port| keys::service_key(&port.tenant, &port.service))
            .filter(|key| common.contains_key(key))
            .collect();
        listed.insert(ports_key);
        if !listed.is_subset(doomed) {
            doomed.retain(|key| !listed.contains(key));
        }
    }

    for (key, value) in common {
        if keys::parse_tenant_and_service_name(key).is_some()
            && !doomed.contains(key)
            && let Ok(service) = decode::<ServiceRecord>(key, value)
        {
            for ip in service.addresses {
                doomed.remove(&keys::address_key(&service.network, ip));
            }
        }
    }
}

/// Lists the prefixes of the records by which a host can use a network without an address in it.
pub(super) fn list_key_prefixes_of_network_users() -> [Vec<u8>; 3] {
    [keys::all_attachments_prefix(), keys::all_compose_prefix(), keys::all_docker_networks_prefix()]
}

fn find_network_used_by_record(key: &[u8], value: &[u8]) -> Option<NetworkName> {
    if key.starts_with(&keys::all_attachments_prefix()) {
        return decode::<AttachmentRecord>(key, value).ok()?.network;
    }
    if key.starts_with(&keys::all_compose_prefix()) {
        let claim = decode::<ComposeServiceRecord>(key, value).ok()?.network?;
        return Some(claim.name);
    }
    if key.starts_with(&keys::all_docker_networks_prefix())
        && let Ok(docker) = decode::<DockerNetworkRecord>(key, value)
        && !docker.is_unmanaged_mirror()
        && let Ok(LinkArg::Network(name)) = docker.link_arg()
    {
        return Some(name);
    }
    None
}

/// Returns whether `key` is of a kind that belongs to no host: a network, address or service.
pub(super) fn is_host_independent_record_key(key: &[u8]) -> bool {
    key.starts_with(&keys::networks_prefix()) || key.starts_with(&keys::all_addresses_prefix())
}

pub(super) fn decode_address(key: &[u8], value: &[u8]) -> Option<AddressRecord> {
    keys::parse_network_and_ip(key)?;
    decode(key, value).ok()
}

/// Returns whether the record is an address that a host has now.
pub(super) fn has_owner(key: &[u8], value: &[u8]) -> bool {
    decode_address(key, value).is_some_and(|address| address.owner_host().is_some())
}

/// Returns whether the record is the host's drain, or one of its addresses without a second owner.
pub(super) fn belongs_only_to_host(key: &[u8], value: &[u8], host: &str) -> bool {
    key == keys::drained_host_key(host)
        || decode_address(key, value)
            .is_some_and(|address| address.owner_host() == Some(host) && address.rival.is_none())
}

fn is_reservation(key: &[u8], value: &[u8]) -> bool {
    decode_address(key, value)
        .is_some_and(|address| address.owner_host().is_none() && address.service_name().is_none())
}

/// Returns the key of the network in which the record is an address.
pub(super) fn find_network_of_address(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let (space, _) = keys::parse_network_and_ip(key)?;
    let actual_network = decode_address(key, value).and_then(|address| address.actual_network);
    Some(keys::network_key(&actual_network.unwrap_or(space)))
}

pub(super) fn describe_record(key: &[u8], value: &[u8]) -> Option<String> {
    if let Some(name) = keys::parse_network_name(key) {
        return Some(format!("network {name}"));
    }
    if let Some((_, name)) = keys::parse_tenant_and_service_name(key) {
        return Some(format!("service {name}"));
    }

    let (network, ip) = keys::parse_network_and_ip(key)?;
    // An entry with `actual_network` only mirrors an address that belongs to another network.
    let is_mirror = decode_address(key, value)?.actual_network.is_some();
    (is_reservation(key, value) && !is_mirror).then(|| format!("{ip} in {network}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_registry::record::{AttachmentId, encode};

    fn build_address(last: u8, record: &AddressRecord) -> (Vec<u8>, Vec<u8>) {
        let key = keys::address_key(&"lan".parse().unwrap(), [10, 0, 0, last].into());
        (key, encode(record).unwrap())
    }

    #[test]
    fn a_network_stays_with_its_reservations_only_while_an_address_stays() {
        let network = (keys::network_key(&"lan".parse().unwrap()), Vec::new());
        let reservation = build_address(9, &AddressRecord::new_reservation(None));
        let owner = AttachmentId {
            host: "h2".into(),
            target: "web".parse().unwrap(),
            ifname: "eth1".parse().unwrap(),
        };
        let both = KeySet::from([network.0.clone(), reservation.0.clone()]);
        let only_reservation = KeySet::from([reservation.0.clone()]);
        let spare = |doomed: &KeySet, common: &KeyValueMap| {
            let mut doomed = doomed.clone();
            exclude_used_records_from_deletion(&mut doomed, common, &KeyValueMap::new());
            doomed
        };

        let mut common = KeyValueMap::from([network, reservation]);
        assert_eq!(spare(&both, &common), both);

        common.extend([build_address(5, &AddressRecord::new_address_record_for_owner(&owner))]);
        assert_eq!(spare(&both, &common), KeySet::new());
        assert_eq!(spare(&only_reservation, &common), only_reservation);
    }
}
