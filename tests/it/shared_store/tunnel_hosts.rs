//! Without a fabric or agents, `check --repair` makes tunnels follow the hosts of a shared store.

use std::collections::BTreeSet;

use super::Scene;
use crate::support::server::Netpipe;
use crate::support::{RunOutput, needs};

const FOREIGN: &str = "192.0.9.2";

impl Scene {
    /// Gives a host the address 192.0.`subnet`.`last`, and leads that subnet to it.
    fn renumber(&self, number: usize, subnet: usize, last: u8) {
        self.wan.router_sh(&format!(
            "ip -4 address flush dev to{number}; ip address add 192.0.{subnet}.1/24 dev to{number}"
        ));
        self.site(number).host.sh(&format!(
            "ip -4 address flush dev up0; ip address add 192.0.{subnet}.{last}/24 dev up0; \
             ip route replace default via 192.0.{subnet}.1"
        ));
    }

    /// Applies a topology with these tunnels on h1.
    #[track_caller]
    fn apply_tunnels(&self, tunnels: &str, options: &str) -> RunOutput {
        let path = self.site(1).host.directory().join("site.yaml");
        std::fs::write(&path, format!("version: 1\nname: site\ntunnels:\n  {tunnels}\n")).unwrap();
        self.netpipe(1, format!("apply -f {} {options}", path.display())).status(0)
    }

    /// Asserts that the links and ports of h1 send to exactly these addresses.
    #[track_caller]
    fn assert_h1_sends_to(&self, expected: &[&str]) {
        let host = &self.site(1).host;
        let mut text = host.sh("ip -d link; bridge fdb");
        if host.ovs_rundir().is_some() {
            text += &host.vsctl("show");
        }
        let words = text.split(|character: char| !character.is_ascii_digit() && character != '.');
        let remotes = words.filter(|word| word.starts_with("192.0.") && *word != "192.0.1.2");
        assert_eq!(
            BTreeSet::from_iter(remotes),
            BTreeSet::from_iter(expected.iter().copied()),
            "{text}"
        );
    }

    #[track_caller]
    fn repair(&self, hosts: &[usize]) {
        for &number in hosts {
            self.netpipe(number, "check --repair").status(0);
        }
    }
}

/// `id` is `key` or `vni`.
fn a_mesh_follows(kind: &str, id: &str, bridge: &str) {
    let scene = Scene::new(Netpipe, 3);
    if bridge.starts_with("ovs") {
        scene.site(1).host.start_ovs();
    }
    // h1 is first, so it cannot know yet that its peers are hosts.
    let file = format!(
        "wan: {{kind: {kind}, {id}: 7, bridge: {bridge}, remote: [192.0.2.2, 192.0.3.2, {FOREIGN}]}}"
    );
    scene.apply_tunnels(&file, "");
    for number in [2, 3] {
        let host = &scene.site(number).host;
        if bridge.starts_with("ovs") {
            host.start_ovs();
        }
        let add = format!("tunnel add {kind} wan --{id} 7 --bridge {bridge} --remote 192.0.1.2");
        scene.netpipe(number, add).status(0);
    }
    let assert_file_keeps = |peers: &[&str]| {
        scene.assert_h1_sends_to(peers);
        for options in ["", "--prune"] {
            scene.apply_tunnels(&file, options);
            scene.assert_h1_sends_to(peers);
        }
        scene.netpipe(1, "tunnel del wan").status(0);
        scene.apply_tunnels(&file, "");
        scene.assert_h1_sends_to(peers);
        scene.netpipe(1, "check").status(0);
    };

    scene.renumber(2, 2, 44);
    scene.repair(&[2]);
    for command in ["check", "status"] {
        scene
            .netpipe(1, command)
            .status(1)
            .stdout_has("it sends to 192.0.2.2, but host `h2` is at 192.0.2.44");
    }
    scene.repair(&[1]);
    assert_file_keeps(&["192.0.2.44", "192.0.3.2", FOREIGN]);

    scene.netpipe(1, "host del h3").status(0);
    scene.apply_tunnels(&file, "");
    assert_file_keeps(&["192.0.2.44", FOREIGN]);

    // A host that returns writes its records back.
    scene.renumber(3, 3, 55);
    scene.repair(&[3, 1]);
    scene.assert_h1_sends_to(&["192.0.2.44", "192.0.3.55", FOREIGN]);

    scene.apply_tunnels(&file, "").stderr_has("netpipe tunnel peer add wan 192.0.2.2");
    scene.netpipe(1, "tunnel peer add wan 192.0.2.2").status(0);
    scene.repair(&[1]);
    scene.apply_tunnels(&file, "");
    scene.assert_h1_sends_to(&["192.0.2.2", "192.0.2.44", "192.0.3.55", FOREIGN]);
}

#[test]
fn a_vxlan_mesh_follows_its_hosts() {
    if needs("vxlan") {
        a_mesh_follows("vxlan", "vni", "br0");
    }
}

#[test]
fn a_gre_mesh_follows_its_hosts() {
    if needs("gretap") {
        a_mesh_follows("gretap", "key", "br0");
    }
}

#[test]
fn a_geneve_mesh_follows_its_hosts() {
    if needs("geneve") {
        a_mesh_follows("geneve", "vni", "br0");
    }
}

#[test]
fn a_mesh_on_open_vswitch_follows_its_hosts() {
    a_mesh_follows("vxlan", "vni", "ovs0");
}

#[test]
fn a_tunnel_waits_for_its_only_host() {
    if !needs("vxlan") {
        return;
    }
    let scene = Scene::new(Netpipe, 2);
    let file = "wan: {kind: vxlan, vni: 7, bridge: br0, remote: 192.0.2.2}";
    scene.apply_tunnels(file, "");
    scene.netpipe(2, "tunnel add vxlan wan --vni 7 --bridge br0 --remote 192.0.1.2").status(0);
    // This tunnel has no counterpart on h2.
    scene.netpipe(1, "tunnel add vxlan pair --vni 8 --remote 192.0.2.2").status(0);

    scene.netpipe(1, "host del h2").status(0);
    scene.repair(&[1]);
    scene.assert_h1_sends_to(&[]);
    scene.apply_tunnels(file, "--prune");
    scene.netpipe(1, "tunnel del wan").status(0);
    scene.apply_tunnels(file, "");
    scene.netpipe(1, "tunnel add vxlan wan --ttl 9").status(0);
    scene.assert_h1_sends_to(&[]);
    for command in ["check", "export", "graph", "gc"] {
        scene.netpipe(1, command).status(0);
    }
    scene.netpipe(1, "tunnel show wan").stdout_has("waiting");
    let peers = scene.netpipe(1, "tunnel peer list wan --json").json();
    assert_eq!(peers[0]["host"], "h2");
    assert_eq!(peers[0]["absent"], true);
    scene.netpipe(1, "tunnel del pair").status(0);

    scene.repair(&[2, 1]);
    let containers = [1, 2].map(|number| {
        let container = scene.site(number).host.add_container("web");
        let attach = format!("attach netns:web br0 10.0.0.{number}/24");
        scene.netpipe(number, attach).status(0);
        container
    });
    assert!(containers[0].eventually_reaches("10.0.0.2"));
}

#[test]
fn two_ends_of_a_tunnel_swap_their_addresses() {
    if !needs("vxlan") {
        return;
    }
    let scene = Scene::new(Netpipe, 2);
    let containers = [1, 2].map(|number| {
        let remote = scene.site(3 - number).underlay_ip(false);
        let add = format!("tunnel add vxlan wan --vni 7 --bridge br0 --remote {remote}");
        scene.netpipe(number, add).status(0);
        let container = scene.site(number).host.add_container("web");
        let attach = format!("attach netns:web br0 10.0.0.{number}/24");
        scene.netpipe(number, attach).status(0);
        container
    });
    scene.repair(&[1]);
    assert!(containers[0].eventually_reaches("10.0.0.2"));

    scene.renumber(1, 2, 2);
    scene.renumber(2, 1, 2);
    scene.repair(&[1, 2, 1]);
    assert!(containers[0].eventually_reaches("10.0.0.2"));
}

#[test]
fn routed_tunnels_with_one_key_follow_hosts_that_swap() {
    if !needs("gre") {
        return;
    }
    let scene = Scene::new(Netpipe, 3);
    for number in [2, 3] {
        let add = format!("tunnel add gre to1 --remote 192.0.1.2 --address 10.255.{number}.2/24");
        scene.netpipe(number, add).status(0);
    }
    let file = "to2: {kind: gre, remote: 192.0.2.2, address: 10.255.2.1/24}\n  \
                to3: {kind: gre, remote: 192.0.3.2, address: 10.255.3.1/24}";
    scene.apply_tunnels(file, "");

    scene.renumber(2, 3, 2);
    scene.renumber(3, 2, 2);
    scene.repair(&[2, 3, 1]);
    scene.apply_tunnels(file, "--prune");
    for number in [2, 3] {
        let ping = format!("ping -n -c 1 -w 10 10.255.{number}.2");
        scene.site(1).host.sh(&ping);
    }
}
