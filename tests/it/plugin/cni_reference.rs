//! Configurations that were written for the reference plugins, with netpipe in their place or beside
//! them.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use super::cni::{FakeCniRuntime, REFERENCE_PLUGINS_DIR};
use crate::dhcp::server::{DhcpLan, LoggingProcess};
use crate::support::{Container, Host};

/// A host whose default route leaves by `eth0`.
fn with_uplink() -> Host {
    let host = Host::new();
    host.sh("ip link add eth0 up type veth peer name far && ip link set far up && \
         ip address add 192.168.1.10/24 dev eth0 && ip route add default via 192.168.1.1");
    host
}

/// Runs a reference plugin on the result so far, and returns its own.
#[track_caller]
fn next(host: &Host, pod: &Container, result: &Value, mut config: Value) -> Value {
    config["cniVersion"] = result["cniVersion"].clone();
    config["prevResult"] = result.clone();
    let plugin = config["type"].as_str().unwrap();
    let call = FakeCniRuntime::new(host, &config).call(plugin, "ADD", "web", &pod.netns_path());
    call.run().status(0).json()
}

fn addresses(result: &Value) -> Vec<&str> {
    let ips = result["ips"].as_array().unwrap().iter();
    ips.map(|ip| ip["address"].as_str().unwrap()).collect()
}

#[test]
fn bridge_plugin_config_works_with_netpipe() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    host.sh("echo 0 > /proc/sys/net/ipv4/ip_forward");
    let ipam =
        json!({ "type": "host-local", "dataDir": host.directory(), "subnet": "10.4.0.0/24" });
    let options = json!({
        "cniVersion": "0.3.1", "isDefaultGateway": true, "ipMasq": false, "hairpinMode": true,
        "portIsolation": true, "promiscMode": true, "mtu": 0, "capabilities": {}, "ipam": ipam,
    });
    let mut lan = FakeCniRuntime::new(&host, &options);
    let result = lan.add("web", &blue);
    let ip =
        json!({ "version": "4", "address": "10.4.0.2/24", "gateway": "10.4.0.1", "interface": 2 });
    assert_eq!((&result["ips"][0], &result["cniVersion"]), (&ip, &json!("0.3.1")));
    assert_eq!(result["interfaces"][0]["name"], "cni0");
    assert!(blue.reaches("10.4.0.1"));
    assert!(blue.sh("ip route").contains("default via 10.4.0.1 dev eth0"));
    assert_eq!(host.sh("cat /proc/sys/net/ipv4/ip_forward").trim(), "1");
    assert!(host.sh("ip link show cni0").contains("PROMISC"));
    let port = result["interfaces"][1]["name"].as_str().unwrap();
    host.sh(&format!("ip link set {port} nomaster"));
    host.netpipe("check --repair").status(0);
    let flags = host.sh(&format!("ip -d link show {port}"));
    assert!(flags.contains("hairpin on") && flags.contains("isolated on"), "{flags}");
    // A failure at the very end leaves nothing, not even in `host-local`.
    lan.config["ipam"]["subnet"] = "10.5.0.0/24".into();
    let before = host.snapshot();
    let refused = lan.run("ADD", "db", &red.netns_path()).status(1).json();
    assert!(refused["details"].as_str().unwrap().contains("forceAddress"), "{refused}");
    before.assert_same(&host.snapshot());
    assert!(!host.directory().join("lan/10.5.0.2").exists());
    lan.config["forceAddress"] = true.into();
    lan.add("db", &red);
    let held = host.sh("ip -4 -o address show cni0");
    assert!(held.contains("10.5.0.1/24") && !held.contains("10.4.0.1"), "{held}");
    // A configuration for `ptp` is not mistaken for a bridge's.
    let ptp = FakeCniRuntime::new(&host, &json!({ "ipMasq": false, "ipam": ipam }));
    let refused = ptp.run("ADD", "ptp", &host.add_container("green").netns_path());
    refused.status(1).stdout_has("specifies no link");
    // Without `ipam`'s plugin, there is nothing to masquerade.
    let bare = json!({ "bridge": "br5", "ipMasq": true, "ipam": {} });
    let result = FakeCniRuntime::new(&host, &bare).add("vm", &host.add_container("white"));
    assert_eq!(result["ips"], json!([]));
}

#[test]
fn second_network_keeps_existing_routes_and_chained_plugins_settings() {
    let host = with_uplink();
    let pod = host.add_container("blue");
    pod.sh("ip link add first up type veth peer name other && ip link set other up && \
         ip address add 10.244.0.5/24 dev first && ip route add default via 10.244.0.1");
    let ipam = json!({
        "type": "static", "routes": [{ "dst": "0.0.0.0/0" }, { "dst": "10.9.0.0/16" }],
        "addresses": [{ "address": "192.168.1.77/24", "gateway": "192.168.1.1" }],
    });
    let options = json!({
        "cniVersion": "0.4.0", "master": "", "mode": "bridge", "deviceID": "0000:03:02.0", "ipam": ipam,
    });
    let mut lan = FakeCniRuntime::new(&host, &options);
    let result = lan.add("web", &pod);
    assert!(pod.sh("ip route get 203.0.113.1").contains("via 10.244.0.1"));
    let tuning = json!({
        "type": "tuning", "mac": "02:00:00:00:00:77", "mtu": 1400, "dataDir": host.directory(),
        "sysctl": { "net.ipv4.conf.eth0.rp_filter": "1", "net.ipv6.conf.eth0.accept_ra": "2" },
    });
    let result = next(&host, &pod, &result, tuning);
    lan.config["prevResult"] = next(&host, &pod, &result, json!({ "type": "sbr" }));
    lan.run("CHECK", "web", &pod.netns_path()).status(0);
    let state = || {
        pod.sh("ip -4 route show table all; ip -o link show eth0; cd /proc/sys/net; \
             cat ipv4/conf/eth0/rp_filter ipv6/conf/eth0/accept_ra")
    };
    let chained = state();
    assert!(chained.contains("default via 10.244.0.1 dev first"), "{chained}");
    host.netpipe("check").status(0);
    host.netpipe("check --repair").status(0);
    assert_eq!(state(), chained);
    // CHECK misses a route unless a plugin has removed it from the result too.
    pod.sh("ip route del 10.9.0.0/16 table 100");
    lan.run("CHECK", "web", &pod.netns_path()).status(1);
    lan.config["prevResult"]["routes"] = json!([]);
    lan.run("CHECK", "web", &pod.netns_path()).status(0);
    host.netpipe("check --repair").status(0);
    let repaired = state();
    assert!(pod.sh("ip route show table 100").contains("10.9.0.0/16"));
    assert!(chained.lines().all(|line| repaired.contains(line) || line.starts_with("10.9.")));
    assert!(repaired.ends_with("1\n2\n") || repaired.ends_with("1\n2"), "{repaired}");
    assert_eq!(pod.sh("ip route show default").lines().count(), 1);
    lan.run("DEL", "web", "").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn chained_host_side_plugins_work_after_netpipe() {
    let host = Host::new();
    let pod = host.add_container("blue");
    let ipam =
        json!({ "type": "netpipe", "subnet": "10.4.0.0/24", "routes": [{ "dst": "0.0.0.0/0" }] });
    let lo = json!({ "interfaces": [{ "name": "lo" }], "ips": [{ "address": "127.0.0.1/8", "interface": 0 }] });
    let options = json!({
        "cniVersion": "1.0.0", "bridge": "br0", "isGateway": true, "ipam": ipam, "prevResult": lo,
    });
    let mut lan = FakeCniRuntime::new(&host, &options);
    let mut result = lan.add("web", &pod);
    assert_eq!(addresses(&result), ["10.4.0.2/24"]);
    let port = json!({ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" });
    for plugin in [
        json!({ "type": "portmap", "runtimeConfig": { "portMappings": [port] } }),
        json!({ "type": "firewall", "backend": "iptables", "ingressPolicy": "same-bridge" }),
        json!({ "type": "bandwidth", "ingressRate": 8_000_000, "ingressBurst": 80_000 }),
    ] {
        result = next(&host, &pod, &result, plugin);
    }
    let state = || host.sh("iptables -S; iptables -t nat -S; tc qdisc");
    let chained = state();
    for piece in ["10.4.0.2:80", "-i br0 ! -o br0", "tbf"] {
        assert!(chained.contains(piece), "{piece}: {chained}");
    }
    lan.config["prevResult"] = result;
    lan.run("CHECK", "web", &pod.netns_path()).status(0);
    host.netpipe("check --repair").status(0);
    assert_eq!(state(), chained);
}

/// An IPAM plugin that fails unless the interface exists, and logs its calls.
const PLUGIN: &str = r#"#!/bin/sh
echo "$CNI_COMMAND" >> "$0.calls"
[ "$CNI_COMMAND" = ADD ] || exit 0
nsenter --net="$CNI_NETNS" ip link show "$CNI_IFNAME" >&2 && cat "$0.json""#;

#[test]
fn routes_keep_their_attributes() {
    let host = Host::new();
    let pod = host.add_container("blue");
    let path = |name: &str| host.directory().join(name);
    fs::write(path("fixed"), PLUGIN).unwrap();
    fs::set_permissions(path("fixed"), fs::Permissions::from_mode(0o755)).unwrap();
    let give = |routes: Value| {
        let ips = json!([{ "address": "10.0.0.5/24", "gateway": "10.0.0.1" }]);
        fs::write(path("fixed.json"), json!({ "ips": ips, "routes": routes }).to_string()).unwrap();
    };
    let lan = FakeCniRuntime::new(&host, &json!({ "bridge": "br0", "ipam": { "type": "fixed" } }));
    let before = host.snapshot();
    // netpipe refuses the first, and the kernel the second.
    for route in [
        json!({ "dst": "10.9.0.0/16", "scope": 200 }),
        json!({ "dst": "10.9.0.0/16", "gw": "10.7.0.1" }),
    ] {
        give(json!([route]));
        lan.run("ADD", "web", &pod.netns_path()).status(1);
        before.assert_same(&host.snapshot());
    }
    let routes = json!([
        { "dst": "0.0.0.0/0", "gw": "10.0.0.1", "table": 100 },
        { "dst": "10.9.0.0/16", "gw": "10.0.0.1", "priority": 500, "mtu": 1300, "advmss": 1200 },
        { "dst": "224.0.0.0/4", "scope": 253 },
    ]);
    give(routes.clone());
    let result = lan.add("web", &pod);
    assert_eq!((&result["routes"][0], &result["routes"][1]), (&routes[0], &routes[1]));
    let main = pod.sh("ip route");
    assert!(main.contains("metric 500 mtu 1300 advmss 1200"), "{main}");
    assert!(main.contains("224.0.0.0/4 dev eth0") && !main.contains("default"), "{main}");
    assert!(pod.sh("ip route show table 100").contains("default via 10.0.0.1"));
    for command in ["CHECK", "STATUS", "GC", "DEL"] {
        lan.run(command, "web", &pod.netns_path()).status(0);
    }
    let calls = fs::read_to_string(path("fixed.calls")).unwrap().replace('\n', " ");
    assert_eq!(calls, "ADD DEL ADD DEL ADD CHECK STATUS GC DEL ");
    before.assert_same(&host.snapshot());
}

#[test]
fn dhcp_ipam_plugin_gets_a_lease_over_netpipes_link() {
    let lan = DhcpLan::new();
    let host = &lan.host;
    let server = lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.50,1h");
    let socket = host.directory().join("dhcp.sock");
    let words = ["daemon", "-socketpath", socket.to_str().unwrap()];
    let _daemon =
        LoggingProcess::start(host.command_as(format!("{REFERENCE_PLUGINS_DIR}/dhcp"), words));
    host.sh(&format!("until [ -S {} ]; do sleep 0.02; done", socket.display()));
    let ipam = json!({ "type": "dhcp", "daemonSocketPath": socket });
    let runtime = FakeCniRuntime::new(
        host,
        &json!({ "cniVersion": "1.0.0", "bridge": "br0", "ipam": ipam, "runtimeConfig": { "aliases": ["www"] } }),
    );
    assert_eq!(addresses(&runtime.add("web", &lan.blue)), ["10.9.0.50/24"]);
    host.netpipe("dns www").stdout_has("10.9.0.50");
    assert!(lan.blue.sh("ip route").contains("default via 10.9.0.1"));
    host.netpipe("ip list").stdout_has("10.9.0.50");
    runtime.run("DEL", "web", &lan.blue.netns_path()).status(0);
    server.wait_for_line("DHCPRELEASE");
    assert_eq!(host.dump_store(), []);
}

#[test]
fn netpipe_takes_the_place_of_host_local() {
    for plugin in ["bridge", "netpipe"] {
        let host = Host::new();
        let directory = host.directory();
        // `host-local` has served a container before.
        fs::create_dir(directory.join("lan")).unwrap();
        fs::write(directory.join("lan/10.4.0.10"), "old").unwrap();
        fs::write(directory.join("resolv.conf"), "nameserver 10.4.0.53\nsearch a b\n").unwrap();
        let first =
            json!({ "subnet": "10.4.0.0/24", "rangeStart": "10.4.0.10", "rangeEnd": "10.4.0.11" });
        let second = json!({ "subnet": "10.5.0.0/30", "gateway": "10.5.0.2" });
        let ipam = json!({
            "type": "netpipe", "ranges": [[first, second], [{ "subnet": "fd04::/64" }]],
            "routes": [{ "dst": "0.0.0.0/0" }], "dataDir": directory, "resolvConf": directory.join("resolv.conf"),
        });
        let options =
            json!({ "cniVersion": "0.4.0", "type": plugin, "bridge": "br4", "ipam": ipam });
        let lan = FakeCniRuntime::new(&host, &options);
        let (blue, red) = (host.add_container("blue"), host.add_container("red"));
        let call = |command, id, pod: &Container| lan.call(plugin, command, id, &pod.netns_path());
        let result = call("ADD", "web", &blue).run().status(0).json();
        assert_eq!(addresses(&result), ["10.4.0.11/24", "fd04::2/64"]);
        // Older releases of `bridge` drop the IPAM plugin's DNS settings.
        assert!(plugin == "bridge" || result["dns"]["search"] == json!(["a", "b"]));
        assert!(blue.sh("ip route").contains("default via 10.4.0.1"));
        lan.run("STATUS", "", "").status(0);
        let mut result = call("ADD", "db", &red)
            .env("CNI_ARGS", "IgnoreUnknown=1;IP=fd04::9")
            .run()
            .status(0)
            .json();
        result["ips"].as_array_mut().unwrap().sort_by_key(|ip| ip["version"].to_string());
        assert_eq!(addresses(&result), ["10.5.0.1/30", "fd04::9/64"]);
        assert_eq!(result["ips"][0]["gateway"], "10.5.0.2");
        assert_eq!(lan.run("STATUS", "", "").status(1).json()["code"], 50);
        host.netpipe("attach netns:red br4 10.4.0.11/24").status(3);
        call("DEL", "db", &red).run().status(0);
        let valid = json!([{ "containerID": "web", "ifname": "eth0" }]);
        let mut gc = FakeCniRuntime::new(&host, &options);
        gc.config["cni.dev/attachments"] = valid;
        gc.run("GC", "", "").status(0);
        host.netpipe("ip list").stdout_has("10.4.0.11").stdout_lacks("10.5.0.1");
    }
}

/// nerdctl passes `--ip` without a length in CNI_ARGS, and `--ip6` in `runtimeConfig`.
#[test]
fn requested_addresses_are_read_from_cni_args_and_runtime_config() {
    let host = Host::new();
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24 --subnet fd00::/64").status(0);
    let wishes = json!({ "ips": ["fd00::9"], "mac": "02:00:00:00:00:09" });
    for (nth, (options, ip, wanted)) in [
        (
            json!({ "network": "lab", "mac": "U:a", "runtimeConfig": wishes }),
            "10.0.0.9",
            &["10.0.0.9/24", "fd00::9/64"][..],
        ),
        (json!({ "bridge": "br0" }), "10.0.0.8", &["10.0.0.8/24"]),
        (
            json!({ "bridge": "br1", "subnet": ["10.1.0.0/24", "fd01::/64"] }),
            "10.1.0.9",
            &["10.1.0.9/24", "fd01::1/64"],
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let id = format!("pod{nth}");
        let call = FakeCniRuntime::new(&host, &options).call(
            "netpipe",
            "ADD",
            &id,
            &host.add_container(&id).netns_path(),
        );
        let call = call.env("CNI_ARGS", format!("IgnoreUnknown=1;IP={ip}"));
        assert_eq!(addresses(&call.run().status(0).json()), wanted);
    }
}

#[test]
fn host_device_config_moves_the_interface() {
    let host = with_uplink();
    let pod = host.add_container("blue");
    host.sh("ip link add eth1 address 02:00:00:00:00:11 type veth peer name far1");
    let device = host.directory().join("device");
    fs::create_dir_all(device.join("virtio0/net/eth1")).unwrap();
    for options in [
        json!({ "device": "eth1" }),
        json!({ "hwaddr": "02:00:00:00:00:11" }),
        json!({ "kernelpath": device }),
    ] {
        let lan = FakeCniRuntime::new(&host, &options);
        assert_eq!(lan.add("web", &pod)["interfaces"][0]["mac"], "02:00:00:00:00:11");
        lan.run("DEL", "web", &pod.netns_path()).status(0);
        host.sh("ip link show eth1");
    }
    FakeCniRuntime::new(&host, &json!({ "master": "eth9" })).run("STATUS", "", "").status(1);
}

#[test]
fn a_bridge_does_not_get_the_address_of_its_lans_router() {
    let lan = DhcpLan::new();
    let ipam = json!({ "type": "netpipe", "subnet": "10.9.0.0/24", "rangeStart": "10.9.0.50" });
    let options = json!({ "bridge": "br0", "isGateway": true, "ipam": ipam });
    let mut runtime = FakeCniRuntime::new(&lan.host, &options);
    let refused = runtime.run("ADD", "web", &lan.blue.netns_path()).status(1).json();
    assert!(refused["msg"].as_str().unwrap().contains("10.9.0.1"), "{refused}");
    assert_eq!(lan.host.dump_store(), []);
    runtime.config["ipam"]["gateway"] = "10.9.0.254".into();
    runtime.add("web", &lan.blue);
    assert!(lan.blue.reaches("10.9.0.254"));
}
