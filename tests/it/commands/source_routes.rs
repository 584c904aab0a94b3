//! `--route …,table=N`: packets from an attachment's addresses use a separate routing table.

use crate::support::{Container, Host};

const ATTACH: &str = "attach netns:blue br0 10.0.0.5/24 --route default,via=10.0.0.1,table=100 \
                      --route 10.9.0.0/16,via=10.0.0.2,table=100";

fn rules(blue: &Container) -> Vec<String> {
    let all = blue.sh("ip rule; ip -6 rule");
    let own = all.lines().filter_map(|line| line.split_once("from 10.0."));
    own.map(|(_, rest)| rest.trim().to_owned()).collect()
}

fn way(blue: &Container, to: &str) -> String {
    blue.sh(&format!("ip route get {to} from 10.0.0.5"))
}

#[test]
fn replies_leave_through_the_interface_of_their_source_address() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    crate::support::fixtures::add_default_uplink(&blue);
    let before = host.snapshot();
    host.netpipe(ATTACH).status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0);
    assert_eq!(rules(&blue), ["0.5 lookup 100"]);
    assert!(way(&blue, "203.0.113.9").contains("via 10.0.0.1 dev eth1"));
    assert!(way(&blue, "10.9.0.1").contains("via 10.0.0.2 dev eth1"));
    assert!(!way(&blue, "10.0.0.6").contains("via"));
    assert!(blue.sh("ip route get 203.0.113.9").contains("dev up0"));
    assert!(red.eventually_reaches("10.0.0.5"));
    host.netpipe(ATTACH).status(0).stdout_has("unchanged");
    host.netpipe("attach netns:blue br0 10.0.0.7/24 -i eth1").status(0);
    assert_eq!(rules(&blue).len(), 2);
    host.netpipe("detach netns:red").status(0);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(rules(&blue), Vec::<String>::new());
    before.assert_same(&host.snapshot());
}

#[test]
fn repair_restores_the_routes_and_the_rule() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe(ATTACH).status(0);
    let routes = || blue.sh("ip route show table 100");
    let before = routes();
    assert_eq!(before.lines().count(), 3, "{before}");
    blue.sh("ip rule del from 10.0.0.5 && ip route flush table 100");
    host.netpipe("check")
        .status(1)
        .stdout_has("not applied: ip route add default via 10.0.0.1 dev eth1 table 100")
        .stdout_has("not applied: ip rule add from 10.0.0.5 table 100");
    host.netpipe("check --repair").status(0);
    assert_eq!((routes(), rules(&blue)), (before, vec!["0.5 lookup 100".into()]));
    host.netpipe("check").status(0);
}

#[test]
fn each_interface_has_a_table_of_its_own() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe(ATTACH).status(0);
    let before = host.snapshot();
    let second = |table: u32| {
        format!("attach netns:blue br1 10.1.0.5/24 --route default,via=10.1.0.1,table={table}")
    };
    let taken = "table 100 already has the route `default via 10.0.0.1 dev eth1`";
    host.netpipe(second(100))
        .status(3)
        .stderr_has(taken)
        .stderr_has("hint: use another table for this interface");
    before.assert_same(&host.snapshot());
    host.netpipe(second(101)).status(0);
    let way = blue.sh("ip route get 192.0.2.1 from 10.1.0.5");
    assert!(way.contains("via 10.1.0.1 dev eth2"), "{way}");
    // An earlier release could write this record, and then left the route out.
    host.rewrite_store_values(|value| value.replace("table=101", "table=100"));
    host.netpipe("check --repair")
        .status(1)
        .stdout_has("netns:blue eth2: not repaired")
        .stdout_has(taken);
}

#[test]
fn a_table_route_needs_a_source_address_of_its_family() {
    let host = Host::new();
    host.add_container("blue");
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 fd00::5/64 --route default,via=10.0.0.1,table=100")
        .status(2)
        .stderr_has("needs an address of the same family");
    before.assert_same(&host.snapshot());
}
