//! Tests of the access list table that is computed from the records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value as Json, json};

use super::*;
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AccessListIdentity;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::InboundSource;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::{DesiredTableContents, NftTablePatch, NftTableSnapshot};

fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn lan_from_addresses(addresses: &[&str]) -> HostLanAddresses {
    HostLanAddresses::new(addresses.iter().map(|address| address.parse().unwrap()))
}

#[test]
fn each_client_at_a_published_port_has_its_words() {
    let lan = lan_from_addresses(&[
        "198.51.100.2/24",
        "2001:db8::2/64",
        "169.254.64.2/31",
        "127.0.0.1/8",
    ]);
    for (client, expected) in [
        ("192.168.0.1", "lan"),
        ("100.127.0.1", "lan"),
        ("198.51.100.9", "internet"),
        ("2001:db8::9", "internet"),
        ("198.51.100.2", "internet host"),
        ("169.254.64.0", "host"),
        ("169.254.64.2", "internet"),
        ("fd6e:6574:7069:7065::2", "internet"),
        ("2001:db8:1::9", "internet"),
    ] {
        let keywords: Vec<_> = [InboundSource::Lan, InboundSource::Internet, InboundSource::Host]
            .into_iter()
            .filter(|source| lan.external_client_matches_acl_source(source, parse_ip(client)))
            .map(|source| source.to_string())
            .collect();
        assert_eq!(keywords.join(" "), expected, "{client}");
    }
}

#[test]
fn subnets_that_touch_or_overlap_are_one_range() {
    let lan = lan_from_addresses(&["11.0.0.1/8", "192.168.1.2/24", "255.255.255.1/24"]);

    let bounds = lan.build_set_elements().into_iter().filter(|element| element.set == "lan4").map(
        |element| match element.key[..] {
            [NftValue::Address(ip)] if element.value.is_empty() => format!("{ip}-"),
            [NftValue::Address(ip)] => format!("{ip} "),
            _ => String::new(),
        },
    );

    assert_eq!(
        String::from_iter(bounds),
        "0.0.0.0 10.0.0.0-12.0.0.0 100.64.0.0-100.128.0.0 172.16.0.0-172.32.0.0 \
         192.168.0.0-192.169.0.0 255.255.255.0-"
    );
}

fn sample_attachment(
    host: &str,
    name: &str,
    address: &str,
    extra_fields: &Json,
) -> AttachmentRecord {
    let mut record = json!({
        "version": 1, "host": host, "target": name, "ifname": "eth1", "state": "active", "boot_id": "b",
        "netns_cookie": 1, "kind": "routed", "link": "npr1", "mac": "02:00:00:00:00:01", "mtu": 1500,
        "network": "shop", "tenant": "acme", "router_port": name, "addresses": [format!("{address}/24")],
    });
    let fields = record.as_object_mut().unwrap();
    fields.extend(extra_fields.as_object().unwrap().clone());
    serde_json::from_value(record).unwrap()
}

/// Builds the table of a router whose container `db`, at 10.0.0.5, has an inbound list.
fn build_sample_ruleset(
    snapshot: &mut NftTableSnapshot,
    change: impl FnOnce(&mut AccessTableInputs<'_>),
) -> Option<DesiredTableContents> {
    let managed_networks = ManagedNetworks::default();
    let tenant: TenantName = "acme".parse().unwrap();
    let mut inputs = AccessTableInputs {
        managed_networks: &managed_networks,
        tenant: &tenant,
        lan: HostLanAddresses::default(),
        records: vec![sample_attachment("h1", "db", "10.0.0.5", &json!({ "in": "80 from api" }))],
        links: ["db".into()].into(),
        routes: [(parse_ip("10.0.0.5"), "db".into())].into(),
        remote_members: BTreeMap::new(),
        is_current: true,
    };
    change(&mut inputs);
    inputs.build_ruleset_and_prune_snapshot(snapshot)
}

fn build_fresh_ruleset(
    change: impl FnOnce(&mut AccessTableInputs<'_>),
) -> Option<DesiredTableContents> {
    build_sample_ruleset(&mut NftTableSnapshot::default(), change)
}

fn ruleset_to_kernel_table(ruleset: DesiredTableContents) -> NftTableSnapshot {
    NftTableSnapshot {
        chains: ruleset.chains.into_keys().map(|name| (name, Vec::new())).collect(),
        elements: ruleset.elements,
        ..NftTableSnapshot::default()
    }
}

#[test]
fn names_of_other_hosts_go_only_if_the_store_says_so() {
    let api = AccessListIdentity::address_map_from_record(&sample_attachment(
        "h2",
        "api",
        "10.0.0.6",
        &json!({}),
    ));
    let with_api = build_fresh_ruleset(|inputs| inputs.remote_members = api);
    let before = ruleset_to_kernel_table(with_api.unwrap());

    for (is_current, count) in [(false, 2), (true, 1)] {
        let after =
            build_sample_ruleset(&mut before.clone(), |inputs| inputs.is_current = is_current);
        assert_eq!(
            HashedAddressOwnership::parse_owner_map_into_ip_ownerships(&after.unwrap().elements)
                .len(),
            count
        );
    }
}

#[test]
fn a_list_stays_as_long_as_its_port() {
    let before = ruleset_to_kernel_table(build_fresh_ruleset(|_| {}).unwrap());

    // A detaching attachment that still has its port keeps its list.
    let detaching = build_sample_ruleset(&mut before.clone(), |inputs| {
        inputs.records[0].detaching = true;
    });
    assert!(detaching.unwrap().chains.contains_key("in-10.0.0.5"));

    // Without a record, the list is left out of the comparison, so it is not deleted.
    let mut compared = before.clone();
    assert!(build_sample_ruleset(&mut compared, |inputs| inputs.records.clear()).is_some());
    assert!(!compared.chains.contains_key("in-10.0.0.5"));

    // Once the port is deleted too, no table is needed.
    let without_port = build_sample_ruleset(&mut before.clone(), |inputs| {
        inputs.records[0].detaching = true;
        (inputs.links, inputs.routes) = (BTreeSet::new(), BTreeMap::new());
    });
    assert_eq!(without_port, None);
    // Apart from the list's chain, the table consists of the base chains and sets.
    let set_count = build_nft_table_skeleton(StoreId::random()).sets.len();
    assert_eq!(before.chains.len() - 1 + set_count, base_chain_and_set_count());
}

#[test]
fn an_address_has_the_names_of_the_container_that_it_leads_to() {
    let former = sample_attachment("h1", "api", "10.0.0.5", &json!({ "in": "any" }));
    let alone = build_fresh_ruleset(|_| {});
    let with_former = build_fresh_ruleset(|inputs| inputs.records.push(former));
    assert_eq!(with_former, alone);
}

#[test]
fn a_rename_vacates_no_address() {
    let before = ruleset_to_kernel_table(build_fresh_ruleset(|_| {}).unwrap());

    let vacates = |name: &str, port: &str| {
        let record = sample_attachment(
            "h1",
            name,
            "10.0.0.5",
            &json!({ "in": "none", "router_port": port }),
        );
        let after = build_fresh_ruleset(|inputs| {
            inputs.records = vec![record];
            inputs.links = [String::from(port)].into();
        });
        let layout = build_nft_table_skeleton(StoreId::random());
        find_ips_changing_owner_in_patch(&NftTablePatch::from_diff(layout, &before, after.unwrap()))
            .vacated
            .contains(&parse_ip("10.0.0.5"))
    };

    assert!(!vacates("db", "db") && !vacates("renamed", "db"));
    assert!(vacates("heir", "heir"));
}

#[test]
fn the_lists_of_a_lost_network_stay_as_long_as_its_routes() {
    let names = ["in-10.0.0.0/24", "out-10.0.0.5", "in-10.9.0.0/24"];
    let [used_default_list, _, unused_default_list] = names;
    let mut compared = NftTableSnapshot::default();
    compared.chains.extend(names.map(|name| (name.to_owned(), Vec::new())));

    let ruleset =
        build_sample_ruleset(&mut compared, |inputs| inputs.records[0].inbound = None).unwrap();

    assert_eq!(Vec::from_iter(compared.chains.keys()), [unused_default_list]);
    let jump = goto_verdict(used_default_list.into());
    assert!(ruleset.chains["judge"].iter().any(|rule| rule.terms.contains(&jump)));
}
