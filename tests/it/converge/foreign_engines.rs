//! No call from an engine creates a foreign bridge that is missing, whether or not a container has
//! used it yet.

use serde_json::{Value, json};

use super::foreign::{ADD_BRIDGE, ADD_SWITCH, WAITS};
use super::make;
use crate::dhcp::server::LoggingProcess;
use crate::plugin::docker_calls::{
    call_network_driver, connect_like_docker, start_plugin_agent, try_network_driver,
};
use crate::plugin::netavark::{build_request, run_plugin};
use crate::support::{Host, TestCommand};

#[test]
fn hook_fails_while_its_foreign_bridge_is_missing() {
    let host = Host::new();
    host.sh(ADD_BRIDGE);
    let id = "a".repeat(64);
    let bundle = host.directory().join(&id);
    std::fs::create_dir(&bundle).unwrap();
    let container = json!({ "ID": id, "Name": "/web", "Config": { "Labels": {} } });
    std::fs::write(bundle.join("config.v2.json"), container.to_string()).unwrap();
    let config = json!({ "mounts": [{ "source": bundle.join("hostname") }] });
    std::fs::write(bundle.join("config.json"), config.to_string()).unwrap();

    let run_hook = |process: &LoggingProcess| {
        let state = json!({
            "id": id, "pid": process.pid(), "bundle": bundle,
            "annotations": { "netpipe.attach": "br0 10.0.0.5/24" },
        });
        host.command("hook").stdin_text(&state.to_string()).run()
    };
    let start = |name: &str| {
        let container = host.add_container(name);
        let sleep = TestCommand::new(container.namespaces(), "sleep", "1000");
        (LoggingProcess::start(sleep), container)
    };
    let (first_process, _) = start("first");
    run_hook(&first_process).status(0);
    drop(first_process);

    host.sh("ip link del br0");
    let (process, restarted) = start("restarted");
    let before = host.snapshot();
    run_hook(&process).status(3).stderr_has(WAITS);
    before.assert_same(&host.snapshot());

    host.sh(ADD_BRIDGE);
    run_hook(&process).status(0);
    assert!(restarted.eventually_reaches("10.0.0.1"));
}

#[test]
fn netavark_setup_fails_while_its_foreign_bridge_is_missing() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh(ADD_BRIDGE);
    let network = json!({
        "name": "lan", "id": "f00d", "driver": "netpipe",
        "subnets": [{ "subnet": "10.0.0.0/24", "gateway": "10.0.0.1" }],
        "options": { "bridge": "br0" },
    });
    let network = run_plugin(&host, "create", &network).status(0).json();
    let request = build_request(&network, ("1f", "web"), &json!(["10.0.0.5"]));
    let call = |verb: &str| run_plugin(&host, &format!("{verb} {}", web.netns_path()), &request);

    for _round in ["before the first container", "after the last"] {
        host.sh("ip link del br0");
        let before = host.snapshot();
        call("setup").status(1).stdout_has(WAITS);
        before.assert_same(&host.snapshot());

        host.sh(ADD_BRIDGE);
        call("setup").status(0);
        assert!(web.eventually_reaches("10.0.0.1"));
        call("teardown").status(0);
    }
    host.sh("ip link show br0 && ! ip link show br0 | grep netpipe");
}

#[track_caller]
fn assert_refused(answer: &Value, wait: &str) {
    let error = answer["Err"].as_str().unwrap_or_default();
    assert!(error.contains(wait), "{answer}");
}

fn build_docker_network(number: u8, option: &str, bridge: &str) -> Value {
    json!({
        "NetworkID": format!("{number:0<64}"),
        "Options": { "com.docker.network.generic": { option: bridge } },
    })
}

fn build_docker_endpoint(network: &Value) -> Value {
    json!({
        "NetworkID": network["NetworkID"], "EndpointID": "e".repeat(64),
        "Interface": { "Address": "10.0.0.5/24" },
    })
}

#[test]
fn docker_driver_fails_while_its_foreign_bridge_is_missing() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh(ADD_BRIDGE);
    let (_agent, socket) = start_plugin_agent(&host);
    let network = build_docker_network(11, "bridge", "br0");
    call_network_driver(&socket, "CreateNetwork", &network);

    host.sh("ip link del br0");
    make(&host, &["gc"]);
    let links = host.sh("ip -br link");
    for (method, request) in [
        ("CreateEndpoint", build_docker_endpoint(&network)),
        ("CreateNetwork", build_docker_network(12, "bridge", "br0")),
    ] {
        assert_refused(&try_network_driver(&socket, method, &request), WAITS);
    }
    assert_eq!(host.sh("ip -br link"), links);

    host.sh(ADD_BRIDGE);
    let id = network["NetworkID"].as_str().unwrap();
    let endpoint = connect_like_docker(&host, &socket, id, (&web, "10.0.0.5"));
    assert!(web.eventually_reaches("10.0.0.1"));
    call_network_driver(&socket, "DeleteEndpoint", &endpoint);
    call_network_driver(&socket, "DeleteNetwork", &network);
    host.sh("ip link show br0 && ! ip link show br0 | grep netpipe");
}

#[test]
fn docker_driver_fails_while_its_foreign_ovs_bridge_is_missing() {
    let host = Host::new();
    host.start_ovs();
    let (_agent, socket) = start_plugin_agent(&host);
    host.vsctl(ADD_SWITCH);
    let network = build_docker_network(11, "ovs", "ovs0");
    call_network_driver(&socket, "CreateNetwork", &network);

    host.vsctl("del-br ovs0");
    let answer = try_network_driver(&socket, "CreateEndpoint", &build_docker_endpoint(&network));
    assert_refused(&answer, "waits for `ovs0`");
    assert_eq!(host.vsctl("list-br"), "");
}
