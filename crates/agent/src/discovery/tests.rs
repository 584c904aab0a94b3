//! What the index shows to an asker on the host h1.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::index::{Index, PATIENCE};
use super::view::Step;
use crate::inbox::GRACE;
use netpipe_registry::keys;
use netpipe_registry::record::AttachmentRecord;

const ASKER: &str = "aaaaaaaaaaaa";

/// The attachment `HOST NAME NETWORK STATE`. The container's id repeats its name, and `a` is the asker.
fn record(line: &str) -> AttachmentRecord {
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

pub(super) fn loaded(lines: &[&str]) -> Index {
    let pair = |it: AttachmentRecord| (keys::attachment(&it.owner), json!(it).to_string());
    let pairs = Vec::from_iter(lines.iter().map(|line| pair(record(line))));
    let mut index = Index::new("h1", "now", true);
    index.load(
        || pairs.iter().map(|(key, value)| (&key[..], value)),
        |_| false,
    );
    index.is_loaded = true;
    index
}

fn set(index: &mut Index, line: &str, exists: bool) {
    let record = record(line);
    let listed = Some(&record).filter(|it| exists && it.listing.is_some());
    index.set(&keys::attachment(&record.owner), listed, exists);
}

/// Each listed container as `NAME:NETWORKS`.
fn listed(index: &mut Index, later: Duration) -> Result<String, String> {
    let all = index.settle(ASKER, Instant::now() + later)?.listed.values();
    let each = all.map(|it| {
        let networks = Vec::from_iter(it.links.keys().map(String::as_str));
        format!("{}:{}", it.about.name, networks.join(","))
    });
    Ok(Vec::from_iter(each).join(" "))
}

#[track_caller]
fn waits(index: &mut Index, later: Duration, why: &str) {
    let found = listed(index, later);
    assert!(
        found.as_ref().is_err_and(|it| it.contains(why)),
        "{found:?}"
    );
}

fn now(index: &mut Index) -> String {
    listed(index, Duration::ZERO).unwrap()
}

#[test]
fn an_asker_sees_the_ready_containers_of_its_networks_and_no_other_link() {
    let mut index = loaded(&[
        "h1 a shop healthy",
        "h1 b shop starting",
        "h2 c shop healthy",
        "h2 c back healthy",
        "h2 d back healthy",
        "h3 e shop healthy",
    ]);
    assert_eq!(now(&mut index), "a:shop c:shop e:shop");
    index.set_out(BTreeSet::from(["h3".into()]));
    set(&mut index, "h1 b shop healthy", true);
    set(&mut index, "h2 c shop unhealthy", true);
    set(&mut index, "h2 d back stopping", true);
    assert_eq!(now(&mut index), "a:shop b:shop");
    set(&mut index, "h1 a back healthy", true);
    assert_eq!(now(&mut index), "a:back,shop b:shop c:back");

    let view = index.view(ASKER).unwrap();
    let changes = (0..).map_while(|number| view.change(number).unwrap());
    let steps = Vec::from_iter(changes.map(|it| (it.container.about.name.as_str(), it.step)));
    let (left, failed, joined) = (Step::Left, Step::Failed, Step::Joined);
    let changed = ("a", Step::Changed);
    assert_eq!(
        steps,
        [
            ("e", left),
            ("b", joined),
            ("c", failed),
            changed,
            ("c", joined)
        ]
    );
    index.set_out(BTreeSet::from(["h1".into()]));
    assert_eq!(now(&mut index), "a:back,shop c:back e:shop");
}

#[test]
fn a_new_asker_gets_no_list_while_descriptions_are_missing() {
    let lines = [
        "h1 a shop healthy",
        "h2 b shop undescribed",
        "h3 c shop undescribed",
        "h4 d back undescribed",
    ];
    let mut index = loaded(&lines);
    waits(&mut index, 9 * PATIENCE, "host `h2`");
    set(&mut index, "h2 b shop healthy", true);
    waits(&mut index, Duration::ZERO, "host `h3`");
    assert_eq!(listed(&mut index, PATIENCE).unwrap(), "a:shop b:shop");

    let mut index = loaded(&lines);
    set(&mut index, "h2 b shop undescribed", false);
    index.set_out(BTreeSet::from(["h3".into()]));
    assert_eq!(now(&mut index), "a:shop");

    let mut index = loaded(&["h1 a shop healthy", "h1 a back undescribed"]);
    waits(&mut index, Duration::ZERO, "host `h1`");
    index.is_loaded = false;
    waits(&mut index, PATIENCE, "store");
}

#[test]
fn a_restarted_agent_does_not_wait_for_a_container_that_is_starting() {
    let mut index = loaded(&[
        "h1 a shop healthy",
        "h1 b shop undescribed",
        "h2 c shop healthy",
    ]);
    assert_eq!(now(&mut index), "a:shop c:shop");
}

#[test]
fn only_a_network_with_an_asker_is_described_and_a_replacement_finds_it_so() {
    let mut index = loaded(&["h2 a shop healthy"]);
    let asked = |index: &Index, later| {
        ["shop", "back"].map(|it| {
            index.is_asked(
                &record(&format!("h1 b {it} healthy")),
                Instant::now() + later,
            )
        })
    };
    assert_eq!(asked(&index, 9 * GRACE), [true, false]);
    waits(&mut index, PATIENCE, "this container");
    set(&mut index, "h2 a shop healthy", false);
    assert_eq!(asked(&index, GRACE / 2), [true, false]);
    assert_eq!(asked(&index, GRACE), [false, false]);
    assert!(index.needs_review && index.next_loss(Instant::now()).is_some());
}

#[test]
fn a_subscription_misses_nothing_since_the_list_and_a_slow_one_ends() {
    let mut index = loaded(&["h1 a shop healthy"]);
    now(&mut index);
    index.view(ASKER).unwrap().list(false);
    set(&mut index, "h2 b shop healthy", true);
    let view = index.view(ASKER).unwrap();
    assert_eq!(
        (view.subscribe(None), view.subscribe(Some(Duration::MAX))),
        (0, 1)
    );
    for exists in [false, true].repeat(1024) {
        set(&mut index, "h2 b shop healthy", exists);
    }
    let view = index.view(ASKER).unwrap();
    assert!(view.change(0).is_none());
    assert_eq!(view.subscribe(Some(Duration::ZERO)), 1);
}
