//! VLANs on a bridge of Open vSwitch.

use crate::support::{Container, Host, poll, tcp_transfer};

fn host() -> Host {
    let host = Host::new();
    host.start_ovs();
    host
}

/// Captures the container's frames that match `filter` while `meanwhile` runs.
fn sees(container: &Container, filter: &str, meanwhile: impl FnOnce()) -> String {
    let directory = tempfile::tempdir().unwrap();
    // AppArmor lets tcpdump write files with this extension.
    let file = directory.path().join("frames.pcap").display().to_string();
    container.sh(&format!(
        "tcpdump -U -n -e -i eth1 -w {file} '{filter}' >{file}.log 2>&1 & echo $! >{file}.pid; \
         while ! grep -q 'listening on' {file}.log; do :; done"
    ));
    meanwhile();
    container.sh(&format!(
        "kill $(cat {file}.pid); while kill -0 $(cat {file}.pid) 2>/dev/null; do :; done; \
         tcpdump -n -e -r {file} 2>/dev/null"
    ))
}

fn mac(container: &Container) -> String {
    let words = container.sh("ip -br link show eth1");
    words.split_whitespace().nth(2).unwrap().to_owned()
}

#[test]
fn vlans_with_the_same_addresses_are_isolated() {
    let host = host();
    let names = ["a10", "b10", "a20", "b20"];
    let all: Vec<_> = names.iter().map(|name| host.add_container(name)).collect();
    for (name, vlan, ip) in [
        ("a10", 10, "10.0.0.1"),
        ("b10", 10, "10.0.0.2"),
        ("a20", 20, "10.0.0.1"),
        ("b20", 20, "10.0.0.2"),
    ] {
        host.netpipe(format!("attach netns:{name} ovs0 {ip}/24 --vlan {vlan} --no-register"))
            .status(0);
    }
    let [a10, b10, a20, b20] = &all[..] else {
        panic!("four containers");
    };
    // Each VLAN has connectivity, and sees none of the other's broadcasts.
    let seen = sees(b20, "arp or icmp or icmp6", || {
        a10.sh("ip neigh flush all; ping -n -q -c 2 -i 0.2 10.0.0.2");
        a10.try_sh("ping -n -q -c 1 -W 1 10.0.0.99");
        a10.try_sh("ping -n -q -c 1 -W 1 -b 10.0.0.255");
    });
    let own = mac(a10);
    assert!(!seen.contains(&own), "{seen}");
    let seen = sees(b10, "icmp", || {
        a20.sh("ping -n -q -c 2 -i 0.2 10.0.0.2");
    });
    let own = mac(a20);
    assert!(!seen.contains(&own), "{seen}");
    tcp_transfer::assert_transfers(a10.namespaces(), b10.namespaces(), "10.0.0.2");
    tcp_transfer::assert_transfers(b20.namespaces(), a20.namespaces(), "10.0.0.1");
    let shown = host.netpipe("show netns:a10 --json").json();
    assert_eq!(shown[0]["vlan"], "10");
}

#[test]
fn a_port_without_a_vlan_carries_only_untagged_frames() {
    let host = host();
    let [web, plain, second] = ["web", "plain", "second"].map(|name| host.add_container(name));
    host.netpipe("attach netns:web ovs0 10.0.0.5/24 --vlan 10").status(0);
    host.netpipe("attach netns:plain ovs0 10.9.0.1/24 --host-ifname plain0").status(0);
    host.netpipe("attach netns:second ovs0 10.9.0.2/24").status(0);
    let hears_vlan = || {
        let seen = sees(&plain, "arp or (vlan and arp)", || {
            web.try_sh("ip neigh flush all; ping -n -q -c 1 -W 1.2 10.0.0.99");
        });
        seen.contains("10.0.0.99")
    };
    assert!(!hears_vlan());
    assert!(second.eventually_reaches("10.9.0.1"));

    // 0.6.0 left the port like this.
    host.vsctl("clear Port plain0 trunks");
    poll::until("the port is a trunk", hears_vlan);
    let row = host.vsctl("get Port plain0 _uuid");
    host.netpipe("check").status(1).stdout_has("port `plain0` is in all VLANs");
    host.netpipe("check --repair").status(0);
    poll::until("the port has left the VLAN", || !hears_vlan());
    assert_eq!(host.vsctl("get Port plain0 _uuid"), row);

    host.vsctl("set Port plain0 tag=10");
    host.netpipe("check --repair").status(0);
    poll::until("the administrator's tag holds", hears_vlan);
}

#[test]
fn attach_with_another_vlan_changes_the_ports_tag() {
    let host = host();
    host.add_container("blue");
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24 -i eth1 --vlan 10").status(0);
    host.netpipe("attach netns:blue ovs0 10.0.0.5/24 -i eth1 --vlan 20").status(0);
    assert_eq!(host.vsctl("--columns=tag find Port tag=20").lines().count(), 1);
}

#[test]
fn a_trunk_carries_its_vlans_tagged_and_no_others() {
    let host = host();
    let router = host.add_container("router");
    let (a10, a20, a30) =
        (host.add_container("a10"), host.add_container("a20"), host.add_container("a30"));
    host.netpipe("attach netns:router ovs0 none --trunk 10,20,native=5").status(0);
    for (name, vlan) in [("a10", 10), ("a20", 20), ("a30", 30)] {
        host.netpipe(format!("attach netns:{name} ovs0 10.0.{vlan}.1/24 --vlan {vlan}")).status(0);
    }
    let a5 = host.add_container("a5");
    host.netpipe("attach netns:a5 ovs0 10.0.5.1/24 --vlan 5").status(0);
    let seen = sees(&router, "arp or (vlan and arp)", || {
        for (container, vlan) in [(&a10, 10), (&a20, 20), (&a30, 30), (&a5, 5)] {
            container.try_sh(&format!("ping -n -q -c 1 -W 1 10.0.{vlan}.99"));
        }
    });
    let has = |address: &str, tag: Option<&str>| {
        seen.lines().any(|line| {
            line.contains(&format!("who-has {address}"))
                && tag.map_or(!line.contains("802.1Q"), |tag| line.contains(tag))
        })
    };
    assert!(has("10.0.10.99", Some("vlan 10,")), "{seen}");
    assert!(has("10.0.20.99", Some("vlan 20,")), "{seen}");
    assert!(has("10.0.5.99", None), "{seen}");
    assert!(!seen.contains("10.0.30.99"), "{seen}");
}

#[test]
fn vlan_add_checks_that_an_ovs_trunk_carries_the_vlan() {
    let host = host();
    host.sh("ip link add eth1 type veth peer name far");
    host.netpipe("bridge add ovs0 --port eth1").status(0);
    let add = || host.netpipe("vlan add ovs0 eth1 10");
    add().status(0).stdout_has("unchanged");
    host.netpipe("vlan del ovs0 eth1 10").status(3);
    host.netpipe("vlan add ovs0 far 10").status(4);
    for narrower in ["trunks=20", "vlan_mode=access tag=5"] {
        host.vsctl(&format!("set port eth1 {narrower}"));
        let refused = add().status(3);
        let (_, remedy) = refused.err.split_once("ovs-vsctl ").unwrap();
        host.vsctl(remedy.trim());
        add().status(0);
    }
}
