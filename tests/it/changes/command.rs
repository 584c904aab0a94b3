//! What `--exact` selects, prints and leaves alone.

use crate::support::{Host, needs};

#[test]
fn exact_selects_the_only_attachment_or_the_only_one_on_the_link() {
    let host = Host::new();
    let web = host.add_container("web");
    let attach = |words: &str| host.netpipe(format!("attach netns:web {words} --exact"));
    let addresses = || web.sh("ip -o -4 address show scope global | awk '{print $2, $4}' | sort");

    attach("br0 10.0.0.5/24").status(0).stdout_has("attached: ");
    attach("br0 10.0.0.5/24").status(0).stdout_has("unchanged: ");
    attach("br1 10.1.0.5/24").status(0);
    assert_eq!(addresses(), "eth1 10.1.0.5/24\n");

    attach("br2 10.2.0.5/24 -i eth2").status(0);
    attach("br2 10.2.0.7/24").status(0);
    assert_eq!(addresses(), "eth1 10.1.0.5/24\neth2 10.2.0.7/24\n");

    attach("br2 10.3.0.5/24 -i eth3").status(0);
    let before = host.snapshot();
    for link in ["br2", "br4"] {
        attach(&format!("{link} 10.4.0.5/24")).status(2).stderr_has("pass -i");
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn a_veth_pair_is_selected_by_its_other_end() {
    let host = Host::new();
    let web = host.add_container("web");
    let _peers = ["db", "cache"].map(|name| host.add_container(name));
    for words in [
        "br0 10.0.0.5/24 -i eth1",
        "veth:netns:db 10.1.0.1/24 -i eth2",
        "veth:netns:cache 10.2.0.1/24 -i eth3",
    ] {
        host.netpipe(format!("attach netns:web {words}")).status(0);
    }

    host.netpipe("attach netns:web veth:netns:db 10.1.0.7/24 --exact").status(0);
    assert_eq!(
        web.sh("ip -o -4 address show scope global | awk '{print $2, $4}' | sort"),
        "eth1 10.0.0.5/24\neth2 10.1.0.7/24\neth3 10.2.0.1/24\n"
    );
}

#[test]
fn exact_and_its_dry_run_print_the_removed_values() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add eth0 up type veth peer name far0; ip link set far0 up; ip address add 192.0.2.1/24 dev eth0");

    for (command, option, value) in [
        ("network add lab --subnet 10.1.0.0/24", "exclude", "10.1.0.9"),
        ("bridge add br0", "address", "10.0.0.1/24"),
        ("tunnel add vxlan wan --vni 7 --remote 192.0.2.2 --bridge br0", "remote", "192.0.2.3"),
        ("attach netns:web br0 10.0.0.5/24", "route", "10.7.0.0/24"),
    ] {
        host.netpipe(format!("{command} --{option} {value} --exact")).status(0);
        for flags in ["--exact --dry-run", "--exact"] {
            host.netpipe(format!("{command} {flags}")).status(0).stdout_has(value);
        }
        host.netpipe(format!("{command} --exact --dry-run")).status(0).stdout("");
    }
}

#[test]
fn exact_keeps_traffic_shaping() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    host.netpipe("shape netns:web --rate 10mbit").status(0);

    for link in ["br0", "br1"] {
        host.netpipe(format!("attach netns:web {link} 10.0.0.7/24 --exact")).status(0);
        let queues = host.sh("tc qdisc; nsenter --net=/run/netns/web tc qdisc");
        assert!(queues.contains("rate 10Mbit"), "{queues}");
    }
}

#[test]
fn a_service_is_removed_when_its_last_backend_leaves() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.netpipe("network add shop --tenant acme --subnet 10.0.0.0/24").status(0);
    for name in ["web", "db"] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:shop --service former")).status(0);
    }

    host.netpipe("attach netns:web net:shop --service current --exact").status(0);
    host.netpipe("service list").status(0).stdout_has("former");

    host.netpipe("attach netns:db net:shop --exact").status(0);
    for list in ["service list", "ip list"] {
        host.netpipe(list).status(0).stdout_has("current").stdout_lacks("former");
    }
    host.netpipe("check").status(0);
}
