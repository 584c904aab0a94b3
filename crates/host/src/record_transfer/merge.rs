//! Works out how a host's records fit into the store that it is moving to, the *destination*. Does
//! no I/O. `host_records` and `record` come from the host, `stored` and `existing` from the
//! destination. Equal networks become one; all conflicts are reported together, and nothing is
//! written.
//!
//! Each store has numbered its tenants by itself (`router` in a network's record), and the name of
//! a router's link derives from that number. A tenant whose number clashes silently gets a free
//! one, and the records that mention its link are rewritten. Tenants of the same name become one,
//! provided that they have the same exit.

use std::collections::BTreeMap;

use super::services;
use netpipe_base::{Error, Result};
use netpipe_plan::router::{allocation, renumber};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, NetworkRecord, decode, encode};
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_registry::vlan_user::VlanUser;
use netpipe_spec::{NetworkName, escape_and_truncate};

const MAX_LISTED_CONFLICTS: usize = 20;

type NamedNetworkRecords = Vec<(NetworkName, NetworkRecord)>;

/// Returns the key-value pairs to write in order to import `host_records`. `stored` has the
/// records that `read_destination_records` returns. Tenants with the same name are
/// merged; other tenants may be renumbered.
///
/// # Errors
/// Returns a conflict that lists the networks, services, ports and addresses on which the two
/// stores differ. The message names the other store as `destination`, such as "the fabric". Returns
/// a usage error for a key that is not this host's.
pub fn plan_merge(
    host: &str,
    host_records: &KeyValueMap,
    stored: &KeyValueMap,
    destination: &str,
) -> Result<KeyValueMap> {
    let mut merge = Merge {
        host,
        stored,
        destination,
        new_tenant_numbers: BTreeMap::new(),
        writes: KeyValueMap::new(),
        conflicts: Vec::new(),
    };

    // Merge the networks first, because that decides the tenants' new numbers.
    merge.merge_networks(decode_networks(host_records))?;
    merge.collect_conflicts_with_other_vlan_users(host_records);
    for (key, value) in host_records {
        if !key.starts_with(&keys::networks_prefix()) {
            merge.merge_non_network_record(key, value)?;
        }
    }

    if !merge.conflicts.is_empty() {
        return Err(merge_conflicts_error(merge.conflicts, destination));
    }
    Ok(merge.writes)
}

struct Merge<'a> {
    host: &'a str,
    stored: &'a KeyValueMap,
    destination: &'a str,
    /// Maps each tenant's number on the host to its number in the destination.
    new_tenant_numbers: BTreeMap<u16, u16>,
    /// The keys and values to write to the destination, if no conflict is found.
    writes: KeyValueMap,
    conflicts: Vec<String>,
}

impl Merge<'_> {
    /// Notes each network that would share a VLAN only because of the merge. Networks with a tenant are
    /// checked later.
    fn collect_vlan_conflicts_between_networks(
        &mut self,
        host_networks: &NamedNetworkRecords,
        stored: &NamedNetworkRecords,
    ) {
        let list_unmanaged_only_in = |these: &NamedNetworkRecords, those: &NamedNetworkRecords| {
            let mut networks = these.clone();
            networks.retain(|(name, record)| {
                !record.spec.is_managed() && those.iter().all(|(other, _)| other != name)
            });
            networks
        };

        let others = list_unmanaged_only_in(stored, host_networks);
        for (name, record) in list_unmanaged_only_in(host_networks, stored) {
            let others = others.iter().map(|(name, other)| (name, &other.spec));
            if let Err(error) = allocation::reject_shared_vlan(&record.spec, others) {
                self.conflicts.push(format!("network `{name}`: {error}"));
            }
        }
    }

    /// Notes each user of a VLAN that would be in a network which only the other side has.
    fn collect_conflicts_with_other_vlan_users(&mut self, host_records: &KeyValueMap) {
        let decode_user = |(key, value): (&Vec<u8>, &Vec<u8>)| VlanUser::from_key_value(key, value);
        let host_users = Vec::from_iter(host_records.iter().filter_map(decode_user));
        let mut stored_users = Vec::from_iter(self.stored.iter().filter_map(decode_user));
        // The destination's records of this host are outdated.
        stored_users.retain(|user| user.host != self.host);

        for (users, own_side, other_side) in
            [(host_users, host_records, self.stored), (stored_users, self.stored, host_records)]
        {
            for (name, record) in decode_networks(other_side) {
                if own_side.contains_key(&keys::network_key(&name)) {
                    continue;
                }
                for user in users.iter().filter(|user| {
                    user.is_in_vlan_without_belonging_to_network(&name, &record.spec)
                }) {
                    let error = allocation::shared_vlan_error(&user.to_string(), &user.segment);
                    self.conflicts.push(format!("network `{name}`: {error}"));
                }
            }
        }
    }

    fn merge_networks(&mut self, host_networks: NamedNetworkRecords) -> Result<()> {
        // Start with the destination's networks, and add the host's to that list one by one.
        let mut merged_networks = decode_networks(self.stored);
        // The destination also remembers which tenant numbers it has handed out.
        let tenant_numbers = match self.stored.get_key_value(&keys::tenant_numbers_key()) {
            Some((key, value)) => decode::<TakenTenantNumbers>(key, value)?,
            None => TakenTenantNumbers::default(),
        };

        self.collect_vlan_conflicts_between_networks(&host_networks, &merged_networks);
        for (name, record) in host_networks {
            let number_on_host = record.router;
            match merge_network_into_list(
                &mut merged_networks,
                &name,
                record,
                &tenant_numbers,
                self.destination,
            ) {
                Ok(merged_number) => {
                    // A network without a tenant has no number to translate.
                    if let Some(old_number) = number_on_host
                        && let Some(new_number) = merged_number
                    {
                        self.new_tenant_numbers.insert(old_number, new_number);
                    }
                }
                Err(error) => self.conflicts.push(format!("network `{name}`: {error}")),
            }
        }

        self.writes.extend(plan_network_writes(merged_networks, self.stored)?);
        Ok(())
    }

    /// Merges one of the host's records other than a network.
    ///
    /// If the destination has the same key, the kind of record decides:
    /// - A service, or the list of the services' ports: the two values are merged.
    /// - An IP address: a different value is a conflict, unless the destination's record is this
    ///   host's own.
    /// - A drain marker: the destination's value stays. Any other record replaces the
    ///   destination's.
    fn merge_non_network_record(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        if !is_transferable_key(self.host, key) {
            return Err(Error::usage(format!(
                "`{}` is not a key of this host",
                escape_and_truncate(&String::from_utf8_lossy(key))
            )));
        }

        let stored = self.stored;
        if let Some(existing) = stored.get(key) {
            if key.starts_with(&keys::services_ports_and_drains_prefix()) {
                return self.merge_service_record(key, value, existing);
            }
            let conflict =
                describe_address_conflict(self.host, key, value, existing, self.destination);
            self.conflicts.extend(conflict);
        }

        // A record's key or value may name a router's link, such as `npr1`. Update that name if the
        // tenant has got a new number.
        let (new_key, new_value) =
            renumber::store_entry_with_new_uplink_name(key, value, &self.new_tenant_numbers)?;
        if stored.get(&new_key) != Some(&new_value) {
            self.writes.insert(new_key, new_value);
        }
        Ok(())
    }

    fn merge_service_record(&mut self, key: &[u8], value: &[u8], existing: &[u8]) -> Result<()> {
        let merged = services::merge_service_or_ports_record(
            key,
            value,
            existing,
            self.destination,
            &mut self.conflicts,
        )?;
        if merged != existing {
            self.writes.insert(key.to_vec(), merged);
        }
        Ok(())
    }
}

/// Returns whether a key of the host's local store moves with the host. The index of agents, for
/// example, does not.
pub fn is_transferable_key(host: &str, key: &[u8]) -> bool {
    // Networks and addresses are shared by all hosts. The other prefixes hold this host's own
    // records.
    let shared_prefixes = [keys::networks_prefix(), keys::all_addresses_prefix()];
    let mut prefixes = shared_prefixes.into_iter().chain(keys::host_record_prefixes(host));
    if !prefixes.any(|prefix| key.starts_with(&prefix)) {
        return false;
    }

    // Below these prefixes, some keys are only the store's own bookkeeping: the tenant numbers that
    // it has handed out, the notices of freed addresses, and the drain markers of other hosts.
    let is_bookkeeping = key == keys::tenant_numbers_key()
        || key.starts_with(&keys::freed_addresses_prefix())
        || keys::parse_drained_host(key).is_some_and(|drained| drained != host);
    !is_bookkeeping
}

fn decode_networks(pairs: &KeyValueMap) -> NamedNetworkRecords {
    let decode_pair =
        |(key, value): (&Vec<u8>, &Vec<u8>)| NetworkRecord::from_key_value(key, value);
    pairs.iter().filter_map(decode_pair).collect()
}

fn plan_network_writes(
    mut networks: NamedNetworkRecords,
    stored: &KeyValueMap,
) -> Result<KeyValueMap> {
    let mut writes = KeyValueMap::new();
    for index in 0..networks.len() {
        // Choose each network's layer 2 segment number, which a record written by an earlier
        // release lacks. Each choice must see the earlier ones, so the list is updated in place.
        let (name, record) = &networks[index];
        let segment = allocation::choose_layer2_segment_number(name, &record.spec, &networks);
        let (name, record) = &mut networks[index];
        record.segment = segment;

        let key = keys::network_key(name);
        let existing = stored.get(&key).and_then(|value| decode::<NetworkRecord>(&key, value).ok());
        if existing.as_ref() != Some(&*record) {
            writes.insert(key, encode(&*record)?);
        }
    }
    Ok(writes)
}

fn merge_conflicts_error(mut conflicts: Vec<String>, destination: &str) -> Error {
    let count = conflicts.len();
    if count > MAX_LISTED_CONFLICTS {
        conflicts.truncate(MAX_LISTED_CONFLICTS);
        conflicts.push(format!("and {} more", count - MAX_LISTED_CONFLICTS));
    }

    Error::conflict(format!(
        "this host's records conflict with {destination}'s:\n  {}",
        conflicts.join("\n  ")
    ))
    .with_hint(
        "remove or change these here (`netpipe network list`, `netpipe ip list`), and try again",
    )
    .with_hint("the address of a container is free some 10 seconds after `docker rm -f NAME`")
}

/// Merges into `existing` what `record` says about who needs the network. The two networks have the
/// same definition.
fn merge_users_and_owners(existing: &mut NetworkRecord, mut record: NetworkRecord) {
    // `users` lists the container engines' networks for which the network was added. The network is
    // removed along with the last of them, while an empty list means that someone added it
    // explicitly. So an empty list in `existing` stays empty. An empty list in `record` empties the
    // merged list only if a Docker network has declared `existing`.
    if record.users.is_empty() && existing.is_declared_by_docker() {
        existing.users.clear();
    }
    if !existing.users.is_empty() {
        record.users.retain(|user| !existing.users.contains(user));
        existing.users.extend(record.users);
    }

    // Add the addresses that are withheld for those engines' networks, without duplicates.
    record.engine_exclusions.retain(|entry| !existing.engine_exclusions.contains(entry));
    existing.engine_exclusions.extend(record.engine_exclusions);

    // Keep `original`, the settings that the network had before it was changed. Otherwise,
    // containers whose records lack those settings would never be updated.
    existing.original = existing.original.take().or(record.original);

    // `sharing` says who else needs the network: a user who added it with a command (`permanent`),
    // or topology files. Keep those of both sides.
    if record.sharing.permanent {
        existing.sharing.permanent = true;
    }
    for topology in record.sharing.topologies {
        if !existing.sharing.topologies.contains(&topology) {
            existing.sharing.topologies.push(topology);
        }
    }
}

/// Adds a network to `networks`, or merges it with the network of the same name. Returns the number
/// of its tenant, if it has one.
fn merge_network_into_list(
    networks: &mut NamedNetworkRecords,
    name: &NetworkName,
    mut record: NetworkRecord,
    tenant_numbers: &TakenTenantNumbers,
    destination: &str,
) -> Result<Option<u16>> {
    if let Some((_, existing)) = networks.iter_mut().find(|(other, _)| other == name) {
        if existing.spec != record.spec {
            return Err(Error::conflict(format!(
                "{destination} has a different one with this name"
            )));
        }

        merge_users_and_owners(existing, record);
        return Ok(existing.router);
    }

    // The network is new to the destination, but its tenant may not be. All networks of a tenant
    // must agree on the exit.
    let has_same_tenant = |other: &NetworkRecord| other.spec.tenant == record.spec.tenant;
    if networks
        .iter()
        .any(|(_, other)| has_same_tenant(other) && other.spec.exit != record.spec.exit)
    {
        return Err(Error::conflict(format!("its tenant has another exit in {destination}")));
    }
    allocation::reject_subnet_or_vlan_conflict(
        &record.spec,
        networks.iter().map(|(name, network)| (name, &network.spec)),
    )?;

    // Do not reuse the number of a removed tenant: a host of the fabric may still have that
    // tenant's router.
    record.router = record.router.filter(|number| !tenant_numbers.is_used(*number));
    // A tenant that the destination has already keeps its number there. A new one gets a free
    // number if its own clashes.
    let record =
        renumber::with_free_tenant_and_segment_numbers(name, record, networks, tenant_numbers)?;
    let tenant_number = record.router;
    networks.push((name.clone(), record));
    Ok(tenant_number)
}

/// Describes the conflict if `key` names an IP address whose record differs in the destination
/// store. There is no conflict if the destination's record gives the address to `host` alone: that
/// record may be overwritten.
fn describe_address_conflict(
    host: &str,
    key: &[u8],
    local_value: &[u8],
    existing: &[u8],
    destination: &str,
) -> Option<String> {
    if local_value == existing {
        return None;
    }
    let (network, ip) = keys::parse_network_and_ip(key)?;

    let describe_owner = |value| {
        decode(key, value)
            .map_or("a record that cannot be read".into(), |address: AddressRecord| {
                address.describe_owner()
            })
    };
    // `rival` is a second owner, which arises if a store lost records and handed the address out
    // again.
    let is_owned_by_host = decode(key, existing).is_ok_and(|address: AddressRecord| {
        address.owner_host() == Some(host) && address.rival.is_none()
    });

    (!is_owned_by_host).then(|| {
        format!(
            "{ip} of `{network}`: {} has it here, and {} in {destination}",
            describe_owner(local_value),
            describe_owner(existing)
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn plan_merge_into_fabric(
        host: &str,
        host_records: &KeyValueMap,
        stored: &KeyValueMap,
    ) -> Result<KeyValueMap> {
        super::plan_merge(host, host_records, stored, "the fabric")
    }

    fn build_key_values(entries: &[(&str, serde_json::Value)]) -> KeyValueMap {
        let to_pair = |(key, value): &(&str, serde_json::Value)| {
            (format!("/netpipe/v1/{key}").into(), value.to_string().into())
        };
        entries.iter().map(to_pair).collect()
    }

    fn network_json(tenant: &str, number: u16, subnet: &str) -> serde_json::Value {
        json!({ "version": 1, "subnets": [subnet], "tenant": tenant, "router": number })
    }

    fn owned_address_json(host: &str) -> serde_json::Value {
        json!({ "version": 1, "owner": { "host": host, "target": "web", "ifname": "eth1" } })
    }

    #[test]
    fn same_named_tenants_merge_and_others_get_free_numbers() {
        let stored = build_key_values(&[("networks/shop", network_json("acme", 1, "10.1.0.0/24"))]);
        let host_records = build_key_values(&[
            ("networks/blog", network_json("emca", 1, "10.1.0.0/24")),
            ("networks/more", network_json("acme", 7, "10.2.0.0/24")),
            ("networks/shop", network_json("acme", 7, "10.1.0.0/24")),
            ("users/h2/npr1/web/eth1", json!(null)),
        ]);

        let written = plan_merge_into_fabric("h2", &host_records, &stored).unwrap();
        let numbers = decode_networks(&written)
            .into_iter()
            .map(|(name, network)| (name.to_string(), network.router));
        assert_eq!(Vec::from_iter(numbers), [("blog".into(), Some(2)), ("more".into(), Some(1))]);
        assert!(written.contains_key(&b"/netpipe/v1/users/h2/npr2/web/eth1"[..]));
        let merged = stored.into_iter().chain(written).collect();
        assert_eq!(
            plan_merge_into_fabric("h2", &host_records, &merged).unwrap(),
            KeyValueMap::new(),
            "a repetition"
        );
    }

    #[test]
    fn the_number_of_a_removed_tenant_is_not_reused() {
        let tenant_numbers = json!({ "version": 1, "spent": [[1, 2]], "cooling": [], "since": 0 });
        let stored = build_key_values(&[("networks/tenants/numbers", tenant_numbers)]);
        let host_records =
            build_key_values(&[("networks/blog", network_json("emca", 1, "10.1.0.0/24"))]);
        let written =
            decode_networks(&plan_merge_into_fabric("h2", &host_records, &stored).unwrap());
        assert_eq!(written[0].1.router, Some(3));
    }

    #[test]
    fn all_conflicts_are_named_at_once() {
        let stored = build_key_values(&[
            ("networks/shop", network_json("acme", 1, "10.1.0.0/24")),
            ("addresses/br0/10.0.0.5", owned_address_json("h1")),
        ]);
        let host_records = build_key_values(&[
            ("networks/more", network_json("acme", 1, "10.1.0.0/16")),
            ("networks/shop", network_json("emca", 2, "10.1.0.0/24")),
            ("addresses/br0/10.0.0.5", owned_address_json("h2")),
        ]);

        let message = plan_merge_into_fabric("h2", &host_records, &stored).unwrap_err().to_string();
        for piece in [
            "`more`: subnet 10.1.0.0/16 overlaps",
            "`shop`: the fabric has a different one",
            "10.0.0.5 of `br0`",
            "`h1`",
        ] {
            assert!(message.contains(piece), "{message}");
        }
    }

    #[test]
    fn services_of_one_name_become_one_if_they_have_the_same_addresses() {
        let api = |ip: &str| {
            let record = json!({ "version": 1, "network": "shop", "addresses": [ip] });
            build_key_values(&[("addresses/:services/acme/api", record)])
        };

        let stored = api("10.1.0.254");
        assert_eq!(plan_merge_into_fabric("h2", &stored, &stored).unwrap(), KeyValueMap::new());
        assert_eq!(plan_merge_into_fabric("h2", &stored, &KeyValueMap::new()).unwrap(), stored);
        let error = plan_merge_into_fabric("h2", &api("10.1.0.253"), &stored).unwrap_err();
        let cause = "service `api` of tenant `acme` has 10.1.0.253 of `shop` here";
        assert!(error.to_string().contains(cause), "{error}");
    }

    #[test]
    fn keys_that_are_not_the_hosts_are_rejected() {
        for key in ["attachments/h1/web/eth1", "fabric/nodes/h2", "tokens/x"] {
            assert!(
                plan_merge_into_fabric(
                    "h2",
                    &build_key_values(&[(key, json!({}))]),
                    &KeyValueMap::new()
                )
                .is_err(),
                "{key}"
            );
        }
    }
}
