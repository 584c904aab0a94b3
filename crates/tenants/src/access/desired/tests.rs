use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value as Json, json};

use super::*;
use crate::managed_network::ManagedNetworks;
use crate::mesh::member::AttachmentIdAndAccessListNames;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::InboundSource;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::{DesiredChainsAndElements, NftTablePatch, NftTableSnapshot};

fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn lan_from_addresses(addresses: &[&str]) -> HostLanAddresses {
    HostLanAddresses::new(addresses.iter().map(|it| it.parse().unwrap()))
}

#[test]
fn each_client_at_a_published_port_has_its_words() {
    let lan = lan_from_addresses(&[
        "198.51.100.2/24",
        "2001:db8::2/64",
        "169.254.64.2/31",
        "127.0.0.1/8",
    ]);
    for (client, wanted) in [
        ("192.168.0.1", "lan"),
        ("100.127.0.1", "lan"),
        ("198.51.100.9", "lan"),
        ("2001:db8::9", "lan"),
        ("198.51.100.2", "lan host"),
        ("169.254.64.0", "host"),
        ("169.254.64.2", "internet"),
        ("fd6e:6574:7069:7065::2", "internet"),
        ("2001:db8:1::9", "internet"),
    ] {
        let words = [
            InboundSource::Lan,
            InboundSource::Internet,
            InboundSource::Host,
        ]
        .into_iter();
        let words = words.filter(|who| lan.client_matches_source(who, parse_ip(client)));
        let words = Vec::from_iter(words.map(|who| who.to_string()));
        assert_eq!(words.join(" "), wanted, "{client}");
    }
}

#[test]
fn subnets_that_touch_or_overlap_are_one_range() {
    let lan = lan_from_addresses(&["11.0.0.1/8", "192.168.1.2/24", "255.255.255.1/24"]);
    let bounds = lan
        .build_set_elements()
        .into_iter()
        .filter(|it| it.set == "lan4");
    let bounds = bounds.map(|it| match it.key[..] {
        [NftValue::Address(ip)] if it.value.is_empty() => format!("{ip}-"),
        [NftValue::Address(ip)] => format!("{ip} "),
        _ => String::new(),
    });
    assert_eq!(
        String::from_iter(bounds),
        "0.0.0.0 10.0.0.0-12.0.0.0 100.64.0.0-100.128.0.0 172.16.0.0-172.32.0.0 \
         192.168.0.0-192.169.0.0 255.255.255.0-"
    );
}

fn sample_attachment(host: &str, name: &str, address: &str, more: &Json) -> AttachmentRecord {
    let mut record = json!({
        "version": 1, "host": host, "target": name, "ifname": "eth1", "state": "active", "boot_id": "b",
        "netns_cookie": 1, "kind": "routed", "link": "npr1", "mac": "02:00:00:00:00:01", "mtu": 1500,
        "network": "shop", "tenant": "acme", "router_port": name, "addresses": [format!("{address}/24")],
    });
    let fields = record.as_object_mut().unwrap();
    fields.extend(more.as_object().unwrap().clone());
    serde_json::from_value(record).unwrap()
}

/// The table of a router that has `db` at 10.0.0.5, with a list.
fn build_sample_ruleset(
    snapshot: &mut NftTableSnapshot,
    change: impl FnOnce(&mut AccessTableInputs<'_>),
) -> Option<DesiredChainsAndElements> {
    let (served, tenant): (_, TenantName) = (ManagedNetworks::default(), "acme".parse().unwrap());
    let mut facts = AccessTableInputs {
        served: &served,
        tenant: &tenant,
        lan: HostLanAddresses::default(),
        records: vec![sample_attachment(
            "h1",
            "db",
            "10.0.0.5",
            &json!({ "in": "80 from api" }),
        )],
        links: ["db".into()].into(),
        routes: [(parse_ip("10.0.0.5"), "db".into())].into(),
        far: BTreeMap::new(),
        is_current: true,
    };
    change(&mut facts);
    facts.build_desired_ruleset(snapshot)
}

fn ruleset_to_kernel_table(pieces: DesiredChainsAndElements) -> NftTableSnapshot {
    NftTableSnapshot {
        chains: pieces
            .chains
            .into_keys()
            .map(|it| (it, Vec::new()))
            .collect(),
        elements: pieces.elements,
        ..NftTableSnapshot::default()
    }
}

#[test]
fn names_of_other_hosts_go_only_if_the_store_says_so() {
    let api = AttachmentIdAndAccessListNames::address_map_from_record(&sample_attachment(
        "h2",
        "api",
        "10.0.0.6",
        &json!({}),
    ));
    let before = ruleset_to_kernel_table(
        build_sample_ruleset(&mut NftTableSnapshot::default(), |it| it.far = api).unwrap(),
    );
    for (is_current, count) in [(false, 2), (true, 1)] {
        let after = build_sample_ruleset(&mut before.clone(), |it| it.is_current = is_current);
        assert_eq!(
            AddressOwnerAndNames::parse_map_elements(&after.unwrap().elements).len(),
            count
        );
    }
}

#[test]
fn a_list_stays_as_long_as_its_port() {
    let before = ruleset_to_kernel_table(
        build_sample_ruleset(&mut NftTableSnapshot::default(), |_| {}).unwrap(),
    );
    let detaching = build_sample_ruleset(&mut before.clone(), |it| it.records[0].detaching = true);
    assert!(detaching.unwrap().chains.contains_key("in-10.0.0.5"));

    let mut compared = before.clone();
    assert!(build_sample_ruleset(&mut compared, |it| it.records.clear()).is_some());
    assert!(!compared.chains.contains_key("in-10.0.0.5"));

    let gone = build_sample_ruleset(&mut before.clone(), |it| {
        it.records[0].detaching = true;
        (it.links, it.routes) = (BTreeSet::new(), BTreeMap::new());
    });
    assert_eq!(gone, None);
    assert_eq!(
        before.chains.len() - 1 + build_nft_table_skeleton(StoreId::random()).sets.len(),
        base_chain_and_set_count()
    );
}

#[test]
fn an_address_has_the_names_of_the_container_that_it_leads_to() {
    let former = sample_attachment("h1", "api", "10.0.0.5", &json!({ "in": "any" }));
    let alone = build_sample_ruleset(&mut NftTableSnapshot::default(), |_| {});
    assert_eq!(
        build_sample_ruleset(&mut NftTableSnapshot::default(), |it| it
            .records
            .push(former)),
        alone
    );
}

#[test]
fn a_rename_vacates_no_address() {
    let before = ruleset_to_kernel_table(
        build_sample_ruleset(&mut NftTableSnapshot::default(), |_| {}).unwrap(),
    );
    let vacates = |name: &str, port: &str| {
        let now = sample_attachment(
            "h1",
            name,
            "10.0.0.5",
            &json!({ "in": "none", "router_port": port }),
        );
        let after = build_sample_ruleset(&mut NftTableSnapshot::default(), |it| {
            (it.records, it.links) = (vec![now], [String::from(port)].into());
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
    let mut compared = NftTableSnapshot::default();
    compared
        .chains
        .extend(names.map(|it| (it.to_owned(), Vec::new())));
    let pieces = build_sample_ruleset(&mut compared, |it| it.records[0].inbound = None).unwrap();
    assert_eq!(Vec::from_iter(compared.chains.keys()), [names[2]]);
    let jump = goto_verdict(names[0].into());
    assert!(
        pieces.chains["judge"]
            .iter()
            .any(|it| it.terms.contains(&jump))
    );
}
