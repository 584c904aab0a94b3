//! Decides what happens to services when a host joins or leaves a shared store. Does no I/O.
//!
//! A service belongs to no host, so both sides may have it, which is a conflict unless the records
//! are equal. A leaving host keeps the services for which it has a backend, with their addresses
//! and ports. It drops the *drain markers*, which take a host's backends out of use.

use std::collections::BTreeSet;

use netpipe_base::Result;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, decode, encode};
use netpipe_registry::service::{
    FabricPortsRecord, FabricServicePortRange, ServiceId, ServiceRecord,
};
use netpipe_spec::join_with_commas;

/// Returns the value to import for a service or port key that the destination store also has. A
/// service keeps the destination's record, and the two port lists are joined. A service that
/// differs, or a port that two services publish, is added to `conflicts`.
pub(super) fn merge_service_or_ports_record(
    key: &[u8],
    local_value: &[u8],
    stored: &[u8],
    destination: &str,
    conflicts: &mut Vec<String>,
) -> Result<Vec<u8>> {
    if let Some(id) = keys::parse_tenant_and_service_name(key) {
        let local_service = decode(key, local_value)?;
        let stored_service = decode(key, stored)?;
        conflicts.extend(describe_service_conflict(
            &id,
            &local_service,
            &stored_service,
            destination,
        ));
        return Ok(stored.to_vec());
    }

    if key == keys::fabric_ports_key() {
        let mut merged: FabricPortsRecord = decode(key, stored)?;
        let local: FabricPortsRecord = decode(key, local_value)?;
        conflicts.extend(merge_published_port_ranges(&mut merged.ports, local.ports, destination));
        return encode(&merged);
    }

    // Any other key, such as a drain marker, keeps the destination's value.
    Ok(stored.to_vec())
}

fn describe_service_conflict(
    (tenant, name): &ServiceId,
    local: &ServiceRecord,
    stored: &ServiceRecord,
    destination: &str,
) -> Option<String> {
    if local == stored {
        return None;
    }

    let describe = |service: &ServiceRecord| {
        format!("{} of `{}`", join_with_commas(&service.addresses), service.network)
    };
    Some(format!(
        "service `{name}` of tenant `{tenant}` has {} here, and {} in {destination}; \
             remove its backends here, and run `netpipe gc`",
        describe(local),
        describe(stored)
    ))
}

/// Adds the `local` ports that `merged` lacks. Returns a description of each conflict.
fn merge_published_port_ranges(
    merged: &mut Vec<FabricServicePortRange>,
    local: Vec<FabricServicePortRange>,
    destination: &str,
) -> Vec<String> {
    let mut conflicts = Vec::new();
    for port in local {
        conflicts.extend(
            merged.iter().find_map(|other| describe_port_conflict(&port, other, destination)),
        );
        if !merged.contains(&port) {
            merged.push(port);
        }
    }
    conflicts
}

/// Describes the conflict if two different services publish the same port on every host.
fn describe_port_conflict(
    local: &FabricServicePortRange,
    other: &FabricServicePortRange,
    destination: &str,
) -> Option<String> {
    // Two ranges overlap exactly if both contain the later of their two starts.
    let port = local.ports.start().max(other.ports.start());
    let ports_overlap = local.ports.contains(port) && other.ports.contains(port);
    let is_same_service = local.service == other.service && local.tenant == other.tenant;
    if !ports_overlap || local.protocol != other.protocol || is_same_service {
        return None;
    }

    let [local_service, other_service] = [local, other]
        .map(|range| format!("service `{}` of tenant `{}`", range.service, range.tenant));
    let protocol = local.protocol;
    Some(format!(
        "port {port}/{protocol}: {local_service} has it here, and {other_service} in {destination}"
    ))
}

/// Reduces the services in a leaving host's `pairs` to those with backends on that host, unless
/// `keep_all` is set. Returns the keys of the networks that hold the kept services' addresses.
/// Removes all drain markers, because this host is now the only host of its services.
pub(super) fn retain_services_of_leaving_host(
    pairs: &mut KeyValueMap,
    keep_all: bool,
) -> Result<Vec<Vec<u8>>> {
    let local_service_ids = list_services_with_backends(pairs);
    let is_kept = |id: &ServiceId| keep_all || local_service_ids.contains(id);
    let mut services = decode_services(pairs);
    services.retain(|(id, _)| is_kept(id));
    let ports_record = decode_fabric_ports(pairs);

    // Remove everything, and then put back what is kept.
    remove_all_service_data(pairs);
    for (id, record) in &services {
        insert_service(pairs, id, record)?;
    }
    if let Some(mut ports_record) = ports_record {
        ports_record.ports.retain(|port| is_kept(&(port.tenant.clone(), port.service.clone())));
        if !ports_record.ports.is_empty() {
            pairs.insert(keys::fabric_ports_key(), encode(&ports_record)?);
        }
    }

    let network_keys = services.iter().map(|(_, service)| keys::network_key(&service.network));
    Ok(network_keys.collect())
}

fn list_services_with_backends(pairs: &KeyValueMap) -> BTreeSet<ServiceId> {
    let mut ids = BTreeSet::new();
    for (key, value) in pairs {
        if let Some(backend) = AttachmentRecord::decode_if_backend(key, value) {
            ids.extend(backend.service_ids());
        }
    }
    ids
}

fn decode_services(pairs: &KeyValueMap) -> Vec<(ServiceId, ServiceRecord)> {
    let mut services = Vec::new();
    for (key, value) in pairs {
        if let Some(id) = keys::parse_tenant_and_service_name(key)
            && let Ok(record) = decode::<ServiceRecord>(key, value)
        {
            services.push((id, record));
        }
    }
    services
}

fn decode_fabric_ports(pairs: &KeyValueMap) -> Option<FabricPortsRecord> {
    let key = keys::fabric_ports_key();
    decode(&key, pairs.get(&key)?).ok()
}

/// Removes all services, with their ports, drain markers and address reservations.
fn remove_all_service_data(pairs: &mut KeyValueMap) {
    pairs.retain(|key, value| {
        let is_service_reservation = keys::parse_network_and_ip(key).is_some()
            && decode::<AddressRecord>(key, value)
                .is_ok_and(|address| address.service_name().is_some());
        !is_service_reservation && !key.starts_with(&keys::services_ports_and_drains_prefix())
    });
}

/// Inserts a service, and recreates its address reservations: the local copy of a store has the
/// services, but not their reservations.
fn insert_service(
    pairs: &mut KeyValueMap,
    (tenant, name): &ServiceId,
    record: &ServiceRecord,
) -> Result<()> {
    pairs.insert(keys::service_key(tenant, name), encode(record)?);

    let reservation = encode(&AddressRecord::new_service_reservation(name))?;
    for ip in &record.addresses {
        let entry = pairs.entry(keys::address_key(&record.network, *ip));
        entry.or_insert_with(|| reservation.clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a fabric ports record from space-separated entries of the form `SERVICE:FIRST:LAST`.
    fn encode_fabric_ports(text: &str) -> Vec<u8> {
        let parse_port = |word: &str| {
            let parts = Vec::from_iter(word.split(':'));
            FabricServicePortRange {
                tenant: "acme".parse().unwrap(),
                service: parts[0].parse().unwrap(),
                protocol: "tcp".parse().unwrap(),
                ports: parts[1].parse().unwrap()..=parts[2].parse().unwrap(),
            }
        };
        let ports = text.split(' ').map(parse_port).collect();
        encode(&FabricPortsRecord { version: 1, ports }).unwrap()
    }

    #[test]
    fn the_ports_of_both_sides_are_joined_unless_two_services_want_one() {
        let key = keys::fabric_ports_key();
        let stored = encode_fabric_ports("api:443:443 ftp:20:21");
        let mut conflicts = Vec::new();
        let merged = merge_service_or_ports_record(
            &key,
            &encode_fabric_ports("api:443:443 web:80:80"),
            &stored,
            "the fabric",
            &mut conflicts,
        );
        assert_eq!(merged.unwrap(), encode_fabric_ports("api:443:443 ftp:20:21 web:80:80"));
        assert!(conflicts.is_empty());

        merge_service_or_ports_record(
            &key,
            &encode_fabric_ports("ssh:21:22"),
            &stored,
            "the fabric",
            &mut conflicts,
        )
        .unwrap();
        assert!(conflicts[0].starts_with("port 21/tcp: service `ssh`"));
    }
}
