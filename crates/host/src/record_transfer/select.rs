//! Selects the records that a host takes along when it leaves a shared store. Does no I/O.

use std::collections::BTreeSet;

use super::merge::is_transferable_key;
use super::services;
use netpipe_base::Result;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};

/// Keeps only the records that a leaving host takes along: its own records, the services for which
/// it has backends, and the networks that it uses or had before it joined (`keys_before_join`),
/// with their reservations. With `all_networks`, keeps all networks and services.
pub fn retain_records_of_leaving_host(
    pairs: &mut KeyValueMap,
    host: &str,
    all_networks: bool,
    keys_before_join: &BTreeSet<Vec<u8>>,
) -> Result<()> {
    let decode_address = |key: &[u8], value: &[u8]| {
        decode::<AddressRecord>(key, value)
            .ok()
            .filter(|_| keys::parse_network_and_ip(key).is_some())
    };

    let service_networks = services::retain_services_of_leaving_host(pairs, all_networks)?;
    let host_addresses = pairs.iter().filter(|(key, value)| {
        decode_address(key, value).is_some_and(|address| address.has_owner_on_host(host))
    });
    let used_networks: BTreeSet<_> = host_addresses
        .filter_map(|(key, _)| Some(keys::network_key(&keys::parse_network_and_ip(key)?.0)))
        .chain(service_networks)
        .collect();

    let keeps_network = |network: &Vec<u8>| {
        all_networks || used_networks.contains(network) || keys_before_join.contains(network)
    };
    pairs.retain(|key, value| {
        match (keys::parse_network_and_ip(key), decode_address(key, value)) {
            (Some((network, _)), Some(address_record)) if address_record.owner_host().is_none() => {
                keeps_network(&keys::network_key(&network)) || keys_before_join.contains(key)
            }
            (Some(_), address_record) => {
                address_record.is_some_and(|address| address.has_owner_on_host(host))
            }
            _ if keys::parse_network_name(key).is_some() => keeps_network(key),
            _ => is_transferable_key(host, key),
        }
    });
    Ok(())
}
