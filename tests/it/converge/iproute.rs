//! Repairs do not undo what `netpipe route`, `rule` and `tc` delete or change.

use super::agent::Agent;
use super::{make, wired};
use crate::support::Host;

const ATTACH: &str = "attach netns:web br0 10.0.0.5/24@10.0.0.1 --route 10.8.0.0/16,via=10.0.0.2 \
     --route 10.9.0.0/16,via=10.0.0.3,table=7";

fn read_routing(host: &Host) -> String {
    host.sh("(ip -4 -n web route show table all; ip -n web rule) | \
         grep -v local | sed 's/ proto [a-z]*//' | sort")
}

#[test]
fn a_default_route_that_pipework_deletes_stays_deleted() {
    let host = wired();
    host.add_container("web");
    let attach = "pipework eth0 netns:web 192.168.7.20/24@192.168.7.9";
    make(&host, &[attach]);
    let agent = Agent::start_settled(&host);

    let delete = "pipework route netns:web del default";
    make(&host, &[delete]);
    agent.settle();
    make(&host, &["check --repair"]);
    assert_eq!(host.sh("ip -n web route show default"), "");
    host.netpipe(delete).status(2).stderr_has("No such process");

    // The script can run again.
    make(&host, &[attach, delete]);
}

#[test]
fn route_and_rule_edits_survive_repairs_and_a_recreated_link() {
    for edit in [
        "route netns:web del default",
        "route netns:web replace default via 10.0.0.9",
        "route netns:web d 10.8.0.0/16",
        "route netns:web change 10.8.0.0/16 via 10.0.0.9",
        "route netns:web del 10.9.0.0/16 table 7",
        "route netns:web del 10.0.0.0/24",
        "route netns:web flush table main",
        "rule netns:web del from 10.0.0.5 table 7",
    ] {
        let host = Host::new();
        host.add_container("web");
        make(&host, &[ATTACH, edit]);
        let edited = read_routing(&host);
        make(&host, &["check"]);

        for damage in ["ip -n web link set eth1 mtu 1400", "ip -n web link del eth1"] {
            host.sh(damage);
            make(&host, &["check --repair", "check"]);
            assert_eq!(read_routing(&host), edited, "{edit}; {damage}");
        }
    }
}

#[test]
fn other_drift_is_repaired_and_a_route_edit_can_be_reverted() {
    let host = Host::new();
    host.add_container("web");
    make(&host, &[ATTACH]);
    let whole = read_routing(&host);

    for take_back in ["route netns:web add default via 10.0.0.1", ATTACH] {
        host.sh("ip -n web route del 10.8.0.0/16");
        make(&host, &["route netns:web del default", "check --repair"]);
        host.sh("ip -n web route | grep 10.8.0.0/16 && ! ip -n web route | grep default");

        make(&host, &[take_back]);
        host.sh("ip -n web route del default");
        make(&host, &["check --repair"]);
        assert_eq!(read_routing(&host), whole, "{take_back}");
    }
}

#[test]
fn shaping_that_tc_deletes_stays_deleted_until_it_is_requested_again() {
    let host = Host::new();
    host.add_container("web");
    let shape = "shape netns:web eth1 --rate 1mbit";
    let delete = "tc netns:web qdisc del dev eth1 root";
    make(&host, &[ATTACH, shape, delete, "check --repair"]);
    host.sh("! tc -n web qdisc | grep tbf");

    make(&host, &[shape]);
    host.sh("tc -n web qdisc del dev eth1 root");
    make(&host, &["check --repair"]);
    host.sh("tc -n web qdisc | grep tbf");
}

const EDITS: [&str; 6] = [
    "route netns:web del default",
    "route netns:web replace default via 10.0.0.9",
    "route netns:web del 10.8.0.0/16",
    "route netns:web replace 10.8.0.0/16 via 10.0.0.9",
    "route netns:web replace 10.9.0.0/16 via 10.0.0.9 table 7",
    "rule netns:web del from 10.0.0.5 table 7",
];

#[track_caller]
fn assert_routing_lasts(host: &Host, expected: &str, context: &str) {
    assert_eq!(read_routing(host), expected, "{context}");
    make(host, &["check"]);
    host.sh("ip -n web link del eth1");
    make(host, &["check --repair"]);
    assert_eq!(read_routing(host), expected, "{context}, with a new link");
}

#[test]
fn attach_exact_discards_route_edits() {
    let host = Host::new();
    host.add_container("web");
    let other_gateways =
        ATTACH.replace("@10.0.0.1", "@10.0.0.4").replace("via=10.0.0.", "via=10.0.0.2");
    for attach in [ATTACH, &other_gateways, "attach netns:web br0 10.0.0.5/24"] {
        let exact = format!("{attach} --exact");
        make(&host, &[&exact]);
        let requested = read_routing(&host);
        for edit in EDITS {
            make(&host, &["detach netns:web --all", ATTACH, edit, &exact]);
            assert_routing_lasts(&host, &requested, &format!("{edit}; {exact}"));
        }
    }
}

#[test]
fn apply_discards_an_edit_only_if_the_file_changes_that_route() {
    let host = Host::new();
    host.add_container("web");
    let apply = |settings: &str| {
        let file = format!(
            "version: 1\nattachments: {{netns:web: {{link: br0, ifname: eth1, address: 10.0.0.5/24, {settings}}}}}\n"
        );
        host.command("apply --replace -f -").stdin_text(&file).run().status(0);
    };

    for edit in &EDITS[..2] {
        apply("gateway: 10.0.0.2");
        let requested = read_routing(&host);
        apply("gateway: 10.0.0.1");
        make(&host, &[edit]);
        let edited = read_routing(&host);

        apply("gateway: 10.0.0.1, mtu: 1400");
        assert_routing_lasts(&host, &edited, edit);
        apply("gateway: 10.0.0.2");
        assert_routing_lasts(&host, &requested, edit);
    }
}
