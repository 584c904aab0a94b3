//! Hosts without a shared store never choose the same address in a VLAN that joins them.

use super::ovs_tunnel::setup_two_ovs_hosts;
use crate::plugin::cni::FakeCniRuntime;
use crate::support::needs;
use crate::support::wan::{Wan, WanHost};

fn attach_auto(site: &WanHost, name: &str, network: &str) -> String {
    site.host.add_container(name);
    let run = site.netpipe(format!("attach netns:{name} net:{network} auto")).status(0).stderr("");
    run.out.trim().rsplit_once(" with ").unwrap().1.to_owned()
}

/// Two networks have the same subnets, and `tunnel` carries at least the VLAN of the first.
fn assert_addresses_are_unique(wan: &Wan, bridge: &str, tunnel: &str) {
    let [one, two] = &wan.hosts[..] else {
        panic!("two hosts");
    };
    for (site, other) in [(one, two), (two, one)] {
        let remote = other.underlay_ip(false);
        site.netpipe(format!("tunnel add {tunnel} --remote {remote} --bridge {bridge}")).status(0);
        for (name, vlan) in [("acme", 10), ("emca", 20)] {
            site.netpipe(format!(
                "network add {name} --bridge {bridge} --vlan {vlan} --subnet 10.0.0.0/24 --subnet fd10::/64"
            ))
            .status(0);
        }
    }
    for (site, name, last) in [(one, "near", 101), (two, "far", 102)] {
        site.host.add_container(name);
        site.netpipe(format!("attach netns:{name} net:acme 10.0.0.{last}/24")).status(0);
    }
    assert!(one.host.get_container("near").eventually_reaches("10.0.0.102"));

    let first = attach_auto(one, "a", "acme");
    let second = attach_auto(two, "a", "acme");
    assert!(second.contains("10.0.0.2/") && second.contains("fd10::2/"), "{first}; {second}");
    assert_eq!(attach_auto(two, "b", "emca"), first);
    two.netpipe("attach netns:b net:acme 10.0.0.101/24 --same-subnet")
        .status(3)
        .stderr_has(&format!("replies for it on `{bridge}` in VLAN 10"));

    let ipam =
        serde_json::json!({ "type": "bridge", "ipam": { "type": "netpipe", "network": "acme" } });
    let runtime = FakeCniRuntime::new(&one.host, &ipam);
    let call = runtime.call("netpipe", "ADD", "one", "/run/netns/a");
    call.env("NETPIPE_HOST", "h1").run().status(0).stdout_has("10.0.0.3/24");
}

#[test]
fn addresses_are_unique_across_a_gre_trunk() {
    if needs("vlan_filtering") && needs("gretap") {
        assert_addresses_are_unique(&Wan::new(2, 1500), "br0", "gretap wan --trunk 10,20");
    }
}

#[test]
fn addresses_are_unique_across_an_access_tunnel() {
    if needs("vlan_filtering") && needs("vxlan") {
        assert_addresses_are_unique(&Wan::new(2, 1500), "br0", "vxlan wan --vni 7 --vlan 10");
    }
}

#[test]
fn addresses_are_unique_across_an_ovs_trunk() {
    let wan = setup_two_ovs_hosts();
    assert_addresses_are_unique(&wan, "ovs0", "vxlan wan --vni 7 --trunk 10,20");

    let site = &wan.hosts[0];
    site.host.sh("ip link set ovs0 down");
    site.host.add_container("late");
    site.netpipe("attach netns:late net:acme auto").status(1).stderr_has("ip link set ovs0 up");
}
