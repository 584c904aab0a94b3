//! Rate limits on a container's traffic, checked with tc and with transfers. `netem` tests the
//! options that need netem.

use serde_json::{Value, json};

use crate::support::tcp_transfer::measure_transfer_time;
use crate::support::{Container, Host, needs};

/// A link's qdiscs as tc reports them, the root first.
pub fn list_qdiscs(container: &Container, dev: &str) -> Vec<Value> {
    let out = container.sh(&format!("tc -j qdisc show dev {dev}"));
    let all: Vec<Value> = serde_json::from_str(&out).unwrap();
    let is_default = |one: &Value| one["handle"] == "0:" || one["kind"] == "noqueue";
    all.into_iter().filter(|one| !is_default(one)).collect()
}

/// Two containers on a bridge: `blue` has 10.0.0.5, `red` 10.0.0.6.
pub fn setup_bridged_containers() -> (Host, Container, Container) {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0);
    (host, blue, red)
}

#[test]
fn a_rate_limit_is_enforced() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, red) = setup_bridged_containers();
    let before = host.snapshot();
    const SHAPE: &str = "shape netns:blue eth1 --rate 8mbit";
    host.netpipe(format!("{SHAPE} --dry-run")).status(0).stdout(
        "nsenter --net=/run/netns/blue tc qdisc replace dev eth1 root handle 6e71: tbf \
             rate 8mbit burst 10000b limit 60000b\n",
    );
    before.assert_same(&host.snapshot());
    host.netpipe(SHAPE).status(0).stderr("").stdout(
        "shaped: netns:blue eth1: rate 8mbit\n  this affects only what the container sends\n  to limit \
         downloads, shape the sender, or a whole tenant: netpipe tenant set TENANT --rate RATE\n",
    );
    let found = list_qdiscs(&blue, "eth1");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((&found[0]["kind"], &found[0]["handle"]), (&json!("tbf"), &json!("6e71:")));
    let options = &found[0]["options"];
    assert_eq!(options["rate"], 1_000_000, "{options}");
    assert_eq!(options["burst"], 10_000, "{options}");
    assert_eq!(options["lat"], 50_000, "{options}");
    // A megabyte at a megabyte a second, less the burst.
    let time = measure_transfer_time(blue.namespaces(), red.namespaces(), "10.0.0.6", 1_000_000);
    assert!(time.as_secs_f64() > 0.9, "{time:?}");

    let after = host.snapshot();
    host.netpipe(SHAPE).status(0).stdout("unchanged: netns:blue eth1: rate 8mbit\n");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0).stdout_has("unchanged");
    after.assert_same(&host.snapshot());
    host.netpipe("check").status(0);

    // New shaping options replace all the old ones.
    host.netpipe("shape netns:blue eth1 --rate 80mbit --burst 64kb --latency 10ms").status(0);
    let options = &list_qdiscs(&blue, "eth1")[0]["options"];
    assert_eq!(options["rate"], 10_000_000, "{options}");
    assert_eq!(options["lat"], 10_000, "{options}");
    let burst = options["burst"].as_u64().unwrap();
    assert!(burst.abs_diff(65_536) <= 16, "{options}");
    let wide = measure_transfer_time(blue.namespaces(), red.namespaces(), "10.0.0.6", 1_000_000);
    assert!(wide.as_secs_f64() > 0.085, "{wide:?}");

    host.netpipe("shape netns:blue eth1 --clear --dry-run")
        .status(0)
        .stdout("nsenter --net=/run/netns/blue tc qdisc del dev eth1 root\n");
    host.netpipe("shape netns:blue eth1 --clear").status(0).stdout("cleared: netns:blue eth1\n");
    before.assert_same(&host.snapshot());
    host.netpipe("shape netns:blue eth1 --clear").status(0).stdout("unchanged: netns:blue eth1\n");
}

#[test]
fn a_rate_beyond_32_bits_reaches_the_kernel() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    for (rate, bytes) in [("1kbit", 125_u64), ("40gbit", 5_000_000_000), ("1tbit", 125_000_000_000)]
    {
        host.netpipe(format!("shape netns:blue eth1 --rate {rate}")).status(0);
        assert_eq!(list_qdiscs(&blue, "eth1")[0]["options"]["rate"], bytes);
        host.netpipe("check").status(0);
        host.netpipe(format!("shape netns:blue eth1 --rate {rate}"))
            .status(0)
            .stdout_has("unchanged");
    }
}

#[test]
fn shapes_are_listed_and_shown() {
    if !needs("tbf") {
        return;
    }
    let (host, _blue, _red) = setup_bridged_containers();
    host.netpipe("shape").status(0).stdout_lacks("netns:");
    host.netpipe("shape netns:blue eth1").status(0).stdout("netns:blue eth1: -\n");
    let set = host.netpipe("shape netns:blue eth1 --rate 1.5mbit --latency 0.1s --json");
    let shape = json!({ "rate": "1500kbit", "latency": "100ms" });
    let one = json!({ "host": "h1", "target": "netns:blue", "ifname": "eth1", "shape": shape });
    let with = |field: &str, value: Value| {
        let mut with = one.clone();
        with[field] = value;
        with
    };
    assert_eq!(set.status(0).json(), with("changed", json!(true)));
    assert_eq!(host.netpipe("shape --json").status(0).json(), json!([one]));
    assert_eq!(host.netpipe("shape netns:blue --json").status(0).json(), json!([one]));
    assert_eq!(host.netpipe("shape netns:red --json").status(0).json(), json!([]));
    let shown = host.netpipe("shape netns:blue eth1 --json").status(0).json();
    assert_eq!(shown, with("drift", Value::Null));
    let words = "rate 1500kbit, latency 100ms";
    host.netpipe("shape").status(0).stdout_has(words);
    host.netpipe("shape netns:blue eth1").status(0).stdout_has(words);
    host.netpipe("show netns:blue").status(0).stdout_has(words);
    let listed = host.netpipe("list --json").status(0).json();
    assert_eq!(listed[0]["shape"], shape, "{listed}");
    assert_eq!(listed[1].get("shape"), None, "{listed}");
}

#[test]
fn check_reports_and_repairs_shaping_drift() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    let shaped = list_qdiscs(&blue, "eth1");
    for (damage, told) in [
        ("del dev eth1 root", "`eth1` has lost its traffic shaping"),
        (
            "change dev eth1 root handle 6e71: tbf rate 1mbit burst 10kb latency 50ms",
            "the traffic shaping of `eth1` differs from the record",
        ),
    ] {
        blue.sh(&format!("tc qdisc {damage}"));
        host.netpipe("check").status(1).stdout_has(told);
        host.netpipe("shape netns:blue eth1").status(0).stdout_has(told);
        host.netpipe("check --repair").status(0);
        assert_eq!(list_qdiscs(&blue, "eth1"), shaped, "{damage}");
        host.netpipe("check").status(0);
    }
    blue.sh("tc qdisc del dev eth1 root");
    host.netpipe("shape netns:blue eth1 --rate 8mbit")
        .status(0)
        .stdout_has("shaped: netns:blue eth1: rate 8mbit\n");
    assert_eq!(list_qdiscs(&blue, "eth1"), shaped);
    // Repeating the attach also repairs the shaping.
    blue.sh("tc qdisc del dev eth1 root");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0).stdout_has("repaired");
    assert_eq!(list_qdiscs(&blue, "eth1"), shaped);
    // A qdisc with netpipe's handle but no record is removed.
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    blue.sh("tc qdisc add dev eth1 root handle 6e71: tbf rate 1mbit burst 10kb latency 50ms");
    host.netpipe("check").status(1).stdout_has("`eth1` has traffic shaping that is not recorded");
    host.netpipe("check --repair").status(0);
    assert!(list_qdiscs(&blue, "eth1").is_empty());
}

#[test]
fn a_foreign_qdisc_is_left_alone() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    blue.sh("tc qdisc add dev eth1 root handle 7: tbf rate 1mbit burst 10kb latency 50ms");
    let before = host.snapshot();
    for more in ["", " --dry-run"] {
        host.netpipe(format!("shape netns:blue eth1 --rate 8mbit{more}"))
            .status(3)
            .stderr_has("`eth1` has a qdisc that netpipe does not manage: `tbf 7:`")
            .stderr_has("hint: remove it in the target, if nothing needs it: tc qdisc del");
    }
    host.netpipe("shape netns:blue eth1 --clear").status(0).stdout_has("unchanged");
    host.netpipe("check --repair").status(0);
    before.assert_same(&host.snapshot());
    // A foreign qdisc that replaced netpipe's stays too.
    blue.sh("tc qdisc del dev eth1 root");
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    blue.sh("tc qdisc replace dev eth1 root handle 7: tbf rate 1mbit burst 10kb latency 50ms");
    host.netpipe("check").status(1).stdout_has("was replaced by `tbf 7:`");
    host.netpipe("check --repair").status(1);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["handle"], "7:");
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["handle"], "7:");
    // An ingress qdisc is no conflict.
    blue.sh("tc qdisc del dev eth1 root && tc qdisc add dev eth1 ingress");
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["kind"], "ingress");
}

#[test]
fn a_shape_is_restored_with_its_link() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    let shaped = list_qdiscs(&blue, "eth1");
    let address = |container: &Container| container.sh("ip -br address show dev eth1");
    // Lose first the link, and then the whole namespace.
    host.sh("for port in $(ip -br link show master br0 | cut -d@ -f1); do ip link del $port; done");
    host.netpipe("check --repair").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1"), shaped);
    host.remove_container(blue);
    let blue = host.add_container("blue");
    host.netpipe("shape netns:blue eth1 --rate 8mbit")
        .status(1)
        .stderr_has("`eth1` is missing in the target")
        .stderr_has("hint: repair it: netpipe check netns:blue --repair");
    host.netpipe("check --repair").status(0);
    assert!(address(&blue).contains("10.0.0.5/24"));
    assert_eq!(list_qdiscs(&blue, "eth1"), shaped);
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("shape").status(0).stdout_lacks("netns:");
}

#[test]
fn each_end_of_a_veth_pair_has_its_own_shape() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    host.netpipe("attach netns:blue veth:netns:red 10.0.0.1/30 --peer-address 10.0.0.2/30")
        .status(0);
    let before = host.snapshot();
    host.netpipe("shape netns:red eth1 --rate 8mbit --dry-run")
        .status(0)
        .stdout_has("nsenter --net=/run/netns/red tc qdisc replace dev eth1 root");
    before.assert_same(&host.snapshot());
    host.netpipe("shape netns:red eth1 --rate 8mbit")
        .status(0)
        .stdout_has("shaped: netns:red eth1: rate 8mbit\n");
    assert!(list_qdiscs(&blue, "eth1").is_empty());
    assert_eq!(list_qdiscs(&red, "eth1")[0]["options"]["rate"], 1_000_000);
    host.netpipe("shape netns:blue eth1 --rate 16mbit").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["options"]["rate"], 2_000_000);
    let time = measure_transfer_time(red.namespaces(), blue.namespaces(), "10.0.0.1", 500_000);
    assert!(time.as_secs_f64() > 0.4, "{time:?}");
    let all = host.netpipe("shape --json").status(0).json();
    assert_eq!(all[0]["target"], "netns:blue");
    assert_eq!(all[1]["shape"]["rate"], "8mbit");
    host.netpipe("show netns:blue").status(0).stdout_has("far shape   rate 8mbit");
    red.sh("tc qdisc del dev eth1 root");
    host.netpipe("check")
        .status(1)
        .stdout_has("at the other end, `eth1` has lost its traffic shaping");
    host.netpipe("check --repair").status(0);
    assert_eq!(list_qdiscs(&red, "eth1")[0]["options"]["rate"], 1_000_000);
    // Both are shaped again after the link is recreated.
    blue.sh("ip link del eth1");
    host.netpipe("check --repair").status(0);
    assert_eq!(list_qdiscs(&red, "eth1")[0]["options"]["rate"], 1_000_000);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["options"]["rate"], 2_000_000);
    host.netpipe("shape netns:red eth1 --clear").status(0);
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_nic_loses_its_shape_when_it_returns_to_the_host() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    let before = host.snapshot();
    host.netpipe("attach netns:blue phys:nic0 10.0.0.5/24").status(0);
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1").len(), 1);
    host.netpipe("detach netns:blue").status(0);
    assert!(!host.sh("tc qdisc show dev nic0").contains("tbf"));
    before.assert_same(&host.snapshot());
}

#[test]
fn a_macvlan_can_be_shaped() {
    if !needs("macvlan") || !needs("tbf") {
        return;
    }
    let host = Host::new();
    let blue = host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0);
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["options"]["rate"], 1_000_000);
    blue.sh("ip link set eth1 down");
    host.netpipe("check --repair").status(0);
    assert_eq!(list_qdiscs(&blue, "eth1").len(), 1);
}

#[test]
fn a_replaced_attachment_keeps_its_shape() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, red) = setup_bridged_containers();
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    const AGAIN: &str = "attach netns:blue br0 10.0.0.7/24 -i eth1 --host-ifname b0 --exact";
    host.netpipe(format!("{AGAIN} --dry-run")).status(0).stdout_has("tbf rate 8mbit");
    host.netpipe(AGAIN).status(0).stdout_has("replaced");
    assert_eq!(list_qdiscs(&blue, "eth1")[0]["options"]["rate"], 1_000_000);
    host.netpipe("shape netns:blue eth1").status(0).stdout("netns:blue eth1: rate 8mbit\n");
    // Both ends of a veth pair.
    const WIRE: &str = "attach netns:blue veth:netns:red 10.3.0.1/30 -i w0 --peer-ifname w1";
    host.netpipe(WIRE).status(0);
    host.netpipe("shape netns:red w1 --rate 16mbit").status(0);
    let again = format!("{WIRE} --mtu 1400");
    host.netpipe(format!("{again} --dry-run"))
        .status(0)
        .stdout_has("tc qdisc replace dev w1 root handle 6e71: tbf rate 16mbit");
    host.netpipe(again).status(0).stdout_has("replaced");
    assert_eq!(list_qdiscs(&red, "w1")[0]["options"]["rate"], 2_000_000);
    assert!(list_qdiscs(&blue, "w0").is_empty());
    host.netpipe("check").status(0);
}

#[test]
fn apply_clears_only_its_own_shape_and_only_with_prune() {
    if !needs("tbf") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    let file = |more: &str| {
        format!(
            "version: 1\nname: shop\nattachments:\n  netns:blue:\n    - {{link: br0, address: \
             10.0.0.5/24, ifname: eth1{more}}}\n"
        )
    };
    let path = host.directory().join("shape.yaml");
    let path = path.to_str().unwrap();
    let apply = |text: &str, more: &[&str]| {
        std::fs::write(path, text).unwrap();
        host.netpipe([&["apply", "-f", path], more].concat().as_slice())
    };
    let rate = || list_qdiscs(&blue, "eth1").first().map(|one| one["options"]["rate"].clone());
    // The file ignores an address and shaping that were added by hand.
    host.netpipe("attach netns:blue br0 10.0.0.9/24 -i eth1").status(0);
    apply(&file(""), &["--prune"])
        .status(0)
        .stdout_has("0 added, 0 changed, 0 removed, 1 unchanged");
    assert_eq!(rate(), Some(json!(1_000_000)));
    // An attachment that the file recreates keeps its shaping.
    apply(&file(", mtu: 1400"), &["--replace"]).status(0).stdout_has("replaced");
    assert_eq!(rate(), Some(json!(1_000_000)));
    apply(&file(", mtu: 1300"), &[]).status(0).stdout_has("replaced");
    assert_eq!(rate(), Some(json!(1_000_000)));
    // Pruning keeps the shaping too, unless the file itself has set it.
    apply(&file(", mtu: 1300"), &["--prune"]).status(0);
    assert_eq!(rate(), Some(json!(1_000_000)));
    apply(&file(", mtu: 1300, shape: {rate: 16mbit}"), &[]).status(0);
    apply(&file(", mtu: 1300"), &["--prune"]).status(0).stdout_has("1 changed");
    assert_eq!(rate(), None);
    host.netpipe("check").status(0);
}
