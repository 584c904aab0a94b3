//! Chooses the records that a host takes out of a shared store. No I/O.

use std::collections::BTreeSet;

use super::merge::is_transferable_key;
use super::services;
use netpipe_base::Result;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, decode};

/// Keeps the host's own records, the services of its backends, and the networks that it uses or had `before` it
/// joined, with their reservations.
pub fn retain_records_of_leaving_host(
    pairs: &mut KeyValueMap,
    host: &str,
    all_networks: bool,
    before: &BTreeSet<Vec<u8>>,
) -> Result<()> {
    let holder = |key: &[u8], value: &[u8]| {
        decode::<AddressRecord>(key, value)
            .ok()
            .filter(|_| keys::parse_network_and_ip(key).is_some())
    };
    let of_services = services::retain_services_of_leaving_host(pairs, all_networks)?;
    let own = pairs.iter().filter(|(key, value)| {
        holder(key, value).is_some_and(|address| address.has_owner_on_host(host))
    });
    let used: BTreeSet<_> = own
        .filter_map(|(key, _)| Some(keys::network_key(&keys::parse_network_and_ip(key)?.0)))
        .chain(of_services)
        .collect();

    let stays =
        |network: &Vec<u8>| all_networks || used.contains(network) || before.contains(network);
    pairs.retain(
        |key, value| match (keys::parse_network_and_ip(key), holder(key, value)) {
            (Some((network, _)), Some(held)) if held.owner_host().is_none() => {
                stays(&keys::network_key(&network)) || before.contains(key)
            }
            (Some(_), held) => held.is_some_and(|address| address.has_owner_on_host(host)),
            _ if keys::parse_network_name(key).is_some() => stays(key),
            _ => is_transferable_key(host, key),
        },
    );
    Ok(())
}
