//! Access lists in a tenant's VLAN or layer 2 network.

use super::scene::AccessFixture;
use crate::support::needs;

/// Gives `owner` unrecorded addresses in the Nth network, as the endpoint `name`.
fn borrow(scene: &mut AccessFixture, name: &str, owner: &str, network: u8, last: u8) {
    let ips = [format!("10.{network}.0.{last}"), format!("fd00:{network}::{last}")];
    let container = scene.container(owner);
    container.sh(&format!(
        "ip address add {} dev eth1 && ip address add {} dev eth1 nodad preferred_lft 0",
        ips[0], ips[1]
    ));
    scene.add_addresses(name, container, ips.map(|ip| ip.parse().unwrap()));
}

fn the_networks_list_holds_for_every_source(scene: &mut AccessFixture, kind: &[&str]) {
    scene.add_network("flat", kind);
    scene.add_network("back", &[]);
    scene.attach("api", "flat", &[]);
    scene.attach("guest", "flat", &[]);
    scene.attach("db", "back", &["--in", "80 80/udp from api, 81 81/udp from net:flat"]);
    borrow(scene, "unknown", "guest", 1, 200);
    borrow(scene, "forged", "guest", 2, 200);
    let outbound = scene.open_connections("api world:80/tcp");
    let inside = scene.open_connections("api guest:80");

    scene.add_network("flat", &[kind, &["--out", "lan:80"]].concat());
    scene.assert_reachability(
        "api lan:80/tcp yes
         api lan:81 no
         api world:80 no
         unknown lan:80/tcp yes
         unknown world:80 no
         forged world:80 no     # an address of a network without a list
         db world:80 yes
         guest api:81 yes
         unknown api:81 yes
         api db:80 yes
         guest db:80 no
         unknown db:80 no
         unknown db:81 yes",
    );
    outbound.assert_closed();
    inside.assert_alive();
    scene.host.netpipe("check").status(0);
}

#[test]
fn vlan_accepts_an_outbound_list_and_refuses_others_with_a_hint() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.host.start_ovs();
    let vlan = ["--bridge", "ovs0", "--vlan", "10", "--carried-by", "fabric"];
    the_networks_list_holds_for_every_source(&mut scene, &vlan);

    let host = &scene.host;
    host.add_container("new");
    let before = host.snapshot();
    let pointer = "netpipe network add NAME --tenant acme";
    for (line, text) in [
        ("network add flat --in none", pointer),
        ("attach netns:new net:flat --in none", pointer),
        ("attach netns:api net:flat --in none", pointer),
        ("attach netns:new net:flat --service web", pointer),
        ("attach netns:new net:flat -p fabric:80:80", pointer),
        ("attach netns:new net:flat --out none --no-port-security", "exempt"),
        ("attach netns:new net:flat --out none", "userspace"),
        ("attach netns:api net:flat --out none", "userspace"),
    ] {
        for dry in ["", "--dry-run"] {
            let refused = host.netpipe(format!("{line} {dry}"));
            refused.status(2).stderr_has(text);
        }
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn layer_2_network_enforces_an_outbound_list() {
    if needs("nftables") {
        the_networks_list_holds_for_every_source(&mut AccessFixture::new(), &["--layer2"]);
    }
}

#[test]
fn a_containers_own_list_implies_port_security_and_only_narrows() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("flat", &["--vlan", "10"]);
    scene.attach("box", "flat", &["--out", "lan:80"]);
    scene.attach("late", "flat", &[]);
    scene.attach("free", "flat", &[]);
    borrow(&mut scene, "box2", "box", 1, 200);
    borrow(&mut scene, "late2", "late", 1, 201);
    let confined = "box lan:80/tcp yes \n box world:80 no \n box2 world:80 no \n box free:81 yes";
    scene.assert_reachability(&format!("{confined} \n late2 world:80 yes"));

    scene.attach("late", "flat", &["--out", "none"]);
    scene.assert_reachability("free world:80 yes \n late world:80 no \n late2 world:80 no");
    scene.attach("late", "flat", &["--no-out"]);
    scene.assert_reachability(&format!("{confined} \n late2 world:80 yes"));

    let host = &scene.host;
    host.netpipe("check").status(0);
    host.netpipe("attach netns:box net:flat --no-port-security")
        .status(2)
        .stderr_has("needs port security");
    host.netpipe("network add flat --carried-by trunk")
        .status(3)
        .stderr_has("netpipe attach netns:box net:flat --no-out");
    let file = host.netpipe("export").status(0).out;
    let plan = host.command("plan -f -").stdin_text(&file).run();
    plan.status(0).stdout_lacks("netns:box");

    host.sh(&format!("nft flush ruleset; ip netns del {}", scene.router_netns_name("acme")));
    host.netpipe("check --repair").status(0);
    scene.assert_reachability(confined);

    // Otherwise `free` would gain by borrowing the address of `late`.
    scene.add_network("flat", &["--vlan", "10", "--out", "lan"]);
    let widening = scene.attach_args("late", "flat", &["--out", "any"]);
    let run = scene.host.netpipe(&widening[..]);
    run.status(0).stderr_has("only narrows");
    scene.assert_reachability("late lan:81 yes \n late world:80 no \n box lan:81 no");

    for name in ["box", "late"] {
        scene.host.netpipe(format!("detach netns:{name}")).status(0);
    }
    assert_eq!(scene.host.sh("nft list tables netdev"), "");
    scene.host.netpipe("check").status(0);
}
