//! Two hosts on one etcd never assign an address twice.

use std::collections::BTreeSet;

use super::{RELEASES, Scene};
use crate::dhcp::server::LoggingProcess;
use crate::support::server::{Etcd35, Netpipe};

#[test]
fn two_hosts_never_get_one_address() {
    const EACH: usize = 6;
    for &release in RELEASES {
        let scene = Scene::new(release, 2);
        scene.netpipe(1, "network add lab --subnet 10.1.0.0/24 --bridge br0").status(0);
        let name = |number: usize| format!("c{number}");
        for host in [1, 2] {
            for number in 0..EACH {
                scene.site(host).host.add_container(&name(number));
            }
        }
        // Run all attaches at once, alternating between the hosts.
        let calls: Vec<_> = (0..EACH)
            .flat_map(|number| [(1, number), (2, number)])
            .map(|(host, number)| {
                let line = format!("attach netns:{} net:lab auto --json", name(number));
                scene.call(host, line).spawn_piped()
            })
            .collect();
        let addresses: Vec<String> = calls
            .into_iter()
            .map(|call| {
                let output = call.wait_with_output().unwrap();
                let err = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "{err}");
                let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
                report["addresses"][0].as_str().unwrap().to_owned()
            })
            .collect();
        let distinct: BTreeSet<_> = addresses.iter().collect();
        assert_eq!(distinct.len(), 2 * EACH, "{addresses:?}");

        // An explicit address is refused to the second host, with an error that names its owner.
        scene.site(1).host.add_container("web");
        scene.site(2).host.add_container("web");
        scene.netpipe(1, "attach netns:web net:lab 10.1.0.77/24").status(0);
        scene
            .netpipe(2, "attach netns:web net:lab 10.1.0.77/24")
            .status(3)
            .stderr_has("of host `h1`");
        // `gc` and `check` concern only their own host.
        scene.netpipe(2, "gc").status(0);
        scene.netpipe(1, "check").status(0);
        scene.netpipe(2, "check").status(0);
        scene.netpipe(1, "detach netns:web").status(0);
        scene.netpipe(2, "attach netns:web net:lab 10.1.0.77/24").status(0);
    }
}

#[test]
fn bridges_of_one_name_are_kept_apart_by_their_networks() {
    let scene = Scene::new(Etcd35, 2);
    for host in [1, 2] {
        scene.site(host).host.add_container("web");
        scene.site(host).host.add_container("db");
        let line = format!("attach netns:web br0 10.1.0.5/24 --network site{host}");
        scene.netpipe(host, line).status(0);
    }
    for host in [1, 2] {
        scene
            .netpipe(host, "attach netns:db br0 10.1.0.5/24")
            .status(3)
            .stderr_has(&format!("of network `site{host}` belongs to"));
    }
}

#[test]
fn conflicting_or_newer_records_of_other_hosts_get_clear_errors() {
    let scene = Scene::new(Etcd35, 2);
    scene.netpipe(1, "network add lab --subnet 10.1.0.0/24 --bridge br0").status(0);
    scene.site(1).host.add_container("web");
    scene.site(2).host.add_container("web");
    let line = "attach netns:web net:lab 10.1.0.77/24";

    // Another machine has the name already.
    let other = r#"{"version":1,"machine":"another"}"#;
    scene.etcdctl(&format!("put /netpipe/v1/hosts/h2 {other}"));
    let before = scene.keys();
    scene
        .netpipe(2, line)
        .status(3)
        .stderr_has("another host has the name `h2` in this store")
        .stderr_has("--host-name")
        .stderr_has("netpipe kv del /netpipe/v1/hosts/h2");
    assert_eq!(scene.keys(), before);
    scene.etcdctl("del /netpipe/v1/hosts/h2");

    // A network from a newer netpipe does not prevent the use of the others.
    scene.etcdctl(r#"put /netpipe/v1/networks/new {"version":99}"#);
    scene.netpipe(2, line).status(0);
    scene
        .netpipe(2, "attach netns:web net:new 10.9.0.1/24")
        .status(1)
        .stderr_has("/networks/new` has version 99");

    // The owner must be detached on its own host, although this host has a container of the same name.
    scene
        .netpipe(1, line)
        .status(3)
        .stderr_has("free it on host `h2`: netpipe detach netns:web eth");
}

#[test]
fn names_resolve_across_hosts() {
    let scene = Scene::new(Netpipe, 2);
    scene.site(1).host.add_container("web");
    scene.netpipe(1, "attach netns:web br0 10.0.0.5/24").status(0);
    let db = scene.site(2).host.add_container("db");
    scene.netpipe(2, "bridge add br0 --address 10.0.0.1/24").status(0);
    scene.netpipe(2, "attach netns:db br0 10.0.0.6/24").status(0);
    let agent = LoggingProcess::start(scene.call(2, "agent").env("NETPIPE_LOG", "netpipe=info"));
    agent.wait_for_line("DNS is answered");
    // The first answer may come before the store's.
    let ask = "until busybox nslookup -type=a web. 10.0.0.1 | grep 10.0.0.5; do :; done";
    db.sh(&format!("timeout 60 sh -c '{ask}'"));
}

#[test]
fn without_a_fabric_a_tenants_name_resolves_to_the_local_replica() {
    let scene = Scene::new(Netpipe, 2);
    for (host, name, last) in [(1, "far", 5), (2, "near", 6)] {
        scene.site(host).host.add_container(name);
        scene.netpipe(host, "network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
        let attach = format!("attach netns:{name} net:shop 10.1.0.{last}/24 --alias web");
        scene.netpipe(host, &attach).status(0);
    }
    let _agent = LoggingProcess::start(scene.call(2, "agent"));
    let near = scene.site(2).host.get_container("near");
    let ask = "until busybox nslookup -type=a far. 10.1.0.1 | grep 10.1.0.5; do :; done";
    near.sh(&format!("timeout 60 sh -c '{ask}'"));

    let answer = near.sh("busybox nslookup -type=a web. 10.1.0.1");
    assert!(answer.contains("10.1.0.6") && !answer.contains("10.1.0.5"), "{answer}");
}
