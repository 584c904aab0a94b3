//! The services that a host brings into another store, and those that it takes along when it leaves. No I/O.

use std::collections::BTreeSet;

use netpipe_base::Result;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentRecord, decode, encode};
use netpipe_registry::service::{
    FabricPortsRecord, FabricServicePortRange, ServiceId, ServiceRecord,
};
use netpipe_spec::{ServiceName, join_with_commas};

/// The name of the first service among these keys.
pub fn find_first_service_name<'k>(
    all: impl IntoIterator<Item = &'k Vec<u8>>,
) -> Option<ServiceName> {
    let mut all = all.into_iter();
    all.find_map(|key| Some(keys::parse_tenant_and_service_name(key)?.1))
}

/// The value to import for a key about services that `place` has too. Services of one tenant and name become one
/// if they have the same addresses, and the ports of both are joined. Each difference is added to `conflicts`.
pub(super) fn merge_service_or_ports_record(
    key: &[u8],
    own: &[u8],
    stored: &[u8],
    place: &str,
    conflicts: &mut Vec<String>,
) -> Result<Vec<u8>> {
    if let Some((tenant, name)) = keys::parse_tenant_and_service_name(key) {
        let own: ServiceRecord = decode(key, own)?;
        let other: ServiceRecord = decode(key, stored)?;
        if own != other {
            let describe = |it: &ServiceRecord| {
                format!("{} of `{}`", join_with_commas(&it.addresses), it.network)
            };
            conflicts.push(format!(
                "service `{name}` of tenant `{tenant}` has {} here, and {} in {place}; remove its \
                 backends here, and run `netpipe gc`",
                describe(&own),
                describe(&other)
            ));
        }
    } else if key == keys::fabric_ports_key() {
        let mut all: FabricPortsRecord = decode(key, stored)?;
        for port in decode::<FabricPortsRecord>(key, own)?.ports {
            conflicts.extend(
                all.ports
                    .iter()
                    .find_map(|other| describe_port_conflict(&port, other, place)),
            );
            if !all.ports.contains(&port) {
                all.ports.push(port);
            }
        }
        return encode(&all);
    }
    Ok(stored.to_vec())
}

/// Describes the conflict if two services want the same port on every host.
fn describe_port_conflict(
    own: &FabricServicePortRange,
    other: &FabricServicePortRange,
    place: &str,
) -> Option<String> {
    let port = own.ports.start().max(other.ports.start());
    let is_shared = own.ports.contains(port) && other.ports.contains(port);
    let [here, there] =
        [own, other].map(|it| format!("service `{}` of tenant `{}`", it.service, it.tenant));
    (is_shared && own.protocol == other.protocol && here != there).then(|| {
        let protocol = own.protocol;
        format!("port {port}/{protocol}: {here} has it here, and {there} in {place}")
    })
}

/// Reduces the services among a leaving host's `pairs` to those of its own backends, unless it `takes_all`. Returns the
/// keys of the networks that have their addresses. No host stays drained: this one is all that its services have now.
pub(super) fn retain_services_of_leaving_host(
    pairs: &mut KeyValueMap,
    takes_all: bool,
) -> Result<Vec<Vec<u8>>> {
    let backends = pairs.iter();
    let backends =
        backends.filter_map(|(key, value)| AttachmentRecord::decode_if_backend(key, value));
    let mut own = BTreeSet::new();
    backends.for_each(|record| own.extend(record.service_ids()));
    let is_kept = |id: &ServiceId| takes_all || own.contains(id);
    let ports = pairs.get(&keys::fabric_ports_key());
    let ports =
        ports.and_then(|value| decode::<FabricPortsRecord>(&keys::fabric_ports_key(), value).ok());
    let services = pairs.iter().filter_map(|(key, value)| {
        let id = keys::parse_tenant_and_service_name(key).filter(is_kept)?;
        Some((id, decode::<ServiceRecord>(key, value).ok()?))
    });
    let services = Vec::from_iter(services);
    pairs.retain(|key, value| {
        let held =
            keys::parse_network_and_ip(key).and_then(|_| decode::<AddressRecord>(key, value).ok());
        !key.starts_with(&keys::services_ports_and_drains_prefix())
            && held.is_none_or(|it| it.service_name().is_none())
    });
    // The local copy of a store has the services, but not their reservations.
    for ((tenant, name), record) in &services {
        pairs.insert(keys::service_key(tenant, name), encode(record)?);
        let held = encode(&AddressRecord::new_service_reservation(name))?;
        for ip in &record.addresses {
            let entry = pairs.entry(keys::address_key(&record.network, *ip));
            entry.or_insert_with(|| held.clone());
        }
    }
    if let Some(mut all) = ports {
        all.ports
            .retain(|it| is_kept(&(it.tenant.clone(), it.service.clone())));
        if !all.ports.is_empty() {
            pairs.insert(keys::fabric_ports_key(), encode(&all)?);
        }
    }
    let networks = services
        .iter()
        .map(|(_, it)| keys::network_key(&it.network));
    Ok(networks.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is `SERVICE:FIRST:LAST`.
    fn encode_fabric_ports(text: &str) -> Vec<u8> {
        let port = |word: &str| {
            let parts = Vec::from_iter(word.split(':'));
            FabricServicePortRange {
                tenant: "acme".parse().unwrap(),
                service: parts[0].parse().unwrap(),
                protocol: "tcp".parse().unwrap(),
                ports: parts[1].parse().unwrap()..=parts[2].parse().unwrap(),
            }
        };
        let ports = text.split(' ').map(port).collect();
        encode(&FabricPortsRecord { version: 1, ports }).unwrap()
    }

    #[test]
    fn the_ports_of_both_sides_are_joined_unless_two_services_want_one() {
        let key = keys::fabric_ports_key();
        let stored = encode_fabric_ports("api:443:443 ftp:20:21");
        let mut conflicts = Vec::new();
        let both = merge_service_or_ports_record(
            &key,
            &encode_fabric_ports("api:443:443 web:80:80"),
            &stored,
            "the fabric",
            &mut conflicts,
        );
        assert_eq!(
            both.unwrap(),
            encode_fabric_ports("api:443:443 ftp:20:21 web:80:80")
        );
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
