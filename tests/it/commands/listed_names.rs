//! `attach`, `detach` and `show` take the names that `ls` prints.

use crate::support::{Host, needs};

const ATTACH: &str = "attach netns:web br0 10.0.0.5/24 fd00::5/64 -i eth1 --host-ifname veth-web";

/// Names that identify only that attachment.
const OWN_NAMES: [&str; 4] = ["10.0.0.5", "10.0.0.5/24", "fd00:0::5", "veth-web"];

/// The names that other attachments may have too.
const COMMON_NAMES: [&str; 5] = ["eth1", "br0", "bridge:br0", "lab", "net:lab"];

fn create_host() -> Host {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24,fd00::/64 --gateway 10.0.0.1")
        .status(0);
    host.netpipe(ATTACH).status(0);
    host.netpipe("attach netns:web br1 10.1.0.5/24").status(0);
    host
}

#[test]
fn detach_takes_each_name_of_an_attachment() {
    let host = create_host();
    let after_target =
        OWN_NAMES.iter().chain(&COMMON_NAMES).map(|name| format!("netns:web {name}"));

    for words in after_target.chain(OWN_NAMES.map(String::from)) {
        let line = format!("detach {words}");
        host.netpipe(format!("{line} --dry-run")).status(0).stdout_has("veth-web");
        host.netpipe(&line)
            .status(0)
            .stdout("detached: netns:web eth1 from br0, freed 10.0.0.5/24,fd00::5/64\n");
        host.netpipe(&line).status(0).stdout_has("nothing to detach");
        host.netpipe(ATTACH).status(0);
    }
}

#[test]
fn detach_refuses_a_name_that_may_mean_several_attachments() {
    let host = create_host();
    host.netpipe("attach netns:web br1 none -i eth3").status(0);
    let before = host.snapshot();

    for name in COMMON_NAMES {
        // `lab` may also be a container that was removed.
        host.netpipe(["detach", name])
            .status(if name == "lab" { 0 } else { 2 })
            .stderr_has("netpipe detach netns:web eth1");
    }
    host.netpipe("detach netns:web br1").status(2).stderr_has("eth2, eth3");
    host.netpipe("detach 10.0.0.5 br1").status(2);
    host.netpipe("detach netns:web a/b").status(2);
    host.netpipe("detach netns:wbe net:lab").status(4);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_repeated_detach_spares_a_macvlan_whose_parent_has_that_name() {
    if !needs("macvlan") {
        return;
    }
    let host = create_host();
    host.sh("ip link add eth1 up type veth peer name lan0 && ip link set lan0 up");
    host.netpipe("attach netns:web eth1 none -i eth3").status(0);

    host.netpipe("detach netns:web eth1").status(0).stdout_has("eth1 from br0");
    host.netpipe("detach netns:web eth1").status(2).stderr_has("netpipe detach netns:web eth3");
    host.netpipe("detach netns:web macvlan:eth1").status(0).stdout_has("eth3 from eth1");
}

#[test]
fn show_takes_each_name_of_an_attachment() {
    let host = create_host();
    let expected = host.netpipe("show netns:web eth1").status(0).out;

    for name in OWN_NAMES.into_iter().chain(COMMON_NAMES) {
        host.netpipe(["show", name]).status(0).stdout(&expected);
        host.netpipe(["show", "netns:web", name]).status(0).stdout(&expected);
    }
    for words in ["10.0.0.6", "net:other", "netns:web net:other", "br0 eth2"] {
        host.netpipe(format!("show {words}")).status(4).stderr_has("nothing is attached");
    }
}

#[test]
fn show_names_the_owner_of_an_address_that_no_attachment_has() {
    let host = create_host();
    host.netpipe("bridge add br2 --address 10.2.0.1/24").status(0);
    host.netpipe("ip reserve lab 10.0.0.9").status(0);

    for (ip, owner) in
        [("10.2.0.1", "bridge:br2"), ("10.0.0.9", "reserved"), ("10.0.0.1", "gateway")]
    {
        host.netpipe(["show", ip]).status(4).stderr_has(owner);
    }
}

#[test]
fn each_end_of_a_veth_pair_owns_its_address() {
    let host = Host::new();
    host.add_container("left");
    host.add_container("right");
    host.netpipe("attach netns:left veth:netns:right 10.3.0.1/30 --peer-address 10.3.0.2/30")
        .status(0);

    let addresses = host.netpipe("ip list --json").json();
    assert_eq!(addresses[0]["owner"]["target"], "netns:left");
    assert_eq!(addresses[1]["owner"]["target"], "netns:right");

    let shown = host.netpipe("show 10.3.0.2 --json").status(0).json();
    assert_eq!(shown[0]["target"], "netns:right");
    assert_eq!(shown[0]["drift"], serde_json::json!([]));

    host.netpipe("detach netns:right veth:netns:left/eth1").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn attach_takes_the_name_of_a_network() {
    let host = create_host();
    host.add_container("db");
    host.netpipe("network add shop").status(0);
    host.netpipe("network add branch").status(0);

    for (words, link) in [
        ("shop", "net:shop"),
        ("shop auto", "net:shop"),
        ("branch", "net:branch"),
        ("lab 10.0.0.7/24", "br0"),
    ] {
        host.netpipe(format!("attach netns:db {words}"))
            .status(0)
            .stdout_has(&format!(" in {link} with 10."));
        host.netpipe("detach netns:db").status(0);
    }
    host.netpipe("attach netns:db my-project_default")
        .status(2)
        .stderr_has("net:my-project_default");
    host.netpipe("attach 10.0.0.5 shop").stderr_has("belongs to `netns:web`");

    // A host link takes precedence over a network of the same name.
    host.sh("ip link add lab up type bridge");
    host.netpipe("attach netns:db lab none").status(0).stdout_has(" in lab ");
}
