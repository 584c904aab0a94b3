//! Selects the records that a host takes along when it leaves a shared store. Does no I/O.

use std::collections::BTreeSet;

use super::merge::is_transferable_key;
use super::services;
use netpipe_base::Result;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};

/// Reduces `pairs` to the records that a host keeps when it leaves a shared store. These are its
/// own records, the services for which it has backends, and the networks that it uses or had before
/// it joined (`keys_before_join`), with their reservations. With `all_networks`, keeps all networks
/// and services.
pub fn retain_records_of_leaving_host(
    pairs: &mut KeyValueMap,
    host: &str,
    all_networks: bool,
    keys_before_join: &BTreeSet<Vec<u8>>,
) -> Result<()> {
    // Find the networks in which this host has a service or an address.
    let service_networks = services::retain_services_of_leaving_host(pairs, all_networks)?;
    let mut used_networks = BTreeSet::from_iter(service_networks);
    for (key, value) in &*pairs {
        if let Some((network, _ip)) = keys::parse_network_and_ip(key)
            && let Ok(address) = decode::<AddressRecord>(key, value)
            && address.has_owner_on_host(host)
        {
            used_networks.insert(keys::network_key(&network));
        }
    }

    let keeps_network = |network: &Vec<u8>| {
        all_networks || used_networks.contains(network) || keys_before_join.contains(network)
    };
    pairs.retain(|key, value| {
        if let Some((network, _ip)) = keys::parse_network_and_ip(key) {
            return match decode::<AddressRecord>(key, value) {
                // A reservation belongs to no host. Keep it if its network is kept, or if the host
                // had it before joining.
                Ok(address) if address.owner_host().is_none() => {
                    keeps_network(&keys::network_key(&network)) || keys_before_join.contains(key)
                }
                Ok(address) => address.has_owner_on_host(host),
                Err(_) => false,
            };
        }
        if keys::parse_network_name(key).is_some() {
            return keeps_network(key);
        }
        is_transferable_key(host, key)
    });
    Ok(())
}
