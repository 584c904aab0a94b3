//! Tests of what the discovery index shows to a client on host h1.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::index::{ContainerDiscoveryIndex, MISSING_LISTING_TIMEOUT};
use super::view::ContainerChangeKind;
use crate::inbox::REMOVED_CONTAINER_GRACE;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;

const CLIENT_ID: &str = "aaaaaaaaaaaa";

/// Builds an attachment from `HOST NAME NETWORK STATE`. The container's ID is its name repeated,
/// and container `a` is the client. The state `undescribed` gives a record without a listing.
fn parse_test_attachment(line: &str) -> AttachmentRecord {
    let [host, name, network, state] = line.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{line}");
    };

    let id = name.repeat(64);
    let listing = json!({"container": {"id": id, "name": name, "has_check": true}, "health": state, "asks": name == "a"});
    let record = json!({
        "version": 1, "host": host, "target": name.repeat(2), "ifname": network, "boot_id": "now", "kind": "bridge",
        "state": "active", "netns_cookie": 1, "link": "br0", "mac": "02:00:00:00:00:01", "mtu": 1500,
        "container": id, "network": network, "addresses": ["10.0.0.5/24"],
        "listing": if state == "undescribed" { Value::Null } else { listing },
    });
    serde_json::from_value(record).unwrap()
}

pub(super) fn build_index(lines: &[&str]) -> ContainerDiscoveryIndex {
    let pair =
        |record: AttachmentRecord| (keys::attachment_key(&record.owner), json!(record).to_string());
    let pairs = Vec::from_iter(lines.iter().map(|line| pair(parse_test_attachment(line))));

    let mut index = ContainerDiscoveryIndex::new("h1", "now", true);
    index.reload_records(|| pairs.iter().map(|(key, value)| (&key[..], value)), |_| false);
    index.is_loaded = true;
    index
}

fn apply_record_change(index: &mut ContainerDiscoveryIndex, line: &str, exists: bool) {
    let record = parse_test_attachment(line);
    let listed = Some(&record).filter(|record| exists && record.listing.is_some());
    index.apply_record_change(&keys::attachment_key(&record.owner), listed, exists);
}

/// Returns the client's listed containers, each as `NAME:NETWORKS`, as of `later` from now.
fn try_list_containers_after(
    index: &mut ContainerDiscoveryIndex,
    later: Duration,
) -> Result<String, String> {
    let containers =
        index.try_mark_view_complete(CLIENT_ID, Instant::now() + later)?.listed.values();
    let descriptions = containers.map(|container| {
        let networks = Vec::from_iter(container.links.keys().map(String::as_str));
        format!("{}:{}", container.description.name, networks.join(","))
    });
    Ok(Vec::from_iter(descriptions).join(" "))
}

#[track_caller]
fn assert_view_incomplete(index: &mut ContainerDiscoveryIndex, later: Duration, expected: &str) {
    let result = try_list_containers_after(index, later);
    assert!(result.as_ref().is_err_and(|reason| reason.contains(expected)), "{result:?}");
}

fn list_containers_now(index: &mut ContainerDiscoveryIndex) -> String {
    try_list_containers_after(index, Duration::ZERO).unwrap()
}

#[test]
fn an_asker_sees_the_ready_containers_of_its_networks_and_no_other_link() {
    let mut index = build_index(&[
        "h1 a shop healthy",
        "h1 b shop starting",
        "h2 c shop healthy",
        "h2 c back healthy",
        "h2 d back healthy",
        "h3 e shop healthy",
    ]);
    assert_eq!(list_containers_now(&mut index), "a:shop c:shop e:shop");

    // Containers come and go with their health, their host and the client's networks.
    index.set_excluded_hosts(BTreeSet::from(["h3".into()]));
    apply_record_change(&mut index, "h1 b shop healthy", true);
    apply_record_change(&mut index, "h2 c shop unhealthy", true);
    apply_record_change(&mut index, "h2 d back stopping", true);
    assert_eq!(list_containers_now(&mut index), "a:shop b:shop");
    apply_record_change(&mut index, "h1 a back healthy", true);
    assert_eq!(list_containers_now(&mut index), "a:back,shop b:shop c:back");

    // Each of these changes is in the history.
    let view = index.client_view_mut(CLIENT_ID).unwrap();
    let changes = (0..).map_while(|number| view.get_change_by_sequence_number(number).unwrap());
    let steps = Vec::from_iter(
        changes.map(|change| (change.container.description.name.as_str(), change.kind)),
    );
    let left = ContainerChangeKind::Left;
    let failed = ContainerChangeKind::Failed;
    let joined = ContainerChangeKind::Joined;
    let changed = ("a", ContainerChangeKind::Changed);
    assert_eq!(steps, [("e", left), ("b", joined), ("c", failed), changed, ("c", joined)]);

    // The client still sees itself when its own host is excluded.
    index.set_excluded_hosts(BTreeSet::from(["h1".into()]));
    assert_eq!(list_containers_now(&mut index), "a:back,shop c:back e:shop");
}

#[test]
fn a_new_asker_gets_no_list_while_descriptions_are_missing() {
    let lines = [
        "h1 a shop healthy",
        "h2 b shop undescribed",
        "h3 c shop undescribed",
        "h4 d back undescribed",
    ];
    // The view waits for missing listings. After a timeout, it makes do with at least one other
    // container.
    let mut index = build_index(&lines);
    assert_view_incomplete(&mut index, 9 * MISSING_LISTING_TIMEOUT, "host `h2`");
    apply_record_change(&mut index, "h2 b shop healthy", true);
    assert_view_incomplete(&mut index, Duration::ZERO, "host `h3`");
    assert_eq!(
        try_list_containers_after(&mut index, MISSING_LISTING_TIMEOUT).unwrap(),
        "a:shop b:shop"
    );

    // The view does not wait for deleted records or excluded hosts.
    let mut index = build_index(&lines);
    apply_record_change(&mut index, "h2 b shop undescribed", false);
    index.set_excluded_hosts(BTreeSet::from(["h3".into()]));
    assert_eq!(list_containers_now(&mut index), "a:shop");

    // The view waits for the client's own links, and for the store.
    let mut index = build_index(&["h1 a shop healthy", "h1 a back undescribed"]);
    assert_view_incomplete(&mut index, Duration::ZERO, "host `h1`");
    index.is_loaded = false;
    assert_view_incomplete(&mut index, MISSING_LISTING_TIMEOUT, "store");
}

#[test]
fn a_restarted_agent_does_not_wait_for_a_container_that_is_starting() {
    let mut index =
        build_index(&["h1 a shop healthy", "h1 b shop undescribed", "h2 c shop healthy"]);
    assert_eq!(list_containers_now(&mut index), "a:shop c:shop");
}

#[test]
fn only_a_network_with_an_asker_is_described_and_a_replacement_finds_it_so() {
    let mut index = build_index(&["h2 a shop healthy"]);
    let has_client = |index: &ContainerDiscoveryIndex, later| {
        ["shop", "back"].map(|network| {
            index.network_has_discovery_client(
                &parse_test_attachment(&format!("h1 b {network} healthy")),
                Instant::now() + later,
            )
        })
    };

    assert_eq!(has_client(&index, 9 * REMOVED_CONTAINER_GRACE), [true, false]);
    assert_view_incomplete(&mut index, MISSING_LISTING_TIMEOUT, "this container");
    apply_record_change(&mut index, "h2 a shop healthy", false);
    assert_eq!(has_client(&index, REMOVED_CONTAINER_GRACE / 2), [true, false]);
    assert_eq!(has_client(&index, REMOVED_CONTAINER_GRACE), [false, false]);
    assert!(
        index.needs_review && index.time_until_next_grace_period_ends(Instant::now()).is_some()
    );
}

#[test]
fn a_subscription_misses_nothing_since_the_list_and_a_slow_one_ends() {
    let mut index = build_index(&["h1 a shop healthy"]);
    list_containers_now(&mut index);
    index.client_view_mut(CLIENT_ID).unwrap().list_containers_and_save_event_cursor(false);
    apply_record_change(&mut index, "h2 b shop healthy", true);

    let view = index.client_view_mut(CLIENT_ID).unwrap();
    assert_eq!(
        (view.subscription_start_index(None), view.subscription_start_index(Some(Duration::MAX))),
        (0, 1)
    );

    // Overflow the history.
    for exists in [false, true].repeat(1024) {
        apply_record_change(&mut index, "h2 b shop healthy", exists);
    }
    let view = index.client_view_mut(CLIENT_ID).unwrap();
    assert!(view.get_change_by_sequence_number(0).is_none());
    assert_eq!(view.subscription_start_index(Some(Duration::ZERO)), 1);
}
