//! Calls as Podman's netavark makes them.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use super::packets::probe_tcp_source_ip;
use crate::checkout;
use crate::support::{Container, Host, RunOutput, TestCommand, fixtures};

#[track_caller]
pub fn run_plugin(host: &Host, words: &str, input: &Value) -> RunOutput {
    plugin_command(host, words, input).run()
}

pub fn plugin_command<'h>(host: &'h Host, words: &str, input: &Value) -> TestCommand<'h> {
    let directory = host.directory().join("netavark");
    if !directory.exists() {
        fs::create_dir(&directory).unwrap();
        symlink(checkout::netpipe_binary(), directory.join("netpipe")).unwrap();
    }
    let call = host.command_as(directory.join("netpipe"), words);
    call.stdin_text(&input.to_string())
}

#[test]
fn a_container_of_podmans_network_is_connected() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let before = host.snapshot();
    assert_eq!(run_plugin(&host, "info", &Value::Null).status(0).json()["api_version"], "1.0.0");
    let network = json!({
        "name": "lan", "id": "f00d", "driver": "netpipe", "network_interface": "podman1",
        "created": "2026-01-01T00:00:00Z", "subnets": [{ "subnet": "10.6.0.0/24", "gateway": "10.6.0.1" }],
        "ipv6_enabled": false, "internal": false, "dns_enabled": true,
        "ipam_options": { "driver": "host-local" }, "options": { "bridge": "br6" },
    });
    let network = run_plugin(&host, "create", &network).status(0).json();
    assert_eq!((&network["name"], &network["dns_enabled"]), (&json!("lan"), &json!(false)));
    let request = |name: &str, ips: Value| build_request(&network, (name, name), &ips);
    let web = request("web", Value::Null);
    let told = run_plugin(&host, &format!("setup {}", blue.netns_path()), &web).status(0).json();
    let subnets = &told["interfaces"]["eth0"]["subnets"];
    assert_eq!(*subnets, json!([{ "ipnet": "10.6.0.2/24", "gateway": "10.6.0.1" }]));
    assert!(blue.sh("ip route").contains("default via 10.6.0.1 dev eth0"));
    let db = request("db", json!(["10.6.0.9"]));
    run_plugin(&host, &format!("setup {}", red.netns_path()), &db).status(0);
    assert!(blue.reaches("10.6.0.9"));
    host.netpipe("list").status(0).stdout_has("db      eth0");
    for (container, request) in [(&blue, &web), (&red, &db)] {
        run_plugin(&host, &format!("teardown {}", container.netns_path()), request)
            .status(0)
            .stdout("");
    }
    before.assert_same(&host.snapshot());
}

/// A call's request for one container of a network.
pub fn build_request(network: &Value, (id, name): (&str, &str), ips: &Value) -> Value {
    json!({
        "container_id": id, "container_name": name, "port_mappings": [], "network": network,
        "network_options": { "interface_name": "eth0", "static_ips": ips, "static_mac": null },
    })
}

#[test]
fn container_gets_its_networks_parent_nic_mtu_and_dns_servers() {
    if !crate::support::needs("macvlan") {
        return;
    }
    let host = Host::new();
    fixtures::create_lan(&host);
    let blue = host.add_container("blue");
    host.netpipe("network add lan --parent eth0 --subnet 10.1.0.0/24 --mtu 1200 --dns 10.1.0.53")
        .status(0);
    let network = json!({
        "name": "lan", "id": "f00d", "driver": "netpipe",
        "options": { "network": "lan", "no-probe": "true" }, "ipam_options": { "driver": "netpipe" },
    });
    let web = build_request(&network, ("1f", "web"), &Value::Null);
    let response = run_plugin(&host, &format!("setup {}", blue.netns_path()), &web).status(0);
    assert_eq!(response.json()["dns_server_ips"], json!(["10.1.0.53"]));
    let link = blue.sh("ip -d link show type macvlan");
    assert!(link.contains("mtu 1200"), "{link}");
}

#[test]
fn ports_answer_when_a_later_network_takes_the_default_route() {
    let host = Host::new();
    fixtures::create_lan(&host);
    let (blue, other) = (host.add_container("blue"), host.get_container("other"));
    host.netpipe("network add shop --tenant acme --ipv6").status(0);
    let network = json!({
        "name": "shop", "id": "f00d", "driver": "netpipe", "ipv6_enabled": true,
        "options": { "network": "shop" }, "ipam_options": { "driver": "netpipe" },
    });
    let mut web = build_request(&network, ("1f", "web"), &Value::Null);
    web["port_mappings"] = json!([
        { "container_port": 80, "host_port": 8080, "host_ip": "", "protocol": "tcp", "range": 1 },
    ]);
    run_plugin(&host, &format!("setup {}", blue.netns_path()), &web).status(0);
    // As netavark's own bridge has it.
    blue.sh("set -e; ip link add eth1 up type veth peer name far; ip link set far up
        ip route add default dev eth1 metric 100; ip -6 route add default dev eth1 metric 100");
    for (at, client) in [("192.168.7.2", "192.168.7.9"), ("[fd07::2]", "fd07::9")] {
        let at = format!("{at}:8080");
        assert_eq!(probe_tcp_source_ip(other.namespaces(), &at, (blue.namespaces(), 80)), client);
    }
}

#[test]
fn a_renamed_container_keeps_its_link_when_another_gets_its_name() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let before = host.snapshot();
    let network = json!({
        "name": "lan", "subnets": [{ "subnet": "10.6.0.0/24" }], "options": { "bridge": "br6" },
    });
    let (first, second) = ("1f".repeat(32), "2f".repeat(32));
    let work = |verb: &str, container: &Container, request: &Value| {
        run_plugin(&host, &format!("{verb} {}", container.netns_path()), request).status(0);
    };
    work("setup", &blue, &build_request(&network, (&first, "web"), &json!(["10.6.0.5"])));
    let other = build_request(&network, (&second, "web"), &json!(["10.6.0.6"]));
    work("setup", &red, &other);
    assert!(blue.reaches("10.6.0.6"));
    host.netpipe("check").status(0);
    host.netpipe("list")
        .status(0)
        .stdout_has("1f1f1f1f1f1f  eth0")
        .stdout_has("web           eth0");

    // The container is requested under its new name, also when it restarts after a reboot.
    let renamed = build_request(&network, (&first, "old"), &json!(["10.6.0.5"]));
    work("teardown", &blue, &renamed);
    work("setup", &blue, &renamed);
    assert!(red.reaches("10.6.0.5"));
    work("teardown", &red, &other);
    let renamed = build_request(&network, (&first, "older"), &Value::Null);
    work("teardown", &blue, &renamed);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_renamed_container_has_its_address_again_after_a_reboot() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    let network = json!({
        "name": "lan", "subnets": [{ "subnet": "10.6.0.0/24" }], "options": { "bridge": "br6" },
    });
    let web = |name| build_request(&network, ("1f", name), &json!(["10.6.0.5"]));
    run_plugin(&host, &format!("setup {}", blue.netns_path()), &web("web")).status(0);
    host.sh("ip link del br6");
    drop(blue);
    run_plugin(&host, &format!("setup {}", red.netns_path()), &web("new")).status(0);
    assert!(red.sh("ip address").contains("10.6.0.5/24"));
    host.netpipe("list --json").status(0).stdout_has("\"new\"");
    run_plugin(&host, &format!("teardown {}", red.netns_path()), &web("new")).status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn two_renamed_containers_have_their_own_addresses_after_a_reboot() {
    let host = Host::new();
    let network = json!({
        "name": "lan", "subnets": [{ "subnet": "10.6.0.0/24" }], "options": { "bridge": "br6" },
    });
    let setup = |container: &Container, id: &str, name: &str| {
        let request = build_request(&network, (id, name), &Value::Null);
        run_plugin(&host, &format!("setup {}", container.netns_path()), &request).status(0);
    };
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    setup(&blue, "a", "web");
    setup(&red, "b", "new");
    let addresses = [&blue, &red].map(|one| one.sh("ip -o -4 address show eth0"));
    host.sh("ip link del br6");
    drop((blue, red));

    // Meanwhile, `web` became `old`, and `new` became `web`.
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    setup(&red, "b", "web");
    setup(&blue, "a", "old");
    let address = |text: &str| text.split_whitespace().nth(3).map(str::to_owned);
    for (container, before) in [&blue, &red].into_iter().zip(&addresses) {
        let now = container.sh("ip -o -4 address show eth0");
        assert_eq!(address(&now), address(before), "{now}");
        assert_eq!(now.lines().count(), 1, "{now}");
    }
    assert!(blue.reaches("10.6.0.2"));
    host.netpipe("check").status(0);
}

#[test]
fn container_may_use_only_one_of_several_subnets() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let network = json!({
        "name": "lan", "options": { "bridge": "br6" }, "subnets": [
            { "subnet": "10.6.0.0/24", "gateway": "10.6.0.1" },
            { "subnet": "10.7.0.0/24", "gateway": "10.7.0.1" },
            { "subnet": "fd06::/64", "gateway": "fd06::1" },
        ],
    });
    for (ips, route) in [
        (json!(["10.7.0.5"]), "default via 10.7.0.1 dev eth0"),
        (Value::Null, "default via 10.6.0.1 dev eth0"),
    ] {
        let web = build_request(&network, ("1f", "web"), &ips);
        run_plugin(&host, &format!("setup {}", blue.netns_path()), &web).status(0);
        let routes = blue.sh("ip route");
        assert!(routes.contains(route), "{routes}");
        run_plugin(&host, &format!("teardown {}", blue.netns_path()), &web).status(0);
    }
}

#[test]
fn a_network_with_wrong_options_is_not_created() {
    let host = Host::new();
    let network = |options: Value| json!({ "name": "lan", "options": options });
    for (options, why) in [
        (json!({ "bridge": "br0", "vlann": "10" }), "did you mean `vlan`?"),
        (json!({ "bridge": "br0", "vlan": "5000" }), "5000"),
        (json!({}), "specifies no link"),
    ] {
        let refused = run_plugin(&host, "create", &network(options)).status(1).json();
        assert!(refused["error"].as_str().unwrap().contains(why), "{refused}");
    }
}
