//! netem: a container's packets are delayed, lost, duplicated and corrupted, as ping and tc confirm.

use serde_json::Value;

use super::shape::{list_qdiscs, setup_bridged_containers};
use crate::support::tcp_transfer::measure_transfer_time;
use crate::support::{Container, Host, needs, needs_no};

/// Pings `red` from `blue`, and returns the output.
fn ping(blue: &Container, options: &str) -> String {
    blue.try_sh(&format!("ping -n {options} 10.0.0.6")).out
}

/// Parses the minimum round-trip time from ping's output, in milliseconds.
fn least(told: &str) -> f64 {
    let times = told.split("rtt min/avg/max/mdev = ").nth(1).unwrap_or_else(|| panic!("{told}"));
    times.split('/').next().unwrap().parse().unwrap()
}

fn received(told: &str) -> u32 {
    let count = told.split(" received").next().unwrap();
    count.rsplit(' ').next().unwrap().parse().unwrap()
}

fn shape(host: &Host, options: &str) {
    host.netpipe(format!("shape netns:blue eth1 {options}")).status(0);
}

/// Asserts that netpipe finds the kernel's state equal to `options`.
fn is_so(host: &Host, options: &str) {
    host.netpipe("check").status(0);
    host.netpipe(format!("shape netns:blue eth1 {options}")).status(0).stdout_has("unchanged");
}

#[test]
fn ping_observes_delay_duplication_loss_and_corruption() {
    if !needs("netem") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    let before = host.snapshot();
    assert!(blue.eventually_reaches("10.0.0.6"));
    shape(&host, "--delay 100ms");
    let told = ping(&blue, "-c 3 -i 0.2");
    assert!(least(&told) >= 100.0, "{told}");
    shape(&host, "--duplicate 100%");
    let told = ping(&blue, "-c 2 -i 0.2");
    assert!(told.contains("DUP!"), "{told}");
    shape(&host, "--loss 100%");
    let told = ping(&blue, "-c 3 -i 0.2 -W 1");
    assert_eq!(received(&told), 0, "{told}");
    shape(&host, "--corrupt 100%");
    let told = ping(&blue, "-c 10 -i 0.1 -W 1");
    assert!(received(&told) < 10, "{told}");
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    before.assert_same(&host.snapshot());
}

/// The netem qdisc's settings, as tc reports them.
fn netem(blue: &Container) -> Value {
    let found = list_qdiscs(blue, "eth1");
    assert_eq!(found[0]["kind"], "netem", "{found:?}");
    assert_eq!(found[0]["handle"], "6e70:", "{found:?}");
    found[0]["options"].clone()
}

#[test]
fn tc_shows_the_requested_netem_options() {
    if !needs("netem") {
        return;
    }
    let (host, blue, _red) = setup_bridged_containers();
    const ALL: &str = "--delay 100ms --jitter 10ms --loss 1% --duplicate 0.5% --corrupt 0.1% \
        --reorder 25%";
    shape(&host, ALL);
    is_so(&host, ALL);
    let told = netem(&blue);
    let near = |value: &Value, wanted: f64| {
        assert!((value.as_f64().unwrap() - wanted).abs() < 1e-6, "{told}");
    };
    near(&told["delay"]["delay"], 0.1);
    near(&told["delay"]["jitter"], 0.01);
    near(&told["loss-random"]["loss"], 0.01);
    near(&told["duplicate"]["duplicate"], 0.005);
    near(&told["corrupt"]["corrupt"], 0.001);
    near(&told["reorder"]["reorder"], 0.25);
    assert_eq!(told["gap"], 1, "{told}");
    assert_eq!(told["limit"], 137_500, "{told}");
    // Options that are no longer requested are cleared, although the qdisc stays.
    shape(&host, "--delay 50ms");
    let told = netem(&blue);
    near(&told["delay"]["delay"], 0.05);
    for gone in ["loss-random", "duplicate", "corrupt", "reorder"] {
        assert!(told.get(gone).is_none(), "{gone}: {told}");
    }
    // Options that were added by hand are detected and removed.
    blue.sh("tc qdisc change dev eth1 root handle 6e70: netem delay 50ms rate 1mbit loss 1% 25%");
    host.netpipe("check").status(1).stdout_has("differs from the record");
    host.netpipe("check --repair").status(0);
    host.netpipe("check").status(0);
    assert!(netem(&blue).get("rate").is_none());
}

#[test]
fn rate_and_delay_can_be_combined_and_removed_separately() {
    if !needs("netem") {
        return;
    }
    let (host, blue, red) = setup_bridged_containers();
    let before = host.snapshot();
    assert!(blue.eventually_reaches("10.0.0.6"));
    let kinds = || -> Vec<String> {
        let all = list_qdiscs(&blue, "eth1");
        all.iter()
            .map(|one| {
                let place = one["parent"].as_str().unwrap_or("root");
                format!(
                    "{} {} {place}",
                    one["kind"].as_str().unwrap(),
                    one["handle"].as_str().unwrap()
                )
            })
            .collect()
    };
    let (late, narrow) = ("netem 6e70: root", "tbf 6e71: root");
    let both = [late, "tbf 6e71: 6e70:1"];
    for (options, wanted) in [
        ("--rate 8mbit", vec![narrow]),
        ("--rate 8mbit --delay 100ms", both.to_vec()),
        ("--delay 100ms", vec![late]),
        ("--rate 4mbit --delay 50ms", both.to_vec()),
        ("--rate 8mbit", vec![narrow]),
        ("--rate 8mbit --delay 100ms", both.to_vec()),
    ] {
        shape(&host, options);
        assert_eq!(kinds(), wanted, "{options}");
    }
    is_so(&host, "--rate 8mbit --delay 100ms");
    let told = ping(&blue, "-c 2 -i 0.2");
    assert!(least(&told) >= 100.0, "{told}");
    let time = measure_transfer_time(blue.namespaces(), red.namespaces(), "10.0.0.6", 1_000_000);
    assert!(time.as_secs_f64() > 0.9, "{time:?}");
    // A missing or replaced child qdisc is repaired.
    for damage in [
        "tc qdisc del dev eth1 parent 6e70:1",
        "tc qdisc replace dev eth1 parent 6e70:1 handle 7: pfifo",
    ] {
        blue.sh(damage);
        host.netpipe("check").status(1);
        host.netpipe("check --repair").status(0);
        assert_eq!(kinds(), both, "{damage}");
    }
    host.netpipe("shape netns:blue eth1 --clear").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_kernel_without_netem_is_reported() {
    if !needs_no("netem") {
        return;
    }
    let (host, _blue, _red) = setup_bridged_containers();
    let before = host.snapshot();
    host.netpipe("shape netns:blue eth1 --delay 100ms")
        .status(1)
        .stderr_has("kernel has no netem support")
        .stderr_has("hint: modprobe sch_netem");
    before.assert_same(&host.snapshot());
    // The previous shaping is restored.
    host.netpipe("shape netns:blue eth1 --rate 8mbit").status(0);
    let before = host.snapshot();
    host.netpipe("shape netns:blue eth1 --rate 4mbit --loss 1%").status(1);
    before.assert_same(&host.snapshot());
}
