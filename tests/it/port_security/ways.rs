//! The ways to ask for port security, and the refusals.

use serde_json::json;

use super::frames::{assert_secured, probe_allowed_sources};
use super::{SECURED, scene, tables};
use crate::plugin::{cni::FakeCniRuntime, docker_calls, netavark};
use crate::support::{Host, has_feature, needs};

#[test]
fn a_networks_default_survives_export_and_apply() {
    if !needs("nftables_netdev") {
        return;
    }
    let [first, second] = [super::host(), super::host()];
    let ends =
        [&first, &second].map(|host| (host.add_container("web"), host.add_container("peer")));
    for line in [
        "compose --project-name=p up --bridge=br0 --network=lan --subnet=10.0.0.0/24 --port-security=true net",
        "network add lan --bridge br0 --subnet 10.0.0.0/24 --port-security",
        "attach netns:web br0 10.0.0.5/24 fd00::5/64",
        "attach netns:peer net:lan 10.0.0.9/24 --no-port-security",
    ] {
        first.netpipe(line).status(0);
    }
    first.netpipe("network show lan").stdout_has("port security by default");
    let file = first.netpipe("export").status(0).out;
    second.command("apply -f -").stdin_text(&file).run().status(0);
    for (host, (web, peer)) in [&first, &second].into_iter().zip(&ends) {
        assert_secured(web, peer);
        assert_eq!(tables(host), 1);
    }
    second
        .command("apply -f - --prune=all")
        .stdin_text(&file)
        .run()
        .status(0)
        .stdout_lacks("netns:");

    // The default holds in every address space of the segment, and an exception lasts until it is pruned.
    for (line, secured) in [
        ("network add other --bridge br0 --subnet 10.2.0.0/24", 1),
        ("attach netns:web br0 10.3.0.5/24 -i eth2 --no-register", 2),
        ("attach netns:web br0 10.2.0.5/24 -i eth3 --network other", 3),
        ("attach netns:web br0 none -i eth4", 4),
        ("attach netns:peer net:lan 10.0.0.9/24 -i eth1 --host-ifname p0", 4),
    ] {
        second.netpipe(line).status(0);
        assert_eq!(tables(&second), secured, "{line}");
    }
    let file = second.netpipe("export").status(0).out;
    assert_eq!(file.matches(" port-security").count(), 1, "{file}");
    let file = file.replace("no-port-security: true", "no-port-security: false");
    let pruned = second.command("apply -f - --prune=all --replace").stdin_text(&file).run();
    pruned.status(0).stdout_lacks("netns:web");
    assert_eq!(tables(&second), 5);
}

#[test]
fn cni_netavark_and_dockers_driver_secure_their_ports() {
    let Some((host, web, peer)) = scene() else {
        return;
    };
    let holds = || {
        assert!(web.eventually_reaches("10.0.0.9"));
        assert_eq!(
            probe_allowed_sources(&web, "eth0", &peer, &["10.0.0.5", "10.0.0.6"]),
            ["10.0.0.5"]
        );
    };
    let bare = json!({ "cniVersion": "1.0.0", "bridge": "br0", "macspoofchk": true, "ipam": {} });
    let refused =
        FakeCniRuntime::new(&host, &bare).call("netpipe", "ADD", "web", &web.netns_path()).run();
    refused.stdout_has("this network assigns none");
    let ipam = json!({ "type": "static", "addresses": [{ "address": "10.0.0.5/24" }] });
    let cni = FakeCniRuntime::new(
        &host,
        &json!({ "cniVersion": "1.0.0", "bridge": "br0", "macspoofchk": true, "ipam": ipam }),
    );
    let mut next = FakeCniRuntime::new(
        &host,
        &json!({ "cniVersion": "1.0.0", "egressRate": 8_000_000, "egressBurst": 800_000 }),
    );
    next.config["prevResult"] = cni.add("web", &web);
    next.call("bandwidth", "ADD", "web", &web.netns_path())
        .run()
        .status(1)
        .stdout_has(if has_feature("ifb") { "ingress qdisc" } else { "link" });
    holds();
    let mac = crate::links::traffic::read_mac(&web, "eth0");
    web.sh("ip link set eth0 address 02:00:00:00:00:66 && ip address flush dev eth0");
    host.netpipe("check --repair").status(0);
    assert_eq!(crate::links::traffic::read_mac(&web, "eth0"), mac);
    holds();
    cni.run("DEL", "web", &web.netns_path()).status(0);

    let options = json!({ "bridge": "br0", "port-security": "true" });
    let network = json!({
        "name": "lan", "id": "f00d", "driver": "netpipe", "subnets": [{ "subnet": "10.0.0.0/24" }],
        "ipv6_enabled": false, "internal": false, "dns_enabled": false, "options": options,
    });
    let network = netavark::run_plugin(&host, "create", &network).status(0).json();
    let request = netavark::build_request(&network, ("web", "web"), &json!(["10.0.0.5"]));
    netavark::run_plugin(&host, &format!("setup {}", web.netns_path()), &request).status(0);
    holds();
    netavark::run_plugin(&host, &format!("teardown {}", web.netns_path()), &request).status(0);

    let (_agent, socket) = docker_calls::start_plugin_agent(&host);
    let id = "7".repeat(64);
    let network = json!({ "NetworkID": id, "Options": { "com.docker.network.generic": options } });
    docker_calls::call_network_driver(&socket, "CreateNetwork", &network);
    let endpoint = docker_calls::connect_like_docker(&host, &socket, &id, (&web, "10.0.0.5"));
    holds();
    docker_calls::call_network_driver(&socket, "DeleteEndpoint", &endpoint);
    assert_eq!(tables(&host), 0);
}

#[test]
fn port_security_is_refused_where_unenforceable() {
    let host = Host::new();
    host.start_ovs();
    host.add_container("web");
    host.add_container("peer");
    host.sh("ip link add eth0 up type veth peer name eth9");
    for line in [
        "bridge add ovs:soft --datapath netdev",
        "network add lan --bridge br1 --subnet 10.1.0.0/24 --port-security",
        "attach netns:peer br0 10.0.0.9/24",
        "attach netns:peer br2 none",
    ] {
        host.netpipe(line).status(0);
    }
    let before = host.snapshot();
    for (line, status, why) in [
        ("attach netns:web eth0 none", 2, "on a macvlan link"),
        ("attach netns:web phys:eth9 none", 2, "on a phys link"),
        ("attach netns:web veth:netns:peer none", 2, "on a veth link"),
        ("attach netns:web br0 none --trunk 10,20", 2, "on a trunk"),
        ("attach netns:web ovs:soft none", 2, "userspace datapath"),
        ("attach netns:web br0 none --sysctl net.ipv6.conf.eth1.addr_gen_mode=3", 2, "link-local"),
        (
            "attach netns:web br0 none --sysctl net.ipv6.conf.default.stable_secret=::1",
            2,
            "link-local",
        ),
        ("network add two --bridge br2 --subnet 10.2.0.0/24", 3, "`netns:peer` would stay"),
        ("network add shop --tenant acme", 2, "needs a bridge"),
        ("network add br0 --bridge br0 --subnet 10.0.0.0/24", 3, "would get port security"),
    ] {
        host.netpipe(format!("{line} --port-security")).status(status).stderr_has(why);
    }
    host.netpipe("attach netns:web eth0 auto --network lan")
        .status(2)
        .stderr_has("on a macvlan link");
    if !has_feature("nftables_netdev") {
        host.netpipe(SECURED).status(1).stderr_has("CONFIG_NF_TABLES_NETDEV");
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn cnis_port_isolation_is_refused_beside_a_mesh() {
    if !needs("gretap") {
        return;
    }
    let host = Host::new();
    let web = host.add_container("web");
    host.sh("ip link add eth0 up type veth peer name eth9 && ip address add 192.0.2.1/24 dev eth0");
    host.netpipe("tunnel add gretap wan --remote 192.0.2.2 --remote 192.0.2.3 --bridge br0")
        .status(0);
    let on = |bridge| {
        FakeCniRuntime::new(
            &host,
            &json!({ "bridge": bridge, "portIsolation": true, "address": "10.0.0.5/24" }),
        )
    };
    let before = host.snapshot();
    on("br0")
        .run("ADD", "web", &web.netns_path())
        .status(1)
        .stdout_has("cannot use the mesh `wan`");
    before.assert_same(&host.snapshot());
    on("br1").add("web", &web);
}

#[test]
fn port_security_is_refused_on_a_port_with_another_plugins_tc_filter() {
    if !needs("nftables_netdev") {
        return;
    }
    let host = Host::new();
    let web = host.add_container("web");
    let network = "network add lab --bridge br0 --subnet 10.0.0.0/24";
    host.netpipe(network).status(0);
    FakeCniRuntime::new(&host, &json!({ "network": "lab" })).add("web", &web);
    let port = host.sh("ip -j link show master br0 | jq -j '.[0].ifname'");
    host.sh(&format!("tc qdisc add dev {port} ingress"));
    host.sh(&format!("tc filter add dev {port} ingress u32 match u32 0 0 flowid 1:1"));

    let secure = || host.netpipe(format!("{network} --port-security --exact"));
    let before = host.kernel_snapshot();
    secure().status(3).stderr_has("may bypass port security");
    before.assert_same(&host.kernel_snapshot());

    host.sh(&format!("tc qdisc del dev {port} ingress"));
    secure().status(0);
    assert!(host.sh("nft list tables netdev").contains(&port));
}
